"""Tests that a developer can debug a task in a worker that reloads."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.app.hosting import COMMAND, Host
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

MODULE = """
import os
from z4sql.app import App

@(app := App(os.environ["APP_NAME"])).task(max_attempts=1)
async def debugged() -> list[int]:
    values = []
    breakpoint()
    return values
"""


def test_breakpoint_reads_commands_from_the_terminal_with_reload(
    cluster: TestCluster, tmp_path: Path
) -> None:
    host, (keyboard, terminal) = Host(cluster, tmp_path), os.openpty()
    (tmp_path / "jobs.py").write_text(MODULE)
    argv = [sys.executable, *COMMAND, "jobs", "--reload"]
    with subprocess.Popen(
        argv, cwd=tmp_path, env=host.environment, stdin=terminal, start_new_session=True
    ) as worker:
        try:
            os.write(keyboard, b"values.append(7)\ncontinue\n")
            assert host.call("debugged") == [7]
        finally:
            os.killpg(worker.pid, signal.SIGKILL)
            os.close(keyboard)
            os.close(terminal)
