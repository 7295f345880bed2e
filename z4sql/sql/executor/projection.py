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

_CLOSED = re.compile(r'"\w(?:[^"\\]|\\.)*": "(?:[^"\\]|\\.)*"')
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
        needles: Substrings that a row's metadata must all contain. Each is a complete ``"key": "value"``
            pair, including the closing quote.
    """

    request: ScanRequest
    columns: tuple[str, ...]
    skip: int
    stop: int | None
    needles: tuple[str, ...] = ()

    def over(self, table: TablePlan) -> Projection | None:
        """Return a copy of this projection that uses the key ranges and metadata filters of ``table``.

        ``table`` is a plan for the same query with other parameter values. Return None if that plan needs a
        different kind of filtering.
        """
        needles = _exact_needles(table)
        if needles is None or bool(needles) != bool(self.needles):
            return None
        request = replace(
            self.request,
            ranges=table.ranges,
            ids=table.ids,
            needles=table.needles,
            search=table.search,
            min_finished_us=table.min_finished_us,
        )
        return replace(self, request=request, needles=needles)

    @property
    def is_small(self) -> bool:
        """Whether the query's first result batches are quick to produce, even if many more rows follow."""
        has_few_ids = len(self.request.ids or ()) <= _SMALL_RESULT_ROWS
        is_filtered = bool(self.needles) or self.request.min_finished_us is not None
        return not is_filtered and len(self.request.ranges) <= _SMALL_RESULT_RANGES and has_few_ids

    def batches(self, source: TaskSource) -> Iterator[pa.RecordBatch]:
        """Scan ``source`` and yield the result batches, applying the filters, offset and limit."""
        at = 0
        for read in source.scan(self.request):
            batch = self._filter(read) if self.needles else read
            first = max(0, self.skip - at)
            last = batch.num_rows if self.stop is None else min(batch.num_rows, self.stop - at)
            at += batch.num_rows
            if first < last:
                whole = last - first == batch.num_rows
                yield self._project(batch if whole else batch.slice(first, last - first))
            if self.stop is not None and at >= self.stop:
                return

    def _filter(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        found = [
            at
            for at, metadata in enumerate(batch.column("metadata").to_pylist())
            if all(needle in metadata for needle in self.needles)
        ]
        return take_rows(batch, found)

    def _project(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        if self.columns == self.request.columns and not any(map(pa.types.is_dictionary, batch.schema.types)):
            return batch
        arrays = [_plain(batch.column(name)) for name in self.columns]
        return pa.RecordBatch.from_arrays(arrays, names=[str(at) for at in range(len(arrays))])


def projection(
    query: exp.Expression, planned: Plan, lowered: Lowered, context: StatementContext
) -> Projection | None:
    """Return a `Projection` that serves ``query`` directly from the scan, or None if the engine is needed.

    This is possible only if the key ranges, IDs and metadata substring filters fully implement the WHERE
    clause, and any ORDER BY matches the scan's order.
    """
    if not lists_one_table(query, planned, lowered) or (query.args.get("order") and not planned.sorted):
        return None
    (name, table), (use,) = next(iter(planned.references.items())), lowered.sources.values()
    if not table.table.one_row_per_key or use.name != name:
        return None
    needles = _exact_needles(table)
    if needles is None:
        return None
    if any(column.original_name not in use.columns for column in lowered.columns):
        return None
    if any(column.type.kind is Kind.TIMESTAMP for column in lowered.columns) and (
        fixed_offset_us(context.time_zone) != 0
    ):
        return None
    skip, stop = find_window(query)
    columns = use.columns if not needles else tuple(dict.fromkeys((*use.columns, "metadata")))
    request = table.request(columns)
    if not needles:
        # Without a filter, no row is discarded, so the first batch need not exceed the limit.
        first_rows = _SMALL_RESULT_ROWS if stop is None else min(max(stop, 1), _SMALL_RESULT_ROWS)
        request = replace(request, batch_rows=first_rows)
    return Projection(
        request,
        tuple(column.original_name for column in lowered.columns),
        skip,
        stop,
        needles,
    )


def lists_one_table(query: exp.Expression, planned: Plan, lowered: Lowered) -> bool:
    """Return whether ``query`` scans one table, and has no other clauses than WHERE, ORDER BY and LIMIT."""
    if not isinstance(query, exp.Select) or len(planned.references) != 1 or len(lowered.sources) != 1:
        return False
    from_ = query.args.get("from_")
    if from_ is None or not isinstance(from_.this, exp.Table):
        return False
    return not any(value for clause, value in query.args.items() if clause not in _CLAUSES)


def find_window(query: exp.Expression) -> tuple[int, int | None]:
    """Return the range ``[start, stop)`` of the rows that OFFSET and LIMIT select."""
    skip, count = get_clause_value(query.args.get("offset")) or 0, get_clause_value(query.args.get("limit"))
    return skip, None if count is None else skip + count


def take_rows(batch: pa.RecordBatch, rows: list[int]) -> pa.RecordBatch:
    """Return the rows of ``batch`` that have the indexes ``rows``, in that order."""
    if rows == list(range(len(rows))):
        return batch.slice(0, len(rows))
    # Use slices, because Arrow cannot take rows by index from string views, which hold most strings.
    return pa.concat_batches([batch.slice(at, 1) for at in rows])


def _exact_needles(table: TablePlan) -> tuple[str, ...] | None:
    """Return the metadata substrings that, together with the key ranges, fully implement the WHERE clause.

    Return an empty tuple if the ranges alone are sufficient, and None if the clause needs other checks.

    The substring ``"k": "v"`` occurs in a flat JSON object exactly when key ``k`` has the value ``v``. A
    match cannot start at the closing quote of another string, because ``k`` starts with a letter or digit,
    whereas a closing quote is always followed by a colon, a comma or a brace.
    """
    if table.exact:
        return ()
    texts = tuple(needle.decode() for needle in table.needles)
    if not table.exact_with_needles or not all(_CLOSED.fullmatch(text) for text in texts):
        return None
    return texts


def _plain(column: pa.Array) -> pa.Array:
    return column.cast(pa.string()) if pa.types.is_dictionary(column.type) else column
