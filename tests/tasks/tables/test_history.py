"""Tests of the history of changes in the state machine: its rows, its bounds and its determinism."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.tasks.task_log import TaskLog, opened
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.commands.schedules import ScheduleCommands, validate_plan
from z4sql.tasks.formats.keys import HISTORY, HISTORY_INDEX
from z4sql.tasks.formats.model import NewTask, Task, id_key, task_key_range
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables import history
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.changes import ChangeKind, RangeChange, RangeKind, TaskChange, range_outcome


class Bench:
    def __init__(self, path: Path) -> None:
        self.machine, self.log = opened(path), TaskLog()
        self.reader, self.build = TaskReader(self.machine.store), self.log.builder
        self.commands = LifecycleCommands(self.build)

    def run(
        self, command: bytes, user: str = "ada", reason: str = "", call: bytes = b"", kind: str = ""
    ) -> bytes:
        self.log.wall_us += 1
        author = pb.Command(author=pb.Author(user=user, reason=reason, call=call, kind=kind))
        return self.log.execute_command(self.machine, command + author.SerializeToString())

    def create(self, *tasks: NewTask) -> list[str]:
        return self.log.create(self.machine, tasks).ids

    def change(self, task_id: str, kind: ChangeKind, request_id: str = "", reason: str = "") -> None:
        self.run(self.commands.change_task(TaskChange(id_key("a", task_id), kind), request_id), reason=reason)

    def get(self, task_id: str) -> Task:
        task = self.reader.get("a", task_id)
        assert task is not None
        return task

    def read(self, namespace: str = "a") -> list[dict[str, Any]]:
        rows = (change.to_columns(self.reader.clock()) for change in self.reader.history().read(namespace))
        return sorted(rows, key=lambda row: row["at"])

    def list_keys(self) -> list[bytes]:
        store = self.machine.store
        return [key for kind in (HISTORY, HISTORY_INDEX) for key in store.keys(kind, kind + b"\xff\xff")]


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    """Provide a state machine, and check afterward that its log has the same effect in a single batch."""
    bench = Bench(tmp_path / "state")
    yield bench
    replica = opened(tmp_path / "replica")
    replica.apply(bench.log.entries)
    assert TaskReader(replica.store).state_hash() == bench.reader.state_hash()


def test_repeated_and_rejected_changes_add_no_rows(bench: Bench) -> None:
    (task_id,) = bench.create(NewTask("a"))
    plan = validate_plan(pb.Schedule(every_ms=60_000, payload=b"secret", metadata={"k": "secret"}), None, 1)
    for _ in range(2):
        bench.run(bench.build.set_namespace("a", SettingsChange(paused=True, max_attempts=20, rate_limit=2)))
        bench.run(bench.build.set_limit("a", "key", max_concurrency=1))
        bench.run(bench.build.set_quota("a", max_tasks=5))
        bench.run(ScheduleCommands(bench.build).set("a", "daily", plan))
        bench.change(task_id, ChangeKind.RUN_NOW, "request")
        bench.change(task_id, ChangeKind.REDRIVE)
    rows = bench.read()
    assert sorted(row["kind"] for row in rows) == [
        *("limit_changed", "limit_changed", "paused", "quota_changed", "run_now", "schedule_created")
    ]
    assert {"limit_key": "key", "max_concurrency": {"old": None, "new": 1}} in [row["detail"] for row in rows]
    assert "secret" not in json.dumps(rows)


@pytest.mark.parametrize(("every_ms", "kind"), [(60_000, "schedule_paused"), (5_000, "schedule_changed")])
def test_schedule_is_recorded_as_paused_only_if_nothing_else_changed(
    bench: Bench, every_ms: int, kind: str
) -> None:
    plan = validate_plan(pb.Schedule(every_ms=60_000), None, 1)
    bench.run(ScheduleCommands(bench.build).set("a", "daily", plan))
    plan.every_ms, plan.paused = every_ms, True
    bench.run(ScheduleCommands(bench.build).set("a", "daily", plan))
    assert [row["kind"] for row in bench.read()] == ["schedule_created", kind]


def test_first_duplicates_are_compared_with_the_holder_unless_they_are_encrypted(bench: Bench) -> None:
    payloads = (b"1", b"1", b"2", b'"z4enc:2:k:x"', bytes(5_000), b"1", b"1")
    bench.create(*(NewTask("a", unique_key="k", payload=payload) for payload in payloads))
    (row,) = bench.read()
    assert [one.get("same_payload") for one in row["detail"]["requests"]] == [True, False, None, None, True]


def test_event_keeps_its_user_when_the_reason_is_too_long(bench: Bench) -> None:
    (task_id,) = bench.create(NewTask("a"))
    bench.change(task_id, ChangeKind.CANCEL, reason="é" * 250)
    event = bench.get(task_id).events[-1]
    assert (event.detail, event.user, event.reason) == ("", "ada", "é" * 125)
    assert bench.read()[0]["reason"] == "é" * 250


def test_automatic_changes_without_a_kind_share_one_row(bench: Bench) -> None:
    (task_id,) = bench.create(NewTask("a"))
    for reason in ("by hand", *["automatic: retry"] * 5):
        bench.change(task_id, ChangeKind.RESCHEDULE, reason=reason)
    assert [(row["reason"], row["tasks"]) for row in bench.read()] == [
        ("by hand", 1),
        ("automatic: retry", 5),
    ]


def test_kind_of_a_reason_overrides_its_text(bench: Bench) -> None:
    (task_id,) = bench.create(NewTask("a"))
    command = bench.commands.change_task(TaskChange(id_key("a", task_id), ChangeKind.RUN_NOW))
    for _ in range(2):
        bench.run(command, reason="automatic: by hand", kind="other")
    assert (len(bench.read()), bench.get(task_id).events[-1].cause) == (2, "other")


def test_steps_of_interleaved_bulk_calls_merge_into_one_row_each(bench: Bench) -> None:
    ids = bench.create(*(NewTask("a", deliver_at_us=at * 1_000_000) for at in range(300)))
    ranges = {b"1": task_key_range("a", 0, 250_000_000), b"2": task_key_range("a", 250_000_000, 10**9)}
    while ranges:
        for call, (lo, hi) in list(ranges.items()):
            command = bench.commands.change_tasks(RangeChange(lo, hi, RangeKind.PURGE, limit=30))
            next_key = range_outcome(bench.run(command, call=call)).next_key
            ranges[call] = (next_key or b"", hi)
            if next_key is None:
                del ranges[call]
    first, second = bench.read()
    assert (first["kind"], first["tasks"], second["tasks"]) == ("purged", 250, 50)
    assert (first["detail"]["task_ids"], second["detail"]["task_ids"]) == (ids[:100], ids[250:])
    assert (first["detail"]["to"], first["detail"]["states"]) == ("1970-01-01T00:04:09Z", {"scheduled": 250})


def test_duplicates_are_counted_without_changing_the_etag_or_filling_the_events(bench: Bench) -> None:
    (task_id,) = bench.create(NewTask("a", unique_key="secret"))
    etag = bench.get(task_id).etag
    bench.create(*[NewTask("a", unique_key="secret")] * 40)
    assert bench.get(task_id).etag == etag
    bench.create(*[NewTask("a", unique_key="secret", on_existing="replace")] * 30)
    assert [event.detail for event in bench.get(task_id).events] == ["", "replaced 30 times"]
    rows = bench.read()
    assert {(row["kind"], row["task_id"], row["tasks"]) for row in rows} == {
        *(("skipped", task_id, 40), ("replaced", task_id, 30))
    }
    assert "secret" not in json.dumps(rows)


def test_busy_tenant_evicts_only_its_own_rows_of_the_same_kind(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "MAX_SERIES_ROWS", 3)
    monkeypatch.setattr(history, "MAX_OWNER_ROWS", 8)
    bench: Bench = request.getfixturevalue("bench")
    bench.run(bench.build.set_namespace("a", SettingsChange(paused=True)))
    bench.run(bench.build.set_namespace("quiet", SettingsChange(max_attempts=1)))
    for attempts in range(1, 30):
        bench.run(bench.build.set_namespace("a", SettingsChange(max_attempts=attempts)))
    assert [row["kind"] for row in bench.read()] == ["paused", *["settings_changed"] * 3]
    assert len(bench.read("quiet")) == 1

    bench.run(bench.build.set_quota("t.*", max_records=5))
    bench.create(*[NewTask("quiet", unique_key="k")] * 2)
    sizes = []
    for number in range(40):
        name = f"t.{number}"
        bench.run(bench.build.set_namespace(name, SettingsChange(max_attempts=1)), "tenant")
        task_id, _ = bench.create(*[NewTask(name, unique_key="k")] * 2)
        bench.run(bench.commands.change_task(TaskChange(id_key(name, task_id), ChangeKind.REMOVE)), "tenant")
        assert bench.run(bench.build.delete_namespace(name), "tenant") == b"\1"
        sizes.append(len(bench.list_keys()))
    assert len(set(sizes[8:])) == 1
    assert (len(bench.read()), len(bench.read("quiet")), len(bench.read("t.39"))) == (4, 2, 4)


def test_rows_expire_after_90_days_with_their_bookkeeping(bench: Bench) -> None:
    bench.create(*[NewTask("a", unique_key="k")] * 2)
    bench.run(bench.build.set_namespace("a", SettingsChange(paused=True)))
    bench.log.wall_us += history.RETENTION_US
    bench.run(bench.build.set_namespace("a", SettingsChange(paused=False)))
    for remaining in (["resumed"], []):
        expired = list(bench.reader.history().find_expired(bench.log.monotonic_us))
        bench.run(bench.build.record_changes(expired=expired * 2))
        assert [row["kind"] for row in bench.read()] == remaining
        bench.log.wall_us += history.RETENTION_US
    assert len(bench.list_keys()) == 3, "only the position of each owner and kind remains"
