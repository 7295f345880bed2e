"""``z4t bench``: measures task throughput and delivery latency."""

from __future__ import annotations

import argparse
import math
import time
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Final

from z4sql.cli.base.connection import create_async_client, order_endpoints
from z4sql.cli.base.errors import FAILED, OK, CommandError
from z4sql.cli.base.output import print_json, print_pairs
from z4sql.cli.base.parser import Commands, add_command, parse_count_argument, parse_duration_argument

if TYPE_CHECKING:
    from z4sql.client import AsyncClient

_NAMESPACE: Final = "z4t-bench"
_BATCH_SIZE: Final = 200
_MAX_IN_FLIGHT: Final = 2
_MAX_IN_FLIGHT_WITH_RATE: Final = 50
_TICK_S: Final = 0.02
_PREFETCH: Final = 2_000
_TIMEOUT_S: Final = 30.0
_MISSING_TIMEOUT_S: Final = 30.0
_PURGE_TIMEOUT_S: Final = 600.0
QUANTILES: Final = (0.5, 0.9, 0.99, 0.999, 1.0)


def add(commands: Commands) -> None:
    """Register the ``bench`` command."""
    parser = add_command(
        commands,
        "bench",
        _bench,
        "measure task throughput and delivery latency",
        example="z4t bench --count 20000 --rate 2000 --delay 2s",
    )
    parser.add_argument(
        "--count",
        type=parse_count_argument,
        default=10_000,
        metavar="N",
        help="number of tasks (default: 10000)",
    )
    parser.add_argument(
        "--rate",
        type=parse_count_argument,
        metavar="N",
        help="tasks to create per second (default: no limit)",
    )
    parser.add_argument(
        "--delay",
        type=parse_duration_argument,
        default=timedelta(seconds=1),
        metavar="DURATION",
        help="time from creation until a task is due (default: 1s)",
    )
    parser.add_argument(
        "--payload-bytes",
        type=parse_count_argument,
        default=100,
        metavar="N",
        help="payload size in bytes (default: 100)",
    )
    parser.add_argument(
        "--keep",
        action="store_true",
        help=f"leave the tasks in the namespace (-ns, or {_NAMESPACE}) instead of purging them",
    )


def quantile(values: Sequence[float], fraction: float) -> float:
    """Return the nearest-rank quantile `fraction` (0 to 1) of `values`, a non-empty sorted list."""
    rank = math.ceil(fraction * len(values))
    return values[max(0, rank - 1)]


def _bench(options: argparse.Namespace) -> int:
    import asyncio

    endpoints = order_endpoints(options, needs_leader=True)
    return asyncio.run(_run(options, endpoints))


async def _run(options: argparse.Namespace, endpoints: list[str]) -> int:
    namespace = options.namespace or _NAMESPACE
    async with create_async_client(options, endpoints, _TIMEOUT_S) as client:
        async for _ in client.list(namespace, page_size=1):
            raise CommandError(
                f"namespace {namespace!r} is not empty, and the benchmark would consume and purge its tasks. "
                f"Choose another with -ns, or run `z4t namespace purge {namespace}`"
            )

        # Only a purge after a complete measurement gets the long timeout.
        purge_timeout_s = options.timeout_s or _TIMEOUT_S
        try:
            result = await _measure(options, client, namespace)
            purge_timeout_s = _PURGE_TIMEOUT_S
        finally:
            if not options.keep:
                await client.change_tasks(namespace, "purge", timeout=purge_timeout_s)

    if options.output == "json":
        print_json(result)
    else:
        print_pairs((name.replace("_", " "), _format_value(value)) for name, value in result.items())
    return FAILED if result["missing"] else OK


