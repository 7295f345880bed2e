"""Tests progress, results, key lookups, dead retention, due counts and large calls against a real peer."""

from __future__ import annotations

import asyncio
import json
import pickle
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import grpc
import pymysql
import pytest

from tests.clusters import sql_peer  # noqa: F401
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import (
    AsyncClient,
    InvalidArgument,
    NewTask,
    NotFound,
    OutcomeUnknown,
    PartialFailure,
    PreconditionFailed,
    TaskFailed,
    Unavailable,
    WaitTimeout,
    Z4Error,
)
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

HOUR = timedelta(hours=1)


@pytest.fixture
def name() -> str:
    return f"n{uuid.uuid4().hex}"


def wait_for_rows(cluster: TestCluster, query: str, expected: list[tuple[object, ...]]) -> None:
    def matches() -> bool:
        try:
            connection = pymysql.connect(host="127.0.0.1", port=cluster.sql_port, user="root", database="z4")
        except pymysql.OperationalError:
            return False
        with connection, connection.cursor() as cursor:
            cursor.execute(query)
            return list(cursor.fetchall()) == expected

    wait_for(matches)


async def test_progress_reaches_readers_and_next_attempt(cluster: TestCluster, name: str) -> None:
    async with cluster.async_client() as client, client.consume(name) as deliveries:
        task_id = await client.create(name)
        first = await anext(deliveries)
        for page in range(40):
            await first.report_progress({"page": page})
        with pytest.raises(InvalidArgument):
            await first.report_progress("é" * 513)
        await first.extend()
        task = await client.get(name, task_id)
        assert task.progress == '{"page": 39}'
        assert [event.kind for event in task.events] == ["created", "leased", "extended"]
        await first.nack(delay=timedelta(0))
        second = await anext(deliveries)
        assert second.task.progress == task.progress
        await second.report_progress("é" * 512)
        await second.ack()
    wait_for_rows(cluster, "SELECT progress FROM finished_last WHERE progress LIKE 'é%'", [("é" * 512,)])


async def test_concurrent_large_results_are_stored_and_counted(cluster: TestCluster, name: str) -> None:
    """Large task results that are reported concurrently are all stored and counted.

    Together, the results exceed the size limits of one request and of one log command.
    """
    payloads = [b"", b"inline", b"p" * 5000] * 90
    results = [b"%05d" % number + b"\xff" * 65531 for number in range(len(payloads))]
    async with cluster.async_client() as client, client.consume(name, prefetch=300) as deliveries:
        await client.quotas.set(name, max_bytes=1 << 30)
        ids = await client.create_many([NewTask(name, payload=payload) for payload in payloads])
        held = [await anext(deliveries) for _ in ids]
        await asyncio.gather(*(item.ack(results[ids.index(item.task.id)]) for item in held))
        stored = [(task.payload, task.result) async for task in client.list(name, with_payload=True)]
        assert stored == list(zip(payloads, results, strict=True))
        for rows in (3, 270):
            query = (
                f"SELECT payload, result FROM tasks WHERE namespace = '{name}' AND deliver_at BETWEEN "
                f"NOW() - INTERVAL 1 DAY AND NOW() + INTERVAL 1 DAY ORDER BY deliver_at, id LIMIT {rows}"
            )
            await asyncio.to_thread(wait_for_rows, cluster, query, stored[:rows])
        assert (await client.quotas.set(name, max_bytes=1 << 31)).used_bytes > 270 << 16
        await client.change_tasks(name, "purge")
        assert (await client.quotas.set(name, max_bytes=1 << 30)).used_bytes == 0


def test_unique_key_selects_latest_task_that_took_it(cluster: TestCluster, name: str) -> None:
    client = cluster.client
    for call in (client.get, client.wait, client.cancel):
        with pytest.raises(NotFound):
            call(name, unique_key="k")
    first = client.create(name, unique_key="k", delay=HOUR)
    with pytest.raises(InvalidArgument):
        client.cancel(name, first, unique_key="k")
    later = client.get(name, unique_key="k").deliver_at + HOUR
    assert client.reschedule(name, unique_key="k", deliver_at=later).id == first
    assert client.update(name, unique_key="k", payload=b"new").payload == b"new"
    with pytest.raises(WaitTimeout):
        client.wait(name, unique_key="k", timeout=0.01)
    assert client.cancel(name, unique_key="k", request_id="once").id == first
    with pytest.raises(PreconditionFailed):
        client.run_now(name, unique_key="k")
    second = client.create(name, unique_key="k")
    assert client.cancel(name, unique_key="k", request_id="once").id == first
    with client.consume(name) as deliveries:
        next(iter(deliveries)).ack("answer")
    assert client.wait(name, unique_key="k") == b"answer"
    command = [Path(sys.executable).with_name("z4t"), "-t", cluster.address, "task", "wait", name]
    assert subprocess.check_output([*command, "--unique-key", "k"]) == b"answer\n"
    client.delete(name, unique_key="k")
    with pytest.raises(NotFound):
        client.get(name, second)


