"""Tests for schedule times: cron expressions, daylight saving changes and catch-up after an outage."""

import random
from datetime import UTC, datetime, timedelta
from itertools import islice
from pathlib import Path

import pytest
from croniter import croniter
from cronsim import CronSim

from tests.tasks.audit import audit
from tests.tasks.task_log import TaskLog, opened, read_due
from z4sql.server.services.schedules import check_intent
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.calendar import Calendar
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.commands.schedules import (
    MAX_TASKS_PER_COMMAND,
    ScheduleCommands,
    find_due_occurrences,
    validate_plan,
)
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.formats.keys import TASK, encode_suffix, namespace_prefix, parse_id
from z4sql.tasks.formats.record import Record, State
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.ordering.due import Due
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.schedules import Schedule
from z4sql.tasks.transitions.settlement import SettleKind, Settlement
from z4sql.time_zones import load_zone

pytestmark = pytest.mark.system

ZONES = (
    *("UTC", "Europe/Berlin", "America/New_York", "Asia/Kolkata", "Australia/Lord_Howe", "Africa/Casablanca"),
    *("America/St_Johns", "Pacific/Chatham", "Asia/Tehran", "America/Santiago"),
)
MINUTE_US, HOUR_US, DAY_US = 60_000_000, 3_600_000_000, 86_400_000_000


def us(text: str, zone: str = "UTC") -> int:
    at = datetime.fromisoformat(text)
    at = at if at.tzinfo is not None else at.replace(tzinfo=load_zone(zone))
    return round(at.timestamp() * 1e6)


