"""Adds memory checks to expressions whose values may be long.

The lowering estimates the length of every string, assuming that table columns are short. Most queries stay
below `_LONG_BYTES` and get no checks. Any other function call first passes the actual lengths of its
arguments to `z4sql.mysql.memory.reserve`, which fails the query if the result would not fit.

The checks are two macros, which return true if the function may run:

- ``my_reserved(n)`` fails the query if ``n`` more bytes do not fit.
- ``my_fits(name, n, copies)`` checks ``n * copies`` bytes in the same way. If ``n`` exceeds
  ``max_allowed_packet``, it instead issues MySQL's warning for the function ``name``, whose result is NULL.

A new function needs an entry here only if its result can be much longer than its arguments together.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from sqlglot import exp

from z4sql.mysql.binder.bind import BoundColumn, get_column
from z4sql.mysql.errors import LimitExceeded
from z4sql.mysql.lowering.tree import Constant, Node, call, comma_list, sql
from z4sql.mysql.lowering.typed import Typed
from z4sql.mysql.parser.nodes import COMPARISONS
from z4sql.mysql.values.types import Kind

_STRINGS: Final = frozenset({Kind.STRING, Kind.BINARY, Kind.JSON})
_SHORT_BYTES: Final = 64
_LONG_BYTES: Final = 1_024
ACCUMULATED_BYTES: Final = 2 * _LONG_BYTES
"""The assumed length, in bytes, of a value that grows with the number of rows.

String aggregates and recursive queries produce such values.
"""
_HUGE_BYTES: Final = 64 << 10
"""The estimated operand length, in bytes, from which a comparison also gets a memory check.

The threshold is high because the check prevents DuckDB from using the comparison in a hash join.
"""
_UNKNOWN_BYTES: Final = 1 << 30
"""The estimate for a value whose length cannot be predicted. No function's estimate is higher."""
_NUMBER_TEXT_BYTES: Final = _SHORT_BYTES // 2
"""The length that is assumed for an operand with an estimate of 0, such as a number that becomes a string."""
_MAX_UNCHECKED_BYTES: Final = 32 << 10
"""The maximum estimated bytes that a query may compute per row without memory checks.

Once the total for a row exceeds this limit, even function calls with short values get a memory check.
"""
_MAX_VARIABLE_BYTES: Final = 16 << 20
"""The maximum total length, in bytes, of the user variables that a statement refers to.

Every reference counts, because each one copies the value into the SQL for the engine.
"""
_COPIES: Final = 3
"""The number of copies of a value that exist in memory while the engine converts and returns it."""

_GROWTH: Final = {
    **dict.fromkeys(("hex", "to_base64", "json_quote", "json_array", "json_object"), 2),
    **dict.fromkeys(("date_format", "time_format"), 5),
    **dict.fromkeys(("substring_index", "find_in_set"), 8),  # They split a string into a list.
    "quote": 4,  # It can double a string, and copies it for each of the four characters that it escapes.
    "json_pretty": 16,
}
"""Size of a function's result as a multiple of the size of its arguments. The default is 1."""
_SIZED: Final = {"repeat": 1, "space": 0, "lpad": 1, "rpad": 1}
"""The functions whose result length depends on a count or length argument, and that argument's index."""
_UNPREDICTABLE: Final = frozenset({"uncompress", "export_set", "json_search"})
_ACCUMULATING: Final = frozenset({"groupconcat", "json_arrayagg", "json_objectagg"})
_CONCATENATING: Final = frozenset({"concat", "concat_ws", "json_array", "json_object"})
"""The functions whose result contains every argument in full.

A result that would be too long can be detected from the argument lengths, without building it.
"""
_PACKET_LIMITED: Final = frozenset({"insert", "quote", "to_base64", "json_array", "json_object"})
"""The functions whose result is checked against ``max_allowed_packet`` after it is built, as in MySQL."""


class Sized(NamedTuple):
    """An expression translated for DuckDB, and the estimated length of its value in bytes.

    The length is 0 if the value is not a string, a binary string or JSON.
    """

    value: Typed
    size_bytes: int


