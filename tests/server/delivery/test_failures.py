"""Tests for the failures that a task stores, under a virtual clock."""

import asyncio
from pathlib import Path

import pytest

from tests.server.delivery.attempts import LEASE_S, Stream, fail, play, read
from tests.server.delivery.world import DeliveryWorld
from z4sql.proto.fields import MAX_LOG_BYTES, MAX_TRACEBACK_BYTES, Extra
from z4sql.server.rpc.messages import task_message
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.formats.record import Record
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange
from z4sql.tasks.transitions.settlement import SettleKind


def test_first_and_two_most_recent_distinct_failures_are_retained(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await world.execute_command(world.builder.set_quota("n", max_bytes=1 << 20))
        await world.create([NewTask("n")])
        for number, error in enumerate(["first", "b", "c", "b", "first", "d", "d"]):
            await fail(world, f"{error} {number}", f"trace {number}", f"log {number}")
            world.depose(from_snapshot=number == 3)
        task = await fail(world, "later", kind=SettleKind.SNOOZE)
        found = [
            (one.error, one.traceback, one.log, one.first_attempt, one.occurrences) for one in task.failures
        ]
        assert found == [
            ("first 0", "trace 0", "log 0", 1, 2),
            ("b 1", "trace 1", "log 1", 2, 2),
            ("d 5", "trace 5", "log 5", 6, 2),
        ]
        assert (task.last_error, task_message(task).traceback) == ("d 6", "trace 6")
        assert task.error_fingerprint == task.failures[2].fingerprint
        assert all(one.worker == "worker" and one.first_at_us < one.last_at_us for one in task.failures)
        update = TaskChange(task.task_key, ChangeKind.UPDATE, payload=b"new")
        await world.execute_command(world.commands.change_task(update))
        await world.change("n", task.id, ChangeKind.CANCEL)
        await world.change("n", task.id, ChangeKind.REDRIVE)
        assert world.reader.get("n", task.id).failures == task.failures

    play(tmp_path, scenario)


def test_full_quota_drops_the_log_but_not_the_failure(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await world.execute_command(world.builder.set_quota("n", max_bytes=50))
        await world.create([NewTask("n")])
        await fail(world, "first", "trace", "fits")
        task = await fail(world, "second", "trace", "does not fit")
        assert [(one.error, one.log) for one in task.failures] == [("first", "fits"), ("second", "")]
        await world.change("n", task.id, ChangeKind.REMOVE)
        assert world.reader.quotas_covering("n")[0].used_bytes == 0

    play(tmp_path, scenario)


def test_largest_failures_leave_space_for_other_fields(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await world.create([NewTask("n", group="g" * 255, unique_key="u" * 255, batch="b" * 255)])
        for letter in "äöüßß":
            task = await fail(world, *[letter * 9_000] * 5)
        sizes = {(len(one.traceback.encode()), len(one.log.encode())) for one in task.failures}
        assert (len(task.failures), sizes) == (3, {(MAX_TRACEBACK_BYTES, MAX_LOG_BYTES)})
        (record,) = world.reader.records_at([task.task_key])
        assert len(Record(record).extras[Extra.FAILURES]) <= 24 << 10

    play(tmp_path, scenario)


@pytest.mark.slow
def test_timeouts_and_lost_workers_are_failures(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await world.create([NewTask("n")])
        stream = Stream(world, credit=1)
        await asyncio.sleep(LEASE_S * 20)
        await world.configure("n", SettingsChange(attempt_timeout_ms=100))
        Stream(world, credit=1)
        await asyncio.sleep(2)
        failures = read(world, stream.deliveries[0]).failures
        assert [(one.error_type, one.worker) for one in failures] == [
            ("WorkerLost", "worker"),
            ("Timeout", "worker"),
        ]

    play(tmp_path, scenario)
