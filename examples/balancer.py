"""Load balancers that share a flow table, so that any of them can route a packet of any flow.

Start two in separate shells, with the service addresses of a cluster's peers:

    python examples/balancer.py a 127.0.0.1:6355,127.0.0.1:6365
    python examples/balancer.py b 127.0.0.1:6355,127.0.0.1:6365

Each balancer accepts 100 new flows per second, assigns a server to each, and mirrors the other's flows. Once
per second, it prints how long the other's flows took to reach it. If you kill the leader, no flow is lost. If
you kill a balancer, its flows expire with its lease about ten seconds later.
"""

import asyncio
import sys
import time
from collections import deque
from contextlib import suppress
from itertools import count

from z4sql.client import AsyncClient, PreconditionFailed

SERVERS = [f"10.1.0.{number}:80" for number in range(1, 9)]
FLOWS_PER_SECOND = 100
FLOW_LIFETIME_S = 5.0
"""The lifetime of a flow, in seconds."""
BATCH_SIZE = 400


class Balancer:
    """A simulated load balancer that publishes its flows and measures the delay of the others' flows."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.delays_s: list[float] = []
        """The time in seconds from the start of each remote flow until this balancer saw it."""
        self.lost = 0
        self.pending: dict[str, str | None] = {}
        """The changes to publish, by flow: the value of a new flow, or None for a flow that has ended."""
        self.own: dict[str, str] = {}
        """The server and start time of each of this balancer's active flows."""

    def on_change(self, flow: str, value: bytes | None) -> None:
        """Update the statistics after a change of any balancer's flow. `value` is None if it was removed."""
        is_own = flow.startswith(f"flows/{self.name}/")
        if value is None:
            self.lost += is_own and flow in self.own
        elif not is_own:
            self.delays_s.append(time.time() - float(value.split()[1]))

    async def simulate_traffic(self) -> None:
        """Simulate incoming traffic. A real balancer would first look up each packet's flow in the table."""
        start_s, flows = time.time(), deque[tuple[float, str]]()
        for number in count():
            arrival_s = start_s + number / FLOWS_PER_SECOND
            await asyncio.sleep(max(0, arrival_s - time.time()))
            flow = f"flows/{self.name}/{number}"
            self.own[flow] = self.pending[flow] = f"{SERVERS[number % len(SERVERS)]} {arrival_s:.6f}"
            flows.append((arrival_s, flow))
            while arrival_s - flows[0][0] > FLOW_LIFETIME_S:
                _, ended = flows.popleft()
                del self.own[ended]
                self.pending[ended] = None

    async def publish(self, client: AsyncClient) -> None:
        """Publish this balancer's flows under a lease, in consecutive batches of pending changes."""
        async with client.keys.lease(f"balancer/{self.name}") as lease:
            while True:
                if lease.lost.is_set():  # The lease may have expired, and this balancer's flows with it.
                    lease.lost.clear()
                    self.pending = {**self.own, **self.pending}
                batch = {flow: self.pending.pop(flow) for flow in list(self.pending)[:BATCH_SIZE]}
                try:
                    if batch:
                        await client.keys.write(batch, lease=lease.name)
                        continue
                except PreconditionFailed:
                    self.pending = {**batch, **self.pending}
                await asyncio.sleep(0.001)


async def main(name: str, endpoints: str) -> None:
    balancer = Balancer(name)
    async with (
        AsyncClient(endpoints.split(","), rpc_timeout=60) as client,
        client.keys.mirror("flows/", balancer.on_change) as flows,
        asyncio.TaskGroup() as tasks,
    ):
        balancer.delays_s.clear()  # Ignore the flows that existed before startup.
        tasks.create_task(balancer.simulate_traffic())
        tasks.create_task(balancer.publish(client))
        while True:
            await asyncio.sleep(1)
            delays_s, balancer.delays_s = sorted(balancer.delays_s), []
            latency = "no flows from other balancers"
            if delays_s:
                p99_ms = delays_s[int(len(delays_s) * 0.99)] * 1000
                latency = f"{len(delays_s)} new remote flows, p99 latency {p99_ms:.0f} ms"
            print(f"{name}: {len(flows)} flows, {len(balancer.own)} local, {balancer.lost} lost; {latency}")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    with suppress(KeyboardInterrupt):
        asyncio.run(main(*sys.argv[1:]))
