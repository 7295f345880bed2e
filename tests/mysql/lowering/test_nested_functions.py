"""Tests that the SQL generated for the engine evaluates each function argument only once.

As a result, the size of that SQL grows linearly with the nesting depth.
"""

import pytest

from tests.sql.planner_tables import NOW_US
from z4sql.mysql.binder.bind import bind
from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import SqlError
from z4sql.mysql.lowering.functions.registry import all_functions
from z4sql.mysql.lowering.statement import lower
from z4sql.mysql.parser.grammar import parse
from z4sql.mysql.values.signatures import SIGNATURES
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.sql.executor.task_lowering import TaskLowering

pytestmark = pytest.mark.slow

CALLS = [
    f"{each.name}({', '.join(['1'] * at + ['{}'] + ['1'] * (least - at - 1))})"
    for each in SIGNATURES.values()
    if each.kind == "row" and all_functions()[each.name].lower is not None
    for least in {max(each.least, 1), min(each.most, 3)}
    for at in range(least)
]
SYNTAX = [
    *("DATE_ADD({}, INTERVAL 1 DAY)", "{} + INTERVAL 1 MONTH", "EXTRACT(DAY_SECOND FROM {})"),
    *("CAST({} AS " + to + ")" for to in ("CHAR", "SIGNED", "UNSIGNED", "DECIMAL(10,2)", "DATETIME", "TIME")),
    *(f"({{}} {operator} 2)" for operator in ("+", "-", "*", "/", "DIV", "%", "<<", "&", "XOR", "=", "<=>")),
    *("({} LIKE 'a%')", "({} IN (1, 2))", "({} BETWEEN 1 AND 3)", "CASE {} WHEN 1 THEN 2 END", "TRIM({})"),
]


def length(nested: str, column: str, depth: int) -> int:
    expression = column
    for _ in range(depth):
        expression = nested.format(expression)
    text = f"SELECT {expression} FROM tasks"
    return len(lower(bind(parse(text), Z4Catalog(), "z4"), TaskLowering(StatementContext(NOW_US))).sql)


@pytest.mark.parametrize("column", ["id", "deliver_at"])
def test_lowered_sql_grows_linearly_with_nesting_depth(column: str) -> None:
    visited, multiplied = 0, {}
    for nested in (*CALLS, *SYNTAX):
        try:
            lengths = [length(nested, column, depth) for depth in (3, 5, 7, 9)]
        except SqlError:
            continue  # The function does not accept its own result or this column.
        visited += 1
        if lengths[3] - lengths[2] > 1.5 * (lengths[2] - lengths[1]) + 100:
            multiplied[nested] = lengths
    assert visited > 100
    assert multiplied == {}
