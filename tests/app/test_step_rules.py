"""The three rules keep a resumed task on its path, and each refusal names its rule and the remedy."""

from __future__ import annotations

import asyncio
import gc
import traceback
import warnings
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.app.captured_tasks import capture, capture_async
from z4sql.app.capture import CapturedTask
from z4sql.client import Attempt, Dead, Retry, Snooze
from z4sql.client.workers.steps import Suspended


@pytest.fixture
def never_awaited() -> Iterator[None]:
    """Ignore the coroutines that a test abandons, which would otherwise warn during a later test."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        yield
        gc.collect()


def throw(error: BaseException) -> None:
    raise error


def list_steps(task: CapturedTask) -> list[str]:
    return [step.name for step in task.steps]


@pytest.mark.usefixtures("never_awaited")
@pytest.mark.parametrize("case", ["gather", "task group", "missing await", "nested", "sleep", "thread"])
def test_overlapping_steps_make_the_task_dead_and_the_second_never_runs(case: str) -> None:
    effects: list[str] = []

    async def act(name: str) -> None:
        effects.append(name)

    async def overlap(attempt: Attempt) -> None:
        first, second = (partial(attempt.step_async, name, act, name) for name in ("first", "second"))
        match case:
            case "gather":
                await asyncio.gather(first(), second())
            case "task group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(first())
                    group.create_task(second())
            case "missing await":
                first()
                await second()
            case "nested":
                await attempt.step_async("first", second)
            case "sleep":
                await attempt.step_async("first", attempt.sleep_async, "second", 1)
            case "thread":
                with ThreadPoolExecutor() as pool:
                    attempt.step("first", lambda: repr(pool.submit(attempt.step, "second", int).exception()))

    async def body(attempt: Attempt) -> None:
        attempt.step("earlier", int)
        with suppress(BaseException):
            await overlap(attempt)

    with pytest.raises(
        Dead, match=r"one at a time.*'second' was called before step 'first'.*inside one step"
    ):
        (task := capture_async(body)).run()
    assert (task.state, effects, list_steps(task)) == ("dead", [], ["earlier"])


@pytest.mark.parametrize("encrypt", [[], ["secret"]])
@pytest.mark.parametrize("case", ["finally", "fallback", "sleep", "same name", "ignored"])
def test_step_after_a_failure_is_refused_and_a_retry_repeats_only_the_failed_step(
    case: str, encrypt: list[str]
) -> None:
    effects: list[str] = []

    def ship() -> None:
        effects.append("ship")
        if effects.count("ship") == 1:
            try:
                raise KeyError("route")
            except KeyError:
                raise ConnectionError("carrier is down")  # noqa: B904 - The context must survive.

    def body(attempt: Attempt) -> None:
        attempt.step("charge", effects.append, "charge")
        try:
            attempt.step("ship", ship)
        except ConnectionError:
            match case:
                case "fallback":
                    attempt.step("post", effects.append, "post")
                case "sleep":
                    attempt.sleep("pause", 1)
                case "same name":
                    while True:
                        with suppress(Exception):
                            attempt.step("ship", ship)
                case "ignored":
                    with suppress(BaseException):
                        attempt.step("post", effects.append, "post")
                    return
        finally:
            if case == "finally":
                attempt.step("unlock", int)

    with pytest.raises(ConnectionError) as raised:
        (task := capture(body, encrypt=encrypt)).run()
    assert "KeyError: 'route'" in "".join(traceback.format_exception(raised.value))
    assert (task.state, list_steps(task)) == ("scheduled", ["charge"])
    assert task.last_error.startswith("ConnectionError") and ("is down" in task.last_error) != bool(encrypt)
    assert "(in step 'ship') (no step starts after a failed one, so step " in task.last_error
    assert task.last_error.endswith("inside the step's function and return a value)")
    task.run()
    assert (task.state, effects) == ("done", ["charge", "ship", "ship"])


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (Dead("own"), "dead"),
        (Retry("own"), "scheduled"),
        (Snooze(delay=1, reason="own"), "scheduled"),
        (ExceptionGroup("several", [OSError("own")]), "scheduled"),
    ],
)
def test_refusal_retains_the_exception_of_the_step(error: Exception, state: str) -> None:
    def body(attempt: Attempt) -> None:
        try:
            attempt.step("fail", throw, error)
        finally:
            attempt.step("clean up", pytest.fail)

    with pytest.raises(type(error)) as raised:
        (task := capture(body)).run()
    assert (raised.value, task.state, task.steps) == (error, state, [])


@pytest.mark.parametrize("case", ["timeout", "before its start", "not yet delivered"])
def test_step_after_a_canceled_one_is_refused_and_the_task_is_retried(case: str) -> None:
    async def body(attempt: Attempt) -> None:
        step = attempt.step_async("primary", asyncio.Event().wait)
        if case == "not yet delivered":
            running = asyncio.create_task(step)
            await asyncio.sleep(0)
            running.cancel()
        else:
            with suppress(TimeoutError):
                await asyncio.wait_for(step, 0.01 if case == "timeout" else 0)
        attempt.step("fallback", pytest.fail)

    with pytest.raises(RuntimeError, match="step 'primary' was canceled"):
        (task := capture_async(body)).run()
    assert (task.state, task.steps) == ("scheduled", [])
    assert "so step 'fallback' did not run" in task.last_error


def test_handler_may_catch_a_failure_and_return() -> None:
    def body(attempt: Attempt) -> str:
        with suppress(OSError):
            attempt.step("optional", throw, OSError("token"))
        return "finished"

    assert ((task := capture(body)).run(), task.steps) == ("finished", [])


@given(st.lists(st.lists(st.sampled_from(["a", "b", "c", "d"]), unique=True), max_size=6))
def test_task_whose_decisions_change_never_leaves_its_first_path(paths: list[list[str]]) -> None:
    """Each run calls arbitrary steps, as it would after a timeout, a query or an undeclared deploy."""
    effects: list[str] = []

    def body(attempt: Attempt) -> None:
        for index, name in enumerate(path):
            before = set(effects)
            attempt.step(name, effects.append, name)
            assert name in before or before <= set(path[:index])
        raise Retry

    task = capture(body)
    for path in paths:  # noqa: B007 - `body` reads it.
        with pytest.raises((Retry, Snooze)):
            task.run()
    assert effects == list_steps(task) == list(dict.fromkeys(effects))


@pytest.mark.parametrize("encrypt", [[], ["secret"]])
@pytest.mark.parametrize(
    ("names", "changed", "skipped", "repeated"),
    [
        (["a", "new", "b", "pause", "end"], ["new"], "b", ["new"]),
        (["b", "pause", "end"], ["a"], "a", []),
        (["a", "b", "end"], ["pause"], "pause", []),
        (["a", "renamed", "pause", "end"], ["b", "renamed"], "b", ["renamed"]),
    ],
    ids=["added", "removed", "removed sleep", "renamed"],
)
def test_changed_steps_postpone_the_task_until_they_are_declared(
    names: list[str], changed: list[str], skipped: str, repeated: list[str], encrypt: list[str]
) -> None:
    versions, effects = iter([(["a", "b", "pause"], []), (names, []), (names, changed)]), []

    def body(attempt: Attempt) -> None:
        called, declared = next(versions)
        attempt.allow_step_changes(*declared)
        for name in called:
            with suppress(BaseException):
                attempt.sleep(name, 1) if name == "pause" else attempt.step(name, effects.append, name)

    (task := capture(body, encrypt=encrypt)).run()
    with pytest.raises(
        Snooze,
        match=rf"compatible worker.*stored steps.*before '{skipped}'.*only renamed.*allow_step_changes",
    ):
        task.run()
    assert (effects, task._to_task().attempts) == (["a", "b"], 0)
    task.run()
    assert (task.state, effects) == ("done", ["a", "b", *repeated, "end"])


def test_resumed_task_may_return_before_its_stored_steps() -> None:
    def body(attempt: Attempt) -> None:
        if not attempt.task.steps:
            attempt.sleep("pause", 1)

    (task := capture(body)).run()
    task.run()
    assert task.state == "done"


def test_exception_during_the_start_of_a_sleep_fails_the_attempt() -> None:
    def body(attempt: Attempt) -> None:
        try:
            attempt.sleep("pause", 1)
        finally:
            throw(OSError("cannot flush"))

    with pytest.raises(OSError, match="cannot flush"):
        (task := capture(body)).run()
    assert (task._to_task().attempts, task.steps) == (1, [])


def test_redrive_repeats_only_the_step_whose_value_could_not_be_stored() -> None:
    effects, values = [], iter([object(), 1])

    def body(attempt: Attempt) -> None:
        attempt.step("charge", effects.append, "charge")
        attempt.step("ship", lambda: effects.append("ship") or next(values))

    with pytest.raises(Dead, match="a redrive repeats this step"):
        (task := capture(body)).run()
    task.run()
    assert (task.state, effects) == ("done", ["charge", "ship", "ship"])


def generate() -> Iterator[int]:
    yield 1


async def generate_async() -> AsyncIterator[int]:
    yield 1


@pytest.mark.usefixtures("never_awaited")
@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda one: one.step_async("x", asyncio.sleep, 0), "await the step"),
        (lambda one: one.step("x", asyncio.sleep, 0), "step_async"),
        (lambda one: one.step("x", lambda: asyncio.sleep(0)), "step_async"),
        (lambda one: one.step("x", generate), "generator|Iterator"),
        (lambda one: one.step("x", generate_async), "generator|Iterator"),
    ],
)
def test_misuse_fails_in_the_first_attempt(misuse: Any, message: str) -> None:
    def body(attempt: Attempt) -> None:
        misuse(attempt)

    async def body_async(attempt: Attempt) -> None:
        body(attempt)

    for task in (capture(body), capture_async(body_async)):
        with pytest.raises(TypeError, match=message):
            task.run()
        assert not task.steps


def test_async_sleep_ends_the_attempt_once() -> None:
    async def body(attempt: Attempt) -> int:
        await attempt.sleep_async("pause", 1)
        return 1

    task = capture_async(body)
    assert [task.run(), task.run()] == [None, 1]


def test_async_sleep_that_is_not_awaited_fails_the_attempt() -> None:
    sleeps = []

    async def body(attempt: Attempt) -> None:
        sleeps.append(attempt.sleep_async("pause", 1))

    with pytest.raises(TypeError, match="before step 'pause' finished; await"):
        capture_async(body).run()
    sleeps.pop().close()


async def test_synchronous_function_can_sleep_when_an_async_test_runs_it() -> None:
    task = capture(lambda attempt: [attempt.sleep(name, 1) for name in ("first", "second")])
    assert [task.run(), await task.run_async(), task.run()] == [None, None, [None, None]]


@pytest.mark.parametrize("order", [1, -1])
def test_name_cannot_change_between_a_step_and_a_sleep(order: int) -> None:
    versions = iter([lambda one: one.step("x", int), lambda one: one.sleep("x", 1)][::order])
    (task := capture(lambda attempt: (next(versions)(attempt), attempt.sleep("pause", 1)))).run()
    with pytest.raises(ValueError, match="step name 'x'"):
        task.run()


def test_changing_a_value_does_not_change_the_stored_step() -> None:
    def body(attempt: Attempt) -> list[str]:
        (items := attempt.step("list", lambda: ["a"])).append("b")
        attempt.sleep("pause", 1)
        return items

    task = capture(body)
    assert [task.run(), task.run()] == [None, ["a", "b"]]


def test_step_does_not_start_after_its_attempt() -> None:
    attempts: list[Attempt] = []
    capture(attempts.append).run()
    with pytest.raises(Suspended, match="has ended"):
        attempts[0].step("late", pytest.fail)
