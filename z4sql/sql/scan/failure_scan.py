"""Reads the table ``task_failures``, which has one row for each distinct failure in a task's record."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import pyarrow as pa

from z4sql.sql.planner.requests import ScanRequest
from z4sql.sql.scan.record_columns import CALL_COLUMNS, FAILED_RECORD, TYPES, take_rows
from z4sql.sql.scan.store_scan import TaskSource
from z4sql.tasks.clock_steps import ClockSteps
from z4sql.tasks.leases.failures import Failure, read_failures
from z4sql.tasks.record import Record

_TASK_COLUMNS: Final = {
    "namespace": "namespace",
    "task_id": "id",
    "deliver_at": "deliver_at",
    "state": "state",
    **{name: name for name in CALL_COLUMNS},
}
"""The columns that are copied from the task, with their names in ``tasks``."""
_POSITIONS: Final = {name.removesuffix("_us"): position for position, name in enumerate(Failure._fields)}
_TYPES: Final = {
    **dict.fromkeys(_POSITIONS, pa.string()),
    **dict.fromkeys(("occurrences", "first_attempt"), pa.uint64()),
    **dict.fromkeys(("first_at", "last_at"), TYPES["created_at"]),
    **{name: TYPES[column] for name, column in _TASK_COLUMNS.items()},
}


class FailureSource:
    """A `TableSource` that expands each task of a `TaskSource` into its failures."""

    def __init__(self, tasks: TaskSource) -> None:
        self._tasks = tasks

    def schema(self, columns: tuple[str, ...]) -> pa.Schema:
        return pa.schema([(name, _TYPES[name]) for name in columns])

    def scan(self, request: ScanRequest) -> Iterator[pa.RecordBatch]:
        copied = (_TASK_COLUMNS[name] for name in request.columns if name in _TASK_COLUMNS)
        batches, clock = self._tasks.scan_and_clock(replace(request, columns=(FAILED_RECORD, *copied)))
        return (self._expand(batch, clock, request.columns) for batch in batches)

    def _expand(self, batch: pa.RecordBatch, clock: ClockSteps, columns: tuple[str, ...]) -> pa.RecordBatch:
        records = batch.column(FAILED_RECORD).to_pylist()
        found = [
            (row, failure)
            for row, record in enumerate(records)
            if record is not None
            for failure in read_failures(Record(record), clock)
        ]
        rows, arrays = pa.array([row for row, _ in found], pa.int64()), []
        for name in columns:
            if name in _TASK_COLUMNS:
                arrays.append(take_rows(batch.column(_TASK_COLUMNS[name]), rows))
            else:
                values = [failure[_POSITIONS[name]] for _, failure in found]
                arrays.append(pa.array([None if value == "" else value for value in values], _TYPES[name]))
        return pa.RecordBatch.from_arrays(arrays, schema=self.schema(columns))