async def _measure(options: argparse.Namespace, client: AsyncClient, namespace: str) -> dict[str, object]:
    import asyncio

    consumer = _BenchConsumer(client, namespace, options.count)
    consuming = asyncio.create_task(consumer.run())

    started_s = time.perf_counter()
    try:
        create_latencies_ms = await _create(client, namespace, options)
    except BaseException:
        consuming.cancel()
        await asyncio.gather(consuming, return_exceptions=True)
        raise
    creation_s = time.perf_counter() - started_s

    try:
        async with asyncio.timeout(options.delay.total_seconds() + _MISSING_TIMEOUT_S):
            await consuming
    except TimeoutError:
        pass  # The tasks that have not arrived are reported as missing.
    total_s = time.perf_counter() - started_s

    lateness_ms = sorted(consumer.lateness_ms)
    return {
        "namespace": namespace,
        "created": options.count,
        "created_per_second": round(options.count / creation_s),
        "create_latency_ms": _summarize(create_latencies_ms),
        "delivered": len(consumer.seen),
        "delivered_per_second": round(len(consumer.seen) / total_s),
        "delivery_latency_ms": _summarize(lateness_ms) if lateness_ms else {},
        "early": sum(late_ms < 0 for late_ms in lateness_ms),
        "redelivered": consumer.redelivered,
        "missing": options.count - len(lateness_ms),
    }


def _summarize(latencies_ms: Sequence[float]) -> dict[str, float]:
    """Return the `QUANTILES` of a non-empty sorted list, with labels such as ``p99``."""
    return {_format_quantile(fraction): round(quantile(latencies_ms, fraction), 3) for fraction in QUANTILES}


class _BenchConsumer:
    """A consumer that acknowledges `count` tasks and records how late each one was delivered."""

    def __init__(self, client: AsyncClient, namespace: str, count: int) -> None:
        self.seen: set[str] = set()
        self.lateness_ms: list[float] = []
        self.redelivered = 0
        self._client = client
        self._namespace = namespace
        self._count = count

    async def run(self) -> None:
        import asyncio

        acks: set[asyncio.Task[object]] = set()
        async with self._client.consume(self._namespace, prefetch=_PREFETCH) as deliveries:
            async for delivery in deliveries:
                late_ms = (datetime.now(UTC) - delivery.task.deliver_at) / timedelta(milliseconds=1)
                if delivery.task.id in self.seen:
                    self.redelivered += 1
                else:
                    self.seen.add(delivery.task.id)
                    self.lateness_ms.append(late_ms)

                # Acknowledge in the background, so that the next delivery is not measured late.
                ack = asyncio.create_task(delivery.ack())
                acks.add(ack)
                ack.add_done_callback(acks.discard)
                if len(self.seen) == self._count:
                    break

            if acks:
                await asyncio.wait(acks)


async def _create(client: AsyncClient, namespace: str, options: argparse.Namespace) -> list[float]:
    """Create all benchmark tasks, and return the sorted latencies of the batches in milliseconds."""
    import asyncio

    from z4sql.client import NewTask, Z4Error

    payload = b"x" * options.payload_bytes
    latencies_ms: list[float] = []

    async def send(count: int) -> None:
        sent_s = time.perf_counter()
        tasks = [NewTask(namespace, delay=options.delay, payload=payload) for _ in range(count)]
        results = await client.create_many(tasks, return_exceptions=True)
        latencies_ms.append((time.perf_counter() - sent_s) * 1000)

        for result in results:
            if isinstance(result, Z4Error):
                raise result

    in_flight: set[asyncio.Task[None]] = set()
    max_in_flight = _MAX_IN_FLIGHT if options.rate is None else _MAX_IN_FLIGHT_WITH_RATE
    started_s = time.perf_counter()
    remaining = options.count
    while remaining:
        count = min(remaining, _BATCH_SIZE)
        if options.rate is not None:
            # Send only as many tasks as the rate has allowed since the start.
            allowed = int((time.perf_counter() - started_s) * options.rate)
            sent = options.count - remaining
            count = min(count, max(0, allowed - sent))
        if not count:
            await asyncio.sleep(_TICK_S)
            continue

        remaining -= count
        in_flight.add(asyncio.create_task(send(count)))
        if len(in_flight) >= max_in_flight:
            done, in_flight = await asyncio.wait(in_flight, return_when=asyncio.FIRST_COMPLETED)
            for request in done:
                request.result()  # This raises the error of a failed request.

    await asyncio.gather(*in_flight)
    return sorted(latencies_ms)


def _format_quantile(fraction: float) -> str:
    return "max" if fraction == 1 else f"p{fraction * 100:g}"


def _format_value(value: object) -> str:
    if isinstance(value, dict):
        return ", ".join(f"{name} {number} ms" for name, number in value.items())
    return str(value)
