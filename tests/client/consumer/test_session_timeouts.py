"""Tests the timeouts of a consumer's session, and the renewal of its leases, under a virtual clock.

The consumer, the handler of its stream and the dispatcher are the real code. Only the network is simulated.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from tests.api_errors import raises_api_error
from tests.client.virtual_network import Call, Network, use_virtual_lease_clock
from tests.server.delivery.world import DeliveryWorld, Listener, run
from tests.waiting import until
from z4sql.client.consumer.consumer import AsyncConsumer
from z4sql.client.consumer.credit import Credit
from z4sql.client.consumer.leases import LeaseRenewer
from z4sql.client.workers.prefetch import PrefetchBuffer
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.errors import CallError
from z4sql.tasks.formats.model import NewTask

LEASE_MS = 600_000
SHORT_LEASE_S = 10
"""A lease that expires before the session of a disconnected consumer does."""
SURVIVED_OUTAGE_S = 20
STALE_CONTACT_S = 10
"""How long a deposed leader, and then a follower that relays its stream, can confirm contact."""


@pytest.fixture(autouse=True)
def virtual_lease_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    use_virtual_lease_clock(monkeypatch)


async def measure_release_s(world: DeliveryWorld) -> float:
    """Return the time until another consumer receives a task."""
    started_s = world.loop.time()
    await world.dispatcher.wait_for_session_recovery()
    rival = world.dispatcher.register(["n"], "rival", credit=1, listener=Listener())
    await until(lambda: rival.has_ready)
    return world.loop.time() - started_s


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("last_contact", ["delivery", "ping", "reconnection"])
@pytest.mark.parametrize("fault", ["reset", "silence", "failover"])
def test_consumer_survives_an_outage_but_gives_up_its_task_before_a_rival_receives_it(
    tmp_path: Path, fault: str, last_contact: str
) -> None:
    async def check() -> None:
        world = DeliveryWorld(tmp_path / "state", seed=1)
        network: Any = Network(world)
        start = pb.ConsumeStart(namespaces=["n"], lease_ms=LEASE_MS)
        consumer = await AsyncConsumer(network, start, Credit(1, None), 10).__aenter__()
        call = await network.opened.get()
        await asyncio.sleep(40)
        await world.create([NewTask("n")])
        delivery = await anext(consumer)
        if last_contact != "delivery":
            await asyncio.sleep(40)
        if last_contact == "reconnection":
            call.cancel()
            call = await network.opened.get()
            await call.has_response.wait()
        if fault == "failover":
            world.depose()
            world.loop.call_later(STALE_CONTACT_S, setattr, network, "is_up", False)
        else:
            network.is_up = False
            (call if fault == "reset" else call.handler).cancel()
        releasing, started_s = asyncio.create_task(measure_release_s(world)), world.loop.time()
        await delivery.lost.wait()
        lost_s = world.loop.time() - started_s
        assert lost_s > SURVIVED_OUTAGE_S
        assert await releasing - lost_s > 0.9, "a handler needs time to stop"

    run(check())


@pytest.mark.parametrize(
    ("fields", "confirmed_ms", "released_s"),
    [
        ({}, 0, 0),
        ({"session": b"s" * 16, "session_stream": 1}, 0, 3),
        ({"session": b"s" * 16, "session_stream": 1, "long_reconnect": True}, 30_000, 30),
    ],
    ids=["no session", "session", "long reconnect"],
)
def test_raw_stream_gets_the_long_reconnect_timeout_only_on_request(
    tmp_path: Path, fields: dict[str, Any], confirmed_ms: int, released_s: int
) -> None:
    async def check() -> None:
        world = DeliveryWorld(tmp_path / "state", seed=1)
        await world.create([NewTask("n")])
        call, start = Call(world), pb.ConsumeStart(namespaces=["n"], lease_ms=LEASE_MS, **fields)
        await call.write(pb.ConsumeRequest(start=start, credit=1).SerializeToString())
        started, delivered = await call.read(), await call.read()
        assert delivered.deliveries
        assert (started.reconnect_timeout_ms, delivered.reconnect_timeout_ms) == (confirmed_ms, 0)
        call.cancel()
        assert int(await measure_release_s(world)) == released_s

    run(check())


def test_long_reconnect_is_rejected_without_a_session(tmp_path: Path) -> None:
    async def check() -> None:
        call = Call(DeliveryWorld(tmp_path / "state", seed=1))
        start = pb.ConsumeStart(namespaces=["n"], long_reconnect=True)
        await call.write(pb.ConsumeRequest(start=start).SerializeToString())
        with raises_api_error(CallError, "INVALID_FIELD", "start.long_reconnect"):
            await asyncio.wait_for(call.handler, 1)

    run(check())


class Holder(asyncio.Event):
    """A holder of a lease that is set when it has to stop its work."""

    def on_lease_lost(self, _reason: str, /) -> None:
        self.set()


async def connect(network: Any, credit: int = 1) -> AsyncConsumer:
    start = pb.ConsumeStart(namespaces=["n"], lease_ms=SHORT_LEASE_S * 1000)
    return await AsyncConsumer(network, start, Credit(credit, None), 10).__aenter__()


@pytest.mark.parametrize("disturbance", ["none", "stall", "reconnection"])
def test_lease_is_renewed_until_a_partition_and_then_lost_before_a_rival_receives_it(
    tmp_path: Path, disturbance: str
) -> None:
    async def check() -> None:
        world = DeliveryWorld(tmp_path / "state", seed=1)
        consumer, holder = await connect(network := Network(world)), Holder()
        call = await network.opened.get()
        await world.create([NewTask("n")])
        delivery = await anext(consumer)
        assert await delivery.report_start()
        LeaseRenewer(delivery, holder)
        if disturbance == "stall":
            # The stall outlasts the part of the lease on which the consumer relies, but not the lease.
            world.loop.now_s += 0.85 * SHORT_LEASE_S
        elif disturbance == "reconnection":
            call.cancel()
            call = await network.opened.get()
        await asyncio.sleep(1)
        for _ in range(5 * SHORT_LEASE_S):
            assert not delivery.lost.is_set()
            await asyncio.sleep(1)
        assert not holder.is_set()

        network.is_up = False
        call.handler.cancel()
        releasing, started_s = asyncio.create_task(measure_release_s(world)), world.loop.time()
        await holder.wait()
        lost_s = world.loop.time() - started_s
        assert await releasing - lost_s > 0.9, "a handler needs time to stop"

    run(check())


def test_prefetched_task_waits_beyond_its_lease_but_not_beyond_its_expiry(tmp_path: Path) -> None:
    async def check() -> None:
        world = DeliveryWorld(tmp_path / "state", seed=1)
        consumer = await connect(Network(world), credit=2)
        buffer, wall_us = PrefetchBuffer(consumer._leases), world.wall_us()
        lifetimes_s = (4 * SHORT_LEASE_S, 6 * SHORT_LEASE_S)
        await world.create([NewTask("n", expire_at_us=wall_us + each_s * 10**6) for each_s in lifetimes_s])
        expiring, lasting = await anext(consumer), await anext(consumer)
        buffer.add(expiring)
        buffer.add(lasting)
        await asyncio.sleep(5 * SHORT_LEASE_S)
        assert buffer.take() is lasting

    run(check())
