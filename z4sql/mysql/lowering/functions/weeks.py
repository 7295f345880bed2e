"""Computes week numbers in Python. MySQL manual: WEEK(date[,mode]).

A week mode is a number from 0 to 7. It selects the first day of the week, the rule for week 1, and whether
the days before week 1 are in week 0 or in the last week of the previous year.
"""

from datetime import datetime
from typing import Final

from z4sql.mysql.lowering.functions.python_code import in_python

MONDAY_MODES: Final = frozenset({1, 3, 5, 7})
"""The modes in which a week starts on Monday. In the others, it starts on Sunday."""
_FOUR_DAY_MODES: Final = frozenset({1, 3, 4, 6})
"""The modes in which week 1 is the first week that has at least four days in the year.

In the others, it is the first week that starts in the year.
"""
_WEEK_ZERO_MODES: Final = frozenset({0, 1, 4, 5})
"""The modes in which WEEK() counts within the date's own year, so that days before week 1 are in week 0."""


def first_week_start(year: int, mode: int) -> int:
    """Return the day ordinal on which week 1 of ``year`` starts, for the week mode ``mode``."""
    # `date` cannot compute this ordinal, because the years 0 and 10000 are needed too.
    past_years = year - 1
    leap_days = past_years // 4 - past_years // 100 + past_years // 400
    january_1 = 365 * past_years + leap_days + 1

    # The day with the ordinal 1 is a Monday.
    if mode in MONDAY_MODES:
        days_in_previous_year = (january_1 - 1) % 7
    else:
        days_in_previous_year = january_1 % 7
    week_start = january_1 - days_in_previous_year

    # The week of January 1 is week 1, unless too many of its days are in the previous year.
    allowed_days = 3 if mode in _FOUR_DAY_MODES else 0
    if days_in_previous_year > allowed_days:
        return week_start + 7
    return week_start


def _year_of_week(moment: datetime, mode: int) -> int:
    """Return the year in which the week of ``moment`` is counted, which can differ around January 1."""
    day = moment.toordinal()
    if day >= first_week_start(moment.year + 1, mode):
        return moment.year + 1
    if day < first_week_start(moment.year, mode):
        return moment.year - 1
    return moment.year


def _week_in_year(moment: datetime, year: int, mode: int) -> int:
    days = moment.toordinal() - first_week_start(year, mode)
    return days // 7 + 1


@in_python("my_week")
def week_number(moment: datetime, mode: int) -> int:
    """Implement WEEK(): return the week number of ``moment`` under MySQL's week ``mode`` (0 to 7)."""
    year = moment.year if mode in _WEEK_ZERO_MODES else _year_of_week(moment, mode)
    return _week_in_year(moment, year, mode)


@in_python("my_year_week_in")
def year_week(moment: datetime, mode: int) -> int:
    """Implement YEARWEEK(): return the year and week as YYYYWW, under MySQL's week ``mode`` (0 to 7)."""
    year = _year_of_week(moment, mode)
    return year * 100 + _week_in_year(moment, year, mode)
