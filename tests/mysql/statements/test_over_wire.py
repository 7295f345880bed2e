"""Tests of the front end through the wire server, checking the values and types that drivers see."""

import asyncio
from collections.abc import Callable
from datetime import datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import mysql.connector
import pymysql
import pytest
from pymysql.constants.COMMAND import COM_PROCESS_KILL

from h2rpc.sockets import listening_sockets
from tests.mysql.front_driver import NOW_US, RecordingRunner
from tests.waiting import HANG_TIMEOUT_S
from z4sql.access.users import User, UserRole
from z4sql.mysql.statements.frontend import Front
from z4sql.mysql.statements.session import NO_ACCOUNTS, UserDirectory
from z4sql.mysql.wire.connections import ConnectionRegistry
from z4sql.mysql.wire.server import WireServer
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.sql.catalog.z4_tables import TASKS

pytestmark = pytest.mark.system


async def served(use: Callable[[int], Any], users: UserDirectory = NO_ACCOUNTS) -> Any:
    """Run a server, call ``use`` with its port in a thread, and return the result."""
    connections = ConnectionRegistry()
    front = Front(RecordingRunner(), Z4Catalog(), connections, lambda: NOW_US, users=users)
    server = WireServer(front, None, connections=connections)
    port = await server.start(listening_sockets("127.0.0.1", 0))
    try:
        return await asyncio.wait_for(asyncio.to_thread(use, port), HANG_TIMEOUT_S)
    finally:
        await server.stop(1)


def connect(port: int, user: str = "root") -> pymysql.Connection[Any]:
    return pymysql.connect(host="127.0.0.1", port=port, user=user, database="z4")


def fetch_each(*statements: str) -> Callable[[int], list[tuple[tuple[Any, ...], ...]]]:
    def use(port: int) -> list[tuple[tuple[Any, ...], ...]]:
        found = []
        with connect(port) as connection, connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
                found.append(tuple(cursor.fetchall()))
        return found

    return use


async def test_driver_reads_variables_and_show_output_with_correct_types() -> None:
    probes, limit, tables, status, described, processes, query = await served(
        fetch_each(
            "SELECT DATABASE(), @@autocommit, @@version, NULL, 1.5, -1, @@secure_file_priv",
            "SELECT @@sql_select_limit",
            "SHOW FULL TABLES",
            "SHOW TABLE STATUS LIKE 'tasks'",
            "DESCRIBE tasks",
            "SHOW FULL PROCESSLIST",
            "SELECT id FROM tasks",
        )
    )
    # This driver turns autocommit off when it connects.
    assert probes == (("z4", 0, "9.7.4-z4", None, Decimal("1.5"), -1, None),)
    assert limit == ((2**64 - 1,),)
    assert ("tasks", "BASE TABLE") in tables and ("due_next", "VIEW") in tables
    assert status[0][11] == datetime(2025, 1, 1)
    assert [column[0] for column in described] == [column.name for column in TASKS.columns + TASKS.computed]
    assert processes[0][1] == "root" and processes[0][7] == "SHOW FULL PROCESSLIST"
    assert query == ((1,),)


_SQLX = (
    "SET sql_mode=(SELECT CONCAT(@@sql_mode, ',PIPES_AS_CONCAT,NO_ENGINE_SUBSTITUTION')),"
    "time_zone='+00:00',NAMES utf8mb4 COLLATE utf8mb4_unicode_ci;"
)
_DIESEL = (
    "SET sql_mode=(SELECT CONCAT(@@sql_mode, ',PIPES_AS_CONCAT'))",
    "SET time_zone = '+00:00';",
    *(f"SET character_set_{name} = 'utf8mb4'" for name in ("client", "connection", "results")),
)
_NO_FULL_GROUPS = (
    "SET SESSION sql_mode=(SELECT REPLACE(@@sql_mode,'ONLY_FULL_GROUP_BY',''))",
    "SET sql_mode = REPLACE(@@sql_mode, 'ONLY_FULL_GROUP_BY', '')",
    "SET @@sql_mode := REPLACE(REPLACE(@@sql_mode, 'ONLY_FULL_GROUP_BY,', ''), 'ONLY_FULL_GROUP_BY', '')",
    "SET sql_mode = sys.list_drop(@@sql_mode, 'ONLY_FULL_GROUP_BY')",
    "SET sql_mode=''",
)


@pytest.mark.parametrize("first", [(_SQLX,), _DIESEL], ids=["sqlx", "Diesel"])
@pytest.mark.parametrize("prepared", [False, True], ids=["text", "prepared"])
async def test_rust_client_setup_enables_pipes_as_concat(first: tuple[str, ...], prepared: bool) -> None:
    """The setup statements of the Rust libraries sqlx and Diesel make ``||`` concatenate strings.

    On connecting, sqlx sends these statements as text, and Diesel sends them as prepared statements.
    """

    def use(port: int) -> Any:
        with (
            mysql.connector.connect(host="127.0.0.1", port=port, user="root", database="z4") as connection,
            connection.cursor(prepared=prepared) as cursor,
        ):
            for statement in first:
                cursor.execute(statement)
            cursor.execute("SELECT 'a' || 'b', @@time_zone, @@sql_mode LIKE '%PIPES_AS_CONCAT%'")
            return cursor.fetchall()

    assert await served(use) == [("ab", "+00:00", 1)]


