"""Tests that invalid values produce the same warnings as in MySQL."""

from dataclasses import replace

import pytest

from tests.mysql.reference.comparison import MySqlRunner, Z4Runner, rows_of_corpus

pytestmark = [pytest.mark.system, pytest.mark.expensive]

ROWS = rows_of_corpus(200)[:30]
VALUES = (
    *("''", "'abc'", "'12abc'", "'12'", "'1e2x'", "'2026-02-30'", "'2026-03-01'", "'2026-03-01x'"),
    *("'2026-03-01 10:11:12zz'", "'10:11:12'", "0", "NULL", "1", "'+5'", "'1.5'", "-1", "'-7'"),
)
FORMS = (
    *("{} + 1", "-{}", "{} * 2", "1 / {}", "1 DIV {}", "1 MOD {}", "{} = 12", "{} > 1", "{} AND 1"),
    *("CAST({} AS SIGNED)", "CAST({} AS DECIMAL(5,1))", "CAST({} AS DOUBLE)", "CAST({} AS DATETIME)"),
    *("CAST({} AS DATE)", "CAST({} AS CHAR(2))", "ROUND({})", "SQRT({})", "DATE({})", "TO_DAYS({})"),
    *("IF({}, 1, 2)", "NOT {}", "{} BETWEEN 1 AND 5", "{} IN (1, 2)", "SUM({})", "CONV({}, 10, 2)"),
    *("FLOOR({})", "{} % 2", "DATEDIFF({}, '2026-01-01')", "SEC_TO_TIME({})", "FROM_UNIXTIME({})"),
    *("MAKEDATE({}, 1)", "CASE {} WHEN 1 THEN 2 END", "COALESCE({}, 1) + 1", "FIELD({}, 1, 2)"),
    *("CONCAT({}, 1) + 0", "EXP({})"),
)
OVER_ROWS = (
    "SELECT metadata->>'$.user_id' + 1 FROM tasks WHERE namespace = 'welcome_emails'",
    "SELECT CAST(metadata->>'$.user_id' AS SIGNED) FROM tasks",
    "SELECT SUM(metadata->>'$.user_id') FROM tasks",
    "SELECT namespace / 0 FROM tasks",
    "SELECT COUNT(*) FROM tasks WHERE namespace > 5",
    "SELECT CASE WHEN id = 'nobody' THEN namespace + 1 ELSE 0 END FROM tasks",
    "SELECT 1 DIV CHAR_LENGTH('') FROM tasks LIMIT 2",
    "SELECT ROW_NUMBER() OVER (ORDER BY namespace + 1) FROM tasks",
    "SELECT RANK() OVER (PARTITION BY CHAR_LENGTH(id) ORDER BY namespace + 1 DESC) FROM tasks",
    "SELECT COUNT(*) OVER (PARTITION BY namespace + 1 ORDER BY id + 1) FROM tasks",
    "SELECT COUNT(*) OVER (ORDER BY namespace + 1), RANK() OVER (ORDER BY namespace + 1) FROM tasks",
    "SELECT COUNT(*) OVER (ORDER BY namespace + 1), RANK() OVER (ORDER BY id + 1) FROM tasks",
    "SELECT namespace + 1, COUNT(*) OVER w FROM tasks WINDOW w AS (PARTITION BY namespace + 1)",
    "SELECT namespace + 0, RANK() OVER (ORDER BY namespace + 1) FROM tasks",
    "SELECT SUM(namespace) OVER (ORDER BY namespace + 0) FROM tasks",
    "SELECT COUNT(*), RANK() OVER (ORDER BY namespace + 1) FROM tasks GROUP BY namespace",
    "SELECT COUNT(*) OVER (PARTITION BY namespace + 1 ORDER BY id ROWS 1 PRECEDING) FROM tasks LIMIT 3",
    "SELECT RANK() OVER (PARTITION BY namespace + 0 ORDER BY 5 - (namespace + 0)) FROM tasks",
    "SELECT SUM(1) OVER (PARTITION BY namespace + 0 ORDER BY 5 - id RANGE 1 PRECEDING) FROM tasks",
    "SELECT 5 % (namespace + 0) FROM tasks",
    "SELECT 5 / (id + 0) FROM tasks",
    "SELECT 2 / (3 / id) FROM tasks",
)

OF_ITS_OWN = frozenset({"1 DIV {}", "COALESCE({}, 1) + 1"})
FAILED = "the query failed"
DEPRECATED = frozenset({4095, 4096})


@pytest.fixture(scope="module")
def ours(ours: Z4Runner) -> Z4Runner:
    mode = frozenset({"ONLY_FULL_GROUP_BY", "ERROR_FOR_DIVISION_BY_ZERO"})
    ours.context = replace(ours.context, sql_mode=mode)
    return ours


def difference(ours: Z4Runner, theirs: MySqlRunner, sql: str) -> str | None:
    """Describe how the warnings of ``sql`` differ. Return None if they match, or FAILED for an error."""
    found = ours.run_query(sql)
    expected = theirs.run_query(sql)
    if found == "error" or isinstance(expected, str):
        return FAILED
    actual, wanted = (
        sorted(one[:2] for one in ours.warnings.conditions),
        sorted(one for one in theirs.warnings() if one[0] not in DEPRECATED),
    )
    if " OVER " in sql:
        # Both evaluate window keys repeatedly and warn each time. MySQL does so for every comparison.
        actual, wanted = sorted(set(actual)), sorted(set(wanted))
    return None if actual == wanted else f"{sql}: {actual[:3]} instead of {wanted[:3]}"


