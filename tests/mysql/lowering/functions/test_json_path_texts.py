"""Tests for JSON path syntax: a path starts with ``$`` and a member with ``.``, or it is error 3143."""

import pytest

from tests.sql.planner_tables import NOW_US
from z4sql.mysql.binder.bind import bind
from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import SqlError
from z4sql.mysql.lowering.statement import lower
from z4sql.mysql.parser.grammar import parse
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.sql.executor.task_lowering import TaskLowering

BAD_PATHS = ("a", "$a", "", "[0]", "a.b", ".a", "a[0]", "$.", "$.a-b", "$[-1]", "$**", " a")
GOOD_PATHS = ("$", "$.a", " $.a", '$."a b"', "$[0]", "$.a[last]")
DOCUMENT = """'{"a": 1}'"""
CALLS = (
    "JSON_EXTRACT({document}, {path})",
    "json_extract({document}, '$.b', {path})",
    "JSON_EXTRACT ({document} , {path})",
    "JSON_UNQUOTE(JSON_EXTRACT({document}, {path}))",
    "JSON_EXTRACT(JSON_EXTRACT({document}, {path}), '$')",
    "JSON_VALUE({document}, {path})",
    "JSON_VALUE({document}, {path} RETURNING SIGNED)",
    "JSON_KEYS({document}, {path})",
    "JSON_LENGTH({document}, {path})",
    "JSON_CONTAINS({document}, '1', {path})",
    "JSON_CONTAINS_PATH({document}, 'one', {path})",
    "JSON_SEARCH({document}, 'one', 'b', NULL, {path})",
    "JSON_SET({document}, {path}, 1)",
    "JSON_INSERT({document}, {path}, 1)",
    "JSON_REPLACE({document}, {path}, 1)",
    "JSON_ARRAY_APPEND({document}, {path}, 1)",
    "metadata->{path}",
    "metadata->>{path}",
    "JSON_EXTRACT(metadata, {path})",
)


def lowered(sql: str) -> None:
    lower(bind(parse(sql), Z4Catalog(), "z4"), TaskLowering(StatementContext(NOW_US)))


@pytest.mark.parametrize("call", CALLS)
def test_invalid_path_is_rejected_in_every_function(call: str) -> None:
    for path in BAD_PATHS:
        sql = "SELECT " + call.format(document=DOCUMENT, path=f"'{path}'") + " FROM tasks"
        with pytest.raises(SqlError) as caught:
            lowered(sql)
        assert caught.value.code == 3143, sql


@pytest.mark.parametrize("call", CALLS)
def test_valid_paths_are_accepted_in_every_function(call: str) -> None:
    for path in GOOD_PATHS:
        lowered("SELECT " + call.format(document=DOCUMENT, path=f"'{path}'") + " FROM tasks")


def test_other_string_arguments_are_not_validated_as_paths() -> None:
    lowered("SELECT 'JSON_EXTRACT(x, ', 'a', CONCAT('json_value(', 'a'), JSON_ARRAY('a', 'b')")
    lowered("SELECT JSON_EXTRACT(CONCAT('{', '}'), '$'), JSON_EXTRACT('[1]', '$[0]'), 'a'")
