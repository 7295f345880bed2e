"""Tests that hung functions neither disable a real worker nor exceed their attempt limits."""

from __future__ import annotations

import inspect
import os
import re
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from datetime import timedelta
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.app.command import build_parser
from z4sql.client import Task, Worker
from z4sql.client.workers.options import WorkerOptions, read_worker_options
from z4sql.testing import TestCluster
from z4sql.testing.ports import free_ports

pytestmark = [pytest.mark.system, pytest.mark.expensive]

COMMAND = ("-m", "z4sql.app", "hung_tasks")


class Program:
    """A worker process for the functions of ``hung_tasks``, under an application name of its own."""

    def __init__(self, cluster: TestCluster, directory: Path) -> None:
        self.cluster = cluster
        self.directory = directory
        self.name = uuid.uuid4().hex
        (self.port,) = free_ports(1)

    def start(self, *arguments: str) -> None:
        variables = {"Z4_ENDPOINT": self.cluster.address, "APP_NAME": self.name}
        with (self.directory / "log").open("w") as log:
            self.process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.directory,
                env=os.environ | variables | {"PYTHONPATH": str(Path(__file__).parent)},
                stderr=log,
            )

    def start_command(self, *flags: str) -> None:
        self.start(*COMMAND, f"--health-port={self.port}", *flags)
        self.wait_for_log("worker_started")

    def read_log(self) -> str:
        return (self.directory / "log").read_text()

    def wait_for_log(self, text: str) -> None:
        wait_for(lambda: text in self.read_log(), description=text)

    def enqueue(self, function: str, payload: bytes = b"{}") -> tuple[str, str]:
        namespace = f"{self.name}.{function}"
        return namespace, self.cluster.client.create(namespace, payload=payload)

    def begin(self, function: str) -> tuple[str, str]:
        task = self.enqueue(function)
        wait_for((self.directory / function).exists)
        return task

    def get(self, task: tuple[str, str]) -> Task:
        return self.cluster.client.get(*task, linearizable=True)

    def wait_for_state(self, task: tuple[str, str], state: str) -> None:
        wait_for(lambda: self.get(task).state == state, description=f"{task} is {state}")

    def time_out(self, function: str, task: tuple[str, str], attempt: int) -> None:
        """Let the attempt with the number `attempt` time out once it has started."""
        namespaces, (namespace, _), starts = self.cluster.client.namespaces, task, self.directory / function
        wait_for(lambda: starts.exists() and len(starts.read_text()) == attempt, f"{function} to start")
        assert namespaces.get(namespace).attempt_timeout == timedelta(hours=1)
        # The pause delays the next attempt until the timeout has been restored.
        namespaces.pause(namespace)
        namespaces.set(namespace, attempt_timeout=0.1)
        wait_for(lambda: self.get(task).state != "leased", f"{function} to time out")
        namespaces.set(namespace, attempt_timeout=timedelta(hours=1))
        namespaces.resume(namespace)

    def probe(self) -> int:
        connection = HTTPConnection("127.0.0.1", self.port, timeout=HANG_TIMEOUT_S)
        try:
            connection.request("GET", "/healthz")
            return connection.getresponse().status
        finally:
            connection.close()


@pytest.fixture
def program(cluster: TestCluster, tmp_path: Path) -> Iterator[Program]:
    created = Program(cluster, tmp_path)
    yield created
    created.process.kill()
    created.process.wait()
    print(created.read_log())


def test_other_functions_run_after_hung_ones_have_used_their_attempts(program: Program) -> None:
    program.start_command("--concurrency=1", "--cleanup=0.2", "--log-level=debug")
    for name in ("thread", "heedless", "process", "executor"):
        task = program.enqueue(name)
        for attempt in (1, 2):
            program.time_out(name, task, attempt)
        program.wait_for_state(task, "dead")
        assert (program.directory / name).read_text() == ".."
    quick = program.enqueue("quick", b'{"secret": "hunter2"}')
    program.wait_for_state(quick, "done")
    program.wait_for_state(program.enqueue("quick_async"), "done")
    assert program.probe() == 200
    program.process.terminate()
    assert program.process.wait(HANG_TIMEOUT_S) == 0
    log = program.read_log()
    assert (
        len(re.findall(f"task_finished namespace={quick[0]} task={quick[1]} attempt=1 outcome=done", log))
        == 1
    )
    assert log.count("task_finished") == 10
    assert "hunter2" not in log and "namespace_not_found" not in log


