"""Tests that hundreds of concurrent consumers cause no starvation or unbounded memory use."""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.clusters import three_peers  # noqa: F401
from tests.metrics import read_metrics
from tests.waiting import HANG_TIMEOUT_S, until, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess
from z4sql.client import AsyncClient

# This process can be too busy to reconnect within the tests' short timeout, after which tasks are repeated.
pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_reconnect_timeout]

CONSUMERS_PER_CLIENT = 50
CREDIT = 4


def leader_of(cluster: LocalCluster) -> PeerProcess:
    return wait_for(
        lambda: next(
            (peer for peer in cluster.peers if read_metrics(peer.ports.metrics)["z4_is_leader"]), None
        ),
        "a leader",
    )


def resident_mib(process: int | None) -> float:
    fields = Path(f"/proc/{process}/status").read_text()
    return int(fields.split("VmRSS:")[1].split()[0]) / 1024


class Crowd:
    """A set of concurrent consumers, one for each item of ``namespaces``.

    It records which tasks each consumer receives, and how late the tasks arrive.
    """

    def __init__(self, addresses: list[str], namespaces: list[str]) -> None:
        self.received_tasks: list[Counter[str]] = [Counter() for _ in namespaces]
        self.lateness_s: list[float] = []
        self._addresses = addresses
        self._namespaces = namespaces

    @contextlib.asynccontextmanager
    async def consuming(self) -> AsyncIterator[None]:
        async with contextlib.AsyncExitStack() as stack:
            running = []
            for number, namespace in enumerate(self._namespaces):
                if number % CONSUMERS_PER_CLIENT == 0:
                    index = number // CONSUMERS_PER_CLIENT % len(self._addresses)
                    addresses = self._addresses[index:] + self._addresses[:index]
                    client = await stack.enter_async_context(
                        AsyncClient(addresses, rpc_timeout=HANG_TIMEOUT_S)
                    )
                running.append(asyncio.create_task(self._consume(client, number, namespace)))
            try:
                yield
            finally:
                for task in running:
                    task.cancel()
                await asyncio.wait(running)

    async def _consume(self, client: AsyncClient, number: int, namespace: str) -> None:
        async with client.consume(namespace, prefetch=CREDIT, name=f"worker{number}") as tasks:
            async for delivery in tasks:
                self.received_tasks[number][delivery.task.id] += 1
                self.lateness_s.append(time.time() - delivery.task.deliver_at.timestamp())
                await asyncio.sleep(0.005)
                await delivery.ack()

    async def wait_for_tasks(self, count: int) -> None:
        """Wait until ``count`` tasks have been delivered."""
        await until(lambda: len(self.lateness_s) >= count, f"{count} tasks")

    @property
    def ids(self) -> Counter[str]:
        return sum(self.received_tasks, Counter())


@pytest.mark.parametrize("number", [60, pytest.param(500, marks=pytest.mark.scenario)])
def test_consumers_of_one_namespace_share_tasks_without_starvation(
    cluster: LocalCluster, number: int
) -> None:
    asyncio.run(share(cluster, number))


async def share(cluster: LocalCluster, number: int) -> None:
    namespace, leader = f"shared-{number}", leader_of(cluster)
    addresses = [peer.service_address for peer in cluster.peers]
    memory = resident_mib(leader.pid)
    crowd = Crowd(addresses, [namespace] * number)
    async with AsyncClient(addresses, rpc_timeout=HANG_TIMEOUT_S) as client, crowd.consuming():
        await until(
            lambda: read_metrics(leader.ports.metrics)["z4_consumers"] == number, f"{number} consumers"
        )
        created: list[str] = []
        while len(created) < 5 * number:
            # Create fewer tasks than there are consumers, so that each round must reach different ones.
            created += await asyncio.gather(*(client.create(namespace) for _ in range(number // 4)))
            await crowd.wait_for_tasks(len(created))
    assert crowd.ids == Counter(created), "each task must arrive once"
    counts = [received_tasks.total() for received_tasks in crowd.received_tasks]
    assert min(counts) >= 2 and max(counts) <= 10, sorted(counts)
    assert resident_mib(leader.pid) - memory < 200 + 0.3 * number


@pytest.mark.parametrize("number", [60, pytest.param(500, marks=pytest.mark.scenario)])
def test_consumers_of_many_namespaces_are_served_concurrently(cluster: LocalCluster, number: int) -> None:
    asyncio.run(run_concurrently(cluster, number))


async def run_concurrently(cluster: LocalCluster, number: int) -> None:
    leader = leader_of(cluster)
    addresses = [peer.service_address for peer in cluster.peers]
    memory = resident_mib(leader.pid)
    namespaces = [f"own-{number}-{position}" for position in range(number)]
    crowd = Crowd(addresses, [*namespaces, *namespaces])
    per_namespace = 6
    async with AsyncClient(addresses, rpc_timeout=HANG_TIMEOUT_S) as client, crowd.consuming():
        await until(
            lambda: read_metrics(leader.ports.metrics)["z4_consumers"] == 2 * number,
            f"{2 * number} consumers",
        )
        created: list[str] = []
        for _ in range(per_namespace):
            created += await asyncio.gather(*(client.create(namespace) for namespace in namespaces))
        await crowd.wait_for_tasks(len(created))
    assert crowd.ids == Counter(created), "each task must arrive once"
    for position in range(number):
        assert (
            crowd.received_tasks[position].total() + crowd.received_tasks[number + position].total()
            == per_namespace
        )
    assert resident_mib(leader.pid) - memory < 200 + 0.6 * number
