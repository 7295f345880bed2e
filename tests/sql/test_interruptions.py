"""Tests on a real SQL process that queries can be stopped and that none blocks other clients."""

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pymysql
import pymysql.cursors
import pytest

from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client, NewTask
from z4sql.sql.options import MAX_TIMEOUT_MS

pytestmark = [pytest.mark.system, pytest.mark.expensive]

TASKS = 1_000

_BOTH = " AND ".join(f"{one}.namespace = 'many' AND {one}.deliver_at > '2022-01-01'" for one in "ab")
MILLION = f"SELECT a.id, b.id, a.metadata, b.deliver_at FROM tasks a, tasks b WHERE {_BOTH}"

_ONE = "namespace = 'many' AND deliver_at > '2022-01-01'"
_TRILLION = (
    "SELECT MAX(CONCAT(a.id, b.id, c.id, d.id)) FROM tasks a, tasks b, tasks c, tasks d WHERE "
    + " AND ".join(f"{one}.namespace = 'many' AND {one}.deliver_at > '2022-01-01'" for one in "abcd")
)
SLOW = {
    "planning": f"{_TRILLION} AND a.id NOT IN ("
    + ", ".join(f"'{number:026}'" for number in range(24_000))
    + ")",
    "aggregating": _TRILLION,
}
"""Statements that need hours for their first row, so that they cannot finish before they are stopped."""

