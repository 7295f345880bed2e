"""Helpers for running the same query over the same rows in z4's engine and in MySQL."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, tzinfo
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pymysql

from tests.mysql.local_engine import LocalEngine
from tests.mysql.reference.reference_server import ReferenceServer
from tests.sql.corpus import TASKS, generated_rows
from z4sql.mysql.binder.bind import bind
from z4sql.mysql.context import Catalog, StatementContext
from z4sql.mysql.errors import SqlError
from z4sql.mysql.lowering.statement import Lowered, lower
from z4sql.mysql.parser.grammar import parse
from z4sql.mysql.values.text_encoding import render_text
from z4sql.mysql.values.types import Kind, ResultColumn, SqlType, TableDefinition
from z4sql.mysql.values.warnings import Warnings, collect_warnings
from z4sql.sql.executor.task_lowering import TaskLowering
from z4sql.tasks.formats.record import metadata_json

CORPUS = Path(__file__).resolve().parents[2] / "corpus" / "gen_tasks.py"
NOW = datetime(2026, 3, 5, 12, 34, 56, tzinfo=UTC)
SQL_MODE = (
    "ONLY_FULL_GROUP_BY,STRICT_TRANS_TABLES,NO_ZERO_IN_DATE,NO_ZERO_DATE,ERROR_FOR_DIVISION_BY_ZERO,"
    "NO_ENGINE_SUBSTITUTION"
)
"""MySQL's default SQL mode."""
TABLE = """\
CREATE TABLE tasks (
    namespace varchar(255) not null, id varchar(255) not null,
    deliver_at datetime(6) not null, created_at datetime(6) not null, last_retry datetime(6) null,
    metadata json, payload longblob
)"""
SESSION = (f"SET sql_mode = '{SQL_MODE}'", "SET collation_connection = utf8mb4_0900_ai_ci")

Row = tuple[bytes | None, ...]
QueryResult = list[Row] | str
"""Rows in text protocol encoding, or a string that starts with ``error``."""


class CorpusCatalog:
    """A catalog with one table, which is defined like the table in MySQL that results are compared with.

    Its time columns are DATETIME values without a time zone.
    """

    def databases(self) -> list[str]:
        return ["z4"]

    def table(self, database: str, name: str) -> TableDefinition | None:
        clock = SqlType(Kind.DATETIME, scale=6)
        columns = [
            replace(one, type=clock) if one.type.kind is Kind.TIMESTAMP else one for one in TASKS.columns
        ]
        known = (database.lower(), name) == ("z4", "tasks")
        return replace(TASKS, columns=tuple(columns)) if known else None

    def tables(self, database: str) -> list[TableDefinition]:
        return []


def corpus_rows(rows: Sequence[dict[str, Any]]) -> pa.Table:
    """Convert generated rows to an Arrow table with the columns of `TASKS`."""
    columns = {column.name: [row[column.name] for row in rows] for column in TASKS.columns}
    columns["metadata"] = [metadata_json(metadata).decode() for metadata in columns["metadata"]]
    kinds = {Kind.TIMESTAMP: pa.timestamp("us"), Kind.BINARY: pa.binary()}
    return pa.table(
        {
            one.name: pa.array(columns[one.name], kinds.get(one.type.kind, pa.string()))
            for one in TASKS.columns
        }
    )


def printed_rows(engine: LocalEngine, table: pa.Table, lowered: Lowered) -> list[Row]:
    """Run a query that has been translated for the engine, and return its rows as text.

    Every table that the query ``lowered`` reads is replaced with the Arrow table ``table``.
    """
    sources = {name: table.select(use.columns or ("namespace",)) for name, use in lowered.sources.items()}
    running = engine.run(lowered.sql, sources)
    rows: list[Row] = []
    try:
        for batch in running.batches():
            cells = [
                render_text(column, result.type).to_pylist()
                for column, result in zip(batch.columns, lowered.columns, strict=True)
            ]
            rows += zip(*cells, strict=True)
    finally:
        running.close()
    return rows


