"""Tests the tasks that a Celery worker leases beyond its prefetch count."""

from __future__ import annotations

import json
import signal
import time
from collections import Counter
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from kombu import Connection

from tests.contrib.celery import application as tasks
from tests.contrib.celery.application import Shop, open_shop, read_lines, run_celery_worker
from tests.system.support.peers import FaultyCluster
from tests.system.support.releases import imitate_release, run_source
from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S, wait_for
from z4sql.contrib.celery import reserve
from z4sql.versions import TOKEN_RETURNS_SINCE

pytestmark = [pytest.mark.system, pytest.mark.expensive]

SHORT_COUNT = 60
"""The number of tasks in half a second that count as many."""
SLOTS = 2
PREFETCH_COUNT = 4 * SLOTS
BACKLOG = 40
ADJUSTMENTS_S = 0.6
"""The time in which a worker adjusts its reserve at least twice."""


@pytest.fixture
def shop(cluster):
    created = Shop(cluster)
    with created.app:
        yield created


def list_tasks(shop):
    return list(shop.client.list(shop.namespace, linearizable=True))


def count_states(shop):
    return Counter(task.state for task in list_tasks(shop))


def wait_for_leases(shop, count):
    wait_for(lambda: count_states(shop)["leased"] == count, f"{count} leased tasks")


class Consumer:
    """A kombu consumer with the real policy, whose reserve has a clock that the test controls.

    It acks `SHORT_COUNT` messages. The next `SLOTS` ones of the `BACKLOG` then occupy its slots.
    """

    def __init__(self, channel, clock):
        self.received = []
        self._channel = channel

        channel.reserve.is_enabled = True
        channel.basic_qos(prefetch_count=SLOTS)
        for queue in ("celery", "limited"):
            channel.basic_consume(queue, no_ack=False, callback=self._on_message, consumer_tag=queue)
        for body in ["short"] * SHORT_COUNT + list(range(BACKLOG)):
            self.publish(body, "celery")

        wait_for(lambda: self.poll() == SLOTS, "the first long tasks")
        clock.now_s = 0.1

    def publish(self, body, queue):
        self._channel.Producer().publish(body, routing_key=queue)

    def poll(self):
        """Receive the available messages, and return the number of long ones so far."""
        with suppress(TimeoutError):
            self._channel.connection.drain_events(None, timeout=0.01)
        return len(self.received)

    def _on_message(self, message):
        if message.payload == "short":
            message.ack()
        else:
            self.received.append(message)


@pytest.fixture
def clock(monkeypatch):
    manual = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(reserve, "time", SimpleNamespace(monotonic=lambda: manual.now_s))
    return manual


@contextmanager
def consume(shop, clock):
    with Connection(shop.url) as connection, closing(connection.channel()) as channel:
        yield Consumer(channel, clock)


def test_consumer_gets_one_reserved_message_for_each_ack_in_order(shop, clock):
    with consume(shop, clock) as consumer:
        wait_for_leases(shop, BACKLOG)
        for count in range(SLOTS, BACKLOG):
            assert consumer.poll() == count
            consumer.received[count - SLOTS].ack()

        assert consumer.poll() == BACKLOG
        assert [message.payload for message in consumer.received] == list(range(BACKLOG))


def test_reserve_is_released_after_half_a_second_without_an_attempt_or_a_token(shop, clock):
    limited = f"{shop.name}.limited"
    shop.client.namespaces.set(limited, rate_limit="1 per day")
    shop.client.namespaces.set(shop.namespace, max_attempts=1, max_snoozes=0)

    with consume(shop, clock) as consumer:
        wait_for_leases(shop, BACKLOG)
        consumer.publish("limited", "limited")
        wait_for(lambda: list(shop.client.list(limited, states=["leased"])), "the rate-limited task")
        time.sleep(ADJUSTMENTS_S)
        assert count_states(shop)["leased"] == BACKLOG

        # The consumer does not poll, like a worker whose main thread is blocked.
        clock.now_s += 0.51
        wait_for_leases(shop, SLOTS)
        time.sleep(ADJUSTMENTS_S)
        attempts = [task.attempts for task in list_tasks(shop) if task.state == "scheduled"]
        assert attempts == [0] * (BACKLOG - SLOTS)

        for count in range(BACKLOG + 1):
            wait_for(lambda count=count: consumer.poll() > count, "the next message")
            consumer.received[count].ack()
        assert {message.payload for message in consumer.received} == {*range(BACKLOG), "limited"}
        assert not any(message.delivery_info["redelivered"] for message in consumer.received)


