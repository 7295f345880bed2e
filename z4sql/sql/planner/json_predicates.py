"""Reduces every spelling of a condition on a JSON column to the values that a matching task must contain.

There are three independent steps, so that any operand combines with any operator and any constant:

1. `_find_field` traces the operand to a column, through the functions that retain a value's digest.
2. `_evaluate` turns the other side into JSON values, if it is constant.
3. `find_clauses` derives the terms that the operator requires.

Every accepted condition is not TRUE if the column is NULL. A scan can therefore omit tasks on the nullable
side of an outer join too, because the padded rows that replace them fail the condition.
"""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from decimal import Decimal
from enum import Enum, auto
from typing import Final, NamedTuple

from sqlglot import exp

from z4sql.mysql.binder.bind import BoundColumn, TableReference, get_column, json_columns, list_item
from z4sql.mysql.binder.expression_types import NUMBERS, Types
from z4sql.mysql.binder.fold import Number, Text
from z4sql.mysql.binder.origins import find_derived_item
from z4sql.mysql.errors import SqlError
from z4sql.mysql.parser.nodes import build_call, function_name, is_closed, strip_parentheses
from z4sql.mysql.values.json_paths import path_legs
from z4sql.mysql.values.types import Kind
from z4sql.sql.planner.evaluator import EngineFolder
from z4sql.sql.planner.optimizer import list_equalities
from z4sql.sql.planner.requests import SearchClause, SearchTerm, TermSource

_SOURCES: Final = {
    "metadata": TermSource.FIELDS,
    "argument_values": TermSource.ARGUMENTS,
    "payload_json": TermSource.PAYLOAD,
}
"""The JSON columns whose scalars the index covers."""
ESCAPED: Final = r'"\\\x00-\x1f\ud800-\udfff'
"""The characters that JSON escapes, at which the search index truncates a value."""
TERM: Final = re.compile(rf"[^{ESCAPED}]*")
"""Matches the start of a string that serves as its search term."""
_NOT_VERBATIM: Final = re.compile(
    r".*[\[{].*|(?!-?[0-9]+ *\Z)(?=.*[0-9])[-+.0-9eE \x80-\U0010ffff]*", re.DOTALL
)
"""Matches the strings that may equal the text of a JSON array, object or double under some collation.

The index has no terms for containers, and does not format doubles as MySQL does.
"""
_LITERAL_PATTERN: Final = re.compile(r"(?:[^%_\\]|\\[%_\\])*")
"""Matches a LIKE pattern that has no wildcards."""
_PART: Final = re.compile(r"[-+.@0-9A-Za-z]{3,}")
"""Matches a run of a pattern that is spelled alike in stored and in printed JSON, unless it is escaped."""
_MAX_EXACT_NUMBER: Final = 2**63
"""The magnitude from which MySQL may round an integer that the index has with all of its digits."""
_CONSTANT_KINDS: Final = (NUMBERS | {Kind.STRING, Kind.JSON}) - {Kind.BOOL}
_TRUE: Final = (exp.true(), exp.Literal.number(1))


class _Form(Enum):
    JSON = auto()
    """A part of the document, or an array of parts."""
    TEXT = auto()
    """The result of unquoting such a part."""
    PRINTED = auto()
    """The text of such a part, with its quotes."""


class _Field(NamedTuple):
    """An expression whose value comes from one of the `_SOURCES`.

    Attributes:
        is_string: Whether the part of the document is known to be a JSON string.
    """

    source: TermSource
    form: _Form
    is_string: bool = False

    def to_text(self) -> _Field:
        return self._replace(form=_Form.PRINTED) if self.form is _Form.JSON else self


