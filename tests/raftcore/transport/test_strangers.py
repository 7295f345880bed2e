"""Tests for callers that do not belong to a host's cluster.

The tests cover the size limits on their requests, and their claims that the host is a member of their
cluster.
"""

import json
import resource
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import grpc
import pytest

from raftcore.transport.base import HostInfo, MembershipClaim
from raftcore.transport.grpc_transport import SERVICE
from tests.raftcore.transport.endpoints import append, heartbeat, station
from tests.waiting import HANG_TIMEOUT_S, until

LARGE = 150 << 20


@asynccontextmanager
async def dialled(address: str) -> AsyncIterator[grpc.aio.Channel]:
    options = (("grpc.max_send_message_length", -1),)
    async with grpc.aio.insecure_channel(address, options=options) as channel:
        yield channel


def most_memory_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("method", ["Hello", "Join", "SnapshotManifest", "SnapshotPulled"])
async def test_large_request_from_outside_the_cluster_is_not_buffered(method: str) -> None:
    async with station("c", "peer1") as (_, here, address), dialled(address) as channel:
        request = bytes(LARGE)
        before_bytes = most_memory_bytes()
        call = channel.unary_unary(f"/{SERVICE}/{method}")(request, timeout=HANG_TIMEOUT_S)
        if method == "Hello":
            assert json.loads(await call).items() >= {"name": "peer1", "cluster_id": "c"}.items()
        else:
            with pytest.raises(grpc.aio.AioRpcError) as rejected:
                await call
            codes = (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.RESOURCE_EXHAUSTED)
            assert rejected.value.code() in (*codes, grpc.StatusCode.INVALID_ARGUMENT)
        # The client runs in this process too, and makes one copy of the request.
        assert most_memory_bytes() - before_bytes < 1.5 * LARGE
        assert not here.invitations


@pytest.mark.usefixtures("stall_free_clock")
async def test_invitation_is_limited_in_size_and_time(monkeypatch) -> None:
    monkeypatch.setattr("raftcore.transport.grpc_transport._REQUEST_TIMEOUT_S", 1.0)
    async with station("", "peer1") as (_, here, address), dialled(address) as channel:
        join = channel.unary_unary(f"/{SERVICE}/Join")
        fields = {"cluster_id": "c", "shard": 1, "node": 7, "name": "peer1"}
        with pytest.raises(grpc.aio.AioRpcError, match="the limit of 65536") as rejected:
            await join(json.dumps({**fields, "more": "x" * 70_000}).encode(), timeout=HANG_TIMEOUT_S)
        assert rejected.value.code() is grpc.StatusCode.INVALID_ARGUMENT
        slow = channel.stream_unary(f"/{SERVICE}/Join")(timeout=HANG_TIMEOUT_S)
        await slow.wait_for_connection()
        await join(json.dumps(fields).encode(), timeout=HANG_TIMEOUT_S)
        assert [each.node for each in here.invitations] == [7]
        assert await slow.code() is grpc.StatusCode.INVALID_ARGUMENT


async def test_oversized_message_closes_its_stream_but_the_maximum_size_is_accepted() -> None:
    limits = {"max_frame_bytes": 1 << 20, "max_message_bytes": 2 << 20}
    async with (
        station("c", "peer1", **limits) as (one, here, _),
        station("c", "peer2", **limits) as (_, remote, address),
    ):
        one.send(address, append(1, (1 << 20) - 200))
        one.send(address, append(2, (2 << 20) - 200))
        one.flush()
        await until(lambda: len(remote.received) == 2)
        one.send(address, append(3, 4 << 20))
        one.flush()
        await until(lambda: here.lost)
        assert len(remote.received) == 2
        await until(lambda: arrives(one, remote, address))


def arrives(one, remote, address: str) -> bool:
    one.send(address, append(4))
    one.flush()
    return any(message.entries[-1].index == 4 for message, _ in remote.received)


async def test_host_is_notified_when_another_cluster_claims_its_name() -> None:
    async with station("c", "peer1") as (one, here, source):
        for cluster, name, claims in (("d", "peer2", 1), ("", "peer2", 1), ("d", "peer3", 0)):
            async with station(cluster, name) as (_, remote, address):
                here.names[address] = "peer2"
                assert await one.hello(address, 5) == HostInfo(name, cluster)
                one.send(address, heartbeat(1))
                one.flush()
                await until(lambda: here.lost)
                assert remote.claims[:1] == [MembershipClaim("c", "peer1", source)] * claims
                here.lost.clear()


async def test_host_gets_no_claim_when_the_caller_expects_no_name() -> None:
    async with station("c", "peer1") as (one, here, _), station("d", "peer2") as (_, remote, address):
        one.send(address, heartbeat(1))
        one.flush()
        await until(lambda: here.lost)
        assert not remote.claims


async def test_host_is_not_claimed_by_a_namesake_that_used_its_address() -> None:
    """Every ``z4 dev`` has the same name, and one can take the ports of another that is stopped."""
    async with station("c", "peer1") as (moved, here, _), station("d", "peer1") as (_, remote, address):
        here.names[address] = "peer1"
        moved.send(address, heartbeat(1))
        moved.flush()
        await until(lambda: here.lost)
        assert not remote.claims