@pytest.mark.parametrize("pool", ["eventlet", pytest.param("gevent", marks=pytest.mark.expensive)])
def test_green_pool_leases_delayed_tasks_only_up_to_its_prefetch_count(shop, tmp_path, pool):
    path, eta = tmp_path / "records", datetime.now(UTC)
    for _ in range(BACKLOG):
        tasks.block.apply_async((str(path),), eta=eta)
    last = tasks.describe.apply_async(("eta",), eta=eta)

    with run_celery_worker(shop.url, tmp_path / "log", f"--pool={pool}", f"--concurrency={SLOTS}"):
        wait_for(lambda: len(read_lines(path)) == SLOTS)
        time.sleep(ADJUSTMENTS_S)
        assert count_states(shop)["leased"] <= PREFETCH_COUNT + SLOTS

        path.with_name("continue").touch()
        assert last.get(HANG_TIMEOUT_S) == [eta.isoformat()]


def test_no_reserve_is_leased_before_the_cluster_returns_tokens(tmp_path, clock):
    version = TOKEN_RETURNS_SINCE - 1
    with FaultyCluster(tmp_path, 1) as cluster:
        run_source(cluster.members[0], imitate_release(tmp_path, oldest=version, newest=version))
        cluster.form()
        with open_shop(cluster) as shop, consume(shop, clock):
            time.sleep(ADJUSTMENTS_S)
            assert count_states(shop)["scheduled"] == BACKLOG - SLOTS


def run_worker(shop, log, *options):
    options = ("--include=tests.contrib.celery.full_reserve", f"--concurrency={SLOTS}", *options)
    return run_celery_worker(shop.url, log, *options, lease_s=UNREACHED_TIMEOUT_S)


def send_backlog(shop, directory, block=tasks.block_late, record=tasks.record):
    """Run a short task. Then send tasks that block all processes, and a backlog. Return its results."""
    record.delay(str(directory / "short"), "short")
    wait_for(lambda: count_states(shop)["done"], "the short task")

    for _ in range(SLOTS):
        block.apply_async((str(directory / "blocked"),), ignore_result=True)
    return [record.delay(str(directory / "backlog"), number) for number in range(BACKLOG)]


def fill_reserve(shop, directory, **options):
    results = send_backlog(shop, directory, **options)
    wait_for(lambda: len(read_lines(directory / "blocked")) == SLOTS, "the blocking tasks")
    wait_for_leases(shop, SLOTS + BACKLOG)
    return results


def count_runs(directory):
    return Counter(map(int, read_lines(directory / "backlog")))


def check_each_task_runs_once(shop, directory):
    wait_for(lambda: count_states(shop).keys() == {"done"}, "the end of all tasks")
    assert count_runs(directory) == Counter(range(BACKLOG))
    assert {task.attempts for task in list_tasks(shop)} == {1}


@pytest.mark.parametrize(
    ("option", "order", "prefetch_count"),
    [
        ("--prefetch-multiplier=3", "round_robin", 3 * SLOTS),
        ("--concurrency=1", "round_robin", 4),
        ("--prefetch-multiplier=4", "priority", PREFETCH_COUNT),
    ],
)
def test_worker_that_needs_fairness_or_order_leases_no_reserve(
    shop, tmp_path, monkeypatch, option, order, prefetch_count
):
    settings = {"broker_transport_options": {"queue_order_strategy": order}}
    monkeypatch.setenv("SHOP_SETTINGS", json.dumps(settings))

    with run_worker(shop, tmp_path / "log", option):
        send_backlog(shop, tmp_path)
        time.sleep(ADJUSTMENTS_S)
        wait_for_leases(shop, prefetch_count)


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_reserved_tasks_are_hidden_from_celery_and_can_be_revoked_or_canceled(shop, tmp_path, pool):
    log = tmp_path / "log"

    with run_worker(shop, log, f"--pool={pool}"):
        *_, revoked, canceled, _ = fill_reserve(shop, tmp_path)
        shop.app.control.revoke(revoked.id, reply=True, limit=1, timeout=HANG_TIMEOUT_S)
        shop.client.cancel(shop.namespace, shop.find_tasks(canceled)[0].id)
        wait_for(lambda: "has ended in z4" in log.read_text(), "the report of the cancellation")
        assert log.read_text().count("] received") <= 1 + PREFETCH_COUNT

        (tmp_path / "continue").touch()
        wait_for(lambda: count_states(shop).keys() == {"done", "canceled"}, "the end of all tasks")

    assert count_runs(tmp_path) == Counter([*range(BACKLOG - 3), BACKLOG - 1])


