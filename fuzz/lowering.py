"""Fuzzes planning and lowering. Usage: ``python -m fuzz.lowering [libFuzzer options]``

A parsed statement must either run or raise an `SqlError` that is not internal. The lowered SQL must be a
single SELECT, which shows that client text cannot inject another statement.
"""

import asyncio
import sys
from contextlib import suppress

import atheris
import duckdb

with atheris.instrument_imports(include=["z4sql.mysql.binder", "z4sql.sql.planner", "z4sql.mysql.lowering"]):
    from fuzz.choices import Choices
    from fuzz.grammar import Grammar
    from fuzz.live import Budget, LiveFront, check_not_internal
    from fuzz.texts import generate_sql
    from tests.sql.planner_tables import NOW_US
    from z4sql.mysql.binder.bind import bind
    from z4sql.mysql.context import StatementContext
    from z4sql.mysql.errors import SqlError
    from z4sql.mysql.lowering.statement import lower
    from z4sql.mysql.parser.grammar import parse_query
    from z4sql.mysql.parser.tokens import Verb, classify_statement, read_statement
    from z4sql.sql.catalog.catalog import Z4Catalog
    from z4sql.sql.executor.task_lowering import TaskLowering
    from z4sql.sql.planner.evaluator import EngineNeeded
    from z4sql.sql.planner.planner import Planner

_catalog = Z4Catalog()
_engine = duckdb.connect(":memory:")
_live = LiveFront()
_loop = asyncio.new_event_loop()


def run_input(data: bytes) -> None:
    """Execute a generated query or lower a mutated statement, depending on the first byte."""
    if data[:1] and data[0] & 4:
        text = Grammar(Choices(data[1:])).statement()
        with Budget(text):
            check_not_internal(_loop.run_until_complete(_live.run(text)), text)
        return
    try:
        text = generate_sql(data)
        statement = read_statement(text)
        # The front end passes only queries to the parser.
        if classify_statement(statement) is not Verb.QUERY:
            return
        context = StatementContext(NOW_US)
        bound = bind(parse_query(statement), _catalog, context.database)
    except SqlError, RecursionError:
        return
    with suppress(SqlError, RecursionError, EngineNeeded):
        Planner(bound, text, context).plan(context)
    with suppress(SqlError, RecursionError):
        _check(lower(bound, TaskLowering(context)).sql)


def _check(sql: str) -> None:
    statements = _engine.extract_statements(sql)
    if len(statements) != 1 or statements[0].type != duckdb.StatementType.SELECT:
        raise AssertionError(f"the lowered SQL is not a single SELECT: {sql}")


def main() -> None:
    atheris.Setup(sys.argv, run_input)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
