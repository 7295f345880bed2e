"""Computes the run times of a schedule on the leader, because they depend on the peer's time zone data."""

from calendar import monthrange
from copy import copy
from datetime import MAXYEAR, UTC, date, datetime, timedelta, tzinfo
from difflib import get_close_matches
from functools import cache, lru_cache
from typing import Final
from zoneinfo import available_timezones

from cronsim import CronSim, CronSimError
from cronsim.cronsim import Field

from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.errors import InvalidTask
from z4sql.time_zones import load_zone
from z4sql.times import EPOCH, to_datetime, to_epoch_us

MAX_CRON_LENGTH: Final = 1_024
"""The maximum length of a cron expression. Listing every value of every field takes about 400 characters."""
_MAX_COUNTED: Final = 100
"""The maximum number of missed runs that are counted exactly. A larger number is estimated."""
_MAX_YEAR: Final = 9_900
"""The last supported year. A later last_day, such as 9999-12-31, means that there is no end."""
_SEARCH_YEARS: Final = 50
"""How many years ahead to search for a date that matches a cron expression.

Every combination of a date and a weekday recurs within 40 years.
"""
_RULE_SHIFTS_US: Final = tuple(minutes * 60_000_000 for minutes in (-60, 60, -30, 30, -120, 120))
"""The differences between two versions of a zone's UTC offset that are recognized, likeliest first.

If a time is between two runs, the earlier one comes first, because a repeated run is safer than a lost one.
"""
_SECOND_US: Final = 1_000_000
_HOUR_US: Final = 3_600 * _SECOND_US
_FIELDS: Final = "minute, hour, day of the month, month, day of the week"
_NAMED: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
"""The cron shorthands of Debian's crontab(5)."""


