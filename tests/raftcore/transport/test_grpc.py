"""Tests for the gRPC transport on loopback: delivery, handshakes, limits and reconnection."""

import asyncio
from contextlib import nullcontext, suppress
from typing import Any

import grpc
import pytest
from structlog.testing import capture_logs

from h2rpc.connection import Http2Connection
from h2rpc.grpc_client import Channel
from raftcore.core.messages import Append, Heartbeat
from raftcore.transport import grpc_transport
from raftcore.transport.base import HostInfo, Invitation, PeerRejected, Unreachable
from raftcore.transport.frames import decode_frame
from raftcore.transport.grpc_transport import SERVICE
from tests.ports import free_address
from tests.raftcore.transport.endpoints import append, heartbeat, station
from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S, until


async def test_messages_arrive_in_order_with_their_source() -> None:
    async with station("c", "peer1") as (one, _, address1), station("c", "peer2") as (_, remote, address2):
        sent = [append(index) for index in range(1, 200)]
        for message in sent:
            one.send(address2, message)
            one.flush()
            await asyncio.sleep(0)
        one.send(address2, heartbeat(7))
        one.flush()
        await until(lambda: len(remote.received) == 200)
        assert {source for _, source in remote.received} == {address1}
        assert [message for message, _ in remote.received if isinstance(message, Append)] == sent
        assert (heartbeat(7), address1) in remote.received
        assert remote.callers == {"peer1": address1}


async def test_one_flush_sends_one_frame() -> None:
    async with station("c", "peer1") as (one, _, _), station("c", "peer2") as (_, remote, address):
        for index in range(1, 101):
            one.send(address, append(index))
        one.flush()
        await until(lambda: len(remote.received) == 100)
        assert remote.frame_count == 1


async def test_heartbeats_overtake_appends() -> None:
    async with station("c", "peer1") as (one, _, _), station("c", "peer2") as (_, remote, address):
        for index in range(1, 31):
            one.send(address, append(index, size=1 << 20))
        one.send(address, heartbeat(1))
        one.flush()
        await until(lambda: len(remote.received) == 31)
        kinds = [type(message) for message, _ in remote.received]
        assert kinds.index(Heartbeat) < 30


@pytest.mark.parametrize("rejected", [False, True])
async def test_lost_peer_is_logged_once_then_periodically_and_when_it_returns(
    monkeypatch: pytest.MonkeyPatch, rejected: bool
) -> None:
    """An unreachable peer is logged once at first, then periodically, and again when it returns.

    A peer that accepts connections but rejects every stream is logged in the same way.
    """
    settings = {"initial_backoff_s": 0.005, "max_backoff_s": 0.005}
    with capture_logs() as lines:

        def read_events() -> list[str]:
            return [line["event"] for line in lines if line.get("address") == address]

        async def fail(count: int) -> None:
            """Send to the peer until it has been reported as unreachable ``count`` more times."""
            count += len(here.lost)
            while len(here.lost) < count:
                for message in (heartbeat(1), append(1)):
                    one.send(address, message)
                one.flush()
                await asyncio.sleep(0.001)

        async with station("ours", "peer1", **settings) as (one, here, _):
            address = free_address()
            async with station("theirs", "stranger", address) if rejected else nullcontext():
                await fail(40)
                assert read_events() == ["peer_unreachable"]
                monkeypatch.setattr(grpc_transport, "_LOG_INTERVAL_S", 0.0)
                await fail(1)
                monkeypatch.undo()
                again = read_events()
                assert again[:2] == ["peer_unreachable"] * 2
                await fail(20)
                assert read_events() == again
            async with station("ours", "peer2", address) as (_, remote, _), asyncio.timeout(HANG_TIMEOUT_S):
                while read_events()[-1] != "peer_reconnected":
                    one.send(address, heartbeat(1))
                    one.flush()
                    await asyncio.sleep(0.01)
                assert remote.received and read_events() == [*again, "peer_reconnected"]


async def test_stream_from_another_cluster_is_rejected_and_counted() -> None:
    async with (
        station("ours", "peer1") as (one, here, _),
        station("theirs", "peer2") as (two, remote, address),
    ):
        one.send(address, heartbeat(1))
        one.flush()
        await until(lambda: here.lost)
        assert two.counts.streams_rejected == 1
        assert not remote.received


async def test_new_host_accepts_messages_only_after_an_invitation() -> None:
    async with station("c", "peer1") as (one, here, _), station("", "peer2") as (_, remote, address):
        assert await one.hello(address, 5) == HostInfo("peer2", "")
        with capture_logs() as lines:
            one.send(address, heartbeat(1))
            one.flush()
            await until(lambda: here.lost)
        assert "stream_rejected" not in [line["event"] for line in lines]
        invitation = Invitation("c", 1, 9, "peer2")
        await one.invite(address, invitation, 5)
        assert remote.invitations == [invitation]
        remote.cluster_id = "c"

        def arrived() -> bool:
            one.send(address, heartbeat(2))
            one.flush()
            return bool(remote.received)

        await until(arrived)


async def test_time_request_from_another_cluster_is_rejected() -> None:
    async with station("c", "peer1") as (one, here, _), station("c", "peer2") as (_, _, address):
        assert await one.request_time(address, lambda: b"now?", 5) == b"?won"
        with pytest.raises(Unreachable, match="INVALID_ARGUMENT"):
            await one.request_time(address, bytes, 5)
        here.cluster_id = "other"
        with pytest.raises(PeerRejected, match="belongs to cluster 'c'"):
            await one.request_time(address, lambda: b"now?", 5)


