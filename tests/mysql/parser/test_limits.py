"""Tests for statement size limits and for robustness against malformed input."""

import random
from contextlib import suppress
from decimal import Decimal

import pytest

from tests.mysql.front_driver import FrontDriver
from tests.mysql.statements.client_statements import STATEMENTS
from z4sql.mysql.errors import SqlError
from z4sql.mysql.parser.grammar import MAX_NESTING, parse
from z4sql.mysql.parser.tokens import MAX_TEXT_BYTES


async def test_double_minus_is_a_comment_only_before_whitespace() -> None:
    driver = FrontDriver()
    await driver.run("SELECT 5--1 FROM namespaces")
    assert driver.runner.queries[-1].sql("mysql") == "SELECT 5 - -1 FROM namespaces"


@pytest.mark.parametrize(
    ("sql", "near", "line"),
    [
        ("SELECT id FROM tasks WHERE", "", 1),
        ("SELECT id\nFROM tasks\nWHERE x y z", "y z", 3),
        ("SELECT 1; SELECT 2", "SELECT 2", 1),
        ("FOO BAR", "FOO BAR", 1),
        ("SELECT 'abc", "'abc", 1),
        ("SELECT 1 /* open", "/* open", 1),
        ("SHOW\nNONSENSE x", "NONSENSE x", 2),
        ("SET autocommit 1", "1", 1),
        ("EXPLAIN EXPLAIN SELECT 1", "EXPLAIN SELECT 1", 1),
    ],
)
async def test_syntax_errors_report_their_position(sql: str, near: str, line: int) -> None:
    error = await FrontDriver().error(sql)
    assert error.code == 1064
    assert error.message.startswith("You have an error in your SQL syntax; check the manual that")
    assert error.message.endswith(f"at line {line}")
    assert f"near '{near}" in error.message
    assert "\x1b" not in error.message


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT " + "(" * 5000 + "1" + ")" * 5000,
        "SELECT " + "NOT " * 5000 + "1",
        "SELECT " + "- " * 5000 + "1",
        "SELECT " + "~" * 5000 + "1",
        "SELECT " + "CASE WHEN 1 THEN " * 5000 + "1" + " END" * 5000,
        "SELECT " + "IF(1," * 5000 + "1" + ")" * 5000,
        "SELECT * FROM " + "(SELECT * FROM " * 3000 + "t" + ")" * 3000,
    ],
    ids=lambda sql: sql[:20],
)
async def test_too_deep_nesting_is_an_error(sql: str) -> None:
    assert (await FrontDriver().error(sql)).code == 1436


@pytest.mark.parametrize("opening", ["DATE(", "CHAR(", "(BINARY ", "(SELECT 1 LIMIT ", "t JOIN (", "x IN ("])
def test_nested_input_parses_without_backtracking(opening: str) -> None:
    """The parser finishes on deeply nested input.

    A parser that backtracked over alternatives would need 2**60 steps, and the test would hang.
    """
    for sql in (
        f"SELECT {opening * 60}",
        f"SELECT * FROM {opening * 60}",
        f"SELECT * FROM a{' JOIN b' * 60}",
    ):
        with suppress(SqlError):
            parse(sql)


async def test_many_sibling_type_keywords_are_accepted() -> None:
    listed = ", ".join(f"DATE(BINARY CHAR({number}))" for number in range(500))
    assert await FrontDriver().outcome(f"SELECT {listed} FROM tasks") == "runner"


async def test_nesting_below_the_limit_is_accepted() -> None:
    depth = MAX_NESTING - 1
    driver = FrontDriver()
    assert await driver.outcome("SELECT " + "(" * depth + "id" + ")" * depth + " FROM tasks") == "runner"


@pytest.mark.expensive_after(1)
@pytest.mark.parametrize(
    "sql",
    [
        "SELECT 1 FROM tasks WHERE " + " OR ".join(["id = 'x'"] * 10_000),
        "SELECT 1" + " UNION SELECT 1" * 10_000,
        "SELECT 1" + " + 1" * 20_000,
        "SET @a = 1" + " + 1" * 20_000,
        "SET @a = SLEEP(1" + " + 1" * 20_000 + ")",
        "KILL 1" + " + 1" * 5_000,
    ],
    ids=lambda sql: sql[:20],
)
async def test_very_long_operator_chains_are_rejected_as_too_deep(sql: str) -> None:
    assert (await FrontDriver().error(sql)).code == 1436


