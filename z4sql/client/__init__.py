"""The Python client of z4."""

from z4sql.client.async_client import AsyncClient
from z4sql.client.client import BlockingConsumer, BlockingDelivery, Client
from z4sql.client.connection import Tls, TokenFile
from z4sql.client.consumer import Consumer, Delivery, Outcome
from z4sql.client.errors import (
    AccessDenied,
    Closed,
    ClusterMismatch,
    Conflict,
    Dead,
    InvalidTask,
    NotDone,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    PreconditionFailed,
    QuotaExceeded,
    Retry,
    Snooze,
    Unavailable,
    Unfinished,
    UniqueKeyHeld,
    UnknownToken,
    Z4Error,
)
from z4sql.client.keys import KeptLease, Key, KeyChange, Mirror
from z4sql.client.lease_loss import is_lease_lost
from z4sql.client.model import ConnectedConsumer, Limit, Namespace, NewTask, Task, TaskEvent
from z4sql.client.quotas import Quota
from z4sql.client.schedules import Schedule
from z4sql.client.tracing import current_traceparent
from z4sql.client.worker import Worker

__all__ = [
    "AccessDenied",
    "AsyncClient",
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
    "InvalidTask",
    "KeptLease",
    "Key",
    "KeyChange",
    "Limit",
    "Mirror",
    "Namespace",
    "NewTask",
    "NotDone",
    "NotFound",
    "Outcome",
    "OutcomeUnknown",
    "Overloaded",
    "PreconditionFailed",
    "Quota",
    "QuotaExceeded",
    "Retry",
    "Schedule",
    "Snooze",
    "Task",
    "TaskEvent",
    "Tls",
    "TokenFile",
    "Unavailable",
    "Unfinished",
    "UniqueKeyHeld",
    "UnknownToken",
    "Worker",
    "Z4Error",
    "current_traceparent",
    "is_lease_lost",
]
