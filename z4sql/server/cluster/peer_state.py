"""This peer's replica of the task state, and the cluster clock that is derived from it."""

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

from raftcore import Host, NodeId, ShardId, StateMachine, Store, state_directory
from raftcore.kv.shard import KvShard
from z4sql.server.cluster.shards import TASKS
from z4sql.tasks.formats.clock_steps import NEVER_SET, ClockSteps
from z4sql.tasks.formats.record import FINISHED
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.effects import Effects
from z4sql.tasks.tables.lease_batches import LeaseBatchTable
from z4sql.tasks.transitions.revoked import RevokedLeases
from z4sql.versions import NEWEST

_NAMES_PER_READ: Final = 500


class PeerState:
    """Provides access to this peer's current replica of the task shard.

    The Raft host replaces the shard's state machine whenever this peer gets a new replica, so components hold
    this object instead of the state machine. Until the peer has a replica, the accessors describe an empty
    state.

    Args:
        directory: The directory that contains the state of every replica on this peer.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.on_replica: Callable[[ShardId], None] = lambda _: None
        """Callback that receives the shard ID before the state machine of a new replica is created."""
        self.machine: TaskMachine | None = None
        self.replica = NodeId(0)

    def machine_for(self, shard: ShardId, node: NodeId) -> StateMachine:
        """Create the state machine for replica `node` of `shard`. The Raft host calls this for each
        replica.
        """
        self.on_replica(shard)
        if shard != TASKS:
            return KvShard.machine(self._directory, shard, node)

        self.replica = node
        self.machine = TaskMachine(state_directory(self._directory, shard, node))
        return self.machine

    def reader(self) -> TaskReader | None:
        """Return a reader for the local task data, or None if there is no replica or it is being replaced."""
        store = self.store()
        return None if store is None else TaskReader(store)

    def store(self) -> Store | None:
        """Return the task shard's store, or None if there is no replica or a snapshot is replacing the
        store.
        """
        if self.machine is None or not self.machine.is_open:
            return None
        return self.machine.store

    def applied_monotonic_us(self) -> int:
        """Return the monotonic cluster time of the newest applied command."""
        return 0 if self.machine is None else self.machine.applied_monotonic_us

    def scan_namespaces(self) -> Iterator[str]:
        """Yield the names of all namespaces and patterns, shortest first, or none if there is no replica.

        The caller may yield to the event loop between names, because no RocksDB iterator stays open.
        """
        after = ""
        # Each page gets a new reader, because a snapshot can replace the store between two pages.
        while reader := self.reader():
            names = reader.namespace_names(after, _NAMES_PER_READ)
            if not names:
                return
            yield from names
            after = names[-1]

    def cluster_version(self) -> int:
        """Return the cluster version.

        If this peer has no replica, return the newest version that it supports.
        """
        return NEWEST if self.machine is None else self.machine.cluster_version

    def clock(self) -> ClockSteps:
        """Return the mapping from monotonic cluster time to wall-clock time."""
        return NEVER_SET if self.machine is None else self.machine.clock

    def offset_us(self) -> int:
        """Return how far the cluster's wall clock is ahead of monotonic cluster time, in microseconds."""
        return self.clock().offset_us

    def applied_index(self) -> int:
        return 0 if self.machine is None else self.machine.applied_index

    def lease_batches(self) -> LeaseBatchTable:
        """Return the open task leases. This peer must have a replica of the task shard."""
        assert self.machine is not None
        return self.machine.tables.lease_batches

    def revoked(self) -> RevokedLeases:
        """Return the task leases that have been revoked. This peer must have a replica of the task shard."""
        assert self.machine is not None
        return self.machine.tables.revoked

    def effects(self) -> Effects:
        """Return the effects of the applied entries. This peer must have a replica of the task shard."""
        assert self.machine is not None
        return self.machine.tables.effects

    def snapshot_at_s(self) -> float:
        """Return when the last snapshot was created or installed, or 0 if there was none."""
        return 0.0 if self.machine is None else self.machine.snapshot_at_s

    def get_service_address(self, name: str) -> str:
        """Return the registered service address of peer `name`, or an empty string if it is unknown."""
        reader = self.reader()
        addresses = reader.member(name) if reader else None
        return addresses.service_address if addresses else ""


class ClusterClock:
    """The cluster's wall clock: the host's monotonic cluster time plus the offset in the replicated state."""

    def __init__(self, host: Host, state: PeerState) -> None:
        self._time = host.time
        self._state = state

    def wall_us(self) -> int:
        """Return the cluster's wall-clock time in microseconds since the epoch.

        Until this peer has learned the cluster time, the local system clock is used instead.
        """
        time = self._time
        if not time.is_synchronized:
            return time.clocks.wall_us()
        return time.now_us() + self._state.offset_us()


def count_unfinished_tasks(directory: Path) -> int:
    """Return the number of unfinished tasks in the state directory of a peer that has stopped cleanly.

    Raises:
        StorageError: If the state cannot be read.
    """
    count = 0
    for path in directory.glob(f"state-{TASKS}-*"):
        with closing(Store.open(path, wal=False, read_only=True)) as store:
            for counts in TaskReader(store).counts_of_namespaces().values():
                count += sum(number for state, number in counts.items() if state not in FINISHED)
    return count
