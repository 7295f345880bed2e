"""Encodes the history of a task, which is stored in its record as a list of recent events.

Events are stored oldest first. Each has these little-endian fields: kind (u8), time in microseconds (i64),
attempt (u32), detail length (u8) and detail. Since cluster version 7, the upper half of the first byte is the
number of the event's *cause*, which is the kind of its error or reason, or 0 if none is known.

The time of the creation is in the record's header. Since cluster version 7, the list may start with an entry
of the kind CREATED, which is never evicted and whose detail is the task's *creator*: the `CREATOR_FIELDS`,
separated by null bytes. Storing it here costs nothing when a task is leased or acknowledged.

The detail of a requested change can be followed by its user and its reason, each preceded by a null byte.
"""

import struct
from collections.abc import Sequence
from enum import IntEnum
from functools import lru_cache
from typing import Final, NamedTuple

from z4sql.proto.failures import ERROR_KINDS, REASON_KINDS, ReasonKind, classify

MAX_EVENTS: Final = 16
MAX_DETAIL_BYTES: Final = 255
EVENT: Final = struct.Struct("<BqIB")
"""The binary layout of an event's header: its kind, time, attempt number and the length of its text."""
_DETAIL_AT: Final = EVENT.size
_DETAIL_LENGTH_AT: Final = EVENT.size - 1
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


_CREATED: Final = EventKind.CREATED.value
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


class TaskEvent(NamedTuple):
    """One event in the history of a task.

    ``at_us`` is the time of the event, in microseconds since the epoch (UTC). ``attempt`` is the number of
    attempts that had started by then. ``user`` and ``reason`` describe the request for a change.
    ``cause`` is the recorded `ErrorKind` of an outcome, the `ReasonKind` of another event, or empty.

    Times are stored in monotonic cluster time, and a `Task` has them in wall-clock time.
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
    if len(data) <= length:
        return data

    # Decoding drops a last character that is incomplete.
    return data[:length].decode(errors="ignore").encode()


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
                last_start = starts.pop()
                events = events[:last_start]

        # The entry of the creator is never dropped, and does not count toward the limit.
        creator_entry = get_creator_entry(events)
        max_entries = MAX_EVENTS + 1 if creator_entry else MAX_EVENTS
        if len(starts) >= max_entries:
            oldest_retained = starts[-(MAX_EVENTS - 1)]
            events = creator_entry + events[oldest_retained:]

    if len(detail) > MAX_DETAIL_BYTES:
        detail = truncate_utf8(detail, MAX_DETAIL_BYTES)
    if cause:
        kind += KIND_MODULUS * _CAUSES[kind].index(cause)
    return events + EVENT.pack(kind, at_us, attempt, len(detail)) + detail


def append_replacement(events: bytes, at_us: int, cause: str) -> bytes:
    """Append the event for a create that replaced the task. Consecutive replacements share one event."""
    detail = b"replaced"
    if history := decode_events(events):
        last = history[-1]
        is_replacement = classify(ReasonKind, last.detail, last.cause) is ReasonKind.REPLACED
        if last.kind is EventKind.UPDATED and is_replacement:
            # The detail is "replaced" or "replaced N times". The new event takes the place of this one.
            digits = "".join(filter(str.isdigit, last.detail))
            count = int(digits) if digits else 1
            detail = b"replaced %d times" % (count + 1)
            last_start = _starts(events)[-1]
            events = events[:last_start]

    return append_event(events, EventKind.UPDATED, at_us, 0, detail, cause=cause)


@lru_cache(1_024)
def encode_creator_entry(creator: str) -> bytes:
    """Return the entry that stores a creator, or empty bytes for an empty one."""
    return append_event(b"", EventKind.CREATED, 0, 0, creator.encode()) if creator else b""


def get_creator_entry(events: bytes) -> bytes:
    """Return the entry at the start of an encoded history that stores the creator, or empty bytes."""
    if not events or events[0] != EventKind.CREATED:
        return b""

    detail_length = events[_DETAIL_LENGTH_AT]
    return events[: _DETAIL_AT + detail_length]


def split_creator(creator: str) -> dict[str, str]:
    """Return the task fields that a creator contains."""
    return dict(zip(CREATOR_FIELDS, creator.split("\0"), strict=False))


def remove_producer(creator: str) -> str:
    """Return a creator that has only the schedule and the user of `creator`."""
    parts = creator.split("\0")[: CREATOR_FIELDS.index("producer_host")]
    return "\0".join(parts).rstrip("\0")


def split_worker(worker: str) -> dict[str, str]:
    """Return the task fields that follow from a worker's name, which has the form ``NAME[/RELEASE]``."""
    _, _, release = worker.partition("/")
    return {"worker_name": worker, "worker_release": release}


def read_derived_fields(events: bytes) -> dict[str, str]:
    """Return the task fields that describe the creator and the latest worker in an encoded history."""
    creator = b""
    worker = b""
    for start in _starts(events):
        kind = events[start]  # The kinds that are tested below never have a cause.
        detail_at = start + _DETAIL_AT
        detail = events[detail_at : detail_at + events[start + _DETAIL_LENGTH_AT]]
        if kind == EventKind.CREATED:
            creator = detail
        elif kind in LEASE_KINDS:
            worker = detail

    return split_creator(creator.decode()) | split_worker(worker.decode())


def encode_author(user: str, reason: str) -> bytes:
    """Return the bytes to append to the detail of a change. `append_event` truncates a long reason."""
    return f"\0{user}\0{reason}".encode() if user or reason else b""


def decode_events(events: bytes) -> tuple[TaskEvent, ...]:
    """Decode the event history of a record, oldest first and without the creation."""
    found = []
    for start in _starts(events):
        first_byte, at_us, attempt, detail_length = EVENT.unpack_from(events, start)
        cause_number, kind = divmod(first_byte, KIND_MODULUS)
        detail_at = start + _DETAIL_AT
        detail = events[detail_at : detail_at + detail_length].decode()
        if kind == _CREATED:
            continue

        user = reason = ""
        if kind in CHANGE_KINDS:
            detail, _, author = detail.partition("\0")
            user, _, reason = author.partition("\0")

        cause = _CAUSES[kind][cause_number]
        found.append(TaskEvent(EventKind(kind), at_us, attempt, detail, user, reason, cause))
    return tuple(found)


def list_workers(events: Sequence[TaskEvent]) -> list[str]:
    """Return the worker of each event's attempt, or an empty string if the event is not part of one."""
    workers = []
    worker = ""
    for event in events:
        if event.kind in LEASE_KINDS:
            worker = event.detail
            workers.append(worker)
        else:
            # The first other event after a lease is the last that belongs to its attempt.
            workers.append(worker)
            worker = ""
    return workers


def _starts(events: bytes) -> list[int]:
    """Return the byte offset of each event."""
    starts = []
    start = 0
    while start < len(events):
        starts.append(start)
        start += _DETAIL_AT + events[start + _DETAIL_LENGTH_AT]
    return starts
