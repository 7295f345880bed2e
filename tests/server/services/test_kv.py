"""Tests for the key-value store through gRPC, JSON, REST, events, the Python client and `z4t kv`."""

import asyncio
import http.client
import json
from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import count
from types import SimpleNamespace
from typing import cast

import grpc
import pytest

from raftcore.kv._pb import kv_pb2 as kv
from tests.api_errors import raises_api_error
from tests.cli.runner import run_cli
from tests.server.services.contexts import build_context
from tests.server.web.http_requests import HttpResponse, send_http
from tests.waiting import HANG_TIMEOUT_S, until, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import AsyncClient, Client, InvalidArgument, PreconditionFailed
from z4sql.proto import z4_pb2 as pb
from z4sql.server.cluster.kv_stores import KvStores
from z4sql.server.cluster.shards import KEYS
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.forwarding import Dialer
from z4sql.server.rpc.methods import LocalCall
from z4sql.server.services.kv import KeyValue
from z4sql.testing.ports import free_ports as free_port_numbers

pytestmark = pytest.mark.system

RAW = {"content-type": "application/octet-stream"}


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PeerProcess]:
    with LocalCluster(tmp_path_factory.mktemp("keys"), free_ports(1)) as cluster:
        cluster.form()
        yield cluster.peers[0]


@pytest.fixture(scope="module")
def port(peer: PeerProcess) -> int:
    return peer.ports.service


@pytest.fixture
def client(peer: PeerProcess) -> Iterator[Client]:
    with Client(peer.service_address) as client:
        yield client


def put(port: int, key: str, content: object, headers: dict[str, str] | None = None) -> HttpResponse:
    return send_http(port, f"/v1/kv/{key}", content, headers, method="PUT")


def test_key_written_through_one_api_is_readable_through_others(port: int, client: Client) -> None:
    assert put(port, "doors/http", {"value": "über"}).status == 200
    assert put(port, "doors/raw%20key", b"\xff\x00", RAW).status == 200
    request = {"key": "doors/json", "value_text": "1"}
    assert send_http(port, "/z4.KeyValue/SetKey", request).content["changed"]
    client.keys.set("doors/grpc", b"2")
    found = {key.key: key.value for key in client.keys.list("doors/")}
    assert found == {
        "doors/grpc": b"2",
        "doors/http": "über".encode(),
        "doors/json": b"1",
        "doors/raw key": b"\xff\x00",
    }
    listed = send_http(port, "/v1/kv?prefix=doors/&limit=3").content
    assert [key["key"] for key in listed["keys"]] == sorted(found)[:3]  # type: ignore[attr-defined]
    assert listed["more"]
    assert send_http(port, "/v1/kv/doors/raw%20key").content["value_base64"] == "/wA="
    bare = send_http(port, "/v1/kv/doors/http", headers={"accept": RAW["content-type"]})
    version = send_http(port, "/v1/kv/doors/http").content["version"]
    assert (bare.text, bare.headers["etag"]) == ("über", f'"{version}"')
    assert send_http(port, "/z4.KeyValue/GetKey", {"key": "doors/http"}).content["valueText"] == "über"


def test_conditional_write_requires_expected_version(port: int, client: Client) -> None:
    assert put(port, "first", {"value": "a"}, {"if-match": "0"}).status == 200
    assert put(port, "first", {"value": "b"}, {"if-none-match": "*"}).status == 412
    for query, content, headers in (("ttl_ms=1000", {"value": "b"}, None), ("ttl=1000", b"b", RAW)):
        rejection = put(port, f"first?{query}", content, headers)
        assert (rejection.status, rejection.content["field"]) == (400, query.partition("=")[0])
    late = put(port, "first", {"value": "b"}, {"if-match": "0"})
    assert (late.status, late.content["reason"]) == (412, "KEY_CHANGED")
    tag = send_http(port, "/v1/kv/first").headers["etag"]
    assert put(port, "first", {"value": "c"}, {"if-match": tag}).status == 200
    assert send_http(port, "/v1/kv/first", headers={"if-match": tag}, method="DELETE").status == 412
    found = client.keys.get("first")
    assert found is not None
    with raises_api_error(
        PreconditionFailed, "KEY_CHANGED", "expected_version", match=f"version {found.version}"
    ):
        client.keys.delete("first", expected_version=found.version - 1)
    assert client.keys.delete("first", expected_version=found.version)
    assert not client.keys.delete("first")
    assert send_http(port, "/v1/kv/first").status == 404


