"""Tests that hosts authenticate every call, even if an attacker has a certificate of the same CA."""

import asyncio
from pathlib import Path
from typing import Any

import grpc
import pytest
from structlog.testing import capture_logs

from h2rpc.connection import ConnectionLimits
from h2rpc.grpc_client import Channel
from h2rpc.grpc_messages import CallEnded
from raftcore.transport.base import PeerRejected, Unreachable
from raftcore.transport.frames import encode_frame
from raftcore.transport.grpc_transport import SERVICE, GrpcTransport
from tests.raftcore.transport.endpoints import heartbeat, station
from tests.waiting import until
from z4sql.access.certificates import create_certificates
from z4sql.access.tls import TlsFiles, client_contexts, server_context


@pytest.fixture
def tls(tmp_path: Path) -> dict[str, Any]:
    create_certificates(tmp_path, ["any"], ["127.0.0.1"])
    files = TlsFiles(tmp_path / "any.crt", tmp_path / "any.key", tmp_path / "ca.crt")
    return {
        "server_tls": server_context(files, clients="required", alpn=["h2"]),
        "client_tls": client_contexts(files, alpn=["h2"]),
    }


def served_paths(transport: GrpcTransport) -> list[str]:
    listener: Any = transport._listener
    generic = [path for handler in listener.application._handlers for path in handler._method_handlers]
    return [*generic, *(path.decode() for path in listener.direct)]


@pytest.mark.parametrize("uses_tls", [True, False])
async def test_every_method_rejects_a_caller_without_the_secret(tls: dict[str, Any], uses_tls: bool) -> None:
    settings = tls if uses_tls else {}
    async with (
        station("c", "peer1", secrets=lambda: ["s"], **settings) as (one, remote, address),
        station("c", "peer2", secrets=lambda: ["guess"], **settings) as (two, _, _),
    ):
        paths = served_paths(one)
        assert {f"/{SERVICE}/{name}" for name in ("Hello", "Call", "Bulk", "SnapshotChunks")} <= set(paths)
        channel = Channel(address, settings.get("client_tls"), ConnectionLimits(), 1 << 20)
        connection = await channel._connect()
        wrong = two.authenticator.credentials(connection)
        with capture_logs() as events:
            for path in (*paths, f"/{SERVICE}/%48ello", f"/{SERVICE}/AddedLater"):
                for proofs in ((), (("raftcore-proofs", ""),), (("raftcore-proofs", "s"),), wrong):
                    call = channel.open_call(connection, path, (*two.metadata(address), *proofs))
                    call.write(encode_frame([heartbeat(1)]), last=True)
                    with pytest.raises(CallEnded) as ended:
                        await call.read()
                    assert ended.value.code is grpc.StatusCode.UNAUTHENTICATED, path
        connection.transport.close()
        assert not (remote.received or remote.callers or remote.invitations or remote.claims)
        assert 1 <= sum(event["event"] == "peer_authentication_failed" for event in events) < len(paths)


@pytest.mark.parametrize("secrets", [[], ["guess"]])
async def test_nothing_is_sent_to_a_listener_without_the_secret(
    tls: dict[str, Any], secrets: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        station("c", "peer1", secrets=lambda: ["s"], **tls) as (one, here, _),
        station("c", "peer2", secrets=lambda: secrets, **tls) as (impostor, remote, address),
    ):
        monkeypatch.setattr(impostor.authenticator, "_accept", lambda *_: True)
        one.send(address, heartbeat(1))
        one.flush()
        await until(lambda: here.lost)
        with pytest.raises(Unreachable):
            await one.call(address, "bus", b"", 5)
        with pytest.raises(Unreachable):
            await one.hello(address, 0.2)
        async with one.pull(address) as pull:
            with pytest.raises(Unreachable):
                await pull.manifest("id", 1)
        assert not (remote.received or remote.callers or one.authenticator.certificates)


async def test_proofs_cannot_be_relayed_between_tls_connections(tls: dict[str, Any]) -> None:
    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(1 << 16):
                writer.write(data)
        finally:
            writer.close()

    async with (
        station("c", "peer1", secrets=lambda: ["s"], **tls) as (one, _, _),
        station("c", "peer2", secrets=lambda: ["s"], **tls) as (two, remote, address),
    ):

        async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            port = int(address.rpartition(":")[2])
            back, forth = await asyncio.open_connection("127.0.0.1", port, ssl=tls["client_tls"]())
            await asyncio.gather(copy(reader, forth), copy(back, writer), return_exceptions=True)

        async with await asyncio.start_server(relay, "127.0.0.1", 0, ssl=tls["server_tls"]) as server:
            with capture_logs() as events:
                while not any(event["event"] == "peer_authentication_failed" for event in events):
                    with pytest.raises(Unreachable):
                        await one.call(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", "bus", b"", 5)
        assert not (remote.callers or two.authenticator.certificates)
        assert (await one.hello(address, 60)).name == "peer2"


async def test_hosts_stay_connected_through_every_step_of_a_rotation(tls: dict[str, Any]) -> None:
    secrets = {"peer1": ["old"], "peer2": ["old"]}
    async with (
        station("c", "peer1", secrets=lambda: secrets["peer1"], **tls) as (one, _, address1),
        station("c", "peer2", secrets=lambda: secrets["peer2"], **tls) as (two, _, address2),
    ):
        for step in (["old", "new"], ["new", "old"], ["new"]):
            for name in secrets:
                secrets[name] = step
                assert (await one.hello(address2, 60)).name == "peer2"
                assert (await two.hello(address1, 60)).name == "peer1"


async def test_open_streams_are_closed_in_both_directions_when_trust_ends(tls: dict[str, Any]) -> None:
    own, others = ["old", "new"], ["old"]
    async with (
        station("c", "peer1", secrets=lambda: own, **tls) as (one, here, address1),
        station("c", "peer2", secrets=lambda: others, **tls) as (two, remote, address2),
    ):

        def exchange(commit: int) -> None:
            for transport, address in ((one, address2), (two, address1)):
                transport.send(address, heartbeat(commit))
                transport.flush()

        await until(lambda: exchange(1) or (here.received and remote.received))
        here.lost.clear()
        remote.lost.clear()
        own.remove("old")
        await until(lambda: here.lost and remote.lost)
        await until(lambda: exchange(2) or min(len(here.lost), len(remote.lost)) > 2)
        assert heartbeat(2) not in [message for message, _ in (*here.received, *remote.received)]
        with pytest.raises((PeerRejected, Unreachable)):
            await two.hello(address1, 0.2)
