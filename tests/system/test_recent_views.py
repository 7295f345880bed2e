"""Tests that the README's statement and the recent views find tasks that were due a month ago."""

from datetime import UTC, datetime, timedelta

import pymysql
import pytest

from tests.clusters import query_dicts, sql_peer  # noqa: F401
from z4sql.client import NewTask
from z4sql.sql.catalog.help_topics import FIND_TASKS
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]


def test_old_task_is_found_first_after_a_sleep_a_failure_and_a_redrive(cluster: TestCluster) -> None:
    client, metadata = cluster.client, {"user": "Ada@example.com"}
    client.create("renew", deliver_at=datetime.now(UTC) - timedelta(days=30), metadata=metadata)
    client.create_many([NewTask("audit", metadata=metadata)] * 10)
    with client.consume("audit", limit=10) as deliveries:
        for delivery in deliveries:
            delivery.ack()

    def check(state: str, *errors: str) -> None:
        rows = query_dicts(cluster, FIND_TASKS.format(value="ada@example.com"))
        assert [(row["task_name"], row["state"]) for row in rows] == [
            ("renew", state),
            *[("audit", "done")] * 10,
        ]
        for columns in ("error", "error, traceback"):
            failures = query_dicts(cluster, f"SELECT {columns} FROM recent_failures ORDER BY first_at")
            assert tuple(row["error"] for row in failures) == errors

    check("scheduled")
    with client.consume("renew", limit=1) as deliveries:
        for delivery in deliveries:
            delivery.sleep("trial", timedelta(days=14))
    check("scheduled")
    client.run_now("renew", delivery.task.id)
    with client.consume("renew", limit=1) as deliveries:
        for delivery in deliveries:
            delivery.dead("card declined")
    check("dead", "card declined")
    client.redrive("renew", delivery.task.id)
    check("scheduled", "card declined")
    with client.consume("renew", limit=1) as deliveries:
        for delivery in deliveries:
            delivery.dead("account closed")
    check("dead", "card declined", "account closed")


def test_statement_shows_every_stored_task_with_its_metadata_a_week_later(cluster: TestCluster) -> None:
    client, metadata = cluster.client, {"user": "bob"}
    client.create_many([NewTask("remind", delay=timedelta(days=60), metadata=metadata)] * 10)
    client.create("refund", payload=b"{}", metadata=metadata)
    with client.consume("refund", limit=1) as deliveries:
        for delivery in deliveries:
            delivery.dead("account closed")
    cluster.clock.advance(timedelta(days=8))
    client.create("receipt", metadata=metadata)
    with client.consume("receipt", limit=1) as deliveries:
        for delivery in deliveries:
            delivery.ack()
    with pymysql.connect(host="127.0.0.1", port=cluster.sql_port, user="root", database="z4") as connection:
        cursor = connection.cursor()
        # NOW() does not follow the test cluster's clock.
        cursor.execute("SET timestamp = %s", [int(cluster.clock.now().timestamp())])
        assert not cursor.execute("SELECT error FROM recent_failures WHERE namespace = 'refund'")
        cursor.execute(FIND_TASKS.format(value="Bob"))
        names = ["refund", *["remind"] * 10, "receipt"]
        assert [row[2:4] for row in cursor] == [(name, '{"user": "bob"}') for name in names]
