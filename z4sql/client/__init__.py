"""The Python client and worker for z4.

`AsyncClient` and its blocking counterpart `Client` create, read and change tasks. `Consumer` receives due
tasks as `Delivery` objects, and `Worker` runs handler functions on top of it. Errors that the cluster reports
derive from `Z4Error`. Internally, every call goes through `connection.ClusterConnection` (gRPC) or
`http_connection.HttpConnection`, which find the leader and retry.

This package is also distributed without the server, as ``z4sql-client``. It may therefore import only
`z4sql.proto`, `z4sql.urls`, grpcio, protobuf and, if it is installed, OpenTelemetry.

Importing this package sets ``GRPC_ENABLE_FORK_SUPPORT=0`` in the environment unless the variable is set.
"""

import os

# gRPC reads this variable when it is imported. Its fork handlers start threads in the child process, which
# can abort it, so the clients use HTTP there instead (see `z4sql.client.forks`).
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

from z4sql.client.async_client import AsyncClient
from z4sql.client.client import BlockingConsumer, BlockingDelivery, Client
from z4sql.client.connection import Tls, TokenFile
from z4sql.client.consumer.consumer import Consumer
from z4sql.client.consumer.leases import Delivery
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
from z4sql.client.keys import Key, KeyChange, KeyLease, Mirror
from z4sql.client.model import BatchResult, ConnectedConsumer, Limit, Namespace, NewTask, Task, TaskEvent
from z4sql.client.quotas import Quota
from z4sql.client.schedules import Schedule, ScheduleOutcome
from z4sql.client.tracing import current_traceparent
from z4sql.client.workers.attempts import Attempt, current_attempt, is_lease_lost
from z4sql.client.workers.worker import Worker

__all__ = [
    "AccessDenied",
    "AsyncClient",
    "Attempt",
    "BatchResult",
    "BlockingConsumer",
    "BlockingDelivery",
    "Client",
    "Closed",
    "ClusterMismatch",
    "Conflict",
    "ConnectedConsumer",
    "Consumer",
    "Dead",
    "Delivery",
    "InvalidArgument",
    "Key",
    "KeyChange",
    "KeyLease",
    "Limit",
    "Mirror",
    "Namespace",
    "NewTask",
    "NotFound",
    "Outcome",
    "OutcomeUnknown",
    "Overloaded",
    "PreconditionFailed",
    "Quota",
    "QuotaExceeded",
    "Retry",
    "Schedule",
    "ScheduleOutcome",
    "Snooze",
    "Task",
    "TaskEvent",
    "TaskFailed",
    "Tls",
    "TokenFile",
    "Unavailable",
    "UniqueKeyHeld",
    "UnknownToken",
    "WaitTimeout",
    "Worker",
    "Z4Error",
    "current_attempt",
    "current_traceparent",
    "is_lease_lost",
]
