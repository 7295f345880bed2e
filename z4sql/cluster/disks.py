"""Monitors the free space and the reserve of the file systems that a peer writes to.

Each file system also holds a preallocated *ballast* file. A store that was not closed cleanly must write
during recovery. On a full disk, deleting the ballast provides the space for that.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

_RESERVED: Final = 20
"""The default reserve is the size of the disk divided by this number, within the limits below."""
_RESERVE_BYTES_MIN: Final = 32 << 20
_RESERVED_MAX: Final = 4
"""The default reserve is at most the size of the disk divided by this number, which matters on small
disks.
"""
_RESERVE_BYTES_MAX: Final = 1 << 30
_INODES_MAX: Final = 1_000
"""Upper limit on the inode reserve, which is otherwise the number of inodes divided by `_RESERVED`."""
_FILLING_S: Final = 1.0
_REFUSED_S: Final = 60.0
"""Delay before retrying a failed ballast allocation (for example, over quota), in seconds."""
_NAME: Final = "ballast"
_BALLAST: Final = 4
"""The size of the ballast is the reserve divided by this number."""
_BALLAST_BYTES_MAX: Final = 32 << 20
"""Maximum size of the ballast. It equals the most data that a log buffers in memory and writes on
recovery.
"""

_log = structlog.get_logger()


@dataclass(slots=True, frozen=True)
class Room:
    """The free space on the disk of a directory."""

    directory: Path
    free_bytes: int
    reserve_bytes: int
    lacks_inodes: bool = False
    """True if few inodes are left. `free_bytes` is then scaled down to reflect the shortage."""

    @property
    def is_low(self) -> bool:
        """True if the free space is below the reserve."""
        return self.free_bytes < self.reserve_bytes

    @property
    def spare_bytes(self) -> int:
        """Free bytes in excess of the reserve. Negative if the disk is below its reserve."""
        return self.free_bytes - self.reserve_bytes


def default_reserve(total_bytes: int) -> int:
    """Return the default reserve for a disk of `total_bytes`, in bytes.

    For example, it is 15 MB for a 60 MB disk, 50 MB for 1 GB, and 1 GiB for 20 GiB or more.
    """
    wanted_bytes = max(_RESERVE_BYTES_MIN, total_bytes // _RESERVED)
    return min(wanted_bytes, total_bytes // _RESERVED_MAX, _RESERVE_BYTES_MAX)


def disk_bytes(directory: Path) -> int:
    """Return the total size of the file system that contains `directory`, which need not exist yet."""
    while not directory.exists():
        directory = directory.absolute().parent
    return shutil.disk_usage(directory).total


class Disks:
    """The file systems of a peer's ``state`` and ``log`` directories, which are often the same one."""

    def __init__(self, state_dir: Path, log_dir: Path, reserve_bytes: int | None) -> None:
        """Monitor both directories. If `reserve_bytes` is None, each disk uses `default_reserve`."""
        self._directories = {"state": state_dir, "log": log_dir}
        self._reserve_bytes = reserve_bytes
        self._full_since_s: dict[str, float] = {}
        self._ballast_at_s = 0.0
        """The `time.monotonic` time before which no ballast is allocated."""

    def rooms(self) -> Mapping[str, Room]:
        """Return the current free space of the ``state`` and ``log`` directories, under those keys.

        Raises:
            OSError: If a directory does not exist.
        """
        return {name: self._room(directory) for name, directory in self._directories.items()}

    def tightest(self) -> Room:
        """Return the free space of the disk that has the least space above its reserve.

        Raises:
            OSError: If a directory does not exist.
        """
        return min(self.rooms().values(), key=lambda room: room.spare_bytes)

    def make_way(self) -> None:
        """Delete the ballast on each disk that is nearly full. Call this before opening the stores."""
        for room in self.rooms().values():
            if room.free_bytes < _ballast_bytes(room):
                _cut_ballast(room, 0)

    def share_ballast(self, *, needed: bool) -> None:
        """Release half of the ballast on each full disk if `needed`, because purging tasks requires space.

        The disk must have been full for a second first. Otherwise the process that just filled it would
        consume the released space too.
        """
        now_s = time.monotonic()
        for name, room in self.rooms().items():
            left_bytes = _ballast_bytes(room) // 2
            if room.free_bytes >= left_bytes:
                self._full_since_s.pop(name, None)
            elif now_s - self._full_since_s.setdefault(name, now_s) >= _FILLING_S and needed:
                _cut_ballast(room, left_bytes)

    def take_ballast(self) -> None:
        """Allocate one ballast file per disk, to set space aside for the next startup.

        Only half the size is allocated if a full ballast would cut into the reserve.
        """
        now_s, devices = time.monotonic(), set()
        if now_s < self._ballast_at_s:
            return
        for room in self.rooms().values():
            device = room.directory.stat().st_dev
            if device not in devices:
                devices.add(device)
                try:
                    _take_ballast(room)
                except OSError as problem:
                    self._ballast_at_s = now_s + _REFUSED_S
                    _log.warning(
                        "ballast_allocation_failed", directory=str(room.directory), error=str(problem)
                    )

    def _room(self, directory: Path) -> Room:
        usage, files = shutil.disk_usage(directory), os.statvfs(directory)
        reserve_bytes = default_reserve(usage.total) if self._reserve_bytes is None else self._reserve_bytes
        # File systems that do not count inodes report a total of 0.
        wanted = min(files.f_files // _RESERVED, _INODES_MAX)
        if files.f_favail >= wanted:
            return Room(directory, usage.free, reserve_bytes)
        free_bytes = min(usage.free, reserve_bytes * files.f_favail // wanted)
        return Room(directory, free_bytes, reserve_bytes, lacks_inodes=True)


def _ballast_bytes(room: Room) -> int:
    return min(room.reserve_bytes // _BALLAST, _BALLAST_BYTES_MAX)


def _taken_bytes(ballast: Path) -> int:
    return ballast.stat().st_size if ballast.exists() else 0


def _cut_ballast(room: Room, left_bytes: int) -> None:
    ballast = room.directory / _NAME
    if _taken_bytes(ballast) <= left_bytes:
        return
    if left_bytes:
        os.truncate(ballast, left_bytes)
    else:
        ballast.unlink()
    _log.warning(
        "ballast_released",
        directory=str(room.directory),
        free_bytes=room.free_bytes,
        remaining_bytes=left_bytes,
    )


def _take_ballast(room: Room) -> None:
    ballast, wanted_bytes = room.directory / _NAME, _ballast_bytes(room)
    if room.spare_bytes < wanted_bytes:
        wanted_bytes //= 2
    if _taken_bytes(ballast) < wanted_bytes and room.free_bytes >= 2 * wanted_bytes:
        _allocate(ballast, wanted_bytes)


def _allocate(path: Path, size_bytes: int) -> None:
    """Create a file whose blocks are all allocated on the disk.

    Raises:
        OSError: If the disk is full. The file is removed.
    """
    with path.open("wb") as file:
        try:
            if hasattr(os, "posix_fallocate"):
                os.posix_fallocate(file.fileno(), 0, size_bytes)
            else:
                # macOS has no posix_fallocate, and truncate() would create a sparse file.
                file.write(bytes(size_bytes))
                file.flush()
        except OSError:
            path.unlink()
            raise
