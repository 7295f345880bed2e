"""Translates MySQL's JSON functions for DuckDB. MySQL manual: JSON Functions."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from sqlglot import exp

from z4sql.mysql.binder.bind import get_column, json_columns
from z4sql.mysql.binder.expression_types import (
    BOOL,
    EXPLICIT,
    INT,
    JSON,
    NUMBERS,
    TEXT,
    TEXT_BIN,
    TEXT_BIN_0900,
    UINT,
    Types,
    define,
)
from z4sql.mysql.errors import SqlError, UdfError, mysql_error, udf_error, unsupported
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.expressions import Lowering, lowers
from z4sql.mysql.lowering.functions.casts import get_type_sizes, resolve_type
from z4sql.mysql.lowering.functions.json_documents import (
    JsonValue,
    Paths,
    canonical,
    constant_path_legs,
    document,
    find_matches,
    get_member_names,
    json_text,
    load_canonical,
    member,
    member_text,
    paths,
    pointer,
    sort_member_names,
    unquote,
)
from z4sql.mysql.lowering.functions.python_code import in_python
from z4sql.mysql.lowering.functions.registry import Arguments, declare_unsupported, function
from z4sql.mysql.lowering.tree import (
    Node,
    Operand,
    call,
    clause,
    comma_list,
    constant,
    join_operands,
    quote_identifier,
    sql,
)
from z4sql.mysql.lowering.typed import Typed, as_text, engine_type, to_datetime, to_time
from z4sql.mysql.memory import reserve
from z4sql.mysql.parser.nodes import strip_parentheses
from z4sql.mysql.values.json_paths import Leg, path_legs
from z4sql.mysql.values.types import Kind, SqlType

_ONE_OR_ALL = frozenset({"one", "all"})


def _document(lowering: Lowering, node: exp.Expression, argument: int, function_: str) -> Typed:
    return document(lowering.expression(node), argument, function_)


def _cast_to_text(value: Typed) -> Node:
    return sql("{}::varchar", value)


def _type_of_extract(document_: SqlType, names: tuple[Leg, ...] | None) -> SqlType:
    """Return the type of JSON_EXTRACT, given the document's type and the keys in the path.

    If the document is known to have only string values, the type records that a
    top-level value is a string or NULL.
    """
    if document_.flat and names == ():
        return document_
    return replace(JSON, string=document_.flat and names is not None and len(names) == 1)


def extract(value: Typed, found: Paths) -> Typed:
    """Build the expression for JSON_EXTRACT of the paths ``found`` from the document ``value``.

    Simple paths into such a document use DuckDB's JSON functions. All other cases call Python.
    """
    names, type_ = found.names, _type_of_extract(value.type, found.names)
    if value.type.flat and names == ():
        return value
    if value.type.flat and names is not None:
        return Typed(sql("json_extract({}, {})", value, pointer(names)), type_)
    if value.type.flat and found.legs == ((("members",),),):
        members = sql("json_extract({},'$.*')::varchar[]", value)
        return Typed(sql("nullif('['||array_to_string({},', ')||']','[]')::json", members), type_)
    return Typed(sql("my_json_find({}, {})::json", _cast_to_text(value), found.listed), type_)


def _type_at_paths(types: Types, arguments: Arguments) -> SqlType:
    return _type_of_extract(types.of(arguments[0]), get_member_names(constant_path_legs(arguments[1:])))


@function("JSON_EXTRACT", _type_at_paths)
def _json_extract(lowering: Lowering, arguments: Arguments) -> Typed:
    return extract(_document(lowering, arguments[0], 1, "json_extract"), paths(lowering, arguments[1:]))


@function("JSON_KEYS", JSON)
def _json_keys(lowering: Lowering, arguments: Arguments) -> Node:
    return sql("my_keys({})::json", _document_at_path(lowering, arguments, 1, "json_keys"))


def _document_at_path(
    lowering: Lowering, arguments: Arguments, path: int, function_: str, *, single_match: bool = True
) -> Typed:
    """Translate a call's first argument as a document, and apply the optional path argument to it.

    ``path`` is the index of the path in ``arguments``.
    """
    value = _document(lowering, arguments[0], 1, function_)
    return (
        extract(value, paths(lowering, arguments[path:], single_match=single_match))
        if arguments[path:]
        else value
    )


@function("JSON_TYPE", TEXT_BIN)
def _json_type(lowering: Lowering, arguments: Arguments) -> Node:
    value = _document(lowering, arguments[0], 1, "json_type")
    if value.type.string:
        return sql("(case when {} is not null then 'STRING' end)", value)
    return call("my_json_type", _cast_to_text(value))


def _name_text(value: Typed) -> Node:
    """Serialize ``value`` as the quoted name of a JSON object member.

    Raises:
        SqlError: If it is a binary string (3144).
    """
    if value.kind is Kind.BINARY:
        raise mysql_error(ErrorCode.INVALID_JSON_CHARSET)
    return json_text(as_text(value))


def _build_container(parts: Sequence[Operand], marks: str = "[]") -> Node:
    """Join serialized JSON items into an array, or into an object if ``marks`` is ``"{}"``."""
    if not parts:
        return constant(marks)
    return sql("{} || {} || {}", constant(marks[0]), join_operands(" || ', ' || ", parts), constant(marks[1]))


@function("JSON_OBJECT", JSON)
def _object(lowering: Lowering, arguments: Arguments) -> Node:
    if len(arguments) % 2:
        raise mysql_error(ErrorCode.WRONG_PARAMCOUNT_TO_NATIVE_FCT, "JSON_OBJECT")
    pairs = list(zip(arguments[::2], arguments[1::2], strict=True))
    names = [str(name.this) if isinstance(name, exp.Literal) else None for name, _ in pairs]
    cells = [(_name_text(lowering.expression(name)), member_text(lowering, cell)) for name, cell in pairs]
    if None in names or len(set(names)) < len(names):
        parts = [part for cell in cells for part in cell]
        return sql("my_json_object({})::json", _build_container(parts))
    known = {str(name): sql("{} || ': ' || {}", *cell) for name, cell in zip(names, cells, strict=True)}
    return sql("{}::json", _build_container([known[name] for name in sort_member_names(known)], "{}"))


@function("JSON_ARRAY", JSON)
def _array(lowering: Lowering, members: Arguments) -> Node:
    return sql("{}::json", _build_container([member_text(lowering, each) for each in members]))


def _register_edit(name: str, mode: str) -> None:
    """Register a function that modifies a document, such as JSON_SET.

    It takes alternating paths and values after the document, or only paths if ``mode`` is "remove".
    """
    step = 1 if mode == "remove" else 2

    @function(name, JSON)
    def handler(lowering: Lowering, arguments: Arguments) -> Node:
        document_, *edits = arguments
        if len(edits) % step:
            raise mysql_error(ErrorCode.WRONG_PARAMCOUNT_TO_NATIVE_FCT, name)
        text = _cast_to_text(_document(lowering, document_, 1, name.lower()))
        changes = []
        for at in range(0, len(edits), step):
            path = paths(lowering, (edits[at],), single_match=True).listed
            new = constant("null") if mode == "remove" else member_text(lowering, edits[at + 1])
            changes.append(_build_container([path, new]))
        return sql("my_json_edit({}, {}, {})::json", constant(mode), text, _build_container(changes))


_register_edit("JSON_SET", "set")
_register_edit("JSON_INSERT", "insert")
_register_edit("JSON_REPLACE", "replace")
_register_edit("JSON_REMOVE", "remove")
_register_edit("JSON_ARRAY_APPEND", "append")
_register_edit("JSON_ARRAY_INSERT", "put")


def _require_string(value: Typed, function_: str) -> Typed:
    """Check that an argument is a string or NULL, and return it as a string.

    Raises:
        SqlError: If it is a binary string (3144) or has another type (3064).
    """
    if value.kind is Kind.BINARY:
        raise mysql_error(ErrorCode.INVALID_JSON_CHARSET)
    if value.kind not in (Kind.STRING, Kind.NULL):
        raise mysql_error(ErrorCode.INCORRECT_TYPE, function_)
    return as_text(value)


@function("JSON_UNQUOTE", TEXT_BIN)
def _json_unquote(lowering: Lowering, arguments: Arguments) -> Node:
    value = lowering.expression(arguments[0])
    if value.kind is Kind.JSON:
        return unquote(value)
    return call("my_json_unquote", _require_string(value, "json_unquote"))


@function("JSON_QUOTE", TEXT_BIN)
def _json_quote(lowering: Lowering, arguments: Arguments) -> Node:
    text = _require_string(lowering.expression(arguments[0]), "json_quote")
    return sql("to_json({})::varchar", text)


@function("JSON_LENGTH", INT)
def _json_length(lowering: Lowering, arguments: Arguments) -> Node:
    return call(
        "my_json_length", _document_at_path(lowering, arguments, 1, "json_length", single_match=False)
    )


@function("JSON_CONTAINS", BOOL)
def _json_contains(lowering: Lowering, arguments: Arguments) -> Node:
    value = _document_at_path(lowering, arguments, 2, "json_contains")
    candidate = _document(lowering, arguments[1], 2, "json_contains")
    if value.type.flat:
        return call("json_contains", value, candidate)
    return call("my_json_contains", _cast_to_text(value), _cast_to_text(candidate))


def _one_or_all(lowering: Lowering, node: exp.Expression, function_: str) -> Typed:
    """Translate the "one" or "all" argument of JSON_CONTAINS_PATH or JSON_SEARCH.

    Raises:
        SqlError: If it is a literal with any other value (3154).
    """
    if isinstance(node, exp.Literal) and str(node.this).lower() not in _ONE_OR_ALL:
        raise mysql_error(ErrorCode.JSON_BAD_ONE_OR_ALL_ARG, function_)
    return as_text(lowering.expression(node))


@function("JSON_CONTAINS_PATH", BOOL)
def _json_contains_path(lowering: Lowering, arguments: Arguments) -> Node:
    value = _document(lowering, arguments[0], 1, "json_contains_path")
    mode = _one_or_all(lowering, arguments[1], "json_contains_path")
    each = [paths(lowering, (path,)) for path in arguments[2:]]
    if value.type.flat and isinstance(arguments[1], exp.Literal) and all(path.names for path in each):
        word = " or " if arguments[1].name.lower() == "one" else " and "
        known = [call("json_exists", value, pointer(path.names or ())) for path in each]
        return sql("({})", join_operands(word, known))
    found = paths(lowering, arguments[2:])
    return call("my_json_exists", _cast_to_text(value), mode, found.listed)


@function("JSON_SEARCH", JSON)
def _json_search(lowering: Lowering, arguments: Arguments) -> Node:
    value = _document(lowering, arguments[0], 1, "json_search")
    mode = _one_or_all(lowering, arguments[1], "json_search")
    pattern, escape = as_text(lowering.expression(arguments[2])), constant("")
    if any(
        one.coercibility == EXPLICIT and one.collation.ignores_case
        for one in map(lowering.types.of, arguments[:3:2])
    ):
        raise unsupported("JSON_SEARCH with a case-insensitive collation")
    if len(arguments) > 3:
        if isinstance(arguments[3], exp.Literal) and len(arguments[3].name) > 1:
            raise SqlError("Incorrect arguments to ESCAPE", code=ErrorCode.WRONG_ARGUMENTS)
        escape = sql("coalesce({}, '')", as_text(lowering.expression(arguments[3])))
    inside = paths(lowering, arguments[4:]).listed
    found = call("my_json_search", _cast_to_text(value), mode, pattern, escape, inside)
    return sql("{}::json", found)


@function("JSON_VALID", BOOL)
def _json_valid(lowering: Lowering, arguments: Arguments) -> Node:
    value = lowering.expression(arguments[0])
    if value.kind is Kind.STRING:
        return call("my_json_valid", value)
    valid = constant(value.kind is Kind.JSON)
    return sql("(case when {} is not null then {} end)", value, valid)


def _of_document(name: str, pattern: str, result_type: SqlType) -> None:
    @function(name, result_type)
    def handler(lowering: Lowering, arguments: Arguments) -> Node:
        return sql(pattern, _cast_to_text(_document(lowering, arguments[0], 1, name.lower())))


_of_document("JSON_PRETTY", "my_json_pretty({})", TEXT_BIN)
_of_document("JSON_DEPTH", "my_json_depth({})", INT)
_of_document("JSON_STORAGE_SIZE", "my_json_size({})", INT)
# Documents are never changed in place.
_of_document("JSON_STORAGE_FREE", "(case when {} is not null then 0 end)::bigint", INT)


def _register_merge(names: str, name: str) -> None:
    @function(names, JSON)
    def handler(lowering: Lowering, arguments: Arguments) -> Node:
        merged, *others = (
            _cast_to_text(_document(lowering, one, at, name)) for at, one in enumerate(arguments, 1)
        )
        for other in others:
            merged = call(f"my_{name}", merged, other)
        return sql("{}::json", merged)


_register_merge("JSON_MERGE_PATCH", "json_merge_patch")
_register_merge("JSON_MERGE_PRESERVE JSON_MERGE", "json_merge_preserve")


@function("JSON_OVERLAPS", BOOL)
def _json_overlaps(lowering: Lowering, arguments: Arguments) -> Node:
    one, other = (
        _cast_to_text(_document(lowering, argument, at, "json_overlaps"))
        for at, argument in enumerate(arguments, 1)
    )
    return call("my_json_overlaps", one, other)


declare_unsupported(
    "JSON_SCHEMA_VALID JSON_SCHEMA_VALIDATION_REPORT",
    "use JSON_TYPE(), JSON_CONTAINS_PATH() or comparisons to validate documents",
)


@lowers(exp.JSONArrayContains, reads="this expression", result_type=BOOL)
def _member_of(lowering: Lowering, node: exp.Expression) -> Node:
    """Translate ``value MEMBER OF (array)``. MySQL manual: MEMBER OF()."""
    value = member(lowering, node.this)
    cells = _cast_to_text(_document(lowering, node.expression, 2, "member of"))
    if value.kind in {*NUMBERS, Kind.STRING} and _is_string_array(lowering, node.expression):
        # The column is a flat array that holds numbers as strings, so DuckDB can search it directly.
        return sql("json_contains({}::json, to_json({}::varchar))", cells, as_text(value))
    known = sql("case when {} is not null then {} end", value, json_text(value))
    return call("my_json_member_of", known, cells)


def _is_string_array(lowering: Lowering, node: exp.Expression) -> bool:
    """Return whether ``node`` is a column that holds an array of strings, also through derived tables."""
    column = get_column(strip_parentheses(node))
    while column is not None and column.table.result_blocks:
        column = get_column(column.table.result_blocks[0].items[column.table.columns.index(column.name)])
    return column is not None and lowering.is_string_array(column)


@function("JSON_ARRAYAGG", JSON)
def _json_array_aggregate(lowering: Lowering, arguments: Arguments) -> Node:
    over = lowering.take_over_clause()
    with lowering.within_aggregate():
        text = member_text(lowering, arguments[0])
    return sql("{}::json", _build_container([clause("string_agg({}, ', '){}", text, over)]))


@function("JSON_OBJECTAGG", JSON)
def _object_aggregate(lowering: Lowering, arguments: Arguments) -> Node:
    name, cell = arguments
    over = lowering.take_over_clause()
    with lowering.within_aggregate():
        name_text, text = _name_text(lowering.expression(name)), member_text(lowering, cell)
    members = clause("string_agg({} || ', ' || {}, ', '){}", name_text, text, over)
    return sql("my_json_object({})::json", _build_container([members]))


# JSON_VALUE and JSON_TABLE, which convert parts of a document to SQL types. MySQL manual: JSON Functions.

_ENGINE_TYPES: Final = {
    **dict.fromkeys(("UINT", "UMEDIUMINT"), "uinteger"),
    "MEDIUMINT": "integer",
    "BOOLEAN": "tinyint",
    "YEAR": "smallint",
}
"""DuckDB's names for the integer types whose MySQL names it does not use."""


