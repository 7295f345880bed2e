"""A resumed task takes the same path as before, and misuse of steps fails before a sleep."""

from __future__ import annotations

import asyncio
import json
import ssl
import subprocess
import sys
import urllib.error
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from decimal import Decimal
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from pydantic import TypeAdapter

from tests.app.test_steps import capture
from z4sql.app import App
from z4sql.app.capture import CapturedTask
from z4sql.client import Attempt, Dead, Retry, Snooze, current_attempt
from z4sql.client.workers import steps


class Declined(ConnectionError):
    def __init__(self, *, code: str, response: object = None) -> None:
        super().__init__(f"declined: {code}")
        self.code, self.response = code, response


@dataclass(slots=True)
class Limited(Exception):
    seconds: tuple[int, bytes]


class Shop:
    """Records its calls. The primary provider fails only the first time."""

    def __init__(self) -> None:
        self.calls: list[str] = []

    def call(self, name: str) -> str:
        self.calls.append(name)
        if name == "primary" and self.calls.count(name) == 1:
            raise Declined(code="down")
        return name

    async def call_async(self, name: str) -> str:
        await asyncio.sleep(0)
        return self.call(name)

    def step(self, attempt: Attempt, name: str) -> str:
        return attempt.step(name, self.call, name)

    async def step_async(self, name: str) -> str:
        return await current_attempt().step_async(name, self.call_async, name)


def capture_async(body: Callable[[Attempt], Any]) -> CapturedTask:
    @(app := App("steps")).task
    async def task() -> Any:
        return await body(current_attempt())

    with app.capture() as tasks:
        task.enqueue()
    return tasks[0]


def throw(error: BaseException) -> None:
    raise error


@pytest.mark.parametrize("encrypt", [[], ["secret"]])
@pytest.mark.parametrize("end", [None, Retry(), Snooze(), KeyError()], ids=repr)
def test_caught_failure_does_not_run_again(end: Exception | None, encrypt: list[str]) -> None:
    shop, ends = Shop(), [end]

    def body(attempt: Attempt) -> str:
        try:
            provider = shop.step(attempt, "primary")
        except Declined as error:
            provider = shop.step(attempt, "fallback") + error.code
        if ends and ends.pop():
            raise end
        attempt.sleep("pause", 1)
        return provider

    task = capture(body, encrypt=encrypt)
    for _ in range(2 if end else 1):
        with suppress(Retry, Snooze, KeyError):
            task.run()
    assert (task.run(), shop.calls) == ("fallbackdown", ["primary", "fallback"])
    assert ("down" in task.steps[0].value) != bool(encrypt)


@pytest.mark.parametrize(
    "function",
    [
        partial(open, "/missing/file"),
        partial(json.loads, "{"),
        partial(b"\xff".decode, "utf-8"),
        partial({}.__getitem__, (1, "a")),
        partial(Decimal, "x"),
        partial(TypeAdapter(int).validate_python, "x"),
        partial(throw, Exception("\ud800")),
        partial(throw, StopIteration(3)),
        partial(throw, Limited((1, b"x"))),
        partial(throw, Retry("later", after_s=3)),
        partial(throw, ssl.SSLCertVerificationError(1, "expired")),
        partial(throw, subprocess.CalledProcessError(2, ["ls"], b"out")),
        partial(throw, urllib.error.HTTPError("http://shop", 404, "gone", None, None)),
        partial(throw, urllib.error.URLError(OSError(111, "refused"))),
        partial(throw, ExceptionGroup("both", [Declined(code="a"), ExceptionGroup("one", [KeyError(1)])])),
    ],
)
def test_later_attempt_gets_the_same_exception(function: Callable[[], object]) -> None:
    seen = []

    def summarize(error: Any) -> object:
        names = "code", "errno", "filename", "returncode", "output", "pos", "seconds", "after_s", "value"
        return (
            [kind for kind in type(error).__mro__ if "_is_rebuilt" not in vars(kind)],
            str(error).encode(errors="replace"),
            [getattr(error, name) for name in names if name in dir(error)],
            list(map(summarize, error.exceptions)) if isinstance(error, ExceptionGroup) else None,
        )

    def body(attempt: Attempt) -> None:
        try:
            attempt.step("fail", lambda: sys.exit("ran again") if seen else function() and None)
        except Exception as error:
            seen.append(summarize(error))
        attempt.sleep("pause", 1)

    task = capture(body)
    task.run()
    task.run()
    assert (task.state, seen[1]) == ("done", seen[0])


