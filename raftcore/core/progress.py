"""The leader's replication progress and flow control for each peer.

A peer is in one of three states:

- PROBE: The last matching entry is unknown. The leader sends one `Append` and then waits for its reply or for
  a heartbeat reply.
- REPLICATE: The leader pipelines `Append` messages within the flow-control window, and advances ``next`` as
  it sends them.
- SNAPSHOT: The entries that the peer needs are compacted. The leader sends no entries until the peer has
  caught up to the start of the log.
"""

from collections import deque
from dataclasses import dataclass
from enum import IntEnum

from raftcore.core.errors import require
from raftcore.core.types import Index, Instant, SnapshotMeta

_NEVER = Instant(0)
_NOTHING = Index(0)


class ProgressState(IntEnum):
    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


_PROBE, _REPLICATE, _SNAPSHOT = ProgressState.PROBE, ProgressState.REPLICATE, ProgressState.SNAPSHOT


class Inflights:
    """The flow-control window of unacknowledged `Append` messages to one peer, limited by count and bytes."""

    __slots__ = ("_bytes", "_max_bytes", "_max_count", "_sent")

    def __init__(self, max_count: int, max_bytes: int) -> None:
        self._max_count = max_count
        self._max_bytes = max_bytes
        self._sent: deque[tuple[Index, int]] = deque()
        """The last log index and the data size of each unacknowledged message, oldest first."""
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._sent)

    @property
    def is_full(self) -> bool:
        return len(self._sent) >= self._max_count or self._bytes >= self._max_bytes

    def add(self, last: Index, size: int) -> None:
        """Record a sent `Append` that has ``size`` bytes of data and ends at log index ``last``."""
        require(not self.is_full, "cannot add a message to a full inflight window", last=last)
        self._sent.append((last, size))
        self._bytes += size

    def free_to(self, match: Index) -> None:
        """Remove the messages that the peer has acknowledged, which end at or before ``match``."""
        sent = self._sent
        while sent:
            last, size = sent[0]
            if last > match:
                break
            sent.popleft()
            self._bytes -= size

    def clear(self) -> None:
        self._sent.clear()
        self._bytes = 0


@dataclass(slots=True)
class Progress:
    """The leader's replication state for one peer.

    ``match`` is the last index known to be replicated on the peer, and ``next`` is the next index to send.
    ``match < next`` always holds, and only `reset_match` lowers ``match``.
    """

    next: Index
    inflights: Inflights
    contact: Instant
    """The time of the peer's last response.

    For a new peer it is initialized to the current time, so that the peer is not immediately considered
    unreachable.
    """
    match: Index = _NOTHING
    state: ProgressState = _PROBE
    paused: bool = False
    """Whether the leader has stopped sending entries to the peer until the peer replies to the last
    `Append` or to a heartbeat.
    """
    loading: int = 0
    """The id of the pending `LoadEntries` request for this peer, or 0 if there is none."""
    sent_commit: Index = _NOTHING
    read_position: int = 0
    match_at_heartbeat: Index = _NOTHING
    """The value of `match` at the peer's last heartbeat reply.

    If `match` has not advanced by the next reply, an `Append` may have been lost.
    """
    snapshot: SnapshotMeta | None = None
    """In the SNAPSHOT state, the snapshot that was offered to the peer. None while it is being created."""
    snapshot_offered: Instant = _NEVER

    def become_probe(self) -> None:
        """Enter the PROBE state to find the last entry at which the peer's log matches the leader's.

        Probing starts after the match index, or after the offered snapshot if that is later. Thesis §3.5.
        """
        reached = self.match
        if self.state is _SNAPSHOT and self.snapshot is not None:
            reached = max(reached, self.snapshot.index)

        self._become(_PROBE)
        self.next = Index(reached + 1)
        self.sent_commit = min(self.sent_commit, self.match)

    def become_replicate(self) -> None:
        self._become(_REPLICATE)
        self.next = Index(self.match + 1)

    def become_snapshot(self) -> None:
        self._become(_SNAPSHOT)

    def abandon_snapshot(self) -> None:
        """Return to the PROBE state after a failed snapshot, paused until the next heartbeat reply."""
        self.snapshot = None
        self.become_probe()
        self.paused = True

    def reset_match(self, next: Index) -> None:
        """Reset the match index of a peer that has lost entries which it had acknowledged.

        After the peer's next heartbeat reply, the leader searches for the last matching entry, starting from
        ``next``. A snapshot transfer that is in progress continues.
        """
        self.match = _NOTHING
        self.sent_commit = _NOTHING
        if self.state is not _SNAPSHOT:
            self._become(_PROBE)
            self.next = next
            self.paused = True

    def accepted(self, match: Index) -> bool:
        """Record that the peer's log matches up to ``match``, and return True if the match index advanced.

        Thesis §3.5.
        """
        if match <= self.match:
            return False

        self.match = match
        self.next = max(self.next, Index(match + 1))
        self.paused = False
        return True

    def rejected(self, rejected_index: Index, resume_from: Index) -> bool:
        """Move ``next`` back after the peer rejected an `Append`. Thesis §3.5.

        Args:
            rejected_index: The ``prev_index`` of the rejected message.
            resume_from: The newest index at which the logs may match.

        Returns:
            False if the rejection is stale and was ignored.
        """
        if self.state is _REPLICATE:
            if rejected_index <= self.match:
                # The rejection is stale, because the peer has acknowledged that entry.
                return False
            # A pipelined message may be lost, so resume after the match index.
            self.become_probe()
            return True

        if self.state is _SNAPSHOT or rejected_index != self.next - 1:
            # The rejection is not the reply to the current probe.
            return False

        # Move back to the entry after `resume_from`, and by at least one entry, but stay above `match`.
        next_index = min(rejected_index, Index(resume_from + 1))
        self.next = max(next_index, Index(self.match + 1))
        self.paused = False
        return True

    def _become(self, state: ProgressState) -> None:
        self.state = state
        self.paused = False
        self.loading = 0
        self.snapshot = None
        self.inflights.clear()
