"""Encodes the history of a task, which is stored in its record as a list of recent events.

Events are stored oldest first. Each has these little-endian fields: kind (u8), time in microseconds (i64),
attempt (u32), detail length (u8) and detail. The creation event is not stored, because it can be derived from
the record.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

MAX_EVENTS: Final = 16
MAX_DETAIL_BYTES: Final = 255
EVENT: Final = struct.Struct("<BqIB")
"""The binary layout of an event's header: its kind, time, attempt number and the length of its text."""
_DETAIL_AT: Final = EVENT.size
MIN_FULL_HISTORY_BYTES: Final = MAX_EVENTS * _DETAIL_AT
"""The smallest possible size of an encoded history that has `MAX_EVENTS` events, in bytes.

A shorter history cannot be full, so its events need not be counted.
"""


class EventKind(IntEnum):
    CREATED = 0
    LEASED = 1
    ACKED = 2
    NACKED = 3
    EXTENDED = 4
    RELEASED = 5
    LEASE_EXPIRED = 6
    DEAD = 7
    CANCELED = 8
    EXPIRED = 9
    RESCHEDULED = 10
    RUN_NOW = 11
    UPDATED = 12
    REDRIVEN = 13
    SNOOZED = 14


_EXTENDED: Final = EventKind.EXTENDED.value
EVENT_NAMES: Final = tuple(kind.name.lower() for kind in EventKind)


@dataclass(slots=True, frozen=True)
class TaskEvent:
    """One event in the history of a task.

    ``at_us`` is the time of the event, in microseconds since the epoch (UTC). ``attempt`` is the number of
    attempts that had started by then.
    """

    kind: EventKind
    at_us: int
    attempt: int
    detail: str


def truncate_utf8(data: bytes, length: int) -> bytes:
    """Truncate UTF-8 data to at most ``length`` bytes without splitting a character."""
    return data if len(data) <= length else data[:length].decode(errors="ignore").encode()


def append_event(events: bytes, kind: int, at_us: int, attempt: int, detail: bytes = b"") -> bytes:
    """Append an event to an encoded history, dropping the oldest event if the history is full.

    Consecutive extensions of one lease replace each other. Otherwise, a long-running task would push all
    other events out of the history.
    """
    if kind == _EXTENDED or len(events) >= MIN_FULL_HISTORY_BYTES:
        starts = _starts(events)
        if kind == _EXTENDED and starts:
            last_kind, _, last_attempt, _ = EVENT.unpack_from(events, starts[-1])
            if (last_kind, last_attempt) == (kind, attempt):
                events = events[: starts.pop()]
        if len(starts) >= MAX_EVENTS:
            events = events[starts[len(starts) - MAX_EVENTS + 1] :]
    if len(detail) > MAX_DETAIL_BYTES:
        detail = truncate_utf8(detail, MAX_DETAIL_BYTES)
    return events + EVENT.pack(kind, at_us, attempt, len(detail)) + detail


def decode_events(events: bytes) -> tuple[TaskEvent, ...]:
    """Decode the event history of a record, oldest first."""
    found = []
    for start in _starts(events):
        kind, at_us, attempt, length = EVENT.unpack_from(events, start)
        detail = events[start + _DETAIL_AT : start + _DETAIL_AT + length].decode()
        found.append(TaskEvent(EventKind(kind), at_us, attempt, detail))
    return tuple(found)


def list_workers(events: Sequence[TaskEvent]) -> list[str]:
    """Return the worker of each event's attempt, or an empty string if the event is not part of one."""
    workers, worker = [], ""
    for event in events:
        if event.kind in (EventKind.LEASED, EventKind.EXTENDED):
            worker = event.detail
        workers.append(worker)
        if event.kind not in (EventKind.LEASED, EventKind.EXTENDED):
            worker = ""
    return workers


def _starts(events: bytes) -> list[int]:
    """Return the byte offset of each event."""
    starts, at = [], 0
    while at < len(events):
        starts.append(at)
        at += _DETAIL_AT + events[at + _DETAIL_AT - 1]
    return starts