@pytest.mark.parametrize(
    ("content", "headers", "field"),
    [
        ({"valu": "1"}, {}, "valu"),
        ({}, {}, "value"),
        ({"value": 1}, {}, "value"),
        ({"value": "1", "value_base64": "MQ=="}, {}, "value"),
        ({"value_base64": "?"}, {}, "value_base64"),
        ({"value": "1", "ttl_ms": -1}, {}, "ttl_ms"),
        ({"value": "1", "ttl_ms": 1.5}, {}, "ttl_ms"),
        ({"value": "1", "ttl_ms": 1, "lease": "l"}, {}, "ttl_ms"),
        ({"value": "x" * (1 << 20) + "x"}, {}, "value"),
        ({"value": "1"}, {"if-match": "*"}, "if-match"),
        (b"1", {"content-type": "text/plain"}, "content-type"),
        (b"[]", {}, None),
        (b"{", {}, None),
        (b"[" * 100_000, {}, None),
        (b'{"\\ud800": "x"}', {}, None),
        (b'{"value": "x", "lease": "\\ud800"}', {}, "lease"),
        ({"value": "1"}, {"if-match": "9" * 5_000}, "if-match"),
        ({"value": "1"}, {"if-none-match": '"7"'}, "if-none-match"),
        ({"value": "1"}, {"content-encoding": "br"}, "content-encoding"),
        ({"value": "1"}, {"connect-timeout-ms": "1s"}, "connect-timeout-ms"),
        ({"value": [{"a": 1}] * 300_000}, {}, None),
        ({"v" * 1_000_000: 1}, {}, "v" * 80 + "..."),
    ],
    ids=count(),
)
def test_invalid_put_reports_its_field(port: int, content, headers, field) -> None:
    response = put(port, "wrong", content, headers)
    assert response.status in (400, 415)
    assert response.content.get("field") == field
    assert len(response.text) < 1_000
    assert send_http(port, "/v1/kv/wrong").status == 404


@pytest.mark.parametrize(
    ("path", "headers", "field"),
    [
        (f"/v1/kv?limit={'9' * 5_000}", {}, "limit"),
        ("/v1/watch", {"last-event-id": f"{'9' * 5_000}-0"}, "last-event-id"),
        ("/v1/watch?from=-1", {}, "from"),
        ("/v1/kv?prefx=a", {}, "prefx"),
    ],
    ids=["limit", "event", "from", "unknown"],
)
def test_invalid_query_parameter_or_header_reports_its_field(
    port: int, path: str, headers: dict[str, str], field: str
) -> None:
    response = send_http(port, path, headers=headers)
    assert (response.status, response.content.get("field")) == (400, field)


def test_cross_origin_and_post_requests_do_not_change_keys(port: int) -> None:
    for headers in ({"origin": "https://evil.example"}, {"sec-fetch-site": "cross-site"}):
        for method in ("PUT", "DELETE"):
            response = send_http(port, "/v1/kv/foreign", {"value": "1"}, headers, method=method)
            assert (response.status, response.content["reason"]) == (403, "FOREIGN_PAGE")
    assert send_http(port, "/v1/kv/foreign", {"value": "1"}, method="POST").status == 405
    assert send_http(port, "/v1/kv/foreign").status == 404


class Events:
    """A client that reads server-sent events as a browser does."""

    def __init__(self, port: int, path: str, last_id: str = "") -> None:
        self._connection = http.client.HTTPConnection("127.0.0.1", port, timeout=HANG_TIMEOUT_S)
        self._connection.request("GET", path, headers={"last-event-id": last_id} if last_id else {})
        self._answer = self._connection.getresponse()
        assert self._answer.headers["content-type"] == "text/event-stream"
        self.last_id = last_id

    def take(self) -> tuple[str, dict[str, object]]:
        """Read the next event and return its type and data."""
        kind, data = "", ""
        while True:
            name, _, value = self._answer.readline().decode().rstrip("\n").partition(": ")
            match name:
                case "id":
                    self.last_id = value
                case "event":
                    kind = value
                case "data":
                    data = value
                case "" if kind:
                    return kind, json.loads(data)

    def close(self) -> None:
        self._connection.close()


