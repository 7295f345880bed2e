"""Tests of the SQL process with a peer and real clients: replication, restarts and shutdown."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from datetime import datetime
from pathlib import Path

import pymysql
import pytest

from tests.sql.feeding_peer import FeedingPeer, sql_process
from tests.sql.planner_tables import us
from tests.sql.process_tree import list_descendants, measure_cpu_s
from tests.waiting import HANG_TIMEOUT_S, until
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.sql import watchdog
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.sql.options import OPTIONS_VARIABLE, ProcessOptions
from z4sql.sql.watchdog import Watchdog
from z4sql.tasks.formats.model import NewTask

pytestmark = pytest.mark.system

DAY = us("2022-04-16")
QUESTION = (
    "SELECT * FROM tasks WHERE namespace='welcome_emails' "
    "AND deliver_at BETWEEN '2022-04-16' AND '2022-04-17' "
    "AND JSON_EXTRACT(metadata,'$.user_id')='newuser@example.com'"
)

WITH_ENDLESS_PLANNING = """
import sys, threading

import z4sql.sql.__main__ as entry_point
from z4sql.sql.executor.executor import MAX_SHORT_CHARACTERS, QueryService

def build_query(self, query, text, *arguments, original=QueryService._build_query):
    if len(text) > MAX_SHORT_CHARACTERS:
        threading.Event().wait()
    return original(self, query, text, *arguments)

