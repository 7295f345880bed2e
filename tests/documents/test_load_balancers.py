"""Runs the documented configuration of a load balancer with the real HAProxy."""

import os
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import grpc
import pytest

from tests.documents.pages import DOCS, Page
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import Client
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

pytestmark = [pytest.mark.system, pytest.mark.expensive]

GUIDE = Page(DOCS / "reference/cluster.md")
ORIGIN = re.search(r"Z4_HTTP_ORIGINS=([^`]+)`", GUIDE.prose)[1]
PATH = f"{os.environ['PATH']}:/usr/sbin"


@pytest.fixture(scope="module")
def peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[PeerProcess]]:
    """Provide a leader, a peer that belongs to no cluster, and a peer that is down."""
    with LocalCluster(tmp_path_factory.mktemp("balanced"), free_ports(3), sql=False) as cluster:
        leader, stranger, _ = cluster.peers
        leader.environment["Z4_HTTP_ORIGINS"] = ORIGIN
        leader.start()
        stranger.start()
        wait_for(lambda: not leader.check_ready() and stranger.check_ready().startswith("joining"))
        yield cluster.peers


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def start_proxy(peers: list[PeerProcess], directory: Path) -> Iterator[str]:
    """Run the documented configuration in front of `peers`, and yield its address."""
    program = shutil.which("haproxy", path=PATH) or pytest.skip("haproxy is not installed")
    (config,) = (block.code for block in GUIDE.blocks if block.language == "haproxy")
    for number, peer in enumerate(peers, start=1):
        config = config.replace(f"host{number}:6355", peer.service_address)
    port = free_ports(1)[0].service
    address = f"127.0.0.1:{port}"
    config = config.replace("bind :6355", f"bind {address}")

    file = directory / "proxy.conf"
    file.write_text(config + "\n")
    command = [program, "-f", file]

    with (directory / "log").open("w") as log, subprocess.Popen(command, stderr=log) as proxy:
        try:
            wait_for(lambda: proxy.poll() is not None or is_listening(port))
            assert proxy.poll() is None, (directory / "log").read_text()
            yield address
        finally:
            proxy.kill()


def check_grpc(address: str) -> None:
    """Send large creates, an invalid one, and a stream through the proxy at `address`."""
    large = pb.CreateTaskRequest(namespace="balanced", payload=bytes(500_000))
    batch = pb.CreateTasksRequest(tasks=[large] * 3).SerializeToString()
    with grpc.insecure_channel(address) as channel:
        for _ in range(3):
            response = channel.unary_unary(Rpc.CREATE_TASKS)(batch, timeout=HANG_TIMEOUT_S)
            assert [result.status for result in pb.CreateTasksResponse.FromString(response).results] == [
                0
            ] * 3

        rejected = channel.unary_unary(Rpc.GET_TASK).future(b"", timeout=HANG_TIMEOUT_S)
        assert rejected.code() is grpc.StatusCode.INVALID_ARGUMENT
        assert "grpc-status-details-bin" in dict(rejected.trailing_metadata())

        stream = channel.stream_stream(Rpc.CREATE_TASKS_STREAM)(iter([batch] * 2), timeout=HANG_TIMEOUT_S)
        assert len(list(stream)) == 2


def get_console_status(address: str, host: str) -> int:
    with closing(HTTPConnection(address, timeout=HANG_TIMEOUT_S)) as connection:
        connection.request("GET", "/", headers={"Host": host})
        return connection.getresponse().status


def test_haproxy_sends_calls_only_to_the_ready_peer(peers: list[PeerProcess], tmp_path: Path) -> None:
    with start_proxy(peers, tmp_path) as address:
        wait_for(lambda: all(f"peer{n} is DOWN" in (tmp_path / "log").read_text() for n in (2, 3)))
        check_grpc(address)
        assert get_console_status(address, ORIGIN.removeprefix("http://")) == 200
        with Client(address, rpc_timeout=HANG_TIMEOUT_S) as client:
            assert client.get("balanced", client.create("balanced")).state == "scheduled"


def test_documented_origin_admits_only_the_name_of_the_load_balancer(peers: list[PeerProcess]) -> None:
    leader, _, _ = peers
    hosts = (ORIGIN.removeprefix("http://"), "other:6355")
    assert [get_console_status(leader.service_address, host) for host in hosts] == [200, 421]
