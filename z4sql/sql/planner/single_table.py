"""Lets the scan of a single-table SELECT do the work of its aggregates, ORDER BY or LIMIT."""

from dataclasses import replace
from functools import cached_property
from operator import attrgetter
from typing import Final, NamedTuple

from sqlglot import exp

from z4sql.mysql.binder.bind import BoundQuery, QueryBlock, list_item
from z4sql.mysql.binder.origins import table_column
from z4sql.mysql.parser.nodes import function_name, strip_parentheses
from z4sql.sql.planner.bounds import DELIVER_AT, ID, NAMESPACE
from z4sql.sql.planner.optimizer import get_clause_value, parse_metadata_key
from z4sql.sql.planner.plan import BATCH_ROWS, KeyAggregate, Plan, Shortcut, TablePlan
from z4sql.sql.planner.requests import (
    TimeRange,
    TopN,
    metadata_key_column,
)

_MIN_FIRST_ROWS: Final = 128
_MAX_TOP_N: Final = 1_000
"""The maximum LIMIT plus OFFSET for which the scan itself finds the top rows by a non-key column."""
_TIMES: Final = ("created_at", "next_attempt_at", "last_attempt_at", "finished_at", "expire_at")
_ORDERED_COLUMNS: Final = frozenset({"attempts", "lateness_ms", *_TIMES})


class _KeyOrder(NamedTuple):
    """An ORDER BY that a scan in key order satisfies."""

    descending: bool
    includes_id: bool


def find_single_table(bound: BoundQuery) -> SingleTableQuery | None:
    """Return the analysis of a SELECT of one table, or None if the query does not qualify.

    The table must be scanned by key range and have one row per key.
    """
    block, *other_blocks = bound.blocks
    if other_blocks or len(block.tables) != 1 or block.select is not bound.query:
        return None

    (table,) = block.tables
    definition = table.definition
    if definition is None or not definition.bounded or not definition.one_row_per_key:
        return None
    return SingleTableQuery(block)


