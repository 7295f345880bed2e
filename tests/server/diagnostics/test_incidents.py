"""Stages incidents on real peers, and checks that one SQL statement explains each of them."""

import os
import re
import socket
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import httpx
import pymysql
import pytest

from tests.clusters import sql_peer  # noqa: F401
from tests.server.diagnostics.explanations import explain
from tests.sql_queries import query_replica
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.app import App
from z4sql.app.policies import PolicyReconciler
from z4sql.archive.parquet import to_record_batch
from z4sql.cli import z4t
from z4sql.cli.dev.local_cluster import is_serving_sql
from z4sql.client import Client, NewTask, change_reason
from z4sql.client.serialization.results import report_unstorable
from z4sql.proto.hooks import HOOK_SUFFIX
from z4sql.proto.rpcs import Rpc
from z4sql.testing import TestCluster

pytestmark = [
    pytest.mark.system,
    pytest.mark.expensive,
    pytest.mark.real_timers("election", "overdue", "outage"),
]

HOUR = timedelta(hours=1)


def finish(client: Client, namespace: str) -> None:
    with client.consume(namespace, limit=1) as tasks:
        next(iter(tasks)).ack()


def wait_for_change(cluster: TestCluster, namespace: str, part: str) -> None:
    def is_recorded() -> bool:
        cluster.clock.advance(seconds=5)
        sql = "SELECT kind, detail FROM changes WHERE namespace = %s"
        return part in str(query_replica(cluster.sql_port, sql, namespace))

    wait_for(is_recorded, part)


def test_late_task_is_explained_by_the_longest_of_its_recorded_causes(cluster: TestCluster) -> None:
    client, port = cluster.client, cluster.sql_port
    with change_reason("incident 7"):
        client.namespaces.pause("late.*")
    task_id = client.create("late.mail")
    assert "(reason: incident 7)" in explain(port, "late.mail", task_id)

    cluster.clock.advance(hours=1)
    client.namespaces.resume("late.*")
    wait_for_change(cluster, "late.mail", "no worker")

    with change_reason("overload"):
        client.namespaces.set("late.mail", max_concurrency=0)
    assert re.search(r"limit is 0.\n.*max_concurrency .*overload", explain(port, "late.mail", task_id))
    wait_for_change(cluster, "late.mail", "reached its concurrency limit of 0")

    client.namespaces.set("late.mail", max_concurrency=5)
    finish(client, "late.mail")
    wait_for_change(cluster, "late.mail", "caught_up")
    text = explain(port, "late.mail", task_id)
    assert re.match(r"The task completed .* started 1 h.* late, .*\n.*paused .*incident 7\), until ", text)
    assert "overload" not in text and "no worker" not in text

    prompt = client.create("late.mail")
    finish(client, "late.mail")
    assert "paused" not in explain(port, "late.mail", prompt)


def test_full_quota_has_an_alert(cluster: TestCluster) -> None:
    cluster.client.create("full.mail", delay=HOUR * 999)
    cluster.client.quotas.set("full.*", max_tasks=1)
    alerts = query_replica(cluster.sql_port, "SELECT message FROM alerts")
    assert "full.* has used 1 of its quota of 1" in str(alerts)


def test_pause_is_not_recorded_as_catching_up(cluster: TestCluster) -> None:
    cluster.client.create_many([NewTask("halted"), NewTask("served")])
    wait_for_change(cluster, "halted", "overdue")
    wait_for_change(cluster, "served", "overdue")
    cluster.client.namespaces.pause("halted")
    finish(cluster.client, "served")
    wait_for_change(cluster, "served", "caught_up")
    sql = "SELECT 1 FROM changes WHERE namespace = 'halted' AND kind = 'caught_up'"
    assert not query_replica(cluster.sql_port, sql)


def test_removal_is_explained_when_a_retry_has_moved_the_task(cluster: TestCluster) -> None:
    """The history does not list the tasks that Celery reschedules, and an ID has the original due time."""
    client, port = cluster.client, cluster.sql_port
    client.create_many(NewTask("moved.purged", delay=HOUR * 2) for _ in range(100))
    purged, retained = client.create("moved.purged"), client.create("moved.retained")
    with change_reason("Celery retry", automatic=True):
        client.reschedule("moved.purged", purged, cluster.clock.now() + HOUR * 3)
        client.reschedule("moved.retained", retained, cluster.clock.now() + HOUR)
    client.change_tasks("moved.purged", "purge", states=["scheduled"])
    assert "may have deleted it" in explain(port, "moved.purged", purged)
    client.cancel("moved.retained", retained)
    cluster.clock.advance(hours=25)
    wait_for(lambda: "does not exist" in explain(port, "moved.retained", retained), "retention")
    assert "Retention may have removed it" in explain(port, "moved.retained", retained)


