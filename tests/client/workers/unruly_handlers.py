"""Misbehaving task handlers, with the expected outcome of their tasks.

When run as a program with a cluster's address, this module starts a worker with all of these handlers.
"""

from __future__ import annotations

import asyncio
import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import NamedTuple, NoReturn

from z4sql.client import Dead, Retry, Task, Worker

LEASE_S, BLOCK_S = (int(os.environ.get(name, 0)) for name in ("LEASE_S", "BLOCK_S"))


class _Odd(BaseException):
    """An exception that does not derive from `Exception`."""


class _Unprintable(Exception):
    """An exception whose `__str__` raises `SystemExit`."""

    def __str__(self) -> str:  # noqa: PLE0307 - deliberately broken
        sys.exit("no text")


def _raise(error: BaseException) -> NoReturn:
    raise error


def _recurse() -> None:
    _recurse()


def _fork(*, child_returns: bool) -> None:
    child = os.fork()
    if child:
        os.waitpid(child, 0)
    elif not child_returns:
        os._exit(0)


def _fork_a_process() -> None:
    process = multiprocessing.get_context("fork").Process(target=os.getpid)
    process.start()
    process.join()


def _hold_gil() -> None:
    """Hold the GIL for longer than a lease, which blocks all other threads of the process."""
    ctypes.PyDLL(None).sleep(BLOCK_S)


def _fork_a_pool() -> None:
    """Run a multiprocessing pool, which stops its processes with SIGTERM."""
    with multiprocessing.get_context("fork").Pool(1) as pool:
        pool.map(abs, [1])


def _leave_a_thread() -> None:
    threading.Thread(target=sys.exit, daemon=True).start()


def _keep_a_thread() -> None:
    threading.Thread(target=time.sleep, args=(10_000,), daemon=True).start()


async def _exit_in_a_task() -> None:
    async def leave() -> None:
        sys.exit("in a task")

    asyncio.create_task(leave())  # noqa: RUF006 - deliberately not awaited
    await asyncio.sleep(0.1)


async def _stop_the_loop() -> None:
    asyncio.get_running_loop().stop()
    await asyncio.sleep(0.1)


async def _raise_in_a_task_group() -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(_await(lambda: _raise(Dead("no such address"))))


async def _await(act: Callable[[], object]) -> None:
    await asyncio.sleep(0)
    act()


class Kind(NamedTuple):
    """A handler's behavior and the expected outcome of its task.

    `error` is a regular expression for the task's last error, or None if the task must succeed.
    """

    act: Callable[[], object]
    error: str | None = None
    state: str = "scheduled"


