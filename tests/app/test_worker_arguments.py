"""Tests that invalid arguments and blocking calls of the worker API fail immediately."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from datetime import timedelta

import pytest

import z4sql.app
import z4sql.client
from tests.app.captured_tasks import capture_async
from z4sql.app import App
from z4sql.client import Attempt, Worker

DURATIONS = ("grace", "cleanup", "stall", "startup_timeout", "rpc_timeout")

app = App("shop", "127.0.0.1:1")
app.task(name="function")(lambda: None)


async def await_run_worker() -> None:
    await app.run_worker()


async def await_sleep(attempt: Attempt) -> None:
    await attempt.sleep("pause", 1)


async def call_sleep(attempt: Attempt) -> None:
    attempt.sleep("pause", 1)


@pytest.mark.parametrize(
    ("use", "message"),
    [
        (lambda: Worker(lifespan=lambda: nullcontext(1)), r"lifespan: cannot call .*\(worker\)"),
        (lambda: asyncio.run(await_run_worker()), "use await app.run_worker_async"),
        (lambda: capture_async(await_sleep).run(), "use await sleep_async"),
        (lambda: capture_async(call_sleep).run(), "use await sleep_async"),
    ],
)
def test_invalid_use_fails_immediately(use: Callable[[], object], message: str) -> None:
    with pytest.raises((TypeError, RuntimeError), match=message):
        use()


@pytest.mark.parametrize("name", DURATIONS)
def test_duration_of_a_worker_is_a_timedelta_or_a_number(name: str) -> None:
    for valid in (timedelta(minutes=1), 60, 0.5):
        Worker(**{name: valid})
    for invalid in (timedelta(minutes=-1), -1, float("nan"), "60"):
        with pytest.raises((TypeError, ValueError), match=f"^{name}: "):
            Worker(**{name: invalid})


def test_typed_tasks_need_no_import_from_the_client() -> None:
    for name in ("current_attempt", "Retry", "Snooze", "Dead"):
        assert getattr(z4sql.app, name) is getattr(z4sql.client, name)
