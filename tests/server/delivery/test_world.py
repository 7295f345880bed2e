"""Tests that under random faults, no slot is lost, and no task is early, lost, done twice or held twice."""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from tests.samples import more_seeds
from tests.server.delivery.world import LEASE_MS, Caller, DeliveryWorld, Worker, run
from tests.tasks.audit import audit
from tests.waiting import until
from z4sql.server.delivery import jobs
from z4sql.server.delivery.consumers.renewal import MAX_AUTO_RENEWAL_S
from z4sql.server.delivery.leases import settlements
from z4sql.tasks.formats import weights
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.formats.record import FINISHED, HEADER_BYTES, State
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.changes import ChangeKind
from z4sql.versions import NEWEST, OLDEST

NAMESPACES = ["h", "h#x", "other"]
LANES = "other"
"""The namespace whose tasks have priorities, groups and limit keys."""
SEEDS = [*range(10), 127]
"""The default random seeds. Seed 127 is included because it releases a task while the clock is being set."""


async def chaos(path: Path, seed: int, worker_kind: type[Worker] = Worker) -> Counter[str]:
    """Run one simulation, and count the tasks that creates leased, in total and during failovers."""
    world = DeliveryWorld(path, seed, NEWEST if seed % 3 else OLDEST, offset_us=0)
    random = world.random
    if random.random() < 0.8:
        await world.set_clock(random.choice([-3_600_000_000, 3_600_000_000]))
    world.busy_share = random.choice([0.0, 0.05, 0.3])
    world.split_share = random.choice([0.0, 0.3])
    counts: Counter[str] = Counter()
    created: dict[str, str] = {}
    workers: list[Worker] = []
    for namespace in NAMESPACES:
        await world.configure(
            namespace,
            SettingsChange(max_attempts=1000, min_backoff_ms=1, max_backoff_ms=2_000, retention_seconds=3600),
        )
    limits = SettingsChange(
        max_concurrency=random.choice([-1, 20]), max_concurrency_per_key=5, rate_limit_per_key=50
    )
    await world.configure(LANES, limits)
    for _ in range(random.randrange(60, 200)):
        if random.random() < 0.15:
            counts["during_failover"] += await create_during_failover(world, created)
        await take_random_step(world, created, workers, worker_kind)
        assert not world.failures, world.failures[:3]
    world.busy_share, world.log_delay_s = 0.0, (0.0, 0.02)
    await check_slots(world, workers)
    for worker in workers:
        await worker.leave()
    for namespace in NAMESPACES:
        await world.configure(namespace, SettingsChange(paused=False))
    last = worker_kind(world, NAMESPACES, credit=1000, reliable=True)
    await run_until_idle(world, created)
    await last.leave()
    assert not world.failures, world.failures[:3]
    assert not audit(world.machine.store)
    assert not world.observed.settlements["ack", 1] or world.observed.settlements["ack", 0]
    return counts + Counter(total=world.leased_in_create)


async def check_slots(world: DeliveryWorld, workers: list[Worker]) -> None:
    """Stop leasing, and check that each worker's credit and leases add up to its size."""
    for namespace in NAMESPACES:
        await world.configure(namespace, SettingsChange(paused=True))
    await until(lambda: not any(one.leasing or one.has_ready for one in world.dispatcher.consumers))
    assert [worker.count_lost_slots() for worker in workers] == [0] * len(workers)


async def create_during_failover(world: DeliveryWorld, created: dict[str, str]) -> int:
    """Create due tasks while the leader may change, and retry the request until it has a result.

    Return the number of tasks that the create leased without the old leader learning of it.
    """
    random, lost_count = world.random, 0
    tasks = [NewTask(random.choice(NAMESPACES), payload=b"x") for _ in range(random.choice([1, 1, 4]))]
    request_id = random.randbytes(8).hex()
    creating = asyncio.create_task(world.create(tasks, request_id))
    await asyncio.sleep(0)
    if random.random() < 0.3:
        before = world.leased_in_create
        world.depose(from_snapshot=random.random() < 0.3)
        lost_count = world.leased_in_create - before
    first_ids, ids = await creating, await world.create(tasks, request_id)
    assert first_ids in ([], ids)
    created.update(zip(ids, [task.namespace for task in tasks], strict=True))
    return lost_count


async def take_random_step(
    world: DeliveryWorld, created: dict[str, str], workers: list[Worker], worker_kind: type[Worker]
) -> None:
    """Create or change tasks, start or stop a worker, or inject a fault."""
    random = world.random
    match random.randrange(17):
        case 0 | 1 | 2 | 3 | 4 | 5:
            namespace = random.choice(NAMESPACES)
            for task_id in await world.create(
                [new_task(world, namespace) for _ in range(random.randrange(1, 30))]
            ):
                created[task_id] = namespace
        case 6 | 7 if len(workers) < 5:
            subset = random.sample(NAMESPACES, random.randrange(1, 4))
            workers.append(
                worker_kind(
                    world,
                    subset,
                    credit=random.choice([1, 3, 50, 500]),
                    reliable=random.random() < 0.3,
                    slow_s=random.choice([0.0, 0.0, 0.5]),
                )
            )
        case 8 if workers:
            await workers.pop(random.randrange(len(workers))).leave()
        case 9:
            # The old leader's leases remain valid, but its deliveries in flight are lost.
            if random.random() < 0.3:
                await world.dispatcher.drain()
            world.depose(from_snapshot=random.random() < 0.3)
            if random.random() < 0.2:
                await world.execute_command(world.builder.raise_cluster_version(NEWEST))
        case 10 if created:
            task_id = random.choice(list(created))
            kind = random.choice([ChangeKind.RUN_NOW, ChangeKind.RESCHEDULE, ChangeKind.REDRIVE])
            at_us = world.wall_us() + random.randrange(-5_000_000, 5_000_000)
            await world.change(created[task_id], task_id, kind, at_us)
        case 11:
            paused = random.random() < 0.5
            await world.configure(random.choice(NAMESPACES), SettingsChange(paused=paused))
        case 12:
            await world.set_clock(random.choice([-2_000_000, 3_000_000]))
        case 13:
            # Sometimes the log is so slow that leases expire before they commit.
            world.log_delay_s = (0.0, random.choice([0.02, 0.02, 2 * LEASE_MS / 1000]))
        case 14 if workers:
            random.choice(workers).lose_connection()
        case 15:
            # A transfer of the leadership fails while leases are in flight, and the same leader continues.
            with suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await until(lambda: any(one.leasing for one in world.dispatcher.consumers))
            async with world.dispatcher.drained():
                await asyncio.sleep(random.choice([0.0, 0.1]))
        case _:
            await asyncio.sleep(random.choice([0.001, 0.1, 2.0, 5.0]))


