"""Tests for namespace settings that are set by pattern, and for deleting namespaces."""

from pathlib import Path

import pytest

from tests.tasks.audit import audit
from tests.tasks.task_log import TaskLog, opened
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.commands.schedules import ScheduleCommands, validate_plan
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.formats.keys import HISTORY, HISTORY_INDEX
from z4sql.tasks.formats.model import NewTask, task_key_range
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.namespaces import NamespaceSettings, SettingsChange
from z4sql.tasks.transitions.changes import RangeChange, RangeKind
from z4sql.tasks.transitions.configuration import settings_outcome


def test_pattern_settings_apply_to_all_matching_namespaces(tmp_path: Path) -> None:
    machine, log = opened(tmp_path / "state"), TaskLog()

    def change(name: str, **settings: int) -> NamespaceSettings:
        command = log.builder.set_namespace(name, SettingsChange(**settings))
        return settings_outcome(log.execute_command(machine, command))

    def attempts(name: str) -> int:
        found = TaskReader(machine.store).settings(name)
        assert found is not None
        return found.max_attempts

    log.create(machine, [NewTask(name) for name in ("mail.a", "mail.eu.a", "mail", "m")])
    assert change("mail.*", max_attempts=5).max_attempts == 5
    change("mail.eu.*", max_attempts=7)
    change("mail.a", max_attempts=2)
    log.create(machine, [NewTask(name) for name in ("mail.b", "mail.eu.b", "mails", "mail.")])
    found = {name: attempts(name) for name in TaskReader(machine.store).namespaces()}
    assert found == {
        "mail.*": 5,
        "mail.a": 2,
        "mail.b": 5,
        "mail.": 5,
        "mail.eu.*": 7,
        "mail.eu.a": 7,
        "mail.eu.b": 7,
        "mail": 20,
        "m": 20,
        "mails": 20,
    }
    # If a change conflicts with the settings of one matching namespace, no namespace changes.
    change("mail.b", max_backoff_ms=2_000)
    with pytest.raises(InvalidTask) as invalid:
        change("mail.*", min_backoff_ms=3_000)
    assert invalid.value.field == "min_backoff_ms"
    assert change("*", max_attempts=9).max_attempts == attempts("m") == attempts("mail.eu.b") == 9
    machine.close()


def test_pattern_is_rejected_for_tasks_limits_and_schedules() -> None:
    build = TaskLog().builder
    (rejected,) = build.create_tasks([NewTask("mail.*"), NewTask("mail.a")]).invalid.values()
    assert rejected.field == "namespace" and "specify a single namespace" in rejected.problem
    with pytest.raises(InvalidTask) as invalid:
        build.set_limit("mail.*", "key", max_concurrency=1)
    assert invalid.value.field == "namespace"
    with pytest.raises(InvalidTask) as invalid:
        ScheduleCommands(build).set("mail.*", "s", validate_plan(pb.Schedule(every_ms=5_000), None, 0))
    assert invalid.value.field == "namespace"


@pytest.mark.parametrize("name", ["", "n" * 300])
def test_deleting_a_namespace_with_an_invalid_name_is_rejected(name: str) -> None:
    with pytest.raises(InvalidTask) as invalid:
        TaskLog().builder.delete_namespace(name)
    assert invalid.value.field == "namespace"


def test_deleting_namespace_removes_all_its_keys(tmp_path: Path) -> None:
    machine, log = opened(tmp_path / "state"), TaskLog()
    build, life = log.builder, LifecycleCommands(log.builder)
    log.create(machine, [NewTask("other", unique_key="k")])
    before = dict(machine.store.scan(b"", b"\xff"))
    retained = [NewTask("n", unique_key=f"k{at}", unique_for_ms=10**9, limit_key="l") for at in range(1_500)]
    log.create(machine, retained)
    log.execute_command(machine, build.set_limit("n", "other key", max_concurrency=4))
    plan = validate_plan(pb.Schedule(every_ms=5_000), None, log.wall_us)
    log.execute_command(machine, ScheduleCommands(build).set("n", "s", plan))
    assert log.execute_command(machine, build.delete_namespace("n")) == b"\0", "it has tasks"
    lo, hi = task_key_range("n", 0, 1 << 62)
    for _ in range(2):
        # Delete the tasks as retention does, so that their uniqueness periods remain in effect.
        log.execute_command(machine, life.change_tasks(RangeChange(lo, hi, RangeKind.CANCEL)))
        lo_page = TaskReader(machine.store).page("n", 0, 1 << 62, limit=1_000).tasks
        log.execute_command(machine, life.retire([task.task_key for task in lo_page], ()))
    while log.execute_command(machine, build.delete_namespace("n")) == b"\0":
        assert len(log.entries) < 20
    after = dict(machine.store.scan(b"", b"\xff"))
    left = {key for key in after.keys() ^ before.keys() if key[:1] not in (b"x", HISTORY, HISTORY_INDEX)}
    assert left == set()
    assert audit(machine.store) == []
    # The next task recreates the namespace, even within the same entry.
    log.wall_us += 1
    create = build.create_tasks([NewTask("n")]).data or b""
    purge = life.change_tasks(RangeChange(lo, hi, RangeKind.PURGE))
    machine.apply([log.add(create, purge, build.delete_namespace("n"), create)])
    assert TaskReader(machine.store).count("n") == 1
    assert audit(machine.store) == []
    machine.close()


def test_namespaces_of_one_batch_inherit_from_their_own_patterns(tmp_path: Path) -> None:
    log, machine = TaskLog(), opened(tmp_path / "state")
    for pattern, attempts in {"a*": 2, "ab*": 3}.items():
        log.execute_command(
            machine, log.builder.set_namespace(pattern, SettingsChange(max_attempts=attempts))
        )
    expected = {"aa": 2, "ab": 3, "ac": 2, "ba": NamespaceSettings().max_attempts, "abc": 3}
    log.create(machine, list(map(NewTask, expected)))
    stored = TaskReader(machine.store).namespaces()
    assert {name: stored[name].max_attempts for name in expected} == expected
    machine.close()
