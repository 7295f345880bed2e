"""Adds memory checks to expressions whose values may be long.

The lowering estimates the length of every string, assuming that table columns are short. Most queries stay
below `_LONG_BYTES` and get no checks. Any other function call first passes the actual lengths of its
arguments to `z4sql.mysql.memory.reserve`, which fails the query if the result would not fit.

A new function needs an entry here only if its result can be much longer than its arguments together.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from sqlglot import exp

from z4sql.mysql.binder.bind import BoundColumn, get_column
from z4sql.mysql.errors import LimitExceeded
from z4sql.mysql.lowering.tree import Constant, Node, call, join_operands, sql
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
    """An expression translated for DuckDB, and the estimated length of its value in bytes."""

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
            self._variable_bytes += size_bytes if isinstance(node, exp.Parameter) else 0
            if self._variable_bytes > _MAX_VARIABLE_BYTES:
                raise LimitExceeded(
                    f"The user variables in the statement add up to more than {_MAX_VARIABLE_BYTES} bytes;"
                    " refer to long variables fewer times"
                )
        elif operands:
            size_bytes = min(_result_bytes(node, operands), _UNKNOWN_BYTES)
        elif isinstance(node, exp.Column) and (column := get_column(node)) is not None:
            is_computed = value.kind is Kind.JSON and column in column.table.computed
            stored_bytes = _LONG_BYTES if value.kind is Kind.BINARY or is_computed else _SHORT_BYTES
            is_derived = column.table.definition is None
            size_bytes = self._columns.setdefault(column, self.longest_bytes if is_derived else stored_bytes)
        else:
            size_bytes = self.longest_bytes if isinstance(node, exp.Parameter) else _SHORT_BYTES
        self.longest_bytes = max(self.longest_bytes, size_bytes)
        return Sized(value, size_bytes)

    def guard_call(self, node: exp.Expression, value: Typed, operands: Sequence[Sized]) -> Typed:
        """Return ``value``, the result of a scalar function, with a memory check if it may be long."""
        name, is_string = _name(node), value.kind in _STRINGS
        # A constant exists once, however many rows there are, unless it is copied into the result.
        strings = [one for one in operands if one.size_bytes and (is_string or one.value.constant is None)]
        if not strings or isinstance(value.node, Constant):
            return value
        growth = _GROWTH.get(name, 1)
        size_bytes = growth * sum(one.size_bytes for one in strings)
        self._total_bytes += min(size_bytes, _LONG_BYTES)
        if size_bytes < _LONG_BYTES and self._total_bytes < _MAX_UNCHECKED_BYTES:
            return value
        lengths = [_length(one.value) for one in strings]
        if name == "concat_ws":
            present = call("list_count", sql("[{}]", join_operands(", ", map(_presence, operands[1:]))))
            lengths = [_length(one.value) for one in operands[1:] if one.size_bytes]
            lengths += (
                [sql("{}*({}-1)", _length(operands[0].value), present)] if operands[0].size_bytes else []
            )
        # A chain of additions would exceed the engine's limit on the depth of expressions.
        total = (
            lengths[0] if len(lengths) == 1 else sql("list_sum([{}])::bigint", join_operands(", ", lengths))
        )
        if name in _CONCATENATING:
            fits = call("my_fits", Constant(name), total, growth * _COPIES + len(operands).bit_length() - 2)
        else:
            fits = call("my_reserved", sql("{}*{}", total, growth * _COPIES))
        checked = sql("case when {} then {} end", fits, value)
        if name in _PACKET_LIMITED:
            length = "octet_length({1})" if value.kind is Kind.BINARY else "strlen({1})"
            checked = sql(f"case when my_fits({{0}}, {length}, 0) then {{1}} end", Constant(name), checked)
        return value.like(checked)


def compares_huge_values(node: exp.Expression, operands: Sequence[Sized]) -> bool:
    """Return whether ``node`` is a comparison that may copy very long strings to apply their collation."""
    return (
        any(one.size_bytes >= _HUGE_BYTES for one in operands)
        and isinstance(node, (*COMPARISONS, exp.Like, exp.Between, exp.In))
        and node.find(exp.Query) is None
    )


def guard_result(cell: Sized) -> Typed:
    """Return the expression for a result column, adding a memory check if its value may be long.

    The check accounts for the copies that are made to send the value to the client.
    """
    if cell.size_bytes <= _LONG_BYTES:
        return cell.value
    length = "octet_length({0})" if cell.value.kind is Kind.BINARY else "strlen({0})"
    return cell.value.like(sql(f"case when my_reserved({length}*{_COPIES}) then {{0}} end", cell.value))


def _name(node: exp.Expression) -> str:
    return node.name.lower() if isinstance(node, (exp.Anonymous, exp.AnonymousAggFunc)) else node.key


def _length(value: Typed) -> Node:
    if isinstance(value.constant, (str, bytes)):
        return Constant(len(value.constant.encode() if isinstance(value.constant, str) else value.constant))
    return call("octet_length" if value.kind is Kind.BINARY else "strlen", value)


def _presence(operand: Sized) -> Node:
    return sql("nullif({} is null, true)", operand.value)


def _result_bytes(node: exp.Expression, operands: Sequence[Sized]) -> int:
    name, sizes = _name(node), [one.size_bytes or _SHORT_BYTES // 2 for one in operands]
    if name in _UNPREDICTABLE:
        return _UNKNOWN_BYTES
    if name in _ACCUMULATING:
        return max(ACCUMULATED_BYTES, *sizes)
    if name in _SIZED:
        count = node.expressions[_SIZED[name]]
        is_known = isinstance(count, exp.Literal) and count.name.isdecimal() and len(count.name) < 10
        return int(count.name) * (sizes[0] if name == "repeat" else 1) if is_known else _UNKNOWN_BYTES
    if name in ("replace", "regexp_replace"):
        return sizes[0] * max(operands[2].size_bytes, 1) if len(operands) > 2 else _UNKNOWN_BYTES
    if isinstance(node, exp.Cast):
        sizes += [int(size.name) for size in node.args["to"].expressions if size.name.isdecimal()]
    return _GROWTH.get(name, 1) * sum(sizes) if isinstance(node, exp.Anonymous) else max(sizes)
