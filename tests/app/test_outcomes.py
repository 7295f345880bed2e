"""A task behaves the same wherever it runs. Each host has one worker, whose garbage collector is off."""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.app.hosted.outcomes import build_app
from tests.app.hosting import COMMAND, HOSTED, Host
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

HOSTS = [
    *(f"{api} {kind}" for api in ("typed", "django") for kind in ("function", "coroutine", "process")),
    "encrypted typed function",
    "retrying django function",
]


class Expected(NamedTuple):
    state: str
    error_type: str | None = None
    """The type of the stored failure."""
    event: str | None = None
    """The only error in the worker's log, and in Sentry."""
    exception: str | None = None
    """The exception of that error."""
    span: str | None = None
    signal: str | None = None
    """The status with which Django's ``task_finished`` is sent."""


OUTCOMES = {
    "success": Expected("done", signal="SUCCESSFUL"),
    "exception": Expected("dead", "ValueError", "handler_failed", "ValueError", "ValueError", "FAILED"),
    "refused step": Expected("dead", "ValueError", "handler_failed", "ValueError", "ValueError", "FAILED"),
    "exception group": Expected(
        "dead", "ValueError", "handler_failed", "ExceptionGroup", "ValueError", "FAILED"
    ),
    "dead": Expected("dead", "Dead", "handler_failed", "Dead", "Dead", "FAILED"),
    "retry": Expected("dead", "Retry", "task_dead", None, "Retry"),
    "snooze": Expected("scheduled"),
    "snooze in a group": Expected("scheduled"),
    "sleep": Expected("scheduled"),
    "timeout": Expected("dead", "Timeout", "handler_timed_out", None, "TimeoutError"),
    "cancellation": Expected("canceled"),
    "unstorable value": Expected("done", event="result_not_stored", signal="SUCCESSFUL"),
    "oversized value": Expected("done", event="result_not_stored", signal="SUCCESSFUL"),
    "killed process": Expected("dead", "WorkerLost", "handler_process_failed", None, "ProcessExited"),
}


class ObservedHost(Host):
    def __init__(self, cluster: TestCluster, directory: Path, kind: str) -> None:
        super().__init__(cluster, directory)
        self.kind, self.message = kind, uuid.uuid4().hex
        self.app, self._functions = build_app(self.name, kind, cluster.address)
        self.environment |= {"OUTCOMES_HOST": kind}
        (directory / "events").touch()

    def start(self, outcome: str, size_bytes: int = 0) -> tuple[str, str]:
        queue = "timed" if outcome == "timeout" else "default"
        arguments = {"outcome": outcome, "message": self.message, "size_bytes": size_bytes}
        if "django" in self.kind:
            task = self.enqueue(queue, "outcomes.job", kwargs=arguments)
        else:
            task = f"{self.name}.{queue}", self._functions[queue].enqueue(**arguments).id
        wait_for(lambda: self.find("started", task), "the task to start")
        return task

    def find(self, kind: str, task: tuple[str, str], containing: str = "") -> list[dict[str, Any]]:
        lines = (self.directory / "events").read_text().split("\n")[:-1]
        events = [json.loads(line) for line in lines if task[1] in line]
        return [
            one
            for one in events
            if one["kind"] == kind and task[1] in one["text"] and containing in one["text"]
        ]


@pytest.fixture(scope="module", params=HOSTS)
def host(
    request: pytest.FixtureRequest, cluster: TestCluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ObservedHost]:
    host = ObservedHost(cluster, tmp_path_factory.mktemp("host"), request.param)
    command = [*COMMAND, "outcomes:app", "--no-apply-policies", "--concurrency=1"]
    if "django" in host.kind:
        command = [str(HOSTED / "outcomes.py"), "z4_worker", "--concurrency=1"]
        command += ["--processes"] * ("process" in host.kind)
    for queue in ("default", "timed"):
        cluster.client.namespaces.set(f"{host.name}.{queue}", max_attempts=1)
    with host.run(*command), host.app.client:
        yield host


