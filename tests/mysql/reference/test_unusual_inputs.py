"""Compares z4 with MySQL on unusual inputs, such as strings that Python would convert differently."""

import pytest

from tests.mysql.reference.comparison import MySqlRunner, Z4Runner, rows_of_corpus

pytestmark = pytest.mark.system

ROWS = rows_of_corpus(200)[:30]
TIME_FORMS = (
    "HOUR({})",
    "CAST({} AS TIME(3))",
    "TIME({})",
    "TIME_TO_SEC({})",
    "EXTRACT(MINUTE FROM {})",
    "TIME_FORMAT({}, '%T')",
)
ZONED_TIMES = (
    "'2026-03-03 14:02:03 UTC'",
    "'2026-03-03 14:02:03.25 +0000 UTC'",
    "'2026-03-03 14:02:03 -0500'",
    "'2026-03-03 14:02:03 +01:00'",
    "'2026-03-03 14:02:03UTC'",
)
LONG_DIGITS = ("REPEAT('1', 5000)", "CONCAT(REPEAT('0', 5000), '1')")
UUID = "6ccd780c-baba-1026-9564-5b8c656024db"


def assert_same_rows(ours: Z4Runner, theirs: MySqlRunner, sql: str) -> None:
    expected = theirs.run_query(sql)
    assert not isinstance(expected, str), expected
    assert ours.run_query(sql) == expected, sql


@pytest.mark.parametrize("form", TIME_FORMS)
def test_datetime_keeps_its_time_when_a_zone_follows(ours: Z4Runner, theirs: MySqlRunner, form: str) -> None:
    for text in ZONED_TIMES:
        assert_same_rows(ours, theirs, f"SELECT {form.format(text)}")
        assert {code for code, *_ in ours.warnings.conditions} == {1292}


@pytest.mark.parametrize(
    "condition",
    [
        "deliver_at IN ((SELECT MIN(deliver_at) FROM tasks), (SELECT MAX(deliver_at) FROM tasks))",
        "id NOT IN ((SELECT MIN(id) FROM tasks), 'other')",
        "((SELECT 1), (SELECT 2)) = (1, 2)",
        "(1, 2) IN (((SELECT 1), 2), (3, 4))",
        "1 IN ((SELECT 2) UNION (SELECT 1))",
    ],
)
def test_list_may_start_with_a_subquery(ours: Z4Runner, theirs: MySqlRunner, condition: str) -> None:
    sql = f"SELECT COUNT(*) FROM tasks WHERE {condition}"
    assert_same_rows(ours, theirs, sql)
    assert ours.run_query(sql) != [(b"0",)]


@pytest.mark.parametrize(
    "form",
    [
        "INET_ATON({})",
        "HOUR(CONCAT('1:', {}))",
        "DATE('2026-01-01') + INTERVAL {} HOUR_MINUTE",
        "DATE('2026-01-01') + INTERVAL {} SECOND_MICROSECOND",
        "REGEXP_REPLACE('a', '(a)', CONCAT('$', {}))",
    ],
)
def test_thousands_of_digits_give_the_mysql_result(ours: Z4Runner, theirs: MySqlRunner, form: str) -> None:
    for digits in LONG_DIGITS:
        assert_same_rows(ours, theirs, f"SELECT {form.format(digits)}")


@pytest.mark.parametrize("form", ["CONCAT({}, ':00:00')", "CONCAT({}, ' 1')", "CONCAT('2026-02-30 ', {})"])
def test_thousands_of_digits_in_a_time_cause_only_a_warning(ours: Z4Runner, form: str) -> None:
    assert ours.run_query(f"SELECT HOUR({form.format(LONG_DIGITS[0])})") != "error"
    assert {code for code, *_ in ours.warnings.conditions} == {1292}


def test_interval_ignores_digits_of_other_scripts(ours: Z4Runner, theirs: MySqlRunner) -> None:
    assert_same_rows(ours, theirs, "SELECT DATE('2026-01-01') + INTERVAL '٣:1' DAY_HOUR")


@pytest.mark.parametrize("text", [UUID, UUID.upper(), UUID.replace("-", ""), f"{{{UUID}}}"])
def test_uuid_is_accepted_in_each_form_of_mysql(ours: Z4Runner, theirs: MySqlRunner, text: str) -> None:
    assert_same_rows(ours, theirs, f"SELECT HEX(UUID_TO_BIN('{text}')), HEX(UUID_TO_BIN('{text}', 1))")


@pytest.mark.parametrize(
    "text",
    [
        UUID.replace("d", "_", 1),
        UUID.replace("6", "+", 1),
        UUID.replace("6c", "0x", 1),
        UUID.replace("6", "٣", 1),
        UUID.replace("-", "", 1),
        f"urn:uuid:{UUID}",
        f"{{{UUID}",
        f"{{{UUID.replace('-', '')}}}",
    ],
)
def test_uuid_is_rejected_in_other_forms(ours: Z4Runner, theirs: MySqlRunner, text: str) -> None:
    sql = f"SELECT UUID_TO_BIN('{text}')"
    assert str(theirs.run_query(sql)).startswith("error (1411")
    assert ours.run_query(sql) == "error"
    assert ours.error is not None and ours.error.code == 1411


def test_search_that_exceeds_its_limit_is_an_error_with_a_remedy(ours: Z4Runner, theirs: MySqlRunner) -> None:
    assert ours.run_query("SELECT LOCATE('s', CONCAT(REPEAT('ß', 500), 's'))") == "error"
    assert ours.error is not None and ours.error.code == 1235
    assert_same_rows(
        ours, theirs, "SELECT LOCATE('s', CONCAT(REPEAT('ß', 500), 's') COLLATE utf8mb4_0900_bin)"
    )


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT MAX(NULL) FROM tasks",
        "SELECT MIN(NULL) FROM tasks WHERE 0",
        "SELECT MAX(NULL) OVER () FROM tasks",
    ],
)
def test_extreme_of_null_returns_as_many_rows_as_mysql(ours: Z4Runner, theirs: MySqlRunner, sql: str) -> None:
    assert_same_rows(ours, theirs, sql)


def test_double_that_rounds_up_to_a_power_of_ten_keeps_its_size(ours: Z4Runner, theirs: MySqlRunner) -> None:
    assert_same_rows(ours, theirs, "SELECT CONCAT(-9.999999999999999e-101)")


def test_lowest_double_keeps_its_size_in_a_string(ours: Z4Runner, theirs: MySqlRunner) -> None:
    assert_same_rows(ours, theirs, "SELECT CONCAT(-1.7976931348623157e308)")


def test_unsigned_date_is_a_syntax_error(ours: Z4Runner, theirs: MySqlRunner) -> None:
    sql = "SELECT * FROM JSON_TABLE('1', '$' COLUMNS(a DATE UNSIGNED PATH '$')) j"
    assert str(theirs.run_query(sql)).startswith("error (1064")
    assert ours.run_query(sql) == "error"
    assert ours.error is not None and ours.error.code == 1064
