"""Rejects schedules that are syntactically valid but almost certainly do not do what the user intended.

Only the settings that a request changes are checked. An existing schedule therefore keeps running, and an
application can still resubmit it unchanged at every startup.
"""

from __future__ import annotations

import re
from calendar import monthrange
from datetime import timedelta
from itertools import pairwise
from typing import Final

from cronsim.cronsim import Field

from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.schedules import Calendar, has_same_times
from z4sql.times import format_duration

_FIELDS: Final = (
    (Field.MINUTE, "minute", 60, "m"),
    (Field.HOUR, "hour", 24, "h"),
    (Field.DAY, "day", 31, "d"),
    (Field.MONTH, "month", 12, ""),
    (Field.DOW, "weekday", 7, "d"),
)
"""The fields of a cron expression.

Each entry holds the field's parser, its name, its number of possible values, and its duration unit (such as
``m``) if it has one.
"""
_LEAP_YEAR: Final = 2000
_SAMPLED_OCCURRENCES: Final = 25


def check_intent(plan: pb.Schedule, previous: pb.Schedule | None, now_us: int) -> None:
    """Reject new or changed schedule settings that are valid but almost certainly a mistake.

    Args:
        plan: The requested schedule definition, as returned by `validate_plan`.
        previous: The stored definition, or None if the schedule is new. Unchanged settings are not checked.
        now_us: The current wall-clock time.

    Raises:
        InvalidTask: If a setting is almost certainly a mistake. The message suggests an alternative.
    """
    previous = previous or pb.Schedule()
    if plan.cron != previous.cron and len(fields := plan.cron.upper().split()) == len(_FIELDS):
        _check_steps(fields)
        _check_days(*fields[2:])
    if plan.jitter_ms and (plan.jitter_ms != previous.jitter_ms or not has_same_times(plan, previous)):
        _check_jitter(plan, now_us)
    if (plan.catch_up, plan.overlap) == ("all", "skip") != (previous.catch_up, previous.overlap):
        raise InvalidTask(
            "overlap", "skip would drop the missed runs that catch_up = all creates; use overlap = queue"
        )


def _check_steps(fields: list[str]) -> None:
    """Reject a cron step value (``*/N``) that would not actually run the schedule every N units."""
    for text, (parser, name, size, unit) in zip(fields, _FIELDS, strict=True):
        for term in text.split(","):
            values, _, step_text = term.partition("/")
            if not step_text.isdecimal():
                continue
            step = int(step_text)
            # A step of one full cycle, such as */60, is accurate. Months differ in length.
            is_cycle = step == size and parser is not Field.DAY
            is_lopsided = step > (size + 1) // 2 and len(parser.parse(values)) >= size
            if not is_cycle and step > 1 and (is_lopsided or len(parser.parse(term)) == 1):
                remedy = f"use every = {step}{unit} (--every {step}{unit})" if unit else "list the months"
                raise InvalidTask(
                    "cron",
                    f"{term} does not repeat at intervals of {step}, because a step starts over with each "
                    f"cycle of the {name} field; {remedy}",
                )
    if fields[0] == "*" and re.fullmatch(r"\*/(?!1$)\d+", fields[1]):
        rest = " ".join(fields[1:])
        raise InvalidTask(
            "cron", f"runs 60 times in each selected hour; use '0 {rest}' to run once, or else '0-59 {rest}'"
        )


def _check_days(day: str, month: str, weekday: str) -> None:
    """Reject misleading day and month fields in a cron expression.

    One example is a date that never occurs, such as February 30. Another is a day of the month that looks as
    if it restricted the day of the week.
    """
    named_days = [int(term) for term in day.split(",") if term.isdecimal()]
    named_months = [Field.MONTH.int(term) for term in month.split(",") if term.isalnum()]
    lengths = {n: monthrange(_LEAP_YEAR, n)[1] for n in Field.MONTH.parse(month) if isinstance(n, int)}
    first_day = min(n for n in Field.DAY.parse(day) if isinstance(n, int))
    longest_month = max(lengths, key=lengths.__getitem__)
    dates = [(first_day, n) for n in named_months] + [(n, longest_month) for n in named_days]
    for day_number, month_number in dates:
        if day_number > lengths[month_number]:
            raise InvalidTask(
                "cron", f"month {month_number} has no day {day_number}; use L for the last day of a month"
            )
    if not day.startswith("*") and not weekday.startswith("*") and "," not in day:
        raise InvalidTask(
            "cron",
            f"runs on day {day} and also on every weekday {weekday}, not only when both match; use * as the "
            "day and MON#1 for the first Monday of a month, or create two schedules",
        )


def _check_jitter(plan: pb.Schedule, now_us: int) -> None:
    """Reject a schedule whose random delay (jitter) is longer than the interval between two of its runs."""
    # UTC, because a day that daylight saving time shortens should not affect the result.
    calendar, times = Calendar(pb.Schedule(cron=plan.cron, every_ms=plan.every_ms)), [now_us]
    while len(times) <= _SAMPLED_OCCURRENCES and (next_us := calendar.after(times[-1])) is not None:
        times.append(next_us)
    period_us = min((later - earlier for earlier, later in pairwise(times[1:])), default=None)
    if period_us is not None and plan.jitter_ms * 1_000 > period_us:
        period = format_duration(timedelta(microseconds=period_us))
        raise InvalidTask(
            "jitter_ms",
            f"exceeds the time between two runs; use at most {period}",
        )
