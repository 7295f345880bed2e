"""Determines which bounds the tables of a rejected query lack. `unbounded` builds the error from them."""

from collections.abc import Mapping, Sequence
from functools import reduce
from operator import and_
from typing import Final

from sqlglot import exp

from z4sql.mysql.binder.bind import TableReference, get_column
from z4sql.mysql.parser.nodes import conjuncts
from z4sql.sql.planner.analysis import Analyzer, FilterBounds
from z4sql.sql.planner.bounds import DELIVER_AT, NAMESPACE, TRUE
from z4sql.sql.planner.filters import Filter
from z4sql.sql.planner.predicates import resolve_pending
from z4sql.sql.planner.unbounded import UnboundedReference

_MAX_BRANCH_CHARS: Final = 80


def list_missing_bounds(
    rejected: Sequence[Filter],
    key_sources: Mapping[TableReference, Sequence[TableReference]],
    analyzer: Analyzer,
) -> list[UnboundedReference]:
    """Describe the bounds that the query must add so that all of the ``rejected`` tables have them."""
    references = []
    earlier: set[TableReference] = set()
    for filter_ in rejected:
        # A table that is joined to an earlier one on the task's key will inherit that table's bounds.
        if earlier.isdisjoint(key_sources[filter_.table]):
            references.append(_describe_unbounded(filter_, analyzer))
        earlier.add(filter_.table)
    return references


def _describe_unbounded(filter_: Filter, analyzer: Analyzer) -> UnboundedReference:
    """Return the bounds that a table lacks, and the branches of an OR that are the cause."""
    filter_bounds = analyzer.analyze(filter_)
    bounds = resolve_pending(filter_bounds.combined, analyzer.folder)
    branches = _find_unbounded_branches(filter_, filter_bounds, analyzer)

    missing = []
    if not bounds.has_namespace:
        missing.append(NAMESPACE)
    if not bounds.has_deliver_at:
        missing.append(DELIVER_AT)

    has_namespace_range = NAMESPACE in missing and _has_namespace_range(filter_)
    return UnboundedReference(filter_.table, missing, branches, has_namespace_range)


def _has_namespace_range(filter_: Filter) -> bool:
    """Return whether a condition compares the table's namespace by order."""
    for condition in filter_.conditions:
        for comparison in condition.find_all(exp.GT, exp.GTE, exp.LT, exp.LTE, exp.Between):
            for operand in comparison.find_all(exp.Column):
                column = get_column(operand)
                if column is not None and column.table is filter_.table and column.name == NAMESPACE:
                    return True
    return False


def _find_unbounded_branches(filter_: Filter, filter_bounds: FilterBounds, analyzer: Analyzer) -> list[str]:
    """Return the SQL of the branches that lack a bound, in the last OR that also has a bounded branch.

    For ``namespace = 'mail' AND (deliver_at > NOW() OR attempts > 3)``, that is ``attempts > 3``.
    """
    by_condition, _, predicates = filter_bounds
    reported: list[str] = []
    for index, condition in enumerate(filter_.conditions):
        branches = conjuncts(condition, exp.Or)
        if len(branches) == 1:
            continue

        # The other conditions hold in every branch, so they can supply a part of its bounds.
        other_conditions = by_condition[:index] + by_condition[index + 1 :]
        shared_bounds = reduce(and_, other_conditions, TRUE)
        unbounded_branches = []
        for branch in branches:
            bounds = resolve_pending(shared_bounds & predicates.bounds(branch), analyzer.folder)
            if not (bounds.has_namespace and bounds.has_deliver_at):
                unbounded_branches.append(branch)

        # If no branch has a bound, the OR is not the cause.
        if 0 < len(unbounded_branches) < len(branches):
            reported = [_format_branch(branch) for branch in unbounded_branches]
    return reported


def _format_branch(node: exp.Expression) -> str:
    text = node.sql(dialect="mysql")
    if len(text) > _MAX_BRANCH_CHARS:
        return text[:_MAX_BRANCH_CHARS] + "..."
    return text
