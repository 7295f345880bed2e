"""Tests trace propagation from producer to handler, with and without OpenTelemetry."""

from __future__ import annotations

import asyncio
import importlib.util
import sys
import threading
from collections.abc import Iterator
from contextvars import copy_context
from typing import ClassVar

import pytest
from opentelemetry import propagate, trace
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.client.workers.executors import build_executor
from tests.waiting import HANG_TIMEOUT_S
from z4sql.client import Task, Worker, current_attempt, current_traceparent
from z4sql.client.workers import tracing
from z4sql.client.workers.handlers import HandlerRun, LoopStarter
from z4sql.proto import z4_pb2 as pb
from z4sql.testing import TestCluster

TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


class Threads(SpanProcessor):
    """An OpenTelemetry span processor that records the thread in which each span ends.

    The thread matters because an exporter may block it.
    """

    names: ClassVar[dict[str, str]] = {}

    def on_end(self, span: ReadableSpan) -> None:
        self.names[span.name] = threading.current_thread().name


class _Exits(Exception):
    def __str__(self) -> str:
        raise SystemExit("no words")


worker_in_child = Worker()


@worker_in_child.handler("process", process=True)
def describe_context(_: Task) -> str:
    context = trace.get_current_span().get_span_context()
    return f"{current_traceparent()} {context.trace_id} {context.span_id}"


@pytest.fixture(scope="module")
def exporter() -> Iterator[InMemorySpanExporter]:
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    provider.add_span_processor(Threads())
    trace.set_tracer_provider(provider)
    yield exporter
    provider.shutdown()


@pytest.mark.parametrize(("delay_s", "is_child"), [(60, True), (61, False)])
def test_delayed_task_starts_a_new_trace_with_a_link(
    exporter: InMemorySpanExporter, delay_s: int, is_child: bool
) -> None:
    message = pb.Task(namespace="delayed", metadata={"traceparent": TRACEPARENT})
    message.created_at.seconds, message.deliver_at.seconds = 1, 1 + delay_s
    tracing.HandlerSpan(Task._from_message(message), copy_context()).end(None)
    span = exporter.get_finished_spans()[-1]
    assert (span.context.trace_id == span.links[0].context.trace_id) == is_child


def test_span_does_not_quote_a_secret(exporter: InMemorySpanExporter) -> None:
    card = "a card number"

    async def decline(_: Task) -> None:
        current_attempt().conceal_failures()
        raise ValueError(f"declined {card}")

    async def run() -> None:
        starter = LoopStarter(asyncio.get_running_loop())
        await HandlerRun(build_executor(decline, namespace="secret"), starter=starter, threads=None).ended

    asyncio.run(run())
    span = exporter.get_finished_spans()[-1].to_json()
    assert "ValueError" in span and "in decline" in span and card not in span


@pytest.mark.system
def test_handler_continues_the_producer_trace(exporter: InMemorySpanExporter) -> None:
    tracer = trace.get_tracer("test")
    seen: dict[str, str] = {}
    all_seen = threading.Event()

    def record_context(task: Task) -> None:
        with tracer.start_as_current_span(f"work {task.namespace}"):
            seen[task.namespace] = current_traceparent()
        if len(seen) == 4:
            all_seen.set()

    with TestCluster(sql=False) as cluster:
        worker = Worker(cluster.address, import_path=f"{__name__}:worker_in_child")

        @worker.handler("async")
        async def handle(task: Task) -> None:
            await asyncio.sleep(0.01)
            record_context(task)

        @worker.handler("plain")
        def handle_in_thread(task: Task) -> None:
            record_context(task)
            raise OSError("no route")

        @worker.handler("wordless")
        def handle_unprintable_error(task: Task) -> None:
            record_context(task)
            raise _Exits

        worker.handler("process", process=True)(describe_context)
        worker.handler("untraced")(record_context)
        with tracer.start_as_current_span("order") as order:
            metadata: dict[str, str] = {"customer": "7"}
            propagate.inject(metadata)
            for namespace in ("async", "plain"):
                cluster.client.create(namespace, metadata=metadata)
            elsewhere = cluster.client.create("process", metadata=metadata)
        for namespace in ("untraced", "wordless"):
            cluster.client.create(namespace, metadata={"traceparent": "00-nothing"})
        thread = threading.Thread(target=worker.run)
        thread.start()
        assert all_seen.wait(HANG_TIMEOUT_S)
        seen_elsewhere = cluster.client.wait("process", elsewhere).decode()
        worker.stop()
        thread.join(HANG_TIMEOUT_S)
    traceparent = metadata["traceparent"]
    assert seen == {"async": traceparent, "plain": traceparent, "untraced": "", "wordless": ""}
    spans = {span.name: span for span in exporter.get_finished_spans()}
    origin = order.get_span_context()

    def get_parent(span: ReadableSpan) -> int | None:
        return None if span.parent is None else span.parent.span_id

    for namespace in ("async", "plain"):
        process, work = spans[f"process {namespace}"], spans[f"work {namespace}"]
        assert process.kind is trace.SpanKind.CONSUMER
        assert (process.context.trace_id, get_parent(process)) == (origin.trace_id, origin.span_id)
        assert [link.context.span_id for link in process.links] == [origin.span_id]
        assert get_parent(work) == process.context.span_id
        assert process.attributes is not None
        assert process.attributes["messaging.destination.name"] == namespace
        assert "7" not in map(str, process.attributes.values()), "metadata must not be copied to the span"
    process = spans["process process"].context
    assert seen_elsewhere == f"{metadata['traceparent']} {process.trace_id} {process.span_id}"
    failed = spans["process plain"]
    assert failed.status.status_code is trace.StatusCode.ERROR and failed.attributes is not None
    assert failed.attributes["error.type"] == "OSError"
    assert spans["process async"].status.is_ok
    assert spans["process wordless"].status.status_code is trace.StatusCode.ERROR
    assert Threads.names["process async"] == "z4 handlers" and Threads.names["process plain"] == "z4 plain"
    assert spans["process untraced"].parent is None and not spans["process untraced"].links


def test_traceparent_reaches_the_handler_without_opentelemetry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    spec = importlib.util.spec_from_file_location("tracing_alone", tracing.__file__)
    assert spec is not None and spec.loader is not None
    alone = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(alone)
    executor = build_executor(metadata={"traceparent": TRACEPARENT})
    task, context = executor.state.task, executor.context
    alone.HandlerSpan(task, context).end(None)
    assert (context.run(alone.current_traceparent), alone.current_traceparent()) == (TRACEPARENT, "")
    for invalid in ("", "ff" + TRACEPARENT[2:], TRACEPARENT[:-1], TRACEPARENT.replace("0af7", "0AF7")):
        assert alone.get_traceparent(Task._from_message(pb.Task(metadata={"traceparent": invalid}))) == ""
