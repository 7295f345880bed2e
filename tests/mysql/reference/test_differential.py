"""Compares generated queries with MySQL. Replay one query with ``Z4_SQL="SELECT ..."``."""

import os
import re

import pytest
from hypothesis import HealthCheck, given, settings

from tests.mysql.reference.comparison import MySqlRunner, QueryResult, Row, Z4Runner, rows_of_corpus, same
from tests.mysql.reference.expressions import queries
from tests.samples import repeats
from z4sql.mysql.lowering.functions.numbers_in_python import _MARKS_OF

pytestmark = [pytest.mark.system, pytest.mark.expensive]

ROWS = rows_of_corpus(200)
CHECKS = [HealthCheck.too_slow, HealthCheck.data_too_large, HealthCheck.filter_too_much]
GROUPED = re.compile(r"SELECT (?:DISTINCT )?(.+?) AS k\b.*? (FROM tasks WHERE .+?)(?: GROUP BY | UNION |$)")
"""Matches the key and the source of a query whose first column, ``k``, identifies a group."""
TWO_SPELLINGS = (
    "FROM tasks WHERE namespace = 'welcome_emails' AND deliver_at >= '2026-03-01' "
    "AND deliver_at < '2026-03-04' AND LOWER(id) LIKE 't%'"
)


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

    mismatch = _rows_difference(ours, sql, found, expected)
    grouped = GROUPED.match(sql)
    if mismatch is None or grouped is None:
        return mismatch

    # Any member can name a group, such as 't' or 'T'. MySQL's own choice depends on its plan.
    names = _name_groups(theirs, *grouped.groups())
    return _rows_difference(ours, sql, _rename_groups(found, names), _rename_groups(expected, names))


def _name_groups(theirs: MySqlRunner, key: str, source: str) -> dict[bytes | None, bytes | None]:
    """Map each value of ``key`` in ``source`` to one fixed member of the group in which MySQL puts it."""
    first = f"FIRST_VALUE({key}) OVER (PARTITION BY {key} ORDER BY id)"
    members = theirs.run_query(f"SELECT {key}, {first} {source}")
    assert isinstance(members, list), members
    return dict(members)


def _rename_groups(rows: list[Row], names: dict[bytes | None, bytes | None]) -> list[Row]:
    return [(names.get(key, key), *others) for key, *others in rows]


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
    ("rows", "is_valid"),
    [
        ([(b"t", b"4")], True),
        ([(b"T", b"4")], True),
        ([("ť".encode(), b"4")], False),
        ([(b"T", b"3")], False),
        ([(b"t", b"2"), (b"T", b"2")], False),
    ],
)
def test_only_a_member_can_name_a_group(
    ours: Z4Runner, theirs: MySqlRunner, monkeypatch: pytest.MonkeyPatch, rows: list[Row], is_valid: bool
) -> None:
    sql = f"SELECT CAST(id AS CHAR(1)) AS k, COUNT(*) AS a {TWO_SPELLINGS} GROUP BY k"
    assert difference(ours, theirs, sql) is None

    monkeypatch.setattr(ours, "run_query", lambda _: rows)
    assert (difference(ours, theirs, sql) is None) == is_valid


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
