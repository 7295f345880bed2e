"""Tests that a worker's handlers survive a short outage, and stop before a leader releases their tasks."""

import asyncio
import signal
import sys
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.client.breaking_proxy import BreakingProxy
from tests.system.support.peers import FaultyCluster
from tests.waiting import HANG_TIMEOUT_S, until
from z4sql.client import AsyncClient
from z4sql.server.delivery.consumers.sessions import LONG_RECONNECT_TIMEOUT_S

pytestmark = [
    pytest.mark.system,
    pytest.mark.expensive,
    pytest.mark.real_reconnect_timeout,
    pytest.mark.real_follower_delay,
    pytest.mark.failover,
    pytest.mark.real_timers,
]

OUTAGE_S = 20
KINDS = ("async", "process")
PROGRAM = """
import asyncio, os, sys, time
from pathlib import Path
from z4sql.client import Worker
from z4sql.client.connections.discovery import Discovery

Discovery.addresses = property(lambda self: self.endpoints)  # The worker must not bypass its proxies.
worker = Worker(sys.argv[1].split(","), import_path="jobs:worker", grace=0)

def work(kind):
    with open("starts", "a") as file:
        print(kind, file=file)
    while not os.path.exists("finish"):
        Path(kind).touch()
        yield 0.1

@worker.handler(sys.argv[2] + ".async")
async def run_async(task):
    for pause_s in work("async"):
        await asyncio.sleep(pause_s)

@worker.handler(sys.argv[2] + ".process", process=True, concurrency=1)
def run_process(task):
    for pause_s in work("process"):
        time.sleep(pause_s)

if __name__ == "__main__":
    worker.run()
"""


@dataclass
class BusyWorker:
    """A worker process with default leases, which is running one task in each kind of handler."""

    client: AsyncClient
    directory: Path
    proxies: Sequence[BreakingProxy]
    task_ids: dict[str, str]
    process: asyncio.subprocess.Process

    def partition(self, fault: str) -> None:
        """Make the worker's connections "break" or fall "silent". Any other value heals the network."""
        for proxy in self.proxies:
            proxy.drops_all, proxy.rejects_connections = fault == "silent", fault == "break"
            if fault != "silent":
                proxy.disconnect_all()

    async def check_survival(self) -> None:
        (self.directory / "finish").touch()
        for namespace, task_id in self.task_ids.items():
            await self.client.wait(namespace, task_id, timeout=HANG_TIMEOUT_S)
        assert sorted((self.directory / "starts").read_text().split()) == list(KINDS)

    async def check_takeover(self, cut_off_s: float) -> None:
        async with self.client.consume(list(self.task_ids)) as rival, asyncio.timeout(HANG_TIMEOUT_S):
            await anext(rival)
            received_s = time.time()
            await anext(rival)
        await asyncio.sleep(1)  # A handler that is still running would touch its file.
        for kind in KINDS:
            assert cut_off_s + OUTAGE_S < (self.directory / kind).stat().st_mtime < received_s


@pytest.fixture(scope="module")
def formed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FaultyCluster]:
    with FaultyCluster(tmp_path_factory.mktemp("outages")) as cluster:
        cluster.form()
        yield cluster


@pytest.fixture
def peers(formed: FaultyCluster) -> FaultyCluster:
    formed.revive()
    return formed


@asynccontextmanager
async def start_worker(
    peers: FaultyCluster, directory: Path, *, is_proxied: bool, relay: str = ""
) -> AsyncIterator[BusyWorker]:
    addresses, name = [peer.service_address for peer in peers.peers], directory.name
    (directory / "jobs.py").write_text(PROGRAM)
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(AsyncClient(addresses, rpc_timeout=HANG_TIMEOUT_S))
        targets = [relay] if relay else addresses
        proxies = [await stack.enter_async_context(BreakingProxy(one)) for one in targets if is_proxied]
        task_ids = {f"{name}.{kind}": await client.create(f"{name}.{kind}") for kind in KINDS}
        endpoints = ",".join([proxy.address for proxy in proxies] or addresses)
        process = await asyncio.create_subprocess_exec(
            sys.executable, "jobs.py", endpoints, name, cwd=directory
        )
        stack.push_async_callback(process.wait)
        stack.callback(lambda: process.kill() if process.returncode is None else None)
        await until(lambda: all((directory / kind).exists() for kind in KINDS), "the handlers")
        yield BusyWorker(client, directory, proxies, task_ids, process)