@pytest.mark.parametrize("sql", ["SELECT '\udc80'", "SHOW TABLES LIKE '\ud800'", "SET @a = '\udfff'"])
async def test_lone_surrogates_are_rejected(sql: str) -> None:
    assert (await FrontDriver().error(sql)).code == 1300


@pytest.mark.parametrize(
    ("sql", "code"),
    [
        ("SELECT 1e999", 1367),
        ("KILL 1e999", 1367),
        ("KILL '1e999'", 1094),
        ("KILL " + "9" * 30, 1094),
        ("KILL -1", 1094),
        ("SHOW TABLES WHERE " + "9" * 5000, 1367),
    ],
)
async def test_out_of_range_numbers_raise_sql_errors(sql: str, code: int) -> None:
    assert (await FrontDriver().error(sql)).code == code


async def test_large_numbers_are_decimals() -> None:
    driver = FrontDriver()
    assert await driver.rows("SELECT 18446744073709551615, -9223372036854775808") == [(2**64 - 1, -(2**63))]
    (row,) = await driver.rows("SELECT 18446744073709551616, -9223372036854775809, 0.1")
    assert row == (Decimal(2**64), Decimal(-(2**63) - 1), Decimal("0.1"))
    assert await driver.outcome("SELECT " + "9" * 60) == "error 1690"


async def test_long_lists_are_accepted() -> None:
    items = ",".join(f"'{number}'" for number in range(20_000))
    assert await FrontDriver().outcome(f"SELECT id FROM tasks WHERE id IN ({items})") == "runner"
    chain = " OR ".join(f"id='{number}'" for number in range(1_000))
    assert await FrontDriver().outcome(f"SELECT id FROM tasks WHERE {chain}") == "runner"


@pytest.mark.expensive_after(1)
@pytest.mark.parametrize(
    ("sql", "code"),
    [
        ("SELECT id FROM tasks WHERE id IN (" + ",".join(["1"] * 30_000) + ")", 3170),
        ("SET @a = " + " + ".join(["1"] * 30_000), 3170),
        ("SELECT " + ", ".join(["id"] * 4097) + " FROM tasks", 1117),
        ("SELECT GREATEST(" + ", ".join(["attempts"] * 4098) + ") FROM tasks", 3170),
        ("SELECT CASE attempts" + " WHEN 1 THEN 2" * 4097 + " END FROM tasks", 3170),
        ("SELECT 1 FROM tasks ORDER BY " + ", ".join(["id"] * 4097), 3170),
    ],
    ids=["values", "variables", "columns", "arguments", "branches", "keys"],
)
async def test_statement_with_too_many_elements_is_rejected(sql: str, code: int) -> None:
    driver = FrontDriver()
    assert (await driver.error(sql)).code == code
    with pytest.raises(SqlError) as rejected:
        await driver.front.prepare(driver.session, sql)
    assert rejected.value.code == code


async def test_oversized_statement_is_rejected() -> None:
    assert (await FrontDriver().error("SELECT '" + "x" * MAX_TEXT_BYTES + "'")).code == 1153


@pytest.mark.expensive
async def test_mutated_statements_raise_only_sql_errors() -> None:
    """Parsing a randomly mutated statement raises no exception other than `SqlError`."""
    chance = random.Random(7)
    pieces = [
        "'",
        '"',
        "`",
        "(",
        ")",
        "/*",
        "*/",
        "/*!",
        "--",
        "\n",
        ";",
        ",",
        "?",
        "@",
        "@@",
        ".",
        "\\",
        "=",
        "\0",
        "é",
        "{",
        "}",
        "{ts ",
        "-",
        "9" * 25,
        "1e999",
        ".",
        "%",
        "SLEEP",
        "DO ",
        "EXPLAIN ",
        "SET STATEMENT ",
        " FOR ",
        "VALUES ROW(",
    ]
    for _ in range(3000):
        text = chance.choice(STATEMENTS)[0]
        for _ in range(chance.randint(1, 4)):
            at = chance.randint(0, len(text))
            match chance.randint(0, 2):
                case 0:
                    text = text[:at] + chance.choice(pieces) + text[at:]
                case 1:
                    text = text[:at] + text[at + chance.randint(1, 8) :]
                case _:
                    other = chance.choice(STATEMENTS)[0]
                    text = text[:at] + " " + other[chance.randint(0, len(other)) :]
        if "SLEEP" in text.upper() and any(digit in text for digit in "123456789"):
            continue
        driver = FrontDriver()
        try:
            statement = await driver.front.prepare(driver.session, text)
            values = ["x"] * statement.parameter_count
            await driver.front.execute_prepared(driver.session, statement, values)
        except SqlError:
            pass
