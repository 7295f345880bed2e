"""Tests with real clients that stalled readers and long queries cannot lock a user out of SQL."""

import asyncio
import struct
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pymysql
import pytest
from pymysql.cursors import SSCursor

from tests.mysql.wire.raw import Raw, error_code, raw
from tests.sql.feeding_peer import sql_process
from tests.sql.planner_tables import us
from tests.waiting import HANG_TIMEOUT_S
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.tasks.formats.model import NewTask

pytestmark = [pytest.mark.system, pytest.mark.expensive]

TASK_COUNT = 500
BOUNDS = "{0}.namespace = 'n' AND {0}.deliver_at >= '2022-01-01'"
COUNT = f"SELECT COUNT(*) FROM tasks a WHERE {BOUNDS.format('a')}"
EXPORT = (
    "SELECT a.id, b.id, c.id FROM tasks a, tasks b, tasks c "
    f"WHERE {' AND '.join(BOUNDS.format(alias) for alias in 'abc')}"
)
"""A query whose result exceeds every buffer."""


def connect(port: int) -> pymysql.Connection[Any]:
    return pymysql.connect(
        host="127.0.0.1", port=port, user="root", database="z4", read_timeout=HANG_TIMEOUT_S
    )


async def run_sql(port: int, *statements: str) -> list[tuple[Any, ...]]:
    """Run ``statements`` on a new connection, and return the rows of the last one."""

    def run() -> list[tuple[Any, ...]]:
        with connect(port) as connection, connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return list(cursor.fetchall())

    return await asyncio.to_thread(run)


async def start_export(port: int, *statements: str) -> SSCursor:
    """Run ``statements`` on a new connection, and leave the rows of the last one unread."""

    def start() -> SSCursor:
        cursor = connect(port).cursor(SSCursor)
        for statement in statements:
            cursor.execute(statement)
        return cursor

    return await asyncio.to_thread(start)


async def read_until_error(cursor: SSCursor) -> pymysql.MySQLError:
    with pytest.raises(pymysql.MySQLError) as caught:
        await asyncio.to_thread(cursor.fetchall)

    # PyMySQL would otherwise try to read the rest of the result when it is garbage-collected.
    cursor._result.unbuffered_active = False  # type: ignore[attr-defined]
    if cursor.connection.open:
        cursor.connection.close()
    return caught.value


async def list_statements(port: int) -> dict[str | None, int]:
    """Return the connection ID of each running statement."""
    rows = await run_sql(port, "SHOW FULL PROCESSLIST")
    return {info: connection_id for connection_id, *_, info in rows}


@pytest.fixture
async def port(tmp_path: Path) -> AsyncIterator[int]:
    """The port of a SQL process that has one query slot."""
    async with sql_process(tmp_path, max_queries=1, timeout_ms=1000 * int(HANG_TIMEOUT_S)) as (
        peer,
        supervisor,
    ):
        peer.add([NewTask("n", {}, b"", us("2022-04-16")) for _ in range(TASK_COUNT)])
        assert await run_sql(supervisor.port, COUNT) == [(TASK_COUNT,)]
        yield supervisor.port


async def read_response(client: Raw, eof_count: int) -> bytes:
    """Read packets until an error or ``eof_count`` EOF packets have arrived, and return the last one."""
    while True:
        payload = await client.payload()
        if payload[0] == 0xFE:
            eof_count -= 1
        if payload[0] == 0xFF or not eof_count:
            return payload


async def test_clients_that_stop_reading_lose_their_slots_and_get_errors(port: int) -> None:
    async with AsyncExitStack() as stack:
        # A streaming client, such as `mysql --quick | less` or a DBeaver tab, takes the slot.
        stream = await start_export(port, EXPORT)

        # A server-side cursor takes it from that client, and is never fetched.
        client = await stack.enter_async_context(raw(port))
        await client.log_in()
        await client.round_trip(b"\x02z4")
        prepared = await client.round_trip(b"\x16" + EXPORT.encode())
        (statement_id,) = struct.unpack_from("<I", prepared, 1)
        await read_response(client, eof_count=1)
        client.send(struct.pack("<BIBI", 0x17, statement_id, 1, 1))
        assert (await read_response(client, eof_count=1))[0] == 0xFE

        assert await run_sql(port, COUNT) == [(TASK_COUNT,)]

        code, message = (await read_until_error(stream)).args
        assert code == ErrorCode.QUERY_INTERRUPTED
        assert "stopped reading" in message

        client.send(struct.pack("<BII", 0x1C, statement_id, TASK_COUNT**3))
        assert error_code(await read_response(client, eof_count=1)) == ErrorCode.QUERY_INTERRUPTED


async def test_user_can_log_in_and_kill_a_query_while_all_slots_are_busy(port: int) -> None:
    sleeps = [f"SELECT SLEEP({seconds})" for seconds in (1_000, 1_001)]
    sleepers = [asyncio.create_task(run_sql(port, sleep)) for sleep in sleeps]
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not set(sleeps) <= set(running := await list_statements(port)):
            await asyncio.sleep(0.01)

    # Tools send such statements when they connect.
    assert await run_sql(port, "SET sql_mode = CONCAT(@@sql_mode, ',ANSI_QUOTES')", "SHOW TABLES")

    with pytest.raises(pymysql.MySQLError) as timed_out:
        await run_sql(port, "SET max_execution_time = 200, z4_consistency = 'local'", COUNT)
    code, message = timed_out.value.args
    assert code == ErrorCode.QUERY_TIMEOUT
    assert "SHOW PROCESSLIST" in message
    assert "fewer namespaces" not in message

    await run_sql(port, *(f"KILL QUERY {running[sleep]}" for sleep in sleeps))
    for error in await asyncio.gather(*sleepers, return_exceptions=True):
        assert isinstance(error, pymysql.MySQLError)
        assert error.args[0] == ErrorCode.QUERY_INTERRUPTED


async def test_net_write_timeout_takes_effect_up_to_its_maximum(port: int) -> None:
    assert await run_sql(port, "SELECT @@net_write_timeout") == [(600,)]
    assert await run_sql(port, "SET net_write_timeout = 86400", "SELECT @@net_write_timeout") == [(3_600,)]

    for statements in (
        ["SET net_write_timeout = 1", EXPORT],
        [f"SET STATEMENT net_write_timeout = 1 FOR {EXPORT}"],
    ):
        stream = await start_export(port, *statements)
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while statements[-1] in await list_statements(port):
                await asyncio.sleep(0.25)

        error = await read_until_error(stream)
        assert error.args[0] == pymysql.constants.CR.CR_SERVER_LOST