def new_task(world: DeliveryWorld, namespace: str) -> NewTask:
    random = world.random
    now_us = world.wall_us()
    offset_us = random.choice([-3_600_000_000, -1_000_000, 0, 50, 3_000, 400_000, 5_000_000])
    deliver_at_us = None if random.random() < 0.3 else now_us + offset_us + random.randrange(1000)
    expire_at_us = now_us + random.randrange(6_000_000, 20_000_000) if random.random() < 0.1 else None
    lane = random.choice(["", "", "one", "two"]) if namespace == LANES else ""
    by_group = random.random() < 0.3
    return NewTask(
        namespace,
        payload=b"x",
        deliver_at_us=deliver_at_us,
        expire_at_us=expire_at_us,
        priority=random.choice([0, 0, 9, 4]) if namespace == LANES else 0,
        group=lane if by_group else "",
        limit_key="" if by_group else lane,
    )


async def run_until_idle(world: DeliveryWorld, created: dict[str, str]) -> None:
    """Wait until every task has finished, and check the final states.

    The timeout is long enough for several lease durations, retry delays and clock changes. It also includes
    `MAX_AUTO_RENEWAL_S`, which is how long the leader keeps renewing the lease of a task that its consumer
    never acks or nacks.
    """
    reader = TaskReader(world.machine.store)
    left = list(created)
    for _ in range(40 + int(MAX_AUTO_RENEWAL_S * 1000 / LEASE_MS)):
        await asyncio.sleep(LEASE_MS / 1000)
        while left and ((task := reader.get(created[left[-1]], left[-1])) is None or task.state in FINISHED):
            left.pop()
        if not left:
            break
    assert not left, f"a task was not delivered: {task}"
    for task_id, namespace in created.items():
        task = reader.get(namespace, task_id)
        assert task is not None
        assert task.state in (State.DONE, State.EXPIRED), task
        # An ack whose response was lost may or may not have been applied.
        assert task.state is State.EXPIRED or task_id in world.asked, task
        assert world.acked[task_id] <= (task.state is State.DONE), task


@pytest.mark.parametrize("seed", [*SEEDS, *more_seeds(200)])
@pytest.mark.expensive_after(1)
@pytest.mark.long_after(4)
def test_every_task_is_delivered_in_time_and_settled_once(
    tmp_path: Path, seed: int, record_property: Callable[[str, object], None]
) -> None:
    """Under random faults, every task is delivered on time and completed once, and no error is logged."""
    with capture_logs() as events:
        counts = run(chaos(tmp_path / "state", seed))
    for name, count in counts.items():
        record_property(f"leased_in_create_{name}", count)
    # Delivery recovers from its own bugs but logs them as errors, so check the log too.
    assert not [event for event in events if event["log_level"] in ("error", "critical")]


@pytest.mark.parametrize("seed", [0, 1, *more_seeds(100)])
@pytest.mark.expensive
def test_every_task_is_settled_once_when_workers_use_unary_calls(tmp_path: Path, seed: int) -> None:
    run(chaos(tmp_path / "state", seed, Caller))


@pytest.mark.parametrize("seed", [0, 1, 1_798_607_200, *more_seeds(50)])
@pytest.mark.expensive
def test_every_task_is_settled_once_when_jobs_pause_after_each_lease(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """With the third seed, an expired lease waits for its turn for more than 30 s."""
    monkeypatch.setattr(jobs, "COST_PER_ITERATION", 4 * jobs.VISIT)
    monkeypatch.setattr(settlements, "BULK_ITEMS", 2)
    with capture_logs() as events:
        run(chaos(tmp_path / "state", seed, Caller if seed % 2 else Worker))
    assert not [event for event in events if event["log_level"] == "error"]


@pytest.mark.parametrize("seed", [0, 1, *more_seeds(50)])
@pytest.mark.expensive
def test_every_task_is_settled_once_when_few_records_fill_a_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """A task becomes heavy with its first event, so the size of the rounds keeps changing."""
    monkeypatch.setattr(weights, "_SMALL_RECORD_BYTES", HEADER_BYTES + 20)
    monkeypatch.setattr(weights, "ITEM_BYTES", 2)
    with capture_logs() as events:
        run(chaos(tmp_path / "state", seed, Caller if seed % 2 else Worker))
    assert not [event for event in events if event["log_level"] == "error"]


@pytest.mark.expensive
def test_simulation_changes_the_leader_while_a_create_leases_its_tasks(tmp_path: Path) -> None:
    assert any(run(chaos(tmp_path / str(seed) / "state", seed))["during_failover"] for seed in range(1, 20))
