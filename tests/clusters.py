"""Fixtures that give a module its own `cluster` instead of the shared peer. Import one to select it."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pymysql
import pytest

from tests.sql_queries import connect
from tests.system.support.peers import FaultyCluster
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.cli.z4t import main
from z4sql.testing import TestCluster


@pytest.fixture(scope="module", name="cluster")
def own_peer() -> Iterator[TestCluster]:
    """Provide a peer without SQL, whose clock the tests may advance."""
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S, sql=False) as started:
        yield started


@pytest.fixture(scope="module", name="cluster")
def sql_peer() -> Iterator[TestCluster]:
    """Provide a peer that serves SQL, and whose clock the tests may advance."""
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S) as started:
        wait_for(lambda: is_serving_sql(started), "the SQL port")
        yield started


@pytest.fixture(scope="module", name="cluster")
def two_sql_peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with _form_cluster(tmp_path_factory, 2, sql=True) as formed:
        yield formed


@pytest.fixture(scope="module", name="cluster")
def three_peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with _form_cluster(tmp_path_factory, 3, sql=False) as formed:
        yield formed


@pytest.fixture(scope="module", name="cluster")
def three_sql_peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with _form_cluster(tmp_path_factory, 3, sql=True) as formed:
        yield formed


@pytest.fixture(name="cluster")
def revived_peers(formed: FaultyCluster) -> FaultyCluster:
    """Return the module's cluster `formed`, after restarting any peer that an earlier test has stopped."""
    formed.revive()
    return formed


@contextmanager
def _form_cluster(paths: pytest.TempPathFactory, size: int, *, sql: bool) -> Iterator[LocalCluster]:
    with LocalCluster(paths.mktemp("cluster"), free_ports(size), sql=sql) as cluster:
        cluster.form()
        yield cluster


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
