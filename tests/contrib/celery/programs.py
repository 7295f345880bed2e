"""Generates programs of Celery calls, and runs them on a worker. The tests compare which calls have run.

A call is a dictionary with a ``name`` and ``steps``. A step is one of these lists:

- ``[STYLE, CALL, COUNTDOWN_S]`` sends another call with the ID of the running one. See `STYLES`.
- ``["crash"]`` kills the process, and ``["requeue"]`` rejects the message. The call stops there the first
  time, and starts there if it is delivered again, so it never repeats an earlier step.
- ``["fail"]`` raises an error. ``["sleep", SECONDS]`` waits, and ``["await", PATH]`` waits for a file.

A program is a call that may have an errback and a next call in a chain. Its retries inherit both. The names
of its calls start with its number and a dot.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

from celery import Celery, shared_task
from celery.exceptions import Reject, Retry
from celery.signals import task_postrun
from celery.worker.request import Request

from tests.waiting import wait_for
from z4sql.contrib.celery.delivery import Delivery

Call = dict[str, Any]

STYLES = {
    "raise": "A retry that ends the attempt",
    "expected": "The same, after an error that the task lists in `throws`",
    "catch": "A retry whose exception the task catches",
    "continue": "A retry with `throw=False`",
    "send": "A new message with the same ID",
}
_COUNTDOWNS_S = (0, 0, 0.3, 2)


def generate_call(random: Random, names: Iterator[str], depth: int, *, may_stop: bool = True) -> Call:
    """Return a call that leads to further calls, up to `depth` levels deep.

    Args:
        may_stop: False for a call that may run several times at once, which its checkpoint does not allow.
    """

    def generate_send(style: str) -> list[Any]:
        return [
            style,
            generate_call(random, names, depth - 1, may_stop=may_stop),
            random.choice(_COUNTDOWNS_S),
        ]

    name = next(names)
    steps: list[list[Any]] = []
    for _ in range(random.randint(0, 3) if depth else 0):
        style = random.choice(["catch", "catch", "continue", "send"])
        steps.append(generate_send(style))

    stops = [["crash"], ["requeue"]] if may_stop else []
    if interruption := random.choice([None, None, None, None, *stops, ["sleep", 0.4]]):
        steps.insert(random.randint(0, len(steps)), interruption)

    ending = random.choice(["raise", "raise", "expected", "fail", "return"])
    if ending == "fail":
        steps.append([ending])
    elif ending != "return" and depth:
        steps.append(generate_send(ending))
    return {"name": name, "steps": steps}


def send_programs(app: Celery, directory: Path, seed: int, program_count: int) -> None:
    """Send generated programs, many of which share their task ID."""
    random = Random(seed)
    for number in range(program_count):
        names = (f"{number}.{position}" for position in count())
        task = random.choice([run_early, run_late])

        options: dict[str, Any] = {}
        if random.random() < 0.5:
            options["link_error"] = [report_error.s(str(directory))]
        if random.random() < 0.5:
            successor = generate_call(random, names, depth=random.randint(0, 1), may_stop=False)
            options["chain"] = [task.si(str(directory), successor).set(task_id=f"next-{number}")]

        app.send_task(
            task.name,
            (str(directory), generate_call(random, names, depth=2)),
            task_id=f"shared-{random.randrange(program_count // 2)}",
            countdown=random.choice(_COUNTDOWNS_S),
            **options,
        )


def list_runs(directory: Path) -> list[str]:
    """Return the name of a call for each time that it has started, and ``NAME:ERROR`` for each errback."""
    return sorted(_read(directory / "runs"))


def list_started_runs(directory: Path) -> set[tuple[str, str]]:
    """Return the z4 task and the number of retries of each run."""
    return {tuple(line.split("@")) for line in _read(directory / "started")}


def list_finished_runs(directory: Path) -> set[tuple[str, str]]:
    """Return the same for the runs that have returned or raised, except to requeue their message."""
    return {tuple(line.split("@")) for line in _read(directory / "finished")}


def _read(path: Path) -> list[str]:
    return path.read_text().split() if path.exists() else []


def _append(path: Path, line: str) -> None:
    with open(path, "a") as file:
        file.write(f"{line}\n")


@shared_task(name="report_error")
def report_error(request: Any, error: Exception, traceback: Any, directory: str) -> None:
    _, call = request.args
    _append(Path(directory, "runs"), f"{call['name']}:{type(error).__name__}")


@task_postrun.connect
def _record_finish(task: Any, state: str | None, **_: Any) -> None:
    if task.name in (run_early.name, run_late.name) and state != "REJECTED" and sys.exception() is None:
        _record_run(task, "finished")


def _record_run(task: Any, file_name: str) -> None:
    if delivery := Delivery.find(task.request):
        directory, _ = task.request.args
        _append(Path(directory, file_name), f"{delivery.task_id}@{task.request.retries}")


def _run(task: Any, directory: str, call: Call) -> None:
    _append(Path(directory, "runs"), call["name"])
    _record_run(task, "started")

    checkpoint = Path(directory, f"checkpoint-{call['name']}")
    start = int(checkpoint.read_text()) if checkpoint.exists() else 0
    for position, (kind, *arguments) in enumerate(call["steps"][start:], start):
        if kind in STYLES:
            _send(task, directory, kind, *arguments)
        elif kind == "sleep":
            time.sleep(*arguments)
        elif kind == "await":
            wait_for(Path(*arguments).exists)
        elif kind == "fail":
            raise KeyError(call["name"])
        else:
            checkpoint.write_text(str(position + 1))
            if kind == "requeue":
                raise Reject(requeue=True)
            # Celery's pool repeats a task if it notices the crash before the start, with any broker.
            wait_for(Path(directory, f"accepted-{call['name']}").exists)
            os.kill(os.getpid(), signal.SIGKILL)


def _send(task: Any, directory: str, style: str, call: Call, countdown_s: float) -> None:
    options = {"args": (directory, call), "countdown": countdown_s}
    if style == "send":
        task.apply_async(task_id=task.request.id, **options)
    elif style == "continue":
        task.retry(throw=False, **options)
    elif style == "catch":
        with suppress(Retry):
            task.retry(**options)
    else:
        task.retry(exc=TimeoutError() if style == "expected" else ConnectionError(), **options)


class ObservedRequest(Request):
    """A request that creates a file once the pool knows that its call has started."""

    def on_accepted(self, *args: Any, **kwargs: Any) -> None:
        super().on_accepted(*args, **kwargs)
        directory, call = self.args
        Path(directory, f"accepted-{call['name']}").touch()

    def _success_was_stored(self) -> bool:
        # On Redis, Celery 5.7 would drop a crashed call if another one with its ID had succeeded by then.
        return False


@shared_task(name="run_early", bind=True, max_retries=None, throws=(TimeoutError,), Request=ObservedRequest)
def run_early(self: Any, directory: str, call: Call) -> None:
    _run(self, directory, call)


@shared_task(
    name="run_late",
    bind=True,
    max_retries=None,
    throws=(TimeoutError,),
    acks_late=True,
    reject_on_worker_lost=True,
    Request=ObservedRequest,
)
def run_late(self: Any, directory: str, call: Call) -> None:
    _run(self, directory, call)
