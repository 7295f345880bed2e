"""What did not run is counted at the end: how many tests for which reason, and which that need root."""

from __future__ import annotations

import gc
import os
import sys
from collections import Counter
from collections.abc import Generator
from zlib import crc32

import pytest
from hypothesis import HealthCheck, settings

# Images of CI often want no compiled modules. A peer would take half as much again to start, and tests start
# hundreds.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# No example fails because the machine is busy. What passed passes again: only long runs draw new ones.
settings.register_profile(
    "any machine",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    derandomize="Z4_EXAMPLES_TIMES" not in os.environ,
)
settings.load_profile("any machine")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Whatever is collected stays: looking for garbage meanwhile would take as long again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Workers take module by module. Mixed, those that start many processes seldom run at the same time."""
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: crc32(item.nodeid.partition("::")[0].encode()))


def pytest_collection_finish() -> None:
    """The collected tests stay to the end: the garbage collector need not look through thousands again."""
    gc.collect()
    gc.freeze()


def skip_reason(report: pytest.TestReport | pytest.CollectReport) -> str:
    """The words of the test that was skipped; a skip's longrepr is (path, line, reason)."""
    text = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
    return text.removeprefix("Skipped: ")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    skipped = terminalreporter.stats.get("skipped", [])
    if not skipped:
        return
    terminalreporter.section(f"{len(skipped)} skipped, by reason")
    for reason, count in Counter(map(skip_reason, skipped)).most_common():
        terminalreporter.write_line(f"{count:5} {reason}")
    needing_root = [report for report in skipped if "root" in report.keywords]
    if needing_root and os.geteuid() == 0:
        terminalreporter.section("tests for root that did not run though this is root", red=True)
        for report in needing_root:
            terminalreporter.write_line(f"{report.nodeid}: {skip_reason(report)}", red=True)
