"""Tests for schedules across leader changes, clock steps and outages."""

import asyncio
from collections import Counter
from collections.abc import Callable
from copy import copy
from datetime import timedelta
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
from structlog.testing import capture_logs

from tests.server.delivery.world import DeliveryWorld, run
from tests.server.services.contexts import build_context
from tests.tasks.audit import audit
from z4sql.proto import z4_pb2 as api_pb
from z4sql.server.rpc.methods import Context
from z4sql.server.services.schedules import Schedules
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.schedules import ScheduleCommands, format_next_times, validate_plan
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.formats.model import NewTask, Task
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.transitions import table
from z4sql.time_zones import load_zone
from z4sql.times import to_datetime, to_epoch_us
from z4sql.versions import OLDEST

MINUTE_US = 60_000_000
IN_TIME_US = 200_000


async def set_schedule(world: DeliveryWorld, name: str, plan: pb.Schedule) -> None:
    commands = ScheduleCommands(world.builder)
    await world.execute_command(commands.set("n", name, validate_plan(plan, None, world.wall_us())))


def created(world: DeliveryWorld, name: str) -> list[Task]:
    """Return the tasks that the named schedule created, in order of delivery time."""
    tasks = TaskReader(world.machine.store).page("n", 0, 1 << 62, limit=100_000).tasks
    return [task for task in tasks if task.metadata["schedule"] == name]


@pytest.mark.expensive
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.long_after(1)
def test_each_occurrence_creates_one_task_across_leader_changes(tmp_path: Path, seed: int) -> None:
    async def history() -> None:
        world = DeliveryWorld(tmp_path / "state", seed)
        world.busy_share = 0.1
        started_us = world.wall_us()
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
            every_us = schedule.plan.every_ms * 1000
            anchor_us = schedule.plan.anchor_us
            times = [task.deliver_at_us for task in created(world, f"every {number}")]
            assert times == [anchor_us + every_us * (at + 1) for at in range(len(times))]
            assert len(times) == schedule.count
            assert schedule.next_us is not None
            assert schedule.next_us > world.wall_us() - IN_TIME_US

        minutes = [task.deliver_at_us for task in created(world, "cron")]
        assert len(minutes) == (world.wall_us() - IN_TIME_US) // MINUTE_US - started_us // MINUTE_US
        late_us = [task.created_at_us - task.deliver_at_us for task in created(world, "cron")]
        assert min(late_us) >= 0
        assert audit(world.machine.store) == []

    run(history())


@pytest.mark.expensive
def test_forward_clock_step_is_an_outage_and_backward_step_repeats_nothing(
    tmp_path: Path,
) -> None:
    async def history() -> None:
        world, names = DeliveryWorld(tmp_path / "state", 1), ("last", "none", "all")
        for catch_up in names:
            plan = pb.Schedule(cron="*/5 * * * *", overlap="all", catch_up=catch_up)
            await set_schedule(world, catch_up, plan)
        # Move the clock to minute three of a five-minute interval.
        await world.set_clock(8 * MINUTE_US - world.wall_us() % (5 * MINUTE_US))
        await asyncio.sleep(1)
        before = {name: len(created(world, name)) for name in names}

        def since() -> dict[str, int]:
            return {name: len(created(world, name)) - before[name] for name in names}

        await world.set_clock(25 * MINUTE_US)
        await asyncio.sleep(1)
        assert since() == {"last": 1, "none": 0, "all": 5}
        await world.set_clock(-15 * MINUTE_US)
        await asyncio.sleep(15 * 60)
        assert since() == {"last": 1, "none": 0, "all": 5}
        times = Counter(task.deliver_at_us for task in created(world, "all"))
        assert set(times.values()) == {1} and not any(at_us % (5 * MINUTE_US) for at_us in times)

    run(history())


@pytest.mark.expensive
def test_schedules_resume_when_clock_that_was_years_ahead_is_corrected(tmp_path: Path) -> None:
    """Schedules create tasks again after a clock that was five years ahead is set back to the correct time.

    Some schedules are created before the clock jumps ahead, and some while it is ahead. No consumer takes
    their tasks.
    """

    async def history() -> None:
        world, year_us = DeliveryWorld(tmp_path / "state", 1), 366 * 86_400_000_000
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
        started_us = world.wall_us()
        world.depose()
        await asyncio.sleep(3_600)
        for when in ("before", "meanwhile"):
            for name, count in (("cron", 12), ("every", 12), ("skip", 1)):
                times = [task.deliver_at_us for task in created(world, f"{when} {name}")]
                assert sum(started_us < at_us <= world.wall_us() for at_us in times) == count, (when, name)
        assert audit(world.machine.store) == []

    run(history())