def test_dead_tasks_have_their_own_retention(cluster: TestCluster, name: str) -> None:
    client = cluster.client
    assert client.namespaces.set(name, retention=timedelta(days=30)).dead_retention == timedelta(days=30)

    def finish_tasks() -> None:
        client.create_many([NewTask(name)] * 4)
        with client.consume(name, limit=4) as deliveries:
            for number, delivery in enumerate(deliveries):
                delivery.ack() if number % 2 else delivery.dead("failed")

    def wait_for_counts(done: int, dead: int) -> None:
        wait_for(lambda: client.namespaces.get(name).tasks.items() >= {("done", done), ("dead", dead)})

    finish_tasks()
    assert client.namespaces.set(name, retention=timedelta(0)).dead_retention == timedelta(days=14)
    wait_for_counts(0, 2)
    client.namespaces.set(name, retention=HOUR, dead_retention=HOUR)
    finish_tasks()
    client.namespaces.set(name, dead_retention=timedelta(0))
    wait_for_counts(2, 0)


def test_due_count_covers_every_kind_of_waiting_task(cluster: TestCluster, name: str) -> None:
    client = cluster.client
    client.create(name, group="retrying")
    with client.consume(name, limit=1) as deliveries:
        next(iter(deliveries)).nack(delay=HOUR)
    kinds = [{}, {"priority": 3}, {"group": "g"}, {"limit_key": "k", "priority": 1}]
    client.create_many([NewTask(name, delay=delay, **kind) for kind in kinds for delay in (None, HOUR)])
    assert client.namespaces.get(name).due_tasks == 4
    client.create_many([NewTask(name, **kind) for kind in kinds[::2]] * 2_100)
    wait_for(lambda: client.namespaces.get(name).due_tasks == 4_204)
    wait_for_rows(cluster, f"SELECT * FROM backlog WHERE namespace = '{name}'", [(name, 4_204, 0)])
    client.change_tasks(name, "cancel")
    assert client.namespaces.get(name).due_tasks == 0


WORKER = """
import sys
from z4sql.client import Retry, Worker, current_attempt

def handle(task):
    if task.payload:
        return eval(task.payload)
    if task.progress:
        return task.progress
    for page in range(1000):
        current_attempt().report_progress(page)
    raise Retry("once more", delay=0)

async def handle_async(task):
    return handle(task)

worker = Worker(sys.argv[1], import_path="jobs:worker")
worker.handler("thread")(handle)
worker.handler("async")(handle_async)
worker.handler("process", process=True)(handle)
if __name__ == "__main__":
    worker.run()
"""


def test_every_kind_of_handler_reports_progress_and_never_loses_a_result(
    cluster: TestCluster, tmp_path: Path
) -> None:
    client = cluster.client
    stored = {b"None": b"", b"0": b"0", b"[False]": b"[false]", b"bytearray(2)": b"\0\0", b"": b"999"}
    (script := tmp_path / "jobs.py").write_text(WORKER)
    with subprocess.Popen([sys.executable, script, cluster.address]) as worker:
        try:
            for kind in ("thread", "async", "process"):
                for source, result in stored.items():
                    assert (
                        client.wait(kind, client.create(kind, payload=source), timeout=HANG_TIMEOUT_S)
                        == result
                    )
                for source in (b"object()", b"bytes(65537)", b"float('nan')"):
                    with pytest.raises(TaskFailed) as failure:
                        client.wait(kind, client.create(kind, payload=source), timeout=HANG_TIMEOUT_S)
                    assert failure.value.state == "dead"
        finally:
            worker.terminate()


def test_bulk_change_continues_or_reports_how_far_it_got(cluster: TestCluster, name: str) -> None:
    client = cluster.client
    ids = client.create_many([NewTask(name, delay=HOUR)] * 6_000)
    with grpc.insecure_channel(cluster.address) as channel:
        change = channel.unary_unary(
            Rpc.CHANGE_TASKS, response_deserializer=pb.ChangeTasksResponse.FromString
        )
        token, counts = ids[1_999], []
        request = pb.ChangeTasksRequest(
            namespace=name, change="run_now", all_tasks=True, allow_partial=True, page_token=token
        )
        while request.page_token:
            response = change(request.SerializeToString(), timeout=HANG_TIMEOUT_S)
            request.page_token = response.next_page_token
            counts.append(response.changed)
        assert sum(counts) == 4_001
    assert client.change_tasks(name, "cancel", dry_run=True) == 6_000
    assert client.change_tasks(name, "cancel", task_ids=ids[:600]) == 600
    # If the machine is so busy that the request is never sent, the error is Unavailable.
    with pytest.raises((OutcomeUnknown, Unavailable)) as interrupted:
        client.change_tasks(name, "purge", timeout=0.02)
    changed = getattr(interrupted.value, "changed", 0)
    assert changed <= 6_000 - sum(client.namespaces.get(name).tasks.values())
    assert client.namespaces.delete(name) <= 6_000 - changed


