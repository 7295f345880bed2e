"""Runs the steps of an attempt, and skips the steps that earlier attempts have stored.

A step is identified by its name. If an attempt must not continue, `StepRunner` records the *verdict* that
will settle the task, and unwinds the handler with `Suspended`. The verdict applies even if the handler
catches that exception.

The exception of a step is stored when the task continues with another step or a sleep. Later attempts then
raise it again, so that they take the same path.

A timeout that cancels no step cannot be replayed. Instead, the next step gets a *mark*, and later attempts
start no new step until they have reached the marked one.
"""

from __future__ import annotations

import asyncio
import hashlib
import inspect
import json
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from functools import cached_property
from typing import Any, Final, NamedTuple, NoReturn, Protocol

from z4sql.client.consumer.leases import INTERRUPTED, Delivery
from z4sql.client.consumer.outbox import Outcome
from z4sql.client.errors import (
    MAX_DELAY_S,
    Dead,
    HandlerVerdict,
    PublicText,
    Retry,
    Snooze,
    Z4Error,
    flatten_errors,
)
from z4sql.client.model import Task, to_timedelta
from z4sql.client.serialization.equality import to_json
from z4sql.client.serialization.serializer import Serializer, build_result_serializer
from z4sql.client.workers import stored_errors
from z4sql.client.workers.branches import (
    Branch,
    RaisedError,
    ReplayOrder,
    count_cancellations,
    current_branch,
)
from z4sql.client.workers.deploys import postpone_incompatible
from z4sql.client.workers.timeouts import find_handled_timeout
from z4sql.proto.failures import FAILED_STEP_PREFIX, STEP_NOTE_PREFIX
from z4sql.proto.fields import MAX_NAME_BYTES, StepSuffix, find_step_excess, find_step_name_problem

_RETRY_S: Final = 0.05
_STOPPING: Final = PublicText("the worker is stopping, so another one runs the next step")
_REPLAY_TIMED_OUT: Final = PublicText(
    "the task has canceled a step that an earlier attempt had finished, so it would take another path"
)
_FAILURE_PREFIX: Final = FAILED_STEP_PREFIX.encode()
"""The start of a stored failure. It is not JSON, so a worker of release 0.4.0 postpones the task."""
_CANCELLATION_MARGIN_S: Final = 5.0
"""How much later than in the original attempt a task may cancel a step whose cancellation is stored."""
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
    has_ended: bool
    branch: Branch | None

    @property
    def is_canceled(self) -> bool:
        """True if the handler must stop."""


class _Call(NamedTuple):
    """One call of a step's function."""

    name: str
    key: str
    """The name under which the call is stored. Each further try of a step has its own."""
    branch: Branch
    enclosing: tuple[str, ...]


@dataclass
class _Failure:
    """The failure of a call. `elapsed_s` counts from the attempt's first step."""

    call: _Call
    raised: RaisedError
    elapsed_s: float
    position: int
    """The number of records that the task had at that time. The failure itself is stored later."""
    is_passed: bool = False


class _StepCoroutine(Coroutine[Any, Any, Any]):
    """The coroutine of an async step, which stays in `unawaited` until it starts or is canceled."""

    def __init__(
        self, name: str, coroutine: Coroutine[Any, Any, Any], unawaited: set[_StepCoroutine]
    ) -> None:
        self.name = name
        self.branch = current_branch()
        self._coroutine = coroutine
        self._unawaited = unawaited
        unawaited.add(self)

    def _start(self) -> Coroutine[Any, Any, Any]:
        self._unawaited.discard(self)
        return self._coroutine

    def send(self, value: Any) -> Any:
        return self._start().send(value)

    def throw(self, *error: Any) -> Any:
        return self._start().throw(*error)

    def close(self) -> None:
        self._start().close()

    def __await__(self) -> Generator[Any, None, Any]:
        return self._start().__await__()


