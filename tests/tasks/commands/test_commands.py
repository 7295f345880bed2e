"""Tests for building commands: each item is validated separately, and timestamps never decrease."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.tasks.task_log import START_US, TaskLog, opened
from z4sql.proto.fields import SETTINGS, Setting
from z4sql.tasks.commands.builder import CommandBuilder
from z4sql.tasks.commands.creation import Conflict
from z4sql.tasks.errors import InvalidTask, RequestIdReused
from z4sql.tasks.formats.keys import parse_id
from z4sql.tasks.formats.model import MAX_DELIVER_AT_US, NewTask
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.namespaces import NamespaceSettings, SettingsChange
from z4sql.tasks.tables.requests import WINDOW_US
from z4sql.tasks.transitions.configuration import settings_outcome
from z4sql.versions import NEWEST

GOOD = NewTask("n")


@pytest.mark.parametrize(
    ("task", "field"),
    [
        (NewTask(""), "namespace"),
        (NewTask("n" * 256), "namespace"),
        (NewTask("é" * 128), "namespace"),
        (NewTask("a\0b"), "namespace"),
        (NewTask("\ud800"), "namespace"),
        (NewTask("n", {"k": "\ud800"}), "metadata"),
        (NewTask("n", {"\ud800": "v"}), "metadata"),
        (NewTask("n", {str(number): "v" for number in range(65)}), "metadata"),
        (NewTask("n", {"k": "v" * (16 << 10)}), "metadata"),
        (NewTask("n", payload=bytes((1 << 20) + 1)), "payload"),
        (NewTask("n", request_id="r" * 256), "request_id"),
        (NewTask("n", request_id="\udfff"), "request_id"),
        (NewTask("n", tts_seconds=-1), "tts_seconds"),
        (NewTask("n", tts_seconds=1 << 62), "tts_seconds"),
        (NewTask("n", deliver_at_us=-1), "deliver_at"),
        (NewTask("n", deliver_at_us=MAX_DELIVER_AT_US + 1), "deliver_at"),
        (NewTask("n", deliver_at_us=1 << 62), "deliver_at"),
    ],
)
def test_invalid_task_reports_its_field_and_does_not_fail_the_batch(
    tmp_path: Path, task: NewTask, field: str
) -> None:
    machine, log = opened(tmp_path / "state"), TaskLog()
    created = log.create(machine, [GOOD, task, GOOD])
    problem = created.problems[1]
    assert isinstance(problem, InvalidTask) and problem.field == field
    assert list(created.problems) == [1] and created.ids[1] == ""
    assert TaskReader(machine.store).count("n") == 2
    assert parse_id(created.ids[2])[1] == parse_id(created.ids[0])[1] + 1
    machine.close()


@pytest.mark.parametrize(
    "task",
    [
        NewTask("n" * 255),
        NewTask("n", {str(number): "v" for number in range(64)}),
        NewTask("n", payload=bytes(1 << 20)),
        NewTask("n", request_id="r" * 255),
        NewTask("n", deliver_at_us=0),
        NewTask("n", deliver_at_us=MAX_DELIVER_AT_US),
    ],
)
def test_values_exactly_at_the_limits_are_accepted(tmp_path: Path, task: NewTask) -> None:
    machine, log = opened(tmp_path / "state"), TaskLog()
    created = log.create(machine, [task])
    assert not created.problems
    found = TaskReader(machine.store).get(task.namespace, created.ids[0])
    assert found is not None
    assert (found.metadata, found.payload) == (task.metadata, task.payload)
    machine.close()


def test_batch_builds_no_command_when_all_tasks_are_invalid() -> None:
    command = TaskLog().builder.create_tasks([NewTask(""), NewTask("\0")])
    assert command.data is None
    created = command.outcome(None)
    assert created.ids == ["", ""] and set(created.problems) == {0, 1}


def test_invalid_batch_request_id_fails_every_task() -> None:
    command = TaskLog().builder.create_tasks([GOOD, GOOD], "r" * 256)
    assert command.data is None
    for problem in command.outcome(None).problems.values():
        assert isinstance(problem, InvalidTask) and problem.field == "request_id"


def test_delay_overrides_delivery_time_and_default_is_now(tmp_path: Path) -> None:
    machine, log = opened(tmp_path / "state"), TaskLog()
    tasks = [NewTask("n", deliver_at_us=5, tts_seconds=2), NewTask("n", deliver_at_us=5), NewTask("n")]
    due = [parse_id(task_id)[0] for task_id in log.create(machine, tasks).ids]
    assert due == [START_US + 2_000_000, 5, START_US]
    machine.close()


def test_returned_ids_identify_their_tasks_for_any_batch_size(tmp_path: Path) -> None:
    machine, log = opened(tmp_path / "state"), TaskLog()
    for size in (1, 7, 8, 600):
        tasks = [NewTask("n", {"at": f"{size}-{at}"}, tts_seconds=at % 3) for at in range(size)]
        ids = log.create(machine, tasks).ids
        reader = TaskReader(machine.store)
        for task, task_id in zip(tasks, ids, strict=True):
            found = reader.get("n", task_id)
            assert found is not None and found.metadata == task.metadata and found.id == task_id
    machine.close()


def test_command_timestamps_never_decrease() -> None:
    clock_us, applied_us = [100], [0]
    builder = CommandBuilder(lambda: clock_us[0], lambda: applied_us[0], lambda: NEWEST)
    assert builder.stamp_us() == 100
    clock_us[0] = 50
    assert builder.stamp_us() == 100
    applied_us[0] = 200  # Another leader's clock was ahead.
    assert builder.stamp_us() == 200
    clock_us[0] = 300
    assert builder.stamp_us() == 300


def test_retried_batch_is_matched_by_content(tmp_path: Path) -> None:
    machine, log = opened(tmp_path / "state"), TaskLog()
    two, four = [GOOD] * 2, [GOOD] * 4
    first = log.create(machine, two, "r")
    log.wall_us += 1_000_000
    assert log.create(machine, two, "r").ids == first.ids
    other = log.create(machine, four, "r")
    assert other.ids == [""] * 4
    assert all(isinstance(problem, Conflict) for problem in other.problems.values())
    assert TaskReader(machine.store).count("n") == 2
    machine.close()


def test_settings_are_merged_and_conflicting_values_are_rejected(tmp_path: Path) -> None:
    machine, log = opened(tmp_path / "state"), TaskLog()

    def change(**settings: object) -> bytes:
        return log.execute_command(machine, log.builder.set_namespace("n", SettingsChange(**settings)))  # type: ignore[arg-type]

    first = settings_outcome(change(max_attempts=3, paused=True))
    assert (first.max_attempts, first.paused, first.ack_deadline_seconds) == (3, True, 300)
    assert first.created_at_us == START_US - log.offset_us
    log.wall_us += 1
    second = settings_outcome(change(paused=False, retention_seconds=0, backoff_multiplier=1.5))
    assert (second.max_attempts, second.paused, second.retention_seconds) == (3, False, 0)
    assert second.created_at_us == START_US - log.offset_us
    with pytest.raises(InvalidTask) as rejected:
        settings_outcome(change(min_backoff_ms=4_000_000))
    assert rejected.value.field == "min_backoff_ms"
    reader = TaskReader(machine.store)
    assert reader.settings("n") == second
    assert reader.namespaces() == {"n": second}
    assert reader.settings("other") is None
    machine.close()


def test_pause_clears_paused_until_when_it_is_in_the_past(tmp_path: Path) -> None:
    machine, log = opened(tmp_path / "state"), TaskLog()

    def change(**settings: object) -> NamespaceSettings:
        log.wall_us += 1
        command = log.builder.set_namespace("n", SettingsChange(**settings))  # type: ignore[arg-type]
        return settings_outcome(log.execute_command(machine, command))

    until_us = log.wall_us + 1_000
    assert change(paused_until_us=until_us).paused
    assert change(paused=True).paused_until_us == until_us, "a future deadline must be retained"
    log.wall_us = until_us
    assert change(max_attempts=3).paused_until_us == until_us, "the request did not specify a pause"
    again = change(paused=True)
    assert (again.paused, again.paused_until_us) == (True, None)
    later_us = log.wall_us + 1_000
    assert change(paused=True, paused_until_us=later_us).paused_until_us == later_us
    assert change(paused=True, paused_until_us=0).paused_until_us is None
    machine.close()


def test_settings_change_is_idempotent_with_request_id(tmp_path: Path) -> None:
    machine, log = opened(tmp_path / "state"), TaskLog()

    def change(request_id: str, **settings: object) -> NamespaceSettings:
        log.wall_us += 1
        command = log.builder.set_namespace("n", SettingsChange(**settings), request_id)  # type: ignore[arg-type]
        return settings_outcome(log.execute_command(machine, command))

    first = change("r", max_attempts=5, paused=True)
    change("", max_attempts=7)
    assert change("r", max_attempts=5, paused=True) == first, "a retry must return the same result"
    assert TaskReader(machine.store).settings("n") == replace(first, max_attempts=7), "not executed"
    for settings in ({"max_attempts": 6}, {"max_attempts": 5}, {"max_attempts": 5, "paused": False}):
        with pytest.raises(RequestIdReused):
            change("r", **settings)
    with pytest.raises(InvalidTask) as invalid:
        change("r" * 300, max_attempts=5)
    assert invalid.value.field == "request_id"
    log.wall_us += WINDOW_US
    assert change("r", max_attempts=6).max_attempts == 6, "the window is over"
    machine.close()


def test_settings_changes_applied_together_are_cumulative(tmp_path: Path) -> None:
    machine, log = opened(tmp_path / "state"), TaskLog()
    create = log.builder.create_tasks([GOOD]).data
    assert create is not None
    set_namespace = log.builder.set_namespace
    entries = [
        log.add(create, set_namespace("n", SettingsChange(max_attempts=3))),
        log.add(set_namespace("n", SettingsChange(paused=True))),
    ]
    _, (result,) = machine.apply(entries)
    settings = settings_outcome(result)
    assert (settings.max_attempts, settings.paused) == (3, True)
    assert TaskReader(machine.store).settings("n") == settings
    machine.close()


@pytest.mark.parametrize("setting", SETTINGS, ids=lambda setting: setting.name)
def test_out_of_range_setting_is_rejected_with_its_name(setting: Setting) -> None:
    name, least, greatest = setting.name, setting.minimum, setting.maximum
    for value in (least - 1, greatest + 1, float("nan"), float("inf")):
        with pytest.raises(InvalidTask) as invalid:
            TaskLog().builder.set_namespace("n", SettingsChange(**{name: value}))  # type: ignore[arg-type]
        assert invalid.value.field == name
