"""Keeps a retry in the key-value store until the attempt that sent it has ended.

That attempt normally moves the retry into a task, and deletes the key. If its process is killed or runs for
much longer, a worker of the queue creates the task instead. Both use the request ID in the name of the key.
"""

import logging
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from z4sql.client.errors import AccessDenied, Conflict, InvalidArgument, NotFound, QuotaExceeded
from z4sql.contrib.celery.cluster import Cluster
from z4sql.proto import z4_pb2 as pb

_PREFIX: Final = "kombu/retries/"
_ABANDONED_ROUNDS: Final = 10
"""The number of checks after which a worker sends a held retry. Unlike time, they stop during an outage."""
EXCLUSIVE_S: Final = 15.0
"""How long only its attempt may send a held retry. This is half of the time that those checks take."""

_log = logging.getLogger(__name__)


def hold(cluster: Cluster, task: pb.CreateTaskRequest, request_id: str) -> bool:
    """Store the retry `task`. Return False if the key-value store rejects it."""
    try:
        cluster.set_key(_PREFIX + request_id, task.SerializeToString())
    except AccessDenied, InvalidArgument, QuotaExceeded:
        return False
    return True


def is_held(cluster: Cluster, request_id: str) -> bool:
    return cluster.read_key(_PREFIX + request_id) is not None


def send(cluster: Cluster, task: pb.CreateTaskRequest, request_id: str) -> None:
    """Create the task of a held retry, without its unique key if that is taken, and stop holding it."""
    try:
        cluster.create_task(task, request_id)
    except Conflict as error:
        # Only the attempt changes the request, in order to pass on its unique key. The task then exists.
        is_created = error.reason == "REQUEST_ID_REUSED" and task.on_existing != "replace"
        if not is_created:
            task.unique_key = ""
            task.on_existing = ""
            cluster.create_task(task, f"{request_id}-keyless")
    discard(cluster, request_id)


def discard(cluster: Cluster, request_id: str) -> None:
    with suppress(NotFound):
        cluster.delete_key(_PREFIX + request_id)


class RetryMonitor:
    """Sends the held retries that their attempts have not sent."""

    def __init__(self) -> None:
        self._rounds: dict[str, int] = {}
        """The number of checks that have found each held retry, by request ID."""

    def check(self, cluster: Cluster, namespaces: Collection[str]) -> None:
        """Send the retries for `namespaces` that have been held for too long."""
        stored = {key.key.removeprefix(_PREFIX): key.value for key in cluster.list_keys(_PREFIX)}
        self._rounds = {request_id: self._rounds.get(request_id, 0) + 1 for request_id in stored}

        for request_id, rounds in self._rounds.items():
            if rounds <= _ABANDONED_ROUNDS:
                continue
            task = pb.CreateTaskRequest.FromString(stored[request_id])
            if task.namespace not in namespaces:
                continue

            try:
                send(cluster, task, request_id)
            except (AccessDenied, InvalidArgument, QuotaExceeded) as error:
                # The retry stays held, and must not block the others.
                _log.warning("cannot send the retry of the task %s: %s", task.metadata["task_id"], error)
                self._rounds[request_id] = 0