class Calendar:
    """Computes the run times of a schedule in the schedule's time zone.

    Daylight saving time is handled as in Debian's cron. An expression with a fixed hour and minute fires only
    once if that local time occurs twice. If the clock change skips that time, the expression fires in the
    first minute after the change. An expression with ``*`` in the minute or hour field keeps firing at its
    regular interval.
    """

    def __init__(self, plan: pb.Schedule) -> None:
        """Parse the timing fields of ``plan``.

        Raises:
            InvalidTask: If the cron expression, the time zone, or the first or last day is invalid.
        """
        if len(plan.cron) > MAX_CRON_LENGTH:
            raise InvalidTask("cron", f"has {len(plan.cron)} characters; the limit is {MAX_CRON_LENGTH}")

        self._every_us = plan.every_ms * 1_000
        self._anchor_us = plan.anchor_us
        self._zone = parse_zone(plan.time_zone)
        self._can_omit_runs = not plan.cron or plan.catch_up == "none" or bool(plan.catch_up_within_ms)
        """Whether runs can lie between the stored last and next time although the anchor precedes both."""

        first_day = _parse_day("first_day", plan.first_day)
        last_day = _parse_day("last_day", plan.last_day)
        if first_day is not None and last_day is not None and last_day < first_day:
            raise InvalidTask("last_day", "must not be before first_day")
        if first_day is not None and first_day.year > _MAX_YEAR:
            raise InvalidTask("first_day", f"must not be after the year {_MAX_YEAR}")

        # All run times are in the range [_first_us, _end_us). None means that there is no bound.
        self._first_us = None if first_day is None else self._start_us(first_day)
        self._end_us: int | None = None
        if last_day is not None and last_day.year <= _MAX_YEAR:
            self._end_us = self._start_us(last_day + timedelta(days=1))

        self._cron = _parse_cron(plan.cron, self._zone) if plan.cron else None

    def after(self, at_us: int) -> int | None:
        """Return the schedule's first run time after ``at_us``, or None if there is none."""
        if self._first_us is not None:
            at_us = max(at_us, self._first_us - 1)

        found_us = self._next_interval(at_us) if self._every_us else self._next_cron(at_us)
        if found_us is None:
            return None
        if self._end_us is not None and found_us >= self._end_us:
            return None
        return found_us

    def has_run_at(self, at_us: int) -> bool:
        """Return whether ``at_us`` is one of the schedule's run times."""
        return self.after(at_us - 1) == at_us

    def find_offset_s(self, run_us: int) -> int | None:
        """Return the UTC offset on which the run time ``run_us`` depends, or None if no rules can move it."""
        if self._zone is UTC:
            return None
        if self._every_us:
            # Intervals count from the start of the first day, if there is one.
            return 0 if self._first_us is None else self._read_offset_s(self._first_us)

        # A run at a change of the clock can stand for a skipped time, which only the earlier offset shows.
        return self._read_offset_s(run_us - 1)

    def apply_rules(self, next_us: int, offset_s: int) -> int:
        """Return the time under this peer's rules of a run that was computed with the offset ``offset_s``."""
        shift_us = (offset_s - (self.find_offset_s(next_us) or 0)) * _SECOND_US
        if self._cron is None:
            return next_us + shift_us

        is_valid = self.has_run_at(next_us)
        if is_valid and not shift_us:
            return next_us

        # The run keeps its local time. If the rules leave no such run, the stored time is better than none.
        run_us = self._find_first_run_from(next_us + offset_s * _SECOND_US) or next_us

        # An expression that is firing in every hour keeps its pace instead, as when the clocks change.
        is_steady = len(self._cron.hours) == 24 and self.has_run_at(run_us - _HOUR_US)
        return next_us if is_valid and is_steady else run_us

    def _find_first_run_from(self, local_us: int) -> int | None:
        """Return the first run whose local time is at least ``local_us``, which counts from a local epoch."""
        # A skipped or repeated local time has two readings, so start at the earlier one.
        local = to_datetime(local_us).replace(tzinfo=self._zone)
        start_us = min(to_epoch_us(local), to_epoch_us(local.replace(fold=1)))

        run_us = self.after(start_us - 1)
        while run_us is not None and run_us + self._read_offset_s(run_us) * _SECOND_US < local_us:
            run_us = self.after(run_us)
        return run_us

    def _read_offset_s(self, at_us: int) -> int:
        offset = to_datetime(at_us).astimezone(self._zone).utcoffset()
        assert offset is not None
        return round(offset.total_seconds())

    def reinterpret(self, next_us: int, last_us: int | None) -> int:
        """Return the run time for which a schedule's stored next time stands, if it has no UTC offset.

        That is the stored time itself, unless a leader has computed it with other time zone rules. Cluster
        version 9 stores no offset, so this method infers the difference from both stored times.

        Args:
            next_us: The stored time of the next run.
            last_us: The stored time of the last run, or None if there was none.
        """
        if self._zone is UTC:
            return next_us

        # The anchor of a cron schedule is its last edit or resumption, after which any next time is valid.
        if last_us is not None and last_us <= self._anchor_us:
            last_us = None

        is_next_valid = self.has_run_at(next_us)
        if is_next_valid and last_us is None:
            return next_us
        if is_next_valid and last_us is not None and self.has_run_at(last_us):
            return self._find_omitted_run(next_us, last_us) or next_us

        # With `0 9,10 * * *`, a shifted 10:00 is a valid time too. However, only the real shift makes the two
        # stored times consecutive runs.
        if last_us is not None:
            for shift_us in _RULE_SHIFTS_US:
                shifted_last_us = last_us + shift_us
                if self.has_run_at(shifted_last_us) and self.after(shifted_last_us) == next_us + shift_us:
                    return next_us + shift_us
        if is_next_valid:
            return next_us

        # The rules start to differ between the two runs, or runs were missed between them.
        for shift_us in _RULE_SHIFTS_US:
            shifted_us = next_us + shift_us
            if self.has_run_at(shifted_us) and shifted_us > (last_us or 0):
                return shifted_us
        return next_us

    def _find_omitted_run(self, next_us: int, last_us: int) -> int | None:
        """Return the run between two valid stored times that only other rules can have omitted, if any.

        If the rules start to differ between the runs, the stored 09:00 of ``0 9,10 * * *`` can be 10:00.
        """
        following_us = self.after(last_us)
        if self._can_omit_runs or following_us is None or following_us >= next_us:
            return None
        return following_us if following_us - next_us in _RULE_SHIFTS_US else None

    def last(self, from_us: int, until_us: int) -> int:
        """Return the schedule's latest run time at or before ``until_us``.

        The search starts at ``from_us``, which must itself be one of the schedule's run times.
        """
        if self._end_us is not None:
            until_us = min(until_us, self._end_us - 1)
        if self._every_us:
            return max(from_us, self._next_interval(until_us) - self._every_us)

        # Bisect, because a long outage can contain millions of occurrences. `last_us` is always a run time,
        # and the result is always between it and `until_us`.
        last_us = from_us
        while True:
            next_us = self.after(last_us)
            if next_us is None or next_us > until_us:
                return last_us

            last_us = next_us
            middle_us = (last_us + until_us) // 2
            later_us = self.after(middle_us)
            if later_us is not None and later_us <= until_us:
                last_us = later_us
            else:
                until_us = middle_us

    def count(self, from_us: int, before_us: int) -> int:
        """Count the schedule's run times in ``[from_us, before_us)``. ``from_us`` must be a run time.

        For a cron expression, a result above `_MAX_COUNTED` is an estimate.
        """
        before_us = min(before_us, self._end_us or before_us)

        at_us: int | None = from_us
        for count in range(_MAX_COUNTED):
            if at_us is None or at_us >= before_us:
                return count
            at_us = self.after(at_us)
        if at_us is None or at_us >= before_us:
            return _MAX_COUNTED

        # Assume that the other runs are as frequent as the counted ones, and round up.
        counted_us = at_us - from_us
        whole_us = before_us - from_us
        return (whole_us * _MAX_COUNTED + counted_us - 1) // counted_us

    def _next_interval(self, at_us: int) -> int:
        first_us = self._anchor_us if self._first_us is None else self._first_us

        # The anchor may be in the future if the schedule was created while the clock was ahead.
        elapsed_intervals = (at_us - first_us) // self._every_us
        return first_us + (elapsed_intervals + 1) * self._every_us

    def _next_cron(self, at_us: int) -> int | None:
        at = to_datetime(at_us)
        assert self._cron is not None

        # Copying the parsed expression is much cheaper than parsing it for every occurrence.
        times = copy(self._cron)

        # With `fixup_tz`, cronsim iterates over naive local times and adds the zone to each result.
        local = at.astimezone(self._zone).replace(microsecond=0)
        times.dt = local.replace(tzinfo=None) if times.fixup_tz else local

        for found in times:
            # If an hour repeats, the match may be in its first pass, which is already over.
            found_us = to_epoch_us(found)
            if found_us > at_us:
                return found_us
        return None

    def _start_us(self, day: date) -> int:
        return to_epoch_us(datetime(day.year, day.month, day.day, tzinfo=self._zone))


