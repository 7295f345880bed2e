"""The pytest plugin of `make test-long`, which runs the selected tests for a given duration.

The seed ``Z4_SEED`` determines the random inputs and the order of the tests. A run stops at a position in
that order, and prints the command that continues there.
"""

import os
import shlex
import time
from collections import Counter
from collections.abc import Iterable
from zlib import crc32

import pytest

from tests.samples import SEED_STEP, first_seed
from z4sql.times import parse_duration


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--time-limit", type=parse_duration, required=True, help="duration after which no further test starts"
    )
    parser.addoption("--start", type=int, default=0, help="position of the first test to run (default: 0)")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    config.option.hypothesis_seed = first_seed()
    config.pluginmanager.register(TimeBudget(config))


def _count_by_folder(tests: Iterable[str]) -> Counter[str]:
    return Counter(os.path.dirname(test.partition("::")[0]) for test in tests)


class TimeBudget:
    """Orders the tests, starts none after the deadline, and reports which ones ran.

    With pytest-xdist, the workers do the first two jobs and the main process does the third.
    """

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._deadline_s = time.monotonic() + config.option.time_limit.total_seconds()
        self._planned: list[str] = []
        self._started: set[str] = set()
        self._failed: list[str] = []

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Function]) -> None:
        """Put the first case of every test before further cases, so that a short run covers many tests."""
        cases: Counter[str] = Counter()

        def rank(item: pytest.Function) -> tuple[int, int]:
            function = item.nodeid.partition("[")[0]
            cases[function] += 1
            # Each pass takes twice as many cases as the previous one, and sets up each module once.
            return cases[function].bit_length(), crc32(f"{item.module.__name__} {first_seed()}".encode())

        ordered = sorted(items, key=rank)
        items[:] = ordered[self._config.option.start :]
        self._planned = [item.nodeid for item in items]

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: list[str]) -> None:
        self._planned = ids

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self) -> bool | None:
        """Omit the test after the deadline, unless this process has not run any test yet."""
        return True if self._started and time.monotonic() > self._deadline_s else None

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._started.add(report.nodeid)
        if report.failed:
            self._failed.append(report.nodeid)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        seed = first_seed()
        write = terminalreporter.write_line
        terminalreporter.section(f"seed {seed}: ran {len(self._started)} of {len(self._planned)} tests")
        planned = _count_by_folder(self._planned)
        started = _count_by_folder(self._started)
        for folder, count in sorted(planned.items()):
            write(f"{started[folder]:5} of {count:<5} {folder}")

        times = os.environ.get("Z4_EXAMPLES_TIMES", "0")
        for test in dict.fromkeys(self._failed):
            command = f"pytest {shlex.quote(test)} --hypothesis-seed={seed}"
            write(f"replay: Z4_SEED={seed} Z4_EXAMPLES_TIMES={times} {command}")

        omitted = [at for at, test in enumerate(self._planned) if test not in self._started]
        if omitted:
            write(f"continue with: make test-long SEED={seed} START={self._config.option.start + omitted[0]}")
        else:
            write(f"continue with new seeds: make test-long SEED={seed + SEED_STEP}")
