"""Tests that a client's binary call has the same response with and without the path that bypasses ASGI."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from h2rpc.asgi import Receive, Scope, Send
from h2rpc.listener import Listener, ListenerConfig
from tests.h2rpc.frames import response_to
from z4sql.access.users import UserStore, new_token, token_hash
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc import methods as method_table
from z4sql.server.rpc.auth import Guard
from z4sql.server.rpc.methods import CallHeaders, Context, Methods, ResponseCallback
from z4sql.server.web.bodies import BodyReader
from z4sql.server.web.client_calls import ClientCalls
from z4sql.server.web.cors import OriginCheck
from z4sql.server.web.gateway import JsonGateway

TOKEN, READER = new_token(), new_token()
REQUESTS = {
    Rpc.CREATE_TASKS: lambda namespace: pb.CreateTasksRequest(tasks=[{"namespace": namespace}]),
    Rpc.LEASE: lambda namespace: pb.LeaseRequest(namespaces=[namespace]),
}


class Server:
    """Two listeners with the same methods, of which only `direct` bypasses the application."""

    def __init__(self, access: Path) -> None:
        guard = Guard(UserStore(access))
        self.held: asyncio.Queue[ResponseCallback | None] = asyncio.Queue()
        self.counted: list[tuple[str, str]] = []
        self.application_calls = 0
        methods = Methods(guard, lambda *call: self.counted.append(call))
        methods.cluster_id = lambda: "ours"
        methods.unary_direct(Rpc.CREATE_TASKS, self._create)
        methods.unary(Rpc.LEASE, self._lease)
        self._app = OriginCheck(
            JsonGateway(methods, pb.DESCRIPTOR, BodyReader(), max_bytes=1 << 20), (), None
        )
        # Every connection counts as authenticated, as one does on which a valid token was sent earlier.
        config, serve = ListenerConfig(), ClientCalls(methods, guard).serve
        self.direct = Listener(self._serve, "127.0.0.1", 0, config=config, small_request=serve)
        self.plain = Listener(self._app, "127.0.0.1", 0, config=config)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        self.application_calls += 1
        await self._app(scope, receive, send)

    def _create(self, data: bytes, _headers: CallHeaders, respond: ResponseCallback) -> None:
        if b"mail_held" in data:
            self.held.put_nowait(respond)
        else:
            respond(data)

    async def _lease(self, data: bytes, _context: Context) -> bytes:
        if b"mail_held" in data:
            self.held.put_nowait(None)
            await asyncio.Event().wait()
        return data


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[Server]:
    (tmp_path / "access.toml").write_text(
        f'[users.mail]\nroles = ["produce", "consume"]\nnamespaces = ["mail_*"]\n'
        f'tokens = ["{token_hash(TOKEN).hex()}"]\n'
        f'[users.reader]\nroles = ["read"]\nnamespaces = ["*"]\ntokens = ["{token_hash(READER).hex()}"]\n'
    )
    server = Server(tmp_path / "access.toml")
    await server.direct.start()
    await server.plain.start()
    yield server
    await server.direct.stop(0)
    await server.plain.stop(0)


async def call(
    listener: Listener, rpc: Rpc, namespace: str, changes: dict[str, str]
) -> tuple[int, set[bytes], bytes]:
    """Return the status, header lines and body of the response to a call with changed headers."""
    body = REQUESTS[rpc](namespace).SerializeToString()
    headers = {
        "host": "peer",
        "connection": "close",
        "content-type": "application/proto",
        "sec-z4-client": "python",
        "authorization": f"Bearer {TOKEN}",
        "content-length": str(len(body)),
    } | changes
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items() if value)
    received = await response_to(listener.port, f"POST {rpc} HTTP/1.1\r\n{lines}\r\n".encode() + body, 60)
    head, _, body = received.partition(b"\r\n\r\n")
    return int(head[9:12]), set(head.split(b"\r\n")), body


@pytest.mark.parametrize("rpc", REQUESTS)
@pytest.mark.parametrize(
    ("namespace", "changes", "status", "is_direct"),
    [
        ("mail_in", {}, 200, True),
        ("mail_in", {"z4-cluster-id": "ours", "connect-timeout-ms": "60000"}, 200, True),
        ("other", {}, 403, True),
        ("mail_in", {"authorization": ""}, 401, True),
        ("mail_in", {"authorization": "Bearer guess"}, 401, True),
        ("mail_in", {"authorization": f"Bearer {READER}"}, 403, True),
        ("mail_in", {"z4-forwarded": "1"}, 403, True),
        ("mail_in", {"z4-cluster-id": "theirs"}, 503, True),
        ("mail_in", {"sec-z4-client": ""}, 200, False),
        ("mail_in", {"origin": "https://evil.example"}, 403, False),
        ("mail_in", {"sec-fetch-site": "cross-site"}, 403, False),
        ("mail_in", {"content-type": "text/plain"}, 415, False),
        ("mail_in", {"content-encoding": "gzip"}, 501, False),
        ("mail_in", {"connect-protocol-version": "2"}, 400, False),
        ("mail_in", {"connect-timeout-ms": "soon"}, 400, False),
    ],
)
async def test_both_paths_respond_and_count_the_same(
    server: Server, *, rpc: Rpc, namespace: str, changes: dict[str, str], status: int, is_direct: bool
) -> None:
    expected = await call(server.plain, rpc, namespace, changes)
    counted, server.counted = server.counted, []
    assert await call(server.direct, rpc, namespace, changes) == expected
    assert (expected[0], server.counted, server.application_calls) == (status, counted, not is_direct)


async def test_waiting_call_ends_at_its_deadline_and_when_the_peer_stops(server: Server) -> None:
    status, _, body = await call(server.direct, Rpc.LEASE, "mail_held", {"connect-timeout-ms": "1"})
    assert status == 504 and b"OUTCOME_UNKNOWN" in body
    server.held = asyncio.Queue()
    waiting = asyncio.ensure_future(call(server.direct, Rpc.LEASE, "mail_held", {}))
    await server.held.get()
    await server.direct.stop(0)
    status, _, body = await waiting
    assert status == 503 and b"OUTCOME_UNKNOWN" in body


async def test_direct_calls_count_toward_the_share_of_their_user(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(method_table, "MAX_OPEN_CALLS", 4)
    held, callbacks = [], []
    while (response := await call(server.direct, Rpc.CREATE_TASKS, "mail_in", {}))[0] == 200:
        assert len(held) < 4
        held.append(asyncio.ensure_future(call(server.direct, Rpc.CREATE_TASKS, "mail_held", {})))
        callbacks.append(await server.held.get())
    assert b"TOO_MANY_CALLS" in response[2]
    for respond in callbacks:
        assert respond is not None
        respond(b"")
    await asyncio.gather(*held)
    assert (await call(server.direct, Rpc.CREATE_TASKS, "mail_in", {}))[0] == 200
