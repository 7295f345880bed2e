"""Tests that slow or disconnected clients of the JSON gateway do not affect other clients."""

import asyncio
import gzip
import json
import threading
from collections.abc import Callable

import pytest
from google.protobuf.message import Message
from starlette.applications import Starlette
from starlette.types import ASGIApp
from starlette.types import Message as Event

from h2rpc.listener import Listener
from tests.h2rpc.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    OPENING,
    frame,
    literal,
    response_to,
)
from tests.waiting import HANG_TIMEOUT_S
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import Context, Methods
from z4sql.server.web import gateway as json_calls
from z4sql.server.web.app import on_expected_error
from z4sql.server.web.bodies import BodyReader
from z4sql.server.web.gateway import JsonGateway
from z4sql.server.web.json_messages import read_message
from z4sql.server.web.kv import KeyValueEndpoints

PATH = "/z4.Collection/CreateTask"


class Client:
    """An ASGI client that sends its request in parts under the test's control and stores the response."""

    def __init__(
        self, calls: ASGIApp, path: str = PATH, host: str = "one", *headers: tuple[bytes, bytes]
    ) -> None:
        self.status = 0
        self.body = b""
        self._events: asyncio.Queue[Event] = asyncio.Queue()
        scope = {
            "type": "http",
            "method": "POST" if path == PATH else "PUT",
            "path": path,
            "query_string": b"",
            "headers": [(b"content-type", b"application/json"), *headers],
            "client": (host, 1),
        }
        self.finished = asyncio.ensure_future(calls(scope, self._events.get, self._take))

    def send(self, data: bytes, *, more: bool = False) -> None:
        self._events.put_nowait({"type": "http.request", "body": data, "more_body": more})

    def leave(self) -> None:
        self._events.put_nowait({"type": "http.disconnect"})

    async def _take(self, event: Event) -> None:
        self.status = event.get("status", self.status)
        self.body += event.get("body", b"")


def responder(bodies: BodyReader) -> ASGIApp:
    """Return an application with stub handlers for creating tasks and setting keys."""

    async def create(_data: bytes, _context: Context) -> bytes:
        return pb.CreateTaskResponse().SerializeToString()

    async def set_key(_data: bytes, _context: Context) -> bytes:
        return pb.WriteKeysResponse(changed=True).SerializeToString()

    methods = Methods()
    methods.unary(PATH, create)
    methods.unary("/z4.KeyValue/SetKey", set_key)
    pages = Starlette(
        routes=KeyValueEndpoints(methods, bodies).routes(), exception_handlers={CallError: on_expected_error}
    )
    pages.router.default = JsonGateway(methods, pb.DESCRIPTOR, bodies, max_bytes=4 << 20)
    return pages


@pytest.fixture
def calls() -> ASGIApp:
    return responder(BodyReader())


@pytest.mark.parametrize("path", [PATH, "/v1/kv/key"])
async def test_stalled_uploads_are_evicted_to_admit_others(path: str) -> None:
    """When uploads reach their memory limit, stalled uploads are dropped to make space for new ones.

    Uploads to all endpoints share that limit.
    """
    calls = responder(BodyReader(max_total_bytes=400_000))
    stuck = [Client(calls, path) for _ in range(4)]
    for client in stuck:
        client.send(b" " * 100_000, more=True)
    await asyncio.sleep(0.01)
    for client in stuck:
        client.send(b" ", more=True)
    body = json.dumps({"namespace": "a", "payload_text": "x" * 150_000}).encode()
    async with asyncio.timeout(HANG_TIMEOUT_S):
        for _ in range(3):
            client = Client(calls)
            for at in range(0, len(body), 10_000):
                client.send(body[at : at + 10_000], more=True)
                await asyncio.sleep(0)
            client.send(b"")
            await client.finished
            assert client.status == 200
    assert sorted(client.status for client in stuck) == [0, 0, 429, 429]
    for client in stuck:
        client.leave()
        await client.finished


