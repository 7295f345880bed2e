"""Monitors free space on the file systems that a peer writes to.

The *reserve* is the amount of free space below which a disk is considered low on space.

Each file system also holds a *ballast* file, which is a placeholder that only occupies space. A store that
was not closed cleanly must write during recovery. If the disk is full, deleting the ballast file frees space
for those writes.
"""

import os
import shutil
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

_RESERVE_DIVISOR: Final = 20
"""By default, a peer tries to keep 1/N of each disk free, where N is this number. See `default_reserve`."""
_MIN_RESERVE_BYTES: Final = 32 << 20
_MAX_RESERVE_DIVISOR: Final = 4
"""Caps the default free space reserve at 1/N of the disk, where N is this number.

The cap only takes effect on small disks.
"""
_MAX_RESERVE_BYTES: Final = 1 << 30
_MAX_INODES: Final = 1_000
"""Maximum number of inodes that a peer tries to keep free on a disk.

Below this cap, the number is the disk's total number of inodes divided by `_RESERVE_DIVISOR`.
"""
_FILLING_S: Final = 1.0
"""How long a disk must have been full before its ballast file is shrunk, in seconds."""
_ALLOCATION_RETRY_S: Final = 60.0
"""Delay before another attempt to create the ballast file, in seconds.

The ballast file is a placeholder that sets disk space aside. Creating it can fail, for example because of a
disk quota.
"""
_NAME: Final = "ballast"
_BALLAST_DIVISOR: Final = 2
"""Ratio of a disk's free space reserve to the size of its ballast file.

The ballast file is a placeholder that can be deleted to free space when the disk is full.
"""
_MAX_BALLAST_BYTES: Final = 32 << 20
"""Maximum size of the ballast file, a placeholder that is deleted to free disk space for crash recovery.

The size equals the most data that a log buffers in memory, and may therefore have to write during recovery.
"""

_log = structlog.get_logger()


@dataclass(slots=True, frozen=True)
class DiskSpace:
    """The free space on the disk that contains a directory, and how much of it should stay free."""

    directory: Path
    free_bytes: int
    reserve_bytes: int
    lacks_inodes: bool = False
    """True if few inodes are left. `free_bytes` is then scaled down to reflect the shortage."""

    @property
    def is_low(self) -> bool:
        """True if the disk has less free space than `reserve_bytes`, the amount that should stay free."""
        return self.free_bytes < self.reserve_bytes

    @property
    def spare_bytes(self) -> int:
        """The number of bytes that can be written before the disk is low on space. Negative if it already
        is.
        """
        return self.free_bytes - self.reserve_bytes


