"""A network switch that delays each packet, for kernels without netem. It runs until its stdin closes.

It creates the TUN device ``inN`` for each argument N, and sends it the packets whose address ends in N.
"""

import os
import select
import sys
import time
from collections import deque
from contextlib import suppress
from typing import Final

from tests.system.support.network import open_tun

MTU: Final = 60_000
"""The largest packet, in bytes. A real network card splits large packets without using the processor."""
_DELAY_S: Final = 0.000_4
"""The delay in each direction. Waking the processes takes the rest of the round trip of 1 ms."""
_LAST_BYTE_OF_DESTINATION: Final = 19


def forward_packets(devices: dict[int, int]) -> None:
    """Forward IPv4 packets among `devices`, which maps the last byte of an address to a file descriptor."""
    queue: deque[tuple[float, int, bytes]] = deque()
    inputs = [sys.stdin.fileno(), *devices.values()]
    while True:
        # Unlike the timers of asyncio, `select` has a resolution of microseconds.
        timeout_s = None
        if queue:
            due_s, _, _ = queue[0]
            timeout_s = max(due_s - time.monotonic(), 0)
        readable, _, _ = select.select(inputs, [], [], timeout_s)
        if sys.stdin.fileno() in readable:
            return

        for source in readable:
            packet = os.read(source, MTU)
            target = devices.get(packet[_LAST_BYTE_OF_DESTINATION])
            if packet[0] >> 4 == 4 and target is not None:
                queue.append((time.monotonic() + _DELAY_S, target, packet))

        while queue and queue[0][0] <= time.monotonic():
            _, target, packet = queue.popleft()
            with suppress(OSError):  # The device is not up yet.
                os.write(target, packet)


if __name__ == "__main__":
    opened = {int(number): open_tun(f"in{number}") for number in sys.argv[1:]}
    print("ready", flush=True)
    forward_packets(opened)
