"""Serves queries that only select the stored columns of an exact range directly from the scan.

A projection evaluates no expression. Exports rely on it for their speed and their bounded memory.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Final

import pyarrow as pa
from sqlglot import exp

from z4sql.mysql.context import StatementContext
from z4sql.mysql.lowering.statement import Lowered
from z4sql.mysql.values.temporal import fixed_offset_us
from z4sql.mysql.values.types import Kind
from z4sql.sql.planner.optimizer import get_clause_value
from z4sql.sql.planner.plan import Plan
from z4sql.sql.planner.requests import ScanRequest

_SMALL_RESULT_ROWS: Final = 128
"""The maximum number of rows in a batch that is read on the event loop."""
_SMALL_RESULT_RANGES: Final = 4
_CLAUSES = frozenset({"expressions", "from_", "where", "order", "limit", "offset", "kind", "hint"})


@dataclass(slots=True, frozen=True)
class Projection:
    """A query whose result is read directly from a scan, without the engine.

    Attributes:
        request: The scan to run.
        columns: The scan's columns to return, in result order.
        skip: The number of rows to skip.
        stop: The index of the row at which to stop (exclusive), or None for no limit.
    """

    request: ScanRequest
    columns: tuple[str, ...]
    skip: int
    stop: int | None

    @property
    def is_small(self) -> bool:
        """Whether the query's first result batches are quick to produce, even if many more rows follow."""
        has_few_ids = len(self.request.ids or ()) <= _SMALL_RESULT_ROWS
        is_filtered = self.request.min_finished_us is not None
        return not is_filtered and len(self.request.ranges) <= _SMALL_RESULT_RANGES and has_few_ids

    def batches(self, scan: Callable[[], Iterator[pa.RecordBatch]]) -> Iterator[pa.RecordBatch]:
        """Yield the result batches from those of ``scan``, applying the offset and limit."""
        read_rows = 0
        for batch in scan():
            # Convert `skip` and `stop`, which count all rows, to indexes in this batch.
            start = max(0, self.skip - read_rows)
            end = batch.num_rows
            if self.stop is not None:
                end = min(end, self.stop - read_rows)
            read_rows += batch.num_rows

            if start < end:
                is_whole = end - start == batch.num_rows
                selected = batch if is_whole else batch.slice(start, end - start)
                yield self._project(selected)
            if self.stop is not None and read_rows >= self.stop:
                return

    def _project(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        if self.columns == self.request.columns and not any(map(pa.types.is_dictionary, batch.schema.types)):
            return batch

        arrays = [_decode_dictionary(batch.column(name)) for name in self.columns]
        return pa.RecordBatch.from_arrays(arrays, names=[str(index) for index in range(len(arrays))])


def plan_projection(
    query: exp.Expression, plan: Plan, lowered: Lowered, context: StatementContext
) -> Projection | None:
    """Return a `Projection` that serves ``query`` directly from the scan, or None if the engine is needed.

    This is possible only if the key ranges and IDs fully implement the WHERE clause, and any ORDER BY
    matches the scan's order.
    """
    if not _lists_one_table(query, plan, lowered):
        return None
    if query.args.get("order") and not plan.sorted:
        return None

    ((name, table),) = plan.references.items()
    (use,) = lowered.sources.values()
    if not table.table.one_row_per_key or use.name != name:
        return None
    if not table.exact and not table.exact_with_ids:
        return None

    # The scan's values are returned unchanged, so they must be stored columns, and their times are in UTC.
    result_columns = tuple(column.original_name for column in lowered.columns)
    if any(column not in use.columns for column in result_columns):
        return None
    has_timestamps = any(column.type.kind is Kind.TIMESTAMP for column in lowered.columns)
    if has_timestamps and fixed_offset_us(context.time_zone) != 0:
        return None

    skip, stop = _find_window(query)
    # No row is discarded, so the first batch need not exceed the limit.
    first_rows = _SMALL_RESULT_ROWS if stop is None else min(max(stop, 1), _SMALL_RESULT_ROWS)
    request = replace(table.request(use.columns), batch_rows=first_rows)
    return Projection(request, result_columns, skip, stop)


def _lists_one_table(query: exp.Expression, plan: Plan, lowered: Lowered) -> bool:
    """Return whether ``query`` scans one table, and has no other clauses than WHERE, ORDER BY and LIMIT."""
    if not isinstance(query, exp.Select) or len(plan.references) != 1 or len(lowered.sources) != 1:
        return False

    from_ = query.args.get("from_")
    if from_ is None or not isinstance(from_.this, exp.Table):
        return False

    used_clauses = {clause for clause, value in query.args.items() if value}
    return used_clauses <= _CLAUSES


def _find_window(query: exp.Expression) -> tuple[int, int | None]:
    """Return the range ``[start, stop)`` of the rows that OFFSET and LIMIT select."""
    offset = get_clause_value(query.args.get("offset")) or 0
    limit = get_clause_value(query.args.get("limit"))
    if limit is None:
        return offset, None
    return offset, offset + limit


def _decode_dictionary(column: pa.Array) -> pa.Array:
    return column.cast(pa.string()) if pa.types.is_dictionary(column.type) else column
