"""Tests for handler processes that need no cluster."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path
from pkgutil import resolve_name

import pytest

from tests.client.workers.executors import build_executor
from tests.waiting import wait_for
from z4sql.client import Task, Worker, current_attempt
from z4sql.client.workers.processes import ProcessCall, Template
from z4sql.client.workers.programs import HandlerKey, Program

pytestmark = pytest.mark.system

worker = Worker()


@worker.handler("orphan", process=True)
def leave_an_orphan(_: Task) -> str:
    """Start a process and abandon it. Return its ID and the ID of the process that forks the handlers."""
    argv = ["sh", "-c", "sleep 1000 >&2 & echo $!"]
    orphan = subprocess.run(argv, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()
    return f"{orphan} {os.getppid()}"


@worker.handler("quiet", process=True)
def fail(task: Task) -> None:
    current_attempt().stores_traceback = bool(task.payload)
    raise ValueError


def test_child_process_stores_a_traceback_unless_its_handler_declines() -> None:
    with Template(Program(partial(resolve_name, f"{__name__}:worker"))) as processes:
        process = processes.fork()
        process.send((HandlerKey(1, ["quiet"]), False))
        assert process.receive_outcome().error is process.receive_outcome().error is None
        for payload in (b"yes", b""):
            outcome = ProcessCall(processes, process).run(build_executor(payload=payload).state)
            assert outcome.error is not None and bool(outcome.report.traceback) == bool(payload)


@pytest.mark.skipif(sys.platform != "linux", reason="others leave orphans to the first process")
def test_orphan_processes_of_handlers_are_reaped() -> None:
    """Processes that a handler leaves behind do not remain as zombies after they exit.

    A worker may run as PID 1 in a container, where no other process would reap them.
    """
    with Template(Program(partial(resolve_name, f"{__name__}:worker"))) as processes:
        process = processes.fork()
        process.send((HandlerKey(0, ["orphan"]), False))
        assert process.receive_outcome().error is process.receive_outcome().error is None
        call = ProcessCall(processes, process)
        orphan, template = call.run(build_executor().state).result.decode().split()
        status = Path(f"/proc/{orphan}/status")
        assert f"PPid:\t{template}\n" in status.read_text()
        os.kill(int(orphan), signal.SIGKILL)
        wait_for(lambda: not status.exists())
        assert call.run(build_executor().state).result.split()[1] == template.encode(), (
            "the template process must survive"
        )
