"""Tests the timing rules of leases, retries and pauses with realistic durations, under a virtual clock.

`tests.server.delivery.test_leases` checks the same options through the API of a real peer, with short
durations.
"""

import asyncio
from pathlib import Path

import pytest

from tests.server.delivery.attempts import LEASE_S, Stream, play, read
from tests.server.delivery.world import DeliveryWorld
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.settlement import SettleKind, SettleOutcome


@pytest.mark.parametrize("lease_s", [0, 3 * LEASE_S])
def test_extended_lease_expires_at_its_new_deadline(tmp_path: Path, lease_s: int) -> None:
    """An extension without a duration renews the lease for its original duration."""

    async def scenario(world: DeliveryWorld) -> None:
        await world.create([NewTask("n")])
        worker = Stream(world, credit=1)
        await asyncio.sleep(LEASE_S - 1)
        (delivery,) = worker.deliveries
        rival = Stream(world)
        assert await worker.settle(delivery, SettleKind.EXTEND, lease_ms=lease_s * 1000) is SettleOutcome.DONE
        await asyncio.sleep((lease_s or LEASE_S) - 1)
        assert not rival.deliveries and read(world, delivery).attempts == 1
        await asyncio.sleep(5)
        assert len(rival.deliveries) == 1

    play(tmp_path, scenario)


def test_backlog_older_than_ack_deadline_is_delivered_once(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await world.configure("n", SettingsChange(ack_deadline_seconds=LEASE_S))
        ids = await world.create([NewTask("n") for _ in range(50)])
        await asyncio.sleep(2 * LEASE_S)
        worker = Stream(world, credit=100)
        await asyncio.sleep(1)
        await asyncio.gather(*(worker.settle(delivery, SettleKind.ACK) for delivery in worker.deliveries))
        await asyncio.sleep(2 * LEASE_S)
        assert [delivery.task_id for delivery in worker.deliveries] == ids
        assert {read(world, delivery).attempts for delivery in worker.deliveries} == {1}

    play(tmp_path, scenario)


def test_pause_takes_effect_after_earlier_timed_pause_expired(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await world.configure("n", SettingsChange(paused_until_us=world.wall_us() + 30_000_000))
        await world.create([NewTask("n")])
        worker = Stream(world)
        await asyncio.sleep(29)
        assert not worker.deliveries
        await asyncio.sleep(2)
        (delivery,) = worker.deliveries
        await worker.settle(delivery, SettleKind.ACK)

        await world.configure("n", SettingsChange(paused=True))
        await world.create([NewTask("n")])
        await asyncio.sleep(120)
        assert len(worker.deliveries) == 1
        await world.configure("n", SettingsChange(paused=False))
        await asyncio.sleep(1)
        assert len(worker.deliveries) == 2

    play(tmp_path, scenario)


def test_former_leader_leaves_no_background_job_running(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await asyncio.sleep(5)
        earlier = asyncio.all_tasks()
        world.depose()
        await asyncio.sleep(5)
        assert earlier & asyncio.all_tasks() == {asyncio.current_task()}

    play(tmp_path, scenario)


def test_backlog_is_delivered_by_due_time_across_lease_commands(tmp_path: Path) -> None:
    """Each task needs its own command, and older tasks are inserted before the leader's scan position."""

    async def scenario(world: DeliveryWorld) -> None:
        worker, wall_us, expected = Stream(world, credit=0), world.wall_us(), []
        for ages_s in ([3, 1, 5, 2, 4], [8, 6, 10, 7, 9]):
            ids = await world.create(
                [NewTask("n", deliver_at_us=wall_us - age_s * 10**6) for age_s in ages_s]
            )
            expected += [task_id for _, task_id in sorted(zip(ages_s, ids, strict=True), reverse=True)][:3]
            for _ in range(3):
                worker.consumer.add_credit(1)
                await asyncio.sleep(1)
        assert [delivery.task_id for delivery in worker.deliveries] == expected

    play(tmp_path, scenario)


def test_task_is_reported_as_slow_after_ten_leases(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await world.create([NewTask("n")])
        worker = Stream(world, credit=1)
        for _ in range(2 * 10):
            await asyncio.sleep(LEASE_S / 2 - 1)
            assert await worker.settle(worker.deliveries[0], SettleKind.EXTEND) is SettleOutcome.DONE
        assert not worker.consumer.find_long_attempts()
        await asyncio.sleep(LEASE_S / 2)
        assert worker.consumer.find_long_attempts().keys() == {"n"}

    play(tmp_path, scenario)


def test_connected_consumer_keeps_a_lease_when_another_lease_or_consumer_ends(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await world.create([NewTask("n")] * 3)
        worker, leaver = Stream(world, credit=2), Stream(world, credit=1)
        await asyncio.sleep(1)
        kept, expiring = worker.deliveries
        assert await worker.settle(kept, SettleKind.EXTEND, lease_ms=10_000 * LEASE_S) is SettleOutcome.DONE
        rival = Stream(world)
        leaver.consumer.leave(broken=True)
        await asyncio.sleep(2 * LEASE_S)
        assert {one.task_id for one in rival.deliveries} == {expiring.task_id, leaver.deliveries[0].task_id}
        assert await worker.settle(kept, SettleKind.ACK) is SettleOutcome.DONE

    play(tmp_path, scenario)
