"""Selects archived rows by a condition that the operator of ``z4 archive --erase`` has written."""

import re
from typing import Final

import duckdb
import pyarrow as pa
from duckdb.func import FunctionNullHandling

from z4sql.archive.destination import ArchiveError
from z4sql.arguments import format_argument_values, format_arguments, format_keywords

_COLUMNS: Final = """
    *,
    coalesce(nullif(json_extract_string(metadata, '/task'), ''), namespace) AS task_name,
    format_arguments(coalesce(payload, '')) AS arguments,
    format_argument_values(coalesce(payload, '')) AS argument_values,
    lower(format_keywords(coalesce(payload, ''), coalesce(metadata, '{}'))) AS keywords,
    try(decode(payload)::json) AS payload_json
"""
_MEMBER_OF: Final = (
    "CREATE MACRO member_of(value, cells) AS json_contains(cells::json, to_json(value::varchar))"
)
_STRING: Final = "'(?:[^']|'')*+'"
_MYSQL_SYNTAX: Final = re.compile(
    rf"({_STRING}|\bLOWER\(\s*{_STRING}\s*\)|-?\b[0-9][0-9.]*+)(\s+MEMBER\s+(?:OF\s*)?\()?"
    r"|\bCOLLATE\s+utf8mb4_0900_ai_ci\b",
    re.IGNORECASE,
)
"""Matches the two MySQL constructs that searches use, and every literal, so that its contents are skipped."""


class RowCondition:
    """A Boolean DuckDB expression over archived tasks, extended so that it can repeat a search in SQL.

    The expression can name the computed columns that describe a task's call. It can also use
    ``'value' MEMBER OF (array)``, optionally with ``LOWER('value')``, and the collation
    ``utf8mb4_0900_ai_ci``.

    Raises:
        ArchiveError: If `text` is not one Boolean expression over the columns of `schema`.
    """

    def __init__(self, database: duckdb.DuckDBPyConnection, text: str, schema: pa.Schema) -> None:
        self._database = database
        self._text = _MYSQL_SYNTAX.sub(_translate, text)
        database.execute("SET TimeZone = 'UTC'")
        database.execute(_MEMBER_OF)

        blob = duckdb.sqltype("BLOB")
        string = duckdb.sqltype("VARCHAR")
        for function in (format_arguments, format_argument_values):
            database.create_function(
                function.__name__, function, [blob], string, null_handling=FunctionNullHandling.SPECIAL
            )
        database.create_function(format_keywords.__name__, format_keywords, [blob, string], string)

        # Bind the condition to an empty table, so that a mistake is reported before any row is erased.
        try:
            types = database.from_arrow(schema.empty_table()).project(_COLUMNS).project(self._text).types
        except duckdb.Error as error:
            raise ArchiveError(f"invalid condition: {error}") from None

        # DuckDB would treat a number, such as a user ID on its own, as true for every row.
        if [str(kind) for kind in types] != ["BOOLEAN"]:
            raise ArchiveError(
                "invalid condition: expected a Boolean expression, such as '42' MEMBER OF (keywords)"
            )

    def filter(self, rows: pa.RecordBatchReader) -> duckdb.DuckDBPyRelation:
        """Return the rows that satisfy the condition."""
        return self._database.from_arrow(rows).project(_COLUMNS).filter(self._text)


def _translate(found: re.Match[str]) -> str:
    """Return DuckDB's form of a match: ``'a' MEMBER OF (`` becomes ``member_of('a', ``."""
    literal, member_of = found.groups()
    if literal is None:
        return "COLLATE NOCASE.NOACCENT"
    if member_of:
        return f"member_of({literal}, "
    return literal