def _as_type(value: Typed, target: exp.Expression, *, column: bool = False) -> Node:
    """Convert a JSON value to the SQL type ``target``, or to NULL if it cannot be converted.

    ``column`` selects the rules of JSON_TABLE instead of those of JSON_VALUE.
    """
    if not value.type.string:
        value = Typed(sql("nullif({}::varchar,'null')::json", value), JSON)
    kind, sizes, type_, text = target.this.name, get_type_sizes(target), resolve_type(target), unquote(value)
    dated = Typed(text, TEXT) if column else value
    match type_.kind:
        case Kind.INT | Kind.UINT:
            whole = sql("try_cast(my_json_whole({}) as {})", value, _ENGINE_TYPES.get(kind, kind))
            return sql("{}::{}", whole, engine_type(type_))
        case Kind.DOUBLE:
            # Trailing spaces are accepted for DECIMAL but not for DOUBLE.
            digits = sql("(case when {} not like '% ' then my_json_digits({}) end)", text, value)
            return sql("try_cast({} as double)", digits)
        case Kind.DECIMAL:
            precision = min(sizes[0], 38) if sizes else 10
            return sql("try_cast(my_json_digits({}) as decimal({},{}))", value, precision, type_.scale)
        case Kind.JSON:
            return value.node
        case Kind.TIME:
            return to_time(dated).node
        case Kind.DATE:
            return sql("{}::date", to_datetime(dated))
        case Kind.DATETIME if column:
            return to_datetime(dated).node
        case Kind.DATETIME:
            # JSON_VALUE does not accept a date without a time, or a "T" separator, as a DATETIME.
            return sql(
                "(case when {0} not like '%T%' and length({0})>10 then {1} end)", text, to_datetime(dated)
            )
    if column:
        text = sql("(case when json_type({}) not in ('ARRAY','OBJECT') then {} end)", value, text)
    size = sizes[0] if sizes else int(column and kind in ("CHAR", "NCHAR"))
    fitting = sql("(case when length({0})<={1} then {0} end)", text, size) if size else text
    return call("encode", fitting) if type_.kind is Kind.BINARY else fitting


