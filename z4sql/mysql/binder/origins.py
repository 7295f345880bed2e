"""Finds the conditions that scanned rows must satisfy, and the origins of column values.

A condition applies to a table reference if it is TRUE for every combination of rows that includes a row of
that table and can affect the result. Rows that fail such a condition do not need to be read.
"""

from __future__ import annotations

from collections.abc import Iterator

from sqlglot import exp

from z4sql.mysql.binder.bind import (
    BoundColumn,
    CommonTable,
    FromItem,
    Join,
    QueryBlock,
    TableReference,
    get_block,
    get_column,
)
from z4sql.mysql.parser.nodes import (
    aggregates,
    conjuncts,
    is_within,
)


def conditions(table: TableReference) -> list[exp.Expression]:
    """Return the conditions that a row of ``table`` must satisfy to affect the query's result.

    All of the conditions hold simultaneously for the same combination of joined rows.
    """
    block = table.block
    if _has_limit_zero(table.node):
        return [exp.false()]
    found = [*get_where(block), *_join_conditions(block.from_, table)]
    if block.derived is not None and block.is_transparent:
        return found + conditions(block.derived)
    outer = block.outer
    while outer is not None:
        if not _is_after_grouping(block, outer.select):
            held = (*get_where(outer), *_joined(outer.from_))
            found += [node for node in held if not is_within(block.select, node)]
        outer = outer.outer
    return found


def table_column(node: exp.Expression, towards: TableReference) -> BoundColumn | None:
    """Trace a column reference through derived tables to the underlying column of a catalog table.

    Args:
        node: The expression to trace.
        towards: The table of interest. In a UNION, the branch that reads this table is followed.

    Returns:
        The column, or None if ``node`` is not a plain column or its origin cannot be determined.
    """
    found = get_column(node)
    if found is None or found.table.definition is not None:
        return found
    arm = _block_reading(found.table, towards)
    at = found.table.columns.index(found.name)
    if arm is None or not arm.is_transparent or at >= len(arm.items):
        return None
    return table_column(arm.items[at], towards)


def origins(node: exp.Expression, at: int = 0) -> list[BoundColumn | exp.Expression] | None:
    """Return the possible sources of the values of a column, or of column ``at`` of a subquery.

    Returns:
        The column itself if it belongs to a catalog table, and otherwise the select list expressions that
        produce it. The result is None if the sources cannot be determined.
    """
    found = get_column(node)
    if found is not None and found.table.definition is not None:
        return [found]
    if found is not None:
        blocks, at = found.table.result_blocks, found.table.columns.index(found.name)
    else:
        blocks = [get_block(select) for select in selects(node)] if isinstance(node, exp.Query) else []
    if any(at >= len(block.items) for block in blocks):
        return None
    return [block.items[at] for block in blocks] or None


def build_standalone_query(node: exp.Expression) -> exp.Expression | None:
    """Build a standalone query that returns the values of a column or subquery, or return None.

    The query includes the definitions of the CTEs that it references.
    """
    found = get_column(node)
    if found is None and not isinstance(node, exp.Query):
        return None
    block = get_block(selects(node)[0]) if found is None else found.table.block
    query: exp.Expression = node.copy()
    if found is not None:
        if found.table not in block.tables:
            return None
        query = exp.Select(expressions=[query], distinct=exp.Distinct())
        query.set("from_", exp.From(this=found.table.node.copy()))
    while isinstance(query, exp.Subquery):
        query = query.this
    needed: list[CommonTable] = []
    left = [query]
    while left:
        for table in left.pop().find_all(exp.Table):
            known = block.with_table(table)
            if known is not None and known not in needed:
                needed.append(known)
                left.append(known.node)
    if needed and query.args.get("with_") is None:
        tables = [known.node.copy() for known in block.with_tables.values() if known in needed]
        query.set("with_", exp.With(expressions=tables, recursive=True))
    return query


def _is_after_grouping(block: QueryBlock, outer: exp.Select) -> bool:
    """Return whether the subquery ``block`` can be evaluated for a grand total row of the SELECT ``outer``.

    An aggregate query produces a grand total row even if no row matches its WHERE clause. The planner
    therefore cannot use that clause to restrict the subquery's scans.
    """
    group = outer.args.get("group")
    if not aggregates(outer) or (group is not None and not group.args.get("rollup")):
        return False
    before = (outer.args.get("from_"), outer.args.get("where"), *(outer.args.get("joins") or ()))
    return not any(part is not None and is_within(block.select, part) for part in before)


def _has_limit_zero(node: exp.Expression | None) -> bool:
    """Return whether ``node`` is inside a query with LIMIT 0, which clients use to fetch column metadata."""
    while node is not None:
        limit = node.args.get("limit") if isinstance(node, exp.Query) else None
        if isinstance(limit, exp.Limit) and limit.expression == exp.Literal.number(0):
            return True
        node = node.parent if isinstance(node.parent, exp.Expression) else None
    return False


def get_where(block: QueryBlock) -> list[exp.Expression]:
    where = block.select.args.get("where")
    return conjuncts(where.this) if where is not None else []


def _join_conditions(item: FromItem | None, table: TableReference) -> Iterator[exp.Expression]:
    """Yield the join conditions that a row of ``table`` must satisfy to appear in the join's output."""
    if not isinstance(item, Join):
        return
    for operand, optional_by in ((item.left, "right"), (item.right, "left")):
        if table in operand.tables:
            yield from _join_conditions(operand, table)
            if item.on is not None and item.side in ("", optional_by):
                yield from conjuncts(item.on)


def _joined(item: FromItem | None) -> Iterator[exp.Expression]:
    """Yield the join conditions that are TRUE for every output row of ``item``.

    Conditions of outer joins, and of joins on their nullable side, are excluded because unmatched rows are
    padded with NULL.
    """
    if not isinstance(item, Join):
        return
    if item.side != "right":
        yield from _joined(item.left)
    if item.side != "left":
        yield from _joined(item.right)
    if item.on is not None and not item.side:
        yield from conjuncts(item.on)


def _block_reading(table: TableReference, towards: TableReference) -> QueryBlock | None:
    """Return the SELECT inside the derived table ``table`` that reads the table ``towards``.

    If no SELECT reads ``towards`` and the derived table has exactly one SELECT, return that one. Otherwise
    return None.
    """
    block: QueryBlock | None = towards.block
    while block is not None:
        if block in table.arms:
            return block
        block = block.derived.block if block.derived is not None else block.outer
    return table.arms[0] if len(table.arms) == 1 else None


def selects(query: exp.Expression) -> list[exp.Expression]:
    """Return the SELECT nodes of a query, flattening set operations and parentheses."""
    if isinstance(query, exp.SetOperation):
        return selects(query.this) + selects(query.expression)
    return selects(query.this) if isinstance(query, exp.Subquery) else [query]
