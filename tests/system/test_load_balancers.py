"""Every client works through one address that also leads to peers that cannot serve it."""

import asyncio
import json
import signal
import socket
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import cycle
from pathlib import Path

import pytest

from tests.cli.runner import run_cli
from tests.client.typescript_package import install_package
from tests.metrics import read_metrics
from tests.system.support.fleet import Fleet
from tests.system.support.load_balancer import HIDDEN_HOST, LoadBalancer
from tests.system.support.peers import FaultyCluster, FaultyPeer, readiness
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import AsyncClient, Client, Outcome, TaskFailed
from z4sql.client.access import Access
from z4sql.client.connections.http_connection import AsyncHttpConnection, run_blocking
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover, pytest.mark.real_timers]

STATES = ("removed", "starting", "joining", "leaderless")
FAULTS = (*STATES, "frozen")
SERVER = """
import asyncio, os, sys
from z4sql.cli import z4
import raftcore, z4sql.server.rpc.health

z4sql.server.rpc.health._LOG_INTERVAL_S = 1
if os.environ["Z4_PEER_ID"] == "peer6":
    raftcore.Host.start = lambda *_: asyncio.Event().wait()
z4.main(sys.argv[1:])
"""
"""A server that repeats its reasons sooner. The sixth peer never finishes opening its state."""


class Site:
    """A leader, a follower, and one peer with each of the `FAULTS`."""

    def __init__(self, cluster: FaultyCluster) -> None:
        for peer in cluster.members:
            peer.environment["Z4_FAULT_INJECTION"] = "true"
            peer.program = [sys.executable, "-c", SERVER, *peer.program[4:]]
        members, strangers = cluster.members[:4], cluster.members[4:]
        for peer in strangers:
            peer.start()
        cluster.peers = list(members)
        cluster.form()
        self.leader = cluster.leader(members)
        names = ("follower", "leaderless", "removed", "joining", "starting", "frozen")
        self.peers = dict(zip(names, cluster.others(self.leader), strict=True))
        self.remove(self.peers["removed"])
        self.isolate(self.peers["leaderless"])
        wait_for_state(self.peers["starting"], "starting")
        for name in ("joining", "frozen"):
            wait_for_state(self.peers[name], "joining")
        self.peers["frozen"].send_signal(signal.SIGSTOP)

    def list_ports(self, *names: str) -> list[int]:
        return [self.peers[name].ports.service for name in names]

    def remove(self, peer: FaultyPeer) -> None:
        z4t(self.leader.service_address, "-id", peer.name, "remove-peer")
        wait_for_state(peer, "removed")

    def isolate(self, peer: FaultyPeer) -> None:
        self._set_faults(pb.SetFaultsRequest(member_id=peer.name, drop=True))
        wait_for_state(peer, "leaderless")

    def heal(self, peer: FaultyPeer) -> None:
        peer.send_signal(signal.SIGCONT)
        self._set_faults(pb.SetFaultsRequest(member_id=peer.name))
        wait_for_state(peer, "ok")

    def _set_faults(self, request: pb.SetFaultsRequest) -> None:
        with Client(self.leader.service_address, token="", tls=False) as client:
            run_blocking(client._connection.call(Rpc.SET_FAULTS, request, pb.Status, HANG_TIMEOUT_S))


def wait_for_state(peer: FaultyPeer, state: str) -> None:
    wait_for(lambda: readiness(peer).startswith(state), f"{peer.name} to be {state}")


def z4t(address: str, *arguments: str | Path) -> str:
    result = run_cli("z4t", "-t", address, "--timeout", f"{HANG_TIMEOUT_S}s", *arguments)
    assert result.returncode == 0, result
    return result.stdout


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with FaultyCluster(tmp_path_factory.mktemp("site"), 7) as cluster, ExitStack() as black_holes:
        for peer in cluster.members:
            black_holes.enter_context(socket.create_server((HIDDEN_HOST, peer.ports.service)))
        yield Site(cluster)


@pytest.mark.parametrize("state", STATES)
def test_unready_peer_reports_reason_and_remedy_while_the_condition_lasts(site: Site, state: str) -> None:
    peer = site.peers[state]
    gauges = {
        name: value for name, value in read_metrics(peer.ports.metrics).items() if "z4_peer_state" in name
    }
    assert gauges.pop(f'z4_peer_state{{state="{state}"}}') == 1 and set(gauges.values()) == {0}

    def count_reports() -> int:
        events = [json.loads(line) for line in peer.log_text().splitlines() if "peer_not_ready" in line]
        return ["{state}: {reason}. {remedy}\n".format(**event) for event in events].count(readiness(peer))

    wait_for(lambda: count_reports() >= 3, "repeated log events")