def _single_match(found: Typed, json_paths: Paths, *, column: bool) -> Typed:
    """Return the value that JSON_VALUE or a JSON_TABLE ``column`` takes from the path matches ``found``.

    A path with a wildcard or range produces an array of matches. If that array has one element, the result is
    that element. If it has several, JSON_TABLE uses the whole array and JSON_VALUE uses NULL.
    """
    if json_paths.legs is None or not any(isinstance(leg, tuple) for leg in json_paths.legs[0]):
        return found
    first = sql("my_json_find({}, {})", _cast_to_text(found), constant('["$[0]"]'))
    only = "(case when my_json_length({0})=1 then {1}::json else {2} end)"
    return found.like(sql(only, found, first, found if column else "null"))


_TYPE_DISPLAY_NAMES: Final = {
    "BIGINT": "SIGNED",
    "UBIGINT": "UNSIGNED",
    **dict.fromkeys(("BINARY", "CHAR", "CHARACTER_SET", "NCHAR"), "STRING"),
}
"""The names that error messages use for types, if they differ from the parser's names."""
_NUMBERS: Final = {
    **dict.fromkeys((Kind.INT, Kind.UINT), "INTEGER"),
    Kind.DECIMAL: "DECIMAL",
    Kind.DOUBLE: "DOUBLE",
}


