"""Tests that EXPLAIN describes the time ranges and IDs that a query reads."""

import pytest

from tests.sql.planner_tables import NOW_US, planned
from z4sql.mysql.context import StatementContext
from z4sql.sql.planner.explain import explain_plan


@pytest.mark.parametrize(
    ("where", "scanned"),
    [
        (
            "deliver_at >= '2022-04-16' AND deliver_at < '2022-04-17'",
            "deliver_at in [2022-04-16 00:00:00.000000, 2022-04-17 00:00:00.000000)",
        ),
        ("deliver_at < '2022-04-17'", "deliver_at < 2022-04-17 00:00:00.000000"),
        ("deliver_at > '2022-04-16'", "deliver_at >= 2022-04-16 00:00:00.000001"),
        ("id = 'x'", "id in ['x'] (point lookups)"),
        (
            "id IN ('y', 'x') AND deliver_at < '2022-04-17'",
            "id in ['x', 'y'] (point lookups), deliver_at < 2022-04-17 00:00:00.000000",
        ),
        ("UNIX_TIMESTAMP(deliver_at) < 1000000000000", "any deliver_at"),
    ],
)
def test_explain_describes_scan_bounds(where: str, scanned: str) -> None:
    sql = f"SELECT * FROM tasks WHERE namespace = 'a' AND {where}"
    query_plan, _ = planned(sql)
    steps = explain_plan(query_plan, StatementContext(NOW_US))
    assert [step for step in steps if step[0] == "scan tasks"] == [
        ("scan tasks", f"namespace = 'a', {scanned}")
    ]
