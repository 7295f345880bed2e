"""Parses and formats human-readable times, durations and rates. Times without an offset are UTC."""

from __future__ import annotations

import math
import re
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Final

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND: Final = timedelta(microseconds=1)
_UNITS_MS: Final = {
    "ms": 1,
    "s": 1_000,
    "m": 60_000,
    "min": 60_000,
    "h": 3_600_000,
    "d": 86_400_000,
    "w": 7 * 86_400_000,
}
_PART: Final = re.compile(r"(\d+(?:\.\d+)?)\s*(ms|s|min|m|h|d|w)\s*")
_STEPS: Final = ((365 * 86_400, "y"), (86_400, "d"), (3_600, "h"), (60, "min"), (1, "s"))
_PERIODS_S: Final = {"second": 1, "minute": 60, "hour": 3_600, "day": 86_400, "week": 7 * 86_400}
_PERIOD_ALIASES: Final = {"sec": "s", "second": "s", "minute": "min", "hour": "h", "day": "d", "week": "w"}
_PERIOD_WORD: Final = re.compile(f"({'|'.join(_PERIOD_ALIASES)})s?$")
_TIME_FORMATS: Final = '"now", "+3h", "2h ago", "2022-04-16 10:00" (UTC) or "2022-04-16T12:00:00+02:00"'


def parse_duration(text: str) -> timedelta:
    """Parse a duration such as ``90s``, ``1h30m``, ``500ms`` or ``2 d``. A bare number means seconds.

    Raises:
        ValueError: If `text` is not a duration or is too large.
    """
    normalized = text.strip().lower()
    if re.fullmatch(r"\d+(\.\d+)?", normalized):
        normalized += "s"

    total_ms = 0.0
    at = 0
    while at < len(normalized):
        part = _PART.match(normalized, at)
        if part is None:
            break
        amount, unit = part.groups()
        total_ms += float(amount) * _UNITS_MS[unit]
        at = part.end()
    if not normalized or at < len(normalized):
        raise ValueError(f"invalid duration {text!r} (examples: 500ms, 90s, 1h30m, 2d)")

    try:
        return timedelta(milliseconds=total_ms)
    except OverflowError:
        raise ValueError(f"invalid duration {text!r}: too long") from None


def parse_rate(text: str) -> float:
    """Parse a rate such as ``100 per minute``, ``100/min`` or ``5 per 10s``, and return it per second.

    A bare number is a rate per second.

    Raises:
        ValueError: If `text` is not a positive rate.
    """
    count, *periods = re.split("per|/", text.lower(), maxsplit=1)

    # Turn the period into a duration: "minute" becomes "1min", and "10 seconds" becomes "10 s".
    period = periods[0].strip() if periods else "s"
    period = _PERIOD_WORD.sub(lambda word: _PERIOD_ALIASES[word[1]], period)
    if period.isalpha():
        period = f"1{period}"

    try:
        rate = float(count) / parse_duration(period).total_seconds()
    except (ValueError, ZeroDivisionError):
        rate = 0.0
    if not 0 < rate < math.inf:
        raise ValueError(f"invalid rate {text!r} (examples: 10, 100 per minute, 1000/day, 5 per 10s)")
    return rate


def format_rate(per_second: float | None) -> str:
    """Format a rate as ``100 per minute``, with the shortest period in which the count is a whole number.

    The result is empty if `per_second` is None.
    """
    if per_second is None:
        return ""
    for period, seconds in _PERIODS_S.items():
        count = per_second * seconds
        if math.isclose(count, round(count)):
            return f"{round(count)} per {period}"
    return f"{per_second:.10g} per second"


def parse_timestamp(text: str, now: datetime) -> datetime:
    """Parse an ISO 8601 time or a time relative to `now`, such as ``now``, ``+3h`` or ``2h ago``.

    An absolute time without an offset is interpreted as UTC.

    Raises:
        ValueError: If `text` is out of range or invalid. In the latter case, the message lists the accepted
            forms.
    """
    normalized = text.strip()
    lowered = normalized.lower()
    if lowered == "now":
        return now

    try:
        if lowered.startswith("+"):
            return now + parse_duration(lowered.removeprefix("+"))
        if lowered.startswith("-"):
            return now - parse_duration(lowered.removeprefix("-"))
        if lowered.startswith("in "):
            return now + parse_duration(lowered.removeprefix("in "))
        if lowered.endswith(" ago"):
            return now - parse_duration(lowered.removesuffix(" ago"))
        at = datetime.fromisoformat(normalized)
    except OverflowError:
        raise ValueError(f"invalid time {text!r}: the year must be from 1970 to 9999") from None
    except ValueError:
        raise ValueError(f"invalid time {text!r}: expected {_TIME_FORMATS}") from None

    return at.replace(tzinfo=UTC) if at.tzinfo is None else at.astimezone(UTC)


def to_datetime(time_us: int) -> datetime:
    """Convert microseconds since the epoch to a datetime in UTC."""
    return EPOCH + timedelta(microseconds=time_us)


def to_epoch_us(at: datetime) -> int:
    """Convert an aware datetime to microseconds since the epoch."""
    return (at - EPOCH) // MICROSECOND


def format_timestamp(at: datetime) -> str:
    """Format `at` as RFC 3339 in UTC, with fractional seconds only if they are not zero."""
    at = at.astimezone(UTC)
    # Some platforms do not pad a year before 1000.
    text = at.strftime("%Y-%m-%dT%H:%M:%S").rjust(19, "0")
    if at.microsecond:
        text += f".{at.microsecond:06}".rstrip("0")
    return f"{text}Z"


def format_duration(length: timedelta) -> str:
    """Format the absolute value of a duration with at most two units, such as ``2 d 4 h`` or ``40 ms``."""
    seconds = abs(length.total_seconds())

    # These thresholds are the values that would be rounded to "1000 ms" and to "60 s".
    if seconds < 0.9995:
        return f"{round(seconds * 1000)} ms"
    if seconds < 59.95:
        return f"{seconds:.1f}".removesuffix(".0") + " s"

    # Use the largest unit that fits. The next smaller unit is shown only for a count below 10.
    for (major_s, major_unit), (minor_s, minor_unit) in pairwise(_STEPS):
        # Round before splitting into units, so that 59 min 59 s becomes 1 h.
        precision_s = minor_s if seconds < 9.95 * major_s else major_s
        rounded_s = round(seconds / precision_s) * precision_s
        if rounded_s < major_s:
            continue

        major_count, rest_s = divmod(rounded_s, major_s)
        minor_count = rest_s // minor_s
        if minor_count and major_count < 10:
            return f"{major_count} {major_unit} {minor_count} {minor_unit}"
        return f"{major_count} {major_unit}"
    return f"{round(seconds)} s"


def format_relative(at: datetime, now: datetime) -> str:
    """Format `at` relative to `now`, such as ``in 3 h``, ``5 min ago`` or ``now``."""
    if abs(at - now) < timedelta(milliseconds=1):
        return "now"
    length = format_duration(at - now)
    return f"in {length}" if at > now else f"{length} ago"


def describe_time(at: datetime | None, now: datetime) -> str:
    """Format `at` as a timestamp followed by its distance from `now`. Return an empty string for None."""
    return "" if at is None else f"{format_timestamp(at)} ({format_relative(at, now)})"
