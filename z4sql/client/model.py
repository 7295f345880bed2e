"""Data classes of the client: tasks to create, tasks that were read, namespaces. Times are aware, in UTC."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Final, TypeVar

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from z4sql.client.errors import InvalidTask
from z4sql.proto import z4_pb2 as pb

UINT32_MAX = (1 << 32) - 1
LIMITS: Final[tuple[Any, ...]] = (
    *("running_max", "starts_per_second"),
    *("key_running_max", "key_starts_per_second"),
)
"""Those of a namespace."""
_MS_MAX = timedelta.max // timedelta(milliseconds=1)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(slots=True, frozen=True)
class NewTask:
    """A task to create. Give ``deliver_at`` (with a time zone) or ``delay``; neither means now.

    ``request_id`` is the idempotency key: the same one within the cluster's window gives the same task.
    At ``expire_at`` a task that is still waiting expires instead of being delivered.

    ``priority`` 0 to 9: of what is due the highest goes first. Tasks of one ``group`` run one after another,
    in the order of their time; those under one ``limit_key`` keep its limits together. Give one at most.

    One task of a namespace has a ``unique_key`` at a time: until it is finished, and until ``unique_for`` is
    over if that is given. ``on_existing`` says what happens when another one has it: ``skip`` answers that
    one's id; ``replace`` makes this one of it while it waits, and a second one while it runs; ``refuse``
    raises `UniqueKeyHeld`.
    """

    namespace: str
    deliver_at: datetime | None = None
    delay: timedelta | None = None
    metadata: Mapping[str, str] = field(default_factory=dict)
    payload: bytes = b""
    request_id: str = ""
    expire_at: datetime | None = None
    priority: int = 0
    group: str = ""
    limit_key: str = ""
    unique_key: str = ""
    unique_for: timedelta | None = None
    on_existing: str = "skip"

    def to_request(self) -> pb.CreateTaskRequest:
        """The request as it is sent.

        :raises InvalidTask: :raises ValueError: :raises TypeError: naming the field that cannot be sent.
        """
        request = message_of(
            pb.CreateTaskRequest,
            request_id=self.request_id,
            namespace=self.namespace,
            metadata=self.metadata,
            payload=self.payload,
            priority=self.priority,
            group=self.group,
            limit_key=self.limit_key,
            unique_key=self.unique_key,
            on_existing="" if self.on_existing == "skip" else self.on_existing,
        )
        if self.unique_for is not None:
            request.unique_for_ms = milliseconds(self.unique_for, "unique_for")
        if self.delay is not None:
            if self.deliver_at is not None:
                raise ValueError("give deliver_at or delay, not both")
            # The cluster's clock decides: this one may be behind it, and the task would be early.
            request.tts_seconds, request.tts_ms = divmod(milliseconds(self.delay, "delay"), 1_000)
        if self.deliver_at is not None:
            set_instant(request.deliver_at, self.deliver_at, "deliver_at")
        if self.expire_at is not None:
            set_instant(request.expire_at, self.expire_at, "expire_at")
        return request


@dataclass(slots=True, frozen=True)
class TaskEvent:
    """One step of a task's life. ``detail``: the lease's owner, an error, or what was changed."""

    kind: str
    at: datetime
    attempt: int
    detail: str


@dataclass(slots=True, frozen=True)
class Task:
    """A stored task. ``state``: scheduled, leased, done, dead, canceled or expired."""

    id: str
    namespace: str
    deliver_at: datetime
    created_at: datetime
    metadata: dict[str, str]
    payload: bytes
    state: str
    attempts: int
    last_error: str
    last_attempt_at: datetime | None = None
    next_attempt_at: datetime | None = None
    lease_owner: str = ""
    lease_until: datetime | None = None
    finished_at: datetime | None = None
    expire_at: datetime | None = None
    etag: str = ""
    """Changes with every change of the task; for preconditions."""
    request_id: str = ""
    events: tuple[TaskEvent, ...] = ()
    """The newest of its life, oldest first; empty in deliveries."""
    priority: int = 0
    group: str = ""
    limit_key: str = ""
    unique_key: str = ""
    result: bytes = b""
    """What its worker left when it was done."""
    held_up_by: str = ""
    """What keeps a due task from starting, in words; told when one task is read."""

    @property
    def is_redacted(self) -> bool:
        """True if the server omitted the stored fields because the caller lacks the ``read`` role."""
        return self.created_at.timestamp() == 0

    @classmethod
    def from_message(cls, message: pb.Task) -> Task:
        return cls(
            id=message.id,
            namespace=message.namespace,
            deliver_at=instant_of(message.deliver_at),
            created_at=instant_of(message.created_at),
            metadata=dict(message.metadata),
            payload=message.payload,
            state=message.state,
            attempts=message.attempts,
            last_error=message.last_error,
            last_attempt_at=_given(message, "last_retry"),
            next_attempt_at=_given(message, "next_attempt_at"),
            lease_owner=message.lease_owner,
            lease_until=_given(message, "lease_until"),
            finished_at=_given(message, "finished_at"),
            expire_at=_given(message, "expire_at"),
            etag=message.etag,
            request_id=message.request_id,
            events=tuple(
                TaskEvent(event.kind, instant_of(event.at), event.attempt, event.detail)
                for event in message.events
            ),
            priority=message.priority,
            group=message.group,
            limit_key=message.limit_key,
            unique_key=message.unique_key,
            result=message.result,
            held_up_by=message.held_up_by,
        )


@dataclass(slots=True, frozen=True)
class Namespace:
    """How the tasks of a namespace are delivered and kept."""

    name: str
    ack_deadline_seconds: int
    """How long a consumer holds a task when it does not say otherwise."""
    attempts_max: int
    """After that many attempts a task is dead."""
    backoff_min_ms: int
    backoff_max_ms: int
    backoff_multiplier: float
    retention_seconds: int
    """How long a finished task is kept."""
    paused: bool
    """Nothing is delivered, until ``paused_until`` when that is given."""
    paused_until: datetime | None
    created_at: datetime
    tasks: Mapping[str, int] = field(default_factory=dict)
    """How many are kept, by state."""
    due_since: datetime | None = None
    """Since when the task that waits longest is due; None when none is."""
    running_max: int | None = None
    """So many of its tasks run at once; None: any number."""
    starts_per_second: float | None = None
    key_running_max: int | None = None
    """The same for the tasks under each limit key."""
    key_starts_per_second: float | None = None
    archive: str = ""
    """Where `z4 archive` writes its finished tasks; empty when it does not."""
    archived_until: datetime | None = None
    """All that finished before is there; None: nothing yet."""

    def is_paused(self, at: datetime) -> bool:
        """Whether the pause, if any, lasts at ``at``."""
        return self.paused and (self.paused_until is None or at < self.paused_until)

    @classmethod
    def from_message(cls, message: pb.Namespace) -> Namespace:
        return cls(
            name=message.id,
            ack_deadline_seconds=message.ack_deadline_seconds,
            attempts_max=message.attempts_max,
            backoff_min_ms=message.backoff_min_ms,
            backoff_max_ms=message.backoff_max_ms,
            backoff_multiplier=message.backoff_multiplier,
            retention_seconds=message.retention_seconds,
            paused=message.paused,
            paused_until=_given(message, "paused_until"),
            created_at=instant_of(message.created_at),
            tasks=dict(sorted(message.tasks.items())),
            due_since=_given(message, "due_since"),
            archive=message.archive,
            archived_until=_given(message, "archived_until"),
            **{name: getattr(message, name) for name in LIMITS if message.HasField(name)},
        )


@dataclass(slots=True, frozen=True)
class Limit:
    """A limit key: what may run, and what runs and waits. None: without such a limit."""

    namespace: str
    limit_key: str
    running_max: int | None
    starts_per_second: float | None
    running: int
    waiting: int
    is_own: bool = False
    """It has limits of its own. Otherwise they are what the namespace says for each key."""
    group_tasks: int = 0
    """Unfinished tasks of a *group* of this name, which these limits do not hold."""

    @classmethod
    def from_message(cls, message: pb.Limit) -> Limit:
        return cls(
            message.namespace,
            message.limit_key,
            message.running_max if message.HasField("running_max") else None,
            message.starts_per_second if message.HasField("starts_per_second") else None,
            message.running,
            message.waiting,
            message.is_own,
            message.group_tasks,
        )


@dataclass(slots=True, frozen=True)
class ConnectedConsumer:
    """One that is connected to a namespace now."""

    name: str
    leases: int
    """Tasks that it holds."""
    credit: int
    """How many more it asked for."""
    draining: bool
    """It takes no more, and finishes what it holds."""

    @property
    def takes(self) -> bool:
        return self.credit > 0 and not self.draining


def instant_of(stamp: Timestamp) -> datetime:
    """To the microsecond."""
    return _EPOCH + timedelta(seconds=stamp.seconds, microseconds=stamp.nanos // 1000)


def lease_milliseconds(length: timedelta) -> int:
    """A lease's length, rounded up: 0 would stand for another one. :raises InvalidTask:"""
    return max(1, milliseconds(length, "lease", UINT32_MAX))