def test_missing_task_is_explained_by_the_change_that_removed_it(
    cluster: TestCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    client, port = cluster.client, cluster.sql_port
    retained = client.create("gone")
    finish(client, "gone")
    deleted, holder = (
        client.create("gone", delay=HOUR),
        client.create("gone", delay=HOUR * 99, unique_key="k"),
    )
    client.create("gone", unique_key="k")
    assert z4t.main(["-t", cluster.address, "task", "delete", "gone", deleted, "--reason", "spam"]) == 0
    *_, purged = [client.create("gone", delay=HOUR * 50) for _ in range(101)]
    moved = client.create("gone", delay=HOUR * 200)
    client.reschedule("gone", moved, cluster.clock.now() + HOUR * 51)
    client.change_tasks("gone", "purge", deliver_to=cluster.clock.now() + HOUR * 52, states=["scheduled"])
    cluster.clock.advance(hours=25)
    wait_for(lambda: "Retention may have removed it" in explain(port, "gone", retained), "retention")
    assert "purge" not in explain(port, "gone", retained)
    assert "may have deleted it: the purge deleted 102 scheduled tasks" in explain(port, "gone", purged)
    assert "may have deleted it" in explain(port, "gone", moved)
    assert "1 later create with its unique key was skipped" in explain(port, "gone", holder)
    assert "does not exist either" in explain(port, "typo", holder)
    assert "not the ID of a z4 task" in explain(port, "gone", "1234")
    capsys.readouterr()
    assert z4t.main(["-t", cluster.address, "task", "explain", "gone", deleted]) == 3
    for text in (capsys.readouterr().out, explain(port, "gone", deleted)):
        assert "it was deleted at" in text and "(reason: spam), while it was scheduled" in text
    client.namespaces.delete("gone")
    assert "Its namespace was deleted" in explain(port, "gone", holder)
    sql = "SELECT tasks FROM changes WHERE namespace LIKE 'gon%' AND kind = 'namespace_deleted'"
    wait_for(lambda: query_replica(port, sql) == [(1,)], "the row in the SQL replica")
    # Comparing a function of the column makes the peer read all kinds.
    for condition in (
        *("{} = 'purged'", "{} = 'deleted'", "{} IN ('PURGED', 'deleted')", "{} <> 'purged'"),
        *("{} = 'purged' OR tasks = 1", "{0} IN ('purged', 'deleted') AND {0} IN ('PURGED', 'deleted')"),
    ):
        sql = f"SELECT at, kind FROM changes WHERE namespace = 'gone' AND ({condition}) ORDER BY at, kind"
        assert (
            query_replica(port, sql.format("kind")) == query_replica(port, sql.format("LEFT(kind, 99)")) != []
        )
    with pytest.raises(pymysql.MySQLError, match="must name the namespace"):
        query_replica(port, "SELECT * FROM task_explanations WHERE namespace = 'gone'")


def test_every_kind_of_change_is_recorded_once_and_survives_a_restart(cluster: TestCluster) -> None:
    client, app = cluster.client, App("kinds", cluster.address)

    @app.task(max_attempts=3)
    def send() -> None: ...

    for _ in range(2):
        PolicyReconciler(client, "kinds", {"kinds.send": {"max_attempts": 3}}).reconcile(force=True)
    with change_reason("why"):
        send.enqueue().cancel()
        app.client.close()
        ids = [client.create("kinds.send", delay=HOUR, batch="b") for _ in range(3)]
        client.update("kinds.send", ids[0], payload=b"secret")
        client.change_tasks("kinds.send", "run_now", task_ids=ids)
        client.cancel_batch("kinds.send", "b")
        client.change_tasks("kinds.send", "redrive", states=["canceled"])
        client.namespaces.set_limit("kinds.send", "key", max_concurrency=1)
        client.quotas.set("kinds.*", max_keys=100)
        for _ in range(2):
            client.schedules.set("kinds.send", every=HOUR * 999, payload=b"secret")
        for change in ("pause", "resume", "run_now", "delete"):
            getattr(client.schedules, change)("kinds.send")
    cluster.restart(crash=True)
    wait_for(lambda: is_serving_sql(cluster.sql_port), "the SQL port")
    sql = "SELECT kind, tasks, LEFT(reason, 9), detail FROM changes WHERE namespace LIKE 'k%' AND reason > ''"
    wait_for(lambda: "schedule_deleted" in str(query_replica(cluster.sql_port, sql)), "the replayed log")
    rows = query_replica(cluster.sql_port, f"{sql} ORDER BY at")
    assert [row[:2] for row in rows] == [
        *(("settings_changed", None), ("canceled", 1), ("updated", 1), ("run_now", 3), ("canceled", 3)),
        *(("redriven", 4), ("limit_changed", None), ("quota_changed", None), ("schedule_created", None)),
        *(
            ("schedule_paused", None),
            ("schedule_resumed", None),
            ("schedule_run", 1),
            ("schedule_deleted", None),
        ),
    ]
    assert rows[0][2:] == ("@app.task", '{"max_attempts": {"new": 3, "old": 20}}')
    assert {row[2] for row in rows[1:]} == {"why"} and "secret" not in str(rows)
    assert "(reason: why), as one of 4 tasks" in explain(cluster.sql_port, "kinds.send", ids[1])


def test_concurrent_queries_on_alerts_do_not_exhaust_the_query_slots(cluster: TestCluster) -> None:
    cluster.client.create("slots", delay=HOUR)
    sql = "SELECT COUNT(*) FROM alerts, namespaces WHERE kind = 'note' AND message NOT LIKE '%still running%'"
    with ThreadPoolExecutor(12) as threads:
        assert list(threads.map(query_replica, [cluster.sql_port] * 12, [sql] * 12)) == [[(0,)]] * 12
    wait_for(
        lambda: not query_replica(cluster.sql_port, "SELECT 1 FROM alerts WHERE kind = 'note'"), "all checks"
    )


def settle(client: Client, namespace: str, worker: str, count: int, error: str = "") -> list[str]:
    """Create tasks with different arguments, and ack them or else make them dead."""
    ids = [client.create(namespace, payload=os.urandom(8)) for _ in range(count)]
    with client.consume(namespace, limit=count, name=worker) as tasks:
        for task in tasks:
            task.dead(error) if error else task.ack()
    return ids


def test_tasks_with_the_same_cause_are_counted_without_naming_a_culprit(cluster: TestCluster) -> None:
    client, port = cluster.client, cluster.sql_port
    done, *_ = settle(client, "sms", "web-1:7/4.17.2", 2)
    (other,) = settle(client, "sms", "web-1:7/4.17.2", 1, "HTTP 500")
    first, *_, last = settle(client, "sms", "web-2:7/4.18.0", 3, "HTTP 401")
    task = client.get("sms", first)
    text = explain(port, "sms", last)
    assert "on web-2:7/4.18.0: HTTP 401\n2 other tasks of 'sms' have failed with the same cause" in text
    assert f"(fingerprint {task.error_fingerprint}) since {task.finished_at:%FT%T}Z.\n" in text
    assert "4.17.2" not in text and "had its effect" not in text
    assert "other task" not in explain(port, "sms", other)
    assert len(explain(port, "sms", done).splitlines()) == 2


def test_replacements_are_reported_with_the_distance_that_they_moved_the_task(cluster: TestCluster) -> None:
    client, start = cluster.client, cluster.clock.now() + HOUR
    for step in range(24):
        due_at = start + timedelta(seconds=5 * step)
        task_id = client.create("debounce", deliver_at=due_at, unique_key="k", on_existing="replace")
    cluster.clock.advance(hours=2)
    finish(client, "debounce")
    text = explain(cluster.sql_port, "debounce", task_id)
    assert "23 later creates with its unique key replaced it" in text and "last replaced from" in text
    assert f"Its due time has moved by 1 min 55 s, from {start:%FT%T}Z to {due_at:%FT%T}Z." in text


def test_task_of_a_hook_names_the_dead_task_and_has_no_error(cluster: TestCluster) -> None:
    cluster.client.namespaces.set("hooked", on_dead=True)
    (dead,) = settle(cluster.client, "hooked", "web:1", 1, "HTTP 500")
    (hook,) = wait_for(lambda: list(cluster.client.list("hooked" + HOOK_SUFFIX)), "the hook's task")
    text = explain(cluster.sql_port, hook.namespace, hook.id)
    assert f"Z as the on_dead hook of task {dead} of 'hooked'.\n" in text
    assert "Last error" not in text and "aliases" not in text


def test_task_that_was_replaced_while_running_names_its_successor(cluster: TestCluster) -> None:
    client = cluster.client
    old = client.create("superseded", unique_key="k")
    with client.consume("superseded", limit=1) as tasks:
        delivery = next(iter(tasks))
        new = client.create("superseded", unique_key="k", on_existing="replace", delay=HOUR)
        delivery.nack("down")
    text = explain(cluster.sql_port, "superseded", old)
    assert re.match(r"The task was canceled .* a newer task took its unique key .*\n.*: down\n", text)
    assert text.endswith(f"unique key is task {new} of 'superseded'.") and "redrive" not in text


def test_result_that_was_not_stored_is_reported(cluster: TestCluster) -> None:
    task_id = cluster.client.create("unstored")
    with cluster.client.consume("unstored", limit=1) as tasks:
        delivery = next(iter(tasks))
        delivery.ack(report_unstorable(delivery.task, "it has 70,000 bytes"))
    assert "\nIts result was not stored: it has 70,000 bytes\n" in explain(
        cluster.sql_port, "unstored", task_id
    )


def test_redrive_after_expired_leases_has_a_warning(cluster: TestCluster) -> None:
    client = cluster.client
    client.namespaces.set("vans", max_attempts=2, min_backoff=0, max_backoff=0)
    task_id = client.create("vans")
    request = {"namespaces": ["vans"], "consumer": "poller", "lease_ms": 1000}

    def is_dead() -> bool:
        httpx.post(
            f"http://{cluster.address}{Rpc.LEASE}", json=request, timeout=HANG_TIMEOUT_S
        ).raise_for_status()
        assert "crashed" not in explain(cluster.sql_port, "vans", task_id)
        return client.get("vans", task_id).state == "dead"

    wait_for(is_dead, "the last expiry")
    text = explain(cluster.sql_port, "vans", task_id)
    assert "on poller: the lease expired" in text and "backoff" not in text
    assert "\nIt has lost its worker 2 times" in text
    assert "may already have had its effect. A redrive may crash another worker. To retry it" in text


@pytest.mark.parametrize("count", [1, 100], ids=["row by row", "vectorized"])
def test_creator_and_worker_are_the_same_in_every_interface(
    cluster: TestCluster, count: int, capsys: pytest.CaptureFixture[str]
) -> None:
    client, name = cluster.client, f"origins{count}"
    first, *_ = client.create_many([NewTask(name, payload=b"x" * 5_000)] + [NewTask(name)] * (count - 1))
    for _ in range(20):  # These events evict the oldest ones.
        client.update(name, first, metadata={"edited": "yes"})
    with client.consume(name, limit=count, name="host:1/v1") as tasks:
        for delivery in tasks:
            delivery.ack()
    task = client.get(name, first)
    assert task.producer_process.endswith(f"[{os.getpid()}]") and len(task.events) == 17
    columns = "schedule, created_by, producer_host, producer_process, worker_name, worker_release"
    expected = (None, None, socket.gethostname(), task.producer_process, "host:1/v1", "v1")
    where = f"namespace = '{name}' AND deliver_at > '1970-01-01'"
    sql = f"SELECT {columns} FROM tasks WHERE {where}"
    wait_for(lambda: query_replica(cluster.sql_port, sql) == [expected] * count, "the columns")
    sql = f"SELECT COUNT(*) FROM task_events WHERE {where} AND kind = 'created'"
    assert query_replica(cluster.sql_port, sql) == [(count,)]
    (row,) = to_record_batch([task]).select(columns.split(", ")).to_pylist()
    assert tuple(row.values()) == expected
    assert z4t.main(["-t", cluster.address, "task", "get", name, first]) == 0
    assert task.producer_process in capsys.readouterr().out


def test_creator_is_that_of_the_first_request_or_of_the_replacement_or_the_schedule(
    cluster: TestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, ids = cluster.client, []
    for release in ("first", "second"):
        monkeypatch.setattr("z4sql.client.runtime.origins._release", release)
        ids += [
            client.create("again", request_id="r"),
            client.create("again", unique_key="k", on_existing="replace"),
        ]
    assert ids[:2] == ids[2:]
    assert [client.get("again", one).producer_release for one in ids[:2]] == ["first", "second"]
    client.schedules.set("again", name="nightly", every=HOUR, overlap="all")
    client.schedules.run_now("again", "nightly")
    manual = next(task.id for task in client.list("again") if task.schedule)
    assert explain(cluster.sql_port, "again", manual).count("It was created") == 1
    cluster.clock.advance(hours=1)
    wait_for(lambda: sum(task.schedule == "nightly" for task in client.list("again")) >= 2, "both runs")


def test_idle_consumer_receives_every_task_while_another_holds_one(cluster: TestCluster) -> None:
    client = cluster.client
    with client.consume("uneven", prefetch=9, name="production") as busy:
        client.create("uneven")
        next(iter(busy))
        with client.consume("uneven", prefetch=9, name="laptop") as idle:
            wait_for(lambda: [one.credit > 0 for one in client.namespaces.consumers("uneven")] == [True] * 2)
            for _ in range(5):
                task_id = client.create("uneven")
                assert wait_for(lambda: client.get("uneven", task_id).worker_name) == "laptop"  # noqa: B023
                next(iter(idle)).ack()


def test_text_that_imitates_a_message_of_z4_changes_nothing(cluster: TestCluster) -> None:
    client, port, worker = cluster.client, cluster.sql_port, "imitator:1"
    task_id = client.create("imitation")
    client.namespaces.set("imitation", min_backoff=HOUR, max_backoff=HOUR)
    with client.consume("imitation", name=worker) as tasks:
        deliveries = iter(tasks)
        next(deliveries).nack("the attempt timed out after 1 s")
        with change_reason("automatic: Celery retry"):
            client.run_now("imitation", task_id)
        next(deliveries).snooze(delay=HOUR, reason="waiting for a compatible worker: just kidding")
        wait_for(lambda: client.get("imitation", task_id).state == "scheduled", "the snooze")
        sql = "SELECT name, incompatibility FROM consumers WHERE namespace = 'imitation'"
        assert query_replica(port, sql) == [(worker, None)]
    for reason, automatic in [("automatic: by hand", False), ("replaced", False), ("cleanup", True)] * 2:
        with change_reason(reason, automatic=automatic):
            client.update("imitation", task_id, metadata={})
    events = [(one.kind, one.cause) for one in client.get("imitation", task_id).events if one.cause]
    updates = [("updated", cause) for cause in ("other", "other", "automatic") * 2]
    assert events == [("nacked", "failed"), ("run_now", "other"), ("snoozed", "other"), *updates]
    where = "namespace = 'imitation' AND kind = 'updated'"
    rows = [("automatic: by hand", 1)] * 2 + [("automatic: cleanup", 2)] + [("replaced", 1)] * 2
    wait_for(
        lambda: sorted(query_replica(port, f"SELECT reason, tasks FROM changes WHERE {where}")) == rows,
        "rows",
    )
    sql = f"SELECT COUNT(*) FROM task_events WHERE {where} AND task_id = '{task_id}'"
    assert query_replica(port, sql) == [(6,)]
    text = explain(port, "imitation", task_id)
    assert re.search(r"It was updated .*\(reason: replaced\)\.\n", text) and "unique key" not in text
    assert "cleanup" not in text


def test_timeouts_are_counted_as_such_and_a_stopped_coroutine_is_located(cluster: TestCluster) -> None:
    client = cluster.client
    client.namespaces.set("stuck", max_attempts=1)
    first, _ = (client.create("stuck") for _ in range(2))
    traceback = '  File "/srv/shop/exports.py", line 9, in export\n    await upload(documents)\n'
    with client.consume("stuck", limit=2) as tasks:
        for task in tasks:
            task.nack("too slow", traceback=traceback, error_kind="timed_out")
    text = explain(cluster.sql_port, "stuck", first)
    assert "1 other task of 'stuck' has failed with the same error (fingerprint" in text
    assert "in export() of exports.py: too slow" in text and "may already have had its effect" in text
