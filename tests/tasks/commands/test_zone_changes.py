"""Tests that a schedule runs each occurrence once if its leaders have different time zone rules."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

from tests.tasks.task_log import TaskLog, opened
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands import calendar
from z4sql.tasks.commands.calendar import Calendar
from z4sql.tasks.commands.schedules import (
    ScheduleCommands,
    decode_timing,
    encode_timing,
    find_due_occurrences,
    must_keep_next_time,
    next_times,
    record_interruption,
    validate_plan,
)
from z4sql.tasks.tables.schedules import Schedule, load_schedule, schedule_key
from z4sql.times import to_epoch_us

HOUR_US = 3_600_000_000
DAY_US = 24 * HOUR_US
STEP_US = HOUR_US // 4
START_US = to_epoch_us(datetime(2027, 1, 10, 8, tzinfo=UTC))
WEST, EAST = ZoneInfo("Etc/GMT+8"), ZoneInfo("Etc/GMT+7")


def run_days(
    monkeypatch: pytest.MonkeyPatch,
    cron: str,
    rules: tuple[tzinfo, tzinfo],
    change_us: int,
    *,
    resets: bool,
    start_us: int = START_US,
) -> list[int]:
    """Return the times of three days' tasks without stored offsets, if the rules change at ``change_us``.

    Args:
        resets: Whether an application that is restarting sets the schedule again at every step.
    """
    old_rules, new_rules = rules
    monkeypatch.setattr(calendar, "load_zone", lambda _: old_rules)
    plan = validate_plan(pb.Schedule(cron=cron, time_zone="America/Vancouver"), None, start_us)
    schedule = Schedule("n", "s", plan, Calendar(plan).after(start_us), None, 0)

    created: list[int] = []
    for now_us in range(start_us, start_us + 3 * DAY_US, STEP_US):
        if now_us == change_us:
            monkeypatch.setattr(calendar, "load_zone", lambda _: new_rules)
        if resets and not must_keep_next_time(schedule, plan, now_us):
            schedule = replace(schedule, next_us=Calendar(plan).after(now_us))

        if schedule.is_due(now_us):
            times, next_us = find_due_occurrences(schedule, now_us)
            assert all(at_us <= now_us for at_us in times)
            created += times
            schedule = replace(schedule, next_us=next_us, last_us=times[-1] if times else schedule.last_us)
    return created


@pytest.mark.parametrize("resets", [False, True])
@pytest.mark.parametrize("rules", [(EAST, WEST), (WEST, EAST)], ids=["later", "earlier"])
@pytest.mark.parametrize(
    ("cron", "daily_count"), [("0 9 * * *", 1), ("0 9,10 * * *", 2), ("0 9,11 * * *", 2)]
)
def test_each_occurrence_runs_once_whenever_the_rules_change(
    monkeypatch: pytest.MonkeyPatch, cron: str, daily_count: int, rules: tuple[tzinfo, tzinfo], resets: bool
) -> None:
    # The rules change between 06:00 and 13:00 on the second day.
    for change_us in range(START_US + DAY_US + 6 * HOUR_US, START_US + DAY_US + 13 * HOUR_US, 2 * STEP_US):
        created = run_days(monkeypatch, cron, rules, change_us, resets=resets)
        days = [(at_us - START_US) // DAY_US for at_us in created]
        assert days == sorted([0, 1, 2] * daily_count), change_us

        # The last day follows the new rules.
        assert datetime.fromtimestamp(created[-daily_count] / 1e6, rules[1]).hour == 9


@pytest.mark.parametrize("zone", ["Europe/Berlin", "Australia/Lord_Howe", "America/Santiago"])
@pytest.mark.parametrize("cron", ["30 2 * * *", "0 0-3 * * *", "0,30 1,2,4 * * *", "30 * * * *"])
def test_stored_time_is_kept_when_the_rules_are_unchanged(cron: str, zone: str) -> None:
    """The clocks change in some of these periods. Without catch-up, an outage can omit any runs."""
    times = Calendar(pb.Schedule(cron=cron, time_zone=zone, catch_up="none"))
    gapless = Calendar(pb.Schedule(cron=cron, time_zone=zone, catch_up="last"))
    for month, day in ((3, 28), (4, 4), (9, 5), (10, 3), (10, 31)):
        runs_us = [to_epoch_us(datetime(2027, month, day, tzinfo=UTC)) - DAY_US // 2]
        while runs_us[-1] < runs_us[0] + DAY_US:
            runs_us.append(times.after(runs_us[-1]) or 0)

        for index, next_us in enumerate(runs_us[1:], 1):
            for last_us in (None, *runs_us[1:index][-3:]):
                assert times.reinterpret(next_us, last_us) == next_us

        for last_us, next_us in pairwise(runs_us[1:]):
            assert gapless.reinterpret(next_us, last_us) == next_us
            assert times.apply_rules(next_us, times.find_offset_s(next_us)) == next_us


@pytest.mark.parametrize(
    ("cron", "daily_count"), [("0 9 * * *", 1), ("0 9,10 * * *", 2), ("0 9-11 * * *", 3)]
)
@pytest.mark.parametrize("is_canceled", [True, False], ids=["update", "outdated leader"])
def test_each_occurrence_runs_once_when_the_rules_disagree_about_a_clock_change(
    monkeypatch: pytest.MonkeyPatch, cron: str, daily_count: int, is_canceled: bool
) -> None:
    """Vancouver's old rules were those of Los Angeles, which sets its clocks back on the second day."""
    start_us = to_epoch_us(datetime(2026, 10, 31, 8, tzinfo=UTC))
    old_rules = ZoneInfo("America/Los_Angeles")
    rules = (old_rules, EAST) if is_canceled else (EAST, old_rules)

    created = run_days(monkeypatch, cron, rules, start_us + DAY_US, resets=False, start_us=start_us)
    assert [(at_us - start_us) // DAY_US for at_us in created] == sorted([0, 1, 2] * daily_count)


def test_run_during_a_pause_is_not_mistaken_for_a_change_of_the_rules() -> None:
    plan = validate_plan(pb.Schedule(cron="0 * * * *", time_zone="Etc/GMT+8"), None, START_US)
    last_us = START_US + HOUR_US
    record_interruption(plan, last_us + HOUR_US + STEP_US)

    next_us = last_us + 2 * HOUR_US
    assert find_due_occurrences(Schedule("n", "s", plan, next_us, last_us, 1), next_us).times == [next_us]


def test_edited_expression_is_not_mistaken_for_a_change_of_the_rules() -> None:
    before = validate_plan(pb.Schedule(cron="0 8 * * *", time_zone="Etc/GMT+8"), None, START_US)
    last_us = START_US + 8 * HOUR_US
    after = validate_plan(pb.Schedule(cron="0 9,10 * * *", time_zone="Etc/GMT+8"), before, last_us + STEP_US)

    next_us = last_us + HOUR_US
    assert find_due_occurrences(Schedule("n", "s", after, next_us, last_us, 1), next_us).times == [next_us]


class StoredSchedule:
    """A schedule in a real state machine, whose leader has the time zone rules that the test chooses."""

    def __init__(self, path, monkeypatch, rules, start_us, **fields):
        self.rules = rules
        monkeypatch.setattr(calendar, "load_zone", lambda _: self.rules)
        self.local_runs = []
        """The local time of each run, under the rules of the leader that created it."""

        self._machine = opened(path, offset_us=0)
        self._log = TaskLog(offset_us=0)
        self._log.wall_us = start_us
        self._commands = ScheduleCommands(self._log.builder)
        self._plan = validate_plan(pb.Schedule(time_zone="Test", overlap="all", **fields), None, start_us)
        self._log.execute_command(self._machine, self._commands.set("n", "s", self._plan))

    def read(self):
        return load_schedule(self._machine.store, schedule_key("n", "s"))

    def run_until(self, end_us, *, resets=False):
        """Let time pass. If it `resets`, an application sets the schedule again at every step."""
        while self._log.wall_us < end_us:
            self._log.wall_us += STEP_US
            if resets:
                keep_next = must_keep_next_time(self.read(), self._plan, self._log.wall_us)
                command = self._commands.set("n", "s", self._plan, keep_next=keep_next)
                self._log.execute_command(self._machine, command)

            schedule = self.read()
            if schedule.is_due(self._log.wall_us):
                times, _ = find_due_occurrences(schedule, self._log.wall_us)
                self.local_runs += [
                    f"{datetime.fromtimestamp(at / 1e6, self.rules):%d %H:%M}" for at in times
                ]
                self._log.execute_command(self._machine, self._commands.create_due_tasks(schedule))
        assert self.read().skipped["missed"] == 0


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("resets", [False, True])
@pytest.mark.parametrize("shift_minutes", [60, -60, 45, -180])
@pytest.mark.parametrize(
    ("cron", "catch_up", "local_times"),
    [
        ("0 9-11 * * *", "last", ["09:00", "10:00", "11:00"]),
        ("0 9,10 * * *", "none", ["09:00", "10:00"]),
        ("*/30 9 * * *", "all", ["09:00", "09:30"]),
    ],
)
def test_stored_offset_runs_each_local_time_once_whenever_the_rules_change(
    tmp_path, monkeypatch, cron, catch_up, local_times, shift_minutes, resets
):
    new_rules = timezone(timedelta(hours=-8, minutes=shift_minutes))
    for hour in range(7, 13):
        stored = StoredSchedule(
            tmp_path / str(hour), monkeypatch, WEST, START_US, cron=cron, catch_up=catch_up
        )
        stored.run_until(START_US + hour * HOUR_US)
        stored.rules = new_rules

        # The API and SQL announce the run that follows.
        announced = next_times(stored.read(), 1)
        assert next_times(decode_timing(encode_timing(stored.read())), 1) == announced
        assert f"{datetime.fromtimestamp(announced[0] / 1e6, new_rules):%H:%M}" in local_times

        stored.run_until(START_US + 2 * DAY_US, resets=resets)
        assert stored.local_runs == [f"{day} {time}" for day in (10, 11) for time in local_times], hour


@pytest.mark.parametrize(
    ("old_rules", "new_rules", "expected"),
    [
        (ZoneInfo("America/Los_Angeles"), WEST, "14 02:30"),
        (WEST, ZoneInfo("America/Los_Angeles"), "14 03:00"),
    ],
    ids=["canceled", "introduced"],
)
def test_run_in_a_skipped_hour_survives_new_rules(tmp_path, monkeypatch, old_rules, new_rules, expected):
    """Los Angeles skips from 02:00 to 03:00 on this day."""
    start_us = to_epoch_us(datetime(2027, 3, 14, 8, tzinfo=UTC))
    stored = StoredSchedule(tmp_path / "state", monkeypatch, old_rules, start_us, cron="30 2 * * *")
    stored.rules = new_rules
    stored.run_until(start_us + DAY_US // 2)
    assert stored.local_runs == [expected]


@pytest.mark.parametrize("rules", [(EAST, WEST), (WEST, EAST)], ids=["later", "earlier"])
@pytest.mark.parametrize("fields", [{"cron": "*/15 * * * *"}, {"every_ms": STEP_US // 1_000}], ids=str)
def test_steady_schedule_keeps_its_pace_under_new_rules(tmp_path, monkeypatch, rules, fields):
    stored = StoredSchedule(tmp_path / "state", monkeypatch, rules[0], START_US, **fields)
    stored.run_until(START_US + HOUR_US)
    stored.rules = rules[1]
    stored.run_until(START_US + 4 * HOUR_US)
    assert len(stored.local_runs) == 16


@pytest.mark.parametrize("rules", [(EAST, WEST), (WEST, EAST)], ids=["later", "earlier"])
@pytest.mark.parametrize(
    "fields", [{"cron": "0 * 11 * *"}, {"every_ms": HOUR_US // 1_000, "first_day": "2027-01-11"}], ids=str
)
def test_hourly_schedule_begins_at_midnight_under_new_rules(tmp_path, monkeypatch, rules, fields):
    stored = StoredSchedule(tmp_path / "state", monkeypatch, rules[0], START_US, **fields)
    stored.rules = rules[1]
    stored.run_until(START_US + DAY_US + 3 * HOUR_US)
    assert stored.local_runs[:3] == ["11 00:00", "11 01:00", "11 02:00"]
