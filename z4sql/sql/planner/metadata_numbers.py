"""Rejects a comparison of a JSON value from ``metadata`` with a number, and suggests the corrected query.

Metadata values are JSON strings, and MySQL orders every JSON string after every number. Such a comparison
therefore has the same result for all tasks that have the key. A warning is no remedy, because `mysql` does
not show its text.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from sqlglot import exp

from z4sql.mysql.binder.bind import is_same_expression
from z4sql.mysql.binder.expression_types import Types
from z4sql.mysql.errors import MistypedComparison, SqlError
from z4sql.mysql.parser.nodes import COMPARISONS, SOURCE_SPAN, function_name, list_children, strip_parentheses
from z4sql.mysql.parser.tokens import strip_leading_comments
from z4sql.mysql.values.types import Kind
from z4sql.mysql.values.warnings import truncate_for_message
from z4sql.sql.planner.mistakes import is_metadata, resolve_column
from z4sql.sql.planner.unbounded import MAX_MESSAGE_BYTES

_COMPARING: Final[tuple[type[exp.Expression], ...]] = (*COMPARISONS, exp.In, exp.Between, exp.Case)
_NUMBER_KINDS: Final = frozenset({Kind.INT, Kind.UINT, Kind.DECIMAL, Kind.DOUBLE})
_PROBLEM: Final = (
    "Cannot compare {value} with a number: metadata values are JSON strings, which never equal a number and "
    "are greater than every number. Extract the value with ->>"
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
    for value, others in _find_comparisons(query):
        # TRUE and FALSE are integers too, but only get a warning.
        operands = [other for other in others if not isinstance(other, exp.Boolean)]
        if not any(_has_kind(operand, _NUMBER_KINDS, types) for operand in operands):
            continue

        condition = _find_condition(value)
        if id(condition) not in tested_by_condition:
            tested_by_condition[id(condition)] = list(_find_tested_values(condition, types))
        if not any(_is_same_value(value, tested) for tested in tested_by_condition[id(condition)]):
            mistyped.append(value)

    if not mistyped:
        return

    problem = _PROBLEM.format(value=truncate_for_message(resolve_column(mistyped[0]).sql("mysql")))
    corrected = _correct_query(mistyped, text)
    message = f"{problem}. Suggested query: {corrected}"
    if corrected is None or len(message.encode(errors="replace")) > MAX_MESSAGE_BYTES:
        message = f"{problem}, as in metadata->>'$.KEY' > 400"
    raise MistypedComparison(message, corrected)


def _find_comparisons(tree: exp.Expr) -> Iterator[tuple[exp.Expression, list[exp.Expression]]]:
    """Yield each metadata value that ``tree`` compares, with the expressions to which it is compared."""
    for node in tree.find_all(*_COMPARING):
        if not isinstance(node, exp.Case):
            operands = list_children(node)
        elif node.this is not None:
            operands = [node.this, *(branch.this for branch in node.args["ifs"])]
        else:
            continue

        # In `a IN (b, c)` and the like, only the first operand is compared with all the others.
        first, *others = map(strip_parentheses, operands)
        if _is_metadata_value(first):
            yield first, others
        yield from ((other, [first]) for other in others if _is_metadata_value(other))


def _is_metadata_value(node: exp.Expression) -> bool:
    extraction = resolve_column(node)
    return function_name(extraction) == "JSON_EXTRACT" and is_metadata(extraction)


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
    for call in condition.find_all(exp.Anonymous):
        if function_name(call) in ("JSON_TYPE", "JSON_UNQUOTE"):
            yield from call.expressions

    for value, others in _find_comparisons(condition):
        if any(_has_kind(other, frozenset({Kind.STRING}), types) for other in others):
            yield value


def _is_same_value(one: exp.Expression, other: exp.Expression) -> bool:
    """Return whether two extractions have the same arguments, even if they qualify a column differently."""
    arguments = resolve_column(one).expressions
    other_arguments = resolve_column(other).expressions
    return len(arguments) == len(other_arguments) and all(
        map(is_same_expression, arguments, other_arguments, strict=True)
    )


def _correct_query(values: Sequence[exp.Expression], text: str) -> str | None:
    """Return ``text`` with ``values`` unquoted, or None if one is a column of a derived table."""
    if not all(SOURCE_SPAN in value.meta for value in values):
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
