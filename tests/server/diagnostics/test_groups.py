"""Tests each condition of the alert for stuck groups, on the state machine."""

from pathlib import Path
from typing import Any

import pytest

from tests.tasks.task_log import TaskLog, opened, read_due
from z4sql.access.users import EVERYTHING
from z4sql.server.diagnostics.activity import Activity
from z4sql.server.diagnostics.alerts import StuckGroup
from z4sql.server.diagnostics.checks import compute_alerts
from z4sql.server.diagnostics.groups import find_stuck_groups
from z4sql.server.diagnostics.namespaces import Workload
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange
from z4sql.tasks.transitions.leasing import lease_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement
from z4sql.times import to_datetime

MINUTE_US = 60_000_000


class Group:
    """A group whose first task has just failed."""

    def __init__(self, path: Path, scope: str = "") -> None:
        self._log = TaskLog()
        self._machine = opened(path)
        self._commands = LifecycleCommands(self._log.builder)
        self.reader = TaskReader(self._machine.store)
        self._scope = scope
        self.first_id = self.add("a.first")
        self._key = id_key("a.first", self.first_id)
        self.settle(self.lease(), SettleKind.NACK)

    def add(self, namespace: str = "a.first", **timing: Any) -> str:
        task = NewTask(namespace, **timing, group="g", scope=self._scope)
        (task_id,) = self._log.create(self._machine, [task]).ids
        return task_id

    def pass_minutes(self, minutes: int) -> int:
        self._log.wall_us += minutes * MINUTE_US
        return self._log.wall_us

    def lease(self) -> int:
        command = self._commands.lease(
            "w", self._log.monotonic_us + 99 * MINUTE_US, [read_due(self._machine, self._key)]
        )
        (token,) = lease_outcome(self._log.execute_command(self._machine, command))
        assert token
        return token

    def settle(self, token: int, kind: SettleKind) -> None:
        settlement = Settlement(self._key, token, kind, self._log.monotonic_us, "down")
        self._log.execute_command(self._machine, self._commands.settle([settlement]))

    def redrive(self) -> None:
        change = TaskChange(self._key, ChangeKind.REDRIVE)
        self._log.execute_command(self._machine, self._commands.change_task(change))

    def count_blocked(self, readable: tuple[str, ...] = ("a.first", "a.second")) -> list[int]:
        found = find_stuck_groups(self.reader, [("a.first", self.first_id)], readable, self._log.wall_us)
        return [group.waiting_tasks for group in found]


@pytest.fixture
def group(tmp_path: Path) -> Group:
    return Group(tmp_path)


def test_group_is_stuck_five_minutes_after_the_first_failure_and_also_during_a_retry(group: Group) -> None:
    group.add()
    group.pass_minutes(4)
    group.settle(group.lease(), SettleKind.NACK)
    assert group.count_blocked() == []

    group.pass_minutes(1)
    assert group.count_blocked() == [1]
    token = group.lease()
    assert group.count_blocked() == [1]
    group.settle(token, SettleKind.ACK)
    assert group.count_blocked() == []


def test_group_is_stuck_only_when_another_task_is_due(group: Group) -> None:
    group.add(deliver_at_us=group.pass_minutes(10) + MINUTE_US)
    assert group.count_blocked() == []
    group.pass_minutes(1)
    assert group.count_blocked() == [1]


def test_group_is_stuck_only_when_the_delay_of_another_task_has_passed(group: Group) -> None:
    group.pass_minutes(10)
    group.add(tts_seconds=60)
    assert group.count_blocked() == []
    group.pass_minutes(1)
    assert group.count_blocked() == [1]


def test_long_attempt_after_one_failure_is_not_failing(group: Group) -> None:
    group.add()
    group.lease()
    group.pass_minutes(30)
    assert group.count_blocked() == []


def test_failing_task_that_is_not_first_blocks_nothing(group: Group) -> None:
    group.add(deliver_at_us=1)
    group.pass_minutes(10)
    assert group.count_blocked() == []


def test_redrive_restarts_the_period(group: Group) -> None:
    group.settle(group.lease(), SettleKind.DEAD)
    group.pass_minutes(10)
    group.redrive()
    group.pass_minutes(1)
    group.add()
    group.settle(group.lease(), SettleKind.NACK)
    assert group.count_blocked() == []
    group.pass_minutes(5)
    assert group.count_blocked() == [1]


def test_snooze_ends_the_period(group: Group) -> None:
    group.add()
    for _ in range(30):
        group.pass_minutes(1)
        group.settle(group.lease(), SettleKind.SNOOZE)
        assert group.count_blocked() == []

    group.pass_minutes(1)
    group.settle(group.lease(), SettleKind.NACK)
    assert group.count_blocked() == []
    group.pass_minutes(5)
    assert group.count_blocked() == [1]


def test_group_with_a_scope_counts_only_readable_namespaces(tmp_path: Path) -> None:
    group = Group(tmp_path, scope="a.*")
    for namespace in ("a.second", "a.second", "a.hidden"):
        group.add(namespace)
    group.pass_minutes(5)
    assert group.count_blocked() == [2]
    assert group.count_blocked(readable=("a.first",)) == []


@pytest.mark.parametrize(("namespaces", "rows"), [(1, 1), (100, 12)])
def test_thousand_groups_make_few_rows(group: Group, namespaces: int, rows: int) -> None:
    stuck = [StuckGroup(f"n{n % namespaces}", "g", f"T{n}", "down", to_datetime(-n), 1) for n in range(1_000)]
    workload = Workload(to_datetime(0), [], [], None, False)
    alerts, notes = compute_alerts(group.reader, EVERYTHING, workload, Activity(stuck_groups=stuck))
    assert (len(alerts), bool(notes)) == (rows, rows < namespaces)
    assert f"{1_000 // namespaces:,} stuck groups" in alerts[0].text
    assert f"blocked by task T{1_000 - namespaces}," in alerts[0].text
