"""Makes the files that a forked process has inherited independent of their use in its parent."""

from __future__ import annotations

import errno
import gc
import io
import logging
import os
import re
import stat
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any, Final

_SQLITE_DATABASE_LOCK: Final = (510, 0x4000_0002)
_SQLITE_INDEX_LOCK: Final = (1, 128)
"""The length and offset of the shared lock that each user of a write-ahead log holds in the ``-shm`` file."""
_SQLITE_HEADER: Final = b"SQLite format 3\0"
_SYMPTOM: Final = re.compile("closed file|disk I/O error")
"""Matches the errors with which Python and SQLite report a disabled file."""
_disabled: list[str] = []
"""The names of the files and pipes that this process cannot use."""


def list_sqlite_paths() -> set[str]:
    """Return the paths of the `sqlite3` databases that this thread may use, even if they have no header yet.

    Call this before a fork. In the child, a connection that another thread was using stays locked.
    """
    paths: set[str] = set()
    if (sqlite := sys.modules.get("sqlite3")) is not None:
        for connection in [item for item in gc.get_objects() if issubclass(type(item), sqlite.Connection)]:
            with suppress(Exception):  # The connection is closed, or belongs to another thread.
                # Unlike `connection.execute`, this ignores the application's row factory.
                rows = sqlite.Cursor(connection).execute("PRAGMA database_list")
                paths.update(os.path.realpath(os.fsdecode(path)) for _, _, path in rows if path)
    return paths


def disable_shared_files(sqlite_paths: Collection[str]) -> None:
    """Make the use of a pipe or a writable file an error, unless it is meant for several processes.

    Separate positions would not help, because the processes would still overwrite each other's data.
    """
    import fcntl  # Windows lacks this module.

    kept, names, databases = list(_stat_shareable()), {}, set()
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # The descriptor is closed.
            status, flags = os.fstat(descriptor), fcntl.fcntl(descriptor, fcntl.F_GETFL)
            mode = flags & (os.O_ACCMODE | os.O_APPEND)
            is_writable = stat.S_ISREG(status.st_mode) and mode not in (
                os.O_RDONLY,
                os.O_WRONLY | os.O_APPEND,
            )
            if (is_writable or stat.S_ISFIFO(status.st_mode)) and not any(
                os.path.samestat(status, other) for other in kept
            ):
                names[descriptor] = name = os.path.realpath(f"/dev/fd/{descriptor}")
                if name in sqlite_paths or (
                    is_writable and os.pread(descriptor, len(_SQLITE_HEADER), 0) == _SQLITE_HEADER
                ):
                    databases |= {name, f"{name}-wal", f"{name}-shm"}
    # Closing a descriptor would not be safe, because its number would be reused while a library still has it.
    unusable = os.open("/", getattr(os, "O_PATH", os.O_RDONLY))
    files = [item for item in gc.get_objects() if type(item) is io.FileIO]
    for descriptor, name in names.items():
        if name not in databases:
            # The buffer of an open file object would accept a write, and lose it without an error.
            for file in files:
                if not file.closed and file.fileno() == descriptor:
                    with suppress(OSError):  # Another object has closed the descriptor.
                        file.close()
            os.dup2(unusable, descriptor, inheritable=False)
            _disabled.append(os.path.basename(name))
    os.close(unusable)


def _stat_shareable() -> Iterator[os.stat_result]:
    """Yield the status of the standard streams, of logs, and of the pipes that `multiprocessing` locks."""
    from multiprocessing import queues, resource_tracker

    files: list[Any] = [0, 1, 2, sys.stdout, sys.stderr, vars(resource_tracker._resource_tracker).get("_fd")]
    for item in gc.get_objects():
        # `isinstance` would evaluate a lazy proxy.
        if issubclass(type(item), (logging.StreamHandler, queues.Queue, queues.SimpleQueue)):
            files += map(vars(item).get, ("stream", "_reader", "_writer"))
    for file in files:
        with suppress(Exception):  # The file is missing or closed, or has no descriptor.
            yield os.fstat(file if isinstance(file, int) else file.fileno())


def explain_disabled_files(error: BaseException) -> None:
    """Add a note to `error` if `disable_shared_files` may have caused it."""
    if _disabled and (
        (isinstance(error, OSError) and error.errno in (errno.EBADF, errno.EISDIR))
        or any(type(one) is str and _SYMPTOM.search(one) for one in error.args)
    ):
        error.add_note(
            f"A forked handler process cannot use the worker's pipes and writable files "
            f"({', '.join(_disabled)}). Open them in the lifespan, or run the command without --preload."
        )


def separate_files() -> None:
    """Give this process its own read positions and file locks. This has an effect only on Linux."""
    import fcntl  # Windows lacks this module.

    descriptors = {}
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # The descriptor is closed, or the file can no longer be opened.
            if descriptor > 2 and stat.S_ISREG(os.fstat(descriptor).st_mode):
                link, flags = f"/proc/self/fd/{descriptor}", fcntl.fcntl(descriptor, fcntl.F_GETFL)
                descriptors[os.readlink(link)] = descriptor
                if flags & os.O_ACCMODE == os.O_RDONLY or flags & os.O_APPEND:
                    position = os.lseek(descriptor, 0, os.SEEK_CUR)
                    with open(os.open(link, flags & ~os.O_NOFOLLOW), "rb", buffering=0) as reopened:
                        reopened.seek(position)
                        os.dup2(reopened.fileno(), descriptor, os.get_inheritable(descriptor))
    # SQLite assumes that it still has these locks, but a fork inherits none. Another process that closes the
    # database would consider itself the last user, and delete the log to which this one commits.
    for path, descriptor in descriptors.items():
        if (index := descriptors.get(f"{path}-shm")) is not None:
            with suppress(OSError):
                fcntl.lockf(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB, *_SQLITE_DATABASE_LOCK)
                fcntl.lockf(index, fcntl.LOCK_SH | fcntl.LOCK_NB, *_SQLITE_INDEX_LOCK)
