"""Parses, prints, compares, merges, searches and edits JSON documents as MySQL does.

Within DuckDB, a document is represented by the string that MySQL would print for it. MySQL manual: The JSON
Data Type.
"""

from __future__ import annotations

import json
import math
import re
import struct
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from decimal import Decimal
from itertools import accumulate, chain
from json.encoder import encode_basestring
from typing import Final, NamedTuple, Never, TypeVar

from sqlglot import exp

from z4sql.mysql.binder.expression_types import BOOL, JSON, NUMBERS, TIMESTAMP_KINDS
from z4sql.mysql.errors import SqlError, UdfError, mysql_error, udf_error
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.expressions import Lowering
from z4sql.mysql.lowering.functions.python_code import in_python
from z4sql.mysql.lowering.tree import Column, Constant, Node, join_operands, sql
from z4sql.mysql.lowering.typed import Typed, as_text, number
from z4sql.mysql.memory import cache_patterns, reserve
from z4sql.mysql.values.json_paths import (
    JsonPath,
    Leg,
    is_identifier,
    path_legs,
    read_paths,
    require_single_match,
)
from z4sql.mysql.values.like_patterns import LikePattern
from z4sql.mysql.values.types import Kind, double_text
from z4sql.mysql.values.warnings import warn_once

JsonValue = dict[str, "JsonValue"] | list["JsonValue"] | str | int | float | Decimal | bool | None

# Sort keys for comparing documents.

_NULL, _NUMBER, _STRING, _OBJECT, _ARRAY, _BOOLEAN = (bytes((rank,)) for rank in range(1, 7))
_END: Final = b"\0"
_SIGN: Final = 1 << 63
_REST_BIAS: Final = 1 << 127


@in_python("my_json_key")
def json_key(document: str) -> bytes:
    """Return a sort key whose byte order matches MySQL's ordering and equality of JSON documents."""
    return _key(json.loads(document))


def _key(value: JsonValue) -> bytes:
    match value:
        case None:
            return _NULL
        case bool():
            return _BOOLEAN + bytes((value,))
        case int() | float() | Decimal():
            return _NUMBER + _number(value)
        case str():
            return _STRING + _text_key(value)
        case list():
            return _ARRAY + b"".join(map(_key, value)) + _END
        case dict():
            # MySQL guarantees a consistent order for unequal objects, but does not specify it.
            members = b"".join(_text_key(name) + _key(value[name]) for name in sort_member_names(value))
            return _OBJECT + len(value).to_bytes(4, "big") + members


def _text_key(value: str) -> bytes:
    """Encode a string for a sort key, with a terminator that sorts before every character."""
    return value.encode(errors="surrogatepass").replace(_END, _END + b"\xff") + _END + _END


def _number(value: float | Decimal) -> bytes:
    """Encode a JSON number as bytes that sort in numeric order.

    The key starts with the nearest double. The difference from that double follows, to distinguish large
    integers that round to the same double.
    """
    nearest = float(value) + 0.0
    (bits,) = struct.unpack(">Q", struct.pack(">d", nearest))
    ordered = bits ^ (_SIGN if bits < _SIGN else (1 << 64) - 1)
    rest = value - int(nearest) if isinstance(value, int) else 0
    return struct.pack(">Q", ordered) + (rest + _REST_BIAS).to_bytes(16, "big")


# Parsing of JSON supplied by clients.

MAX_DEPTH: Final = 100
_TEXT: Final = re.compile(r'"(?:[^"\\]|\\.)*"?', re.DOTALL)
"""Matches a JSON string. An unterminated one matches too, because retrying at each quote is quadratic."""
_MIN_INT: Final = -(2**63)
_MAX_UINT: Final = 2**64 - 1
_INT_DIGITS: Final = 20


