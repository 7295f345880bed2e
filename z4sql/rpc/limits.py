"""Size limits for every string, bytes, list and map field of the API's requests.

`z4sql.rpc.messages.parse` enforces the table before a handler sees a request, whichever protocol carried it.
A field without an entry in `LIMITS` gets a default limit; see `get_limit`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any, Final, NamedTuple

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from raftcore.kv.shard import MAX_BATCH_BYTES, MAX_BATCH_SIZE, MAX_KEY_BYTES, MAX_VALUE_BYTES
from z4sql.delivery.consumer import MAX_NAMESPACES
from z4sql.proto.fields import (
    MAX_NAME_BYTES,
    MAX_PROGRESS_BYTES,
    MAX_RESULT_BYTES,
    MAX_TRACEBACK_BYTES,
    SCHEDULE_OPTIONS,
    TASK_OPTIONS,
    FieldType,
    TaskField,
)
from z4sql.rpc.errors import invalid
from z4sql.tasks.model import (
    MAX_METADATA_BYTES,
    MAX_METADATA_PAIRS,
    MAX_NAMESPACE_BYTES,
    MAX_PAYLOAD_BYTES,
    MAX_REQUEST_ID_BYTES,
)
from z4sql.tasks.record import MAX_LAST_ERROR_BYTES, MAX_LEASE_OWNER_BYTES
from z4sql.tasks.schedules import MAX_CRON_LENGTH

MAX_BATCH_TASKS: Final = 1_000
"""Maximum number of tasks in one `CreateTasksRequest`.

