"""Converts the payloads and results of a task function, and calls the function for a delivered task."""

import inspect
from collections.abc import Awaitable, Collection, Iterator
from dataclasses import replace
from functools import cached_property
from typing import Any

from z4sql.app.encryption import Keyring, TaskCipher, is_encrypted
from z4sql.app.injection import QueuedCall
from z4sql.client import InvalidArgument, NewTask, Snooze, Task
from z4sql.client.model import encode_result
from z4sql.client.runtime.hook_checks import is_async, is_generator
from z4sql.client.serialization.results import check_stored, report_unstorable
from z4sql.client.serialization.serializer import Serializer


class Invoker:
    """The internal side of a `TaskFunction`, which all copies that `TaskFunction.using` returns share."""

    def __init__(self, call: QueuedCall, keyring: Keyring, encrypted: Collection[str]) -> None:
        """Prepare to make `call`. `encrypted` has parameter names, and ``return`` for the result."""
        self.call = call
        self.encrypted = frozenset(encrypted)
        self.is_async = is_async(call.function)
        self._keyring = keyring
        self._wraps_generator = is_generator(inspect.unwrap(call.function))

    @cached_property
    def serializer(self) -> Serializer:
        """The converter between JSON and the function's arguments and result.

        It is created on first use, so that forward references in the annotations can be resolved.
        """
        return Serializer(self.call.stand_in, self.encrypted)

    def reencrypt(self, task: NewTask) -> Iterator[NewTask]:
        """Yield a prepared task as it would be encrypted with each of the application's other keys."""
        plain, names = self._keyring.unseal(task)
        if not names:
            return

        other_key_ids = self._keyring.key_ids[1:]
        for key_id in other_key_ids:
            yield replace(task, payload=self._keyring.seal(task, plain, names, key_id))

    def decode_arguments(self, task: NewTask) -> inspect.BoundArguments:
        """Return the arguments in the payload of a task.

        Raises:
            TypeError: The arguments do not match the signature.
            ValueError: An argument is invalid or cannot be decrypted.
        """
        return self.serializer.decode_arguments(*self._keyring.unseal(task))

    def decode_result(self, namespace: str, task_id: str, data: bytes, call: bytes = b"") -> Any:
        """Return the stored result of a task. See `Keyring.decrypt_result` for `call`.

        Raises:
            ValueError: The result is invalid, cannot be decrypted, or is plain although it must be encrypted.
        """
        check_stored(data)  # This record is never encrypted.
        if "return" in self.encrypted or is_encrypted(data):
            data = self._keyring.decrypt_result(data, namespace, task_id, call)
        return self.serializer.decode_result(data)

    def handle(self, task: Task) -> bytes | Awaitable[bytes]:
        """Run one attempt of a synchronous function.

        Returns:
            The encoded result. A synchronous decorator around an async function returns before that function
            has run, so the result is then an awaitable that finishes the attempt.
        """
        arguments, names = self._decode(task)
        result = self.call(arguments)
        if inspect.isawaitable(result):
            return self._encode_awaited(task, result, names)
        return self._encode_result(task, result, names)

    async def handle_async(self, task: Task) -> bytes:
        """Run one attempt of an async function, and return its encoded result."""
        arguments, names = self._decode(task)
        running: Any = self.call(arguments)
        return await self._encode_awaited(task, running, names)

    async def _encode_awaited(self, task: Task, running: Awaitable[object], names: frozenset[str]) -> bytes:
        result = await running
        while inspect.iscoroutine(result):
            result = await result  # An async decorator has returned the call without awaiting it.
        return self._encode_result(task, result, names)

    def _encode_result(self, task: Task, result: object, names: frozenset[str]) -> bytes:
        if self._wraps_generator:
            from z4sql.client.workers.executor import check_has_run

            check_has_run(self.call.function, result)

        try:
            return encode_result(self._protect(task, self.serializer.encode_result(result), names))
        except (ValueError, InvalidArgument) as error:
            # Errors never quote an encrypted result, but a plain result may contain encrypted arguments.
            is_public = "return" in self.encrypted or not names
            reason = str(error) if is_public else "the details are omitted because the task uses encrypt"
        return report_unstorable(task, reason)

    def _protect(self, task: Task, data: bytes, names: frozenset[str]) -> bytes:
        return self._keyring.encrypt_result(task, data) if "return" in names else data

    def authenticate(self, task: Task) -> tuple[bytes, Collection[str]]:
        """Authenticate `task`, and protect the steps and failures of the running attempt.

        Returns:
            The plain payload, and the names that the producer has selected for encryption.

        Raises:
            Snooze: The payload or a step of `task` cannot be decrypted.
        """
        try:
            return self._authenticate(task)
        except Exception as error:
            raise _postpone(task, error) from error

    def find_problem(self, task: Task) -> str:
        """Return the reason for which a worker would postpone `task`, or an empty string if it would not."""
        try:
            self.serializer.decode_arguments(*self._authenticate(task))
        except Exception as error:
            return _describe(error)
        return ""

    def _authenticate(self, task: Task) -> tuple[bytes, Collection[str]]:
        payload, selected = self._unseal(task)

        # During a deploy, the producer or an earlier attempt may encrypt more than this code does.
        has_encrypted_step = task.steps and any(is_encrypted(step.value.encode()) for step in task.steps)
        if self.encrypted or selected or has_encrypted_step:
            from z4sql.client.workers.attempts import get_state, running_attempt

            attempt = running_attempt.get()
            if attempt is not None:
                attempt.conceal_failures()

            cipher = TaskCipher(self._keyring, task)  # This authenticates the stored steps.
            if attempt is not None:
                get_state(attempt).step_cipher = cipher
        return payload, selected

    def _unseal(self, task: Task) -> tuple[bytes, Collection[str]]:
        return self._keyring.unseal(task)

    def _decode(self, task: Task) -> tuple[inspect.BoundArguments, frozenset[str]]:
        """Authenticate `task`, and return its arguments and the names of its encrypted values."""
        payload, selected = self.authenticate(task)
        try:
            return self.serializer.decode_arguments(payload, selected), self.encrypted.union(selected)
        except Exception as error:  # A validator may raise anything for data that it does not expect.
            raise _postpone(task, error) from error


def _postpone(task: Task, error: Exception) -> Snooze:
    from z4sql.client.workers.deploys import postpone_incompatible

    return postpone_incompatible(task, _describe(error))


def _describe(error: Exception) -> str:
    message = str(error) if isinstance(error, TypeError | ValueError) else ""
    return message or repr(error)
