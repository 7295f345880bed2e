"""Tests the alerts and the explanations for incidents that are investigated days later."""

import re
import shlex
from datetime import timedelta
from typing import Any

import pymysql
import pytest

from tests.clusters import sql_peer  # noqa: F401
from tests.server.diagnostics.brevity import check_brevity
from tests.waiting import wait_for
from z4sql.cli.z4t import main
from z4sql.client import NewTask
from z4sql.client.consumer.leases import INTERRUPTED
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_timers("overdue", "outage")]

DAY = timedelta(days=1)


def query_at_cluster_time(
    cluster: TestCluster, sql: str, *arguments: object, ahead: timedelta = timedelta()
) -> list[tuple[Any, ...]]:
    with pymysql.connect(host="127.0.0.1", port=cluster.sql_port, user="root", database="z4") as connection:
        cursor = connection.cursor()
        # NOW() does not follow the test cluster's clock.
        now = cluster.clock.now() + ahead
        cursor.execute("SET timestamp = %s", [int(now.timestamp())])
        cursor.execute(sql, arguments)
        return list(cursor)


def list_alerts(cluster: TestCluster, namespace: str, kind: str) -> list[str]:
    sql = "SELECT message FROM alerts WHERE namespace = %s AND kind = %s"
    return [message for (message,) in query_at_cluster_time(cluster, sql, namespace, kind)]


def explain(cluster: TestCluster, namespace: str, task_id: str) -> str:
    sql = "SELECT explanation FROM task_explanations WHERE namespace = %s AND task_id = %s ORDER BY line"
    return check_brevity(
        "\n".join(line for (line,) in query_at_cluster_time(cluster, sql, namespace, task_id))
    )


def run_remedy(cluster: TestCluster, text: str, *options: str, number: int = 0) -> None:
    command = re.findall(r"`z4t ([^`]+)`", text)[number].removesuffix(" N")
    assert main(["-t", cluster.address, *shlex.split(command), *options]) == 0


@pytest.mark.essential
def test_expiries_during_a_pause_raise_an_alert_for_a_day_and_outlive_their_tasks(
    cluster: TestCluster,
) -> None:
    client = cluster.client
    now = cluster.clock.now()
    retentions = {"kept": 90 * DAY, "brief": timedelta(minutes=1)}
    for name, retention in retentions.items():
        client.namespaces.set(name, retention=retention)
        client.namespaces.pause(name, until=now + 2 * DAY)
        ids = client.create_many([NewTask(name, expire_at=now + DAY)] * 3)
    pause = "SELECT paused, paused_until IS NOT NULL FROM namespaces WHERE name = 'kept'"
    assert query_at_cluster_time(cluster, pause) == [(1, 1)]

    cluster.clock.advance(3 * DAY)
    assert query_at_cluster_time(cluster, pause) == [(0, 0)]
    wait_for(lambda: not any(client.namespaces.get(name).tasks["scheduled"] for name in retentions), "expiry")

    cluster.clock.advance(hours=23)
    wait_for(lambda: not list(client.list("brief")), "retention")
    for name in retentions:
        (alert,) = list_alerts(cluster, name, "expired")
        assert "3 tasks expire" in alert
        assert f"`z4t task list {name} --state expired`" in alert

    cluster.clock.advance(hours=2)
    assert not query_at_cluster_time(cluster, "SELECT message FROM alerts WHERE kind = 'expired'")
    assert re.search("(?s)Retention may have removed it.*It had expired", explain(cluster, "brief", ids[0]))


@pytest.mark.parametrize("remedy", [0, 1])
def test_dead_hook_has_an_alert_until_one_of_its_commands_clears_it(
    cluster: TestCluster, remedy: int
) -> None:
    name, hook = f"refund{remedy}", f"refund{remedy}.on_dead"
    cluster.client.namespaces.set(name, on_dead=True)
    cluster.client.create(name)
    for namespace in (name, hook):
        with cluster.client.consume(namespace, limit=1) as deliveries:
            next(iter(deliveries)).dead("declined")
    cluster.clock.advance(8 * DAY)
    (alert,) = list_alerts(cluster, hook, "dead")
    run_remedy(cluster, alert, "--yes", number=remedy)
    assert not list_alerts(cluster, hook, "dead")


@pytest.mark.parametrize("other_keys", [0, pytest.param(21_000, marks=pytest.mark.scenario)])
def test_task_behind_a_paused_key_has_an_alert_that_stays(cluster: TestCluster, other_keys: int) -> None:
    client, name = cluster.client, f"invoices{other_keys}"
    client.create_many(NewTask(name, limit_key=str(key), delay=999 * DAY) for key in range(other_keys))
    client.namespaces.set_limit(name, "Acme Inc", max_concurrency=0)
    task_id = client.create(name, limit_key="Acme Inc")
    cluster.clock.advance(minutes=2)
    assert not list_alerts(cluster, name, "late")
    cluster.clock.advance(hours=25)
    (alert,) = list_alerts(cluster, name, "late")
    remedy = explain(cluster, name, task_id).splitlines()[-1]
    assert "limit key 'Acme Inc', which is paused" in alert and alert.endswith(remedy)
    run_remedy(cluster, remedy, "1")
    assert "paused" not in str(list_alerts(cluster, name, "late"))


def test_limit_key_has_a_next_start_only_until_that_time(cluster: TestCluster) -> None:
    cluster.client.namespaces.set_limit("rated", "acme", rate_limit="1 per hour")
    cluster.client.create("rated", limit_key="acme")
    with cluster.client.consume("rated", limit=1) as deliveries:
        next(iter(deliveries)).ack()
    sql = "SELECT next_start_at > NOW() FROM lanes WHERE namespace = 'rated'"
    assert query_at_cluster_time(cluster, sql) == [(1,)]
    # Advancing the cluster's clock would also let the leader clear the stored time.
    assert query_at_cluster_time(cluster, sql, ahead=DAY) == [(None,)]


def test_explanation_has_the_creation_the_steps_and_the_stopped_run(cluster: TestCluster) -> None:
    client, created = cluster.client, []
    for _ in range(2):
        task_id = client.create("trial", unique_key="k", on_existing="replace")
        created.append(client.get("trial", task_id).created_at)
        cluster.clock.advance(DAY)
    for settle in (
        lambda delivery: delivery.snooze(delay=0, reason=INTERRUPTED),
        lambda delivery: (delivery.sleep("wait", 21 * DAY), cluster.clock.advance(21 * DAY)),
        lambda delivery: delivery.ack(),
    ):
        with client.consume("trial", limit=1) as deliveries:
            settle(next(iter(deliveries)))
    last = explain(cluster, "trial", task_id).splitlines()[-1]
    assert last.startswith(f"It was created at {created[0]:%FT%T}Z, and last replaced")
    assert "1 step, including 1 sleep" in last and last.endswith(f"without using an attempt: {INTERRUPTED}")
