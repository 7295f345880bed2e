"""Finds functional dependencies in grouped queries. MySQL manual: Detection of Functional Dependence."""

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

    # None stands for a constant, which has a single value in every group.
    determined: set[BoundColumn | None] = {None, *map(get_column, list_group_keys(block))}
    dependencies = [*_equality_dependencies(get_where(block)), *_join_dependencies(block.from_)]

    # Compute the closure: apply equalities and unique keys until they determine no further column.
    while True:
        implied: set[BoundColumn | None] = {target for source, target in dependencies if source in determined}
        for table in block.tables:
            key = _find_unique_key(table)
            if key and determined.issuperset(key):
                implied.update(table.visible, table.computed)

        if implied <= determined:
            return frozenset(column for column in determined if column is not None)
        determined |= implied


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
    for condition in conditions:
        if not isinstance(condition, exp.EQ):
            continue

        left = strip_parentheses(condition.this)
        right = strip_parentheses(condition.expression)
        for source_node, target_node in ((left, right), (right, left)):
            target = get_column(target_node)
            if target is None:
                continue
            if optional and target.table not in optional:
                continue

            source = get_column(source_node)
            if source is not None:
                yield source, target
            elif not optional and source_node.find(exp.Column, exp.Query) is None:
                # In an outer join, a constant determines nothing, because unmatched rows have NULL instead.
                yield None, target


def _join_dependencies(item: FromItem | None) -> Iterator[tuple[BoundColumn | None, BoundColumn]]:
    """Yield the functional dependencies that the conditions of all joins in ``item`` imply."""
    if not isinstance(item, Join):
        return

    yield from _join_dependencies(item.left)
    yield from _join_dependencies(item.right)
    if item.on is not None:
        yield from _equality_dependencies(conjuncts(item.on), item.optional)


def _find_unique_key(table: TableReference) -> list[BoundColumn]:
    """Return columns that together determine all other columns of ``table``, or [] if none are known."""
    if table.definition is not None:
        return [BoundColumn(table, column.name) for column in table.definition.columns if column.key == "PRI"]

    is_recursive = table.with_table is not None and table.with_table.recursive
    if len(table.result_blocks) != 1 or is_recursive:
        return []

    # A derived table inherits the key of its SELECT only if the select list contains every part of it.
    (block,) = table.result_blocks
    columns = []
    for part in _find_result_key(block):
        for position, item in enumerate(block.items):
            if is_same_expression(item, part):
                columns.append(BoundColumn(table, table.columns[position]))
                break
        else:
            return []
    return columns


def _find_result_key(block: QueryBlock) -> list[exp.Expression]:
    """Return expressions that together identify a result row of ``block``, or [] if none are known."""
    has_group_by_or_aggregate = aggregates(block.select)
    if has_group_by_or_aggregate:
        # Each result row is a group. The totals of ROLLUP can repeat the keys of a group that has NULL keys.
        return [] if block.has_totals else list_group_keys(block)

    # The keys of all joined tables together identify a row.
    parts: list[exp.Expression] = []
    for table in block.tables:
        key = _find_unique_key(table)
        if not key:
            return []
        parts += map(build_column_node, key)
    return parts
