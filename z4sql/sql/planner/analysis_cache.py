"""Caches the analyses of conditions, so that replanning analyzes only those whose literals changed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from sqlglot import exp

from z4sql.mysql.parser.nodes import function_name
from z4sql.sql.planner.analysis import ConditionAnalysis
from z4sql.sql.planner.filters import Filter


class _CachedAnalysis(NamedTuple):
    """An analysis that is valid while the literals of its condition have these values."""

    literal_values: list[object]
    analysis: ConditionAnalysis


class AnalysisCache:
    """The latest analysis of each condition that reads neither the current time, a variable nor a subquery.

    An analysis also depends on settings such as the time zone, which are part of the statement cache key.

    All users of a cached statement share this object. It must therefore never receive the analyses of a plan
    that listed namespaces, because they may name namespaces that the next user may not read.
    """

    def __init__(self, filters: Mapping[str, Filter]) -> None:
        """Create an empty cache for the conditions of ``filters``, which are keyed by source name."""
        # Both mappings are keyed by the table's source name and the index of the condition.
        self._literals: dict[tuple[str, int], list[exp.Literal]] = {}
        self._entries: dict[tuple[str, int], _CachedAnalysis] = {}

        for name, filter_ in filters.items():
            for index, condition in enumerate(filter_.conditions):
                if all(map(_is_self_contained, condition.walk())):
                    self._literals[name, index] = list(condition.find_all(exp.Literal))

    def find_reusable(self, name: str) -> dict[int, ConditionAnalysis]:
        """Return the analyses that still hold for the conditions on the table ``name``, keyed by index."""
        reusable = {}
        for (source, index), entry in self._entries.items():
            if source == name and entry.literal_values == _read_values(self._literals[source, index]):
                reusable[index] = entry.analysis
        return reusable

    def store(self, analyses: Mapping[str, Sequence[ConditionAnalysis]]) -> None:
        """Cache the analyses of each table's conditions, for the values that their literals have now."""
        for (name, index), literals in self._literals.items():
            self._entries[name, index] = _CachedAnalysis(_read_values(literals), analyses[name][index])

    def clear(self) -> None:
        self._entries.clear()


def _read_values(literals: Sequence[exp.Literal]) -> list[object]:
    return [literal.this for literal in literals]


def _is_self_contained(node: exp.Expr) -> bool:
    """Return whether ``node`` is known not to read the current time, a variable or a subquery."""
    plain = (exp.Column, exp.Identifier, exp.Literal, exp.Paren, exp.Predicate, exp.Connector, exp.Not)
    return isinstance(node, plain) or function_name(node) in ("JSON_EXTRACT", "JSON_UNQUOTE")
