"""The program of the producers and the workers. Its arguments are a library and one of these roles.

- ``processes COUNT``: Blocking producers enqueue single tasks.
- ``coroutines COUNT``: The coroutines of one process enqueue single tasks.
- ``batches``: One producer enqueues the tasks of each order together.
- ``work [CONCURRENCY]``: A worker runs the tasks.
"""

import asyncio
import gc
import math
import os
import random
import struct
import sys
import time
from collections.abc import AsyncIterator
from importlib import import_module
from types import ModuleType

import uvloop

from benchmarks.apps import DESCRIPTOR_VARIABLE, AsyncProducer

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


def _fork_producers(library: ModuleType, count: int) -> None:
    for number in range(count):
        if os.fork() == 0:
            _produce(library, number, count)
            return
    # A producer exits early only if it fails.
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))


async def _read_task_counts() -> AsyncIterator[int]:
    """Yield the number of tasks of each order on standard input, until it is closed."""
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    while True:
        try:
            order = await reader.readexactly(ORDER.size)
        except asyncio.IncompleteReadError:
            return
        count, _pause_s, _is_reported = ORDER.unpack(order)
        yield count


def _report_latency(started_s: float) -> None:
    os.write(int(os.environ[DESCRIPTOR_VARIABLE]), LATENCY.pack(time.monotonic() - started_s))


async def _produce_from_coroutines(library: ModuleType, coroutine_count: int) -> None:
    """Let `coroutine_count` coroutines share the orders. They report only the tasks of their warm-up."""
    producer: AsyncProducer = await library.connect_async()
    ordered = asyncio.Semaphore(0)

    async def produce(number: int) -> None:
        for _ in range(WARM_UP_TASKS):
            started_s = _read_unique_time_s(number, coroutine_count)
            await producer.enqueue(started_s)
            _report_latency(started_s)

        while True:
            await ordered.acquire()
            await producer.enqueue(_read_unique_time_s(number, coroutine_count))

    async with asyncio.TaskGroup() as group:
        coroutines = [group.create_task(produce(number)) for number in range(coroutine_count)]
        async for count in _read_task_counts():
            for _ in range(count):
                ordered.release()

        for coroutine in coroutines:
            coroutine.cancel()


async def _produce_batches(library: ModuleType) -> None:
    """Enqueue each order as one batch, and report its latency."""
    producer: AsyncProducer = await library.connect_async()
    async for count in _read_task_counts():
        # A time identifies its task, so the tasks of a batch get adjacent floating-point numbers.
        started_s = time.monotonic()
        times_s = [started_s - number * math.ulp(started_s) for number in range(count)]
        await producer.enqueue_many(times_s)
        _report_latency(started_s)


def main(name: str, role: str, count: str = "") -> None:
    library = import_module(f"benchmarks.apps.on_{name}")
    if role == "work":
        library.work(int(count) if count else None)
        return

    library.prepare()
    # Otherwise, the first full collection of each producer would copy its heap during a measurement.
    gc.freeze()
    if role == "processes":
        _fork_producers(library, int(count))
    elif role == "coroutines":
        uvloop.run(_produce_from_coroutines(library, int(count)))
    else:
        uvloop.run(_produce_batches(library))


if __name__ == "__main__":
    main(*sys.argv[1:])