class Z4Runner:
    """A runner that executes queries on the generated test rows with z4's SQL engine."""

    def __init__(self, rows: Sequence[dict[str, Any]], zone: tzinfo = UTC) -> None:
        self._table: pa.Table = corpus_rows(list(rows))
        self._engine = LocalEngine()
        self.catalog: Catalog = CorpusCatalog()
        self.context = StatementContext(int(NOW.timestamp()) * 1_000_000, zone)
        self.headers: tuple[ResultColumn, ...] = ()
        self.error: SqlError | None = None
        self.warnings = Warnings()

    @property
    def types(self) -> tuple[Kind, ...]:
        return tuple(column.type.kind for column in self.headers)

    def run_query(self, sql: str) -> QueryResult:
        """Run ``sql`` and return its rows, or the string "error" if it fails.

        The details are stored in the attributes ``error``, ``headers`` and ``warnings``.
        """
        self.error, self.headers, self.warnings = None, (), Warnings()
        try:
            with collect_warnings(self.warnings):
                return self._rows(sql)
        except SqlError as error:
            self.error = error
            return "error"

    def _rows(self, sql: str) -> list[Row]:
        lowered = lower(bind(parse(sql), self.catalog, self.context.database), TaskLowering(self.context))
        self.headers = lowered.columns
        return printed_rows(self._engine, self._table, lowered)

    def close(self) -> None:
        self._engine.close()


class MySqlRunner:
    """A runner that executes queries in MySQL, on a table that holds the generated test rows."""

    def __init__(self, server: ReferenceServer, rows: Sequence[dict[str, Any]]) -> None:
        self._connection = server.connect()
        with self._connection.cursor() as cursor:
            cursor.execute("DROP DATABASE IF EXISTS z4")
            cursor.execute("CREATE DATABASE z4 CHARACTER SET utf8mb4 COLLATE utf8mb4_0900_bin")
            cursor.execute("USE z4")
            cursor.execute(TABLE)
            cursor.execute("SET time_zone = '+00:00'")
            for statement in SESSION:
                cursor.execute(statement)
            cursor.execute(f"SET timestamp = {int(NOW.timestamp())}")
            self._insert(cursor, rows)

    def _insert(self, cursor: Any, rows: Sequence[dict[str, Any]]) -> None:
        def instant(value: int | None) -> str | None:
            if value is None:
                return None
            seconds, micros = divmod(value, 1_000_000)
            return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S}.{micros:06d}"

        values = [
            (
                row["namespace"],
                row["id"],
                instant(row["deliver_at"]),
                instant(row["created_at"]),
                instant(row["last_retry"]),
                metadata_json(row["metadata"]).decode(),
                row["payload"],
            )
            for row in rows
        ]
        cursor.executemany("INSERT INTO tasks VALUES (%s, %s, %s, %s, %s, %s, %s)", values)

    def run_query(self, sql: str) -> QueryResult:
        with self._connection.cursor() as cursor:
            try:
                cursor.execute(sql)
            except (pymysql.err.MySQLError, ValueError) as error:
                return f"error {error}"
            return [
                tuple(cell.encode() if isinstance(cell, str) else cell for cell in row)
                for row in cursor.fetchall()
            ]

    def headers(self, sql: str) -> list[tuple[str, int, bool]]:
        """Run ``sql`` and return the name, type and nullability of each column."""
        with self._connection.cursor() as cursor:
            cursor.execute(sql)
            return [
                (name, type_, bool(is_nullable)) for name, type_, *_, is_nullable in cursor.description or ()
            ]

    def warnings(self) -> list[tuple[int, str]]:
        """Return the codes and messages of the last query's warnings."""
        with self._connection.cursor() as cursor:
            cursor.execute("SHOW WARNINGS")
            return [(int(code), message) for _, code, message in cursor.fetchall()]

    def close(self) -> None:
        self._connection.close()


def rows_of_corpus(count: int) -> list[dict[str, Any]]:
    """Return about ``count`` deterministic rows that contain many edge cases."""
    return generated_rows(CORPUS, count, 4242)


def same(one: bytes | None, other: bytes | None, kind: Kind) -> bool:
    """Return True if two cells match. Decimals compare by value, and doubles to 12 digits."""
    if one == other:
        return True
    if one is None or other is None or kind not in (Kind.DOUBLE, Kind.DECIMAL):
        return False
    try:
        left, right = Decimal(one.decode()), Decimal(other.decode())
    except ArithmeticError:
        return False
    if kind is Kind.DECIMAL:
        return left == right
    return abs(left - right) <= max(abs(left), abs(right)) * Decimal("1e-12")
