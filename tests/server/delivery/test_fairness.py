"""Tests that a consumer of several namespaces is served from them in round-robin order."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from raftcore.storage.kv import Store
from tests.server.delivery.steady_consumer import SteadyConsumer
from tests.server.delivery.world import DeliveryWorld, Listener, run
from z4sql.server.delivery.consumers.consumer import SessionClaim
from z4sql.server.delivery.queues import subscriptions
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.ordering.due import DueReader
from z4sql.tasks.tables.namespaces import SettingsChange, namespaces_in

BACKLOG = 150


@pytest.mark.parametrize("credit", [1, 10, 100])
@pytest.mark.parametrize("names", [["a", "b"], ["b", "idle", "a", "c"]])
def test_no_namespace_waits_for_the_backlog_of_another(tmp_path: Path, credit: int, names: list[str]) -> None:
    async def play() -> None:
        world = DeliveryWorld(tmp_path / "state", credit)
        busy = [name for name in names if name != "idle"]
        for name in busy:
            await world.create([NewTask(name) for _ in range(BACKLOG)])
        received_tasks = await SteadyConsumer(world, names, credit).wait_for_tasks(BACKLOG)
        for count in range(credit, BACKLOG, 7):
            counts = [Counter(received_tasks[:count])[name] for name in busy]
            assert max(counts) - min(counts) <= credit, (count, counts)

    run(play())


def test_idle_consumers_alternate_when_one_has_also_served_another_namespace(tmp_path: Path) -> None:
    async def play() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
        consumers = [SteadyConsumer(world, ["busy", "shared"], 1), SteadyConsumer(world, ["shared"], 1)]
        workers = [asyncio.create_task(consumer.wait_for_tasks(BACKLOG)) for consumer in consumers]

        # Each task is acknowledged before the next one is created, so both consumers are always idle.
        for namespace in ["busy"] * 20 + ["shared"] * 10:
            await world.create([NewTask(namespace)])
            await asyncio.sleep(5)

        for worker in workers:
            worker.cancel()
        assert [consumer.received_tasks.count("shared") for consumer in consumers] == [5, 5]

    run(play())


async def leased_by_call(world: DeliveryWorld, namespace: str) -> str:
    """Lease one task in the way that the `Lease` RPC does.

    Return the task's namespace, or an empty string if no task was leased.
    """
    ready = asyncio.Event()
    consumer = world.dispatcher.register(
        [namespace],
        "caller",
        credit=1,
        claim=SessionClaim(is_unary=True),
        listener=Listener(on_ready=ready.set),
    )
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            await ready.wait()
    taken = consumer.take(1, 1 << 20)
    consumer.leave()
    return taken[0].namespace if taken else ""


def test_unary_calls_lease_from_namespaces_round_robin(tmp_path: Path) -> None:
    async def play() -> None:
        world = DeliveryWorld(tmp_path / "state", 3)
        for name in ("mail.a", "mail.b", "mail.c"):
            await world.create([NewTask(name) for _ in range(4)])
        received_tasks = [await leased_by_call(world, "mail.*") for _ in range(12)]
        assert [len({*received_tasks[at : at + 3]}) for at in range(0, 12, 3)] == [3] * 4, received_tasks

    run(play())


def test_unary_calls_with_pattern_do_not_rescan_namespaces(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = 0

    def counting(store: Store) -> Iterator[bytes]:
        nonlocal calls
        calls += 1
        return namespaces_in(store)

    monkeypatch.setattr(subscriptions, "namespaces_in", counting)

    async def play() -> None:
        world = DeliveryWorld(tmp_path / "state", 5)
        await world.create([NewTask("mail.a") for _ in range(20)])
        assert [await leased_by_call(world, "mail.*") for _ in range(10)] == ["mail.a"] * 10
        # This namespace is created while no consumer is connected.
        await world.create([NewTask("mail.b")])
        assert "mail.b" in [await leased_by_call(world, "mail.*") for _ in range(2)]
        assert calls == 1
        await world.configure("mail.c", SettingsChange(max_attempts=3))
        await world.create([NewTask("mail.c")])
        assert "mail.c" in [await leased_by_call(world, "mail.*") for _ in range(3)]

    run(play())


def test_pattern_matches_existing_and_future_namespaces(tmp_path: Path) -> None:
    async def play() -> None:
        world = DeliveryWorld(tmp_path / "state", 2)
        await world.create([NewTask("mail.a") for _ in range(9)] + [NewTask("mailbox"), NewTask("other")])
        consumer = SteadyConsumer(world, ["mail.*", "named"], 4)
        await consumer.wait_for_tasks(9)
        await world.create([NewTask("mail.b", priority=3), NewTask("named"), NewTask("mail.")])
        received_tasks = Counter(await consumer.wait_for_tasks(12))
        assert received_tasks == {"mail.a": 9, "mail.b": 1, "named": 1, "mail.": 1}
        await asyncio.sleep(5)
        assert len(consumer.received_tasks) == 12

    run(play())


def test_consumer_without_initial_credit_receives_tasks_of_new_namespaces(tmp_path: Path) -> None:
    async def play() -> None:
        world = DeliveryWorld(tmp_path / "state", 3)
        await world.create([NewTask("mail.a")])
        consumer = SteadyConsumer(world, ["mail.*"], 0)
        await world.create([NewTask("mail.b")])
        consumer.request_tasks(2)
        assert {*await consumer.wait_for_tasks(2)} == {"mail.a", "mail.b"}

    run(play())


def test_idle_namespace_does_not_accumulate_share(tmp_path: Path) -> None:
    async def play() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
        await world.create([NewTask("a") for _ in range(2 * BACKLOG)])
        consumer = SteadyConsumer(world, ["a", "b"], 4)
        await consumer.wait_for_tasks(BACKLOG)
        await world.create([NewTask("b") for _ in range(BACKLOG)])
        first = len(consumer.received_tasks)
        received_tasks = (await consumer.wait_for_tasks(first + 100))[first:]
        assert abs(Counter(received_tasks)["a"] - 50) <= 8, received_tasks

    run(play())


def test_registering_pattern_defers_reading_its_namespaces(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Subscribing to a pattern such as ``mail.*`` does not read all matching namespaces at once.

    Reading them in one event loop iteration would delay the leader's heartbeats.
    """
    iteration, scanned = 0, Counter[int]()
    has_levels = DueReader.has_levels

    def counting(due: DueReader, ns_prefix: bytes, count: int) -> bool:
        scanned[iteration] += 1
        return has_levels(due, ns_prefix, count)

    monkeypatch.setattr(DueReader, "has_levels", counting)

    async def play() -> None:
        nonlocal iteration
        world = DeliveryWorld(tmp_path / "state", 4)
        await world.create([NewTask(f"mail.{number}") for number in range(100)])
        iteration = 1
        consumer = SteadyConsumer(world, ["mail.*"], 10)
        iteration = 2
        assert len({*await consumer.wait_for_tasks(100)}) == 100

    run(play())
    assert not scanned[1] and scanned[2] >= 100