def test_local_class_is_caught_again() -> None:
    def body(attempt: Attempt) -> str:
        class Local(KeyError):
            pass

        with suppress(Local):
            attempt.step("fail", throw, Local())
        attempt.sleep("pause", 1)
        return "caught"

    task = capture(body)
    assert [task.run(), task.run()] == [None, "caught"]


@pytest.mark.parametrize(
    ("decide", "is_repeatable"),
    [
        (lambda error: error.response.status_code == 402, True),
        (lambda error: error.response.text == "no", False),
        (lambda error: f"{error.response}", False),
        (lambda error: isinstance(error.response, SimpleNamespace), False),
    ],
)
@pytest.mark.parametrize("other", ["other", None])
def test_detail_that_was_not_stored_never_changes_the_path(
    decide: Any, is_repeatable: bool, other: str | None
) -> None:
    shop = Shop()

    def body(attempt: Attempt) -> None:
        try:
            attempt.step(
                "pay", throw, Declined(code="", response=SimpleNamespace(status_code=402, text="no"))
            )
        except Declined as error:
            if name := "fallback" if decide(error) else other:
                shop.step(attempt, name)
                attempt.sleep("pause", 1)

    task = capture(body)
    task.run()
    with nullcontext() if is_repeatable else pytest.raises(Dead, match="inside the step's function"):
        task.run()
    assert shop.calls == ["fallback"]


@pytest.mark.parametrize("name", ["this:Error", "os:system", "builtins:SystemExit", f"{__name__}:Removed"])
def test_stored_class_name_is_never_imported_or_called(name: str) -> None:
    def body(attempt: Attempt) -> None:
        with suppress(ConnectionError):
            Shop().step(attempt, "primary")
        attempt.sleep("pause", 1)

    task = capture(body)
    task.run()
    task.steps[0] = replace(task.steps[0], value=task.steps[0].value.replace(f"{__name__}:Declined", name))
    with nullcontext() if name == "this:Error" else pytest.raises(Snooze, match="compatible worker"):
        task.run()
    assert "this" not in sys.modules


@pytest.mark.parametrize("name", ["pay", "p" * 255])
@pytest.mark.parametrize("is_nested", [False, True])
def test_retry_loop_resumes_with_the_same_try(name: str, is_nested: bool) -> None:
    calls = []

    def pay(number: int) -> int:
        if is_nested:
            current_attempt().step("reserve", calls.append, "reserve")
            return current_attempt().step("inner", divide, number)
        return divide(number)

    def divide(number: int) -> int:
        calls.append(number)
        return 1 // (number // 2)

    def body(attempt: Attempt) -> int:
        for number in range(5):
            try:
                attempt.step(name, pay, number)
                break
            except ZeroDivisionError:
                if number:
                    attempt.sleep(f"backoff {number}", 1)
        attempt.sleep("pause", 1)
        return number

    task = capture(body)
    assert [task.run() for _ in range(3)] == [None, None, 2]
    assert calls == ["reserve"] * is_nested + [0, 1, 2]


@pytest.mark.parametrize("replacement", [None, Retry(), Snooze()])
def test_failure_that_ends_the_attempt_runs_again(replacement: Exception | None) -> None:
    shop = Shop()

    def body(attempt: Attempt) -> str:
        try:
            return attempt.step("outer", shop.step, attempt, "primary")
        except Declined as error:
            raise replacement or error from None

    task = capture(body)
    with pytest.raises((Declined, Retry, Snooze)):
        task.run()
    assert task.run() == "primary"


@pytest.mark.parametrize("in_thread", [False, True])
def test_failure_that_is_raised_after_a_compensation_is_final(in_thread: bool) -> None:
    shop = Shop()

    async def body(attempt: Attempt) -> None:
        def start(name: str) -> Any:
            step = asyncio.to_thread(shop.step, attempt, name) if in_thread else shop.step_async(name)
            return asyncio.create_task(step)

        try:
            await start("primary")
        finally:
            await start("refund")

    task = capture_async(body)
    with pytest.raises(Dead, match=r"step 'primary'.*--discard-steps"):
        task.run()


