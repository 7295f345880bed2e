"""Capturing the log of an attempt is bounded, and does not change the application's logging."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.system

PROGRAM = """
import logging, weakref
from z4sql.client.workers.failures import AttemptLog, capture_logs, report_failure

class Argument:
    def __str__(self):
        return "x" * 100_000

captured, log = AttemptLog(), logging.getLogger("shop")
capture_logs(lambda: captured)
log.warning("fallback")
logging.basicConfig(format="configured %(message).6s")
logging.raiseExceptions = False
(handler,) = logging.root.handlers
handler.addFilter(lambda record: setattr(record, "msg", record.msg.replace("pin", "***")) or 1)
log.info("disabled")
log.warning("%d", "invalid")
log.warning("my pin")
assert [line.partition(": ")[2] for line in captured.format().splitlines()] == ["fallback", "my ***"]
handler.setLevel(logging.ERROR)
reference = weakref.ref(argument := Argument())
for number in range(1_000):
    log.warning("%d %s", number, argument)
del argument
assert reference() is None and len(captured.format()) < 40_000
assert ": 999 x" in report_failure(ValueError(), captured).log
"""


def test_capture_is_bounded_and_preserves_fallback_output_and_basic_config() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "fallback\nconfigured my ***\n")
