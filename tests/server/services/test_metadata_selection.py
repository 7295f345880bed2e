"""Selects tasks by metadata through the clients and z4t."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any

import grpc
import pytest

from tests.cli.runner import run_cli
from tests.server.rpc.plain_calls import call
from tests.waiting import HANG_TIMEOUT_S, until
from z4sql.app import App
from z4sql.client import InvalidArgument, NewTask, current_attempt
from z4sql.proto import z4_pb2 as pb
from z4sql.tasks.reading.reader import MAX_EXAMINED
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

ADA = {"customer": "ada"}
DAY = timedelta(days=1)
DUE = datetime(2090, 1, 1, tzinfo=UTC)


@pytest.fixture(scope="module")
def cluster() -> Iterator[TestCluster]:
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S, sql=False) as started, pytest.MonkeyPatch.context() as patch:
        patch.setenv("Z4_ENDPOINT", started.address)
        yield started


@pytest.mark.parametrize("unrelated", [0, 4_100])
def test_selection_equals_a_filtered_listing(cluster: TestCluster, unrelated: int) -> None:
    client, name = cluster.client, f"exact{unrelated}"
    values = ["ada", "Ada", "ada ", "adä", "", 'a"\\\n\0', "😀", "1", "1.0", "x" * 3_000]
    mappings = [{key: value, "part": part} for key in ("k", 'ö"') for value in values for part in "abb"]
    ids = client.create_many(NewTask(name, DUE, metadata=pairs, payload=bytes(9_000)) for pairs in mappings)
    client.create_many([NewTask(name, DUE, metadata={"part": "c"})] * unrelated)
    client.reschedule(name, ids[2], DUE - DAY)
    client.reschedule(name, ids[4], DUE + DAY)
    client.update(name, ids[7], metadata={"k": "ada", "part": "b"})
    client.cancel(name, ids[1])
    everything = list(client.list(name, with_payload=True))
    for pairs in [*mappings[1::3], *({"k": value} for value in values)]:
        expected = [task for task in everything if pairs.items() <= task.metadata.items()]
        assert (
            expected and list(client.list(name, metadata=pairs, page_size=2, with_payload=True)) == expected
        )
        assert client.change_tasks(name, "purge", metadata=pairs, dry_run=True) == len(expected)
        narrowed = client.list(
            name, metadata=pairs, states=["scheduled"], deliver_from=DUE, deliver_to=DUE + DAY
        )
        assert {task.id for task in narrowed} == {task.id for task in expected} - {ids[1], ids[2], ids[4]}
    assert client.change_tasks(name, "cancel", metadata={"part": "c"}) == unrelated


def test_first_page_finds_a_task_beyond_the_reach_of_a_scan(cluster: TestCluster) -> None:
    cluster.client.create_many([NewTask("large", DUE)] * (MAX_EXAMINED + 1))
    task_id = cluster.client.create("large", deliver_at=DUE + DAY, metadata=ADA)
    with grpc.insecure_channel(cluster.address) as channel:
        data = call(channel, "Collection/ListTasks", pb.ListTasksRequest(namespace="large", metadata=ADA))
    assert [task.id for task in pb.ListTasksResponse.FromString(data).tasks] == [task_id]


def test_z4t_changes_the_matching_tasks_of_a_pattern(cluster: TestCluster) -> None:
    client = cluster.client
    client.namespaces.set("gym.*", max_attempts=3)
    client.create_many(
        NewTask(name, DUE, metadata=pairs) for name in ("gym.a", "gym.b", "gyms") for pairs in (ADA, {})
    )

    def run(command: str, pattern: str = "gym.*") -> str | int:
        result = run_cli("z4t", *command.format(pattern).split(), "-m", "customer=ada")
        return result.returncode or result.stdout.strip()

    assert [line.split()[0] for line in run("task list {}").splitlines()[-2:]] == ["gym.a", "gym.b"]
    assert len(run("export {}").splitlines()) == 2
    for mistake in ("", "--yes -m customer=bob", "--yes --etag 1", f"{'0' * 26} --yes"):
        assert run(f"task cancel {{}} {mistake}") == 2
    assert isinstance(run("task cancel {} --yes", "gmy.*"), int)
    assert run("task delete {} --dry-run") == "2 tasks would be purged"
    assert run("task run-now {} --yes") == "2 tasks were made due"
    assert run("task cancel {} --yes") == "2 tasks were canceled"
    assert run("task redrive {} --yes --state canceled") == "2 tasks were redriven"
    assert run("namespace purge {} --yes", "gym.a") == run("task delete {} --yes") == "1 task was purged"
    assert [len(list(client.list(name))) for name in ("gym.a", "gym.b", "gyms")] == [1, 1, 2]


def test_client_warns_only_if_a_pattern_matches_no_namespace(
    cluster: TestCluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.client.create("spa.a")
    for pattern, warnings in (("spa.*", 0), ("sap.*", 1)):
        assert cluster.client.change_tasks(pattern, "cancel", metadata=ADA) == 0
        assert caplog.text.count("pattern_unmatched") == warnings


def test_client_rejects_a_selection_that_could_be_widened(cluster: TestCluster) -> None:
    cluster.client.create("safe", metadata=ADA)
    mistakes: list[Any] = [
        {"metadata": value} for value in ({}, None, "", {"customer": None}, {"customer": 7})
    ]
    for arguments in mistakes:
        with pytest.raises((InvalidArgument, TypeError), match="metadata"):
            list(cluster.client.list("safe", **arguments))
    for arguments in (*mistakes, {"metadata": ADA, "task_ids": []}, {"metadata": ADA, "deliver_to": DUE}):
        with pytest.raises((InvalidArgument, TypeError), match="metadata"):
            cluster.client.change_tasks("safe", "purge", **arguments)
    assert len(list(cluster.client.list("safe"))) == 1


async def test_tasks_that_keep_storing_steps_are_all_canceled(cluster: TestCluster) -> None:
    app, running = App("busy"), set()

    @app.task
    def work() -> None:
        for number in range(90):
            current_attempt().step(str(number), running.add, current_attempt().task.id)
        current_attempt().sleep("week", 7 * DAY)

    worker = asyncio.create_task(app.run_worker_async(concurrency=20))
    with closing(app.client):
        try:
            async with cluster.async_client() as client:
                for by_id in (True, False):
                    ids = await client.create_many([work.using(metadata=ADA).prepare().task] * 20)
                    await until(lambda ids=ids: running >= set(ids), "the first steps")
                    selection = (
                        {"task_ids": [f"busy.work/{one}" for one in ids]} if by_id else {"metadata": ADA}
                    )
                    assert await client.change_tasks("busy.*", "cancel", **selection) == 20
                assert [task.state async for task in client.list("busy.*", metadata=ADA)] == ["canceled"] * 40
        finally:
            worker.cancel()
            await asyncio.wait([worker])