@pytest.mark.parametrize("form", FORMS)
def test_invalid_constant_warnings_match_mysql(ours: Z4Runner, theirs: MySqlRunner, form: str) -> None:
    if form in OF_ITS_OWN:
        pytest.skip("MySQL divides texts as decimals here, or works a constant out in silence")
    differences = [difference(ours, theirs, "SELECT " + form.format(value)) for value in VALUES]
    assert set(differences) - {FAILED} == {None}


@pytest.mark.parametrize("sql", OVER_ROWS)
def test_per_row_warnings_match_mysql(ours: Z4Runner, theirs: MySqlRunner, sql: str) -> None:
    assert difference(ours, theirs, sql) is None


@pytest.mark.parametrize(
    ("sql", "conditions"),
    [
        ("SELECT LN(0)", [(3020, "Invalid argument for logarithm")]),
        ("SELECT INET_ATON('x')", [(1411, "Incorrect string value: ''x'' for function inet_aton")]),
        ("SELECT UNHEX('zz')", [(1411, "Incorrect string value: ''zz'' for function unhex")]),
        ("SELECT DATE('x')", [(1292, "Truncated incorrect date value: 'x'")]),
        ("SELECT YEAR('2026-03-01x')", [(1292, "Truncated incorrect date value: '2026-03-01x'")]),
        ("SELECT TIMESTAMP('x')", [(1292, "Incorrect datetime value: 'x'")]),
        ("SELECT EXTRACT(HOUR FROM 'x')", [(1292, "Truncated incorrect time value: 'x'")]),
        (
            "SELECT JSON_VALUE('[', '$')",
            [
                (
                    3141,
                    "Invalid JSON text in argument 1 to function json_value:"
                    ' "Expecting value" at position 1.',
                )
            ],
        ),
        ("SELECT CAST('x' AS TIME)", [(1292, "Truncated incorrect time value: 'x'")]),
        ("SELECT CONVERT(UNHEX('41FF') USING utf8mb4)", [(1300, "Invalid utf8mb4 character string: 'FF'")]),
        (
            "SELECT STR_TO_DATE('x', '%Y-%m-%d')",
            [(1411, "Incorrect datetime value: 'x' for function str_to_date")],
        ),
        (
            "SELECT CAST(JSON_EXTRACT('{\"a\": \"b\"}', '$.a') AS SIGNED)",
            [(3156, "Invalid JSON value for CAST to INTEGER from column json_extract at row 1")],
        ),
        (
            "SELECT DATE_ADD('9999-12-31', INTERVAL 1 DAY)",
            [(1441, "Datetime function: datetime field overflow")],
        ),
        (
            "SELECT CAST('-7' AS UNSIGNED)",
            [(1292, "Truncated incorrect INTEGER value: '-7'")],
        ),
        (
            "SELECT CAST(1234 AS DECIMAL(3,0))",
            [(1264, "Out of range value for column 'CAST(1234 AS DECIMAL(3, 0))' at row 1")],
        ),
        (
            "SELECT REPEAT('a', 100000000)",
            [(1301, "Result of repeat() was larger than max_allowed_packet (67108864) - truncated")],
        ),
    ],
)
def test_mysql_specific_warnings_are_reported(
    ours: Z4Runner, sql: str, conditions: list[tuple[int, str]]
) -> None:
    ours.run_query(sql)
    assert [one[:2] for one in ours.warnings.conditions] == conditions


@pytest.mark.parametrize(
    "window",
    [
        "PARTITION BY metadata->>'$.user_id' + 0",
        "PARTITION BY 5 % CHAR_LENGTH(namespace)",
        "PARTITION BY DATE_ADD(deliver_at, INTERVAL 1 DAY)",
        "ORDER BY metadata->>'$.user_id' + 0",
    ],
)
def test_window_key_may_be_an_expression_that_warns(ours: Z4Runner, window: str) -> None:
    response = ours.run_query(f"SELECT ROW_NUMBER() OVER ({window}) FROM tasks WHERE 'my_num(' <> ''")
    assert ours.error is None
    assert len(response) == len(ROWS)


@pytest.mark.parametrize(
    ("sql", "times"),
    [
        ("SELECT SUM({}) OVER () FROM tasks", 1),
        ("SELECT SUM({}) OVER (PARTITION BY namespace) FROM tasks", 1),
        ("SELECT SUM({0}) OVER (ORDER BY {0} + 0) FROM tasks", 2),
    ],
)
def test_window_warns_for_both_argument_and_keys(ours: Z4Runner, sql: str, times: int) -> None:
    ours.run_query("SELECT {} + 0 FROM tasks".format("metadata->>'$.user_id'"))
    expected = ours.warnings.count
    assert expected
    assert ours.run_query(sql.format("metadata->>'$.user_id'")) != "error"
    assert ours.warnings.count == expected * times


def test_window_keys_do_not_warn_when_all_rows_are_valid(ours: Z4Runner) -> None:
    assert ours.run_query("SELECT RANK() OVER (ORDER BY 5 % CHAR_LENGTH(namespace)) FROM tasks") != "error"
    assert ours.warnings.conditions == []


@pytest.mark.parametrize(
    "ordered", ["", "ORDER BY id", "ORDER BY id DESC ROWS 1 PRECEDING", "ORDER BY 1 - {0}"]
)
@pytest.mark.parametrize("function", ["COUNT(*)", "RANK()", "SUM(CHAR_LENGTH(id))", "MAX(id)"])
def test_window_partitions_correctly_when_its_key_warns(ours: Z4Runner, function: str, ordered: str) -> None:
    form = f"SELECT id, {function} OVER (PARTITION BY {{0}} {ordered}) FROM {{1}} ORDER BY id"
    found = ours.run_query(form.format("metadata->>'$.user_id' + 0", "tasks"))
    assert found != "error"
    table = "(SELECT metadata->>'$.user_id' + 0 AS k, id FROM tasks) AS t"
    assert found == ours.run_query(form.format("k", table))
