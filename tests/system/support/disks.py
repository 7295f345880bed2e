"""File systems and helpers that simulate full disks, power loss and file corruption."""

import fcntl
import os
import shutil
import struct
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

import pytest

from tests.waiting import wait_for

_SHUTDOWN = 2 << 30 | 4 << 16 | ord("X") << 8 | 125
"""The ioctl request number that shuts a file system down, which is used to simulate a power cut.

It is _IOR('X', 125, u32), known as EXT4_IOC_SHUTDOWN and originally as XFS_IOC_GOINGDOWN.
"""
_WITHOUT_FLUSHING = struct.pack("I", 2)


def newest_wal(store: Path) -> Path:
    """Return the path of the most recent write-ahead log file under the directory `store`."""
    return max(store.rglob("[0-9]*.log"), key=lambda path: int(path.stem))


def flip_byte(path: Path, at: int, bits: int = 0x5A) -> None:
    """Invert the `bits` of the byte at the offset `at` of a file."""
    with path.open("r+b") as file:
        file.seek(at)
        old = file.read(1)
        file.seek(at)
        file.write(bytes([old[0] ^ bits]))


def truncate(path: Path, missing_bytes: int) -> None:
    """Remove the last `missing_bytes` bytes from a file."""
    os.truncate(path, max(0, path.stat().st_size - missing_bytes))


class SmallDisk:
    """A context manager that mounts a small in-memory file system (tmpfs) at `path`."""

    def __init__(self, path: Path, *, mebibytes: int) -> None:
        self.path = path
        self._mebibytes = mebibytes

    def __enter__(self) -> Self:
        self.path.mkdir(parents=True, exist_ok=True)
        _run_or_skip("mount", "-t", "tmpfs", "-o", f"size={self._mebibytes}m", "tmpfs", str(self.path))
        return self

    def __exit__(self, *_: object) -> None:
        subprocess.run(["umount", "--lazy", str(self.path)], check=True)

    def fill(self, left_bytes: int = 0) -> None:
        """Fill the disk with a padding file until at most `left_bytes` are free."""
        with (self.path / "taken").open("ab", buffering=0) as taken:
            try:
                while shutil.disk_usage(self.path).free > left_bytes:
                    taken.write(bytes(4096))
            except OSError:
                return

    @contextmanager
    def shared(self, left_bytes: int) -> Iterator[None]:
        """Simulate another program that keeps filling the disk, leaving at most `left_bytes` free."""
        ending = threading.Event()

        def write() -> None:
            while not ending.wait(0.02):
                self.fill(left_bytes)

        writing = threading.Thread(target=write, name="other writer", daemon=True)
        writing.start()
        try:
            yield
        finally:
            ending.set()
            writing.join()

    def empty(self) -> None:
        """Free the disk's space again by deleting the padding file that `fill` wrote."""
        (self.path / "taken").unlink()


class LoopDisk:
    """An ext4 file system on a loop device, which loses unsynced data in a simulated power cut."""

    def __init__(self, directory: Path, *, mebibytes: int) -> None:
        self.path = directory / "disk"
        self._image = directory / "image"
        self._mebibytes = mebibytes

    def __enter__(self) -> Self:
        self.path.mkdir(parents=True)
        with self._image.open("wb") as image:
            image.truncate(self._mebibytes << 20)
        _run_or_skip("mkfs.ext4", "-q", "-F", str(self._image))
        self._mount()
        return self

    def __exit__(self, *_: object) -> None:
        subprocess.run(["umount", "--lazy", str(self.path)], check=True)
        self._image.unlink()

    def cut_power(self) -> None:
        """Shut the file system down without flushing anything, including its journal."""
        opened = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(opened, _SHUTDOWN, _WITHOUT_FLUSHING)
        except OSError as error:
            pytest.skip(f"this kernel cannot shut a file system down: {error}")
        finally:
            os.close(opened)

    def restore_power(self) -> None:
        """Remount the file system after a power cut. All files on it must have been closed."""
        unmount = ["umount", str(self.path)]
        wait_for(lambda: not subprocess.run(unmount, capture_output=True, check=False).returncode, "umount")
        self._mount()

    def _mount(self) -> None:
        # Use a new device each time, because another mount namespace may still hold the one that was shut
        # down.
        device = _run_or_skip("losetup", "--find", "--show", str(self._image)).strip()
        try:
            _run_or_skip("mount", device, str(self.path))
        finally:
            # Takes effect when the file system is unmounted.
            subprocess.run(["losetup", "--detach", device], check=True)


def _run_or_skip(*words: str) -> str:
    try:
        done = subprocess.run(words, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        pytest.skip(f"{words[0]} is not installed")
    if done.returncode:
        pytest.skip(f"{' '.join(words)}: {done.stderr.strip()}")
    return done.stdout
