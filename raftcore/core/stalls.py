"""Detects that a host makes no progress, and moves its leaderships to other hosts.

Heartbeats prove only that a leader's event loop runs. If its disk or its state machine hangs, it completes no
command, and yet no follower starts an election. `StallMonitor` therefore watches two outcomes, whatever their
cause: that log writes become durable, and that committed entries are applied.

A stalled host rejects leadership transfers, and campaigns only if no other voter wins (see `can_campaign`).
It gives up a leadership only if that would help:

1. It appends an empty entry, the *probe*. The leader sends entries without waiting for its own disk.
2. If a quorum commits the probe within an election timeout, that quorum is fast enough to hold an election.
   The leader then transfers leadership to a voter that has the probe.

Neither step needs the leader's disk. If all disks are equally slow, no probe is committed in time, and the
leader stays. This matters because such a cluster could not elect another leader.

The monitor only samples the state of the replicas, so it adds no work to a write.
"""

from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum

from raftcore.core.config import CoreConfig
from raftcore.core.raft import RaftCore
from raftcore.core.types import Index, Instant, Role, ShardId, Term

_MIN_CHECKS = 3


class StallKind(Enum):
    """The outcome that a stalled replica does not reach."""

    LOG = "log"
    """Its oldest log write does not become durable."""
    STATE = "state"
    """Its oldest committed entry is not applied."""


@dataclass(slots=True, frozen=True)
class Stall:
    """A replica that makes no progress."""

    shard: ShardId
    kind: StallKind


class StallMonitor:
    """The stall detector of one host. All of its replicas share a disk, so they count as stalled together.

    The host must call `check` every `interval_us`. The monitor counts checks instead of measuring time, so
    that a process that was paused gets a chance to finish its work first.
    """

    def __init__(self, config: CoreConfig) -> None:
        self.interval_us = config.election_timeout_us
        self.stall: Stall | None = None
        """The first stall that the latest check found, or None if every replica makes progress."""
        timeout_checks = -(-config.stall_timeout_us // self.interval_us)  # The division rounds up.
        self._max_checks = max(_MIN_CHECKS, timeout_checks)
        self._watches: dict[RaftCore, _ReplicaWatch] = {}

    def check(self, cores: Collection[RaftCore]) -> None:
        """Update `stall`, and take the next step to give up each leadership if the host is stalled.

        The caller must set the time of ``cores`` first. If the host is stalled, it must process their output
        afterward.
        """
        # Start watching new replicas, and stop watching those that the host no longer has.
        self._watches = {
            core: self._watches.get(core) or _ReplicaWatch(core, self._max_checks) for core in cores
        }

        # Sampling counts the check, so every replica is sampled even after a stall is found.
        samples = [watch.sample() for watch in self._watches.values()]
        stalls = [stall for stall in samples if stall is not None]
        self.stall = stalls[0] if stalls else None

        for core, watch in self._watches.items():
            core.state.is_stalled = bool(stalls)
            watch.hand_over_if_stalled()


class _Wait:
    """Counts the checks for which the oldest item of a queue has remained the same."""

    def __init__(self, max_checks: int) -> None:
        self._max_checks = max_checks
        self._oldest = 0
        self._checks = 0
        self._is_stalled = False

    def sample(self, oldest: int) -> bool:
        """Record the queue's oldest item, or 0 if it is empty, and return True if the queue is stalled.

        A stall ends only when a later item has finished in time, or the queue has stayed empty. A disk whose
        syncs all take too long is therefore stalled continuously.
        """
        if oldest and oldest == self._oldest:
            # The same item is still waiting.
            self._checks += 1
            if self._checks >= self._max_checks:
                self._is_stalled = True
        else:
            # The previous item has finished, or the queue was empty. Only a late finish continues a stall.
            if self._checks < self._max_checks:
                self._is_stalled = False
            self._oldest = oldest
            self._checks = 0
        return self._is_stalled


class _ReplicaWatch:
    """The progress of one replica, and its attempts to give up leadership."""

    def __init__(self, core: RaftCore, max_checks: int) -> None:
        self._core = core
        self._max_checks = max_checks
        self._log = _Wait(max_checks)
        self._state = _Wait(max_checks)
        self._term = Term(0)
        """The term to which the following fields apply, or 0 unless the replica is a stalled leader."""
        self._probe = Index(0)
        self._probed_at = Instant(0)
        self._attempt_count = 0
        self._skipped_checks = 0

    def sample(self) -> Stall | None:
        """Record the replica's progress, and return its stall if it has one."""
        raft = self._core.state
        log = raft.log

        # An entry can be applied only when it is both committed and durable.
        has_unapplied = log.applied < min(log.commit, log.durable)
        oldest_unapplied = log.applied + 1 if has_unapplied else 0
        is_log_stalled = self._log.sample(raft.writes.oldest_pending)
        is_state_stalled = self._state.sample(oldest_unapplied)

        if is_log_stalled:
            return Stall(raft.shard, StallKind.LOG)
        if is_state_stalled:
            return Stall(raft.shard, StallKind.STATE)
        return None

    def hand_over_if_stalled(self) -> None:
        """Send a probe if the replica is a stalled leader, or act on the result of the previous probe."""
        raft = self._core.state
        is_stalled_leader = raft.is_stalled and raft.role is Role.LEADER
        term = raft.term if is_stalled_leader else Term(0)
        if term != self._term:
            # A stalled leadership has started or ended, so earlier attempts no longer count.
            self._term = term
            self._probe = Index(0)
            self._attempt_count = 0
            self._skipped_checks = 0

        other_voters = sorted(raft.membership.voters & raft.progress.keys())
        if not term or not other_voters:
            return
        if raft.commit < self._probe:
            # A quorum has not committed the last probe yet.
            return

        probe = self._probe
        self._probe = Index(0)

        # The next check is due one election timeout after the probe. Allow 50% more for a late timer.
        probe_age_us = raft.now - self._probed_at
        is_recent = 2 * probe_age_us <= 3 * raft.config.election_timeout_us
        successors = [voter for voter in other_voters if raft.progress[voter].match >= probe]

        if probe and is_recent and successors:
            # The probe was committed in time. A successor that is stalled too ignores the request, so they
            # take turns.
            successor = successors[self._attempt_count % len(successors)]
            self._core.transfer_leadership(successor)
            self._attempt_count += 1
            self._skipped_checks = 0
        elif self._skipped_checks < min(self._attempt_count - 1, self._max_checks):
            # Back off, because each attempt adds an entry and rejects commands for an election timeout.
            self._skipped_checks += 1
        else:
            # There is no usable probe, so start an attempt.
            self._probe = self._core.append_probe()
            self._probed_at = raft.now
