"""A pytest plugin that makes a long run resumable, by recording the result of each test in a file.

A run omits the tests that the file already has. It fails if any of them has failed, so an interruption
neither repeats work nor hides a failure.
"""

from pathlib import Path

import pytest

_PASSED = "passed"
_FAILED = "failed"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--journal", type=Path, required=True, help="file with the results of finished tests")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Journal(config))


class Journal:
    """Omits the finished tests, and records further ones. With pytest-xdist, the main process records."""

    def __init__(self, config: pytest.Config) -> None:
        self._path: Path = config.option.journal
        self._is_worker = hasattr(config, "workerinput")
        self._finished: set[str] = set()
        self._failed: set[str] = set()

        self._path.touch()
        for line in self._path.read_text().splitlines():
            result, _, test = line.partition(" ")
            self._finished.add(test)
            if result == _FAILED:
                self._failed.add(test)

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if item.nodeid not in self._finished]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self._is_worker:
            return

        # A failure counts in any phase, whereas a test has passed only after its teardown.
        if report.failed:
            self._failed.add(report.nodeid)
            self._append(_FAILED, report.nodeid)
        elif report.when == "teardown" and report.nodeid not in self._failed:
            self._append(_PASSED, report.nodeid)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._is_worker:
            return

        if self._finished and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK
        if self._failed and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.write_line(f"{len(self._finished)} tests had finished in earlier runs")
        for test in sorted(self._failed & self._finished):
            terminalreporter.write_line(f"FAILED in an earlier run: {test}")

    def _append(self, result: str, test: str) -> None:
        with self._path.open("a") as file:
            print(result, test, file=file)
