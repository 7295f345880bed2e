"""The names and uses of the worker API of release 0.5.0 fail, and never take on another meaning."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from datetime import timedelta
from functools import partial

import pytest

import z4sql.app
import z4sql.client
from tests.app.test_step_rules import capture_async
from tests.app.test_steps import capture
from z4sql.app import App
from z4sql.client import Attempt, Retry, Snooze, Worker, current_traceparent
from z4sql.testing import TestCluster

DURATIONS = ("grace", "cleanup", "stall", "startup_timeout", "rpc_timeout")
OLD_WORKER_OPTIONS = ("grace_s", "cleanup_s", "stall_s", "startup_s", "timeout_s", "program")
OLD_HANDLER_OPTIONS = ("timeout", "lease", "prefetch", "declared")

app = App("renamed", "127.0.0.1:1")
function = app.task(name="function")(lambda: None)


def run_worker_async(**options: object) -> None:
    asyncio.run(app.run_worker_async(**options))


async def await_run_worker() -> None:
    await app.run_worker()


async def await_sleep(attempt: Attempt) -> None:
    await attempt.sleep("pause", 1)


async def call_sleep(attempt: Attempt) -> None:
    attempt.sleep("pause", 1)


def read_from_attempt(name: str) -> None:
    capture(lambda attempt: getattr(attempt, name)).run()


OLD_KEYWORDS = [
    (Worker, OLD_WORKER_OPTIONS),
    (partial(Worker().handler, "mail"), OLD_HANDLER_OPTIONS),
    (app.run_worker, (*OLD_WORKER_OPTIONS, *OLD_HANDLER_OPTIONS, "signals", "dedicated_loop")),
    (run_worker_async, (*OLD_WORKER_OPTIONS, *OLD_HANDLER_OPTIONS)),
    (app.task, ["timeout"]),
    (TestCluster, ["timeout_s"]),
    (Retry, ["after_s"]),
    (Snooze, ["after_s"]),
]
OLD_ATTRIBUTES = [
    (read_from_attempt, ("add_secret", "cancel", "conceal", "log", "step_cipher", "step_sink")),
    (partial(getattr, function), ("handle", "handle_async", "serializer", "reencrypt", "authenticate")),
    (partial(getattr, app), ["store"]),
    (partial(getattr, Retry()), ["after_s"]),
    (partial(getattr, z4sql.client), ["is_lease_lost"]),
    (partial(getattr, current_traceparent), ["get"]),
]


@pytest.mark.parametrize(
    ("use", "message"),
    [
        *((partial(call, **{name: 1}), f"'{name}'") for call, names in OLD_KEYWORDS for name in names),
        *(
            (partial(read, name), f"no attribute '{name}'")
            for read, names in OLD_ATTRIBUTES
            for name in names
        ),
        (lambda: Worker(lifespan=lambda: nullcontext(1)), r"lifespan: cannot call .*\(worker\)"),
        (lambda: asyncio.run(await_run_worker()), "use await app.run_worker_async"),
        (lambda: capture_async(await_sleep).run(), "use await sleep_async"),
        (lambda: capture_async(call_sleep).run(), "use await sleep_async"),
    ],
)
def test_old_name_or_use_fails_immediately(use: Callable[[], object], message: str) -> None:
    with pytest.raises((TypeError, AttributeError, RuntimeError), match=message):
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