def test_concurrency_returns_to_normal_when_an_abandoned_function_ends(program: Program) -> None:
    program.start_command("--concurrency=1", "--cleanup=0")
    program.cluster.client.cancel(*program.begin("slow"))
    program.wait_for_state(program.enqueue("quick"), "done")
    (program.directory / "release").touch()
    program.wait_for_state(program.enqueue("slow"), "done")
    program.wait_for_state(program.enqueue("quick"), "done")
    (program.directory / "release").unlink()
    tasks = [program.enqueue("slow") for _ in range(2)]
    program.wait_for_state(program.enqueue("quick_async"), "done")
    assert [program.get(task).state for task in tasks] == ["leased", "scheduled"]


def test_worker_fails_when_too_many_functions_are_abandoned(program: Program) -> None:
    program.start_command("--concurrency=1", "--max-abandoned=0", "--stall=1")
    bystander, slow = program.begin("bystander"), program.begin("slow")
    time.sleep(1.5)  # A worker that counted busy functions as abandoned would now fail.
    assert program.probe() == 200
    program.cluster.client.cancel(*slow)
    wait_for(lambda: program.probe() == 503)
    program.process.terminate()
    assert program.process.wait(HANG_TIMEOUT_S) == 1
    assert "no_free_slot" in program.read_log()
    assert (program.get(bystander).state, program.get(bystander).attempts) == ("scheduled", 0)


@pytest.mark.parametrize(
    "arguments",
    [(*COMMAND, "--stall=3", "--grace=0.5"), ("-m", "hung_tasks", "3")],
    ids=["command", "embedded"],
)
def test_only_the_task_that_blocks_the_loop_uses_an_attempt(
    program: Program, arguments: tuple[str, ...]
) -> None:
    program.start(*arguments)
    bystander, blocker = program.begin("bystander"), program.begin("blocker")
    latecomer = program.enqueue("quick_async")
    assert program.process.wait(HANG_TIMEOUT_S) == 1
    outcomes = [(task.state, task.attempts) for task in map(program.get, (blocker, bystander, latecomer))]
    assert outcomes == [("dead", 1), ("scheduled", 0), ("scheduled", 0)]


def test_sigterm_stops_a_worker_whose_own_loop_is_blocked(program: Program) -> None:
    program.start("-m", "hung_tasks", "10000")
    blocker = program.begin("blocker")
    program.process.terminate()
    program.process.wait(HANG_TIMEOUT_S)
    assert "the worker stopped" in program.get(blocker).events[-1].detail


def test_busy_worker_is_alive_without_a_cluster_and_stops_after_its_grace_period(tmp_path: Path) -> None:
    """The function is abandoned once its lease is lost. The short RPC timeout only limits retried calls."""
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S, sql=False) as cluster:
        program = Program(cluster, tmp_path)
        flags = ("--concurrency=1", "--max-abandoned=1", "--stall=3", "--grace=0", "--rpc-timeout=5")
        program.start_command(*flags, "--only", "slow")
        program.begin("slow")
    try:
        program.wait_for_log("lease_unconfirmed")
        program.wait_for_log("cluster_unreachable")
        assert program.probe() == 200
        program.process.terminate()
        assert program.process.wait(HANG_TIMEOUT_S) == 0
    finally:
        program.process.kill()


def test_commands_offer_every_option_of_a_worker() -> None:
    offered = {"endpoints", "token", "tls", "middleware", "lifespan", *WorkerOptions.__optional_keys__}
    offered.add("import_path")  # The commands know what to import.
    assert inspect.signature(Worker).parameters.keys() == offered
    assert read_worker_options(vars(build_parser().parse_args(["shop", "--grace=5m"]))) == {"grace": 300}
    assert re.search(r"--grace SECONDS [^(]*\(default: 30\)", " ".join(build_parser().format_help().split()))