async def test_time_requests_share_a_connection_until_one_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    connected: list[Channel] = []
    connect = Channel._connect

    async def record_connection(channel: Channel) -> Http2Connection:
        connected.append(channel)
        return await connect(channel)

    monkeypatch.setattr(Channel, "_connect", record_connection)
    monkeypatch.setattr("raftcore.transport.grpc_transport._IDLE_TIME_CHANNEL_S", UNREACHED_TIMEOUT_S)
    async with station("c", "peer1") as (one, _, _), station("c", "peer2") as (_, _, address):
        for _ in range(5):
            assert await one.request_time(address, lambda: b"now?", HANG_TIMEOUT_S) == b"?won"
        assert len(connected) == 1

        with pytest.raises(Unreachable):
            await one.request_time(address, bytes, HANG_TIMEOUT_S)
        assert await one.request_time(address, lambda: b"now?", HANG_TIMEOUT_S) == b"?won"
        assert len(connected) == 2


async def test_host_of_another_cluster_rejects_an_invitation() -> None:
    async with station("c", "peer1") as (one, _, _), station("other", "peer2") as (_, _, address):
        with pytest.raises(PeerRejected, match="of cluster other"):
            await one.invite(address, Invitation("c", 1, 9, "peer2"), 5)


async def test_unreachable_address_is_reported_within_the_timeout() -> None:
    async with station("c", "peer1") as (one, here, _):
        nowhere = free_address()
        with pytest.raises(Unreachable, match=nowhere):
            await one.hello(nowhere, 0.3)
        one.send(nowhere, heartbeat(1))
        one.flush()
        await until(lambda: here.lost == [nowhere])
        assert one.counts.messages_dropped == 1


@pytest.mark.parametrize("address", ["", "x", "host:port", "127.0.0.1:99999999", f"{'a' * 300}:1", "\0:1"])
async def test_malformed_address_raises_unreachable(address: str) -> None:
    async with station("c", "peer1") as (one, _, _):
        with pytest.raises(Unreachable):
            await one.hello(address, 0.3)


async def test_non_peer_server_is_distinguished_from_an_unreachable_address() -> None:
    server = grpc.aio.server()
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    async with station("c", "peer1") as (one, _, _):
        with pytest.raises(Unreachable, match=f"{address} is not a peer address"):
            await one.hello(address, 5)
    await server.stop(None)


async def test_transport_interoperates_with_grpcio() -> None:
    """The transport can communicate with grpcio's server and client, which z4's first release used."""
    frames: list[bytes] = []

    async def receive(_requests: object, context: Any) -> None:
        assert dict(context.invocation_metadata())["raftcore-cluster-bin"] == b"c"
        while (frame := await context.read()) is not grpc.aio.EOF:
            frames.append(frame)

    handlers = {"Control": grpc.stream_stream_rpc_method_handler(receive)}
    server = grpc.aio.server()
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    async with station("c", "peer1") as (one, _, _), station("c", "peer2") as (_, remote, two):
        one.send(address, heartbeat(1))
        one.flush()
        await until(lambda: frames)
        assert decode_frame(frames[0]) == [heartbeat(1)]
        async with grpc.aio.insecure_channel(two) as channel:
            call = channel.stream_stream(f"/{SERVICE}/Control")(metadata=one.metadata(two))
            await call.write(frames[0])
            await until(lambda: remote.received)
    await server.stop(None)


async def test_full_outbox_drops_messages_and_reports_the_peer_unreachable() -> None:
    settings = {"max_outbox_bytes": 1 << 20}
    async with station("c", "peer1", **settings) as (one, here, _), station("c", "peer2") as (_, _, address):
        for index in range(1, 30):
            one.send(address, append(index, size=100_000))
        assert one.counts.messages_dropped == 19
        assert here.lost == [address] * 19


async def test_restarted_peer_is_reconnected() -> None:
    address = free_address()
    async with station("c", "peer1") as (one, here, _):
        async with station("c", "peer2", address) as (_, remote, _):
            one.send(address, heartbeat(1))
            one.flush()
            await until(lambda: remote.received)
        await until(lambda: here.lost)
        async with station("c", "peer2", address) as (_, remote, _):

            def arrived() -> bool:
                one.send(address, heartbeat(2))
                one.flush()
                return bool(remote.received)

            await until(arrived)


async def test_connections_to_former_peers_are_closed() -> None:
    settings = {"retain_s": 0.05}
    async with (
        station("c", "peer1", **settings) as (one, _, _),
        station("c", "peer2") as (_, remote, address),
    ):
        one.send(address, heartbeat(1))
        one.flush()
        await until(lambda: remote.received)
        before = len(asyncio.all_tasks())
        one.retain([])
        one.retain([address])
        await asyncio.sleep(0.1)
        one.send(address, heartbeat(2))
        one.flush()
        await until(lambda: len(remote.received) == 2)
        one.retain([])
        await until(lambda: len(asyncio.all_tasks()) < before)


async def test_corrupt_frame_closes_its_stream_and_is_logged() -> None:
    async with station("c", "peer1") as (one, _, _), station("c", "peer2") as (_, remote, address):
        async with grpc.aio.insecure_channel(address) as channel:
            call = channel.stream_stream(f"/{SERVICE}/Bulk")(metadata=one.metadata(address))
            with capture_logs() as events:
                with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                    await call.write(b"no frame at all")
                assert await call.code() == grpc.StatusCode.INVALID_ARGUMENT
        assert [event["event"] for event in events].count("frame_rejected") == 1
        assert not remote.received


async def test_start_fails_when_the_address_is_in_use() -> None:
    async with station("c", "peer1") as (_, _, address):
        with pytest.raises(OSError, match=address):
            async with station("c", "peer2", address):
                pass