@pytest.mark.expensive
def test_full_disk_is_an_outage_and_skipped_occurrences_are_counted(tmp_path: Path) -> None:
    async def history() -> None:
        world = DeliveryWorld(tmp_path / "state", 3)
        for overlap in ("skip", "all"):
            await set_schedule(world, overlap, pb.Schedule(every_ms=300_000, overlap=overlap))
        await asyncio.sleep(301)
        world.has_disk_space = False
        await asyncio.sleep(1_000)
        assert [len(created(world, name)) for name in ("skip", "all")] == [1, 1]
        world.has_disk_space = True
        await asyncio.sleep(1)
        assert [len(created(world, name)) for name in ("skip", "all")] == [1, 2]
        found = [TaskReader(world.machine.store).schedule("n", name) for name in ("skip", "all")]
        assert [item and item.count for item in found] == [1, 2]
        assert world.observed.skipped == {"missed": 4, "waiting": 1}

    run(history())


def test_unreadable_schedule_does_not_block_others(tmp_path: Path) -> None:
    """A schedule that the leader cannot evaluate does not prevent other schedules from creating tasks.

    An earlier leader stored the schedule with a time zone that the current leader does not know.
    """

    async def history() -> None:
        world = DeliveryWorld(tmp_path / "state", 4)
        plan = pb.Schedule(every_ms=1_000, time_zone="Europe/Atlantis", overlap="all")
        command = pb.SetSchedule(
            namespace="n", name="lost", plan=plan.SerializeToString(), next_us=world.wall_us()
        )
        await world.execute_command(
            pb.Command(version=OLDEST, stamp_us=world.stamp_us(), set_schedule=command).SerializeToString()
        )
        await set_schedule(world, "ticks", pb.Schedule(every_ms=1_000, overlap="all"))
        await asyncio.sleep(10.5)
        assert (len(created(world, "ticks")), len(created(world, "lost"))) == (10, 0)
        lost = TaskReader(world.machine.store).schedule("n", "lost")
        assert lost is not None and format_next_times(lost, 5) == ["2023-11-14T22:13:21+00:00"]

    run(history())


@pytest.mark.expensive
def test_thousand_simultaneous_schedules_create_tasks_on_time(tmp_path: Path) -> None:
    async def history() -> None:
        world = DeliveryWorld(tmp_path / "state", 2)
        for number in range(1_000):
            await set_schedule(world, str(number), pb.Schedule(cron="* * * * *"))
        await asyncio.sleep(60)
        tasks = TaskReader(world.machine.store).page("n", 0, 1 << 62, limit=9_999).tasks
        newest_us = max(task.deliver_at_us for task in tasks)
        late_us = [task.created_at_us - newest_us for task in tasks if task.deliver_at_us == newest_us]
        assert len(late_us) == 1_000 and max(late_us) < 2_000_000

    run(history())


class SlowWorld(DeliveryWorld):
    """A simulation in which running code takes time: each clock read advances the time by 0.25 ms."""

    spent_us = 0

    def monotonic_us(self) -> int:
        self.spent_us += 250
        return super().monotonic_us() + self.spent_us


class Calls:
    """A client of a simulated leader's Schedules service.

    The object also stands in for the service's request forwarder and for the gRPC call context.
    """

    def __init__(self, world: DeliveryWorld) -> None:
        self._world = world
        state = SimpleNamespace(reader=lambda: world.reader)
        self.service = Schedules(build_context(forwarding=self, builder=world.builder, state=state))

    async def execute(self, make: Callable[[], bytes], _limit: object) -> bytes:
        result = await self._world.execute_command(make())
        assert isinstance(result, bytes)
        return result

    execute_change = execute

    def time_remaining(self) -> float:
        return 10

    async def set(self, payload: bytes = b"") -> None:
        schedule = api_pb.Schedule(namespace="n", every_ms=1_000, overlap="all", payload=payload)
        request = api_pb.SetScheduleRequest(schedule=schedule)
        await self.service.set(request, cast("Context", self))

    async def get(self) -> api_pb.Schedule:
        request = api_pb.ListSchedulesRequest(namespace="n", page_size=1)
        page = await self.service.list(request, cast("Context", self))
        return page.schedules[0]

    async def change(self, kind: str) -> None:
        request = api_pb.ChangeScheduleRequest(namespace="n", **{kind: {}})
        await self.service.change(request, cast("Context", self))


