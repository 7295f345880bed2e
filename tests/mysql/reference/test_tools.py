"""Compares z4 with MySQL on the statements that common tools send.

Column names, errors and row counts must match. The rows must match unless they are specific to the server.
"""

import asyncio
import re
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import pymysql
import pytest

from tests.mysql.front_driver import NOW_US
from tests.mysql.reference.reference_server import ReferenceServer
from tests.sql.tool_results import (
    DBEAVER_TRACE,
    TOOLS,
    Statement,
    create_front,
    drain,
    filled_machine,
    statements,
)
from z4sql.mysql.dictionary.catalog import SYSTEM_TABLES
from z4sql.mysql.statements.frontend import Front
from z4sql.sql.catalog.z4_tables import TASKS

pytestmark = pytest.mark.system

FILLED = {
    "tasks": f"SELECT {', '.join(column.name for column in TASKS.columns)} FROM tasks"
    " WHERE namespace LIKE '%' AND deliver_at > '2000-01-01'",
    "namespaces": "SELECT * FROM namespaces",
}
NOT_COMPARED = re.compile(
    # Statements that need a binary log or replicas, use older syntax, or are specific to z4.
    r"(?i)\s*(flush|explain|help|prepare|set statement|show (binary|slave|master|replica))\b"
    r"|.*\b(mysql\.proc|show grants|get_lock|explain (extended|partitions)|tx_isolation|tx_read_only|"
    r"max_statement_time|have_partitioning|savepoint|session_track_system_variables|select \$\$)|.*\{fn "
    r"|.*(`search`|\bfrom search\b|\bhelp '|\bz4_(consistency|lag_ms)\b|\bmedian\(|\bexplanation from\b)",
    re.DOTALL,
)
"""A pattern for the statements whose results are not compared with MySQL's.

Statements that fail with error 1298 (unknown time zone) are also skipped, because MySQL 9.7 has no time zones
until they are loaded.
"""
OF_THE_SERVER = re.compile(
    r"(?i).*(@@|version|user|connection_id|row_count|now\(|timestamp|convert_tz|data_length|innodb_|"
    r"\b(processlist|variables|status like|status;?$|engines|plugins|privileges|collations?|charset|"
    r"character[_ ]sets?|keywords|columns$|performance_schema|open tables|time_zone_name|explain|mysql|"
    r"routine_schema,routine_name)\b)",
    re.DOTALL,
)
"""A pattern for statements whose rows describe the server itself, and so differ between z4 and MySQL."""
COLUMNS_OF_THE_SERVER = frozenset(
    {
        *("rows", "table_rows", "avg_row_length", "data_length", "index_length", "size", "n", "cardinality"),
        *("create_time", "update_time", "is_updatable"),
    }
)
_SAMPLE = frozenset({"command_line", "dbeaver", DBEAVER_TRACE, "dump", "grafana", "python"})
"""The client tools whose statements CI checks. `make test-scenarios` checks those of all tools."""
OURS = re.compile(r"(?i)\b(from|table|oj)\s+(`?z4`?\.)?`?(tasks|namespaces)\b")
_HAS_TIMES_OF_A_VIEW = re.compile(
    r"(?i)select (x\.\*|\*|deliver_at, count\(\*\))\sfrom (z4\.)?(all_tasks|finished_last)"
)
"""A pattern for the queries on views that return times or bytes, which the corpus has in Python's format."""


@dataclass
class QueryOutcome:
    """A statement's result in MySQL. ``outcome`` is ``rows``, ``ok`` or an error code."""

    outcome: str | int
    names: list[str] = field(default_factory=list)
    rows: list[list[str | None]] = field(default_factory=list)


