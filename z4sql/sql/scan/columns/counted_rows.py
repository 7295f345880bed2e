"""Pre-aggregates row counts, so that a GROUP BY over a cached segment is computed only once.

A query that groups by a few distinct values (such as a state, a region or the hour) and only counts rows
requests the column `ROWS`. One returned row may then represent many tasks. The counts are cached with each
segment, so if a query's time range shifts, only the two segments at its ends must be counted again.
"""

from collections.abc import Iterable, Mapping, Sequence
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
        encoded_columns: list[_EncodedColumn] = []
        if self.unit:
            if not len(deliver_at_us):
                return None
            encoded_columns.append(_encode_intervals(deliver_at_us, UNITS_US[self.unit]))

        for name in self.columns:
            encoded = _dictionary_encode(columns[name])
            if encoded is None:
                return None
            encoded_columns.append(encoded)

        return _count_groups(encoded_columns, len(deliver_at_us))


_EncodedColumn = tuple[NDArray[np.int64], Sequence[object]]
"""A dictionary-encoded column: an integer code for each row, and the value of each code."""


def _encode_intervals(times_us: NDArray[np.int64], unit_us: int) -> _EncodedColumn:
    """Encode ascending times by the start of the interval of length `unit_us` that contains them."""
    first_interval = int(times_us[0]) // unit_us
    last_interval = int(times_us[-1]) // unit_us

    codes = times_us // unit_us - first_interval
    starts_us = range(first_interval * unit_us, (last_interval + 1) * unit_us, unit_us)
    return codes, starts_us


def _dictionary_encode(column: pa.Array) -> _EncodedColumn | None:
    """Return `column` in dictionary-encoded form, or None if it may have too many distinct values."""
    if isinstance(column, pa.DictionaryArray):
        # NULL is a group too, so it gets the last code.
        values = [*column.dictionary.to_pylist(), None]
        codes = column.indices.fill_null(len(values) - 1) if column.null_count else column.indices
        return codes.to_numpy(), values

    if not pa.types.is_integer(column.type) or column.null_count or not len(column):
        return None

    # The code of an integer is its distance from the minimum.
    numbers = column.to_numpy()
    least, greatest = int(numbers.min()), int(numbers.max())
    if greatest - least >= MAX_GROUPS:
        return None
    return numbers.astype(np.int64) - least, range(least, greatest + 1)


def _count_groups(columns: Sequence[_EncodedColumn], rows: int) -> GroupCounts | None:
    """Count the rows by their values in all `columns`, or return None if there are too many groups."""
    # A row's group is a mixed-radix number, whose digits are the row's codes in the columns.
    row_groups = np.zeros(rows, np.int64)
    possible_groups = 1
    for codes, values in columns:
        possible_groups *= len(values)
        if possible_groups > _MAX_CODES:
            return None
        row_groups = row_groups * len(values) + codes

    counts = np.bincount(row_groups, minlength=1)
    groups = np.flatnonzero(counts)
    if len(groups) > MAX_GROUPS:
        return None

    # Order the groups by first occurrence, because GROUP BY shows the first of the values that compare equal.
    # The rows are assigned backward, so the first row of a group overwrites the others.
    first_rows = np.empty(len(counts), np.int64)
    first_rows[row_groups[::-1]] = np.arange(rows - 1, -1, -1)
    groups = groups[np.argsort(first_rows[groups])]

    keys = _decode_groups(groups, columns)
    return dict(zip(keys, counts[groups].tolist(), strict=True))


def _decode_groups(
    groups: NDArray[np.int64], columns: Sequence[_EncodedColumn]
) -> Iterable[tuple[object, ...]]:
    """Return the column values of each group number, whose lowest digit is its code in the last column."""
    if not columns:
        return [()] * len(groups)

    decoded_columns = []
    higher_digits = groups
    for _, values in reversed(columns):
        higher_digits, codes = np.divmod(higher_digits, len(values))
        decoded_columns.append([values[code] for code in codes.tolist()])
    return zip(*reversed(decoded_columns), strict=True)