def assert_matches(found: list[str | None], expected: str | None) -> None:
    assert len(found) == 1 and found[0] == expected, found


def test_resumed_attempt_is_freed(host: ObservedHost) -> None:
    task = host.start("resumption")
    wait_for(lambda: len(host.find("freed", task)) == 4, "the objects of both attempts to be freed")


def test_repeated_delivery_after_a_timeout_stores_no_other_failure(host: ObservedHost) -> None:
    """Django's worker ends such a task without running it, because the leader does not know MAX_ATTEMPTS."""
    if not host.kind.startswith("django"):
        pytest.skip("only Django's worker has its own limit of one attempt")
    task = host.start("timeout")
    day_s = 86_400
    host.client.namespaces.set(
        task[0], attempt_timeout=1, max_attempts=2, min_backoff=day_s, max_backoff=day_s
    )
    wait_for(lambda: host.get(task).state == "scheduled", "the timeout")
    # Only the first delivery may time out, however long the second one takes.
    host.client.namespaces.set(task[0], attempt_timeout=HANG_TIMEOUT_S)
    host.client.run_now(*task)
    stored = wait_for(lambda: (found := host.get(task)).state == "dead" and found, "the task to be dead")
    host.client.namespaces.set(task[0], max_attempts=1)
    assert [failure.error_type for failure in stored.failures] == ["Timeout"]
    assert "run_attempt" not in stored.traceback
    wait_for(lambda: len(host.find("log", task, "task_finished")) == 2, "the end of both deliveries")
    errors = [entry["text"].split()[0] for entry in host.find("log", task) if entry["level"] == "ERROR"]
    assert errors == ["handler_timed_out"]


@pytest.mark.parametrize("outcome", OUTCOMES)
def test_outcome_is_the_same_in_every_host(host: ObservedHost, outcome: str) -> None:
    expected, task, is_child = OUTCOMES[outcome], host.start(outcome), "process" in host.kind
    if outcome == "timeout":
        host.client.namespaces.set(task[0], attempt_timeout=1)
    elif outcome == "cancellation":
        host.client.cancel(*task)
    elif outcome == "killed process" and not is_child:
        # The worker itself is gone, so only the leader can record the failure. This is the host's last test.
        stored = wait_for(lambda: (found := host.get(task)).state == "dead" and found, "the task to be dead")
        assert [failure.error_type for failure in stored.failures] == ["WorkerLost"]
        return
    wait_for(lambda: host.find("log", task, "task_finished"), "the end of the attempt")
    if not (is_child and outcome in ("timeout", "cancellation", "killed process")):
        wait_for(lambda: len(host.find("freed", task)) == 2, "the attempt's objects to be freed")

    stored = host.get(task)
    assert (stored.state, bool(stored.failures)) == (expected.state, bool(expected.error_type))
    errors = [entry for entry in host.find("log", task) if entry["level"] == "ERROR"]
    reports, spans = host.find("sentry", task), host.find("span", task)
    assert_matches([span["error"] for span in spans], expected.span)
    if expected.event is None:
        assert errors == reports == []
    else:
        assert_matches([failure.error_type for failure in stored.failures] or [None], expected.error_type)
        assert_matches([entry["text"].split()[0] for entry in errors], expected.event)
        assert_matches([entry["error"] for entry in errors], expected.exception)
        assert_matches([report["error"] for report in reports], expected.exception)
    if outcome in ("exception", "exception group", "refused step", "dead", "retry"):
        assert "in finish\n" in stored.traceback and "in finish" in spans[0]["whole"]
        assert "FailedTask" not in stored.traceback and "FailedAttempt" not in stored.traceback
        assert (host.message in stored.last_error) != ("encrypted" in host.kind)
    if "encrypted" in host.kind:
        assert host.message not in str([stored, errors, reports, spans])
    if "django" in host.kind:
        is_retried = "retrying" in host.kind and outcome.startswith(("exception", "refused"))
        statuses = [signal["status"] for signal in host.find("signal", task)]
        assert statuses == ([] if is_retried or expected.signal is None else [expected.signal])