def test_schedule_misses_no_occurrence_when_set_again_at_its_due_time(tmp_path: Path) -> None:
    async def history() -> None:
        world = SlowWorld(tmp_path / "state", 1)
        calls = Calls(world)
        await calls.set()
        for _ in range(150):
            schedule = world.reader.schedule("n", "n")
            assert schedule is not None and schedule.next_us is not None
            before_us = world.random.randrange(3_000)
            await asyncio.sleep(max(schedule.next_us - before_us - world.wall_us(), 0) / 1e6)
            await calls.set()
        times = [task.deliver_at_us for task in created(world, "n")]
        assert len(times) > 100 and {b - a for a, b in pairwise(times)} == {1_000_000}

    run(history())


def test_pause_survives_concurrent_schedule_updates(tmp_path: Path) -> None:
    async def history() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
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


async def store_unchecked(
    world: DeliveryWorld, namespace: str, name: str, plan: pb.Schedule, late_s: int
) -> None:
    """Store a schedule without validating it, as an earlier release could have done.

    The schedule's next occurrence is ``late_s`` seconds in the past, as it would be after an outage.
    """
    plan.anchor_us = next_us = world.wall_us() - late_s * 1_000_000
    command = pb.SetSchedule(namespace=namespace, name=name, plan=plan.SerializeToString(), next_us=next_us)
    version = world.cluster_version()
    await world.execute_command(
        pb.Command(version=version, stamp_us=world.stamp_us(), set_schedule=command).SerializeToString()
    )


@pytest.mark.parametrize(
    ("count", "payload_bytes", "late_s"),
    [(1, 1 << 20, 12), (100, 3_000, 86_400), pytest.param(100, 1 << 20, 86_400, marks=pytest.mark.scenario)],
)
def test_backlogs_delay_no_other_schedule(
    tmp_path: Path, count: int, payload_bytes: int, late_s: int
) -> None:
    async def history() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
        world.has_disk_space = False
        plan = pb.Schedule(every_ms=1_000, overlap="all", catch_up="all", payload=bytes(payload_bytes))
        for number in range(count):
            await store_unchecked(world, f"heavy{number % 50}", str(number), plan, late_s)
        await set_schedule(world, "ticks", pb.Schedule(every_ms=1_000, overlap="all"))
        world.has_disk_space, world.log_delay_s = True, (0.1, 0.1)
        await asyncio.sleep(3.5)
        late_us = [task.created_at_us - task.deliver_at_us for task in created(world, "ticks")]
        assert len(late_us) == 3 and max(late_us) < IN_TIME_US
        assert max(len(entry.data) for entry in world.log) < 2 << 20
        if count == 1:
            assert world.reader.count("heavy0") >= late_s + 3
        else:
            assert world.observed.schedule_lateness_s > 80_000

    run(history())


def test_many_schedules_of_one_namespace_do_not_delay_another_namespace(tmp_path: Path) -> None:
    async def history() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
        commands = ScheduleCommands(world.builder)
        plan = validate_plan(pb.Schedule(every_ms=2_000, payload=bytes(4_000)), None, world.wall_us())
        sets = [commands.set("a", str(number), plan) for number in range(500)]
        await asyncio.gather(*map(world.execute_command, [*sets, commands.set("n", "ticks", plan)]))
        world.log_delay_s = (0.1, 0.1)
        await asyncio.sleep(2.5)
        (task,) = created(world, "ticks")
        assert task.created_at_us - task.deliver_at_us < IN_TIME_US and world.reader.count("a") < 500

    run(history())


@pytest.mark.parametrize("change", ["pause", "delete", "set"])
@pytest.mark.parametrize(
    ("plan", "field"),
    [
        (pb.Schedule(cron="* * * * *", time_zone="Europe/Atlantis"), "time_zone"),
        (pb.Schedule(every_ms=2_000, overlap="all", catch_up="all", payload=bytes(600 << 10)), ""),
    ],
    ids=["unknown zone", "backlog"],
)
def test_failing_or_late_schedule_is_reported_and_can_be_changed(
    tmp_path: Path, plan: pb.Schedule, field: str, change: str
) -> None:
    async def history() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
        world.log_delay_s = (0.5, 0.5)
        calls = Calls(world)
        with capture_logs() as logs:
            await store_unchecked(world, "n", "n", plan, 86_400)
            await asyncio.sleep(5 if field else 1.5)
        assert [(line["event"], line["schedule"]) for line in logs] == [
            ("schedule_failed" if field else "schedule_late", "n")
        ]
        schedule_state = await calls.get()
        assert schedule_state.error.partition(":")[0] == field and schedule_state.lateness_ms > 86_000_000
        assert world.observed.schedule_lateness_s > 86_000
        async with asyncio.timeout(5):
            await (calls.set() if change == "set" else calls.change(change))
        await asyncio.sleep(5)
        assert world.observed.schedule_lateness_s < 1
        if change == "pause" and field:
            with pytest.raises(InvalidTask) as caught:
                await calls.change("resume")
            assert caught.value.field == field

    run(history())


