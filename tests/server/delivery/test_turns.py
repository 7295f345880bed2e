"""Tests that a task that never started keeps its turn under a rate limit, and that no other task does."""

import asyncio
from collections import defaultdict
from itertools import combinations

import pytest

from tests.client.virtual_network import Network, use_virtual_lease_clock
from tests.client.workers.virtual_worker import VirtualWorker, build_tasks, inject_fault, set_rate_limit
from tests.samples import more_seeds
from tests.server.delivery.world import DeliveryWorld, Listener, run
from tests.tasks.audit import audit
from tests.waiting import until
from z4sql.client.consumer.consumer import AsyncConsumer
from z4sql.client.consumer.credit import Credit
from z4sql.proto import z4_pb2 as pb
from z4sql.server.delivery.consumers.consumer import SessionClaim
from z4sql.server.delivery.leases.settler import SettleRequest
from z4sql.tasks.formats.record import State
from z4sql.tasks.ordering.limits import LATE_US
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.settlement import SettleKind

KINDS = ["namespace", "each key", "one key"]
HOURLY = 1 / 3_600


@pytest.fixture(autouse=True)
def virtual_lease_clock(monkeypatch):
    use_virtual_lease_clock(monkeypatch)


async def add_buckets(world, kind, count, rate_per_s, burst):
    """Set `count` rate limits, and return the namespace and the limit key of each."""
    buckets = []
    for number in range(count):
        namespace, key = ("n.keys", str(number)) if kind != "namespace" else (f"n.{number}", "")
        if kind == "namespace":
            await world.configure(namespace, SettingsChange(rate_limit=rate_per_s, burst=burst))
        elif kind == "each key":
            settings = SettingsChange(rate_limit_per_key=rate_per_s, burst_per_key=burst)
            await world.configure(namespace, settings)
        else:
            command = world.builder.set_limit(namespace, key, rate_limit=rate_per_s, burst=burst)
            await world.execute_command(command)
        buckets.append((namespace, key))
    return buckets


async def disturb(world, workers, buckets, tasks_per_bucket):
    """Create limited tasks among short and slow ones, so that workers prefetch and release, under faults."""
    for start in range(0, len(buckets), 10):
        tasks = build_tasks(150, 0.001) + build_tasks(world.random.choice([0, 10]), 0.7)
        for namespace, key in buckets[start : start + 10]:
            tasks += build_tasks(tasks_per_bucket, 0.001, namespace, limit_key=key)
        await world.create(tasks)

        for _ in range(world.random.randrange(4)):
            await asyncio.sleep(world.random.choice([0, 0.005, 0.02, 0.3]))
            await inject_fault(world, workers)


def list_lease_times(workers):
    """Return the times of the leases whose tasks have started, by bucket."""
    times_s = defaultdict(list)
    for worker in workers:
        for start in worker.starts:
            if start.task.namespace != "n":
                bucket = (start.task.namespace, start.task.limit_key or "")
                times_s[bucket].append(start.task.last_attempt_at.timestamp())
    return times_s


@pytest.mark.parametrize("seed", [*range(6), *more_seeds(100)])
@pytest.mark.parametrize("rate_per_s", [HOURLY, 1], ids=["hourly", "each second"])
@pytest.mark.slow
def test_unstarted_tasks_keep_their_turns_and_started_ones_keep_the_limit(tmp_path, seed, rate_per_s):
    """Each bucket has more tasks than tokens. Under an hourly limit, exactly one burst of them must start."""

    async def scenario():
        world = DeliveryWorld(tmp_path / "state", seed, offset_us=0)
        burst = 1 if seed % 6 < 3 else 3
        buckets = await add_buckets(world, KINDS[seed % 3], 60, rate_per_s, burst)
        workers = [VirtualWorker(world, concurrency=4) for _ in range(world.random.randint(1, 2))]
        await disturb(world, workers, buckets, burst + 2)
        await asyncio.sleep(30)

        lease_times_s = list_lease_times(workers)
        expected = burst if rate_per_s == HOURLY else burst + 2
        assert {bucket: len(lease_times_s[bucket]) for bucket in buckets} == dict.fromkeys(buckets, expected)

        tolerance_s = LATE_US / 1e6 if burst == 1 else 1e-5
        for times_s in lease_times_s.values():
            for (first, first_s), (last, last_s) in combinations(enumerate(sorted(times_s)), 2):
                assert last - first + 1 <= burst + rate_per_s * (last_s - first_s + tolerance_s)
        assert not audit(world.machine.store)

    run(scenario())


