"""Finds the later runs of Celery tasks, which an application has sent with the ID of an earlier run."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from z4sql.client.errors import NotFound
from z4sql.contrib.celery.cluster import Cluster
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

_NOT_DONE: Final = ("scheduled", "leased", "dead", "canceled", "expired")


def find_later_run(cluster: Cluster, task: pb.Task, *, includes_done: bool) -> pb.Task | None:
    """Return a task that was created after `task` and has the same Celery ID, or None.

    Args:
        includes_done: True to return a task that is done, if there is no other.
    """
    if "task_id" not in task.metadata:
        return None

    searches: list[Sequence[str]] = [_NOT_DONE]
    if includes_done:
        searches.append(("done",))

    for states in searches:
        newest = task
        for run in _list_runs(cluster, task, states):
            if _is_later(run, newest):
                newest = run

        if newest is not task:
            with suppress(NotFound):
                return cluster.get_task(newest.namespace, newest.id)
    return None


def _list_runs(cluster: Cluster, task: pb.Task, states: Sequence[str]) -> Iterator[pb.Task]:
    """Yield the tasks in `states` with the Celery ID of `task`, which the peer finds in its search index."""
    request = pb.ListTasksRequest(
        namespace=task.namespace,
        metadata={"task_id": task.metadata["task_id"]},
        states=states,
        page_size=1_000,
        linearizable=True,
    )
    while True:
        page = cluster.call(Rpc.LIST_TASKS, request, pb.ListTasksResponse)
        yield from page.tasks
        request.page_token = page.next_page_token
        if not request.page_token:
            return


def _is_later(task: pb.Task, other: pb.Task) -> bool:
    """Return True if `task` was created after `other`, and did not end before `other` was last leased."""
    if task.HasField("finished_at") and task.finished_at.ToMicroseconds() < other.last_retry.ToMicroseconds():
        return False
    return task.created_at.ToMicroseconds() > other.created_at.ToMicroseconds()
