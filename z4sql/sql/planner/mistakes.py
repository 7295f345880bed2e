"""Finds conditions that cannot match as intended, so that the query can warn of them."""

import json
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from sqlglot import exp

from z4sql.mysql.binder.bind import get_column
from z4sql.mysql.binder.expression_types import Types
from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import SqlError
from z4sql.mysql.parser.nodes import COMPARISONS, function_name, list_children, strip_parentheses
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


class _CatalogColumn(NamedTuple):
    table: TableDefinition
    name: str


def find_mistakes(query: exp.Expression) -> Iterator[str]:
    """Yield the warnings about the conditions of a bound query. A warning can occur more than once."""
    for node in query.find_all(*_COMPARISONS, exp.JSONArrayContains, exp.Anonymous, exp.JSONValue):
        if not isinstance(node, (exp.Like, exp.JSONValue)) and _mistypes_metadata(node):
            yield _NUMBER_ADVICE
        yield from _check_enumeration(node)
        yield from _check_keyword_case(node)
        yield from _check_json_as_text(node)
        yield from _check_metadata_paths(node)
        yield from _check_array_paths(node)
        yield from _check_unquoted_values(node)


def _check_unquoted_values(node: exp.Expression) -> Iterator[str]:
    """Warn if ``node`` searches for a value such as 555-0123 or 0x4142, which SQL evaluates first."""
    match = parse_match(node)
    if match is None:
        return

    for constant in match.constants:
        typed = _format_unquoted(constant)
        if typed:
            shown = truncate_for_message(typed)
            yield f"The search uses the result of the expression {shown}. To find this text, write '{shown}'"


def _format_unquoted(node: exp.Expression) -> str | None:
    """Return the text of a hexadecimal literal or of numbers with separators, or None for any other node."""
    if isinstance(node, exp.HexString):
        return f"0x{node.name}"

    separator = _SEPARATORS.get(type(node))
    if separator is None:
        return format_number(node)

    left = _format_unquoted(node.this)
    right = _format_unquoted(node.expression)
    return left + separator + right if left and right else None


def _check_enumeration(node: exp.Expression) -> Iterator[str]:
    """Warn if ``node`` compares an enumerated column with a string that the column cannot have."""
    if not isinstance(node, (exp.EQ, exp.NEQ, exp.NullSafeEQ, exp.In)):
        return

    others = node.expressions if isinstance(node, exp.In) else [node.expression]
    operands = [strip_parentheses(operand) for operand in (node.this, *others)]
    texts = [operand.name for operand in operands if operand.is_string]
    if not texts:
        return

    for operand in operands:
        column = _trace_column(operand)
        if column is None:
            continue

        values = column.table.enumerations.get(column.name)
        for text in texts:
            if values and text.lower().rstrip(" ") not in values:
                shown = repr(truncate_for_message(text))
                yield f"Unknown value {shown} for column '{column.name}'. Valid values: {', '.join(values)}"


def _check_keyword_case(node: exp.Expression) -> Iterator[str]:
    """Warn if ``node`` searches the column ``keywords`` for a string with an uppercase letter."""
    if not isinstance(node, (exp.JSONArrayContains, exp.Like)) and function_name(node) not in _SEARCHES:
        return

    operands = [strip_parentheses(operand) for operand in list_children(node)]
    if not any(_is_column(operand, "keywords") for operand in operands):
        return

    texts = [operand.name for operand in operands if operand.is_string]
    for text in texts:
        # 'ONE' and 'ALL' are the modes of JSON_SEARCH().
        if text != text.lower() and text not in ("ONE", "ALL"):
            shown = repr(truncate_for_message(text))
            yield f"The column 'keywords' has only lowercase values. Use LOWER({shown})"