type Connection = pymysql.Connection[pymysql.cursors.SSCursor]


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with LocalCluster(tmp_path_factory.mktemp("peer"), free_ports(1)) as cluster:
        (peer,) = cluster.peers
        # Otherwise the timeout would stop a query that a kill or a disconnect had failed to stop.
        peer.environment["Z4_SQL_STATEMENT_TIMEOUT"] = f"{MAX_TIMEOUT_MS}ms"
        cluster.form()
        start = datetime(2023, 1, 1, tzinfo=UTC)
        with Client(peer.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            client.create_many(
                NewTask("many", deliver_at=start + timedelta(seconds=number), metadata={"n": str(number)})
                for number in range(TASKS)
            )
        with connected(peer.ports.sql) as connection:
            bound = "namespace = 'many' AND deliver_at > '2022-01-01'"
            assert one(connection, f"SELECT COUNT(*) FROM tasks WHERE {bound}") == TASKS
        yield peer.ports.sql


@contextmanager
def connected(port: int) -> Iterator[Connection]:
    connection = pymysql.connect(
        host="127.0.0.1",
        port=port,
        user="root",
        database="z4",
        read_timeout=HANG_TIMEOUT_S,
        cursorclass=pymysql.cursors.SSCursor,
    )
    try:
        yield connection
    finally:
        connection.close()


def one(connection: Connection, sql: str) -> object:
    """Run ``sql`` and return the first cell of the result, or None if there are no rows."""
    with connection.cursor() as cursor:
        cursor.execute(sql)
        rows = list(cursor.fetchall())
    return rows[0][0] if rows else None


def is_running(watcher: Connection, connection_id: object) -> bool:
    sql = (
        f"SELECT COUNT(*) FROM information_schema.processlist WHERE id = {connection_id} AND info IS NOT NULL"
    )
    return bool(one(watcher, sql))


def wait_until_gone(watcher: Connection, connection_id: object) -> None:
    wait_for(lambda: not is_running(watcher, connection_id), "the end of the query")


@dataclass
class PendingQuery:
    """A statement that is running in a thread. ``code`` is the error code that it failed with, or 0."""

    connection: Connection
    connection_id: object
    ended: threading.Event
    code: int = 0


@contextmanager
def sent(port: int, sql: str) -> Iterator[PendingQuery]:
    """Send ``sql`` from a thread, and yield once the server has started to run it."""
    with connected(port) as connection, connected(port) as watcher:
        running = PendingQuery(connection, one(connection, "SELECT CONNECTION_ID()"), threading.Event())

        def run() -> None:
            try:
                one(connection, sql)
            except pymysql.err.MySQLError as error:
                running.code = error.args[0]
            except OSError, AttributeError:
                # The driver fails in these ways when its socket is shut down during a call.
                running.code = 2013
            running.ended.set()

        thread = threading.Thread(target=run)
        thread.start()
        while not is_running(watcher, running.connection_id):
            assert not running.ended.is_set()
            time.sleep(0.002)
        try:
            yield running
        finally:
            thread.join(HANG_TIMEOUT_S)


def rest_of(cursor: pymysql.cursors.SSCursor) -> int:
    """Read the remaining rows and return their count. An error in the stream is raised."""
    rows = 0
    while cursor.fetchone() is not None:
        rows += 1
    return rows


def test_kill_query_interrupts_a_large_result_and_connection_stays_usable(port: int) -> None:
    with connected(port) as connection, connected(port) as killer:
        connection_id = one(connection, "SELECT CONNECTION_ID()")
        with connection.cursor() as cursor:
            cursor.execute(MILLION)
            assert cursor.fetchone() is not None
            one(killer, f"KILL QUERY {connection_id}")
            with pytest.raises(pymysql.err.OperationalError) as ended:
                rest_of(cursor)
            assert ended.value.args[0] == 1317
        assert one(connection, "SELECT 1") == 1


@pytest.mark.parametrize("stage", ["planning", "aggregating"])
@pytest.mark.parametrize("kill", ["KILL QUERY", "KILL"])
def test_kill_interrupts_a_query_before_its_first_row(port: int, stage: str, kill: str) -> None:
    with sent(port, SLOW[stage]) as running, connected(port) as killer:
        one(killer, f"{kill} {running.connection_id}")
        assert running.ended.wait(HANG_TIMEOUT_S)
        assert running.code in ((1317,) if kill == "KILL QUERY" else (1317, 1053, 2013, 2006))
        if kill == "KILL QUERY":
            assert one(running.connection, "SELECT 1") == 1


@pytest.mark.parametrize("stage", ["planning", "aggregating"])
def test_disconnect_cancels_a_query_before_its_first_row(port: int, stage: str) -> None:
    with connected(port) as watcher:
        with sent(port, SLOW[stage]) as running:
            running.connection._sock.shutdown(socket.SHUT_RDWR)  # type: ignore[attr-defined]
            wait_until_gone(watcher, running.connection_id)
        assert one(watcher, "SELECT 1") == 1


def test_disconnect_cancels_a_query_during_a_large_result(port: int) -> None:
    with connected(port) as watcher:
        with connected(port) as connection:
            connection_id = one(connection, "SELECT CONNECTION_ID()")
            cursor = connection.cursor()
            cursor.execute(MILLION)
            assert cursor.fetchone() is not None
            assert is_running(watcher, connection_id)
            # The driver has no public way to disconnect without reading the remaining rows.
            connection._force_close()  # type: ignore[attr-defined]
            cursor._result.unbuffered_active = False  # type: ignore[attr-defined]
        wait_until_gone(watcher, connection_id)


def test_abandoned_queries_release_their_slots(port: int) -> None:
    """Queries whose clients disconnect stop counting toward the limit on concurrent queries.

    The test abandons more queries than the server can run concurrently.
    """
    for _ in range(12):
        with connected(port) as connection:
            cursor = connection.cursor()
            cursor.execute(MILLION)
            assert cursor.fetchone() is not None
            connection._force_close()  # type: ignore[attr-defined]
            cursor._result.unbuffered_active = False  # type: ignore[attr-defined]
    with connected(port) as connection:
        assert one(connection, f"SELECT COUNT(*) FROM tasks WHERE {_ONE}") == TASKS


@pytest.mark.parametrize("stage", ["planning", "aggregating"])
def test_query_times_out_and_connection_stays_usable(port: int, stage: str) -> None:
    with connected(port) as connection:
        # On a slow machine, the time would otherwise run out while the query waits for its confirmation.
        one(connection, "SET max_execution_time = 100, z4_consistency = 'local'")
        with pytest.raises(pymysql.err.OperationalError) as ended:
            one(connection, SLOW[stage])
        assert ended.value.args[0] == 3024
        one(connection, "SET max_execution_time = DEFAULT")
        assert one(connection, "SELECT 1") == 1


@pytest.mark.parametrize("stage", ["planning", "aggregating"])
def test_other_connection_is_served_while_an_expensive_statement_runs(port: int, stage: str) -> None:
    with sent(port, SLOW[stage]) as running, connected(port) as other:
        assert one(other, f"SELECT COUNT(*) FROM tasks WHERE {_ONE}") == TASKS
        assert is_running(other, running.connection_id)
        one(other, f"KILL QUERY {running.connection_id}")
