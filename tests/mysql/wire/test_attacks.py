"""Tests for attacks on the SQL port that the other wire tests do not cover."""

import asyncio
import struct
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import pytest

from tests.line_counts import count_lines
from tests.mysql.front_driver import FrontDriver
from tests.mysql.wire.peer import FixedFront, serving
from tests.mysql.wire.raw import Raw, error_code, login, raw
from tests.sql.planner_tables import NOW_US
from tests.sql.service import create_service, run_query
from tests.tasks.stores import open_machine
from tests.waiting import HANG_TIMEOUT_S
from z4sql.mysql.context import ResourceLimits, StatementContext
from z4sql.mysql.errors import SqlError
from z4sql.mysql.wire.packets import ColumnType, PacketReader
from z4sql.mysql.wire.prepared import ParameterType, read_parameters
from z4sql.sql.executor.executor import QueryService


async def alive(port: int) -> None:
    async with raw(port) as client:
        await client.log_in()
        assert (await client.query("select 1"))[0] == 1


async def test_commands_are_not_accepted_before_login() -> None:
    """The server runs no query that is sent instead of a login, or right after a login that it rejects."""
    async with serving() as (port, front):
        async with raw(port) as client:
            await client.greeting()
            client.send(b"\x03select 1", 1)
            assert error_code(await client.payload()) == 1043
            assert await client.closed()
        async with raw(port) as client:
            await client.greeting()
            client.send(login(database=b"nosuch", capabilities=0x80000 | 0x8000 | 0x208), 1)
            client.send(b"\x03select 1")
            assert error_code(await client.payload()) == 1049
            assert await client.closed()
        assert front.executed == [] and front.sessions == {}
        await alive(port)


async def test_multi_packet_statement_is_rejected_when_total_exceeds_the_limit() -> None:
    """The size limit for a statement applies to the sum of all its 16 MiB packets, not only to the first."""
    async with serving(FixedFront(max_allowed_packet=20 << 20)) as (port, front):
        async with raw(port) as client:
            await client.log_in()
            piece = b"\x03" + b" " * 0xFFFFFE
            client.writer.write(struct.pack("<I", 0xFFFFFF) + piece)
            client.writer.write(struct.pack("<I", 0xFFFFFF | 1 << 24))
            assert error_code(await client.payload()) == 1153
            client.writer.write(bytes(1000))
            assert await client.closed()
        assert front.executed == []
        await alive(port)


async def test_half_open_connections_do_not_block_a_login() -> None:
    """Hundreds of connections that never finish logging in do not prevent another client's login.

    Each of them has sent nothing, a partial header or a partial login packet. The server creates no session
    for them.
    """
    async with serving() as (port, front):
        attackers: list[Raw] = []
        try:
            for number in range(300):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write((b"", b"\x20", b"\x20\0\0\1root")[number % 3])
                attackers.append(Raw(reader, writer))
            await alive(port)
            assert len(front.sessions) <= 1
        finally:
            for attacker in attackers:
                attacker.writer.close()


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("rows", ["rows 100000", "every kind"])
async def test_connection_reset_during_rows_leaks_no_session_or_result(rows: str) -> None:
    async with serving() as (port, front):
        for _ in range(20):
            async with raw(port) as client:
                await client.log_in()
                client.send(b"\x03" + rows.encode())
                await client.payload()
                client.writer.transport.abort()
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while front.sessions or front.open_results:
                await asyncio.sleep(0.01)
        await alive(port)


async def test_long_data_for_unknown_statement_or_parameter_is_ignored() -> None:
    async with serving() as (port, _), raw(port) as client:
        await client.log_in()
        for body in (
            b"",
            b"\1",
            struct.pack("<IH", 99, 0) + b"x",
            struct.pack("<IH", 1, 65_535) + b"x" * 70_000,
        ):
            client.send(b"\x18" + body)
        assert (await client.round_trip(b"\x0e"))[0] == 0