ANYWHERE = {
    "returns": Kind(lambda: "whatever"),
    "exception": Kind(lambda: _raise(ValueError("wrong")), "^ValueError: wrong$"),
    "base_exception": Kind(lambda: _raise(_Odd("odd")), "^_Odd: odd$"),
    "unprintable": Kind(lambda: _raise(_Unprintable()), "^_Unprintable: <unprintable _Unprintable>$"),
    "exit": Kind(lambda: sys.exit(3), "^SystemExit: 3$"),
    "interrupt": Kind(lambda: _raise(KeyboardInterrupt()), "^KeyboardInterrupt"),
    "cancelled": Kind(lambda: _raise(asyncio.CancelledError()), "^the handler was canceled$"),
    "stop_iteration": Kind(lambda: _raise(StopIteration(7)), "StopIteration"),
    "generator_exit": Kind(lambda: _raise(GeneratorExit()), "^GeneratorExit"),
    "recursion": Kind(_recurse, "^RecursionError: "),
    "group": Kind(
        lambda: _raise(BaseExceptionGroup("two", [OSError("a"), ExceptionGroup("one", [TypeError("b")])])),
        "^OSError: a; TypeError: b$",
    ),
    "retry": Kind(lambda: _raise(Retry("not yet", delay=3600)), "^not yet$"),
    "dead_in_a_group": Kind(lambda: _raise(ExceptionGroup("", [Dead("hopeless")])), "^hopeless$", "dead"),
    "blocks": Kind(lambda: time.sleep(BLOCK_S)),
    "keeps_the_interpreter_lock": Kind(_hold_gil),
    "forks": Kind(lambda: _fork(child_returns=False)),
    "forks_and_returns_twice": Kind(lambda: _fork(child_returns=True)),
    "forks_a_process": Kind(_fork_a_process),
    "forks_a_pool": Kind(_fork_a_pool),
    "runs_a_program": Kind(lambda: subprocess.check_output(["true"])),
    "leaves_a_thread": Kind(_leave_a_thread),
    "keeps_a_thread": Kind(_keep_a_thread),
}
"""Behaviors that apply to both async and synchronous handlers."""
ASYNC_ONLY: dict[str, tuple[Callable[[], Awaitable[None]], Kind]] = {
    "exits_in_a_task": (_exit_in_a_task, Kind(lambda: None)),
    "stops_the_loop": (_stop_the_loop, Kind(lambda: None)),
    "task_group": (_raise_in_a_task_group, Kind(lambda: None, "^no such address$", "dead")),
}
CRASHES = {
    "crashes": Kind(lambda: ctypes.string_at(0), "^the handler's process was killed by SIGSEGV$"),
    "aborts": Kind(os.abort, "^the handler's process was killed by SIGABRT$"),
    "is_killed": Kind(lambda: os.killpg(0, signal.SIGKILL), "^the handler's process was killed by SIGKILL$"),
    "leaves": Kind(lambda: os._exit(3), "^the handler's process exited with status 3$"),
    "becomes_a_program": Kind(
        lambda: os.execvp("true", ["true"]), "^the handler's process exited with status 0$"
    ),
}
"""Behaviors that end the process, and so are safe only in a dedicated handler process."""
KINDS = {
    **{f"{form}.{name}": kind for name, kind in ANYWHERE.items() for form in ("plain", "async")},
    **{f"process.{name}": kind for name, kind in (ANYWHERE | CRASHES).items()},
    **{f"{form}.{name}": kind for name, (_, kind) in ASYNC_ONLY.items() for form in ("async", "process")},
}
"""A mapping from each test namespace to the behavior of its handler and the expected outcome."""


async def _ignore_cancellation() -> None:
    while True:
        try:
            await asyncio.sleep(10_000)
        except asyncio.CancelledError:
            continue


ENDLESS: dict[str, Callable[[Task], object]] = {
    "endless.thread": lambda _: time.sleep(10_000),
    "endless.process": lambda _: time.sleep(10_000),
    "endless.heedless": lambda _: _ignore_cancellation(),
    "endless.executor": lambda _: asyncio.to_thread(time.sleep, 10_000),
}
BLOCKING = "endless.loop"
"""The namespace whose handler blocks the event loop. Its task must start after all the others."""


def _register(worker: Worker) -> None:
    lease = timedelta(seconds=LEASE_S) or None
    for name, kind in ANYWHERE.items():

        def plain(_: Task, kind: Kind = kind) -> object:
            return kind.act()

        async def unruly(_: Task, kind: Kind = kind) -> object:
            return kind.act()

        worker.handler(f"plain.{name}", ack_deadline=lease)(plain)
        worker.handler(f"async.{name}", ack_deadline=lease)(unruly)
    for name, kind in (ANYWHERE | CRASHES).items():
        worker.handler(f"process.{name}", ack_deadline=lease, process=True)(lambda _, kind=kind: kind.act())  # type: ignore[misc]  # bound early
    for name, (act, _) in ASYNC_ONLY.items():
        for form in ("async", "process"):
            register = worker.handler(f"{form}.{name}", ack_deadline=lease, process=form == "process")
            register(lambda _, act=act: act())  # type: ignore[misc]  # bound early
    for name, endless in ENDLESS.items():
        worker.handler(name, ack_deadline=lease, process=name.endswith("process"))(endless)

    @worker.handler(BLOCKING, ack_deadline=lease)
    async def block(_: Task) -> None:
        time.sleep(10_000)


def _build_worker(address: str | None) -> Worker:
    _register(
        worker := Worker(
            address, grace=0.5, import_path="tests.client.workers.unruly_handlers:worker_in_child"
        )
    )
    return worker


worker_in_child = _build_worker(None)
if __name__ == "__main__":
    unruly_worker = _build_worker(sys.argv[1])
    unruly_worker.run()
    print("ended well", flush=True)