@dataclass(slots=True)
class LongValues:
    """An estimator of one statement's string lengths, which adds memory checks for long values."""

    longest_bytes: int = _SHORT_BYTES
    """The largest estimated value length in the statement so far, in bytes.

    It also serves as the estimate for the columns of derived tables.
    """
    _columns: dict[BoundColumn, int] = field(default_factory=dict)
    _total_bytes: int = 0
    _variable_bytes: int = 0

    def estimate(self, node: exp.Expression, value: Typed, operands: Sequence[Sized]) -> Sized:
        """Estimate the length in bytes of ``value``, the translation of ``node`` with the given ``operands``.

        Raises:
            SqlError: If the statement uses too many long user variables (1104).
        """
        if value.kind not in _STRINGS:
            return Sized(value, 0)

        if isinstance(value.constant, (str, bytes)):
            size_bytes = len(value.constant)
            if isinstance(node, exp.Parameter):
                self._count_variable(size_bytes)
        elif operands:
            size_bytes = min(_result_bytes(node, operands), _UNKNOWN_BYTES)
        elif isinstance(node, exp.Column) and (column := get_column(node)) is not None:
            size_bytes = self._estimate_column(column, value.kind)
        elif isinstance(node, exp.Parameter):
            # A variable that the statement has assigned may hold any of the values so far.
            size_bytes = self.longest_bytes
        else:
            size_bytes = _SHORT_BYTES

        self.longest_bytes = max(self.longest_bytes, size_bytes)
        return Sized(value, size_bytes)

    def _count_variable(self, size_bytes: int) -> None:
        self._variable_bytes += size_bytes
        if self._variable_bytes > _MAX_VARIABLE_BYTES:
            raise LimitExceeded(
                f"The user variables in the statement add up to more than {_MAX_VARIABLE_BYTES} bytes;"
                " refer to long variables fewer times"
            )

    def _estimate_column(self, column: BoundColumn, kind: Kind) -> int:
        is_computed_json = kind is Kind.JSON and column in column.table.computed
        is_derived = column.table.definition is None
        if is_derived:
            size_bytes = self.longest_bytes
        elif kind is Kind.BINARY or is_computed_json:
            size_bytes = _LONG_BYTES
        else:
            size_bytes = _SHORT_BYTES

        # A column keeps its first estimate, although `longest_bytes` may have grown since.
        return self._columns.setdefault(column, size_bytes)

    def guard_call(self, node: exp.Expression, value: Typed, operands: Sequence[Sized]) -> Typed:
        """Return ``value``, the result of a scalar function, with a memory check if it may be long."""
        name = _name(node)

        # A constant exists once, however many rows there are, unless it is copied into the result.
        strings = [operand for operand in operands if operand.size_bytes]
        if value.kind not in _STRINGS:
            strings = [operand for operand in strings if operand.value.constant is None]
        if not strings or isinstance(value.node, Constant):
            return value

        growth = _GROWTH.get(name, 1)
        size_bytes = growth * sum(operand.size_bytes for operand in strings)
        self._total_bytes += min(size_bytes, _LONG_BYTES)
        if size_bytes < _LONG_BYTES and self._total_bytes < _MAX_UNCHECKED_BYTES:
            return value

        # Check the actual lengths of the arguments before the function runs.
        if name == "concat_ws":
            lengths = _concat_ws_lengths(operands)
        else:
            lengths = [_length(operand.value) for operand in strings]
        total_length = _add_lengths(lengths)

        copies = growth * _COPIES
        if name in _CONCATENATING:
            # CONCAT becomes a balanced tree of `||`, whose height grows with the logarithm of the number of
            # operands. Allow one more copy for 4 operands, two more for 8, and so on.
            copies += len(operands).bit_length() - 2
            fits = call("my_fits", Constant(name), total_length, copies)
        else:
            fits = call("my_reserved", sql("{}*{}", total_length, copies))
        checked = sql("case when {} then {} end", fits, value)

        if name in _PACKET_LIMITED:
            # The result exists by now, so no copies are reserved.
            measure = _length_function(value)
            pattern = f"case when my_fits({{name}}, {measure}({{result}}), 0) then {{result}} end"
            checked = sql(pattern, name=Constant(name), result=checked)
        return value.like(checked)


