"""Tests with real workers when the lifespan is entered and exited, and what happens if it fails or hangs."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import httpx
import psycopg
import pytest

from tests.app.hosting import COMMAND, Host
from tests.servers import run_postgresql
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

STAGED = (*COMMAND, "staged", "--concurrency=1")
FUNCTIONS = {"worker": "function", "child": "child_function"}
by_role = pytest.mark.parametrize("role", FUNCTIONS)


@pytest.fixture
def host(cluster: TestCluster, tmp_path: Path) -> Host:
    return Host(cluster, tmp_path)


def test_sigterm_exits_each_lifespan_after_the_last_task(host: Host) -> None:
    names = ("function", "coroutine", "child_function", "child_coroutine")
    with host.run(*STAGED):
        processes = {host.call(name) for name in names}
        gates = [host.directory / f"task.{role}" for role in FUNCTIONS]
        for gate in gates:
            gate.write_text("wait")
        tasks = [host.enqueue(name) for name in names]
        wait_for(lambda: host.count_stage("task") == 8)
        host.process.terminate()
        for gate in gates:
            gate.unlink()
        assert host.process.wait(HANG_TIMEOUT_S) == 0
    assert set(map(host.wait, tasks)) == processes == host.read_stages().keys()
    for process, stages in host.read_stages().items():
        count = 4 if process == host.process.pid else 2
        assert [stage for stage in stages if stage not in ("import", "atexit")] == [
            *("entering", "enter", *["task"] * count, "exit")
        ]


@by_role
@pytest.mark.parametrize(
    ("action", "message"),
    [("fail", "the lifespan raised ConnectionError: enter failed"), ("wait", "not entered within")],
)
def test_worker_leases_nothing_and_exits_if_the_lifespan_cannot_be_entered(
    host: Host, role: str, action: str, message: str
) -> None:
    (host.directory / f"enter.{role}").write_text(action)
    task = host.enqueue(FUNCTIONS[role])
    # A child's import counts toward the timeout, and may exceed it on a busy machine.
    flags = ["--startup-timeout=3"] if action == "wait" else []
    with host.run(*STAGED, *flags, "--only", FUNCTIONS[role]):
        error = host.wait_for_error()
    assert message in error or (flags and not host.count_stage("entering") and "not imported within" in error)
    assert "leased" not in [event.kind for event in host.get(task).events]


@by_role
def test_sigterm_cancels_a_lifespan_that_is_being_entered(host: Host, role: str) -> None:
    (host.directory / f"enter.{role}").write_text("wait")
    with host.run(*STAGED, "--startup-timeout=1h", "--only", FUNCTIONS[role]):
        wait_for(lambda: host.count_stage("entering"))
        assert host.stop() == 0
    assert host.count_stage("entering") == host.count_stage("canceled") == 1


@pytest.mark.parametrize(
    ("action", "message"), [("fail", "raised ConnectionError: exit failed"), ("block", "did not exit within")]
)
def test_failed_exit_is_reported_and_does_not_keep_the_worker_running(
    host: Host, action: str, message: str
) -> None:
    for role in FUNCTIONS:
        (host.directory / f"exit.{role}").write_text(action)
    with host.run(*STAGED, "--only", *FUNCTIONS.values()):
        for function in FUNCTIONS.values():
            host.call(function)
        host.process.terminate()
        assert message in host.wait_for_error()
    assert host.read_log().count(f"lifespan_failed: the lifespan {message}") == 2


def test_no_task_runs_in_a_process_whose_lifespan_has_failed_in_the_background(host: Host) -> None:
    with host.run(*STAGED, "--only", *FUNCTIONS.values()):
        child = host.call("child_function")
        (host.directory / "background.child").write_text("fail")
        wait_for(lambda: not Path(f"/proc/{child}").exists())
        (host.directory / "background.child").unlink()
        assert host.call("child_function") != child
        (host.directory / "background.worker").write_text("fail")
        assert "the lifespan raised ExceptionGroup" in host.wait_for_error()


def test_fastapi_example_confirms_each_order_with_its_request_id(host: Host) -> None:
    with run_postgresql() as directory, socket.create_server(("127.0.0.1", 0)) as listener:
        host.environment |= {
            "DATABASE_URL": f"postgresql+psycopg://z4@/postgres?host={directory}",
            "PYTHONPATH": str(Path(__file__).parents[2] / "examples" / "fastapi"),
        }
        command = [sys.executable, "-m", "uvicorn", "shop:api", f"--fd={listener.fileno()}"]
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        with (
            host.run(*COMMAND, "shop:app"),
            httpx.Client(base_url=url, timeout=HANG_TIMEOUT_S, trust_env=False) as http,
            subprocess.Popen(command, env=host.environment, pass_fds=[listener.fileno()]) as server,
        ):
            try:
                for request_id in ("first", "second"):
                    placed = http.post("/orders?item=lamp", headers={"x-request-id": request_id}).json()
                    task = ("shop.confirm_order", placed["task_id"])
                    host.wait(task)
                    assert host.get(task).attempts == 1
                    order = http.get(f"/orders/{placed['order_id']}").json()
                    assert order == {"item": "lamp", "confirmed_for_request": request_id}
                assert host.stop() == 0
            finally:
                server.terminate()
        with psycopg.connect(host=directory, user="z4", dbname="postgres") as database:
            abandoned = database.execute("SELECT sum(sessions_abandoned) FROM pg_stat_database").fetchone()
        assert abandoned == (0,), "each process must close its pool"
