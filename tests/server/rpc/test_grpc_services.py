"""Tests the standard gRPC services, and that stalled connections are closed and delay no other client."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from itertools import cycle, islice

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse
from structlog.testing import capture_logs

from h2rpc.connection import ConnectionLimits
from h2rpc.grpc_app import GrpcApp
from h2rpc.listener import Listener, ListenerConfig
from tests.h2rpc.frames import END_HEADERS, HEADERS, conversation, frame, request
from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S, until
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.grpc_services import Services
from z4sql.server.rpc.methods import Context, Methods

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
SETTINGS = b"\x00\x00\x00\x04\x00\x00\x00\x00\x00"
HALF_HEADERS = b"\x00\x00\x20\x01\x00\x00\x00\x00\x01\x82"
"""A HEADERS frame that declares 32 bytes but contains only one."""
PREFIXES = {
    "nothing": b"",
    "half a preface": PREFACE[:11],
    "the preface alone": PREFACE,
    "half a frame header": PREFACE + SETTINGS[:5],
    "half a request header": PREFACE + SETTINGS + HALF_HEADERS,
    "another protocol": b"GET / HTTP/1.1\r\nHost: x\r\n",
}
HANDSHAKE_MS = 300
PING_MS = 300
MAX_CONNECTIONS = 40


PATIENCE = ListenerConfig(
    client_timeout_s=HANDSHAKE_MS / 1000, limits=ConnectionLimits(ping_s=PING_MS / 1000)
)


@asynccontextmanager
async def serve(config: ListenerConfig) -> AsyncIterator[int]:
    """Run a server that has only the standard services, such as health, and yield its port."""
    services = Services(Methods())
    application = GrpcApp()
    services.add_to(application)
    server = Listener(application, "127.0.0.1", 0, config=config)
    await server.start()
    services.set_serving(True)
    yield server.port
    await server.stop(0)


@pytest.fixture
async def port() -> AsyncIterator[int]:
    async with serve(PATIENCE) as port:
        yield port


def open_connection(port: int, prefix: bytes) -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", port), timeout=HANG_TIMEOUT_S)
    connection.sendall(prefix)
    connection.setblocking(False)
    return connection


async def is_dropped(connection: socket.socket) -> bool:
    """Return whether the server closes the connection in time. Any data that it sends is discarded."""
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while await loop.sock_recv(connection, 4096):
                continue
    except ConnectionResetError:
        return True
    except TimeoutError:
        return False
    return True


async def call_health(port: int) -> None:
    """Make a successful call on a new connection.

    The call is retried until it succeeds. The server drops slow clients, and it also rejects new ones until
    it has noticed that other connections have closed.
    """
    options = (("grpc.use_local_subchannel_pool", 1),)
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while True:
            try:
                async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options) as channel:
                    response = await health_pb2_grpc.HealthStub(channel).Check(
                        health_pb2.HealthCheckRequest()
                    )
            except grpc.aio.AioRpcError as error:
                assert error.code() is grpc.StatusCode.UNAVAILABLE
                await asyncio.sleep(0.01)
                continue
            assert response.status == health_pb2.HealthCheckResponse.SERVING
            return


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
async def test_reflection_describes_every_service_that_it_lists(version: str) -> None:
    async with serve(ListenerConfig()) as port, grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.stream_stream(
            f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo",
            ServerReflectionRequest.SerializeToString,
            ServerReflectionResponse.FromString,
        )(timeout=HANG_TIMEOUT_S)
        await call.write(ServerReflectionRequest(list_services=""))
        names = [service.name for service in (await call.read()).list_services_response.service]
        assert "z4.Collection" in names

        for name in names:
            await call.write(ServerReflectionRequest(file_containing_symbol=name))
            assert (await call.read()).file_descriptor_response.file_descriptor_proto, name


async def test_listing_of_health_statuses_is_unimplemented() -> None:
    async with serve(ListenerConfig()) as port, grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.unary_unary("/grpc.health.v1.Health/List")(b"", timeout=HANG_TIMEOUT_S)
        assert await call.code() is grpc.StatusCode.UNIMPLEMENTED


async def test_streams_that_write_after_their_client_has_left_log_nothing() -> None:
    """The server cancels the streams of a lost connection in steps, so some of them write first."""
    count = 300
    tasks: list[asyncio.Task[object]] = []

    async def write_forever(context: Context) -> None:
        tasks.append(asyncio.current_task())
        while True:
            await context.write(b"")
            await asyncio.sleep(0)

    methods, application = Methods(), GrpcApp()
    methods.stream(Rpc.BACKUP, write_forever)
    application.add_generic_rpc_handlers((methods,))
    listener = Listener(application, "127.0.0.1", 0)
    await listener.start()

    with capture_logs() as logs:
        async with conversation(listener.port) as client:
            block = request(Rpc.BACKUP.encode())
            client.send(b"".join(frame(HEADERS, END_HEADERS, 2 * n + 1, block) for n in range(count)))
            await until(lambda: len(tasks) == count, "the streams")
        await until(lambda: all(task.done() for task in tasks), "the end of the streams")
    await listener.stop(0)
    assert logs == []


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("prefix", PREFIXES.values(), ids=PREFIXES)
async def test_stalled_connection_is_closed(port: int, prefix: bytes) -> None:
    connection = open_connection(port, prefix)
    try:
        assert await is_dropped(connection)
    finally:
        connection.close()


@contextmanager
def open_idle_connections(port: int) -> Iterator[list[socket.socket]]:
    prefixes = islice(cycle(PREFIXES.values()), MAX_CONNECTIONS // 2)
    with ExitStack() as stack:
        yield [stack.enter_context(open_connection(port, prefix)) for prefix in prefixes]


async def test_idle_connections_are_all_closed(port: int) -> None:
    with open_idle_connections(port) as connections:
        assert all(await asyncio.gather(*map(is_dropped, connections)))


async def test_calls_do_not_wait_for_idle_connections_to_time_out() -> None:
    limits = ConnectionLimits(ping_s=UNREACHED_TIMEOUT_S)
    async with serve(ListenerConfig(client_timeout_s=UNREACHED_TIMEOUT_S, limits=limits)) as port:
        with open_idle_connections(port):
            await call_health(port)


async def test_connections_above_the_limit_are_closed_immediately() -> None:
    async with serve(ListenerConfig(max_connections=MAX_CONNECTIONS)) as port:
        unauthenticated = [open_connection(port, b"") for _ in range(4 * MAX_CONNECTIONS)]
        dropped = [asyncio.ensure_future(is_dropped(connection)) for connection in unauthenticated]
        while sum(one.done() for one in dropped) < 3 * MAX_CONNECTIONS:
            assert not all(one.done() for one in dropped)
            await asyncio.wait(
                [one for one in dropped if not one.done()], return_when=asyncio.FIRST_COMPLETED
            )
        # Cancel the reads first, or the event loop would confuse a new socket that reuses a descriptor.
        for one in dropped:
            one.cancel()
        await asyncio.gather(*dropped, return_exceptions=True)
        for connection in unauthenticated:
            connection.close()
        await call_health(port)