def _check_json_as_text(node: exp.Expression) -> Iterator[str]:
    """Warn if ``node`` compares a JSON value with plain text, and ignores the value's quotes or brackets."""
    is_regexp = function_name(node) == "REGEXP_LIKE"
    if not (is_regexp or isinstance(node, _COMPARISONS)):
        return

    is_pattern = is_regexp or isinstance(node, exp.Like)
    operands = node.expressions[:2] if is_regexp else list_children(node)
    for operand in map(resolve_column, operands[:2]):
        found = _find_json(operand, _MAX_WRAPPERS)
        if found is None:
            continue
        value, column = found

        texts = []
        for other in operands:
            if resolve_column(other) is not operand:
                texts += _list_strings(other)

        if value is operand and not is_pattern:
            # This is a comparison of JSON values, which only fails if one is a container.
            is_container = isinstance(value, exp.Column) and column in (*_ARRAYS, "metadata")
            is_mistake = is_container and bool(texts)
        else:
            # The query allows for JSON's syntax if it compares with its punctuation, or removes the quotes.
            text = "".join(texts)
            punctuation = '"' if is_regexp else '"[{'
            has_punctuation = any(character in text for character in punctuation)
            removes_quotes = any('"' in string for string in _list_strings(operand))
            is_mistake = _is_anchored(node, text) and not (has_punctuation or removes_quotes)

        if is_mistake:
            yield _advise_on_json(value, column)


def _is_anchored(node: exp.Expression, text: str) -> bool:
    """Return whether the predicate ``node`` compares ``text`` with the start or the end of its operand."""
    if not text:
        return False
    if function_name(node) == "REGEXP_LIKE":
        return text.startswith("^") or text.endswith("$")
    if isinstance(node, exp.Like):
        wildcards = ("%", "_")
        return not (text.startswith(wildcards) and text.endswith(wildcards))
    return True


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
    column = _trace_column(node.expressions[0] if is_extraction else node)
    if column is not None:
        definition = column.table.column(column.name)
        if definition is None or definition.type.kind is not Kind.JSON:
            return None
        return node, column.name

    if not max_depth or name.startswith("JSON_") or isinstance(node, (exp.JSONValue, exp.Case, exp.Query)):
        return None

    # `node` may be a string function of a JSON value, as in LOWER(metadata->'$.user').
    for operand in map(strip_parentheses, list_children(node)):
        # A search within the columns of derived tables could take an exponential time.
        remaining_depth = 0 if get_column(operand) else max_depth - 1
        found = _find_json(resolve_column(operand), remaining_depth)
        if found is not None:
            return found if _is_string_typed(node) else None
    return None


def _is_string_typed(node: exp.Expression) -> bool:
    try:
        return Types(StatementContext(0)).of(node).kind in (Kind.STRING, Kind.BINARY)
    except SqlError:
        return False


def _list_strings(node: exp.Expression) -> list[str]:
    """Return the string literals in ``node``, except for JSON paths and those of subqueries."""
    parts = node.dfs(
        prune=lambda part: function_name(part).startswith("JSON_") or isinstance(part, exp.Query)
    )
    return [part.name for part in parts if part.is_string]


def _split_path_call(node: exp.Expression) -> tuple[exp.Expression, Sequence[exp.Expression]] | None:
    """Return the document and the paths of a JSON function that reads paths, or None for any other node."""
    if isinstance(node, exp.JSONValue):
        return resolve_column(node.this), [node.args["path"]]

    first_path = _FIRST_PATH.get(function_name(node))
    if first_path is None or not node.expressions:
        return None
    return resolve_column(node.expressions[0]), node.expressions[first_path:]


def _check_array_paths(node: exp.Expression) -> Iterator[str]:
    """Warn if ``node`` reads a key of ``keywords`` or ``argument_values``, which are arrays of strings."""
    call = _split_path_call(node)
    if call is None:
        return
    document, paths = call

    column = _trace_column(document)
    if column is None or column.name not in _ARRAYS:
        return

    for path in paths:
        if _starts_with_key(path):
            legs = truncate_for_message(path.name.strip().removeprefix("$"))
            yield (
                f"The column '{column.name}' is an array of search terms, and has no keys. For an argument, "
                f"use payload_json->>'${legs}', or payload_json->>'$.body[1]{legs}' with Celery. To find a "
                f"value, use 'TEXT' MEMBER OF ({column.name})"
            )