class StepRunner:
    """Implements `Attempt.step`, `Attempt.step_async` and `Attempt.sleep` for one attempt."""

    def __init__(self, attempt: StepState, sink: StepSink) -> None:
        self.verdict: HandlerVerdict | None = None
        """The verdict that ends the attempt, after which no step starts."""
        self._attempt = attempt
        self._sink = sink
        self._values = {step.name: step.value for step in attempt.task.steps}
        self._sleeps = {step.name for step in attempt.task.steps if step.wake_at is not None}
        self._used_names: dict[str, tuple[str, ...]] = {}
        """The running and finished steps, each with the steps that enclose it."""
        self._calls: dict[_Call, int] = {}
        """The running calls, each with the number of cancellations that its branch had before."""
        self._failures: list[_Failure] = []
        self._failure_writes: list[Future[HandlerVerdict | None]] = []
        self._expected_steps: dict[str, str] = {}
        """The step that must follow each failure that was rebuilt without some of its details."""
        self._unawaited: set[_StepCoroutine] = set()
        self._unreached = dict.fromkeys(self._values)
        """The records of earlier attempts that this one has not reached."""
        self._timeouts_s: dict[tuple[str, ...], float] = {}
        """The total length of the expired timeouts that have no mark yet, by their enclosing steps."""
        self._handled_timeout: BaseException | None = None
        self._has_other_timeouts = False
        """True if a stored step was reached after a timeout in only one of two attempts."""
        self._replay_order = ReplayOrder()
        self._started_at_s = time.monotonic()
        self._running: set[Future[None]] = set()
        """A future for the end of each running step."""
        self._interrupted_names: set[str] = set()
        """The steps in which the verdict was raised. A value or an error that follows it is meaningless."""
        self._errors: list[BaseException] = []
        """The exceptions with which the other steps have failed."""
        self._lock = threading.RLock()

    def raise_verdict(self, error: BaseException | None) -> None:
        """Raise the exception that replaces the handler's outcome, if any. `error` is None if it returned."""
        errors = [] if error is None else flatten_errors(error)
        if self.verdict is not None and all(map(self._is_overridden, errors)):
            raise self.verdict from None
        if error is None:
            if self._replay_order.has_timed_out:
                raise Retry(_REPLAY_TIMED_OUT)
            self._check_awaited(None)
            if (self._has_other_timeouts or () in self._timeouts_s) and (skipped := self._find_skipped(())):
                raise _build_detour(skipped)
            for key in self._expected_steps:
                raise self._build_divergence(key)
        origins = [one for leaf in errors if not isinstance(leaf, Dead) for one in (leaf, leaf.__cause__)]
        for failure in self._failures:
            leaves = flatten_errors(failure.raised.error)
            if failure.call.key in self._values and any(one is leaf for one in origins for leaf in leaves):
                problem = (
                    f"the task has continued past the failure of step {failure.call.name!r}, so a retry "
                    "would not run that step again. To start over, redrive the task with --discard-steps"
                )
                raise Dead(PublicText(problem)) from error

    def close(self) -> None:
        """Drop the exceptions of the attempt, whose frames refer to this object."""
        self._errors, self._failures, self._handled_timeout = [], [], None

    def on_timeout(self, branch: Branch | None, length_s: float) -> None:
        """Record that a timeout interrupts `branch`, unless it cancels a step, which is stored anyway."""
        enclosing = _enclosing_steps.get()
        if not any((call.branch, call.enclosing) == (branch, enclosing) for call in self._calls.copy()):
            self._timeouts_s[enclosing] = self._timeouts_s.get(enclosing, 0) + length_s

    def _reach(self, key: str) -> None:
        """Compare the timeouts before the step `key` with those of earlier attempts."""
        if (error := find_handled_timeout()) is not None and error is not self._handled_timeout:
            self._handled_timeout = error
            notes = [note for one in (error, error.__context__) for note in getattr(one, "__notes__", ())]
            if not any(str(note).startswith(STEP_NOTE_PREFIX) for note in notes):
                self.on_timeout(None, 0)
        if (mark := _add_suffix(key, StepSuffix.AFTER_TIMEOUT)) in self._unreached:
            self._has_other_timeouts |= self._timeouts_s.pop(_enclosing_steps.get(), None) is None
        for reached in (
            key,
            mark,
            _add_suffix(key, StepSuffix.CANCELED),
            _add_suffix(key, StepSuffix.INNER_STEPS),
        ):
            self._unreached.pop(reached, None)

    def _find_skipped(self, enclosing: tuple[str, ...]) -> dict[str, float]:
        """Return the records that must be reached before a new step, each with the length of its timeouts."""
        skipped, is_in_doubt = {}, self._has_other_timeouts or enclosing in self._timeouts_s
        for key in self._unreached.copy():
            if key.endswith(f" [{StepSuffix.AFTER_TIMEOUT}]"):
                with self._postpone_if_unreadable(key):
                    mark = json.loads(self._unseal(key))
                    if tuple(mark["inside"]) == enclosing:
                        skipped[key] = float(mark["timeout_s"])
            elif (
                is_in_doubt
                and key not in self._used_names
                and not key.endswith(f" [{StepSuffix.INNER_STEPS}]")
            ):
                skipped[key] = 0
        return skipped

    def _follow_path(self, key: str, *, can_wait: bool) -> Iterator[float]:
        """Yield delays in seconds until the new step `key` may start, and mark it if it follows a timeout.

        Meanwhile, other branches can reach their stored steps, and a timeout can expire again.
        """
        enclosing, started_s = _enclosing_steps.get()[:-1], time.monotonic()
        if (mark := _add_suffix(key, StepSuffix.AFTER_TIMEOUT)) in self._values:
            return
        limit_s = 0.0
        while skipped := self._find_skipped(enclosing):
            limit_s = limit_s or sum(skipped.values()) + _CANCELLATION_MARGIN_S
            if not can_wait or time.monotonic() - started_s > limit_s:
                self._end_if(_build_detour(skipped))
            yield _RETRY_S
            self._end_if(self.verdict)
        if (length_s := self._timeouts_s.pop(enclosing, None)) is not None:
            self._check_canceled(None)
            step = self._seal(mark, to_json({"timeout_s": round(length_s, 3), "inside": list(enclosing)}))
            self._failure_writes.append(self._sink.submit(step))

    def _wait_for_path(self, key: str) -> None:
        branch = current_branch()
        can_wait = isinstance(branch, threading.Thread) and branch is not self._attempt.branch
        for delay_s in self._follow_path(key, can_wait=can_wait):
            time.sleep(delay_s)
        self._wait_for_failures()

    def _is_overridden(self, error: BaseException) -> bool:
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
        if inspect.iscoroutinefunction(function):
            raise _build_async_error(name)
        with self._claim(name) as key:
            self._wait_for_failures()
            if key in self._values:
                if (failure := self._load_failure(key)) is not None:
                    with self._record_failure(name, key):
                        self._raise_again(key, failure)
                return self._load(key, function)
            serializer = self._prepare(key, function)
            self._wait_for_path(key)
            self._submit(None)
            with self._record_failure(name, key):
                returned = call()
            if inspect.isawaitable(returned):
                if inspect.iscoroutine(returned):
                    returned.close()
                raise _build_async_error(name)
            steps, value = self._encode(name, key, returned, serializer)
            for step in steps:
                self._submit(step)
            return value

    def start_async(
        self, name: str, function: Callable[..., Any], call: Callable[[], Any]
    ) -> Coroutine[Any, Any, Any]:
        """Return the coroutine of the step `name`. This is the async form of `run`."""
        return _StepCoroutine(name, self._run_and_wait(name, function, call), self._unawaited)

    async def _run_and_wait(self, name: str, function: Callable[..., Any], call: Callable[[], Any]) -> Any:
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
        with self._claim(name) as key:
            canceled_key = _add_suffix(key, StepSuffix.CANCELED)
            if key in self._values:
                return await self._replay(
                    name, canceled_key if canceled_key in self._values else key, function
                )
            serializer = self._prepare(key, function)
            for delay_s in self._follow_path(key, can_wait=True):
                await asyncio.sleep(delay_s)
            with self._record_failure(name, key):
                await self._wait_for_failures_async()
                await self._submit_async(None)
                if isinstance(returned := call(), Awaitable):
                    returned = await returned
            if (running := asyncio.current_task()) is not None and running.cancelling():
                # The function has caught a cancellation, which matters if the worker requested it.
                self._check_canceled(None)
            steps, value = self._encode(name, key, returned, serializer)
            with self._record_failure(name, canceled_key):
                for write in [self._sink.submit(step) for step in steps]:
                    await self._wait_async(write)
            return value

    async def _replay(self, name: str, key: str, function: Callable[..., Any]) -> Any:
        """Return or raise the stored outcome of a step, after the steps that finished before it."""
        index = list(self._values).index(key)
        if (failure := self._load_failure(key)) is not None:
            with self._record_failure(name, key):
                await self._wait_for_failures_async()
                if "canceled_after_s" in failure:
                    # The timeout or the race that has canceled the step does so again.
                    await asyncio.sleep(failure["canceled_after_s"] + _CANCELLATION_MARGIN_S)
                else:
                    rank = failure.get("position", index), index + 1
                    await self._replay_order.wait(rank, defers_cancel=True)
                self._raise_again(key, failure)
        await self._replay_order.wait((index + 1, 0))
        await self._wait_for_failures_async()
        return self._load(key, function)

    def sleep(self, name: str, duration: timedelta | float) -> None:
        """Suspend the attempt for `duration`, unless the step `name` is stored."""
        with self._claim(name, is_sleep=True) as key:
            name = self._sign_sleep(name)
            self._unreached.pop(name, None)
            if name not in self._values:
                self._check_awaited(current_branch())
                if (span := to_timedelta(duration, "duration")).total_seconds() > MAX_DELAY_S:
                    raise ValueError(f"duration: must be at most 366 days, got {span}; use several sleeps")
                # A duration that is computed from a deadline is negative once the deadline has passed.
                verdict = Sleep(max(span, timedelta(0)), name)
                self._wait_for_path(key)
                self._reserve(name, "")
                self._submit(None)
                self._end(verdict)
            self._wait_for_failures()

    def _sign_sleep(self, name: str) -> str:
        signed = name if (cipher := self._attempt.step_cipher) is None else cipher.sign_sleep(name)
        if problem := find_step_name_problem(signed):
            raise ValueError(PublicText(f"invalid step name {name!r}: with its signature, it {problem}"))
        return signed

    @contextmanager
    def _claim(self, name: str, *, is_sleep: bool = False) -> Iterator[str]:
        """Use the name of a step, and yield the key of this call. A step that fails can be called again."""
        if problem := find_step_name_problem(name):
            raise ValueError(f"invalid step name {name!r}: it {problem}")
        if self._attempt.has_ended:
            raise Suspended(f"cannot start step {name!r}, because its attempt has ended")
        self._end_if(self.verdict)
        if self._replay_order.has_timed_out:
            self._end_if(Retry(_REPLAY_TIMED_OUT))
        with self._lock:
            # A task may cancel a step and continue without waiting for it.
            for call, count in self._calls.copy().items():
                if count_cancellations(call.branch) > count and call.branch is not current_branch():
                    self._add_failure(call, asyncio.CancelledError())
            tries = sum(failure.call.name == name for failure in self._failures)
            key = _add_suffix(name, f"try {tries + 1}") if tries else name
            if name in self._used_names or key in self._used_names:
                problem = f"the step name {name!r} is used twice in one attempt"
                raise ValueError(PublicText(f"{problem}; in a loop, add the item to it"))
            if (tries or name in self._values) and is_sleep != (name in self._sleeps):
                raise ValueError(PublicText(f"the step name {name!r} is used for both a step and a sleep"))
            self._pass_failures(name)
            self._reach(key)
            self._used_names[name] = self._used_names[key] = _enclosing_steps.get()
        finished: Future[None] = Future()
        self._running.add(finished)
        token = _enclosing_steps.set((*_enclosing_steps.get(), name))
        try:
            yield key
        except BaseException as error:
            if key not in self._values:
                self._release(name, key)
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

    def _release(self, name: str, key: str) -> None:
        """Allow another call of a step that has no value, and of the steps inside it."""
        with self._lock:
            self._used_names = {
                used: enclosing
                for used, enclosing in self._used_names.items()
                if used not in (name, key) and name not in enclosing
            }
            self._failures = [failure for failure in self._failures if name not in failure.call.enclosing]

    def _check_awaited(self, branch: Branch | None) -> None:
        """Raise `TypeError` if `branch`, or any branch if it is None, has not awaited an async step."""
        for call in self._unawaited.copy():
            tasks = asyncio.all_tasks(call.branch.get_loop()) if isinstance(call.branch, asyncio.Task) else ()
            task = next((task for task in tasks if task.get_coro() is call), None)
            if (task is None and branch in (None, call.branch)) or (
                task and not (branch or task.cancelling())
            ):
                raise TypeError(PublicText(f"step {call.name!r} was never awaited; add await"))

    @contextmanager
    def _record_failure(self, name: str, key: str) -> Iterator[None]:
        call = _Call(name, key, current_branch(), _enclosing_steps.get()[:-1])
        self._calls[call] = count_cancellations(call.branch)
        try:
            yield
        except (Exception, asyncio.CancelledError) as error:
            if call in self._calls:
                self._add_failure(call, error)
            raise
        else:
            if call not in self._calls:
                raise asyncio.CancelledError  # The function has ignored a cancellation that is stored.
        finally:
            self._calls.pop(call, None)

    def _add_failure(self, call: _Call, error: BaseException) -> None:
        raised = RaisedError(error, call.branch, self._attempt.branch or call.branch)
        with self._lock:
            del self._calls[call]
            self._release(call.name, call.key)
            elapsed_s = time.monotonic() - self._started_at_s
            self._failures.append(_Failure(call, raised, elapsed_s, len(self._values)))

    def _pass_failures(self, next_name: str) -> None:
        """Start to store the failures that the task leaves behind by starting the step `next_name`."""
        for failure in self._failures:
            is_retried = failure.call.name == next_name
            if failure.is_passed or not (is_retried or failure.raised.is_passed()):
                continue
            failure.is_passed = True
            # The order of the steps is repeatable only within one branch.
            follower = next_name if failure.call.branch is current_branch() else ""
            if self._expected_steps.pop(failure.call.key, follower) != follower and follower:
                self._end(self._build_divergence(failure.call.key))
            if failure.call.key not in self._values:
                self._check_canceled(None)
                step = self._seal(failure.call.key, self._encode_failure(failure, follower))
                self._failure_writes.append(self._sink.submit(step))

    def _wait_for_failures(self) -> None:
        for write in self._failure_writes.copy():
            self._wait(write)

    async def _wait_for_failures_async(self) -> None:
        for write in self._failure_writes.copy():
            await self._wait_async(write)

    def _encode_failure(self, failure: _Failure, follower: str) -> bytes:
        error = failure.raised.error
        if isinstance(error, asyncio.CancelledError):
            return _FAILURE_PREFIX + to_json({"canceled_after_s": round(failure.elapsed_s, 3)})
        try:
            stored_errors.rebuild(stored := stored_errors.describe(error))
            return _FAILURE_PREFIX + to_json(
                {"error": stored, "next": follower, "position": failure.position}
            )
        except Exception:  # Both functions run code of the exception's class.
            problem = f"cannot store the {type(error).__name__} that step {failure.call.name!r} has raised"
            self._end(Dead(PublicText(f"{problem}. {stored_errors.REMEDY}")))

    def _load_failure(self, key: str) -> dict[str, Any] | None:
        with self._postpone_if_unreadable(key):
            data = self._unseal(key)
            return (
                dict(json.loads(data[len(_FAILURE_PREFIX) :])) if data.startswith(_FAILURE_PREFIX) else None
            )

    def _raise_again(self, key: str, failure: dict[str, Any]) -> NoReturn:
        if "canceled_after_s" in failure:
            problem = f"an earlier attempt has canceled step {key!r} and continued, but this one does not"
            self._end(Dead(PublicText(f"{problem}. Put the timeout inside the step's function")))
        with self._postpone_if_unreadable(key):
            error, is_complete = stored_errors.rebuild(failure["error"])
            if failure["next"] and not is_complete:
                self._expected_steps[key] = failure["next"]
        try:
            raise error
        finally:
            del error  # Its traceback refers to this frame, and would retain the handler's objects.

    def _build_divergence(self, key: str) -> Dead:
        problem = (
            f"the task takes another path than before after the failure of step {key!r}, whose exception "
            "could be stored only in part"
        )
        return Dead(PublicText(f"{problem}. {stored_errors.REMEDY}"))

    def _prepare(self, name: str, function: Callable[..., Any]) -> Serializer:
        """Reject a step that could never be stored before it has any effect, and return its serializer."""
        if not callable(function):
            raise TypeError(f"step {name!r} needs a function; write step(name, f, x), not step(name, f(x))")
        with self._lock:
            self._check_size(name, "")
        serializer = build_result_serializer(function, is_confidential=self._attempt.step_cipher is not None)
        serializer.check_result_storable()
        return serializer

    def _load(self, key: str, function: Callable[..., Any]) -> Any:
        with self._postpone_if_unreadable(key):
            if (index := _add_suffix(key, StepSuffix.INNER_STEPS)) in self._values:
                inner_names = dict.fromkeys(json.loads(self._unseal(index)), _enclosing_steps.get())
                with self._lock:
                    self._used_names |= inner_names
            is_confidential = self._attempt.step_cipher is not None
            serializer = build_result_serializer(function, is_confidential=is_confidential)
            return serializer.load_result(self._unseal(key))

    @contextmanager
    def _postpone_if_unreadable(self, key: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # A validator may raise anything for data that it does not expect.
            problem = f"cannot load the value of step {key!r}: {error}"
            self._end(postpone_incompatible(self._attempt.task, problem))

    def _unseal(self, key: str) -> bytes:
        cipher, stored = self._attempt.step_cipher, self._values[key].encode()
        return stored if cipher is None else cipher.decrypt(stored, key)

    def _seal(self, key: str, data: bytes) -> NewStep:
        """Return the step that stores `data`, and reserve its space."""
        if (cipher := self._attempt.step_cipher) is not None:
            data = cipher.encrypt(data, key)
        self._reserve(key, data.decode())
        return NewStep(key, data.decode())

    def _encode(
        self, name: str, key: str, returned: object, serializer: Serializer
    ) -> tuple[list[NewStep], Any]:
        """Return the steps to store, and the value as a later attempt would load it."""
        if inspect.isgenerator(returned) or inspect.isasyncgen(returned):
            raise TypeError(PublicText(f"step {name!r} returns a generator, which would not run; use a list"))
        attempt = self._attempt
        if attempt.has_seen_cancellation:
            # The function may have returned early, so its value may be incomplete.
            self._end(Snooze(0, INTERRUPTED))
        if name in self._interrupted_names:
            self._end_if(self.verdict)
        try:
            value = serializer.load_result(data := serializer.encode_result(returned, is_step=True))
        except Exception as error:  # A retry would repeat the step's effects and fail again.
            # Only the serializer of an encrypted step never quotes the value.
            problem = f"step {name!r} finished, but its value cannot be stored: {error}"
            self._end(Dead(problem if attempt.step_cipher is None else PublicText(problem)))
        steps = []
        with self._lock:
            inner_failures = [
                failure.call.name for failure in self._failures if name in failure.call.enclosing
            ]
            inner_names = {used for used, enclosing in self._used_names.items() if name in enclosing}
            self._used_names |= dict.fromkeys(inner_failures, _enclosing_steps.get())
            self._failures = [failure for failure in self._failures if name not in failure.call.enclosing]
            # Later attempts skip the inner steps, and would not notice that another step reuses a name.
            if inner_names and (index := _add_suffix(key, StepSuffix.INNER_STEPS)) not in self._values:
                steps.append(self._seal(index, to_json(sorted(inner_names))))
        return [*steps, self._seal(key, data)], value

    def _reserve(self, name: str, value: str) -> None:
        with self._lock:
            self._check_size(name, value)
            self._values[name] = value

    def _check_size(self, name: str, value: str) -> None:
        steps = [*self._values.items(), (name, value)]
        if excess := find_step_excess({key.encode(): len((key + text).encode()) for key, text in steps}):
            problem = (
                f"cannot store step {name!r}: the task would have {excess}. Return IDs, or split the task"
            )
            self._end(Dead(PublicText(problem)))

    def _submit(self, step: NewStep | None) -> None:
        self._check_canceled(step)
        self._wait(self._sink.submit(step))

    def _wait(self, future: Future[HandlerVerdict | None]) -> None:
        try:
            self._end_if(future.result())
        except CancelledError:  # The worker's event loop has stopped.
            self._end(Snooze(0, INTERRUPTED))

    async def _submit_async(self, step: NewStep | None) -> None:
        self._check_canceled(step)
        await self._wait_async(self._sink.submit(step))

    async def _wait_async(self, future: Future[HandlerVerdict | None]) -> None:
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


def _add_suffix(name: str, suffix: str) -> str:
    """Return the name of a further record of the step `name`."""
    text = f"{name} [{suffix}]"
    is_valid = len(text.encode()) <= MAX_NAME_BYTES
    return text if is_valid else f"{hashlib.sha256(name.encode()).hexdigest()} [{suffix}]"


def _build_detour(skipped: Iterable[str]) -> Retry:
    problem = (
        "a timeout between steps has expired in only one of two attempts, so the task would take another "
        f"path than the one to step {next(iter(skipped))!r}"
    )
    return Retry(PublicText(f"{problem}. Put the timeout inside a step's function, and return its outcome"))


def _build_async_error(name: str) -> TypeError:
    return TypeError(PublicText(f"the function of step {name!r} is asynchronous; use await step_async(...)"))
