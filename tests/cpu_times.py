"""A pytest plugin that reports the CPU time of each test module. Enable it with ``-p tests.cpu_times``.

The suite is bound by CPU, so these figures decide whether a module belongs to `make test` or to
`make test-system`. They include child processes, which are counted when they exit.
"""

import os
from collections import Counter
from collections.abc import Generator

import pytest

_last_s = 0.0
_module_times_s: Counter[str] = Counter()


def _take_cpu_time_s() -> float:
    """Return the CPU time that this process and its exited children have used since the previous call."""
    global _last_s
    times = os.times()
    previous_s = _last_s
    _last_s = times.user + times.system + times.children_user + times.children_system
    return _last_s - previous_s


def pytest_collection_finish() -> None:
    _take_cpu_time_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Attach the time to the report, which pytest-xdist sends from its workers to the main process."""
    report = yield
    report.cpu_time_s = _take_cpu_time_s()  # type: ignore[attr-defined]  # Reports accept extra attributes.
    return report


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    _module_times_s[report.nodeid.partition("::")[0]] += report.cpu_time_s


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    terminalreporter.section(f"{_module_times_s.total():.0f} CPU seconds, by module")
    for module, time_s in _module_times_s.most_common():
        terminalreporter.write_line(f"{time_s:7.1f} {module}")