@pytest.mark.parametrize("style", ["gather", "collect", "group", "cleanup", "pool"])
def test_steps_of_siblings_do_not_make_a_failure_final(style: str) -> None:
    shop, names = Shop(), ["primary", "a", "b", "c"]

    @asynccontextmanager
    async def connect() -> AsyncIterator[None]:
        try:
            yield
        finally:
            for _ in range(5 if style == "cleanup" else 0):
                await asyncio.sleep(0)

    async def branch(name: str, slots: asyncio.Semaphore) -> None:
        async with connect(), slots:
            await shop.step_async(name)

    async def body(_: Attempt) -> None:
        branches = map(partial(branch, slots=asyncio.Semaphore(1)), names)
        async with connect(), asyncio.TaskGroup() as group:
            if style == "group":
                list(map(group.create_task, branches))
            elif any(await asyncio.gather(*branches, return_exceptions=style == "collect")):
                raise Retry

    def use_pool(attempt: Attempt) -> None:
        with ThreadPoolExecutor(1) as pool:
            for future in [pool.submit(shop.step, attempt, name) for name in names]:
                future.result()

    task = capture(use_pool) if style == "pool" else capture_async(body)
    with pytest.raises((Declined, ExceptionGroup, Retry)):
        task.run()
    task.run()
    assert (task.state, shop.calls.count("primary")) == ("done", 2)


@pytest.mark.parametrize("style", ["collect", "wait", "group", "thread", "wait_for", "timeout", "race"])
@pytest.mark.parametrize("is_in_branch", [False, True])
def test_failure_that_another_branch_handles_does_not_run_again(style: str, is_in_branch: bool) -> None:
    shop, started = Shop(), asyncio.Event()

    async def hang() -> None:
        shop.calls.append("primary")
        started.set()
        await asyncio.Event().wait()

    async def pay(attempt: Attempt) -> None:
        if style == "collect":
            await asyncio.gather(shop.step_async("primary"), return_exceptions=True)
        elif style == "wait":
            await asyncio.wait([failed := asyncio.create_task(shop.step_async("primary"))])
            assert failed.exception()
        elif style == "group":
            with suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    group.create_task(shop.step_async("primary"))
        elif style == "thread":
            with suppress(Declined):
                await asyncio.to_thread(shop.step, attempt, "primary")
        elif style == "wait_for":
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(attempt.step_async("primary", hang), 0.05)
        elif style == "timeout":
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await attempt.step_async("primary", hang)
        else:
            loser = asyncio.create_task(attempt.step_async("primary", hang))
            await asyncio.sleep(0)
            loser.cancel()
        await shop.step_async("fallback")
        if len(runs) == 1:
            raise Retry

    async def body(attempt: Attempt) -> None:
        runs.append(attempt)
        await (asyncio.create_task(pay(attempt)) if is_in_branch else pay(attempt))

    runs: list[Attempt] = []
    task = capture_async(body)
    with pytest.raises(Retry):
        task.run()
    task.run()
    assert (task.state, shop.calls) == ("done", ["primary", "fallback"])
    assert not any("after timeout" in step.name for step in task.steps)


def test_text_of_an_attribute_is_the_same_in_later_attempts() -> None:
    def body(attempt: Attempt) -> str:
        try:
            attempt.step("pay", throw, Declined(code="", response=Decimal("1.50")))
        except Declined as error:
            text = f"{error.response} is due"
        attempt.sleep("pause", 1)
        return text

    task = capture(body)
    assert [task.run(), task.run()] == [None, "1.50 is due"]


@pytest.mark.parametrize("failing", ["", "a", "b", "c", "abc"])
@pytest.mark.parametrize("order", ["abc", "bca", "cba"])
def test_concurrent_steps_finish_in_their_original_order(order: str, failing: str) -> None:
    seen: list[list[str]] = []

    async def body(attempt: Attempt) -> None:
        gates = {name: asyncio.Event() for name in order}

        async def call(name: str) -> str:
            await gates[name].wait()
            return throw(KeyError(name)) if name in failing else name

        pending = {asyncio.create_task(attempt.step_async(name, call, name), name=name) for name in "abc"}
        seen.append([])
        for name in order:
            gates[name].set()
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.gather(*done, return_exceptions=True)
            seen[-1].append("".join(task.get_name() for task in done))
        attempt.sleep("pause", 1)

    task = capture_async(body)
    task.run()
    task.run()
    assert seen == [list(order)] * 2


def test_task_group_gets_all_of_its_simultaneous_failures_again() -> None:
    seen = []

    async def body(attempt: Attempt) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                for name in "abc":
                    group.create_task(attempt.step_async(name, throw, KeyError(name)))
        except* KeyError as errors:
            seen.append(sorted(error.args[0] for error in errors.exceptions))
        attempt.sleep("pause", 1)

    task = capture_async(body)
    task.run()
    task.run()
    assert seen == [["a", "b", "c"]] * 2


