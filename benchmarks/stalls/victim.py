"""The other tenant. For each line of input, it prints its waits since the previous line, in milliseconds."""

from __future__ import annotations

import asyncio
import sys
import time

from z4sql.client import AsyncClient

_PAUSE_S = 0.02


async def run(addresses: list[str]) -> None:
    async with AsyncClient(addresses, timeout_s=120) as client, client.consume("victim") as consumer:
        while True:
            line, waits_s = asyncio.create_task(asyncio.to_thread(sys.stdin.readline)), list[float]()
            while not line.done():
                started_s = time.monotonic()
                await client.create("victim")
                delivery = await anext(consumer)
                received_s = time.monotonic()
                await delivery.ack()
                waits_s += received_s - started_s, time.monotonic() - received_s
                await asyncio.sleep(_PAUSE_S)
            if not line.result():
                return
            print(*(wait_s * 1000 for wait_s in waits_s), flush=True)


if __name__ == "__main__":
    asyncio.run(run(sys.argv[1:]))
