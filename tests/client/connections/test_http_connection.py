"""Tests for the blocking HTTP connection: long polls, watches, restarts and closing."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.ports import free_address
from tests.waiting import HANG_TIMEOUT_S
from z4sql.client import Closed, InvalidArgument, Z4Error
from z4sql.client.access import Access
from z4sql.client.connections.connection import Retries
from z4sql.client.connections.http_connection import BlockingConnection, run_blocking
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system


@pytest.fixture
def connection(cluster: TestCluster) -> Iterator[BlockingConnection]:
    opened = BlockingConnection([free_address(), cluster.address], Access())
    yield opened
    run_blocking(opened.close())


def test_long_poll_receives_a_task_from_another_thread(connection: BlockingConnection) -> None:
    lease = pb.LeaseRequest(namespaces=["polled"], max_tasks=1, wait_ms=50_000)
    with ThreadPoolExecutor() as threads:
        polling = threads.submit(
            run_blocking, connection.call(Rpc.LEASE, lease, pb.LeaseResponse, 60, wait_s=50)
        )
        batch = pb.CreateTasksRequest(request_id="1", tasks=[pb.CreateTaskRequest(namespace="polled")])
        (created,) = run_blocking(
            connection.call(Rpc.CREATE_TASKS, batch, pb.CreateTasksResponse, 60)
        ).results
        assert [item.task.id for item in polling.result().deliveries] == [created.task_id]


def test_errors_have_the_reason_and_field_of_the_peer(connection: BlockingConnection) -> None:
    with pytest.raises(InvalidArgument) as raised:
        run_blocking(connection.call(Rpc.GET_TASK, pb.GetTaskRequest(task_id="1"), pb.Task, 60))
    assert (raised.value.reason, raised.value.field) == ("INVALID_FIELD", "namespace")
    with pytest.raises(Z4Error):
        run_blocking(connection.call(Rpc.GET_TASK, b"\xff", pb.Task, 60))


def test_watch_resumes_after_a_restart_and_stops_on_close(
    cluster: TestCluster, connection: BlockingConnection
) -> None:
    changes = connection.watch("w/", 60)
    assert [next(changes).kind for _ in range(2)] == ["begin", "ready"]
    for value in (b"\xff", "a\n\u2028".encode()):
        request = pb.SetKeyRequest(request_id=value.hex(), key="w/1", value=value)
        run_blocking(connection.call(Rpc.SET_KEY, request, pb.WriteKeysResponse, 60))
        assert next(change for change in changes if change.value == value).key == "w/1"
        if value == b"\xff":
            cluster.restart(crash=True)
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(list, changes)
        run_blocking(connection.close())
        assert isinstance(waiting.exception(), Closed)


def test_stuck_search_neither_extends_another_timeout_nor_blocks_a_forked_child(
    connection: BlockingConnection, cluster: TestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_stuck = threading.Event()
    may_continue = threading.Event()
    probe = connection.probe

    async def delay_first_probe(address: str, timeout_s: float) -> Any:
        if not is_stuck.is_set():
            is_stuck.set()
            may_continue.wait(HANG_TIMEOUT_S)
        return await probe(address, timeout_s)

    def find_leader() -> str:
        retries = Retries(connection.discovery, Rpc.GET_TASK, HANG_TIMEOUT_S)
        return run_blocking(connection.find_peer(retries))

    monkeypatch.setattr(connection, "probe", delay_first_probe)
    with ThreadPoolExecutor() as threads:
        searching = threads.submit(find_leader)
        assert is_stuck.wait(HANG_TIMEOUT_S)
        try:
            assert run_blocking(connection.leader(0.05)) is None

            # A child sees the same objects under another process ID.
            with monkeypatch.context() as child:
                child.setattr(os, "getpid", lambda: 1)
                assert find_leader() == cluster.address
            assert not searching.done()
        finally:
            may_continue.set()
        assert searching.result() == cluster.address