async def test_thousand_pipelined_commands_all_get_a_response() -> None:
    async with serving() as (port, front), raw(port) as client:
        await client.log_in()
        client.writer.write(b"".join(struct.pack("<I", 1) + b"\x0e" for _ in range(1000)))
        for _ in range(1000):
            assert (await client.payload())[0] == 0
        assert len(front.sessions) == 1


@pytest.mark.parametrize("kind", [ColumnType.DATETIME, ColumnType.TIMESTAMP, ColumnType.TIME])
@pytest.mark.parametrize("us", [1_000_000, 2**31, 2**32 - 1])
def test_time_parameter_with_out_of_range_microseconds_is_rejected(kind: ColumnType, us: int) -> None:
    fields = struct.pack("<HBBBBBI", 2022, 4, 16, 12, 0, 0, us)
    if kind is ColumnType.TIME:
        fields = struct.pack("<BIBBBI", 0, 1, 2, 3, 4, us)
    reader = PacketReader(bytes((len(fields),)) + fields)
    with pytest.raises(SqlError, match="Incorrect arguments"):
        read_parameters(reader, (ParameterType(kind, False),), b"\0", {}, "utf-8")


async def prepare_placeholders(count: int) -> None:
    driver = FrontDriver()
    prepared = await driver.front.prepare(driver.session, "SELECT 1 WHERE 1 IN (" + "?," * (count - 1) + "?)")
    assert prepared.parameter_count == count


async def query_ids(service: QueryService, operator: str, count: int) -> None:
    ids = ",".join(f"'{number:026}'" for number in range(count))
    bounds = "namespace = 'n' AND deliver_at > '2020-01-01'"
    sql = f"SELECT COUNT(*) FROM tasks WHERE {bounds} AND id {operator} ({ids})"
    assert await run_query(service, sql, StatementContext(NOW_US)) == [(0,)]


async def measure_growth(run: Callable[[int], Awaitable[None]]) -> float:
    """Return the factor by which the lines that `run` executes grow for an input eight times as long."""
    with count_lines(in_new_threads=True) as lines:
        await run(10)
        start = lines[0]
        await run(200)
        middle = lines[0]
        await run(1_600)
        return (lines[0] - middle) / (middle - start)


@pytest.mark.slow
async def test_placeholders_are_counted_in_linear_time_and_not_in_comments() -> None:
    driver = FrontDriver()
    for sql in (
        "select ? -- it's\n, ?",
        "select ? /* it's ? */, ?",
        "select ? # ?'\n, '?', ?",
        'select ?, "?", ?',
    ):
        assert (await driver.front.prepare(driver.session, sql)).parameter_count == 2
    assert await measure_growth(prepare_placeholders) < 9


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("operator", ["IN", "NOT IN"])
async def test_a_long_list_of_ids_is_planned_in_linear_time(service: QueryService, operator: str) -> None:
    assert await measure_growth(partial(query_ids, service, operator)) < 9


BOMBS = {
    "REPEAT": "SELECT LENGTH(REPEAT('a', 1000000000))",
    "REPEAT twice": "SELECT LENGTH(REPEAT(REPEAT('a', 10000000), 1000))",
    "SPACE": "SELECT LENGTH(SPACE(4000000000))",
    "LPAD": "SELECT LENGTH(LPAD('a', 2000000000, 'b'))",
    "RPAD": "SELECT LENGTH(RPAD('a', 99999999999, 'b'))",
    "REPLACE": "SELECT LENGTH(REPLACE(REPEAT('a', 100000), 'a', REPEAT('b', 100000)))",
}


@pytest.mark.parametrize("sql", BOMBS.values(), ids=BOMBS)
async def test_string_longer_than_max_allowed_packet_is_null(service: QueryService, sql: str) -> None:
    """A string function returns NULL if its result would be longer than max_allowed_packet.

    See "String Functions" in the MySQL manual.
    """
    assert await run_query(service, sql) == [(None,)]


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT CONV(REPEAT('z', 60000), 36, 2)",
        "SELECT JSON_LENGTH(JSON_EXTRACT(CONCAT('[', REPEAT('[[[1, 2, 3]]], ', 4000), '1]'), '$**[*]'))",
    ],
)
async def test_long_strings_are_processed_in_linear_time(service: QueryService, sql: str) -> None:
    async with asyncio.timeout(HANG_TIMEOUT_S):
        assert len(await run_query(service, sql)) == 1


