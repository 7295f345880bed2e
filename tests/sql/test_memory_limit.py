"""No expression makes the SQL process or an engine process grow by more than the memory limit."""

import asyncio
import re
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pymysql
import pytest

from tests.mysql.reference.comparison import MySqlRunner, Z4Runner
from tests.sql.feeding_peer import FeedingPeer, sql_process
from tests.sql.process_tree import list_descendants
from tests.waiting import HANG_TIMEOUT_S
from z4sql.mysql.values.signatures import SIGNATURES, Signature
from z4sql.runtime.memory import measure_private_bytes
from z4sql.sql.supervisor import SqlSupervisor
from z4sql.tasks.formats.model import NewTask

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(sys.platform != "linux", reason="memory is measured through /proc"),
]

ROWS: list[dict[str, object]] = []
SMALL_LIMIT_MB = 64
DEFAULT_LIMIT_MB = 512
MARGIN_MB = 96
"""The memory, in MB, by which the process may exceed the limit.

It allows for parsing and planning the statement, and for allocators that reserve memory in large blocks.
"""
TASKS = "tasks WHERE namespace = 'n' AND deliver_at > '2000-01-01'"
MEGABYTE = "(SELECT CONCAT(REPEAT('a', 1000000), RAND() < 2) AS s) long_"
SHARED = "COALESCE(NULLIF(LEFT(id, 0), ''), s)"
"""A SQL expression that returns the one-megabyte test string, and that the engine must evaluate for each
row.
"""
CASELESS_ID = "id COLLATE utf8mb4_0900_ai_ci"
LOOKUP = f"SELECT id FROM {TASKS} LIMIT 1"
LONG_KEYS = f"SELECT COUNT(DISTINCT {SHARED} COLLATE utf8mb4_0900_ai_ci) FROM {MEGABYTE}, {TASKS}"
"""A query whose memory DuckDB's own limit does not count."""
SMALL_AGGREGATE = f"SELECT MAX(HEX(id)) FROM {TASKS}"


def nest(pattern: str, inner: str, depth: int) -> str:
    for _ in range(depth):
        inner = pattern.format(inner)
    return inner


def many(expression: str, count: int) -> str:
    return ", ".join(expression.format(number) for number in range(count))


def double_in_tables(expression: str) -> str:
    return nest(f"SELECT {expression} AS s FROM ({{}}) t", f"SELECT id AS s FROM {TASKS}", 20)


