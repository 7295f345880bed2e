"""Encodes the history of a task, which is stored in its record as a list of recent events.

Events are stored oldest first. Each has these little-endian fields: kind (u8), time in microseconds (i64),
attempt (u32), detail length (u8) and detail. Since cluster version 7, the upper half of the first byte is the
number of the event's *cause*, which is the kind of its error or reason, or 0 if none is known.

The time of the creation is in the record's header. Since cluster version 7, the list may start with an entry
of the kind CREATED, which is never evicted and whose detail is the task's *creator*: the `CREATOR_FIELDS`,
separated by null bytes. Storing it here costs nothing when a task is leased or acknowledged.

The detail of a requested change can be followed by its user and its reason, each preceded by a null byte.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from typing import Final

from z4sql.proto.failures import ERROR_KINDS, REASON_KINDS, ReasonKind, classify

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
CHANGE_KINDS: Final = range(EventKind.CANCELED, EventKind.REDRIVEN + 1)
LEASE_KINDS: Final = (EventKind.LEASED, EventKind.EXTENDED)
OUTCOME_KINDS: Final = (EventKind.ACKED, EventKind.NACKED, EventKind.DEAD, EventKind.LEASE_EXPIRED)
KIND_MODULUS: Final = 16
"""The first byte of an event is its kind plus this value times the number of its cause."""
_CAUSES: Final = [("", *(ERROR_KINDS if kind in OUTCOME_KINDS else REASON_KINDS)) for kind in EventKind]
"""The causes that each kind of event can have, by their numbers."""
EVENT_NAMES: Final = tuple(kind.name.lower() for kind in EventKind)
CREATOR_FIELDS: Final = ("schedule", "created_by", "producer_host", "producer_process", "producer_release")


@dataclass(slots=True, frozen=True)
class TaskEvent:
    """One event in the history of a task.

    ``at_us`` is the time of the event, in microseconds since the epoch (UTC). ``attempt`` is the number of
    attempts that had started by then. ``user`` and ``reason`` describe the request for a change.
    ``cause`` is the recorded `ErrorKind` of an outcome, the `ReasonKind` of another event, or empty.
    """

    kind: EventKind
    at_us: int
    attempt: int
    detail: str
    user: str = ""
    reason: str = ""
    cause: str = ""


def truncate_utf8(data: bytes, length: int) -> bytes:
    """Truncate UTF-8 data to at most ``length`` bytes without splitting a character."""
    return data if len(data) <= length else data[:length].decode(errors="ignore").encode()


def append_event(
    events: bytes, kind: int, at_us: int, attempt: int, detail: bytes = b"", *, cause: str = ""
) -> bytes:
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
        if len(starts) >= MAX_EVENTS + bool(get_creator_entry(events)):
            events = get_creator_entry(events) + events[starts[len(starts) - MAX_EVENTS + 1] :]
    if len(detail) > MAX_DETAIL_BYTES:
        detail = truncate_utf8(detail, MAX_DETAIL_BYTES)
    if cause:
        kind += KIND_MODULUS * _CAUSES[kind].index(cause)
    return events + EVENT.pack(kind, at_us, attempt, len(detail)) + detail


def append_replacement(events: bytes, at_us: int, cause: str) -> bytes:
    """Append the event for a create that replaced the task. Consecutive replacements share one event."""
    detail = b"replaced"
    for last in decode_events(events)[-1:]:
        is_replacement = classify(ReasonKind, last.detail, last.cause) is ReasonKind.REPLACED
        if last.kind is EventKind.UPDATED and is_replacement:
            count = int("".join(filter(str.isdigit, last.detail)) or 1)
            events, detail = events[: _starts(events)[-1]], b"replaced %d times" % (count + 1)
    return append_event(events, EventKind.UPDATED, at_us, 0, detail, cause=cause)


@lru_cache(1_024)
def encode_creator_entry(creator: str) -> bytes:
    """Return the entry that stores a creator, or empty bytes for an empty one."""
    return append_event(b"", EventKind.CREATED, 0, 0, creator.encode()) if creator else b""


def get_creator_entry(events: bytes) -> bytes:
    """Return the entry at the start of an encoded history that stores the creator, or empty bytes."""
    return events[: _DETAIL_AT + events[_DETAIL_AT - 1]] if events and events[0] == EventKind.CREATED else b""


def split_creator(creator: str) -> dict[str, str]:
    """Return the task fields that a creator contains."""
    return dict(zip(CREATOR_FIELDS, creator.split("\0"), strict=False))


def split_worker(worker: str) -> dict[str, str]:
    """Return the task fields that follow from a worker's name, which has the form ``NAME[/RELEASE]``."""
    return {"worker_name": worker, "worker_release": worker.partition("/")[2]}


def read_derived_fields(events: bytes) -> dict[str, str]:
    """Return the task fields that describe the creator and the latest worker in an encoded history."""
    creator = worker = b""
    for start in _starts(events):
        detail = events[start + _DETAIL_AT : start + _DETAIL_AT + events[start + _DETAIL_AT - 1]]
        creator = detail if events[start] == EventKind.CREATED else creator
        worker = detail if events[start] in LEASE_KINDS else worker
    return split_creator(creator.decode()) | split_worker(worker.decode())


def encode_author(user: str, reason: str) -> bytes:
    """Return the bytes to append to the detail of a change. `append_event` truncates a long reason."""
    return f"\0{user}\0{reason}".encode() if user or reason else b""


def decode_events(events: bytes) -> tuple[TaskEvent, ...]:
    """Decode the event history of a record, oldest first and without the creation."""
    found = []
    for start in _starts(events):
        first, at_us, attempt, length = EVENT.unpack_from(events, start)
        number, kind = divmod(first, KIND_MODULUS)
        detail = events[start + _DETAIL_AT : start + _DETAIL_AT + length].decode()
        texts = detail.split("\0", 2) if kind in CHANGE_KINDS else [detail]
        detail, user, reason = [*texts, "", ""][:3]
        if kind:
            cause = _CAUSES[kind][number]
            found.append(TaskEvent(EventKind(kind), at_us, attempt, detail, user, reason, cause))
    return tuple(found)


def list_workers(events: Sequence[TaskEvent]) -> list[str]:
    """Return the worker of each event's attempt, or an empty string if the event is not part of one."""
    workers, worker = [], ""
    for event in events:
        if event.kind in LEASE_KINDS:
            worker = event.detail
        workers.append(worker)
        if event.kind not in LEASE_KINDS:
            worker = ""
    return workers


def _starts(events: bytes) -> list[int]:
    """Return the byte offset of each event."""
    starts, at = [], 0
    while at < len(events):
        starts.append(at)
        at += _DETAIL_AT + events[at + _DETAIL_AT - 1]
    return starts
