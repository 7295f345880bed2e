"""Tests that each function accepts exactly the same numbers of arguments as in MySQL."""

import pytest

from tests.mysql.reference.comparison import MySqlRunner, Z4Runner, rows_of_corpus
from z4sql.mysql.values.signatures import SIGNATURES

pytestmark = [pytest.mark.system, pytest.mark.expensive]

ROWS = rows_of_corpus(5)
COUNTED = (1582, 1064, 1305)
SKIPPED = frozenset({"BENCHMARK", "GROUP_CONCAT", "INSERT", "LAST_VALUE", "LIST_ADD", "LIST_DROP", "SLEEP"})
"""Functions to skip, because they have a special syntax or schema, or only have side effects."""
EXTENSIONS = frozenset({"MEDIAN", "PERCENTILE_CONT"})
DIFFERENT = frozenset({"MD5(1)", "SHA(1)", "SHA1(1)"})
"""Calls that are expected to differ, because MySQL 9.6 moved these functions to a component."""


@pytest.mark.parametrize(
    "name",
    sorted(
        name
        for name, row in SIGNATURES.items()
        if row.kind != "absent" and name not in SKIPPED | EXTENSIONS and not name.startswith("Z4_")
    ),
)
def test_accepted_argument_counts_match_mysql(ours: Z4Runner, theirs: MySqlRunner, name: str) -> None:
    for count in range(7):
        call = f"{name}({','.join(['1'] * count)})"
        ours.run_query(f"SELECT {call}")
        expected = theirs.run_query(f"SELECT {call}")
        is_counted = isinstance(expected, str) and any(f"({code}," in expected for code in COUNTED)
        found = ours.error is not None and ours.error.code in COUNTED
        assert (found != is_counted) == (call in DIFFERENT), (call, ours.error, expected)


@pytest.mark.parametrize(
    ("sql", "code"),
    [
        ("SELECT hex(1, 2)", 1582),
        ("SELECT ABS(COALESCE())", 1064),
        ("SELECT REPLACE('a', 'b')", 1064),
        ("SELECT COUNT(id, namespace) FROM tasks", 1064),
        ("SELECT SUBSTRING('a')", 1064),
        ("SELECT RANK() FROM tasks", 1064),
        ("SELECT LAG(id) FROM tasks ORDER BY id", 1064),
        ("SELECT 1 WHERE ISNULL(1, (SELECT 2, 3))", 1582),
    ],
)
def test_wrong_argument_count_is_rejected(ours: Z4Runner, sql: str, code: int) -> None:
    ours.run_query(sql)
    assert ours.error is not None
    assert ours.error.code == code


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT COUNT(DISTINCT id, namespace) FROM tasks",
        "SELECT SUBSTRING('abc' FROM 2 FOR 1), SUBSTR('abc' FROM 2), MID('abc', 2), TRIM(BOTH 'x' FROM 'x')",
        "WITH hex (a, b) AS (SELECT 1, 2), log (c, d, e) AS (SELECT 1, 2, 3) SELECT a FROM hex JOIN log",
        "SELECT exp.a FROM (SELECT 1, 2) AS exp (a, b) JOIN (SELECT 1, 2, 3) sin (a, b, c)",
        "SELECT CAST('10:00' AS TIME(3)), CAST(5 AS CHAR(5)), CONVERT('a', CHAR(3))",
        "SELECT IF(1, (SELECT MAX(a) FROM (SELECT 1 AS a, 2 AS b) t), 'a,b'), (1) IN (1, 2, 3)",
        "SELECT GROUP_CONCAT(id, namespace ORDER BY id, namespace SEPARATOR ', ') FROM tasks",
        "SELECT RANK() OVER (ORDER BY id), LAG(id, 1, 'x') OVER w FROM tasks WINDOW w AS (ORDER BY id)",
    ],
)
def test_commas_in_other_syntax_are_not_counted_as_arguments(ours: Z4Runner, sql: str) -> None:
    assert ours.run_query(sql) != "error", ours.error
