"""Runs the steps of an attempt, and skips the steps that earlier attempts have stored.

A step is identified by its name. If an attempt must not continue, `StepRunner` records the *verdict* that
will settle the task, and unwinds the handler with `Suspended`. The verdict applies even if the handler
catches that exception.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import timedelta
from functools import cached_property
from typing import Any, Final, NamedTuple, NoReturn, Protocol

from z4sql.client.consumer.leases import INTERRUPTED, Delivery
from z4sql.client.consumer.outbox import Outcome
from z4sql.client.errors import MAX_DELAY_S, Dead, HandlerVerdict, PublicText, Snooze, Z4Error, flatten_errors
from z4sql.client.model import Task, to_timedelta
from z4sql.client.serialization import Serializer, build_result_serializer
from z4sql.client.workers.deploys import postpone_incompatible
from z4sql.proto.fields import MAX_STEP_BYTES, MAX_STEPS, find_step_name_problem

STEP_NOTE_PREFIX: Final = "in step "
"""The start of the note that names the step in which an exception was raised."""
_RETRY_S: Final = 0.05
_STOPPING: Final = PublicText("the worker is stopping, so another one runs the next step")
_enclosing_steps: ContextVar[tuple[str, ...]] = ContextVar("enclosing_steps", default=())
"""The names of the steps whose functions contain the running code, outermost first."""


class Suspended(BaseException):
    """Ends an attempt at a step. It is not an `Exception`, so that ``except Exception`` does not catch it."""


class Sleep(Snooze):
    """The verdict that postpones a task and stores the step `name` in the same command."""

    def __init__(self, after_s: float | timedelta | None, name: str) -> None:
        super().__init__(after_s, name)
        self.name = name


class NewStep(NamedTuple):
    """A step to store."""

    name: str
    value: str


class StepSink(Protocol):
    """An object that stores the steps of one attempt."""

    def submit(self, step: NewStep | None, /) -> Future[HandlerVerdict | None]:
        """Store `step`, or check that a step may start if it is None. This method is thread-safe.

        Returns:
            A future of the verdict that must end the attempt, or of None if the attempt may continue.
        """


class StepCipher(Protocol):
    """Protects the steps of one task. `z4sql.app.encryption.TaskCipher` implements this interface."""

    def encrypt(self, data: bytes, name: str) -> bytes:
        """Return the encrypted form of `data`, which is stored under `name`."""

    def decrypt(self, data: bytes, name: str) -> bytes:
        """Return the plaintext of `data`, or raise `ValueError`."""

    def sign_sleep(self, name: str) -> str:
        """Return the name under which the sleep `name` is stored."""


def resolve_with(verdict: HandlerVerdict | None) -> Future[HandlerVerdict | None]:
    """Return a completed future for `StepSink.submit`."""
    future: Future[HandlerVerdict | None] = Future()
    future.set_result(verdict)
    return future


class StepWriter:
    """The `StepSink` that stores steps in the cluster. Create it on the consumer's event loop."""

    def __init__(self, delivery: Delivery, stopping: threading.Event) -> None:
        self._delivery = delivery
        self._stopping = stopping
        self._loop = asyncio.get_running_loop()

    def submit(self, step: NewStep | None) -> Future[HandlerVerdict | None]:
        """Store `step`, or check that a step may start. See `StepSink.submit`."""
        if step is None:
            if self._stopping.is_set():
                return resolve_with(Snooze(0, _STOPPING))
            if not (self._delivery.lost.is_set() or self._delivery.is_settled):
                return resolve_with(None)
        sending = self._send(step)
        try:
            return asyncio.run_coroutine_threadsafe(sending, self._loop)
        except RuntimeError:  # The loop is closed.
            sending.close()
            return resolve_with(Snooze(0, INTERRUPTED))

    @cached_property
    def _sending(self) -> asyncio.Lock:
        """The lock that keeps concurrent steps from queuing ahead of the lease's renewal."""
        return asyncio.Lock()

    async def _send(self, step: NewStep | None) -> HandlerVerdict | None:
        """Store `step`. Without one, an extension confirms the lease."""
        delivery, outcome = self._delivery, Outcome.UNKNOWN
        while not (delivery.is_settled or delivery.leases.outbox.is_closed):
            try:
                async with self._sending:
                    if not delivery.is_settled:
                        outcome = await (delivery.extend() if step is None else delivery.store_step(*step))
            except Z4Error as error:
                return Dead(PublicText(f"cannot store a step: {error}"))
            if outcome is not Outcome.UNKNOWN:
                break
            await asyncio.sleep(_RETRY_S)
        return None if outcome is Outcome.DONE else Snooze(0, INTERRUPTED)


class StepState(Protocol):
    """The parts of an `Attempt` that its steps use."""

    task: Task
    step_cipher: StepCipher | None
    has_seen_cancellation: bool

    @property
    def is_canceled(self) -> bool:
        """True if the handler must stop."""


