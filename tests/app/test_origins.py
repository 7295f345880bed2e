"""Tests that tasks record the task and trace that created them, and the host and release that ran them."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import Context
from typing import Any

import pytest
from opentelemetry import propagate, trace

from tests.waiting import HANG_TIMEOUT_S
from z4sql.app import App
from z4sql.cli.tasks.push import build_headers
from z4sql.client import AsyncClient, Conflict, NewTask, current_attempt, without_origin
from z4sql.client.workers.tracing import HandlerSpan
from z4sql.proto.fields import MAX_METADATA_BYTES, MAX_METADATA_PAIRS
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system


@contextmanager
def span(number: int, state: trace.TraceState | None = None) -> Iterator[str]:
    """Make a span current, and yield its ``traceparent``."""
    context = trace.SpanContext(number, number, False, trace.TraceFlags(1), state)
    with trace.use_span(trace.NonRecordingSpan(context)):
        yield f"00-{number:032x}-{number:016x}-01"


class Shop:
    """An application in which each kind of function enqueues the next kind."""

    def __init__(self, endpoint: str | None = None) -> None:
        self.app = app = App("origins", endpoint, release="v7", inherit_metadata=["user_id", "absent"])

        @app.task
        def order() -> str:
            return charge.enqueue().id

        @app.task
        async def charge() -> str:
            return (await ship.using(request_id=current_attempt().task.id).enqueue_async()).id

        @app.task(process=True)
        def ship() -> str:
            return notify.using(metadata={"user_id": "other"}).enqueue().id

        @app.task
        def notify() -> str:
            return ""

        self.functions = (order, charge, ship, notify)

    def check_family(self) -> None:
        handle: Any = self.functions[0].using(metadata={"user_id": "7", "private": "x"}).enqueue()
        root_id = handle.id
        for function, user_id in zip(self.functions[1:], ("7", "7", "other"), strict=True):
            parent, handle = handle, function.get_handle(handle.wait(HANG_TIMEOUT_S))
            metadata = dict(handle.get().metadata)
            metadata.pop("traceparent", None)  # Another test module may have enabled tracing.
            assert metadata == {
                "parent_namespace": parent.namespace,
                "parent_id": parent.id,
                "root_id": root_id,
                "user_id": user_id,
            }


shop_in_child = Shop()


def test_children_name_their_parent_and_attempts_name_their_host_and_release(
    cluster: TestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("Z4_ENDPOINT", cluster.address)
    shop = Shop(cluster.address)

    async def run() -> None:
        worker = asyncio.create_task(shop.app.run_worker_async(import_path=f"{__name__}:shop_in_child.app"))
        try:
            await asyncio.to_thread(shop.check_family)
        finally:
            worker.cancel()
            await asyncio.wait([worker])

    asyncio.run(run())
    (task,) = cluster.client.list("origins.order")
    leases = [event for event in cluster.client.get(task.namespace, task.id).events if event.kind == "leased"]
    assert [event.detail for event in leases] == [f"{socket.gethostname()}:{os.getpid()}/v7"]


def test_captured_children_name_their_parent() -> None:
    shop = Shop()
    with shop.app.capture():
        shop.check_family()
        assert shop.functions[0].enqueue().get().metadata == {}


def test_concurrent_creates_record_the_trace_of_their_own_caller(cluster: TestCluster) -> None:
    def create(number: int) -> tuple[str, str]:
        with span(number) as traceparent:
            return cluster.client.create("traced"), traceparent

    async def create_async() -> list[tuple[str, str]]:
        async def create_one(number: int) -> tuple[str, str]:
            with span(number) as traceparent:
                return await client.create("traced"), traceparent

        async with AsyncClient(cluster.address) as client:
            return await asyncio.gather(*map(create_one, range(21, 40)))

    with ThreadPoolExecutor(4) as threads:
        expected = dict([*threads.map(create, range(1, 20)), *asyncio.run(create_async())])
    assert {task.id: task.metadata["traceparent"] for task in cluster.client.list("traced")} == expected


def test_request_id_can_be_repeated_from_another_trace(cluster: TestCluster) -> None:
    client = cluster.client
    with span(1) as traceparent:
        task_id = client.create("repeated", request_id="once", metadata={"a": "b"})
    with span(2):
        assert client.create("repeated", request_id="once", metadata={"a": "b"}) == task_id
        repeated = NewTask("repeated", request_id="once", metadata={"a": "b"})
        assert client.create_many([repeated]) == [task_id]
        with pytest.raises(Conflict):
            client.create("repeated", request_id="once", metadata={"a": "c"})
    assert client.create("repeated", request_id="once", metadata={"a": "b"}) == task_id
    assert client.get("repeated", task_id).metadata == {"a": "b", "traceparent": traceparent}


@pytest.mark.parametrize("request_id", ["", "chosen"])
@pytest.mark.parametrize(
    "metadata",
    [
        {str(number): "" for number in range(MAX_METADATA_PAIRS)},
        {"a": "é" * (MAX_METADATA_BYTES // 2 - 10)},
        {"traceparent": "explicit"},
    ],
    ids=["pairs", "bytes", "explicit"],
)
def test_origin_never_exceeds_a_limit_or_replaces_a_value(
    cluster: TestCluster, metadata: dict[str, str], request_id: str
) -> None:
    with span(1):
        task_id = cluster.client.create(
            "full", metadata=metadata, request_id=request_id and f"{request_id} {min(metadata)}"
        )
    assert cluster.client.get("full", task_id).metadata == metadata


def test_trace_state_reaches_handlers_and_webhooks_with_its_own_parent(cluster: TestCluster) -> None:
    with span(1, trace.TraceState([("ot", "th:8"), ("vendor", "x")])):
        task_id = cluster.client.create("sampled")
        explicit_id = cluster.client.create("sampled", metadata={"traceparent": "explicit"})
    assert cluster.client.get("sampled", explicit_id).metadata == {"traceparent": "explicit"}

    task, context, outgoing = cluster.client.get("sampled", task_id), Context(), {}
    HandlerSpan(task, context).end(None)
    context.run(propagate.inject, outgoing)
    assert outgoing["tracestate"] == build_headers(task, [b"secret"], 0)["tracestate"] == "ot=th:8,vendor=x"


def test_prepared_task_has_the_origin_of_its_caller_unless_that_is_disabled() -> None:
    order = Shop().functions[0]
    with span(1) as traceparent:
        assert order.prepare().task.metadata == {"traceparent": traceparent}
        with without_origin():
            assert order.prepare().task.metadata == {}
