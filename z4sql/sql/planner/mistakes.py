"""Finds conditions that cannot match as intended, so that the query can warn of them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from sqlglot import exp

from z4sql.mysql.binder.bind import get_column
from z4sql.mysql.binder.expression_types import Types
from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import SqlError
from z4sql.mysql.parser.nodes import COMPARISONS, function_name, strip_parentheses
from z4sql.mysql.values.json_paths import path_legs
from z4sql.mysql.values.types import Kind, TableDefinition
from z4sql.mysql.values.warnings import truncate_for_message
from z4sql.sql.planner.value_matches import format_number, parse_match

_NUMBER_ADVICE: Final = (
    "Metadata values are strings. To compare one with a number, extract it with metadata->>'$.KEY'"
)
_MAX_WRAPPERS: Final = 4
"""The number of nested string functions within which a JSON value is recognized."""
_COMPARISONS: Final[tuple[type[exp.Expression], ...]] = (*COMPARISONS, exp.In, exp.Between, exp.Like)
_ARRAYS: Final = ("keywords", "argument_values")
_SEARCHES: Final = ("INSTR", "LOCATE", "JSON_CONTAINS", "JSON_OVERLAPS", "JSON_SEARCH")
_SEPARATORS: Final[dict[type[exp.Expression], str]] = {exp.Sub: "-", exp.Div: "/"}
"""The operators that also occur in phone numbers, dates and invoice numbers."""
_FIRST_PATH: Final = {"JSON_EXTRACT": 1, "JSON_CONTAINS": 2, "JSON_CONTAINS_PATH": 2}
"""The position of the first path among the arguments of each function."""


def find_mistakes(query: exp.Expression) -> Iterator[str]:
    """Yield the warnings about the conditions of a bound query. A warning can occur more than once."""
    for node in query.find_all(*_COMPARISONS, exp.JSONArrayContains, exp.Anonymous, exp.JSONValue):
        if not isinstance(node, (exp.Like, exp.JSONValue)) and _mistypes_metadata(node):
            yield _NUMBER_ADVICE
        yield from _check_enumeration(node)
        yield from _check_keyword_case(node)
        yield from _check_json_as_text(node)
        yield from _check_metadata_paths(node)
        yield from _check_unquoted_values(node)


def _check_unquoted_values(node: exp.Expression) -> Iterator[str]:
    """Warn if ``node`` searches for a value such as 555-0123 or 0x4142, which SQL evaluates first."""
    match = parse_match(node)
    for constant in match.constants if match else ():
        if typed := _format_unquoted(constant):
            shown = truncate_for_message(typed)
            yield f"The search uses the result of the expression {shown}. To find this text, write '{shown}'"


def _format_unquoted(node: exp.Expression) -> str | None:
    """Return the text of a hexadecimal literal or of numbers with separators, or None for any other node."""
    if isinstance(node, exp.HexString):
        return f"0x{node.name}"
    if type(node) not in _SEPARATORS:
        return format_number(node)
    left, right = _format_unquoted(node.this), _format_unquoted(node.expression)
    return left + _SEPARATORS[type(node)] + right if left and right else None


def _check_enumeration(node: exp.Expression) -> Iterator[str]:
    """Warn if ``node`` compares an enumerated column with a string that the column cannot have."""
    if not isinstance(node, (exp.EQ, exp.NEQ, exp.NullSafeEQ, exp.In)):
        return
    others = node.expressions if isinstance(node, exp.In) else [node.expression]
    operands = [strip_parentheses(one) for one in (node.this, *others)]
    texts = [one.name for one in operands if one.is_string]
    for table, column in (found for one in operands if texts for found in _trace_column(one)):
        values = table.enumerations.get(column)
        for text in texts:
            if values and text.lower().rstrip(" ") not in values:
                shown = repr(truncate_for_message(text))
                yield f"Unknown value {shown} for column '{column}'. Valid values: {', '.join(values)}"


def _check_keyword_case(node: exp.Expression) -> Iterator[str]:
    """Warn if ``node`` searches the column ``keywords`` for a string with an uppercase letter."""
    if not isinstance(node, (exp.JSONArrayContains, exp.Like)) and function_name(node) not in _SEARCHES:
        return
    operands = [strip_parentheses(one) for one in node.iter_expressions()]
    if any(column == "keywords" for one in operands for _, column in _trace_column(one)):
        for text in (one.name for one in operands if one.is_string):
            if text != text.lower() and text not in ("ONE", "ALL"):
                shown = repr(truncate_for_message(text))
                yield f"The column 'keywords' has only lowercase values. Use LOWER({shown})"


def _check_json_as_text(node: exp.Expression) -> Iterator[str]:
    """Warn if ``node`` compares a JSON value with plain text, and ignores the value's quotes or brackets."""
    is_regexp = function_name(node) == "REGEXP_LIKE"
    if not (is_regexp or isinstance(node, _COMPARISONS)):
        return
    is_pattern = is_regexp or isinstance(node, exp.Like)
    operands = node.expressions[:2] if is_regexp else list(node.iter_expressions())
    for operand in map(_resolve, operands[:2]):
        if not (found := _find_json(operand, _MAX_WRAPPERS)):
            continue
        value, column = found
        texts = [
            text for other in operands if _resolve(other) is not operand for text in _list_strings(other)
        ]
        if value is operand and not is_pattern:
            # This is a comparison of JSON values, which only fails if one is a container.
            is_mistake = bool(texts) and isinstance(value, exp.Column) and column in (*_ARRAYS, "metadata")
        else:
            text = "".join(texts)
            has_punctuation = any(one in text for one in ('"' if is_regexp else '"[{'))
            removes_quotes = any('"' in one for one in _list_strings(operand))
            is_mistake = _is_anchored(node, text) and not (has_punctuation or removes_quotes)
        if is_mistake:
            yield _advise_on_json(value, column)


