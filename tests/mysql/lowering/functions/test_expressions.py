"""Compares functions, operators and casts on arguments of every type with recorded server results.

`tests/corpus/expressions.jsonl` has one object per expression. It maps each form to the server's result: a
string, null or an error code. Forms on which MySQL and MariaDB disagree are omitted.
`mysql_expressions.jsonl` has the results for dates, times, intervals and JSON, from MySQL only.
"""

import json
from pathlib import Path

import pytest

from tests.mysql.reference.comparison import Z4Runner, rows_of_corpus, same
from z4sql.mysql.binder.bind import bind
from z4sql.mysql.lowering.statement import lower
from z4sql.mysql.parser.grammar import parse
from z4sql.sql.executor.task_lowering import TaskLowering

ROWS = rows_of_corpus(200)[:2]
CORPUS = Path(__file__).resolve().parents[3] / "corpus"
LINES = [
    line
    for name in ("expressions.jsonl", "mysql_expressions.jsonl")
    for line in (CORPUS / name).read_text().splitlines()
]


def _differences(ours: Z4Runner, forms: list[str], responses: dict[str, str | int | None]) -> list[str]:
    """Evaluate the SQL expressions ``forms`` in z4, and return a message for each unexpected result.

    ``responses`` maps each expression to its expected value or error code. All expressions are evaluated in
    one query. If that query fails, each half of the list is retried separately to find the expressions that
    fail.
    """
    found = ours.run_query("SELECT " + ", ".join(f"{form} AS c{at}" for at, form in enumerate(forms)))
    if isinstance(found, str):
        if len(forms) == 1:
            error = ours.error
            assert error is not None
            return [] if error.code == responses[forms[0]] else [f"{forms[0]}: {error.code} {error.message}"]
        middle = len(forms) // 2
        return _differences(ours, forms[:middle], responses) + _differences(ours, forms[middle:], responses)
    wrong = []
    for form, cell, kind in zip(forms, found[0], ours.types, strict=True):
        expected = responses[form]
        wanted = None if expected is None else str(expected).encode()
        if not same(cell, wanted, kind):
            wrong.append(f"{form}: {cell!r} instead of {wanted!r}")
    return wrong


@pytest.mark.expensive_after(1)
@pytest.mark.parametrize("line", LINES, ids=lambda line: next(iter(json.loads(line)))[:40])
def test_expression_matches_recorded_results(ours: Z4Runner, line: str) -> None:
    responses = json.loads(line)
    # One error would fail the whole query, so forms that fail are run separately.
    together = [
        form
        for form, response in responses.items()
        if not isinstance(response, int) and not _aggregates(form)
    ]
    assert together == [] or _differences(ours, together, responses) == []
    for form in responses:
        if form not in together:
            assert _differences(ours, [form], responses) == []


def _aggregates(form: str) -> bool:
    return form.partition("(")[0] in {"MAX", "MIN", "SUM", "AVG", "COUNT", "GROUP_CONCAT", "STD", "BIT_AND"}


@pytest.mark.parametrize(
    "nested", ["CONCAT_WS(ABS({}), 'a')", "LOCATE('a', {}, 2)", "INSTR({}, 'é')", "({} REGEXP '1')"]
)
def test_nested_functions_lower_to_short_sql(ours: Z4Runner, nested: str) -> None:
    """Deeply nested function calls are translated to a short SQL text for the engine.

    If the text doubled at each level, the engine would spend a long time parsing and evaluating it, and could
    not be interrupted.
    """
    sql = "namespace"
    for _ in range(20):
        sql = nested.format(sql)
    query = bind(parse(f"SELECT {sql} FROM tasks"), ours.catalog, "z4")
    assert len(lower(query, TaskLowering(ours.context)).sql) < 5_000
