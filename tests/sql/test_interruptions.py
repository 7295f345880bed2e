"""Tests on a real SQL process that queries stop promptly and that no statement blocks other clients."""

from __future__ import annotations

import socket
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import TypeAlias

import pymysql
import pymysql.cursors
import pytest

from tests.system.support.idle_process import IdleProcess
from tests.waiting import HANG_TIMEOUT_S
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client, NewTask

pytestmark = pytest.mark.system

TASKS = 1_000
WITHIN_S = 0.5
ATTEMPTS = 5
BUSY_S = 20.0
"""The extra time allowed for a busy machine, in seconds."""

_BOTH = " AND ".join(f"{one}.namespace = 'many' AND {one}.deliver_at > '2022-01-01'" for one in "ab")
MILLION = f"SELECT a.id, b.id, a.metadata, b.deliver_at FROM tasks a, tasks b WHERE {_BOTH}"

_ONE = "namespace = 'many' AND deliver_at > '2022-01-01'"
_BILLION = (
    "SELECT MAX(CONCAT(a.id, b.id, c.id)) FROM tasks a, tasks b, tasks c"
    f" WHERE {_BOTH} AND c.namespace = 'many' AND c.deliver_at > '2022-01-01'"
)
SLOW = {
    "planning": f"{_BILLION} AND a.id NOT IN ("
    + ", ".join(f"'{number:026}'" for number in range(24_000))
    + ")",
    "aggregating": _BILLION,
}
"""Statements that need minutes for their first row, so that they cannot finish before they are stopped."""

