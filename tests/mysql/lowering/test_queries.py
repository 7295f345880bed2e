"""Compares the results of a wide range of typical queries with MySQL's.

`tests/corpus/queries.jsonl` has each query with MySQL's rows or error. ``differs`` marks queries whose result
still differs in z4. ``only_here`` gives the reason why a query is not run on MySQL.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.mysql.reference.comparison import MySqlRunner, QueryResult, Z4Runner, rows_of_corpus, same
from z4sql.mysql.values.types import Kind

pytestmark = [pytest.mark.system, pytest.mark.expensive]

LINES = (Path(__file__).resolve().parents[2] / "corpus" / "queries.jsonl").read_text().splitlines()
ROWS = rows_of_corpus(150)


def recorded(case: dict[str, Any]) -> list[tuple[bytes | None, ...]]:
    return [tuple(None if cell is None else cell.encode() for cell in row) for row in case["rows"]]


def agree(sql: str, one: QueryResult, other: QueryResult, kinds: tuple[Kind, ...]) -> bool:
    if isinstance(one, str) or isinstance(other, str):
        return isinstance(one, str) == isinstance(other, str)
    if "ORDER BY" not in sql:
        one, other = sorted(one, key=repr), sorted(other, key=repr)
    return len(one) == len(other) and all(
        same(left, right, kind)
        for row, row_of_other in zip(one, other, strict=True)
        for left, right, kind in zip(row, row_of_other, kinds, strict=True)
    )


def test_queries_match_recorded_results(ours: Z4Runner) -> None:
    wrong = []
    for case in map(json.loads, LINES):
        found = ours.run_query(case["sql"])
        if "error" in case:
            right = ours.error is not None and ours.error.code == case["error"]
        else:
            right = not isinstance(found, str) and agree(case["sql"], found, recorded(case), ours.types)
        if right == case.get("differs", False):
            wrong.append((case["sql"], "is right now: not to be marked" if right else ours.error or found))
    assert wrong == []


def test_recorded_results_match_mysql(ours: Z4Runner, theirs: MySqlRunner) -> None:
    wrong = []
    for case in map(json.loads, LINES):
        if "only_here" in case:
            continue
        ours.run_query(case["sql"])
        outcome = theirs.run_query(case["sql"])
        expected: QueryResult = "error" if "error" in case else recorded(case)
        if not agree(case["sql"], outcome, expected, ours.types):
            wrong.append((case["sql"], outcome))
    assert wrong == []