def times(plan: pb.Schedule, after: str, count: int) -> list[str]:
    """Return up to ``count`` next occurrences, formatted in the schedule's time zone."""
    calendar, at_us = Calendar(plan), us(after, plan.time_zone or "UTC")
    found = []
    while len(found) < count and (next_us := calendar.after(at_us)) is not None:
        at_us = next_us
        local_time = datetime.fromtimestamp(at_us // 1_000_000, load_zone(plan.time_zone or "UTC"))
        found.append(local_time.strftime("%m-%d %H:%M %z"))
    return found


def expression(chance: random.Random) -> str:
    """Generate a random cron expression, which may be common or unusual."""

    def field(least: int, most: int) -> str:
        a, b = sorted(chance.sample(range(least, most + 1), 2))
        return chance.choice(
            (f"{a}", f"{a},{b}", f"{a}-{b}", f"*/{chance.randint(2, max(most // 2, 2))}", f"{a}-{b}/2")
        )

    minute, hour = field(0, 59), chance.choice(("*", field(0, 23)))
    day, month = chance.choice(("*", "*", field(1, 28))), chance.choice(("*", "*", field(1, 12)))
    weekday = chance.choice(("*", "*", field(0, 6), "MON", "MON-FRI")) if day == "*" else "*"
    return f"{minute} {hour} {day} {month} {weekday}"


@pytest.mark.parametrize("zone", ZONES)
def test_cron_occurrences_over_a_year_match_croniter(zone: str) -> None:
    """The occurrences of random cron expressions over a year equal those that the croniter library computes.

    Days with a daylight saving change are excluded, because z4 has its own rule for them.
    """
    chance, where = random.Random(zone), load_zone(zone)
    offsets = [
        (datetime(2026, 1, 1, tzinfo=UTC) + timedelta(days=day)).astimezone(where).utcoffset()
        for day in range(370)
    ]
    changed = {day for day in range(1, 369) if offsets[day - 1] != offsets[day + 1]}
    for _ in range(6):
        cron = expression(chance)
        begin = datetime(2026, 1, 1, tzinfo=where)
        other, calendar = croniter(cron, begin), Calendar(pb.Schedule(cron=cron, time_zone=zone))
        ours: list[datetime] = []
        theirs: list[datetime] = []
        at_us = us(begin.isoformat())
        while (next_us := calendar.after(at_us)) is not None and next_us < us("2027-01-01", zone):
            at_us = next_us
            ours.append(datetime.fromtimestamp(at_us // 1_000_000, UTC))
            if len(ours) == 400:
                break
        last = ours[-1] if ours else datetime(2027, 1, 1, tzinfo=UTC)
        while (found := other.get_next(datetime).astimezone(UTC)) <= last:
            theirs.append(found)

        def usual(found: list[datetime]) -> list[datetime]:
            return [at for at in found if (at - datetime(2026, 1, 1, tzinfo=UTC)).days not in changed]

        assert usual(ours) == usual(theirs), cron


@pytest.mark.parametrize(
    ("cron", "after", "expected"),
    [
        # The night that skips 02:00 to 03:00, and the night that repeats it.
        ("30 2 * * *", "2026-03-28T12:00", ["03-29 03:00 +0200", "03-30 02:30 +0200"]),
        ("30 2 * * *", "2026-10-24T12:00", ["10-25 02:30 +0200", "10-26 02:30 +0100"]),
        ("0 2-4 * * *", "2026-03-29T00:00", ["03-29 03:00 +0200", "03-29 04:00 +0200", "03-30 02:00 +0200"]),
        ("0 * * * *", "2026-03-29T00:30", ["03-29 01:00 +0100", "03-29 03:00 +0200", "03-29 04:00 +0200"]),
        (
            "30 * * * *",
            "2026-10-25T01:00",
            ["10-25 01:30 +0200", "10-25 02:30 +0200", "10-25 02:30 +0100", "10-25 03:30 +0100"],
        ),
        ("0 9 * * MON", "2026-03-23T09:00", ["03-30 09:00 +0200", "04-06 09:00 +0200"]),
        # At the second 02:10, the first 02:30 has already passed.
        ("30 2 * * *", "2026-10-25T02:10+01:00", ["10-26 02:30 +0100"]),
        ("0 0 L 2 *", "2026-12-24T00:00", ["02-28 00:00 +0100", "02-29 00:00 +0100"]),
        ("@daily", "2026-12-24T00:00", ["12-25 00:00 +0100"]),
    ],
)
def test_daylight_saving_changes_follow_documented_rule(cron: str, after: str, expected: list[str]) -> None:
    assert times(pb.Schedule(cron=cron, time_zone="Europe/Berlin"), after, len(expected)) == expected


def test_first_and_last_day_use_schedule_time_zone() -> None:
    plan = pb.Schedule(
        cron="0 12 * * *", time_zone="Asia/Tokyo", first_day="2026-05-01", last_day="2026-05-02"
    )
    assert times(plan, "2026-01-01T00:00", 9) == ["05-01 12:00 +0900", "05-02 12:00 +0900"]
    plan = pb.Schedule(
        every_ms=36_000_000, time_zone="Asia/Tokyo", first_day="2026-05-01", last_day="2026-05-01"
    )
    assert times(plan, "2026-01-01T00:00", 9) == [
        "05-01 00:00 +0900",
        "05-01 10:00 +0900",
        "05-01 20:00 +0900",
    ]


@pytest.mark.parametrize("last_day", ["", "9999-12-31"])
@pytest.mark.parametrize("kind", [{"cron": "0 0 * * *"}, {"every_ms": 86_400_000}])
def test_a_schedule_may_have_no_end(kind: dict[str, str | int], last_day: str) -> None:
    plan = pb.Schedule(time_zone="Asia/Tokyo", first_day="2026-05-01", last_day=last_day, **kind)  # type: ignore[arg-type]  # by name
    assert times(plan, "2026-01-01T00:00", 2) == ["05-01 00:00 +0900", "05-02 00:00 +0900"]


def schedule(plan: pb.Schedule, next_us: int) -> Schedule:
    return Schedule("n", "s", plan, next_us, None, 0)


@pytest.mark.parametrize(
    ("catch_up", "late_us", "expected"),
    [
        ("last", 0, [0]),
        ("last", 59_000_000, [0]),
        ("none", 59_000_000, [0]),
        ("none", 60_000_000, []),
        ("last", 60_000_000, [0]),
        ("all", 60_000_000, [0]),
        ("last", 3 * HOUR_US + 5 * MINUTE_US, [3]),
        ("none", 3 * HOUR_US + 5 * MINUTE_US, []),
        ("all", 3 * HOUR_US + 5 * MINUTE_US, [0, 1, 2, 3]),
        ("none", 3 * HOUR_US + 5_000_000, [3]),
        ("last", 3 * HOUR_US + 5_000_000, [3]),
        (
            "all",
            10 * DAY_US,
            [10 * 24 - hours for hours in range(7 * 24 - 1, 7 * 24 - 1 - MAX_TASKS_PER_COMMAND, -1)],
        ),
        ("last", 400 * DAY_US + MINUTE_US, [400 * 24]),
    ],
)
def test_missed_occurrences_follow_catch_up_policy(catch_up: str, late_us: int, expected: list[int]) -> None:
    """After an outage, the ``catch_up`` setting determines which missed occurrences of a schedule get a task.

    The schedule is hourly. ``expected`` lists the occurrences that get a task, in hours after the first
    missed occurrence.
    """
    due_us = us("2026-06-01T00:00")
    for plan in (
        pb.Schedule(cron="0 * * * *", catch_up=catch_up),
        pb.Schedule(every_ms=3_600_000, anchor_us=due_us - HOUR_US, catch_up=catch_up),
    ):
        times, next_us = find_due_occurrences(schedule(plan, due_us), due_us + late_us)
        assert [(at_us - due_us) // HOUR_US for at_us in times] == expected
        behind_us = times[-1] if len(times) == MAX_TASKS_PER_COMMAND else due_us + late_us
        assert next_us == behind_us - (behind_us - due_us) % HOUR_US + HOUR_US


@pytest.mark.parametrize("kind", [{"cron": "0 * * * *"}, {"every_ms": 3_600_000}])
@pytest.mark.parametrize(("catch_up", "expected"), [("last", [23]), ("none", []), ("all", [22, 23])])
def test_catch_up_stops_at_last_day(kind: dict[str, str | int], catch_up: str, expected: list[int]) -> None:
    plan = pb.Schedule(first_day="2026-06-01", last_day="2026-06-01", catch_up=catch_up, **kind)  # type: ignore[arg-type]  # by name
    begin_us = us("2026-06-01T00:00")
    times, next_us = find_due_occurrences(schedule(plan, begin_us + 22 * HOUR_US), begin_us + 5 * DAY_US)
    assert ([(at_us - begin_us) // HOUR_US for at_us in times], next_us) == (expected, None)


@pytest.mark.parametrize(("within_ms", "expected"), [(0, ["2026-06-01T00:00"]), (7 * 86_400_000, [])])
def test_catch_up_all_creates_the_latest_run_unless_its_window_is_set(
    within_ms: int, expected: list[str]
) -> None:
    plan = pb.Schedule(cron="0 0 1 * *", catch_up="all", catch_up_within_ms=within_ms)
    times, next_us = find_due_occurrences(schedule(plan, us("2026-05-01T00:00")), us("2026-06-09T00:00"))
    assert (times, next_us) == (list(map(us, expected)), us("2026-07-01T00:00"))


def test_ended_schedule_can_be_set_again_only_with_same_timing() -> None:
    plan = pb.Schedule(cron="0 9 * * *", last_day="2026-12-24")
    previous = validate_plan(plan, None, us("2026-12-24T00:00"))
    over_us = us("2026-12-25T00:00")
    again = pb.Schedule(cron="0 9 * * *", last_day="2026-12-24", payload=b"of a new release")
    assert validate_plan(again, previous, over_us).payload == again.payload
    with pytest.raises(InvalidTask) as invalid:
        validate_plan(pb.Schedule(cron="0 10 * * *", last_day="2026-12-24"), previous, over_us)
    assert invalid.value.field == "last_day"


@pytest.mark.parametrize(
    ("plan", "field", "fragment"),
    [
        (pb.Schedule(), "cron", "exactly one"),
        (pb.Schedule(cron="0 9 * * *", every_ms=5_000), "cron", "exactly one"),
        (pb.Schedule(cron="0 0 9 * * *"), "cron", "five fields"),
        (pb.Schedule(cron="0 25 * * *"), "cron", "hour"),
        (pb.Schedule(cron="0 0 30 2 *"), "cron", "Use L"),
        (pb.Schedule(cron="0 12 ? * MON"), "cron", "name the weekdays"),
        (pb.Schedule(cron="0 12 1 * ?"), "cron", "name the weekdays"),
        *((pb.Schedule(cron=f"0 12 {day} * *"), "cron", "the fields are") for day in ("MON", "15W", "9-1")),
        (pb.Schedule(cron="0 12 * * monkey"), "cron", "the fields are"),
        (pb.Schedule(cron="0 12 * * saturday-sunday"), "cron", "a range cannot end there"),
        (pb.Schedule(cron="0 9 * * *", time_zone="Berlin"), "time_zone", "did you mean Europe/Berlin?"),
        (pb.Schedule(cron="0 9 * * *", time_zone="../etc/passwd"), "time_zone", "unknown time zone"),
        (pb.Schedule(cron="0 9 * * *", time_zone="localtime"), "time_zone", "unknown time zone"),
        (pb.Schedule(cron="0 9 * * *", last_day="2020-01-01"), "last_day", "no future occurrences"),
        (pb.Schedule(cron="0 9 * * *", first_day="1.5.2026"), "first_day", "YYYY-MM-DD"),
        (pb.Schedule(cron="0 9 * * *", first_day="2099-01-02", last_day="2099-01-01"), "last_day", "before"),
        (pb.Schedule(every_ms=5_000, first_day="9999-12-01"), "first_day", "9900"),
        (pb.Schedule(every_ms=999), "every_ms", "1000"),
        (pb.Schedule(every_ms=5_000, overlap="forbid"), "overlap", "skip, queue, all"),
        (
            pb.Schedule(every_ms=5_000, overlap="queue", limit_key="k"),
            "overlap",
            "cannot be combined",
        ),
        (pb.Schedule(every_ms=5_000, catch_up="some"), "catch_up", "last, none, all"),
        (pb.Schedule(every_ms=5_000, catch_up_within_ms=5), "catch_up_within_ms", "catch_up = all"),
    ],
)
def test_invalid_schedule_reports_field_and_reason(plan: pb.Schedule, field: str, fragment: str) -> None:
    with pytest.raises(InvalidTask) as caught:
        validate_plan(plan, None, us("2026-12-24T00:00"))
    assert caught.value.field == field and fragment in caught.value.problem


@pytest.mark.parametrize(
    ("plan", "overlap"),
    [
        (pb.Schedule(every_ms=5_000), "skip"),
        (pb.Schedule(every_ms=5_000, limit_key="k"), "skip"),
        (pb.Schedule(every_ms=5_000, catch_up="all"), "queue"),
        (pb.Schedule(every_ms=5_000, catch_up="all", group="g"), "all"),
        (pb.Schedule(every_ms=5_000, catch_up="all", overlap="skip"), "skip"),
    ],
)
def test_default_overlap_does_not_skip_when_catch_up_is_all(plan: pb.Schedule, overlap: str) -> None:
    assert validate_plan(plan, None, us("2026-12-24T00:00")).overlap == overlap


@pytest.mark.parametrize(
    ("plan", "field", "suggestion"),
    [
        (pb.Schedule(cron="*/90 * * * *"), "cron", "--every 90m"),
        (pb.Schedule(cron="*/45 * * * *"), "cron", "--every 45m"),
        (pb.Schedule(cron="5,10-20/30 * * * *"), "cron", "--every 30m"),
        (pb.Schedule(cron="0 */36 * * *"), "cron", "--every 36h"),
        (pb.Schedule(cron="0 0 */45 * *"), "cron", "--every 45d"),
        (pb.Schedule(cron="0 0 */30 * *"), "cron", "--every 30d"),
        (pb.Schedule(cron="0 0 1 */18 *"), "cron", "list the months"),
        (pb.Schedule(cron="0 0 * * */14"), "cron", "--every 14d"),
        *((pb.Schedule(cron=f"0 9 * * {days}"), "cron", "second Monday") for days in ("mon/2", "1/14")),
        (pb.Schedule(cron="* */2 * * *"), "cron", "0 */2 * * *"),
        (pb.Schedule(cron="0 0 31 mar,jun,sep,dec *"), "cron", "use L"),
        (pb.Schedule(cron="0 0 15,30 2 *"), "cron", "use L"),
        (pb.Schedule(cron="0 9 1-7 * MON"), "cron", "MON#1"),
        (pb.Schedule(every_ms=86_400_000, time_zone="Europe/Berlin"), "every_ms", "02:00 on 2027-03-29"),
        (
            pb.Schedule(every_ms=14 * 86_400_000, time_zone="America/New_York", first_day="2032-10-11"),
            *("every_ms", "23:00 on 2032-11-07"),
        ),
        (pb.Schedule(every_ms=60_000, jitter_ms=60_001), "jitter_ms", "1 min"),
        (pb.Schedule(cron="0,5 9 * * *", jitter_ms=600_000), "jitter_ms", "5 min"),
        (pb.Schedule(every_ms=60_000, catch_up="all", overlap="skip"), "overlap", "queue"),
    ],
)
def test_misleading_schedule_is_rejected_unless_it_is_already_stored(
    plan: pb.Schedule, field: str, suggestion: str
) -> None:
    now_us = us("2026-12-24T00:00")
    stored = validate_plan(plan, None, now_us)
    with pytest.raises(InvalidTask) as caught:
        check_intent(stored, None, now_us)
    assert caught.value.field == field and suggestion in caught.value.problem
    plan.payload = b"of a new release"
    check_intent(validate_plan(plan, stored, now_us), stored, now_us)


@pytest.mark.parametrize(
    "plan",
    [
        pb.Schedule(every_ms=86_400_000),
        pb.Schedule(every_ms=86_400_000, time_zone="Asia/Tokyo"),
        pb.Schedule(every_ms=3_600_000, time_zone="Europe/Berlin"),
        pb.Schedule(every_ms=86_400_000, time_zone="Europe/Berlin", last_day="2027-03-01"),
        pb.Schedule(every_ms=366 * 86_400_000, time_zone="Europe/Berlin", first_day="9900-01-01"),
    ],
)
def test_interval_is_accepted_if_it_is_not_in_days_or_keeps_its_local_time(plan: pb.Schedule) -> None:
    now_us = us("2026-12-24T00:00")
    check_intent(validate_plan(plan, None, now_us), None, now_us)


@pytest.mark.parametrize(
    "cron",
    [
        *("*/60 * * * *", "*/30 */12 * * *", "*/7 * * * *", "0 */24 * * *", "0 9-17/8 * * *", "* 9 * * *"),
        *("0 0 29 2 *", "0 0 31 * *", "0 0 L 2 *", "0 0 LW */3 *", "0 0 */14 * *", "0 0 28-31 2 *", "@daily"),
        *("0 0 1,15 * MON", "0 0 * * 5L", "0 0 * JAN-MAR MON#1", "* */1 * * *", "0 0 1 */12 *"),
    ],
)
def test_ordinary_expression_is_accepted(cron: str) -> None:
    check_intent(validate_plan(pb.Schedule(cron=cron, jitter_ms=60_000), None, DAY_US), None, DAY_US)


@pytest.mark.parametrize("kind", [{"cron": "* * * * *"}, {"every_ms": 60_000}])
def test_every_occurrence_is_either_created_or_counted_by_cause(
    tmp_path: Path, kind: dict[str, str | int]
) -> None:
    machine, log = opened(tmp_path / "state"), TaskLog()
    commands, reader = ScheduleCommands(log.builder), TaskReader(machine.store)
    plan = validate_plan(pb.Schedule(expire_after_ms=3_600_000, **kind), None, log.wall_us)
    log.execute_command(machine, commands.set("n", "s", plan))

    def advance(minutes: int = 1) -> Schedule:
        log.wall_us = reader.schedule("n", "s").next_us + (minutes - 1) * MINUTE_US + 5
        log.execute_command(machine, commands.create_due_tasks(reader.schedule("n", "s")))
        return reader.schedule("n", "s")

    first = reader.get("n", advance().history.recent[0].task_id)
    assert first.expire_at_us == first.deliver_at_us + HOUR_US
    advance()
    advance()
    task_key = namespace_prefix(b"n") + encode_suffix(*parse_id(first.id))
    lease = LifecycleCommands(log.builder).lease(
        "worker", log.monotonic_us + HOUR_US, [Due(task_key, first.deliver_at_us, 0, None)]
    )
    log.execute_command(machine, lease)
    advance()
    token = Record(machine.store.get(TASK + task_key)).lease_token
    nack = Settlement(task_key, token, SettleKind.NACK, at_us=log.monotonic_us + HOUR_US // 2)
    log.execute_command(machine, LifecycleCommands(log.builder).settle([nack]))
    advance()
    assert reader.get("n", first.id).state is State.CANCELED
    found = advance(1_000)
    assert found.skipped == {"waiting": 2, "running": 1, "superseded": 1, "missed": 999}
    assert [(item.kind, item.count, item.task_id == first.id) for item in found.history.recent] == [
        *(("created", 1, False), ("missed", 999, False), ("created", 1, False), ("superseded", 1, True)),
        *(("running", 1, True), ("waiting", 2, True), ("created", 1, True)),
    ]
    log.execute_command(machine, commands.pause(found))
    assert reader.schedule("n", "s").history == found.history
    assert audit(machine.store) == []
    log.execute_command(machine, commands.set("n", "s", None))
    assert list(reader.schedule_histories()) == []
    machine.close()


def test_occurrence_is_skipped_while_the_previous_task_sleeps(tmp_path: Path) -> None:
    machine, log = opened(tmp_path / "state"), TaskLog()
    commands, reader = ScheduleCommands(log.builder), TaskReader(machine.store)
    plan = validate_plan(pb.Schedule(every_ms=60_000), None, log.wall_us)
    log.execute_command(machine, commands.set("n", "s", plan))

    def advance() -> Schedule:
        log.wall_us = reader.schedule("n", "s").next_us
        log.execute_command(machine, commands.create_due_tasks(reader.schedule("n", "s")))
        return reader.schedule("n", "s")

    def run(kind: SettleKind, step: pb.Step | None) -> None:
        due = read_due(machine, task_key)
        log.execute_command(machine, lifecycle.lease("worker", log.monotonic_us + HOUR_US, [due]))
        token = Record(machine.store.get(TASK + task_key)).lease_token
        settlement = Settlement(task_key, token, kind, at_us=log.monotonic_us + HOUR_US, step=step)
        log.execute_command(machine, lifecycle.settle([settlement]))

    task_id, lifecycle = advance().history.recent[0].task_id, LifecycleCommands(log.builder)
    task_key = namespace_prefix(b"n") + encode_suffix(*parse_id(task_id))
    run(SettleKind.SNOOZE, pb.Step(name="pause"))
    advance()
    assert reader.get("n", task_id).state is State.SCHEDULED
    # A failure after the sleep is superseded like any other.
    while log.wall_us < reader.get("n", task_id).next_attempt_at_us:
        advance()
    run(SettleKind.NACK, None)
    assert advance().skipped["superseded"] == 1
    assert audit(machine.store) == []
    machine.close()


def test_occurrence_creates_one_task_when_two_leaders_propose_it(tmp_path: Path) -> None:
    machine: TaskMachine = opened(tmp_path / "state")
    log = TaskLog()
    commands = ScheduleCommands(log.builder)

    def stored() -> Schedule:
        found = TaskReader(machine.store).schedule("n", "s")
        assert found is not None
        return found

    plan = validate_plan(pb.Schedule(every_ms=60_000, payload=b"p", overlap="all"), None, log.wall_us)
    log.execute_command(machine, commands.set("n", "s", plan))
    assert stored().next_us == log.wall_us + MINUTE_US
    log.wall_us += MINUTE_US + 5

    # Two leaders build a command for the same occurrence.
    first = commands.create_due_tasks(stored())
    second = commands.create_due_tasks(stored())
    for command in (first, second, first):
        log.execute_command(machine, command)

    (task,) = TaskReader(machine.store).page("n", 0, 1 << 62, limit=9).tasks
    assert (task.payload, task.metadata) == (b"p", {"schedule": "s"})
    assert task.deliver_at_us == log.wall_us - 5
    assert stored().count == 1
    assert stored().last_us == task.deliver_at_us
    assert stored().next_us == task.deliver_at_us + MINUTE_US
    assert audit(machine.store) == []

    # Setting the same schedule again neither restarts the interval nor cancels a pause.
    log.wall_us += MINUTE_US // 2
    paused = pb.Schedule()
    paused.CopyFrom(stored().plan)
    paused.paused = True
    log.execute_command(machine, commands.set("n", "s", paused))
    assert stored().next_us is None
    again = validate_plan(pb.Schedule(every_ms=60_000), stored().plan, log.wall_us)
    assert again.paused
    assert again.anchor_us == plan.anchor_us

    # A late command for a deleted schedule creates no task.
    log.execute_command(machine, commands.set("n", "s", None))
    assert TaskReader(machine.store).schedule("n", "s") is None
    log.execute_command(machine, second)
    assert TaskReader(machine.store).count("n") == 1
    assert audit(machine.store) == []
    machine.close()


@pytest.mark.parametrize("zone", ["UTC", "Europe/Berlin", "Australia/Lord_Howe"])
def test_last_occurrence_of_an_outage_equals_that_of_a_linear_search(zone: str) -> None:
    chance = random.Random(zone)
    for _ in range(30):
        calendar = Calendar(pb.Schedule(cron=(cron := expression(chance)), time_zone=zone))
        first_us = last_us = calendar.after(us("2026-03-26T00:00")) or 0
        until_us = first_us + chance.randrange(12 * DAY_US)
        while (next_us := calendar.after(last_us) or 0) <= until_us:
            last_us = next_us
        assert calendar.last(first_us, until_us) == last_us, cron


@pytest.mark.parametrize("zone", ["UTC", "America/New_York"])
@pytest.mark.parametrize(
    "days",
    ["*/31 * 1#3", "*/30 * 1#2,5#4", "*/28 2 1#5", "29 2 */7", "L 2 */7", "* 2 5L", "31 2 1#5", "13 * */5"],
)
def test_rare_expression_is_evaluated_without_testing_every_day(
    monkeypatch: pytest.MonkeyPatch, days: str, zone: str
) -> None:
    """Finding the occurrences of a cron expression that rarely or never matches tests fewer than 1,000 days.

    The occurrences must equal those that the cronsim library finds with its own search.
    """
    cron, start = f"30 2 {days}", datetime(2026, 12, 24, tzinfo=load_zone(zone))
    expected = [round(at.timestamp() * 1e6) for at in islice(CronSim(cron, start), 5)]
    tested, match_day = [], CronSim.match_day
    monkeypatch.setattr(CronSim, "match_day", lambda self, day: tested.append(day) or match_day(self, day))
    calendar, found = Calendar(pb.Schedule(cron=cron, time_zone=zone)), [us(start.isoformat())]
    while len(found) <= 5 and (next_us := calendar.after(found[-1])) is not None:
        found.append(next_us)
    assert found[1:] == expected
    assert len(tested) < 1_000


def test_rare_expression_ends_before_the_last_representable_year() -> None:
    assert len(times(pb.Schedule(cron="0 0 29 2 */7", first_day="9900-01-01"), "2026-01-01T00:00", 9)) < 9


def test_last_occurrence_of_a_long_outage_takes_few_evaluations(monkeypatch: pytest.MonkeyPatch) -> None:
    calendar, evaluations = Calendar(pb.Schedule(cron="* * * 1 *")), []
    after = calendar.after
    monkeypatch.setattr(calendar, "after", lambda at_us: evaluations.append(at_us) or after(at_us))
    assert calendar.last(us("2020-01-01T00:00"), us("2026-12-01T00:00")) == us("2026-01-31T23:59")
    assert len(evaluations) < 60


def test_deleting_a_namespace_deletes_its_schedules_in_bounded_steps(tmp_path: Path) -> None:
    log, machine, replica = TaskLog(), opened(tmp_path / "state"), opened(tmp_path / "replica")
    plan = validate_plan(pb.Schedule(every_ms=60_000), None, log.wall_us)
    sets = [ScheduleCommands(log.builder).set("n", str(number), plan) for number in range(1_500)]
    for commands in (sets[::2], sets[1::2], [log.builder.delete_namespace("n")]):
        (results,) = machine.apply([log.add(*commands)])
    assert results == [b"\2"] and len(list(TaskReader(machine.store).schedules())) == 500
    replica.apply(log.entries)
    assert TaskReader(replica.store).state_hash() == TaskReader(machine.store).state_hash()
    assert log.execute_command(machine, log.builder.delete_namespace("n")) == b"\1"
    assert not list(TaskReader(machine.store).schedules()) and audit(machine.store) == []
    machine.close()
    replica.close()


@pytest.mark.parametrize(
    ("written", "stored"),
    [
        ("0 2 * * monday,thursday", "0 2 * * mon,thu"),
        ("0 2 * March-SEPT,may Tues#2", "0 2 * Mar-SEP,may Tue#2"),
        ("@monthly", "@monthly"),
    ],
)
def test_names_in_a_cron_expression_are_stored_with_three_letters(written: str, stored: str) -> None:
    assert validate_plan(pb.Schedule(cron=written), None, 0).cron == stored