class StepRunner:
    """Implements `Attempt.step`, `Attempt.step_async` and `Attempt.sleep` for one attempt."""

    def __init__(self, attempt: StepState, sink: StepSink) -> None:
        self.verdict: HandlerVerdict | None = None
        """The verdict that ends the attempt, after which no step starts."""
        self._attempt = attempt
        self._sink = sink
        self._values = {step.name: step.value for step in attempt.task.steps}
        self._used_names: set[str] = set()
        self._running: set[Future[None]] = set()
        """A future for the end of each running step."""
        self._interrupted_names: set[str] = set()
        """The steps in which the verdict was raised. A value or an error that follows it is meaningless."""
        self._errors: list[BaseException] = []
        """The exceptions with which the other steps have failed."""
        self._lock = threading.Lock()

    def is_overridden(self, error: BaseException) -> bool:
        """Return True if the verdict takes precedence over `error`, which the handler has raised.

        ``gather(return_exceptions=True)`` returns `Suspended` in place of a value, which can cause any
        exception later. Only a cancellation or the failure of a concurrent step is known to be independent.
        The handler's own verdict also takes precedence over a sleep, which could delay it for days.
        """
        if isinstance(error, HandlerVerdict) and error.__cause__ is None and isinstance(self.verdict, Sleep):
            return False
        # Middleware and frameworks wrap the failure of a step.
        origins = error, *flatten_errors(error.__cause__ or error)
        is_from_step = any(origin is own for origin in origins for own in self._errors)
        return isinstance(error, Exception | Suspended) and not is_from_step

    def run(self, name: str, function: Callable[..., Any], call: Callable[[], Any]) -> Any:
        """Return the value of the step `name`. If it is not stored, `call` runs `function` to compute it."""
        with self._claim(name):
            if name in self._values:
                return self._load(name, function)
            serializer = self._prepare(name, function)
            self._submit(None)
            if inspect.isawaitable(returned := call()):
                if inspect.iscoroutine(returned):
                    returned.close()
                raise TypeError(f"the function of step {name!r} is asynchronous; use await step_async(...)")
            step, value = self._encode(name, returned, serializer)
            self._submit(step)
            return value

    async def run_async(self, name: str, function: Callable[..., Any], call: Callable[[], Any]) -> Any:
        """Return the value of the step `name`. This is the async form of `run`."""
        try:
            return await self._run_async(name, function, call)
        except Suspended:
            # A task group would cancel the other steps as soon as this one raises.
            await self.wait_for_others()
            raise
        except asyncio.CancelledError:
            # Set the verdict, in case the handler catches the cancellation and returns.
            with suppress(Suspended, Dead):
                self._check_canceled(None)
            raise

    async def wait_for_others(self) -> None:
        """Wait until the running steps are stored, unless the caller is itself part of a step."""
        if not _enclosing_steps.get() and (running := self._running.copy()):
            await asyncio.wait([asyncio.wrap_future(finished) for finished in running])

    async def _run_async(self, name: str, function: Callable[..., Any], call: Callable[[], Any]) -> Any:
        with self._claim(name):
            if name in self._values:
                return self._load(name, function)
            serializer = self._prepare(name, function)
            await self._submit_async(None)
            if isinstance(returned := call(), Awaitable):
                returned = await returned
            if (running := asyncio.current_task()) is not None and running.cancelling():
                # The function has caught a cancellation, which matters if the worker requested it.
                self._check_canceled(None)
            step, value = self._encode(name, returned, serializer)
            await self._submit_async(step)
            return value

    def sleep(self, name: str, duration: timedelta | float) -> None:
        """Suspend the attempt for `duration`, unless the step `name` is stored."""
        with self._claim(name):
            name = self._sign_sleep(name)
            if name not in self._values:
                if (span := to_timedelta(duration, "duration")).total_seconds() > MAX_DELAY_S:
                    raise ValueError(f"duration: must be at most 366 days, got {span}; use several sleeps")
                # A duration that is computed from a deadline is negative once the deadline has passed.
                verdict = Sleep(max(span, timedelta(0)), name)
                self._reserve(name, "")
                self._submit(None)
                self._end(verdict)

    def _sign_sleep(self, name: str) -> str:
        signed = name if (cipher := self._attempt.step_cipher) is None else cipher.sign_sleep(name)
        if problem := find_step_name_problem(signed):
            raise ValueError(PublicText(f"invalid step name {name!r}: with its signature, it {problem}"))
        return signed

    @contextmanager
    def _claim(self, name: str) -> Iterator[None]:
        """Use the name of a step. The name of a step that fails can be used again."""
        if problem := find_step_name_problem(name):
            raise ValueError(f"invalid step name {name!r}: it {problem}")
        self._end_if(self.verdict)
        with self._lock:
            if name in self._used_names:
                raise ValueError(
                    f"the step name {name!r} is used twice in one attempt; in a loop, add the item to it"
                )
            self._used_names.add(name)
        finished: Future[None] = Future()
        self._running.add(finished)
        token = _enclosing_steps.set((*_enclosing_steps.get(), name))
        try:
            yield
        except BaseException as error:
            if name not in self._values:
                self._used_names.discard(name)
            if isinstance(error, Exception) and name not in self._interrupted_names:
                self._errors.extend(flatten_errors(error))
            with suppress(Exception):  # The exception may be immutable.
                error.add_note(PublicText(f"{STEP_NOTE_PREFIX}{name!r}"))
            raise
        finally:
            self._running.discard(finished)
            finished.set_result(None)
            with suppress(ValueError):  # The garbage collector closes a coroutine in another context.
                _enclosing_steps.reset(token)

    def _prepare(self, name: str, function: Callable[..., Any]) -> Serializer:
        """Reject a step that could never be stored before it has any effect, and return its serializer."""
        if not callable(function):
            raise TypeError(f"step {name!r} needs a function; write step(name, f, x), not step(name, f(x))")
        with self._lock:
            self._check_size(name, "")
        return build_result_serializer(function, is_confidential=self._attempt.step_cipher is not None)

    def _load(self, name: str, function: Callable[..., Any]) -> Any:
        task, cipher = self._attempt.task, self._attempt.step_cipher
        stored = self._values[name].encode()
        try:
            data = stored if cipher is None else cipher.decrypt(stored, name)
            return build_result_serializer(function, is_confidential=cipher is not None).load_result(data)
        except Exception as error:  # A validator may raise anything for data that it does not expect.
            self._end(postpone_incompatible(task, f"cannot load the value of step {name!r}: {error}"))

    def _encode(self, name: str, returned: object, serializer: Serializer) -> tuple[NewStep, Any]:
        """Return the step to store, and its value as a later attempt would load it."""
        attempt = self._attempt
        if attempt.has_seen_cancellation:
            # The function may have returned early, so its value may be incomplete.
            self._end(Snooze(0, INTERRUPTED))
        if name in self._interrupted_names:
            self._end_if(self.verdict)
        try:
            value = serializer.load_result(data := serializer.encode_result(returned))
            if serializer.has_masked_secret(returned, data):
                raise ValueError("it contains a secret, which requires the task option encrypt")
        except Exception as error:  # A retry would repeat the step's effects and fail again.
            # Only the serializer of an encrypted step never quotes the value.
            problem = f"step {name!r} finished, but its value cannot be stored: {error}"
            self._end(Dead(problem if attempt.step_cipher is None else PublicText(problem)))
        if attempt.step_cipher is not None:
            data = attempt.step_cipher.encrypt(data, name)
        self._reserve(name, data.decode())
        return NewStep(name, data.decode()), value

    def _reserve(self, name: str, value: str) -> None:
        with self._lock:
            self._check_size(name, value)
            self._values[name] = value

    def _check_size(self, name: str, value: str) -> None:
        steps = [*self._values.items(), (name, value)]
        size_bytes = sum(len(text.encode()) for step in steps for text in step)
        if len(steps) > MAX_STEPS or size_bytes > MAX_STEP_BYTES:
            problem = (
                f"cannot store step {name!r}: the task would have {len(steps)} steps with {size_bytes} "
                f"bytes, but the limits are {MAX_STEPS} and {MAX_STEP_BYTES}. Return IDs, or split the task"
            )
            self._end(Dead(PublicText(problem)))

    def _submit(self, step: NewStep | None) -> None:
        self._check_canceled(step)
        try:
            self._end_if(self._sink.submit(step).result())
        except CancelledError:  # The worker's event loop has stopped.
            self._end(Snooze(0, INTERRUPTED))

    async def _submit_async(self, step: NewStep | None) -> None:
        self._check_canceled(step)
        future = self._sink.submit(step)
        # A step that has finished is stored even if the handler is canceled in the meantime.
        self._end_if(future.result() if future.done() else await asyncio.shield(asyncio.wrap_future(future)))

    def _check_canceled(self, step: NewStep | None) -> None:
        if step is None and self._attempt.is_canceled:
            self._end(Snooze(0, INTERRUPTED))

    def _end_if(self, verdict: HandlerVerdict | None) -> None:
        if verdict is not None:
            # A canceled attempt is settled by the reason for its cancellation, such as its timeout.
            self._check_canceled(None)
            self._end(verdict)

    def _end(self, verdict: HandlerVerdict) -> NoReturn:
        # A concurrent step that cannot be stored takes precedence over a sleep.
        if self.verdict is None or isinstance(verdict, Dead):
            self.verdict = verdict
        self._interrupted_names.update(_enclosing_steps.get())
        # Frameworks must see a permanent failure, so that they can report it.
        raise self.verdict if isinstance(self.verdict, Dead) else Suspended(repr(self.verdict)) from None
