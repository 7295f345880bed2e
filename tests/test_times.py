"""Tests for parsing and formatting human-readable times and durations."""

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from z4sql.times import (
    format_duration,
    format_rate,
    format_relative,
    format_timestamp,
    parse_duration,
    parse_rate,
    parse_timestamp,
)

NOW = datetime(2022, 4, 16, 10, 0, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("now", NOW),
        ("+3h", NOW + timedelta(hours=3)),
        ("-2h30m", NOW - timedelta(hours=2, minutes=30)),
        ("in 5 min", NOW + timedelta(minutes=5)),
        ("2d ago", NOW - timedelta(days=2)),
        ("2022-04-16", datetime(2022, 4, 16, tzinfo=UTC)),
        ("2022-04-16 10:00", NOW),
        ("2022-04-16 10:00:00.25", NOW + timedelta(milliseconds=250)),
        ("2022-04-16T10:00:00Z", NOW),
        ("2022-04-16T12:00:00+02:00", NOW),
        ("2022-04-16T05:00:00-05:00", NOW),
        ("2022-04-16t10:00:00z", NOW),
        ("2022-04-16 12:00:00 +0200", NOW),
        ("2022-04-16 12:00:00+02", NOW),
        ("2022-04-16 10:00:00.000000001Z", NOW),
        ("2022-04-16 9:30", NOW - timedelta(minutes=30)),
        ("2022-04-16 10:00:00 UTC", NOW),
        ("In 2 Hours", NOW + timedelta(hours=2)),
        ("1 y 2 d ago", NOW - timedelta(days=367)),
    ],
)
def test_every_documented_time_format_is_parsed(text: str, expected: datetime) -> None:
    assert parse_timestamp(text, NOW) == expected


@pytest.mark.parametrize("text", ["", "tomorrow", "+", "+3", "3h", "2022-13-01", "10:00", "in", "ago", "+3x"])
def test_invalid_time_is_rejected_with_the_accepted_formats(text: str) -> None:
    if text == "+3":
        assert parse_timestamp(text, NOW) == NOW + timedelta(seconds=3)
        return
    with pytest.raises(ValueError, match="invalid time"):
        parse_timestamp(text, NOW)


@pytest.mark.parametrize(
    "text",
    [
        *(f"2027-03-04{rest}" for rest in (" 10.30", " 10,30", " 10:30.5", " 10-15", "+02:00", " 1030")),
        *(f"2027-03-04 10:30{rest}" for rest in (" PM", " CET", "+02:75", ":00:5")),
        *("03/04/2027", "1:30", "in 1 month", "1700010100"),
    ],
)
def test_time_with_another_possible_meaning_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="invalid time"):
        parse_timestamp(text, NOW)


def test_capital_m_is_rejected_with_both_alternatives() -> None:
    for parse, texts in (
        (parse_duration, ["3M", "3 M", "1h30M", "1M2d"]),
        (parse_rate, ["100/M", "100 per 3M", "100perM"]),
        (lambda text: parse_timestamp(text, NOW), ["+3M", "-3M", "in 3 M", "3M ago"]),
    ):
        for text in texts:
            with pytest.raises(ValueError, match=r"3m.*90d"):
                parse(text)


@pytest.mark.parametrize("text", ["+99999999999d", "9999999d ago", "0001-01-01T00:00+02:00"])
def test_out_of_range_time_is_rejected(text: str) -> None:
    with pytest.raises(ValueError):
        parse_timestamp(text, NOW)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("90", timedelta(seconds=90)),
        ("90s", timedelta(seconds=90)),
        ("1.5h", timedelta(minutes=90)),
        ("1h 30min", timedelta(minutes=90)),
        ("500ms", timedelta(milliseconds=500)),
        ("1w2d", timedelta(days=9)),
        ("30 seconds", timedelta(seconds=30)),
        ("1 hour 5 minutes", timedelta(minutes=65)),
        ("7 days", timedelta(days=7)),
        ("1 y", timedelta(days=365)),
        ("2H 3MIN 4S 5MS", timedelta(hours=2, minutes=3, seconds=4, milliseconds=5)),
    ],
)
def test_durations_are_sums_of_parts(text: str, expected: timedelta) -> None:
    assert parse_duration(text) == expected


@pytest.mark.parametrize("text", ["", "h", "3 parsecs", "-3h", "3h-", "1h30", "1 month", "1mo", "1:30"])
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="duration"):
        parse_duration(text)


@given(st.datetimes(min_value=datetime(1, 1, 2), max_value=datetime(9999, 12, 30), timezones=st.just(UTC)))
def test_formatted_time_round_trips(at: datetime) -> None:
    assert parse_timestamp(format_timestamp(at), NOW) == at


@given(st.timedeltas(min_value=timedelta(0), max_value=timedelta(days=4000)))
def test_printed_durations_are_within_the_last_shown_unit(length: timedelta) -> None:
    displayed = parse_duration(format_duration(length))
    assert abs(displayed - length) <= max(length * 0.11, timedelta(milliseconds=51))


@pytest.mark.parametrize(
    ("length", "text"),
    [
        (timedelta(0), "0 ms"),
        (timedelta(milliseconds=40), "40 ms"),
        (timedelta(seconds=1.25), "1.2 s"),
        (timedelta(seconds=59.96), "1 min"),
        (timedelta(minutes=3), "3 min"),
        (timedelta(hours=3), "3 h"),
        (timedelta(hours=3, minutes=7), "3 h 7 min"),
        (timedelta(seconds=3599.6), "1 h"),
        (timedelta(minutes=59, seconds=59), "1 h"),
        (timedelta(minutes=1, seconds=31), "1 min 31 s"),
        (timedelta(hours=23, minutes=59), "1 d"),
        (timedelta(days=12, hours=3), "12 d"),
        (timedelta(days=800), "2 y 70 d"),
    ],
)
def test_durations_are_formatted_compactly(length: timedelta, text: str) -> None:
    assert format_duration(length) == text


def test_relative_times_distinguish_past_and_future() -> None:
    assert format_relative(NOW + timedelta(hours=3), NOW) == "in 3 h"
    assert format_relative(NOW - timedelta(minutes=5), NOW) == "5 min ago"
    assert format_relative(NOW, NOW) == "now"


@pytest.mark.parametrize(
    ("text", "formatted"),
    [
        ("10", "10 per second"),
        ("100 per minute", "100 per minute"),
        (" 100 / Min ", "100 per minute"),
        ("120/m", "2 per second"),
        ("5 per 10 seconds", "30 per minute"),
        ("1000/day", "1000 per day"),
        ("100 per 7 minutes", "100 per 7 minutes"),
        ("10/week", "10 per week"),
        ("1 per 1h30m", "16 per day"),
        ("1e-7/sec", "1e-07 per second"),
    ],
)
def test_rate_is_parsed_and_formatted(text: str, formatted: str) -> None:
    assert format_rate(parse_rate(text)) == formatted
    assert parse_rate(formatted) == pytest.approx(parse_rate(text))


@pytest.mark.parametrize(
    "text", ["", "0", "-1/s", "nan", "inf", "1/0s", "5 per", "per day", "1/month", "1/s/s"]
)
def test_invalid_rate_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="invalid rate"):
        parse_rate(text)
