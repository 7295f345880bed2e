"""Reads ``task_failures`` and ``task_steps``, which have one row for each item of a list in a record."""

from collections.abc import Iterator
from dataclasses import replace
from typing import ClassVar, Final

import pyarrow as pa

from z4sql.sql.planner.requests import ScanRequest
from z4sql.sql.scan.columns.record_columns import (
    CALL_COLUMNS,
    LISTS,
    TYPES,
    RecordList,
    build_item_column,
    take_rows,
)
from z4sql.sql.scan.sources.store_scan import TaskSource
from z4sql.tasks.formats.clock_steps import ClockSteps
from z4sql.tasks.formats.record import Record

_TASK_COLUMNS: Final = {
    "namespace": "namespace",
    "task_id": "id",
    "deliver_at": "deliver_at",
    "state": "state",
    **{name: name for name in CALL_COLUMNS},
}
"""The columns that are copied from the task, with their names in ``tasks``."""
_TYPES: Final = {
    **dict.fromkeys(("occurrences", "first_attempt", "attempt"), pa.uint64()),
    **dict.fromkeys(("first_at", "last_at", "finished_at", "wake_at"), TYPES["created_at"]),
    **{name: TYPES[column] for name, column in _TASK_COLUMNS.items()},
}
"""The types of the columns that are not strings."""


class _ListSource:
    """A `TableSource` that expands each task of a `TaskSource` into the items of one of its lists."""

    _list: ClassVar[RecordList]

    def __init__(self, tasks: TaskSource) -> None:
        self._tasks = tasks

    def schema(self, columns: tuple[str, ...]) -> pa.Schema:
        return pa.schema([(name, _TYPES.get(name, pa.string())) for name in columns])

    def scan(self, request: ScanRequest) -> Iterator[pa.RecordBatch]:
        copied = (_TASK_COLUMNS[name] for name in request.columns if name in _TASK_COLUMNS)
        batches, clock = self._tasks.scan_and_clock(replace(request, columns=(self._list.column, *copied)))
        return (self._expand(batch, clock, request.columns) for batch in batches)

    def _expand(self, batch: pa.RecordBatch, clock: ClockSteps, columns: tuple[str, ...]) -> pa.RecordBatch:
        records = batch.column(self._list.column).to_pylist()
        found = [
            (row, item)
            for row, record in enumerate(records)
            if record is not None
            for item in self._list.read(Record(record), clock)
        ]
        task_rows = pa.array([row for row, _ in found], pa.int64())
        items = [item for _, item in found]

        schema = self.schema(columns)
        arrays = []
        for field in schema:
            if field.name in _TASK_COLUMNS:
                arrays.append(take_rows(batch.column(_TASK_COLUMNS[field.name]), task_rows))
            else:
                arrays.append(build_item_column(items, field))
        return pa.RecordBatch.from_arrays(arrays, schema=schema)


class FailureSource(_ListSource):
    """The source of ``task_failures``."""

    _list = LISTS["failures"]


class StepSource(_ListSource):
    """The source of ``task_steps``."""

    _list = LISTS["steps"]
