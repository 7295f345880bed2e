"""Runs the ``on_dead`` hook of a function when one of its tasks becomes dead.

A hook is itself a task, in the namespace ``APP.FUNCTION.on_dead``, so it has retries and middleware. Workers
create it while they follow the function's finished tasks. A key holds their position, and the cluster holds
each task until they have confirmed a later one, so no dead task is missed while no worker runs.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final

from google.protobuf.empty_pb2 import Empty

from z4sql.app.encryption import Keyring
from z4sql.app.injection import QueuedCall
from z4sql.app.invocation import Invoker
from z4sql.client import AccessDenied, AsyncClient, NewTask, NotFound, PreconditionFailed, Task, Z4Error
from z4sql.client.model import to_arguments
from z4sql.client.runtime.hook_checks import check_call, is_async, is_generator
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import HOLD_KEY
from z4sql.proto.rpcs import Rpc

HOOK_SUFFIX: Final = ".on_dead"
_POLL_S: Final = 1.0
_UNIQUE_FOR: Final = timedelta(days=1)
"""How long a worker that reads the same dead task again creates no second hook for it."""
_MAX_ERROR_CHARACTERS: Final = 2_000
"""The length of an error that fits into the metadata even if every character is escaped."""

_log = logging.getLogger("z4.worker")


@dataclass(frozen=True)
class DeadTask:
    """The argument of an ``on_dead`` hook.

    Attributes:
        namespace: The namespace of the dead task.
        id: The ID of the dead task, which retention may have deleted since.
        error: Its last error, of at most 2,000 characters.
    """

    namespace: str
    id: str
    error: str
    _invoker: Invoker = field(repr=False)
    _call: NewTask = field(repr=False)

    @property
    def arguments(self) -> dict[str, Any]:
        """The task's arguments by parameter name, including defaults.

        Raises:
            TypeError: The arguments do not match the function's signature.
            ValueError: An argument is invalid or cannot be decrypted.
        """
        bound = self._invoker.decode_arguments(self._call)
        bound.apply_defaults()
        return dict(bound.arguments)


class DeadHook(Invoker):
    """The invoker of a hook, whose tasks have the payloads of the dead ones."""

    def __init__(
        self, hook: Callable[[DeadTask], object], target: Invoker, namespaces: Sequence[str], keyring: Keyring
    ) -> None:
        """Wrap `hook`, or raise `TypeError` if it is a generator or does not take one argument.

        Args:
            hook: The application's hook.
            target: The invoker of the function whose tasks become dead.
            namespaces: The namespace of that function, followed by its aliases.
            keyring: The application's keys.
        """
        check_call("on_dead", hook, "task")
        if is_generator(inspect.unwrap(hook)):
            raise TypeError(f"on_dead of {namespaces[0]}: must not be a generator function")

        async def discard(result: Any) -> None:
            await result

        def run() -> Any:
            from z4sql.client.workers.attempts import current_attempt

            result = hook(self._read(current_attempt().task))
            return discard(result) if inspect.isawaitable(result) else None

        super().__init__(QueuedCall(run, ()), keyring, target.encrypted)
        self.is_async = is_async(hook)
        self._target = target
        self._namespaces = namespaces

    def build_task(self, dead: Task) -> NewTask:
        """Return the task that runs the hook for `dead`."""
        metadata = {
            "parent_namespace": dead.namespace,
            "parent_id": dead.id,
            # A producer can put any text there.
            "root_id": dead.metadata.get("root_id", dead.id)[: len(dead.id)],
            "parent_unique_key": dead.unique_key,
            "parent_error": dead.last_error[:_MAX_ERROR_CHARACTERS],
        }
        key = f"{dead.id} {dead.finished_at or dead.attempts}"
        return NewTask(
            self._namespaces[0] + HOOK_SUFFIX,
            payload=dead.payload,
            metadata=metadata,
            unique_key=key,
            unique_for=_UNIQUE_FOR,
        )

    def _read(self, task: Task) -> DeadTask:
        namespace, task_id, unique_key, error = (
            task.metadata.get(f"parent_{name}", "") for name in ("namespace", "id", "unique_key", "error")
        )
        # Otherwise, a producer could make the hook decrypt the call of another function.
        if namespace not in self._namespaces:
            namespace = self._namespaces[0]
        call = NewTask(namespace, payload=task.payload, unique_key=unique_key)
        return DeadTask(namespace, task_id, error, self._target, call)

    def _unseal(self, task: Task) -> tuple[bytes, Collection[str]]:
        # The hook must also run for a task that is dead because its payload is invalid.
        with suppress(ValueError):
            return b"", self._keyring.unseal(self._read(task)._call)[1]
        return b"", ()


class DeadTaskMonitor:
    """Creates a task of the hook for each dead task. Any number of workers may do so concurrently."""

    def __init__(self, client: AsyncClient, app_name: str, hooks: Mapping[str, DeadHook]) -> None:
        """Prepare to follow the namespaces that are the keys of `hooks`."""
        self._client = client
        self._app_name = app_name
        self._hooks = hooks

    async def run(self) -> None:
        """Follow the namespaces until this coroutine is canceled."""
        while True:
            with suppress(AccessDenied):  # `check` has logged it, and the role may be granted again.
                if not await self.check():
                    continue
            await asyncio.sleep(_POLL_S)

    async def check(self) -> bool:
        """Process one page of the finished tasks of each namespace.

        Returns:
            False if a namespace has further pages.

        Raises:
            AccessDenied: The worker lacks a role.
        """
        is_end = True
        for namespace, hook in self._hooks.items():
            try:
                with suppress(NotFound, PreconditionFailed):  # It has no tasks, or another worker is ahead.
                    is_end &= await self._process_page(namespace, hook)
            except Z4Error as error:
                _log.warning("dead_tasks_not_checked namespace=%s error=%s", namespace, error)
                if isinstance(error, AccessDenied):
                    error.add_note(f"on_dead requires the read and produce roles for {self._app_name}.*.")
                    raise
        return is_end

    async def _process_page(self, namespace: str, hook: DeadHook) -> bool:
        client, key = self._client, f"{self._app_name}.finished/{namespace}"
        call, timeout_s = client._connection.call, client._timeout_s
        position = await client.keys.get(key)
        request = pb.ReadFinishedRequest(namespace=namespace, after=position.value if position else b"")
        page = await call(Rpc.READ_FINISHED, request, pb.ReadFinishedResponse, timeout_s)
        for task in page.tasks:
            # Without the key, the task was enqueued before the hook was declared.
            if task.state == "dead" and HOLD_KEY in task.metadata:
                await client.create(**to_arguments(hook.build_task(Task._from_message(task))))
        if page.tasks:
            confirmation = pb.ConfirmFinishedRequest(namespace=namespace, after=page.after)
            await call(Rpc.CONFIRM_FINISHED, confirmation, Empty, timeout_s)
        # The first write also shows at startup whether the worker may write.
        if page.tasks or position is None:
            await client.keys.set(key, page.after, expected_version=position.version if position else 0)
        return page.is_end
