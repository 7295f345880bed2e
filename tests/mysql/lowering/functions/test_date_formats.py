"""Tests that TIME_FORMAT parses its pattern as MySQL does."""

import pytest

from z4sql.mysql.lowering.functions.date_formats import time_format


@pytest.mark.parametrize(
    ("pattern", "expected"), [("%%H", "%H"), ("%%%H", "%05"), ("%%W %k", "%W 5"), ("%%%W", None)]
)
def test_time_format_treats_a_doubled_percent_sign_as_a_literal(pattern: str, expected: str | None) -> None:
    assert time_format(5 * 3_600_000_000, pattern) == expected
