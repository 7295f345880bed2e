"""Runs the workers, and injects one fault at a time into them or into the peers."""

import asyncio
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.far_ahead.ledger import CheckFailed, read_clock_ms
from benchmarks.soak import tasks
from benchmarks.soak.ledger import SoakLedger
from benchmarks.support.network import BridgedCluster
from tests.system.support.peers import FaultyPeer
from z4sql.cli.dev.local_cluster import PeerProcess
from z4sql.client import AsyncClient, Z4Error

PATIENCE_S: Final = 180.0
"""How long a call or a command may keep failing. It is far longer than a fault, and below the retention."""
_WORKER_OPTIONS: Final = ("--concurrency", "20", "--prefetch", "20", "--log-level", "warning")


class Workers:
    """Two worker processes. Only the second one is ever replaced, so that the first one can show a leak."""

    def __init__(self, attempts: Path, log: Path) -> None:
        self._attempts, self._log = attempts, log
        self.processes: list[subprocess.Popen[bytes]] = []
        self.start()
        self.start()

    def start(self) -> None:
        with self._log.open("ab") as log:
            process = subprocess.Popen(
                [Path(sys.executable).with_name("z4-worker"), tasks.__name__, *_WORKER_OPTIONS],
                env=os.environ | {tasks.ATTEMPTS_VARIABLE: str(self._attempts)},
                cwd=Path(__file__).parents[2],
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.processes.append(process)

    def close(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()


class Faults:
    """Injects every kind of fault once per round, in a random order.

    The first peer is never killed, so that it can show a leak.

    Attributes:
        counts: The number of completed faults, by kind.
    """

    def __init__(
        self, cluster: BridgedCluster, client: AsyncClient, workers: Workers, ledger: SoakLedger, seed: int
    ) -> None:
        self._cluster, self._client, self._workers, self._ledger = cluster, client, workers, ledger
        self._random = random.Random(seed)
        self._kinds: dict[str, Callable[[], AbstractAsyncContextManager[None]]] = {
            "leader killed": partial(self._kill_peer, is_leader=True),
            "follower killed": partial(self._kill_peer, is_leader=False),
            "leader paused": partial(self._pause_peer, is_leader=True),
            "follower paused": partial(self._pause_peer, is_leader=False),
            "leader partitioned": partial(self._partition_peer, is_leader=True),
            "follower partitioned": partial(self._partition_peer, is_leader=False),
            "worker killed": partial(self._replace_worker, signal.SIGKILL),
            "worker stopped": partial(self._replace_worker, signal.SIGTERM),
            "worker paused": self._pause_worker,
            "workers partitioned": self._partition_clients,
        }
        self.counts = Counter(dict.fromkeys(self._kinds, 0))

    async def run(self, duration_s: float, max_fault_s: float, log: Path) -> None:
        """Inject faults for `duration_s`, and for longer if the first round is not complete by then.

        Each fault lasts for at most `max_fault_s`, and is preceded by that much time without a fault.
        """
        end_s = time.monotonic() + duration_s
        for kind in self._shuffle_kinds():
            fault_s = self._random.uniform(max_fault_s / 4, max_fault_s)
            await asyncio.sleep(max_fault_s)
            if time.monotonic() >= end_s and all(self.counts.values()):
                return
            self._ledger.start_fault(started_ms := read_clock_ms())
            async with self._kinds[kind]():
                await asyncio.sleep(fault_s)
            await asyncio.to_thread(self._wait_until_recovered)
            self._ledger.finish_fault(read_clock_ms())
            self.counts[kind] += 1
            with log.open("a") as file:
                file.write(f"{started_ms} to {read_clock_ms()}: {kind} for {fault_s:.1f} s\n")

    def _shuffle_kinds(self) -> Iterator[str]:
        while True:
            yield from self._random.sample(list(self._kinds), len(self._kinds))

    def _wait_until_recovered(self) -> None:
        self._cluster.wait_ready()
        for peer in self._cluster.peers:
            self._cluster.wait_sql(peer)

    @asynccontextmanager
    async def _kill_peer(self, *, is_leader: bool) -> AsyncIterator[None]:
        peer = await self._choose_peer(self._cluster.members[1:], is_leader)
        peer.kill()
        yield
        peer.start()

    @asynccontextmanager
    async def _pause_peer(self, *, is_leader: bool) -> AsyncIterator[None]:
        peer = await self._choose_peer(self._cluster.members, is_leader)
        assert peer.pid is not None
        with _pause(peer.pid):
            yield

    @asynccontextmanager
    async def _partition_peer(self, *, is_leader: bool) -> AsyncIterator[None]:
        peer = await self._choose_peer(self._cluster.members, is_leader)
        self._cluster.part(peer, self._cluster.others(peer))
        yield
        self._cluster.heal()

    @asynccontextmanager
    async def _replace_worker(self, number: signal.Signals) -> AsyncIterator[None]:
        worker = self._workers.processes.pop()
        try:
            worker.send_signal(number)
            await asyncio.to_thread(worker.wait, PATIENCE_S)
        finally:
            worker.kill()
        yield
        self._workers.start()

    @asynccontextmanager
    async def _pause_worker(self) -> AsyncIterator[None]:
        with _pause(self._random.choice(self._workers.processes).pid):
            yield

    @asynccontextmanager
    async def _partition_clients(self) -> AsyncIterator[None]:
        with self._cluster.cut_off_clients():
            yield

    async def _choose_peer(self, candidates: Sequence[FaultyPeer], is_leader: bool) -> FaultyPeer:
        """Return a random candidate, after moving the leadership to it or away from it if necessary."""
        peer = self._random.choice(candidates)
        other = self._random.choice([one for one in self._cluster.peers if one is not peer])
        leader_id = ""
        with suppress(Z4Error):
            leader_id = (await self._client.cluster_info()).leader_id
        if not leader_id or (leader_id == peer.name) != is_leader:
            leader = peer if is_leader else other
            await _run_z4t(leader, "leader", "move", leader.name)
        return peer


@contextmanager
def _pause(pid: int) -> Iterator[None]:
    """Pause a process and its children."""
    os.killpg(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.killpg(pid, signal.SIGCONT)


async def _run_z4t(peer: PeerProcess, *arguments: str) -> None:
    """Run an idempotent command against one peer, and retry until it succeeds."""
    command = [str(Path(sys.executable).with_name("z4t")), "-t", peer.service_address, *arguments]
    deadline_s = time.monotonic() + PATIENCE_S
    run = partial(subprocess.run, command, capture_output=True, text=True, timeout=PATIENCE_S)
    while (result := await asyncio.to_thread(run)).returncode:
        if time.monotonic() > deadline_s:
            raise CheckFailed(f"z4t {' '.join(arguments)} keeps failing: {result.stderr}")
        await asyncio.sleep(1)
