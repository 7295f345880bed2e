"""Linearizable reads that do not write to the log, using the ReadIndex protocol. Thesis §6.4.

The leader assigns each batch of reads a *position*, a counter that only increases within its term. Every
append and heartbeat carries the newest position, and the reply echoes it. A read is confirmed once a quorum
has echoed its position. Retries need no extra state, and an old reply cannot confirm a newer read (etcd
#20418, etcd-io/raft #397).
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass

from raftcore.core.types import NO_NODE, Index, Instant, NodeId

LOCAL = NO_NODE
"""The value of `PendingRead.origin` for a read that was started on the leader itself."""


@dataclass(slots=True, frozen=True)
class PendingRead:
    """An unconfirmed linearizable read: the replica that requested it and its request id."""

    origin: NodeId
    id: int


@dataclass(slots=True)
class _Batch:
    position: int
    index: Index
    reads: list[PendingRead]


class ReadQueue:
    """The leader's queue of linearizable reads that a quorum has not yet confirmed."""

    def __init__(self, max_reads: int) -> None:
        self.position = 0
        self._max_reads = max_reads
        self._count = 0
        self._parked: list[PendingRead] = []
        self._batches: deque[_Batch] = deque()
        self.is_open = False
        """Whether the newest batch still accepts reads. Its position has then not been sent to the peers."""

    def __len__(self) -> int:
        return self._count

    @property
    def is_full(self) -> bool:
        return self._count >= self._max_reads

    def park(self, read: PendingRead) -> None:
        """Defer a read until the leader has committed an entry of its term. Thesis §6.4.

        The read index is not known before then.
        """
        self._parked.append(read)
        self._count += 1

    def unpark(self, commit: Index) -> None:
        """Queue the deferred reads with read index ``commit``, once the term's first entry is committed."""
        parked = self._parked
        self._parked = []

        # `add` counts the reads again.
        self._count -= len(parked)
        for read in parked:
            self.add(read, commit)

    def add(self, read: PendingRead, commit: Index) -> None:
        """Queue a read for confirmation, with ``commit`` as its read index.

        All reads that are added between two calls of `close` form one batch, which the same round of
        heartbeats confirms.
        """
        if self.is_open:
            # A later commit index is also a valid read index for the reads that are already in the batch.
            batch = self._batches[-1]
            batch.index = commit
            batch.reads.append(read)
        else:
            self.position += 1
            self.is_open = True
            self._batches.append(_Batch(self.position, commit, [read]))
        self._count += 1

    def close(self) -> None:
        """Stop adding reads to the current batch, because the leader is about to send its position."""
        self.is_open = False

    def confirm(self, position: int) -> Iterator[tuple[PendingRead, Index]]:
        """Remove and yield the reads of all batches up to sequence number ``position``.

        Each read is yielded together with its read index.
        """
        batches = self._batches
        while batches and batches[0].position <= position:
            batch = batches.popleft()
            self._count -= len(batch.reads)
            for read in batch.reads:
                yield read, batch.index

        if not batches:
            self.is_open = False

    def fail(self) -> list[PendingRead]:
        """Remove and return all reads, so that they can be failed when the leader steps down."""
        failed = list(self._parked)
        for batch in self._batches:
            failed += batch.reads

        self._parked = []
        self._count = 0
        self._batches.clear()
        return failed


class ForwardedReads:
    """The linearizable reads for which a follower is waiting for a read index from the leader.

    All reads from one iteration of the host's loop share one request.

    Args:
        first_id: The base for request ids. Ids must not repeat after a restart, or a delayed reply to the
            previous process could confirm a new read.
        max_reads: The number of pending reads at which `is_full` becomes true.
    """

    def __init__(self, first_id: int, max_reads: int) -> None:
        self._next_request = first_id
        self._max_reads = max_reads
        self.count = 0
        """The number of reads that are unsent or wait for the leader's reply."""
        self._unsent: list[int] = []
        self._unsent_timeout_us = 0
        """The longest timeout among the unsent reads."""
        self._in_flight: dict[int, tuple[Instant, list[int]]] = {}
        """The deadline and the read ids of each request that was sent, by request id."""

    @property
    def is_full(self) -> bool:
        return self.count >= self._max_reads

    @property
    def deadline(self) -> Instant | None:
        """The time at which the next pending request times out, or None if there is none."""
        return min((deadline for deadline, _ in self._in_flight.values()), default=None)

    def add(self, id: int, timeout_us: int) -> None:
        self._unsent.append(id)
        self._unsent_timeout_us = max(self._unsent_timeout_us, timeout_us)
        self.count += 1

    def start_request(self, now: Instant) -> int | None:
        """Group all new reads into one request, which has the longest of their timeouts.

        Returns:
            The id of the request to send to the leader, or None if there are no new reads.
        """
        if not self._unsent:
            return None

        self._next_request += 1
        deadline = Instant(now + self._unsent_timeout_us)
        self._in_flight[self._next_request] = (deadline, self._unsent)
        self._unsent = []
        self._unsent_timeout_us = 0
        return self._next_request

    def complete_request(self, request: int) -> list[int]:
        """Remove and return the ids of the reads that belong to ``request``."""
        _, ids = self._in_flight.pop(request, (None, []))
        self.count -= len(ids)
        return ids

    def expire(self, now: Instant) -> list[int]:
        """Remove and return the ids of the reads that timed out because the request or its reply was lost."""
        if not self._in_flight:
            return []

        expired = [request for request, (deadline, _) in self._in_flight.items() if deadline <= now]
        failed: list[int] = []
        for request in expired:
            failed += self.complete_request(request)
        return failed

    def fail(self) -> list[int]:
        """Remove and return the ids of all reads, so that they can be failed when the leader changes."""
        failed: list[int] = []
        for _, ids in self._in_flight.values():
            failed += ids
        failed += self._unsent

        self._in_flight.clear()
        self._unsent = []
        self._unsent_timeout_us = 0
        self.count = 0
        return failed
