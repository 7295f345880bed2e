"""Parses EXPLAIN statements, and presents a plan in the requested format."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from sqlglot import exp

from z4sql.mysql.errors import (
    Unsupported,
    mysql_error,
)
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.parser.tokens import QUERY_WORDS, Cursor, Statement, read_statement, reject_unsupported
from z4sql.mysql.result import ResultSet
from z4sql.mysql.statements.fixed_results import (
    INT,
    LONG_TEXT,
    TEXT,
    result_set,
)
from z4sql.mysql.values.types import Kind, ResultColumn, SqlType
from z4sql.mysql.values.warnings import RaisedCondition


class PlanFormat(Enum):
    """An output format of EXPLAIN."""

    TRADITIONAL = "TRADITIONAL"
    JSON = "JSON"
    TREE = "TREE"


@dataclass(slots=True, frozen=True)
class Explain:
    """A parsed EXPLAIN statement: the query, the output format, and whether ANALYZE was specified."""

    query: Statement
    format: PlanFormat
    analyze: bool


_HEADERS = (
    *("id", "select_type", "table", "partitions", "type", "possible_keys", "key", "key_len", "ref"),
    *("rows", "filtered", "Extra"),
)
_TYPES = {"id": INT, "rows": INT, "filtered": SqlType(Kind.DOUBLE), "Extra": LONG_TEXT}


def read_explain(source: Statement) -> Explain | None:
    """Parse an EXPLAIN or DESCRIBE statement. Return None if it describes a table instead of a query.

    Raises:
        ReadOnly: If the statement to explain is a write (1290).
        SqlSyntaxError: If the statement is malformed (1064).
    """
    cursor = Cursor(source, 1)
    requested_format: PlanFormat | None = None
    analyze = False
    while True:
        if cursor.accept("ANALYZE"):
            analyze = True
        elif cursor.accept("FORMAT"):
            if not cursor.symbol("="):
                raise cursor.problem()
            requested_format = _format(cursor.name())
        elif not cursor.accept_any("EXTENDED", "PARTITIONS"):
            break
    if cursor.finished:
        raise cursor.problem()

    if source.value(cursor.at) == "(" or cursor.word in QUERY_WORDS:
        query = read_statement(cursor.rest(), source.modes)
        default_format = PlanFormat.TREE if analyze else PlanFormat.TRADITIONAL
        return Explain(query, requested_format or default_format, analyze)

    # What follows is either a table name or a statement that cannot be explained. Options apply only to a
    # statement, and a single word is a table name even if it could start one.
    has_options = cursor.at > 1
    if source.word(cursor.at + 1) not in ("", "LIKE") or has_options:
        reject_unsupported(source, cursor.at)
    if cursor.accept("FOR", "CONNECTION"):
        raise Unsupported("This version of MySQL doesn't yet support 'EXPLAIN FOR CONNECTION'")
    if cursor.at > 1:
        raise cursor.problem()
    return None


def _format(name: str) -> PlanFormat:
    try:
        return PlanFormat(name.upper())
    except ValueError:
        raise mysql_error(ErrorCode.UNKNOWN_EXPLAIN_FORMAT, name) from None


def rewritten_query_note(query: exp.Expression) -> RaisedCondition:
    """Return the EXPLAIN note (1003) that shows the query as it was parsed.

    See "Extended EXPLAIN Output Format" in the MySQL manual.
    """
    return RaisedCondition(ErrorCode.YES, "/* select#1 */ " + query.sql("mysql", identify=True), "Note")


def format_plan(steps: Sequence[tuple[str, str]], requested: PlanFormat, key: str) -> ResultSet:
    """Return the result of EXPLAIN for the plan's (step, detail) pairs, in the format `requested`.

    The traditional format has one row per table and per other step, with the details in the Extra column.
    It reports that each table is read through the index `key`.
    """
    explain = (ResultColumn("EXPLAIN", LONG_TEXT),)
    match requested:
        case PlanFormat.JSON:
            # DBeaver labels each node of its plan view with "table_name".
            described = [
                {"table_name": f"{step}: {detail}", "step": step, "detail": detail} for step, detail in steps
            ]
            block = {"query_block": {"select_id": 1, "steps": described}}
            return result_set(explain, [(json.dumps(block, indent=2),)])
        case PlanFormat.TREE:
            lines = "\n".join(f"-> {step}: {detail}" for step, detail in steps)
            return result_set(explain, [(lines + "\n",)])
        case PlanFormat.TRADITIONAL:
            columns = [ResultColumn(name, _TYPES.get(name, TEXT)) for name in _HEADERS]
            return result_set(columns, _classic(steps, key))


def _classic(steps: Sequence[tuple[str, str]], key: str) -> list[tuple[object, ...]]:
    """Return traditional EXPLAIN rows: one per scanned or filtered table, then one per other step."""
    details_by_table: dict[str, list[str]] = {}
    other_steps: list[str] = []
    for step, detail in steps:
        kind, _, table = step.partition(" ")
        if kind in ("scan", "filter", "access") and table:
            description = detail if kind == "scan" else f"{kind}: {detail}"
            details_by_table.setdefault(table, []).append(description)
        else:
            other_steps.append(f"{step}: {detail}")

    rows: list[dict[str, object]] = []
    for table, details in details_by_table.items():
        extra = "; ".join(details)
        rows.append({"table": table, "type": "range", "possible_keys": key, "key": key, "Extra": extra})
    for description in other_steps:
        rows.append({"Extra": description})

    # The columns that a row does not mention are NULL.
    for row in rows:
        row.update(id=1, select_type="SIMPLE")
    return [tuple(row.get(header) for header in _HEADERS) for row in rows]
