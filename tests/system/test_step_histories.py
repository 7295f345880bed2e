"""Checks the steps and sleeps of typed tasks while workers freeze and die, and the leader is killed.

`tests.system.support.ledger_checks` checks the same two rules for consumers that call
`AsyncDelivery.store_step`.
"""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.job_failures import find_job_failures
from tests.system.support.peers import FaultyCluster
from tests.system.support.step_jobs import SLEEP_S, Event, build_app
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import Task

ARRIVAL_TIMEOUT_S = 40
"""The time after which a scenario continues although its tasks have not reached the expected event."""

pytestmark = [
    pytest.mark.system,
    pytest.mark.real_follower_delay,
    pytest.mark.failover,
    pytest.mark.real_timers,
]

RUNS_AGAIN = "ran again after it was stored"
LATE = "was stored by a lost lease"
_SKEW_S = 0.05


def find_violations(task: Task, history: list[Event]) -> Iterator[str]:
    """Yield the violations in the events of one finished task, which are in chronological order."""
    stored = {step.name: step for step in task.steps}
    for position, event in enumerate(history):
        step, earlier = stored.get(event.name), history[:position]
        # An attempt that was frozen may continue a step that it had started before it lost its lease.
        if event.kind == "run" and any(
            (one.kind, one.name) == ("return", event.name) and one.lease_s < event.lease_s for one in earlier
        ):
            yield f"{event} {RUNS_AGAIN}"
        if event.kind == "return" and (step is None or json.loads(step.value or "null") != event.value):
            yield f"{event} returned another value than the stored {step}"
        is_late = event.kind == "ready" and any(one.lease_s > event.lease_s for one in earlier)
        if is_late and step is not None and step.value == json.dumps(event.lease_s):
            yield f"{event} {LATE}"
    for step in (step for step in task.steps if step.wake_at is not None):
        start_s = step.finished_at.timestamp()
        holder_s = max(event.lease_s for event in history if event.lease_s <= start_s)
        calls = [
            one for one in history if (one.kind, one.name, one.lease_s) == ("ready", step.name, holder_s)
        ]
        if not calls:
            yield f"{step} {LATE}"
        elif any(holder_s < event.lease_s < calls[0].at_s + SLEEP_S - _SKEW_S for event in history):
            yield f"{step} ended early"


def observe(cluster: FaultyCluster, directory: Path) -> list[str]:
    """Run tasks of every kind through the faults, and return the violations in their history."""
    addresses = [peer.service_address for peer in cluster.members]
    app, path = build_app(addresses), directory / "history"
    path.touch()
    handles = [function.enqueue(holds) for function in app.functions.values() for holds in (True, False)]

    names: dict[subprocess.Popen[bytes], str] = {}

    def read_history() -> list[Event]:
        return [Event(*json.loads(line)) for line in path.read_text().split("\n")[:-1]]

    def wait_for_event(
        worker: subprocess.Popen[bytes], kind: str, name: str, count: int = len(handles)
    ) -> None:
        """Wait until the first `count` tasks are at an event. The rules hold even if they never are."""

        def has_arrived() -> bool:
            last = {
                one.task_id: (one.kind, one.name) for one in read_history() if one.worker == names[worker]
            }
            return all(last.get(handle.id) == (kind, name) for handle in handles[:count])

        with suppress(AssertionError):
            wait_for(has_arrived, timeout_s=ARRIVAL_TIMEOUT_S)

    def open_gate(worker: subprocess.Popen[bytes], gate: str) -> None:
        (directory / f"{gate}.{names[worker]}").touch()

    with ExitStack() as stack:

        def start_worker() -> subprocess.Popen[bytes]:
            command = [sys.executable, "-m", "z4sql.app", "tests.system.support.step_jobs:app", "--lease=3"]
            variables = {"Z4_ENDPOINT": ",".join(addresses), "PYTHONPATH": str(Path(__file__).parents[2])}
            variables["STEP_JOBS_WORKER"] = name = f"worker{len(names)}"
            worker = stack.enter_context(subprocess.Popen(command, cwd=directory, env=os.environ | variables))
            stack.callback(worker.kill)
            names[worker] = name
            return worker

        frozen = start_worker()
        wait_for_event(frozen, "gate", "first")
        frozen.send_signal(signal.SIGSTOP)
        successor = start_worker()
        wait_for_event(successor, "gate", "first")
        # The frozen worker finishes its steps while its successor holds the leases and has stored nothing.
        open_gate(frozen, "first")
        open_gate(frozen, "second")
        frozen.send_signal(signal.SIGCONT)
        wait_for_event(frozen, "exit", "", count=2)
        frozen.kill()

        leader = cluster.leader()
        open_gate(successor, "first")
        leader.kill()
        wait_for_event(successor, "gate", "second")
        successor.kill()

        last = start_worker()
        open_gate(last, "first")
        open_gate(last, "second")
        for handle in handles:
            handle.wait(HANG_TIMEOUT_S)
    history = read_history()
    tasks = [app.client.get(handle.namespace, handle.id, linearizable=True) for handle in handles]
    return [
        violation
        for task in tasks
        for violation in find_violations(task, [event for event in history if event.task_id == task.id])
    ]


def test_stored_steps_never_run_again_and_lost_leases_store_none(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as cluster:
        cluster.form()
        assert observe(cluster, tmp_path) == []
        assert find_job_failures(cluster.peers) == []


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("defect", "rule"), [("steps_are_not_stored", RUNS_AGAIN), ("steps_are_not_fenced", LATE)]
)
def test_checker_detects_an_injected_server_bug(tmp_path: Path, defect: str, rule: str) -> None:
    with FaultyCluster(tmp_path) as cluster:
        for peer in cluster.members:
            peer.program = [sys.executable, "-m", "tests.system.support.ledger_planted", defect]
        cluster.form()
        assert any(violation.endswith(rule) for violation in observe(cluster, tmp_path))
