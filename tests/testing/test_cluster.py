"""Tests for `TestCluster`, which applications use in their own tests."""

import logging
import os
import socket
import subprocess
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path

import pytest

from tests.clusters import own_peer  # noqa: F401
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import Outcome, Task, Worker
from z4sql.testing import Clock, ClusterFailed, TestCluster

pytestmark = pytest.mark.system


def test_advancing_the_clock_delivers_a_future_task_immediately(cluster: TestCluster) -> None:
    client = cluster.client
    at = cluster.clock.now() + timedelta(hours=3)
    task_id = client.create("later", deliver_at=at)
    with client.consume("later") as tasks:
        assert client.get("later", task_id).state == "scheduled"
        cluster.clock.advance(hours=3)
        delivery = next(iter(tasks))
        assert delivery.task.id == task_id and delivery.task.last_attempt_at is not None
        assert delivery.task.last_attempt_at >= at
        assert delivery.ack() is Outcome.DONE


def test_clock_advances_and_rejects_negative_steps_and_naive_times(cluster: TestCluster) -> None:
    before = cluster.clock.now()
    after = cluster.clock.advance_to(before + timedelta(minutes=1))
    assert after >= before + timedelta(minutes=1)
    with pytest.raises(ValueError, match="backward"):
        cluster.clock.advance(seconds=-1)
    with pytest.raises(ValueError, match="zone"):
        cluster.clock.advance_to(before.replace(tzinfo=None))


@pytest.mark.parametrize("crash", [False, True], ids=["stopped", "killed"])
def test_restart_during_a_handler_does_not_use_an_attempt(
    cluster: TestCluster, crash: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Restarting the test cluster while a handler is running does not cost the task an attempt.

    The lease survives the restart, so the handler's ack succeeds. The worker logs the outage.
    """
    monkeypatch.setattr("z4sql.client.consumer.stream._OUTAGE_S", 0.0)
    caplog.set_level(logging.INFO, "z4.worker")
    namespace = f"restarted_{crash}"
    worker = Worker(cluster.address, rpc_timeout=HANG_TIMEOUT_S)
    started, restarted = threading.Event(), threading.Event()

    @worker.handler(namespace)
    def handle(_: Task) -> None:
        started.set()
        assert restarted.wait(HANG_TIMEOUT_S)

    at, task_id = cluster.clock.now(), cluster.client.create(namespace)
    running = threading.Thread(target=worker.run)
    running.start()
    try:
        assert started.wait(HANG_TIMEOUT_S)
        cluster.restart(crash=crash)
        restarted.set()
        wait_for(lambda: cluster.client.get(namespace, task_id).state == "done", "the task to finish")
        wait_for(lambda: f"cluster_reconnected namespaces={namespace}" in caplog.text, "the log record")
        assert f"cluster_unreachable namespaces={namespace} duration_s=" in caplog.text
    finally:
        restarted.set()
        worker.stop()
        running.join(HANG_TIMEOUT_S)
    assert cluster.client.get(namespace, task_id).attempts == 1 and cluster.clock.now() > at
    assert not running.is_alive()


def test_clocks_with_the_same_file_share_their_offset(tmp_path: Path) -> None:
    own_process, other_process = Clock(tmp_path / "clock"), Clock(tmp_path / "clock")
    own_process.advance(days=2)
    assert abs(other_process.now_us() - own_process.now_us()) < 60_000_000
    assert time.time_ns() // 1000 + 2 * 86_400_000_000 - 1_000_000 < other_process.now_us()


def test_peer_exits_when_the_test_process_is_killed() -> None:
    code = (
        "import os, signal\n"
        "from z4sql.testing import TestCluster\n"
        "cluster = TestCluster(); cluster.start()\n"
        "print(cluster._process.pid, cluster._directory, flush=True)\n"
        "os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=HANG_TIMEOUT_S
    )
    pid, directory = done.stdout.split()
    wait_for(lambda: not Path(f"/proc/{pid}").exists(), f"the peer, process {pid}, to exit with its parent")
    for path in sorted(Path(directory).rglob("*"), reverse=True):
        path.rmdir() if path.is_dir() else path.unlink()
    os.rmdir(directory)


def test_pytest_plugin_provides_the_cluster_fixture(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["z4sql.testing.plugin"]\n')
    (tmp_path / "test_mine.py").write_text(
        "def test_mine(z4_cluster):\n"
        "    task_id = z4_cluster.client.create('mine', payload=b'x')\n"
        "    assert z4_cluster.client.get('mine', task_id).payload == b'x'\n"
    )
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(tmp_path)],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=HANG_TIMEOUT_S,
    )
    assert "1 passed" in done.stdout, done.stdout + done.stderr


def test_restart_reports_the_log_of_a_peer_whose_port_was_taken() -> None:
    with TestCluster() as cluster:
        cluster._stop_process()
        with (
            socket.create_server(("127.0.0.1", int(cluster.address.rpartition(":")[2]))),
            pytest.raises(ClusterFailed, match="stop the program that uses this port"),
        ):
            cluster.restart()
