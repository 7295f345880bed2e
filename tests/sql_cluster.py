"""A `cluster` fixture that serves SQL, with helpers that run queries and z4t against it."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pymysql
import pytest

from tests.sql_queries import connect
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.z4t import main
from z4sql.testing import TestCluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[TestCluster]:
    """Provide a peer that serves SQL to the tests of one module."""
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S) as started:
        wait_for(lambda: is_serving_sql(started), "the SQL port")
        yield started


def is_serving_sql(cluster: TestCluster) -> bool:
    """Return True if the cluster's SQL port responds to a query on its replica."""
    with suppress(pymysql.OperationalError):
        return bool(query_dicts(cluster, "SELECT COUNT(*) FROM namespaces"))
    return False


def query_dicts(cluster: TestCluster, sql: str, *arguments: object) -> list[dict[str, Any]]:
    """Return the rows of a linearizable query as dictionaries by column name."""
    with (
        connect(cluster.sql_port) as connection,
        connection.cursor(pymysql.cursors.DictCursor) as cursor,
    ):
        cursor.execute(sql, arguments)
        return list(cursor.fetchall())


def run_z4t(cluster: TestCluster, *arguments: object) -> None:
    """Run a z4t command against the cluster, and assert that it succeeds."""
    assert main(["-t", cluster.address, *map(str, arguments)]) == 0
