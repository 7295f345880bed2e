"""Tests that a certificate from the peers' CA is not enough to impersonate a peer without the peer token."""

import asyncio
import os
import shutil
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import grpc
import pytest
from structlog.testing import capture_logs

from tests.system.support.acknowledged import NAMESPACE, Ledger, Writer
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.certificates import create_certificates
from z4sql.access.users import AccessFileError, new_token, token_hash
from z4sql.cli import z4, z4t
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import Client
from z4sql.proto import z4_pb2 as pb
from z4sql.server.backup.restore import RecoveryError, Survivor, find_live_members
from z4sql.server.config import load
from z4sql.server.security import Security

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_timers("election")]

ADMIN = new_token()


def until(condition: Callable[[], object], description: str) -> None:
    def holds() -> object:
        with suppress(grpc.RpcError):
            return condition()
        return False

    wait_for(holds, description)


def write_access(path: Path, *peer_tokens: str) -> None:
    user = f'[users.root]\nroles = ["admin"]\ntokens = ["{token_hash(ADMIN).hex()}"]\n'
    path.with_suffix(".new").write_text(f"peer_token = {list(peer_tokens)}\n{user}")
    os.replace(path.with_suffix(".new"), path)


class SecuredCluster(LocalCluster):
    """A cluster whose peers require client certificates.

    The attacker ``mallory`` has a certificate from the same CA as the peers.
    """

    def __init__(self, directory: Path, count: int) -> None:
        super().__init__(directory, free_ports(count), sql=False)
        self.keys = keys = directory / "keys"
        create_certificates(keys, [*(peer.name for peer in self.peers), "mallory"], ["127.0.0.1"])
        for peer in self.peers:
            write_access(keys / f"{peer.name}.toml", "old")
            peer.environment |= {
                "Z4_ACCESS_FILE": str(keys / f"{peer.name}.toml"),
                "Z4_TLS_CERT_FILE": str(keys / f"{peer.name}.crt"),
                "Z4_TLS_KEY_FILE": str(keys / f"{peer.name}.key"),
                "Z4_TLS_CA_FILE": str(keys / "ca.crt"),
                "Z4_TLS_CLIENT_AUTH": "required",
            }

    def dial(self, address: str, name: str = "mallory") -> grpc.Channel:
        pem = [(self.keys / file).read_bytes() for file in ("ca.crt", f"{name}.key", f"{name}.crt")]
        options = [("grpc.use_local_subchannel_pool", 1)]
        return grpc.secure_channel(address, grpc.ssl_channel_credentials(*pem), options)

    def call(self, peer: PeerProcess, path: str, request: bytes = b"", name: str = "mallory") -> bytes:
        with self.dial(peer.service_address, name) as channel:
            metadata = [("authorization", f"Bearer {ADMIN}")]
            return bytes(channel.unary_unary(path)(request, timeout=HANG_TIMEOUT_S, metadata=metadata))

    def info(self, peer: PeerProcess) -> pb.ClusterInfo:
        return pb.ClusterInfo.FromString(self.call(peer, "/z4.Admin/GetClusterInfo"))

    def create(self, peer: PeerProcess, name: str = "mallory") -> bytes:
        request = pb.CreateTaskRequest(namespace="n").SerializeToString()
        return self.call(peer, "/z4.Collection/CreateTask", request, name)

    def wait_until_all_write(self) -> None:
        for peer in self.peers:
            until(lambda peer=peer: self.create(peer), f"create: see {peer.log}")

    def hello(self, peer: PeerProcess, name: str = "mallory") -> grpc.StatusCode:
        """Call the peer-to-peer port of `peer` without the peer token, and return the status of the call."""
        with self.dial(peer.peer_address, name) as channel:
            return channel.unary_unary("/raftcore.Peer/Hello").future(b"{}", timeout=HANG_TIMEOUT_S).code()

    def assert_rejects_from_its_first_response(self, peer: PeerProcess) -> None:
        until(lambda: self.hello(peer) is not grpc.StatusCode.UNAVAILABLE, "the peer port is open")
        assert self.hello(peer) is grpc.StatusCode.UNAUTHENTICATED


