"""Runs the ``on_dead`` hook of a function when one of its tasks becomes dead.

A hook is itself a task, so it has retries and middleware. Workers turn on the setting ``on_dead`` of the
function's namespace. The cluster then creates that task in ``APP.FUNCTION.on_dead``, in the same command that
makes a task dead. Producers can also write there, so the hook trusts its task no more than any other.
"""

import inspect
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from z4sql.app.encryption import Keyring
from z4sql.app.injection import QueuedCall
from z4sql.app.invocation import Invoker
from z4sql.client import AccessDenied, Client, NewTask, NotFound, Task
from z4sql.client.runtime.hook_checks import check_call, is_async, is_generator


@dataclass(frozen=True)
class DeadTask:
    """The argument of an ``on_dead`` hook.

    Attributes:
        namespace: The namespace of the dead task.
        id: The ID of the dead task, which retention may have deleted since.
        error: Its last error, which is truncated if it is long.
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

    def _read(self, task: Task) -> DeadTask:
        """Return the dead task that the metadata and the payload of the hook's `task` describe."""
        namespace = task.metadata.get("parent_namespace", "")
        task_id = task.metadata.get("parent_id", "")
        unique_key = task.metadata.get("parent_unique_key", "")
        error = task.metadata.get("parent_error", "")

        # Otherwise, a producer could make the hook decrypt the call of another function.
        if namespace not in self._namespaces:
            namespace = self._namespaces[0]

        call = NewTask(namespace, payload=task.payload, unique_key=unique_key)
        return DeadTask(namespace, task_id, error, self._target, call)

    def _unseal(self, task: Task) -> tuple[bytes, Collection[str]]:
        # The hook must also run for a task that is dead because its payload is invalid.
        with suppress(ValueError, RecursionError):
            _, encrypted_names = self._keyring.unseal(self._read(task)._call)
            return b"", encrypted_names
        return b"", ()


def warn_if_disabled(client: Client, namespaces: Iterable[str]) -> None:
    """Log each namespace for which a worker that applies no policies cannot confirm the setting."""
    for name in namespaces:
        try:
            settings = client.namespaces.get(name, linearizable=True)
            problem = "" if settings.on_dead else "it is off"
        except (NotFound, AccessDenied) as error:
            problem = str(error)

        if problem:
            logging.getLogger("z4.worker").warning(
                "on_dead_not_confirmed namespace=%s: the hook runs only if the setting on_dead is on, but "
                "%s; start a worker that applies policies",
                name,
                problem,
            )
