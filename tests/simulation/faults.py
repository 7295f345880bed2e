"""Temporary faults of processes, links and disks."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from tests.simulation.cluster import APPLICATION_IP, SimulatedCluster
from tests.simulation.journal import Event
from tests.simulation.machine import Machine
from tests.simulation.virtual.clock import CLOCK
from tests.simulation.virtual.network import Congestion

_STEP_EVENTS = ("cluster_", "host_", "member_", "placement_", "replica_", "shard_", "snapshot_")
"""The prefixes of the log events that report a step of a procedure."""
_MAX_STEPS = 10
_STEP_TIMEOUT_S = 2.0
"""How long a fault waits for a further step before it strikes anyway."""
_STARTUP_S = 0.7


class Faults:
    """Injects faults. Each kind is a method that returns when the fault has ended."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._rng = cluster.rng
        self._tasks: list[asyncio.Task[None]] = []

    def schedule(self, kinds: Iterable[str]) -> None:
        """Inject a fault of each kind soon, in the background."""
        self._tasks += [
            self._cluster.journal.watch(asyncio.create_task(self._inject(kind))) for kind in kinds
        ]

    async def wait_until_ended(self) -> None:
        await asyncio.gather(*self._tasks)

    async def _inject(self, kind: str) -> None:
        cluster, rng = self._cluster, self._rng
        if cluster.plan.is_dense or rng.random() < 0.5:
            actor = await self._wait_for_steps(rng.randint(1, _MAX_STEPS))
            await asyncio.sleep(rng.choice((0, 0.01, 0.1)) * rng.random())
        else:
            actor = None
            await asyncio.sleep(rng.uniform(0, 2))
        machine = actor if actor and rng.random() < 0.6 else cluster.choose_machine()
        if machine.process is None or machine.maintenance.locked():
            # The fault waits for a peer that it can strike.
            await self._inject(kind)
            return
        duration_s = rng.choice((0.3, 1, 2, 4, 7)) * rng.uniform(0.7, 1.3)
        cluster.journal.write(f"FAULT {kind} {machine.name} for {duration_s:.1f} s")
        await getattr(self, kind)(machine, duration_s)

    async def _wait_for_steps(self, count: int) -> Machine | None:
        """Wait until the peers have logged ``count`` steps, and return the machine that logged the last."""
        events: asyncio.Queue[Event] = asyncio.Queue()
        self._cluster.journal.subscribers.append(events)
        name = ""
        with suppress(TimeoutError):
            for _ in range(count):
                async with asyncio.timeout(_STEP_TIMEOUT_S):
                    while not (event := await events.get()).name.startswith(_STEP_EVENTS):
                        pass
                name = event.process
        self._cluster.journal.subscribers.remove(events)
        return next((machine for machine in self._cluster.machines if machine.name == name), None)

    # Processes

    async def kill(self, machine: Machine, duration_s: float) -> None:
        async with machine.maintenance:
            machine.kill()
            await _start_later(machine, duration_s)

    async def cut_power(self, machine: Machine, duration_s: float) -> None:
        async with machine.maintenance:
            machine.cut_power()
            await _start_later(machine, duration_s)

    async def restart(self, machine: Machine, duration_s: float) -> None:
        async with machine.maintenance:
            await machine.stop()
            await _start_later(machine, duration_s)

    async def freeze(self, machine: Machine, duration_s: float) -> None:
        machine.process.freeze(duration_s)
        await asyncio.sleep(duration_s)

    # Links

    async def isolate(self, machine: Machine, duration_s: float) -> None:
        """Cut the links to all other peers, and possibly the link to the application."""
        ips = self._list_other_ips(machine) + self._rng.choice(([], [APPLICATION_IP]))
        await self._cut(machine, ips, duration_s)

    async def cut_link(self, machine: Machine, duration_s: float) -> None:
        await self._cut(machine, [self._rng.choice(self._list_other_ips(machine))], duration_s)

    async def congest(self, machine: Machine, duration_s: float) -> None:
        share, delay_s = self._rng.choice(((0.1, 0.2), (0.05, 1.0), (1.0, 0.1)))
        congestion = Congestion(machine.ip, share, delay_s)
        self._cluster.network.congestions.append(congestion)
        await asyncio.sleep(duration_s)
        self._cluster.network.congestions.remove(congestion)

    async def reset_connections(self, machine: Machine, _duration_s: float) -> None:
        for connection in machine.process.connections:
            if self._rng.random() < 0.7:
                connection.reset()

    def _list_other_ips(self, machine: Machine) -> list[str]:
        return [other.ip for other in self._cluster.machines if other is not machine]

    async def _cut(self, machine: Machine, ips: list[str], duration_s: float) -> None:
        links = [{machine.ip, ip} for ip in ips]
        self._cluster.network.cut_links += links
        await asyncio.sleep(duration_s)
        for link in links:
            self._cluster.network.cut_links.remove(link)

    # Disks

    async def slow_disk(self, machine: Machine, duration_s: float) -> None:
        disk = machine.process.disk
        disk.sync_s = self._rng.choice((0.1, 0.4))
        await asyncio.sleep(duration_s)
        disk.sync_s = self._cluster.plan.sync_s

    async def hang_disk(self, machine: Machine, duration_s: float) -> None:
        machine.process.disk.hangs_until_s = CLOCK.now_s + duration_s
        await asyncio.sleep(duration_s)


async def _start_later(machine: Machine, duration_s: float) -> None:
    """Start a peer in time for it to have caught up after about ``duration_s``."""
    await asyncio.sleep(_STARTUP_S + duration_s / 2)
    machine.start()