@pytest.mark.failover
def test_client_certificate_neither_opens_the_peer_port_nor_obtains_the_token(tmp_path: Path) -> None:
    with SecuredCluster(tmp_path, 3) as cluster:
        cluster.start_joining()
        cluster.wait_ready()
        cluster.wait_until_all_write()
        assert {cluster.hello(peer) for peer in cluster.peers} == {grpc.StatusCode.UNAUTHENTICATED}

        keys, token_file = cluster.keys, tmp_path / "token"
        token_file.write_text(ADMIN)
        command = f"-t {cluster.peers[0].service_address} --token-file {token_file} --ca {keys}/ca.crt"
        command += f" --cert {keys}/mallory.crt --key {keys}/mallory.key namespace list"
        until(lambda: z4t.main(command.split()) == 0, "`z4t` presents the client certificate")
        # `z4 recover` must not mistake peers that reject it for lost ones.
        found = Survivor("peer0", cluster.info(cluster.peers[0]).cluster_id, False, (), (), (), 0, 0)
        addresses = [peer.peer_address for peer in cluster.peers]
        tls = Security(
            load({"peer_id": "peer1"}, cluster.peers[0].environment | {"Z4_JOIN": ""})
        ).peer_client_tls
        until(lambda: asyncio.run(find_live_members(found, addresses, tls, ["old"])), "the peers respond")
        with pytest.raises(RecoveryError):
            until(lambda: asyncio.run(find_live_members(found, addresses, tls)), "a peer rejects the call")

        # The others keep calling the service port of a peer that is gone, with the token in each call.
        cluster.peers[0].stop()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(cluster.keys / "mallory.crt", cluster.keys / "mallory.key")
        context.set_alpn_protocols(["h2"])
        with socket.create_server(("127.0.0.1", cluster.peers[0].ports.service)) as impostor:
            impostor.settimeout(HANG_TIMEOUT_S)
            for _ in range(3):
                with impostor.accept()[0] as accepted, suppress(ssl.SSLError, ConnectionError):
                    accepted.settimeout(HANG_TIMEOUT_S)
                    with context.wrap_socket(accepted, server_side=True) as secured:
                        assert not secured.recv(1024), "a peer accepted the client's certificate"


def test_token_and_certificates_rotate_without_a_restart(tmp_path: Path) -> None:
    with SecuredCluster(tmp_path, 3) as cluster:
        cluster.start_joining()
        cluster.wait_ready()
        cluster.wait_until_all_write()
        for step in (("old", "new"), ("new", "old"), ("new",)):
            for peer in cluster.peers:
                count = peer.log.read_text().count("access_file_reloaded")
                write_access(cluster.keys / f"{peer.name}.toml", *step)
                while peer.log.read_text().count("access_file_reloaded") == count:
                    assert all(map(cluster.create, cluster.peers))
        assert not any("peer_authentication_failed" in peer.log.read_text() for peer in cluster.peers)
        for peer in cluster.peers:
            create_certificates(cluster.keys, [f"{peer.name}-renewed"], ["127.0.0.1"])
            for suffix in (".crt", ".key"):
                os.replace(
                    cluster.keys / f"{peer.name}-renewed{suffix}", cluster.keys / f"{peer.name}{suffix}"
                )
        cluster.wait_until_all_write()
        # Peers cannot forward calls without a token, so no write follows.
        for peer in cluster.peers:
            write_access(cluster.keys / f"{peer.name}.toml")
        for peer in cluster.peers:
            until(
                lambda peer=peer: peer.log.read_text().count("access_file_reloaded") == 4, "the file is read"
            )
            assert cluster.hello(peer) is grpc.StatusCode.UNAUTHENTICATED, "a lost token opens nothing"


@pytest.mark.failover
def test_peer_requires_authentication_from_its_first_response_after_a_crash_or_data_loss(
    tmp_path: Path,
) -> None:
    with SecuredCluster(tmp_path, 3) as cluster:
        last = cluster.peers[2]
        cluster.start_joining()
        cluster.wait_ready()
        cluster.wait_until_all_write()
        for peer in cluster.peers:
            peer.kill()
        for peer in cluster.peers:
            peer.start()
            cluster.assert_rejects_from_its_first_response(peer)
        cluster.wait_until_all_write()
        last.stop()
        for name in ("db", "peer"):
            shutil.rmtree(last.directory / name)
        last.start()
        cluster.assert_rejects_from_its_first_response(last)
        until(lambda: cluster.hello(last) is grpc.StatusCode.OK or cluster.create(last), "it has joined")
        assert cluster.hello(last) is grpc.StatusCode.UNAUTHENTICATED


def test_separate_client_ca_is_trusted_only_on_the_service_port(tmp_path: Path) -> None:
    with SecuredCluster(tmp_path, 1) as cluster:
        (peer,) = cluster.peers
        assert z4.main(["certs", "--client", str(cluster.keys), "app"]) == 0
        write_access(cluster.keys / "peer1.toml")
        peer.environment["Z4_TLS_CLIENT_CA_FILE"] = str(cluster.keys / "client-ca.crt")
        peer.start()
        until(lambda: cluster.create(peer, "app"), f"create: see {peer.log}")
        assert cluster.hello(peer, "peer1") is grpc.StatusCode.OK
        assert cluster.hello(peer, "app") is grpc.StatusCode.UNAVAILABLE


