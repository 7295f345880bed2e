"""Each kind of worker survives an outage as the chart deploys it: with TLS, a token and a load balancer."""

import asyncio
from contextlib import AsyncExitStack
from functools import partial
from itertools import cycle

import pytest

from tests.client.breaking_proxy import BreakingProxy
from tests.client.typescript_package import install_package
from tests.system.support.fleet import KINDS, Fleet
from tests.system.support.load_balancer import LoadBalancer
from tests.system.support.peers import FaultyCluster, readiness
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.certificates import create_certificates
from z4sql.access.users import new_token, token_hash
from z4sql.client import AsyncClient, Client, Unavailable

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover, pytest.mark.real_timers]


class Deployment:
    """Three secured peers. Each receives the messages of the others through a proxy, which can cut it off."""

    def __init__(self, cluster, proxies, directory, monkeypatch):
        self.peers = cluster.members
        self._proxies = dict(zip(self.peers, proxies, strict=True))

        token = new_token()
        create_certificates(directory, ["tls"], ["127.0.0.1"])
        (directory / "access.toml").write_text(f"""
            peer_token = "{new_token()}"
            [users.shop]
            roles = ["produce", "consume", "read", "operate"]
            tokens = ["{token_hash(token).hex()}"]
        """)
        monkeypatch.setenv("Z4_TOKEN", token)
        monkeypatch.setenv("Z4_TLS_CA_FILE", str(directory / "ca.crt"))
        monkeypatch.setenv("NODE_EXTRA_CA_CERTS", str(directory / "ca.crt"))

        for peer, proxy in self._proxies.items():
            peer.bootstrap = False
            peer.environment |= {
                "Z4_JOIN": ",".join(other.address for other in proxies),
                "Z4_PEER_ADVERTISE_ADDR": proxy.address,
                "Z4_ACCESS_FILE": str(directory / "access.toml"),
                "Z4_TLS_CERT_FILE": str(directory / "tls.crt"),
                "Z4_TLS_KEY_FILE": str(directory / "tls.key"),
                "Z4_TLS_CA_FILE": str(directory / "ca.crt"),
            }
            peer.start()

    def find_leader(self, peers):
        """Wait until all of `peers` are ready, and return their leader."""
        for peer in peers:
            wait_for(lambda peer=peer: readiness(peer).startswith("ok"), f"{peer.name} to be ready")
        with Client([peer.service_address for peer in peers], rpc_timeout=HANG_TIMEOUT_S) as client:
            name = wait_for(lambda: client.cluster_info().leader_id, "a leader")
        return next(peer for peer in self.peers if peer.name == name)

    def cut_off(self, *peers):
        """Drop all messages to `peers`, and restore the links to the others."""
        for peer, proxy in self._proxies.items():
            if proxy.drops_all and peer not in peers:
                proxy.forget_connections()  # Their streams have gaps.
            proxy.drops_all = peer in peers


@pytest.fixture
async def deployment(tmp_path, monkeypatch):
    async with AsyncExitStack() as stack:
        cluster = stack.enter_context(FaultyCluster(tmp_path))
        proxies = [await stack.enter_async_context(BreakingProxy(one.peer_address)) for one in cluster.peers]
        yield Deployment(cluster, proxies, tmp_path, monkeypatch)


def check_rejected_writes(address):
    """Check that no client suggests that a write may have been applied."""

    async def write():
        async with AsyncClient(address) as client:
            with Client(address) as blocking:
                return await asyncio.gather(
                    *(client.create("lost") for _ in range(3)),
                    client.keys.set("lost", ""),
                    client.schedules.set("lost", every=60),
                    asyncio.to_thread(blocking.create, "lost"),
                    asyncio.to_thread(blocking.keys.set, "lost", ""),
                    asyncio.to_thread(blocking.schedules.set, "lost", every=60),
                    return_exceptions=True,
                )

    errors = asyncio.run(write())
    assert {(type(error), error.reason) for error in errors} == {(Unavailable, "NO_LEADER")}, errors


async def test_workers_log_an_outage_and_leave_the_peer_that_stays_cut_off(deployment, tmp_path):
    def has_logged_outage(fleet, kind):
        return "no leader" in fleet.read_log(kind)

    def scenario():
        install_package(tmp_path)
        peers = deployment.peers
        leader = deployment.find_leader(peers)
        others = [peer for peer in peers if peer is not leader]
        fleet = Fleet("shop", tmp_path, others[0].service_address)

        # All workers start on the peer that will stay cut off.
        with LoadBalancer([leader.ports.service]) as balancer:
            balancer.hides_addresses = False
            with fleet.run(lambda: balancer.address):
                fleet.enqueue()
                fleet.wait_until_done()

                deployment.cut_off(*peers)
                for peer in peers:
                    wait_for(lambda peer=peer: readiness(peer).startswith("leaderless"), "the outage")
                check_rejected_writes(balancer.address)
                for kind in KINDS:
                    wait_for(partial(has_logged_outage, fleet, kind), f"a warning of the {kind} worker")

                # This balancer has no health checks, so it continues to choose that peer too.
                balancer.ports = cycle(peer.ports.service for peer in peers)
                deployment.cut_off(leader)
                deployment.find_leader(others)
                fleet.enqueue()
                fleet.wait_until_done()
                assert readiness(leader).startswith("leaderless")

    await asyncio.to_thread(scenario)