class JsonPredicates:
    """Derives search clauses from the conditions on the JSON columns of ``table``."""

    def __init__(self, table: TableReference, folder: EngineFolder, types: Types) -> None:
        self._table = table
        self._folder = folder
        self._types = types

    def find_clauses(self, predicate: exp.Expression) -> list[SearchClause]:
        """Return clauses that every task matches if it satisfies ``predicate``."""
        # If an operand or a constant is invalid, the translation or the run of the query reports that.
        with suppress(SqlError):
            return self._find_clauses(strip_parentheses(predicate))
        return []

    def suggest_spelling(self, predicate: exp.Expression) -> str | None:
        """Return advice if ``predicate`` needs a scan because it compares text with numbers."""
        with suppress(SqlError):
            for operand, constants in list_equalities(strip_parentheses(predicate)):
                field = self._find_field(operand)
                if field is None or field.form is _Form.JSON:
                    continue

                values = self._evaluate(constants)
                if not all(isinstance(value, str) for value in values):
                    return _advise_on_numbers(operand, field, values)
        return None

    def _find_clauses(self, node: exp.Expression) -> list[SearchClause]:
        match node:
            case exp.EQ() | exp.Is() if node.expression in _TRUE and self._is_test(node.this):
                return self._find_clauses(strip_parentheses(node.this))
            case exp.JSONArrayContains():
                return self._find_in_member_of(node.this, node.expression)
            case exp.Like() if not node.args.get("negate") and not node.args.get("escape"):
                return self._find_in_pattern(self._find_field(node.this), node.expression)
            case exp.Not(this=exp.Is(this=tested, expression=exp.Null())):
                return self._find_in_search(strip_parentheses(tested))
            case _ if function_name(node) == "JSON_CONTAINS" and len(node.expressions) > 1:
                document, candidate, *_ = node.expressions
                return self._find_in_contains(document, candidate)
            case _ if function_name(node) == "JSON_OVERLAPS" and len(node.expressions) == 2:
                left, right = node.expressions
                return self._find_in_overlaps(left, right) or self._find_in_overlaps(right, left)

        for operand, constants in list_equalities(node):
            field = self._find_field(operand)
            if field is not None:
                return _equal_any(field, self._evaluate(constants))
        return []

    def _is_test(self, node: exp.Expression) -> bool:
        return self._types.of(node).kind is Kind.BOOL

    def _find_in_member_of(self, value: exp.Expression, array: exp.Expression) -> list[SearchClause]:
        """Return the clauses for ``value MEMBER OF (array)``, in which either side may be the field."""
        field = self._find_document(array)
        if field is not None:
            return _equal_any(field, self._evaluate([value]))

        field = self._find_field(value)
        if field is None:
            return []
        elements = self._evaluate_document(array)
        return _equal_any(field, elements) if isinstance(elements, list) else []

    def _find_in_contains(self, document: exp.Expression, candidate: exp.Expression) -> list[SearchClause]:
        field = self._find_document(document)
        return [] if field is None else _contain_all(field, self._evaluate_document(candidate))

    def _find_in_overlaps(self, document: exp.Expression, other: exp.Expression) -> list[SearchClause]:
        field = self._find_document(document)
        if field is None:
            return []

        # Two objects overlap if they share any one member.
        value = self._evaluate_document(other)
        if isinstance(value, dict):
            return []
        return _equal_any(field, value if isinstance(value, list) else [value])

    def _find_in_search(self, call: exp.Expression) -> list[SearchClause]:
        """Return the clauses for ``JSON_SEARCH(document, mode, pattern [, escape, path]) IS NOT NULL``."""
        if function_name(call) != "JSON_SEARCH" or len(call.expressions) < 3:
            return []

        document, _mode, pattern, *options = call.expressions
        field = self._find_document(document)
        has_default_escape = not options or options[0] in (exp.Null(), exp.Literal.string(""))
        if field is None or not has_default_escape:
            return []
        return self._find_in_pattern(_Field(field.source, _Form.TEXT, is_string=True), pattern)

    def _find_in_pattern(self, field: _Field | None, constant: exp.Expression) -> list[SearchClause]:
        """Return the clauses for the condition that ``field`` matches a LIKE pattern."""
        if field is None or self._types.of(constant).kind is not Kind.STRING:
            return []
        (pattern,) = self._evaluate([constant])
        if not isinstance(pattern, str):
            return []

        if _LITERAL_PATTERN.fullmatch(pattern):
            return _equal_any(field.to_text(), [re.sub(r"\\(.)", r"\1", pattern)])

        # Only payloads are worth a search for bytes, because the column cache serves the metadata.
        part = max(_PART.findall(pattern), key=len, default=None)
        if part is None or field.source is not TermSource.PAYLOAD:
            return []
        return [SearchClause({SearchTerm(part.lower(), field.source, is_part=True)})]

    def _find_document(self, node: exp.Expression) -> _Field | None:
        """Return the field of a document argument. Text does not qualify, because it is parsed again."""
        field = self._find_field(node)
        return field if field is not None and field.form is _Form.JSON else None

    def _find_field(self, node: exp.Expression) -> _Field | None:
        """Trace ``node`` to an indexed column of the table, or return None if that is impossible."""
        node = strip_parentheses(node)
        if (item := list_item(node)) is not None:
            return self._find_field(item.node)
        if (column := get_column(node)) is not None:
            return self._trace_column(column)

        name = function_name(node)
        if name == "JSON_EXTRACT" and node.expressions:
            document, *paths = node.expressions
            return self._extract(document, paths, _Form.JSON)
        if isinstance(node, exp.JSONValue):
            return self._convert_part(node, node.this, [node.args["path"]])
        if name == "JSON_UNQUOTE" and len(node.expressions) == 1:
            field = self._find_document(node.expressions[0])
            return None if field is None else field._replace(form=_Form.TEXT)

        # UPPER does not qualify, because it turns the dotless i of Turkish into an ASCII letter.
        if name in ("LOWER", "LCASE") and len(node.expressions) == 1:
            field = self._find_field(node.expressions[0])
        elif isinstance(node, exp.Collate) or _is_cast_to_text(node):
            field = self._find_field(node.this)
        else:
            return None
        return None if field is None else field.to_text()

    def _trace_column(self, column: BoundColumn) -> _Field | None:
        table = column.table
        if table.definition is not None:
            is_indexed = table is self._table and column.name in _SOURCES
            return _Field(_SOURCES[column.name], _Form.JSON) if is_indexed else None

        rows = table.node.this
        if isinstance(rows, exp.JSONTable):
            definition = list(json_columns(rows))[table.columns.index(column.name)]
            return self._convert_part(definition, rows.this, [])

        # A UNION converts the value if another of its branches has a different type.
        item = find_derived_item(column, self._table)
        if item is None or self._types.of(item).kind is not self._types.of_column(column).kind:
            return None
        return self._find_field(item)

    def _convert_part(
        self, conversion: exp.Expression, document: exp.Expression, paths: Sequence[exp.Expression]
    ) -> _Field | None:
        """Return the field of JSON_VALUE or of a column of JSON_TABLE, unless it can have another value."""
        if any(conversion.args.get(option) for option in ("exists", "empty", "error")):
            return None

        # A string that is too long for its type becomes NULL. Numbers and times have many spellings.
        forms = {Kind.STRING: _Form.TEXT, Kind.JSON: _Form.JSON}
        form = forms.get(self._types.of(conversion).kind)
        return None if form is None else self._extract(document, paths, form)

    def _extract(
        self, document: exp.Expression, paths: Sequence[exp.Expression], form: _Form
    ) -> _Field | None:
        field = self._find_document(document)
        if field is None:
            return None

        # Every member of the metadata is a string.
        leg_types = [type(leg) for path in paths if path.is_string for leg in path_legs(path.name)]
        is_string = field.source is TermSource.FIELDS and len(paths) == 1 and leg_types == [str]
        return _Field(field.source, form, is_string)

    def _evaluate(self, constants: Sequence[exp.Expression]) -> list[object]:
        """Return the JSON value of each constant. The values are None if any of them is unknown."""
        nodes = [strip_collation(constant) for constant in constants]
        unknown: list[object] = [None] * len(nodes)
        if not all(map(self._is_constant, nodes)):
            return unknown

        literals = [self._read_literal(node) for node in nodes]
        if None not in literals:
            return literals

        # One call of the engine evaluates all of them. CONCAT turns the array into text.
        folded = self._folder.fold(build_call("CONCAT", build_call("JSON_ARRAY", *nodes)))
        values = _parse_json(folded.value) if isinstance(folded, Text) else None
        return values if isinstance(values, list) else unknown

    def _is_constant(self, node: exp.Expression) -> bool:
        # The caller has replaced the user variables whose values cannot change during the statement.
        if not is_closed(node) or node.find(exp.Parameter) is not None:
            return False
        # TRUE is a number or a JSON value, depending on its place.
        return not isinstance(node, exp.Boolean) and self._types.of(node).kind in _CONSTANT_KINDS

    def _read_literal(self, node: exp.Expression) -> object:
        """Return the value of a string or a signed number, which needs no engine, or else None."""
        unsigned = node.this if isinstance(node, exp.Neg) else node
        if not isinstance(unsigned, exp.Literal):
            return None

        constant = self._folder.fold_without_engine(node)
        return constant.value if isinstance(constant, Text | Number) else None

    def _evaluate_document(self, constant: exp.Expression) -> object:
        """Return the value of a document argument, in which a string holds JSON text."""
        (value,) = self._evaluate([constant])
        if isinstance(value, str) and self._types.of(constant).kind is Kind.STRING:
            return _parse_json(value)
        return value


