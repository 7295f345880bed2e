"""Tests for the steps that a task stores, under a virtual clock."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from tests.server.delivery.attempts import LEASE_S, Stream, fail, play, read, revoke
from tests.server.delivery.world import DeliveryWorld, run
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import MAX_STEP_BYTES, MAX_STEPS
from z4sql.server.delivery.consumers.consumer import Delivery
from z4sql.server.rpc.messages import encode_task, task_message
from z4sql.tasks._pb.command_pb2 import Step
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange
from z4sql.tasks.transitions.settlement import SettleKind, SettleOutcome

SLEEP_S = 600


async def lease(world: DeliveryWorld) -> tuple[Stream, Delivery]:
    stream = Stream(world, credit=1)
    await asyncio.sleep(1)
    (delivery,) = stream.deliveries
    return stream, delivery


async def store(stream: Stream, delivery: Delivery, name: str, value: str = "") -> SettleOutcome:
    return await stream.settle(delivery, SettleKind.EXTEND, step=Step(name=name, value=value))


async def sleep(stream: Stream, delivery: Delivery, name: str) -> SettleOutcome:
    return await stream.settle(delivery, SettleKind.SNOOZE, step=Step(name=name), delay_ms=SLEEP_S * 1000)


def test_step_costs_one_entry_and_is_delivered_after_a_failover(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await world.create([NewTask("n")])
        stream, delivery = await lease(world)
        await stream.settle(delivery, SettleKind.EXTEND, progress=b"half")
        index = world.machine.applied_index
        assert await store(stream, delivery, "ä", "first") is SettleOutcome.DONE
        assert world.machine.applied_index == index + 1
        assert await store(stream, delivery, "ä", "resent") is SettleOutcome.DONE
        await stream.settle(delivery, SettleKind.NACK, delay_ms=0)
        world.depose(from_snapshot=True)
        _, delivery = await lease(world)
        sent = pb.Task.FromString(encode_task(delivery))
        assert [(step.name, step.value, step.attempt) for step in sent.steps] == [("ä", "first", 1)]
        assert (sent.last_step, sent.progress) == ("ä", "half")
        assert sent.steps == task_message(read(world, delivery)).steps

    play(tmp_path, scenario)


@pytest.mark.parametrize("loss", ["expiry", "cancel", "timeout"])
def test_lost_lease_stores_no_step_or_sleep(tmp_path: Path, loss: str) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await world.create([NewTask("n")])
        stream, delivery = await lease(world)
        if loss == "expiry":
            rival = Stream(world)
            await asyncio.sleep(1.5 * LEASE_S)
            assert rival.deliveries
        else:
            await revoke(world, delivery, loss)
        assert await store(stream, delivery, "late") is SettleOutcome.STALE
        assert await sleep(stream, delivery, "late") is SettleOutcome.STALE
        assert not read(world, delivery).steps

    play(tmp_path, scenario)


@pytest.mark.parametrize("event", ["failover", "redrive", "run now"])
def test_only_run_now_ends_a_sleep_early(tmp_path: Path, event: str) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        strict = SettingsChange(max_attempts=1, max_snoozes=0, min_backoff_ms=1, max_backoff_ms=1)
        await world.configure("n", strict)
        await world.create([NewTask("n")])
        stream, delivery = await lease(world)
        assert await sleep(stream, delivery, "trial") is SettleOutcome.DONE
        assert await stream.settle(delivery, SettleKind.RELEASE) is SettleOutcome.STALE
        task = read(world, delivery)
        assert (task.attempts, task.next_attempt_at_us) == (0, task.steps[0].wake_at_us)
        if event == "failover":
            world.depose(from_snapshot=True)
        elif event == "redrive":
            await world.change("n", task.id, ChangeKind.CANCEL)
            await world.change("n", task.id, ChangeKind.REDRIVE)
        else:
            await world.change("n", task.id, ChangeKind.RUN_NOW)
            await fail(world, "after the sleep")
            await world.change("n", task.id, ChangeKind.REDRIVE)
        if event != "run now":
            waiting = Stream(world)
            await asyncio.sleep(SLEEP_S - 1)
            assert not waiting.deliveries
            waiting.consumer.leave(broken=False)
            await asyncio.sleep(2)
        stream, delivery = await lease(world)
        assert await sleep(stream, delivery, "trial") is SettleOutcome.REJECTED
        assert await stream.settle(delivery, SettleKind.ACK) is SettleOutcome.DONE

    play(tmp_path, scenario)


def test_steps_are_bounded_count_toward_quotas_and_can_be_discarded(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        def count_bytes() -> int:
            return world.reader.quotas_covering("n")[0].used_bytes

        await world.execute_command(world.builder.set_quota("n", max_bytes=1 << 20))
        await world.create([NewTask("n", group="g" * 255, unique_key="u" * 255, batch="b" * 255)])
        for letter in "äöü":
            await fail(world, *[letter * 9_000] * 5)
        stream, delivery = await lease(world)
        before = count_bytes()
        await stream.settle(delivery, SettleKind.EXTEND, progress=bytes(1024))
        assert await store(stream, delivery, "a", "v" * MAX_STEP_BYTES) is SettleOutcome.REJECTED
        for number in range(MAX_STEPS):
            value = "v" * (MAX_STEP_BYTES // MAX_STEPS - 2)
            assert await store(stream, delivery, f"{number:02}", value) is SettleOutcome.DONE
        assert await store(stream, delivery, "a") is SettleOutcome.REJECTED
        assert count_bytes() > before + MAX_STEP_BYTES
        redrive = TaskChange(delivery.task_key, ChangeKind.REDRIVE)
        for change, count in ((redrive, MAX_STEPS), (replace(redrive, discard_steps=True), 0)):
            await world.change("n", delivery.task_id, ChangeKind.CANCEL)
            await world.execute_command(world.commands.change_task(change))
            assert len(read(world, delivery).steps) == count
        assert (count_bytes(), task_message(read(world, delivery)).last_step) == (before, "")

    play(tmp_path, scenario)


@pytest.mark.parametrize(("value_bytes", "count"), [(0, 200), (58, 100)])
def test_annotations_have_space_even_in_the_largest_record(
    tmp_path: Path, value_bytes: int, count: int
) -> None:
    async def scenario() -> None:
        world = DeliveryWorld(tmp_path, 1)
        await world.create([NewTask("n", group="g" * 255, unique_key="u" * 255, batch="b" * 255)])
        for letter in "äöü":
            await fail(world, *[letter * 9_000] * 5)
        # The last error and traceback are stored separately if they differ from their first occurrence.
        await fail(world, *["x" * 9_000] * 4, "ü" * 9_000)
        stream, delivery = await lease(world)
        await stream.settle(delivery, SettleKind.EXTEND, progress=bytes(1024))
        for number in range(MAX_STEPS + 1):
            await store(stream, delivery, f"{number:03}", "v" * (MAX_STEP_BYTES // MAX_STEPS - 3))
        for number in range(count + 1):
            outcome = await store(stream, delivery, f"{number:03} [after timeout]", "v" * value_bytes)
            assert outcome is (SettleOutcome.DONE if number < count else SettleOutcome.REJECTED)
        assert await stream.settle(delivery, SettleKind.ACK, result=bytes(4096)) is SettleOutcome.DONE
        assert len(read(world, delivery).steps) == MAX_STEPS + count
        world.machine.close()

    run(scenario())


def test_attempt_times_out_after_a_rejected_sleep_that_overlaps_its_deadline(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await world.configure("n", SettingsChange(attempt_timeout_ms=5_000))
        await world.create([NewTask("n")])
        stream, delivery = await lease(world)
        await store(stream, delivery, "repeated")
        await asyncio.sleep(3.5)

        world.log_delay_s = (3, 3)
        assert await sleep(stream, delivery, "repeated") is SettleOutcome.REJECTED
        await asyncio.sleep(10)
        assert list(stream.revocations) == [delivery.token]

    play(tmp_path, scenario)


def test_started_lease_is_renewed_after_a_rejected_sleep_that_overlaps_its_check(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await world.create([NewTask("n")])
        stream, delivery = await lease(world)
        stream.consumer.begin([delivery.token])
        await store(stream, delivery, "repeated", "value")
        await asyncio.sleep(LEASE_S / 2 - 3)

        world.log_delay_s = (5, 5)
        assert await sleep(stream, delivery, "repeated") is SettleOutcome.REJECTED
        await asyncio.sleep(2 * LEASE_S)
        assert world.is_valid(delivery)

    play(tmp_path, scenario)


@pytest.mark.parametrize("options", [{"result": b"1"}, {"running_ms": 5}])
def test_ack_with_details_has_a_latency(tmp_path: Path, options: dict[str, object]) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        latencies_s: list[float] = []
        world.observed.record_ack_latency = latencies_s.extend  # type: ignore[assignment,method-assign]
        await world.create([NewTask("n")])
        stream, delivery = await lease(world)
        await stream.settle(delivery, SettleKind.ACK, **options)
        await asyncio.sleep(30)
        assert latencies_s == [pytest.approx(1, abs=0.5)]

    play(tmp_path, scenario)
