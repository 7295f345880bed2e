"""Tests that the alerts about schedules name only the namespaces that their user may read."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.tasks.task_log import TaskLog, opened
from z4sql.access.users import Grant
from z4sql.server.diagnostics.activity import Activity
from z4sql.server.diagnostics.checks import compute_alerts
from z4sql.server.diagnostics.namespaces import Workload
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.schedules import ScheduleCommands, validate_plan
from z4sql.tasks.reading.reader import TaskReader


@pytest.mark.parametrize("pattern", ["*", "own"])
def test_late_and_skipping_schedules_are_reported_only_if_granted(tmp_path: Path, pattern: str) -> None:
    log, machine = TaskLog(), opened(tmp_path / "state")
    commands, reader = ScheduleCommands(log.builder), TaskReader(machine.store)
    plan = validate_plan(pb.Schedule(every_ms=600_000, overlap="skip"), None, log.wall_us)
    for namespace in ("own", "hidden"):
        for name in ("late", "skipping"):
            log.execute_command(machine, commands.set(namespace, name, plan))
    for _ in range(2):
        log.wall_us += 600_000_000
        for namespace in ("own", "hidden"):
            log.execute_command(machine, commands.create_due_tasks(reader.schedule(namespace, "skipping")))
    workload = Workload(datetime.fromtimestamp(log.wall_us / 1e6, UTC), [], [], {}, True)
    alerts, _ = compute_alerts(reader, Grant((pattern,)), workload, Activity())
    assert sum("hidden" in repr(alert) for alert in alerts) == len(alerts) - 2 == (2 if pattern == "*" else 0)