Connection: TypeAlias = "pymysql.Connection[pymysql.cursors.SSCursor]"


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with LocalCluster(tmp_path_factory.mktemp("peer"), free_ports(1)) as cluster:
        cluster.form()
        (peer,) = cluster.peers
        start = datetime(2023, 1, 1, tzinfo=UTC)
        with Client(peer.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            client.create_many(
                NewTask("many", deliver_at=start + timedelta(seconds=number), metadata={"n": str(number)})
                for number in range(TASKS)
            )
        with connected(peer.ports.sql) as connection:
            one(connection, "SET SESSION z4_consistency = 'linearizable'")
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


def wait_until_gone(watcher: Connection, connection_id: object) -> float:
    """Wait until the query on connection ``connection_id`` stops, and return the seconds elapsed."""
    left_s = time.monotonic()
    while is_running(watcher, connection_id):
        assert time.monotonic() - left_s < WITHIN_S + BUSY_S
        time.sleep(0.01)
    return time.monotonic() - left_s


def assert_prompt(attempt: Callable[[], float]) -> None:
    """Assert that the server reacts within `WITHIN_S` seconds, in at least one of `ATTEMPTS` tries.

    ``attempt`` performs one try and returns the seconds that it took. The limit is extended if the machine is
    busy.
    """
    tries = []
    for _ in range(ATTEMPTS):
        idle = IdleProcess()
        took_s = attempt()
        late_s = idle.latest_s()
        if took_s < WITHIN_S + 10 * late_s:
            return
        tries.append(f"{took_s:.2f} s, while an idle process woke {late_s:.2f} s late")
    raise AssertionError(f"never within {WITHIN_S} s: {tries}")


@dataclass
class PendingQuery:
    """A statement that is running in a thread. ``code`` is the error code that it failed with, or 0."""

    connection: Connection
    connection_id: object
    ended: threading.Event
    code: int = 0
    ended_s: float = 0.0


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
            except (OSError, AttributeError):
                # The driver fails in these ways when its socket is shut down during a call.
                running.code = 2013
            running.ended_s = time.monotonic()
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
    def attempt() -> float:
        with connected(port) as connection, connected(port) as killer:
            connection_id = one(connection, "SELECT CONNECTION_ID()")
            with connection.cursor() as cursor:
                cursor.execute(MILLION)
                assert cursor.fetchone() is not None
                one(killer, f"KILL QUERY {connection_id}")
                killed_s = time.monotonic()
                with pytest.raises(pymysql.err.OperationalError) as ended:
                    rest_of(cursor)
                took_s = time.monotonic() - killed_s
                assert ended.value.args[0] == 1317
            assert one(connection, "SELECT 1") == 1
        return took_s

    assert_prompt(attempt)


@pytest.mark.parametrize("stage", ["planning", "aggregating"])
@pytest.mark.parametrize("kill", ["KILL QUERY", "KILL"])
def test_kill_interrupts_a_query_before_its_first_row(port: int, stage: str, kill: str) -> None:
    def attempt() -> float:
        with sent(port, SLOW[stage]) as running, connected(port) as killer:
            one(killer, f"{kill} {running.connection_id}")
            killed_s = time.monotonic()
            assert running.ended.wait(HANG_TIMEOUT_S)
            took_s = running.ended_s - killed_s
            assert running.code in ((1317,) if kill == "KILL QUERY" else (1317, 1053, 2013, 2006))
            if kill == "KILL QUERY":
                assert one(running.connection, "SELECT 1") == 1
        return took_s

    assert_prompt(attempt)


@pytest.mark.parametrize("stage", ["planning", "aggregating"])
def test_disconnect_cancels_a_query_before_its_first_row(port: int, stage: str) -> None:
    with connected(port) as watcher:

        def attempt() -> float:
            with sent(port, SLOW[stage]) as running:
                running.connection._sock.shutdown(socket.SHUT_RDWR)  # type: ignore[attr-defined]
                return wait_until_gone(watcher, running.connection_id)

        assert_prompt(attempt)
        assert one(watcher, "SELECT 1") == 1


def test_disconnect_cancels_a_query_during_a_large_result(port: int) -> None:
    with connected(port) as watcher:

        def attempt() -> float:
            with connected(port) as connection:
                connection_id = one(connection, "SELECT CONNECTION_ID()")
                cursor = connection.cursor()
                cursor.execute(MILLION)
                assert cursor.fetchone() is not None
                assert is_running(watcher, connection_id)
                # The driver has no public way to disconnect without reading the remaining rows.
                connection._force_close()  # type: ignore[attr-defined]
                cursor._result.unbuffered_active = False  # type: ignore[attr-defined]
            return wait_until_gone(watcher, connection_id)

        assert_prompt(attempt)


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
        one(connection, "SET max_execution_time = 5000")
        assert one(connection, f"SELECT COUNT(*) FROM tasks WHERE {_ONE}") == TASKS


@pytest.mark.parametrize("stage", ["planning", "aggregating"])
def test_query_times_out_and_connection_stays_usable(port: int, stage: str) -> None:
    def attempt() -> float:
        with connected(port) as connection:
            one(connection, "SET max_execution_time = 100")
            started_s = time.monotonic()
            with pytest.raises(pymysql.err.OperationalError) as ended:
                one(connection, SLOW[stage])
            took_s = time.monotonic() - started_s
            assert ended.value.args[0] == 3024
            assert one(connection, "SELECT 1") == 1
        return took_s - 0.1

    assert_prompt(attempt)


_IDS = ", ".join(f"'{number:026}'" for number in range(20_000))
HOSTILE = {
    "long list": f"SELECT COUNT(*) FROM tasks WHERE {_ONE} AND id NOT IN ({_IDS})",
    "many columns": "SELECT " + ", ".join(f"{number} + 1" for number in range(4_000)),
    "chain": "SELECT " + " + ".join(["1"] * 1_000),
    "types": "SELECT " + "DATE(" * 60 + "NOW()" + ")" * 60,
    "casts": "SELECT " + "(BINARY " * 60 + "1" + ")" * 60,
    "limits": "SELECT " + "(SELECT 1 LIMIT " * 60 + "1" + ")" * 60,
    "multiplying": "SELECT " + "MAKEDATE(YEAR(" * 30 + "created_at" + "), 3)" * 30 + " FROM namespaces",
    "roots": "SELECT " + "SQRT(" * 60 + "max_attempts" + ")" * 60 + " FROM namespaces",
    "zones": "SELECT " + "CONVERT_TZ(" * 30 + "created_at" + ", 'Europe/Berlin', 'Asia/Tokyo')" * 30
    + " FROM namespaces",
    "too many words": "SELECT 1 IN (" + ", ".join(["1"] * 200_000) + ")",
}  # fmt: skip


def compute_weighted_median(waits_s: list[float]) -> float:
    """Return the median of the waits, each weighted by its length, or 0 if there are none.

    The plain median would hide a blocked server, because one long wait counts no more than a short one.
    """
    remaining_s = sum(waits_s) / 2
    for wait_s in sorted(waits_s):
        remaining_s -= wait_s
        if remaining_s <= 0:
            return wait_s
    return 0.0


@pytest.mark.parametrize("sql", HOSTILE.values(), ids=HOSTILE)
def test_expensive_statement_does_not_block_other_connections(port: int, sql: str) -> None:
    """Another connection receives prompt responses for at least half of the time that the statement runs.

    One garbage collection on a busy machine can outlast a quick statement, and thus fail one try. A statement
    that blocks the server fails every try.
    """

    def attempt() -> float:
        with connected(port) as connection, connected(port) as other, ThreadPoolExecutor(1) as sender:
            one(connection, "SET max_execution_time = 3000")
            # The comment keeps a later try from finding the statement in the cache.
            running = sender.submit(one, connection, f"{sql} /* try_{uuid.uuid4().hex} */")
            waited_s = []
            while not running.done():
                started_s = time.monotonic()
                assert one(other, "SELECT 1") == 1
                waited_s.append(time.monotonic() - started_s)
                time.sleep(0.005)
            assert max(waited_s, default=0) < WITHIN_S + BUSY_S
            try:
                running.result()
            except pymysql.err.MySQLError as error:
                assert error.args[0] in {1064, 1104, 1117, 1436, 3024, 3170}
            assert one(connection, "SELECT 1") == 1
        return compute_weighted_median(waited_s)

    assert_prompt(attempt)
