"""Tests for the client's argument validation, rounding of durations, batching and closing."""

from __future__ import annotations

import asyncio
import gc
import pickle
import re
import socket
from collections.abc import Callable, Coroutine
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.api_errors import read_cause
from tests.client.breaking_proxy import pin
from tests.waiting import HANG_TIMEOUT_S
from z4sql.client import (
    AsyncClient,
    Client,
    Closed,
    InvalidArgument,
    NewTask,
    OutcomeUnknown,
    Tls,
    Unavailable,
)
from z4sql.client.connections.batcher import Batcher, Created, split_requests
from z4sql.client.model import to_lease_ms
from z4sql.proto import z4_pb2 as pb


@given(st.timedeltas(timedelta(0), timedelta(days=3000)))
def test_delay_is_sent_as_a_relative_time_and_rounded_up(delay: timedelta) -> None:
    request = NewTask("n", delay=delay)._to_request()
    assert not request.HasField("deliver_at")
    sent = timedelta(seconds=request.tts_seconds, milliseconds=request.tts_ms)
    assert delay <= sent < delay + timedelta(milliseconds=1) and request.tts_ms < 1000


@given(st.timedeltas(timedelta(0), timedelta(days=49)))
def test_lease_duration_is_rounded_up(lease: timedelta) -> None:
    sent = timedelta(milliseconds=to_lease_ms(lease))
    assert timedelta(0) < sent and lease <= sent <= lease + timedelta(milliseconds=1)


@pytest.mark.parametrize(
    ("fields", "kind", "field"),
    [
        ({"namespace": 5}, TypeError, "namespace"),
        ({"namespace": "\ud800"}, InvalidArgument, "namespace"),
        ({"request_id": 5}, TypeError, "request_id"),
        ({"payload": "text"}, TypeError, "payload"),
        ({"metadata": {"a": 1}}, TypeError, "metadata"),
        ({"metadata": {1: "a"}}, TypeError, "metadata"),
        ({"metadata": ["a"]}, TypeError, "metadata"),
        ({"metadata": {"a": "\ud800"}}, InvalidArgument, "metadata"),
        ({"delay": timedelta(seconds=-1)}, InvalidArgument, "delay"),
        ({"delay": "5s"}, TypeError, "delay"),
        ({"delay": timedelta(1), "deliver_at": datetime.now(UTC)}, ValueError, "cannot set both"),
        ({"deliver_at": datetime(2030, 1, 1)}, ValueError, "deliver_at"),  # noqa: DTZ001 - deliberately naive
        ({"deliver_at": "tomorrow"}, TypeError, "deliver_at"),
        ({"expire_at": 5}, TypeError, "expire_at"),
    ],
)
def test_invalid_task_error_names_the_field(
    fields: dict[str, Any], kind: type[Exception], field: str
) -> None:
    with pytest.raises(kind) as raised:
        NewTask(**({"namespace": "n"} | fields))._to_request()
    assert str(raised.value).startswith(field)
    if kind is InvalidArgument:
        assert read_cause(raised.value) == ("INVALID_FIELD", field.partition(":")[0])


@pytest.mark.parametrize(
    "setting",
    [
        {"max_attempts": -1},
        {"max_attempts": 99_999_999_999},
        {"retention": timedelta(seconds=1 << 32)},
        {"retention": timedelta(milliseconds=1500)},
        {"max_concurrency": -1},
        {"rate_limit_per_key": 0},
        {"min_backoff": timedelta(milliseconds=-5)},
        {"ack_deadline": timedelta(seconds=-1)},
        {"ack_deadline": timedelta(days=999)},
    ],
)
def test_out_of_range_number_error_names_the_field(setting: dict[str, Any]) -> None:
    async def invoke() -> None:
        async with AsyncClient("127.0.0.1:1") as client:
            if "ack_deadline" in setting:
                client.consume("n", **setting)
            else:
                await client.namespaces.set("n", **setting)

    (name,) = setting
    with pytest.raises(InvalidArgument, check=lambda error: error.field == name):
        _run(invoke())


@pytest.mark.parametrize(
    "endpoint",
    [
        "",
        "host",
        ":6355",
        "host:",
        "host:port",
        "host:0",
        "host:65536",
        "http://host:6355",
        "a:1,b:2",
        "::1:6355",
    ],
)
def test_invalid_endpoint_is_rejected_before_connecting(endpoint: str) -> None:
    async def create_client() -> None:
        AsyncClient(["127.0.0.1:6355", "[::1]:6355", endpoint])

    with pytest.raises(ValueError, match="^endpoints: invalid address"):
        _run(create_client())


