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
_BATCH: Final = 200
_TICK_S: Final = 0.02
_CREDIT: Final = 2_000
_TIMEOUT_S: Final = 30.0
_MISSING_TIMEOUT_S: Final = 30.0
_PURGE_TIMEOUT_S: Final = 600.0
QUANTILES: Final = (0.5, 0.9, 0.99, 0.999, 1.0)


def add(commands: Commands) -> None:
    """Register ``bench``."""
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


def quantile(values: Sequence[float], part: float) -> float:
    """Return the nearest-rank quantile `part` (0 to 1) of `values`, which must be sorted and not empty."""
    return values[max(0, math.ceil(part * len(values)) - 1)]


def _bench(options: argparse.Namespace) -> int:
    import asyncio

    return asyncio.run(_run(options, order_endpoints(options, led=True)))


async def _run(options: argparse.Namespace, endpoints: list[str]) -> int:
    namespace = options.namespace or _NAMESPACE
    async with create_async_client(options, endpoints, _TIMEOUT_S) as client:
        async for _ in client.list(namespace, page_size=1):
            raise CommandError(
                f"namespace {namespace!r} is not empty, and the benchmark would consume and purge its tasks. "
                f"Choose another with -ns, or run `z4t namespace purge {namespace}`"
            )
        purge_timeout_s = options.timeout_s or _TIMEOUT_S
        try:
            result = await _measure(options, client, namespace)
            purge_timeout_s = _PURGE_TIMEOUT_S
        finally:
            if not options.keep:
                await client.change_tasks(namespace, "purge", timeout_s=purge_timeout_s)
    if options.output == "json":
        print_json(result)
    else:
        print_pairs((name.replace("_", " "), _text(value)) for name, value in result.items())
    return FAILED if result["missing"] else OK


async def _measure(options: argparse.Namespace, client: AsyncClient, namespace: str) -> dict[str, object]:
    import asyncio

    taking = _Taking(client, namespace, options.count)
    consuming = asyncio.create_task(taking.run())
    started = time.perf_counter()
    try:
        call_ms = await _create(client, namespace, options)
    except BaseException:
        consuming.cancel()
        await asyncio.gather(consuming, return_exceptions=True)
        raise
    created_s = time.perf_counter() - started
    try:
        async with asyncio.timeout(options.delay.total_seconds() + _MISSING_TIMEOUT_S):
            await consuming
    except TimeoutError:
        pass
    total_s = time.perf_counter() - started
    lateness_ms = sorted(taking.lateness_ms)
    return {
        "namespace": namespace,
        "created": options.count,
        "created_per_second": round(options.count / created_s),
        "create_latency_ms": {_name(part): round(quantile(call_ms, part), 3) for part in QUANTILES},
        "delivered": len(taking.seen),
        "delivered_per_second": round(len(taking.seen) / total_s),
        "delivery_latency_ms": {_name(part): round(quantile(lateness_ms, part), 3) for part in QUANTILES}
        if lateness_ms
        else {},
        "early": sum(late < 0 for late in lateness_ms),
        "redelivered": taking.again,
        "missing": options.count - len(lateness_ms),
    }


class _Taking:
    """A consumer that acknowledges tasks and records their lateness until it has seen `count` of them."""

    def __init__(self, client: AsyncClient, namespace: str, count: int) -> None:
        self.seen: set[str] = set()
        self.lateness_ms: list[float] = []
        self.again = 0
        self._client = client
        self._namespace = namespace
        self._count = count

    async def run(self) -> None:
        import asyncio

        acks: set[asyncio.Task[object]] = set()
        async with self._client.consume(self._namespace, prefetch=_CREDIT) as deliveries:
            async for delivery in deliveries:
                late = (datetime.now(UTC) - delivery.task.deliver_at) / timedelta(milliseconds=1)
                if delivery.task.id in self.seen:
                    self.again += 1
                else:
                    self.seen.add(delivery.task.id)
                    self.lateness_ms.append(late)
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
    call_ms: list[float] = []
    sending: set[asyncio.Task[None]] = set()

    async def send(count: int) -> None:
        started = time.perf_counter()
        results = await client.create_many(
            [NewTask(namespace, delay=options.delay, payload=payload) for _ in range(count)]
        )
        call_ms.append((time.perf_counter() - started) * 1000)
        for result in results:
            if isinstance(result, Z4Error):
                raise result

    started = time.perf_counter()
    left = options.count
    while left:
        if options.rate is None:
            count = min(left, _BATCH)
        else:
            owed = int((time.perf_counter() - started) * options.rate) - (options.count - left)
            count = min(left, _BATCH, max(0, owed))
        if not count:
            await asyncio.sleep(_TICK_S)
            continue
        left -= count
        sending.add(asyncio.create_task(send(count)))
        if len(sending) >= (2 if options.rate is None else 50):
            done, sending = await asyncio.wait(sending, return_when=asyncio.FIRST_COMPLETED)
            for one in done:
                one.result()
    for result in await asyncio.gather(*sending):
        assert result is None
    return sorted(call_ms)


def _name(part: float) -> str:
    return "max" if part == 1 else f"p{part * 100:g}"


def _text(value: object) -> str:
    if isinstance(value, dict):
        return ", ".join(f"{name} {number} ms" for name, number in value.items())
    return str(value)