@pytest.mark.parametrize("statement", _NO_FULL_GROUPS)
async def test_ungrouped_column_is_allowed_after_removing_only_full_group_by(statement: str) -> None:
    def use(port: int) -> tuple[int, Any]:
        query = "SELECT a FROM (SELECT 1 AS a, 2 AS b) t GROUP BY b"
        with connect(port) as connection, connection.cursor() as cursor:
            with pytest.raises(pymysql.err.OperationalError) as rejected:
                cursor.execute(query)
            cursor.execute(statement)
            cursor.execute(query)
            return rejected.value.args[0], cursor.fetchall()

    assert await served(use) == (1055, ((1,),))


async def test_driver_receives_error_codes_and_connection_stays_usable() -> None:
    def use(port: int) -> list[int]:
        codes = []
        with connect(port) as connection, connection.cursor() as cursor:
            for statement in (
                "DELETE FROM tasks",
                "SELEC 1",
                "SHOW TABLES FROM x",
                "SET version = 1",
                "KILL 999",
            ):
                with pytest.raises(pymysql.err.MySQLError) as caught:
                    cursor.execute(statement)
                codes.append(caught.value.args[0])
            cursor.execute("SELECT 1")
            assert cursor.fetchall() == ((1,),)
        return codes

    assert await served(use) == [1290, 1064, 1049, 1238, 1094]


async def test_a_driver_prepares_by_name() -> None:
    def use(port: int) -> list[object]:
        found: list[object] = []
        with connect(port) as connection, connection.cursor() as cursor:
            for statement in (
                "PREPARE ask FROM 'SELECT ?, 1'",
                "SET @value = 'it''s'",
                "EXECUTE ask USING @value",
                "EXECUTE ask",
                "DEALLOCATE PREPARE ask",
                "EXECUTE ask USING @value",
            ):
                try:
                    cursor.execute(statement)
                    found.append(cursor.fetchall())
                except pymysql.err.MySQLError as error:
                    found.append(error.args[0])
        return found

    assert await served(use) == [[], [], (("it's", 1),), 1210, [], 1243]


async def test_unknown_database_is_rejected_at_login() -> None:
    def use(port: int) -> int:
        with pytest.raises(pymysql.err.OperationalError) as caught:
            pymysql.connect(host="127.0.0.1", port=port, user="root", database="nowhere")
        return int(caught.value.args[0])

    assert await served(use) == 1049


async def test_killing_own_query_or_connection_returns_one_error() -> None:
    def use(port: int) -> list[tuple[int, object]]:
        found: list[tuple[int, object]] = []
        for description in ("QUERY", "CONNECTION"):
            one = connect(port)
            with pytest.raises(pymysql.MySQLError) as ended:
                one.query(f"KILL {description} CONNECTION_ID()")
            try:
                found.append((ended.value.args[0], one.query("SELECT NULL")))
                one.close()
            except pymysql.OperationalError as error:
                found.append((ended.value.args[0], error.args[0]))
        return found

    assert await served(use) == [(1317, 1), (1317, 2013)]


async def test_kill_closes_another_connection() -> None:
    def use(port: int) -> bool:
        with connect(port) as one, connect(port) as other:
            other.kill(one.thread_id())
            with pytest.raises(pymysql.err.OperationalError):
                one.query("SELECT 1")
            return other.query("SELECT 1") == 1

    assert await served(use)


@pytest.mark.parametrize(("user", "code"), [("root", None), ("ann", None), ("bob", 1095)])
async def test_process_kill_command_is_allowed_for_the_owner_and_administrators(
    user: str, code: int | None
) -> None:
    roles = {"root": UserRole.ADMIN, "ann": UserRole.READ, "bob": UserRole.READ}
    users = {name: User(name, frozenset({role})) for name, role in roles.items()}

    def use(port: int) -> None:
        with connect(port, "ann") as victim, connect(port, user) as killer:
            # PyMySQL's `kill` sends the KILL statement instead of this command.
            killer._execute_command(COM_PROCESS_KILL, victim.thread_id().to_bytes(4, "little"))
            if code is None:
                killer._read_ok_packet()
                with pytest.raises(pymysql.err.OperationalError):
                    victim.query("SELECT 1")
            else:
                with pytest.raises(pymysql.err.MySQLError) as raised:
                    killer._read_ok_packet()
                assert raised.value.args[0] == code
                assert victim.query("SELECT 1") == 1

    await served(use, SimpleNamespace(by_name=users.get))
