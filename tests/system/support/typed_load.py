"""Runs the producers and workers of `orders_app` with two releases, and checks the outcome of every task."""

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from tests.system.support.fleet import kill_session
from tests.system.support.fleet_apps import orders_app
from tests.system.support.fleet_apps.orders_app import (
    CARD,
    DAY_S,
    ENCRYPTED,
    NAMESPACES,
    build_order,
    describe,
    read,
)
from tests.system.support.releases import LAST, ROOT, source_of
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import Client, Task
from z4sql.versions import RELEASE

_ARGUMENTS = {
    "worker": ("z4sql.app", "orders_app:app", "--concurrency", "2"),
    "producer": ("orders_app", "produce"),
    "reader": ("orders_app", "results"),
}


class Call(NamedTuple):
    """A task whose creation the cluster has acknowledged to a producer of `release`."""

    namespace: str
    id: str
    release: str
    number: int
    sleep_s: float
    started_s: float


class TypedLoad(ExitStack):
    """The processes of the application, which are killed when the context exits."""

    def __init__(self, client: Client, addresses: list[str], directory: Path) -> None:
        super().__init__()
        self._client = client
        self._addresses = addresses
        self._directory = directory
        self._processes: dict[tuple[str, str], subprocess.Popen[bytes]] = {}
        self._app = orders_app.build_app(addresses)
        self.enter_context(self._app.client)

    def start(self, release: str, *roles: str) -> None:
        """Start a process of `release` for each of the `roles`."""
        source = ROOT if release == RELEASE else source_of(release, self._directory)
        path = f"{source}:{Path(orders_app.__file__).parent}"
        for role in roles:
            process = subprocess.Popen(
                [sys.executable, "-m", *_ARGUMENTS[role]],
                cwd=self._directory,
                env=os.environ | {"PYTHONPATH": path, "Z4_ENDPOINT": ",".join(self._addresses)},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                start_new_session=True,
            )
            self._processes[release, role] = process
            self.callback(kill_session, self.enter_context(process))

    def stop(self, release: str, role: str) -> list[str]:
        """Stop a process gracefully, and return the lines of its output."""
        process = self._processes.pop((release, role))
        if role == "worker":
            process.terminate()
        output, _ = process.communicate(timeout=HANG_TIMEOUT_S)
        assert process.returncode == 0
        return output.decode().splitlines()

    def wait_for_sleepers(self) -> list[Task]:
        """Return one task of each function that has stored a step and sleeps for a day."""

        def list_calls() -> list[Call]:
            return [call for call in self._read_calls() if call.sleep_s == DAY_S]

        self._wait(lambda: len(list_calls()) >= len(NAMESPACES), "a long task of each function")
        return [self._wait_for_sleep(call) for call in list_calls()[: len(NAMESPACES)]]

    def wait_for_handovers(self) -> None:
        """Wait until the worker of each release has resumed a further task after a step of the other."""
        path = self._directory / "steps"
        start = len(read(path))
        expected = {(LAST, RELEASE), (RELEASE, LAST)}
        self._wait(lambda: expected <= {tuple(line[2:4]) for line in read(path)[start:]}, "both handovers")

    def finish(self) -> None:
        """Stop the producers and the old worker, wake the long tasks, and check all tasks."""
        for release, role in ((LAST, "worker"), (LAST, "producer"), (RELEASE, "producer")):
            self.stop(release, role)
        calls = self._read_calls()
        for call in calls:
            if call.sleep_s == DAY_S:
                wakes_at = self._wait_for_sleep(call).next_attempt_at
                assert wakes_at is not None
                assert wakes_at.timestamp() > call.started_s + DAY_S
                self._client.run_now(call.namespace, call.id)
        results = {
            call.id: self._app.functions[call.namespace].get_handle(call.id).wait(HANG_TIMEOUT_S)
            for call in calls
        }
        stored = [task.id for name in NAMESPACES for task in self._client.list(name, linearizable=True)]
        assert sorted(stored) == sorted(call.id for call in calls)
        for task_id, index, _, _, value in read(self._directory / "steps"):
            assert value == describe(results[task_id][index]), "a stored step has changed or run again"
        self.start(LAST, "reader")
        for call, old_result in zip(calls, self.stop(LAST, "reader"), strict=True):
            self._check(call, results[call.id], old_result)
        print(f"checked {len(calls)} typed tasks")
        self.wait_for_scheduled_run(RELEASE)
        self.stop(RELEASE, "worker")

    def _check(self, call: Call, stamps: list[orders_app.Stamp], old_result: str) -> None:
        task = self._get(call)
        earliest_s = call.started_s
        sleep_s = 0 if call.sleep_s == DAY_S else call.sleep_s
        waits_s = (orders_app.DELAY_S, sleep_s, orders_app.PAUSE_S)
        for stamp, wait_s in zip(stamps, waits_s, strict=True):
            assert describe((stamp.order, stamp.card)) == describe((build_order(call.number), CARD))
            assert stamp.at_s >= earliest_s + wait_s, task
            earliest_s = stamp.at_s
        assert (task.attempts, list(task.failures)) == (1, []), task
        assert (CARD in repr((task.payload, task.steps, task.result, task.events))) != (
            call.namespace in ENCRYPTED
        )
        assert old_result == describe(stamps), task

    def wait_for_scheduled_run(self, release: str) -> None:
        """Wait until a worker of `release` has run a task of the schedule."""
        function = self._app.functions["orders.report"]

        def list_releases() -> set[str]:
            tasks = list(self._client.list(function.namespace))
            assert not any(task.error_fingerprint for task in tasks)
            return {function.get_handle(task.id).wait() for task in tasks if task.state == "done"}

        self._wait(lambda: release in list_releases(), f"a scheduled run with {release}")

    def _read_calls(self) -> list[Call]:
        return [Call(*line) for line in read(self._directory / "calls")]

    def _get(self, call: Call) -> Task:
        return self._client.get(call.namespace, call.id, linearizable=True)

    def _wait_for_sleep(self, call: Call) -> Task:
        self._wait(lambda: any(step.wake_at for step in self._get(call).steps), f"{call} to sleep")
        task = self._get(call)
        assert task.last_step.startswith("sleep 0"), task
        return task

    def _wait(self, is_met: Callable[[], bool], description: str) -> None:
        def probe() -> bool:
            assert not [name for name, process in self._processes.items() if process.poll() is not None]
            return is_met()

        wait_for(probe, description)
