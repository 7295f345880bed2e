"""Searches for the periods of time in which a condition on deliver_at can hold."""

from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from itertools import chain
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
    # Test years and centuries first, and then refine only the ends of each run of possible periods.
    timeline = list(zip(_STARTS, [*_STARTS[1:], _END], strict=True))
    possible = [
        period for period, is_possible in zip(timeline, can_hold(timeline), strict=True) if is_possible
    ]

    runs = _group_into_runs(possible)
    for length_us in _LENGTHS_US:
        runs = _narrow_runs(runs, length_us, can_hold)

    return [_span(run) for run in runs]


def _span(run: Sequence[Period]) -> Period:
    """Return the period from the start of ``run`` to its end, including any gaps."""
    start_us, _ = run[0]
    _, end_us = run[-1]
    return start_us, end_us


def _group_into_runs(periods: Iterable[Period]) -> list[list[Period]]:
    """Group sorted time periods into lists of adjacent periods.

    At most `_MAX_RUNS` lists are returned. Once that limit is reached, all remaining periods are added to the
    last list.
    """
    runs: list[list[Period]] = []
    previous_end_us = None
    for start_us, end_us in periods:
        if start_us != previous_end_us and len(runs) < _MAX_RUNS:
            runs.append([])
        runs[-1].append((start_us, end_us))
        previous_end_us = end_us
    return runs


def _narrow_runs(runs: list[list[Period]], length_us: int, can_hold: PeriodTest) -> list[list[Period]]:
    """Narrow each list of time periods in ``runs`` by testing its two ends at a finer granularity.

    The first and last period of each list are split into parts of ``length_us`` microseconds. The parts for
    which ``can_hold`` returns False are dropped.
    """
    parts_by_period: dict[Period, list[Period]] = {}
    for run in runs:
        for start_us, end_us in (run[0], run[-1]):
            if end_us - start_us > length_us:
                parts_by_period[start_us, end_us] = _split_period(start_us, end_us, length_us)
    if not parts_by_period:
        return runs

    # One call tests the parts of all runs, because each call runs a query.
    candidates = list(chain.from_iterable(parts_by_period.values()))
    results = zip(candidates, can_hold(candidates), strict=True)
    excluded = {part for part, is_possible in results if not is_possible}

    narrowed_runs = []
    for run in runs:
        parts = chain.from_iterable(parts_by_period.get(period, [period]) for period in run)
        remaining = [part for part in parts if part not in excluded]
        if remaining:
            narrowed_runs.append(remaining)
    return narrowed_runs


def _split_period(start_us: int, end_us: int, length_us: int) -> list[Period]:
    """Divide a period into parts of ``length_us`` microseconds. The last part may be shorter."""
    return [(from_us, min(from_us + length_us, end_us)) for from_us in range(start_us, end_us, length_us)]
