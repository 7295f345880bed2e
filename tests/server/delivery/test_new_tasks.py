"""Tests that a due task is leased in the log entry that creates it, unless something must come first."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from tests.server.delivery.world import DeliveryWorld, Listener, run
from tests.tasks.audit import audit
from z4sql.server.delivery.consumers.consumer import NO_SESSION, Consumer, SessionClaim
from z4sql.server.delivery.consumers.sessions import FAILOVER_RECONNECT_TIMEOUT_S
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.tables.namespaces import SettingsChange

TASK = NewTask("n")
SESSION = b"s" * 16


async def connect(world: DeliveryWorld, credit: int = 10, claim: SessionClaim = NO_SESSION) -> Consumer:
    await world.configure("n", SettingsChange())
    await world.dispatcher.wait_for_session_recovery()
    consumer = world.dispatcher.register(
        ["n"], "c", Listener(), lease_ms=3_600_000, credit=credit, claim=claim
    )
    await asyncio.sleep(0.1)
    return consumer


async def receive(consumer: Consumer) -> list[str]:
    await asyncio.sleep(0.2)
    return [delivery.task_id for delivery in consumer.take(100, 1 << 20)]


@pytest.mark.parametrize(
    ("settings", "tasks", "expected"),
    [
        (SettingsChange(), [TASK, NewTask("other"), TASK], [0, 2]),
        (SettingsChange(), [TASK] * 5, [0, 1, 2]),
        (SettingsChange(), [TASK, TASK, TASK, replace(TASK, priority=5)], [3, 0, 1]),
        (SettingsChange(), [TASK, replace(TASK, deliver_at_us=1)], [1, 0]),
        (SettingsChange(), [replace(TASK, tts_seconds=1), TASK], [1]),
        (SettingsChange(), [replace(TASK, group="g")] * 2, [0]),
        (SettingsChange(), [replace(TASK, unique_key="u")] * 2, [0]),
        (SettingsChange(), [replace(TASK, request_id="r")] * 2, [0]),
        (SettingsChange(), [replace(TASK, batch="b"), replace(TASK, after_batch="b")], [0]),
        (SettingsChange(paused=True), [TASK], []),
        (SettingsChange(max_concurrency=1), [TASK] * 2, [0]),
        (SettingsChange(rate_limit=0.1), [TASK] * 2, [0]),
        (SettingsChange(max_concurrency_per_key=1), [replace(TASK, limit_key="k")] * 2, [0]),
    ],
)
def test_create_leases_the_tasks_that_may_start(
    tmp_path: Path, settings: SettingsChange, tasks: list[NewTask], expected: list[int]
) -> None:
    async def play() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
        await world.configure("n", settings)
        consumer = await connect(world, 3)
        ids = await world.create(tasks)
        assert world.leased_in_create == len(expected)
        assert await receive(consumer) == [ids[position] for position in expected]
        assert consumer.credit == 3 - len(expected)
        assert not audit(world.machine.store)

    run(play())


def test_consecutive_creates_are_leased_in_their_entries(tmp_path: Path) -> None:
    async def play() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
        consumer = await connect(world, claim=SessionClaim(is_unary=True))
        ids = [task_id for _ in range(5) for task_id in await world.create([TASK])]
        assert world.leased_in_create == 5
        assert await receive(consumer) == ids

    run(play())


def test_duplicate_or_rejected_create_leases_nothing(tmp_path: Path) -> None:
    """The retry shares its entry and its due time with another create, whose task must not be mistaken."""

    async def play() -> None:
        world, task = DeliveryWorld(tmp_path / "state", 1), replace(TASK, deliver_at_us=1)
        await world.execute_command(world.builder.set_quota("n", max_tasks=2))
        consumer = await connect(world)
        first = await world.create([task], "request")
        retried, second, rejected = await asyncio.gather(
            world.create([task], "request"), world.create([task]), world.create([task])
        )
        assert (retried, rejected) == (first, [""])
        assert await receive(consumer) == first + second
        assert (world.leased_in_create, consumer.credit) == (2, 8)

    run(play())


@pytest.mark.parametrize("earlier", ["stored", "in flight", "waiting for its key"])
def test_new_task_does_not_overtake_an_earlier_task(tmp_path: Path, earlier: str) -> None:
    async def play() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
        await world.configure("n", SettingsChange(max_concurrency_per_key=1))
        consumer, task = await connect(world, 0), TASK
        if earlier == "waiting for its key":
            task = replace(TASK, limit_key="k")
            consumer.add_credit(1)
            assert await world.create([task]) == await receive(consumer)
        first = asyncio.create_task(world.create([task]))
        await asyncio.sleep(0 if earlier == "in flight" else 0.1)
        consumer.acknowledge(list(consumer.held), lambda *_: None)
        await asyncio.sleep(0)
        consumer.add_credit(1)
        await world.create([task])
        assert await receive(consumer) == await first

    run(play())


def test_task_is_delivered_if_its_lease_is_in_the_next_entry(tmp_path: Path) -> None:
    async def play() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
        consumer = await connect(world, 20)
        world.split_share = 1.0
        for _ in range(20):
            assert await world.create([TASK]) == await receive(consumer)
        assert 0 < world.leased_in_create < 20

    run(play())


@pytest.mark.parametrize("is_resumed", [True, False])
def test_next_leader_releases_a_task_that_was_never_sent(tmp_path: Path, is_resumed: bool) -> None:
    """The lease lasts an hour, so the task arrives only if the next leader finds the lease's session."""

    async def play() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
        await connect(world, claim=SessionClaim(SESSION, 1))
        ids = await world.create([TASK])
        assert world.leased_in_create == 1
        world.depose(from_snapshot=True)
        consumer = await connect(world, claim=SessionClaim(SESSION if is_resumed else b"", 2))
        if not is_resumed:
            assert not await receive(consumer)
            await asyncio.sleep(FAILOVER_RECONNECT_TIMEOUT_S)
        assert await receive(consumer) == ids

    run(play())
