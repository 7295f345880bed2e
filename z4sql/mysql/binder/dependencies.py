"""Finds functional dependencies in grouped queries. MySQL manual: Detection of Functional Dependence."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from sqlglot import exp

from z4sql.mysql.binder.bind import (
    BoundColumn,
    FromItem,
    Join,
    QueryBlock,
    TableReference,
    build_column_node,
    get_column,
    is_same_expression,
    list_group_keys,
)
from z4sql.mysql.binder.origins import get_where
from z4sql.mysql.parser.nodes import (
    aggregates,
    conjuncts,
    strip_parentheses,
)


def functionally_dependent_columns(block: QueryBlock) -> frozenset[BoundColumn]:
    """Return the columns that have a single value in each group of ``block``.

    These are derived from GROUP BY, primary keys and equality conditions. With ROLLUP, the result is empty.
    """
    if block.has_totals:
        return frozenset()
    known: set[BoundColumn | None] = {None, *map(get_column, list_group_keys(block))}
    equal = [*_equality_dependencies(get_where(block)), *_join_dependencies(block.from_)]
    while True:
        more: set[BoundColumn | None] = {right for left, right in equal if left in known}
        for table in block.tables:
            keys = _keys(table)
            if keys and known.issuperset(keys):
                more.update(table.visible, table.computed)
        if more <= known:
            return frozenset(column for column in known if column is not None)
        known |= more


def _equality_dependencies(
    conditions: Iterable[exp.Expression], optional: Sequence[TableReference] = ()
) -> Iterator[tuple[BoundColumn | None, BoundColumn]]:
    """Yield the functional dependencies that the equalities in ``conditions`` imply.

    Args:
        conditions: The conjuncts of a WHERE or ON clause.
        optional: For an outer join, the tables on its nullable side. Only their columns can be dependent.

    Yields:
        Pairs of a determining column (None for a constant) and the dependent column.
    """
    for node in conditions:
        if isinstance(node, exp.EQ):
            one, other = strip_parentheses(node.this), strip_parentheses(node.expression)
            for left, right in ((one, other), (other, one)):
                source, target = get_column(left), get_column(right)
                is_known = source is not None or (not optional and left.find(exp.Column, exp.Query) is None)
                if target is not None and is_known and (not optional or target.table in optional):
                    yield source, target


def _join_dependencies(item: FromItem | None) -> Iterator[tuple[BoundColumn | None, BoundColumn]]:
    if isinstance(item, Join):
        yield from _join_dependencies(item.left)
        yield from _join_dependencies(item.right)
        yield from _equality_dependencies([] if item.on is None else conjuncts(item.on), item.optional)


def _keys(table: TableReference) -> list[BoundColumn]:
    """Return columns that together determine all other columns of ``table``, or [] if none are known."""
    if table.definition is not None:
        return [BoundColumn(table, one.name) for one in table.definition.columns if one.key == "PRI"]
    if len(table.result_blocks) != 1 or (table.with_table is not None and table.with_table.recursive):
        return []
    (block,) = table.result_blocks
    of_tables = list(map(_keys, block.tables))
    keys: list[exp.Expression] = []
    if all(of_tables):
        keys += [build_column_node(column) for own in of_tables for column in own]
    if aggregates(block.select):
        keys = [] if block.has_totals else list_group_keys(block)
    positions = [
        next((at for at, item in enumerate(block.items) if is_same_expression(item, key)), -1) for key in keys
    ]
    return [] if -1 in positions else [BoundColumn(table, table.columns[at]) for at in positions]