QueryService._build_query = build_query
sys.exit(entry_point.main())
"""
"""A SQL process that never finishes planning a long statement. Planning cannot be interrupted."""


async def run_sql(port: int, *statements: str) -> list[tuple[object, ...]]:
    """Run ``statements`` with PyMySQL and return the rows of the last one."""

    def run() -> list[tuple[object, ...]]:
        connection = pymysql.connect(
            host="127.0.0.1",
            port=port,
            user="root",
            database="z4",
            read_timeout=HANG_TIMEOUT_S,
            connect_timeout=HANG_TIMEOUT_S,
        )
        try:
            with connection.cursor() as cursor:
                for statement in statements:
                    cursor.execute(statement)
                return list(cursor.fetchall())
        finally:
            connection.close()

    return await asyncio.to_thread(run)


def fill(peer: FeedingPeer) -> str:
    peer.add([NewTask("welcome_emails", {"user_id": f"u{at}"}, b"", DAY + at) for at in range(100)])
    (task_id,) = peer.add(
        [NewTask("welcome_emails", {"user_id": "newuser@example.com"}, b"hi", DAY + 3_600_000_000)]
    )
    return task_id


async def test_bounded_query_succeeds_and_unbounded_queries_are_rejected(tmp_path: Path) -> None:
    async with sql_process(tmp_path) as (peer, supervisor):
        task_id = fill(peer)
        (row,) = await run_sql(supervisor.port, QUESTION)
        assert row[:5] == (
            "welcome_emails",
            task_id,
            datetime(2022, 4, 16, 1),
            '{"user_id": "newuser@example.com"}',
            b"hi",
        )
        for sql, missing in (
            ("SELECT * FROM tasks WHERE namespace='welcome_emails'", "deliver_at"),
            ("SELECT * FROM tasks WHERE deliver_at BETWEEN '2022-04-16' AND '2022-04-17'", "namespace"),
        ):
            with pytest.raises(pymysql.MySQLError) as caught:
                await run_sql(supervisor.port, "SET SQL_BIG_SELECTS = 1", sql)
            code, message = caught.value.args
            assert code == 1104
            assert message.startswith(f"Query on 'tasks' requires a filter on {missing}. ")
            assert f"Suggested query: {sql} AND {missing} " in message


async def test_preview_is_allowed_up_to_the_configured_limit(tmp_path: Path) -> None:
    async with sql_process(tmp_path, preview_rows=1) as (peer, supervisor):
        fill(peer)
        assert len(await run_sql(supervisor.port, "SELECT * FROM tasks LIMIT 1")) == 1
        with pytest.raises(pymysql.MySQLError) as caught:
            await run_sql(supervisor.port, "SELECT * FROM tasks LIMIT 2")
        assert caught.value.args[0] == 1104


async def test_the_copy_follows_what_the_peer_applies(tmp_path: Path) -> None:
    async with sql_process(tmp_path) as (peer, supervisor):
        fill(peer)
        count = "SELECT COUNT(*) FROM tasks WHERE namespace = 'n' AND deliver_at >= '2022-01-01'"
        for expected in (1, 2, 3):
            peer.add([NewTask("n", deliver_at_us=DAY)])
            found = await run_sql(supervisor.port, count)
            assert found == [(expected,)]


async def test_information_schema_lists_the_z4_tables(tmp_path: Path) -> None:
    async with sql_process(tmp_path) as (_, supervisor):
        found = await run_sql(
            supervisor.port,
            "SELECT TABLE_NAME FROM information_schema.TABLES WHERE TABLE_SCHEMA = 'z4' ORDER BY TABLE_NAME",
        )
        assert [name for (name,) in found] == sorted(table.name for table in Z4Catalog().tables("z4"))


async def test_json_search_with_a_costly_pattern_does_not_block_other_queries(tmp_path: Path) -> None:
    search = "SELECT JSON_SEARCH(JSON_ARRAY(REPEAT('a', 1000000)), 'one', CONCAT('%', {}, 'b%'))"
    async with sql_process(tmp_path, max_queries=1) as (_, supervisor):
        assert await run_sql(supervisor.port, search.format("REPEAT('a%', 20)")) == [(None,)]
        with pytest.raises(pymysql.OperationalError, match="3024"):
            costly = search.format("REPEAT('a_', 50000)")
            await run_sql(supervisor.port, "SET max_execution_time = 1000", costly)
        assert await run_sql(supervisor.port, QUESTION) == []


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        pytest.param(" " * 60 + "-- a comment\nSELECT 1", [(1,)], id="indentation"),
        pytest.param("/**/" * 60 + "(SELECT 1)", [(1,)], id="comments"),
        pytest.param(f"SELECT '{'0' * 200_000}x' + 1", [(1,)], id="number"),
        pytest.param(f"SELECT STR_TO_DATE('{'1' * 60}x', '{'%#' * 30}%Y-')", [(None,)], id="date format"),
        pytest.param("SELECT 'a' REGEXP REPEAT('[', 200000)", 3700, id="regular expression"),
        pytest.param(r"""SELECT JSON_DEPTH(CONCAT('"', REPEAT('[\\"', 200000)))""", 3141, id="JSON"),
    ],
)
async def test_repetitive_text_does_not_freeze_the_process(
    tmp_path: Path, statement: str, expected: object
) -> None:
    """A regular expression that backtracks over such text holds the GIL, so that no timeout can fire."""
    async with sql_process(tmp_path) as (_, supervisor):
        try:
            found = await run_sql(supervisor.port, statement)
        except pymysql.MySQLError as error:
            found = error.args[0]
        assert found == expected
        assert await run_sql(supervisor.port, "SELECT 2") == [(2,)]


async def test_huge_numbers_do_not_freeze_the_process(tmp_path: Path) -> None:
    async with sql_process(tmp_path) as (_, supervisor):
        rounded = "SELECT ROUND(1.5, '1e9999999'), TRUNCATE(1.5e0, '1e9999999'), ROUND(1.5, '-1e9999999')"
        assert await run_sql(supervisor.port, rounded) == [(1.5, 1.5, 0)]
        assert await run_sql(supervisor.port, "SELECT 'a' REGEXP 'a{1,5000000}'") == [(1,)]
        for pattern, code in (
            ("a{50000000}", ErrorCode.REGEX_NUMBER_TOO_BIG),
            ("a{4000000000,}", ErrorCode.REGEX_NUMBER_TOO_BIG),
            ("a{90000}" * 400, ErrorCode.REGEXP_PATTERN_TOO_BIG),
            ("(a{90000,}){200}", ErrorCode.REGEXP_PATTERN_TOO_BIG),
        ):
            with pytest.raises(pymysql.MySQLError) as caught:
                await run_sql(supervisor.port, f"SELECT 'a' REGEXP '{pattern}'")
            assert caught.value.args[0] == code


async def test_frozen_process_and_one_that_ignores_a_timeout_are_restarted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    events, on_event = [], Watchdog.on_event

    def freeze_after_opening(self: Watchdog, message: dict[str, object]) -> None:
        events.append(message["event"])
        with monkeypatch.context() as patch:
            if "sql_checkpoint_opened" in events and not supervisor.restarts:
                with suppress(ProcessLookupError):
                    supervisor._process.send_signal(signal.SIGSTOP)
                patch.setattr(watchdog, "_RESPONSE_TIMEOUT_S", 0)
            on_event(self, message)

    monkeypatch.setattr(watchdog, "_CANCELLATION_TIMEOUT_S", 0)
    search = f"{QUESTION} AND id <> '{'a' * 5_000}'"
    async with sql_process(tmp_path) as (peer, supervisor):
        supervisor._command = (sys.executable, "-c", WITH_ENDLESS_PLANNING)
        await run_sql(supervisor.port, QUESTION)
        monkeypatch.setattr(Watchdog, "on_event", freeze_after_opening)
        peer.feed.renew()
        await until(lambda: supervisor.restarts == 1 and supervisor.running)
        assert events[events.index("sql_checkpoint_opened") - 1] == "sql_checkpoint_opening"
        with pytest.raises(pymysql.OperationalError):
            await run_sql(supervisor.port, "SET max_execution_time = 2000", search)
        await until(lambda: supervisor.restarts == 2)
        assert await run_sql(supervisor.port, QUESTION) == []


async def test_killed_process_is_restarted_without_affecting_the_peer(tmp_path: Path) -> None:
    async with sql_process(tmp_path) as (peer, supervisor):
        fill(peer)
        assert len(await run_sql(supervisor.port, QUESTION)) == 1
        for restarts in (1, 2):
            former = supervisor.process_id
            assert former is not None
            os.kill(former, signal.SIGKILL)
            await until(lambda: not supervisor.running)
            # The client connects while no process is ready, and must wait instead of being refused.
            assert len(await run_sql(supervisor.port, QUESTION)) == 1
            await until(lambda restarts=restarts: supervisor.restarts == restarts and supervisor.running)
            assert supervisor.process_id != former
        assert len(list((tmp_path / "sql").iterdir())) == 1, "the replicas of killed processes are deleted"


async def test_only_work_that_can_run_for_long_has_a_lower_priority(tmp_path: Path) -> None:
    """Heavy queries must not delay the peer's heartbeats, and short ones must not wait for its writes."""
    normal = os.nice(0)
    low = min(normal + 5, 19)
    async with sql_process(tmp_path) as (_, supervisor):
        await run_sql(supervisor.port, "SELECT COUNT(DISTINCT HEX(id)) FROM all_tasks")
        pid = supervisor.process_id
        threads = [int(path.name) for path in Path(f"/proc/{pid}/task").iterdir()]

        assert os.getpriority(os.PRIO_PROCESS, pid) == normal
        assert {os.getpriority(os.PRIO_PROCESS, one) for one in list_descendants(pid)} == {low}
        low_threads = [one for one in threads if os.getpriority(os.PRIO_PROCESS, one) == low]
        assert len(low_threads) >= ProcessOptions.__dataclass_fields__["max_queries"].default


