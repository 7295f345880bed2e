"""The same Celery scenarios have the same outcomes on Redis and on z4, as broker and as result backend.

Each scenario states its outcome. Only long runs check it on Redis, because Celery's Redis backend has races.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import kombu
import pytest
from celery import Celery, chain, chord, group
from celery.result import AsyncResult, GroupResult

from tests.contrib.celery import application as tasks
from tests.contrib.celery.application import add, echo, fail, read_lines, total
from tests.contrib.celery.programs import Call, run_early, run_late
from tests.documents.pages import DOCS, Page
from tests.servers import run_redis
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

Scenario = Callable[[Celery, Path], Any]
"""A function that takes the application and an unused path, and returns an outcome."""
SCENARIOS: dict[str, tuple[Scenario, Any]] = {}


def expect(outcome: Any) -> Callable[[Scenario], None]:
    return lambda scenario: SCENARIOS.update({scenario.__name__: (scenario, outcome)})


def get(result: AsyncResult) -> Any:
    """Return a task's result or, if it has not succeeded, its state and the class of its error."""
    value = result.get(HANG_TIMEOUT_S, propagate=False, interval=0.05)
    return f"{result.state} {type(value).__name__}" if isinstance(value, Exception) else value


def wait_for_lines(path: Path, count: int = 1) -> list[str]:
    wait_for(lambda: len(read_lines(path)) >= count, description=f"{count} lines in {path}")
    return read_lines(path)


# Task options


@expect([[2, "celery", False], [25, "celery", False], [1, "other", False], [1, "celery", False]])
def retries(app: Celery, path: Path) -> Any:
    variants = [(2, {}), (25, {}), (1, {"queue": "other"}), (3, {"args": [0]})]
    return [get(result) for result in [tasks.flaky.delay(*variant) for variant in variants]]


def build_call(name: str, *steps: list[Any]) -> Call:
    return {"name": name, "steps": steps}


@expect(["a", "b", "c", "d", "e", "f", "first", "second"])
def several_retries_of_one_attempt(app: Celery, path: Path) -> Any:
    for name, style, items in (("first", "continue", "abc"), ("second", "catch", "def")):
        run_early.delay(
            str(path.parent), build_call(name, *([style, build_call(item), 0.5] for item in items))
        )
    return sorted(wait_for_lines(path.with_name("runs"), 8))


@expect(["failing", "retried", "waiting"])
def retry_with_the_id_of_a_waiting_task(app: Celery, path: Path) -> Any:
    waiting = run_early.apply_async((str(path.parent), build_call("waiting")), countdown=2)
    failing = build_call("failing", ["expected", build_call("retried"), 0.5])
    run_early.apply_async((str(path.parent), failing), task_id=waiting.id)
    return sorted(wait_for_lines(path.with_name("runs"), 3))


@expect(["requeued", "requeued", "retried"])
def requeue_after_a_caught_retry(app: Celery, path: Path) -> Any:
    call = build_call("requeued", ["catch", build_call("retried"), 0.5], ["requeue"])
    run_late.apply_async((str(path.parent), call), countdown=0.1)
    return sorted(wait_for_lines(path.with_name("runs"), 3))


@expect(["FAILURE ConnectionError", "FAILURE ValueError"])
def exhausted_retries(app: Celery, path: Path) -> Any:
    return [get(tasks.flaky.delay(5, {"max_retries": 2})), get(tasks.fail_late.delay("bo"))]


@expect(["RETRY", "the gateway is down"])
def waiting_retry(app: Celery, path: Path) -> Any:
    result = tasks.flaky.delay(1, {"countdown": 1800})
    wait_for(lambda: result.state != "PENDING")
    return [result.state, str(result.info)]


@expect(["interrupted", "FAILURE TimeLimitExceeded"])
def time_limits(app: Celery, path: Path) -> Any:
    soft = tasks.await_soft_limit.apply_async((str(path),), soft_time_limit=1)
    hard = tasks.sleep.apply_async((600,), time_limit=1)
    return [get(soft), get(hard)]


@expect(2)
def requeue(app: Celery, path: Path) -> Any:
    return get(tasks.requeue_once.delay(str(path), crash=False))


@expect([2, "FAILURE WorkerLostError"])
def killed_child_process(app: Celery, path: Path) -> Any:
    return [get(result) for result in [tasks.requeue_once.delay(str(path), crash=True), tasks.crash.delay()]]


