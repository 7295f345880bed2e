"""Tests for rendering and comparing the syntax trees of generated DuckDB queries."""

from datetime import datetime
from decimal import Decimal

import duckdb
import pytest

from z4sql.mysql.lowering.tree import Column, Node, call, clause, comma_list, constant, join_operands, sql

A, B = Column("t", "a"), Column("t", 'b"c')


@pytest.mark.parametrize(
    ("node", "text"),
    [
        (sql("{} + {}", A, B), '"t"."a" + "t"."b""c"'),
        (sql("{} * {}", sql("{} + {}", A, B), A), '("t"."a" + "t"."b""c") * "t"."a"'),
        (sql("f({}, {})", sql("{} + {}", A, A), A), 'f("t"."a" + "t"."a", "t"."a")'),
        (sql("{}::decimal(38,{})", sql("({} + 1)", A), 2), '("t"."a" + 1)::decimal(38,2)'),
        (
            sql("{}::bigint::varchar || 'x'", sql("{} is null", A)),
            '("t"."a" is null)::bigint::varchar || \'x\'',
        ),
        (sql("case when {0} then {0} end + {0}", A), 'case when "t"."a" then "t"."a" end + "t"."a"'),
        (sql("{low} < {high} + {low}", high=B, low=A), '"t"."a" < "t"."b""c" + "t"."a"'),
        (join_operands(" and ", [sql("{} = {}", A, B), A]), '("t"."a" = "t"."b""c") and "t"."a"'),
        (
            clause("select {} where {}", comma_list([A, B]), join_operands(" or ", [A, A])),
            'select "t"."a", "t"."b""c" where "t"."a" or "t"."a"',
        ),
    ],
)
def test_operands_are_printed_with_the_parentheses_that_they_need(node: Node, text: str) -> None:
    assert str(node) == text


def test_constants_reach_the_engine_with_their_value_and_type() -> None:
    values = [
        *(None, True, "it's {}", "", 7, -7, 2**63, -(2**63), 2**64, 1.5e300, -0.25, b"\x00\xff"),
        *(Decimal("1.50"), Decimal("-0.0000001"), datetime(2026, 3, 2, 1, 2, 3, 400)),
    ]
    (row,) = duckdb.sql(str(clause("select {}", comma_list(map(constant, values))))).fetchall()
    assert [(type(each), each) for each in row] == [
        (Decimal, Decimal(each)) if each == 2**64 else (type(each), each) for each in values
    ]


def test_nodes_are_compared_by_structure_and_type() -> None:
    assert sql("my_ci({})", A) == call("my_ci", Column("t", "a"))
    assert len({sql("{}+{}", A, B), sql("{}+{}", A, B), sql("{}+{}", B, A), sql("{}-{}", A, B)}) == 3
    assert len({constant(1), constant(1.0), constant(True), constant("1"), constant(Decimal("1.0"))}) == 5
