"""Serves queries for a few tasks without the engine, which takes longer to start than to find them.

A *direct lookup* extends a `projection` with simple conditions, sorting and computed columns. It holds its
tasks in memory and runs in a query thread. If it raises `LookupAbandoned`, which happens before it returns
any row, the engine runs the query instead.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import pyarrow as pa
from sqlglot import exp

from z4sql.mysql.binder.bind import TableReference, get_block
from z4sql.mysql.context import StatementContext
from z4sql.mysql.lowering.statement import Lowered
from z4sql.mysql.values.temporal import fixed_offset_us
from z4sql.mysql.values.types import Collation, arrow_type
from z4sql.sql.catalog.views import VALUE, View
from z4sql.sql.catalog.z4_tables import TASKS
from z4sql.sql.executor.explanations import QueryExplanations
from z4sql.sql.executor.lookup_values import (
    COMPUTED_COLUMNS,
    ColumnFilter,
    get_column_name,
    parse_filter,
    read_column,
)
from z4sql.sql.executor.projection import find_window, lists_one_table, take_rows
from z4sql.sql.planner.plan import Plan, TablePlan
from z4sql.sql.planner.requests import AccessPath, ScanRequest
from z4sql.sql.scan.cache.column_cache import ReplicaView
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.scan.sources.lookup_scan import (
    MAX_LOOKUP_BYTES,
    MAX_LOOKUP_TASKS,
    LookupAbandoned,
    LookupSource,
)

_EXPLANATION: Final = "explanation"
_SORTABLE_COLUMNS: Final = ("namespace", "id", "deliver_at", "created_at", "state", "attempts", "task_name")
"""The columns that are never NULL, and that Python sorts as the engine does."""

Filters = tuple[ColumnFilter, ...]


class _SortKey(NamedTuple):
    """A column to sort by. If ``condition`` is set, the key is whether the column satisfies it."""

    column: str
    condition: ColumnFilter | None
    is_descending: bool


@dataclass(slots=True, frozen=True)
class DirectLookup:
    """The plan of a direct lookup.

    Attributes:
        request: The scan that finds the candidates.
        filters: The query's conditions that the scan does not imply.
        order: The sort keys, which are empty if the scan has the right order.
        window: The rows that OFFSET and LIMIT select.
        columns: The name in the table and the type of each result column.
    """

    request: ScanRequest
    filters: Filters
    order: tuple[_SortKey, ...]
    window: slice
    columns: tuple[tuple[str, pa.DataType], ...]

    def over(self, table: TablePlan, filters: Filters) -> DirectLookup:
        """Return a copy of this lookup for one run of its query."""
        return replace(self, request=table.request(self.request.columns), filters=filters)

    def batches(
        self, view: ReplicaView, limits: QueryLimits, explanations: QueryExplanations
    ) -> Iterator[pa.RecordBatch]:
        """Yield the result as at most one batch, or raise `LookupAbandoned`."""
        limits.used_paths.add(AccessPath.DIRECT_LOOKUP)
        scanned = list(LookupSource(view, limits).scan(self.request))
        if not scanned:
            return

        tasks = scanned[0] if len(scanned) == 1 else pa.concat_batches(scanned)
        tasks = take_rows(tasks, self._select_rows(tasks, limits))
        if not tasks.num_rows:
            return

        # A column that the query selects several times is computed once.
        arrays = {}
        for name, type_ in dict(self.columns).items():
            if name == _EXPLANATION:
                ids = tasks["id"].to_pylist()
                namespaces = tasks["namespace"].to_pylist()
                keys = [task_id + namespace for task_id, namespace in zip(ids, namespaces, strict=True)]
                arrays[name] = pa.array(explanations.explain(keys), type_)
            elif name in COMPUTED_COLUMNS:
                arrays[name] = pa.array(list(self._compute_column(tasks, name, limits)), type_)
            else:
                arrays[name] = tasks[name]

        yield pa.record_batch({str(index): arrays[name] for index, (name, _) in enumerate(self.columns)})

    def _select_rows(self, tasks: pa.RecordBatch, limits: QueryLimits) -> list[int]:
        """Return the indexes of the result's tasks, in its order."""
        rows = list(range(tasks.num_rows))
        for condition in self.filters:
            accepted = list(map(condition.accepts, read_column(tasks, condition.column, limits)))
            rows = [row for row in rows if accepted[row]]

        # Python's sort is stable, so sorting by the last key first orders the rows by all keys.
        for key in reversed(self.order):
            cells = list(read_column(tasks, key.column, limits))
            if key.condition is not None:
                cells = list(map(key.condition.accepts, cells))
            rows.sort(key=cells.__getitem__, reverse=key.is_descending)

        return rows[self.window]

    def _compute_column(self, tasks: pa.RecordBatch, name: str, limits: QueryLimits) -> Iterator[object]:
        cells = read_column(tasks, name, limits)
        if name == VALUE:
            cells = map(self._find_matching_value, cells)

        # The values of a compressed payload can be far larger than the task.
        character_count = 0
        for cell in cells:
            character_count += len(str(cell))
            if character_count > MAX_LOOKUP_BYTES:
                raise LookupAbandoned
            yield cell

    def _find_matching_value(self, values: Sequence[str]) -> str:
        """Return the first of a task's values that satisfies a filter on the column ``value``."""
        matches = [condition for condition in self.filters if condition.column == VALUE]
        return next(value for value in values if any(match.accepts([value]) for match in matches))


