"""The Python client and worker for z4.

`AsyncClient` and its blocking counterpart `Client` create, read and change tasks. `AsyncConsumer` receives
due tasks as `AsyncDelivery` objects, and `Worker` runs handler functions on top of it. Errors that the
cluster reports derive from `Z4Error`. Internally, every call goes through a `connection.ClusterConnection`,
which finds the leader and retries. Names are imported on first use, so a program that only makes unary calls
with `Client` loads neither gRPC nor the worker.

This package is also distributed without the server, as ``z4sql-client``. It may therefore import only
`z4sql.model`, `z4sql.patterns`, `z4sql.proto`, `z4sql.sizes`, `z4sql.times`, `z4sql.urls`,
`z4sql.user_files`, `z4sql.versions`, grpcio, protobuf, pydantic for typed values and, if it is installed,
OpenTelemetry.

Importing this package sets ``GRPC_ENABLE_FORK_SUPPORT=0`` in the environment unless the variable is set.
"""

import os
from importlib import import_module
from typing import TYPE_CHECKING

# gRPC reads this variable when it is imported. Its fork handlers start threads in the child process, which
# can abort it, so the clients use HTTP there instead (see `z4sql.client.runtime.forks`).
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

if TYPE_CHECKING:
    from z4sql.client.access import Tls, TokenFile, change_reason
    from z4sql.client.async_client import AsyncClient
    from z4sql.client.client import Client
    from z4sql.client.cluster_info import ClusterInfo, Member, Shard
    from z4sql.client.consumer.blocking import Consumer, Delivery
    from z4sql.client.consumer.consumer import AsyncConsumer
    from z4sql.client.consumer.leases import AsyncDelivery
    from z4sql.client.consumer.outbox import Outcome
    from z4sql.client.errors import (
        AccessDenied,
        Closed,
        ClusterMismatch,
        Conflict,
        Dead,
        InvalidArgument,
        NotFound,
        OutcomeUnknown,
        Overloaded,
        PartialFailure,
        PreconditionFailed,
        QuotaExceeded,
        Retry,
        Snooze,
        TaskFailed,
        Unavailable,
        UniqueKeyHeld,
        UnknownToken,
        WaitTimeout,
        Z4Error,
    )
    from z4sql.client.model import KeyChange, Limit, NewTask
    from z4sql.client.resources.keys import Key, KeyLease, Mirror
    from z4sql.client.resources.quotas import Quota
    from z4sql.client.resources.schedules import Schedule, ScheduleOutcome
    from z4sql.client.runtime.origins import without_origin
    from z4sql.client.workers.attempts import Attempt, current_attempt
    from z4sql.client.workers.tracing import current_traceparent
    from z4sql.client.workers.worker import Worker
    from z4sql.model import BatchResult, ConnectedConsumer, Failure, Namespace, Step, Task, TaskEvent
    from z4sql.proto.fields import BulkChange, CatchUp, OnExisting, Overlap, TaskState

__all__ = [
    "AccessDenied",
    "AsyncClient",
    "AsyncConsumer",
    "AsyncDelivery",
    "Attempt",
    "BatchResult",
    "BulkChange",
    "CatchUp",
    "Client",
    "Closed",
    "ClusterInfo",
    "ClusterMismatch",
    "Conflict",
    "ConnectedConsumer",
    "Consumer",
    "Dead",
    "Delivery",
    "Failure",
    "InvalidArgument",
    "Key",
    "KeyChange",
    "KeyLease",
    "Limit",
    "Member",
    "Mirror",
    "Namespace",
    "NewTask",
    "NotFound",
    "OnExisting",
    "Outcome",
    "OutcomeUnknown",
    "Overlap",
    "Overloaded",
    "PartialFailure",
    "PreconditionFailed",
    "Quota",
    "QuotaExceeded",
    "Retry",
    "Schedule",
    "ScheduleOutcome",
    "Shard",
    "Snooze",
    "Step",
    "Task",
    "TaskEvent",
    "TaskFailed",
    "TaskState",
    "Tls",
    "TokenFile",
    "Unavailable",
    "UniqueKeyHeld",
    "UnknownToken",
    "WaitTimeout",
    "Worker",
    "Z4Error",
    "change_reason",
    "current_attempt",
    "current_traceparent",
    "without_origin",
]

_MODULES = (
    *("errors", "access", "model", "cluster_info", "runtime.origins"),
    *("resources.keys", "resources.quotas", "resources.schedules"),
    *("async_client", "client"),
    *(
        "consumer.blocking",
        "consumer.consumer",
        "consumer.leases",
        "consumer.outbox",
        "workers.attempts",
        "workers.tracing",
        "workers.worker",
    ),
)
"""The modules that provide the public names. The slow ones come last, so that they load only if needed."""

if not TYPE_CHECKING:  # Type checkers must still report unknown names.

    def __getattr__(name: str) -> object:
        if name in __all__:
            for module_name in _MODULES:
                module = import_module(f"{__name__}.{module_name}")
                value = getattr(module, name, None)
                if value is not None:
                    globals()[name] = value  # The next access then finds it without this function.
                    return value

        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
