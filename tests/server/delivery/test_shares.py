"""Tests that real workers keep their slots, and backlogs their shares, whatever has happened before."""

import asyncio
from collections import Counter

import pytest

from tests.client.virtual_network import use_virtual_lease_clock
from tests.client.workers.virtual_worker import VirtualWorker, build_tasks, fail_transfer, inject_fault
from tests.samples import more_seeds
from tests.server.delivery.world import DeliveryWorld, Listener, run
from tests.waiting import until
from z4sql.server.delivery.consumers import consumer as consumers
from z4sql.server.delivery.queues.levels import LOW_PRIORITY_INTERVAL
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.tables.namespaces import SettingsChange

MEASURED_STARTS = 100
"""The number of starts for each namespace over which the shares are measured."""
MIN_SHARE = 0.7
"""The part of its promised share that each backlog must get."""


def count_starts(workers):
    return sum(len(worker.starts) for worker in workers)


async def run_history(world, workers):
    """Let one namespace run alone. If its tasks are short, the workers prefetch many of them."""
    for _ in range(world.random.randrange(4)):
        await world.create(build_tasks(40, 0.02, "old"))
        await asyncio.sleep(world.random.uniform(0, 0.1))
        await inject_fault(world, workers)

    await world.create(build_tasks(600, world.random.choice([0.001, 0.1]), "old"))
    await until(lambda: count_starts(workers) >= 600, "the history has run")


async def start_backlogs(world, newcomers):
    """Give the new namespaces their backlogs, and then the old one, which has two priorities."""
    count = 3 * MEASURED_STARTS
    for namespace in newcomers:
        await world.create(build_tasks(count, 0.1, namespace))

    await world.create(build_tasks(count, 0.1, "old", priority=5))
    await world.create(build_tasks(count // 4, 0.1, "old", limit_key=world.random.choice(["", "key"])))


async def simulate(path, seed):
    world = DeliveryWorld(path / "state", seed, offset_us=0)
    random = world.random
    await world.configure("old", SettingsChange(rate_limit_per_key=1_000))
    newcomers = [f"new{number}" for number in range(random.randint(2, 4))]
    namespaces = ["old", *newcomers]

    size = random.choice([2, 4, 8])
    options = {"concurrency": size, "extra_prefetch": random.choice([None, None, 0])}
    workers = [VirtualWorker(world, namespaces, **options) for _ in range(random.randint(1, 2))]
    await run_history(world, workers)
    await start_backlogs(world, newcomers)

    # The first backlog was alone for a moment, and may fill the prefetch buffers for half a second.
    await asyncio.sleep(0.6)

    # A failed transfer keeps the streams, and with them all that the leader remembers about their past.
    for worker in workers:
        worker.starts.clear()
    for _ in range(5):
        await asyncio.sleep(random.uniform(0.1, 0.3))
        await fail_transfer(world)
    await until(lambda: count_starts(workers) >= MEASURED_STARTS * len(namespaces), "all slots are in use")

    tasks = [start.task for worker in workers for start in worker.starts]
    counts = Counter(task.namespace for task in tasks)
    assert min(counts[namespace] for namespace in namespaces) >= MIN_SHARE * MEASURED_STARTS, counts
    low_count = sum(task.namespace == "old" and task.priority == 0 for task in tasks)
    assert low_count >= MIN_SHARE * counts["old"] / LOW_PRIORITY_INTERVAL

    for namespace in namespaces:
        await world.configure(namespace, SettingsChange(paused=True))
    await asyncio.sleep(5)
    slots = [consumer.credit + len(consumer.held) for consumer in world.dispatcher.consumers]
    assert slots == [size] * len(workers)


@pytest.mark.parametrize("seed", [*range(6), *more_seeds(100)])
@pytest.mark.slow_after(1)
def test_workers_keep_their_slots_and_late_backlogs_get_their_shares(tmp_path, monkeypatch, seed):
    use_virtual_lease_clock(monkeypatch)
    run(simulate(tmp_path, seed))


def test_consumer_of_the_maximum_size_keeps_the_credit_that_it_sends_with_its_acks(tmp_path, monkeypatch):
    """The leases of those acks still count toward the maximum until they are committed."""
    monkeypatch.setattr(consumers, "MAX_CREDIT", 10)

    async def scenario():
        world = DeliveryWorld(tmp_path / "state", seed=1)
        await world.create([NewTask("n")] * 50)
        consumer = world.dispatcher.register(["n"], "worker", Listener(), credit=10)

        for _ in range(3):
            await asyncio.sleep(1)
            tokens = [delivery.token for delivery in consumer.take(50, 1 << 20)]
            assert len(tokens) == 10
            consumer.acknowledge(tokens, lambda *_: None)
            consumer.add_credit(10)

    run(scenario())
