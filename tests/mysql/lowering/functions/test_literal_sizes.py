"""Tests for sizes and precisions, which MySQL accepts only as constants within a valid range."""

import pytest

from tests.sql.service import run_query
from z4sql.mysql.errors import SqlError
from z4sql.sql.executor.executor import QueryService


@pytest.mark.parametrize(
    ("expression", "code"),
    [
        ("NOW(7)", 1426),
        ("NOW(999999999999999999)", 1426),
        ("NOW(name)", 1064),
        ("NOW('3')", 1064),
        ("NOW(-1)", 1064),
        ("CURTIME(7)", 1426),
        ("UTC_TIMESTAMP(name)", 1064),
        ("CURRENT_TIMESTAMP(name)", 1064),
        ("CAST(name AS CHAR(name))", 1064),
        ("CAST(name AS CHAR('3'))", 1064),
        ("CAST(name AS CHAR(99999999999999999999))", 1439),
        ("CAST(1 AS DECIMAL(name))", 1064),
        ("CAST(1 AS DECIMAL(66))", 1426),
        ("CAST(1 AS DECIMAL(2, 3))", 1427),
        ("CAST('2022-04-16' AS DATETIME(7))", 1426),
        ("CAST('12:00' AS TIME(9))", 1426),
    ],
)
async def test_invalid_size_or_precision_is_rejected(
    service: QueryService, expression: str, code: int
) -> None:
    with pytest.raises(SqlError) as rejected:
        await run_query(service, f"SELECT {expression} FROM namespaces")
    assert rejected.value.code == code


async def test_time_functions_return_the_requested_precision(service: QueryService) -> None:
    sql = "SELECT LENGTH(NOW(3)), LENGTH(CURTIME(2)), LENGTH(CURTIME()), LENGTH(CAST(NOW(6) AS DATETIME(1)))"
    assert await run_query(service, sql) == [(23, 11, 8, 21)]
