"""Tests for the flags and the log of ``z4 worker``."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.waiting import HANG_TIMEOUT_S, wait_for

pytestmark = pytest.mark.system

COMMAND = [sys.executable, "-m", "z4sql.cli.z4", "worker"]
MODULE = """
from z4sql.app import App

app = App("flags")
pinned = App("pinned", "127.0.0.1:1")

@app.task(process=True)
def compute() -> int:
    return 42

@app.task
def fail() -> None:
    raise KeyError("Ada")

@app.task
def paused() -> None:
    pass
"""


def test_worker_uses_the_endpoint_flag_and_logs_pauses_and_short_tracebacks(cluster, tmp_path):
    (tmp_path / "shop.py").write_text(MODULE)
    cluster.client.namespaces.pause("flags.paused")
    cluster.client.create("flags.fail", payload=b"{}")

    log = tmp_path / "log"
    command = [*COMMAND, "shop", "-t", cluster.address, "--grace", "1 min"]
    environment = os.environ | {"Z4_ENDPOINT": "127.0.0.1:1"}
    with (
        log.open("w") as file,
        subprocess.Popen(command, cwd=tmp_path, env=environment, stderr=file) as worker,
    ):
        try:
            wait_for(lambda: "KeyError: 'Ada'" in log.read_text(), "the failure")
            wait_for(lambda: "namespace_paused namespace=flags.paused:" in log.read_text())
            task_id = cluster.client.create("flags.compute", payload=b"{}")
            assert cluster.client.wait("flags.compute", task_id, timeout=HANG_TIMEOUT_S) == b"42"
        finally:
            worker.terminate()

    frames = [line for line in log.read_text().splitlines() if line.startswith("  File ")]
    assert frames and all("shop.py" in frame for frame in frames)


@pytest.mark.parametrize(
    ("arguments", "cause"), [("shop:pinned -t 127.0.0.1:2", "127.0.0.1:1"), ("shop -t nowhere", "HOST:PORT")]
)
def test_endpoint_flag_is_never_ignored(tmp_path, arguments, cause):
    (tmp_path / "shop.py").write_text(MODULE)
    command = [*COMMAND, *arguments.split()]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=HANG_TIMEOUT_S)
    assert result.returncode and cause in result.stderr
