"""Stores the search index of an idle SQL replica, which has no other files, for the next SQL process.

The file is a ZIP archive, whose checksums reveal an incomplete write. Each member is one segment, and is
named after the pause at whose start the index was current.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO
from zipfile import ZipFile

import structlog

from z4sql.sql.scan.search_index import IndexSegment

_log = structlog.get_logger()


def write_index(file: BinaryIO, pause_id: str, segments: Iterable[IndexSegment]) -> None:
    """Write `segments` to `file`, and close it. A failure is only logged."""
    try:
        with file, ZipFile(file, "w") as archive:
            for number, segment in enumerate(segments):
                archive.writestr(f"{pause_id}/{number}", segment.mark_changed(segment.written).encode())
    except OSError as error:
        _log.warning("search_index_write_failed", reason=str(error))


def read_index(path: Path, max_bytes: int) -> tuple[str, list[IndexSegment]]:
    """Return the ID of a pause and the usable segments in the file, up to about `max_bytes`."""
    pause_id, segments = "", []
    try:
        with ZipFile(path) as archive:
            for name in archive.namelist():
                segment, is_usable = IndexSegment.decode(archive.read(name))
                if not is_usable or max_bytes < 0:
                    break
                segments.append(segment)
                pause_id, max_bytes = name.partition("/")[0], max_bytes - segment.size_bytes
    except FileNotFoundError:
        pass
    except Exception as error:  # Damaged ZIP headers cause many kinds of errors.
        _log.warning("search_index_read_failed", reason=f"{type(error).__name__}: {error}")
    return pause_id, segments
