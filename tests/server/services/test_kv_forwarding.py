"""Tests that a peer that cannot reach a key-value store's leader forwards through another peer."""

from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any, cast

import grpc
import pytest
from grpc import StatusCode

from raftcore import CoreConfig
from raftcore.core.types import ShardId
from raftcore.kv._pb import kv_pb2 as kv
from raftcore.kv.errors import NotTheLeader
from raftcore.kv.shard import KvShard
from tests.server.services.contexts import build_context
from z4sql.proto import z4_pb2 as pb
from z4sql.server.cluster.kv_stores import KvStores
from z4sql.server.cluster.shards import KEYS
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import LocalCall
from z4sql.server.services.kv import KeyValue
from z4sql.versions import NEWEST

NAMES = ("cut off", "leader", "between")
REQUEST = pb.SetKeyRequest(key="k", value=b"v")


class FakeKvPeers:
    """Three fake peers, each with a replica of one key-value store.

    The first peer is cut off from the store's leader, and last had contact with it ``contact_gap_us``
    microseconds ago.
    """

    def __init__(self, contact_gap_us: int) -> None:
        self.written: list[bytes] = []
        self.calls: list[tuple[str, str]] = []
        self.peers = {name: self._peer(name, contact_gap_us) for name in NAMES}

    def _peer(self, name: str, contact_gap_us: int) -> KeyValue:
        members = [SimpleNamespace(name=one) for one in NAMES]
        is_cut_off = name == NAMES[0]
        host = SimpleNamespace(
            config=SimpleNamespace(name=name, core=CoreConfig()),
            leader=lambda _shard: None if is_cut_off else members[1],
            status=lambda _shard: SimpleNamespace(membership=SimpleNamespace(members=members)),
            contact_gap_us=lambda _shard: contact_gap_us if is_cut_off else 0,
        )
        leadership: Any = SimpleNamespace(channel_to=lambda to: self._open_channel(name, to))
        stores = _Stores(cast("Any", host), cast("Any", None), leadership, bus=cast("Any", None), max_bytes=1)
        stores.copy = SimpleNamespace(write=self._write if name == NAMES[1] else _reject)
        return KeyValue(build_context(builder=SimpleNamespace(cluster_version=lambda: NEWEST)), stores)

    async def _write(self, command: kv.Command, _left_s: float, **_options: object) -> kv.WriteResult:
        self.written.append(command.set.key)
        return kv.WriteResult(done=True, version=7)

    def _open_channel(self, one: str, other: str) -> grpc.aio.Channel:
        def method(_path: str) -> Callable[..., Awaitable[bytes]]:
            async def call(data: bytes, timeout: float, metadata: tuple[tuple[str, str], ...]) -> bytes:
                self.calls.append((one, other))
                if {one, other} == {*NAMES[:2]}:
                    raise _error(StatusCode.UNAVAILABLE, "failed to connect to all addresses")
                try:
                    request = pb.SetKeyRequest.FromString(data)
                    return (
                        await self.peers[other].set(request, LocalCall(metadata, timeout))
                    ).SerializeToString()
                except CallError as error:
                    raise _error(error.code, error.message) from None

            return call

        return cast("grpc.aio.Channel", SimpleNamespace(unary_unary=method))


class _Stores(KvStores):
    copy: SimpleNamespace

    def of(self, _shard: ShardId) -> KvShard:
        return cast("KvShard", self.copy)

    async def find(self, _name: str) -> ShardId:
        return KEYS


async def _reject(_command: kv.Command, _left_s: float, **_options: object) -> kv.WriteResult:
    raise NotTheLeader("")


def _error(code: StatusCode, details: str) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details)


async def test_write_is_relayed_through_peer_that_reaches_leader() -> None:
    cluster = FakeKvPeers(contact_gap_us=10_000_000)
    response = await cluster.peers["cut off"].set(REQUEST, LocalCall((), 10))
    assert response.version == 7
    assert cluster.written == [b"k"]
    assert cluster.calls[-2:] == [("cut off", "between"), ("between", "leader")]


async def test_write_is_not_relayed_during_election() -> None:
    """A peer that only just lost contact with the leader does not forward a write through another peer.

    A short loss of contact usually means that an election is in progress. Forwarding then would make the
    peers pass every waiting call to each other.
    """
    cluster = FakeKvPeers(contact_gap_us=1_000_000)
    with pytest.raises(CallError) as rejection:
        await cluster.peers["cut off"].set(REQUEST, LocalCall((), 0.2))
    assert rejection.value.code is StatusCode.UNAVAILABLE
    assert not cluster.calls
