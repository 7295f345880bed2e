"""Serves queries that only select columns of a key range directly from the scan.

Single-task lookups have this form, and starting the engine would account for half of their execution time.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final

import pyarrow as pa
from sqlglot import exp

from z4sql.mysql.context import StatementContext
from z4sql.mysql.lowering.statement import Lowered
from z4sql.mysql.values.temporal import fixed_offset_us
from z4sql.mysql.values.types import Kind
from z4sql.sql.planner.optimizer import get_clause_value
from z4sql.sql.planner.plan import Plan, TablePlan
from z4sql.sql.planner.requests import ScanRequest
from z4sql.sql.scan.sources.store_scan import TaskSource

_COMPLETE_PAIR = re.compile(r'"\w(?:[^"\\]|\\.)*": "(?:[^"\\]|\\.)*"')
"""Matches ``"key": "value"`` with its closing quote, if the key starts with a word character."""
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
        skip: The number of matching rows to skip.
        stop: The index of the matching row at which to stop (exclusive), or None for no limit.
        substrings: The strings that a row's metadata must all contain. Each is a complete ``"key": "value"``
            pair, including the closing quote.
    """

    request: ScanRequest
    columns: tuple[str, ...]
    skip: int
    stop: int | None
    substrings: tuple[str, ...] = ()

    def over(self, table: TablePlan) -> Projection | None:
        """Return a copy of this projection that uses the key ranges and metadata filters of ``table``.

        ``table`` is a plan for the same query with other parameter values. Return None if that plan needs a
        different kind of filtering.
        """
        substrings = _find_exact_substrings(table)
        if substrings is None or bool(substrings) != bool(self.substrings):
            return None

        request = replace(
            self.request,
            ranges=table.ranges,
            ids=table.ids,
            substrings=table.substrings,
            search=table.search,
            min_finished_us=table.min_finished_us,
        )
        return replace(self, request=request, substrings=substrings)

    @property
    def is_small(self) -> bool:
        """Whether the query's first result batches are quick to produce, even if many more rows follow."""
        has_few_ids = len(self.request.ids or ()) <= _SMALL_RESULT_ROWS
        is_filtered = bool(self.substrings) or self.request.min_finished_us is not None
        return not is_filtered and len(self.request.ranges) <= _SMALL_RESULT_RANGES and has_few_ids

    def batches(self, source: TaskSource) -> Iterator[pa.RecordBatch]:
        """Scan ``source`` and yield the result batches, applying the filters, offset and limit."""
        matched_rows = 0
        for scanned in source.scan(self.request):
            batch = self._filter(scanned) if self.substrings else scanned

            # Convert `skip` and `stop`, which count all matching rows, to indexes in this batch.
            start = max(0, self.skip - matched_rows)
            end = batch.num_rows
            if self.stop is not None:
                end = min(end, self.stop - matched_rows)
            matched_rows += batch.num_rows

            if start < end:
                is_whole = end - start == batch.num_rows
                selected = batch if is_whole else batch.slice(start, end - start)
                yield self._project(selected)
            if self.stop is not None and matched_rows >= self.stop:
                return

    def _filter(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        matching_rows = [
            row
            for row, metadata in enumerate(batch.column("metadata").to_pylist())
            if all(substring in metadata for substring in self.substrings)
        ]
        return take_rows(batch, matching_rows)

    def _project(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        if self.columns == self.request.columns and not any(map(pa.types.is_dictionary, batch.schema.types)):
            return batch

        arrays = [_decode_dictionary(batch.column(name)) for name in self.columns]
        return pa.RecordBatch.from_arrays(arrays, names=[str(index) for index in range(len(arrays))])


def plan_projection(
    query: exp.Expression, plan: Plan, lowered: Lowered, context: StatementContext
) -> Projection | None:
    """Return a `Projection` that serves ``query`` directly from the scan, or None if the engine is needed.

    This is possible only if the key ranges, IDs and metadata substring filters fully implement the WHERE
    clause, and any ORDER BY matches the scan's order.
    """
    if not lists_one_table(query, plan, lowered):
        return None
    if query.args.get("order") and not plan.sorted:
        return None

    ((name, table),) = plan.references.items()
    (use,) = lowered.sources.values()
    if not table.table.one_row_per_key or use.name != name:
        return None
    substrings = _find_exact_substrings(table)
    if substrings is None:
        return None

    # The scan's values are returned unchanged, so they must be stored columns, and their times are in UTC.
    result_columns = tuple(column.original_name for column in lowered.columns)
    if any(column not in use.columns for column in result_columns):
        return None
    has_timestamps = any(column.type.kind is Kind.TIMESTAMP for column in lowered.columns)
    if has_timestamps and fixed_offset_us(context.time_zone) != 0:
        return None

    skip, stop = find_window(query)
    if substrings:
        request = table.request(tuple(dict.fromkeys((*use.columns, "metadata"))))
    else:
        # Without a filter, no row is discarded, so the first batch need not exceed the limit.
        first_rows = _SMALL_RESULT_ROWS if stop is None else min(max(stop, 1), _SMALL_RESULT_ROWS)
        request = replace(table.request(use.columns), batch_rows=first_rows)
    return Projection(request, result_columns, skip, stop, substrings)


def lists_one_table(query: exp.Expression, plan: Plan, lowered: Lowered) -> bool:
    """Return whether ``query`` scans one table, and has no other clauses than WHERE, ORDER BY and LIMIT."""
    if not isinstance(query, exp.Select) or len(plan.references) != 1 or len(lowered.sources) != 1:
        return False

    from_ = query.args.get("from_")
    if from_ is None or not isinstance(from_.this, exp.Table):
        return False

    used_clauses = {clause for clause, value in query.args.items() if value}
    return used_clauses <= _CLAUSES


def find_window(query: exp.Expression) -> tuple[int, int | None]:
    """Return the range ``[start, stop)`` of the rows that OFFSET and LIMIT select."""
    offset = get_clause_value(query.args.get("offset")) or 0
    limit = get_clause_value(query.args.get("limit"))
    if limit is None:
        return offset, None
    return offset, offset + limit


def take_rows(batch: pa.RecordBatch, rows: list[int]) -> pa.RecordBatch:
    """Return the rows of ``batch`` that have the indexes ``rows``, in that order."""
    if rows == list(range(len(rows))):
        return batch.slice(0, len(rows))

    # Use slices, because Arrow cannot take rows by index from string views, which hold most strings.
    return pa.concat_batches([batch.slice(row, 1) for row in rows])


def _find_exact_substrings(table: TablePlan) -> tuple[str, ...] | None:
    """Return the metadata substrings that, together with the key ranges, fully implement the WHERE clause.

    Return an empty tuple if the ranges alone are sufficient, and None if the clause needs other checks.

    The substring ``"k": "v"`` occurs in a flat JSON object exactly when key ``k`` has the value ``v``. A
    match cannot start at the closing quote of another string, because ``k`` starts with a letter or digit,
    whereas a closing quote is always followed by a colon, a comma or a brace.
    """
    if table.exact:
        return ()

    substrings = tuple(encoded.decode() for encoded in table.substrings)
    if not table.exact_with_substrings or not all(map(_COMPLETE_PAIR.fullmatch, substrings)):
        return None
    return substrings


def _decode_dictionary(column: pa.Array) -> pa.Array:
    return column.cast(pa.string()) if pa.types.is_dictionary(column.type) else column