@expect(["PENDING", "FAILURE NotRegistered"])
def ignored_and_unknown_tasks(app: Celery, path: Path) -> Any:
    ignored = tasks.ignore.delay(str(path))
    wait_for_lines(path)
    return [ignored.state, get(app.send_task("unknown"))]


@expect([["STARTED", "PROGRESS", "PROGRESS", "PROGRESS", "SUCCESS"], "PENDING"])
def custom_states_and_forget(app: Celery, path: Path) -> Any:
    result, states = tasks.progress.delay(str(path)), []

    def on_message(meta: dict[str, Any]) -> None:
        path.with_name("continue").touch()
        if meta["status"] == "PROGRESS" or meta["status"] not in states:
            states.append(meta["status"])

    result.get(HANG_TIMEOUT_S, on_message=on_message)
    result.forget()
    return [states, app.AsyncResult(result.id).state]


# Calling options


@expect([True, 3, "REVOKED TaskRevokedError"])
def eta_and_expires(app: Celery, path: Path) -> Any:
    eta = datetime.now(UTC) + timedelta(seconds=1)
    delayed, expired = add.apply_async((1, 2), eta=eta), add.apply_async((1, 2), countdown=1, expires=0.1)
    value = get(delayed)
    return [delayed.date_done >= eta, value, get(expired)]


@expect([["other"], ["orders.eu.new"], ["ana", "alias", 7], "x" * 300])
def routes_and_headers(app: Celery, path: Path) -> Any:
    describe = tasks.describe
    return [
        get(describe.apply_async(["routing_key"], queue="other")),
        get(describe.apply_async(["routing_key"], queue="topics", routing_key="orders.eu.new")),
        get(
            describe.apply_async(
                ["user", "shadow", "priority"], headers={"user": "ana"}, shadow="alias", priority=7
            )
        ),
        get(describe.apply_async(["id"], task_id="x" * 300, countdown=0.1))[0],
    ]


@expect(["hello"])
def broadcast(app: Celery, path: Path) -> Any:
    exchange = app.amqp.queues["everyone"].exchange
    tasks.record.apply_async((str(path), "hello"), queue="everyone", declare=[exchange])
    return wait_for_lines(path)


@expect(["é", "é", "é"])
def serializers_and_compression(app: Celery, path: Path) -> Any:
    variants = [
        {"serializer": "pickle"},
        {"compression": "gzip"},
        {"serializer": "pickle", "compression": "bzip2"},
    ]
    return [get(echo.apply_async(("é",), **variant)) for variant in variants]


@expect([True, True, True])
def large_arguments_and_results(app: Celery, path: Path) -> Any:
    noise = os.urandom(1_300_000).hex()
    calls = [("a" * 1_100_000, {}), (noise, {}), (noise, {"compression": "gzip"})]
    return [get(echo.apply_async((value,), **options)) == value for value, options in calls]


@expect([["3"], ["ValueError"]])
def links(app: Celery, path: Path) -> Any:
    add.apply_async((1, 2), link=tasks.record.si(str(path), 3))
    fail.apply_async(("ana",), link_error=tasks.record_error.s(path=f"{path}.error"))
    return [wait_for_lines(path), wait_for_lines(Path(f"{path}.error"))]


@expect(["REVOKED TaskRevokedError"] * 2)
def revoke_and_terminate(app: Celery, path: Path) -> Any:
    delayed, running = add.apply_async((1, 2), countdown=600), tasks.block.delay(str(path))
    delayed.revoke()
    wait_for_lines(path)
    running.revoke(terminate=True)
    return [get(delayed), get(running)]


@expect("REVOKED TaskRevokedError")
def revoke_by_stamp(app: Celery, path: Path) -> Any:
    app.control.revoke_by_stamped_headers({"order": "17"}, reply=True, limit=1, timeout=HANG_TIMEOUT_S)
    signature = add.s(1, 2)
    signature.stamp(order="17")
    return get(signature.delay())


