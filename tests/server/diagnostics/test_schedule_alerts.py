"""Tests which skipped runs of schedules cause an alert."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from raftcore import Batch
from tests.tasks.task_log import TaskLog, opened
from z4sql.access.users import EVERYTHING
from z4sql.server.diagnostics.activity import Activity
from z4sql.server.diagnostics.alerts import OverdueNamespace
from z4sql.server.diagnostics.checks import compute_alerts
from z4sql.server.diagnostics.namespaces import Workload
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.schedules import ScheduleCommands, validate_plan
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.schedules import _history_key, schedule_key

MINUTE_US = 60_000_000


class Schedules:
    """Schedules that run every ten minutes, and skip the runs that they miss."""

    def __init__(self, directory: Path) -> None:
        self.log, self.machine = TaskLog(), opened(directory / "state")
        self._commands, self._reader = ScheduleCommands(self.log.builder), TaskReader(self.machine.store)
        self._names: list[tuple[str, str]] = []

    def add(self, namespace: str, name: str) -> None:
        plan = validate_plan(pb.Schedule(every_ms=600_000, overlap="all"), None, self.log.wall_us)
        self.log.execute_command(self.machine, self._commands.set(namespace, name, plan))
        self._names.append((namespace, name))

    def run_after(self, minutes: int) -> None:
        self.log.wall_us += minutes * MINUTE_US
        for names in self._names:
            command = self._commands.create_due_tasks(self._reader.schedule(*names))
            self.log.execute_command(self.machine, command)

    def list_skipping(self, later_us: int = 0) -> tuple[list[str], list[str]]:
        """Return the namespace of each alert about skipped runs, and the notes."""
        now = datetime.fromtimestamp((self.log.wall_us + later_us) / 1e6, UTC)
        workload = Workload(now, [], [], {}, True)
        alerts, notes = compute_alerts(self._reader, EVERYTHING, workload, Activity())
        return [alert.about for alert in alerts if "skipped" in alert.text], notes


def test_skip_is_reported_for_a_day_while_the_history_shows_it(tmp_path: Path) -> None:
    schedules = Schedules(tmp_path)
    schedules.add("n", "a")
    schedules.run_after(20)
    for _ in range(8):
        schedules.run_after(10)
        assert schedules.list_skipping() == (["n"], [])
    assert schedules.list_skipping(24 * 60 * MINUTE_US) == ([], [])
    schedules.run_after(10)
    assert schedules.list_skipping() == ([], [])


def test_skip_is_reported_after_any_number_of_healthy_schedules(tmp_path: Path) -> None:
    schedules, batch = Schedules(tmp_path), Batch()
    schedules.add("n", "a")
    schedules.run_after(20)
    healthy = pb.ScheduleHistory(recent=[{"kind": "created", "count": 1}]).SerializeToString()
    for number in range(10_001):
        batch.put(_history_key(schedule_key("a", str(number))), healthy)
    schedules.machine.store.write(batch)
    assert schedules.list_skipping() == (["n"], [])


def test_namespace_with_many_skipping_schedules_does_not_hide_another(tmp_path: Path) -> None:
    schedules = Schedules(tmp_path)
    for number in range(20):
        schedules.add("a", str(number))
    schedules.add("b", "billing")
    schedules.run_after(20)
    namespaces, notes = schedules.list_skipping()
    assert sorted(namespaces) == ["a"] * 11 + ["b"]
    assert notes == ["At most 12 late and 12 skipping schedules are listed."]


def test_overdue_task_of_a_schedule_without_a_worker_names_the_command_to_delete_it(tmp_path: Path) -> None:
    schedules = Schedules(tmp_path)
    for namespace in ("shop.removed", "shop.busy"):
        schedules.add(namespace, namespace)
    now = datetime.fromtimestamp(schedules.log.wall_us / 1e6, UTC)
    consumers = {"shop.removed": 0, "shop.busy": 1, "shop.unscheduled": 0}
    oldest = now - timedelta(hours=1)
    overdue = [OverdueNamespace(name, 1, oldest, oldest, consumers[name], 0) for name in consumers]

    workload = Workload(now, [], overdue, {}, True)
    alerts, _ = compute_alerts(schedules._reader, EVERYTHING, workload, Activity())

    commands = {alert.about: f"z4t schedule delete {alert.about}" in alert.text for alert in alerts}
    assert commands == {"shop.removed": True, "shop.busy": False, "shop.unscheduled": False}
