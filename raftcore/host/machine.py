"""What an application gives to raftcore: its state machine."""

from __future__ import annotations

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
    """A deterministic machine whose state after any crash is an exact prefix of the log.

    Calls are serialized, but for `syncs_while_applying`; ``apply`` is given bounded slices and stores the
    last applied index in the same batch as the effects. Every entry is passed in, NOOP and CONFIG too: they
    only move the applied index.
    """

    def open(self) -> Index:
        """Open the state and return its applied index (0 when empty)."""
        ...

    def apply(self, entries: Sequence[Entry]) -> Sequence[Sequence[bytes]]:
        """Apply entries in order; for each, one result per command (empty for NOOP and CONFIG).

        A machine whose store refuses to take more for now answers those that it has applied, and is given the
        others again.

        :raises Stalled: when it has applied none. Anything else ends the host.
        """
        ...

    def sync(self) -> Index:
        """Make the state durable and return the applied index that is. May block; called off the loop.

        :raises Stalled: when nothing became durable that was not; it is called again later.
        """
        ...

    def checkpoint(self, path: Path) -> Index:
        """Write a copy of the durable state to a new directory by hard links; returns its applied index."""
        ...

    def install(self, path: Path) -> Index:
        """Replace the state by the checkpoint at ``path``, durably; returns its applied index.

        The machine is open before and after, and may take the files over: ``path`` is on the file system of
        the states, and is removed afterwards. A crash leaves the old state or the new one, for ``open`` to
        find; the files are gone only once it is the new one. May block; called off the loop.
        """
        ...

    def close(self) -> None: ...


def syncs_while_applying(machine: StateMachine) -> bool:
    """Whether ``sync`` may run in its thread while entries are applied.

    A machine says so by a true attribute of this name. Its ``sync`` makes durable at least what was applied
    when it was called, and returns that index.
    """
    return getattr(machine, "syncs_while_applying", False) is True


@runtime_checkable
class DirectoryMachine(Protocol):
    """A `StateMachine` that keeps its state in a `raftcore.host.states.state_directory`.

    The host removes what former replicas left beside it, and begins nothing anew beside another host's.
    """

    @property
    def directory(self) -> Path: ...


@runtime_checkable
class ReclaimingMachine(Protocol):
    """A `StateMachine` that can give disk space back."""

    def mend(self) -> None:
        """Let the store go on as before, should it have run out of room. All that was applied is durable."""
        ...

    def reclaim(self) -> bool:
        """Give back the space of deleted rows if it is worth it; whether that was so.

        Called off the loop, while entries are applied. :raises Stalled: there is no room to do it in.
        """
        ...


@runtime_checkable
class StoreMachine(Protocol):
    """A `StateMachine` whose state is one `Store`, and whose checkpoints are checkpoints of that store.

    The host verifies the checkpoints of such a machine, scrubs its store and rewrites it periodically.
    """

    @property
    def open_store(self) -> Store | None:
        """The store, or None if it is closed or has not been created."""
        ...


@runtime_checkable
class CostedMachine(Protocol):
    """A `StateMachine` whose commands can take much longer to apply than their size suggests.

    The host uses the estimates to bound the work in one entry and in one call of ``apply``.
    """

    def estimate_cost_us(self, command: bytes, /) -> int:
        """Return the estimated time to apply a command, in microseconds. Must not raise or read the state."""
        ...


@runtime_checkable
class NewShardMachine(Protocol):
    """A `StateMachine` for shards that are created from another one: its log begins behind that one's."""

    def begin(self, index: Index) -> None:
        """Take the state, which is empty, for that of a shard in which ``index`` was applied last."""
        ...


class TableMachine(ABC):
    """A `StateMachine` that keeps its state in a table. The application says what a command does.

    What the commands of a slice put is committed together with ``applied``, all or nothing. Entries without
    commands change nothing that is worth a write: the log has them.
    """

    def __init__(self, table: RocksTable) -> None:
        self.table = table
        self.applied = Index(0)
        """The entry that was applied last, or is being applied."""
        self._saved = Index(0)
        """What the table has of it."""

    @property
    def directory(self) -> Path:
        """See `DirectoryMachine`."""
        return self.table.directory

    @property
    def open_store(self) -> Store | None:
        """See `StoreMachine`."""
        return self.table.open_store

    @abstractmethod
    def command(self, data: bytes) -> bytes:
        """Do one command of the entry ``applied``; its result. It may ask no clock and no random number."""

    @abstractmethod
    def save(self) -> None:
        """Put ``applied`` into the table, with whatever else the machine remembers."""

    @abstractmethod
    def load(self) -> Index:
        """Remember again what `save` has put; returns its ``applied``, 0 when there is none."""

    def open(self) -> Index:
        self.table.open()
        return self._reload()

    def begin(self, index: Index) -> None:
        self.applied = index

    def apply(self, entries: Sequence[Entry]) -> list[list[bytes]]:
        """Apply entries in order; for each, one result per command.

        :raises Stalled: the store takes nothing for now; none is applied. What `command` raises is raised.
        """
        former, results = self.applied, []
        for entry in entries:
            self.applied = entry.index
            commands = decode_group(entry.data) if entry.kind == EntryKind.COMMANDS else ()
            results.append([self.command(bytes(each)) for each in commands])
        if any(results):
            try:
                self._commit()
            except Stalled:
                self._reload()
                self.applied = former
                raise
        return results

    def _commit(self) -> None:
        self.save()
        self.table.commit()
        self._saved = self.applied

    def sync(self) -> Index:
        index = self._saved
        self.table.sync()
        return index

    def mend(self) -> None:
        self.table.mend()

    def reclaim(self) -> bool:
        return self.table.reclaim()

    def checkpoint(self, path: Path) -> Index:
        if self._saved != self.applied:
            self._commit()
            self.table.sync()
        self.table.checkpoint(path)
        return self.applied

    def install(self, path: Path) -> Index:
        self.table.install(path)
        return self._reload()

    def close(self) -> None:
        self.table.close()

    def discard(self) -> None:
        """Delete the state, which is closed."""
        self.table.discard()

    def _reload(self) -> Index:
        self.applied = self._saved = self.load()
        return self.applied
