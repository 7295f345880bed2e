"""Runs queries from the statement cache, and compares a reused plan with a fresh compilation."""

import random
import re
from unittest.mock import patch

from tests.mysql.front_driver import rows_of
from tests.sql.searches import VALUES, quote
from z4sql.mysql.errors import SqlError
from z4sql.mysql.parser.grammar import parse
from z4sql.mysql.result import ResultSet
from z4sql.sql.executor.parameters import QueryParameters
from z4sql.sql.executor.scanned_relations import ShortRelation

_STRING = re.compile(r"'(?:[^'\\]|\\.|'')*'", re.DOTALL)
_TIME = re.compile(r"'\d{4}-\d\d-\d\d")


async def start_cached(service, sql, context):
    """Start a query from the statement cache, or else compile and cache it. Return its `ResultSet`."""
    result = await _start_if_cached(service, sql, context)
    return result or await service.run(parse(sql), sql, context, cache=True)


async def compare_other_literals(service, sql, context):
    """Run a cached statement with other strings, and assert that a fresh compilation agrees with it.

    The fresh query has no parameters and no retained plan.

    Returns:
        Whether the cached statement was reused.
    """
    choose = random.Random(sql)
    for _ in range(4):
        changed = _change_string(sql, choose)
        found = await _describe(_start_if_cached(service, changed, context), changed)
        if found is None:
            continue

        with (
            patch.object(QueryParameters, "mark_strings"),
            patch.object(ShortRelation, "read_if_short", return_value=None),
        ):
            expected = await _describe(service.run(parse(changed), changed, context), changed)
        assert found == expected, (sql, changed)
        return changed != sql
    return False


def _change_string(sql, choose):
    """Replace one string other than a JSON path. Prefer the last ones, which a test has generated."""
    strings = [match for match in _STRING.finditer(sql) if not match[0].startswith("'$")]
    if not strings:
        return sql

    (old,) = choose.choices(strings, weights=range(1, len(strings) + 1))
    if _TIME.match(old[0]):
        new = f"{old[0][:-2]}{choose.randrange(1, 10)}'"
    else:
        similar = [value for value in VALUES if quote(value).isascii() == old[0].isascii()]
        new = quote(choose.choice(similar))
    return sql[: old.start()] + new + sql[old.end() :]


async def _start_if_cached(service, sql, context):
    known = service.find_cached(sql, frozenset())
    result = None if known is None else await service.run_cached(known, context)
    return result if isinstance(result, ResultSet) else None


async def _describe(starting, sql):
    """Return the columns, rows and warnings of a query, its error, or None if it has not started."""
    try:
        result = await starting
        if result is None:
            return None
        rows = await rows_of(result)
    except SqlError as error:
        return error.code, error.message

    if "ORDER BY" not in sql:
        rows.sort(key=repr)
    return result.columns, rows, result.warnings.count, sorted(result.warnings.conditions)
