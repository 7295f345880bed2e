"""Selects archived rows by a condition that the operator of ``z4 archive --erase`` has written."""

import re
from functools import partial
from typing import Final

import duckdb
import pyarrow as pa
from duckdb.func import FunctionNullHandling

from z4sql.archive.delta import TABLE_SCHEMA
from z4sql.archive.destination import ArchiveError
from z4sql.mysql.lowering.functions.python_code import python_code
from z4sql.mysql.lowering.tree import Column
from z4sql.sql.catalog.z4_tables import ARCHIVED_TASKS
from z4sql.sql.executor.computed_columns import PYTHON_FUNCTIONS, compute_column
from z4sql.sql.executor.extensions import register_extensions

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

    The expression can name the computed columns of ``archived_tasks``. It can also use
    ``'value' MEMBER OF (array)``, optionally with ``LOWER('value')``, and the collation
    ``utf8mb4_0900_ai_ci``.

    Raises:
        ArchiveError: If `text` is not one Boolean expression over the columns of the archive.
    """

    def __init__(self, text: str) -> None:
        database = duckdb.connect()
        self._database = database
        self._text = _MYSQL_SYNTAX.sub(_translate, text)
        database.execute("SET TimeZone = 'UTC'")
        database.execute(_MEMBER_OF)

        # The SQL server's own expressions compute the columns, so that a row has the same values in both.
        register_extensions()
        for code in python_code():
            if code.name in PYTHON_FUNCTIONS:
                database.create_function(
                    code.name,
                    code.call,
                    [duckdb.sqltype(argument) for argument in code.arguments],
                    duckdb.sqltype(code.result),
                    null_handling=FunctionNullHandling.SPECIAL,
                )

        names = [column.name for column in ARCHIVED_TASKS.computed]
        computed = [f"{compute_column(name, partial(Column, ''))} AS {name}" for name in names]
        self._columns = ", ".join(["*", *computed])

        # Bind the condition to an empty table, so that a mistake is reported before any row is erased.
        try:
            bound = database.from_arrow(TABLE_SCHEMA.empty_table()).project(self._columns).project(self._text)
        except duckdb.Error as error:
            raise ArchiveError(f"invalid condition: {error}") from None

        # DuckDB would treat a number, such as a user ID on its own, as true for every row.
        if [str(kind) for kind in bound.types] != ["BOOLEAN"]:
            raise ArchiveError(
                "invalid condition: expected a Boolean expression, such as '42' MEMBER OF (keywords)"
            )

    def filter(self, rows: pa.RecordBatchReader) -> duckdb.DuckDBPyRelation:
        """Return the rows that satisfy the condition."""
        return self._database.from_arrow(rows).project(self._columns).filter(self._text)


def _translate(found: re.Match[str]) -> str:
    """Return DuckDB's form of a match: ``'a' MEMBER OF (`` becomes ``member_of('a', ``."""
    literal, member_of = found.groups()
    if literal is None:
        return "COLLATE NOCASE.NOACCENT"
    if member_of:
        return f"member_of({literal}, "
    return literal
