"""Tests for ``z4 demo`` with an existing cluster."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

from tests.cli.runner import run_cli
from tests.waiting import wait_for
from z4sql.client import NotFound
from z4sql.testing import TestCluster
from z4sql.testing.ports import free_ports


@pytest.mark.long
def test_demo_creates_and_delivers_tasks_on_an_existing_cluster() -> None:
    """``z4 demo`` creates and consumes tasks on a cluster that it did not start itself.

    The demo runs this way in containers, where it may start before the peers.
    """
    with TestCluster(sql=False) as cluster:
        command = [sys.executable, "-m", "z4sql.cli.z4", "demo", "-t", cluster.address]
        demo = subprocess.Popen(command)

        def is_delivered() -> bool:
            try:
                return any(task.state == "done" for task in cluster.client.list("departures"))
            except NotFound:
                return False

        wait_for(is_delivered, 120, "a flight that left")
        demo.send_signal(signal.SIGTERM)
        assert demo.wait(30) == 0


def test_demo_rejects_local_cluster_options_when_a_target_is_given() -> None:
    result = run_cli("z4", "demo", "-t", f"127.0.0.1:{free_ports(1)[0]}", "--once")
    assert result.returncode == 2
    assert "cannot be combined with -t" in result.stderr
