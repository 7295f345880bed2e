"""Collects the conditions on each table reference of a query, and the columns through which they bound it.

The results depend on the structure of the query, but not on the values of its literals.
"""

from collections.abc import Sequence
from typing import NamedTuple

from sqlglot import exp

from z4sql.mysql.binder.bind import BoundColumn, BoundQuery, TableReference
from z4sql.mysql.binder.expression_types import Types
from z4sql.mysql.binder.origins import conditions, table_column
from z4sql.mysql.parser.nodes import strip_parentheses
from z4sql.mysql.values.types import Collation, Kind, SqlType, TableDefinition
from z4sql.sql.catalog.z4_tables import (
    CHANGES,
    SCHEDULES,
)
from z4sql.sql.planner.bounds import DELIVER_AT, ID, NAMESPACE
from z4sql.sql.planner.key_joins import find_key_sources
from z4sql.sql.planner.predicates import KeyOperand

type _Roles = dict[BoundColumn, str]
"""A mapping from a query's columns to the equivalent key columns of a scanned table.

The key columns are namespace, deliver_at and id, and each maps to itself. Another column is included if the
query requires it to equal a key column. A condition on any of these columns can narrow the scan.
"""


class Filter(NamedTuple):
    """A table reference, the query's conditions on it, and the columns through which they can bound it."""

    table: TableReference
    conditions: list[exp.Expression]
    roles: _Roles

    @property
    def definition(self) -> TableDefinition:
        assert self.table.definition is not None
        return self.table.definition

    def find_role(self, node: exp.Column) -> KeyOperand | None:
        """Return the key column that ``node`` must equal, and whether ``node`` belongs to this table."""
        column = table_column(node, self.table)
        if column is None or column not in self.roles:
            return None
        return KeyOperand(self.roles[column], is_own=column.table is self.table)


class QueryFilters:
    """The filters of all table references in a query, keyed by source name. They never change."""

    def __init__(self, bound: BoundQuery, types: Types) -> None:
        self.ranges: dict[str, Filter] = {}
        """The filter of each table that is scanned by key range."""
        self.namespaces: dict[str, Filter] = {}
        """The filter of ``schedules``, and the namespace conditions of each table with a row limit."""
        self.names: dict[str, Filter] = {}
        """The conditions that may restrict the names of ``schedules`` or the kinds of ``changes``."""
        self.key_sources: dict[TableReference, list[TableReference]] = {}
        """For each table in `ranges`, the tables to which it is joined on the task's key."""

        for table in bound.tables:
            self._collect(table, types, is_only_table=len(bound.tables) == 1)

    def _collect(self, table: TableReference, types: Types, *, is_only_table: bool) -> None:
        """Record the conditions that can reduce the rows that are read from ``table``."""
        definition = table.definition
        if definition is None:
            return

        if definition.bounded:
            filter_ = find_filter(table, types)
            self.ranges[table.relation] = filter_
            self.key_sources[table] = [] if is_only_table else find_key_sources(table, filter_.conditions)
        elif definition.has_row_limit:
            self.namespaces[table.relation] = _find_namespace_filter(table, types)
            if definition is CHANGES:
                self.names[table.relation] = _find_kind_filter(table)
        elif definition is SCHEDULES:
            # A name identifies a schedule as an ID does a task, so one filter restricts both columns.
            filter_ = find_filter(table, types, id_column="name")
            self.namespaces[table.relation] = filter_
            self.names[table.relation] = filter_


def find_filter(table: TableReference, types: Types, id_column: str = ID) -> Filter:
    """Return the conditions on ``table``, with its key columns and the columns that must equal them."""
    table_conditions = conditions(table)

    # In task_events, `id` is an alias for `task_id`.
    roles: _Roles = {}
    for name, role in ((NAMESPACE, NAMESPACE), (DELIVER_AT, DELIVER_AT), (id_column, ID)):
        column = table.column(name)
        if column is not None:
            roles[column] = role

    # Transitive closure: given `a.namespace = b.namespace AND b.namespace = c.namespace`, a condition on
    # `c.namespace` also bounds `a`.
    equalities = _find_equal_columns(table, table_conditions)
    has_grown = True
    while has_grown:
        has_grown = False
        for source, target in equalities:
            if source not in roles or target in roles:
                continue
            if _compares_as(types.of_column(target), roles[source]):
                roles[target] = roles[source]
                has_grown = True

    return Filter(table, table_conditions, roles)


def _find_equal_columns(
    table: TableReference, table_conditions: Sequence[exp.Expression]
) -> list[tuple[BoundColumn, BoundColumn]]:
    """Return the columns of each condition ``a = b``, as both ``(a, b)`` and ``(b, a)``."""
    pairs = []
    for condition in map(strip_parentheses, table_conditions):
        if not isinstance(condition, exp.EQ):
            continue

        left = table_column(strip_parentheses(condition.this), table)
        right = table_column(strip_parentheses(condition.expression), table)
        if left is not None and right is not None:
            pairs += [(left, right), (right, left)]
    return pairs


def _find_namespace_filter(table: TableReference, types: Types) -> Filter:
    """Return the conditions that may restrict the namespace of ``table``, with the namespace columns."""
    key_filter = find_filter(table, types)
    roles = {column: role for column, role in key_filter.roles.items() if role == NAMESPACE}

    namespace_conditions = []
    for condition in key_filter.conditions:
        nodes = condition.find_all(exp.Column)
        if any(table_column(node, table) in roles for node in nodes):
            namespace_conditions.append(condition)

    return Filter(table, namespace_conditions, roles)


def _find_kind_filter(table: TableReference) -> Filter:
    """Return the first condition that lists kinds of ``changes``.

    The column ignores case, so the lists of several conditions cannot be intersected like IDs.
    """
    kind = table.column("kind")
    assert kind is not None
    # With this role, the strings of `kind IN ('a', 'b')` are collected in `Bounds.ids`.
    roles = {kind: ID}

    for condition in map(strip_parentheses, conditions(table)):
        if isinstance(condition, exp.EQ | exp.In) and table_column(condition.this, table) == kind:
            return Filter(table, [condition], roles)
    return Filter(table, [], roles)


def _compares_as(type_: SqlType, role: str) -> bool:
    """Return whether a column of ``type_`` compares in the same way as the key column ``role``.

    Only then can bounds be propagated through an equality between the two columns.
    """
    if role in (NAMESPACE, ID):
        return type_.kind is Kind.STRING and type_.collation is Collation.BIN_0900
    return type_.kind is Kind.TIMESTAMP