class SingleTableQuery:
    """An analysis of a single-table SELECT that determines which scan optimizations apply.

    The analysis does not depend on the literal values in the query's conditions.
    """

    def __init__(self, block: QueryBlock) -> None:
        self._block = block
        self._clauses = block.select.args
        (self._table,) = block.tables

        order = self._clauses.get("order")
        self._sort_keys = [] if order is None else order.expressions
        self._limit = get_clause_value(self._clauses.get("limit"))
        self._offset = get_clause_value(self._clauses.get("offset")) or 0

    def optimize(self, scan: TablePlan) -> Plan:
        """Return the query's plan, with optimizations of ``scan`` such as skipping the sort."""
        name = scan.source

        # SELECT COUNT(*), MAX(deliver_at): keys are enough, unless the scan must test `finished_at`.
        if scan.exact and self._key_aggregates and scan.min_finished_us is None:
            return Plan({name: scan}, Shortcut(name, self._key_aggregates))

        # The remaining rules let a scan of key ranges stop early. They do not apply to an index by state.
        if not self._can_stream or scan.state_view is not None:
            return Plan({name: scan})

        # ORDER BY deliver_at [, id]: within one namespace, this is the order of the keys.
        namespaces = {time_range.namespace for time_range in scan.ranges}
        if self._key_order is not None and len(namespaces) == 1 and scan.ids is None:
            scan = replace(scan, batch_rows=self._first_batch_rows, descending=self._key_order.descending)
            first = self._top_n if scan.exact else None
            includes_id = self._key_order.includes_id
            return Plan({name: scan}, sorted=True, sorted_by_id=includes_id, unsorted_first=first)

        # ORDER BY namespace LIMIT n: the ranges need sorting, because keys put shorter names first.
        if self._is_namespace_order and scan.ids is None:
            descending = _is_descending(self._sort_keys[0])
            ranges = scan.ranges if descending else _put_recent_ranges_first(scan)
            ranges = tuple(sorted(ranges, key=attrgetter(NAMESPACE)))
            scan = replace(scan, ranges=ranges, batch_rows=self._first_batch_rows, descending=descending)
            return Plan({name: scan}, sorted=True)

        if not self._sort_keys:
            # Without ORDER BY, any rows satisfy a LIMIT, so read those first that are quickest to find.
            scan = replace(scan, batch_rows=self._first_batch_rows)
            if scan.exact and self._limit is not None:
                needed_rows = self._limit + self._offset
                scan = replace(scan, ranges=_put_recent_ranges_first(scan), needed_rows=needed_rows)
        elif scan.exact:
            # ORDER BY attempts DESC LIMIT n: the scan can select the top rows, since none is filtered later.
            scan = replace(scan, first=self._top_n)
        return Plan({name: scan})

    @cached_property
    def _can_stream(self) -> bool:
        """Whether each result row comes from one table row, so that rows can be returned as they are read."""
        if any(map(self._clauses.get, ("group", "having", "distinct", "windows", "with_"))):
            return False

        # Any subquery or aggregate disables streaming. Detecting the harmless cases is not worthwhile.
        return not any(
            isinstance(node, (exp.AggFunc, exp.Window, exp.Query)) and node is not self._block.select
            for node in self._block.select.walk()
        )

    @cached_property
    def _first_batch_rows(self) -> int:
        """The size of the first batch in rows: enough for LIMIT and OFFSET, or the default without LIMIT."""
        if self._limit is None:
            return BATCH_ROWS

        needed_rows = self._limit + self._offset
        return min(max(needed_rows, _MIN_FIRST_ROWS), BATCH_ROWS)

    @cached_property
    def _key_order(self) -> _KeyOrder | None:
        """The order of a query with ``ORDER BY deliver_at [, id]``, or None for any other query.

        Keys are ordered by ID only as long as no task has been moved.
        """
        columns = [table_column(key.this, self._table) for key in self._sort_keys]
        names = [None if column is None else column.name for column in columns]
        if names not in ([DELIVER_AT], [DELIVER_AT, ID]):
            return None

        directions = {_is_descending(key) for key in self._sort_keys}
        if len(directions) != 1:
            return None
        return _KeyOrder(descending=directions.pop(), includes_id=ID in names)

    @cached_property
    def _is_namespace_order(self) -> bool:
        """Whether the query has ``ORDER BY namespace LIMIT n``, in either direction.

        Some tools sort by the first column when they open a view.
        """
        columns = [table_column(key.this, self._table) for key in self._sort_keys]
        return self._limit is not None and columns == [self._table.column(NAMESPACE)]

    @cached_property
    def _top_n(self) -> TopN | None:
        """The top rows that a query with ORDER BY and LIMIT needs, or None if the scan cannot find them.

        The order must be ``deliver_at [, id]`` or ``x [, deliver_at]``. ``x`` is one of `_ORDERED_COLUMNS` or
        an unquoted metadata value.
        """
        if self._limit is None:
            return None

        count = self._limit + self._offset
        if self._key_order is not None:
            return TopN(DELIVER_AT, self._key_order.descending, count)

        first_key, *tie_breakers = self._sort_keys
        if not self._limit or count > _MAX_TOP_N or len(tie_breakers) > 1:
            return None

        # The scan breaks ties by key order, which is that of an ascending deliver_at.
        for key in tie_breakers:
            if _is_descending(key) or not self._is_deliver_at(key.this):
                return None

        column = self._find_sort_column(first_key.this)
        if column is None:
            return None
        return TopN(column, _is_descending(first_key), count)

    def _find_sort_column(self, sort_key: exp.Expression) -> str | None:
        """Return the name of the column, real or virtual, by which the scan can sort for ``sort_key``."""
        # ORDER BY can refer to an item of the select list.
        item = list_item(strip_parentheses(sort_key))
        node = strip_parentheses(sort_key if item is None else item.node)

        if isinstance(node, exp.Column):
            column = table_column(node, self._table)
            if column is None or column.table is not self._table or column.name not in _ORDERED_COLUMNS:
                return None
            return column.name

        metadata_key, is_unquoted = parse_metadata_key(node, self._table)
        if metadata_key is None or not is_unquoted:
            return None
        pointer_segment = metadata_key.replace("~", "~0").replace("/", "~1")
        return metadata_key_column(pointer_segment)

    @cached_property
    def _key_aggregates(self) -> tuple[KeyAggregate, ...]:
        """The selected aggregates, if they are all COUNT(*), MIN(deliver_at) or MAX(deliver_at).

        The tuple is empty if the query selects anything else or has a clause other than FROM and WHERE.
        """
        allowed = {"expressions", "from_", "where"}
        if any(value and name not in allowed for name, value in self._clauses.items()):
            return ()

        key_aggregates = []
        for item in self._block.items:
            aggregate = self._parse_key_aggregate(item)
            if aggregate is None:
                return ()
            key_aggregates.append(aggregate)
        return tuple(key_aggregates)

    def _parse_key_aggregate(self, node: exp.Expression) -> KeyAggregate | None:
        if not node.expressions:
            return None
        argument = node.expressions[0]

        match function_name(node):
            case "COUNT" if isinstance(argument, exp.Star):
                return KeyAggregate.COUNT
            case "COUNT" if isinstance(argument, exp.Literal) and not argument.is_string:
                return KeyAggregate.COUNT
            case "MIN" if self._is_deliver_at(argument):
                return KeyAggregate.FIRST
            case "MAX" if self._is_deliver_at(argument):
                return KeyAggregate.LAST
        return None

    def _is_deliver_at(self, node: exp.Expression) -> bool:
        column = table_column(node, self._table)
        return column is not None and column.name == DELIVER_AT


def _is_descending(sort_key: exp.Expression) -> bool:
    return bool(sort_key.args.get("desc"))


def _put_recent_ranges_first(plan: TablePlan) -> tuple[TimeRange, ...]:
    """Return the ranges of a recent view, starting with the parts in which few tasks are omitted.

    A query that needs only some rows can then stop before it reaches the weeks of older tasks.
    """
    split_us = plan.min_finished_us
    if split_us is None:
        return plan.ranges

    recent = [replace(whole, from_us=max(whole.from_us, split_us)) for whole in plan.ranges]
    older = [replace(whole, to_us=min(whole.to_us, split_us)) for whole in plan.ranges]
    return tuple(part for part in recent + older if part.from_us < part.to_us)
