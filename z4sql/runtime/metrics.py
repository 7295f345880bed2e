"""The Prometheus metrics of a peer, and collectors that are cheap enough for the hot paths."""

import platform
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import suppress
from enum import IntEnum
from itertools import accumulate
from typing import Any, Final

from prometheus_client import REGISTRY, Counter, Gauge
from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily
from prometheus_client.registry import Collector

from raftcore import ReplicaStatus, Role
from z4sql.runtime.namespace_metrics import NamespaceGauges, NamespaceLabels
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.reading.reader import TaskReader
from z4sql.versions import RELEASE

_LATENESS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 10, 60, 600, 3600)
_CALL_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10)
_ACK_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 10, 30, 60, 300, 3600)


class FastCounter(Collector):
    """A low-overhead Prometheus counter with labels.

    The same value is exported under each of `names`, so that a metric can also keep a legacy name.
    """

    def __init__(self, names: Sequence[str], documentation: str, labels: Sequence[str]) -> None:
        self._names = tuple(names)
        self._documentation = documentation
        self._labels = tuple(labels)
        self._counts: dict[tuple[str, ...], int] = {}
        REGISTRY.register(self)

    def add(self, count: int, *labels: str) -> None:
        self._counts[labels] = self._counts.get(labels, 0) + count

    def remove(self, values: Set[str]) -> None:
        """Delete the series whose last label has one of `values`."""
        self._counts = {labels: count for labels, count in self._counts.items() if labels[-1] not in values}

    def collect(self) -> Iterator[CounterMetricFamily]:
        for name in self._names:
            family = CounterMetricFamily(name, self._documentation, labels=self._labels)
            # The scrape runs in another thread, so iterate over an atomic copy.
            for labels, count in dict(self._counts).items():
                family.add_metric(labels, count)
            yield family


class BatchHistogram(Collector):
    """A labeled histogram that records a batch of observations in one call."""

    def __init__(
        self, name: str, documentation: str, bounds: Sequence[float], labels: Sequence[str] = ()
    ) -> None:
        self._name = name
        self._documentation = documentation
        self._bounds = tuple(bounds)
        self._labels = tuple(labels)
        self._counts: dict[tuple[str, ...], list[int]] = {}
        self._sums: dict[tuple[str, ...], float] = {}
        if not labels:
            self.add(())
        REGISTRY.register(self)

    def add(self, values: Sequence[float], *labels: str) -> None:
        bounds = self._bounds
        counts = self._counts.get(labels)
        if counts is None:
            # The last bucket counts the values above all bounds.
            counts = self._counts[labels] = [0] * (len(bounds) + 1)

        for value in values:
            counts[bisect_left(bounds, value)] += 1
        self._sums[labels] = self._sums.get(labels, 0.0) + sum(values)

    def collect(self) -> Iterator[HistogramMetricFamily]:
        edges = [*(str(float(bound)) for bound in self._bounds), "+Inf"]
        family = HistogramMetricFamily(self._name, self._documentation, labels=self._labels)
        # The scrape runs in another thread, so iterate over an atomic copy.
        for labels, counts in dict(self._counts).items():
            buckets = list(zip(edges, accumulate(counts), strict=True))
            family.add_metric(labels, buckets, self._sums.get(labels, 0.0))
        yield family


