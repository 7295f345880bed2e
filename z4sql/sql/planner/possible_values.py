"""Finds the possible values of columns of other tables, derived tables and subqueries."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

from sqlglot import exp

from z4sql.mysql.binder.bind import BoundColumn, TableReference, get_column
from z4sql.mysql.binder.fold import Constant, DateTime, Text, computed, to_expression
from z4sql.mysql.binder.origins import build_standalone_query, conditions, origins
from z4sql.mysql.parser.nodes import function_name, join_with_and, strip_parentheses
from z4sql.mysql.values.temporal import from_utc_us
from z4sql.sql.catalog.z4_tables import NAMESPACES
from z4sql.sql.planner.enclosure import (
    SELECTING_AGGREGATES,
    Enclosure,
    Enclosures,
    Order,
    max_clock_setback_us,
)
from z4sql.sql.planner.evaluator import EngineFolder
from z4sql.sql.planner.periods import FULL_PERIOD
from z4sql.sql.planner.requests import TimeRange

_MAX_LIST_VALUES: Final = 10_000


_T = TypeVar("_T")
_Within = tuple[TableReference | None, ...]
"""The table references currently being analyzed, tracked to stop infinite recursion in recursive CTEs."""


@dataclass(slots=True, frozen=True)
class Values:
    """Infers the possible values of a query's columns and subqueries, so that the planner can limit scans.

    Attributes:
        read: A mapping from each table that is already planned to the namespaces and time ranges that its
            scan will read.
        can_list_namespaces: Whether this object may look up which namespaces currently exist. The lookup is
            slow, and must be repeated each time that the query runs.
    """

    folder: EngineFolder
    read: Mapping[TableReference, Sequence[TimeRange]]
    can_list_namespaces: bool = False

    def times(self, node: exp.Expression, within: _Within = (), *, at: int = 0) -> Enclosure | None:
        """Return time bounds for the non-NULL values of a column, or of column ``at`` of a subquery.

        Return None if the bounds are unknown.
        """
        found = self._collect_values(node, within, at, self._read_times, self._time_span, self._moment)
        return _between(found) if found else None

    def names(self, node: exp.Expression, within: _Within = (), *, at: int = 0) -> frozenset[str] | None:
        """Return the possible non-NULL strings of a column, or of column ``at`` of a subquery.

        Return None if they are unknown.
        """
        found = self._collect_values(node, within, at, self._read_names, self._texts, _text)
        return frozenset(found) if found else None

    def _collect_values(  # noqa: PLR0917 - every caller passes all of them
        self,
        node: exp.Expression,
        within: _Within,
        at: int,
        of_column: Callable[[BoundColumn], Iterable[_T] | None],
        of_expression: Callable[[exp.Expression, _Within], Iterable[_T] | None],
        of_constant: Callable[[Constant | None], _T | None],
    ) -> list[_T] | None:
        """Return the possible values of a column or subquery, collected from everything that it selects from.

        The three callbacks return the values of a table column, an expression and a constant. Return None if
        the values of any source are unknown.
        """
        column = get_column(node)
        table = None if column is None else column.table
        if table is not None and table in within:
            return None
        found: list[_T] = []
        for origin in origins(node, at) or []:
            if isinstance(origin, BoundColumn):
                known = of_column(origin)
                if known is None:
                    return None
            else:
                known = of_expression(origin, (*within, table))
            if known is None:
                listed = [of_constant(constant) for constant in self._listed(node, at)]
                present = [value for value in listed if value is not None]
                return present if len(present) == len(listed) else None
            found += known
        return found

    def _read_times(self, column: BoundColumn) -> list[int] | None:
        ranges = self.read.get(column.table)
        if not ranges or column.name != "deliver_at":
            return None
        zone, setback_us = self.folder.zone, max_clock_setback_us(self.folder.zone)
        first = min(from_utc_us(time_range.from_us, zone) for time_range in ranges) - setback_us
        last = max(from_utc_us(time_range.to_us, zone) for time_range in ranges) + setback_us
        return [max(first, FULL_PERIOD[0]), min(last, FULL_PERIOD[1] - 1)]

    def _read_names(self, column: BoundColumn) -> frozenset[str] | None:
        if self.can_list_namespaces and _is_namespace_name(column):
            return self._list_namespaces(column.table)
        ranges = self.read.get(column.table)
        return (
            frozenset({time_range.namespace for time_range in ranges})
            if ranges and column.name == "namespace"
            else None
        )

    def _list_namespaces(self, table: TableReference) -> frozenset[str] | None:
        """Return the names of the rows that the query may select from the `namespaces` table.

        ``table`` is the query's reference to that table. Conditions that involve another table or a subquery
        are ignored, so the result may include namespaces that the query later filters out.
        """
        # On the nullable side of an outer join, a row that fails a condition can still affect the result.
        usable = [] if table.optional else [node for node in conditions(table) if _reads_only(node, table)]
        renamed = [exp.Paren(this=node.transform(_unqualify)) for node in usable]
        found = self.folder.find_namespaces(join_with_and([exp.true(), *renamed]))
        return found or self.folder.find_namespaces(exp.true())

    def _time_span(self, node: exp.Expression, within: _Within) -> list[int] | None:
        """Return the earliest and latest local time of an expression in microseconds, or None if unknown."""
        enclosures = Enclosures(self.folder, lambda inner: self.times(inner, within))
        enclosure = enclosures.of(node)
        if enclosure is None:
            return None
        ends = [self._moment(self.folder.fold(end)) for end in (enclosure.least, enclosure.greatest)]
        return [end for end in ends if end is not None] if None not in ends else None

    def _texts(self, node: exp.Expression, within: _Within) -> frozenset[str] | None:
        node = strip_parentheses(node)
        if function_name(node) in SELECTING_AGGREGATES:
            node = strip_parentheses(node.expressions[0])
        if isinstance(node, (exp.Column, exp.Query)):
            return self.names(node, within)
        constant = self.folder.fold(node)
        return frozenset({constant.value}) if isinstance(constant, Text) else None

    def _moment(self, constant: Constant | None) -> int | None:
        known = computed(constant)
        timestamp = None if known is None else self.folder.naive(known)
        return None if timestamp is None else timestamp.naive_us

    def _listed(self, node: exp.Expression, at: int) -> list[Constant | None]:
        """Evaluate a column or subquery that reads no table and return all of its values.

        Return an empty list if it reads a table or has more than `_MAX_LIST_VALUES` values.
        """
        query = None if at else build_standalone_query(node)
        if query is None:
            return []
        if isinstance(node, exp.Column):
            query.set("limit", exp.Limit(expression=exp.Literal.number(_MAX_LIST_VALUES + 1)))
        listed = self.folder.evaluate_list(query) or []
        return listed if len(listed) <= _MAX_LIST_VALUES else []


def _is_namespace_name(column: BoundColumn) -> bool:
    definition = column.table.definition
    return definition is not None and (definition.database, definition.name, column.name) == (
        NAMESPACES.database,
        NAMESPACES.name,
        "name",
    )


def _reads_only(condition: exp.Expression, table: TableReference) -> bool:
    """Return whether ``condition`` has no subquery and uses only columns of ``table``."""
    columns = map(get_column, condition.find_all(exp.Column))
    return condition.find(exp.Query) is None and all(one and one.table is table for one in columns)


def _unqualify(node: exp.Expression) -> exp.Expression:
    """Return a column reference without its table qualifier, and any other node unchanged."""
    column = get_column(node) if isinstance(node, exp.Column) else None
    return node if column is None else exp.column(column.name)


def _text(constant: Constant | None) -> str | None:
    return constant.value if isinstance(constant, Text) else None


def _between(found: Sequence[int]) -> Enclosure:
    return Enclosure(to_expression(DateTime(min(found))), to_expression(DateTime(max(found))), Order.TIME)