A batch becomes a single log command, which every peer applies without interruption.
"""
MAX_BATCH_METADATA_BYTES: Final = 4 << 20
"""Maximum combined size of the metadata of all tasks in one `CreateTasksRequest`, in bytes."""
MAX_SETTLEMENTS: Final = 10_000
"""Maximum combined number of acks, nacks and lease extensions in one message."""


class Limit(NamedTuple):
    """The largest value that a request field accepts."""

    max_bytes: int = 0
    """Maximum size in bytes.

    For a list, the limit applies to each element. For a map, it applies to all keys and values together.
    """
    max_items: int = 0
    """Maximum number of elements in a list or map."""
    per_item: bool = False
    """True if the RPC handler enforces this limit instead of `check_limits`.

    The handler can then reject a single item without failing the rest of its batch.
    """


_NAMESPACE: Final = Limit(MAX_NAMESPACE_BYTES)
_NAMESPACES: Final = Limit(MAX_NAMESPACE_BYTES, MAX_NAMESPACES)
_REQUEST_ID: Final = Limit(MAX_REQUEST_ID_BYTES)
_NAME: Final = Limit(MAX_NAME_BYTES)
_TOKEN: Final = Limit(64)
"""The limit for short identifiers: task IDs, etags, session IDs, dates and keywords."""
_TASK: Final = {"task_id": _TOKEN, "unique_key": _NAME}
_STATES: Final = Limit(64, 64)
_ADDRESS: Final = Limit(1_024)
_TEXT: Final = Limit(4_096)
_DEFAULT_MAX_ITEMS: Final = 64
_METADATA: Final = Limit(MAX_METADATA_BYTES, MAX_METADATA_PAIRS)
_PAYLOAD: Final = Limit(MAX_PAYLOAD_BYTES)
_CONSUMER: Final = Limit(MAX_LEASE_OWNER_BYTES)
_LEASE_TOKENS: Final = Limit(max_items=50_000)
_SETTLEMENTS: Final = dict.fromkeys(("acks", "nacks", "extensions"), Limit(max_items=MAX_SETTLEMENTS))
_KEY: Final = Limit(MAX_KEY_BYTES)
_VALUE: Final = Limit(MAX_VALUE_BYTES)
_KEY_WRITE: Final = {"request_id": _TOKEN, "shard": _NAME}


def _limit_options(options: Iterable[TaskField]) -> dict[str, Limit]:
    return {row.name: Limit(row.limit) for row in options if row.type is not FieldType.INTEGER}


def _per_item(**limits: Limit) -> dict[str, Limit]:
    return {name: limit._replace(per_item=True) for name, limit in limits.items()}


LIMITS: Final[Mapping[str, Mapping[str, Limit]]] = {
    # Cluster administration
    "CheckHealthRequest": {"request_id": _REQUEST_ID},
    "GetClusterInfoRequest": {"request_id": _REQUEST_ID},
    "AddClusterMemberRequest": {"member_address": _ADDRESS, "member_id": _NAME},
    "RemoveClusterMemberRequest": {"member_id": _NAME},
    "MoveLeaderRequest": {"member_id": _NAME},
    "DrainMemberRequest": {"member_id": _NAME},
    "CreateShardRequest": {"name": _NAME, "spread": _NAME, "tags": Limit(MAX_NAME_BYTES, 64)},
    "DeleteShardRequest": {"name": _NAME},
    "PlaceReplicaRequest": {"shard": _NAME, "member_id": _NAME},
    "ShardRequest": {"shard": _NAME, "data": Limit(MAX_BATCH_BYTES)},
    "SetFaultsRequest": {"member_id": _NAME, "other_id": _NAME},
    "MemberAddresses": {
        "member_id": _NAME,
        "peer_address": _ADDRESS,
        "service_address": _ADDRESS,
        "sql_address": _ADDRESS,
        "metrics_address": _ADDRESS,
        "version": _NAME,
    },
    "MemberReport": {
        "member_id": _NAME,
        "faults": Limit(1_024, 1_000),
        "state": _TOKEN,
    },
    "GetRowsRequest": {"table": _TOKEN, "namespace": _NAMESPACE},
    # Namespaces
    "GetNamespaceRequest": {"request_id": _REQUEST_ID, "namespace": _NAMESPACE},
    "UpdateNamespaceRequest": {
        "request_id": _REQUEST_ID,
        "namespace": _NAMESPACE,
        "rate_limit_text": _TOKEN,
        "rate_limit_per_key_text": _TOKEN,
    },
    "ListNamespacesRequest": {"page_token": _NAMESPACE},
    "DeleteNamespaceRequest": {"namespace": _NAMESPACE},
    "SetLimitRequest": {"namespace": _NAMESPACE, "limit_key": _NAME, "rate_limit_text": _TOKEN},
    "ListLimitsRequest": {"namespace": _NAMESPACE, "limit_key": _NAME, "page_token": _NAME},
    "SetQuotaRequest": {"namespace": _NAMESPACE},
    "ListQuotasRequest": {"namespace": _NAMESPACE, "page_token": _NAMESPACE},
    # Tasks
    "CreateTaskRequest": _per_item(
        request_id=_REQUEST_ID,
        namespace=_NAMESPACE,
        metadata=_METADATA,
        payload=_PAYLOAD,
        on_existing=_NAME,
        **_limit_options(TASK_OPTIONS),
    ),
    "CreateTasksRequest": {**_per_item(request_id=_REQUEST_ID), "tasks": Limit(max_items=MAX_BATCH_TASKS)},
    "GetTaskRequest": {"request_id": _REQUEST_ID, "namespace": _NAMESPACE, **_TASK},
    "WaitTaskRequest": {"namespace": _NAMESPACE, **_TASK},
    "ListTasksRequest": {"namespace": _NAMESPACE, "states": _STATES, "page_token": _TOKEN},
    "ChangeTaskRequest": {
        "request_id": _REQUEST_ID,
        "namespace": _NAMESPACE,
        **_TASK,
        "etag": _TOKEN,
    },
    "TaskUpdate": {"payload": _PAYLOAD},
    "TaskMetadata": {"pairs": _METADATA},
    "ChangeTasksRequest": {
        "namespace": _NAMESPACE,
        "states": _STATES,
        "change": _TOKEN,
        "page_token": _TOKEN,
        "task_ids": Limit(64, 10_000),
    },
    # Delivery
    "ConsumeRequest": {**_SETTLEMENTS, "started_tokens": _LEASE_TOKENS},
    "ConsumeStart": {
        "namespaces": _NAMESPACES,
        "consumer": _CONSUMER,
        "session": _TOKEN,
        "held": _LEASE_TOKENS,
        "process_id": _TOKEN,
    },
    "LeaseRequest": {
        "namespaces": _NAMESPACES,
        "consumer": _CONSUMER,
        "session": _TOKEN,
        "held": _LEASE_TOKENS,
        "process_id": _TOKEN,
        "acks": _SETTLEMENTS["acks"],
        "nacks": _SETTLEMENTS["nacks"],
    },
    "SettleRequest": {"namespaces": _NAMESPACES, **_SETTLEMENTS},
    "Ack": _per_item(result=Limit(MAX_RESULT_BYTES)),
    "Extension": _per_item(progress=Limit(MAX_PROGRESS_BYTES)),
    # A longer error is truncated: rejecting it would lose the nack.
    "Nack": _per_item(error=Limit(MAX_LAST_ERROR_BYTES), traceback=Limit(MAX_TRACEBACK_BYTES)),
    # The original Go API
    "StreamTasksRequest": {"request_id": _REQUEST_ID, "namespace": _NAMESPACE},
    "AckReference": {"namespace": _NAMESPACE, "task_id": _TOKEN},
    "PushTaskRequest": {
        "request_id": _REQUEST_ID,
        "queue": _NAMESPACE,
        "metadata": _METADATA,
        "payload": _PAYLOAD,
    },
    "TaskReference": {"queue": _NAMESPACE, "task_id": _TOKEN},
    "TaskLookup": {"request_id": _REQUEST_ID},
    "TaskDeletion": {"request_id": _REQUEST_ID},
    # Schedules
    "Schedule": {
        "namespace": _NAMESPACE,
        "name": _NAME,
        "cron": Limit(MAX_CRON_LENGTH),
        "time_zone": _TOKEN,
        "first_day": _TOKEN,
        "last_day": _TOKEN,
        "overlap": _TOKEN,
        "catch_up": _TOKEN,
        "metadata": _METADATA,
        "payload": _PAYLOAD,
        **_limit_options(SCHEDULE_OPTIONS),
    },
    "ScheduleOutcome": {"kind": _TOKEN, "task_id": _TOKEN, "task_state": _TOKEN},
    "GetScheduleRequest": {"namespace": _NAMESPACE, "name": _NAME},
    "ListSchedulesRequest": {"namespace": _NAMESPACE, "page_token": _TEXT},
    "ChangeScheduleRequest": {"request_id": _REQUEST_ID, "namespace": _NAMESPACE, "name": _NAME},
    # Archives
    "GetArchiveRequest": {"namespace": _NAMESPACE},
    "Archive": {
        "namespace": _NAMESPACE,
        "location": _TEXT,
        "after": _TOKEN,
        "file": _TEXT,
        "cluster_id": _NAME,
    },
    "ReadFinishedRequest": {"namespace": _NAMESPACE, "after": _TOKEN},
    # Keys
    "GetKeyRequest": {"key": _KEY, "shard": _NAME},
    "ListKeysRequest": {"prefix": _KEY, "after": _KEY, "shard": _NAME},
    "SetKeyRequest": {**_KEY_WRITE, "key": _KEY, "value": _VALUE, "lease": _KEY, "expected_value": _VALUE},
    "DeleteKeyRequest": {**_KEY_WRITE, "key": _KEY, "expected_value": _VALUE},
    "WriteKeysRequest": {
        **_KEY_WRITE,
        "operations": Limit(max_items=MAX_BATCH_SIZE),
        "conditions": Limit(max_items=MAX_BATCH_SIZE),
    },
    "KeySet": {"key": _KEY, "value": _VALUE, "lease": _KEY},
    "KeyDelete": {"key": _KEY},
    "KeyCondition": {"key": _KEY, "expected_value": _VALUE},
    "KeepLeaseRequest": {"name": _KEY, "shard": _NAME},
    "EndLeaseRequest": {**_KEY_WRITE, "name": _KEY},
    "WatchKeysRequest": {"prefix": _KEY, "shard": _NAME},
}
"""The size limit of each request field, keyed by message name and then by field name."""

_WRAPPERS: Final = frozenset({"schedule", "archive", "update", "pairs", "set", "delete"})
"""Names of wrapper fields that are omitted from field paths in error messages.

