"""Translates the path arguments of JSON functions. MySQL manual: JSON Path Syntax.

For flat documents, a path that consists only of member names is passed to DuckDB as a JSON pointer, which
allows dots, spaces and quotes in names. All other paths are passed unchanged to the Python functions.
"""

import json
from collections.abc import Sequence
from typing import NamedTuple

from sqlglot import exp

from z4sql.mysql.lowering.expressions import Lowering
from z4sql.mysql.lowering.tree import Constant, Node, Operand, join_operands, sql
from z4sql.mysql.lowering.typed import as_text
from z4sql.mysql.values.json_paths import JsonPath, path_legs, require_single_match


class Paths(NamedTuple):
    """The path arguments of a JSON function call.

    Attributes:
        listed: An expression for the paths as a JSON array of strings, which the Python functions take.
        legs: The parsed steps of each path, or None unless all the paths are constants.
    """

    listed: Node
    legs: tuple[JsonPath, ...] | None

    @property
    def names(self) -> JsonPath | None:
        """The member names of the only path, as `get_member_names` returns them."""
        return get_member_names(self.legs)


def get_member_names(paths: Sequence[JsonPath] | None) -> JsonPath | None:
    """Return the member names of the only path in ``paths``, such as ``("a", "b")`` for ``$.a.b``.

    The result is None if there is not exactly one path, or if it has a step that is not a member name.
    """
    if paths is None or len(paths) != 1:
        return None
    (legs,) = paths
    return legs if all(isinstance(leg, str) for leg in legs) else None


def parse_constant_paths(nodes: Sequence[exp.Expression]) -> tuple[JsonPath, ...] | None:
    """Parse JSON path arguments if all of them are literals, or return None otherwise.

    Raises:
        SqlError: If a path is invalid (3143).
    """
    if not all(isinstance(node, exp.Literal) for node in nodes):
        return None
    return tuple(path_legs(str(node.this)) for node in nodes)


def lower_paths(lowering: Lowering, nodes: Sequence[exp.Expression], *, single_match: bool = False) -> Paths:
    """Translate the path arguments of a JSON function, validating them now if they are all literals.

    Raises:
        SqlError: If a path is invalid (3143), or if ``single_match`` is true and a path has a wildcard or
            range (3149).
    """
    parsed_paths = parse_constant_paths(nodes)
    if parsed_paths is not None:
        if single_match:
            for legs in parsed_paths:
                require_single_match(legs)
        texts = [str(node.this) for node in nodes]
        return Paths(Constant(json.dumps(texts, ensure_ascii=False)), parsed_paths)

    # A path is computed, so the query builds the array for each row.
    elements = []
    for node in nodes:
        text: Operand
        if isinstance(node, exp.Literal):
            text = Constant(str(node.this))
        else:
            text = as_text(lowering.expression(node))
        elements.append(sql("to_json({})::varchar", text))
    return Paths(sql("'[' || {} || ']'", join_operands(" || ',' || ", elements)), None)


def build_pointer(names: JsonPath) -> Node:
    """Return the JSON pointer (RFC 6901) for a sequence of member names, as an SQL string literal."""
    escaped_names = [str(name).replace("~", "~0").replace("/", "~1") for name in names]
    return Constant("".join(f"/{name}" for name in escaped_names))