def test_backlog_is_kept_when_a_schedule_is_set_again(tmp_path: Path) -> None:
    async def history() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
        calls = Calls(world)
        plan = pb.Schedule(every_ms=1_000, overlap="all", catch_up="all")
        await store_unchecked(world, "n", "n", plan, 900)
        again = api_pb.Schedule(namespace="n", every_ms=1_000, overlap="all", catch_up="all")
        again.payload = b"new"
        request = api_pb.SetScheduleRequest(schedule=again)
        await calls.service.set(request, cast("Context", calls))
        assert (await calls.get()).lateness_ms > 0
        await asyncio.sleep(3)
        times = [task.deliver_at_us for task in created(world, "n")]
        assert len(times) > 900 and {b - a for a, b in pairwise(times)} == {1_000_000}

    run(history())


def test_full_quota_is_an_outage_for_a_schedule(tmp_path: Path) -> None:
    async def history() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
        calls = Calls(world)
        await calls.set()
        await world.execute_command(world.builder.set_quota("n*", max_tasks=3))
        await asyncio.sleep(20)
        assert len(created(world, "n")) == 3 and "max_tasks" in (await calls.get()).error
        for max_tasks in (10, 17):
            await world.execute_command(world.builder.set_quota("n*", max_tasks=max_tasks))
            await calls.set(b"%d" % max_tasks)
            await asyncio.sleep(3)
            times = [task.deliver_at_us for task in created(world, "n")]
            assert len(times) == max_tasks and {b - a for a, b in pairwise(times)} == {1_000_000}
        await calls.change("pause")
        assert not (await calls.get()).error

    run(history())


def test_next_leader_finishes_measuring_a_quota(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "MAX_MEASURED_TASKS", 2)

    async def history() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
        await world.create([NewTask("n", payload=bytes(8))] * 100)
        assert await world.execute_command(world.builder.set_quota("*", max_bytes=1)) == b"\1"
        world.depose()
        await asyncio.sleep(30)
        (quota,) = world.reader.quotas()
        assert (quota.cursor, quota.used_tasks, quota.used_bytes) == (b"", 100, 1_000)

    run(history())


@pytest.mark.parametrize(
    ("cron", "later_cron", "expected_hours"),
    [("0 9 * * *", "0 10,11 * * *", [9, 10, 11]), ("0 * * * *", None, [9, 11])],
    ids=["edit", "pause"],
)
def test_gap_that_an_older_leader_has_left_is_not_a_change_of_the_time_zone_rules(
    tmp_path: Path, cron: str, later_cron: str | None, expected_hours: list[int]
) -> None:
    """A leader of 0.10.0 does not record an edit or a resumption in the plan."""
    zone = load_zone("Europe/Berlin")

    async def history() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
        commands = ScheduleCommands(world.builder)
        tomorrow = to_datetime(world.wall_us()).astimezone(zone) + timedelta(days=1)

        async def skip_to(hour: int, minute: int) -> None:
            moment = tomorrow.replace(hour=hour, minute=minute, second=0, microsecond=0)
            await world.set_clock(to_epoch_us(moment) - world.wall_us())
            await asyncio.sleep(5)

        await skip_to(8, 50)
        await set_schedule(world, "s", pb.Schedule(cron=cron, time_zone="Europe/Berlin", overlap="all"))
        await skip_to(9, 0)
        await skip_to(9, 30)

        schedule = world.reader.schedule("n", "s")
        assert schedule is not None
        plan = copy(schedule.plan)
        if later_cron is None:
            await world.execute_command(commands.pause(schedule))
            await skip_to(10, 15)
            plan.paused = False
        else:
            plan.cron = later_cron
        await world.execute_command(commands.set("n", "s", plan))

        if later_cron is not None:
            await skip_to(10, 0)
        await skip_to(11, 0)

        hours = [to_datetime(task.deliver_at_us).astimezone(zone).hour for task in created(world, "s")]
        assert hours == expected_hours

    run(history())
