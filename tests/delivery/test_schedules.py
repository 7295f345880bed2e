"""Schedules through changes of the leader, clocks that are set, and outages."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import cast

import pytest

from tests.delivery.world import World, run
from z4sql.api._pb import z4_pb2 as api_pb
from z4sql.api.leader import Forwarding
from z4sql.api.methods import Context
from z4sql.api.schedules import Schedules
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.audit import audit
from z4sql.tasks.model import Task
from z4sql.tasks.reader import TaskReader
from z4sql.tasks.schedules import ScheduleCommands, checked_plan, shown_times

MINUTE_US = 60_000_000
IN_TIME_US = 200_000


async def set_schedule(world: World, name: str, plan: pb.Schedule) -> None:
    commands = ScheduleCommands(world.builder)
    await world.carry_out(commands.set("n", name, checked_plan(plan, None, world.clock_us())))


def made(world: World, name: str) -> list[Task]:
    """The tasks of a schedule, by their time."""
    tasks = TaskReader(world.machine.store).page("n", 0, 1 << 62, limit=100_000).tasks
    return [task for task in tasks if task.metadata["schedule"] == name]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.long_after(1)
def test_each_occurrence_has_one_task_through_changes_of_the_leader(tmp_path: Path, seed: int) -> None:
    async def history() -> None:
        world = World(tmp_path / "state", seed)
        world.busy_share = 0.1
        begun_us = world.clock_us()
        for number in range(20):
            every = pb.Schedule(every_ms=1_000 + 700 * number, overlap="all")
            await set_schedule(world, f"every {number}", every)
        await set_schedule(world, "cron", pb.Schedule(cron="* * * * *", overlap="all"))
        for _ in range(25):
            await asyncio.sleep(world.random.uniform(0, 10))
            world.depose()
        await asyncio.sleep(1)
        for number in range(20):
            schedule = TaskReader(world.machine.store).schedule("n", f"every {number}")
            assert schedule is not None
            every_us, anchor_us = schedule.plan.every_ms * 1000, schedule.plan.anchor_us
            times = [task.deliver_at_us for task in made(world, f"every {number}")]
            assert times == [anchor_us + every_us * (at + 1) for at in range(len(times))]
            assert len(times) == schedule.count and schedule.next_us is not None
            assert schedule.next_us > world.clock_us() - IN_TIME_US
        minutes = [task.deliver_at_us for task in made(world, "cron")]
        assert len(minutes) == (world.clock_us() - IN_TIME_US) // MINUTE_US - begun_us // MINUTE_US
        late_us = [task.created_at_us - task.deliver_at_us for task in made(world, "cron")]
        assert min(late_us) >= 0
        assert audit(world.machine.store) == []

    run(history())


def test_a_clock_that_jumps_ahead_is_an_outage_and_one_that_is_set_back_repeats_nothing(
    tmp_path: Path,
) -> None:
    async def history() -> None:
        world, names = World(tmp_path / "state", 1), ("last", "none", "all")
        for catch_up in names:
            plan = pb.Schedule(cron="*/5 * * * *", overlap="all", catch_up=catch_up)
            await set_schedule(world, catch_up, plan)
        # To the third of five minutes.
        await world.set_clock(8 * MINUTE_US - world.clock_us() % (5 * MINUTE_US))
        await asyncio.sleep(1)
        before = {name: len(made(world, name)) for name in names}

        def since() -> dict[str, int]:
            return {name: len(made(world, name)) - before[name] for name in names}

        await world.set_clock(25 * MINUTE_US)
        await asyncio.sleep(1)
        assert since() == {"last": 1, "none": 0, "all": 5}
        await world.set_clock(-15 * MINUTE_US)
        await asyncio.sleep(15 * 60)
        assert since() == {"last": 1, "none": 0, "all": 5}
        times = Counter(task.deliver_at_us for task in made(world, "all"))
        assert set(times.values()) == {1} and not any(at_us % (5 * MINUTE_US) for at_us in times)

    run(history())


def test_schedules_go_on_when_a_clock_that_was_years_ahead_is_set_right(tmp_path: Path) -> None:
    """Some were made before it went wrong, some meanwhile; nobody takes their tasks."""

    async def history() -> None:
        world, year_us = World(tmp_path / "state", 1), 366 * 86_400_000_000
        plans = {
            "cron": pb.Schedule(cron="*/5 * * * *", overlap="all"),
            "every": pb.Schedule(every_ms=300_000, overlap="all"),
            "skip": pb.Schedule(cron="*/5 * * * *", overlap="skip"),
        }
        for name, plan in plans.items():
            await set_schedule(world, f"before {name}", plan)
        await world.set_clock(5 * year_us)
        for name, plan in plans.items():
            await set_schedule(world, f"meanwhile {name}", plan)
        await asyncio.sleep(301)
        await world.set_clock(-5 * year_us)
        begun_us = world.clock_us()
        world.depose()
        await asyncio.sleep(3_600)
        for when in ("before", "meanwhile"):
            for name, count in (("cron", 12), ("every", 12), ("skip", 1)):
                times = [task.deliver_at_us for task in made(world, f"{when} {name}")]
                assert sum(begun_us < at_us <= world.clock_us() for at_us in times) == count, (when, name)
        assert audit(world.machine.store) == []

    run(history())


def test_a_disk_without_room_is_an_outage_and_who_is_skipped_is_not_counted(tmp_path: Path) -> None:
    async def history() -> None:
        world = World(tmp_path / "state", 3)
        for overlap in ("skip", "all"):
            await set_schedule(world, overlap, pb.Schedule(every_ms=300_000, overlap=overlap))
        await asyncio.sleep(301)
        world.has_room = False
        await asyncio.sleep(1_000)
        assert [len(made(world, name)) for name in ("skip", "all")] == [1, 1]
        world.has_room = True
        await asyncio.sleep(1)
        assert [len(made(world, name)) for name in ("skip", "all")] == [1, 2]
        found = [TaskReader(world.machine.store).schedule("n", name) for name in ("skip", "all")]
        assert [one and one.count for one in found] == [1, 2]

    run(history())


def test_a_schedule_that_cannot_be_read_holds_up_no_other(tmp_path: Path) -> None:
    """Of another leader, who knew more time zones."""

    async def history() -> None:
        world = World(tmp_path / "state", 4)
        plan = pb.Schedule(every_ms=1_000, time_zone="Europe/Atlantis", overlap="all")
        command = pb.SetSchedule(
            namespace="n", name="lost", plan=plan.SerializeToString(), next_us=world.clock_us()
        )
        await world.carry_out(
            pb.Command(version=3, stamp_us=world.stamp_us(), set_schedule=command).SerializeToString()
        )
        await set_schedule(world, "ticks", pb.Schedule(every_ms=1_000, overlap="all"))
        await asyncio.sleep(10.5)
        assert (len(made(world, "ticks")), len(made(world, "lost"))) == (10, 0)
        lost = TaskReader(world.machine.store).schedule("n", "lost")
        assert lost is not None and shown_times(lost, 5) == ["2023-11-14T22:13:21+00:00"]

    run(history())


def test_a_thousand_schedules_due_at_once_are_made_in_time(tmp_path: Path) -> None:
    async def history() -> None:
        world = World(tmp_path / "state", 2)
        for number in range(1_000):
            await set_schedule(world, str(number), pb.Schedule(cron="* * * * *"))
        await asyncio.sleep(60)
        tasks = TaskReader(world.machine.store).page("n", 0, 1 << 62, limit=9_999).tasks
        newest_us = max(task.deliver_at_us for task in tasks)
        late_us = [task.created_at_us - newest_us for task in tasks if task.deliver_at_us == newest_us]
        assert len(late_us) == 1_000 and max(late_us) < 2_000_000

    run(history())


class SlowWorld(World):
    """Here time passes while code runs: a quarter of a millisecond between two looks at the clock."""

    spent_us = 0

    def count_us(self) -> int:
        self.spent_us += 250
        return super().count_us() + self.spent_us


class Calls:
    """The Schedules service of a peer that leads a world; the context of a call, too."""

    def __init__(self, world: World) -> None:
        self._world = world
        leader, room = cast("Forwarding", self), lambda: None
        self.service = Schedules(leader, world.builder, lambda: world.reader, room)

    async def unary(self, *_: object) -> None:
        """It leads: nothing is passed on."""

    async def carry_out(self, make: Callable[[], bytes], _timeout_s: float) -> bytes:
        result = await self._world.carry_out(make())
        assert isinstance(result, bytes)
        return result

    def time_remaining(self) -> float:
        return 10

    async def set(self, payload: bytes = b"") -> None:
        schedule = api_pb.Schedule(namespace="n", every_ms=1_000, overlap="all", payload=payload)
        request = api_pb.SetScheduleRequest(schedule=schedule)
        await self.service.set(request.SerializeToString(), cast("Context", self))

    async def change(self, kind: str) -> None:
        request = api_pb.ChangeScheduleRequest(namespace="n", **{kind: {}})
        await self.service.change(request.SerializeToString(), cast("Context", self))


def test_a_schedule_that_is_said_again_at_its_time_misses_none(tmp_path: Path) -> None:
    async def history() -> None:
        world = SlowWorld(tmp_path / "state", 1)
        calls = Calls(world)
        await calls.set()
        for _ in range(150):
            schedule = world.reader.schedule("n", "n")
            assert schedule is not None and schedule.next_us is not None
            before_us = world.random.randrange(3_000)
            await asyncio.sleep(max(schedule.next_us - before_us - world.clock_us(), 0) / 1e6)
            await calls.set()
        times = [task.deliver_at_us for task in made(world, "n")]
        assert len(times) > 100 and {b - a for a, b in pairwise(times)} == {1_000_000}

    run(history())


def test_a_pause_lasts_while_programs_say_their_schedule(tmp_path: Path) -> None:
    async def history() -> None:
        world = World(tmp_path / "state", 1)
        calls = Calls(world)
        await calls.set()
        for number in range(20):
            payload = b"%d" % number
            changes = [calls.change("pause"), calls.set(payload), calls.set(payload)]
            world.random.shuffle(changes)
            await asyncio.gather(*changes)
            schedule = world.reader.schedule("n", "n")
            assert schedule is not None and schedule.plan.paused and schedule.plan.payload == payload
            await calls.change("resume")

    run(history())