class _Cron(CronSim):
    """A cron iterator that skips months without a matching day.

    The cronsim library tests each day for up to 50 years, which is slow. Months with the same length and
    first weekday have the same matching days, so this class tests each of those 28 combinations at most once.
    """

    def __init__(self, expression: str, start: datetime) -> None:
        super().__init__(expression, start)
        self._has_match: dict[tuple[int, int], bool] = {}

    def advance_month(self) -> None:
        """Advance to the first month, starting with the current one, in which the cron expression matches a
        day.

        Raises:
            StopIteration: If there is no such month.
        """
        year, month = self.dt.year, self.dt.month
        end_year = min(year + _SEARCH_YEARS + 1, MAXYEAR)
        while month not in self.months or not self._has_matching_day(year, month):
            if month < 12:
                month += 1
            else:
                year += 1
                month = 1
            if year >= end_year:
                raise StopIteration

        if (year, month) != (self.dt.year, self.dt.month):
            self.dt = datetime(year, month, 1, tzinfo=self.dt.tzinfo)

    def _has_matching_day(self, year: int, month: int) -> bool:
        shape = monthrange(year, month)
        if shape not in self._has_match:
            _, day_count = shape
            days = (date(year, month, day) for day in range(1, day_count + 1))
            self._has_match[shape] = any(map(self.match_day, days))
        return self._has_match[shape]


@lru_cache(maxsize=256)
def _parse_cron(expression: str, zone: tzinfo) -> CronSim:
    """Parse a cron expression, or raise `InvalidTask` if it is invalid.

    The returned iterator is cached and shared, so callers must copy it before they advance it.
    """
    expression = _NAMED.get(expression.strip().lower(), expression)
    if len(expression.split()) != 5:
        raise InvalidTask("cron", f"must have five fields ({_FIELDS}), as in 0 9 * * MON")

    try:
        return _Cron(expression, EPOCH.astimezone(zone))
    except CronSimError as problem:
        raise InvalidTask("cron", f"{problem}; {_suggest_remedy(expression)}") from None


def _suggest_remedy(expression: str) -> str:
    """Return advice for the first error in an invalid cron expression of five fields."""
    fields = (Field.MINUTE, Field.HOUR, Field.DAY, Field.MONTH, Field.DOW)
    for field, text in zip(fields, expression.upper().split(), strict=True):
        if text == "?":
            return (
                "write * instead of ?, and name the weekdays, as in 0 9 * * MON. "
                "The number 2 is Tuesday in z4, but Monday in Quartz and EventBridge"
            )
        try:
            field.parse(text)
        except CronSimError:
            if field is Field.DOW and "-SUN" in text:
                return "a week starts on Sunday, so a range cannot end there. Write FRI-SAT,SUN for FRI-SUN"
            return f"the fields are {_FIELDS}, as in 0 9 * * MON"
    return "the day must exist in one of the months. Use L for the last day of a month"


_MACHINE_SPECIFIC_ZONES: Final = frozenset({"localtime", "Factory"})
"""The time zone names that are rejected because their meaning can differ from one peer to another."""


@cache
def _list_zones() -> list[str]:
    """Return the sorted names of all time zones. The result is cached because this opens every zone file."""
    return sorted(available_timezones() - _MACHINE_SPECIFIC_ZONES)


def parse_zone(name: str) -> tzinfo:
    if name in ("", "UTC"):
        return UTC

    try:
        if name in _MACHINE_SPECIFIC_ZONES:
            raise ValueError(name)
        return load_zone(name)
    except KeyError, ValueError, OSError:
        raise InvalidTask("time_zone", f"unknown time zone {name!r}; {_suggest_zone(name)}") from None


def _suggest_zone(name: str) -> str:
    """Return advice for an unknown time zone, which may be misspelled or lack its region."""
    known = _list_zones()

    # A high cutoff lets difflib reject most names without comparing them in full.
    similar = get_close_matches(name, known, n=1, cutoff=0.8)
    if not similar:
        similar = [zone_name for zone_name in known if zone_name.endswith(f"/{name}")]

    if similar:
        return f"did you mean {similar[0]}?"
    return "use an IANA name such as Europe/Berlin"


def _parse_day(field_name: str, text: str) -> date | None:
    try:
        return date.fromisoformat(text) if text else None
    except ValueError:
        raise InvalidTask(field_name, f"invalid date {text!r}; use the format YYYY-MM-DD") from None
