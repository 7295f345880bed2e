"""Records enqueued tasks in memory and runs them on demand, so that tests need no server."""

from __future__ import annotations

import asyncio
import inspect
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import copy_context
from typing import TYPE_CHECKING, Any

from z4sql.app.functions import TaskFunction
from z4sql.client import NewTask, NotFound, PreconditionFailed, Task, TaskFailed
from z4sql.proto import z4_pb2 as pb

if TYPE_CHECKING:
    from z4sql.client.workers.attempts import Middleware, WrappedHandler


class CapturedTask:
    """A task that was enqueued inside `App.capture`.

    Attributes:
        id: The ID that the task's handle has.
        function: The function that the task calls.
        options: The task as it would have been created, with its ``delay``, ``priority`` and other options.
        state: ``scheduled`` until the task is ``done`` or ``canceled``, or ``dead`` if its last run raised.
        encoded_result: The JSON result, once the task is done.
    """

    def __init__(
        self, task_id: str, function: TaskFunction[..., Any, Any], options: NewTask, handler: WrappedHandler
    ) -> None:
        self.id = task_id
        self.function = function
        self.options = options
        self.state = "scheduled"
        self.encoded_result = b""
        self._attempts = 0
        self._handler = handler

    def __repr__(self) -> str:
        return f"<CapturedTask {self.function.namespace} {self.options.payload.decode()} {self.state}>"

    @property
    def arguments(self) -> dict[str, Any]:
        """The arguments by parameter name, including defaults, as a worker would decode them."""
        return dict(self.function.serializer.decode_arguments(self.options.payload).arguments)

    def run(self) -> Any:
        """Run one attempt with the application's middleware. An exception propagates to the caller.

        Returns:
            The function's return value, after its conversion to JSON and back.
        """
        if self.function.is_async:
            return asyncio.run(self.run_async())
        with self._attempt() as task:
            context = copy_context()
            result = context.run(self._handler, task)
            if inspect.iscoroutine(result):
                with asyncio.Runner() as runner:
                    result = runner.run(result, context=context)
            return self._finish(result)

    async def run_async(self) -> Any:
        """Run one attempt asynchronously, and return the function's return value. See `run`."""
        with self._attempt() as task:
            context = copy_context()
            result = context.run(self._handler, task)
            if inspect.iscoroutine(result):
                result = await asyncio.create_task(result, context=context)
            return self._finish(result)

    def to_task(self) -> Task:
        """Convert this captured task to the `Task` that `TaskHandle.get` and `current_attempt` expose."""
        message = pb.Task(id=self.id, state=self.state, result=self.encoded_result, attempts=self._attempts)
        requested = self.options.to_request().ListFields()
        shared = pb.Task.DESCRIPTOR.fields_by_name
        message.MergeFrom(
            pb.Task(**{field.name: value for field, value in requested if field.name in shared})
        )
        return Task.from_message(message)

    @contextmanager
    def _attempt(self) -> Iterator[Task]:
        self.state = "leased"
        self._attempts += 1
        try:
            yield self.to_task()
        finally:
            self.state = "dead" if self.state == "leased" else self.state

    def _finish(self, result: object) -> Any:
        self.state = "done"
        self.encoded_result = result if isinstance(result, bytes) else b""
        return self.function.serializer.decode_result(self.encoded_result)


class CapturedTasks(list[CapturedTask]):
    """The tasks that were enqueued inside `App.capture`, in order.

    Waiting for the handle of a captured task runs that task. Delays, retries, limits and unique keys are
    recorded but not simulated. Use `z4sql.testing.cluster.TestCluster` to test those.
    """

    def run_all(self) -> None:
        """Run every scheduled task once, including those that the tasks enqueue."""
        for task in self:
            if task.state == "scheduled":
                task.run()

    async def run_all_async(self) -> None:
        """Run every scheduled task once. This is the async form of `run_all`."""
        for task in self:
            if task.state == "scheduled":
                await task.run_async()


class MemoryStore:
    """A `TaskStore` for tests, which records tasks in memory instead of sending them to a cluster."""

    def __init__(self, middleware: Sequence[Middleware]) -> None:
        self.tasks = CapturedTasks()
        self._by_id: dict[str, CapturedTask] = {}
        self._middleware = middleware

    def create(self, function: TaskFunction[..., Any, Any], task: NewTask) -> str:
        """Record a task after validating its options, and return its ID."""
        from z4sql.client.workers.attempts import WrappedHandler

        task.to_request()
        handler = WrappedHandler(
            function.handle_async if function.is_async else function.handle, self._middleware, None
        )
        captured = CapturedTask(uuid.uuid4().hex, function, task, handler)
        self._by_id[captured.id] = captured
        self.tasks.append(captured)
        return captured.id

    def get(self, namespace: str, task_id: str) -> Task:
        """Return the current state of a task."""
        return self._find(namespace, task_id).to_task()

    def cancel(self, namespace: str, task_id: str) -> None:
        """Cancel a task that has not run yet."""
        task = self._find(namespace, task_id)
        if task.state != "scheduled":
            raise PreconditionFailed(f"cannot cancel task {task_id}, because it is {task.state}")
        task.state = "canceled"

    def wait(self, namespace: str, task_id: str, timeout_s: float | None) -> bytes:
        """Run a task if it has not run yet, and return its encoded result."""
        task = self._find(namespace, task_id)
        if task.state == "scheduled":
            task.run()
        return _get_result(task)

    async def wait_async(self, namespace: str, task_id: str, timeout_s: float | None) -> bytes:
        """Run a task on the caller's event loop if it has not run yet, and return its encoded result."""
        task = self._find(namespace, task_id)
        if task.state == "scheduled":
            await task.run_async()
        return _get_result(task)

    def _find(self, namespace: str, task_id: str) -> CapturedTask:
        if task_id not in self._by_id:
            raise NotFound(f"task {task_id} of {namespace} was not captured")
        return self._by_id[task_id]


def _get_result(task: CapturedTask) -> bytes:
    if task.state != "done":
        raise TaskFailed(task.state, "")
    return task.encoded_result
