"""Tests that PREPARE, EXECUTE and DEALLOCATE PREPARE behave as in MySQL."""

import pytest
from sqlglot import exp

from tests.mysql.front_driver import COLUMN, FrontDriver
from z4sql.mysql.errors import SqlError
from z4sql.mysql.statements.prepared import MAX_TOTAL_TEXT_BYTES
from z4sql.mysql.statements.session import MAX_STATEMENTS


async def test_execute_binds_user_variables_to_a_named_statement() -> None:
    driver = FrontDriver()
    await driver.run("PREPARE Late FROM 'SELECT id FROM tasks WHERE id = ? AND lateness > ? LIMIT ?'")
    await driver.run("SET @id = 'it''s', @least = 1.50, @most = 7")
    assert await driver.rows("EXECUTE late USING @id, @LEAST, @most") == [(1,)]
    query = driver.runner.queries[-1]
    assert query.sql("mysql") == "SELECT id FROM tasks WHERE id = 'it''s' AND lateness > 1.50 LIMIT 7"
    await driver.run("EXECUTE `LATE` USING @unset, @unset, @most")
    assert driver.runner.queries[-1].sql("mysql").count("NULL") == 2


async def test_prepare_accepts_text_from_a_variable() -> None:
    driver = FrontDriver()
    await driver.run("SET @text = 'SELECT ?'")
    await driver.run("PREPARE `a b` FROM @text")
    await driver.run("SET @text = 'SELECT 9', @four = 4")
    assert await driver.rows("EXECUTE `a b` USING @four") == [(4,)]


async def test_prepare_replaces_an_existing_name_and_drops_it_on_error() -> None:
    driver = FrontDriver()
    await driver.run("PREPARE s FROM 'SELECT 1'")
    await driver.run("PREPARE S FROM 'SELECT 2'")
    assert await driver.rows("EXECUTE s") == [(2,)]
    assert (await driver.error("PREPARE s FROM 'SELECT'")).code == 1064
    assert (await driver.error("EXECUTE s")).code == 1243


@pytest.mark.parametrize(
    "forget", ["DEALLOCATE PREPARE s", "DROP PREPARE S", "/* x */ deallocate prepare `s`;"]
)
async def test_deallocated_statements_are_unknown(forget: str) -> None:
    driver = FrontDriver()
    await driver.run("PREPARE s FROM 'SELECT 1'")
    assert await driver.outcome(forget) == "ok"
    error = await driver.error("EXECUTE s")
    assert (error.code, error.state) == (1243, "HY000")
    assert error.message == "Unknown prepared statement handler (s) given to EXECUTE"
    error = await driver.error(forget)
    assert (error.code, error.message.lower()) == (
        1243,
        "unknown prepared statement handler (s) given to deallocate prepare",
    )


@pytest.mark.parametrize(
    ("sql", "code"),
    [
        ("EXECUTE one", 1210),
        ("EXECUTE one USING @a, @a", 1210),
        ("EXECUTE one USING", 1064),
        ("EXECUTE one USING 1", 1064),
        ("EXECUTE one USING @@version", 1064),
        ("EXECUTE one USING @a,", 1064),
        ("EXECUTE one @a", 1064),
        ("EXECUTE", 1064),
        ("EXECUTE IMMEDIATE 'SELECT 1'", 1064),
        ("EXECUTE rows_ USING @text", 1210),
        ("PREPARE", 1064),
        ("PREPARE s", 1064),
        ("PREPARE s FROM", 1064),
        ("PREPARE s FROM SELECT 1", 1064),
        ("PREPARE s FROM 'SELECT 1' x", 1064),
        ("PREPARE s FROM CONCAT('SELECT ', '1')", 1064),
        ("PREPARE s FROM @unset", 1064),
        ("PREPARE s FROM @a", 1064),
        ("PREPARE s FROM ''", 1065),
        ("PREPARE s FROM 'SELECT 1; SELECT 2'", 1064),
        ("PREPARE s FROM 'SELECT nothing FROM nowhere'", 1146),
        ("PREPARE s FROM 'PREPARE t FROM \\'SELECT 1\\''", 1295),
        ("PREPARE s FROM 'EXECUTE one'", 1295),
        ("PREPARE s FROM 'DEALLOCATE PREPARE one'", 1295),
        ("PREPARE s FROM 'DROP PREPARE one'", 1295),
        ("PREPARE s FROM 'SET STATEMENT max_statement_time = 1 FOR EXECUTE one'", 1295),
        ("PREPARE s FROM 'SET STATEMENT max_statement_time = ? FOR EXECUTE s'", 1295),
        ("DEALLOCATE one", 1064),
        ("DEALLOCATE PREPARE one, one", 1064),
        ("DROP PREPARE", 1064),
    ],
)
async def test_invalid_prepare_execute_and_deallocate_are_rejected(sql: str, code: int) -> None:
    driver = FrontDriver()
    await driver.run("PREPARE one FROM 'SELECT ?'")
    await driver.run("PREPARE rows_ FROM 'SELECT id FROM tasks LIMIT ?'")
    await driver.run("SET @a = 1, @text = 'many'")
    if code == 1146:
        driver.runner.error = SqlError("Table 'z4.nowhere' doesn't exist", code=1146)
    assert (await driver.error(sql)).code == code


