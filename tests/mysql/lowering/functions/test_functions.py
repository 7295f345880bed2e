"""Compares function results and warnings with those recorded from MySQL 9.7, for varied arguments.

`tests/corpus/functions.jsonl` has one object per form. It maps each argument to the result (a string, null or
an error code) and, if z4 produces the same ones, to the warnings. Cases in which 9.7 differs from 8.4 are
omitted, as are z4's intentional differences.
"""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.mysql.reference.comparison import Z4Runner, same
from z4sql.mysql.errors import SqlError
from z4sql.mysql.lowering.functions.registry import all_functions
from z4sql.mysql.values.signatures import SIGNATURES
from z4sql.mysql.values.types import Kind

ROWS: list[dict[str, Any]] = []
LINES = (Path(__file__).resolve().parents[3] / "corpus" / "functions.jsonl").read_text().splitlines()


@pytest.fixture(scope="module")
def ours(ours: Z4Runner) -> Z4Runner:
    mode = frozenset({"ONLY_FULL_GROUP_BY", "ERROR_FOR_DIVISION_BY_ZERO"})
    ours.context = replace(ours.context, sql_mode=mode)
    return ours


def evaluate(ours: Z4Runner, expression: str) -> str | int | None:
    """Evaluate ``expression`` and return its value as text, or the error code."""
    sql = f"SELECT {expression} AS a"
    try:
        found = ours.run_query(sql)
    except SqlError as error:
        return error.code
    if isinstance(found, str):
        assert ours.error is not None
        return ours.error.code
    cell = found[0][0]
    return None if cell is None else cell.decode("latin-1")


def assert_same_result(ours: Z4Runner, found: str | int | None, expected: str | int | None) -> bool:
    """Return True if the results are equal, ignoring the last digits of doubles."""
    if not isinstance(found, str) or not isinstance(expected, str) or ours.types != (Kind.DOUBLE,):
        return found == expected
    return same(found.encode(), expected.encode(), Kind.DOUBLE)


@pytest.mark.expensive_after(1)
@pytest.mark.parametrize("line", LINES, ids=lambda line: json.loads(line)["form"][:40])
def test_function_matches_recorded_results_and_warnings(ours: Z4Runner, line: str) -> None:
    case = json.loads(line)
    wrong = []
    for argument, (expected, *warnings) in case["answers"].items():
        expression = case["form"].replace("{}", argument)
        found = evaluate(ours, expression)
        our_warnings = sorted([condition.code, condition.message] for condition in ours.warnings.conditions)
        if not assert_same_result(ours, found, expected) or (warnings and our_warnings != warnings[0]):
            wrong.append((expression, found, our_warnings, "instead of", expected, *warnings))
    assert wrong == []


NUMBERS = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 50)"


def test_name_const_sets_the_column_name(ours: Z4Runner) -> None:
    ours.run_query("SELECT NAME_CONST('tries', 5)")
    assert [header.name for header in ours.headers] == ["tries"]


def test_make_set_warns_once_for_an_invalid_bit_mask(ours: Z4Runner) -> None:
    assert ours.run_query("SELECT MAKE_SET(a, 'x', 'y', 'z') FROM (SELECT CONCAT('1', 'a') AS a) AS t") == [
        (b"x",)
    ]
    assert ours.warnings.count == 1


def test_seeded_rand_matches_the_mysql_sequence(ours: Z4Runner) -> None:
    series = ["0.9057697559760601", "0.37307905813034536", "0.14808605345719125"]
    found = ours.run_query(f"{NUMBERS} SELECT RAND(3), RAND(3), RAND(i * 0 + 3) FROM n LIMIT 3")
    assert found == [(each.encode(), each.encode(), series[0].encode()) for each in series]


@pytest.mark.parametrize("call", ["RAND()", "RAND(7)"])
def test_order_by_rand_alias_sorts_by_the_returned_values(ours: Z4Runner, call: str) -> None:
    found = ours.run_query(f"{NUMBERS} SELECT 1 - {call} AS a, {call} AS b FROM n ORDER BY b DESC")
    displayed = [float(row[1] or b"") for row in found if isinstance(row, tuple)]
    assert len(set(displayed)) == 50
    assert displayed == sorted(displayed, reverse=True)


def test_every_signature_has_a_registered_function() -> None:
    assert all_functions().keys() == SIGNATURES.keys()