@expect(["hello"])
def rpc_backend(app: Celery, path: Path) -> Any:
    """The backend ``rpc://`` sends a result to the caller's auto-delete queue by name."""
    with Celery(broker=app.conf.broker_url, backend="rpc://", set_as_current=False) as caller:
        result = caller.AsyncResult("id")
        caller.backend.binding(caller.connection().default_channel).declare()
        request = type("Request", (), {"reply_to": caller.backend.oid, "correlation_id": "id"})
        thread = threading.Thread(
            target=lambda: caller.backend.store_result("id", ["hello"], "SUCCESS", request=request)
        )
        thread.start()
        thread.join()
        try:
            return get(result)
        finally:
            caller.backend.result_consumer.stop()


# Canvas


@expect([10, [3, 7], [[3, 7], [11]], [3, 7], [1, 2]])
def chains_groups_and_chunks(app: Celery, path: Path) -> Any:
    saved = group(echo.s(1), echo.s(2))()
    saved.save()
    # Redis's backend notifies only one result object for each ID, so `get` could wait forever on this copy.
    restored = GroupResult.restore(saved.id)
    wait_for(restored.ready, "the restored group")
    return [
        get(chain(add.s(1, 2), add.s(3), add.s(4))()),
        get(group(add.s(1, 2), add.s(3, 4))()),
        get(add.chunks([(1, 2), (3, 4), (5, 6)], 2).group()()),
        get(add.starmap([(1, 2), (3, 4)]).delay()),
        [member.result for member in restored.results],
    ]


@expect([list(range(40)), [0.3, 0], [], [1]])
def chord_results_are_ordered(app: Celery, path: Path) -> Any:
    headers = [
        (echo.s(number) for number in range(40)),
        [tasks.sleep.s(0.3), tasks.sleep.s(0)],
        [],
        [echo.s(1)],
    ]
    return [get(chord(header)(echo.s())) for header in headers]


@expect([[1, 2], [1, 2]])
def chord_with_ignored_results(app: Celery, path: Path) -> Any:
    return [
        get(chord([tasks.echo_ignored.s(1), tasks.echo_ignored.s(2)])(echo.s())),
        get(chord([echo.s(1).set(ignore_result=True), echo.s(2)])(echo.s())),
    ]


@expect([1, 2])
def chord_outlives_the_results_of_early_members(app: Celery, path: Path) -> Any:
    result = chord([echo.s(1), tasks.block.si(str(path)) | echo.si(2)])(echo.s())
    early = result.parent.results[0]
    get(early)
    early.forget()
    path.with_name("continue").touch()
    return get(result)


@expect([2_400_000, 1_500_000])
def chord_with_large_results(app: Celery, path: Path) -> Any:
    headers = [[tasks.noise.s(200_000)] * 12, [tasks.noise.s(1_500_000)]]
    return [get(chord(header)(tasks.measure.s())) for header in headers]


@expect([[3, 8], [3, 3], [1, [2, 3]], [3, [1, 2]], 7, [1, 2, 5], [[1, "celery", False]]])
def nested_and_changing_chords(app: Celery, path: Path) -> Any:
    # A member that ends in a group is tested in test_operations.py, because its outcome on Redis is a race.
    canvases = [
        chord([chord([echo.s(1), echo.s(2)], total.s()), add.s(1, 2) | add.s(5)], echo.s()),
        chord([echo.s(1), echo.s(2)], group(total.s(), total.s())),
        chord([echo.s(1), tasks.replace_with_group.s(2)], echo.s()),
        chord([echo.s(1), echo.s(2)], group(total.s(), echo.s())),
        group(echo.s(1), echo.s(2)) | total.s() | add.s(4),
    ]
    results = [get(result) for result in [canvas.delay() for canvas in canvases]]
    added = sorted(get(chord([tasks.add_member.s(1), echo.s(5)])(echo.s())))
    return [*results, added, get(chord([tasks.flaky.s(1)])(echo.s()))]


@expect([["FAILURE ChordError"] * 4, ["ChordError"]])
def failed_chords(app: Celery, path: Path) -> Any:
    callback = echo.s().on_error(tasks.record_error.s(path=str(path)))
    results = [
        chord([echo.s(1), fail.s("ana"), fail.s("bo")])(callback),
        chord([fail.s("ana") | echo.s(), echo.s(1)])(echo.s()),
        chord([echo.s(1).set(countdown=0.5, expires=0.1), echo.s(2)])(echo.s()),
        chord([tasks.sleep.s(600).set(time_limit=0.5), echo.s(2)])(echo.s()),
    ]
    return [[get(result) for result in results], wait_for_lines(path)]


# Transport options


