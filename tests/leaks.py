"""A pytest plugin that fails a module if it leaves threads or child processes behind.

They would keep using the CPU, ports and loggers while later modules run, and make those fail intermittently.
"""

import gc
import re
import sys
import threading
import traceback
from collections.abc import Generator, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from weakref import WeakKeyDictionary

import pytest

from tests.waiting import wait_for
from z4sql.client.workers.handlers import DaemonThreads

EXIT_TIMEOUT_S = 30
"""The time that threads and processes have to exit after the fixtures of their module are finalized."""
PROCESS_WIDE = re.compile(
    r"z4 log$|unpacker_|sql-encode_"
    r"|Thread-\d+ \(_poll_wrapper\)"  # The poller of grpc.aio
    r"|pytest_timeout |.* from multiprocessing\.(forkserver|resource_tracker) "
)
"""Matches the threads and commands that a library shares among all its users in the process."""


@dataclass(frozen=True)
class Process:
    """A child process. It is identified by its command, so that it stays the same when it is restarted."""

    name: str
    pid: int = field(compare=False)


Running = threading.Thread | Process

_of_session: set[Running] = set()
_first_seen: WeakKeyDictionary[threading.Thread, str] = WeakKeyDictionary()


def list_running() -> set[Running]:
    """Return the threads and, on Linux, the child processes that have not exited."""
    found: set[Running] = {thread for thread in threading.enumerate() if _needs_stopping(thread)}
    for task in Path("/proc/self/task").glob("*"):
        for pid in _read(task / "children").split():
            if command := _read(Path("/proc", pid, "cmdline")):
                found.add(Process(command.replace("\0", " ").strip(), int(pid)))
    return {one for one in found if not PROCESS_WIDE.match(one.name)}


def _needs_stopping(thread: threading.Thread) -> bool:
    """Return False for a thread that native code started, or an idle handler thread, which exits soon."""
    pool = getattr(getattr(thread, "_target", None), "__self__", None)
    is_idle = isinstance(pool, DaemonThreads) and not pool._pending_jobs
    return not is_idle and not isinstance(thread, threading._DummyThread)


def _read(path: Path) -> str:
    """Return the content of a file in /proc, or an empty string if its thread or process has exited."""
    with suppress(OSError):
        return path.read_text(errors="replace")
    return ""


def _describe(leaked: Running) -> str:
    if isinstance(leaked, Process):
        environment = _read(Path(f"/proc/{leaked.pid}/environ"))
        variable = re.search(r"PYTEST_CURRENT_TEST=(?P<test>[^\0]*)", environment)
        test = variable["test"] if variable else "an unknown test"
        return f"process {leaked.pid}, started by {test}: {leaked.name}\n"

    frame = sys._current_frames().get(leaked.ident or 0)
    stack = "".join(traceback.format_stack(frame, limit=4)) if frame else ""
    return f"thread {leaked.name!r}, started by {_first_seen.get(leaked, 'a finalizer')}, is at:\n{stack}"


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    for thread in threading.enumerate():
        _first_seen.setdefault(thread, f"{report.nodeid} ({report.when})")


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[object]) -> Generator[None, object, object]:
    """Exempt everything that a session fixture starts, which may happen in the middle of a module."""
    if fixturedef.scope != "session":
        return (yield)
    before = list_running()
    try:
        return (yield)
    finally:
        _of_session.update(list_running() - before)


@pytest.fixture(scope="module", autouse=True)
def forbid_leaks(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail the module if a thread or a child process that it started does not exit."""
    before = list_running()
    yield

    def find_leaks() -> set[Running]:
        return list_running() - before - _of_session

    def has_no_leaks() -> bool:
        # Some objects, such as executors and gRPC channels, stop their threads when they are collected.
        gc.collect()
        return not find_leaks()

    if find_leaks():
        with suppress(AssertionError):
            wait_for(has_no_leaks, timeout_s=EXIT_TIMEOUT_S)
    if leaks := find_leaks():
        pytest.fail(
            f"{request.node.nodeid} left threads or processes behind. Close the client, worker or server "
            "that owns each of them. If a library starts one only once for the whole process, add it to "
            "PROCESS_WIDE in tests/leaks.py.\n" + "".join(sorted(map(_describe, leaks))),
            pytrace=False,
        )
