"""Runs the steps of an attempt, and skips the steps that earlier attempts have stored.

Three rules keep a resumed task on its path, and `StepRunner._claim` enforces them:

1. Steps run one at a time, and do not nest.
2. After a step has raised or was canceled, the attempt starts no further step.
3. A resumed task passes all of its stored steps before it starts a new one.

If an attempt must not continue, `StepRunner` records the *verdict* that will settle the task, and unwinds the
handler with `Suspended`. The verdict applies even if the handler catches that exception.
"""

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final, NamedTuple, NoReturn, Protocol

from z4sql.client.consumer.leases import INTERRUPTED, AsyncDelivery
from z4sql.client.consumer.outbox import Outbox, Outcome
from z4sql.client.errors import MAX_DELAY_S, Dead, HandlerVerdict, PublicText, Snooze, Z4Error, flatten_errors
from z4sql.client.model import to_timedelta
from z4sql.client.serialization.serializer import Serializer, build_result_serializer
from z4sql.client.workers.cancellation import Cancellation
from z4sql.client.workers.deploys import postpone_incompatible
from z4sql.model import Task
from z4sql.proto.fields import ANNOTATION_ENDINGS, find_step_excess, find_step_name_problem

STEP_NOTE_PREFIX: Final = "in step "
"""The start of the note that names the step in which an exception was raised."""
REFUSAL_NOTE_PREFIX: Final = "no step starts after a failed one"
"""The start of the note that a step's exception gets if the handler calls another step."""
_RETRY_S: Final = 0.05
_STOPPING: Final = PublicText("the worker is stopping, so another one runs the next step")


class Suspended(BaseException):
    """Ends an attempt at a step. It is not an `Exception`, so that ``except Exception`` does not catch it."""


class Sleep(Snooze):
    """The verdict that postpones a task and stores the step `name` in the same command."""

    def __init__(self, delay: timedelta | None, name: str) -> None:
        super().__init__(delay=delay, reason=name)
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

    def __init__(self, delivery: AsyncDelivery, outbox: Outbox, stopping: threading.Event) -> None:
        self._outbox = outbox
        self._delivery = delivery
        self._stopping = stopping
        self._loop = asyncio.get_running_loop()

    def submit(self, step: NewStep | None) -> Future[HandlerVerdict | None]:
        """Store `step`, or check that a step may start. See `StepSink.submit`."""
        if step is None:
            if self._stopping.is_set():
                return resolve_with(Snooze(delay=0, reason=_STOPPING))
            if not (self._delivery.lost.is_set() or self._delivery.is_settled):
                return resolve_with(None)

        # Either there is a step to store, or the lease is in doubt.
        sending = self._send(step)
        try:
            return asyncio.run_coroutine_threadsafe(sending, self._loop)
        except RuntimeError:  # The loop is closed.
            sending.close()
            return resolve_with(Snooze(delay=0, reason=INTERRUPTED))

    async def _send(self, step: NewStep | None) -> HandlerVerdict | None:
        """Store `step`. Without one, an extension confirms the lease."""
        delivery = self._delivery
        outcome = Outcome.UNKNOWN

        # Repeat the request until its outcome is known, or until it can no longer be sent.
        while not (delivery.is_settled or self._outbox.is_closed):
            try:
                if step is None:
                    outcome = await delivery.extend()
                else:
                    outcome = await delivery.store_step(step.name, step.value)
            except Z4Error as error:
                return Dead(PublicText(f"cannot store a step: {error}"))

            if outcome is not Outcome.UNKNOWN:
                break
            await asyncio.sleep(_RETRY_S)

        if outcome is Outcome.DONE:
            return None
        return Snooze(delay=0, reason=INTERRUPTED)


class StepState(Protocol):
    """The parts of an `AttemptState` that its steps use."""

    task: Task
    step_cipher: StepCipher | None
    cancellation: Cancellation
    has_ended: bool


