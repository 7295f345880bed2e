"""Retains the plans of the latest statements that read a `ShortTable`, without the rows that they read."""

import json
from collections import OrderedDict
from collections.abc import Hashable, Mapping
from functools import cached_property
from typing import Any, Final

import duckdb

from z4sql.mysql.engine.short_tables import HAS_ROWS, NO_ROWS
from z4sql.mysql.lowering.tree import quoted

_MAX_PLANS: Final = 16
"""The number of plans that fit well into the memory that an idle engine process may retain."""
_NAME: Final = "short_query"
_FORGETFUL_OPERATORS: Final = frozenset(
    {"DUMMY_SCAN", "EXECUTE", "FILTER", "ORDER_BY", "PROJECTION", "STREAMING_LIMIT", "UNNEST"}
)
"""The operators of DuckDB that hold no rows after a run. Others hold their groups or their first rows."""


def format_prepare(statement: str) -> str:
    """Return the command that prepares ``statement`` for a `PreparedPlan`."""
    return f"prepare {_NAME} as {statement}"


class PreparedPlan:
    """A cursor that has one prepared statement and no table."""

    def __init__(self, cursor: duckdb.DuckDBPyConnection, parameters: Mapping[str, str]) -> None:
        self.cursor = cursor
        self._empty_run = _format_execute(dict.fromkeys(parameters, ""), has_rows=False)

    def execute(self, parameters: Mapping[str, str]) -> None:
        self.cursor.execute(_format_execute(parameters, has_rows=True)).fetchall()

    def discard_rows(self) -> bool:
        """Remove the rows of the latest run from the plan, and return whether that has succeeded."""
        # Each run resets all operators. This one then fails, so that it evaluates nothing of the query.
        try:
            if not self._holds_rows:
                return True
            self.cursor.execute(self._empty_run).fetchall()
        except duckdb.Error as error:
            return NO_ROWS in str(error)
        return False

    @cached_property
    def _holds_rows(self) -> bool:
        ((_, operators),) = self.cursor.execute(f"explain (format json) {self._empty_run}").fetchall()
        return not all(map(_is_forgetful, json.loads(operators)))


class RetainedPlans:
    """The idle plans of an engine."""

    def __init__(self) -> None:
        self._plans = OrderedDict[Hashable, PreparedPlan]()
        """The plans by the key of their statement, with the most recently used one last."""

    def take(self, key: Hashable) -> PreparedPlan | None:
        """Remove and return the plan that was added with ``key``, if there is one."""
        return self._plans.pop(key, None)

    def add(self, key: Hashable, plan: PreparedPlan) -> None:
        """Retain a plan that has run, and close the oldest one if there are too many."""
        if not plan.discard_rows():
            plan.cursor.close()
            return

        self._plans[key] = plan
        if len(self._plans) > _MAX_PLANS:
            _, oldest = self._plans.popitem(last=False)
            oldest.cursor.close()


def _format_execute(parameters: Mapping[str, str], *, has_rows: bool) -> str:
    """Return the command that runs a prepared statement. It accepts only literals as arguments."""
    arguments = [f"{name} := {quoted(value)}" for name, value in parameters.items()]
    arguments.append(f"{HAS_ROWS} := {has_rows}")
    return f"execute {_NAME}({', '.join(arguments)})"


def _is_forgetful(operator: Mapping[str, Any]) -> bool:
    """Return whether an operator in the output of EXPLAIN and all of its inputs hold no rows after a run."""
    if operator["name"] == "STREAMING_WINDOW":
        is_forgetful = operator["extra_info"]["Projections"] == "row_number() OVER ()"
    else:
        is_forgetful = operator["name"] in _FORGETFUL_OPERATORS
    return is_forgetful and all(map(_is_forgetful, operator["children"]))
