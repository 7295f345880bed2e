"""Tests each condition of the alerts for expired tasks, dead hooks and blocked keys, without a peer."""

from pathlib import Path

from tests.tasks.task_log import TaskLog, opened
from z4sql.access.users import Grant
from z4sql.server.diagnostics.activity import Activity
from z4sql.server.diagnostics.alerts import Alert
from z4sql.server.diagnostics.checks import compute_alerts
from z4sql.server.diagnostics.namespaces import read_workload
from z4sql.server.diagnostics.wording import format_time
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.keys import time_bytes
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.ordering.due import Due
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.transitions.leasing import lease_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement
from z4sql.times import to_datetime

MINUTE_US = 60_000_000
HOUR_US = 60 * MINUTE_US


class State:
    def __init__(self, path: Path) -> None:
        self.log, self._machine = TaskLog(), opened(path)
        self._commands = LifecycleCommands(self.log.builder)

    def execute(self, command: bytes) -> bytes:
        return self.log.execute_command(self._machine, command)

    def create(self, task: NewTask, count: int = 1) -> list[bytes]:
        return [id_key(task.namespace, one) for one in self.log.create(self._machine, [task] * count).ids]

    def expire(self, namespace: str, count: int) -> None:
        keys = self.create(NewTask(namespace, expire_at_us=self.log.wall_us + 1), count)
        self.log.wall_us += 1
        self.execute(self._commands.retire([], keys))

    def kill(self, namespace: str, count: int) -> None:
        for key in self.create(NewTask(namespace), count):
            lease = self._commands.lease(
                "w", self.log.monotonic_us, [Due(key, self.log.monotonic_us, 0, None)]
            )
            (token,) = lease_outcome(self.execute(lease))
            self.execute(self._commands.settle([Settlement(key, token, SettleKind.DEAD)]))

    def list_alerts(self, pattern: str = "*") -> list[Alert]:
        reader, grant, now = TaskReader(self._machine.store), Grant((pattern,)), to_datetime(self.log.wall_us)
        workload = read_workload(reader, grant, now)
        return compute_alerts(reader, grant, workload, Activity())[0]


def test_losses_are_reported_largest_first_and_only_if_granted(tmp_path: Path) -> None:
    state = State(tmp_path)
    state.kill("a", 9)
    state.create(NewTask("b.on_dead"), 9)
    state.kill("a.on_dead", 2)
    state.expire("a", 1)
    state.expire("b", 3)
    found = [(alert.kind, alert.about, alert.tasks) for alert in state.list_alerts()]
    assert found == [("expired", "b", 3), ("dead", "a.on_dead", 2), ("expired", "a", 1)]
    assert [alert.about for alert in state.list_alerts("a")] == ["a"]


def test_expiries_are_reported_for_a_day_from_the_earliest_one(tmp_path: Path) -> None:
    state = State(tmp_path)
    state.expire("n", 1)
    first_at = format_time(to_datetime(state.log.wall_us))
    state.log.wall_us += 23 * HOUR_US
    state.expire("n", 2)
    (alert,) = state.list_alerts()
    assert f"3 tasks expire since {first_at}" in alert.text
    for hours, counts in ((2, [2]), (23, [])):
        state.log.wall_us += hours * HOUR_US
        assert [alert.tasks for alert in state.list_alerts()] == counts


def test_alert_names_the_blocked_key_with_the_oldest_task_after_ten_minutes(tmp_path: Path) -> None:
    state = State(tmp_path)
    for key in ("m", "z", "a", "recent"):
        state.execute(state.log.builder.set_limit("n", key, max_concurrency=0))
        state.create(NewTask("n", limit_key=key))
        state.log.wall_us += 2 * MINUTE_US
    assert not state.list_alerts()

    state.log.wall_us += 7 * MINUTE_US
    (alert,) = state.list_alerts()
    assert alert.text.startswith("has 1 task waiting for limit key 'm', which is paused")
    assert "The oldest is overdue by 15 min. Tasks also wait for 2 other keys." in alert.text

    # Without a worker, the key's task moves to the other alert.
    for key in ("m", "z", "a"):
        state.execute(state.log.builder.set_limit("n", key, max_concurrency=1))
    assert [alert.text[:10] for alert in state.list_alerts()] == ["has 1 task"]
    state.log.wall_us += 3_000_000
    assert [alert.text for alert in state.list_alerts()] == [
        "has overdue tasks: 4 tasks are overdue, the oldest by 15 min"
    ]


def test_archive_is_reported_only_while_it_delays_a_deletion(tmp_path: Path) -> None:
    state = State(tmp_path)
    for name in ("waiting", "archived", "plain"):
        state.kill(name, 1)
    state.log.wall_us += 1
    for name, after in (("waiting", b""), ("archived", time_bytes(state.log.monotonic_us))):
        archive = pb.Archive(location="s3://old tasks", after=after)
        state.execute(state.log.builder.set_archive(name, 0, archive))

    state.log.wall_us += 25 * HOUR_US
    assert state.list_alerts() == []

    state.log.wall_us += 2 * HOUR_US
    (alert,) = state.list_alerts()
    assert alert.about == "waiting" and "`z4 archive --to 's3://old tasks' --disable`" in alert.text
    assert state.list_alerts("archived") == []