def _error_literal(code: ErrorCode, *error_literal: object) -> Node:
    """Return the MySQL error ``code`` as an encoded string literal for DuckDB's ``error()`` function."""
    return constant(str(udf_error(code, *error_literal)))


class _ErrorClauses(NamedTuple):
    """The ON EMPTY and ON ERROR clauses of JSON_VALUE or of a JSON_TABLE column.

    Attributes:
        clauses: The action or DEFAULT expression of each clause, under the keys "empty" and "error".
        problems: The encoded error to raise for each of these keys.
        target: The SQL type of the result.
        default: A function that translates a DEFAULT expression to that type.
    """

    clauses: Mapping[str, object]
    problems: Mapping[str, Node]
    target: exp.Expression
    default: Callable[[exp.Expression], Node]

    def or_else(self, value: Node, argument: Typed, document_: Typed, found: Typed) -> Node:
        """Wrap ``value`` so that the ON EMPTY or ON ERROR action applies if it is missing or invalid.

        Args:
            value: The result, converted to the target type.
            argument: The original argument. If it is NULL, so is the result.
            document_: The parsed document, which is NULL if the argument is not valid JSON.
            found: The JSON value at the path, which is NULL if nothing matches.
        """
        if not any(self.clauses.get(event) for event in self.problems):
            return value
        # Each fallback appears only once in the pattern, because an operand that appears twice may be
        # evaluated even if its branch is not taken.
        pattern = (
            "(case when {0} is null then null when {1} is not null and {2} is null then {4}"
            " when {1} is null or ({3} is null and {2}::varchar<>'null') then {5} else {3} end)"
        )
        return sql(pattern, argument, document_, found, value, *map(self._fallback, self.problems))

    def _fallback(self, event: str) -> Node:
        clauses = self.clauses.get(event)
        failure = sql("error({})::{}", self.problems[event], engine_type(resolve_type(self.target)))
        if isinstance(clauses, exp.Expression) and not isinstance(clauses, exp.Var):
            return call("coalesce", self.default(clauses), failure)
        return failure if str(clauses).startswith("ERROR") else sql("null")


