"""Reads ``task_events``, which has one row for a task's creation and for each event in its record.

The events of a whole batch are decoded together. `z4sql.tasks.formats.events` defines their format.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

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
        task_request = replace(request, columns=("created_at", "events", *copied))
        batches, clock = self._tasks.scan_and_clock(task_request)
        return (_Events(tasks, clock).build_batch(self.schema(request.columns)) for tasks in batches)


class _Events:
    """The events of a batch of tasks, ordered by task, and oldest first within a task."""

    def __init__(self, tasks: pa.RecordBatch, clock: ClockSteps) -> None:
        self._tasks = tasks
        self._clock = clock

        # Put a creation event before the stored events of each task. Its time is filled in later.
        histories = pc.binary_replace_slice(tasks["events"].cast(pa.binary()), 0, 0, _CREATION)
        _, offsets, data = histories.buffers()
        bounds = np.frombuffer(offsets, np.int32, len(tasks) + 1)
        octets = np.frombuffer(data, np.uint8)

        starts = _find_event_starts(octets, bounds)
        header_offsets = starts[:, None] + np.arange(EVENT.size)
        headers = octets[header_offsets].view(_HEADER)[:, 0]

        # The entry that stores the creator is not a second creation.
        is_event = (headers["kind"] != EventKind.CREATED) | (headers["length"] == 0)
        self._headers = headers[is_event]
        self._task_rows = pa.array(np.searchsorted(bounds, starts[is_event], "right") - 1)

        # View the same data as one value per event. Its detail is what remains without the header.
        event_offsets = pa.py_buffer(np.append(starts, bounds[-1]))
        events = pa.Array.from_buffers(pa.binary(), len(starts), [None, event_offsets, data])
        details = pc.binary_replace_slice(events, 0, EVENT.size, b"")
        self._details = details.filter(is_event).cast(pa.string())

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
                times_us = self._clock.to_wall_clock_array(self._headers["at_us"].copy())
                created_at = self._tasks["created_at"].take(self._task_rows)
                return pc.if_else(kinds == EventKind.CREATED, created_at, pa.array(times_us, _TYPES[name]))
            case "worker":
                return self._build_workers(kinds)
            case _ if name in _TEXT_COLUMNS:
                return self._build_texts(name, kinds)
            case _:
                return take_rows(self._tasks[_TASK_COLUMNS[name]], self._task_rows)

    def _build_workers(self, kinds: NDArray[np.uint8]) -> pa.Array:
        """Return the worker of each event, which is the detail of the corresponding lease event."""
        is_lease = np.isin(kinds, LEASE_KINDS)
        has_worker = is_lease & (self._headers["length"] > 0)

        # An event that does not start or extend a lease belongs to the lease just before it, if any. Each
        # task starts with a creation, so the previous event is never that of another task.
        uses_previous = ~is_lease & (kinds != EventKind.CREATED)
        sources = np.arange(len(kinds))
        sources[uses_previous] -= 1
        return self._details.take(pa.array(sources, mask=~has_worker[sources]))

    def _build_texts(self, name: str, kinds: NDArray[np.uint8]) -> pa.Array:
        """Return one of `_TEXT_COLUMNS`. The detail of a change holds up to all three, separated by NUL."""
        is_change = pa.array(np.isin(kinds, CHANGE_KINDS))
        position = _TEXT_COLUMNS.index(name)
        texts = [
            [*text.split("\0", 2), "", ""][position] for text in self._details.filter(is_change).to_pylist()
        ]

        if name == "detail":
            return pc.replace_with_mask(self._details, is_change, pa.array(texts, pa.string()))

        # The user and the reason are NULL if they are empty, and for all other kinds of event.
        values = pa.array([text or None for text in texts], pa.string())
        return pc.replace_with_mask(pa.nulls(len(kinds), pa.string()), is_change, values)


def _find_event_starts(octets: NDArray[np.uint8], bounds: NDArray[np.int32]) -> NDArray[np.int32]:
    """Return the ascending offsets of all events, given the offsets that delimit the tasks' histories."""
    event_at, ends = bounds[:-1], bounds[1:]
    starts = []

    # Each pass finds the next event of every task that has one. A header ends with the detail's length.
    while len(event_at):
        starts.append(event_at)
        detail_at = event_at + EVENT.size
        next_at = detail_at + octets[detail_at - 1]

        has_more = next_at < ends
        event_at = next_at[has_more]
        ends = ends[has_more]
    return np.sort(np.concatenate(starts))
