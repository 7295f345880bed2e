"""Checks that the calls of a client do not grow with the number of its threads, greenlets and functions."""

from collections import Counter
from collections.abc import Iterator

import pytest

from tests.growth.counted_cluster import CountedCluster
from tests.waiting import HANG_TIMEOUT_S
from z4sql.proto.rpcs import Rpc

pytestmark = [pytest.mark.system, pytest.mark.expensive]

CALL_CONCURRENTLY = """
import time
from z4sql.client import Client
from z4sql.client.connections import http_connection
from z4sql.client.transports.http import HttpTransport

# Every response is slow enough for all callers to need the search, and no probe times out.
http_connection._MIN_PROBE_TIMEOUT_S = 100
send = HttpTransport.send
HttpTransport.send = lambda *arguments: time.sleep(0.3) or send(*arguments)

client = Client(rpc_timeout=100)
with Pool(30) as pool:
    assert pool.map(client.keys.get, ["missing"] * 30) == [None] * 30
"""
GEVENT_POOL = """
from gevent import monkey, pool
monkey.patch_all({})
from contextlib import nullcontext
Pool = lambda size: nullcontext(pool.Pool(size))
"""
POOLS = {
    "threads": "from multiprocessing.pool import ThreadPool as Pool",
    "greenlets": GEVENT_POOL.format(""),
    "greenlets with native threads": GEVENT_POOL.format("thread=False, select=False"),
}
CELERY_APP = """
from celery import Celery

app = Celery(broker="z4:///greenlets", backend="z4:///greenlets")

@app.task
def echo(number):
    return number
"""
TYPED_APP = """
from z4sql.app import App

app = App("many")
OPTIONS = [
    dict(max_attempts=3, attempt_timeout=30, dead_retention=3_600),
    dict(rate_limit="7 per minute", min_backoff=0.5),
    dict(cron="0 3 1 1 *", time_zone="Europe/Berlin", catch_up="all"),
    dict(every=86_400, jitter=5, max_concurrency=None),
]
for number in range(12):
    def function() -> None: ...
    app.task(name=f"function_{number}", **OPTIONS[number % 4])(function)
"""


@pytest.fixture(scope="module")
def z4(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CountedCluster]:
    with CountedCluster(tmp_path_factory.mktemp("clients"), 1) as started:
        yield started


def count_calls_of_program(z4: CountedCluster, *arguments: str) -> Counter[str]:
    before = z4.read_log()
    with z4.run_python(*arguments) as process:
        assert process.wait(HANG_TIMEOUT_S) == 0
    return z4.read_log() - before


@pytest.mark.parametrize("pool", POOLS)
def test_concurrent_callers_share_one_search_for_the_leader(z4: CountedCluster, pool: str) -> None:
    if pool != "threads":
        pytest.importorskip("gevent")

    calls = count_calls_of_program(z4, "-c", POOLS[pool] + CALL_CONCURRENTLY)
    assert calls[Rpc.GET_KEY] >= 30
    assert calls[Rpc.GET_CLUSTER_INFO] == 1


def test_gevent_worker_does_not_search_for_the_leader_for_each_result(z4: CountedCluster) -> None:
    pytest.importorskip("gevent")
    (z4.directory / "greenlets.py").write_text(CELERY_APP)
    run_tasks = "import greenlets; [greenlets.echo.delay(number).get(interval=0.02) for number in range({})]"

    with z4.run_python(
        "-m", "celery", "-A", "greenlets", "worker", "-P", "gevent", "-c2", "--without-mingle"
    ):
        count_calls_of_program(z4, "-c", run_tasks.format(1))
        calls = count_calls_of_program(z4, "-c", run_tasks.format(20))

    # The producer's broker and backend search once each. A slow machine can repeat a few probes.
    assert 2 <= calls[Rpc.GET_CLUSTER_INFO] < 10


def test_start_of_a_worker_writes_only_the_settings_and_schedules_that_differ(z4: CountedCluster) -> None:
    (z4.directory / "many.py").write_text(TYPED_APP)

    def count_writes() -> tuple[int, int]:
        calls = count_calls_of_program(z4, "-m", "z4sql.app", "many:app", "--burst")
        return calls[Rpc.UPDATE_NAMESPACE], calls[Rpc.SET_SCHEDULE]

    assert count_writes() == (9, 6)
    assert count_writes() == (0, 0)

    z4.client.namespaces.set("many.function_1", rate_limit=5)
    z4.client.schedules.set(
        "many.function_3", every=86_400, jitter=5, priority=1, metadata={"declared_by": "many"}
    )
    assert count_writes() == (1, 1)
    assert z4.client.namespaces.get("many.function_1").rate_limit == 7 / 60
    assert z4.client.schedules.get("many.function_3").priority == 0
