"""Finds the literals of a query whose values can change without translating the query again.

Lowering must not see the value of such a literal. That holds in two places:

- In a condition that the scan guarantees, which lowering omits.
- In a comparison of strings, where the literal becomes a `Parameter` of the engine.

The planner sees every value, because each run with new values is planned again.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from sqlglot import exp

from z4sql.mysql.binder.expression_types import Types
from z4sql.mysql.errors import SqlError
from z4sql.mysql.lowering.tree import Node, Parameter
from z4sql.mysql.parser.nodes import IMPLIED, LITERAL_START, list_children
from z4sql.mysql.values.types import Kind
from z4sql.sql.executor.task_lowering import TaskLowering

_PARAMETER: Final = "parameter"
"""The ``meta`` key for the name under which the engine receives the value of a string literal."""
_MIN_TIME_DIGITS: Final = 8
"""The length from which a number may vary. It is then a timestamp, and not a precision that affects types."""
_DIGIT: Final = re.compile("[0-9]")
_CONNECTORS: Final = (exp.And, exp.Or, exp.Not, exp.Paren)
_EQUALITIES: Final = (exp.EQ, exp.NEQ, exp.NullSafeEQ, exp.In, exp.JSONArrayContains)


def classify_literal(written: str) -> str:
    """Return all that lowering can know about a parameter's value. It is part of the cache key."""
    if not written.startswith("'"):
        return "number"
    return "ASCII" if written.isascii() else "Unicode"


class ParameterLowering(TaskLowering):
    """The translation of a query whose runs each supply `QueryParameters.engine_values`."""

    def lower_special(self, node: exp.Expression) -> Node | None:
        if node.is_string and _PARAMETER in node.meta:
            return Parameter(node.meta[_PARAMETER], node.name.isascii())
        return super().lower_special(node)


class QueryParameters:
    """The variable literals in the syntax tree of one query."""

    def __init__(self) -> None:
        self._hidden: list[exp.Literal] = []
        """The literals whose values lowering does not see."""
        self._engine_literals: dict[str, exp.Literal] = {}
        self._chosen: list[exp.Literal] = []
        """The hidden literals that `write` replaces, in the order of the text."""

    @property
    def engine_values(self) -> dict[str, str]:
        """The current value of each parameter of the engine, by name."""
        return {name: literal.name for name, literal in self._engine_literals.items()}

    @property
    def can_vary(self) -> bool:
        return bool(self._chosen)

    def mark_implied(self, condition: exp.Expression) -> None:
        """Make lowering omit a condition that every scanned row satisfies."""
        condition.meta[IMPLIED] = True
        self._hidden += condition.find_all(exp.Literal)

    def mark_strings(self, condition: exp.Expression, types: Types) -> None:
        """Make the strings that ``condition`` compares with other strings into parameters of the engine."""
        for literal in _find_compared_strings(condition, types):
            name = f"p{len(self._engine_literals)}"
            literal.meta[_PARAMETER] = name
            self._engine_literals[name] = literal
            self._hidden.append(literal)

    def choose(self, query: exp.Expression, literals: Mapping[int, str]) -> tuple[int, ...]:
        """Match the hidden literals with those of the text, and return the indexes of the latter.

        Args:
            literals: The literals in the statement text, in order and as written, by their offsets.
        """
        # The parser or the binder may have copied a literal to a place where its value matters.
        copies = Counter(node.meta.get(LITERAL_START) for node in query.find_all(exp.Literal))
        hidden = {node.meta.get(LITERAL_START): node for node in self._hidden}

        indexes = []
        for index, (start, written) in enumerate(literals.items()):
            node = hidden.get(start)
            if node is None or copies[start] != 1 or _format_literal(node) != written:
                continue
            if node.is_string or len(written) >= _MIN_TIME_DIGITS:
                self._chosen.append(node)
                indexes.append(index)
        return tuple(indexes)

    def write(self, values: Sequence[str]) -> bool:
        """Write ``values`` into the syntax tree. Stop and return False at one that has the wrong form."""
        for node, written in zip(self._chosen, values, strict=True):
            value = written[1:-1] if node.is_string else written
            # The parser checked that a TIMESTAMP literal has a time part, so require the same form.
            if isinstance(node.parent, exp.Cast) and _DIGIT.sub("0", value) != _DIGIT.sub("0", node.name):
                return False
            node.set("this", value)
        return True


def _find_compared_strings(condition: exp.Expression, types: Types) -> Iterator[exp.Literal]:
    """Yield the string literals that are operands of an equality, and need no conversion to another type."""
    # Any other operator around the equality might evaluate it as a constant.
    for node in condition.dfs(prune=lambda node: not isinstance(node, _CONNECTORS)):
        if not isinstance(node, _EQUALITIES):
            continue

        # Lowering parses the right side of MEMBER OF if it is a string.
        operands = [node.this] if isinstance(node, exp.JSONArrayContains) else list(list_children(node))
        strings = [one for one in operands if isinstance(one, exp.Literal) and one.is_string]
        if strings and all(_is_text(operand, types) for operand in operands):
            yield from strings


def _is_text(node: exp.Expression, types: Types) -> bool:
    try:
        return types.of(node).kind in (Kind.STRING, Kind.JSON)
    except SqlError:
        return False  # Lowering reports the error.


def _format_literal(literal: exp.Literal) -> str:
    return f"'{literal.name}'" if literal.is_string else literal.name