@pytest.mark.scenario_after(1)
@pytest.mark.parametrize(
    ("fault", "outage_s"), [("kill", 5), ("kill", OUTAGE_S), ("pause", OUTAGE_S), ("stop", OUTAGE_S)]
)
async def test_handlers_survive_a_loss_of_quorum(
    peers: FaultyCluster, tmp_path: Path, fault: str, outage_s: int
) -> None:
    async with start_worker(peers, tmp_path, is_proxied=False) as worker:
        leader = peers.leader()
        paused = peers.others(leader)[:1] + [leader] * (fault == "pause")
        for peer in paused:
            peer.send_signal(signal.SIGSTOP)
        outage = asyncio.create_task(asyncio.sleep(outage_s))
        if fault != "pause":
            await asyncio.to_thread(leader.kill if fault == "kill" else leader.stop)
        await outage
        for peer in paused:
            peer.send_signal(signal.SIGCONT)
        if outage_s == OUTAGE_S:  # The handlers must outlast the deadline that applied during the outage.
            await asyncio.sleep(LONG_RECONNECT_TIMEOUT_S - OUTAGE_S + 2)
        await worker.check_survival()


@pytest.mark.scenario
@pytest.mark.parametrize("fault", ["break", "silent"])
async def test_handlers_survive_a_partition_of_their_worker(
    peers: FaultyCluster, tmp_path: Path, fault: str
) -> None:
    async with start_worker(peers, tmp_path, is_proxied=True) as worker:
        worker.partition(fault)
        await asyncio.sleep(OUTAGE_S)
        worker.partition("none")
        await asyncio.sleep(LONG_RECONNECT_TIMEOUT_S - OUTAGE_S + 2)
        await worker.check_survival()


@pytest.mark.scenario
@pytest.mark.parametrize(("fault", "has_failover"), [("break", False), ("silent", False), ("silent", True)])
async def test_partitioned_worker_stops_its_handlers_before_a_leader_releases_their_tasks(
    peers: FaultyCluster, tmp_path: Path, fault: str, has_failover: bool
) -> None:
    async with start_worker(peers, tmp_path, is_proxied=True) as worker:
        cut_off_s = time.time()
        worker.partition(fault)
        if has_failover:
            peers.leader().kill()
        await worker.check_takeover(cut_off_s)


@pytest.mark.scenario
@pytest.mark.parametrize("fault", ["break", "stop"])
async def test_leader_waits_for_a_worker_whose_stream_a_follower_relayed(
    peers: FaultyCluster, tmp_path: Path, fault: str
) -> None:
    """If the follower closed its own stream cleanly, the leader would release the tasks immediately."""
    follower = peers.others(peers.leader())[0]
    async with start_worker(peers, tmp_path, is_proxied=True, relay=follower.service_address) as worker:
        cut_off_s = time.time()
        if fault == "stop":
            await asyncio.to_thread(follower.stop)
        else:
            worker.partition(fault)
        await worker.check_takeover(cut_off_s)


@pytest.mark.scenario_after(1)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=lambda number: number.name)
async def test_release_waits_for_a_crashed_worker_but_not_for_one_that_shut_down(
    peers: FaultyCluster, tmp_path: Path, number: signal.Signals
) -> None:
    async with (
        start_worker(peers, tmp_path, is_proxied=False) as worker,
        worker.client.consume(list(worker.task_ids), limit=len(KINDS)) as rival,
        asyncio.timeout(HANG_TIMEOUT_S),
    ):
        started_s = time.monotonic()
        worker.process.send_signal(number)
        async for delivery in rival:
            if number is signal.SIGKILL:
                assert time.monotonic() - started_s > LONG_RECONNECT_TIMEOUT_S - 1
            else:
                task = await worker.client.get(delivery.task.namespace, delivery.task.id, linearizable=True)
                assert any("the worker stopped" in event.detail for event in task.events), task.events
