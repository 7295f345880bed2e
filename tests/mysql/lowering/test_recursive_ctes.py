"""Tests the WITH clause of a recursive CTE's own UNION."""

import pytest

from tests.mysql.front_driver import FrontDriver


@pytest.mark.parametrize("union", ["UNION", "UNION ALL"])
async def test_own_with_clause_serves_both_parts_and_hides_an_outer_name(union):
    sql = f"""
        WITH RECURSIVE first(n) AS (SELECT 7), hours(n) AS (
            WITH first(n) AS (SELECT 0), step(s) AS (SELECT n + 1 FROM first)
            SELECT n FROM first {union} SELECT n + s FROM hours, step WHERE n < 2)
        SELECT hours.n, first.n FROM hours, first ORDER BY 1
    """
    assert await FrontDriver().rows(sql) == [(0, 7), (1, 7), (2, 7)]


async def test_own_with_clause_cannot_read_the_recursion():
    sql = "WITH RECURSIVE r(n) AS (WITH c AS (SELECT n FROM r) SELECT 0 UNION SELECT n FROM c) TABLE r"
    assert (await FrontDriver().error(sql)).code == 3574
