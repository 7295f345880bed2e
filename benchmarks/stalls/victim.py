"""The other tenant. For each line of input, it prints its waits since the previous line as a JSON list.

Each argument is a peer's ``PID@ADDRESS``. A wait is a list of milliseconds: the elapsed time, followed by the
CPU time of each peer's event loop.
"""

import asyncio
import json
import sys
import time
from itertools import cycle, pairwise, product
from pathlib import Path

from benchmarks.stalls.scenarios import Caller
from z4sql.client import AsyncClient
from z4sql.proto import z4_pb2 as pb

_PAUSE_S = 0.02
_WRITES = (
    ("Collection/CreateTasks", pb.CreateTasksRequest(tasks=[{"namespace": "victim.idle"}])),
    ("KeyValue/SetKey", pb.SetKeyRequest(key="victim")),
)
"""The writes that go to each peer in turn, as if through a load balancer."""


def _read_clocks_ms(pids: list[str]) -> list[float]:
    """Return the time, and the CPU time of each peer's main thread, which other processes do not affect."""
    clocks_ms = [time.monotonic() * 1_000]
    for pid in pids:
        cpu_ns, *_ = Path(f"/proc/{pid}/schedstat").read_text().split()
        clocks_ms.append(int(cpu_ns) / 1e6)
    return clocks_ms


async def run(pids: list[str], addresses: list[str]) -> None:
    writes = cycle(product(_WRITES, map(Caller, addresses)))
    async with AsyncClient(addresses, rpc_timeout=120) as client, client.consume("victim") as consumer:
        while True:
            line = asyncio.create_task(asyncio.to_thread(sys.stdin.readline))
            waits_ms = []
            while not line.done():
                started = _read_clocks_ms(pids)
                await client.create("victim")
                delivery = await anext(consumer)
                received = _read_clocks_ms(pids)
                await delivery.ack()
                acked = _read_clocks_ms(pids)
                write, peer = next(writes)
                await peer.call(*write)
                written = _read_clocks_ms(pids)

                for starts_ms, ends_ms in pairwise((started, received, acked, written)):
                    waits_ms.append([end - start for start, end in zip(starts_ms, ends_ms, strict=True)])
                await asyncio.sleep(_PAUSE_S)
            if not line.result():
                return
            print(json.dumps(waits_ms), flush=True)


if __name__ == "__main__":
    peers = dict(argument.split("@") for argument in sys.argv[1:])
    asyncio.run(run(list(peers), list(peers.values())))