@lowers(
    exp.JSONValue,
    reads="this path returning empty error",
    result_type=lambda _, node: (
        resolve_type(node.args["returning"]) if node.args.get("returning") else TEXT_BIN_0900
    ),
)
def _json_value(lowering: Lowering, node: exp.Expression) -> Node:
    argument = lowering.expression(node.this)
    value = document(argument, 1, "json_value")
    if argument.kind is Kind.STRING and str(node.args.get("error")) != "ERROR":
        value = Typed(sql("my_json_or_null({}, 'json_value')::json", argument), JSON)
    json_paths, target = paths(lowering, (node.args["path"],)), node.args.get("returning")
    found, target = extract(value, json_paths), target or exp.DataType(this=exp.DType.CHAR)

    def default(clauses: exp.Expression) -> Node:
        return _as_type(Typed(sql("{}::json", json_text(lowering.expression(clauses))), JSON), target)

    type_name = _TYPE_DISPLAY_NAMES.get(target.this.name, target.this.name)
    outside = UdfError(ErrorCode.DATA_OUT_OF_RANGE, f"{type_name} value is out of range in 'json_value'")
    error = constant(str(outside))
    if json_paths.names is None:
        error = sql(
            "(case when my_json_length({}) > 1 then {} else {} end)",
            found,
            _error_literal(ErrorCode.MULTIPLE_JSON_VALUES),
            error,
        )
    handled = _ErrorClauses(
        node.args, {"empty": _error_literal(ErrorCode.MISSING_JSON_VALUE), "error": error}, target, default
    )
    return handled.or_else(
        _as_type(_single_match(found, json_paths, column=False), target), argument, value, found
    )


