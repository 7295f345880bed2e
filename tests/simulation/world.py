"""One run of the simulation: a cluster forms, a script disturbs it, and it must recover completely."""

import asyncio
import gc
import random
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from raftcore import CoreConfig, HostConfig
from tests.simulation import checks
from tests.simulation.application import Application
from tests.simulation.cluster import OPERATOR_IP, SimulatedCluster
from tests.simulation.faults import Faults
from tests.simulation.plan import Plan
from tests.simulation.procedures import Operator
from tests.simulation.virtual.clock import CLOCK, START_S
from tests.simulation.virtual.substitutes import substitute
from tests.simulation.waiting import describe_wait, wait_until_resolved

_MAX_RUN_S = 900

Script = Callable[["PeerWorld"], Awaitable[None]]


class PeerWorld:
    """A cluster and its environment. An operating system process can run only one world."""

    def __init__(self, plan: Plan, directory: Path) -> None:
        random.seed(plan.seed)
        _configure_logs(plan)
        self.cluster = SimulatedCluster(plan, directory)
        self.operator = Operator(self.cluster)
        self.faults = Faults(self.cluster)
        self._application = Application(self.cluster)

    def run(self, script: Script) -> None:
        """Run until the end or the first failure. The cluster's journal has the result."""
        journal = self.cluster.journal
        journal.write(str(self.cluster.plan))
        main = self.cluster.spawn("operator", OPERATOR_IP).create_task(self._run(script))
        CLOCK.call_at(START_S + _MAX_RUN_S, lambda: journal.fail(f"the run hangs in {describe_wait(main)}"))
        while not (main.done() or journal.failure):
            CLOCK.run_next_event()
        if main.done() and main.exception():
            journal.fail("operator", main.exception())
        if journal.failure:
            self.cluster.log_replicas()
        else:
            gc.collect()  # This reports the exceptions that no task has retrieved.

    async def _run(self, script: Script) -> None:
        self.faults.schedule(self.cluster.plan.formation_faults)
        for machine in self.cluster.machines:
            machine.start()
        await self.operator.wait_until_healthy()
        await self.faults.wait_until_ended()
        await self.operator.wait_until_healthy()
        await self._application.start()
        await script(self)
        await self.faults.wait_until_ended()
        self.cluster.journal.write("The faults have ended.")
        await self._verify_recovery()
        await asyncio.gather(*(machine.stop() for machine in self.cluster.machines))

    async def _verify_recovery(self) -> None:
        cluster, operator = self.cluster, self.operator
        await operator.wait_until_healthy()
        further = await operator.grow()
        await operator.wait_until_healthy()
        assert await operator.shrink(further), "a healthy cluster cannot remove a peer"
        await self._application.finish()
        await operator.wait_until_healthy()
        await wait_until_resolved(partial(checks.find_lag, cluster))
        checks.assert_equal_replicas(cluster)
        await wait_until_resolved(partial(checks.find_leak, cluster))


async def follow_plan(world: PeerWorld) -> None:
    """Run the rounds of a random plan. A round does not wait for the cluster to recover from the last."""
    rng = world.cluster.rng
    for each in world.cluster.plan.rounds:
        world.faults.schedule(each.faults)
        await world.operator.run(each.procedure)
        await asyncio.sleep(0.2 + rng.choice((0, 0.5, 2)) * rng.random())


def _configure_logs(plan: Plan) -> None:
    """Apply the options of raftcore for which a peer has no settings."""
    substitute("z4sql.server.wiring.CoreConfig", partial(CoreConfig, max_append_bytes=plan.max_append_bytes))
    if plan.has_short_log:
        config = partial(HostConfig, trailing_entries=checks.TRAILING_ENTRIES, state_sync_interval_s=4.0)
        substitute("z4sql.server.wiring.HostConfig", config)
