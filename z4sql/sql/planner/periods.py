"""Searches for the periods of time in which a condition on deliver_at can hold."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from typing import Final

from z4sql.mysql.values.temporal import (
    DAY_US,
    EPOCH,
    LAST_US,
    MICROSECOND,
)

Period = tuple[int, int]
"""A half-open range ``[from, to)`` of the session's local time, in microseconds."""
PeriodTest = Callable[[Sequence[Period]], list[bool]]
"""A function that evaluates a condition for each given period and returns True where it is not FALSE."""

_YEARS: Final = (*range(1970, 2101), *range(2200, 9901, 100))
"""The years at which the timeline is first divided when searching for times that can match a condition.

Task times range from 1970 to 9999. The years up to 2100 are searched individually because queries most often
refer to them.
"""
_STARTS: Final = [
    (datetime(1969, 12, 31) - EPOCH) // MICROSECOND,
    *((datetime(year, 1, 1) - EPOCH) // MICROSECOND for year in _YEARS[1:]),
]
_END: Final = LAST_US + 1
_LENGTHS_US: Final = (366 * DAY_US, DAY_US, DAY_US // 288)
"""The successively finer period lengths used to narrow a range, in microseconds.

The finest is five minutes, because scanning five extra minutes is cheaper than narrowing further.
"""
_MAX_RUNS: Final = 4

FULL_PERIOD: Final[Period] = _STARTS[0], _END


def find_periods(can_hold: PeriodTest) -> list[Period]:
    """Return a few periods, in order, that cover every time at which a condition can be TRUE.

    Args:
        can_hold: A function that reports, for each given period, whether the condition can be TRUE in it.
    """
    whole = list(zip(_STARTS, [*_STARTS[1:], _END], strict=True))
    runs = _runs([item for item, is_possible in zip(whole, can_hold(whole), strict=True) if is_possible])
    for length_us in _LENGTHS_US:
        runs = _narrow_runs(runs, length_us, can_hold)
    return [(cells[0][0], cells[-1][1]) for cells in runs]


def _runs(cells: Iterable[Period]) -> list[list[Period]]:
    """Group sorted time periods into lists of adjacent periods.

    At most `_MAX_RUNS` lists are returned. Once that limit is reached, all remaining periods are added to the
    last list.
    """
    runs: list[list[Period]] = []
    for cell in cells:
        if runs and (runs[-1][-1][1] == cell[0] or len(runs) == _MAX_RUNS):
            runs[-1].append(cell)
        else:
            runs.append([cell])
    return runs


def _narrow_runs(runs: list[list[Period]], length_us: int, can_hold: PeriodTest) -> list[list[Period]]:
    """Narrow each list of time periods in ``runs`` by testing its two ends at a finer granularity.

    The first and last period of each list are split into parts of ``length_us`` microseconds. The parts for
    which ``can_hold`` returns False are dropped.
    """
    ends = {cell for run in runs for cell in (run[0], run[-1]) if cell[1] - cell[0] > length_us}
    if not ends:
        return runs
    parts = {
        cell: [(at, min(at + length_us, cell[1])) for at in range(*cell, length_us)] for cell in sorted(ends)
    }
    candidates = [part for pieces in parts.values() for part in pieces]
    excluded = {
        part for part, is_possible in zip(candidates, can_hold(candidates), strict=True) if not is_possible
    }
    narrowed = [
        [part for cell in run for part in parts.get(cell, [cell]) if part not in excluded] for run in runs
    ]
    return list(filter(None, narrowed))