def _starts_with_key(path: exp.Expression) -> bool:
    """Return whether ``path`` is a literal path whose first step selects a member of an object."""
    if not path.is_string:
        return False
    try:
        legs = path_legs(path.name)
    except SqlError:
        return False
    return bool(legs) and type(legs[0]) is str


def _check_metadata_paths(node: exp.Expression) -> Iterator[str]:
    """Warn if ``node`` reads a member of a metadata value, which is always a string."""
    call = _split_path_call(node)
    if call is None:
        return
    document, paths = call

    if not is_metadata(document):
        return

    # In JSON_EXTRACT(metadata->'$.a', '$.b'), the path continues that of the document.
    document_paths = document.expressions[1:2] if function_name(document) else []
    for path in paths:
        key = _find_key_of_nested_path([*document_paths, path])
        if key is not None:
            shown = truncate_for_message(json.dumps(key, ensure_ascii=False))
            yield (
                "Metadata values are strings, so a nested path finds nothing. Quote a key that has "
                """a dot, as in '$."a.b"'. If a value contains JSON, use """
                f"JSON_EXTRACT(metadata->>'$.{shown}', 'PATH')"
            )


def _find_key_of_nested_path(paths: Sequence[exp.Expression]) -> str | None:
    """Return the top-level key into whose value the concatenated ``paths`` descend, if they do."""
    if not all(path.is_string for path in paths):
        return None
    try:
        legs = [leg for path in paths for leg in path_legs(path.name)]
    except SqlError:
        return None

    match legs:
        # MySQL treats a scalar as an array of one element, so [0] and [last] select the string itself.
        case [str(key), *inner_legs] if any(leg not in (0, -1) for leg in inner_legs):
            return key
    return None


def _mistypes_metadata(node: exp.Expression) -> bool:
    """Return whether ``node`` compares metadata as JSON with a number or a boolean."""
    operands = [strip_parentheses(operand) for operand in list_children(node)]
    name = function_name(node)

    # metadata->'$.count' = 7
    if not name:
        has_number = any(operand.is_number or isinstance(operand, exp.Boolean) for operand in operands)
        return has_number and any(map(is_metadata, operands))

    # JSON_CONTAINS(metadata, '{"count": 7}')
    if name not in ("JSON_CONTAINS", "JSON_OVERLAPS") or len(operands) < 2:
        return False
    document, candidate, *_ = operands
    return is_metadata(document) and _has_number(candidate)


def _has_number(candidate: exp.Expression) -> bool:
    """Return whether the JSON value ``candidate`` is known to be a number, or an object that has one."""
    if function_name(candidate) == "JSON_OBJECT":
        # The arguments alternate between keys and values.
        return any(value.is_number for value in candidate.expressions[1::2])

    try:
        parsed = json.loads(candidate.name)
    except ValueError, RecursionError:
        return False

    # `int` includes the booleans.
    values = parsed.values() if isinstance(parsed, dict) else [parsed]
    return any(isinstance(value, int | float) for value in values)


def is_metadata(node: exp.Expression) -> bool:
    """Return whether ``node`` is the column ``metadata``, or JSON that is extracted from it."""
    if function_name(node) == "JSON_EXTRACT" and node.expressions:
        return is_metadata(strip_parentheses(node.expressions[0]))
    return _is_column(node, "metadata")


def _is_column(node: exp.Expression, name: str) -> bool:
    column = _trace_column(node)
    return column is not None and column.name == name


def resolve_column(node: exp.Expression) -> exp.Expression:
    """Return ``node`` without parentheses. For a column of a derived table, return its expression."""
    node = strip_parentheses(node)
    column = get_column(node)
    if column is None or len(column.table.result_blocks) != 1:
        return node

    (block,) = column.table.result_blocks
    return resolve_column(block.items[column.table.columns.index(column.name)])


def _trace_column(node: exp.Expression) -> _CatalogColumn | None:
    """Return the column of a catalog table that ``node`` is, also through a derived table."""
    column = get_column(resolve_column(node))
    if column is None or column.table.definition is None:
        return None
    return _CatalogColumn(column.table.definition, column.name)