async def test_process_exits_when_its_peer_closes_stdin(tmp_path: Path) -> None:
    async with sql_process(tmp_path) as (_, supervisor):
        process = supervisor._process
        assert process is not None and process.stdin is not None
        process.stdin.close()
        assert await asyncio.wait_for(process.wait(), HANG_TIMEOUT_S) == 0


async def test_process_writes_only_json_logs_on_shutdown(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    async with sql_process(tmp_path):
        pass
    output = capfd.readouterr().err
    assert "sql_stopped" in output
    assert all(line.startswith("{") for line in output.splitlines()), output


async def test_process_exits_cleanly_during_a_query_that_duckdb_cannot_interrupt(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    # DuckDB does not check for interruptions within one call of a function.
    search = "SELECT REPEAT('a', 4000000) LIKE CONCAT('%', REPEAT('a_', 20000), 'b%')"
    async with sql_process(tmp_path) as (_, supervisor):
        process = supervisor._process
        assert process is not None
        running = asyncio.create_task(run_sql(supervisor.port, search))
        await until(lambda: any(measure_cpu_s(pid) > 0.2 for pid in list_descendants(process.pid)[1:]))
    with pytest.raises(pymysql.OperationalError):
        await running

    output = capfd.readouterr().err
    assert all(line.startswith("{") for line in output.splitlines()), output
    assert process.returncode == 0


def test_process_exits_cleanly_when_its_peer_exits_during_startup(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    words = [sys.executable, "-m", "z4sql.sql"]
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = ProcessOptions(tmp_path / "feed", (listener.fileno(),))
        done = subprocess.run(
            words,
            env=os.environ | {OPTIONS_VARIABLE: options.encode()},
            pass_fds=options.listener_fds,
            input=b"",
            stdout=writing,
            stderr=subprocess.PIPE,
            timeout=HANG_TIMEOUT_S,
            check=False,
        )
    os.close(writing)
    assert done.returncode == 0 and b"Traceback" not in done.stderr, done.stderr
