"""Reads the files that people save, whose editors may add a byte order mark. Payloads are not read here."""

import codecs
import errno
import re
from pathlib import Path
from typing import Final

NOT_UTF_8: Final = "the text is not UTF-8; save it as UTF-8"
NOT_PEM: Final = "is not in PEM format, or is not saved as ASCII or UTF-8 with Unix or Windows line ends"
PEM_START: Final = re.compile(rb"-----BEGIN [^\r\n]*\r*\n")


def read_text(path: str | Path) -> str:
    """Return the content of a UTF-8 file without its byte order mark, and with Unix line ends.

    Raises:
        OSError: The file cannot be read, or has another encoding.
    """
    try:
        return Path(path).read_text(encoding="utf-8-sig")
    except UnicodeDecodeError:
        raise OSError(errno.EILSEQ, NOT_UTF_8, str(path)) from None


def read_pem(path: str | Path) -> bytes:
    """Return the content of a PEM file without byte order marks, which gRPC does not skip."""
    # A bundle that was joined from several files has a mark at the start of each.
    return Path(path).read_bytes().replace(codecs.BOM_UTF8, b"")