def json_table(lowering: Lowering, node: exp.Expression) -> Node:
    """Translate a JSON_TABLE call into a SELECT that produces its rows.

    Raises:
        Unsupported: If a column has an unsupported type (1235).
        SqlError: If a path is invalid (3143).
    """
    value = document(lowering.expression(node.this), 1, "json_table")
    nested = [each for each in node.args["schema"].find_all(exp.JSONColumnDef, bfs=False) if _is_level(each)]
    cells = []
    for column in json_columns(node):
        level = column.find_ancestor(exp.JSONColumnDef, exp.JSONTable)
        at = next((at for at, each in enumerate(nested, 1) if each is level), 0)
        cells.append(clause("{} as {}", _cell(lowering, column, at), quote_identifier(column.name)))
    levels = constant(json.dumps(_collect_paths(node)))
    rows = clause("select unnest(my_json_rows({}, {})) as one_", _cast_to_text(value), levels)
    return clause("select {} from ({})", comma_list(cells), rows)


def _is_level(column: exp.Expression) -> bool:
    return column.args.get("nested_schema") is not None


def _collect_paths(level: exp.Expression) -> list[object]:
    """Return the JSON paths of a JSON_TABLE COLUMNS clause and its NESTED PATH clauses as a tree.

    The result is ``[path, children]``, and each child has the same form.
    """
    path, schema = level.args["path"].name, level.args.get("nested_schema") or level.args["schema"]
    path_legs(path)
    return [path, [_collect_paths(column) for column in schema.expressions if _is_level(column)]]


