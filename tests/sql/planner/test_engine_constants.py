"""Tests that the planner evaluates constant expressions to the same values as the engine.

If the values differed, the range that the planner chooses to scan could miss matching rows.
"""

from datetime import UTC, datetime, tzinfo
from zoneinfo import ZoneInfo

import pytest
from sqlglot import exp

from tests.sql.planner_tables import NOW_US
from tests.sql.service import run_query
from z4sql.mysql.binder.fold import ConstantFolder, DateTime, Null, Number, Text
from z4sql.mysql.context import StatementContext
from z4sql.mysql.parser.grammar import parse
from z4sql.mysql.values.temporal import EPOCH
from z4sql.sql.executor.executor import QueryService

EXPRESSIONS = [
    "NOW()",
    "NOW(3)",
    "CURRENT_TIMESTAMP(6)",
    "UTC_TIMESTAMP()",
    "SYSDATE()",
    "LOCALTIME()",
    "CURDATE()",
    "CURRENT_DATE",
    "UTC_DATE()",
    "NOW() - INTERVAL 1 DAY",
    "NOW(6) + INTERVAL 90 MINUTE",
    "NOW() - INTERVAL 3 MONTH",
    "DATE_SUB(NOW(), INTERVAL 1 WEEK)",
    "DATE_ADD('2024-01-31', INTERVAL 1 MONTH)",
    "DATE_ADD('2024-02-29', INTERVAL -1 YEAR)",
    "DATE_ADD('2024-01-31 10:00:00', INTERVAL 1 QUARTER)",
    "DATE_ADD('2024-01-31', INTERVAL 36 HOUR)",
    "DATE_ADD('2024-01-31 10:00:00', INTERVAL '1:30' HOUR_MINUTE)",
    "DATE_ADD('2024-01-31 10:00:00', INTERVAL '1 2:3:4' DAY_SECOND)",
    "DATE_SUB('2024-01-31 10:00:00', INTERVAL '1-2' YEAR_MONTH)",
    "DATE_ADD('2024-01-31 10:00:00', INTERVAL 1.5 SECOND)",
    "DATE_ADD('2024-01-31 10:00:00', INTERVAL 10 MICROSECOND)",
    "CURDATE() + INTERVAL 1 DAY",
    "CURDATE() - INTERVAL 1 SECOND",
    "TIMESTAMPADD(HOUR, 5, '2024-01-31 01:02:03')",
    "TIMESTAMP'2024-01-31 01:02:03.5'",
    "DATE'2024-01-31'",
    "CAST('2024-01-31 01:02:03' AS DATE)",
    "FROM_UNIXTIME(1650067200)",
    "FROM_UNIXTIME(1650067200.25)",
    "20240131",
    "20240130 + 1",
    *(
        f"DATE_ADD('2024-01-15 10:00:00', INTERVAL {quantity} {unit})"
        for quantity in ("2.5", "-2.5", "1.6", "2.5e0", "-2.5e0", "(1 + 1.5e0)", "'2.5'", "'-1.6'", "'1e1'")
        for unit in ("MONTH", "HOUR")
    ),
]


@pytest.mark.parametrize("zone", [UTC, ZoneInfo("America/New_York")], ids=["utc", "new york"])
async def test_folded_constants_match_the_engine(service: QueryService, zone: tzinfo) -> None:
    wrong = []
    context = StatementContext(NOW_US, zone)
    for expression in EXPRESSIONS:
        select = parse(f"SELECT {expression}")
        assert isinstance(select, exp.Select)
        folder = ConstantFolder(context)
        folded = folder.fold_without_engine(select.expressions[0])
        assert folded is not None and not isinstance(folded, Null), expression
        moment = isinstance(folded, (DateTime, Text))
        selected = f"CAST({expression} AS DATETIME(6))" if moment else expression
        ((computed,),) = await run_query(service, f"SELECT {selected}", context)
        if moment:
            assert isinstance(computed, datetime), expression
            value = folder.naive(folded)
            assert value is not None
            same = (computed - EPOCH).total_seconds() * 1_000_000 == value.naive_us
        else:
            assert isinstance(folded, Number)
            same = computed == folded.value
        if not same:
            wrong.append((expression, folded, computed))
    assert wrong == []
