"""Compares generated queries with MySQL. Replay one query with ``Z4_SQL="SELECT ..."``."""

import os

import pytest
from hypothesis import HealthCheck, given, settings

from tests.mysql.reference.comparison import MySqlRunner, QueryResult, Z4Runner, rows_of_corpus, same
from tests.mysql.reference.expressions import queries
from tests.samples import repeats
from z4sql.mysql.lowering.functions.numbers_in_python import _MARKS_OF

pytestmark = pytest.mark.system

ROWS = rows_of_corpus(200)
CHECKS = [HealthCheck.too_slow, HealthCheck.data_too_large, HealthCheck.filter_too_much]


def difference(ours: Z4Runner, theirs: MySqlRunner, sql: str) -> str | None:
    """Describe how the results of ``sql`` differ, or return None if they match or both are errors."""
    found, expected = ours.run_query(sql), theirs.run_query(sql)
    if isinstance(found, str) or isinstance(expected, str):
        if isinstance(found, str) and isinstance(expected, str):
            return None
        if str(expected).startswith("error (1270,"):
            return None  # A known difference: z4 accepts the mixes of three collations that MySQL rejects.
        error = ours.error and (ours.error.code, ours.error.message)
        return f"ours {error or found[:3]}, theirs {expected[:3] if isinstance(expected, list) else expected}"
    return _rows_difference(ours, sql, found, expected)


def _rows_difference(ours: Z4Runner, sql: str, found: QueryResult, expected: QueryResult) -> str | None:
    assert isinstance(found, list)
    assert isinstance(expected, list)
    if "ORDER BY deliver_at" not in sql or "OVER (" in sql:
        found, expected = sorted(found, key=repr), sorted(expected, key=repr)
    if len(found) != len(expected):
        return f"{len(found)} rows instead of {len(expected)}: {found[:3]} {expected[:3]}"
    for row, wanted in zip(found, expected, strict=True):
        if not all(same(one, other, kind) for one, other, kind in zip(row, wanted, ours.types, strict=True)):
            return f"{row} instead of {wanted}"
    return None


@pytest.mark.randomized
@pytest.mark.parametrize(
    "count", [repeats(100), pytest.param(5_000, marks=pytest.mark.long)], ids=["few", "many"]
)
def test_generated_queries_match_mysql(ours: Z4Runner, theirs: MySqlRunner, count: int) -> None:
    has_rows = False

    @settings(max_examples=count, suppress_health_check=CHECKS)
    @given(queries())
    def compare(sql: str) -> None:
        nonlocal has_rows
        assert difference(ours, theirs, sql) is None, sql
        has_rows = has_rows or (isinstance(rows := ours.run_query(sql), list) and len(rows) > 1)

    compare()
    assert has_rows, "only errors and empty results were compared"


@pytest.mark.parametrize(
    "call",
    ["HEX(CHAR({}, 0))", "HEX({})", "BIN({})", "OCT({})", "BIT_COUNT({})", "LEFT('ab', {})", "INET_NTOA({})"],
)
def test_unsigned_argument_above_the_signed_range_matches_mysql(
    ours: Z4Runner, theirs: MySqlRunner, call: str
) -> None:
    for number in (2**63, 2**63 + 65, 2**64 - 1, "~190"):
        sql = f"SELECT {call.format(number)}"
        assert difference(ours, theirs, sql) is None and ours.error is None, sql


@pytest.mark.parametrize("arguments", ["0, 4", "-123456789.123456789, 9", "1234567e0, 0", "1234.5e0, 6"])
def test_format_matches_mysql_in_every_locale(ours: Z4Runner, theirs: MySqlRunner, arguments: str) -> None:
    calls = ", ".join(f"FORMAT({arguments}, '{locale}')" for locale in _MARKS_OF)
    assert difference(ours, theirs, f"SELECT {calls}") is None and ours.error is None


@pytest.mark.skipif("Z4_SQL" not in os.environ, reason="Z4_SQL names no query to replay")
def test_replayed_query_matches_mysql(ours: Z4Runner, theirs: MySqlRunner) -> None:
    assert difference(ours, theirs, os.environ["Z4_SQL"]) is None
