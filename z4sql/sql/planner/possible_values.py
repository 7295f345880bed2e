"""Finds the possible values of columns of other tables, derived tables and subqueries."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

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


_Within = tuple[TableReference | None, ...]
"""The table references currently being analyzed, tracked to stop infinite recursion in recursive CTEs."""


@dataclass(slots=True, frozen=True)
class Values:
    """Infers the possible values of a query's columns and subqueries, so that the planner can limit scans.

    Attributes:
        planned_ranges: A mapping from each table that is already planned to the namespaces and time
            ranges that its scan will read.
        can_list_namespaces: Whether this object may look up which namespaces currently exist. The lookup is
            slow, and must be repeated each time that the query runs.
    """

    folder: EngineFolder
    planned_ranges: Mapping[TableReference, Sequence[TimeRange]]
    can_list_namespaces: bool = False

    def find_time_bounds(
        self, node: exp.Expression, within: _Within = (), *, position: int = 0
    ) -> Enclosure | None:
        """Return time bounds for the non-NULL values of a column, or of a subquery's column at ``position``.

        Return None if the bounds are unknown.
        """
        times_us = self._collect_values(
            node,
            within,
            position,
            of_column=self._find_column_times,
            of_expression=self._find_expression_times,
            of_constant=self._convert_to_time,
        )
        if not times_us:
            return None

        earliest = to_expression(DateTime(min(times_us)))
        latest = to_expression(DateTime(max(times_us)))
        return Enclosure(earliest, latest, Order.TIME)

    def find_names(
        self, node: exp.Expression, within: _Within = (), *, position: int = 0
    ) -> frozenset[str] | None:
        """Return the possible non-NULL strings of a column, or of a subquery's column at ``position``.

        Return None if they are unknown.
        """
        names = self._collect_values(
            node,
            within,
            position,
            of_column=self._find_column_names,
            of_expression=self._find_expression_names,
            of_constant=_convert_to_text,
        )
        return frozenset(names) if names else None

    def _collect_values[T](
        self,
        node: exp.Expression,
        within: _Within,
        position: int,
        *,
        of_column: Callable[[BoundColumn], Iterable[T] | None],
        of_expression: Callable[[exp.Expression, _Within], Iterable[T] | None],
        of_constant: Callable[[Constant | None], T | None],
    ) -> list[T]:
        """Return the possible values of a column or subquery, or an empty list if they are unknown.

        The values are collected from each origin of ``node``, such as each SELECT of a UNION.

        Args:
            position: For a subquery, the position of the column in its select list.
            of_column: Returns the values of a catalog table's column, or None if they are unknown.
            of_expression: Returns the values of an item of a select list, or None if they are unknown.
            of_constant: Converts a result of running the query, or returns None if it cannot.
        """
        column = get_column(node)
        table = None if column is None else column.table
        if table is not None and table in within:
            return []

        values: list[T] = []
        for origin in origins(node, position) or []:
            if isinstance(origin, BoundColumn):
                column_values = of_column(origin)
                if column_values is None:
                    return []
                values += column_values
            else:
                expression_values = of_expression(origin, (*within, table))
                if expression_values is None:
                    # The last resort is to run the query, which gives the values of all origins together.
                    constants = self._evaluate_all(node, position)
                    return _convert_all(constants, of_constant)
                values += expression_values
        return values

    def _find_column_times(self, column: BoundColumn) -> list[int] | None:
        """Return bounds on the local time of ``column`` if it is the deliver_at of a planned table."""
        ranges = self.planned_ranges.get(column.table)
        if not ranges or column.name != "deliver_at":
            return None

        # If the clock is set back within a range, its endpoints may not have the extreme local times.
        zone = self.folder.zone
        setback_us = max_clock_setback_us(zone)
        earliest_us = min(from_utc_us(time_range.from_us, zone) for time_range in ranges) - setback_us
        latest_us = max(from_utc_us(time_range.to_us, zone) for time_range in ranges) + setback_us

        timeline_start_us, timeline_end_us = FULL_PERIOD
        return [max(earliest_us, timeline_start_us), min(latest_us, timeline_end_us - 1)]

    def _find_column_names(self, column: BoundColumn) -> frozenset[str] | None:
        """Return the values of ``column`` if it is ``namespaces.name`` or a planned table's namespace."""
        if self.can_list_namespaces and _is_namespace_name(column):
            return self._list_namespaces(column.table)

        ranges = self.planned_ranges.get(column.table)
        if not ranges or column.name != "namespace":
            return None
        return frozenset({time_range.namespace for time_range in ranges})

    def _list_namespaces(self, table: TableReference) -> frozenset[str] | None:
        """Return the names of the rows that the query may select from the `namespaces` table.

        ``table`` is the query's reference to that table. Conditions that involve another table or a subquery
        are ignored, so the result may include namespaces that the query later filters out.
        """
        # On the nullable side of an outer join, a row that fails a condition can still affect the result.
        usable = [] if table.optional else [node for node in conditions(table) if _reads_only(node, table)]
        unqualified = [exp.Paren(this=node.transform(_unqualify)) for node in usable]
        names = self.folder.find_namespaces(join_with_and([exp.true(), *unqualified]))

        # If the conditions cannot be evaluated, any namespace may match.
        return names or self.folder.find_namespaces(exp.true())

    def _find_expression_times(self, node: exp.Expression, within: _Within) -> list[int] | None:
        """Return the earliest and latest local time of an expression in microseconds, or None if unknown."""
        enclosures = Enclosures(self.folder, lambda inner: self.find_time_bounds(inner, within))
        enclosure = enclosures.of(node)
        if enclosure is None:
            return None

        earliest_us = self._convert_to_time(self.folder.fold(enclosure.least))
        latest_us = self._convert_to_time(self.folder.fold(enclosure.greatest))
        if earliest_us is None or latest_us is None:
            return None
        return [earliest_us, latest_us]

    def _find_expression_names(self, node: exp.Expression, within: _Within) -> frozenset[str] | None:
        """Return the possible strings of an expression, or None if they are unknown."""
        node = strip_parentheses(node)
        if function_name(node) in SELECTING_AGGREGATES:
            node = strip_parentheses(node.expressions[0])
        if isinstance(node, (exp.Column, exp.Query)):
            return self.find_names(node, within)

        constant = self.folder.fold(node)
        return frozenset({constant.value}) if isinstance(constant, Text) else None

    def _convert_to_time(self, constant: Constant | None) -> int | None:
        """Return ``constant`` as a local time in microseconds, or None if it is not a time."""
        value = computed(constant)
        if value is None:
            return None

        local_time = self.folder.naive(value)
        return None if local_time is None else local_time.naive_us

    def _evaluate_all(self, node: exp.Expression, position: int) -> list[Constant | None]:
        """Evaluate a column or subquery that reads no table and return all of its values.

        Return an empty list if it reads a table or has more than `_MAX_LIST_VALUES` values.
        """
        if position != 0:
            return []  # The evaluator returns only a query's first column.
        query = build_standalone_query(node)
        if query is None:
            return []

        if isinstance(node, exp.Column):
            # The additional row reveals that there are too many.
            query.set("limit", exp.Limit(expression=exp.Literal.number(_MAX_LIST_VALUES + 1)))
        values = self.folder.evaluate_list(query) or []
        return values if len(values) <= _MAX_LIST_VALUES else []


def _convert_all[T](
    constants: Iterable[Constant | None], convert: Callable[[Constant | None], T | None]
) -> list[T]:
    """Return the converted constants, or an empty list if ``convert`` returns None for any of them."""
    converted = [convert(constant) for constant in constants]
    known = [value for value in converted if value is not None]
    return known if len(known) == len(converted) else []


def _is_namespace_name(column: BoundColumn) -> bool:
    definition = column.table.definition
    if definition is None or column.name != "name":
        return False
    return definition.database == NAMESPACES.database and definition.name == NAMESPACES.name


def _reads_only(condition: exp.Expression, table: TableReference) -> bool:
    """Return whether ``condition`` has no subquery and uses only columns of ``table``."""
    if condition.find(exp.Query) is not None:
        return False

    columns = map(get_column, condition.find_all(exp.Column))
    return all(column is not None and column.table is table for column in columns)


def _unqualify(node: exp.Expression) -> exp.Expression:
    """Return a column reference without its table qualifier, and any other node unchanged."""
    column = get_column(node) if isinstance(node, exp.Column) else None
    return node if column is None else exp.column(column.name)


def _convert_to_text(constant: Constant | None) -> str | None:
    return constant.value if isinstance(constant, Text) else None