async def test_request_parsing_stops_quietly_when_client_disconnects(
    calls: ASGIApp, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def read(data: bytes, message: Message, on_value: Callable[[], None]) -> None:
        while b"endless" in data:
            on_value()
        read_message(data, message, on_value)

    monkeypatch.setattr(json_calls, "read_message", read)
    leaving, waiting = Client(calls), Client(calls)
    leaving.send(b'{"namespace": "endless"}' + b" " * 40_000)
    waiting.send(b'{"namespace": "a"}' + b" " * 40_000)
    leaving.leave()
    async with asyncio.timeout(HANG_TIMEOUT_S):
        await asyncio.gather(leaving.finished, waiting.finished)
    assert (leaving.status, waiting.status) == (499, 200)
    assert not caplog.records


async def test_large_requests_of_one_client_do_not_delay_others(
    calls: ASGIApp, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One client's large requests do not delay other clients.

    Large requests are scheduled fairly among the clients, and small requests do not wait for large ones.
    """
    read: list[str] = []
    free = threading.Event()

    def counted(data: bytes, message: Message, on_value: Callable[[], None]) -> None:
        read_message(data, message, on_value)
        read.append(message.namespace)  # type: ignore[attr-defined]  # of the one method that is called
        if message.namespace == "much":  # type: ignore[attr-defined]
            free.wait(HANG_TIMEOUT_S)

    def send(namespace: str, host: str, size: int, *, packed: bool = False) -> Client:
        body = b'{"namespace": "%s"}' % namespace.encode() + b" " * size
        packing = ((b"content-encoding", b"gzip"),) if packed else ()
        client = Client(calls, PATH, host, *packing)
        client.send(gzip.compress(body) if packed else body)
        return client

    monkeypatch.setattr(json_calls, "read_message", counted)
    flood = [send("much", "a", 600_000) for _ in range(4)]
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not read:
            await asyncio.sleep(0.001)
        for size, packed in ((0, False), (0, True), (100_000, False), (100_000, True)):
            await send("small", "b", size, packed=packed).finished
        large = send("large", "b", 600_000)
        await asyncio.sleep(0.05)
        assert read == ["much", *["small"] * 4]
        free.set()
        await asyncio.gather(large.finished, *(item.finished for item in flood))
    assert read[5] == "large"


@pytest.mark.parametrize("path", ["/z4.Collection/CreatTask", "/Collection/CreateTask", "/CreateTask"])
async def test_misspelled_path_gets_suggestion(calls: ASGIApp, path: str) -> None:
    client = Client(calls, path)
    client.send(b"{}")
    await client.finished
    assert client.status == 404
    assert b"; did you mean /z4.Collection/CreateTask?" in client.body


@pytest.mark.parametrize("version", ["HTTP/1.1", "HTTP/2"])
async def test_call_interrupted_by_shutdown_reports_unknown_outcome(version: str) -> None:
    started = asyncio.Event()

    async def wait(_data: bytes, _context: Context) -> bytes:
        started.set()
        await asyncio.Event().wait()
        raise AssertionError

    methods = Methods()
    methods.unary(PATH, wait)
    listener = Listener(JsonGateway(methods, pb.DESCRIPTOR, BodyReader(), max_bytes=1 << 20), "127.0.0.1", 0)
    await listener.start()
    fields = ((b"content-type", b"application/json"), (b"content-length", b"2"))
    if version == "HTTP/2":
        own = ((b":method", b"POST"), (b":scheme", b"http"), (b":path", PATH.encode()), (b":authority", b"a"))
        block = b"".join(literal(*field) for field in (*own, *fields))
        sent = OPENING + frame(HEADERS, END_HEADERS, 1, block) + frame(DATA, END_STREAM, 1, b"{}")
    else:
        lines = b"".join(b"%b: %b\r\n" % field for field in ((b"host", b"a"), *fields))
        sent = b"POST %b HTTP/1.1\r\n%b\r\n{}" % (PATH.encode(), lines)
    response_task = asyncio.ensure_future(response_to(listener.port, sent))
    async with asyncio.timeout(HANG_TIMEOUT_S):
        await started.wait()
        await listener.stop(0.1)
        assert b'"code": "unavailable"' in (response := await response_task)
    assert b'"reason": "OUTCOME_UNKNOWN"' in response