def find_filters(
    conditions: Sequence[exp.Expression], table: TableReference, plan: TablePlan
) -> Filters | None:
    """Return the filters for the conditions that ``plan`` does not imply, or None if no lookup applies."""
    may_be_few = bool(plan.search) if plan.ids is None else len(plan.ids) <= MAX_LOOKUP_TASKS
    is_by_state = isinstance(table.view, View) and table.view.states
    if plan.table.name != TASKS.name or is_by_state or not may_be_few:
        return None

    remaining = [condition for index, condition in enumerate(conditions) if index not in plan.implied]
    filters = [parse_filter(condition, table) for condition in remaining]
    if None in filters:
        return None
    return tuple(filter(None, filters))


def plan_lookup(
    query: exp.Expression, plan: Plan, filters: Filters, lowered: Lowered, context: StatementContext
) -> DirectLookup | None:
    """Return the direct lookup for a query with the conditions ``filters``, or None if there is none."""
    is_plain_session = fixed_offset_us(context.time_zone) == 0 and context.collation is not Collation.BINARY
    if not is_plain_session or not lists_one_table(query, plan, lowered):
        return None

    block = get_block(query)
    (table,) = block.tables
    (use,) = lowered.sources.values()
    names = [get_column_name(item, table) for item in block.items]

    sort_keys: list[_SortKey | None] = []
    order = query.args.get("order")
    if order is not None and not plan.sorted:
        sort_keys = [_parse_sort_key(key, table) for key in order.expressions]

    # An item that is not a plain column has the name "", which is not available.
    available = {*use.columns, *COMPUTED_COLUMNS, _EXPLANATION}
    if None in sort_keys or not available.issuperset(names):
        return None

    types = [arrow_type(column.type) for column in lowered.columns]
    start, stop = find_window(query)
    return DirectLookup(
        request=ScanRequest((), use.columns),
        filters=filters,
        order=tuple(filter(None, sort_keys)),
        window=slice(start, stop),
        columns=tuple(zip(names, types, strict=True)),
    )


def _parse_sort_key(key: exp.Expression, table: TableReference) -> _SortKey | None:
    """Parse an item of ORDER BY, such as ``id DESC`` or ``state = 'done'``, if a lookup can sort by it."""
    condition = parse_filter(key.this, table)
    column = get_column_name(key.this, table) if condition is None else condition.column
    if column not in _SORTABLE_COLUMNS:
        return None
    return _SortKey(column, condition, is_descending=bool(key.args.get("desc")))
