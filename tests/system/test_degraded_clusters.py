"""A new worker of each kind starts and finishes tasks whenever the documentation promises deliveries."""

from pathlib import Path

import pytest

from tests.api_errors import raises_api_error
from tests.client.typescript_package import install_package
from tests.system.support.fleet import Fleet
from tests.system.support.load_balancer import LoadBalancer
from tests.system.support.peers import FaultyCluster, info_of
from tests.system.support.releases import LAST, run_source, source_of
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import Client, Overloaded

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover, pytest.mark.real_timers]


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    install_package(created := tmp_path_factory.mktemp("fleet"))
    return created


def restart(cluster: FaultyCluster, **settings: str) -> None:
    for peer in cluster.members:
        peer.kill()
        peer.environment |= settings
    cluster.revive()


def has_one_leader(cluster: FaultyCluster) -> bool:
    info = info_of(leader := cluster.leader())
    return info is not None and {shard.leader_id for shard in info.shards} == {leader.name}


def wait_for_declarations(client: Client, name: str) -> None:
    wait_for(lambda: list(client.schedules.list(f"{name}.report")), "the declared schedule")
    wait_for(lambda: list(client.keys.list(f"{name}.kombu/bindings/topics/")), "the declared binding")


def test_new_workers_drain_a_cluster_with_low_disks(tmp_path: Path, directory: Path) -> None:
    with FaultyCluster(tmp_path, 2) as cluster:
        cluster.form()
        address = cluster.members[0].service_address
        fleet = Fleet("disks", directory, address)
        with Client(address, rpc_timeout=HANG_TIMEOUT_S) as client, fleet.connect_celery() as celery:
            results = [celery.AsyncResult(fleet.enqueue()), celery.send_task("double", (-1,))]
            restart(cluster, Z4_DISK_RESERVE="1000000GB")
            wait_for(lambda: "creates_rejected" in cluster.leader().log_text(), "low disks")
            # Only the leader of the tasks rejects keys, and it takes over the other shards after an election.
            wait_for(lambda: has_one_leader(cluster), "the same leader in all shards")
            with raises_api_error(Overloaded, "DISK_LOW"):
                client.keys.set("other", "")
            (follower,) = cluster.others(cluster.leader())
            with LoadBalancer([follower.ports.service]) as balancer, fleet.run(lambda: balancer.address):
                fleet.wait_until_done()
                assert [result.get(timeout=HANG_TIMEOUT_S) for result in results] == [42, -2]
                assert not celery.backend.cluster.read_key(f"celery-task-meta-{results[0].id}").ttl_ms
                with celery.connection() as connection:
                    assert celery.control.ping(timeout=HANG_TIMEOUT_S, limit=1, connection=connection)
                assert client.namespaces.get("disks.typed").max_attempts == 7
                restart(cluster, Z4_DISK_RESERVE="32MB")
                wait_for_declarations(client, "disks")


def test_new_workers_drain_exhausted_quotas_with_the_smallest_memory_budget(
    tmp_path: Path, directory: Path
) -> None:
    with FaultyCluster(tmp_path, 1) as cluster:
        restart(cluster, Z4_MEMORY_BUDGET="320MB")
        address = cluster.members[0].service_address
        fleet = Fleet("quotas", directory, address)
        fleet.enqueue()
        with Client(address, rpc_timeout=HANG_TIMEOUT_S) as client:
            client.quotas.set(
                "quotas.*", max_tasks=0, max_bytes=0, max_records=0, max_keys=0, max_key_bytes=0
            )
            with fleet.run():
                fleet.wait_until_done()
                assert client.namespaces.get("quotas.typed").max_attempts == 7
                client.quotas.delete("quotas.*")
                wait_for_declarations(client, "quotas")


def test_new_workers_run_during_an_upgrade_while_a_peer_is_down(tmp_path: Path, directory: Path) -> None:
    with FaultyCluster(tmp_path) as cluster:
        old, _new, lost = cluster.members
        run_source(old, source_of(LAST, tmp_path))
        cluster.form()
        lost.kill()
        fleet = Fleet("upgrade", directory, old.service_address)
        fleet.enqueue()
        with (
            LoadBalancer([peer.ports.service for peer in reversed(cluster.members)]) as balancer,
            Client(balancer.address, rpc_timeout=HANG_TIMEOUT_S) as client,
        ):
            # The client probes the new peer. Its next connection leads to the old one.
            client.cluster_info()
            client._connection._transport.disconnect(balancer.address)
            with fleet.run(lambda: balancer.address):
                fleet.wait_until_done()
                wait_for_declarations(client, "upgrade")
