"""Tasks as the API takes and gives them, and the limits of their fields."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from z4sql.tasks.clock_steps import NEVER_SET, ClockSteps
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.events import EventKind, TaskEvent, decode_events
from z4sql.tasks.keys import (
    BIAS,
    SUFFIX_BYTES,
    format_id,
    namespace_part,
    parse_id,
    place,
    places_between,
    unpack_place,
)
from z4sql.tasks.record import NONE, Extra, Record, State, etag, metadata_json

NAMESPACE_BYTES_MAX: Final = 255
REQUEST_ID_BYTES_MAX: Final = 255
NAME_BYTES_MAX: Final = 255
"""Of a group, a limit key or a unique key."""
UNIQUE_FOR_MS_MAX: Final = 10 * 366 * 86_400_000
PRIORITY_MAX: Final = 9
METADATA_PAIRS_MAX: Final = 64
METADATA_BYTES_MAX: Final = 16 << 10
PAYLOAD_BYTES_MAX: Final = 1 << 20
DELIVER_AT_MIN_US: Final = 0
DELIVER_AT_MAX_US: Final = 253_402_300_799_999_999
"""9999-12-31 23:59:59.999999"""
NANOS_WRONG_US: Final = 1 << 62
"""Stands for an instant that was given with impossible nanoseconds."""
TTS_SECONDS_MAX: Final = 7_000 * 365 * 86_400
"""7000 years. The clock has no say in it: what was a good request is one when it is repeated later."""
_CONTROL: Final = re.compile("[\x00-\x1f\x7f-\x9f]")


@dataclass(slots=True)
class NewTask:
    """A task as asked for. ``deliver_at_us`` None and no delay (``tts_seconds``, ``tts_ms``) mean now."""

    namespace: str
    metadata: Mapping[str, str] = field(default_factory=dict)
    payload: bytes = b""
    deliver_at_us: int | None = None
    tts_seconds: int = 0
    request_id: str = ""
    expire_at_us: int | None = None
    """Not delivered at or after this time."""
    tts_ms: int = 0
    """Adds to ``tts_seconds``."""
    priority: int = 0
    """0 to 9: of the tasks that are due the highest goes first."""
    group: str = ""
    """Tasks of one group run one after another, in the order of their time."""
    limit_key: str = ""
    """Tasks under one key keep its limits together."""
    unique_key: str = ""
    """One task has it at a time (`z4sql.tasks.unique_keys`)."""
    unique_for_ms: int = 0
    """So long it has the key, finished or not; 0: until it is finished."""
    on_existing: str = ""
    """When another task has the key: skip, replace or refuse; empty is skip."""

    @property
    def is_delayed(self) -> bool:
        return self.tts_seconds > 0 or self.tts_ms > 0

    def due_us(self, now_us: int) -> int:
        """When it is due, for a leader's clock of ``now_us``; a delay wins over a given time."""
        if self.tts_seconds > 0 or self.tts_ms:
            return now_us + self.tts_seconds * 1_000_000 + self.tts_ms * 1_000
        return now_us if self.deliver_at_us is None else self.deliver_at_us


def encoded(field_name: str, text: str) -> bytes:
    """``text`` as UTF-8. :raises InvalidTask: when it holds half of a surrogate pair."""
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise InvalidTask(field_name, "is not valid Unicode") from None


def checked_namespace(name: str) -> bytes:
    """A namespace's bytes. :raises InvalidTask:"""
    namespace = encoded("namespace", name)
    if not namespace:
        raise InvalidTask("namespace", "is required")
    if len(namespace) > NAMESPACE_BYTES_MAX:
        raise InvalidTask("namespace", f"has {len(namespace)} bytes; the limit is {NAMESPACE_BYTES_MAX}")
    if 0 in namespace:
        raise InvalidTask("namespace", "must not contain a NUL character")
    return namespace


def new_namespace(name: str, *, may_be_pattern: bool = False) -> bytes:
    """As `checked_namespace`, for what may bring the namespace into being.

    A pattern such as ``mail.*`` has settings, and nothing else. :raises InvalidTask:
    """
    namespace = checked_namespace(name)
    if _CONTROL.search(name):
        raise InvalidTask("namespace", "must not contain control characters")
    if name.endswith("*") and not may_be_pattern:
        raise InvalidTask("namespace", f"{name!r} means all that begin so: name one of them")
    return namespace