@pytest.mark.failover
def test_first_token_is_added_under_load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Follow the guide for a cluster that has users and TLS, but no token. Print the pause."""
    with SecuredCluster(tmp_path, 3) as cluster:
        for peer in cluster.peers:
            write_access(cluster.keys / f"{peer.name}.toml")
            peer.environment["Z4_TLS_CLIENT_AUTH"] = "none"
            peer.environment["Z4_INSECURE"] = "true"
        cluster.start_joining()
        cluster.wait_ready()
        assert {cluster.hello(peer) for peer in cluster.peers} == {grpc.StatusCode.OK}

        (tmp_path / "token").write_text(ADMIN)
        monkeypatch.setenv("Z4_TOKEN_FILE", str(tmp_path / "token"))
        monkeypatch.setenv("Z4_TLS_CA_FILE", str(cluster.keys / "ca.crt"))
        ledger = Ledger()
        with Writer(ledger, cluster.peers) as writer:
            writer.wait_acknowledged(100)

            # A peer that requires the token too early names the step.
            early = cluster.peers[2]
            early.stop()
            del early.environment["Z4_INSECURE"]
            early.start()
            wait_for(lambda: not early.is_running(), "the refusal")
            assert early.stop() == 1
            assert "all peers at once" in early.log.read_text().splitlines()[-1]
            early.environment["Z4_INSECURE"] = "true"
            early.start()
            cluster.wait_ready()
            writer.wait_acknowledged(100)

            first = len(ledger.acknowledged_at) - 1
            for peer in cluster.peers:
                write_access(cluster.keys / f"{peer.name}.toml", "first")
            for peer in cluster.peers:
                until(lambda peer=peer: cluster.hello(peer) is grpc.StatusCode.UNAUTHENTICATED, "the reload")
            writer.wait_acknowledged(300)
            pause_s = max(later - earlier for earlier, later in pairwise(ledger.acknowledged_at[first:]))
            print(f"the longest pause between writes was {pause_s:.3f} s")

            for peer in cluster.peers:
                peer.stop()
                del peer.environment["Z4_INSECURE"]
                peer.start()
                cluster.wait_ready()
                writer.wait_acknowledged(50)

        for peer in cluster.peers:
            assert cluster.hello(peer) is grpc.StatusCode.UNAUTHENTICATED
            with Client(peer.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
                stored = [(task.request_id, task.id) for task in client.list(NAMESPACE, linearizable=True)]
            assert len(dict(stored)) == len(stored)
            assert set(ledger.acknowledged.items()) <= set(stored)


TLS = {"tls_cert_file": "peer1.crt", "tls_key_file": "peer1.key", "tls_ca_file": "ca.crt"}
ACCESS = {"access_file": "access.toml"}
SECURED = TLS | ACCESS
REQUIRED = {"tls_client_auth": "required"}
INSECURE = {"insecure": "true"}


@pytest.mark.parametrize(
    ("tokens", "settings", "outcome"),
    [
        ((), {}, "accepted"),
        ((), TLS, "warned"),
        ((), ACCESS, "refused"),
        ((), ACCESS | INSECURE, "warned"),
        ((), SECURED, "refused"),
        ((), SECURED | INSECURE, "warned"),
        ((), SECURED | REQUIRED, "refused"),
        ((), SECURED | REQUIRED | INSECURE, "refused"),
        ((), SECURED | {"tls_client_auth": "optional", "tls_client_ca_file": "ca.crt"}, "refused"),
        ((), SECURED | REQUIRED | {"tls_client_ca_file": "client-ca.crt"}, "accepted"),
        (("secret",), ACCESS, "accepted"),
        (("secret",), SECURED | REQUIRED, "accepted"),
    ],
)
def test_settings_with_which_a_client_passes_as_a_peer_are_reported(
    tmp_path: Path, tokens: tuple[str, ...], settings: dict[str, str], outcome: str
) -> None:
    create_certificates(tmp_path, ["peer1"], ["localhost"])
    create_certificates(tmp_path, ["app"], ["app"], for_clients=True)
    write_access(tmp_path / "access.toml", *tokens)
    files = {key: tmp_path / name for key, name in settings.items() if key.endswith("_file")}
    security = Security(load({"peer_id": "peer1"} | settings | files, {}))

    with capture_logs() as events:
        try:
            security.check_peer_authentication()
            found = "warned" if events else "accepted"
        except AccessFileError as refusal:
            assert "INSECURE" not in str(refusal)
            found = "refused"
    assert found == outcome