@dataclass
class _Call:
    """A call of a step or a sleep that has not finished."""

    name: str
    is_stored: bool
    coroutine: Coroutine[Any, Any, Any] | None = None
    asyncio_task: asyncio.Task[Any] | None = None
    """The asyncio task that runs `coroutine`, once it has started."""

    @property
    def is_canceled(self) -> bool:
        """True if the call was canceled before its start, or has not received its cancellation yet."""
        if self.asyncio_task is not None:
            return self.asyncio_task.cancelling() > 0
        return self.coroutine is not None and inspect.getcoroutinestate(self.coroutine) == inspect.CORO_CLOSED


class StepRunner:
    """Implements `Attempt.step`, `Attempt.sleep` and their async forms for one attempt.

    The *key* of a step is the name under which it is stored. It differs only for a signed sleep.
    """

    def __init__(self, attempt: StepState, sink: StepSink) -> None:
        self._attempt = attempt
        self._sink = sink

        self._values = {step.name: step.value for step in attempt.task.steps}
        self._sleeps = {step.name for step in attempt.task.steps if step.wake_at is not None}
        self._unpassed = list(self._values)
        """The keys that earlier attempts have stored and this one has not reached, oldest first."""
        self._exempt: set[str] = set()
        """The keys to which the third rule does not apply."""

        self._used_names: set[str] = set()
        self._call: _Call | None = None
        self._failure: tuple[str, BaseException] | None = None
        """The name and the exception of the step that has failed."""
        self._verdict: Exception | None = None
        self._lock = threading.Lock()

    def raise_verdict(self, error: BaseException | None) -> None:
        """Raise the exception that replaces the handler's outcome, if any. `error` is None if it returned."""
        verdict = self._verdict
        errors = [] if error is None else flatten_errors(error)

        if verdict is None:
            if error is None and self._call is not None and not self._call.is_canceled:
                problem = f"the handler has returned before step {self._call.name!r} finished"
                raise TypeError(PublicText(f"{problem}; await the step"))
            return

        # `Dead` replaces any outcome. Another verdict replaces only a return or `Suspended`, so that it
        # does not hide a different exception of the handler.
        if isinstance(verdict, Dead) or all(isinstance(member, Suspended) for member in errors):
            if isinstance(error, Suspended) and verdict.__context__ is not None:
                # Raising a step's exception again must not hide the exception that has led to it.
                error.__context__ = verdict.__context__
                error.__suppress_context__ = False
            raise verdict

    def close(self) -> None:
        """Drop the exceptions of the attempt, whose frames refer to this object."""
        self._verdict = self._failure = self._call = None

    def allow_changes(self, names: tuple[str, ...]) -> None:
        """Exempt the steps and sleeps `names` from the third rule."""
        for name in names:
            _check_name(name)
            self._exempt.update((name, self._sign_sleep(name)))

    def run(self, name: str, function: Callable[..., Any], invoke: Callable[[], Any]) -> Any:
        """Return the value of the step `name`. Unless it is stored, `invoke` calls `function` to get it."""
        call = self._claim(name)
        with self._running(call):
            if call.is_stored:
                return self._load(name, function)

            serializer = self._prepare(name, function)
            self._wait(self._request_start())

            returned = invoke()
            if inspect.isawaitable(returned):
                if inspect.iscoroutine(returned):
                    returned.close()  # This prevents the warning that it was never awaited.
                problem = f"the function of step {name!r} is asynchronous; use await step_async(...)"
                raise TypeError(PublicText(problem))

            step, value = self._encode(name, returned, serializer)
            self._wait(self._sink.submit(step))
            return value

    def start_async(
        self, name: str, function: Callable[..., Any], invoke: Callable[[], Any]
    ) -> Coroutine[Any, Any, Any]:
        """Return the coroutine of the step `name`. This is the async form of `run`.

        The step is claimed before it is awaited, so that ``gather`` over two steps starts neither.
        """
        call = self._claim(name)
        call.coroutine = self._run_async(call, function, invoke)
        return call.coroutine

    async def _run_async(self, call: _Call, function: Callable[..., Any], invoke: Callable[[], Any]) -> Any:
        with self._running_async(call):
            if call.is_stored:
                return self._load(call.name, function)

            serializer = self._prepare(call.name, function)
            await self._wait_async(self._request_start())

            returned = invoke()
            if isinstance(returned, Awaitable):
                returned = await returned
            if call.is_canceled:
                # The function has caught a cancellation, which matters if the worker requested it.
                self._check_canceled()

            step, value = self._encode(call.name, returned, serializer)
            await self._wait_async(self._sink.submit(step))
            return value

    def sleep(self, name: str, delay: timedelta | float) -> None:
        """Suspend the attempt for `delay`, unless the sleep `name` is stored."""
        call = self._claim(name, is_sleep=True)
        with self._running(call):
            if not call.is_stored:
                verdict = self._prepare_sleep(name, delay)
                self._wait(self._request_start())
                self._end(verdict)

    def start_sleep_async(self, name: str, delay: timedelta | float) -> Coroutine[Any, Any, None]:
        """Claim the sleep `name`, and return its coroutine. This is the async form of `sleep`."""
        call = self._claim(name, is_sleep=True)
        call.coroutine = self._sleep_async(call, delay)
        return call.coroutine

    async def _sleep_async(self, call: _Call, delay: timedelta | float) -> None:
        with self._running_async(call):
            if not call.is_stored:
                verdict = self._prepare_sleep(call.name, delay)
                await self._wait_async(self._request_start())
                self._end(verdict)

    def _prepare_sleep(self, name: str, delay: timedelta | float) -> Sleep:
        """Return the verdict that starts a sleep, after checking that the sleep can be stored."""
        span = to_timedelta(delay, "delay")
        if span.total_seconds() > MAX_DELAY_S:
            raise ValueError(f"delay: must be at most 366 days, got {span}; use several sleeps")

        key = self._sign_sleep(name)
        if problem := find_step_name_problem(key):
            raise ValueError(PublicText(f"invalid step name {name!r}: with its signature, it {problem}"))
        self._check_size(key, "")

        # A delay that is computed from a deadline is negative once the deadline has passed.
        return Sleep(max(span, timedelta(0)), key)

    def _sign_sleep(self, name: str) -> str:
        cipher = self._attempt.step_cipher
        return name if cipher is None else cipher.sign_sleep(name)

    def _claim(self, name: str, *, is_sleep: bool = False) -> _Call:
        """Return the call of the step `name`, or end the attempt if that would break one of the rules."""
        _check_name(name)
        key = self._sign_sleep(name) if is_sleep else name
        call = _Call(name, is_stored=key in self._values)

        with self._lock:
            self._check_active()

            # Rule 1: steps run one at a time. A step that was canceled counts as failed instead.
            running = self._call
            if running is not None:
                if not running.is_canceled:
                    self._end_if(self._refuse_overlap(call, running))
                self._failure = running.name, asyncio.CancelledError()

            # Rule 2: no step starts after a failed one.
            if self._failure is not None:
                self._end_if(_refuse_after_failure(name, *self._failure))

            if name in self._used_names:
                problem = f"the step name {name!r} is used twice in one attempt"
                raise ValueError(PublicText(f"{problem}; in a loop, add the item to it"))
            if name in self._values and is_sleep != (name in self._sleeps):
                raise ValueError(PublicText(f"the step name {name!r} is used for both a step and a sleep"))

            # Rule 3: a new step starts only after all stored ones have been passed.
            if call.is_stored:
                self._unpassed.remove(key)
            elif key not in self._exempt:
                self._check_all_passed(name)

            self._used_names.add(name)
            self._call = call

        return call

    def _refuse_overlap(self, call: _Call, running: _Call) -> HandlerVerdict:
        problem = (
            f"steps run one at a time, but step {call.name!r} was called before step {running.name!r} had "
            "finished. Await each step, call no step or sleep inside a step, and run concurrent calls inside "
            "one step"
        )

        if call.is_stored or running.is_stored:
            # Another version of the code or of z4 has run these steps, and can still finish the task.
            return postpone_incompatible(self._attempt.task, problem)

        # Each retry would start the running step again, and would never store it.
        return Dead(PublicText(f"{problem}. A redrive then continues after the stored steps"))

    def _check_all_passed(self, name: str) -> None:
        """End the attempt if starting the new step `name` would skip a stored step that is not exempt."""
        for key in self._unpassed:
            if key in self._exempt:
                continue

            # The message names a signed sleep without its signature.
            unsigned, _, _ = key.rpartition(" #")
            is_signed_sleep = self._sign_sleep(unsigned) == key
            skipped = unsigned if is_signed_sleep else key

            # A stored reason is truncated, so the warning precedes the remedy.
            problem = (
                f"a resumed task must pass its stored steps first, but {name!r} comes before "
                f"{skipped!r}. Make decisions inside steps. To run the new step, even if it was only "
                "renamed, use allow_step_changes"
            )
            self._end_if(postpone_incompatible(self._attempt.task, problem))

    @contextmanager
    def _running(self, call: _Call) -> Iterator[None]:
        """Record an exception of the block as the failure of `call`, and mark `call` as finished."""
        try:
            self._check_active()
            yield
        except BaseException as error:
            if not self._attempt.has_ended:
                self._failure = call.name, error
            _add_note(error, f"{STEP_NOTE_PREFIX}{call.name!r}")
            raise
        finally:
            self._call = None

    @contextmanager
    def _running_async(self, call: _Call) -> Iterator[None]:
        call.coroutine = None
        call.asyncio_task = asyncio.current_task()

        with self._running(call):
            try:
                yield
            except asyncio.CancelledError:
                # Set the verdict, in case the handler catches the worker's cancellation and returns.
                with suppress(Suspended):
                    self._check_canceled()
                raise

    def _prepare(self, name: str, function: Callable[..., Any]) -> Serializer:
        """Reject a step that could never be stored before it has any effect, and return its serializer."""
        if not callable(function):
            raise TypeError(f"step {name!r} needs a function; write step(name, f, x), not step(name, f(x))")
        self._check_size(name, "")

        is_confidential = self._attempt.step_cipher is not None
        serializer = build_result_serializer(function, is_confidential=is_confidential)
        serializer.check_result_storable()
        return serializer

    def _decrypt(self, key: str) -> bytes:
        cipher = self._attempt.step_cipher
        stored = self._values[key].encode()
        return stored if cipher is None else cipher.decrypt(stored, key)

    def _load(self, name: str, function: Callable[..., Any]) -> Any:
        is_confidential = self._attempt.step_cipher is not None
        try:
            serializer = build_result_serializer(function, is_confidential=is_confidential)
            return serializer.load_result(self._decrypt(name))
        except Exception as error:  # A validator may raise anything for data that it does not expect.
            problem = f"cannot load the value of step {name!r}: {error}"
            self._end(postpone_incompatible(self._attempt.task, problem))

    def _encode(self, name: str, returned: object, serializer: Serializer) -> tuple[NewStep, Any]:
        """Return the step to store, and the value as a later attempt would load it."""
        if inspect.isgenerator(returned) or inspect.isasyncgen(returned):
            raise TypeError(PublicText(f"step {name!r} returns a generator, which would not run; use a list"))

        # The value may be incomplete if the function has noticed a cancellation, or has caught a refusal.
        if self._attempt.cancellation.is_noticed:
            self._end(Snooze(delay=0, reason=INTERRUPTED))
        self._check_active()

        cipher = self._attempt.step_cipher
        try:
            data = serializer.encode_step(returned)
            value = serializer.load_result(data)
        except Exception as error:  # A retry would repeat the step's effects and fail again.
            # Only the serializer of an encrypted step never quotes the value.
            problem = (
                f"step {name!r} finished, but its value cannot be stored, so a redrive repeats this step: "
                f"{error}"
            )
            if cipher is not None:
                problem = PublicText(problem)
            self._end(Dead(problem))

        stored = data if cipher is None else cipher.encrypt(data, name)
        text = stored.decode()
        self._check_size(name, text)
        self._values[name] = text
        return NewStep(name, text), value

    def _check_size(self, key: str, value: str) -> None:
        """End the attempt if storing `value` under `key` would exceed a limit on the task's steps."""
        steps = [*self._values.items(), (key, value)]
        bytes_by_name = {name.encode(): len((name + text).encode()) for name, text in steps}
        if excess := find_step_excess(bytes_by_name):
            problem = f"cannot store step {key!r}: the task would have {excess}"
            self._end(Dead(PublicText(f"{problem}. Return IDs, or split the task. A redrive runs this step")))

    def _request_start(self) -> Future[HandlerVerdict | None]:
        self._check_canceled()
        return self._sink.submit(None)

    def _wait(self, future: Future[HandlerVerdict | None]) -> None:
        try:
            self._end_if(future.result())
        except CancelledError:  # The worker's event loop has stopped.
            self._end(Snooze(delay=0, reason=INTERRUPTED))

    async def _wait_async(self, future: Future[HandlerVerdict | None]) -> None:
        # A step that has finished is stored even if the handler is canceled in the meantime.
        if not future.done():
            response = asyncio.wrap_future(future)
            await asyncio.wait([response])
            response.result()  # If the sink has canceled the request, this cancels the handler.
        self._end_if(future.result())

    def _check_active(self) -> None:
        if self._attempt.has_ended:
            raise Suspended("cannot run a step, because its attempt has ended")
        self._end_if(self._verdict)

    def _check_canceled(self) -> None:
        # `Attempt.is_canceled` would give up a doubtful lease, which the sink can still confirm.
        cancellation = self._attempt.cancellation
        if cancellation.reason or cancellation.is_noticed:
            cancellation.mark_noticed()
            self._end(Snooze(delay=0, reason=INTERRUPTED))

    def _end_if(self, verdict: Exception | None) -> None:
        if verdict is not None:
            # A canceled attempt is settled by the reason for its cancellation, such as its timeout.
            self._check_canceled()
            self._end(verdict)

    def _end(self, verdict: Exception) -> NoReturn:
        """Unwind the handler, and record `verdict` unless the attempt already has one."""
        if self._verdict is None:
            self._verdict = verdict
            # Middleware must see a permanent failure, so that it can report it.
            if isinstance(verdict, Dead):
                raise verdict from verdict.__cause__

        raise Suspended(
            PublicText(f"a step has ended the attempt with {type(self._verdict).__name__}")
        ) from None