def checked_request_id(request_id: str) -> bytes:
    """A request id's bytes. :raises InvalidTask: when it is too long."""
    request = encoded("request_id", request_id)
    if len(request) > REQUEST_ID_BYTES_MAX:
        raise InvalidTask("request_id", f"has {len(request)} bytes; the limit is {REQUEST_ID_BYTES_MAX}")
    return request


def id_place(namespace: str, task_id: str) -> bytes:
    """The place that an id carries: where its task lies unless it was rescheduled.

    :raises InvalidTask: when the namespace or the id cannot exist.
    """
    part = namespace_part(checked_namespace(namespace))
    deliver_at_us, sequence = parse_id(task_id)
    if not -BIAS <= deliver_at_us < BIAS:
        raise InvalidTask("task_id", "holds a time out of range")
    return part + place(deliver_at_us, sequence)


def range_places(namespace: str, from_us: int, to_us: int) -> tuple[bytes, bytes]:
    """The places ``[lo, hi)`` of a namespace's tasks with deliver_at in ``[from_us, to_us)``.

    :raises InvalidTask: when the namespace cannot exist.
    """
    return places_between(namespace_part(checked_namespace(namespace)), from_us, to_us)


def out_of_range(field_name: str, instant_us: int) -> InvalidTask:
    """What is wrong with an instant that no task can have."""
    if instant_us == NANOS_WRONG_US:
        return InvalidTask(field_name, "has nanos outside 0 to 999999999")
    return InvalidTask(field_name, "must lie in the years 1970 to 9999")


def checked_extras(task: NewTask) -> dict[int, bytes]:
    """What only some tasks have. :raises InvalidTask: naming what is wrong."""
    extras: dict[int, bytes] = {}
    if task.priority:
        if not 0 <= task.priority <= PRIORITY_MAX:
            raise InvalidTask("priority", f"must lie between 0 and {PRIORITY_MAX}, is {task.priority}")
        extras[Extra.PRIORITY] = bytes((task.priority,))
    if task.group and task.limit_key:
        raise InvalidTask(
            "limit_key",
            "a task has a group or a limit key, not both: limit the namespace, or use one of them",
        )
    if task.group:
        extras[Extra.GROUP] = checked_name("group", task.group)
    if task.limit_key:
        extras[Extra.LIMIT_KEY] = checked_name("limit_key", task.limit_key)
    if task.unique_key:
        extras[Extra.UNIQUE_KEY] = checked_name("unique_key", task.unique_key)
    return extras


def checked_name(field_name: str, name: str) -> bytes:
    """The bytes of a group, a limit key or a unique key. :raises InvalidTask:"""
    text = encoded(field_name, name)
    if not text:
        raise InvalidTask(field_name, "is required")
    if len(text) > NAME_BYTES_MAX:
        raise InvalidTask(field_name, f"has {len(text)} bytes; the limit is {NAME_BYTES_MAX}")
    if _CONTROL.search(name):
        raise InvalidTask(field_name, "must not contain control characters")
    return text


def check_time(task: NewTask, due_us: int) -> None:
    """What is wrong is wrong whenever it is asked: a request that is repeated later has the same outcome.

    So a task that is past its expire_at when it arrives is created, and expires.

    :raises InvalidTask: when the task's time is out of range.
    """
    if task.tts_seconds < 0:
        raise InvalidTask("tts_seconds", f"must not be negative, is {task.tts_seconds}")
    if task.tts_seconds > TTS_SECONDS_MAX:
        raise InvalidTask("tts_seconds", f"must not exceed {TTS_SECONDS_MAX}, which are 7000 years")
    if not DELIVER_AT_MIN_US <= due_us <= DELIVER_AT_MAX_US:
        raise out_of_range("deliver_at", due_us)
    if task.expire_at_us is not None:
        if not DELIVER_AT_MIN_US <= task.expire_at_us <= DELIVER_AT_MAX_US:
            raise out_of_range("expire_at", task.expire_at_us)
        if task.expire_at_us <= due_us and task.deliver_at_us is not None and not task.is_delayed:
            raise InvalidTask("expire_at", "must be later than the time of delivery")


