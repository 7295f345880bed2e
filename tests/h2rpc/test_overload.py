"""Tests how an overloaded listener divides its time among small calls, ordinary calls and streams.

The listener and its clients are real. Only work advances the clock, so the machine's speed has no effect.
The tests use uvloop, as peers do. With asyncio's loop, Nagle's algorithm would delay responses in real time.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from statistics import median

import grpc
import pytest
import uvloop

from h2rpc import read_scheduler
from h2rpc.connection import ConnectionLimits
from h2rpc.grpc_app import GrpcApp, ServerCall
from h2rpc.grpc_client import Channel
from h2rpc.grpc_direct import UnaryCall
from h2rpc.listener import Listener

CALLS = 400
INTERVAL_S = 0.0005
"""The CPU time between two arrivals of one kind. A create and a change together need 0.8 ms."""
CREATE, CHANGE, CONSUME = "/Leader/Create", "/Leader/Change", "/Leader/Consume"


class Leader:
    """Serves calls that cost about as much as those of z4, and commits once per loop iteration.

    Attributes:
        latencies_s: The latencies in virtual time, by kind of call.
        created: The requests of the small calls, in the order in which they started.
    """

    def __init__(self, slowdown: float) -> None:
        """Create a leader that gets the CPU for one of `slowdown` seconds."""
        self.cpu_s = 0.0
        self.latencies_s: defaultdict[str, list[float]] = defaultdict(list)
        self.created: list[bytes] = []
        self._slowdown = slowdown
        self._proposed: list[Callable[[], object]] = []

    def now_s(self) -> float:
        return self.cpu_s * self._slowdown

    async def commit_until(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            committed, self._proposed = self._proposed, []
            self.cpu_s += 0.001 + 0.0001 * len(committed)
            for respond in committed:
                respond()
            await asyncio.sleep(0)

    def create(self, request: bytes, call: UnaryCall) -> None:
        self.cpu_s += 0.0001
        self.created.append(request)
        self._proposed.append(partial(call.respond, b""))

    async def change(self, _request: bytes, _call: ServerCall) -> bytes:
        self.cpu_s += 0.0003
        await self._commit()
        self.cpu_s += 0.0002
        return b""

    async def consume(self, acks: AsyncIterator[bytes], call: ServerCall) -> None:
        """Commit each ack, which holds the time at which it was sent, and deliver the next tasks."""
        async for ack in acks:
            self.cpu_s += 0.0002
            committed_s = await self._commit()
            self.latencies_s["ack"].append(committed_s - float(ack))
            self.cpu_s += 0.003
            await call.write(b"%f" % committed_s)

    async def _commit(self) -> float:
        committed: asyncio.Future[float] = asyncio.get_running_loop().create_future()
        self._proposed.append(lambda: None if committed.done() else committed.set_result(self.now_s()))
        return await committed

    async def call_steadily(self, channel: Channel, path: str, kind: str, calls: int) -> None:
        """Spread `calls` evenly over the duration of the load. No call waits for an earlier one."""

        async def call() -> None:
            started_s = self.now_s()
            await channel.call_unary(path, b"request")
            self.latencies_s[kind].append(self.now_s() - started_s)

        first_s = self.cpu_s
        async with asyncio.TaskGroup() as group:
            for number in range(calls):
                while self.cpu_s < first_s + number / calls * CALLS * INTERVAL_S:  # noqa: ASYNC110
                    await asyncio.sleep(0)
                group.create_task(call())

    async def run_consumer(self, channel: Channel) -> None:
        call = await channel.call(CONSUME)
        while True:
            call.write(b"%f" % self.now_s())
            due_s = float(await call.read() or b"")
            self.latencies_s["delivery"].append(self.now_s() - due_s)


@asynccontextmanager
async def serve(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[Channel]]:
    """Start a listener for `leader`, and yield the channels of four connected clients."""
    monkeypatch.setattr(read_scheduler, "perf_counter", leader.now_s)
    monkeypatch.setattr(read_scheduler, "thread_time", lambda: leader.cpu_s)
    application = GrpcApp()
    handlers = {
        "Change": grpc.unary_unary_rpc_method_handler(leader.change),
        "Consume": grpc.stream_stream_rpc_method_handler(leader.consume),
    }
    application.add_registered_method_handlers("Leader", handlers)
    listener = Listener(application, "127.0.0.1", 0, small_calls={CREATE.encode(): leader.create})
    await listener.start()
    channels = [Channel(f"127.0.0.1:{listener.port}", None, ConnectionLimits(), 1024) for _ in range(4)]
    try:
        for channel in channels:
            call = await channel.call(CONSUME)
            call.write(b"0", last=True)
            await leader.commit_until(call.ended.is_set)
        yield channels
    finally:
        for channel in channels:
            channel.close()
        await listener.stop(0)


async def measure_medians_s(
    leader: Leader, channels: Sequence[Channel], creates: int = CALLS, changes: int = CALLS
) -> dict[str, float]:
    """Overload the leader, and return the median latency of each kind of call.

    The `channels` carry the creates, the changes, the consumer and the few calls of another tenant.
    """
    creating, changing, consuming, tenant = channels
    leader.latencies_s.clear()
    async with asyncio.TaskGroup() as group:
        consumer = group.create_task(leader.run_consumer(consuming))
        loads = asyncio.gather(
            leader.call_steadily(creating, CREATE, "create", creates),
            leader.call_steadily(changing, CHANGE, "change", changes),
            leader.call_steadily(tenant, CREATE, "tenant's create", CALLS // 20),
            leader.call_steadily(tenant, CHANGE, "tenant's change", CALLS // 20),
        )
        await leader.commit_until(loads.done)
        await loads
        consumer.cancel()
    return {kind: median(values_s) for kind, values_s in leader.latencies_s.items()}


@pytest.mark.parametrize("slowdown", [1, 4])
def test_calls_of_one_client_slow_down_together_without_delaying_another_tenant(
    monkeypatch: pytest.MonkeyPatch, slowdown: float
) -> None:
    """A change waits twice, before and after its commit, so it remains slower than a create."""

    async def measure() -> dict[str, float]:
        leader = Leader(slowdown)
        async with serve(leader, monkeypatch) as (client, tenant, *_):
            return await measure_medians_s(leader, [client, client, client, tenant])

    medians_s = uvloop.run(measure())
    for kind in ("change", "ack", "delivery"):
        assert medians_s[kind] < 6 * medians_s["create"]
    assert medians_s["create"] < medians_s["change"]
    for kind in ("create", "change"):
        assert medians_s[f"tenant's {kind}"] < medians_s[kind]


@pytest.mark.parametrize(("creates", "changes", "max_ratio"), [(CALLS, CALLS, 8), (3 * CALLS, CALLS // 2, 1)])
def test_calls_on_separate_connections_slow_down_together_without_delaying_another_tenant(
    monkeypatch: pytest.MonkeyPatch, creates: int, changes: int, max_ratio: float
) -> None:
    """The connection that needs the most CPU time waits longest, whichever kind of call it sends."""

    async def measure() -> dict[str, float]:
        leader = Leader(slowdown=4)
        async with serve(leader, monkeypatch) as channels:
            return await measure_medians_s(leader, channels, creates, changes)

    medians_s = uvloop.run(measure())
    for kind in ("change", "ack", "delivery"):
        assert medians_s[kind] < max_ratio * medians_s["create"]
    assert medians_s["create"] < 8 * medians_s["change"]
    for kind in ("create", "change"):
        assert medians_s[f"tenant's {kind}"] < medians_s[kind]


def test_waiting_small_calls_start_in_order_unless_they_were_canceled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leader = Leader(slowdown=4)

    async def send_calls() -> None:
        async with serve(leader, monkeypatch) as (client, *_):
            calls = []
            for path, request in [(CHANGE, b"")] * 50 + [(CREATE, b"%d" % number) for number in range(4)]:
                calls.append(await client.call(path))
                calls[-1].write(request, last=True)
            calls[-3].cancel()
            await leader.commit_until(lambda: all(call.ended.is_set() for call in calls))

    uvloop.run(send_calls())
    assert leader.created == [b"0", b"2", b"3"]
