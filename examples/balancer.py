"""Load balancers that share a table of flows: whichever of them gets a packet knows where its flow goes.

Start two, each in a shell of its own, with the service addresses of a cluster's peers:

    python examples/balancer.py a 127.0.0.1:6355,127.0.0.1:6365
    python examples/balancer.py b 127.0.0.1:6355,127.0.0.1:6365

Each takes 500 new flows a second, chooses a server for each, and follows those of the other. A line a second
tells how long after a flow came it was known to the other one. Kill the peer that leads: nothing is lost.
Kill one of them: its flows end a few seconds later, with its lease.
"""

import asyncio
import sys
import time
from collections import deque
from contextlib import suppress
from datetime import timedelta
from itertools import count

from z4sql.client import AsyncClient, PreconditionFailed

SERVERS = [f"10.1.0.{number}:80" for number in range(1, 9)]
FLOWS_A_SECOND = 500
FLOW_S = 5.0
"""How long a flow lasts."""
BATCH = 400


class Balancer:
    def __init__(self, name: str) -> None:
        self.name = name
        self.delays_s: list[float] = []
        """Of the others' flows: from when they came to when they were known here."""
        self.lost = 0
        self.waiting: dict[str, str | None] = {}
        """New flows with their servers, and None for those that ended: to be told to the others."""
        self.own: dict[str, str] = {}
        """Server of each flow, and when it came."""

    def changed(self, flow: str, told: bytes | None) -> None:
        """What the cluster says of a flow, of this balancer's or another's."""
        is_own = flow.startswith(f"flows/{self.name}/")
        if told is None:
            self.lost += is_own and flow in self.own
        elif not is_own:
            self.delays_s.append(time.time() - float(told.split()[1]))

    async def take(self) -> None:
        """Traffic. A real balancer would look a packet's flow up in the table first."""
        began_s, flows = time.time(), deque[tuple[float, str]]()
        for number in count():
            came_s = began_s + number / FLOWS_A_SECOND
            await asyncio.sleep(max(0, came_s - time.time()))
            flow = f"flows/{self.name}/{number}"
            self.own[flow] = self.waiting[flow] = f"{SERVERS[number % len(SERVERS)]} {came_s:.6f}"
            flows.append((came_s, flow))
            while came_s - flows[0][0] > FLOW_S:
                _, ended = flows.popleft()
                del self.own[ended]
                self.waiting[ended] = None

    async def tell(self, client: AsyncClient) -> None:
        """One batch after the other, each with all that came meanwhile."""
        async with client.keys.lease(f"balancer/{self.name}", ttl=timedelta(seconds=3)) as lease:
            while True:
                if lease.lost.is_set():  # The lease may have expired, and this balancer's flows with it.
                    lease.lost.clear()
                    self.waiting = {**self.own, **self.waiting}
                batch = {flow: self.waiting.pop(flow) for flow in list(self.waiting)[:BATCH]}
                try:
                    if batch:
                        await client.keys.write(batch, lease=lease.name)
                        continue
                except PreconditionFailed:
                    self.waiting = {**batch, **self.waiting}
                await asyncio.sleep(0.001)


async def main(name: str, endpoints: str) -> None:
    balancer = Balancer(name)
    async with (
        AsyncClient(endpoints.split(","), timeout_s=60) as client,
        client.keys.mirror("flows/", balancer.changed) as flows,
        asyncio.TaskGroup() as tasks,
    ):
        balancer.delays_s.clear()  # Flows of the time before.
        tasks.create_task(balancer.take())
        tasks.create_task(balancer.tell(client))
        while True:
            await asyncio.sleep(1)
            delays_s, balancer.delays_s = sorted(balancer.delays_s), []
            followed = "nobody else is there"
            if delays_s:
                p99_ms = delays_s[int(len(delays_s) * 0.99)] * 1000
                followed = f"followed {len(delays_s)} new ones, 99 of 100 within {p99_ms:.0f} ms"
            print(f"{name}: {len(flows)} flows, {len(balancer.own)} mine, {balancer.lost} lost; {followed}")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    with suppress(KeyboardInterrupt):
        asyncio.run(main(*sys.argv[1:]))