def strip_collation(node: exp.Expression) -> exp.Expression:
    """Return ``node`` without parentheses and without a COLLATE clause, which search terms do not need."""
    node = strip_parentheses(node)
    return strip_parentheses(node.this) if isinstance(node, exp.Collate) else node


def _is_cast_to_text(node: exp.Expression) -> bool:
    """Return whether ``node`` is a cast to a string type that has no length and replaces no character."""
    if not isinstance(node, exp.Cast) or node.to.expressions:
        return False
    if node.to.this is exp.DType.CHARACTER_SET:
        return node.to.text("kind").lower() == "utf8mb4"
    return node.to.this is exp.DType.CHAR


def _parse_json(text: str) -> object:
    with suppress(ValueError, RecursionError):
        return json.loads(text)
    return None


def _equal_any(field: _Field, values: Sequence[object]) -> list[SearchClause]:
    """Return the clauses for the condition that ``field`` equals one of ``values``."""
    if len(values) == 1 and isinstance(values[0], dict | list) and field.form is _Form.JSON:
        return _contain_all(field, values[0])

    terms = []
    for value in values:
        texts = _list_spellings(field, value)
        if not texts:
            return []
        terms += [SearchTerm(TERM.findall(text)[0], field.source) for text in texts]
    return [SearchClause(terms)] if terms else []


