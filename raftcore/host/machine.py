"""Defines the `StateMachine` interface, and a base class for state machines that store data in a table."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol, runtime_checkable

from raftcore.core.codec import decode_group
from raftcore.core.errors import Stalled
from raftcore.core.types import Entry, EntryKind, Index
from raftcore.storage.kv import Store
from raftcore.storage.tables import RocksTable


class StateMachine(Protocol):
    """The deterministic state machine to which a replica applies its log.

    After any crash, the state must reflect exactly a prefix of the log. `apply` must therefore store the last
    applied index in the same atomic write as the effects of the entries. It receives the entries in batches
    of bounded size. They include NOOP and CONFIG entries, which only advance the applied index.

    The host serializes all calls, with the exception that `syncs_while_applying` describes.
    """

    def open(self) -> Index:
        """Open the state.

        Returns:
            The index of the last applied entry, or 0 if the state is empty.
        """
        ...

    def apply(self, entries: Sequence[Entry]) -> Sequence[Sequence[bytes]]:
        """Apply committed entries in order.

        If the store stalls partway, return the results of the entries that were applied. The host passes the
        remaining entries again later.

        Args:
            entries: Consecutive entries, starting after the last applied one.

        Returns:
            For each applied entry, one result per command. NOOP and CONFIG entries have no results.

        Raises:
            Stalled: If no entry could be applied for now. `Corrupt` and `DataLost` halt the replica until its
                state is restored, and any other exception stops the host.
        """
        ...

    def sync(self) -> Index:
        """Make the state durable. This method runs in a worker thread and may block.

        Returns:
            The index of the last entry whose effects are durable.

        Raises:
            Stalled: If nothing more could be made durable for now. The host retries later.
        """
        ...

    def checkpoint(self, path: Path) -> Index:
        """Copy the durable state to a new directory, using hard links.

        Args:
            path: The directory to create.

        Returns:
            The index of the last entry that the copy includes.
        """
        ...

    def install(self, path: Path) -> Index:
        """Replace the state durably with a checkpoint. This method runs in a worker thread and may block.

        The machine is open before and after the call. After a crash, `open` must find either the old state or
        the new one. The checkpoint's files may disappear only once the new state is in place.

        Args:
            path: The directory of the checkpoint, on the same file system as the state. The machine may move
                its files. The host removes the directory afterward.

        Returns:
            The applied index of the new state.
        """
        ...

    def close(self) -> None:
        """Release the state's files and memory."""
        ...


def get_apply_delay_us(machine: StateMachine) -> int:
    """Return how long a follower may delay committed entries to apply them in batches, in microseconds.

    A state machine opts in by setting its ``apply_delay_us`` attribute. Batches save CPU time, but reads that
    are not linearizable see older data. Linearizable reads are not delayed.
    """
    delay_us: int = getattr(machine, "apply_delay_us", 0)
    return delay_us


def syncs_while_applying(machine: StateMachine) -> bool:
    """Return True if entries may be applied while the state machine syncs in another thread.

    A state machine opts in by setting its ``syncs_while_applying`` attribute to True. Its ``sync`` method
    must then persist at least the entries that were applied before the call, and return the last persisted
    index.
    """
    return getattr(machine, "syncs_while_applying", False) is True


@runtime_checkable
class DirectoryMachine(Protocol):
    """A `StateMachine` that stores its state in a directory on disk.

    Call `raftcore.host.states.state_directory` to choose the directory. That function puts the IDs of the
    shard and the replica in the directory's name, which the host relies on for two purposes:

    - To find and delete the directories of replicas that it no longer runs.
    - To detect that the wrong disk is mounted. The host assumes this if the expected directory is missing and
      a directory of another replica of the same shard is present instead.
    """

    @property
    def directory(self) -> Path:
        """The directory that holds the state's files."""
        ...


@runtime_checkable
class ReclaimingMachine(Protocol):
    """A `StateMachine` that can reclaim the disk space of deleted data."""

    def resume_writes(self) -> None:
        """Let the store accept writes again after its disk was full. The host syncs the state first."""
        ...

    def reclaim(self) -> bool:
        """Reclaim the space of deleted rows if that is worthwhile, and return True if it was done.

        This method runs in a worker thread, concurrently with the application of entries.

        Raises:
            Stalled: If the disk has too little free space for the operation.
        """
        ...


@runtime_checkable
class StoreMachine(Protocol):
    """A `StateMachine` that keeps all of its data in one `Store`.

    Its checkpoints must be checkpoints of that store. The host verifies their checksums. It also periodically
    checks the store for corruption and purges deleted data from it.
    """

    @property
    def open_store(self) -> Store | None:
        """The store, or None if it is closed or has not been created."""
        ...


@runtime_checkable
class ErasingMachine(Protocol):
    """A `StoreMachine` in which later commands remove the last traces of deleted data.

    The host waits for those commands before it rewrites its files.
    """

    def has_erased(self, index: Index, /) -> bool:
        """Return True if the state has no trace of the data that was deleted up to a log index.

        The host calls this method in a thread, while entries are applied.
        """
        ...


