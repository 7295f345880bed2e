"""Creates and reads an application's tasks in a cluster."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import Any, Final

from z4sql.app.functions import TaskFunction
from z4sql.client import AccessDenied, AsyncClient, Client, NewTask, Task, WaitTimeout, Z4Error
from z4sql.client.model import to_arguments

_FIRST_CHECK_S: Final = 3.0
"""How long a caller waits for a task before the first check for a worker. Later checks are less frequent."""

_log = logging.getLogger(__name__)


class ClusterStore:
    """A `TaskStore` that connects to the cluster on first use."""

    def __init__(self, connection: dict[str, Any]) -> None:
        """Store the arguments of `Client` in `connection`."""
        self.connection = connection
        self._warned_namespaces: set[str] = set()

    @cached_property
    def client(self) -> Client:
        """The client of the application."""
        return Client(**self.connection)

    def create(self, function: TaskFunction[..., Any, Any], task: NewTask, /) -> str:
        """Create a task.

        If the caller has no access to the default scope of a group, the group is local to the function. A
        batch has no such fallback, because its callback could then start early.

        Returns:
            The ID of the task.
        """
        try:
            return self._send(task)
        except AccessDenied as error:
            if not task.scope:
                raise
            requirement = f"requires the produce role for {task.scope}"
            if not function.has_default_scope or task.batch or task.after_batch:
                error.add_note(
                    f"Sharing a group or batch between functions {requirement}. "
                    'To keep it local to this function, pass using(scope="").'
                )
                raise
        task_id = self._send(replace(task, scope=""))
        if task.namespace not in self._warned_namespaces:
            self._warned_namespaces.add(task.namespace)
            _log.warning(
                "the groups of %s do not wait for other functions, because that %s. "
                'If this is intended, pass using(scope="")',
                task.namespace,
                requirement,
            )
        return task_id

    def _send(self, task: NewTask) -> str:
        return self.client.create(**to_arguments(task))

    def get(self, namespace: str, task_id: str) -> Task:
        """Return the current state of a task."""
        return self.client.get(namespace, task_id)

    def cancel(self, namespace: str, task_id: str) -> None:
        """Cancel a task."""
        self.client.cancel(namespace, task_id)

    def cancel_batch(self, scope: str, batch: str, cancel_callbacks: bool) -> int:
        """Cancel the unfinished members of a batch, and return the number of canceled tasks."""
        return self.client.cancel_batch(scope, batch, cancel_callbacks=cancel_callbacks)

    def wait(self, namespace: str, task_id: str, timeout_s: float | None) -> bytes:
        """Wait until a task is done, and return its encoded result."""
        waiting = _Wait(self.client, namespace, task_id, timeout_s)
        while True:
            with suppress(WaitTimeout):
                return self.client.wait(namespace, task_id, timeout_s=waiting.next_step_s)
            waiting.check()

    async def wait_async(self, namespace: str, task_id: str, timeout_s: float | None) -> bytes:
        """Wait asynchronously until a task is done, and return its encoded result."""
        waiting = _Wait(self.client, namespace, task_id, timeout_s)
        # A blocking wait would occupy a thread of the loop's executor, and could not be canceled.
        async with AsyncClient(**self.connection) as client:
            while True:
                with suppress(WaitTimeout):
                    return await client.wait(namespace, task_id, timeout_s=waiting.next_step_s)
                await asyncio.to_thread(waiting.check)


class _Wait:
    """The deadline of one wait for a task, and the periodic check that a worker can run the task."""

    def __init__(self, client: Client, namespace: str, task_id: str, timeout_s: float | None) -> None:
        self._client = client
        self._namespace = namespace
        self._task_id = task_id
        self._timeout_s = math.inf if timeout_s is None else timeout_s
        self._started_s = time.monotonic()

    @property
    def next_step_s(self) -> float:
        """The time until the next check, in seconds."""
        elapsed_s = time.monotonic() - self._started_s
        return min(max(_FIRST_CHECK_S, 3 * elapsed_s), self._timeout_s - elapsed_s)

    def check(self) -> None:
        """Raise `WaitTimeout` if the time is up. Otherwise, log a warning if the function has no worker."""
        status, is_unserved = "unfinished", False
        with suppress(Z4Error):
            task = self._client.get(self._namespace, self._task_id)
            status = f"{task.state}: {task.blocked_by}" if task.blocked_by else task.state
            is_unserved = task.state == "scheduled" and not self._client.namespaces.consumers(task.namespace)
        if is_unserved:
            status += f". No worker serves {self._namespace}; start one with `z4-worker MODULE:app`"
        if self.next_step_s <= 0:
            raise WaitTimeout(
                f"timed out after {self._timeout_s:g} s waiting for task {self._task_id}, "
                f"which is still {status}"
            )
        if is_unserved:
            _log.warning("waiting for task %s, which is still %s", self._task_id, status)
