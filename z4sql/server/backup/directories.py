"""Sets the data of a stopped peer aside, and puts a restored backup or an earlier copy in its place.

A *copy* is a subdirectory of the same name in each of the two data directories. Files therefore never leave
their file system, and a data directory may be a mount point or a symbolic link.

The files are moved one by one. Meanwhile, the file `UNFINISHED` names the copy to which the files at the top
belong. No peer starts while that file exists, and the next command first moves those files into that copy.
"""

import fcntl
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from raftcore.storage.directory import PRIVATE, SET_ASIDE_PREFIX, directory_bytes, sync_directory
from raftcore.storage.watermark_file import DAMAGED
from z4sql.server.backup.restore import STAGING_DIRECTORY, WATERMARK_FILE, RecoveryError

UNFINISHED: Final = "unfinished"
"""The name of the file, in the state directory, that exists while the data is being moved."""
UNPACKED: Final = "unpacked-backup"
"""The name of the copy into which a backup is unpacked before it replaces the data."""
_LOCK: Final = "LOCK"
"""The file that RocksDB locks. That of the log is never moved, so that it excludes a peer until the end."""
_STATES: Final = "state-[0-9]*"

# Only z4's own files are moved, because a mistyped directory may hold anything. The remaining subdirectories
# of a state directory hold only temporary checkpoints, which a peer deletes when it starts.
_STATE_FILES: Final = (_STATES, WATERMARK_FILE, STAGING_DIRECTORY, "snapshots")
_LOG_FILES: Final = (
    *("CURRENT", "IDENTITY", "LOG", "LOG.old.*", "MANIFEST-[0-9]*", "OPTIONS-[0-9]*"),
    *("[0-9]*.log", "[0-9]*.sst", "[0-9]*.dbtmp", "rocksdict-config.json", DAMAGED),
)


def is_copy_name(text: str) -> bool:
    """Return True if `text` can be the name of data that was set aside."""
    return re.fullmatch(rf"{SET_ASIDE_PREFIX}[\w.-]+", text) is not None


class _Part(NamedTuple):
    """One of the two data directories, and the patterns of the files that belong to it."""

    top: Path
    patterns: tuple[str, ...]

    def list_files(self, copy: str = "") -> list[str]:
        """Return the names of the peer's files and directories in a copy, or by default at the top."""
        directory = self.top / copy
        return sorted(path.name for pattern in self.patterns for path in directory.glob(pattern))

    def move_files(self, source: str, target: str) -> None:
        """Durably move the peer's files between the top, whose name is empty, and a copy."""
        for name in self.list_files(source):
            destination = self.top / target / name
            if os.path.lexists(destination):
                raise RecoveryError(
                    f"cannot move {self.top / source / name}, because {destination} exists. No data was "
                    "deleted. Move the one that you do not need elsewhere, and repeat the command"
                )
            (self.top / source / name).rename(destination)

        sync_directory(self.top / target)
        sync_directory(self.top / source)


