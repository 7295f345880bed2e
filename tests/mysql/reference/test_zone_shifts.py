"""Tests that the planner, the engine and MySQL convert local times to the same timestamps.

In MySQL, an ambiguous local time means its first occurrence. A nonexistent local time means the moment at
which the clocks were set forward.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import cast
from zoneinfo import TZPATH, ZoneInfo

import pytest
from pymysql.cursors import Cursor

from tests.mysql.reference.comparison import CorpusCatalog, Z4Runner, rows_of_corpus
from tests.mysql.reference.reference_server import ReferenceServer
from tests.samples import sampled
from tests.sql.corpus import TASKS
from tests.sql.planner.world import HOUR, PlannerWorld
from tests.waiting import HANG_TIMEOUT_S
from z4sql.mysql.context import StatementContext
from z4sql.mysql.values.temporal import EPOCH, naive_text, to_utc_us, transitions
from z4sql.mysql.values.types import TableDefinition

pytestmark = [pytest.mark.system, pytest.mark.expensive]

ZONES = ("Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "Asia/Kolkata", "America/Sao_Paulo")
SECOND_US = 1_000_000
STEPS_S = [900 * step for step in range(-8, 9)] + [-1, 1, 3599, 7199]


def local_us(utc_us: int, zone: ZoneInfo) -> int:
    local = (EPOCH.replace(tzinfo=UTC) + timedelta(microseconds=utc_us)).astimezone(zone)
    return (local.replace(tzinfo=None) - EPOCH) // timedelta(microseconds=1)


def meant_us(naive_us: int, zone: ZoneInfo) -> int:
    """Return the UTC timestamp for a local time, using a binary search if that time does not exist."""
    near = datetime.fromisoformat(naive_text(naive_us, 0)).replace(tzinfo=zone)
    offset = near.utcoffset()
    assert offset is not None
    first = naive_us - offset // timedelta(microseconds=1)
    if local_us(first, zone) == naive_us:
        return first
    low, high = naive_us - 86_400 * SECOND_US, naive_us + 86_400 * SECOND_US
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (middle, high) if local_us(middle, zone) < naive_us else (low, middle)
    return high + naive_us % SECOND_US


def readings(name: str) -> list[int]:
    """Return local times to test in the time zone ``name``.

    The times are within two hours of a sample of the zone's UTC offset changes since 1990, or on one ordinary
    day.
    """
    starts = [start for start, _ in transitions(ZoneInfo(name)) if start > 20 * 365 * 86_400 * SECOND_US]
    near = [*starts[::13], *starts[-2:], 1_650_000_000 * SECOND_US]
    local_times = {local_us(at, ZoneInfo(name)) + step * SECOND_US for at in near for step in STEPS_S}
    return sorted(local_times | {at + 250_000 for at in list(local_times)[::10]})


def texts(local_times: Sequence[int]) -> list[str]:
    return [naive_text(at, 6 if at % SECOND_US else 0) for at in local_times]


@pytest.mark.parametrize("name", sampled(ZONES, 2, pytest.mark.scenario))
def test_planner_and_engine_convert_local_times_identically(name: str) -> None:
    zone, local_times = ZoneInfo(name), readings(name)
    calls = [f"UNIX_TIMESTAMP('{text}')" for text in texts(local_times)]
    folded = [to_utc_us(at, zone) for at in local_times]
    assert dict(zip(calls, folded, strict=True)) == {
        call: meant_us(at, zone) for call, at in zip(calls, local_times, strict=True)
    }
    assert engine_us(zone, calls) == folded
    moved = [f"UNIX_TIMESTAMP(CONVERT_TZ('{text}','{name}','UTC'))" for text in texts(local_times)]
    assert engine_us(ZoneInfo("UTC"), moved) == folded
    by_row = [call.replace(f"'{name}'", f"(SELECT '{name}')") for call in moved[::9]]
    assert engine_us(ZoneInfo("UTC"), by_row) == folded[::9]


def engine_us(zone: ZoneInfo, calls: Sequence[str]) -> list[int]:
    ours = Z4Runner(rows_of_corpus(1), zone)
    try:
        response = ours.run_query("SELECT " + ", ".join(calls))
        assert isinstance(response, list), ours.error
        (row,) = response
        return [round(float(cell or b"-1") * 100) * SECOND_US // 100 for cell in row]
    finally:
        ours.close()


@pytest.mark.parametrize("name", ZONES)
def test_unix_timestamp_of_a_column_is_exact_across_dst_changes(name: str, tmp_path: Path) -> None:
    starts = [start for start, _ in transitions(ZoneInfo(name))[1:]] or [1_650_000_000 * SECOND_US]
    world = PlannerWorld(tmp_path, starts[-1])
    context = StatementContext(starts[-1], ZoneInfo(name))
    where = "namespace IN ('a', 'b', 'ab') AND deliver_at > '1990-01-01'"
    try:
        for inside in ("deliver_at", "(t.deliver_at)"):
            sql = f"SELECT UNIX_TIMESTAMP({inside}) FROM tasks t WHERE {where} ORDER BY 1"
            found = world.rows(sql, planned=True, context=context)
            assert [int(cast(Decimal, row[0]) * SECOND_US) for row in found] == sorted(
                starts[-1] + at * HOUR + offset for at in range(-6, 7) for offset in range(3)
            )
            one = starts[-1] // SECOND_US + 3600
            sql = f"SELECT COUNT(*) FROM tasks t WHERE {where} AND UNIX_TIMESTAMP({inside}) = {one}"
            assert world.rows(sql, planned=True, context=context) == [(1,)]
        ordered = world.rows(
            f"SELECT id FROM tasks WHERE {where} ORDER BY deliver_at", planned=True, context=context
        )
        assert ordered == [(one,) for at in range(13) for one in world.ids[at::13]]
        for query in (
            f"SELECT DISTINCT deliver_at FROM tasks WHERE {where} ORDER BY deliver_at",
            f"SELECT DISTINCT namespace, deliver_at FROM tasks WHERE {where} ORDER BY deliver_at, 1",
            f"SELECT UNIX_TIMESTAMP(deliver_at) FROM tasks WHERE {where} GROUP BY deliver_at ORDER BY 1",
            f"SELECT ROW_NUMBER() OVER (ORDER BY deliver_at) FROM tasks WHERE {where}",
            f"SELECT MAX(deliver_at), GROUP_CONCAT(id ORDER BY deliver_at) FROM tasks WHERE {where}",
        ):
            assert world.rows(query, planned=True, context=context)
    finally:
        world.close()


@pytest.fixture(scope="module")
def cursor(reference_server: ReferenceServer) -> Iterator[Cursor]:
    """Provide a cursor on a MySQL server that has the time zones loaded."""
    with reference_server.connect() as connection, connection.cursor() as opened:
        opened.execute("USE mysql")
        for name in ZONES:
            for statement in statements_of_zone(reference_server.program, name):
                opened.execute(statement)
        yield opened


def test_mysql_converts_local_times_as_expected(cursor: Cursor) -> None:
    for name in ZONES:
        local_times = readings(name)
        cursor.execute(f"SET time_zone = '{name}'")
        cursor.execute("SELECT " + ", ".join(f"UNIX_TIMESTAMP('{text}')" for text in texts(local_times)))
        (row,) = cursor.fetchall()
        found = [round(float(cell) * 100) * SECOND_US // 100 for cell in row]
        expected = [meant_us(at, ZoneInfo(name)) for at in local_times]
        assert dict(zip(texts(local_times), found, strict=True)) == dict(
            zip(texts(local_times), expected, strict=True)
        )


BERLIN_BACK_US = 1_761_440_400 * SECOND_US
"""The end of daylight saving time in Berlin on 2025-10-26, when 03:00 becomes 02:00."""
GROUPS = (
    "SELECT deliver_at, COUNT(*), UNIX_TIMESTAMP(deliver_at) FROM tasks GROUP BY deliver_at",
    "SELECT deliver_at AS t, id, MAX(deliver_at) FROM tasks GROUP BY t, 2",
    "SELECT DISTINCT deliver_at FROM tasks",
    "SELECT DISTINCT id, deliver_at FROM tasks ORDER BY deliver_at DESC, id",
    "SELECT COUNT(DISTINCT deliver_at), COUNT(DISTINCT deliver_at, created_at) FROM tasks",
    "SELECT MIN(deliver_at), MAX(deliver_at), UNIX_TIMESTAMP(MAX(deliver_at)) FROM tasks",
    "SELECT deliver_at, COUNT(*) FROM tasks GROUP BY deliver_at WITH ROLLUP",
    "SELECT id, COUNT(*) OVER (PARTITION BY deliver_at), RANK() OVER (ORDER BY deliver_at) FROM tasks",
    "SELECT a.id, b.id FROM tasks a JOIN tasks b ON a.deliver_at = b.deliver_at",
    "SELECT a.id, b.id FROM tasks a JOIN tasks b ON a.deliver_at < b.created_at",
    "SELECT COUNT(*) FROM tasks WHERE deliver_at = created_at",
    "SELECT DATE_FORMAT(deliver_at, '%H:%i') AS h, COUNT(*) FROM tasks GROUP BY h ORDER BY h",
)
BY_THE_CLOCK = frozenset(GROUPS[at] for at in (0, 2, 4, 8, 9, 10))


class InstantCatalog(CorpusCatalog):
    """A catalog whose time columns are TIMESTAMPs, as in the real catalog."""

    def table(self, database: str, name: str) -> TableDefinition | None:
        return TASKS if name == TASKS.name else None


@pytest.fixture(scope="module")
def around_back(cursor: Cursor) -> Iterator[Z4Runner]:
    """Load tasks from around the end of daylight saving time in Berlin into z4 and MySQL."""
    rows = rows_of_corpus(24)
    cursor.execute("DROP DATABASE IF EXISTS instants")
    cursor.execute("CREATE DATABASE instants CHARACTER SET utf8mb4 COLLATE utf8mb4_bin")
    cursor.execute("USE instants")
    cursor.execute("SET time_zone = '+00:00'")
    columns = "id TEXT, deliver_at TIMESTAMP(6) NOT NULL, created_at TIMESTAMP(6) NOT NULL"
    cursor.execute(f"CREATE TABLE tasks ({columns})")
    for at, row in enumerate(rows):
        row["deliver_at"] = BERLIN_BACK_US + (at % 7 - 4) * 1800 * SECOND_US
        row["created_at"] = BERLIN_BACK_US + (at % 5 - 2) * 1800 * SECOND_US
        moments = naive_text(row["deliver_at"]), naive_text(row["created_at"])
        cursor.execute("INSERT INTO tasks VALUES (%s, %s, %s)", (row["id"], *moments))
    cursor.execute("SET time_zone = 'Europe/Berlin'")
    ours = Z4Runner(rows, ZoneInfo("Europe/Berlin"))
    ours.catalog = InstantCatalog()
    yield ours
    ours.close()
    cursor.execute("DROP DATABASE instants")


@pytest.mark.parametrize("sql", GROUPS)
def test_timestamp_grouping_matches_mysql_when_dst_ends(
    cursor: Cursor, around_back: Z4Runner, sql: str
) -> None:
    """When daylight saving time ends, GROUP BY on a timestamp gives the same groups as in MySQL.

    Rows must be grouped by their actual time, because local times repeat when the clocks are set back.
    """
    if sql in BY_THE_CLOCK:
        pytest.skip("MySQL takes two tasks that are an hour apart for tasks of one time")
    cursor.execute(sql)
    expected = [tuple(None if cell is None else cell.encode() for cell in row) for row in cursor.fetchall()]
    found = around_back.run_query(sql)
    assert not isinstance(found, str), around_back.error
    assert sorted(found, key=repr) == sorted(expected, key=repr)
    if "ORDER BY id" in sql:
        assert found == expected


def statements_of_zone(program: str, name: str) -> list[str]:
    """Return the statements that load time zone ``name`` into the MySQL server ``program``."""
    tool = shutil.which("mysql_tzinfo_to_sql", path=f"{Path(program).parent}:{os.environ['PATH']}")
    if tool is None:
        pytest.skip("mysql_tzinfo_to_sql is neither beside the server nor on the path")
    # MySQL finds no transitions in the slim TZif files that conda's Python uses, so prefer the system's.
    folders = "/usr/share/zoneinfo", *TZPATH
    path = next(path for folder in folders if (path := Path(folder) / name).exists())
    completed = subprocess.run(
        [tool, str(path), name], check=True, capture_output=True, timeout=HANG_TIMEOUT_S, text=True
    )
    return [one for one in completed.stdout.split(";\n") if one.startswith(("INSERT", "SET @time_zone_id"))]
