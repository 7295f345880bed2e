"""The program of the producers and the workers: ``LIBRARY produce COUNT`` or ``LIBRARY work CONCURRENCY``."""

from __future__ import annotations

import gc
import math
import os
import random
import struct
import sys
import time
from importlib import import_module
from types import ModuleType

from benchmarks.apps import DESCRIPTOR_VARIABLE

ORDER = struct.Struct("Id?")
"""An order for any one producer: the number of tasks, the mean pause before each, and whether to report."""
LATENCY = struct.Struct("d")
"""The report of a producer: the duration of one enqueue, in seconds."""
WARM_UP_TASKS = 3
"""The number of tasks that each producer enqueues and reports when it starts."""


def _read_unique_time_s(number: int, count: int) -> float:
    """Return the current time, with the number of the producer in its last bits.

    The time identifies the task, and two cores can read the same value from the clock.
    """
    now_s = time.monotonic()
    return now_s - now_s % (count * math.ulp(now_s)) + number * math.ulp(now_s)


def _produce(library: ModuleType, number: int, producer_count: int) -> None:
    """Execute orders from standard input, which all producers share, until it is closed."""
    enqueue, reports = library.connect(), int(os.environ[DESCRIPTOR_VARIABLE])
    order = ORDER.pack(WARM_UP_TASKS, 0, True)
    while order:
        count, pause_s, is_reported = ORDER.unpack(order)
        latencies_s = []
        for _ in range(count):
            if pause_s:
                time.sleep(pause_s * random.uniform(0.5, 1.5))
            started_s = _read_unique_time_s(number, producer_count)
            enqueue(started_s)
            latencies_s.append(time.monotonic() - started_s)
        for latency_s in latencies_s if is_reported else ():
            os.write(reports, LATENCY.pack(latency_s))
        order = os.read(0, ORDER.size)


def main(name: str, role: str, count: str) -> None:
    library = import_module(f"benchmarks.apps.on_{name}")
    if role == "work":
        library.work(int(count))
        return
    library.prepare()
    # Otherwise, the first full collection of each producer would copy its heap during a measurement.
    gc.freeze()
    for number in range(int(count)):
        if os.fork() == 0:
            _produce(library, number, int(count))
            return
    # A producer exits early only if it fails.
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))


if __name__ == "__main__":
    main(*sys.argv[1:])
