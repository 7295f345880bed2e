"""Counts rows that are alike, so that GROUP BY over a segment of the column cache is worked out once.

A query that tells rows apart by few values (a state, a region, the hour) and otherwise only counts them asks
for the column `ROWS`: then one row may stand for many. What each segment holds of them is kept with the
segment, and a range that moved costs the two segments at its ends.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from z4sql.sql.planner.requests import UNITS_US

Tally = dict[tuple[object, ...], int]
"""How many rows have the same values: an instant, if time tells them apart, and those of stored columns."""

KINDS_MAX: Final = 512
"""Of rows that differ: with more of them in a segment the rows themselves are as good."""
_CODES_MAX: Final = 1 << 16


@dataclass(slots=True, frozen=True)
class Counting:
    """``columns``: stored ones, by which rows are told apart; ``unit``: a name for deliver_at, or none."""

    columns: tuple[str, ...]
    unit: str = ""

    def of(self, deliver_at_us: NDArray[np.int64], columns: Mapping[str, pa.Array]) -> Tally | None:
        """None where the rows are of too many kinds."""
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
            part = _coded(columns[name])
            if part is None:
                return None
            parts.append(part)
        return _counted(parts, len(deliver_at_us))


_Part = tuple[NDArray[np.int64], Sequence[object]]
"""A code for each row, and what the codes stand for."""


def _coded(column: pa.Array) -> _Part | None:
    """None where there may be too many values."""
    if isinstance(column, pa.DictionaryArray):
        values = [*column.dictionary.to_pylist(), None]
        codes = column.indices.fill_null(len(values) - 1) if column.null_count else column.indices
        return codes.to_numpy(), values
    if not pa.types.is_integer(column.type) or column.null_count or not len(column):
        return None
    numbers = column.to_numpy()
    least, greatest = int(numbers.min()), int(numbers.max())
    if greatest - least >= KINDS_MAX:
        return None
    return numbers.astype(np.int64) - least, range(least, greatest + 1)


def _counted(parts: Sequence[_Part], rows: int) -> Tally | None:
    combined, codes_max = np.zeros(rows, np.int64), 1
    for codes, values in parts:
        codes_max *= len(values)
        if codes_max > _CODES_MAX:
            return None
        combined = combined * len(values) + codes
    counts = np.bincount(combined, minlength=1)
    found = np.flatnonzero(counts)
    if len(found) > KINDS_MAX:
        return None
    # In the order in which they come: of what compares as the same, the first one is shown.
    first = np.empty(len(counts), np.int64)
    first[combined[::-1]] = np.arange(rows - 1, -1, -1)
    found = found[np.argsort(first[found])]
    rest, cells = found, []
    for _, values in reversed(parts):
        rest, codes = np.divmod(rest, len(values))
        cells.append([values[code] for code in codes.tolist()])
    kinds = zip(*reversed(cells), strict=True) if cells else [()] * len(found)
    return dict(zip(kinds, counts[found].tolist(), strict=True))


def add(total: Tally, more: Tally) -> None:
    """Count the rows of ``more`` as well."""
    for kind, rows in more.items():
        total[kind] = total.get(kind, 0) + rows