def test_event_stream_resumes_without_gaps_after_disconnect(port: int, client: Client) -> None:
    client.keys.set("events/a", "1")
    events = Events(port, "/v1/watch?prefix=events/")
    assert [events.take()[0] for _ in range(3)] == ["begin", "set", "ready"]
    expected = []
    for number in range(5):
        client.keys.write({f"events/{name}": str(number) for name in "abc"})
        client.keys.delete("events/b")
        expected += [("set", "events/a"), ("set", "events/b"), ("set", "events/c"), ("delete", "events/b")]
    found = []
    for number in range(len(expected)):
        kind, content = events.take()
        found.append((kind, content["key"]))
        if number % 2:
            events.close()
            events = Events(port, "/v1/watch?prefix=events/", events.last_id)
    assert found == expected
    events.close()
    assert send_http(port, "/v1/watch", headers={"last-event-id": "x"}).content["field"] == "last-event-id"


def test_watcher_receives_full_state_when_store_was_recreated(port: int) -> None:
    """A watcher that resumes after its store was deleted and created again receives all keys from the start.

    The watcher resumes from a position in the old store's log, which has no meaning in the log of the new
    store.
    """
    watched = "/v1/watch?shard=anew"
    last_id, index = "", 0
    for _ in range(2):
        assert send_http(port, "/z4.Admin/CreateShard", {"name": "anew", "replicas": 1}).status == 200
        while (written := put(port, "a?shard=anew", {"value": "1"})).content["index"] < index:  # type: ignore[operator]
            assert written.status == 200
        events = Events(port, watched, last_id)
        assert [events.take()[0] for _ in range(3)] == ["begin", "set", "ready"]
        index = put(port, "b?shard=anew", {"value": "1"}).content["index"]  # type: ignore[assignment]
        assert events.take()[1]["key"] == "b"
        last_id = events.last_id
        events.close()
        assert send_http(port, "/z4.Admin/DeleteShard", {"name": "anew"}).status == 200


def test_batch_write_is_atomic(port: int, client: Client) -> None:
    client.keys.write({"batch/a": "1", "batch/b": "1"})
    with raises_api_error(PreconditionFailed, "KEY_CHANGED", "conditions[0]", match="'batch/b'"):
        client.keys.write({"batch/a": "2", "batch/c": "2"}, expected_versions={"batch/b": 0})
    with raises_api_error(PreconditionFailed, "LEASE_NOT_FOUND", "lease", match="'nobody'"):
        client.keys.write({"batch/a": "2"}, lease="nobody")
    with raises_api_error(InvalidArgument, "INVALID_FIELD", "operations[1].key"):
        client.keys.write({"batch/a": "2", "": "2"})
    assert {key.key: key.value for key in client.keys.list("batch/")} == {"batch/a": b"1", "batch/b": b"1"}
    client.keys.write({"batch/a": None, "batch/b": "2"})
    assert {key.key: key.value for key in client.keys.list("batch/")} == {"batch/b": b"2"}


@pytest.mark.parametrize(
    "command",
    [
        kv.Command(set=kv.Set(key=b"bus/\xff")),
        kv.Command(set=kv.Set(key=b"bus/a", lease=b"\xff")),
        kv.Command(batch=kv.Batch(operations=[kv.Operation(set=kv.Set(key=b"bus/\xff"))])),
        kv.Command(lease=kv.Lease(name=b"\xff", ttl_ms=1000)),
    ],
)
def test_raw_proposal_with_non_utf8_name_is_rejected(port: int, client: Client, command: kv.Command) -> None:
    """ProposeToShard rejects a key-value command that contains a name that is not valid UTF-8.

    If such a key were stored, every later attempt to list the keys would fail.
    """
    command.request_id = b"bus"
    request = {"shard": "keys", "data": b64encode(command.SerializeToString()).decode()}
    rejection = send_http(port, "/z4.Admin/ProposeToShard", request)
    assert (rejection.status, rejection.content["field"]) == (400, "data")
    assert not [*client.keys.list("bus/")]


