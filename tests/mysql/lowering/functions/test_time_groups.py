"""Tests that dashboard-style time buckets are integers, regardless of fractional seconds."""

from decimal import Decimal

import pytest

from tests.mysql.reference.comparison import Z4Runner, rows_of_corpus

ROWS = rows_of_corpus(200)


@pytest.mark.parametrize("seconds", [1, 7, 60, 300, 86_400])
@pytest.mark.parametrize(
    ("form", "digits"),
    [
        ("UNIX_TIMESTAMP(deliver_at) DIV {} * {}", None),
        ("(UNIX_TIMESTAMP(deliver_at)) DIV ({}) * {}", None),
        ("FLOOR(UNIX_TIMESTAMP(deliver_at) / {}) * {}", 10),
    ],
)
def test_timestamp_is_grouped_by_the_start_of_its_bucket(
    ours: Z4Runner, form: str, digits: int | None, seconds: int
) -> None:
    """A GROUP BY on a time bucket assigns each timestamp to the start of its bucket.

    If ``digits`` is set, the division by the bucket length is rounded to that many decimal places. The last
    microsecond of a day then counts as the next day.
    """
    grouped = form.format(seconds, seconds)
    response = ours.run_query(f"SELECT {grouped} AS time, COUNT(*) FROM tasks GROUP BY time ORDER BY time")
    expected: dict[int, int] = {}
    for row in ROWS:
        quotient = Decimal(row["deliver_at"]) / 1_000_000 / seconds
        group_start = int(quotient if digits is None else round(quotient, digits)) * seconds
        expected[group_start] = expected.get(group_start, 0) + 1
    assert not isinstance(response, str)
    assert [tuple(int(cell or b"0") for cell in row) for row in response] == sorted(expected.items())
