"""Derives columns from the events of many task records at once. See `z4sql.tasks.formats.events`."""

from collections.abc import Callable, Iterator
from typing import Final

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from z4sql.tasks.formats.clock_steps import ClockSteps
from z4sql.tasks.formats.events import EVENT, KIND_MODULUS, MAX_EVENTS, EventKind
from z4sql.tasks.formats.failures import RETRIED_EVENTS, is_failing
from z4sql.tasks.formats.record import NONE, Record

_TIME: Final = slice(1, 9)
"""The positions of the time in an event, which starts with its kind."""

type _Numbers = NDArray[np.int64]


def _walk(events: pa.Array) -> Iterator[tuple[_Numbers, _Numbers, NDArray[np.uint8]]]:
    """Yield the rows of the column ``events`` that have another event, and its kind and header in each."""
    _, offset_buffer, data = events.cast(pa.large_binary()).buffers()
    offsets = np.frombuffer(offset_buffer, np.int64, len(events) + 1)
    octets = np.frombuffer(data or b"", np.uint8)
    starts, ends = offsets[:-1], offsets[1:]
    next_at = starts.copy()
    while len(rows := np.flatnonzero(next_at < ends)):
        headers = octets[next_at[rows, np.newaxis] + np.arange(EVENT.size)]
        yield rows, (headers[:, 0] % KIND_MODULUS).astype(np.int64), headers

        # An event's header ends with the length of the detail that follows.
        next_at[rows] += EVENT.size + headers[:, -1].astype(np.int64)


def find_failing(
    events: pa.Array, is_waiting: NDArray[np.bool_], read_record: Callable[[int], bytes]
) -> pa.Array:
    """Return the column ``is_failing``. `is_waiting` marks the scheduled tasks that have had an attempt."""
    last_kinds = np.zeros(len(events), np.int64)
    for rows, kinds, _ in _walk(events) if is_waiting.any() else ():
        last_kinds[rows] = kinds

    # Most of these tasks have failed in their last event, which `is_failing` need not confirm.
    failing = is_waiting & np.isin(last_kinds, RETRIED_EVENTS)
    for row in np.flatnonzero(is_waiting & ~failing).tolist():
        failing[row] = is_failing(Record(read_record(row)))
    return pa.array(failing.astype(np.int64))


def measure_first_lateness(events: pa.Array, deliver_at_us: _Numbers, clock: ClockSteps) -> pa.Array:
    """Return the column ``first_lateness_ms``."""
    leased_us = np.full(len(events), NONE, np.int64)
    counts = np.zeros(len(events), np.int64)
    for rows, kinds, headers in _walk(events):
        is_first = (kinds == EventKind.LEASED) & (leased_us[rows] == NONE)
        leased_us[rows[is_first]] = headers[is_first, _TIME].copy().view("<i8").ravel()
        counts[rows] += kinds != EventKind.CREATED

    # A full history may have lost the first lease.
    is_unknown = (leased_us == NONE) | (counts >= MAX_EVENTS)
    lateness_us = (clock.to_wall_clock_array(leased_us) if clock else leased_us) - deliver_at_us
    return pa.array(lateness_us // 1000, mask=is_unknown | (lateness_us < 0))