def _contain_all(field: _Field, document: object) -> list[SearchClause]:
    """Return a clause for each scalar of ``document`` that the index can find."""
    return [clause for scalar in _walk_scalars(document) for clause in _equal_any(field, [scalar])]


def _walk_scalars(document: object) -> Iterator[object]:
    pending = [document]
    while pending:
        value = pending.pop()
        if isinstance(value, dict):
            pending += reversed(value.values())
        elif isinstance(value, list):
            pending += reversed(value)
        else:
            yield value


def _list_spellings(field: _Field, value: object) -> list[str]:
    """Return strings of which the index has one if ``field`` equals ``value``, or none if it may not."""
    match field.form, value:
        case _Form.JSON, str(text):
            return [text]
        case _Form.JSON, int() | float() | Decimal() as number if not isinstance(number, bool):
            # MEMBER OF converts a number to text for `argument_values`, which holds only strings.
            return [] if field.source is TermSource.ARGUMENTS else _spell_number(number)
        case _Form.TEXT, str(text) if field.is_string or not _NOT_VERBATIM.fullmatch(text):
            return [text]
        case _Form.PRINTED, str(text) if text.startswith('"'):
            return [text.removeprefix('"')]
        case _Form.PRINTED, str(text) if '"' not in text and not _NOT_VERBATIM.fullmatch(text):
            return [text]

    # In particular, text equals the number 7 if it is '7.0' or '7 days'.
    return []


def _spell_number(number: float | Decimal) -> list[str]:
    """Return the JSON numbers that may equal ``number`` as Python prints them, which the index uses."""
    # A decimal is compared as its nearest double. The conversion through text cannot overflow.
    nearest = float(str(number))
    if not abs(nearest) < _MAX_EXACT_NUMBER:
        return []
    if nearest == 0:
        return ["0", "0.0", "-0.0"]

    integers = [str(int(each)) for each in (number, nearest) if each == int(each)]
    return [repr(nearest), *integers]


def _advise_on_numbers(operand: exp.Expression, field: _Field, values: Sequence[object]) -> str | None:
    """Return the indexed spelling of a comparison of text with ``values``, if they are all known."""
    if not all(isinstance(value, str | int | float | Decimal) for value in values):
        return None

    texts = list(map(str, values))
    if _equal_any(field, texts):
        subject = operand
        literals = [exp.Literal.string(text).sql("mysql") for text in texts]
        limitation = "matches only the exact text"
    elif function_name(operand) == "JSON_UNQUOTE" and not any(isinstance(value, str) for value in values):
        # The index cannot find a fraction by its text, because a payload may spell it in many ways.
        (subject,) = operand.expressions
        literals = texts
        limitation = "matches only JSON numbers, and no text"
    else:
        return None

    comparison = f"= {literals[0]}" if len(literals) == 1 else f"IN ({', '.join(literals)})"
    return (
        "text that is compared with a number cannot use the search index. "
        f"{subject.sql('mysql')} {comparison} can, but {limitation}"
    )