class DataDirectories:
    """The two data directories of a peer. Call the methods that move or delete files only within `lock`.

    Attributes:
        has_moved_files: Whether this object has started to move any data.
    """

    def __init__(self, state_dir: Path, log_dir: Path) -> None:
        self.state_dir = state_dir.absolute()
        self.log_dir = log_dir.absolute()
        self.has_moved_files = False
        self._parts = (_Part(self.state_dir, _STATE_FILES), _Part(self.log_dir, _LOG_FILES))
        self._marker = self.state_dir / UNFINISHED

    def create(self) -> None:
        """Create each data directory that is missing. Its parent must exist."""
        for part in self._parts:
            part.top.mkdir(mode=PRIVATE, exist_ok=True)

    def list_empty(self) -> list[Path]:
        """Return the data directories that have none of a peer's files at the top."""
        return [part.top for part in self._parts if not part.list_files()]

    def has_data(self) -> bool:
        """Return True if either directory has a peer's files at the top."""
        return any(part.list_files() for part in self._parts)

    def has_state(self) -> bool:
        """Return True if the state directory has the state of a replica at the top."""
        return any(self.state_dir.glob(_STATES))

    def are_swapped(self) -> bool:
        """Return True if only the log directory has states."""
        return any(self.log_dir.glob(_STATES)) and not self.has_state()

    def is_unfinished(self) -> bool:
        """Return True if a command has started to move the data, and has not finished."""
        return os.path.exists(self._marker)

    def describe_interruption(self) -> str:
        """Return why an interrupted command prevents opening the data, or an empty string."""
        if (self.state_dir / STAGING_DIRECTORY).exists():
            return f"a restore into {self.state_dir} was interrupted. Run `z4 restore` again, with --replace"
        if self.is_unfinished():
            return (
                f"a command that moves the data in {self.state_dir} has not finished. No data was deleted. "
                "Repeat that `z4 restore --replace` or `z4 reset`"
            )
        return ""

    def was_reset(self) -> bool:
        """Return True if either directory holds data that was set aside."""
        return bool(self.list_copies())

    def list_copies(self) -> list[str]:
        """Return the names of the copies that were set aside. The default names sort from old to new."""
        pattern = f"{SET_ASIDE_PREFIX}*"
        return sorted({path.name for part in self._parts for path in part.top.glob(pattern) if path.is_dir()})

    def has_copy(self, name: str) -> bool:
        """Return True if a copy exists, or if an interrupted command was moving its files.

        Raises:
            RecoveryError: If only one of the two directories has the copy.
        """
        if name == self._read_marker():
            return True
        if name not in self.list_copies():
            return False

        for part in self._parts:
            if not (part.top / name).is_dir():
                raise RecoveryError(
                    f"{part.top} has no {name}. Check that its disk is mounted; nothing was changed"
                )
        return True

    def measure_state_bytes(self, copy: str) -> int:
        """Return the size of the stores in a copy, without its log."""
        return sum(directory_bytes(state) for state in (self.state_dir / copy).glob(_STATES))

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Exclude a peer and other commands from the directories.

        Raises:
            RecoveryError: If another process is using them.
        """
        with ExitStack() as stack:
            # This lock excludes other commands even if the directories are empty.
            descriptor = os.open(self.state_dir, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, descriptor)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise RecoveryError(
                    f"another `z4 restore` or `z4 reset` is using {self.state_dir}. Wait until it has exited"
                ) from None

            # The locks of the states reveal a running peer even if the log directory is the wrong one. No
            # file is created, because it would make the mount point of a missing disk look like a lost log.
            for path in (*self.log_dir.glob(_LOCK), *self.state_dir.glob(f"{_STATES}/{_LOCK}")):
                file = stack.enter_context(path.open("r+b"))
                try:
                    fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError, PermissionError:
                    raise RecoveryError(
                        f"{path.parent} is in use. Stop the peer, and wait until it has exited"
                    ) from None
            yield

    @contextmanager
    def unpack(self) -> Iterator[tuple[Path, Path]]:
        """Yield the two directories of the copy `UNPACKED`, which do not exist, and delete them afterward."""
        self._resume()
        self.delete_unpacked()
        try:
            yield self.state_dir / UNPACKED, self.log_dir / UNPACKED
        finally:
            self.delete_unpacked()

    def delete_unpacked(self) -> None:
        """Delete the copy `UNPACKED`. No peer has ever run on it, so the backup file has all of its data."""
        for part in self._parts:
            if (part.top / UNPACKED).exists():
                shutil.rmtree(part.top / UNPACKED)

    def replace(self, source: str = "", keep_as: str = "") -> None:
        """Set the data aside as a new copy, and then move the copy `source`, if it is given, into its place.

        Args:
            source: The name of an existing copy.
            keep_as: The name of the new copy. By default, or if that name is taken, it contains the time.

        Raises:
            RecoveryError: If a file would be overwritten, or the result has other files than intended.
        """
        self._resume()
        if keep_as and keep_as not in self.list_copies():
            self._move_out(keep_as)
        elif self.has_data():
            self._move_out(self._choose_name())

        expected: list[list[str]] = [[], []]
        if source:
            expected = [part.list_files(source) for part in self._parts]
            self._move_in(source)
        self.delete_unpacked()

        if [part.list_files() for part in self._parts] != expected:
            raise RecoveryError(
                f"another process has changed {self.state_dir} or {self.log_dir}. No data was deleted. Stop "
                "that process, and repeat the command"
            )

        self._marker.unlink(missing_ok=True)
        sync_directory(self.state_dir)

    def _resume(self) -> None:
        """After an interruption, gather the files at the top in the copy to which they belong."""
        name = self._read_marker()
        if name:
            self._move_out(name)

    def _move_out(self, name: str) -> None:
        self._write_marker(name)
        for part in self._parts:
            (part.top / name).mkdir(mode=PRIVATE, exist_ok=True)
            sync_directory(part.top)
            part.move_files("", name)

    def _move_in(self, name: str) -> None:
        self._write_marker(name)
        for part in self._parts:
            part.move_files(name, "")

        # A directory remains if someone has put other files there. Both data directories may be the same one.
        for copy in {part.top / name for part in self._parts}:
            if not any(copy.iterdir()):
                copy.rmdir()
                sync_directory(copy.parent)

    def _read_marker(self) -> str:
        return self._marker.read_text() if self.is_unfinished() else ""

    def _write_marker(self, name: str) -> None:
        """Record atomically and durably that the files at the top belong to the copy `name`."""
        partial = self._marker.with_suffix(".part")
        with partial.open("w") as file:
            file.write(name)
            file.flush()
            os.fsync(file.fileno())

        partial.replace(self._marker)
        self.has_moved_files = True
        sync_directory(self.state_dir)

    def _choose_name(self) -> str:
        stem = f"{SET_ASIDE_PREFIX}{datetime.now(UTC):%Y%m%d-%H%M%S}"
        suffixes = count(2)
        name = stem
        while any((part.top / name).exists() for part in self._parts):
            name = f"{stem}-{next(suffixes)}"
        return name