def milliseconds(length: timedelta, field_name: str, limit_ms: int = _MS_MAX) -> int:
    """Whole milliseconds, rounded up. :raises InvalidTask: naming the field, below 0 or above the limit."""
    given: object = length
    if not isinstance(given, timedelta):
        raise TypeError(f"{field_name}: must be a timedelta, is {type(length).__name__}")
    whole = -(-length // timedelta(milliseconds=1))
    if length < timedelta(0):
        raise InvalidTask(f"{field_name}: must not be negative, is {length.total_seconds():g} s")
    if whole > limit_ms:
        raise InvalidTask(f"{field_name}: must not exceed {timedelta(milliseconds=limit_ms)}, is {length}")
    return whole


def set_instant(stamp: Timestamp, at: datetime, field_name: str) -> None:
    """:raises ValueError: naming ``field_name``, for a time without zone. :raises TypeError:"""
    given: object = at
    if not isinstance(given, datetime):
        raise TypeError(f"{field_name}: must be a datetime, is {type(given).__name__}")
    if at.tzinfo is None:
        raise ValueError(f"{field_name} needs a time zone, for example datetime.now(UTC)")
    microseconds = (at - _EPOCH) // timedelta(microseconds=1)
    stamp.seconds, fraction = divmod(microseconds, 1_000_000)
    stamp.nanos = fraction * 1000


def _given(message: Message, field_name: str) -> datetime | None:
    return instant_of(getattr(message, field_name)) if message.HasField(field_name) else None


M = TypeVar("M", bound=Message)

_TYPES: Final[Mapping[int, type]] = {
    FieldDescriptor.TYPE_STRING: str,
    FieldDescriptor.TYPE_BYTES: bytes,
    FieldDescriptor.TYPE_BOOL: bool,
    FieldDescriptor.TYPE_UINT32: int,
    FieldDescriptor.TYPE_UINT64: int,
    FieldDescriptor.TYPE_INT32: int,
    FieldDescriptor.TYPE_INT64: int,
}
_ENCODED: Final[Mapping[int, tuple[int, int]]] = {
    FieldDescriptor.TYPE_UINT32: (0, (1 << 32) - 1),
    FieldDescriptor.TYPE_UINT64: (0, (1 << 64) - 1),
    FieldDescriptor.TYPE_INT32: (-(1 << 31), (1 << 31) - 1),
    FieldDescriptor.TYPE_INT64: (-(1 << 63), (1 << 63) - 1),
}
"""What a message can carry; the cluster, which takes less, is not asked about the rest."""


def message_of(kind: type[M], names: Mapping[str, str] | None = None, **fields: Any) -> M:
    """A message with these fields; None leaves one out. ``names``: what callers know fields by, if otherwise.

    :raises InvalidTask: :raises TypeError: naming the field that does not fit.
    """
    try:
        return kind(**fields)
    except (TypeError, ValueError, AttributeError):
        for name, value in fields.items():
            if value is not None:
                field = kind.DESCRIPTOR.fields_by_name[name]
                _check((names or {}).get(name, name), field, value)  # type: ignore[arg-type]  # one interface
        raise


def _check(name: str, field: FieldDescriptor, value: object) -> None:
    """Say what is wrong with one field's value, if anything is."""
    entry = field.message_type
    if entry is not None and entry.GetOptions().map_entry:
        if not isinstance(value, Mapping):
            raise TypeError(f"{name}: must be a mapping of str to str, is {type(value).__name__}")
        for text in (text for pair in value.items() for text in pair):
            if not isinstance(text, str):
                raise TypeError(f"{name}: must be a mapping of str to str, holds {text!r}")
            _check_text(name, text)
    elif isinstance(field.default_value, list):
        # The field is repeated. protobuf 5 lacks `is_repeated`, and protobuf 7 lacks `label`.
        wanted = _TYPES.get(field.type)
        if not isinstance(value, Sequence) or isinstance(value, str | bytes):
            raise TypeError(f"{name}: must be a sequence, is {type(value).__name__}")
        for one in value:
            if wanted is not None:
                _check_one(name, field.type, wanted, one)
    elif field.type in _TYPES:
        _check_one(name, field.type, _TYPES[field.type], value)
    elif not isinstance(value, float | int):
        raise TypeError(f"{name}: must be a number, is {type(value).__name__}")


def _check_one(name: str, kind: int, wanted: type, value: object) -> None:
    if not isinstance(value, wanted):
        raise TypeError(f"{name}: must be {wanted.__name__}, is {type(value).__name__}")
    if isinstance(value, str):
        _check_text(name, value)
    if kind in _ENCODED and isinstance(value, int):
        least, most = _ENCODED[kind]
        if value < least:
            raise InvalidTask(f"{name}: must {'be larger' if least else 'not be negative'}, is {value}")
        if value > most:
            raise InvalidTask(f"{name}: must be smaller, is {value}")


def _check_text(name: str, text: str) -> None:
    try:
        text.encode()
    except UnicodeEncodeError:
        raise InvalidTask(f"{name}: is not valid Unicode") from None
