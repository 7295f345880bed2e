"""Makes the files that a forked process has inherited independent of their use in its parent."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from typing import Final

_SQLITE_DATABASE_LOCK: Final = (510, 0x4000_0002)
_SQLITE_INDEX_LOCK: Final = (1, 128)
"""The length and offset of the shared lock that each user of a write-ahead log holds in the ``-shm`` file."""


def separate_files() -> None:
    """Give this process its own read positions and SQLite locks. This has an effect only on Linux.

    Files that are open for writing still share their position, so that logs do not overwrite each other.
    """
    import fcntl  # Windows lacks this module.

    descriptors = {}
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # The descriptor is closed, or the file can no longer be opened.
            if descriptor > 2 and stat.S_ISREG(os.fstat(descriptor).st_mode):
                link, flags = f"/proc/self/fd/{descriptor}", fcntl.fcntl(descriptor, fcntl.F_GETFL)
                descriptors[os.readlink(link)] = descriptor
                if flags & os.O_ACCMODE == os.O_RDONLY:
                    position = os.lseek(descriptor, 0, os.SEEK_CUR)
                    with open(link, "rb", buffering=0) as reopened:
                        reopened.seek(position)
                        os.dup2(reopened.fileno(), descriptor, os.get_inheritable(descriptor))
    # SQLite assumes that it still has these locks, but a fork inherits none. Another process that closes the
    # database would consider itself the last user, and delete the log to which this one commits.
    for path, descriptor in descriptors.items():
        if (index := descriptors.get(f"{path}-shm")) is not None:
            with suppress(OSError):
                fcntl.lockf(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB, *_SQLITE_DATABASE_LOCK)
                fcntl.lockf(index, fcntl.LOCK_SH | fcntl.LOCK_NB, *_SQLITE_INDEX_LOCK)
