"""Tasks and namespaces as the API reports them, and their conversion from protobuf messages.

`z4sql.client` exports these classes, and the server uses them for explanations. All times are timezone-aware
and in UTC. This module is also part of the ``z4sql-client`` distribution.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import compress
from operator import attrgetter
from typing import Any, Final, cast

from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import SETTINGS, TASK_FIELDS, FieldType, TaskState

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_FIELD_NAMES: Final = tuple(
    row.name for row in TASK_FIELDS if row.type not in (FieldType.BATCH_RESULT, FieldType.LIST)
)
DURATION_FIELDS: Final = tuple(row for row in TASK_FIELDS if row.unit)
_read_fields: Final = attrgetter(*_FIELD_NAMES)
NOT_STORED_KEY: Final = "z4_not_stored"
"""The only member of a result that could not be stored. Its value is the reason."""
_NOT_STORED_PREFIX: Final = f'{{"{NOT_STORED_KEY}":'.encode()
MAX_REASON_CHARACTERS: Final = 2_000


@dataclass(slots=True, frozen=True)
class TaskEvent:
    """An entry in the history of a task.

    Attributes:
        kind: What happened, such as ``created``, ``leased``, ``acked`` or ``nacked``.
        at: The time of the event.
        attempt: The number of the attempt to which the event belongs.
        detail: The lease owner, the error text or a description of the change, depending on `kind`.
        user: The authenticated user that requested a change, or an empty string.
        reason: The start of the reason that the user gave with `change_reason`, or an empty string.
        cause: The kind of the event's error or reason, such as ``timed_out``, ``incompatible`` or
            ``automatic``, or an empty string if none was recorded. Use it instead of matching a text.
    """

    kind: str
    at: datetime
    attempt: int
    detail: str
    user: str = ""
    reason: str = ""
    cause: str = ""


@dataclass(slots=True, frozen=True)
class Failure:
    """The failed attempts of one task that have the same cause.

    Attributes:
        fingerprint: 16 hexadecimal digits that identify the cause, also across tasks.
        error_type: The name of the exception's class, ``Timeout``, ``WorkerLost`` or an empty string.
        error: The error of the first of these attempts.
        traceback: The end of the traceback of the first attempt, or an empty string.
        log: The end of the handler's log in the first attempt, or an empty string.
        worker: The name of the worker that ran the first attempt.
        last_worker: The name of the worker that ran the most recent attempt.
        occurrences: The number of these attempts.
        first_attempt: The number of the first attempt. A redrive restarts the numbering.
        first_at: The time at which the first attempt failed.
        last_at: The time at which the most recent attempt failed.
    """

    fingerprint: str
    error_type: str
    error: str
    traceback: str
    log: str
    worker: str
    last_worker: str
    occurrences: int
    first_attempt: int
    first_at: datetime
    last_at: datetime

    @classmethod
    def _from_message(cls, message: pb.Failure) -> Failure:
        """Convert a protobuf message."""
        values = {field.name: getattr(message, field.name) for field in message.DESCRIPTOR.fields}
        for name in ("first_at", "last_at"):
            values[name] = to_datetime(values[name])
        return cls(**values)


@dataclass(slots=True, frozen=True)
class Step:
    """A finished step of a task, or a sleep that has started. See `Attempt.step`.

    Attributes:
        name: The name of the step.
        value: The step's return value as JSON or in encrypted form. It is empty for None and for a sleep.
        attempt: The number of the attempt that stored the step.
        finished_at: The time at which the step finished, or at which the sleep started.
        wake_at: The planned end of a sleep, or None for other steps.
    """

    name: str
    value: str
    attempt: int
    finished_at: datetime
    wake_at: datetime | None = None

    @classmethod
    def _from_message(cls, message: pb.Step) -> Step:
        """Convert a protobuf message."""
        wake_at = to_datetime(message.wake_at) if message.HasField("wake_at") else None
        return cls(message.name, message.value, message.attempt, to_datetime(message.finished_at), wake_at)


@dataclass(slots=True, frozen=True)
class BatchResult:
    """The number of members of a batch in each final state, as reported to a callback.

    Attributes:
        done: The members that succeeded.
        dead: The members that failed permanently.
        canceled: The members that were canceled, or deleted before they finished.
        expired: The members that expired.
    """

    done: int
    dead: int
    canceled: int
    expired: int

    @classmethod
    def _from_message(cls, message: pb.BatchResult) -> BatchResult:
        """Convert a protobuf message."""
        return cls(message.done, message.dead, message.canceled, message.expired)


@dataclass(frozen=True)
class Task:
    """A task as it is stored in the cluster.

    Attributes:
        id: The ID that the cluster assigned.
        namespace: The namespace of the task.
        deliver_at: The due time.
        created_at: The creation time.
        metadata: The string key-value pairs that are stored with the task.
        payload: The content of the task.
        state: ``scheduled``, ``leased``, ``done``, ``dead``, ``canceled`` or ``expired``.
        attempts: The number of delivery attempts so far.
        last_error: The error of the last failed attempt, or an empty string.
        traceback: The end of the traceback that belongs to `last_error`, or an empty string.
        last_attempt_at: The start of the most recent attempt, or None if there was none.
        next_attempt_at: The time of the next attempt, or None if none is scheduled.
        lease_owner: The name of the consumer that leased the task.
        lease_until: The time at which the current lease expires, or None.
        finished_at: The time at which the task reached a final state, or None if it is unfinished.
        expire_at: The time at which the task expires if it is still waiting, or None for never.
        etag: A value that changes with every change of the task. Pass it to make a change conditional.
        request_id: The idempotency key with which the task was created.
        events: The most recent events, oldest first. It is empty in deliveries.
        priority: From 0 to 9. Due tasks with a higher priority are delivered first.
        group: The group of the task, or an empty string. See `NewTask`.
        limit_key: The limit key of the task, or an empty string. See `NewTask`.
        unique_key: The unique key of the task, or an empty string. See `NewTask`.
        result: The result that the worker stored when it acknowledged the task.
        progress: The progress that a worker reported most recently, in this attempt or an earlier one.
        blocked_by: A description of what blocks a due task from starting. Only `AsyncClient.get` sets it.
        batch: The batch that the task is a member of, or an empty string.
        after_batch: The batch that the task is a callback of, or an empty string.
        batch_result: How the members of `after_batch` ended, or None until the batch releases the callback.
        scope: The pattern of the namespaces that share the task's group and batches, or an empty string.
        error_fingerprint: The fingerprint of the most recent failure. It is empty in deliveries.
        failures: The first failure and the two most recent other ones, in the order of their first
            occurrence. It is empty in deliveries, and in lists without payloads.
        last_step: The name of the step that was stored most recently, or an empty string.
        steps: The stored steps, oldest first. It is empty in lists without payloads.
        schedule: The schedule that created the task. This field and the following ones are empty if they are
            unknown, and in deliveries.
        created_by: The authenticated user that created the task.
        producer_host: The host that the task's producer reported, or else its IP address.
        producer_process: The program and the process ID of that client, such as ``import.py[4711]``, or
            else its user agent.
        producer_release: The application release of that client.
        worker_name: The name of the worker of the most recent attempt.
        worker_release: The application release of that worker.
        error_kind: The kind of `last_error`, such as ``failed``, ``timed_out`` or ``worker_lost``, or an
            empty string if none was recorded.
        blocker_kind: The kind of `blocked_by`: ``batch``, ``group``, ``limit_key`` or ``namespace``.
        after_batch_size: The number of members of `after_batch`, including finished and deleted ones. It is 0
            once the batch has released the callback.
    """

    id: str
    namespace: str
    deliver_at: datetime
    created_at: datetime
    metadata: dict[str, str]
    payload: bytes
    state: TaskState
    attempts: int
    last_error: str
    last_attempt_at: datetime | None = None
    next_attempt_at: datetime | None = None
    lease_owner: str = ""
    lease_until: datetime | None = None
    finished_at: datetime | None = None
    expire_at: datetime | None = None
    etag: str = ""
    request_id: str = ""
    events: tuple[TaskEvent, ...] = ()
    priority: int = 0
    group: str = ""
    limit_key: str = ""
    unique_key: str = ""
    result: bytes = b""
    blocked_by: str = ""
    progress: str = ""
    batch: str = ""
    after_batch: str = ""
    batch_result: BatchResult | None = None
    traceback: str = ""
    scope: str = ""
    error_fingerprint: str = ""
    failures: tuple[Failure, ...] = ()
    last_step: str = ""
    steps: tuple[Step, ...] = ()
    schedule: str = ""
    created_by: str = ""
    producer_host: str = ""
    producer_process: str = ""
    producer_release: str = ""
    worker_name: str = ""
    worker_release: str = ""
    error_kind: str = ""
    blocker_kind: str = ""
    after_batch_size: int = 0

    @property
    def is_redacted(self) -> bool:
        """True if the server omitted the stored fields because the caller lacks the ``read`` role."""
        return self.created_at.timestamp() == 0

    @classmethod
    def _from_message(cls, message: pb.Task) -> Task:
        """Convert a protobuf message."""
        # Copy the optional fields that are not empty.
        optional = {}
        for name in compress(_FIELD_NAMES, _read_fields(message)):
            optional[name] = getattr(message, name)
        for row in DURATION_FIELDS:
            if row.name in optional:
                optional[row.attribute] = row.to_attribute(optional.pop(row.name))

        # Each list is read only if the field that summarizes it is set.
        if "error_fingerprint" in optional:
            optional["failures"] = tuple(map(Failure._from_message, message.failures))
        if "last_step" in optional:
            optional["steps"] = tuple(map(Step._from_message, message.steps))
        if message.HasField("batch_result"):
            optional["batch_result"] = BatchResult._from_message(message.batch_result)
        elif "after_batch" in optional:
            optional["after_batch_size"] = message.after_batch_size

        # The constructor of a frozen class makes a call for each field. Here, an omitted field falls back to
        # its default, which is a class attribute.
        task = object.__new__(cls)
        metadata = message.metadata
        vars(task).update(
            id=message.id,
            namespace=message.namespace,
            deliver_at=to_datetime(message.deliver_at),
            created_at=to_datetime(message.created_at),
            metadata={name: metadata[name] for name in metadata},
            payload=message.payload,
            state=cast("TaskState", message.state),
            attempts=message.attempts,
            last_error=message.last_error,
            last_attempt_at=_get_optional_time(message, "last_retry"),
            next_attempt_at=_get_optional_time(message, "next_attempt_at"),
            lease_owner=message.lease_owner,
            lease_until=_get_optional_time(message, "lease_until"),
            finished_at=_get_optional_time(message, "finished_at"),
            expire_at=_get_optional_time(message, "expire_at"),
            etag=message.etag,
            request_id=message.request_id,
            events=tuple(
                TaskEvent(
                    event.kind,
                    to_datetime(event.at),
                    event.attempt,
                    event.detail,
                    event.user,
                    event.reason,
                    event.cause,
                )
                for event in message.events[:]
            ),
            blocked_by=message.blocked_by,
            blocker_kind=message.blocker_kind,
            **optional,
        )
        return task


@dataclass(slots=True, frozen=True)
class Namespace:
    """The settings and task counts of a namespace.

    Attributes:
        name: The name of the namespace.
        ack_deadline: The lease duration for consumers that do not request one.
        max_attempts: The number of attempts after which a failing task is dead.
        min_backoff: The delay before the first retry.
        max_backoff: The maximum delay before a retry.
        backoff_multiplier: The factor by which the delay grows with each attempt.
        retention: How long finished tasks are retained, unless they are dead.
        paused: Whether delivery was paused. Use `is_paused` to take `paused_until` into account.
        paused_until: The end of the pause, or None if it lasts until the namespace is resumed.
        created_at: The creation time.
        tasks: The number of stored tasks, by state.
        due_since: The time since which the longest-waiting task has been due, or None if no task is due.
        max_concurrency: The maximum number of tasks that run concurrently, or None for no limit.
        rate_limit: The maximum rate at which tasks start, or None for no limit.
        max_concurrency_per_key: The default concurrency limit of each limit key, or None for no limit.
        rate_limit_per_key: The default rate limit of each limit key, or None for no limit.
        attempt_timeout: The time after which an attempt fails, or None if there is no timeout.
        max_snoozes: How often a task may be snoozed or released before that counts as a failed attempt.
        on_dead: Whether each task that becomes dead creates a task in the namespace ``NAME.on_dead``.
        archive: The location to which ``z4 archive`` writes finished tasks, or an empty string.
        archived_until: All tasks that finished before this time are archived. It is None if none are yet.
        dead_retention: How long dead tasks are retained.
        due_tasks: The number of scheduled tasks whose time has come. Only `get` and `list` report it.
        burst: The number of tasks that `rate_limit` lets start together, or None for one.
        burst_per_key: The default burst size of each limit key, or None for one.
    """

    name: str
    ack_deadline: timedelta
    max_attempts: int
    min_backoff: timedelta
    max_backoff: timedelta
    backoff_multiplier: float
    retention: timedelta
    paused: bool
    paused_until: datetime | None
    created_at: datetime
    tasks: Mapping[str, int] = field(default_factory=dict)
    due_since: datetime | None = None
    max_concurrency: int | None = None
    rate_limit: float | None = None
    max_concurrency_per_key: int | None = None
    rate_limit_per_key: float | None = None
    archive: str = ""
    archived_until: datetime | None = None
    dead_retention: timedelta = timedelta(days=14)
    due_tasks: int = 0
    burst: int | None = None
    burst_per_key: int | None = None
    attempt_timeout: timedelta | None = None
    max_snoozes: int = 0
    on_dead: bool = False

    def is_paused(self, at: datetime) -> bool:
        """Return True if delivery is paused at the timezone-aware time `at`."""
        return self.paused and (self.paused_until is None or at < self.paused_until)

    @classmethod
    def _from_message(cls, message: pb.Namespace) -> Namespace:
        """Convert a protobuf message."""
        settings: dict[str, Any] = {}
        for row in SETTINGS:
            value = getattr(message, row.name)
            is_set = message.HasField(row.name) if row.is_limit else value != row.unset
            settings[row.attribute] = row.to_attribute(value) if is_set else None

        return cls(
            name=message.id,
            paused=message.paused,
            paused_until=_get_optional_time(message, "paused_until"),
            created_at=to_datetime(message.created_at),
            tasks=dict(sorted(message.tasks.items())),
            due_since=_get_optional_time(message, "due_since"),
            due_tasks=message.due_tasks,
            archive=message.archive,
            archived_until=_get_optional_time(message, "archived_until"),
            **settings,
        )


@dataclass(slots=True, frozen=True)
class ConnectedConsumer:
    """A consumer that is currently connected to a namespace.

    Attributes:
        name: The name of the consumer, which is recorded as the owner of its leases.
        leases: The number of tasks that it holds.
        credit: The number of additional tasks that it has requested.
        draining: True if it accepts no new tasks and is finishing those that it holds.
    """

    name: str
    leases: int
    credit: int
    draining: bool

    @property
    def is_accepting(self) -> bool:
        """True if the consumer can accept another task."""
        return self.credit > 0 and not self.draining


def to_datetime(timestamp: Timestamp) -> datetime:
    """Convert a protobuf timestamp to a UTC datetime, truncated to microseconds."""
    return EPOCH + timedelta(0, timestamp.seconds, timestamp.nanos // 1000)


def _get_optional_time(message: Message, field_name: str) -> datetime | None:
    return to_datetime(getattr(message, field_name)) if message.HasField(field_name) else None


def read_unstored_reason(result: bytes) -> str | None:
    """Return the reason why a task's `result` was not stored, or None if it is an ordinary result."""
    with suppress(ValueError, RecursionError):
        if result.startswith(_NOT_STORED_PREFIX):
            members = json.loads(result)
            if len(members) == 1:
                return str(members[NOT_STORED_KEY])[:MAX_REASON_CHARACTERS]
    return None