@pytest.mark.parametrize(
    "sql", ["PREPARE s FROM 'SELECT 1'", "EXECUTE s", "DEALLOCATE PREPARE s", "DROP PREPARE s"]
)
async def test_binary_protocol_cannot_prepare_named_statement_commands(sql: str) -> None:
    driver = FrontDriver()
    with pytest.raises(SqlError) as caught:
        await driver.front.prepare(driver.session, sql)
    assert caught.value.code == 1295


async def test_prepared_show_warnings_reports_the_previous_statement() -> None:
    driver = FrontDriver()
    await driver.run("PREPARE warned FROM 'SHOW WARNINGS'")
    await driver.run("PREPARE other FROM 'SELECT 1'")
    await driver.error("SELECT nonsense FROM")
    assert [row[1] for row in await driver.rows("EXECUTE warned")] == [1064]
    await driver.error("EXECUTE nobody")
    assert [row[1] for row in await driver.rows("EXECUTE warned")] == [1243]
    await driver.run("EXECUTE other")
    assert await driver.rows("EXECUTE warned") == []


async def test_non_query_statements_can_be_prepared_by_name() -> None:
    driver = FrontDriver()
    await driver.run("SET @n = 6")
    for name, text in (("v", "SET @n = @n + 1"), ("d", "DO SLEEP(0)"), ("u", "USE information_schema")):
        await driver.run(f"PREPARE {name} FROM '{text}'")
        assert await driver.outcome(f"EXECUTE {name}") == "ok"
    assert driver.session.user_variables["n"] == 7
    assert driver.session.database == "information_schema"
    await driver.run("PREPARE nothing FROM '/* only a comment */'")
    assert await driver.outcome("EXECUTE nothing") == "ok"


@pytest.mark.usefixtures("exact_timeouts")
async def test_an_optimizer_hint_reaches_the_prepared_query() -> None:
    driver = FrontDriver()
    hinted = "SELECT /*+ MAX_EXECUTION_TIME(1234) */ id FROM tasks WHERE id = ?"
    statement = await driver.front.prepare(driver.session, hinted)
    for _ in range(2):
        await driver.front.execute_prepared(driver.session, statement, ["a"])
        assert driver.runner.contexts[-1].limits.execution_time_ms == 1234


async def test_session_reset_drops_named_statements() -> None:
    driver = FrontDriver()
    await driver.run("PREPARE s FROM 'SELECT 1'")
    driver.front.reset_session(driver.session)
    assert (await driver.error("EXECUTE s")).code == 1243


async def test_number_of_named_statements_is_limited() -> None:
    driver = FrontDriver()
    for at in range(MAX_STATEMENTS):
        await driver.run(f"PREPARE s{at} FROM 'SELECT 1'")
    error = await driver.error("PREPARE another FROM 'SELECT 1'")
    assert (error.code, error.state) == (1461, "42000")
    await driver.run("PREPARE s0 FROM 'SELECT 2'")
    await driver.run("DROP PREPARE s1")
    await driver.run("PREPARE another FROM 'SELECT 1'")


async def test_total_length_of_named_statements_is_limited() -> None:
    driver = FrontDriver()
    driver.session.user_variables["text"] = f"SELECT '{'x' * 999_000}'"
    driver.runner.error = None
    for at in range(MAX_TOTAL_TEXT_BYTES // 999_000):
        await driver.run(f"PREPARE s{at} FROM @text")
    assert (await driver.error("PREPARE another FROM @text")).code == 3170
    await driver.run("PREPARE s0 FROM @text")
    await driver.run("DEALLOCATE PREPARE s0")
    await driver.run("PREPARE another FROM @text")


@pytest.mark.slow
async def test_long_prepared_statement_does_not_retain_its_tokens() -> None:
    driver = FrontDriver()
    many = ", ".join(["'a'"] * 20_000)
    statement = await driver.front.prepare(
        driver.session, f"SELECT id FROM tasks WHERE id IN ({many}) OR id = ?"
    )
    await driver.front.execute_prepared(driver.session, statement, ["b"])
    assert driver.runner.queries[-1].find(exp.EQ) is not None
    assert statement.columns == (COLUMN,)
    assert not statement.source.tokens  # type: ignore[attr-defined]  # of the front end's own kind
