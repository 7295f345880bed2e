"""The other tenant. For each line of input, it prints its waits since the previous line, in milliseconds."""

from __future__ import annotations

import asyncio
import sys
import time
from itertools import cycle, product

from benchmarks.stalls.scenarios import Caller
from z4sql.client import AsyncClient
from z4sql.proto import z4_pb2 as pb

_PAUSE_S = 0.02
_WRITES = (
    ("Collection/CreateTasks", pb.CreateTasksRequest(tasks=[{"namespace": "victim.idle"}])),
    ("KeyValue/SetKey", pb.SetKeyRequest(key="victim")),
)
"""The writes that go to each peer in turn, as if through a load balancer."""


async def run(addresses: list[str]) -> None:
    writes = cycle(product(_WRITES, map(Caller, addresses)))
    async with AsyncClient(addresses, rpc_timeout=120) as client, client.consume("victim") as consumer:
        while True:
            line, waits_s = asyncio.create_task(asyncio.to_thread(sys.stdin.readline)), list[float]()
            while not line.done():
                started_s = time.monotonic()
                await client.create("victim")
                delivery = await anext(consumer)
                received_s = time.monotonic()
                await delivery.ack()
                acked_s, (write, peer) = time.monotonic(), next(writes)
                await peer.call(*write)
                waits_s += received_s - started_s, acked_s - received_s, time.monotonic() - acked_s
                await asyncio.sleep(_PAUSE_S)
            if not line.result():
                return
            print(*(wait_s * 1000 for wait_s in waits_s), flush=True)


if __name__ == "__main__":
    asyncio.run(run(sys.argv[1:]))