@pytest.mark.parametrize(
    ("invoke", "kind", "field"),
    [
        (lambda client: client.get(5, "id"), TypeError, "namespace: must be str, got int"),
        (lambda client: client.get("n", 7), TypeError, "task_id: must be str"),
        (lambda client: client.get("\ud800", "id"), InvalidArgument, "namespace: must be valid Unicode"),
        (lambda client: client.cancel("n", "id", etag="\ud800"), InvalidArgument, "etag"),
        (lambda client: client.update("n", "id", metadata={"a": 1}), TypeError, "metadata"),
        (
            lambda client: client.update("n", "id", payload="text"),
            TypeError,
            "payload: must be bytes, got str",
        ),
        (lambda client: client.change_tasks("n", "purge", states=5), TypeError, "states: must be a sequence"),
        (lambda client: client.change_tasks("n", "purge", states=[5]), TypeError, "states: must be str"),
        (
            lambda client: client.change_tasks("n", "purge", states=[]),
            InvalidArgument,
            "states: must not be empty",
        ),
        (
            lambda client: client.change_tasks("n", "purge", task_ids=["n/1", "other/2"]),
            InvalidArgument,
            "task_ids: 'other/2' must be NAMESPACE/ID with a namespace in 'n'",
        ),
        (lambda client: client.change_tasks("n", "purge", task_ids=iter(())), TypeError, "task_ids: must be"),
        (lambda client: client.change_tasks("n", "purge", task_ids=None), TypeError, "task_ids: must be"),
        (lambda client: client.change_tasks("n", "purge", task_ids=""), TypeError, "task_ids: must be a seq"),
        (lambda client: anext(client.list("n", states=[])), InvalidArgument, "states: must not be empty"),
        (
            lambda client: anext(client.list("n", page_size=-1)),
            InvalidArgument,
            "page_size: must not be negative",
        ),
        (lambda client: client.namespaces.get(5), TypeError, "name"),
        (lambda client: client.namespaces.pause("\ud800"), InvalidArgument, "name"),
        (lambda client: client.namespaces.set("n", backoff_multiplier="2"), TypeError, "backoff_multiplier"),
        (lambda client: client.namespaces.set("n", retention=None), TypeError, "retention"),
        (lambda client: client.namespaces.set("n", max_attempts=None), TypeError, "max_attempts"),
        (lambda client: client.consume(5), TypeError, "namespaces: must be a sequence, got int"),
        (lambda client: client.consume(["\ud800"]), InvalidArgument, "namespaces"),
        (lambda client: client.consume("n", name=5), TypeError, "name: must be str"),
    ],
)
def test_invalid_argument_error_names_the_field(
    invoke: Callable[[AsyncClient], Any], kind: type[Exception], field: str
) -> None:
    async def run_call() -> None:
        async with AsyncClient("127.0.0.1:1") as client:
            await invoke(client)

    with pytest.raises(kind) as raised:
        _run(run_call())
    assert str(raised.value).startswith(field)
    if kind is InvalidArgument:
        assert read_cause(raised.value) == ("INVALID_FIELD", field.partition(":")[0])


def test_batches_of_large_tasks_are_split_by_size() -> None:
    sizes: list[int] = []

    async def send(requests: list[pb.CreateTaskRequest], _queued_s: float) -> Created:
        sizes.append(sum(request.ByteSize() for request in requests))
        await asyncio.sleep(0)
        return ["t"] * len(requests)

    async def create() -> None:
        batcher = Batcher(SimpleNamespace(send=send, can_share_call=lambda *_: True))
        request = NewTask("n", payload=bytes(1 << 20))._to_request()
        assert await asyncio.gather(*(batcher.add(request) for _ in range(40))) == ["t"] * 40
        with pytest.raises(InvalidArgument, check=lambda error: error.field == "payload"):
            batcher.add(NewTask("n", payload=bytes(5 << 20))._to_request())

    _run(create())
    assert max(sizes) < 6 << 20 and len(sizes) <= 13, "batches must be split, but not into tiny ones"


@pytest.mark.parametrize("responses", [None, 1])
def test_failed_batch_completes_all_of_its_futures(responses: int | None) -> None:
    kind = OSError if responses is None else str

    async def send(_: list[pb.CreateTaskRequest], _queued_s: float) -> Created:
        if responses is None:
            raise OSError("no such file")
        return ["t"] * responses

    async def create() -> None:
        batcher = Batcher(SimpleNamespace(send=send, can_share_call=lambda *_: True))
        waiting = [batcher.add(NewTask("n")._to_request()) for _ in range(4)]
        async with asyncio.timeout(HANG_TIMEOUT_S):
            outcomes = await asyncio.gather(*waiting, return_exceptions=True)
        # The first two tasks were sent immediately as separate batches, and the others as one batch.
        assert [type(end) for end in outcomes] == [
            kind,
            kind,
            kind,
            OSError if responses is None else ValueError,
        ]

    _run(create())


