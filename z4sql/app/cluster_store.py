"""Creates and reads an application's tasks in a cluster."""

import logging
import time
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import cached_property
from typing import Any, Final, Self

from z4sql.app.functions import TaskFunction
from z4sql.client import AccessDenied, AsyncClient, Client, NewTask, Task, WaitTimeout, Z4Error
from z4sql.client.async_client import WAIT_GRACE_S
from z4sql.client.lazy_client import LazyClient
from z4sql.client.model import to_arguments
from z4sql.client.resources.namespaces import AsyncNamespaces
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

_FIRST_CHECK_S: Final = 3.0
"""How long a caller waits for a task before the first check for a worker. Later checks are less frequent."""

_log = logging.getLogger(__name__)


class ClusterStore:
    """A `TaskStore` that connects to the cluster on first use."""

    def __init__(self, connection: dict[str, Any]) -> None:
        """Store the arguments of `Client` in `connection`."""
        self.connection = connection
        self._clients = LazyClient(**connection)
        self.connect = self._clients.get_async
        """The coroutine function that returns the client with which this store makes its calls."""
        self._warned_namespaces: set[str] = set()

    @property
    def client(self) -> Client:
        """The client of the application."""
        return self._clients.blocking

    @cached_property
    def blocking(self) -> Self:
        """A view of this store that shares its state, and whose coroutines block instead of suspending."""
        view = copy(self)
        view.connect = self._clients.get_inline
        return view

    async def create(self, function: TaskFunction[..., Any, Any], task: NewTask) -> str:
        """Create a task.

        If the caller has no access to the default scope of a group, the group is local to the function. A
        batch has no such fallback, because its callback could then start early.

        Returns:
            The ID of the task.
        """
        client = await self.connect()
        try:
            return await client.create(**to_arguments(task))
        except AccessDenied as error:
            if not task.scope:
                raise
            requirement = f"requires the produce role for {task.scope}"
            if not function._has_default_scope or task.batch or task.after_batch:
                error.add_note(
                    f"Sharing a group or batch between functions {requirement}. "
                    'To keep it local to this function, pass using(scope="").'
                )
                raise

        task_id = await client.create(**to_arguments(replace(task, scope="")))
        if task.namespace not in self._warned_namespaces:
            self._warned_namespaces.add(task.namespace)
            _log.warning(
                "the groups of %s do not wait for other functions, because that %s. "
                'If this is intended, pass using(scope="")',
                task.namespace,
                requirement,
            )
        return task_id

    async def get(self, namespace: str, task_id: str) -> Task:
        """Return the current state of a task."""
        client = await self.connect()
        return await client.get(namespace, task_id)

    async def cancel(self, namespace: str, task_id: str) -> None:
        """Cancel a task."""
        client = await self.connect()
        await client.cancel(namespace, task_id)

    async def cancel_batch(self, scope: str, batch: str, cancel_callbacks: bool) -> int:
        """Cancel the unfinished members of a batch, and return the number of canceled tasks."""
        client = await self.connect()
        return await client.cancel_batch(scope, batch, cancel_callbacks=cancel_callbacks)

    async def wait(self, namespace: str, task_id: str, timeout_s: float) -> bytes:
        """Wait until a task is done, and return its encoded result."""
        client = await self.connect()
        return await _Wait(client, namespace, task_id, timeout_s).run()


class _Wait:
    """The deadline of one wait for a task, and the periodic check that a worker can run the task."""

    def __init__(self, client: AsyncClient, namespace: str, task_id: str, timeout_s: float) -> None:
        self._client = client
        self._namespace = namespace
        self._task_id = task_id
        self._timeout_s = timeout_s
        self._started_s = time.monotonic()
        self._limit_s = self._started_s + max(self._timeout_s, 0.0) + WAIT_GRACE_S

    async def run(self) -> bytes:
        """Return the encoded result once the task is done."""
        while True:
            try:
                return await self._client._wait(
                    self._namespace, self._task_id, "", self.next_step_s, self._limit_s
                )
            except WaitTimeout as error:
                if error.__cause__ is not None:
                    raise  # The cluster has not responded.
            await self._check()

    @property
    def _call_timeout_s(self) -> float:
        return min(self._client._timeout_s, self._limit_s - time.monotonic())

    @property
    def next_step_s(self) -> float:
        """The time until the next check, in seconds."""
        elapsed_s = time.monotonic() - self._started_s
        remaining_s = self._timeout_s - elapsed_s
        # The checks back off exponentially: they happen after 3, 12, 48 and 192 seconds, and so on.
        interval_s = max(_FIRST_CHECK_S, 3 * elapsed_s)
        return min(interval_s, remaining_s)

    async def _check(self) -> None:
        """Raise `WaitTimeout` if the time is up. Otherwise, log a warning if the function has no worker."""
        status = "unfinished"
        is_unserved = False

        with suppress(Z4Error):  # These calls only add details to the message.
            connection = self._client._connection
            request = pb.GetTaskRequest(namespace=self._namespace, task_id=self._task_id)
            task = Task._from_message(
                await connection.call(Rpc.GET_TASK, request, pb.Task, self._call_timeout_s)
            )
            status = _describe_status(task)

            namespaces = AsyncNamespaces(connection, self._call_timeout_s)
            if task.state == "scheduled":
                is_unserved = not await namespaces.consumers(task.namespace)

        if is_unserved:
            status += f". No worker serves {self._namespace}; start one with `z4-worker MODULE:app`"
        if self.next_step_s <= 0:
            raise WaitTimeout(
                f"timed out after {self._timeout_s:g} s waiting for task {self._task_id}, "
                f"which is still {status}"
            )
        if is_unserved:
            _log.warning("waiting for task %s, which is still %s", self._task_id, status)


def _describe_status(task: Task) -> str:
    """Return the state of `task`, with the reason why it is blocked or was postponed."""
    status: str = task.state
    if task.blocked_by:
        status += f": {task.blocked_by}"

    if task.events and task.events[-1].kind == "snoozed":
        reason = task.events[-1].detail or "no reason was given"
        status += f". Its last attempt postponed it: {reason}"
    return status
