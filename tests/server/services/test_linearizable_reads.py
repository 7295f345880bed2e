"""Every call that reads a peer's local state sees all confirmed writes if it is linearizable."""

import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.cli.runner import run_cli
from tests.follower_lag.sitecustomize import LAG_US
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client
from z4sql.client.connections.http_connection import BlockingConnection

pytestmark = [pytest.mark.system, pytest.mark.expensive]


@pytest.fixture(scope="module")
def peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("reads"), free_ports(2), sql=False) as cluster:
        cluster.form()
        yield cluster


@pytest.fixture
def follower(peers: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the address of a follower, with which all clients stay as they can after an election."""
    with Client(peers.peers[0].service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
        leader = wait_for(lambda: client.cluster_info().leader_id)
    address = next(peer.service_address for peer in peers.peers if peer.name != leader)
    find_leader = BlockingConnection.leader

    async def choose_follower(connection: BlockingConnection, timeout_s: float) -> str:
        await find_leader(connection, timeout_s)
        return address

    monkeypatch.setattr(BlockingConnection, "leader", choose_follower)
    return address


@pytest.fixture
def client(follower: str) -> Iterator[Client]:
    with Client(follower, rpc_timeout=HANG_TIMEOUT_S) as client:
        yield client


def create(client: Client, number: int) -> None:
    client.create("n", metadata={"number": str(number)})


def set_attempts(client: Client, number: int) -> None:
    client.namespaces.set("n", max_attempts=number)


def set_limit(client: Client, number: int) -> None:
    client.namespaces.set_limit("n", "k", max_concurrency=number)


def set_schedule(client: Client, number: int) -> None:
    client.schedules.set("s", name="s", cron="0 0 1 1 *", metadata={"number": str(number)})


def set_quota(client: Client, number: int) -> None:
    client.quotas.set("q*", max_tasks=number)


def set_key_quota(client: Client, number: int) -> None:
    client.quotas.set("q*", max_keys=number)


CASES: list[tuple[Callable[[Client, int], None], str]] = [
    (create, "task list n"),
    (create, "export n"),
    (set_attempts, "namespace list"),
    (set_attempts, "namespace get n"),
    (set_limit, "limit list n"),
    (set_limit, "limit get n k"),
    (set_schedule, "schedule list"),
    (set_schedule, "schedule get s"),
    (set_quota, "quota list"),
    (set_quota, "quota get q*"),
    (set_key_quota, "quota list"),
]


@pytest.mark.parametrize(("write", "command"), CASES)
def test_linearizable_read_on_a_follower_sees_the_latest_write(
    client: Client, follower: str, write: Callable[[Client, int], Any], command: str
) -> None:
    """``z4t`` passes the flag to the Python client, so this covers both."""
    first = 654_000 + 2 * CASES.index((write, command))
    # The first write creates the object. Reading a missing object would catch up even without the flag.
    for number in (first, first + 1):
        write(client, number)
        done = run_cli("z4t", "-t", follower, "-o", "json", *command.split(), "--linearizable")
        assert str(number) in done.stdout, done


def test_local_read_in_a_test_cluster_is_stale_after_every_write(client: Client) -> None:
    """The first write follows a quiet period, and the others follow a batch that was just applied."""
    delays_s = []
    for _ in range(4):
        started_s = time.monotonic()
        task_id = client.create("lagging")
        wait_for(lambda task_id=task_id: task_id in [task.id for task in client.list("lagging")])
        delays_s.append(time.monotonic() - started_s)

    # The follower also catches up whenever it confirms that it is recent, which it does every 30 s.
    assert sum(delay_s < LAG_US / 1e6 for delay_s in delays_s) <= 1


def test_quota_can_be_deleted_through_a_follower_as_soon_as_it_is_set(client: Client, follower: str) -> None:
    client.quotas.set("brief", max_tasks=1)
    assert run_cli("z4t", "-t", follower, "quota", "delete", "brief").returncode == 0
    assert not list(client.quotas.list("brief", linearizable=True))