def _is_anchored(node: exp.Expression, text: str) -> bool:
    """Return whether the predicate ``node`` compares ``text`` with the start or the end of its operand."""
    if function_name(node):
        return text.startswith("^") or text.endswith("$")
    if isinstance(node, exp.Like):
        return bool(text) and not (text[0] in "%_" and text[-1] in "%_")
    return bool(text)


def _advise_on_json(value: exp.Expression, column: str) -> str:
    if function_name(value):
        path = repr(truncate_for_message(value.expressions[1].name))
        return f"JSON_EXTRACT and -> return a string in quotes. To compare its text, use {column}->>{path}"
    if column in _ARRAYS:
        return (
            f"The column '{column}' is a JSON array. Use 'TEXT' MEMBER OF ({column}) for a whole value, or "
            f"""{column} LIKE '%"TEXT%' for the start of a value"""
        )
    return f"The column '{column}' is a JSON document. To compare one of its values, use {column}->>'$.KEY'"


def _find_json(node: exp.Expression, max_depth: int) -> tuple[exp.Expression, str] | None:
    """Return the JSON value that ``node`` is, or whose text it transforms, and the name of its column."""
    name = function_name(node)
    is_extraction = name == "JSON_EXTRACT" and len(node.expressions) == 2 and node.expressions[1].is_string
    for table, column in _trace_column(node.expressions[0] if is_extraction else node):
        definition = table.column(column)
        return (node, column) if definition and definition.type.kind is Kind.JSON else None
    if not max_depth or name.startswith("JSON_") or isinstance(node, (exp.JSONValue, exp.Case, exp.Query)):
        return None
    # A search within the columns of derived tables could take an exponential time.
    operands = map(strip_parentheses, node.iter_expressions())
    results = (_find_json(_resolve(one), 0 if get_column(one) else max_depth - 1) for one in operands)
    found = next(filter(None, results), None)
    with suppress(SqlError):
        if found and Types(StatementContext(0)).of(node).kind in (Kind.STRING, Kind.BINARY):
            return found
    return None


def _list_strings(node: exp.Expression) -> list[str]:
    """Return the string literals in ``node``, except for JSON paths and those of subqueries."""
    nodes = node.dfs(prune=lambda one: function_name(one).startswith("JSON_") or isinstance(one, exp.Query))
    return [one.name for one in nodes if one.is_string]


def _check_metadata_paths(node: exp.Expression) -> Iterator[str]:
    """Warn if ``node`` reads a member of a metadata value, which is always a string."""
    if isinstance(node, exp.JSONValue):
        document, paths = node.this, [node.args["path"]]
    elif (first := _FIRST_PATH.get(function_name(node))) and node.expressions:
        document, paths = node.expressions[0], node.expressions[first:]
    else:
        return
    if not _is_metadata(document := _resolve(document)):
        return
    outer = document.expressions[1:2] if function_name(document) else []
    for path in paths:
        with suppress(SqlError):
            match [leg for one in (*outer, path) for leg in path_legs(one.name if one.is_string else "")]:
                case [str(key), *rest] if any(leg not in (0, -1) for leg in rest):
                    inner = truncate_for_message(json.dumps(key, ensure_ascii=False))
                    yield (
                        "Metadata values are strings, so a nested path finds nothing. Quote a key that has "
                        """a dot, as in '$."a.b"'. If a value contains JSON, use """
                        f"JSON_EXTRACT(metadata->>'$.{inner}', 'PATH')"
                    )


def _mistypes_metadata(node: exp.Expression) -> bool:
    """Return whether ``node`` compares metadata as JSON with a number or a boolean."""
    operands = [strip_parentheses(one) for one in node.iter_expressions()]
    if not function_name(node):
        has_number = any(one.is_number or isinstance(one, exp.Boolean) for one in operands)
        return has_number and any(map(_is_metadata, operands))
    if (
        function_name(node) in ("JSON_CONTAINS", "JSON_OVERLAPS")
        and operands[1:]
        and _is_metadata(operands[0])
    ):
        if function_name(operands[1]) == "JSON_OBJECT":
            return any(one.is_number for one in operands[1].expressions[1::2])
        with suppress(ValueError, RecursionError):
            wanted = json.loads(operands[1].name)
            values = wanted.values() if isinstance(wanted, dict) else [wanted]
            return any(isinstance(one, int | float) for one in values)
    return False


def _is_metadata(node: exp.Expression) -> bool:
    """Return whether ``node`` is the column ``metadata``, or JSON that is extracted from it."""
    if function_name(node) == "JSON_EXTRACT":
        return any(_is_metadata(strip_parentheses(one)) for one in node.expressions[:1])
    return any(column == "metadata" for _, column in _trace_column(node))


def _resolve(node: exp.Expression) -> exp.Expression:
    """Return ``node`` without parentheses. For a column of a derived table, return its expression."""
    column = get_column(node := strip_parentheses(node))
    if column is None or len(column.table.result_blocks) != 1:
        return node
    return _resolve(column.table.result_blocks[0].items[column.table.columns.index(column.name)])


def _trace_column(node: exp.Expression) -> Iterator[tuple[TableDefinition, str]]:
    """Yield the table and the name of the column that ``node`` is, also through a derived table."""
    column = get_column(_resolve(node))
    if column is not None and column.table.definition is not None:
        yield column.table.definition, column.name