def check_sizes(task: NewTask) -> bytes:
    """Check the sizes of a task's payload and metadata.

    Args:
        task: The requested task.

    Returns:
        The metadata as JSON, the form in which it is measured and stored.

    Raises:
        InvalidTask: If the payload or the metadata exceeds its limit.
    """
    if len(task.payload) > PAYLOAD_BYTES_MAX:
        raise InvalidTask("payload", f"has {len(task.payload)} bytes; the limit is {PAYLOAD_BYTES_MAX}")
    if len(task.metadata) > METADATA_PAIRS_MAX:
        raise InvalidTask("metadata", f"has {len(task.metadata)} pairs; the limit is {METADATA_PAIRS_MAX}")
    metadata_text = metadata_json(task.metadata)
    if len(metadata_text) > METADATA_BYTES_MAX:
        raise InvalidTask(
            "metadata", f"has {len(metadata_text)} bytes as JSON; the limit is {METADATA_BYTES_MAX}"
        )
    return metadata_text


@dataclass(slots=True, frozen=True)
class Task:
    """A stored task. Instants are microseconds, UTC; None stands for NULL."""

    id: str
    namespace: str
    deliver_at_us: int
    created_at_us: int
    metadata: dict[str, str]
    payload: bytes
    state: State
    attempts: int
    next_attempt_at_us: int | None
    lease_owner: str
    lease_until_us: int | None
    last_error: str
    finished_at_us: int | None
    last_attempt_at_us: int | None
    request_id: str
    expire_at_us: int | None
    lease_token: int
    """Of its lease; when it is done, of the one it was acknowledged under. Else 0."""
    events: tuple[TaskEvent, ...]
    """The newest of its life, oldest first; the first one is always that it was created."""
    place: bytes
    """Where it lies: its key without the kind."""
    etag: str
    """Changes with every change of the task."""
    priority: int = 0
    group: str = ""
    limit_key: str = ""
    unique_key: str = ""
    result: bytes = b""
    """What its worker left when it was done."""
    held_up_by: str = ""
    """What keeps it from starting once it is due; told to who reads one task."""

    @classmethod
    def from_record(cls, place: bytes, data: bytes, payload: bytes, clock: ClockSteps = NEVER_SET) -> Task:
        """The task that lies at ``place`` with the record ``data``, with instants as ``clock`` shows them."""
        record = Record(data)
        clock.show(record)
        events = decode_events(record.events)
        if clock:
            events = tuple(replace(event, at_us=clock.shown(event.at_us)) for event in events)
        deliver_at_us, sequence = unpack_place(place[-SUFFIX_BYTES:])
        created = TaskEvent(EventKind.CREATED, record.created_at_us, 0, "")
        return cls(
            id=format_id(deliver_at_us if record.origin_us == NONE else record.origin_us, sequence),
            namespace=place[1:-SUFFIX_BYTES].decode(),
            deliver_at_us=deliver_at_us,
            created_at_us=record.created_at_us,
            metadata=json.loads(record.metadata),
            payload=payload,
            state=State(record.state),
            attempts=record.attempts,
            next_attempt_at_us=_instant(record.next_attempt_at_us),
            lease_owner=record.lease_owner.decode(),
            lease_until_us=_instant(record.lease_until_us),
            last_error=record.last_error.decode(),
            finished_at_us=_instant(record.finished_at_us),
            last_attempt_at_us=_instant(record.last_attempt_at_us),
            request_id=record.request_id.decode(),
            expire_at_us=_instant(record.expire_at_us),
            lease_token=record.lease_token,
            events=(created, *events),
            place=place,
            etag=etag(data).hex(),
            priority=record.priority,
            group=record.extras.get(Extra.GROUP, b"").decode(),
            limit_key=record.extras.get(Extra.LIMIT_KEY, b"").decode(),
            unique_key=record.extras.get(Extra.UNIQUE_KEY, b"").decode(),
            result=record.extras.get(Extra.RESULT, b""),
        )


def _instant(stored: int) -> int | None:
    return None if stored == NONE else stored


@dataclass(slots=True, frozen=True)
class MemberAddresses:
    """Where a peer's listeners are, as it registered them."""

    name: str
    peer_address: str
    service_address: str
    sql_address: str
    metrics_address: str
    version: str = ""
    """Of the z4 that runs there."""
