"""Settings of the Raft algorithm for one replica. Rules that safety depends on are not configurable."""

from dataclasses import dataclass


@dataclass(slots=True, frozen=True)
class CoreConfig:
    """Timeouts and size limits of the Raft algorithm for one replica.

    Durations are in microseconds, measured on the host's monotonic clock.

    Args:
        shard: The id of the shard that the replica belongs to.
        election_timeout_us: The minimum time without contact with a leader before an election starts.
        heartbeat_interval_us: The time between the leader's heartbeats.
        stall_timeout_us: How long a log write or a committed entry may wait before the host is stalled. It is
            rounded up to a multiple of the election timeout, and to at least three of them.
        commit_delay_us: How long a new commit index may wait to be sent or stored together with new entries.
        max_inflight_messages: The maximum number of unacknowledged `Append` messages per follower.
        max_inflight_bytes: The unacknowledged bytes per follower at which the leader stops sending entries.
        max_append_bytes: The soft size limit of one `Append` message.
        max_entry_bytes: The maximum size of the data of a proposed entry.
        max_uncommitted_bytes: The limit on uncommitted bytes, above which proposals raise `Busy`.
        max_tail_bytes: The size of the in-memory cache of the newest entries.
        max_committed_bytes: The soft size limit of one batch of committed entries to apply.
        max_pending_reads: The maximum number of linearizable reads that may wait for confirmation.
        max_promote_lag: The maximum replication lag, in entries, of a learner that is promoted.

    Raises:
        ValueError: If a field other than ``commit_delay_us`` is not positive, or if the heartbeat interval
            exceeds half of the election timeout. The message names every invalid field.
    """

    shard: int = 1
    election_timeout_us: int = 1_000_000
    """The minimum election timeout. Each actual timeout is random in [minimum, 2 * minimum). Thesis §9.3."""
    heartbeat_interval_us: int = 100_000
    stall_timeout_us: int = 5_000_000
    commit_delay_us: int = 10_000
    """How long a new commit index may wait for the next entry, or 0 to send and store it immediately.

    With the default, a client that writes sequentially causes one message per follower and one log write for
    each command.
    """
    max_inflight_messages: int = 64
    max_inflight_bytes: int = 8 << 20
    max_append_bytes: int = 1 << 20
    """The soft size limit of one `Append` message. A single entry may exceed it."""
    max_entry_bytes: int = 16 << 20
    max_uncommitted_bytes: int = 64 << 20
    max_tail_bytes: int = 64 << 20
    """The maximum size of the newest log entries that are cached in memory, in bytes."""
    max_committed_bytes: int = 8 << 20
    """The maximum size of one batch of committed entries to apply, in bytes. One entry may exceed it."""
    max_pending_reads: int = 10_000
    max_promote_lag: int = 1_000
    """The maximum number of entries by which a learner may lag and still be promoted to voter."""

    def __post_init__(self) -> None:
        problems = [
            f"{name} must be positive, got {getattr(self, name)}"
            for name in self.__slots__
            if getattr(self, name) <= 0 and name != "commit_delay_us"
        ]
        if self.heartbeat_interval_us * 2 > self.election_timeout_us:
            problems.append("heartbeat_interval_us must be at most half of election_timeout_us")
        if problems:
            raise ValueError("; ".join(problems))
