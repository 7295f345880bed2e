"""Reads ``task_events``, which has one row for a task's creation and for each event in its record.

The events of a whole batch are decoded together. `z4sql.tasks.formats.events` defines their format.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from z4sql.sql.planner.requests import ScanRequest
from z4sql.sql.scan.columns.record_columns import CALL_COLUMNS, TYPES, take_rows
from z4sql.sql.scan.sources.store_scan import TaskSource
from z4sql.tasks.formats.clock_steps import ClockSteps
from z4sql.tasks.formats.events import CHANGE_KINDS, EVENT, EVENT_NAMES, KIND_MODULUS, LEASE_KINDS, EventKind

_TASK_COLUMNS: Final = {
    "task_id": "id",
    **{name: name for name in ("namespace", "deliver_at", *CALL_COLUMNS)},
}
"""The columns that are copied from the task, with their names in ``tasks``."""
_TYPES: Final = {
    "at": TYPES["created_at"],
    "attempt": pa.uint64(),
    **{name: TYPES[column] for name, column in _TASK_COLUMNS.items()},
}
"""The types of the columns that are not strings."""
_HEADER: Final = np.dtype(
    {"names": ["kind", "at_us", "attempt", "length"], "formats": [f"<{code}" for code in EVENT.format[1:]]}
)
_CREATION: Final = EVENT.pack(EventKind.CREATED, 0, 0, 0)
_TEXT_COLUMNS: Final = ("detail", "user", "reason")


class EventSource:
    """A `TableSource` for task events, which expands each task of a `TaskSource` into its events."""

    def __init__(self, tasks: TaskSource) -> None:
        self._tasks = tasks

    def schema(self, columns: tuple[str, ...]) -> pa.Schema:
        return pa.schema([(name, _TYPES.get(name, pa.string())) for name in columns])

    def scan(self, request: ScanRequest) -> Iterator[pa.RecordBatch]:
        copied = (_TASK_COLUMNS[name] for name in request.columns if name in _TASK_COLUMNS)
        batches, clock = self._tasks.scan_and_clock(
            replace(request, columns=("created_at", "events", *copied))
        )
        return (_Events(tasks, clock).build_batch(self.schema(request.columns)) for tasks in batches)


class _Events:
    """The events of a batch of tasks, ordered by task, and oldest first within a task."""

    def __init__(self, tasks: pa.RecordBatch, clock: ClockSteps) -> None:
        self._tasks, self._clock = tasks, clock
        _, offsets, data = pc.binary_replace_slice(
            tasks["events"].cast(pa.binary()), 0, 0, _CREATION
        ).buffers()
        bounds, octets = np.frombuffer(offsets, np.int32, len(tasks) + 1), np.frombuffer(data, np.uint8)
        at, ends, found = bounds[:-1], bounds[1:], []
        # Each pass finds the next event of every task that has one.
        while len(at):
            found.append(at)
            at = at + EVENT.size + octets[at + EVENT.size - 1]
            at, ends = at[at < ends], ends[at < ends]
        starts = np.sort(np.concatenate(found))
        headers = octets[starts[:, None] + np.arange(EVENT.size)].view(_HEADER)[:, 0]
        # The entry that stores the creator is not a second creation.
        is_event = (headers["kind"] != EventKind.CREATED) | (headers["length"] == 0)
        self._rows = pa.array(np.searchsorted(bounds, starts[is_event], "right") - 1)
        self._headers = headers[is_event]
        edges = pa.py_buffer(np.append(starts, bounds[-1]))
        events = pa.Array.from_buffers(pa.binary(), len(starts), [None, edges, data])
        self._details = pc.binary_replace_slice(events, 0, EVENT.size, b"").filter(is_event).cast(pa.string())

    def build_batch(self, schema: pa.Schema) -> pa.RecordBatch:
        return pa.RecordBatch.from_arrays(list(map(self._build_column, schema.names)), schema=schema)

    def _build_column(self, name: str) -> pa.Array:
        kinds = self._headers["kind"] % KIND_MODULUS
        match name:
            case "kind":
                return pa.array(EVENT_NAMES).take(kinds)
            case "attempt":
                return pa.array(self._headers["attempt"].astype(np.uint64))
            case "at":
                times = pa.array(self._clock.to_wall_clock_array(self._headers["at_us"].copy()), _TYPES[name])
                return pc.if_else(
                    kinds == EventKind.CREATED, self._tasks["created_at"].take(self._rows), times
                )
            case "worker":
                # An event that does not start or extend a lease belongs to the lease just before it, if any.
                is_lease = np.isin(kinds, LEASE_KINDS)
                sources = np.arange(len(kinds)) - (~is_lease & (kinds != EventKind.CREATED))
                has_worker = is_lease & (self._headers["length"] > 0)
                return self._details.take(pa.array(sources, mask=~has_worker[sources]))
            case _ if name in _TEXT_COLUMNS:
                is_change, index = pa.array(np.isin(kinds, CHANGE_KINDS)), _TEXT_COLUMNS.index(name)
                parts = (
                    [*text.split("\0", 2), "", ""][index]
                    for text in self._details.filter(is_change).to_pylist()
                )
                texts = pa.array([part if part or not index else None for part in parts], pa.string())
                others = pa.nulls(len(kinds), pa.string()) if index else self._details
                return pc.replace_with_mask(others, is_change, texts)
            case _:
                return take_rows(self._tasks[_TASK_COLUMNS[name]], self._rows)
