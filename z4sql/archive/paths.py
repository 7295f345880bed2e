"""The names of the folders and files in an archive, which both the archiver and the peers check."""

from __future__ import annotations

import re
from hashlib import blake2b
from pathlib import PurePosixPath
from typing import Final
from urllib.parse import quote

PART_SUFFIX: Final = ".part"
DAY_PREFIX: Final = "day="
_MAX_NAME_BYTES: Final = 255
"""The longest folder name that all common file systems allow."""
_PART_IN_FOLDER: Final = re.compile(r"day=\d{4}-\d\d-\d\d/_[\w.-]{1,200}\.part", re.ASCII)


def folder_of(namespace: str) -> str:
    """Return the folder of a namespace, named like a Hive partition. Only ASCII characters are escaped.

    A name that is too long for a folder is truncated, and a digest of the full name is appended.
    """
    name = [char if char > "\x7f" else quote(char, safe="") for char in namespace[:_MAX_NAME_BYTES]]
    end = ""
    while len(folder := f"namespace={''.join(name)}{end}".encode()) > _MAX_NAME_BYTES:
        end = f"~{blake2b(namespace.encode(), digest_size=8).hexdigest()}"
        name.pop()
    return folder.decode()


def is_partial_file(namespace: str, path: str) -> bool:
    """Return True if ``path``, relative to the archive, can name an unfinished file of ``namespace``."""
    folder, _, rest = path.partition("/")
    return folder == folder_of(namespace) and _PART_IN_FOLDER.fullmatch(rest) is not None


def name_of(part: str) -> str:
    """Return the final name of an unfinished file: ``a/_b.part`` becomes ``a/b.parquet``."""
    path = PurePosixPath(part)
    return str(path.with_name(f"{path.name.removeprefix('_').removesuffix(PART_SUFFIX)}.parquet"))
