"""Builds and validates the names of archive folders and files, for both the archiver and the server."""

import re
from hashlib import blake2b
from pathlib import PurePosixPath
from typing import Final
from urllib.parse import quote, unquote

PART_SUFFIX: Final = ".part"
NAMESPACE_PREFIX: Final = "namespace="
DAY_PREFIX: Final = "day="
DELTA_LOG: Final = "_delta_log"
"""The folder that holds the commits of a Delta Lake table. An archive without it is plain Parquet."""
_MAX_NAME_BYTES: Final = 255
"""The maximum length of a folder name that all common file systems support, in bytes."""
_PART_IN_FOLDER: Final = re.compile(r"day=\d{4}-\d\d-\d\d/_[\w.-]{1,200}\.part", re.ASCII)


def format_folder_name(namespace: str) -> str:
    """Return the name of a namespace's archive folder, in the Hive partition format ``namespace=NAME``.

    ASCII characters that are not safe in a URL are percent-encoded, and non-ASCII characters are left as they
    are. A name that is too long for a folder is truncated, and a hash of the full name is appended.
    """
    # Each item encodes one character, so truncation never divides a character or its escape sequence.
    encoded = [char if char > "\x7f" else quote(char, safe="") for char in namespace[:_MAX_NAME_BYTES]]
    suffix = ""
    while True:
        folder = NAMESPACE_PREFIX + "".join(encoded) + suffix
        if len(folder.encode()) <= _MAX_NAME_BYTES:
            return folder

        suffix = "~" + blake2b(namespace.encode(), digest_size=8).hexdigest()
        encoded.pop()


def parse_folder_name(folder: str) -> str | None:
    """Return the namespace of a folder named ``namespace=NAME``, or None if NAME may have been truncated."""
    if re.search(r"~[0-9a-f]{16}\Z", folder):
        return None
    return unquote(folder.removeprefix(NAMESPACE_PREFIX))


def is_partial_file(namespace: str, path: str) -> bool:
    """Return True if ``path`` is a valid path for a temporary archive file of ``namespace``.

    ``path`` is relative to the archive's root directory.
    """
    folder, _, rest = path.partition("/")
    return folder == format_folder_name(namespace) and _PART_IN_FOLDER.fullmatch(rest) is not None


def get_final_name(part: str) -> str:
    """Return the final name of a temporary archive file: ``a/_b.part`` becomes ``a/b.parquet``."""
    path = PurePosixPath(part)
    stem = path.name.removeprefix("_").removesuffix(PART_SUFFIX)
    return str(path.with_name(f"{stem}.parquet"))