def _check_name(name: str) -> None:
    if problem := find_step_name_problem(name):
        raise ValueError(f"invalid step name {name!r}: it {problem}")
    if name.encode().endswith(ANNOTATION_ENDINGS):
        raise ValueError(f"invalid step name {name!r}: its suffix in brackets is reserved")


def _refuse_after_failure(name: str, failed_name: str, error: BaseException) -> Exception:
    """Return the exception of a failed step, with a note that the step `name` was refused."""
    if not isinstance(error, Exception):
        # A cancellation must not be raised again, so an ordinary exception stands for it.
        outcome = "was canceled" if isinstance(error, asyncio.CancelledError) else "was interrupted"
        cause = error
        error = RuntimeError(PublicText(f"step {failed_name!r} {outcome}"))
        error.__cause__ = cause

    remedy = (
        "To continue after an error or a timeout, handle it inside the step's function and return a value"
    )
    _add_note(error, f"{REFUSAL_NOTE_PREFIX}, so step {name!r} did not run. {remedy}")
    return error


def _add_note(error: BaseException, note: str) -> None:
    # The stored error of a group consists of its members, or of only its verdict if it has one.
    with suppress(Exception):  # The exception may be immutable.
        first, *others = flatten_errors(error)
        verdicts = [other for other in others if isinstance(other, HandlerVerdict)]
        for member in (first, *verdicts):
            member.add_note(PublicText(note))
