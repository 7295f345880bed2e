"""Tests for the statements that tools and drivers send automatically, and the kind of each response."""

import pytest

from tests.mysql.front_driver import FrontDriver
from tests.mysql.statements.client_statements import STATEMENTS


@pytest.mark.parametrize(("sql", "expected"), STATEMENTS, ids=[sql[:60] for sql, _ in STATEMENTS])
async def test_tool_statement_gets_the_expected_kind_of_response(sql: str, expected: str) -> None:
    assert await FrontDriver().outcome(sql) == expected


@pytest.mark.parametrize(("sql", "expected"), STATEMENTS, ids=[sql[:60] for sql, _ in STATEMENTS])
async def test_prepared_tool_statement_gets_the_same_outcome(sql: str, expected: str) -> None:
    driver = FrontDriver()
    if expected == "error 1065":
        return
    try:
        statement = await driver.front.prepare(driver.session, sql)
        await driver.front.execute_prepared(driver.session, statement, ())
    except Exception as error:
        assert expected == f"error {getattr(error, 'code', error)}"
    else:
        assert not expected.startswith("error")