@pytest.mark.parametrize("fault", FAULTS)
async def test_new_client_of_each_transport_leaves_an_unusable_peer(site: Site, fault: str) -> None:
    def use_http(address: str) -> None:
        with Client(address, rpc_timeout=HANG_TIMEOUT_S) as client:
            assert client.cluster_info().server_id == site.peers["follower"].name
            client.create("blocking")

    async def use_async_http(address: str) -> None:
        connection = AsyncHttpConnection([address], Access())
        request = pb.SetKeyRequest(request_id=fault, key=fault)
        await connection.call(Rpc.SET_KEY, request, pb.WriteKeysResponse, HANG_TIMEOUT_S)
        await connection.close()

    async def use_grpc(address: str) -> None:
        async with AsyncClient(address, rpc_timeout=HANG_TIMEOUT_S) as client, client.consume(fault) as tasks:
            await client.create(fault)
            assert await (await anext(tasks)).ack() is Outcome.DONE

    ports = site.list_ports(fault, "follower")
    with LoadBalancer(ports) as first, LoadBalancer(ports) as second, LoadBalancer(ports) as third:
        await asyncio.gather(
            asyncio.to_thread(use_http, first.address),
            use_async_http(second.address),
            use_grpc(third.address),
        )


def test_threads_share_a_client_while_new_connections_fail(site: Site) -> None:
    with (
        LoadBalancer(site.list_ports("follower", *STATES[:3], "follower")) as balancer,
        Client(balancer.address, rpc_timeout=HANG_TIMEOUT_S) as client,
        ThreadPoolExecutor(8) as threads,
    ):
        versions = set(threads.map(lambda number: client.keys.set(f"thread/{number}", ""), range(200)))
        assert {key.version for key in client.keys.list("thread/")} == versions
        assert len(balancer.connections) < 100, "working connections must be reused"


def test_z4t_finds_a_peer_that_has_a_leader(site: Site, tmp_path: Path) -> None:
    with LoadBalancer(site.list_ports(*STATES, "follower")) as balancer:
        assert json.loads(z4t(balancer.address, "info"))["server_id"] == site.peers["follower"].name
        z4t(balancer.address, "kv", "set", "z4t", "value")
        z4t(balancer.address, "member", "list")
    with LoadBalancer(site.list_ports("frozen", "leaderless", "follower")) as balancer:
        balancer.hides_addresses = False  # This would corrupt the backup.
        backup = json.loads(z4t(balancer.address, "backup", tmp_path / "backup", "-o", "json"))
        assert backup["peer"] == site.peers["follower"].name


def test_wait_and_watch_leave_a_peer_that_becomes_partitioned(site: Site) -> None:
    peer = site.peers["leaderless"]
    site.heal(peer)
    with (
        LoadBalancer(site.list_ports("leaderless", "follower")) as balancer,
        Client(balancer.address, rpc_timeout=HANG_TIMEOUT_S) as client,
        Client(site.leader.service_address, rpc_timeout=HANG_TIMEOUT_S) as direct,
        LoadBalancer(site.list_ports("leaderless", "follower")) as second,
        Client(second.address) as watcher,
    ):
        task = client.get("awaited", direct.create("awaited"))
        with watcher.keys.mirror("watched") as keys:
            assert not keys
        site.isolate(peer)
        direct.keys.set("watched", "")
        with watcher.keys.mirror("watched") as keys:
            assert list(keys) == ["watched"]
        direct.cancel("awaited", task.id)
        with pytest.raises(TaskFailed):
            client.wait("awaited", task.id, timeout=HANG_TIMEOUT_S)


def test_workers_start_and_continue_when_their_peer_fails(site: Site, tmp_path: Path) -> None:
    """This test removes a peer of the site, so it must be the last one."""
    install_package(tmp_path)
    fleet, peer = Fleet("shop", tmp_path, site.leader.service_address), site.peers["leaderless"]
    balancers: list[LoadBalancer] = []

    def add_balancer() -> str:
        balancers.append(stack.enter_context(LoadBalancer(site.list_ports(*FAULTS, *["follower"] * 9))))
        return balancers[-1].address

    def run_tasks() -> None:
        result_id = fleet.enqueue()
        assert celery.AsyncResult(result_id).get(timeout=HANG_TIMEOUT_S) == 42
        fleet.wait_until_done()

    @contextmanager
    def connected_to_peer() -> Iterator[None]:
        site.heal(peer)
        for balancer in balancers:
            balancer.ports = cycle([peer.ports.service])
            balancer.disconnect_all()
        run_tasks()
        for balancer in balancers:
            balancer.ports = cycle(site.list_ports("leaderless", *["follower"] * 9))
        yield
        run_tasks()

    with ExitStack() as stack, fleet.run(add_balancer), fleet.connect_celery(add_balancer()) as celery:
        celery.send_task("double", (1,))
        run_tasks()
        with connected_to_peer():
            site.isolate(peer)
        with connected_to_peer():
            peer.send_signal(signal.SIGSTOP)
        with connected_to_peer():
            site.remove(peer)