ATTACKS = {
    "sized cast": "SELECT LENGTH(CAST('task' AS BINARY(4294967294)))",
    "sized cast per row": f"SELECT MAX(CAST(id AS BINARY(60000000))) FROM {TASKS}",
    "sized casts": f"SELECT {many('MD5(CAST({} AS BINARY(60000000)))', 20)}",
    "repeat per row": f"SELECT MAX(REPEAT(id, 200000)) FROM {TASKS}",
    "pad per row": f"SELECT MAX(LPAD(id, 16000000, 'x')) FROM {TASKS}",
    "many columns": f"SELECT {many('MD5(REPEAT(id, 1{:03}))', 40)} FROM {TASKS}",
    "many short columns": f"SELECT {many('RPAD(id, 900, {})', 400)} FROM {TASKS}",
    "concat of repeats": f"SELECT LENGTH(CONCAT({many('REPEAT({}, 8000000)', 100)}))",
    "concat of a column": f"SELECT LENGTH(CONCAT({many('s', 2000)})) FROM {MEGABYTE}",
    "concat just below the packet": f"SELECT LENGTH(CONCAT({many('s', 66)})) FROM {MEGABYTE}",
    "separator": f"SELECT LENGTH(CONCAT_WS(s, {many('{}', 2000)})) FROM {MEGABYTE}",
    "nested hex": f"SELECT MAX({nest('HEX({})', 'id', 30)}) FROM {TASKS}",
    "nested constant hex": f"SELECT LENGTH({nest('HEX({})', '1', 40)})",
    "nested base64": f"SELECT MAX({nest('TO_BASE64({})', 'id', 50)}) FROM {TASKS}",
    "nested quote": f"SELECT MAX({nest('QUOTE({})', 'id', 30)}) FROM {TASKS}",
    "nested json_quote": f"SELECT MAX({nest('JSON_QUOTE({})', 'id', 30)}) FROM {TASKS}",
    "nested replace": "SELECT LENGTH(" + nest("REPLACE({}, 'a', 'aaaaaaaaaa')", "'a'", 12) + ")",
    "nested replace per row": "SELECT MAX("
    + nest("REPLACE({}, '0', '00000000')", "id", 9)
    + f") FROM {TASKS}",
    "regexp_replace": "SELECT LENGTH(REGEXP_REPLACE(REPEAT('a', 9000), 'a', REPEAT('b', 1000000)))",
    "regexp groups": "SELECT LENGTH(REGEXP_REPLACE(REPEAT('a', 900000), '.+', REPEAT('$0', 9000)))",
    "export_set": "SELECT LENGTH(" + nest("EXPORT_SET(-1, {}, 'n')", "'y'", 7) + ")",
    "date_format": "SELECT MAX(" + f"DATE_FORMAT(deliver_at, REPEAT('%M', 300000))) FROM {TASKS}",
    "uncompress": "SELECT MAX(UNCOMPRESS(IF(id = '', '', z))) FROM"
    f" (SELECT COMPRESS(SPACE(5000000)) AS z) z, {TASKS}",
    "locate": "SELECT LOCATE('b', REPEAT('é', 9000000))",
    "split": "SELECT FIND_IN_SET('a', REPEAT(',', 60000000))",
    "json parser": "SELECT JSON_DEPTH(CONCAT('[', REPEAT('{},', 15000000), '1]'))",
    "json array": f"SELECT LENGTH(JSON_ARRAY({many('s', 2000)})) FROM {MEGABYTE}",
    "json paths": "SELECT LENGTH(JSON_EXTRACT(JSON_ARRAY(s), " + many("'$'", 2000) + f")) FROM {MEGABYTE}",
    "json search": "SELECT LENGTH(JSON_SEARCH(CONCAT('{\"', REPEAT('k', 50000), '\": [',"
    " REPEAT('\"a\",', 50000), '1]}'), 'all', 'a'))",
    "json table": "SELECT COUNT(*) FROM JSON_TABLE(CONCAT('[', REPEAT('1,', 50000), '1]'), '$'"
    " COLUMNS (NESTED PATH '$[*]' COLUMNS (n INT PATH '$'))) t",
    "json aggregate": f"SELECT LENGTH(JSON_ARRAYAGG(s)) FROM {MEGABYTE}, {TASKS}",
    "group_concat": f"SELECT LENGTH(GROUP_CONCAT(s)) FROM {MEGABYTE}, {TASKS}",
    "group_concat of columns": f"SELECT LENGTH(GROUP_CONCAT(s, id)) FROM {MEGABYTE}, {TASKS}",
    "group_concat separator": f"SELECT GROUP_CONCAT(id SEPARATOR '{'-' * 900_000}') FROM {TASKS}",
    "distinct separator": f"SELECT GROUP_CONCAT(DISTINCT id SEPARATOR '{'-' * 900_000}') FROM {TASKS}",
    "derived tables": f"SELECT MAX(s) FROM ({double_in_tables('CONCAT(s, s)')}) t",
    "derived json": f"SELECT MAX(LENGTH(s)) FROM ({double_in_tables('JSON_ARRAY(s, s)')}) t",
    "recursion": "WITH RECURSIVE r AS (SELECT CAST('a' AS CHAR(60000000)) AS s"
    " UNION ALL SELECT CONCAT(s, s) FROM r WHERE s IS NOT NULL) SELECT MAX(LENGTH(s)) FROM r",
    "assignments": "SELECT @a := CONCAT(RAND()), " + many("@a := CONCAT(@a, @a, @a, @a)", 16),
    "variable in many columns": f"SELECT {many('@big', 2000)}",
    "variable per row": f"SELECT MAX(CONCAT(@big, id)) FROM {TASKS}",
    "variable as parameters": f"EXECUTE wide USING {many('@big', 2000)}",
    "planner constant": f"SELECT id FROM {TASKS} AND deliver_at < {nest('HEX({})', '1', 40)}",
    "grouping keys": LONG_KEYS,
    "comparison": f"SELECT COUNT(*) FROM {MEGABYTE}, {TASKS} AND {SHARED} = {CASELESS_ID}",
    "between": f"SELECT COUNT(*) FROM {MEGABYTE}, {TASKS} AND {SHARED} BETWEEN 'a' AND {CASELESS_ID}",
    "in list": f"SELECT COUNT(*) FROM {MEGABYTE}, {TASKS} AND {SHARED} IN ('a', {CASELESS_ID})",
    "wide row": f"SELECT {many('REPEAT({}, 40000000)', 3)}",
    "long result": f"SELECT s, id FROM {MEGABYTE}, {TASKS}",
    "literal per row": f"SELECT '{'a' * 900_000}' FROM {TASKS}",
    "payload per row": "SELECT MAX(CONCAT(payload, a.id)) FROM (SELECT id FROM "
    f"{TASKS}) a, tasks WHERE namespace = 'large' AND deliver_at > '2000-01-01'",
}
QUICK_ATTACKS = (
    "sized cast per row",
    "many columns",
    "nested hex",
    "derived tables",
    "json paths",
    "long result",
    "comparison",
    "grouping keys",
)