def default_reserve(total_bytes: int) -> int:
    """Return how many bytes should stay free by default on a disk of `total_bytes`.

    For example, the result is 15 MB for a 60 MB disk, 50 MB for 1 GB, and 1 GiB for 20 GiB or more.
    """
    wanted_bytes = max(_MIN_RESERVE_BYTES, total_bytes // _RESERVE_DIVISOR)
    return min(wanted_bytes, total_bytes // _MAX_RESERVE_DIVISOR, _MAX_RESERVE_BYTES)


def disk_bytes(directory: Path) -> int:
    """Return the total size of the file system that contains `directory`, which need not exist yet."""
    while not directory.exists():
        directory = directory.absolute().parent
    return shutil.disk_usage(directory).total


class Disks:
    """Monitors free space for a peer's state and log directories, which may be on the same disk."""

    def __init__(self, state_dir: Path, log_dir: Path, reserve_bytes: int | None) -> None:
        """Create a monitor for the disks of `state_dir` and `log_dir`.

        `reserve_bytes` is the amount of space that should stay free on each disk. If it is None,
        `default_reserve` derives the amount from the size of the disk.
        """
        self._directories = {"state": state_dir, "log": log_dir}
        self._reserve_bytes = reserve_bytes
        self._full_since_s: dict[str, float] = {}
        self._ballast_at_s = 0.0
        """The earliest `time.monotonic` time for the next attempt to create the placeholder (ballast)
        files.
        """

    def rooms(self) -> Mapping[str, DiskSpace]:
        """Measure the free disk space for the state directory and the log directory.

        Returns:
            A mapping with the keys ``state`` and ``log``.

        Raises:
            OSError: If a directory does not exist.
        """
        return {name: self._measure(directory) for name, directory in self._directories.items()}

    def tightest(self) -> DiskSpace:
        """Return the free space of the disk that is closest to being low on space.

        Raises:
            OSError: If a directory does not exist.
        """
        return min(self.rooms().values(), key=lambda space: space.spare_bytes)

    def release_ballast_if_full(self) -> None:
        """Free space on each nearly full disk by deleting its ballast file.

        The ballast file is a placeholder that sets space aside for crash recovery. Call this method before
        opening the stores.
        """
        for space in self.rooms().values():
            if space.free_bytes < _ballast_bytes(space):
                _truncate_ballast(space, 0)

    def shrink_ballast(self, *, needed: bool) -> None:
        """Free space on each full disk by shrinking its ballast file, a placeholder, to half its size.

        Even purging tasks requires some free space. The file is shrunk only after the disk has been full for
        a second. Otherwise, the process that just filled the disk would consume the freed space too.

        Args:
            needed: Whether the peer needs the space. If False, no file is shrunk.
        """
        now_s = time.monotonic()
        for name, space in self.rooms().items():
            half_bytes = _ballast_bytes(space) // 2
            if space.free_bytes >= half_bytes:
                self._full_since_s.pop(name, None)
                continue

            full_since_s = self._full_since_s.setdefault(name, now_s)
            if now_s - full_since_s >= _FILLING_S and needed:
                _truncate_ballast(space, half_bytes)

    def allocate_ballast(self) -> None:
        """Create a ballast file on each disk. This placeholder sets space aside for the next startup.

        The file gets half of its normal size if the full size would leave the disk low on space.
        """
        now_s = time.monotonic()
        if now_s < self._ballast_at_s:
            return

        # Directories on the same disk share one ballast file.
        seen_devices: set[int] = set()
        for space in self.rooms().values():
            device = space.directory.stat().st_dev
            if device in seen_devices:
                continue
            seen_devices.add(device)

            try:
                _allocate_ballast(space)
            except OSError as error:
                self._ballast_at_s = now_s + _ALLOCATION_RETRY_S
                _log.warning("ballast_allocation_failed", directory=str(space.directory), error=str(error))

    def _measure(self, directory: Path) -> DiskSpace:
        usage = shutil.disk_usage(directory)
        file_system = os.statvfs(directory)
        reserve_bytes = default_reserve(usage.total) if self._reserve_bytes is None else self._reserve_bytes

        # File systems that do not count inodes report a total of 0.
        reserve_inodes = min(file_system.f_files // _RESERVE_DIVISOR, _MAX_INODES)
        free_inodes = file_system.f_favail
        if free_inodes >= reserve_inodes:
            return DiskSpace(directory, usage.free, reserve_bytes)

        # Express the shortage in bytes: half of the reserved inodes count as half of the reserved bytes.
        free_bytes = min(usage.free, reserve_bytes * free_inodes // reserve_inodes)
        return DiskSpace(directory, free_bytes, reserve_bytes, lacks_inodes=True)


def _ballast_bytes(space: DiskSpace) -> int:
    return min(space.reserve_bytes // _BALLAST_DIVISOR, _MAX_BALLAST_BYTES)


def _allocated_bytes(ballast: Path) -> int:
    return ballast.stat().st_size if ballast.exists() else 0


def _truncate_ballast(space: DiskSpace, left_bytes: int) -> None:
    ballast = space.directory / _NAME
    if _allocated_bytes(ballast) <= left_bytes:
        return

    if left_bytes:
        os.truncate(ballast, left_bytes)
    else:
        ballast.unlink()
    _log.warning(
        "ballast_released",
        directory=str(space.directory),
        free_bytes=space.free_bytes,
        remaining_bytes=left_bytes,
    )


def _allocate_ballast(space: DiskSpace) -> None:
    ballast = space.directory / _NAME
    wanted_bytes = _ballast_bytes(space)
    if space.spare_bytes < wanted_bytes:
        wanted_bytes //= 2

    # The file never takes more than half of the free space.
    if _allocated_bytes(ballast) < wanted_bytes and space.free_bytes >= 2 * wanted_bytes:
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