For example, an error names ``cron`` instead of ``schedule.cron``, as the RPC handlers do.
"""


class _Check(NamedTuple):
    """The size limit to enforce on one field of a request.

    If the field holds a message, `nested` contains the checks for the fields of that message.
    """

    name: str
    field: FieldDescriptor
    limit: Limit
    nested: tuple[_Check, ...]


def check_limits(request: Message) -> None:
    """Enforce the size limits in `LIMITS` on a request and its nested messages.

    Limits that are marked `Limit.per_item` are skipped, because the RPC handler enforces them.

    Args:
        request: A decoded request.

    Raises:
        CallError: INVALID_ARGUMENT if a field exceeds its limit. The error names the field and never quotes
            the value.
    """
    if checks := _compile_checks(request.DESCRIPTOR):
        _run_checks(request, checks, "")


def get_limit(field: FieldDescriptor) -> Limit:
    """Return the entry of `LIMITS` for a field, or else the default limit for its type.

    The limit is empty for a field of fixed size, and for a message that is not part of the API.
    """
    kind = field.containing_type
    if kind is None or not kind.full_name.startswith("z4.") or kind.GetOptions().map_entry:
        return Limit()
    is_map = field.message_type is not None and field.message_type.GetOptions().map_entry
    has_size = is_map or field.type in (field.TYPE_STRING, field.TYPE_BYTES)
    default = Limit(_TEXT.max_bytes if has_size else 0, _DEFAULT_MAX_ITEMS if field.is_repeated else 0)
    return LIMITS.get(kind.name, {}).get(field.name, default)


@cache
def _compile_checks(kind: Descriptor) -> tuple[_Check, ...]:
    """Return the size checks for the fields of message type `kind`, omitting fields that need none."""
    checks = []
    for field in kind.fields:
        limit = get_limit(field)
        nested = () if field.message_type is None else _compile_checks(field.message_type)
        if nested or (any(limit) and not limit.per_item):
            checks.append(_Check(field.name, field, limit, nested))
    return tuple(checks)


def _run_checks(message: Message, checks: tuple[_Check, ...], path: str) -> None:
    for name, field, limit, nested in checks:
        if field.is_repeated:
            if values := getattr(message, name):
                _check_collection(values, limit, nested, _join(path, name))
        elif nested:
            if message.HasField(name):
                _run_checks(getattr(message, name), nested, _join(path, name))
        elif (size := _count_bytes(getattr(message, name))) > limit.max_bytes:
            raise invalid(_join(path, name), f"has {size} bytes; the limit is {limit.max_bytes}")


def _check_collection(values: Any, limit: Limit, nested: tuple[_Check, ...], path: str) -> None:
    """Enforce size limits on a list or map field.

    The number of elements is checked first, so that an oversized collection is rejected without iterating
    over it.
    """
    if len(values) > limit.max_items:
        raise invalid(path, f"has {len(values)} items; the limit is {limit.max_items}")
    if nested:
        for position, value in enumerate(values):
            _run_checks(value, nested, f"{path}[{position}]")
    elif isinstance(values, Mapping):
        size = sum([_count_bytes(key) + _count_bytes(values[key]) for key in values])
        if size > limit.max_bytes:
            raise invalid(path, f"has {size} bytes; the limit is {limit.max_bytes}")
    elif limit.max_bytes and (size := max(map(_count_bytes, values))) > limit.max_bytes:
        raise invalid(path, f"has an item of {size} bytes; the limit is {limit.max_bytes}")


def _count_bytes(value: str | bytes) -> int:
    return len(value if isinstance(value, bytes) or value.isascii() else value.encode())


def _join(path: str, name: str) -> str:
    if name in _WRAPPERS:
        return path
    return f"{path}.{name}" if path else name
