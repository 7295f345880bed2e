"""Tests that changing many tasks by their IDs takes few calls, and has the result of changing each alone."""

import random
import re
from collections import Counter

import pytest

from tests.cli.runner import run_cli
from tests.waiting import HANG_TIMEOUT_S
from z4sql.client import InvalidArgument, NewTask
from z4sql.client.connections.http_connection import BlockingConnection, run_blocking
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.audit_events import build_event
from z4sql.server.rpc.redaction import redact_response

pytestmark = pytest.mark.system

MISSING_ID = "4003NPD1EW7TK0000000000000"


def intercept(monkeypatch, mode="current"):
    """Count the calls by RPC. An old leader ignores further tasks, and an old follower redacts them away."""
    calls = Counter()
    original = BlockingConnection.call

    async def call(self, rpc, request, *arguments, **options):
        calls[rpc] += 1
        if rpc is Rpc.CHANGE_TASK and mode == "old leader":
            request.ClearField("further_tasks")
        response = await original(self, rpc, request, *arguments, **options)
        if rpc is Rpc.CHANGE_TASK and mode == "old follower":
            response.ClearField("further_tasks")
        return response

    monkeypatch.setattr(BlockingConnection, "call", call)
    return calls


def run_mixture(cluster, namespace, command):
    """Change large, grouped, finished, repeated, missing and malformed IDs, and describe the result."""
    generator = random.Random(1)
    tasks = [
        NewTask(
            namespace, delay=3_600, group=generator.choice(["", "g"]), payload=bytes(40_000 * (index == 9))
        )
        for index in range(30)
    ]
    ids = cluster.client.create_many(tasks)
    for task_id in ids[:: 1 if command == "redrive" else 7][1:]:
        cluster.client.cancel(namespace, task_id)

    words = [*ids, ids[3].lower(), MISSING_ID, "nonsense"]
    generator.shuffle(words)
    result = run_cli("z4t", "-t", cluster.address, "task", command, "-ns", namespace, *words)

    def anonymize(text):
        text = re.sub(r", due .*", "", text.replace(namespace, "NAME")).upper()
        for index, task_id in enumerate(ids):
            text = text.replace(task_id, f"#{index}")
        return text

    states = sorted((ids.index(task.id), task.state) for task in cluster.client.list(namespace))
    return result.returncode, anonymize(result.stdout), anonymize(result.stderr), states


@pytest.mark.parametrize("command", ["cancel", "delete", "run-now", "redrive"])
def test_batches_have_the_same_result_as_single_changes(cluster, command):
    results = []
    for mode in ("old leader", "current", "old follower"):
        with pytest.MonkeyPatch.context() as patch:
            intercept(patch, mode)
            results.append(run_mixture(cluster, f"{command}_{mode.replace(' ', '_')}", command))

    single, *batched = results
    _, output, errors, _ = single
    assert output.count("\n") > 20 and errors.count("\n") >= 2
    assert batched == [single, single]


def test_group_is_canceled_from_its_end_with_few_calls(cluster, monkeypatch):
    ids = cluster.client.create_many([NewTask("many", group="g") for _ in range(250)])
    calls = intercept(monkeypatch)

    result = run_cli("z4t", "-t", cluster.address, "task", "cancel", "many", *ids)

    assert result.stdout.splitlines() == [f"{task_id} canceled" for task_id in reversed(ids)]
    assert (calls[Rpc.CHANGE_TASK], calls[Rpc.GET_TASK]) == (3, 0)
    finished = {task.id: task.finished_at for task in cluster.client.list("many")}
    times = [finished[task_id] for task_id in reversed(ids)]
    assert times == sorted(times)


@pytest.mark.parametrize(
    "fields",
    [{"etag": "x", "cancel": {}, "further_tasks": [{}]}, {"cancel": {}, "further_tasks": [{}] * 101}],
)
def test_invalid_further_tasks_are_rejected(cluster, fields):
    request = pb.ChangeTaskRequest(namespace="many", task_id=MISSING_ID, **fields)
    with pytest.raises(InvalidArgument) as raised:
        run_blocking(
            cluster.client._connection.call(Rpc.CHANGE_TASK, request, pb.ChangeTaskResponse, HANG_TIMEOUT_S)
        )
    assert raised.value.field == "further_tasks"


def test_further_tasks_are_redacted_and_audited():
    request = pb.ChangeTaskRequest(namespace="n", cancel={}, further_tasks=[{}] * 3).SerializeToString()
    task = pb.Task(id="a", state="canceled", payload=b"secret")
    response = pb.ChangeTaskResponse(task=task, further_tasks=[task] * 2).SerializeToString()

    redacted = pb.ChangeTaskResponse.FromString(redact_response(Rpc.CHANGE_TASK, request, response))
    assert list(redacted.further_tasks) == [pb.Task(id="a", state="canceled")] * 2
    assert build_event(Rpc.CHANGE_TASK.declaration, request, response).count == 3