async def test_mirror_tracks_changes_and_keys_are_deleted_with_their_lease(peer: PeerProcess) -> None:
    async with AsyncClient(peer.service_address) as client:
        await client.keys.set("mirror/before", "1")
        changes: list[tuple[str, bytes | None]] = []
        async with client.keys.mirror("mirror/", lambda *change: changes.append(change)) as mirror:
            assert dict(mirror) == {"mirror/before": b"1"}
            async with client.keys.lease(ttl=timedelta(hours=1)) as lease:
                await client.keys.set("mirror/mine", "2", lease=lease.name)
                await until(lambda: "mirror/mine" in mirror)
                assert mirror["mirror/mine"] == b"2"
                assert not lease.lost.is_set()
            async with asyncio.timeout(HANG_TIMEOUT_S):
                while "mirror/mine" in mirror:
                    await asyncio.sleep(0.01)
        assert changes == [("mirror/before", b"1"), ("mirror/mine", b"2"), ("mirror/mine", None)]
        with raises_api_error(InvalidArgument, "INVALID_FIELD", "ttl"):
            await client.keys.renew_lease("l", timedelta(0))


def test_sync_client_supports_leases_and_mirrors(client: Client) -> None:
    with client.keys.mirror("blocking/") as mirror:
        with client.keys.lease(ttl=timedelta(minutes=5)) as lease:
            client.keys.set("blocking/a", "1", lease=lease.name)
            wait_for(lambda: dict(mirror) == {"blocking/a": b"1"}, "the key")
        wait_for(lambda: not mirror, "the end of the stream")


def test_mirror_applies_batch_atomically_for_other_threads(client: Client) -> None:
    names = [f"together/{number}" for number in range(300)]

    def write() -> None:
        for number in range(40):
            client.keys.write(dict.fromkeys(names, None if number % 2 else "1"))

    with client.keys.mirror("together/") as mirror, ThreadPoolExecutor(1) as threads:
        writing = threads.submit(write)
        while not writing.done():
            assert len([*mirror.items()]) in (0, len(names))
        writing.result()


def test_kv_commands_return_expected_output_and_exit_codes(peer: PeerProcess) -> None:
    def run(*words: str, stdin: bytes = b"") -> tuple[int, bytes]:
        done = run_cli("z4t", "-t", peer.service_address, "kv", *words, stdin_bytes=stdin)
        assert bool(done.stderr) is (done.returncode > 1), done.stderr
        return done.returncode, done.stdout.encode()

    assert run("set", "verbs/a", "1") == (0, b"")
    assert run("get", "verbs/a") == (0, b"1\n")
    assert run("set", "verbs/b", "-", stdin=b"\xff") == (0, b"")
    assert run("list", "verbs/") == (0, b"verbs/a\nverbs/b\n")
    assert run("delete", "verbs/a") == (0, b"1\n")
    assert run("delete", "verbs/a") == (1, b"")
    assert run("get", "verbs/a") == (1, b"")
    assert run("set", "verbs/b", "2", "--if-version", "0")[0] == 5
    assert run("set", "", "2")[0] == 2
    assert json.loads(run("get", "verbs/b", "-o", "json")[1])["value_base64"] == "/w=="
    assert run("watch", "verbs/", "--count", "1") == (0, "set verbs/b \ufffd\n".encode())


async def test_watch_forwarded_to_dead_peer_fails_as_unavailable() -> None:
    """A watch that is forwarded to a peer that is down always fails with UNAVAILABLE.

    The test repeats the call to cover a second code path. Once the gRPC channel knows that the peer is down,
    the call fails before its request is written.
    """
    (dead,) = free_port_numbers(1)
    async with Dialer().dial(f"127.0.0.1:{dead}") as channel:
        stores = cast(KvStores, SimpleNamespace(others=lambda _shard: [channel]))
        keys = KeyValue(build_context(), stores)
        for _ in range(20):
            with pytest.raises(CallError) as rejection:
                await keys._relay_watch(KEYS, b"", LocalCall((), None))
            assert rejection.value.code is grpc.StatusCode.UNAVAILABLE


def test_stored_changes_are_wire_compatible_with_watch_response() -> None:
    for ours, theirs in ((pb.WatchKeysResponse, kv.Changes), (pb.KeyChange, kv.Change)):
        fields = {field.number: field.name for field in ours.DESCRIPTOR.fields if field.name != "store"}
        assert fields == {field.number: field.name for field in theirs.DESCRIPTOR.fields}
    stored = kv.Change(index=1, version=2, kind="set", key="ü".encode(), value=b"\xff")
    reported = pb.WatchKeysResponse.FromString(kv.Changes(index=3, changes=[stored]).SerializeToString())
    change = pb.KeyChange(index=1, version=2, kind="set", key="ü", value=b"\xff")
    assert reported == pb.WatchKeysResponse(index=3, changes=[change])
