"""No request, however invalid, makes a peer log a traceback. Every method gets garbage over gRPC and HTTP."""

import asyncio
import gzip
import json
import math
from collections.abc import Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection
from itertools import product
from random import Random
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from h2rpc.grpc_messages import Metadata
from raftcore.transport.grpc_transport import SERVICE, VERSION
from tests.h2rpc.frames import DATA, END_HEADERS, END_STREAM, HEADERS, conversation, frame, message, request
from tests.waiting import HANG_TIMEOUT_S
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import AsyncClient
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.clients import CLIENT_HEADER
from z4sql.server.rpc.forwarding import FORWARDED
from z4sql.server.rpc.methods import CLUSTER_ID

pytestmark = [pytest.mark.system, pytest.mark.expensive]

SEED = 1
CALLS_PER_METHOD = 12
DEADLINE_MS = 300
"""Ends the calls that happen to be valid and then wait, such as watches. Any call may exceed it."""

METHODS = {
    f"/{service.full_name}/{method.name}": method
    for service in pb.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
STANDARD_PATHS = [
    *(f"/grpc.health.v1.Health/{name}" for name in ("Check", "Watch", "List")),
    *(f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo" for version in ("v1", "v1alpha")),
]
PEER_METHODS = [
    *("Authenticate", "Hello", "Join", "AskToJoin", "Time", "Call", "Control", "Bulk"),
    *("SnapshotManifest", "SnapshotChunks", "SnapshotPulled"),
]
PAGES = ["/v1/kv", "/v1/kv/a", "/v1/watch", "/v1/sql", "/v1/explain", "/v1/overview", "/v1/cluster/history"]

GZIP = (b"grpc-encoding", b"gzip")
INVALID_PROTOBUF = message(b"\xff\xff\xff")
BROKEN_CALLS: list[tuple[bytes, *tuple[tuple[bytes, bytes], ...]]] = [
    (b"",),
    (INVALID_PROTOBUF,),
    (message(b"") + INVALID_PROTOBUF,),
    (message(b"\x0a\x02\xff\xfe"),),  # A string that is not UTF-8.
    (message(b"\x1a\x01\x00") + message(b"\x22\x01\x00") + message(b"\x32\x01\x00"),),  # Reflection of NUL.
    (message(b"truncated")[:-1],),
    (message(b"") + b"\0\0",),
    (b"\0\xff\xff\xff\xff",),  # A message of 4 GiB.
    (b"\1\0\0\0\1x",),
    (b"\1\0\0\0\1x", GZIP),
    (b"\1" + message(gzip.compress(bytes(1 << 20))[:-20])[1:], GZIP),
    (message(b""), (b"x-bin", b"a")),
    (message(b""), *((name.encode(), b"\xff:") for name in (CLIENT_HEADER, FORWARDED, "authorization"))),
    (message(b""), (CLUSTER_ID.encode(), b"\xff")),
]
"""The body of each call, followed by its additional headers."""
BROKEN_BODIES = [b"\xff\xff\xff", b"[]", b"null", b"{", b"[" * 5_000, b'{"\\ud800": 1}', b"1e999"]
STRINGS = ["", "a", "a*", "*", "\0", "é\n", "%ff", "-1", "1-2-3", "9" * 30, "* * * * *", "{}", "a" * 300]
JSON_VALUES = [*STRINGS, None, True, -1, 1.5, 1e300, 2**64, math.nan, "\ud800", [], [None], [[]], {"a": {}}]
EXTREMES: dict[int, list[Any]] = {
    FieldDescriptor.CPPTYPE_BOOL: [False, True],
    FieldDescriptor.CPPTYPE_ENUM: [0, 1, -1, 99],
    FieldDescriptor.CPPTYPE_INT32: [0, 1, -1, 2**31 - 1, -(2**31)],
    FieldDescriptor.CPPTYPE_UINT32: [0, 1, 2**32 - 1],
    FieldDescriptor.CPPTYPE_INT64: [0, 1, -1, 2**40, 2**63 - 1, -(2**63)],
    FieldDescriptor.CPPTYPE_UINT64: [0, 1, 2**40, 2**63, 2**64 - 1],
    FieldDescriptor.CPPTYPE_DOUBLE: [0, 1, -1, 1e-320, 1e308, math.inf, math.nan],
    FieldDescriptor.CPPTYPE_STRING: STRINGS,
}


@pytest.fixture(scope="module")
def peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[PeerProcess]]:
    """Provide a leader, and a follower that forwards calls to it."""
    with LocalCluster(tmp_path_factory.mktemp("invalid"), free_ports(2), sql=False) as cluster:
        cluster.form()
        yield cluster.peers


@pytest.fixture(autouse=True)
def forbid_tracebacks(peers: list[PeerProcess]) -> Iterator[None]:
    starts = [len(peer.log.read_bytes()) for peer in peers]
    yield
    for peer, start in zip(peers, starts, strict=True):
        log = peer.log.read_bytes()[start:].decode(errors="replace")
        assert peer.is_running() and "Traceback" not in log, f"seed {SEED}: {log[-5_000:]}"


def choose_scalar(field: FieldDescriptor, random: Random) -> Any:
    # Without a valid namespace, most requests would be rejected before their other fields are used.
    if field.name in ("namespace", "namespaces") and random.random() < 0.8:
        return "a"
    value = random.choice(EXTREMES[field.cpp_type])
    return value.encode() if field.type == FieldDescriptor.TYPE_BYTES else value


def fill(target: Message, random: Random) -> None:
    """Set a few fields of `target`, at any depth, to extreme values of their types."""
    target.SetInParent()
    fields = target.DESCRIPTOR.fields
    for field in fields:
        if not field.name.startswith("namespace") and random.random() > 2 / (len(fields) + 1):
            continue

        value = getattr(target, field.name)
        kind = field.message_type
        if kind is not None and kind.GetOptions().map_entry:
            key_field, value_field = kind.fields
            key = choose_scalar(key_field, random)
            if value_field.message_type is None:
                value[key] = choose_scalar(value_field, random)
            else:
                fill(value[key], random)
        elif kind is not None:
            fill(value.add() if field.is_repeated else value, random)
        elif field.is_repeated:
            value.append(choose_scalar(field, random))
        else:
            setattr(target, field.name, choose_scalar(field, random))


def build_extreme_request(kind: Descriptor, random: Random) -> bytes:
    built = GetMessageClass(kind)()
    fill(built, random)
    return built.SerializeToString()


async def send_grpc(
    channel: grpc.aio.Channel, path: str, messages: list[bytes], metadata: Metadata = ()
) -> None:
    call = channel.stream_stream(path)(iter(messages), timeout=DEADLINE_MS / 1000, metadata=metadata)
    with suppress(grpc.aio.AioRpcError):
        async for _ in call:
            pass


def send_http(peer: PeerProcess, verb: str, target: str, body: bytes, headers: dict[str, str]) -> None:
    with closing(HTTPConnection(peer.service_address, timeout=HANG_TIMEOUT_S)) as connection:
        defaults = {"content-type": "application/json", "connect-timeout-ms": str(DEADLINE_MS)}
        connection.request(verb, target, body, defaults | headers)
        assert connection.getresponse().status != 500, (SEED, verb, target, body[:100], headers)


async def test_broken_grpc_framing_and_metadata(peers: list[PeerProcess]) -> None:
    async def send(port: int, path: str, body: bytes, *headers: tuple[bytes, bytes]) -> None:
        block = request(path.encode(), (b"grpc-timeout", b"%dm" % DEADLINE_MS), *headers)
        async with conversation(port) as client:
            client.send(frame(HEADERS, END_HEADERS, 1, block) + frame(DATA, END_STREAM, 1, body))
            # A stream that has started is abandoned, which must not cause a traceback either.
            await client.until(HEADERS)

    for peer, path in product(peers, [*METHODS, *STANDARD_PATHS]):
        await asyncio.gather(*(send(peer.ports.service, path, *call) for call in BROKEN_CALLS))


async def test_extreme_values_in_valid_protobuf(peers: list[PeerProcess]) -> None:
    random = Random(SEED)
    for peer in peers:
        async with grpc.aio.insecure_channel(peer.service_address) as channel:
            await asyncio.wait_for(channel.channel_ready(), HANG_TIMEOUT_S)
            for path, method in METHODS.items():
                length = 3 if method.client_streaming else 1
                calls = [
                    [build_extreme_request(method.input_type, random) for _ in range(length)]
                    for _ in range(CALLS_PER_METHOD)
                ]
                await asyncio.gather(*(send_grpc(channel, path, messages) for messages in calls))


@pytest.mark.parametrize("is_member", [False, True])
async def test_garbage_on_the_peer_port(peers: list[PeerProcess], is_member: bool) -> None:
    async with AsyncClient(peers[0].service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
        cluster_id = (await client.cluster_info()).cluster_id
    handshake = (
        ("raftcore-version", str(VERSION)),
        ("raftcore-cluster-bin", cluster_id.encode() if is_member else b"\xff"),
        ("raftcore-address-bin", b"\xff"),
    )
    bodies = [b"", *BROKEN_BODIES, b'{"id": "a", "node": 1}', b'{"id": "a", "node": 1e999}']

    async with grpc.aio.insecure_channel(peers[0].peer_address) as channel:
        await asyncio.wait_for(channel.channel_ready(), HANG_TIMEOUT_S)
        for name, body in product(PEER_METHODS, bodies):
            await send_grpc(channel, f"/{SERVICE}/{name}", [body], handshake)


def test_broken_http_bodies(peers: list[PeerProcess]) -> None:
    for path in [*METHODS, *PAGES]:
        verb = "PUT" if path == "/v1/kv/a" else "POST"
        for body in BROKEN_BODIES:
            send_http(peers[1], verb, path, body, {})
        send_http(peers[1], verb, path, b"\xff\xff\xff", {"content-type": "application/proto"})
        send_http(peers[1], verb, path, b"\xff\xff\xff", {"content-encoding": "gzip"})


def test_json_values_of_the_wrong_type(peers: list[PeerProcess]) -> None:
    # The conversion depends only on a field's type, so one field of each type is enough.
    fields = {
        (field.type, field.message_type, field.is_repeated): (path, field.name)
        for path, method in METHODS.items()
        for field in method.input_type.fields
        if not (method.client_streaming or method.server_streaming)
    }
    for (path, name), value in product(fields.values(), JSON_VALUES):
        send_http(peers[1], "POST", path, json.dumps({name: value}).encode(), {})

    for name, value in product(("value", "value_base64", "ttl_ms", "lease"), JSON_VALUES):
        base = {} if name == "value_base64" else {"value": "1"}
        send_http(peers[1], "PUT", "/v1/kv/a", json.dumps(base | {name: value}).encode(), {})


def test_garbage_in_urls_and_http_headers(peers: list[PeerProcess]) -> None:
    values = ["", "%ff", "%00", "%ed%a0%80", "%c2%b2", "-1", "*", "[", "9" * 5_000]
    parameters = ["prefix", "after", "limit", "shard", "from", "namespace", "namespace=a&task_id", "name[]"]
    for page, name, value in product([*PAGES, "/metrics"], parameters, values):
        send_http(peers[1], "GET", f"{page}?{name}={value}", b"", {})

    for prefix, value in product(("/", "/console/", "/v1/kv/"), values):
        send_http(peers[1], "GET", prefix + value, b"", {})

    names = ["host", "origin", "accept", "if-match", "last-event-id", "connect-timeout-ms", CLIENT_HEADER]
    targets = [*PAGES, "/", "/metrics", "/readyz", "/z4.Collection/GetTask"]
    for target, name, value in product(targets, names, ("\xff", "\xb2", "[", "http://[", "a:b:c;version=")):
        send_http(peers[1], "GET", target, b"", {name: value})
