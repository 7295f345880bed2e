"""Finds the later runs of Celery tasks, which an application has sent with the ID of an earlier run.

z4 indexes no Celery IDs, because that would cost every task a write. Only tasks that z4 has ended need this
search, so it lists the queue instead, once for a whole batch of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from z4sql.client.errors import NotFound
from z4sql.contrib.celery.cluster import Cluster
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

_NOT_DONE: Final = ("scheduled", "leased", "dead", "canceled", "expired")
_MAX_PAGES: Final = 20
"""The limit of one listing. A page returns up to 1,000 tasks, and skips up to 10,000 in other states."""


class LaterRuns:
    """The later runs of the tasks `ended`, which belong to one namespace."""

    def __init__(self, cluster: Cluster, ended: Sequence[pb.Task]) -> None:
        self.cluster = cluster
        self._ended = ended
        self._newest: dict[tuple[str, ...], dict[str, pb.Task]] = {}
        """The newest task for each Celery ID, by the states that were listed."""

    def find(self, task: pb.Task, *, includes_done: bool) -> pb.Task | None:
        """Return a task that was created after `task` and has the same Celery ID, or None.

        Args:
            includes_done: True to search the tasks that are done too. They are usually the majority.
        """
        for states in (_NOT_DONE, ("done",)) if includes_done else (_NOT_DONE,):
            if states not in self._newest:
                self._newest[states] = self._list_newest(states)
            newest = self._newest[states].get(task.metadata.get("task_id", ""))
            if newest is not None and _is_later(newest, task):
                with suppress(NotFound):
                    return self.cluster.get_task(newest.namespace, newest.id)
        return None

    def _list_newest(self, states: Sequence[str]) -> dict[str, pb.Task]:
        oldest = min(self._ended, key=lambda task: task.created_at.ToMicroseconds())
        request = pb.ListTasksRequest(
            namespace=oldest.namespace, states=states, page_size=1_000, linearizable=True
        )
        getattr(request, "from").CopyFrom(oldest.created_at)
        newest = {task.metadata["task_id"]: task for task in self._ended if "task_id" in task.metadata}
        for _ in range(_MAX_PAGES):
            page = self.cluster.call(Rpc.LIST_TASKS, request, pb.ListTasksResponse)
            for task in page.tasks:
                celery_id = task.metadata.get("task_id", "")
                if celery_id in newest and _is_later(task, newest[celery_id]):
                    newest[celery_id] = task
            if not page.next_page_token:
                break
            request.page_token = page.next_page_token
        return newest


def _is_later(task: pb.Task, other: pb.Task) -> bool:
    """Return True if `task` was created after `other`, and did not end before `other` was last leased."""
    if task.HasField("finished_at") and task.finished_at.ToMicroseconds() < other.last_retry.ToMicroseconds():
        return False
    return task.created_at.ToMicroseconds() > other.created_at.ToMicroseconds()
