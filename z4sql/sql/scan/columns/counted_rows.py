"""Pre-aggregates row counts, so that a GROUP BY over a cached segment is computed only once.

A query that groups by a few distinct values (such as a state, a region or the hour) and only counts rows
requests the column `ROWS`. One returned row may then represent many tasks. The counts are cached with each
segment, so if a query's time range shifts, only the two segments at its ends must be counted again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from z4sql.sql.planner.requests import UNITS_US

GroupCounts = dict[tuple[object, ...], int]
"""The number of rows per group.

A key holds the start of the time interval, if rows are grouped by time, followed by the column values.
"""

MAX_GROUPS: Final = 512
"""The maximum number of GROUP BY groups for which a scan returns counts instead of individual rows.

The limit applies to each cached segment. With more groups, counting is no faster than returning rows.
"""
_MAX_CODES: Final = 1 << 16


@dataclass(slots=True, frozen=True)
class Grouping:
    """The GROUP BY key of a query for which the scan returns row counts instead of individual rows.

    Attributes:
        columns: The stored columns to group by.
        unit: `MINUTE` or `QUARTER_HOUR` to group by that interval of `deliver_at` as well, or an empty
            string.
    """

    columns: tuple[str, ...]
    unit: str = ""

    def of(self, deliver_at_us: NDArray[np.int64], columns: Mapping[str, pa.Array]) -> GroupCounts | None:
        """Count the given rows by group.

        Args:
            deliver_at_us: The `deliver_at` of each row in microseconds, in ascending order.
            columns: The columns of the same rows, by name.

        Returns:
            The number of rows in each group. The result is None if the rows are unsuitable for counting, for
            example because there are too many groups or a column has an unsupported type.
        """
        parts: list[_Part] = []
        if self.unit:
            if not len(deliver_at_us):
                return None
            unit_us = UNITS_US[self.unit]
            first, last = int(deliver_at_us[0]) // unit_us, int(deliver_at_us[-1]) // unit_us
            parts.append(
                (deliver_at_us // unit_us - first, range(first * unit_us, (last + 1) * unit_us, unit_us))
            )
        for name in self.columns:
            part = _dictionary_encode(columns[name])
            if part is None:
                return None
            parts.append(part)
        return _counted(parts, len(deliver_at_us))


_Part = tuple[NDArray[np.int64], Sequence[object]]
"""A dictionary-encoded column: an integer code for each row, and the value of each code."""


def _dictionary_encode(column: pa.Array) -> _Part | None:
    """Return `column` in dictionary-encoded form, or None if it may have too many distinct values."""
    if isinstance(column, pa.DictionaryArray):
        values = [*column.dictionary.to_pylist(), None]
        codes = column.indices.fill_null(len(values) - 1) if column.null_count else column.indices
        return codes.to_numpy(), values
    if not pa.types.is_integer(column.type) or column.null_count or not len(column):
        return None
    numbers = column.to_numpy()
    least, greatest = int(numbers.min()), int(numbers.max())
    if greatest - least >= MAX_GROUPS:
        return None
    return numbers.astype(np.int64) - least, range(least, greatest + 1)


def _counted(parts: Sequence[_Part], rows: int) -> GroupCounts | None:
    combined, code_count = np.zeros(rows, np.int64), 1
    for codes, values in parts:
        code_count *= len(values)
        if code_count > _MAX_CODES:
            return None
        combined = combined * len(values) + codes
    counts = np.bincount(combined, minlength=1)
    found = np.flatnonzero(counts)
    if len(found) > MAX_GROUPS:
        return None
    # Order the groups by first occurrence, because GROUP BY shows the first of the values that compare equal.
    first = np.empty(len(counts), np.int64)
    first[combined[::-1]] = np.arange(rows - 1, -1, -1)
    found = found[np.argsort(first[found])]
    rest, cells = found, []
    for _, values in reversed(parts):
        rest, codes = np.divmod(rest, len(values))
        cells.append([values[code] for code in codes.tolist()])
    kinds = zip(*reversed(cells), strict=True) if cells else [()] * len(found)
    return dict(zip(kinds, counts[found].tolist(), strict=True))
