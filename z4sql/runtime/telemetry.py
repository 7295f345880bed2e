"""Logging and metrics of a process: structlog to stderr, Prometheus on its own port."""

from __future__ import annotations

import json
import logging
import os
import platform
import sys
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import suppress
from enum import IntEnum
from itertools import accumulate
from select import PIPE_BUF, select
from threading import Lock
from typing import Any, Final, TextIO, cast

import structlog
from prometheus_client import REGISTRY, Counter, Gauge
from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily
from prometheus_client.registry import Collector
from structlog.typing import EventDict

from raftcore import ReplicaStatus, Role
from z4sql.runtime.namespace_metrics import NamespaceLabels, NamespaceSurvey
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.reader import TaskReader
from z4sql.versions import RELEASE

_LEVEL_OF: Final = "z4.events"
"""The logger of the standard library that holds the level of all events."""


class _LossyStream:
    """Text to a file that may not take it: its disk is full, or nobody reads the pipe or terminal.

    What it does not take is lost, and holds up nobody. How many texts that were is said later.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._lost = 0
        self._is_cut = False
        """The last text ends amid a line."""
        self._lock = Lock()

    def write(self, text: str) -> int:
        with self._lock:
            if self._lost:
                told = json.dumps({"event": "log_lines_lost", "count": self._lost, "level": "warning"})
                text = "\n" * self._is_cut + f"{told}\n{text}"
            data = text.encode(errors="backslashreplace")
            for at in range(0, len(data), PIPE_BUF):
                try:
                    # A pipe that is ready takes PIPE_BUF bytes without blocking: pipe(7).
                    if not select((), (self._descriptor,), (), 0)[1]:
                        raise BlockingIOError
                    os.write(self._descriptor, data[at : at + PIPE_BUF])
                except OSError:
                    self._lost += 1
                    self._is_cut |= at > 0
                    break
            else:
                self._lost, self._is_cut = 0, False
        return len(text)

    def flush(self) -> None:
        """Nothing is held back."""


def set_log_level(*, debug: bool) -> None:
    """From now on write events of the debug level, or no more of them."""
    logging.getLogger(_LEVEL_OF).setLevel(logging.DEBUG if debug else logging.INFO)


def _drop_unwanted(_logger: object, method: str, event: EventDict) -> EventDict:
    """Loggers are made once, for all levels: what is written may change while the process runs."""
    if method == "debug" and not logging.getLogger(_LEVEL_OF).isEnabledFor(logging.DEBUG):
        raise structlog.DropEvent
    return event


def configure_logging(*, debug: bool) -> None:
    """One line per event on stderr: JSON, or ``key=value`` when stderr is a terminal."""
    set_log_level(debug=debug)
    terminal, stream = sys.stderr.isatty(), cast(TextIO, _LossyStream(sys.stderr.fileno()))
    renderer: structlog.typing.Processor = (
        structlog.dev.ConsoleRenderer() if terminal else structlog.processors.JSONRenderer()
    )
    structlog.configure(
        processors=[
            _drop_unwanted,
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.StackInfoRenderer(),
            structlog.processors.format_exc_info,
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.DEBUG),
        logger_factory=structlog.WriteLoggerFactory(stream),
        cache_logger_on_first_use=True,
    )
    logging.basicConfig(level=logging.WARNING, stream=stream, format="%(name)s %(message)s")


_LATENESS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 10, 60, 600, 3600)
_CALL_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10)
_ACK_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 10, 30, 60, 300, 3600)


class Tally(Collector):
    """Counts by labels, shown under every one of ``names``: old names stay, and counting costs once."""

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
            # Copied in one step: the scraper is another thread.
            for labels, count in dict(self._counts).items():
                family.add_metric(labels, count)
            yield family


class Spread(Collector):
    """A histogram of what comes many at a time, for each combination of labels."""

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
        bounds, counts = self._bounds, self._counts.get(labels)
        if counts is None:
            counts = self._counts[labels] = [0] * (len(bounds) + 1)
        for value in values:
            counts[bisect_left(bounds, value)] += 1
        self._sums[labels] = self._sums.get(labels, 0.0) + sum(values)

    def collect(self) -> Iterator[HistogramMetricFamily]:
        edges = [*(str(float(bound)) for bound in self._bounds), "+Inf"]
        family = HistogramMetricFamily(self._name, self._documentation, labels=self._labels)
        # Copied in one step: the scraper is another thread.
        for labels, counts in dict(self._counts).items():
            buckets = list(zip(edges, accumulate(counts), strict=True))
            family.add_metric(labels, buckets, self._sums.get(labels, 0.0))
        yield family


class Metrics:
    """What a peer counts. Names are part of the API. Those without ``z4_`` are of the first generation."""

    def __init__(self) -> None:
        self._is_leader = Gauge("z4_is_leader", "1 while this peer leads")
        self._term = Gauge("z4_raft_term", "the log's present term")
        self._commit = Gauge("z4_raft_commit_index", "newest entry known to be committed")
        self._applied = Gauge("z4_raft_applied_index", "newest entry applied to the state")
        self._waiting = Gauge("z4_raft_queued_commands", "commands that wait for a place in the log")
        self._received_logs = [
            Gauge(name, "newest entry of this peer's log") for name in _with_prefix("received_log_count")
        ]
        self._applied_logs = [
            Gauge(name, "newest entry applied to the state") for name in _with_prefix("applied_log_count")
        ]
        self._snapshots = [
            Gauge(
                name,
                "when a copy of the state was last made or taken over, seconds since the epoch; 0: not yet",
            )
            for name in _with_prefix("last_fsm_snapshot")
        ]
        self._created = Tally(
            _with_prefix("create_task_request_total"),
            "tasks created through this peer",
            ["method", "namespace"],
        )
        self._pushed = Tally(
            ["z4_pushed_task_total"],
            "tasks created through this peer",
            ["method", "task_namespace"],
        )
        self._streamed = Tally(
            _with_prefix("streamed_task_total"), "tasks sent to consumers", ["method", "namespace"]
        )
        self._pulled = Tally(
            ["z4_pulled_task_total"], "tasks sent to consumers", ["method", "task_namespace"]
        )
        self._removed = Tally(
            ["z4_removed_task_total"],
            "tasks that are over: acknowledged, removed, expired, or forgotten after their retention",
            ["method", "task_namespace"],
        )
        self._settled = Tally(
            ["z4_settled_lease_total"],
            "what was said of leases, and whether they still lasted",
            ["kind", "outcome"],
        )
        self._redelivered = Tally(["z4_redelivered_task_total"], "deliveries that were not the first", [])
        self._lateness = Spread(
            "z4_task_lateness_seconds", "from when a task was due until it was sent", _LATENESS_S
        )
        self._acknowledged = Spread(
            "z4_ack_latency_seconds", "from when a task was sent until it was done, durably", _ACK_S
        )
        self._credits = Gauge("z4_credits", "tasks that the consumers of this leader still take")
        self._leases = Gauge("z4_leases", "leases of the consumers of this leader")
        self._consumers = Gauge("z4_consumers", "consumers of this leader")
        self._labels = NamespaceLabels()
        self._survey = NamespaceSurvey(self._labels)
        REGISTRY.register(self._survey)
        self._schedule_lateness = Gauge(
            "z4_schedule_lateness_seconds",
            "age of the oldest occurrence of any schedule that has no task yet",
        )
        self._calls = Tally(["grpc_server_handled_total"], "calls by how they ended", ["method", "code"])
        self._calls_took = Spread(
            "grpc_server_handling_seconds", "how long unary calls took", _CALL_S, ["method"]
        )
        self._elections = Counter("z4_raft_elections_total", "elections that this peer stood in")
        self._leader_changes = Counter("z4_raft_leader_changes_total", "times that another peer came to lead")
        self._last_leader = 0
        self._last_election = 0
        self._collected = [
            Gauge(name, "when finished tasks were last forgotten, seconds since the epoch; 0: not yet")
            for name in _with_prefix("last_db_gc")
        ]
        self._sql_statements = Tally(
            ["z4_sql_statements_total"],
            "statements by their first word and how they ended",
            ["verb", "outcome"],
        )
        self._sql_took = Spread(
            "z4_sql_statement_seconds", "how long statements took, rows included", _CALL_S
        )
        self._sql_rows = Tally(["z4_sql_rows_total"], "rows that clients were given", [])
        self._sql_scanned = Tally(["z4_sql_scanned_rows_total"], "rows that queries read to answer", [])
        self._sql_connections = Gauge("z4_sql_connections", "open connections of SQL clients")
        self._state_bytes = Gauge("z4_state_bytes", "the state on the disk, with what SQL reads")
        self._background_errors = Gauge(
            "z4_state_background_errors",
            "flushes and merges of the state's files that failed since the start",
        )
        self._free_bytes = Gauge(
            "z4_disk_free_bytes", "room that is left where a directory lies", ["directory"]
        )
        self._reserve_bytes = Gauge(
            "z4_disk_reserve_bytes",
            "with less room than this a peer is low, and creates may end",
            ["directory"],
        )
        self._certificate_ends = Gauge(
            "z4_certificate_ends_seconds",
            "when this peer's certificate ends, seconds since the epoch; 0: it has none",
        )
        Gauge("z4_build_info", "1", ["version", "python"]).labels(RELEASE, platform.python_version()).set(1)

    def created(self, method: str, namespace: str, count: int) -> None:
        """Tasks that were created through this peer."""
        namespace = self._labels.assign(namespace)
        self._created.add(count, method, namespace)
        self._pushed.add(count, method, namespace)

    def streamed(self, method: str, namespace: str, count: int) -> None:
        """Tasks sent by a stream of this peer."""
        namespace = self._labels.assign(namespace)
        self._streamed.add(count, method, namespace)
        self._pulled.add(count, method, namespace)

    def delivered(self, lateness_s: Sequence[float], again: int) -> None:
        """Tasks on their way to a consumer, some of them ``again``."""
        self._lateness.add(lateness_s)
        self._redelivered.add(again)

    def settled(self, kind: str, outcome: IntEnum, namespace: str, count: int) -> None:
        """What was said of leases; ``outcome`` 0: it was done."""
        self._settled.add(count, kind, outcome.name.lower())
        if kind == "ack" and not outcome:
            self._removed.add(count, kind, self._labels.assign(namespace))

    def removed(self, why: str, namespace: str, count: int) -> None:
        """Tasks that are over without an acknowledgement."""
        if why == "retention":
            for gauge in self._collected:
                gauge.set_to_current_time()
        self._removed.add(count, why, self._labels.assign(namespace))

    def surveyed(self, namespace: str, counts: Mapping[str, int], oldest_due_age_s: float) -> None:
        """Record a namespace's task counts by state, and the age of its oldest due task (0 if none)."""
        self._survey.add(namespace, counts, oldest_due_age_s)

    def on_survey_complete(self) -> None:
        """Publish the gauges after `surveyed` has been called for every namespace."""
        self._survey.publish()

    def release_deleted_namespaces(self, reader: TaskReader) -> None:
        """Free the labels of the namespaces that no longer exist, and delete their counters."""
        missing = set()
        for namespace in self._labels.assigned:
            with suppress(InvalidTask):
                if reader.settings(namespace) is not None:
                    continue
            missing.add(namespace)
        if freed := self._labels.release(missing):
            for tally in (self._created, self._pushed, self._streamed, self._pulled, self._removed):
                tally.remove(freed)

    def schedules_surveyed(self, lateness_s: float) -> None:
        """Record how late the latest schedule is. Only the leader does this."""
        self._schedule_lateness.set(lateness_s)

    def called(self, method: str, code: str) -> None:
        """A call ended; ``code`` is the name of its gRPC status."""
        self._calls.add(1, method, code)

    def acknowledged(self, took_s: Sequence[float]) -> None:
        """Tasks are done, so long after they were sent."""
        self._acknowledged.add(took_s)

    def took(self, method: str, seconds: float) -> None:
        """A unary call took so long."""
        self._calls_took.add((seconds,), method)

    def delivering(self, consumers: int, leases: int, credits: int) -> None:
        self._consumers.set(consumers)
        self._leases.set(leases)
        self._credits.set(credits)

    def queried(self, counts: Mapping[str, Any]) -> None:
        """Record a report of SQL activity from `z4sql.sql.statements.metering.Meter.take`."""
        self._sql_connections.set(counts["connections"])
        for verb, outcome, count in counts.get("statements", ()):
            self._sql_statements.add(count, verb, outcome)
        for took_ms, count in counts.get("took_ms", ()):
            self._sql_took.add([took_ms / 1e3] * count)
        self._sql_rows.add(counts.get("rows", 0))
        self._sql_scanned.add(counts.get("scanned_rows", 0))

    def state(self, state_bytes: int, errors: int) -> None:
        """What the state takes on the disk; ``errors``: see the metric."""
        self._background_errors.set(errors)
        self._state_bytes.set(state_bytes)

    def disk(self, directory: str, free_bytes: int, reserve_bytes: int) -> None:
        """Where a directory lies, by what that is for."""
        self._free_bytes.labels(directory).set(free_bytes)
        self._reserve_bytes.labels(directory).set(reserve_bytes)

    def certificate(self, ends_us: int) -> None:
        """``ends_us``: 0 without one."""
        self._certificate_ends.set(ends_us / 1e6)

    def role(self, status: ReplicaStatus) -> None:
        leads = status.role is Role.LEADER
        self._is_leader.set(leads)
        if status.role is Role.CANDIDATE and status.term != self._last_election:
            self._last_election = status.term
            self._elections.inc()
        if status.leader not in (0, self._last_leader):
            self._last_leader = status.leader
            self._leader_changes.inc()
        if not leads:
            # Only the leader counts; what this peer knew grows old.
            self._survey.clear()
            self._schedule_lateness.set(0)
        self._term.set(status.term)

    def positions(self, status: ReplicaStatus) -> None:
        self._commit.set(status.commit)
        self._applied.set(status.applied)
        self._waiting.set(status.queued_commands)
        for gauge in self._received_logs:
            gauge.set(status.last_index)
        for gauge in self._applied_logs:
            gauge.set(status.applied)

    def copied(self, snapshot_at_s: float) -> None:
        """A copy of the state was made or taken over at that time, by the wall clock."""
        for gauge in self._snapshots:
            gauge.set(snapshot_at_s)


def _with_prefix(name: str) -> tuple[str, str]:
    return name, "z4_" + name
