"""Retains the plans of the latest statements that read a `ShortTable`."""

from collections import OrderedDict
from collections.abc import Hashable, Iterable, Mapping
from typing import Final

import duckdb

from z4sql.mysql.engine.short_tables import HAS_ROWS, NO_ROWS
from z4sql.mysql.lowering.tree import quoted

_MAX_PLANS: Final = 32
_NAME: Final = "short_query"


def format_prepare(statement: str) -> str:
    return f"prepare {_NAME} as {statement}"


def format_execute(parameters: Mapping[str, str], *, has_rows: bool) -> str:
    """Return the command that runs a cursor's prepared statement. It accepts only literals as arguments."""
    arguments = [f"{name} := {quoted(value)}" for name, value in parameters.items()]
    arguments.append(f"{HAS_ROWS} := {has_rows}")
    return f"execute {_NAME}({', '.join(arguments)})"


class RetainedPlans:
    """Idle cursors, each of which has one prepared statement and nothing else."""

    def __init__(self) -> None:
        self._cursors = OrderedDict[Hashable, duckdb.DuckDBPyConnection]()
        """The cursors by the key of their statement, with the most recently used one last."""

    def take(self, key: Hashable) -> duckdb.DuckDBPyConnection | None:
        """Remove and return the cursor that was added with ``key``, if there is one."""
        return self._cursors.pop(key, None)

    def add(self, key: Hashable, cursor: duckdb.DuckDBPyConnection, parameter_names: Iterable[str]) -> None:
        """Retain a cursor whose statement has run, and close the oldest one if there are too many."""
        if not _discard_data(cursor, parameter_names):
            cursor.close()
            return

        self._cursors[key] = cursor
        if len(self._cursors) > _MAX_PLANS:
            _, oldest_cursor = self._cursors.popitem(last=False)
            oldest_cursor.close()


def _discard_data(cursor: duckdb.DuckDBPyConnection, parameter_names: Iterable[str]) -> bool:
    """Remove the data of the latest run from a cursor's plan, and return whether that has succeeded.

    A plan holds its parameters, its groups and its first sorted rows until it runs again. A run that fails
    immediately replaces them, and evaluates nothing of the query.
    """
    blank_parameters = dict.fromkeys(parameter_names, "")
    try:
        cursor.execute(format_execute(blank_parameters, has_rows=False)).fetchall()
    except duckdb.Error as error:
        return NO_ROWS in str(error)
    return False