def test_warm_shutdown_releases_the_reserve_to_another_worker_before_its_tasks_end(shop, tmp_path):

    with run_worker(shop, tmp_path / "first", "--hostname=first") as first:
        fill_reserve(shop, tmp_path)
        first.terminate()
        wait_for_leases(shop, PREFETCH_COUNT)

        with run_worker(shop, tmp_path / "second", "--hostname=second"):
            wait_for(lambda: count_runs(tmp_path)[BACKLOG - 1], "the last task")
            (tmp_path / "continue").touch()
            assert first.wait(HANG_TIMEOUT_S) == 0
            check_each_task_runs_once(shop, tmp_path)


def test_two_workers_with_reserves_share_a_backlog(shop, tmp_path):
    """Each worker is blocked with a full reserve, and the backlog is too large for one of them."""
    max_reserve, path = 256, str(tmp_path / "backlog")
    count = max_reserve + 2 * BACKLOG

    with run_worker(shop, tmp_path / "first", "--hostname=first"):
        fill_reserve(shop, tmp_path)
        for number in range(BACKLOG, count):
            tasks.record.delay(path, number)
        wait_for_leases(shop, PREFETCH_COUNT + max_reserve)

        tasks.record.apply_async((str(tmp_path / "short"), "short"), priority=9)
        for _ in range(SLOTS):
            tasks.block_late.apply_async((str(tmp_path / "blocked"),), priority=8)
        with run_worker(shop, tmp_path / "second", "--hostname=second"):
            wait_for(lambda: len(read_lines(tmp_path / "blocked")) == 2 * SLOTS, "the blocking tasks")
            wait_for(lambda: not count_states(shop)["scheduled"], "the second reserve")
            (tmp_path / "continue").touch()
            wait_for(lambda: count_states(shop).keys() == {"done"}, "the end of all tasks")

    assert count_runs(tmp_path) == Counter(range(count))


@pytest.mark.failover
def test_reserve_survives_a_failover(tmp_path):
    with FaultyCluster(tmp_path) as cluster:
        cluster.form()
        with open_shop(cluster) as shop, run_worker(shop, tmp_path / "log"):
            fill_reserve(shop, tmp_path)

            leader = cluster.leader()
            leader.kill()
            cluster.leader(cluster.others(leader))
            tasks.record.delay(str(tmp_path / "short"), "later")
            wait_for_leases(shop, SLOTS + BACKLOG + 1)

            (tmp_path / "continue").touch()
            check_each_task_runs_once(shop, tmp_path)


def test_killed_worker_with_early_acks_repeats_at_most_twice_its_prefetch_count(
    private_cluster, private_shop, tmp_path
):
    """The peer is paused, so it records no start while the worker has a full reserve."""
    shop, peer = private_shop, private_cluster._process

    try:
        with run_worker(shop, tmp_path / "first", "--without-heartbeat"):
            fill_reserve(shop, tmp_path, block=tasks.block, record=tasks.record_early)
            peer.send_signal(signal.SIGSTOP)
            (tmp_path / "continue").touch()
            wait_for(lambda: len(count_runs(tmp_path)) > PREFETCH_COUNT, "tasks of the reserve")
            time.sleep(ADJUSTMENTS_S)
    finally:
        peer.send_signal(signal.SIGCONT)

    def expire_leases():
        private_cluster.clock.advance(seconds=2 * UNREACHED_TIMEOUT_S)
        return not count_states(shop)["leased"]

    wait_for(expire_leases, "the end of the leases")
    private_cluster.clock.advance(hours=2)  # This is longer than any backoff.
    with run_worker(shop, tmp_path / "second"):
        wait_for(lambda: count_states(shop).keys() <= {"done", "dead"}, "the end of all tasks")

    runs = count_runs(tmp_path)
    assert runs.keys() == set(range(BACKLOG))
    assert runs.total() - BACKLOG <= 2 * PREFETCH_COUNT