def read_json(text: str, *, may_round: bool = True) -> JsonValue:
    """Parse a JSON string under MySQL's rules.

    Args:
        text: The string.
        may_round: Whether an integer of more than 64 bits becomes a double, as in MySQL, or is invalid.

    Raises:
        json.JSONDecodeError: If the string is not valid JSON.
        UdfError: If it is nested more than `MAX_DEPTH` levels deep (3157).
    """
    if text.count("[") + text.count("{") > MAX_DEPTH:
        marks = re.sub(r"[^][{}]", "", _TEXT.sub("", text))
        if max(accumulate((1 if mark in "[{" else -1 for mark in marks), initial=0)) > MAX_DEPTH:
            raise udf_error(ErrorCode.JSON_DOCUMENT_TOO_DEEP)
    decoder = _ROUNDING_DECODER if may_round else _EXACT_DECODER
    value: JsonValue = decoder.decode(text)
    if "\\u" in text:
        try:
            json.dumps(value, ensure_ascii=False).encode()
        except UnicodeEncodeError as error:
            raise json.JSONDecodeError("Unpaired surrogate", text, text.index("\\u")) from error
    return value


def _whole(digits: str) -> int | float:
    number = int(digits) if len(digits) <= _INT_DIGITS else _finite(digits)
    return number if _MIN_INT <= number <= _MAX_UINT else float(number)


def _parse_exact_integer(digits: str) -> int:
    number = _whole(digits)
    return number if isinstance(number, int) else _reject_constant(digits)


def _finite(digits: str) -> float:
    number = float(digits)
    return number if math.isfinite(number) else _reject_constant(digits)


def _reject_constant(text: str) -> Never:
    """Reject a number that Python's parser accepts but JSON does not, such as NaN or Infinity."""
    raise json.JSONDecodeError("Invalid number", text, 0)


# Creating a decoder takes as long as parsing a short document.
_ROUNDING_DECODER: Final = json.JSONDecoder(
    parse_int=_whole, parse_float=_finite, parse_constant=_reject_constant
)
_EXACT_DECODER: Final = json.JSONDecoder(
    parse_int=_parse_exact_integer, parse_float=_finite, parse_constant=_reject_constant
)


def parse_argument(text: str, number: int, function: str) -> JsonValue:
    """Parse the JSON string that was passed as argument ``number`` of the SQL function ``function``.

    Raises:
        UdfError: If the string is not valid JSON (3141) or is nested too deeply (3157).
    """
    try:
        return read_json(text)
    except json.JSONDecodeError as error:
        raise UdfError(
            ErrorCode.INVALID_JSON_TEXT_IN_PARAM, _bad_argument(error, number, function)
        ) from error


def _bad_argument(error: json.JSONDecodeError, number: int, function: str) -> str:
    where = f"argument {number} to function {function}"
    return f'Invalid JSON text in {where}: "{error.msg}" at position {error.pos}.'


@in_python("my_json")
def json_argument(text: str, number: int, function: str) -> str:
    """Validate the JSON in argument ``number`` of an SQL function, and return it in canonical form."""
    return canonical(parse_argument(text, number, function))


@in_python("my_json_or_null", warns=True)
def json_or_null(text: str, function: str) -> str | None:
    """Return a JSON string in canonical form, or return None with a warning if it is invalid."""
    try:
        return canonical(read_json(text))
    except json.JSONDecodeError as error:
        warn_once(ErrorCode.INVALID_JSON_TEXT_IN_PARAM, _bad_argument(error, 1, function))
        return None


@in_python("my_json_valid")
def json_valid(text: str) -> bool:
    """Implement JSON_VALID: return whether ``text`` is valid JSON.

    Raises:
        UdfError: If the document is nested too deeply (3157).
    """
    try:
        read_json(text)
    except json.JSONDecodeError:
        return False
    return True


@in_python("my_json_unquote")
def json_unquote(text: str) -> str:
    """Implement JSON_UNQUOTE for a string. A string without enclosing double quotes is unchanged.

    Raises:
        UdfError: If the string is quoted but is not a valid JSON string (3141).
    """
    if len(text) < 2 or text[0] != '"' or text[-1] != '"':
        return text
    return str(parse_argument(text, 1, "json_unquote"))


# Conversion between Python values and the canonical strings that represent them in DuckDB.

_MAX_READ_INT: Final = 2**32 - 1
_SHORT_CHARACTERS: Final = 128
"""The length up to which a member's string is serialized before any memory is reserved for it."""
_LITERALS: Final = {None: "null", True: "true", False: "false"}


def load_canonical(document: str) -> JsonValue:
    """Parse a JSON document that is already in the form produced by `canonical`, without MySQL's checks."""
    value: JsonValue = json.loads(document, parse_float=json_number)
    return value


