"""Tests of the rules of steps, in captured tasks."""

from __future__ import annotations

import asyncio
import os
import re
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import pytest

from z4sql.app import App
from z4sql.app.capture import CapturedTask
from z4sql.client import Attempt, Dead, Snooze, TaskFailed, current_attempt
from z4sql.client.consumer.credit import Credit
from z4sql.client.consumer.outbox import Outbox, Outcome
from z4sql.proto import z4_pb2 as pb

if TYPE_CHECKING:
    from sqlite3 import Connection

DAY = date(2030, 1, 2)


@dataclass
class Period:
    start: date

    def __call__(self) -> date:
        return self.start

    @classmethod
    def open(cls) -> Self:
        return cls(DAY)


def read_days(connection: Connection | None) -> tuple[date, ...]:
    return (DAY,)


def capture(body: Callable[[Attempt], Any], **options: Any) -> CapturedTask:
    app = App("steps", encryption_keys={"key": os.urandom(32)})

    @app.task(**options)
    def task(secret: str = "") -> Any:
        return body(current_attempt())

    with app.capture() as tasks:
        task.enqueue()
    return tasks[0]


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (partial(read_days, None), (DAY,)),
        (partial(Period, DAY), Period(DAY)),
        (Period(DAY), DAY),
        (Period.open, Period(DAY)),
        (lambda: (1, 2), [1, 2]),
        (partial(len, "ab"), 2),
        (lambda: None, None),
    ],
)
@pytest.mark.parametrize("encrypt", [[], ["secret"]])
def test_value_is_the_same_in_every_attempt(function: Any, expected: object, encrypt: list[str]) -> None:
    seen = []

    def body(attempt: Attempt) -> None:
        seen.append(attempt.step("value", function))
        attempt.sleep("pause", 1)

    task = capture(body, encrypt=encrypt)
    task.run()
    task.run()
    assert (seen, task.state) == ([expected] * 2, "done")
    assert task.steps[0].value.startswith("z4enc:") == bool(encrypt)


def test_caught_sleep_still_ends_the_attempt_and_later_steps_do_not_run() -> None:
    runs: list[str] = []

    def body(attempt: Attempt) -> None:
        for action in (partial(attempt.sleep, "pause", 60), partial(attempt.step, "next", runs.append, "x")):
            with suppress(BaseException):
                action()

    task = capture(body)
    task.run()
    assert (task.state, task.to_task().attempts, task.to_task().last_step, runs) == (
        "scheduled",
        0,
        "pause",
        [],
    )


def test_name_can_be_reused_only_after_its_step_has_failed() -> None:
    def body(attempt: Attempt) -> None:
        with suppress(ZeroDivisionError):
            attempt.step("name", lambda: 1 // 0)
        attempt.step("name", int)
        for name in ("name", "", "a\n", "ä" * 128):
            with pytest.raises(ValueError, match="step name"):
                attempt.step(name, int)
        with pytest.raises(TypeError, match="step_async"):
            attempt.step("async", asyncio.sleep, 0)

    capture(body).run()


@pytest.mark.parametrize("value", [object(), "x" * 17_000, "\ud800"], ids=["object", "long", "surrogate"])
def test_value_that_cannot_be_stored_makes_the_task_dead(value: object) -> None:
    def body(attempt: Attempt) -> None:
        with suppress(Exception):
            attempt.step("bad", lambda: value)

    task = capture(body)
    with pytest.raises(Dead, match="step 'bad'"):
        task.run()
    assert (task.state, task.steps) == ("dead", [])


def test_step_over_the_limit_does_not_run() -> None:
    runs: list[int] = []
    task = capture(lambda attempt: [attempt.step(str(number), runs.append, number) for number in range(101)])
    with pytest.raises(Dead, match="101 steps"):
        task.run()
    assert len(runs) == 100


def test_incompatible_value_postpones_the_task_and_unused_steps_are_ignored() -> None:
    versions = iter([[("old", int), ("day", lambda: "soon")], [("day", Period(DAY))], [("day", str)]])

    def body(attempt: Attempt) -> Any:
        values = [attempt.step(*step) for step in next(versions)]
        attempt.sleep("pause", -1)
        return values

    task = capture(body)
    task.run()
    with pytest.raises(Snooze, match=r"compatible worker.*step 'day'"):
        task.run()
    assert task.run() == ["soon"]


def test_errors_do_not_quote_an_encrypted_value() -> None:
    secret = os.urandom(8).hex()

    def read_day() -> date:
        return secret

    with pytest.raises(Dead) as raised:
        capture(lambda attempt: attempt.step("day", read_day), encrypt=["secret"]).run()
    assert secret not in "".join(traceback.format_exception(raised.value))
    functions = iter([lambda: secret, read_day, read_day])
    task = capture(lambda one: (one.step("day", next(functions)), one.sleep("pause", 1)), encrypt=["secret"])
    task.run()
    with pytest.raises(Snooze) as postponed:
        task.run()
    assert secret not in "".join(traceback.format_exception(postponed.value))
    task.steps[0] = replace(task.steps[0], value=task.steps[0].value.replace(":key:", ":gone:"))
    with pytest.raises(Snooze, match="add the key 'gone'"):
        task.run()


def test_waiting_continues_through_concurrent_steps_and_sleeps() -> None:
    app, runs = App("steps"), []

    def fetch(number: int) -> Awaitable[date]:
        runs.append(number)
        return asyncio.sleep(0, DAY + timedelta(number))

    @app.task
    async def collect() -> list[int]:
        attempt = current_attempt()
        days = await asyncio.gather(*(attempt.step_async(f"day {n}", fetch, n) for n in range(2)))

        async def pause(name: str) -> None:
            attempt.sleep(name, timedelta(days=7))

        async with asyncio.TaskGroup() as group:
            group.create_task(pause("first"))
            group.create_task(pause("second"))
        return [day.day for day in days]

    with app.capture():
        assert (collect.enqueue().wait(), runs) == ([2, 3], [0, 1])
        with pytest.raises(TaskFailed, match="expired"):
            collect.using(expire_at=datetime.now(UTC) + timedelta(days=10)).enqueue().wait()


def test_guide_examples_run() -> None:
    guide = Path(__file__).parents[2] / "docs/how-to/resume-a-task.md"
    exec("\n".join(re.findall(r"```python\n(.*?)```", guide.read_text(), re.DOTALL)), {})  # noqa: S102


def test_late_response_to_an_extension_does_not_confirm_a_step() -> None:
    async def scenario() -> None:
        outbox = Outbox(Credit(1, None), 10)
        stored = outbox.submit(pb.Extension(lease_token=1, step="a"))
        outbox.pending[1][0].add_to(pb.ConsumeRequest())
        outbox.on_settlement(pb.Settlement(lease_token=1, lease_until={"seconds": 1}))
        assert not stored.done()
        outbox.on_settlement(pb.Settlement(lease_token=1, lease_until={"seconds": 1}, step="a"))
        assert stored.result() is Outcome.DONE

    asyncio.run(scenario())
