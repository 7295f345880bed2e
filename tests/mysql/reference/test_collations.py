"""Compares the results of string functions with MySQL's for every combination of argument collations."""

from itertools import permutations, product

import pytest

from tests.mysql.reference.comparison import MySqlRunner, Z4Runner, rows_of_corpus

pytestmark = [pytest.mark.system, pytest.mark.expensive]

ROWS = rows_of_corpus(200)
SOURCE = (
    "FROM tasks WHERE namespace = 'welcome_emails' AND deliver_at >= '2026-03-01' "
    "AND deliver_at < '2026-03-04' AND id = 'tâche_000022'"
)
ARGUMENTS = [
    "'é'",
    "id",
    "JSON_UNQUOTE(JSON_QUOTE(id))",
    "CAST(id AS CHAR)",
    "'a' COLLATE utf8mb4_0900_as_cs",
    "CONCAT(LEFT(payload, 0), 'c')",
    "CAST(id AS BINARY)",
    "CHAR(99)",
    "x'C3A2'",
    "FROM_BASE64('Yw==')",
]
CALLS = [
    *("SUBSTRING_INDEX({}, {}, 1)", "REPLACE({}, {}, 'x')", "REPLACE({}, 'h', {})", "INSERT({}, 1, 1, {})"),
    *("LPAD({}, 15, {})", "RPAD({}, 15, {})", "TRIM({1} FROM {0})", "TRIM(LEADING {1} FROM {0})"),
    *("CONCAT({}, {})", "CONCAT_WS({}, {}, 'x')", "ELT(2, {}, {})", "MAKE_SET(3, {}, {})"),
    *("EXPORT_SET(1, {}, {}, '', 2)", "REGEXP_REPLACE({}, {}, 'x')", "REGEXP_SUBSTR({}, {})"),
    *("GREATEST({}, {})", "COALESCE({}, {})", "IF(LENGTH(id), {}, {})", "GROUP_CONCAT({}, {})"),
    *("CONCAT(SUBSTRING({}, 1), {})", "CONCAT(UPPER({}), {})", "CONCAT(REVERSE(REVERSE({})), {})"),
    *("CONCAT(COALESCE({}), {})", "CONCAT(MAX({}), MAX({}))"),
    *("CONCAT('', LOCATE({}, {}) + 0)", "CONCAT('', STRCMP({}, {}))", "CONCAT('', FIND_IN_SET({}, {}))"),
]


@pytest.mark.parametrize("call", CALLS)
def test_result_has_the_collation_and_bytes_of_mysql(ours: Z4Runner, theirs: MySqlRunner, call: str) -> None:
    found, expected = {}, {}
    for arguments in product(ARGUMENTS, repeat=2):
        expression = call.format(*arguments)
        sql = f"SELECT COLLATION({expression}), HEX({expression}) {SOURCE}"
        rows = theirs.run_query(sql)
        # z4 accepts some mixes of collations that MySQL rejects.
        if isinstance(rows, list):
            found[expression], expected[expression] = ours.run_query(sql), rows

    assert len(expected) > len(ARGUMENTS) and all(expected.values())
    assert {key: (found[key], rows) for key, rows in expected.items() if found[key] != rows} == {}


@pytest.mark.parametrize(
    "expression", ["CONCAT(id, x'FF')", "REPLACE(id, 'h', x'FF')", "IF(LENGTH(id), UNHEX('FF'), id)"]
)
def test_bytes_that_cannot_become_text_are_an_error(
    ours: Z4Runner, theirs: MySqlRunner, expression: str
) -> None:
    sql = f"SELECT {expression} {SOURCE}"
    assert str(theirs.run_query(sql)).startswith("error (3854,")
    assert ours.run_query(sql) == "error"
    assert ours.error is not None and ours.error.code == 3854


@pytest.mark.parametrize(
    "arguments",
    [
        "CONCAT(LEFT(payload, 1), x'FF') ORDER BY id SEPARATOR 'é'",
        "DISTINCT CONCAT(LEFT(payload, 1), x'FF') ORDER BY 1",
        "REPEAT(x'FFC3', 100) ORDER BY id",
    ],
)
def test_group_concat_keeps_bytes_that_are_not_text(
    ours: Z4Runner, theirs: MySqlRunner, arguments: str
) -> None:
    sql = f"SELECT HEX(GROUP_CONCAT({arguments})) {SOURCE.partition(' AND id')[0]}"
    expected = theirs.run_query(sql)
    assert b"FF" in expected[0][0]
    assert ours.run_query(sql) == expected


# MySQL rejects both of these pairs for REGEXP_REPLACE.
@pytest.mark.parametrize("call", [call for call in CALLS if not call.startswith("REGEXP_REPLACE")])
def test_null_combines_with_bytes_that_are_not_text(ours: Z4Runner, theirs: MySqlRunner, call: str) -> None:
    compared = 0
    for pair in permutations(["NULL", "CONCAT(LEFT(payload, 0), x'FF')"]):
        sql = f"SELECT HEX(COALESCE({call.format(*pair)}, 'é')) {SOURCE}"
        expected = theirs.run_query(sql)
        if isinstance(expected, list):
            assert ours.run_query(sql) == expected, sql
            compared += 1
    assert compared


@pytest.mark.parametrize("target", ["CHAR", "CHAR(3)", "NCHAR(3)"])
def test_json_value_has_the_collation_of_mysql(ours, theirs, target):
    value = f"""JSON_VALUE('{{"k": "Ana"}}', '$.k' RETURNING {target})"""
    comparisons = [f"{value} = {other}" for other in ("'Ana'", "'ana'", "CAST('ana' AS CHAR)")]
    sql = f"SELECT {', '.join(comparisons)}, {value} LIKE 'a%', COERCIBILITY({value})"

    expected = theirs.run_query(sql)
    assert isinstance(expected, list)
    assert ours.run_query(sql) == expected