@pytest.mark.parametrize(
    "content", [b"hello", b"-----BEGIN CERTIFICATE-----\rAAAA\r-----END CERTIFICATE-----\n"]
)
def test_invalid_certificate_files_are_rejected_before_connecting(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "words.crt").write_bytes(content)

    async def create_client(tls: Tls) -> None:
        async with AsyncClient("127.0.0.1:6355", tls=tls):
            pass

    with pytest.raises(OSError, match="missing.crt"):
        _run(create_client(Tls(tmp_path / "missing.crt")))
    with pytest.raises(ValueError, match=r"^ca_file: .*words.crt is not in PEM format"):
        _run(create_client(Tls(tmp_path / "words.crt")))
    with pytest.raises(ValueError, match="together"):
        _run(create_client(Tls(key_file=tmp_path / "words.crt")))


def _run(work: Coroutine[Any, Any, None]) -> None:
    asyncio.run(work)


def test_every_call_raises_closed_after_the_client_is_closed(recwarn: pytest.WarningsRecorder) -> None:
    async def run_scenario() -> None:
        unhandled: list[object] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context))
        client = AsyncClient("127.0.0.1:1")
        await client.close()
        await client.close()

        async def consumed() -> None:
            async with client.consume("n") as tasks:
                await anext(aiter(tasks))

        async def listed() -> None:
            await anext(aiter(client.list("n")))

        calls: list[Callable[[], Coroutine[Any, Any, object]]] = [
            lambda: client.create("n"),
            lambda: client.create_many([NewTask("n")]),
            lambda: client.get("n", "t"),
            lambda: client.cancel("n", "t"),
            lambda: client.namespaces.pause("n"),
            consumed,
            listed,
        ]
        for call in calls:
            with pytest.raises(Closed):
                await call()
        gc.collect()
        assert not unhandled

    asyncio.run(run_scenario())
    client = Client("127.0.0.1:1")
    client.close()
    client.close()
    for blocking in (
        lambda: client.create("n"),
        lambda: client.get("n", "t"),
        lambda: next(iter(client.list("n"))),
        lambda: client.consume("n").__enter__(),
        lambda: client.namespaces.pause("n"),
    ):
        with pytest.raises(Closed):
            blocking()
    gc.collect()
    assert not [one for one in recwarn if "never awaited" in str(one.message)]


@pytest.mark.slow
def test_unresolvable_endpoints_and_invalid_client_options_raise_clear_errors() -> None:
    with Client("nobody.invalid:6355", rpc_timeout=0.9) as client:
        for invoke in (
            lambda: client.create("n"),
            lambda: client.namespaces.pause("n"),
            lambda: next(client.keys.watch("n")),
        ):
            with pytest.raises(Unavailable, match=r"nobody\.invalid:6355"):
                invoke()
    for impossible in ("a", "host:99999", "", ":6355", "host:"):
        with pytest.raises(ValueError, match=re.escape(repr(impossible))):
            Client(impossible)
    for no_time in (0, -1, float("nan"), None, "5"):
        with pytest.raises(ValueError, match=f"rpc_timeout.* got {no_time!r}"):
            Client(rpc_timeout=no_time)  # type: ignore[arg-type]
    with Client() as client, pytest.raises(TypeError, match="cannot pickle a Client"):
        pickle.dumps(client)


@pytest.mark.usefixtures("stall_free_clock")
async def test_closing_a_client_fails_pending_calls_with_client_errors() -> None:
    """Closing a client makes its pending calls raise client errors, not `CancelledError`.

    A `CancelledError` that the caller did not request would silently end the caller's whole asyncio task.
    """
    unresponsive = socket.create_server(("127.0.0.1", 0))
    address = f"127.0.0.1:{unresponsive.getsockname()[1]}"
    client, probing = AsyncClient(address), AsyncClient(address)
    pin(client, address)
    calls = [
        client.get("n", "t"),
        client.cancel("n", "t"),
        client.namespaces.pause("n"),
        probing.cancel("n", "t"),
    ]
    requested = [asyncio.ensure_future(call) for call in calls]
    await asyncio.wait(requested, timeout=0.9)
    await client.close()
    await probing.close()
    responses = await asyncio.gather(*requested, return_exceptions=True)
    unresponsive.close()
    assert [type(response) for response in responses] == [Closed, OutcomeUnknown, OutcomeUnknown, Closed]


def test_tasks_are_split_into_commands_by_count_and_size() -> None:
    small = pb.CreateTaskRequest(namespace="a")
    assert [len(group) for group in split_requests([small] * 2_001)] == [1_000, 1_000, 1]
    large = pb.CreateTaskRequest(namespace="a", payload=bytes(3 << 20))
    assert [len(group) for group in split_requests([small, large, large])] == [2, 1]
    assert [len(group) for group in split_requests([])] == []