async def test_functions_are_not_called_after_the_query_times_out(tmp_path: Path) -> None:
    """After a query times out, its remaining function calls are not evaluated.

    The engine evaluates these constant calls while it prepares the query, and does not check for interruption
    in that phase.
    """
    machine = open_machine(tmp_path / "state", offset_us=0)
    service, copy = create_service(machine)
    sql = "SELECT " + ", ".join(f"CRC32(SOUNDEX(REPEAT('abcdefg{at}', 60)))" for at in range(3_500))
    with pytest.raises(SqlError) as ended:
        await run_query(service, sql, StatementContext(NOW_US, limits=ResourceLimits(execution_time_ms=50)))
    assert ended.value.code == 3024
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while copy.readers:
            await asyncio.sleep(0.01)
    service.close()
    machine.close()


async def test_replace_and_pad_work_within_the_size_limit(service: QueryService) -> None:
    sql = (
        "SELECT REPLACE('abcabc', 'b', 'xyz'), REPLACE('abc', '', 'x'), REPLACE(NULL, 'a', 'b'),"
        " LENGTH(REPLACE(CONCAT(REPEAT('a', 1000000), 'q'), 'q', REPEAT('b', 1000000))),"
        " LPAD('a', 3, 'xy'), RPAD('a', 4, 'xy'), LPAD('abc', 2, 'x'),"
        " LPAD('a', -1, 'x'), LPAD('a', NULL, 'x')"
    )
    assert await run_query(service, sql) == [
        ("axyzcaxyzc", "abc", None, 2_000_000, "xya", "axyx", "ab", None, None)
    ]


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT",
        "SELECT-- 1",
        "SELECT /* 1 */",
        "SELECT 1 FROM (SELECT FROM tasks) t",
        "SELECT id IN () FROM tasks",
        "SELECT id FROM tasks WHERE id NOT IN ( /* none */ )",
    ],
)
async def test_empty_select_list_or_in_list_is_a_syntax_error(sql: str) -> None:
    assert await FrontDriver().outcome(sql) == "error 1064"


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT REPEAT('a', 20000) LIKE CONCAT(REPEAT('%a', 12), '%b')",
        "SELECT REPEAT('a', 30000) REGEXP '(a*)*(a*)*b'",
    ],
)
async def test_patterns_do_not_backtrack_exponentially(service: QueryService, sql: str) -> None:
    async with asyncio.timeout(HANG_TIMEOUT_S):
        assert await run_query(service, sql) == [(0,)]


async def test_a_pattern_that_backtracks_is_stopped_as_in_mysql(service: QueryService) -> None:
    async with asyncio.timeout(HANG_TIMEOUT_S):
        with pytest.raises(SqlError) as rejected:
            await run_query(service, "SELECT REPEAT('a', 30000) REGEXP '(a|aa)+$b'")
    assert rejected.value.code == 3699


@pytest.mark.parametrize(
    ("sql", "code"),
    [
        ("WITH RECURSIVE r AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM r) SELECT COUNT(*) FROM r", 3636),
        (
            "WITH RECURSIVE r AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM r WHERE n < 500)"
            " SELECT COUNT(*) FROM r a, r b, r c, r d WHERE a.n + b.n + c.n + d.n > 5",
            3024,
        ),
    ],
)
async def test_endless_queries_stop_at_the_recursion_limit_or_timeout(
    service: QueryService, sql: str, code: int
) -> None:
    # On a busy machine, a short timeout could expire before the recursion limit is reached.
    timeout_ms = 300 if code == 3024 else 0
    context = StatementContext(NOW_US, limits=ResourceLimits(execution_time_ms=timeout_ms))
    async with asyncio.timeout(HANG_TIMEOUT_S):
        with pytest.raises(SqlError) as rejected:
            await run_query(service, sql, context)
    assert rejected.value.code == code
