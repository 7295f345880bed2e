"""A pytest plugin that stops random child processes for 6 s, as a busy machine may. It needs Linux.

A test that fails under ``make test-pauses`` depends on the speed of the machine. Wait for its condition, or
add the timer that has expired to ``tests/timers/sitecustomize.py``. The report of a failure lists the pauses
in its module. The seed determines the gaps between the pauses, but not the step of a test that they hit.
"""

import os
import random
import signal
import threading
import time
from collections.abc import Generator, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

PAUSE_S = 6.0
MAX_GAP_S = 6.0
"""The longest time from the start of a module or the end of a pause to the next pause."""
SEED = os.environ.get("Z4_SEED", "0")

_pauses: list[str] = []
"""The descriptions of the pauses in the current module."""


def list_descendants(pid: int) -> list[int]:
    descendants = []
    with suppress(OSError):  # The process or one of its threads may exit.
        for file in Path(f"/proc/{pid}/task").glob("*/children"):
            for child in map(int, file.read_text().split()):
                descendants += [child, *list_descendants(child)]
    return descendants


def read_command(pid: int) -> str:
    """Return the command line of a process, or an empty string if it has exited."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ")
    return ""


def can_pause(pid: int) -> bool:
    # A child that has not yet executed its program may block this process.
    if read_command(pid) in ("", read_command(os.getpid())):
        return False

    # If the test has stopped the process, the end of the pause would resume it too early.
    with suppress(OSError):
        return "\nState:\tT" not in Path(f"/proc/{pid}/status").read_text(errors="replace")
    return False


def pause_children(chance: random.Random, finished: threading.Event) -> None:
    """Pause one process at a time until ``finished`` is set."""
    while not finished.wait(chance.uniform(0, MAX_GAP_S)):
        candidates = [pid for pid in list_descendants(os.getpid()) if can_pause(pid)]
        if not candidates:
            continue

        pid = chance.choice(candidates)
        test = os.environ.get("PYTEST_CURRENT_TEST")
        _pauses.append(f"{time.strftime('%T')} in {test}: {read_command(pid)[:200]}")
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGSTOP)
            finished.wait(PAUSE_S)
            os.kill(pid, signal.SIGCONT)


@pytest.fixture(scope="module", autouse=True)
def random_pauses(request: pytest.FixtureRequest) -> Iterator[None]:
    """Pause the child processes while a module runs, unless it has asked for real timers."""
    _pauses.clear()
    if request.node.get_closest_marker("real_timers"):
        yield
        return

    chance = random.Random(f"{SEED} {request.node.nodeid}")
    finished = threading.Event()
    thread = threading.Thread(target=pause_children, args=(chance, finished), name="random pauses")
    thread.start()
    yield
    finished.set()
    thread.join()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        replay = f"Replay with: make test-pauses SEED={SEED} FOLDER={item.nodeid.partition('::')[0]}"
        report.sections.append(("Pauses", "\n".join([*_pauses, replay])))
    return report
