"""A machine that runs one peer."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING

from raftcore import FIRST_SHARD, HostClocks, ReplicaStatus, ShardId
from raftcore.host.runner import ReplicaRunner
from tests.simulation.virtual.clock import CLOCK
from tests.simulation.virtual.process import Process
from tests.simulation.waiting import RECOVERY_S, describe_wait, poll
from z4sql.server import config
from z4sql.server.peer import Peer

if TYPE_CHECKING:
    from tests.simulation.cluster import SimulatedCluster


class Machine:
    """The name, the address and the files of a peer, and its process while it runs."""

    def __init__(self, cluster: SimulatedCluster, name: str) -> None:
        self.name = name
        self.ip = cluster.assign_ip(name)
        self.process: Process | None = None
        self.peer: Peer | None = None
        self.bootstraps = False
        self.maintenance = asyncio.Lock()
        """The lock that a fault or a procedure holds from stopping the peer until starting it again."""
        self._cluster = cluster
        self._directory = cluster.choose_directory()

    @property
    def address(self) -> str:
        return f"{self.ip}:6356"

    @property
    def replicas(self) -> dict[ShardId, ReplicaRunner]:
        return self.peer.host._context.runners if self.peer else {}

    @property
    def readiness(self) -> str:
        return self.peer._cluster.health.state if self.peer else "down"

    def status(self, shard: ShardId = FIRST_SHARD) -> ReplicaStatus | None:
        return self.peer.host.status(shard) if self.peer else None

    def start(self) -> None:
        assert self.process is None
        self._cluster.network.powered_off.discard(self.ip)
        self._directory.mkdir(exist_ok=True)
        self._stopping = asyncio.Event()
        self.process = self._cluster.spawn(self.name, self.ip)
        self._main = self._cluster.journal.watch(self.process.create_task(self._serve()))

    async def stop(self) -> None:
        """Stop the peer as SIGTERM does, and wait for its exit."""
        self.process.call_soon(self._stopping.set)
        assert await poll(self._main.done, RECOVERY_S), f"{self.name} hangs in {describe_wait(self._main)}"
        self.kill()

    def kill(self) -> None:
        process, self.process, self.peer = self.process, None, None
        process.kill()
        source, self._directory = self._directory, self._cluster.choose_directory()
        process.disk.salvage(source, self._directory)

    def cut_power(self) -> None:
        self._cluster.network.powered_off.add(self.ip)
        self.process.disk.drop_unsynced_writes()
        self.kill()

    def erase(self) -> None:
        """Give the stopped peer empty directories."""
        self._directory = self._cluster.choose_directory()
        self.bootstraps = False

    def move(self) -> None:
        """Give the stopped peer a new address."""
        self.ip = self._cluster.assign_ip(self.name)

    async def _serve(self) -> None:
        """Run the peer like `z4sql.server.main`. A fatal error is logged, which fails the run."""
        boot_us = self._cluster.rng.randrange(10**11)
        self.peer = peer = Peer(self._load_settings(), HostClocks(lambda: boot_us + int(CLOCK.now_s * 1e6)))
        await peer.start()
        await self._stopping.wait()
        await peer.stop()
        remaining = asyncio.all_tasks() - {asyncio.current_task()}
        for task in remaining:
            task.cancel()
        await asyncio.gather(*remaining, return_exceptions=True)
        while self.process.threads:
            await asyncio.sleep(0.01)

    def _load_settings(self) -> config.Settings:
        plan = self._cluster.plan
        flags = {
            "peer_id": self.name,
            "peer_advertise_addr": self.address,
            "db_data_dir": self._directory / "db",
            "peer_data_dir": self._directory / "log",
            "insecure": True,
            "sql_enabled": False,
            "bootstrap_cluster": self.bootstraps,
            "election_timeout": f"{plan.election_timeout_s}s",
            "heartbeat_interval": f"{min(1000, 250 * plan.election_timeout_s)}ms",
        }
        if plan.uses_join:
            flags["join"] = ",".join(machine.address for machine in self._cluster.machines)
        settings = config.load(flags, {})
        if plan.is_dense:
            return replace(settings, scrub_interval=timedelta(0), rewrite_interval=timedelta(0))
        # The times of files are real, so every restart also makes a rewrite due.
        return replace(settings, scrub_interval=timedelta(seconds=30))
