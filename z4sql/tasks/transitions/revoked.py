"""Stores the leases that were taken from handlers which may still be running."""

from collections import Counter

from raftcore import Batch, Store
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.keys import REVOKED, namespace_of_task, prefix_end, strip_kind
from z4sql.tasks.formats.record import Record, State
from z4sql.tasks.ordering.table import LaneTable
from z4sql.tasks.tables.effects import Effects
from z4sql.tasks.tables.lease_batches import LeaseBatchTable


def read_revoked(store: Store) -> dict[int, pb.RevokedLease]:
    """Return the stored revoked leases by token."""
    rows = store.scan(REVOKED, prefix_end(REVOKED))
    return {int.from_bytes(strip_kind(key)): pb.RevokedLease.FromString(value) for key, value in rows}


def count_revoked(leases: dict[int, pb.RevokedLease]) -> Counter[bytes]:
    """Count `leases` by the key prefix of their namespace."""
    return Counter(namespace_of_task(lease.task_key) for lease in leases.values())


class RevokedLeases:
    """The leases of tasks that were canceled, deleted or timed out while they were running.

    A worker may still be running such a task. The lease therefore still counts against concurrency limits. It
    ends when the consumer acks or nacks the task, or when it expires. The task's own record no longer refers
    to the lease.
    """

    def __init__(self, lanes: LaneTable, lease_batches: LeaseBatchTable, effects: Effects) -> None:
        self._effects = effects
        self.leases: dict[int, pb.RevokedLease] = {}
        """The revoked leases by token."""
        self.counts: Counter[bytes] = Counter()
        """The number of revoked leases in each namespace, by the namespace's key prefix."""
        self._lanes = lanes
        self._lease_batches = lease_batches
        self._new: set[int] = set()
        self._batch: Batch

    def open(self, store: Store) -> None:
        """Load the revoked leases from ``store``."""
        self.leases = read_revoked(store)
        self.counts = count_revoked(self.leases)

        # After a failed write, some of the new revocations have not happened.
        self._new &= self.leases.keys()

    def begin(self, batch: Batch) -> None:
        """Use ``batch`` for all further writes."""
        self._batch = batch

    def add(self, task_key: bytes, record: Record, kind: str, reason: str, at_us: int = 0) -> None:
        """Record a task's lease as revoked, if the task is leased.

        Call this before the lease fields of ``record`` are cleared. ``at_us`` is the time of the failure
        that a timeout stores.
        """
        if record.state != State.LEASED:
            return

        token = record.lease_token
        lease = pb.RevokedLease(
            task_key=task_key,
            order=record.scheduling_key,
            until_us=record.lease_until_us,
            reason=reason,
            kind=kind,
            at_us=at_us,
        )
        self.leases[token] = lease
        self._batch.put(REVOKED + token.to_bytes(8), lease.SerializeToString())
        self._new.add(token)

        # The task frees its concurrency slots when it stops being leased, so the lease takes its own.
        self.counts[namespace_of_task(task_key)] += 1
        self._lanes.occupy(task_key, lease.order)

    def end(self, token: int) -> None:
        """Delete a revoked lease, so that it no longer counts against concurrency limits."""
        lease = self.leases.pop(token)
        self._batch.delete(REVOKED + token.to_bytes(8))
        self._new.discard(token)

        ns_prefix = namespace_of_task(lease.task_key)
        self.counts[ns_prefix] -= 1
        self._effects.recounted.add(ns_prefix)
        if not self.counts[ns_prefix]:
            del self.counts[ns_prefix]

        self._lanes.ended(lease.task_key, lease.order)
        self._lease_batches.end({token: lease.task_key}, self._lanes.now.monotonic_us)

    def take_new(self) -> set[int]:
        """Return the tokens of the leases that were revoked since the last call. Ended leases are omitted."""
        new = self._new
        self._new = set()
        return new
