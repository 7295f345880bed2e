"""Keeps a retry in the key-value store until the attempt that sent it has ended.

That attempt normally moves the retry into a task, and deletes the key. If its process is killed or runs for
much longer, any worker of the queue creates the task instead. Both use the request ID in the name of the key.

Keys have no age, so a second key, the timer, expires when the retry counts as abandoned. Unlike a timestamp,
a TTL does not run out during an outage.
"""

import logging
from collections.abc import Collection
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final

from z4sql.client.errors import (
    AccessDenied,
    Conflict,
    InvalidArgument,
    NotFound,
    Overloaded,
    PreconditionFailed,
    QuotaExceeded,
)
from z4sql.contrib.celery.cluster import MAX_TTL_MS, Cluster, new_request_id
from z4sql.contrib.celery.message import needs_result
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

_PREFIX: Final = "kombu/retries/"
"""The prefix of the held retries. Workers of 0.12.0 read every key under it as one."""
_TIMER_PREFIX: Final = "kombu/retry-timers/"
_TIMER_MS: Final = 30_000
EXCLUSIVE_S: Final = _TIMER_MS / 1000 / 2
"""How long an attempt can rely on being the only sender of its held retry."""
_PURGE_DELAY: Final = timedelta(hours=1)
"""The least delay of a purged retry, which must not run before it is canceled."""
_REJECTIONS: Final = (AccessDenied, InvalidArgument, Overloaded, QuotaExceeded)

_log = logging.getLogger(__name__)


def hold(cluster: Cluster, task: pb.CreateTaskRequest, request_id: str) -> bool:
    """Store the retry `task`. Return False if the key-value store rejects it."""
    try:
        _store(cluster, request_id, task.SerializeToString())
    except _REJECTIONS:
        return False
    return True


def _store(cluster: Cluster, request_id: str, value: bytes, expected_version: int | None = None) -> None:
    """Store a retry and start its timer. The retry's own TTL only shows that it has had a timer."""
    key = cluster.prefix + _PREFIX + request_id
    request = pb.WriteKeysRequest(request_id=new_request_id())
    request.operations.add(set=pb.KeySet(key=key, value=value, ttl_ms=MAX_TTL_MS))
    request.operations.add(set=pb.KeySet(key=cluster.prefix + _TIMER_PREFIX + request_id, ttl_ms=_TIMER_MS))
    if expected_version is not None:
        request.conditions.add(key=key, expected_version=expected_version)
    cluster.call(Rpc.WRITE_KEYS, request, pb.WriteKeysResponse)


def is_held(cluster: Cluster, request_id: str) -> bool:
    return cluster.read_key(_PREFIX + request_id) is not None


def send(cluster: Cluster, task: pb.CreateTaskRequest, request_id: str) -> None:
    """Create the task of a held retry, unless an operator has stopped it, and stop holding it."""
    if not (_is_deleted(cluster, task.namespace) or _is_canceled(cluster, task)):
        _create(cluster, task, request_id)
    discard(cluster, request_id)


def _is_deleted(cluster: Cluster, namespace: str) -> bool:
    request = pb.GetNamespaceRequest(namespace=namespace, linearizable=True)
    try:
        with suppress(AccessDenied):
            cluster.call(Rpc.GET_NAMESPACE, request, pb.Namespace)
    except NotFound:
        return True
    return False


def _is_canceled(cluster: Cluster, retry: pb.CreateTaskRequest) -> bool:
    """Return True if the task that sent `retry` has been canceled, and not in favor of its retry."""
    if retry.metadata.get("parent_namespace") != retry.namespace:
        return False

    try:
        sender = cluster.get_task(retry.namespace, retry.metadata.get("parent_id", ""))
    except AccessDenied, InvalidArgument, NotFound:
        return False
    return sender.state == "canceled" and needs_result(sender)


def _create(cluster: Cluster, task: pb.CreateTaskRequest, request_id: str) -> None:
    """Create the task of a retry once, and without its unique key if that is taken."""
    try:
        cluster.create_task(task, request_id)
    except Conflict as error:
        # The attempt changes the request to pass on its unique key, and a purge does to postpone it.
        is_created = error.reason == "REQUEST_ID_REUSED" and task.on_existing != "replace"
        if not is_created:
            task.unique_key = ""
            task.on_existing = ""
            with suppress(Conflict):  # A purge has postponed this request.
                cluster.create_task(task, f"{request_id}-keyless")


def discard(cluster: Cluster, request_id: str) -> None:
    request = pb.WriteKeysRequest(request_id=new_request_id())
    for prefix in (_PREFIX, _TIMER_PREFIX):
        request.operations.add(delete=pb.KeyDelete(key=cluster.prefix + prefix + request_id))
    cluster.call(Rpc.WRITE_KEYS, request, pb.WriteKeysResponse)


def prepare_purge(cluster: Cluster, namespace: str) -> int:
    """Turn the held retries of `namespace` into waiting tasks, whose cancellation gives them a result.

    Returns:
        The number of retries that were dropped instead, because z4 has rejected their tasks.
    """
    dropped_count = 0
    for key in cluster.list_keys(_PREFIX):
        request_id = key.key.removeprefix(_PREFIX)
        task = pb.CreateTaskRequest.FromString(key.value)
        if task.namespace != namespace:
            continue

        due_at = max(task.deliver_at.ToDatetime(UTC), datetime.now(UTC) + _PURGE_DELAY)
        task.deliver_at.FromDatetime(due_at)
        try:
            send(cluster, task, request_id)
        except _REJECTIONS:
            discard(cluster, request_id)
            dropped_count += 1
    return dropped_count


def send_abandoned(cluster: Cluster, namespaces: Collection[str]) -> None:
    """Send the retries for `namespaces` whose timers have expired."""
    held = list(cluster.list_keys(_PREFIX))
    if not held:
        return
    timed_ids = {key.key.removeprefix(_TIMER_PREFIX) for key in cluster.list_keys(_TIMER_PREFIX)}

    for key in held:
        request_id = key.key.removeprefix(_PREFIX)
        task = pb.CreateTaskRequest.FromString(key.value)
        if request_id in timed_ids or task.namespace not in namespaces:
            continue

        # A worker of 0.12.0 holds a retry without a timer, and its attempt may still be running.
        if not key.ttl_ms:
            _restart_timer(cluster, request_id, key)
            continue

        # The attempt may have deleted both keys between the two listings.
        if not is_held(cluster, request_id):
            continue

        try:
            send(cluster, task, request_id)
        except _REJECTIONS as error:
            # The retry stays held, and must not block the others.
            _log.warning("cannot send the retry of the task %s: %s", task.metadata["task_id"], error)
            _restart_timer(cluster, request_id, key)


def _restart_timer(cluster: Cluster, request_id: str, key: pb.Key) -> None:
    """Start the timer of the held retry `key`, unless that has changed or there is no space."""
    with suppress(PreconditionFailed, QuotaExceeded):
        _store(cluster, request_id, key.value, key.version)
