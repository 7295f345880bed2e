"""Tests that bounds on the last day of the calendar behave like any others and lose no rows."""

from datetime import UTC, datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo

import pytest

from z4sql.mysql.binder.fold import get_utc_bounds

EPOCH = datetime(1970, 1, 1)


@pytest.mark.parametrize("zone", [UTC, ZoneInfo("America/New_York"), ZoneInfo("Asia/Tokyo")], ids=str)
@pytest.mark.parametrize(
    "reading",
    [datetime(9999, 12, 30, 12), datetime(9999, 12, 31), datetime(9999, 12, 31, 23, 59, 59, 999_999)],
)
def test_local_time_on_the_last_day_converts_like_a_week_earlier(zone: tzinfo, reading: datetime) -> None:
    week_us = timedelta(days=7) // timedelta(microseconds=1)
    naive_us = (reading - EPOCH) // timedelta(microseconds=1)
    least, greatest = get_utc_bounds(naive_us, zone)
    before = get_utc_bounds(naive_us - week_us, zone)
    assert (least - week_us, greatest - week_us) == before
