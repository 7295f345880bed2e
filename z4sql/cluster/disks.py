"""The file systems that a peer writes to: how much room they have, and how much of it is kept in reserve.

Each also holds a *ballast*: a store that was not closed writes before it opens, and on a full disk it can
only do so in the room that the ballast gives up.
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
"""One part in so many, but never less than..."""
_RESERVE_BYTES_MIN: Final = 32 << 20
_RESERVED_MAX: Final = 4
"""...and on a small disk never more than one part in so many."""
_RESERVE_BYTES_MAX: Final = 1 << 30
_INODES_MAX: Final = 1_000
"""That are kept free: one part in `_RESERVED`, but never more."""
_FILLING_S: Final = 1.0
_REFUSED_S: Final = 60.0
"""After that a ballast is tried again which the file system did not take, for a quota, say."""
_NAME: Final = "ballast"
_BALLAST: Final = 4
"""One part of the reserve in so many."""
_BALLAST_BYTES_MAX: Final = 32 << 20
"""As much as a log has in memory at most, which is written when it is opened again."""

_log = structlog.get_logger()


@dataclass(slots=True, frozen=True)
class Room:
    """The free space on the disk of a directory."""

    directory: Path
    free_bytes: int
    reserve_bytes: int
    lacks_inodes: bool = False
    """It takes few more files, however many bytes are free; then ``free_bytes`` tells what that comes to."""

    @property
    def is_low(self) -> bool:
        return self.free_bytes < self.reserve_bytes

    @property
    def spare_bytes(self) -> int:
        """Above the reserve; negative below it."""
        return self.free_bytes - self.reserve_bytes


def default_reserve(total_bytes: int) -> int:
    """For a disk of that size: 15 MB of 60 MB, 50 MB of 1 GB, 1 GiB of all that have 20 GiB or more."""
    wanted_bytes = max(_RESERVE_BYTES_MIN, total_bytes // _RESERVED)
    return min(wanted_bytes, total_bytes // _RESERVED_MAX, _RESERVE_BYTES_MAX)


def disk_bytes(directory: Path) -> int:
    """How large the file system is that ``directory`` lies on, or will."""
    while not directory.exists():
        directory = directory.absolute().parent
    return shutil.disk_usage(directory).total


class Disks:
    """Those of a peer's two directories, by what is in them: ``state`` and ``log``; often one."""

    def __init__(self, state_dir: Path, log_dir: Path, reserve_bytes: int | None) -> None:
        """``reserve_bytes`` None: `default_reserve`."""
        self._directories = {"state": state_dir, "log": log_dir}
        self._reserve_bytes = reserve_bytes
        self._full_since_s: dict[str, float] = {}
        self._ballast_at_s = 0.0
        """None is taken before."""

    def rooms(self) -> Mapping[str, Room]:
        """How much is left now. :raises OSError: a directory is not there."""
        return {name: self._room(directory) for name, directory in self._directories.items()}

    def tightest(self) -> Room:
        """Where least is left above the reserve. :raises OSError:"""
        return min(self.rooms().values(), key=lambda room: room.spare_bytes)

    def make_way(self) -> None:
        """Before the stores are opened: give up each ballast where there may be no other room for it."""
        for room in self.rooms().values():
            if room.free_bytes < _ballast_bytes(room):
                _cut_ballast(room, 0)

    def share_ballast(self, *, needed: bool) -> None:
        """Where it is ``needed``, give up half of each ballast that is the only room: purges need some.

        Not before the disk was full for a moment: whoever has just filled it would take that, too.
        """
        now_s = time.monotonic()
        for name, room in self.rooms().items():
            left_bytes = _ballast_bytes(room) // 2
            if room.free_bytes >= left_bytes:
                self._full_since_s.pop(name, None)
            elif now_s - self._full_since_s.setdefault(name, now_s) >= _FILLING_S and needed:
                _cut_ballast(room, left_bytes)

    def take_ballast(self) -> None:
        """Set room aside for the next start, once on each disk; half of it while the reserve is not whole."""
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
                    _log.warning("ballast_not_taken", directory=str(room.directory), error=str(problem))

    def _room(self, directory: Path) -> Room:
        usage, files = shutil.disk_usage(directory), os.statvfs(directory)
        reserve_bytes = default_reserve(usage.total) if self._reserve_bytes is None else self._reserve_bytes
        # Some file systems do not count them.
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
        "ballast_given_up", directory=str(room.directory), free_bytes=room.free_bytes, left_bytes=left_bytes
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