def json_number(digits: str) -> float | Decimal:
    """Parse a non-integer JSON number as a float if it prints back identically, or else as a Decimal."""
    number = float(digits)
    return number if _double(number) == digits else Decimal(digits)


def _double(number: float) -> str:
    text = double_text(number).decode()
    return text if "e" in text or "." in text else text + ".0"


def sort_member_names(names: Iterable[str]) -> list[str]:
    """Sort the member names of a JSON object as MySQL does: by length in bytes, then bytewise."""
    # UTF-8 preserves the order of code points, and the second sort is stable.
    ordered = sorted(names)
    if "".join(ordered).isascii():
        return sorted(ordered, key=len)
    return sorted(ordered, key=lambda name: len(name.encode()))


def canonical(value: JsonValue) -> str:
    """Serialize a JSON value on one line, exactly as MySQL prints it."""
    return _serialize(value, ", ", "", "")


def _serialize(value: JsonValue, between: str, indent: str, line: str) -> str:
    """Serialize a JSON value, with ``between`` as the separator of members and elements.

    ``line`` is the line break with the current indentation, and ``indent`` is added for each level. Both are
    empty for single-line output.
    """
    match value:
        case dict() if value:
            inner = line + indent
            cells = []
            for name in sort_member_names(value):
                member = value[name]
                # Most members are short strings, for which the recursive call would take most of the time.
                if type(member) is str and len(member) <= _SHORT_CHARACTERS:
                    text = encode_basestring(member)
                else:
                    text = _serialize(member, between, indent, inner)
                cells.append(f"{encode_basestring(name)}: {text}")
            return f"{{{inner}{_join(between + inner, cells)}{line}}}"
        case list() if value:
            inner = line + indent
            cells = [_serialize(cell, between, indent, inner) for cell in value]
            return f"[{inner}{_join(between + inner, cells)}{line}]"
        case str():
            reserve(len(value))
            return encode_basestring(value)
        case bool() | None:
            return _LITERALS[value]
        case int():
            return str(value)
        case float():
            return _double(value)
        case Decimal():
            return f"{value:f}"
        case _:
            return json.dumps(value)


def _join(separator: str, parts: Sequence[str]) -> str:
    """Join serialized JSON values with ``separator``, after checking the query's memory limit.

    The check is needed because a document can contain the same long value many times.
    """
    reserve(3 * (sum(map(len, parts)) + len(separator) * len(parts)))
    return separator.join(parts)


@in_python("my_json_pretty")
def json_pretty(document: str) -> str:
    """Implement JSON_PRETTY: format a document over several lines, indented by two spaces."""
    return _serialize(load_canonical(document), ",", "  ", "\n")


@in_python("my_json_depth")
def json_depth(document: str) -> int:
    """Implement JSON_DEPTH: return the nesting depth, which is 1 for a scalar or an empty container."""
    return _depth(load_canonical(document))


def _depth(value: JsonValue) -> int:
    return 1 + max(map(_depth, _members(value)), default=0)


def _members(value: JsonValue) -> Collection[JsonValue]:
    match value:
        case dict():
            return value.values()
        case list():
            return value
        case _:
            return ()


_SMALL, _LARGE = 2, 4
"""The size in bytes of counts and offsets in MySQL's binary JSON: 2 below 64 KiB, and 4 otherwise."""


@in_python("my_json_size")
def json_size(document: str) -> int:
    """Implement JSON_STORAGE_SIZE: return the bytes of a document in MySQL's binary format.

    The size includes the leading type byte. See MySQL's json_binary.h.
    """
    value = load_canonical(document)
    size = _stored_size(value, _SMALL)
    return 1 + (size if size < 1 << 16 else _stored_size(value, _LARGE))