class Metrics:
    """The metrics of a peer.

    Metric names are part of the public API. Names without the ``z4_`` prefix are inherited from the original
    Go server or follow gRPC conventions.
    """

    def __init__(self) -> None:
        # The peer and its Raft log
        self._is_leader = Gauge("z4_is_leader", "1 if this peer is the leader")
        self._peer_state = Gauge(
            "z4_peer_state",
            "1 for the state that /readyz reports with its cause and remedy, else 0",
            ["state"],
        )
        self._term = Gauge("z4_raft_term", "current Raft term")
        self._commit = Gauge("z4_raft_commit_index", "index of the last entry known to be committed")
        self._applied = Gauge("z4_raft_applied_index", "index of the last applied entry")
        self._waiting = Gauge("z4_raft_queued_commands", "commands waiting to be appended to the log")
        self._received_logs = [
            Gauge(name, "index of the last entry in this peer's log")
            for name in _with_prefix("received_log_count")
        ]
        self._applied_logs = [
            Gauge(name, "index of the last applied entry") for name in _with_prefix("applied_log_count")
        ]
        self._snapshots = [
            Gauge(name, "Unix time of the last snapshot created or installed, or 0")
            for name in _with_prefix("last_fsm_snapshot")
        ]

        # Tasks and their delivery
        self._created = FastCounter(
            _with_prefix("create_task_request_total"),
            "tasks created through this peer",
            ["method", "namespace"],
        )
        self._pushed = FastCounter(
            ["z4_pushed_task_total"],
            "tasks created through this peer",
            ["method", "task_namespace"],
        )
        self._rejected = FastCounter(
            ["z4_rejected_tasks_total"],
            "tasks from this peer's clients that were invalid, too large, forbidden or over a quota",
            ["reason"],
        )
        self._streamed = FastCounter(
            _with_prefix("streamed_task_total"), "tasks sent to consumers", ["method", "namespace"]
        )
        self._pulled = FastCounter(
            ["z4_pulled_task_total"], "tasks sent to consumers", ["method", "task_namespace"]
        )
        self._removed = FastCounter(
            ["z4_removed_task_total"],
            "tasks acknowledged, removed, expired, or deleted after their retention period",
            ["method", "task_namespace"],
        )
        self._settled = FastCounter(
            ["z4_lease_operations_total"],
            "lease operations by kind and outcome",
            ["kind", "outcome"],
        )
        self._redelivered = FastCounter(["z4_redelivered_tasks_total"], "repeated deliveries of tasks", [])
        self._lateness = BatchHistogram(
            "z4_task_lateness_seconds", "delay between a task's due time and its delivery", _LATENESS_S
        )
        self._acknowledged = BatchHistogram(
            "z4_ack_latency_seconds", "time between a task's delivery and its durable ack", _ACK_S
        )
        self._credits = Gauge(
            "z4_consumer_credits", "additional tasks that this leader's consumers can accept"
        )
        self._leases = Gauge("z4_leases", "leases held by this leader's consumers")
        self._consumers = Gauge("z4_consumers", "consumers connected to this leader")

        # Namespaces and schedules
        self._labels = NamespaceLabels()
        self._namespace_gauges = NamespaceGauges(self._labels)
        REGISTRY.register(self._namespace_gauges)
        self._schedule_lateness = Gauge(
            "z4_schedule_lateness_seconds",
            "age of the oldest occurrence of any schedule that has no task yet",
        )
        self._skipped = FastCounter(
            ["z4_schedule_skipped_total"],
            "occurrences of schedules that this peer skipped as the leader",
            ["cause", "task_namespace"],
        )
        self._incompatible = FastCounter(
            ["z4_incompatible_snoozes_total"],
            "deliveries by this leader that a worker snoozed because its code cannot run the task",
            ["task_namespace"],
        )

        # Calls
        self._calls = FastCounter(
            ["grpc_server_handled_total"], "completed calls by status code", ["method", "code"]
        )
        self._call_durations = BatchHistogram(
            "grpc_server_handling_seconds", "duration of unary calls", _CALL_S, ["method"]
        )

        # Elections and retention
        self._elections = Counter("z4_raft_elections_total", "elections in which this peer was a candidate")
        self._leader_changes = Counter("z4_raft_leader_changes_total", "leader changes observed by this peer")
        self._last_leader = 0
        self._last_election = 0
        self._collected = [
            Gauge(name, "Unix time at which finished tasks were last deleted, or 0")
            for name in _with_prefix("last_db_gc")
        ]

        # SQL
        self._sql_statements = FastCounter(
            ["z4_sql_statements_total"],
            "SQL statements by first keyword and outcome",
            ["verb", "outcome"],
        )
        self._sql_durations = BatchHistogram(
            "z4_sql_statement_duration_seconds",
            "duration of SQL statements, including sending the rows",
            _CALL_S,
        )
        self._sql_rows = FastCounter(["z4_sql_rows_total"], "rows returned to SQL clients", [])
        self._sql_scanned = FastCounter(["z4_sql_scanned_rows_total"], "rows read by SQL queries", [])
        self._sql_connections = Gauge("z4_sql_connections", "open connections of SQL clients")
        self._sql_idle = Gauge("z4_sql_replica_idle", "1 if the SQL replica is idle until the next query")

        # Memory and background jobs
        self._memory = Gauge(
            "z4_memory_bytes",
            "resident memory of the peer process and the SQL process, by cache or buffer",
            ["process", "use"],
        )
        self._memory_uses: dict[str, set[str]] = {"peer": set(), "sql": set()}
        self._allocations = Gauge(
            "z4_python_allocations",
            "live memory blocks of the Python interpreter, which grow with a leak but not with fragmentation",
            ["process"],
        )
        self._memory_budget = Gauge(
            "z4_memory_budget_bytes", "memory budget of this peer and its SQL process"
        )
        self._sampled = Gauge(
            "z4_last_sample_timestamp_seconds",
            "Unix time at which the process started its last complete sample of its gauges",
            ["process"],
        )
        self._job_failures = Counter(
            "z4_background_job_failures_total",
            "unexpected errors in the background jobs of this peer and its SQL process",
        )

        # Disks, backups and certificates
        self._state_bytes = Gauge("z4_state_bytes", "size of the state on disk, including the data for SQL")
        self._background_errors = Gauge(
            "z4_state_background_errors",
            "failed flushes and compactions of the state since startup",
        )
        self._free_bytes = Gauge(
            "z4_disk_free_bytes", "free space on the directory's file system", ["directory"]
        )
        self._reserve_bytes = Gauge(
            "z4_disk_reserve_bytes",
            "free space below which the disk is low and creates may be rejected",
            ["directory"],
        )
        self._backup_time = Gauge(
            "z4_backup_verified_timestamp_seconds",
            "Unix time of the newest backup that z4t backup --record has verified, or 0 if there is none",
        )
        self._certificate_expiry = Gauge(
            "z4_certificate_expiry_timestamp_seconds",
            "Unix time from which this peer's loaded certificate or one of its CAs makes new connections "
            "fail, or 0 if it has none",
        )

        build_info = Gauge(
            "z4_build_info", "constant 1, labeled with the z4 and Python versions", ["version", "python"]
        )
        build_info.labels(RELEASE, platform.python_version()).set(1)

    def record_created(self, method: str, namespace: str, count: int) -> None:
        """Count tasks that were created through this peer."""
        namespace = self._labels.assign(namespace)
        self._created.add(count, method, namespace)
        self._pushed.add(count, method, namespace)

    def record_rejected(self, reason: str, count: int) -> None:
        """Count tasks that this peer's clients could not create."""
        self._rejected.add(count, reason)

    def record_streamed(self, method: str, namespace: str, count: int) -> None:
        """Count tasks that this peer sent on a stream."""
        namespace = self._labels.assign(namespace)
        self._streamed.add(count, method, namespace)
        self._pulled.add(count, method, namespace)

    def record_delivered(self, lateness_s: Sequence[float], redelivered: int) -> None:
        """Record a batch of task deliveries.

        Args:
            lateness_s: How long after their due time the tasks were delivered, in seconds.
            redelivered: The number of tasks in the batch that had been delivered before.
        """
        self._lateness.add(lateness_s)
        self._redelivered.add(redelivered)

    def record_settled(self, kind: str, outcome: IntEnum, namespace: str, count: int) -> None:
        """Count lease operations of one kind, such as ``ack``. An `outcome` of 0 means success."""
        self._settled.add(count, kind, outcome.name.lower())
        if kind == "ack" and not outcome:
            self._removed.add(count, kind, self._labels.assign(namespace))

    def record_removed(self, reason: str, namespace: str, count: int) -> None:
        """Count tasks that were removed without being acknowledged.

        `reason` is the cause, such as ``retention``.
        """
        if reason == "retention":
            for gauge in self._collected:
                gauge.set_to_current_time()
        self._removed.add(count, reason, self._labels.assign(namespace))

    def record_task_counts(
        self, namespace: str, counts: Mapping[str, int], oldest_due_age_s: float, due_tasks: int
    ) -> None:
        """Record the task statistics of one namespace. `on_metrics_pass_complete` exports them.

        Args:
            namespace: The name of the namespace.
            counts: The number of tasks in each state.
            oldest_due_age_s: How long the oldest due task has been waiting, in seconds.
            due_tasks: The number of tasks that are due.
        """
        self._namespace_gauges.add(namespace, counts, oldest_due_age_s, due_tasks)

    def record_longest_attempt(self, namespace: str, age_s: float) -> None:
        """Record how long the longest-running task attempt in `namespace` has been running, in seconds."""
        self._namespace_gauges.add_attempt(namespace, age_s)

    def on_metrics_pass_complete(self) -> None:
        """Publish the gauges after `record_task_counts` has been called for every namespace."""
        self._namespace_gauges.publish()

    def release_deleted_namespaces(self, reader: TaskReader) -> None:
        """Delete the counters of namespaces that no longer exist.

        Only a limited number of namespaces are reported under their own name, so this also lets other
        namespaces take their place.
        """
        missing = set()
        for namespace in self._labels.assigned:
            with suppress(InvalidTask):
                if reader.settings(namespace) is not None:
                    continue
            missing.add(namespace)

        if freed := self._labels.release(missing):
            for counter in (self._created, self._pushed, self._streamed, self._pulled, self._removed):
                counter.remove(freed)
            self._skipped.remove(freed)
            self._incompatible.remove(freed)

    def record_schedule_lateness(self, lateness_s: float) -> None:
        """Record how far the most overdue schedule is behind, in seconds.

        Only the leader reports this metric.
        """
        self._schedule_lateness.set(lateness_s)

    def record_skipped(self, namespace: str, cause: str, count: int) -> None:
        """Count scheduled runs that the recurring schedules of `namespace` skipped because of `cause`."""
        self._skipped.add(count, cause, self._labels.assign(namespace))

    def record_incompatible(self, namespace: str) -> None:
        """Count a delivery that a worker snoozed for a compatible worker."""
        self._incompatible.add(1, self._labels.assign(namespace))

    def record_call(self, method: str, code: str) -> None:
        """Count a completed call. `code` is the name of its gRPC status."""
        self._calls.add(1, method, code)

    def record_ack_latency(self, durations_s: Sequence[float]) -> None:
        """Record the time between delivery and ack for a batch of tasks."""
        self._acknowledged.add(durations_s)

    def record_call_duration(self, method: str, seconds: float) -> None:
        """Record the duration of a unary call."""
        self._call_durations.add((seconds,), method)

    def record_consumers(self, consumers: int, leases: int, credits: int) -> None:
        """Record the current number of consumers, active leases and unused credits.

        A credit is a consumer's request for one more task.
        """
        self._consumers.set(consumers)
        self._leases.set(leases)
        self._credits.set(credits)

    def record_sql_activity(self, counts: Mapping[str, Any]) -> None:
        """Record a report of SQL activity from `z4sql.mysql.statements.metering.Meter.take`."""
        self._sql_connections.set(counts["connections"])
        self._sql_idle.set(counts.get("idle", 0))
        self.record_memory("sql", counts["memory"], counts["allocations"])

        for verb, outcome, count in counts.get("statements", ()):
            self._sql_statements.add(count, verb, outcome)
        for duration_ms, count in counts.get("took_ms", ()):
            self._sql_durations.add([duration_ms / 1e3] * count)
        self._sql_rows.add(counts.get("rows", 0))
        self._sql_scanned.add(counts.get("scanned_rows", 0))

        if "sampled_at_s" in counts:
            self.record_sample_time("sql", counts["sampled_at_s"])

    def record_sample_time(self, process: str, started_at_s: float) -> None:
        """Record that the process ``peer`` or ``sql`` completed the sample that started at a Unix time."""
        self._sampled.labels(process).set(started_at_s)

    def record_job_failure(self) -> None:
        """Count an unexpected error of a background job. See `raftcore.host.jobs`."""
        self._job_failures.inc()

    def record_memory(self, process: str, uses: Mapping[str, int], allocations: int) -> None:
        """Record the bytes that the process ``peer`` or ``sql`` uses for each purpose, and its blocks."""
        self._allocations.labels(process).set(allocations)

        self._memory_uses[process].update(uses)
        # A use that is no longer reported is reset to 0.
        for use in self._memory_uses[process]:
            self._memory.labels(process, use).set(uses.get(use, 0))

    def record_memory_budget(self, budget_bytes: int) -> None:
        """Record the configured or default memory budget."""
        self._memory_budget.set(budget_bytes)

    def record_state_size(self, state_bytes: int, errors: int) -> None:
        """Record the state's size on disk and the number of failed flushes and compactions."""
        self._background_errors.set(errors)
        self._state_bytes.set(state_bytes)

    def record_peer_state(self, current: str, states: Sequence[str]) -> None:
        for state in states:
            self._peer_state.labels(state).set(state == current)

    def record_disk_space(self, directory: str, free_bytes: int, reserve_bytes: int) -> None:
        """Record the free disk space and the configured reserve for one of the peer's data directories.

        `directory` is a label such as ``state`` or ``log``, not a path.
        """
        self._free_bytes.labels(directory).set(free_bytes)
        self._reserve_bytes.labels(directory).set(reserve_bytes)

    def record_backup_time(self, taken_at_s: int) -> None:
        """Record the Unix time of the newest verified backup, or 0 if there is none."""
        self._backup_time.set(taken_at_s)

    def record_certificate_expiry(self, expiry_us: int) -> None:
        """Record the Unix time at which the peer's certificate expires, or 0 if it has none."""
        self._certificate_expiry.set(expiry_us / 1e6)

    def record_role(self, status: ReplicaStatus) -> None:
        """Update the leadership, term and election metrics after a role change."""
        is_leader = status.role is Role.LEADER
        self._is_leader.set(is_leader)

        if status.role is Role.CANDIDATE and status.term != self._last_election:
            self._last_election = status.term
            self._elections.inc()
        if status.leader not in (0, self._last_leader):
            self._last_leader = status.leader
            self._leader_changes.inc()

        if not is_leader:
            # Only the leader refreshes these gauges, so they would become stale.
            self._namespace_gauges.clear()
            self._schedule_lateness.set(0)
        self._term.set(status.term)

    def record_log_indexes(self, status: ReplicaStatus) -> None:
        """Record the last, committed and applied Raft log indexes, and the number of queued commands."""
        self._commit.set(status.commit)
        self._applied.set(status.applied)
        self._waiting.set(status.queued_commands)
        for gauge in self._received_logs:
            gauge.set(status.last_index)
        for gauge in self._applied_logs:
            gauge.set(status.applied)

    def record_snapshot_time(self, snapshot_at_s: float) -> None:
        """Record the Unix time at which a snapshot was last created or installed."""
        for gauge in self._snapshots:
            gauge.set(snapshot_at_s)


def _with_prefix(name: str) -> tuple[str, str]:
    return name, "z4_" + name
