"""Verifies RocksDB's checksums in a checkpoint.

The RocksDB binding holds the GIL while it reads, and a single step over many deleted rows can take seconds.
A thread would therefore stall the event loop, so all but small checkpoints are read by a child process, which
runs this module.
"""

import asyncio
import errno
import os
import sys
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from raftcore.core.errors import Corrupt, DataLost, StorageError
from raftcore.storage.directory import directory_bytes
from raftcore.storage.kv import Store, StoreOptions

_MAX_THREAD_BYTES: Final = 512 << 10
"""The size of the largest checkpoint that is verified in a thread instead of a child process, in bytes.

Reading such a small checkpoint is faster than starting a process.
"""
_SCRUB_SLICE_S: Final = 0.01
_SCRUB_PAUSE_RATIO: Final = 3
"""How long a periodic checksum verification (scrub) pauses, as a multiple of the time that it reads.

With a ratio of 3, a scrub uses at most a quarter of a core and of the disk's time.
"""
_CACHE_BYTES: Final = 1 << 20
_EXIT_DAMAGED: Final = 3


def verify_checkpoint(path: Path, *, is_scrub: bool = False) -> None:
    """Read a closed store completely, and verify its checksums. Blocks the calling thread.

    Args:
        path: The directory of the store.
        is_scrub: Whether to read slowly and, if the file system allows it, to bypass the page cache.

    Raises:
        Corrupt: If a file is missing, truncated or unreadable, or if a checksum does not match.
        OSError: If the store could not be checked, for example because too many files are open.
    """
    names_before = set(os.listdir(path))
    direct_reads = is_scrub and _supports_direct_reads(path / "CURRENT")
    options = StoreOptions(_CACHE_BYTES, direct_reads=direct_reads)

    try:
        with closing(Store.open(path, wal=False, read_only=True, options=options)) as store:
            resumed_s = time.monotonic()
            for _ in store.read_blocks():
                if not is_scrub:
                    continue

                busy_s = time.monotonic() - resumed_s
                if busy_s > _SCRUB_SLICE_S:
                    time.sleep(_SCRUB_PAUSE_RATIO * busy_s)
                    resumed_s = time.monotonic()
    except StorageError as error:
        if isinstance(error, Corrupt | DataLost) or os.strerror(errno.EIO) in str(error):
            raise Corrupt(str(error)) from error
        raise OSError(f"cannot verify {path}: {error}") from error
    finally:
        # The binding writes a settings file even when it opens a store read-only.
        for name in set(os.listdir(path)) - names_before:
            (path / name).unlink()


async def verify_in_background(path: Path, *, is_scrub: bool = False) -> None:
    """Read a closed store completely and verify its checksums, without blocking the event loop.

    A small store is read in a thread, and a large one in a child process.

    Args:
        path: The directory of the store, usually a checkpoint.
        is_scrub: Whether to read slowly and, if the file system allows it, to bypass the page cache.

    Raises:
        Corrupt: If a file is missing, truncated or unreadable, or if a checksum does not match.
        OSError: If the store could not be checked, for example because too many files are open.
    """
    size_bytes = await asyncio.to_thread(directory_bytes, path)
    if size_bytes <= _MAX_THREAD_BYTES:
        await asyncio.to_thread(verify_checkpoint, path, is_scrub=is_scrub)
        return

    mode = "scrub" if is_scrub else "verify"
    command = (sys.executable, "-P", "-m", __name__, path, mode)
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        _, output = await process.communicate()
    except asyncio.CancelledError:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        raise

    # The last line of the output describes the damage, or is the end of a traceback.
    error_text = output.decode(errors="replace").strip()
    _, _, message = error_text.rpartition("\n")
    if process.returncode == _EXIT_DAMAGED:
        raise Corrupt(message)
    if process.returncode:
        raise OSError(f"cannot verify {path}: the child process exited with {process.returncode}: {message}")


def _supports_direct_reads(file: Path) -> bool:
    try:
        os.close(os.open(file, os.O_RDONLY | os.O_DIRECT))
    except OSError, AttributeError:
        return False
    return True


if __name__ == "__main__":
    try:
        verify_checkpoint(Path(sys.argv[1]), is_scrub=sys.argv[2] == "scrub")
    except Corrupt as damage:
        print(damage, file=sys.stderr)
        sys.exit(_EXIT_DAMAGED)