def release(consumer, token, **fields):
    consumer.settle(SettleRequest(token, SettleKind.RELEASE, **fields), lambda _: None)


def start_and_release(consumer, token):
    consumer.begin([token])
    release(consumer, token)


def start_and_resume_without_it(world, consumer, token):
    consumer.begin([token])
    world.dispatcher.register(["n*"], "worker", Listener(), claim=consumer.claim._replace(stream=2))


STREAM = SessionClaim(b"session", 1, report_start=True)
UNARY = STREAM._replace(is_unary=True)
ENDINGS = {
    "released": (STREAM, lambda _world, consumer, token: release(consumer, token), True),
    "closed": (STREAM, lambda _world, consumer, _token: consumer.leave(), True),
    "expired on an open stream": (STREAM, lambda *_: None, True),
    "released by a call": (UNARY, lambda _world, consumer, token: release(consumer, token), True),
    "released after its start": (STREAM, lambda _world, *lease: start_and_release(*lease), False),
    "released with a run time": (UNARY, lambda _world, *lease: release(*lease, running_ms=1), False),
    "released without reports": (SessionClaim(), lambda _world, *lease: release(*lease), False),
    "omitted after its start": (STREAM, start_and_resume_without_it, False),
    "cut off": (STREAM, lambda _world, consumer, _token: consumer.leave(broken=True), False),
    "expired while cut off": (
        STREAM._replace(long_reconnect=True),
        lambda _world, consumer, _token: consumer.leave(broken=True),
        False,
    ),
}
"""The consumer's claim, what it does with a task that it has received, and whether the token returns."""


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("claim", "end_lease", "is_returned"), ENDINGS.values(), ids=list(ENDINGS))
def test_token_returns_only_if_the_task_is_known_to_be_unstarted(
    tmp_path, kind, claim, end_lease, is_returned
):
    async def scenario():
        world = DeliveryWorld(tmp_path / "state", seed=1)
        await set_rate_limit(world, kind, "n", HOURLY)
        await world.dispatcher.wait_for_session_recovery()
        consumer = world.dispatcher.register(
            ["n*"], "worker", Listener(), lease_ms=10_000, credit=2, claim=claim
        )

        # The worker is busy with another task, so the limited one counts as prefetched.
        await world.create(build_tasks(1, 0, "n.busy") + build_tasks(1, 0, limit_key="slow"))
        await until(lambda: len(consumer.held) == 2)
        busy, delivery = sorted(consumer.take(2, 1 << 20), key=lambda one: one.namespace == "n")
        consumer.begin([busy.token])
        consumer.drain()
        end_lease(world, consumer, delivery.token)
        await until(lambda: world.reader.counts("n")[State.SCHEDULED], "the lease has ended")

        following = world.dispatcher.register(["n"], "other", Listener(), credit=1)
        await asyncio.sleep(5)
        assert following.has_ready == is_returned

    run(scenario())


def test_client_that_starts_and_releases_a_task_on_a_broken_stream_returns_no_token(tmp_path):
    async def scenario():
        world = DeliveryWorld(tmp_path / "state", seed=1)
        await set_rate_limit(world, "namespace", "n", HOURLY)
        await world.create(build_tasks(1, 0))
        network = Network(world)
        consumer = AsyncConsumer(
            network, pb.ConsumeStart(namespaces=["n"], report_start=True), Credit(1, None), 10
        )
        await consumer.__aenter__()
        delivery = await anext(consumer)

        breaking = asyncio.create_task(network.break_calls(silent_s=1))
        await asyncio.sleep(0.1)
        assert await delivery.report_start()
        await delivery.release()
        await breaking

        await asyncio.sleep(5)
        assert world.reader.counts("n")[State.SCHEDULED] == 1

    run(scenario())