def compares_huge_values(node: exp.Expression, operands: Sequence[Sized]) -> bool:
    """Return whether ``node`` is a comparison that may copy very long strings to apply their collation."""
    return (
        any(operand.size_bytes >= _HUGE_BYTES for operand in operands)
        and isinstance(node, (*COMPARISONS, exp.Like, exp.Between, exp.In))
        and node.find(exp.Query) is None
    )


def guard_result(cell: Sized) -> Typed:
    """Return the expression for a result column, adding a memory check if its value may be long.

    The check accounts for the copies that are made to send the value to the client.
    """
    if cell.size_bytes <= _LONG_BYTES:
        return cell.value

    value = cell.value
    pattern = f"case when my_reserved({_length_function(value)}({{value}})*{_COPIES}) then {{value}} end"
    return value.like(sql(pattern, value=value))


def _name(node: exp.Expression) -> str:
    return node.name.lower() if isinstance(node, (exp.Anonymous, exp.AnonymousAggFunc)) else node.key


def _length_function(value: Typed) -> str:
    """Return the name of the DuckDB function that measures ``value`` in bytes."""
    return "octet_length" if value.kind is Kind.BINARY else "strlen"


def _length(value: Typed) -> Node:
    """Return the expression for the actual length of ``value`` in bytes."""
    if isinstance(value.constant, str):
        return Constant(len(value.constant.encode()))
    if isinstance(value.constant, bytes):
        return Constant(len(value.constant))
    return call(_length_function(value), value)


def _concat_ws_lengths(operands: Sequence[Sized]) -> list[Node]:
    """Return the lengths of the strings that ``CONCAT_WS(separator, item, ...)`` joins."""
    separator, *items = operands
    lengths = [_length(item.value) for item in items if item.size_bytes]

    if separator.size_bytes:
        # A separator stands between each two items that are not NULL. `list_count` skips NULL.
        markers = [sql("nullif({} is null, true)", item.value) for item in items]
        item_count = call("list_count", sql("[{}]", comma_list(markers)))
        lengths.append(sql("{}*({}-1)", _length(separator.value), item_count))
    return lengths


def _add_lengths(lengths: Sequence[Node]) -> Node:
    if len(lengths) == 1:
        return lengths[0]
    # A chain of additions would exceed the engine's limit on the depth of expressions.
    return sql("list_sum([{}])::bigint", comma_list(lengths))


def _result_bytes(node: exp.Expression, operands: Sequence[Sized]) -> int:
    """Estimate the length of the value of ``node`` from the lengths of its operands."""
    name = _name(node)
    sizes = [operand.size_bytes or _NUMBER_TEXT_BYTES for operand in operands]

    if name in _UNPREDICTABLE:
        return _UNKNOWN_BYTES
    if name in _ACCUMULATING:
        return max(ACCUMULATED_BYTES, *sizes)

    if name in _SIZED:
        count = node.expressions[_SIZED[name]]
        is_known = isinstance(count, exp.Literal) and count.name.isdecimal() and len(count.name) < 10
        if not is_known:
            return _UNKNOWN_BYTES
        unit_bytes = sizes[0] if name == "repeat" else 1
        return int(count.name) * unit_bytes

    if name in ("replace", "regexp_replace"):
        if len(operands) < 3:
            return _UNKNOWN_BYTES
        # Assume that each byte of the text is replaced.
        replacement = operands[2]
        return sizes[0] * max(replacement.size_bytes, 1)

    if isinstance(node, exp.Anonymous):
        return _GROWTH.get(name, 1) * sum(sizes)

    if isinstance(node, exp.Cast):
        # CAST(x AS BINARY(n)) pads its result to n bytes.
        sizes += [int(size.name) for size in node.args["to"].expressions if size.name.isdecimal()]
    return max(sizes)
