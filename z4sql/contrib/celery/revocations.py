"""Stores Celery's task revocations in z4. Celery itself only notifies the workers that are running.

If a revoked task is waiting for its ETA, it is canceled in z4. The ID of every revoked task is also stored
for a day, and workers load these IDs at startup. Workers can then discard revoked tasks that were already
due, were prefetched, or are sent later as part of a chain.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Final

from kombu.serialization import loads

from z4sql.client.errors import NotFound, PreconditionFailed
from z4sql.contrib.celery.cluster import Cluster, new_request_id
from z4sql.contrib.celery.envelopes import Envelope
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

_KEY_PREFIX: Final = "kombu/revoked/"
_TTL_MS: Final = 86_400_000


def read_revoked_ids(exchange: str, envelope: Envelope) -> list[str]:
    """Return the IDs of the tasks that an outgoing message revokes or terminates, or an empty list."""
    if not exchange.endswith(".pidbox") or exchange.startswith("reply."):
        return []
    content_type = envelope["content-type"]
    command = loads(envelope["body"], content_type, envelope["content-encoding"], accept=[content_type])
    if command.get("method") not in ("revoke", "terminate"):
        return []
    task_ids = command["arguments"].get("task_id") or []
    return [str(task_id) for task_id in (task_ids if isinstance(task_ids, list) else [task_ids])]


def revoke(cluster: Cluster, task_id: str, namespaces: Collection[str]) -> None:
    """Store the revocation, and cancel the task if it is waiting with an ETA in one of `namespaces`."""
    for namespace in namespaces:
        with suppress(NotFound, PreconditionFailed):
            task = cluster.call(
                Rpc.GET_TASK, pb.GetTaskRequest(namespace=namespace, unique_key=task_id), pb.Task
            )
            # The worker that has leased a task decides whether to discard it.
            if task.state == "scheduled":
                request = pb.ChangeTaskRequest(
                    request_id=new_request_id(), namespace=namespace, task_id=task.id, etag=task.etag
                )
                request.cancel.SetInParent()
                cluster.call(Rpc.CHANGE_TASK, request, pb.ChangeTaskResponse)
    # This comes last because it fails if the key-value store is full.
    cluster.set_key(_KEY_PREFIX + task_id, task_id.encode(), _TTL_MS)


def list_revoked_ids(cluster: Cluster) -> list[str]:
    return [value.decode() for value in cluster.list_values(_KEY_PREFIX)]