def _cell(lowering: Lowering, column: exp.Expression, level: int) -> Node:
    """Translate a JSON_TABLE column that belongs to the COLUMNS clause with the index ``level``.

    The expression reads that clause's row number and document from the output of `json_rows`.
    """
    number, row = (sql("one_[{}]", 2 * level + position) for position in (1, 2))
    if column.args.get("ordinality"):
        return sql("{}::ubigint", number)
    target, value = column.args["kind"], Typed(sql("{}::json", row), JSON)
    json_paths = paths(lowering, (column.args["path"],))
    found = _single_match(extract(value, json_paths), json_paths, column=True)
    if column.args.get("exists"):
        exists = sql("(case when {} is not null then ({} is not null)::int::json end)", row, found)
        return _as_type(Typed(exists, JSON), target, column=True)

    def default(clauses: exp.Expression) -> Node:
        return _as_type(document(Typed(constant(clauses.name), TEXT), 1, "JSON_TABLE"), target, column=True)

    error, number_type = (
        _error_literal(ErrorCode.JT_VALUE_OUT_OF_RANGE, column.name),
        _NUMBERS.get(resolve_type(target).kind),
    )
    if number_type is not None:
        no_number = _error_literal(ErrorCode.INVALID_JSON_VALUE_FOR_CAST, number_type, column.name)
        error = sql("(case when json_type({})='VARCHAR' then {} else {} end)", found, no_number, error)
    no_scalar = _error_literal(ErrorCode.WRONG_JSON_TABLE_VALUE, column.name)
    error = sql(
        "(case when json_type({}) in ('ARRAY','OBJECT') then {} else {} end)", found, no_scalar, error
    )
    handled = _ErrorClauses(
        column.args,
        {"empty": _error_literal(ErrorCode.MISSING_JSON_TABLE_VALUE, column.name), "error": error},
        target,
        default,
    )
    return handled.or_else(_as_type(found, target, column=True), value, value, found)


define(
    exp.JSONColumnDef,
    lambda _, node: UINT if node.args.get("ordinality") else resolve_type(node.args["kind"]),
)


@in_python("my_json_rows")
def json_rows(document: str, paths: str) -> list[list[str | None]]:
    """Expand a document into the rows of JSON_TABLE.

    Args:
        document: The JSON document.
        paths: The paths of the COLUMNS clauses as JSON, in the recursive form ``[path, [nested, ...]]``.

    Returns:
        One list per row, with two items for each COLUMNS clause: its row number and the matched document.
        Both are None if the clause does not contribute to the row.
    """
    rows, size_bytes = [], 0
    for row in _rows(load_canonical(document), json.loads(paths)):
        # Nested rows share their parent's document here, but the engine makes copies for each of them.
        size_bytes += sum(100 + len(cell or "") for cell in row)
        reserve(3 * size_bytes)
        rows.append(row)
    return rows


def _rows(value: JsonValue, level: Sequence[Any]) -> Iterator[list[str | None]]:
    path, inner = level
    widths = list(map(_width, inner))
    for at, row in enumerate(find_matches(value, path_legs(path)).values(), 1):
        own, is_empty = [str(at), canonical(row)], True
        for position, each in enumerate(inner):
            for cells in _rows(row, each):
                is_empty = False
                yield [*own, *[None] * sum(widths[:position]), *cells, *[None] * sum(widths[position + 1 :])]
        if is_empty:
            yield [*own, *[None] * sum(widths)]


def _width(level: Sequence[Any]) -> int:
    return 2 + sum(map(_width, level[1]))
