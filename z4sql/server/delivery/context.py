"""The interfaces that delivery needs from its peer, and the context that its components share."""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from raftcore import RaftError, Store
from z4sql.server.delivery.batching import BatchGate
from z4sql.server.delivery.jobs import Jobs
from z4sql.tasks.commands.builder import CommandBuilder
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.clock_steps import ClockSteps
from z4sql.tasks.ordering.due import DueReader
from z4sql.tasks.reading.finished_reader import FinishedReader
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.effects import Effects
from z4sql.tasks.tables.lease_batches import LeaseBatchTable
from z4sql.tasks.tables.namespaces import NamespaceSettings
from z4sql.tasks.transitions.revoked import RevokedLeases
from z4sql.tasks.transitions.settlement import SettleOutcome

Applied = Callable[[bytes | RaftError], None]
"""A callback for a proposed Raft command. It receives the command's result, or an error."""


class ReplicatedLog(Protocol):
    """The Raft log of the task shard. `Host` implements it."""

    def propose(self, command: bytes, done: Applied) -> None:
        """Propose ``command`` to the Raft log, and call ``done`` once with its result or an error.

        Raises:
            NotAccepted: If the log rejects the command immediately. ``done`` is then never called.
        """


class ReplicatedState(Protocol):
    """This peer's replica of the task state."""

    def store(self) -> Store | None:
        """Return the store, or None if there is no replica or a snapshot is being installed."""

    def applied_index(self) -> int:
        """Return the index of the last applied entry."""

    def clock(self) -> ClockSteps:
        """Return the object that converts monotonic cluster time to wall-clock time.

        A new object is returned after each change of the cluster's clock, so callers can detect changes by
        identity.
        """

    def lease_batches(self) -> LeaseBatchTable:
        """Return the open leases. This method may be called only if this peer has a replica."""

    def revoked(self) -> RevokedLeases:
        """Return the leases that were revoked while their tasks were running.

        This method may be called only if this peer has a replica of the task state.
        """

    def effects(self) -> Effects:
        """Return the changes that applied entries have made. This peer must have a replica of the state."""


class LeaderStatus(Protocol):
    """Reports whether this peer is the leader of the task shard."""

    @property
    def is_ready_leader(self) -> bool:
        """True if this peer is the leader and has applied all entries that earlier leaders committed."""


class DiskStatus(Protocol):
    """Reports whether the cluster has free disk space."""

    @property
    def has_disk_space(self) -> bool:
        """True if new tasks may be created."""


class DeliveryObserver(Protocol):
    """Receives delivery metrics. Namespaces are passed as plain strings, without a length prefix."""

    def record_delivered(self, lateness_s: Sequence[float], redeliveries: int) -> None: ...

    def record_ack_latency(self, took_s: Sequence[float]) -> None: ...

    def record_settled(self, kind: str, outcome: SettleOutcome, namespace: str, count: int) -> None: ...

    def record_removed(self, reason: str, namespace: str, count: int) -> None: ...

    def record_task_counts(
        self, namespace: str, counts: Mapping[str, int], oldest_due_age_s: float, due_tasks: int
    ) -> None: ...

    def record_longest_attempt(self, namespace: str, age_s: float) -> None: ...

    def on_metrics_pass_complete(self) -> None: ...

    def record_schedule_lateness(self, lateness_s: float) -> None: ...

    def record_skipped(self, namespace: str, cause: str, count: int) -> None: ...

    def record_incompatible(self, namespace: str) -> None: ...


class DeliveryContext:
    """The objects that the delivery components share for as long as this peer remains the leader.

    Attributes:
        store: The task store, which stays open until this peer stops being the leader.
        failed: A function that reports an unexpected exception to the dispatcher. Callbacks that the Raft log
            invokes must call this function instead of raising.
        draining: True once the leader has stopped leasing tasks in order to hand over leadership.
        ended: True once this peer has stopped delivering tasks.

    See `z4sql.server.delivery.dispatcher.Dispatcher` for the other attributes.
    """

    def __init__(
        self,
        store: Store,
        *,
        log: ReplicatedLog,
        state: ReplicatedState,
        builder: CommandBuilder,
        disks: DiskStatus,
        observer: DeliveryObserver,
        on_failure: Callable[[Exception], None],
    ) -> None:
        self.store = store
        self.log = log
        self.state = state
        self.builder = builder
        self.disks = disks
        self.observer = observer

        self.failed = on_failure
        self.commands = LifecycleCommands(builder)
        self.due = DueReader(store)
        self.finished = FinishedReader(store)
        self.reader = TaskReader(store)

        self.gate = BatchGate()
        self.jobs = Jobs(on_failure)
        self.draining = False
        self.ended = False

    def propose(self, command: bytes, done: Applied) -> None:
        """Propose a command to the Raft log, and call ``done`` with its result.

        ``done`` is not called if this peer stops being the leader first.

        Raises:
            NotAccepted: If the log rejects the command.
        """

        def applied(result: bytes | RaftError) -> None:
            self.gate.on_completed()
            done(result)

        self.log.propose(command, self.guard(applied))
        self.gate.on_proposed()

    def guard(self, done: Applied) -> Applied:
        """Wrap a command's callback, so that it never raises and is skipped after delivery has stopped."""

        def applied(result: bytes | RaftError) -> None:
            if self.ended:
                return
            try:
                done(result)
            except Exception as error:
                self.failed(error)

        return applied

    def to_wall_us(self, monotonic_us: int) -> int:
        """Convert monotonic cluster time to wall-clock time, using the current offset."""
        return monotonic_us + self.state.clock().offset_us

    def settings(self, namespace: str) -> NamespaceSettings:
        """Return the settings of a namespace, or the defaults if it does not exist."""
        return self.reader.settings(namespace) or NamespaceSettings()
