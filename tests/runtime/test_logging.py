"""Tests for changing the log level at runtime and for logging to a pipe that is not being read."""

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.system

PROGRAM = """
import structlog
from z4sql.runtime.logging import configure_logging
configure_logging(debug=False)
log = structlog.get_logger()
for number in range(3_000):
    log.info("unread", number=number, text="x" * 5_000 * (number % 7 == 0))
print("went on", flush=True)
input()
log.info("read again")
"""

LEVELS = """
import structlog
from z4sql.runtime.logging import configure_logging, set_log_level
configure_logging(debug=False)
log = structlog.get_logger()
for debug in (False, True, False):
    set_log_level(debug=debug)
    log.info("told")
    log.debug("detail")
"""


def test_log_level_can_change_at_runtime() -> None:
    done = subprocess.run([sys.executable, "-c", LEVELS], capture_output=True, text=True, check=True)
    events = [json.loads(line)["event"] for line in done.stderr.splitlines()]
    assert events == ["told", "told", "detail", "told"]


def test_unread_log_does_not_block_and_reports_dropped_lines() -> None:
    words = [sys.executable, "-c", PROGRAM]
    pipe = subprocess.PIPE
    with subprocess.Popen(words, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        assert process.stdout is not None and process.stderr is not None and process.stdin is not None
        assert process.stdout.readline() == "went on\n"
        lines = []
        while not lines or "unread" in lines[-1] and lines[-1].endswith("}\n"):
            lines.append(process.stderr.readline())
            if json.loads(lines[-1])["number"] > 3:
                break
        process.stdin.write("\n")
        process.stdin.close()
        events = [line for line in process.stderr.read().splitlines() if line.startswith("{")]
    assert process.returncode == 0
    lost, last = map(json.loads, events[-2:])
    assert last["event"] == "read again"
    assert lost["event"] == "log_lines_lost" and lost["count"] > 2_000
