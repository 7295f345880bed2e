"""Collects the load, queue lengths and replication lag of the Raft host, for metrics and status."""

import re
from collections import deque
from dataclasses import dataclass
from typing import Final

from prometheus_client import Counter, Gauge

from raftcore import Host, HostReport, HostUtilization, NotLeader, ReplicaStatus
from z4sql.runtime.metrics import BatchHistogram

_SYNC_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.15, 0.25, 0.5, 1, 2.5)
_SNAPSHOT_BUCKETS_S: Final = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)
_WINDOW_SAMPLES: Final = 60
"""Number of recent samples that are retained for statistics. The host is sampled about once per second."""


@dataclass(slots=True, frozen=True)
class HostSample:
    """One sample of the Raft host's status.

    `shares` describes how busy the host's workers were since the previous sample.
    """

    shares: HostUtilization
    status: ReplicaStatus
    report: HostReport
    sync_s: float
    """The 99th percentile of the log's fsync time in the last minute, or 0 if there were no fsyncs."""


class HostMonitor:
    """Samples the status of the Raft host and exports it as metrics. The metric names are a public API."""

    def __init__(self, host: Host) -> None:
        self.latest: HostSample | None = None
        """The most recent sample, or None until the host has joined a cluster."""
        self._host = host

        # Load
        self._busy = Gauge(
            "z4_host_busy_ratio", "Fraction of wall-clock time that each worker was busy.", ["worker"]
        )
        self._stalls = Counter(
            "z4_host_loop_stalls_total", "Event loop iterations delayed by at least one heartbeat interval."
        )
        self._rejected = Counter(
            "z4_raft_rejected_commands_total",
            "Commands rejected before they were added to the log.",
            ["reason"],
        )

        # Durations of disk operations, and contact with the leader
        self._syncs = BatchHistogram(
            "z4_raft_log_fsync_duration_seconds", "Duration of Raft log fsync calls.", _SYNC_S
        )
        self._snapshot_durations = BatchHistogram(
            "z4_raft_snapshot_duration_seconds", "Time taken to create a snapshot.", _SNAPSHOT_BUCKETS_S
        )
        self._missed_heartbeats = Counter(
            "z4_raft_missed_heartbeats_total",
            ("Number of times that this follower received no leader message for two heartbeat intervals."),
        )
        self._contact_gap = Gauge(
            "z4_raft_leader_max_contact_gap_seconds",
            "Longest time without a message from the leader during the last minute.",
        )
        self._contact_gaps_us: deque[int] = deque(maxlen=_WINDOW_SAMPLES)
        self._syncs_s: deque[tuple[float, ...]] = deque(maxlen=_WINDOW_SAMPLES)

        # Queues
        self._max_queued = Gauge(
            "z4_raft_max_queued_commands", "Queue length above which commands are rejected."
        )
        self._pending = Gauge(
            "z4_raft_pending_commands", "Commands in the log whose outcome is not yet known."
        )
        self._reads = Gauge("z4_raft_pending_reads", "Reads waiting for their read index.")
        self._unapplied = Gauge("z4_raft_unapplied_entries", "Committed entries that are not yet applied.")

        # Storage
        self._stalled = Gauge(
            "z4_raft_state_stalled", "1 if writes to the state store are stalled, otherwise 0."
        )
        self._repairing = Gauge(
            "z4_raft_log_repairing", "1 while lost log entries are being repaired, otherwise 0."
        )
        self._damaged = Gauge(
            "z4_state_damaged_shards", "Number of shards whose state is damaged on this peer."
        )
        self._restores = Counter("z4_state_restores_total", "Damaged states restored from another peer.")
        self._log_bytes = Gauge("z4_raft_log_bytes", "Size of the Raft log on disk.")
        self._snapshot_bytes = Gauge("z4_raft_snapshot_bytes", "Total size of the snapshots on disk.")

        # Other members
        self._lag = Gauge(
            "z4_raft_member_lag_entries", "Replication lag of each member, in log entries.", ["member"]
        )
        self._last_contact = Gauge(
            "z4_raft_member_last_contact_seconds", "Time since the last message from each member.", ["member"]
        )
        self._clocks = Gauge(
            "z4_clock_offset_seconds",
            "How far each member's clock is ahead of the cluster's clock.",
            ["member"],
        )
        self._transfers = Gauge(
            "z4_raft_snapshot_transfer_bytes",
            "Snapshot bytes sent to a member (out) or received from it (in).",
            ["direction", "member"],
        )

    async def read(self) -> None:
        """Take a sample of the host, and update `latest` and the metrics."""
        host = self._host
        shares = host.shares()
        for worker in ("raft_loop", "applying", "flushing"):
            self._busy.labels(worker).set(getattr(shares, worker))
        self._stalls.inc(shares.stalls)
        self._damaged.set(len(host.damage()))
        self._restores.inc(shares.restores)
        for error_name, count in shares.rejected.items():
            self._rejected.labels(_to_upper_snake_case(error_name)).inc(count)

        self._syncs.add(shares.syncs_s)
        self._syncs_s.append(shares.syncs_s)
        self._snapshot_durations.add(shares.snapshots_s)

        self._missed_heartbeats.inc(shares.contact_gaps)
        self._contact_gaps_us.append(shares.contact_gap_us)
        self._contact_gap.set(max(self._contact_gaps_us) / 1e6)
        self._repairing.set(bool(host.log_damage))

        # The remaining figures exist only while the host is a member of a cluster.
        status = host.status()
        if status is None:
            return
        try:
            report = await host.report()
        except NotLeader:
            # The host has just been removed from the cluster.
            return

        self.latest = HostSample(shares, status, report, self._compute_sync_p99_s())
        self._export(self.latest)

    def _compute_sync_p99_s(self) -> float:
        """Return the 99th percentile of the recent fsync times, or 0 if there were no fsyncs."""
        syncs_s = sorted(duration_s for samples in self._syncs_s for duration_s in samples)
        if not syncs_s:
            return 0.0
        return syncs_s[len(syncs_s) * 99 // 100]

    def _export(self, sample: HostSample) -> None:
        status = sample.status
        report = sample.report

        self._max_queued.set(self._host.config.limits.max_queued_commands)
        self._pending.set(status.pending_commands)
        self._reads.set(status.pending_reads)
        self._unapplied.set(report.unapplied)
        self._stalled.set(report.stalled)
        self._log_bytes.set(report.log_bytes)
        self._snapshot_bytes.set(report.snapshot_bytes)

        # Clear the labels first, so that former members and finished transfers disappear.
        names = {member.id: member.name for member in status.membership.members}
        for gauge in (self._lag, self._last_contact, self._transfers, self._clocks):
            gauge.clear()

        for name in names.values():
            skew_us = self._host.time.skewed_clocks.get(name, 0)
            self._clocks.labels(name).set(skew_us / 1e6)
        for lag in report.followers:
            self._lag.labels(lag.name).set(lag.entries)
            self._last_contact.labels(lag.name).set(lag.last_contact_ms / 1000)
        for transfer in report.snapshots:
            direction = "out" if transfer.outgoing else "in"
            self._transfers.labels(direction, names.get(transfer.node, "")).set(transfer.done_bytes)


def _to_upper_snake_case(class_name: str) -> str:
    """Convert a name such as ``NotLeader`` to ``NOT_LEADER``, the format of all error reasons."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", class_name).upper()
