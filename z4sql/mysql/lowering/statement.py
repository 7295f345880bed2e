"""Translates whole queries for DuckDB: SELECT clauses, set operations, CTEs and table references.

MySQL manual: SELECT Statement; MySQL Handling of GROUP BY; UNION Clause; WITH (Common Table Expressions).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from decimal import Decimal
from functools import partial

from sqlglot import exp

from z4sql.mysql.binder.bind import (
    BoundQuery,
    CommonTable,
    FromItem,
    Join,
    TableReference,
    cte_binding,
    get_block,
    get_column,
    get_output_table,
    list_item,
    unique_names,
)
from z4sql.mysql.binder.dependencies import functionally_dependent_columns
from z4sql.mysql.errors import SqlError, mysql_error, udf_error, unsupported
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.deferred import (
    LateColumns,
    fetch_deferred,
    find_key,
    has_deferred,
    replace_columns,
)
from z4sql.mysql.lowering.expressions import (
    ONLY_FULL_GROUP_BY,
    Cte,
    Grouped,
    LoweredQuery,
    Lowering,
    Scope,
    SourceUse,
    lowers,
    ungrouped_column_error,
)
from z4sql.mysql.lowering.functions.aggregates import direction, order_key, window_specification
from z4sql.mysql.lowering.functions.json_functions import json_table
from z4sql.mysql.lowering.functions.operators import group_key, order_text
from z4sql.mysql.lowering.functions.python_code import load_function_modules
from z4sql.mysql.lowering.long_values import ACCUMULATED_BYTES, guard_result
from z4sql.mysql.lowering.tree import (
    MAX_SIZE,
    Column,
    Constant,
    Node,
    Operand,
    Value,
    call,
    clause,
    comma_list,
    join_operands,
    quote_identifier,
    sql,
)
from z4sql.mysql.lowering.typed import Typed, bool_to_int, convert, to_condition
from z4sql.mysql.lowering.user_variables import (
    RunningTotal,
    lower_assignment,
    may_assign,
    with_running_totals,
)
from z4sql.mysql.parser.nodes import (
    aggregates,
    function_name,
    has_aggregate,
    is_within,
    strip_parentheses,
    without_implied,
)
from z4sql.mysql.values.types import Kind, ResultColumn, SqlType


@dataclass(slots=True)
class Lowered:
    """A complete statement translated for DuckDB.

    Attributes:
        node: The generated SQL.
        columns: The columns of the result.
        sources: The tables that the SQL reads, keyed by the names that it uses for them.
        is_deterministic: Whether the same input rows always give the same result.
        row: The result, if it is a single row of constants.
    """

    node: Node
    columns: tuple[ResultColumn, ...]
    sources: dict[str, SourceUse]
    is_deterministic: bool = True
    row: tuple[Value, ...] | None = None

    @property
    def sql(self) -> str:
        """The SQL string for DuckDB, generated on first use and then cached."""
        return str(self.node)


def lower(bound: BoundQuery, lowering: Lowering) -> Lowered:
    """Translate a bound MySQL query into SQL for DuckDB.

    Args:
        bound: The query, with its names resolved.
        lowering: The new state of the translation, with the session settings and the current time.

    Raises:
        SqlError: If MySQL would reject the query, if it uses an unsupported feature (1235), or if it is too
            complex (1436).
    """
    load_function_modules()
    query = bound.query
    lowering.lower_query = lower_query
    if isinstance(query, exp.Select):
        may_assign(lowering, query)
    lowered = lower_query(lowering, query)
    if lowered.node.weight.size > MAX_SIZE:
        message = "The statement is too complex: nest fewer functions, or use a derived table for each step"
        raise SqlError(message, code=ErrorCode.STACK_OVERRUN_NEED_MORE)
    sources = {}
    for table in lowering.tables:
        if table.definition is not None:
            stored = lowering.columns.keys() - table.computed
            used = [column for column in table.visible if column in stored]
            used += [column for column in lowering.stored_inputs if column.table is table]
            columns = tuple(dict.fromkeys(column.name for column in used))
            sources[table.relation] = SourceUse(table.relation, table.definition, columns)
    row = lowered.row if isinstance(query, exp.Select) else None
    is_deterministic = lowering.is_deterministic and not lowering.reads_deferred
    return Lowered(lowered.node, lowering.types.headers(query), sources, is_deterministic, row)


def lower_query(lowering: Lowering, query: exp.Expression) -> LoweredQuery:
    """Translate a SELECT, a set operation or a parenthesized query, including its WITH clause."""
    return _fetch_keys(_lower_with_keys(lowering, query))


def _fetch_keys(lowered: LoweredQuery) -> LoweredQuery:
    if not lowered.deferred_keys:
        return lowered
    names = _headers(lowered.query)
    values = {names[at]: fetch_deferred(Column("", names[at])) for at in lowered.deferred_keys}
    return LoweredQuery(replace_columns(lowered.node, values), lowered.query)


def _note_keys(lowering: Lowering, lowered: LoweredQuery, *readers: TableReference) -> None:
    lowering.deferred_keys.update(table.visible[at] for table in readers for at in lowered.deferred_keys)


def _lower_with_keys(lowering: Lowering, query: exp.Expression) -> LoweredQuery:
    """Translate a query like `lower_query`, but return keys in place of deferred values."""
    with_ = query.args.get("with_")
    prefix = None if with_ is None else _lower_with(lowering, with_)
    if isinstance(query, exp.Subquery):
        lowered = _apply_order_and_limit(lowering, query, _lower_with_keys(lowering, query.this))
    elif isinstance(query, exp.SetOperation):
        lowered = _lower_set_operation(lowering, query)
    else:
        scope = Scope(get_block(query), in_aggregate=lowering.in_aggregate)
        lowering.scopes.append(scope)
        lowering.in_aggregate = False
        lowered = _Select(lowering, scope).lower()
        lowering.in_aggregate = scope.in_aggregate
        lowering.scopes.pop()
    return lowered if prefix is None else replace(lowered, node=clause("{}{}", prefix, lowered), sides=())


def _lower_with(lowering: Lowering, clause_: exp.Expression) -> Node:
    definitions: list[Node] = []
    for cte in clause_.expressions:
        table = cte_binding(cte)
        if table.recursive:
            lowering.long_values.longest_bytes += ACCUMULATED_BYTES
            parts, defined = _recursive(lowering, table)
        else:
            lowered, columns = _lower_with_keys(lowering, cte.this), table.columns
            _note_keys(lowering, lowered, *table.readers)
            name = quote_identifier(table.engine_name)
            parts = [clause("{}({}) as ({})", name, comma_list(map(quote_identifier, columns)), lowered)]
            defined = Cte(table.engine_name)
        lowering.with_tables[table] = defined
        definitions += parts
    recursive = "recursive " if clause_.args.get("recursive") else ""
    return clause("with {}{} ", recursive, comma_list(definitions))


def _lower_set_operation(lowering: Lowering, query: exp.Expression) -> LoweredQuery:
    left, right = _lower_with_keys(lowering, query.this), _lower_with_keys(lowering, query.expression)
    types, headers = lowering.types.columns(query), _headers(query)
    distinct = bool(query.args.get("distinct"))
    word = query.key
    if distinct or word != "union" or left.deferred_keys != right.deferred_keys:
        left, right = _fetch_keys(left), _fetch_keys(right)
    flat = word == "union" and left.sides and (distinct or not left.distinct)
    united = (*left.sides, right) if flat else (left, right)
    names = [f"c{position}" for position in range(len(types))]
    keys = _comparison_keys(names, types)
    sides = [side(lowering, each, types) for each in united]
    if keys and word != "union":
        rows = _match_rows(sides, keys, is_except=word == "except", distinct=distinct)
    else:
        operator = f" {word}{'' if distinct and not keys else ' all'} "
        rows = join_operands(operator, [clause("({})", each) for each in sides])
    # Among rows that are equal under the collation, the first is returned with its original spelling.
    distinction = clause("distinct on ({}) ", comma_list(keys)) if keys and distinct else ""
    select_list = [
        clause("{} as {}", *pair) for pair in zip(names, map(quote_identifier, headers), strict=True)
    ]
    node = clause(
        "select {}{} from ({}) as set_({})", distinction, comma_list(select_list), rows, comma_list(names)
    )
    return _apply_order_and_limit(
        lowering,
        query,
        LoweredQuery(node, query, united if word == "union" else (), distinct, left.deferred_keys),
    )


def _comparison_keys(names: Sequence[str], types: Sequence[SqlType]) -> list[Node]:
    """Return the expressions that determine whether two rows are equal under MySQL's rules.

    Some values, such as case-insensitive strings, must be normalized before they are compared.

    Args:
        names: The column names.
        types: The column types.

    Returns:
        One expression per column, or an empty list if no column needs to be normalized.
    """
    cells = [Typed(Column("", name), type_) for name, type_ in zip(names, types, strict=True)]
    keys = [group_key(cell) for cell in cells]
    return [] if keys == [cell.node for cell in cells] else keys


def _match_rows(sides: Sequence[Node], keys: Sequence[Node], *, is_except: bool, distinct: bool) -> Node:
    """Build a query that computes the INTERSECT or EXCEPT of two queries.

    Args:
        sides: The left and the right query.
        keys: The expressions that must be equal for two rows to match.
        is_except: True for EXCEPT, and False for INTERSECT.
        distinct: If false, each right row matches at most one left row, as in INTERSECT ALL and EXCEPT ALL.
            If true, a right row matches all equal left rows.
    """
    parts = keys if distinct else [*keys, clause("row_number() over (partition by {})", comma_list(keys))]
    left, right = (clause("(select *, row({}) as key_ from ({}))", comma_list(parts), each) for each in sides)
    pattern = "select * from {} as left_ {} join {} as right_ on left_.key_ is not distinct from right_.key_"
    return clause(pattern, left, "anti" if is_except else "semi", right)


def _headers(query: exp.Expression) -> list[str]:
    """Return the unique names that the result columns of ``query`` have in the generated SQL."""
    while not isinstance(query, exp.Select):
        query = query.this
    return unique_names(get_block(query).headers)


def side(
    lowering: Lowering,
    lowered: LoweredQuery,
    types: Sequence[SqlType],
    *,
    also: Node | None = None,
    step: str = "",
) -> Node:
    """Build the SELECT for one operand of a set operation, such as UNION.

    The SELECT converts the operand's columns to ``types`` and names them ``c0``, ``c1`` and so on.

    Args:
        lowering: The state of the translation.
        lowered: The operand, already translated to DuckDB SQL.
        types: The column types of the set operation's result.
        also: An extra expression to append to the select list.
        step: The name of the column that holds the recursion depth of a recursive CTE, or "" if the operand
            has no such column.
    """
    cells, names = [], []
    for at, (own, type_) in enumerate(zip(lowering.types.columns(lowered.query), types, strict=True)):
        names.append(f"c{at}")
        cell = convert(Typed(Column("side_", names[at]), own), type_)
        cells.append(clause("{} as {}", cell, names[at]))
    # The recursion depth is the operand's last column. It is named here so that `also` can refer to it.
    inner = [*names, quote_identifier(step)] if step else names
    select_list = cells if also is None else [*cells, also]
    return clause("select {} from ({}) as side_({})", comma_list(select_list), lowered, comma_list(inner))


def _apply_order_and_limit(lowering: Lowering, query: exp.Expression, lowered: LoweredQuery) -> LoweredQuery:
    """Apply the ORDER BY and LIMIT clauses of a set operation or a parenthesized query."""
    order = query.args.get("order")
    if order is None and query.args.get("limit") is None and query.args.get("offset") is None:
        return lowered
    node = clause(
        "select * from ({}) as set_({})", lowered, comma_list(map(quote_identifier, _headers(query)))
    )
    if order is not None:
        output = get_output_table(query)
        _note_keys(lowering, lowered, output)
        lowering.scopes.append(Scope(output.block))
        keys = comma_list(order_key(lowering, each) for each in order.expressions)
        node = clause("{} order by {}", node, keys)
        lowering.scopes.pop()
    return LoweredQuery(clause("{}{}", node, limit_clause(query)), query, deferred_keys=lowered.deferred_keys)


def limit_clause(query: exp.Expression) -> str:
    """Return the SQL for the LIMIT and OFFSET clauses of ``query``, or an empty string if it has none.

    Raises:
        Unsupported: If either value is not an integer literal.
    """
    limits = ""
    for word in ("limit", "offset"):
        node = query.args.get(word)
        if node is not None:
            count = node.expression
            if not isinstance(count, exp.Literal) or not str(count.this).isdecimal():
                raise unsupported(f"non-constant {word.upper()}")
            limits += f" {word} {min(int(str(count.this)), 2**62)}"
    return limits


@lowers(exp.Subquery, exp.Select, reads=" ".join(sorted({*exp.Select.arg_types, "this", "alias"})))
def _scalar_subquery(lowering: Lowering, node: exp.Expression) -> Node | Typed:
    alone = _trivial_subquery_value(node)
    if alone is not None:
        return bool_to_int(lowering.expression(alone))
    lowered = lower_query(lowering, node)
    if len(lowering.types.columns(node)) != 1:
        raise mysql_error(ErrorCode.OPERAND_COLUMNS, 1)
    return clause("({})", lowered)


def _trivial_subquery_value(query: exp.Expression) -> exp.Expression | None:
    """Return the expression of a trivial subquery such as ``(SELECT x)``, or None for other queries.

    As in MySQL, the expression is then evaluated as part of the enclosing query.
    """
    while isinstance(query, exp.Subquery) and not any(query.args.get(name) for name in _CLAUSES):
        query = query.this
    if not isinstance(query, exp.Select) or any(query.args.get(name) for name in query.args.keys() - _ITEMS):
        return None
    (item, *others) = get_block(query).items
    is_plain = not others and not has_aggregate(item) and item.find(exp.Window, exp.PropertyEQ) is None
    return item if is_plain else None


_CLAUSES = ("order", "limit", "offset", "with_")
_ITEMS = frozenset({"expressions", "kind"})
_OF_ONE_ROW = frozenset({"expressions", "kind", "limit"})
"""The clauses that a SELECT may have and still be treated as a single row that reads no table."""
_MAX_DIGITS = 38


def _output_column(cell: Typed, name: str) -> Node:
    """Build the select list item ``cell AS name``. As in MySQL, a double that overflows is error 1690."""
    if cell.kind is Kind.DOUBLE and not isinstance(cell.node, (Column, Constant)):
        return clause("{} as {}", call("my_finite", cell), quote_identifier(name))
    return clause("{} as {}", cell, quote_identifier(name))


def _is_expensive(lowering: Lowering, item: exp.Expression) -> bool:
    column = get_column(item)
    return column is not None and lowering.is_expensive(column)


def _is_too_long(value: Value) -> bool:
    """Return whether ``value`` is a number with more than 38 digits, which DuckDB rejects."""
    if isinstance(value, int):
        return len(str(abs(value))) > _MAX_DIGITS
    return isinstance(value, Decimal) and len(value.as_tuple().digits) > _MAX_DIGITS


class _Select:
    """Translates one SELECT for DuckDB, processing its clauses in logical evaluation order."""

    def __init__(self, lowering: Lowering, scope: Scope) -> None:
        self._lowering = lowering
        self._scope = scope
        self._block = scope.block
        self._query = query = scope.block.select
        self._distinct = query.args.get("distinct") is not None
        self._aggregated = aggregates(query)
        self._strict = ONLY_FULL_GROUP_BY in lowering.context.sql_mode
        self._cells: list[Typed] = []
        self._running: dict[int, RunningTotal] = {}

    def lower(self) -> LoweredQuery:
        query, from_ = self._query, self._from()
        self._require_aggregated()
        condition = self._where()
        group = self._group()
        if self._aggregated:
            self._scope.determined = functionally_dependent_columns(self._block)
            self._scope.aggregated, self._scope.loose = True, not self._strict
        self._list()
        where, having = self._filters(condition, self._having())
        for each in self._block.windows.values():
            # Named windows are inlined where they are used. Lower each one here to report errors in unused
            # ones.
            window_specification(self._lowering, each)
        order = self._order()
        names = unique_names(self._block.headers)
        if self._uses_row_scale:
            self._cells = [cell if cell.text is None else cell.like(cell.text) for cell in self._cells]
        self._share_calls()
        deferred_keys, late = self._defer_columns(names)
        cells = [_output_column(cell, name) for cell, name in zip(self._cells, names, strict=True)]
        cells += [
            clause("{} + 1 as {}", Column(table.engine_alias, step), quote_identifier(step))
            for table in self._block.tables
            if table.with_table is not None and (step := self._lowering.with_tables[table.with_table].step)
        ]
        parts = (
            self._distinct_clause(),
            comma_list(cells + late.list_inputs()),
            from_,
            where,
            group,
            having,
            order,
            limit_clause(query),
        )
        node = clause("select {}{}{}{}{}{}{}{}", *parts)
        if self._running:
            node = with_running_totals(node, names, self._running)
        return LoweredQuery(late.apply(node), query, deferred_keys=deferred_keys, row=self._row())

    def _share_calls(self) -> None:
        """Let the computed columns of the statement's result share their work.

        Other uses of these columns are unchanged, because a condition, a sort key or the reader of a derived
        table may need only one of them.
        """
        if self._query is not self._lowering.outermost or self._aggregated or self._distinct:
            return

        columns = {at: column for at, item in enumerate(self._block.items) if (column := get_column(item))}
        replacements = self._lowering.share_calls(list(columns.values()))
        if not replacements:
            return

        for at in columns:
            cell = self._cells[at]
            if cell.node.weight.calls_python:
                node = cell.node.rewritten(lambda part: replacements.get(part, part))
                self._cells[at] = cell.like(node)

    def _defer_columns(self, names: Sequence[str]) -> tuple[tuple[int, ...], LateColumns]:
        """Remove expensive columns from the select list. Return the positions of keys, and the others."""
        deferred_keys, late = [], LateColumns()
        is_top_n = self._query.args.get("order") and self._query.args.get("limit") and not self._aggregated
        defers_columns = (
            is_top_n and self._lowering.is_deterministic and self._query is self._lowering.outermost
        )
        if not (self._lowering.reads_deferred or defers_columns) or self._distinct or self._running:
            return (), late
        for at, (item, cell) in enumerate(zip(self._block.items, self._cells, strict=True)):
            if get_column(strip_parentheses(item)) and (key := find_key(cell.node)):
                deferred_keys.append(at)
                self._cells[at] = cell.like(key)
            elif (
                has_deferred(cell.node) or (defers_columns and _is_expensive(self._lowering, item))
            ) and not (self._aggregated or item.find(exp.Window, exp.Query)):
                late.add(names[at], cell.node)
                self._cells[at] = cell.like(Constant(None))
        return tuple(deferred_keys), late

    # FROM. MySQL manual: JOIN Clause.

    def _from(self) -> Node:
        item = self._block.from_
        return clause("") if item is None else clause(" from {}", self._item_of_from(item))

    def _item_of_from(self, item: FromItem) -> Node:
        if isinstance(item, TableReference):
            return _table(self._lowering, item)
        left, right = self._item_of_from(item.left), self._item_of_from(item.right)
        if isinstance(item.right, Join):
            right = clause("({})", right)
        elif item.side == "right" and isinstance(item.right.node, exp.Lateral):
            raise unsupported("RIGHT JOIN LATERAL")
        if item.on is None:
            return clause("{} cross join {}", left, right)
        condition = to_condition(self._lowering.expression(item.on))
        return clause("{} {} join {} on {}", left, item.side, right, condition)

    def _row(self) -> tuple[Value, ...] | None:
        """Return the result row if the query selects only constants and reads no table, or None otherwise."""
        if any(value for name, value in self._query.args.items() if name not in _OF_ONE_ROW):
            return None
        limit = self._query.args.get("limit")
        if limit is not None and int(limit.expression.name) == 0:
            return None
        values = [cell.node.value for cell in self._cells if isinstance(cell.node, Constant)]
        if len(values) < len(self._cells) or any(map(_is_too_long, values)):
            return None
        return tuple(int(value) if isinstance(value, bool) else value for value in values)

    @property
    def _uses_row_scale(self) -> bool:
        """Whether each decimal in the result keeps its own number of fractional digits.

        If False, all values in a column are formatted with the column's scale. MySQL does that when the rows
        pass through a temporary table, as they do for DISTINCT and window functions.
        """
        is_outermost = self._query is self._lowering.outermost
        return is_outermost and not self._distinct and self._query.find(exp.Window) is None

    @property
    def _has_collation_key(self) -> bool:
        """Whether the select list has a value that is normalized before comparison.

        A case-insensitive string is an example. DISTINCT must then treat values such as 'a' and 'A' as
        duplicates.
        """
        return any(group_key(cell) != cell.node for cell in self._cells)

    def _distinct_clause(self) -> Operand:
        """Return the DISTINCT clause, or "" if there is none.

        If rows are equal under the collation but spelled differently, the clause retains the first one.
        """
        if not self._distinct:
            return ""
        if not self._has_collation_key:
            return "distinct "
        return clause("distinct on ({}) ", comma_list(map(group_key, self._cells)))

    def _where(self) -> Node | None:
        node = self._query.args.get("where")
        condition = None if node is None else without_implied(node.this)
        if condition is None:
            return None
        whole = to_condition(self._lowering.expression(condition))
        if self._lowering.reads_deferred and isinstance(condition, exp.And) and has_deferred(whole):
            # The engine reorders the operands of AND, so it could fetch values for rejected rows.
            operands = (each for each in condition.flatten() if isinstance(each, exp.Expression))
            parts = [to_condition(self._lowering.expression(each)) for each in operands]
            if self._lowering.is_deterministic and (
                cheap := [each for each in parts if not has_deferred(each)]
            ):
                first = join_operands(" and ", cheap)
                return sql("({} and case when {} then {} end)", first, first, whole)
        return whole

    def _group(self) -> Operand:
        group = self._query.args.get("group")
        if group is None:
            return ""
        rollup = bool(group.args.get("rollup"))
        keys, grouped = [], []
        for each in group.expressions:
            node = self._grouped_node(each)
            value = self._lowering.expression(node)
            if rollup and isinstance(node, exp.Literal):
                raise unsupported("a constant in GROUP BY ... WITH ROLLUP")
            key = group_key(value)
            keys.append(key)
            output = Typed(value.node, value.type, value.exact, stored=value.stored, whole=value.whole)
            if key != value.node and value.stored is None:
                output = Typed(call("any_value", value), value.type)
                if rollup:
                    output = output.like(clause("case grouping({}) when 0 then {} end", key, output))
            if not isinstance(node, exp.Literal):
                grouped.append(Grouped(node, value.node, output, key if rollup else None))
        self._scope.grouped = grouped
        return clause(" group by rollup ({})" if rollup else " group by {}", comma_list(keys))

    def _grouped_node(self, node: exp.Expression) -> exp.Expression:
        """Resolve a GROUP BY item, which may refer to the select list, to the expression to group by.

        Raises:
            SqlError: If it refers to a select list item that has an aggregate or window function (1056), or
                if it contains an aggregate itself (1111).
        """
        item = list_item(strip_parentheses(node))
        if item is None and has_aggregate(node):
            raise mysql_error(ErrorCode.INVALID_GROUP_FUNC_USE)
        if item is not None and (has_aggregate(item.node) or item.node.find(exp.Window) is not None):
            raise mysql_error(ErrorCode.WRONG_GROUP_FIELD, item.name)
        return strip_parentheses(node if item is None else item.node)

    def _list(self) -> None:
        for at, each in enumerate(self._block.items):
            self._cells.append(bool_to_int(self._item(each)))
            self._require_grouped(f"expression #{at + 1} of SELECT list")

    def _item(self, node: exp.Expression) -> Typed:
        if self._lowering.to_assign and self._query is self._lowering.outermost:
            value = lower_assignment(self._lowering, self._query, node)
            if isinstance(value, RunningTotal):
                self._running[len(self._cells)] = value
                return value.step
            if value is not None:
                return value
        value = self._lowering.expression(node)
        if self._query is self._lowering.outermost and self._block.tables and not self._distinct:
            return guard_result(self._lowering.operands[-1])
        return value

    def _require_grouped(self, location: str) -> None:
        """Check that the most recently translated expression has a single value for each group.

        ``location`` describes the expression's location for the error message.

        Raises:
            SqlError: If the expression uses a column that is neither grouped nor aggregated (1055, 1140).
        """
        if self._scope.ungrouped:
            grouped = self._query.args.get("group") is not None
            raise ungrouped_column_error(location, self._scope.ungrouped[0], grouped=grouped)

    def _require_aggregated(self) -> None:
        """Check that ORDER BY uses aggregates only if the rest of the query is aggregated.

        Raises:
            SqlError: If only ORDER BY has an aggregate (3029).
        """
        order = self._query.args.get("order")
        if order is None or not self._aggregated or aggregates(self._query, ordered=False):
            return
        at = next(at for at, each in enumerate(order.expressions, 1) if has_aggregate(each))
        raise mysql_error(ErrorCode.AGGREGATE_ORDER_NON_AGG_QUERY, at)

    def _having(self) -> Node | None:
        node = self._query.args.get("having")
        if node is None:
            return None
        condition = to_condition(self._lowering.expression(node.this))
        self._require_grouped("expression #1 of HAVING clause")
        return condition

    def _filters(self, where: Node | None, having: Node | None) -> tuple[Operand, Operand]:
        """Translate the WHERE and HAVING conditions to DuckDB SQL.

        Returns:
            The clause to put before GROUP BY, and the clause to put after it. Either may be empty.

        MySQL manual: SELECT Statement; Window Function Concepts and Syntax.
        """
        after: Operand = ""
        if having is not None and self._aggregated:
            after = clause(" having {}", having)
        elif having is not None and any(
            one.parent_select is self._query for one in self._query.find_all(exp.Window)
        ):
            # Without aggregation, MySQL applies HAVING after WHERE but before any window function. Adding the
            # condition to WHERE preserves that order.
            where = having if where is None else sql("({} and {})", where, having)
        elif having is not None:
            after = clause(" qualify {} and row_number() over () > 0", having)
        return "" if where is None else clause(" where {}", where), after

    def _order(self) -> Operand:
        order = self._query.args.get("order")
        if self._lowering.in_order and self._query is self._lowering.outermost:
            return ""
        if order is None:
            return "" if self._distinct else self._rollup_order()
        if self._aggregated and self._query.args.get("group") is None:
            # A single row needs no sorting, but the keys are still lowered to report errors in them.
            for each in order.expressions:
                self._ordered_value(each)
            return ""
        keys = [self._order_key(each, at) for at, each in enumerate(order.expressions, 1)]
        if not (self._aggregated or self._distinct):
            keys.append(self._lowering.lower_sort_check(self._block))
        present = [key for key in keys if key is not None]
        return clause(" order by {}", comma_list(present)) if present else ""

    def _rollup_order(self) -> Operand:
        """Return the implicit ORDER BY of WITH ROLLUP, which puts each total after the rows it summarizes.

        MySQL manual: GROUP BY Modifiers.
        """
        keys = [each.rolled_up for each in self._scope.grouped if each.rolled_up is not None]
        ordered = [clause("grouping({0}), {0} nulls first", key) for key in keys]
        return clause(" order by {}", comma_list(ordered)) if keys else ""

    def _ordered_value(self, ordered: exp.Expression) -> tuple[exp.Expression, Typed]:
        """Return the expression of an ORDER BY item and its translation.

        A reference to a select list item reuses that item's translation.
        """
        node = strip_parentheses(ordered.this)
        item = list_item(node)
        if item is None or item.block is not self._block or item.at in self._running:
            return node, self._lowering.expression(node)
        return node, self._cells[item.at]

    def _order_key(self, ordered: exp.Expression, at: int) -> Node | None:
        node, value = self._ordered_value(ordered)
        if isinstance(node, exp.Null):
            return None
        self._require_grouped(f"expression #{at} of ORDER BY clause")
        key = order_text(value)
        listed_at = next((at for at, cell in enumerate(self._cells, 1) if cell is value), 0)
        if listed_at and key == value.node and not self._lowering.is_deterministic and not has_deferred(key):
            # Sort by position, because evaluating RAND() again would give a different value.
            return clause("{}{}", listed_at, direction(ordered))
        if self._distinct:
            positions = [at for at, cell in enumerate(self._cells, 1) if cell.node in (value.node, key)]
            if not positions:
                self._require_listed(node, at)
            elif not self._has_collation_key:
                return clause("{}{}", positions[0], direction(ordered))
        return clause("{}{}", key, direction(ordered))

    def _require_listed(self, node: exp.Expression, at: int) -> None:
        """Check that an ORDER BY item of a DISTINCT query uses only selected values.

        Raises:
            SqlError: If ONLY_FULL_GROUP_BY is enabled and the item uses a column (3065) or an aggregate
                (3066) that is not in the select list.
        """
        if not self._strict:
            return
        description = f"Expression #{at} of ORDER BY clause is not in SELECT list"
        if has_aggregate(node):
            description += ", contains aggregate function"
            raise mysql_error(ErrorCode.AGGREGATE_IN_ORDER_NOT_SELECT, description)
        listed_columns = set(map(get_column, self._block.items))
        for each in node.walk(prune=lambda each: function_name(each) == "ANY_VALUE"):
            found = get_column(each) if isinstance(each, exp.Column) else None
            if found is not None and found.table in self._block.tables and found not in listed_columns:
                column = self._lowering.types.named(found)
                description += f", references column '{column}' which is not in SELECT list"
                raise mysql_error(ErrorCode.FIELD_IN_ORDER_NOT_SELECT, description)


_DEPTH = "cte_max_recursion_depth"
_USUAL_DEPTH = 1000
_STEP = "#step"
"""The name of the hidden column that holds the recursion depth of each row."""

_IN_BLOCK = "ORDER BY / LIMIT / SELECT DISTINCT in recursive query block of Common Table Expression"


def _readers(table: CommonTable, query: exp.Expression) -> list[TableReference]:
    """Return the references to the CTE ``table`` within ``query``, which is part of its definition."""
    return [each for each in table.readers if is_within(each.node, query)]


def _recursive(lowering: Lowering, table: CommonTable) -> tuple[list[Node], Cte]:
    """Translate a recursive CTE.

    The nonrecursive part determines the column types, and the rows of the recursive parts are converted to
    them.

    Returns:
        The definitions for DuckDB's WITH clause, and the `Cte` through which queries read the result.

    Raises:
        SqlError: If the CTE violates MySQL's restrictions on recursion (3573-3577) or is unsupported (1235).
    """
    query, name = table.node.this, table.engine_name
    first_part, steps = _parts(table)
    base, outer, rows = (
        lower_query(lowering, first_part),
        comma_list(map(quote_identifier, table.columns)),
        f"{name}{_STEP}s",
    )
    distinct = bool(query.args.get("distinct"))
    # UNION DISTINCT gets no depth column, because it would prevent duplicates from being recognized.
    step = "" if distinct else _STEP
    lowering.with_tables[table] = Cte(rows, step)
    following = [lower_query(lowering, each) for each in steps]
    if any(len(lowering.types.columns(each)) != len(table.columns) for each in steps):
        raise mysql_error(ErrorCode.WRONG_NUMBER_OF_COLUMNS_IN_SELECT)
    types = lowering.types.of_table(table)
    united = partial(side, lowering, types=types)
    first = united(base, also=clause("0") if step else None)
    more = [united(each, also=_recursion_depth(lowering) if step else None, step=step) for each in following]
    # DuckDB allows only one recursive SELECT, but that SELECT may read from a union.
    rest = more[0] if len(more) == 1 else clause("select * from ({})", join_operands(" union all ", more))
    if distinct:
        first, rest = _without_duplicates(first, rest, rows, types)
    inner = clause("{}, {}", outer, quote_identifier(step)) if step else outer
    word = "union" if distinct else "union all"
    repeated = clause("{}({}) as ({} {} ({}))", quote_identifier(rows), inner, first, word, rest)
    read = quote_identifier(name), outer, quote_identifier(rows), limit_clause(query)
    return [repeated, clause("{0}({1}) as (select {1} from {2}{3})", *read)], Cte(name)


def _without_duplicates(first: Node, rest: Node, name: str, types: Sequence[SqlType]) -> tuple[Node, Node]:
    """Rewrite both parts of a recursive CTE so that they remove duplicate rows under MySQL's rules.

    For example, strings that differ only in case are duplicates if their collation is case-insensitive.

    Args:
        first: The nonrecursive part.
        rest: The recursive part.
        name: The name of the CTE in the generated SQL.
        types: The column types of the CTE.

    Returns:
        The rewritten ``first`` and ``rest``.
    """
    names = [f"c{position}" for position in range(len(types))]
    keys = _comparison_keys(names, types)
    if not keys:
        return first, rest
    columns = comma_list(names)
    earlier = clause("select * from recurring.{} as earlier_({})", quote_identifier(name), columns)
    new = _match_rows((rest, earlier), keys, is_except=True, distinct=True)
    pattern = "select distinct on ({}) {} from ({})"
    return clause(pattern, comma_list(keys), columns, first), clause(pattern, comma_list(keys), columns, new)


def _parts(table: CommonTable) -> tuple[exp.Expression, list[exp.Expression]]:
    """Split a recursive CTE into its nonrecursive part and its recursive parts.

    Raises:
        SqlError: If the CTE violates MySQL's restrictions on recursion (3573-3577) or is unsupported (1235).
    """
    query, name = table.node.this, table.node.alias
    if not isinstance(query, exp.Union):
        raise mysql_error(ErrorCode.CTE_RECURSIVE_REQUIRES_UNION, name)
    parts = [*_flatten_unions(query.this, bool(query.args.get("distinct"))), query.expression]
    recursive = [bool(_readers(table, each)) for each in parts]
    first = recursive.index(True)
    if first == 0 or not all(recursive[first:]):
        raise mysql_error(ErrorCode.CTE_RECURSIVE_REQUIRES_NONRECURSIVE_FIRST, name)
    base, steps = query, parts[first:]
    for step in steps:
        _check_step(step, table)
        base = base.this
    return base, steps


def _flatten_unions(query: exp.Expression, distinct: bool) -> list[exp.Expression]:
    """Return the operands of nested UNIONs. A UNION with WITH, ORDER BY or LIMIT remains one operand."""
    own = any(query.args.get(key) for key in ("with_", "order", "limit", "offset"))
    if own or not isinstance(query, exp.Union):
        return [query]
    if bool(query.args.get("distinct")) is not distinct:
        raise unsupported("mixing UNION and UNION ALL in a recursive CTE", by="MySQL")
    return [*_flatten_unions(query.this, distinct), query.expression]


def _check_step(step: exp.Expression, table: CommonTable) -> None:
    name = table.node.alias
    select = step.unnest()
    if not isinstance(select, exp.Select):
        return
    blocks = (step, select)
    if any(each.args.get(key) is not None for each in blocks for key in ("order", "limit", "distinct")):
        raise unsupported(_IN_BLOCK, by="MySQL")
    if aggregates(select) or any(each.parent_select is select for each in select.find_all(exp.Window)):
        raise mysql_error(ErrorCode.CTE_RECURSIVE_FORBIDS_AGGREGATION, name)
    readers = _readers(table, select)
    if len(readers) > 1 or readers[0].block.select is not select:
        raise mysql_error(ErrorCode.CTE_RECURSIVE_REQUIRES_SINGLE_REFERENCE, name)


def _recursion_depth(lowering: Lowering) -> Node:
    """Return the expression for a row's recursion depth, which raises error 3636 above the limit.

    MySQL manual: Limiting CTE Recursion.
    """
    variable = lowering.context.variable
    depth = int(str(variable(_DEPTH))) if variable is not None else _USUAL_DEPTH
    error = Constant(str(udf_error(ErrorCode.CTE_MAX_RECURSION_DEPTH, depth + 1, _DEPTH)))
    step = Column("side_", _STEP)
    return clause("case when {0} >= {1} then error({2})::integer else {0} end", step, depth, error)


def _table(lowering: Lowering, table: TableReference) -> Node:
    node, columns = table.node, ""
    if table.definition is not None:
        lowering.tables.append(table)
        rows: Operand = quote_identifier(table.relation)
        if (condition := lowering.lower_view_condition(table)) is not None:
            rows = clause(
                "(select * from {} as {} where {})", rows, quote_identifier(table.engine_alias), condition
            )
    elif table.with_table is not None:
        rows = quote_identifier(lowering.with_tables[table.with_table].source)
    elif isinstance(node.this, exp.JSONTable):
        rows = clause("lateral ({})", json_table(lowering, node.this))
    else:
        is_lateral = isinstance(node, exp.Lateral)
        lowered = _lower_with_keys(lowering, node.this if is_lateral else node)
        _note_keys(lowering, lowered, table)
        rows = clause("{}({})", "lateral " if is_lateral else "", lowered)
        columns = f"({', '.join(map(quote_identifier, table.columns))})"
    return clause("{} as {}{}", rows, quote_identifier(table.engine_alias), columns)