class Reference:
    """A MySQL server with z4's tables, two of them filled. Each statement runs in a new session."""

    def __init__(self, server: ReferenceServer) -> None:
        self._server = server
        self._has_traced_tasks: bool | None = None

    def run(self, sql: str) -> None:
        with self._server.connect() as connection, connection.cursor() as cursor:
            cursor.execute("CREATE DATABASE IF NOT EXISTS z4 CHARACTER SET utf8mb4")
            cursor.execute("USE z4")
            cursor.execute(sql)

    async def load_tasks(self, tool: str, directory: Path) -> None:
        """Fill the tables with the tasks for the statements of ``tool``, unless they already have them."""
        needs_traced_tasks = tool == DBEAVER_TRACE
        if self._has_traced_tasks == needs_traced_tasks:
            return

        with filled_machine(directory, tool) as machine:
            async with create_front(machine) as front:
                await self._fill(front)
        self._has_traced_tasks = needs_traced_tasks

    async def _fill(self, front: Front) -> None:
        session = front.open_session(1, "root", "localhost", "z4", {})
        self.run("DROP DATABASE IF EXISTS z4")
        listed = await drain(await front.execute(session, "SHOW FULL TABLES"))
        assert listed is not None
        # Create views last, because they depend on a table, and recent_failures depends on all_tasks.
        for table, _ in sorted(listed[1], key=lambda row: (row[1], row[0] == "recent_failures")):
            displayed = await drain(await front.execute(session, f"SHOW CREATE TABLE z4.{table}"))
            assert displayed is not None
            definition = str(displayed[1][0][1])
            self.run(definition)
        for table, query in FILLED.items():
            found = await drain(await front.execute(session, query))
            assert found is not None and found[1]
            names, placeholders = ", ".join(one.name for one in found[0]), ", ".join(["%s"] * len(found[0]))
            insert = f"INSERT INTO z4.{table} ({names}) VALUES ({placeholders})"  # noqa: S608
            with self._server.connect() as connection, connection.cursor() as cursor:
                cursor.executemany(insert, found[1])

    def run_query(self, statement: Statement) -> QueryOutcome:
        with self._server.connect() as connection, connection.cursor() as cursor:
            cursor.execute("USE z4")
            cursor.execute(f"SET timestamp = {NOW_US // 1_000_000}")
            for sql in statement.before:
                with suppress(pymysql.err.MySQLError):
                    cursor.execute(sql)
            try:
                cursor.execute(statement.sql)
            except pymysql.err.MySQLError as error:
                return QueryOutcome(int(error.args[0]))
            if cursor.description is None:
                return QueryOutcome("ok")
            names = [column[0] for column in cursor.description]
            return QueryOutcome("rows", names, [[_text(cell) for cell in row] for row in cursor.fetchall()])


def _text(cell: object) -> str | None:
    """Convert a cell to the string form in which both sides are compared."""
    if cell is None:
        return None
    return cell.decode(errors="replace") if isinstance(cell, bytes) else str(cell)


@pytest.fixture(scope="module")
def reference(reference_server: ReferenceServer) -> Reference:
    return Reference(reference_server)


def difference(statement: Statement, theirs: QueryOutcome) -> str | None:
    if statement.outcome != theirs.outcome:
        return f"{statement.outcome} instead of {theirs.outcome}"
    if statement.columns is None:
        return None
    if statement.columns != theirs.names:
        return f"{statement.columns} instead of {theirs.names}"
    if OF_THE_SERVER.match(statement.sql):
        return None
    displayed = statement.count if statement.rows is None else len(statement.rows)
    if displayed != len(theirs.rows):
        return f"{displayed} rows instead of {len(theirs.rows)}"
    if statement.rows is None or OURS.search(statement.sql) or _HAS_TIMES_OF_A_VIEW.search(statement.sql):
        return None  # tests/mysql/reference/test_differential.py compares the rows of z4's tables.
    compared = [at for at, name in enumerate(theirs.names) if name.lower() not in COLUMNS_OF_THE_SERVER]
    own, others = (
        sorted(([_text(row[at]) for at in compared] for row in rows), key=str)
        for rows in (statement.rows, theirs.rows)
    )
    return None if own == others else f"{own} instead of {others}"


@pytest.mark.parametrize(
    "tool", [tool if tool in _SAMPLE else pytest.param(tool, marks=pytest.mark.scenario) for tool in TOOLS]
)
@pytest.mark.scenario_after(1)
def test_tool_statements_match_mysql(reference: Reference, tool: str, tmp_path: Path) -> None:
    asyncio.run(reference.load_tasks(tool, tmp_path))

    wrong, compared = [], 0
    for one in statements(tool):
        if one.outcome in (1104, 1290):
            continue
        if one.before and one.sql.endswith("SHOW WARNINGS"):
            continue  # MySQL lacks z4's warnings about conditions that cannot match.
        theirs = reference.run_query(one)
        if NOT_COMPARED.match(one.sql) or theirs.outcome == 1298:
            continue
        compared += 1
        mismatch = difference(one, theirs)
        if mismatch is not None:
            wrong.append(f"{one.sql}: {mismatch}")
    assert wrong == []
    assert compared


_ONLY_BEFORE_MYSQL_8 = {("mysql", "proc")}
_DEFINITIONS = """
SELECT table_schema, table_name, column_name, column_type, is_nullable FROM information_schema.columns
WHERE table_schema IN ('information_schema', 'mysql', 'performance_schema')
ORDER BY table_schema, table_name, ordinal_position
"""


def test_system_tables_are_defined_as_in_mysql(reference: Reference, tmp_path: Path) -> None:
    asyncio.run(reference.load_tasks("", tmp_path))

    theirs: dict[tuple[str, str], list[tuple[str, str, bool]]] = defaultdict(list)
    for database, table, name, column_type, nullable in reference.run_query(
        Statement(_DEFINITIONS, "rows")
    ).rows:
        theirs[str(database), str(table)].append((str(name), str(column_type), nullable == "YES"))
    own = {
        (database, table.name): [
            (column.name, column.column_type, column.nullable) for column in table.columns
        ]
        for database in ("information_schema", "mysql", "performance_schema")
        for table in SYSTEM_TABLES[database]
        if (database, table.name) not in _ONLY_BEFORE_MYSQL_8
    }
    assert own == theirs