def _stored_size(value: JsonValue, offset: int) -> int:
    match value:
        case None | bool():
            return 1
        case int():
            return next(size for size in (2, 4, 8) if size == 8 or _fits(value, size))
        case float():
            return 8
        case Decimal():
            # Every nine digits take four bytes, counted separately on each side of the decimal point.
            _, digits, exponent = value.as_tuple()
            sides = (max(len(digits) + int(exponent), 0), -int(exponent))
            return 4 + sum(side // 9 * 4 + (side % 9 + 1) // 2 for side in sides)
        case str():
            size = len(value.encode())
            return max(1, -(-size.bit_length() // 7)) + size
    names = sum(offset + 2 + len(name.encode()) for name in value) if isinstance(value, dict) else 0
    # Small values are stored inline in their entry.
    member_sizes = (0 if _fits(each, offset) else _stored_size(each, offset) for each in _members(value))
    return 2 * offset + names + (1 + offset) * len(value) + sum(member_sizes)


def _fits(value: JsonValue, size: int) -> bool:
    return value is None or (isinstance(value, int) and -1 << 8 * size - 1 <= value < 1 << 8 * size - 1)


_TYPE_NAMES: Final = {
    type(None): "NULL",
    bool: "BOOLEAN",
    int: "INTEGER",
    Decimal: "DECIMAL",
    float: "DOUBLE",
    str: "STRING",
    list: "ARRAY",
    dict: "OBJECT",
}


@in_python("my_json_type")
def json_type(document: str) -> str:
    """Implement JSON_TYPE: return the name of a document's type, such as OBJECT or INTEGER."""
    value = load_canonical(document)
    # MySQL reports integers above 32 bits as unsigned when it has parsed them from a string.
    is_large = isinstance(value, int) and value > _MAX_READ_INT
    return "UNSIGNED INTEGER" if is_large else _TYPE_NAMES[type(value)]


@in_python("my_json_object")
def build_json_object(members: str) -> str:
    """Build a JSON object from a JSON array of alternating names and values.

    If a name is repeated, its last value is used.

    Raises:
        UdfError: If a name is null (3158).
    """
    cells = load_canonical(members)
    assert isinstance(cells, list)
    named: dict[str, JsonValue] = {}
    for name, member in zip(cells[::2], cells[1::2], strict=True):
        if name is None:
            raise udf_error(ErrorCode.JSON_DOCUMENT_NULL_KEY)
        named[str(name)] = member
    return canonical(named)


@in_python("my_json_contains")
def json_contains(document: str, candidate: str) -> bool:
    """Implement JSON_CONTAINS: return whether ``candidate`` is contained in ``document``."""
    return _contains(load_canonical(document), load_canonical(candidate))


def _contains(target: JsonValue, candidate: JsonValue) -> bool:
    if isinstance(target, list):
        if isinstance(candidate, list):
            # An array within the candidate must be contained in an array within the target.
            arrays = [cell for cell in target if isinstance(cell, list)]
            return all(
                any(_contains(cell, one) for cell in (arrays if isinstance(one, list) else target))
                for one in candidate
            )
        return any(_contains(cell, candidate) for cell in target)
    if isinstance(target, dict):
        return isinstance(candidate, dict) and all(
            name in target and _contains(target[name], member) for name, member in candidate.items()
        )
    return _key(target) == _key(candidate)


@in_python("my_json_overlaps")
def json_overlaps(document: str, other: str) -> bool:
    """Implement JSON_OVERLAPS: return whether two documents share a member, an element or a scalar."""
    one, two = load_canonical(document), load_canonical(other)
    if isinstance(one, dict) and isinstance(two, dict):
        return any(name in two and _key(member) == _key(two[name]) for name, member in one.items())
    if isinstance(one, list) or isinstance(two, list):
        return any(_key(left) == _key(right) for left in as_array(one) for right in as_array(two))
    return _key(one) == _key(two)


@in_python("my_json_member_of")
def is_json_member(candidate: str, document: str) -> bool:
    """Implement MEMBER OF: return whether ``candidate`` is an element of the array ``document``.

    A document that is not an array is treated as an array with one element.
    """
    value = load_canonical(candidate)
    return any(_key(value) == _key(cell) for cell in as_array(load_canonical(document)))


def as_array(value: JsonValue) -> list[JsonValue]:
    """Return ``value`` if it is a JSON array, or else a list that contains only ``value``."""
    return value if isinstance(value, list) else [value]


@in_python("my_json_merge_patch")
def json_merge_patch(document: str | None, patch: str | None) -> str | None:
    """Implement JSON_MERGE_PATCH for two documents, as specified in RFC 7396.

    An SQL NULL gives NULL, except that a patch that is not an object replaces a NULL document.
    """

    def merge(target: JsonValue, change: JsonValue) -> JsonValue:
        if not isinstance(change, dict):
            return change
        merged = dict(target) if isinstance(target, dict) else {}
        for name, member in change.items():
            if member is None:
                merged.pop(name, None)
            else:
                merged[name] = merge(merged.get(name), member)
        return merged

    if patch is None or (document is None and patch.startswith("{")):
        return None
    return canonical(merge(None if document is None else load_canonical(document), load_canonical(patch)))


@in_python("my_json_merge_preserve")
def json_merge_preserve(document: str, other: str) -> str:
    """Implement JSON_MERGE_PRESERVE for two documents, keeping both values of duplicate members."""

    def merge(one: JsonValue, two: JsonValue) -> JsonValue:
        if isinstance(one, dict) and isinstance(two, dict):
            both = {name: merge(one[name], two[name]) for name in one.keys() & two.keys()}
            return {**one, **two, **both}
        return [*as_array(one), *as_array(two)]

    return canonical(merge(load_canonical(document), load_canonical(other)))


# --- conversion of SQL values to JSON

_VARCHAR, _LONG_BLOB = 15, 251
"""Type codes from MySQL's ``enum_field_types``, which appear in the JSON form of binary strings."""
_RANKS = {Kind.DATE: "07", Kind.TIME: "08", Kind.DATETIME: "09", Kind.TIMESTAMP: "09"}
JSON_ALTERNATIVES: Final[dict[str, str]] = {}
"""For the application's binary columns, the JSON columns that an error message recommends instead."""


def document(value: Typed, argument: int, function: str) -> Typed:
    """Convert the argument of a JSON function to a document, parsing it if it is a string.

    Args:
        value: The argument.
        argument: Its 1-based position, for error messages.
        function: The name of the SQL function, for error messages.

    Raises:
        SqlError: If the argument is a binary string (3144), or any other type except JSON, string or NULL
            (3146).
    """
    match value.kind:
        case Kind.JSON:
            return value
        case Kind.STRING:
            return Typed(sql("my_json({},{},{})::json", value, argument, Constant(function)), JSON)
        case Kind.NULL:
            return Typed(sql("null::json"), JSON)
        case Kind.BINARY:
            error = mysql_error(ErrorCode.INVALID_JSON_CHARSET)
            for node in value.node.walk():
                if isinstance(node, Column) and node.name in JSON_ALTERNATIVES:
                    advice = f"Use the column {JSON_ALTERNATIVES[node.name]} instead of {node.name}."
                    raise SqlError(f"{error.message} {advice}", code=error.code)
            raise error
    raise mysql_error(ErrorCode.INVALID_TYPE_FOR_JSON, argument, function)


def unquote(value: Typed) -> Node:
    """Convert a JSON value to a string as ``->>`` does: unquote a string, and serialize anything else."""
    if value.type.string:
        return sql("json_extract_string({}, {})", value, Constant("$"))
    return sql("my_json_text({})", value)


def json_text(value: Typed) -> Node:
    """Serialize an SQL value for inclusion in a new JSON document. SQL NULL becomes ``null``."""
    return sql("coalesce({},'null')", _scalar_text(value))


def _scalar_text(value: Typed) -> Node:
    match value.kind:
        case Kind.JSON | Kind.BOOL:
            return sql("{}::varchar", value)
        case Kind.DOUBLE:
            return sql("my_json({}::varchar,1,'json')", value)
        case kind if kind in NUMBERS:
            return as_text(value.unrounded or number(value)).node
        case kind if kind in TIMESTAMP_KINDS:
            return sql("strftime({},'\"%Y-%m-%d %H:%M:%S.%f\"')", value)
        case Kind.TIME:
            return sql("'\"'||my_time_text({},6)||'\"'", value)
        case Kind.BINARY:
            type_ = _LONG_BLOB if value.type.length else _VARCHAR
            return sql("to_json('base64:type{}:'||my_base64({}))::varchar", type_, value)
        case _:
            return sql("to_json({})::varchar", as_text(value))


def member_text(lowering: Lowering, node: exp.Expression) -> Node:
    """Translate an expression and serialize it as a value in a new JSON object or array."""
    return json_text(member(lowering, node))


def member(lowering: Lowering, node: exp.Expression) -> Typed:
    """Translate an expression that will be converted to JSON, keeping TRUE and FALSE as booleans."""
    value = get_boolean_literal(node) or lowering.expression(node)
    if value.kind is Kind.BINARY and is_content(node):
        return value.typed(replace(value.type, length=2**32 - 1))
    return value


def is_content(node: exp.Expression) -> bool:
    """Return whether MySQL would treat the binary expression ``node`` as a BLOB.

    This is the case if the expression refers to a column and is not a call of CAST, LEFT or RIGHT, which
    limit the length of their result.
    """
    bare = node.unnest()
    name = bare.name.upper() if isinstance(bare, exp.Anonymous) else ""
    is_cut = isinstance(bare, exp.Cast) or name in ("LEFT", "RIGHT")
    return not is_cut and node.find(exp.Column) is not None


def get_boolean_literal(node: exp.Expression) -> Typed | None:
    """Return the literal TRUE or FALSE as a boolean, or None if ``node`` is any other expression.

    Outside JSON, these literals are the integers 1 and 0.
    """
    return Typed(Constant(bool(node.this)), BOOL) if isinstance(node, exp.Boolean) else None


def as_json(value: Typed) -> Typed:
    """Translate ``CAST(value AS JSON)``, which parses a string and serializes other types."""
    if value.kind in (Kind.JSON, Kind.STRING, Kind.NULL):
        return document(value, 1, "cast_as_json")
    return Typed(sql("(case when {} is not null then {} end)::json", value, json_text(value)), JSON)


def order_key(value: Typed) -> Node:
    """Return the key for comparing or sorting ``value`` under MySQL's rules for JSON values."""
    if value.kind in _RANKS:
        # Temporal types rank above every type that z4's JSON documents can contain.
        return sql("(case when {} is not null then unhex('{}') end)", value, _RANKS[value.kind])
    return sql("my_json_key({})", _scalar_text(value))


def json_string(value: Typed) -> Node | None:
    """Return an expression for the unquoted text of ``value`` if the value is known to be a string.

    ``value`` may be an SQL string, or a JSON value that can only be a string or NULL. Return None for any
    other type.
    """
    if value.kind is Kind.STRING:
        return value.node
    return unquote(value) if value.type.string else None


_MATCH_OVERHEAD_BYTES: Final = 200
"""The bytes of memory needed for each value that a JSON path matches.

This excludes the string that records where the value is in the document.
"""


def find_matches(value: JsonValue, legs: JsonPath) -> dict[str, JsonValue]:
    """Return the values in a document that match the path ``legs``, keyed by their exact paths."""
    return dict(_locate(value, legs, "$"))


def _locate(value: JsonValue, legs: JsonPath, where: str) -> Iterator[tuple[str, JsonValue]]:
    if not legs:
        reserve(len(where) + _MATCH_OVERHEAD_BYTES)
        yield where, value
        return
    leg, rest = legs[0], legs[1:]
    children = _children(value, leg)
    if leg == ("any",):
        yield from _locate(value, rest, where)
        rest, children = legs, chain(_children(value, ("members",)), _children(value, ("cells",)))
    for name, member in children:
        yield from _locate(member, rest, where + name)


def _children(value: JsonValue, leg: Leg) -> Iterator[tuple[str, JsonValue]]:
    match leg:
        case str():
            if isinstance(value, dict) and leg in value:
                yield _member_leg(leg), value[leg]
        case int():
            yield from _children(value, ("to", leg, leg))
        case ("members",):
            if isinstance(value, dict):
                for name in sort_member_names(value):
                    yield _member_leg(name), value[name]
        case ("cells",):
            if isinstance(value, list):
                yield from _children(value, ("to", 0, -1))
        case ("to", int() as first, int() as last):
            cells = as_array(value)
            start, end = (edge if edge >= 0 else len(cells) + edge for edge in (first, last))
            for index in range(max(start, 0), min(end, len(cells) - 1) + 1):
                # A value that is not an array is treated as an array with one element.
                yield f"[{index}]" if isinstance(value, list) else "", cells[index]


def _member_leg(name: str) -> str:
    return f".{name}" if is_identifier(name) else f".{encode_basestring(name)}"


# Functions that access documents by path. Paths are passed as JSON arrays of strings.


@in_python("my_json_find")
def json_find(document: str, paths: str) -> str | None:
    """Implement JSON_EXTRACT, given the paths as a JSON array of strings.

    Returns:
        The matching value if there is one path without wildcards or ranges, and otherwise an array of all
        matches. None if nothing matches.
    """
    value, every = load_canonical(document), read_paths(paths)
    found = [one for legs in every for one in find_matches(value, legs).values()]
    if not found:
        return None
    several = len(every) > 1 or any(isinstance(leg, tuple) for leg in every[0])
    return canonical(found if several else found[0])


@in_python("my_json_exists")
def json_exists(document: str, mode: str, paths: str) -> bool:
    """Implement JSON_CONTAINS_PATH: return whether "one" or "all" (``mode``) of the paths exist."""
    value = load_canonical(document)
    found = (bool(find_matches(value, legs)) for legs in read_paths(paths))
    return all(found) if _is_all(mode, "json_contains_path") else any(found)


def _is_all(mode: str, function: str) -> bool:
    """Return True if ``mode`` is "all" and False if it is "one", ignoring case.

    Raises:
        UdfError: If it is neither (3154).
    """
    if mode.lower() not in ("one", "all"):
        raise udf_error(ErrorCode.JSON_BAD_ONE_OR_ALL_ARG, function)
    return mode.lower() == "all"


_compile_like = cache_patterns(LikePattern)


@in_python("my_json_search")
def json_search(document: str, mode: str, pattern: str, escape: str, paths: str) -> str | None:
    """Implement JSON_SEARCH: return the paths of the strings that match the LIKE ``pattern``.

    ``mode`` is "one" for the first match or "all" for every match. The result is None if nothing matches.
    """
    like, value, every = (
        _compile_like(pattern, escape or "\\"),
        load_canonical(document),
        _is_all(mode, "json_search"),
    )
    starts = [start for legs in read_paths(paths) or ((),) for start in find_matches(value, legs).items()]
    texts = dict(text for where, start in starts for text in _texts(start, where))
    found: list[JsonValue] = [where for where, text in texts.items() if like.matches(text)]
    if not found:
        return None
    return canonical(found if every and len(found) > 1 else found[0])


def _texts(value: JsonValue, where: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, str):
        reserve(len(where) + _MATCH_OVERHEAD_BYTES)
        yield where, value
    for name, member in chain(_children(value, ("members",)), _children(value, ("cells",))):
        yield from _texts(member, where + name)


@in_python("my_json_edit")
def json_edit(mode: str, document: str, edits: str) -> str | None:
    """Implement JSON_SET and the other functions that modify a document, and return the new document.

    Args:
        mode: "set", "insert", "replace", "remove", "append" or "put" (JSON_ARRAY_INSERT).
        document: The document to modify.
        edits: A JSON array of ``[[path], value]`` pairs, which are applied in order.

    Raises:
        UdfError: If a path has a wildcard or range (3149), if "remove" targets the root (3153), or if a "put"
            path does not end in an array index (3165).
    """
    value = load_canonical(document)
    changes: list[tuple[list[str], JsonValue]] = json.loads(edits, parse_float=json_number)
    for path, new in changes:
        legs = require_single_match(read_paths(json.dumps(path))[0])
        if mode == "remove" and not legs:
            raise udf_error(ErrorCode.JSON_VACUOUS_PATH)
        if mode == "put" and not isinstance(legs[-1] if legs else "", int):
            raise udf_error(ErrorCode.INVALID_JSON_PATH_ARRAY_CELL)
        if mode == "remove":
            legs = _without_wrapping(value, legs)
        value = _apply_edit(value, legs, mode, new)
    return canonical(value)


def _without_wrapping(value: JsonValue, legs: JsonPath) -> JsonPath:
    """Return the JSON path ``legs``, omitting each array index that is applied to a non-array value.

    MySQL treats a non-array value as an array with one element, so such an index does not descend into the
    value.
    """
    real: list[Leg] = []
    for leg in legs:
        if isinstance(leg, str) or isinstance(value, list):
            real.append(leg)
        value = next((member for _, member in _children(value, leg)), None)
    return tuple(real)


def _apply_edit(value: JsonValue, legs: JsonPath, mode: str, new: JsonValue) -> JsonValue:
    if not legs:
        return [*as_array(value), new] if mode == "append" else new if mode in ("set", "replace") else value
    leg, rest = legs[0], legs[1:]
    if isinstance(leg, str):
        if not isinstance(value, dict):
            return value
        return _edit_members(value, leg, rest, mode, new)
    assert isinstance(leg, int)
    cells = as_array(value)
    at = leg if leg >= 0 else len(cells) + leg
    if mode == "put" and not rest:
        return [*cells[: max(at, 0)], new, *cells[max(at, 0) :]] if isinstance(value, list) else value
    changed = list(_edit_members(dict(enumerate(cells)), at, rest, mode, new).values())
    if at < 0 and len(changed) > len(cells):
        changed = [new, *cells]
    return changed if isinstance(value, list) or len(changed) != 1 else changed[0]


_K = TypeVar("_K", str, int)


def _edit_members(
    cells: dict[_K, JsonValue], at: _K, rest: JsonPath, mode: str, new: JsonValue
) -> dict[_K, JsonValue]:
    """Return the members of an object or array, with the edit applied at the key or index ``at``."""
    if rest or mode == "append":
        return {**cells, at: _apply_edit(cells[at], rest, mode, new)} if at in cells else cells
    if mode == "remove":
        return {key: cell for key, cell in cells.items() if key != at}
    is_wanted = mode == "set" or (mode == "replace") == (at in cells)
    return {**cells, at: new} if is_wanted else cells


# JSON paths in a query. MySQL manual: JSON Path Syntax.
#
# For flat documents, a path that consists only of member names is passed to DuckDB as a JSON pointer,
# which allows dots, spaces and quotes in names. All other paths are passed unchanged to the Python functions.


class Paths(NamedTuple):
    """The path arguments of a JSON function call.

    Attributes:
        listed: An expression for the paths as a JSON array of strings, which the Python functions take.
        legs: The parsed steps of each path, or None unless all the paths are constants.
    """

    listed: Node
    legs: tuple[tuple[Leg, ...], ...] | None

    @property
    def names(self) -> tuple[Leg, ...] | None:
        """The object keys that make up the path, if there is exactly one constant path and it has only keys.

        Otherwise the value is None.
        """
        return get_member_names(self.legs)


def get_member_names(legs: Sequence[tuple[Leg, ...]] | None) -> tuple[Leg, ...] | None:
    """Return the member names of the only path in ``legs``.

    The result is None if there is not exactly one path, or if it has a step that is not a member name.
    """
    if legs is None or len(legs) != 1 or not all(isinstance(leg, str) for leg in legs[0]):
        return None
    return legs[0]


def constant_path_legs(nodes: Sequence[exp.Expression]) -> tuple[tuple[Leg, ...], ...] | None:
    """Parse JSON path arguments if all of them are literals, or return None otherwise.

    Raises:
        SqlError: If a path is invalid (3143).
    """
    constants = [text for text in map(path_text, nodes) if text is not None]
    return tuple(map(path_legs, constants)) if len(constants) == len(nodes) else None


def paths(lowering: Lowering, nodes: Sequence[exp.Expression], *, single_match: bool = False) -> Paths:
    """Translate the path arguments of a JSON function, validating them now if they are all literals.

    Raises:
        SqlError: If a path is invalid (3143), or if ``single_match`` is true and a path has a wildcard or
            range (3149).
    """
    texts, legs = list(map(path_text, nodes)), constant_path_legs(nodes)
    if legs is not None:
        if single_match:
            list(map(require_single_match, legs))
        return Paths(Constant(json.dumps(texts, ensure_ascii=False)), legs)
    written = [
        sql("to_json({})::varchar", as_text(lowering.expression(node)) if text is None else Constant(text))
        for node, text in zip(nodes, texts, strict=True)
    ]
    return Paths(sql("'[' || {} || ']'", join_operands(" || ',' || ", written)), None)


def pointer(names: Sequence[Leg]) -> Node:
    """Return the JSON pointer for a sequence of member names, as an SQL string literal."""
    return Constant("".join("/" + str(name).replace("~", "~0").replace("/", "~1") for name in names))


def path_text(node: exp.Expression) -> str | None:
    """Return the string of a JSON path argument if it is a literal, or None otherwise."""
    return str(node.this) if isinstance(node, exp.Literal) else None