@runtime_checkable
class VersionedMachine(Protocol):
    """A `StateMachine` that cannot apply the commands of all its earlier versions.

    The host sends the entries in its log to new replicas, even if it has applied them long ago. It therefore
    does not start with a log that those replicas could not apply.
    """

    def check_oldest_command(self, command: bytes, /) -> None:
        """Raise `UnsupportedFormat` if the oldest command in the log is too old. The machine is closed."""
        ...


@runtime_checkable
class CostedMachine(Protocol):
    """A `StateMachine` that can estimate how long each command takes to apply.

    Implement it if small commands can be slow to apply.

    The host uses the estimates to bound the work in one entry and in one call of ``apply``.
    """

    def estimate_cost_us(self, command: bytes, /) -> int:
        """Return the estimated time to apply a command, in microseconds.

        The implementation must not raise an exception or read the state.
        """
        ...


@runtime_checkable
class NewShardMachine(Protocol):
    """A `StateMachine` for a shard that is created from a parent shard.

    The log of such a shard does not start at index 1. If entry N of the parent's log created the shard, the
    new log starts at N + 1.
    """

    def begin(self, index: Index) -> None:
        """Initialize the empty state of a new shard with the applied index ``index``.

        The first entry in the shard's log is ``index + 1``.
        """
        ...


class TableMachine(ABC):
    """A base class for a `StateMachine` that stores its state in a table.

    A subclass implements `command`, `save` and `load`. The writes of one call of `apply` are committed
    atomically, together with ``applied``. A batch without commands causes no write, because the log can
    replay it.

    Args:
        table: The unopened table, either a `RocksTable` or a `MemoryTable`.
    """

    def __init__(self, table: RocksTable) -> None:
        self.table = table
        self.applied = Index(0)
        """The index of the entry that is being applied, or that was applied last."""
        self._saved = Index(0)
        """The applied index that was last committed to the table."""

    @property
    def directory(self) -> Path:
        """The directory that holds the table's files."""
        return self.table.directory

    @property
    def open_store(self) -> Store | None:
        """The table's store, or None if it is closed or has not been created."""
        return self.table.open_store

    @abstractmethod
    def command(self, data: bytes) -> bytes:
        """Execute one command of the entry at index ``applied``.

        The implementation must be deterministic, so it must not use clocks or random numbers.

        Args:
            data: The command, as it was proposed.

        Returns:
            The result for the caller that proposed the command.
        """

    @abstractmethod
    def save(self) -> None:
        """Write ``applied`` and any other in-memory state to the table. This is called before each commit."""

    @abstractmethod
    def load(self) -> Index:
        """Restore the in-memory state from the values that `save` has written to the table.

        Returns:
            The saved value of ``applied``, or 0 if the table is empty.
        """

    def open(self) -> Index:
        """Open the table, call `load`, and return the applied index."""
        self.table.open()
        return self._reload()

    def begin(self, index: Index) -> None:
        """Initialize the empty state of a new shard with the applied index ``index``.

        The first entry in the shard's log is ``index + 1``.
        """
        self.applied = index

    def apply(self, entries: Sequence[Entry]) -> list[list[bytes]]:
        """Execute the commands of committed entries in order, and commit their writes atomically.

        Exceptions from `command` are propagated.

        Args:
            entries: Consecutive entries, starting after the last applied one.

        Returns:
            For each entry, one result per command.

        Raises:
            Stalled: If the store accepts no writes for now. None of the entries has been applied.
        """
        previous = self.applied
        results = []
        for entry in entries:
            self.applied = entry.index
            commands = decode_group(entry.data) if entry.kind == EntryKind.COMMANDS else ()
            results.append([self.command(bytes(each)) for each in commands])

        # Entries without commands need no write, because the log can replay them.
        if any(results):
            try:
                self._commit()
            except Stalled:
                # Undo the changes in memory. The saved index can be older than the previous applied index.
                self._reload()
                self.applied = previous
                raise
        return results

    def _commit(self) -> None:
        self.save()
        self.table.commit()
        self._saved = self.applied

    def sync(self) -> Index:
        """Make the table durable, and return the index of the last entry whose effects are on disk."""
        index = self._saved
        self.table.sync()
        return index

    def resume_writes(self) -> None:
        """Let the table accept writes again after its disk was full."""
        self.table.resume_writes()

    def reclaim(self) -> bool:
        """Reclaim the space of deleted rows if that is worthwhile, and return True if it was done."""
        return self.table.reclaim()

    def checkpoint(self, path: Path) -> Index:
        """Copy the table to the new directory ``path``, and return the applied index of the copy."""
        # Entries without commands have advanced the applied index only in memory.
        if self._saved != self.applied:
            self._commit()
            self.table.sync()
        self.table.checkpoint(path)
        return self.applied

    def install(self, path: Path) -> Index:
        """Replace the table with the checkpoint at ``path``, call `load`, and return the applied index."""
        self.table.install(path)
        return self._reload()

    def close(self) -> None:
        """Close the table."""
        self.table.close()

    def discard(self) -> None:
        """Delete the state from disk. The machine must be closed."""
        self.table.discard()

    def _reload(self) -> Index:
        self.applied = self.load()
        self._saved = self.applied
        return self.applied