class Server:
    """A connection to a SQL process whose memory is measured."""

    def __init__(self, port: int, process_id: int) -> None:
        self._process_id = process_id
        self._proc = Path(f"/proc/{process_id}")
        self._connection = pymysql.connect(host="127.0.0.1", port=port, user="root", database="z4")

    def _status_mb(self, field: str) -> int:
        found = re.search(rf"{field}:\s+(\d+)", (self._proc / "status").read_text())
        assert found is not None
        return int(found[1]) >> 10

    def execute(self, sql: str) -> int:
        """Return the statement's error code, or 0 if it succeeds."""
        try:
            with self._connection.cursor(pymysql.cursors.SSCursor) as cursor:
                cursor.execute(sql)
        except pymysql.MySQLError as error:
            return int(error.args[0])
        return 0

    async def run(self, sql: str) -> tuple[int, int]:
        """Return the statement's error code (0 for none) and the largest growth of a process in MB."""
        (self._proc / "clear_refs").write_text("5")  # Resets the peak.
        before_mb = self._status_mb("VmRSS")
        template, *engines = list_descendants(self._process_id)
        start_bytes = {pid: measure_private_bytes(pid) for pid in engines}

        # The peak of an engine process disappears when it is killed, so it must be sampled.
        execution = asyncio.create_task(asyncio.to_thread(self.execute, sql))
        engine_bytes = 0
        while not execution.done():
            for pid in list_descendants(template):
                base_bytes = start_bytes.get(pid) or measure_private_bytes(template)
                engine_bytes = max(engine_bytes, measure_private_bytes(pid) - base_bytes)
            await asyncio.wait([execution], timeout=0.005)

        code = execution.result()
        assert code not in (1105, 2006, 2013), f"error {code}: {sql[:200]}"
        return code, max(self._status_mb("VmHWM") - before_mb, engine_bytes >> 20)


async def prepare(peer: FeedingPeer, supervisor: SqlSupervisor) -> tuple[Server, Server]:
    """Create the tasks that the attacks read, and return two connections to the SQL process.

    The namespace has 2,048 tasks, which is the number of rows that the engine processes at a time.
    """
    for _ in range(4):
        peer.add([NewTask("n", deliver_at_us=1 << 50)] * 512)
    peer.add([NewTask("large", payload=b"a" * (1 << 20), deliver_at_us=1 << 50)])

    assert supervisor.process_id is not None
    server, other = (Server(supervisor.port, supervisor.process_id) for _ in range(2))
    for sql in (
        "SET max_execution_time = 0, @big = REPEAT('a', 1000000)",
        f"PREPARE wide FROM 'SELECT {many('?', 2000)}'",
        SMALL_AGGREGATE,
    ):
        assert (await server.run(sql))[0] == 0, sql
    return server, other


@asynccontextmanager
async def serve(folder: Path, limit_mb: int) -> AsyncIterator[tuple[Server, Server]]:
    """Start a SQL process that must not restart, and yield two connections to it."""
    async with sql_process(folder, memory_limit_mb=limit_mb) as (peer, supervisor):
        yield await prepare(peer, supervisor)
        assert supervisor.restarts == 0


@pytest.mark.parametrize(
    ("limit_mb", "names"),
    [
        pytest.param(SMALL_LIMIT_MB, QUICK_ATTACKS, id="quick"),
        pytest.param(SMALL_LIMIT_MB, tuple(ATTACKS), id="small", marks=pytest.mark.scenario),
        pytest.param(DEFAULT_LIMIT_MB, tuple(ATTACKS), id="default", marks=pytest.mark.scenario),
    ],
)
async def test_expression_stays_within_memory_limit(
    tmp_path: Path, limit_mb: int, names: tuple[str, ...]
) -> None:
    exceeded = {}
    async with serve(tmp_path, limit_mb) as (server, _):
        for name in names:
            code, growth_mb = await server.run(ATTACKS[name])
            print(f"{name}: error {code}, {growth_mb} MB")
            # On a busy machine, the server's time limit (3024) may stop a query first.
            # Assignments may reach the limit on user variables (3170) first.
            assert code in (0, 1104, 1153, 1436, 1525, 3024, 3170, 3684, 3699), name
            if growth_mb > limit_mb + MARGIN_MB:
                exceeded[name] = growth_mb
    assert not exceeded


def hostile_calls(function: Signature) -> Iterator[str]:
    """Yield SQL calls of ``function`` that are designed to use a lot of memory.

    The arguments are long strings, with a large number in each position in turn. They differ for each row.
    """
    for count in {max(function.least, 1), min(function.most, max(function.least, 3))}:
        yield f"{function.name}({', '.join(['s'] * count)})"
        for position in range(count):
            arguments = ["n" if at == position else "id" for at in range(count)]
            yield f"{function.name}({', '.join(arguments)})"


