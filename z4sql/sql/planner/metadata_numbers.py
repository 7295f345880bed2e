"""Rejects a comparison of a JSON value from ``metadata`` with a number, and suggests the corrected query.

Metadata values are JSON strings, and MySQL orders every JSON string after every number. Such a comparison
therefore has the same result for all tasks that have the key. A warning is no remedy, because `mysql` does
not show its text. A payload can have strings as well as numbers, so there EXPLAIN only points out the risk.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from sqlglot import exp

from z4sql.mysql.binder.bind import is_same_expression, resolve_alias
from z4sql.mysql.binder.expression_types import Types
from z4sql.mysql.errors import MistypedComparison, SqlError
from z4sql.mysql.parser.nodes import (
    COMPARISONS,
    SOURCE_SPAN,
    function_name,
    list_children,
    row,
    strip_parentheses,
)
from z4sql.mysql.parser.tokens import strip_leading_comments
from z4sql.mysql.values.types import Kind
from z4sql.mysql.values.warnings import truncate_for_message
from z4sql.sql.planner.mistakes import is_metadata, resolve_column
from z4sql.sql.planner.unbounded import MAX_MESSAGE_BYTES

_COMPARING: Final[tuple[type[exp.Expression], ...]] = (*COMPARISONS, exp.In, exp.Between, exp.Case)
_EQUALITIES: Final = (exp.EQ, exp.NullSafeEQ, exp.In, exp.Case)
_NUMBER_KINDS: Final = frozenset({Kind.INT, Kind.UINT, Kind.DECIMAL, Kind.DOUBLE})
_PASSING_FUNCTIONS: Final = frozenset({"ANY_VALUE", "COALESCE", "IFNULL", "MAX", "MIN"})
"""The functions whose result is a value of their first argument, which keeps its quotes."""
_PROBLEM: Final = (
    "Cannot compare {value} with a number: metadata values are JSON strings, which never equal a number and "
    "are greater than every number. Extract the value with ->>"
)

_CAUTION: Final = (
    '{value} is compared with a number, but a JSON string such as "3.50" never equals a number and is '
    "greater than every number. Extract the value with ->>"
)


def reject_metadata_numbers(query: exp.Expression, text: str, types: Types) -> None:
    """Check the comparisons of a bound query, which was parsed from ``text``.

    A condition that also tests the value's string or its JSON_TYPE allows for the string, as the SQL of
    tools does, and keeps MySQL's result.

    Raises:
        MistypedComparison: If any other condition compares a metadata value with a number (1210).
    """
    mistyped = []
    tested_by_condition: dict[int, list[exp.Expression]] = {}
    for operand, others in _find_comparisons(query):
        value = _find_metadata_value(operand)
        if value is None or not _has_number(others, types):
            continue

        condition = _find_condition(operand)
        if id(condition) not in tested_by_condition:
            tested_by_condition[id(condition)] = list(_find_tested_values(condition, types))
        if not any(_is_same_value(value, tested) for tested in tested_by_condition[id(condition)]):
            mistyped.append(operand)

    if not mistyped:
        return

    problem = _PROBLEM.format(value=truncate_for_message(resolve_column(mistyped[0]).sql("mysql")))
    corrected = _correct_query(mistyped, text)
    message = f"{problem}. Suggested query: {corrected}"
    if corrected is None or len(message.encode(errors="replace")) > MAX_MESSAGE_BYTES:
        # Without the cast, MAX would compare strings.
        message = f"{problem}, as in CAST(metadata->>'$.KEY' AS DOUBLE)"
    raise MistypedComparison(message, corrected)


def find_risky_comparisons(query: exp.Expression, types: Types) -> Iterator[str]:
    """Yield a sentence for each comparison of a JSON value with a number that every string may satisfy."""
    for operand, others in _find_comparisons(query):
        if not _has_kind(operand, frozenset({Kind.JSON}), types) or not _has_number(others, types):
            continue

        is_equality = isinstance(operand.find_ancestor(*_COMPARING), _EQUALITIES)
        if not is_equality or operand.find_ancestor(exp.Not, exp.Is):
            yield _CAUTION.format(value=truncate_for_message(operand.sql("mysql")))


def _find_comparisons(tree: exp.Expr) -> Iterator[tuple[exp.Expression, list[exp.Expression]]]:
    """Yield each operand that ``tree`` compares, with the expressions to which it is compared."""
    for node in tree.find_all(*_COMPARING):
        if not isinstance(node, exp.Case):
            operands = list_children(node)
        elif node.this is not None:
            operands = [node.this, *(branch.this for branch in node.args["ifs"])]
        else:
            continue

        # In `a IN (b, c)` and the like, only the first operand is compared with all the others.
        first, *others = map(strip_parentheses, operands)
        yield from _pair_operands(first, others)
        for other in others:
            yield from _pair_operands(other, [first])


def _pair_operands(
    operand: exp.Expression, others: list[exp.Expression]
) -> Iterator[tuple[exp.Expression, list[exp.Expression]]]:
    """Yield ``operand`` with ``others``. For rows, do that with the elements at each position."""
    elements = row(operand)
    if elements is None:
        yield operand, others
        return

    other_rows = [one for one in map(row, others) if one is not None and len(one) == len(elements)]
    for element, *compared in zip(elements, *other_rows, strict=True):
        yield strip_parentheses(element), compared


def _find_metadata_value(node: exp.Expression) -> exp.Expression | None:
    """Return the extraction from ``metadata`` whose JSON value ``node`` has, if there is one."""
    source = resolve_column(resolve_alias(node))
    name = function_name(source)
    if name in _PASSING_FUNCTIONS and source.expressions:
        return _find_metadata_value(source.expressions[0])
    return source if name == "JSON_EXTRACT" and is_metadata(source) else None


def _has_number(operands: Sequence[exp.Expression], types: Types) -> bool:
    # TRUE and FALSE are integers too, but only get a warning.
    return any(_has_kind(one, _NUMBER_KINDS, types) for one in operands if not isinstance(one, exp.Boolean))


def _has_kind(node: exp.Expression, kinds: frozenset[Kind], types: Types) -> bool:
    with suppress(SqlError):  # Lowering reports the error.
        return types.of(node).kind in kinds
    return False


def _find_condition(node: exp.Expr) -> exp.Expr:
    """Return the whole WHERE, ON or HAVING clause or item of a select list that contains ``node``."""
    while node.parent is not None and not isinstance(node.parent, exp.Query):
        node = node.parent
    return node


def _find_tested_values(condition: exp.Expr, types: Types) -> Iterator[exp.Expression]:
    """Yield the expressions whose type or string ``condition`` tests."""
    numeric_ids = set()
    for operand, others in _find_comparisons(condition):
        value = _find_metadata_value(operand)
        if value is not None and any(_has_kind(other, frozenset({Kind.STRING}), types) for other in others):
            yield value
        if function_name(operand) == "JSON_UNQUOTE" and _has_number(others, types):
            numeric_ids.add(id(operand))

    # A string that is only compared with a number shows that the query has been corrected in part.
    for call in condition.find_all(exp.Anonymous):
        if function_name(call) in ("JSON_TYPE", "JSON_UNQUOTE") and id(call) not in numeric_ids:
            yield from map(resolve_alias, call.expressions)


def _is_same_value(one: exp.Expression, other: exp.Expression) -> bool:
    """Return whether two extractions have the same arguments, even if they qualify a column differently."""
    arguments = resolve_column(one).expressions
    other_arguments = resolve_column(other).expressions
    return len(arguments) == len(other_arguments) and all(
        map(is_same_expression, arguments, other_arguments, strict=True)
    )


def _correct_query(values: Sequence[exp.Expression], text: str) -> str | None:
    """Return ``text`` with ``values`` unquoted, or None unless each is an extraction itself."""
    if not all(function_name(value) == "JSON_EXTRACT" and SOURCE_SPAN in value.meta for value in values):
        return None

    # Replace the last value first, so that the offsets of the others remain valid.
    by_span = {value.meta[SOURCE_SPAN]: value for value in values}
    for (start, end), value in sorted(by_span.items(), reverse=True):
        document, path, *further_paths = value.expressions
        if isinstance(document, exp.Column) and path.is_string and not further_paths:
            replacement = f"{document.sql('mysql')}->>{path.sql('mysql')}"
        else:
            replacement = f"JSON_UNQUOTE({text[start:end]})"
        text = text[:start] + replacement + text[end:]
    return strip_leading_comments(text).rstrip(" \t\r\n;")
