"""Streams the table ``schedules``, which can be too large to read on the event loop."""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

import pyarrow as pa

from raftcore import Store
from z4sql.patterns import compile_patterns
from z4sql.sql.catalog.z4_tables import SCHEDULES
from z4sql.sql.planner.requests import ScanRequest
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.scan.sources.small_tables import Row, build_table
from z4sql.tasks.commands.schedules import encode_timing
from z4sql.tasks.tables.schedules import Schedule, select_schedules

_BATCH_ROWS: Final = 1_024


class ScheduleSource:
    """Reads the schedules of the namespaces that match `patterns`. The IDs of a request are their names."""

    def __init__(self, store: Store, limits: QueryLimits, patterns: Sequence[str]) -> None:
        self._store = store
        self._limits = limits
        self._allows = compile_patterns(patterns)

    def schema(self, columns: tuple[str, ...]) -> pa.Schema:
        return build_table(SCHEDULES, []).select(columns).schema

    def scan(self, request: ScanRequest) -> Iterator[pa.RecordBatch]:
        names = None if request.ids is None else sorted(request.ids)
        return self._build_batches(select_schedules(self._store, self._allows, names), request.columns)

    def _build_batches(self, found: Iterator[Schedule], columns: tuple[str, ...]) -> Iterator[pa.RecordBatch]:
        while rows := list(map(_to_row, islice(found, _BATCH_ROWS))):
            self._limits.check(len(rows))
            yield from build_table(SCHEDULES, rows).select(columns).to_batches()


def _to_row(schedule: Schedule) -> Row:
    plan = schedule.plan
    latest = next(iter(schedule.history.recent), None)
    return {
        "namespace": schedule.namespace,
        "name": schedule.name,
        "cron": plan.cron or None,
        "time_zone": plan.time_zone or "UTC",
        "every_seconds": plan.every_ms / 1000 or None,
        "overlap": plan.overlap,
        "catch_up": plan.catch_up,
        "paused": plan.paused,
        "next_at": schedule.next_us,
        # The engine computes the times from this value, only for the rows that need them.
        "next_times": encode_timing(schedule),
        "last_at": schedule.last_us,
        "tasks": schedule.count,
        "created_at": plan.created_at_us,
        "expire_after_seconds": plan.expire_after_ms / 1000 or None,
        **{f"skipped_{cause}": count for cause, count in schedule.skipped.items()},
        "last_outcome": latest.kind if latest else None,
        "last_task_id": (latest.task_id or None) if latest else None,
    }