def test_responses_fit_the_default_limit_of_a_grpc_client(cluster: TestCluster, name: str) -> None:
    """Paginated responses stay below the 4 MiB that a gRPC client accepts by default.

    Each listing has more than 4 MiB of data, stored in the field that a page size check is most likely to
    overlook.
    """
    client, metadata, megabyte = cluster.client, {"text": "\U0001f600" * 4_000}, bytes(1 << 20)
    client.create_many([NewTask(name, metadata=metadata)] * 400 + [NewTask(name, payload=megabyte)] * 5)
    for number in range(5):
        client.keys.set(f"{name}{number}", megabyte)
        client.schedules.set(name, name=str(number), every=HOUR, payload=megabyte, metadata=metadata)
    with grpc.insecure_channel(cluster.address) as channel:

        def call(rpc: str, request: object) -> bytes:
            return channel.unary_unary(rpc)(request.SerializeToString(), timeout=HANG_TIMEOUT_S)

        for with_payload in (False, True):
            request = pb.ListTasksRequest(namespace=name, page_size=1_000, with_payload=with_payload)
            while page_token := pb.ListTasksResponse.FromString(
                call(Rpc.LIST_TASKS, request)
            ).next_page_token:
                request.page_token = page_token
        assert call(Rpc.LEASE, pb.LeaseRequest(namespaces=[name], max_tasks=1_000, wait_ms=30_000))
        client.change_tasks(name, "cancel")
        client.create(name)
        assert call(Rpc.READ_FINISHED, pb.ReadFinishedRequest(namespace=name, page_size=1_000))
        assert call(Rpc.LIST_KEYS, pb.ListKeysRequest(prefix=name))
        assert call(Rpc.LIST_SCHEDULES, pb.ListSchedulesRequest(namespace=name))
        watch = channel.unary_stream(Rpc.WATCH_KEYS)(pb.WatchKeysRequest(prefix=name).SerializeToString())
        assert any(
            item.kind == "ready" for data in watch for item in pb.WatchKeysResponse.FromString(data).changes
        )
        assert sum(map(len, channel.unary_stream(Rpc.BACKUP)(b"", timeout=HANG_TIMEOUT_S)))
        start = pb.ConsumeStart(
            namespaces=[f"{number}{'é' * 120}" for number in range(100)], consumer="é" * 120
        )
        idle = threading.Event()

        def consume() -> Iterator[bytes]:
            yield pb.ConsumeRequest(start=start).SerializeToString()
            idle.wait()

        try:
            streams = [channel.stream_stream(Rpc.CONSUME)(consume()) for _ in range(30)]
            assert all(map(next, streams))
            rows = pb.GetRowsResponse.FromString(call(Rpc.GET_ROWS, pb.GetRowsRequest(table="consumers")))
            assert rows.is_truncated and json.loads(rows.rows)
        finally:
            idle.set()


def test_change_tasks_accepts_ids_of_several_namespaces(cluster: TestCluster, name: str) -> None:
    client = cluster.client
    names = [f"{name}.a", f"{name}.b/c"]
    references = [f"{namespace}/{client.create(namespace, delay=3_600)}" for namespace in names * 3]
    unknown = [f"{names[0]}/{references[0][-26:-10]}{number:010}" for number in range(10**9, 10**9 + 10_000)]
    assert client.create_many(iter(())) == []
    assert client.change_tasks(names[0], "purge", task_ids=[]) == 0
    assert client.change_tasks(f"{name}.*", "purge", task_ids=[]) == 0
    for outside in ("other/" + "0" * 26, "0" * 26):
        with pytest.raises(InvalidArgument):
            client.change_tasks(f"{name}.*", "cancel", task_ids=[*references, outside])
    assert client.change_tasks(f"{name}.*", "cancel", task_ids=unknown + references[:4]) == 4
    assert client.change_tasks("*", "cancel", task_ids=references, dry_run=True) == 2
    assert client.change_tasks("*", "purge", task_ids=references, states=["canceled"]) == 4
    assert [len(list(client.list(namespace))) for namespace in names] == [1, 1]


async def test_create_many_raises_with_every_result_if_a_task_fails(cluster: TestCluster) -> None:
    tasks = [NewTask("partial"), NewTask("partial", priority=10), NewTask("partial")]

    with pytest.raises(PartialFailure, match=r"1 of 3 .* index 1") as blocking:
        cluster.client.create_many(tasks)
    async with AsyncClient(cluster.address) as client:
        with pytest.raises(PartialFailure) as asynchronous:
            await client.create_many(tasks)
    returned = cluster.client.create_many(tasks, return_exceptions=True)

    assert not isinstance(blocking.value, Z4Error)
    unpickled = pickle.loads(pickle.dumps(blocking.value))
    for first, error, last in (unpickled.results, asynchronous.value.results, returned):
        assert error.field == "priority"
        for task_id in (first, last):
            assert cluster.client.get("partial", task_id, linearizable=True).state == "scheduled"