@pytest.mark.parametrize("step", [24, pytest.param(1, marks=pytest.mark.scenario)])
async def test_every_function_stays_within_memory_limit(tmp_path: Path, step: int) -> None:
    """No SQL function exceeds the memory limit when it is called with a long string.

    All 2,048 rows share one string, so a function that copied the string for each row without a check would
    use 400 MB.
    """
    rows = (
        "(SELECT CONCAT('\"', REPEAT('a', 200000), '\"') AS s, 200000 + (RAND() > 2) AS n) long_,"
        f" (SELECT id FROM {TASKS}) ids"
    )
    functions = [one for _, one in sorted(SIGNATURES.items()) if one.kind == "row" and one.most]
    exceeded = {}
    async with serve(tmp_path, SMALL_LIMIT_MB) as (server, _):
        for function in functions[::step]:
            for call in () if function.name in ("SLEEP", "BENCHMARK") else hostile_calls(function):
                _, growth_mb = await server.run(f"SELECT COUNT({call}) FROM {rows}")
                if growth_mb > SMALL_LIMIT_MB + MARGIN_MB:
                    exceeded[call] = growth_mb
    assert not exceeded


async def test_query_that_exceeds_the_limit_fails_while_concurrent_queries_succeed(tmp_path: Path) -> None:
    async with serve(tmp_path, SMALL_LIMIT_MB) as (server, other), asyncio.timeout(HANG_TIMEOUT_S):
        for sql in (LONG_KEYS, ATTACKS["group_concat of columns"], ATTACKS["json parser"]):
            attack = asyncio.create_task(server.run(sql))
            while not attack.done():
                assert await asyncio.to_thread(other.execute, LOOKUP) == 0
                assert await asyncio.to_thread(other.execute, SMALL_AGGREGATE) == 0

            code, _ = await attack
            assert code == 1104
            assert await asyncio.to_thread(server.execute, SMALL_AGGREGATE) == 0


@pytest.mark.scenario
async def test_payloads_may_add_up_to_more_than_memory_limit(tmp_path: Path) -> None:
    """A query can read payloads whose total size exceeds the memory limit.

    The query has a filter, so its rows pass through the engine. A batch of the usual size would hold all 600
    MB.
    """
    async with sql_process(tmp_path) as (peer, supervisor):
        assert supervisor.process_id is not None
        server = Server(supervisor.port, supervisor.process_id)
        await server.run("SET max_execution_time = 0")
        for _ in range(200):
            peer.add([NewTask("n", payload=b"a" * 100_000, deliver_at_us=1 << 50)] * 30)
            await server.run(f"SELECT id FROM {TASKS} LIMIT 1")  # Waits for the copy.
        code, growth_mb = await server.run(f"SELECT id, payload FROM {TASKS} AND attempts < 5")
        assert code == 0 and growth_mb <= DEFAULT_LIMIT_MB


async def test_query_may_stream_more_than_memory_limit(tmp_path: Path) -> None:
    async with serve(tmp_path, SMALL_LIMIT_MB) as (server, _):
        rows = f"(SELECT id FROM {TASKS}) a, (SELECT id FROM {TASKS} LIMIT 64) b"
        sql = f"SELECT MAX(LENGTH(REPEAT(CONCAT(a.id, b.id), 40))) FROM {rows}"
        assert (await server.run(sql))[0] == 0


@pytest.mark.scenario
@pytest.mark.parametrize(
    "expression",
    [
        "CAST('t' AS BINARY(70000000))",
        "CAST('t' AS BINARY(67108864))",
        "CAST('t' AS CHAR(70000000))",
        "REPEAT('a', 67108864)",
        "REPEAT('é', 40000000)",
        "REPEAT('', 99999999999)",
        "LPAD('a', 20000000, 'b')",
        "RPAD('a', 16000000, 'b')",
        "HEX(REPEAT('a', 34000000))",
        "CONCAT(REPEAT('a', 34000000), 1)",
        "CONCAT_WS(REPEAT('a', 34000000), 'a', NULL, 'c')",
        "EXPORT_SET(3, REPEAT('a', 34000000), 'b')",
        "REPLACE(REPEAT('a', 10000), 'a', REPEAT('b', 10000))",
        "REGEXP_REPLACE(REPEAT('a', 10000), 'a', REPEAT('b', 10000))",
    ],
)
def test_result_beyond_max_allowed_packet_matches_mysql(
    ours: Z4Runner, theirs: MySqlRunner, expression: str
) -> None:
    sql = f"SELECT LENGTH({expression})"
    found = ours.run_query(sql)
    expected = theirs.run_query(sql)
    assert found == expected if ours.error is None else str(expected).startswith(f"error ({ours.error.code},")
    assert [one.code for one in ours.warnings.conditions] == ([1301] if found == [(None,)] else [])
