"""Tests that request floods, authenticated or not, neither cause an election nor starve clients."""

import gzip
import selectors
import socket
import struct
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import grpc
import pytest
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest

from tests.h2rpc.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    OPENING,
    frame,
    message,
    request,
)
from tests.waiting import HANG_TIMEOUT_S
from z4sql.access.users import new_token, token_hash
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.proto import z4_pb2 as pb

pytestmark = [pytest.mark.system, pytest.mark.failover]

CREATE = "/z4.Collection/CreateTask"
CONNECTIONS = 60
REQUESTS = 100
FLOOD_S = 5.0
TOKEN = new_token()
STREAMS = 30
PACKED = gzip.compress(bytes(16 << 20))
"""A gzip message that expands to 16 MiB but fits in one HTTP/2 frame."""


def calls(batch_number: int, headers: bytes, body: bytes) -> bytes:
    """Return the HTTP/2 frames for one batch of `REQUESTS` unary calls.

    `batch_number` is the number of batches that were already sent on the connection, and determines the
    stream IDs.
    """
    numbers = range(2 * REQUESTS * batch_number + 1, 2 * REQUESTS * (batch_number + 1), 2)
    return b"".join(
        frame(HEADERS, END_HEADERS, one, headers) + frame(DATA, END_STREAM, one, body) for one in numbers
    )


def questions(batch_number: int, path: bytes, requested: bytes) -> bytes:
    """Return one batch of the HTTP/2 frames with which a test floods a streaming RPC.

    If `batch_number` is 0, the frames open authenticated streams to the RPC method `path`. Otherwise, they
    send many copies of the message `requested` on each of those streams.
    """
    numbers = range(1, 2 * STREAMS, 2)
    if not batch_number:
        headers = request(path, (b"authorization", b"Bearer " + TOKEN.encode()))
        return b"".join(frame(HEADERS, END_HEADERS, one, headers) for one in numbers)
    return b"".join(frame(DATA, 0, one, message(requested) * (2_000 // len(requested))) for one in numbers)


FLOODS: dict[str, Callable[[int], bytes]] = {
    "refused calls": lambda batch_number: calls(batch_number, request(CREATE.encode()), message(b"")),
    "health": lambda batch_number: calls(
        batch_number, request(b"/grpc.health.v1.Health/Check"), message(b"")
    ),
    "packed messages": lambda batch_number: calls(
        batch_number,
        request(CREATE.encode(), (b"grpc-encoding", b"gzip")),
        b"\1" + struct.pack(">I", len(PACKED)) + PACKED,
    ),
    "reflection": lambda batch_number: questions(
        batch_number,
        b"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
        ServerReflectionRequest(file_containing_symbol="z4.Collection").SerializeToString(),
    ),
    "refused batches": lambda batch_number: questions(
        batch_number,
        b"/z4.Collection/CreateTasksStream",
        pb.CreateTasksRequest(tasks=[pb.CreateTaskRequest()] * 900).SerializeToString(),
    ),
}


def flood(port: int, part: Callable[[int], bytes], seconds: float) -> None:
    """Send data as fast as the server accepts it for `seconds`, reopening any dropped connection."""
    selector, until_s = selectors.DefaultSelector(), time.monotonic() + seconds

    def connect() -> None:
        opened = socket.create_connection(("127.0.0.1", port))
        opened.setblocking(False)
        selector.register(opened, selectors.EVENT_READ | selectors.EVENT_WRITE, [0, memoryview(OPENING)])

    for _ in range(CONNECTIONS):
        connect()
    while time.monotonic() < until_s:
        for key, events in selector.select(0.1):
            connection, state = key.fileobj, key.data
            assert isinstance(connection, socket.socket)
            try:
                if events & selectors.EVENT_READ and not connection.recv(1 << 16):
                    raise ConnectionResetError
                if events & selectors.EVENT_WRITE:
                    state[1] = state[1][connection.send(state[1]) :]
                    if not state[1]:
                        state[:] = [state[0] + 1, memoryview(part(state[0]))]
            except ConnectionError:
                selector.unregister(connection)
                connection.close()
                connect()
    for key in list(selector.get_map().values()):
        with suppress(OSError):
            key.fileobj.close()  # type: ignore[union-attr]  # a socket


@pytest.mark.scenario
def test_no_election_happens_while_many_connections_flood_the_leader(tmp_path: Path) -> None:
    access = tmp_path / "access.toml"
    access.write_text(
        f'peer_token = "{"p" * 40}"\n[users.a]\nroles = ["admin"]\ntokens = ["{token_hash(TOKEN).hex()}"]\n'
    )
    metadata = (("authorization", f"Bearer {TOKEN}"),)

    def call(port: int, path: str, data: bytes) -> bytes:
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            response: bytes = channel.unary_unary(path)(data, metadata=metadata, timeout=HANG_TIMEOUT_S)
            return response

    with LocalCluster(tmp_path, free_ports(3), sql=False) as cluster:
        for peer in cluster.peers:
            peer.environment["Z4_ACCESS_FILE"] = str(access)
        cluster.start_joining()
        cluster.wait_ready()

        def leadership() -> tuple[int, str]:
            reported = call(cluster.peers[0].ports.service, "/z4.Admin/GetClusterInfo", b"")
            info = pb.ClusterInfo.FromString(reported)
            return info.term, info.leader_service_address

        before = leadership()
        leader = int(before[1].rpartition(":")[2])
        for name, part in FLOODS.items():
            flooding = threading.Thread(target=flood, args=(leader, part, FLOOD_S))
            flooding.start()
            created = 0
            while flooding.is_alive():
                call(leader, CREATE, pb.CreateTaskRequest(namespace="a", tts_seconds=60).SerializeToString())
                created += 1
            assert created, name
            assert leadership() == before, name