@pytest.mark.parametrize("slow_write", ["primary", "quote"])
def test_timeout_during_a_write_recurs(slow_write: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The timeout expires while the previous failure, or the step's own value, is being stored."""
    shop, paths, wait = Shop(), [], steps.StepRunner._wait_async
    delayed = [slow_write]

    async def wait_slowly(runner: steps.StepRunner, write: Any) -> None:
        if delayed and slow_write in runner._values:
            delayed.clear()
            await asyncio.Event().wait()
        await wait(runner, write)

    async def body(attempt: Attempt) -> None:
        with suppress(Declined):
            await shop.step_async("primary")
        try:
            async with asyncio.timeout(0.2):
                paths.append(await shop.step_async("quote"))
        except TimeoutError:
            paths.append(await shop.step_async("fallback"))
        attempt.sleep("pause", 1)

    monkeypatch.setattr(steps.StepRunner, "_wait_async", wait_slowly)
    task = capture_async(body)
    task.run()
    task.run()
    assert paths == ["fallback"] * 2


@pytest.mark.parametrize("fallback", ["fallback", None])
def test_timeout_never_hides_a_stored_step(fallback: str | None) -> None:
    shop, timeouts = Shop(), iter([None, 0, None])

    async def body(attempt: Attempt) -> str | None:
        try:
            async with asyncio.timeout(next(timeouts)):
                provider = await shop.step_async("quote")
        except TimeoutError:
            return fallback and await shop.step_async(fallback)
        attempt.sleep("pause", 1)
        return provider

    task = capture_async(body)
    task.run()
    with pytest.raises(Retry, match="another path"):
        task.run()
    assert (task.run(), shop.calls) == ("quote", ["quote"])


def test_cancellation_that_does_not_recur_fails_the_task(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "_CANCELLATION_MARGIN_S", 0)
    timeouts = iter([0, None])

    async def body(attempt: Attempt) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(next(timeouts)):
                await attempt.step_async("slow", asyncio.Event().wait)
        attempt.sleep("pause", 1)

    task = capture_async(body)
    task.run()
    with pytest.raises(Dead, match="timeout inside"):
        task.run()


@pytest.mark.parametrize("has_common_step", [False, True])
@pytest.mark.parametrize("style", ["timeout", "wait_for", "wait", "shield"])
@pytest.mark.parametrize("place", ["handler", "branch", "step"])
@pytest.mark.parametrize("is_slow", [False, True])
def test_timeout_between_steps_never_runs_both_paths(
    style: str, place: str, is_slow: bool, has_common_step: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the second of three attempts has another timing."""
    monkeypatch.setattr(steps, "_CANCELLATION_MARGIN_S", 0)
    monkeypatch.setattr(steps, "_RETRY_S", 0)
    shop, timings = Shop(), iter([is_slow, not is_slow, is_slow])

    async def is_in_time() -> bool:
        if not next(timings):
            return True
        never = asyncio.Future[None]()
        with suppress(TimeoutError):
            if style == "timeout":
                async with asyncio.timeout(0.01):
                    await never
            elif style == "wait":
                await asyncio.wait([never], timeout=0.01)
            else:
                await asyncio.wait_for(asyncio.shield(never) if style == "shield" else never, 0.01)
        return False

    async def pay() -> None:
        name = "card" if await is_in_time() else "fallback"
        if has_common_step:
            await shop.step_async("common")
        await shop.step_async(name)
        current_attempt().sleep("pause", 1)

    async def body(attempt: Attempt) -> None:
        running = attempt.step_async("outer", pay) if place == "step" else pay()
        await (asyncio.create_task(running) if place == "branch" else running)
        await shop.step_async("ship")

    task = capture_async(body)
    task.run()
    with pytest.raises(Retry, match="another path"):
        task.run()
    task.run()
    assert shop.calls == ["common"] * has_common_step + ["fallback" if is_slow else "card", "ship"]


def test_timeout_between_steps_expires_again_in_the_step_that_it_had_prevented() -> None:
    shop, delays_s = Shop(), iter([3600, 0, 0])

    async def body(attempt: Attempt) -> None:
        try:
            async with asyncio.timeout(0.2):
                await asyncio.sleep(next(delays_s))
                await shop.step_async("card")
        except TimeoutError:
            await shop.step_async("fallback")
        attempt.sleep("first", 1)
        await shop.step_async("ship")
        attempt.sleep("second", 1)

    task = capture_async(body)
    for _ in range(3):
        task.run()
    assert (task.state, shop.calls) == ("done", ["fallback", "ship"])


@pytest.mark.parametrize("encrypt", [[], ["secret"]])
@pytest.mark.parametrize("is_slow", [False, True])
def test_timeout_in_a_thread_never_runs_both_paths(is_slow: bool, encrypt: list[str]) -> None:
    shop, timings = Shop(), iter([is_slow, not is_slow, is_slow])

    def body(attempt: Attempt) -> None:
        try:
            if next(timings):
                Future().result(0)
            shop.step(attempt, "card")
        except TimeoutError:
            shop.step(attempt, "fallback")
        attempt.sleep("pause", 1)

    task = capture(body, encrypt=encrypt)
    task.run()
    with pytest.raises(Retry, match="another path"):
        task.run()
    task.run()
    assert (task.state, shop.calls) == ("done", ["fallback" if is_slow else "card"])


def test_timeout_that_changes_no_path_is_harmless() -> None:
    shop, timings = Shop(), iter([True, False, True, False])

    async def body(attempt: Attempt) -> None:
        if next(timings):
            await asyncio.wait([asyncio.Future()], timeout=0.01)
        for name in "abc":
            await asyncio.gather(
                shop.step_async(name), attempt.step_async(name * 2, shop.step_async, name * 3)
            )
            attempt.sleep(f"after {name}", 1)

    task = capture_async(body)
    for _ in range(4):
        task.run()
    assert (task.state, len(shop.calls)) == ("done", 6)


@pytest.mark.parametrize("is_nested", [False, True])
def test_annotations_do_not_count_toward_the_limit_on_steps(is_nested: bool) -> None:
    shop, names = Shop(), [f"item {number}" for number in range(49 if is_nested else 98)]

    async def poll(expired: asyncio.Event) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.001):
                    await asyncio.Future()
            expired.set()

    async def body(attempt: Attempt) -> None:
        poller = asyncio.create_task(poll(expired := asyncio.Event()))
        for name in names:
            expired.clear()
            await expired.wait()
            step = partial(shop.step_async, name)
            await (attempt.step_async(f"outer {name}", step) if is_nested else step())
        poller.cancel()
        attempt.sleep("pause", 1)
        await shop.step_async("last")
        await shop.step_async("excess")

    task = capture_async(body)
    task.run()
    with pytest.raises(Dead, match=r"'excess'.* 101 steps"):
        task.run()
    assert shop.calls == [*names, "last"] and len(task.steps) >= 198


def generate() -> Iterator[int]:
    yield 1


async def generate_async() -> Any:
    yield 1


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("sleeps", [False, True])
@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda one: one.step_async("x", asyncio.sleep, 0), "never awaited"),
        (lambda one: one.step("x", asyncio.sleep, 0), "step_async"),
        (lambda one: one.step("x", lambda: asyncio.sleep(0)), "step_async"),
        (lambda one: one.step("x", generate), "generator|Iterator"),
        (lambda one: one.step("x", generate_async), "generator"),
    ],
)
def test_misuse_fails_in_the_first_attempt(misuse: Any, message: str, sleeps: bool) -> None:
    def body(attempt: Attempt) -> None:
        misuse(attempt)
        if sleeps:
            attempt.sleep("pause", 1)

    async def body_async(attempt: Attempt) -> None:
        body(attempt)

    for task in (capture(body), capture_async(body_async)):
        with pytest.raises(TypeError, match=message):
            task.run()
        assert not task.steps


def test_sleep_may_be_awaited() -> None:
    async def body(attempt: Attempt) -> int:
        await attempt.sleep("pause", 1)
        return 1

    task = capture_async(body)
    assert [task.run(), task.run()] == [None, 1]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (lambda one: one.step("x", int), lambda one: one.sleep("x", 1)),
        (lambda one: one.sleep("x", 1), lambda one: one.step("x", int)),
        (
            lambda one: one.step("a", one.step, "x", int),
            lambda one: (one.step("a", int), one.step("b", one.step, "x", int)),
        ),
    ],
)
def test_name_never_returns_the_record_of_another_call(first: Any, second: Any) -> None:
    versions = iter([first, second])
    task = capture(lambda attempt: (next(versions)(attempt), attempt.sleep("pause", 1)))
    task.run()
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
    with pytest.raises(steps.Suspended, match="has ended"):
        attempts[0].step("late", pytest.fail)