def consume_in_order(app: Celery, options: dict[str, Any], messages: list[tuple[str, int]]) -> list[str]:
    """Send a message for each pair of queue and priority, and return them in the order of their delivery."""
    prefix, received = os.urandom(4).hex(), []
    queues = {name: kombu.Queue(prefix + name) for name, _ in messages}
    with kombu.Connection(app.conf.broker_url, transport_options=options) as connection:
        for name, priority in messages:
            connection.Producer().publish(f"{name}{priority}", routing_key=prefix + name, priority=priority)

        def on_message(message: Any) -> None:
            received.append(message.payload)
            message.ack()

        with connection.Consumer(list(queues.values()), on_message=on_message, prefetch_count=1):
            while len(received) < len(messages):
                connection.drain_events(timeout=HANG_TIMEOUT_S)
    return received


@expect([["b0"] * 3 + ["a0"] * 3, ["a0"] * 3 + ["b0"] * 3])
def queue_order(app: Celery, path: Path) -> Any:
    messages = [("b", 0), ("a", 0)] * 3
    return [
        consume_in_order(app, {"queue_order_strategy": order}, messages) for order in ("priority", "sorted")
    ]


@expect(["a0", "a3", "a9"])
def priorities(app: Celery, path: Path) -> Any:
    return consume_in_order(app, {"zero_is_highest": True}, [("a", 9), ("a", 0), ("a", 3)])


@pytest.fixture(scope="module", params=["z4", pytest.param("redis", marks=pytest.mark.scenario)])
def app(
    request: pytest.FixtureRequest, cluster: TestCluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Celery]:
    """Provide the application on a broker, with a running worker."""
    is_redis = request.param == "redis"
    with (
        run_redis() if is_redis else nullcontext(f"z4://{cluster.address}/shop") as url,
        tasks.run_celery_worker(
            url, tmp_path_factory.mktemp("worker") / "log", "--concurrency=3", "--without-mingle"
        ),
        tasks.create_app(url) as created,
    ):
        yield created
        if is_redis:
            # Otherwise, the finalizer of each result object would keep reconnecting to the stopped server.
            created.backend.result_consumer.cancel_for = lambda task_id: None


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario_has_the_same_outcome_on_each_broker(app: Celery, tmp_path: Path, name: str) -> None:
    scenario, expected = SCENARIOS[name]
    app.set_current()
    assert scenario(app, tmp_path / "records") == expected


@pytest.mark.scenario
def test_guide_migrates_all_queues_from_redis_and_detects_a_forgotten_one(
    cluster: TestCluster, tmp_path: Path
) -> None:
    """The application declares no queues. Its worker holds the delayed tasks until it stops."""
    guide = Page(DOCS / "how-to/migrate-from-celery.md")
    migrate = guide.find_block(" migrate ").code
    check = guide.find_block("redis-cli").code
    shop, eta = tasks.Shop(cluster), datetime.now(UTC).replace(microsecond=0) + timedelta(days=90)
    queues = ("celery", "mail", "billing")

    with run_redis() as url, Celery(broker=url, backend=url, set_as_current=False) as old:
        (tmp_path / "tasks.py").write_text("from celery import Celery\napp = Celery()")

        def run(script: str) -> str:
            script = script.replace("redis://localhost", url).replace("z4:///shop", shop.url)
            environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
            done = subprocess.run(
                ["sh", "-c", script],
                cwd=tmp_path,
                env=environment,
                capture_output=True,
                text=True,
                timeout=HANG_TIMEOUT_S,
            )
            assert not done.stderr
            return done.stdout

        with tasks.run_celery_worker(url, tmp_path / "log", "--concurrency=1", "--without-mingle") as worker:
            assert old.send_task(add.name, (1, 2)).get(HANG_TIMEOUT_S) == 3
            for queue in queues:
                old.send_task(add.name, (1, 2), eta=eta, queue=queue, ignore_result=True)
            wait_for(lambda: "unacked" in run(check).split(), "the prefetch")
            worker.terminate()
            worker.wait(HANG_TIMEOUT_S)

        run(migrate.replace(",billing", ""))
        assert run(check).split() == ["billing"]
        run(migrate)
        assert run(check) == ""

    for queue in queues:
        assert [task.deliver_at for task in shop.client.list(f"{shop.name}.{queue}")] == [eta]
