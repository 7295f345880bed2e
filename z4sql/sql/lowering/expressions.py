"""The lowering of one statement: its state, and the walk over expressions."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TypeVar

from sqlglot import exp

from z4sql.sql.binder.bind import (
    BoundColumn,
    ListItem,
    QueryBlock,
    TableReference,
    WithTable,
    column_of,
    list_item,
)
from z4sql.sql.binder.expression_types import Rule, Types, define
from z4sql.sql.context import StatementContext
from z4sql.sql.errors import SqlError, unsupported
from z4sql.sql.lowering.long_values import LongValues, Sized, compares_huge_values
from z4sql.sql.lowering.tree import Column, Node, Operand, Value, call, clause
from z4sql.sql.lowering.typed import Typed, to_local, with_arguments_once
from z4sql.sql.values.temporal import fixed_offset_us, from_utc_us, naive_text
from z4sql.sql.values.types import Kind, SqlType, TableDefinition


@dataclass(slots=True, frozen=True)
class Cte:
    """What a WITH defines. ``source``: its name for the engine.

    ``step``: in its own definition, the column in which the engine counts how often that was repeated.
    """

    source: str
    step: str = ""


@dataclass(slots=True, frozen=True)
class Grouped:
    """An expression of GROUP BY: ``raw`` is its node for the engine, ``shown`` what stands for it.

    ``rolled_up``: the key that WITH ROLLUP leaves out of some rows.
    """

    node: exp.Expression
    raw: Node
    shown: Typed
    rolled_up: Node | None = None


@dataclass(slots=True)
class Scope:
    """One SELECT, or the result of a query expression that ORDER BY names."""

    block: QueryBlock
    grouped: list[Grouped] = field(default_factory=list)
    aggregated: bool = False
    """Whether rows are groups from here on."""
    in_aggregate: bool = False
    """Whether the query stands in the argument of an aggregate, which sees the rows of each group."""
    loose: bool = False
    """Whether ungrouped columns stand for those of some row of the group."""
    determined: frozenset[BoundColumn] = frozenset()
    """The columns with one value in each group."""
    ungrouped: list[str] = field(default_factory=list)
    """Columns that were used where a group has several values of them, as MySQL names them in errors."""


ONLY_FULL_GROUP_BY = "ONLY_FULL_GROUP_BY"


def one_of_group(value: Typed) -> Typed:
    """The value of some row of the group, as MySQL gives without ONLY_FULL_GROUP_BY."""
    stored = None if value.stored is None else call("first", value.stored)
    return Typed(call("first", value), value.type, stored=stored)


def not_in_group(place: str, column: str, *, grouped: bool) -> SqlError:
    """``place``: what names the column that has no single value, as ``expression #1 of SELECT list``."""
    if not grouped:
        message = f"In aggregated query without GROUP BY, {place} contains nonaggregated column '{column}'"
        code = 1140
    else:
        message = (
            f"{place[0].upper()}{place[1:]} is not in GROUP BY clause and contains nonaggregated column"
            f" '{column}' which is not functionally dependent on columns in GROUP BY clause"
        )
        code = 1055
    return SqlError(
        f"{message}; this is incompatible with sql_mode=only_full_group_by", code=code, state="42000"
    )


_DEPTH_MAX = 200


@dataclass(slots=True)
class LoweredQuery:
    """``query`` is what was lowered; its types tell how many columns there are."""

    node: Node
    query: exp.Expression
    sides: tuple[LoweredQuery, ...] = ()
    """Of a plain UNION: what it unites. Where it is part of another UNION, all of these have one type."""
    distinct: bool = False
    """Whether a UNION drops rows that are there already."""
    row: tuple[Value, ...] | None = None
    """All that it gives, where that is one row of constants."""


@dataclass(slots=True)
class SourceUse:
    """A table that the statement reads: its name for the engine, and the columns it needs."""

    name: str
    table: TableDefinition
    columns: tuple[str, ...]


NodeHandler = Callable[["Lowering", "exp.Expression"], "Node | Typed"]
N = TypeVar("N", bound=NodeHandler)

_handlers: dict[type[exp.Expression], tuple[NodeHandler, frozenset[str]]] = {}


def lowers(*kinds: type[exp.Expression], reads: str, gives: Rule | None = None) -> Callable[[N], N]:
    """Register a handler; ``reads`` are the arguments of the node that it takes into account.

    A node with any other argument set is refused: `Like(negate=True)` once inverted an answer in silence.
    ``gives``: the type of the node; that of names and queries is known.
    """

    def register(handler: N) -> N:
        for kind in kinds:
            _handlers[kind] = (handler, frozenset(reads.split()))
            if gives is not None:
                define(kind, gives)
        return handler

    return register


@dataclass(slots=True)
class Lowering:
    """Carried through the walk; good for one statement, up to its first error."""

    context: StatementContext
    lower_query: Callable[[Lowering, exp.Expression], LoweredQuery]
    in_order: bool = False
    """Whether tables give their rows in the order that the outermost query asks for."""
    types: Types = field(init=False)
    scopes: list[Scope] = field(default_factory=list)
    tables: list[TableReference] = field(default_factory=list)
    """Of the catalog, that the query reads."""
    columns: dict[BoundColumn, Typed] = field(default_factory=dict)
    """That the query needs, and what the engine has of them."""
    with_tables: dict[WithTable, Cte] = field(default_factory=dict)
    in_aggregate: bool = False
    over: Operand = ""
    """What the engine wants behind the function whose window this is."""
    depth: int = 0
    long_values: LongValues = field(default_factory=LongValues)
    operands: list[Sized] = field(default_factory=list)
    """The operands of the current expression that have been lowered so far, with their estimated lengths."""
    steady: bool = True
    """Whether all that was lowered gives the same for the same rows; RAND() does not."""
    random_series: int = 0
    """How many calls of RAND(N) there are so far."""
    node: exp.Expression | None = None
    """The expression at hand."""
    arguments: list[Node] = field(default_factory=list)
    """What was lowered so far of its operands."""
    outermost: exp.Expression | None = None
    to_assign: set[str] = field(default_factory=set)
    """User variables that the outermost select list sets, and below what was set so far, by name and node."""
    assigned: dict[str, Typed] = field(default_factory=dict)
    assigned_by: dict[int, Typed] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.types = Types(self.context)

    @property
    def gives(self) -> SqlType:
        """The type of the expression at hand; its operands are lowered before somebody asks for it."""
        assert self.node is not None
        return self.types.of(self.node)

    @property
    def now_local_us(self) -> int:
        """NOW() of this statement, in the session's zone."""
        return from_utc_us(self.context.now_us, self.context.time_zone)

    def day_of(self, value: Typed) -> str:
        """The date of NOW(), to which a TIME belongs; nothing else depends on the clock."""
        return naive_text(self.now_local_us, 0)[:10] if value.kind is Kind.TIME else ""

    def expression(self, node: exp.Expression) -> Typed:
        """Lower one expression.

        :raises Unsupported: (1235) for what nobody registered, or with an argument that its handler ignores.
        """
        outer, self.arguments = self.arguments, []
        outer_node, self.node = self.node, node
        outer_operands, self.operands = self.operands, []
        lowered = self._lowered(node)
        if not _may_skip_arguments(node):
            lowered = with_arguments_once(lowered, self.arguments)
        outer_operands.append(self.long_values.estimate(node, lowered, self.operands))
        self.arguments, self.node, self.operands = outer, outer_node, outer_operands
        outer += [each for each in (lowered.node, lowered.exact, lowered.whole) if each is not None]
        return lowered

    def _lowered(self, node: exp.Expression) -> Typed:
        item = list_item(node)
        if item is not None:
            return self._listed(item)
        groups = self.scopes[-1].grouped if self.scopes and not self.in_aggregate else ()
        for grouped in groups:
            if node == grouped.node:
                return grouped.shown
        found = _handlers.get(type(node))
        if found is None:
            raise unsupported(node.key)
        handler, reads = found
        for name, value in node.args.items():
            if value and name not in reads:
                raise unsupported(f"{node.key} with {name}")
        ungrouped = len(self.scopes[-1].ungrouped) if groups else 0
        self.depth += 1
        if self.depth > _DEPTH_MAX:
            raise SqlError("The expression is nested too deeply", code=1436)
        made = handler(self, node)
        self.depth -= 1
        lowered = made if isinstance(made, Typed) else Typed(made, self.gives)
        if _is_scalar_call(node) or compares_huge_values(node, self.operands):
            lowered = self.long_values.guard_call(node, lowered, self.operands)
        for grouped in groups:
            # The same expression written otherwise: another case, with or without the table.
            if lowered.node == grouped.raw:
                del self.scopes[-1].ungrouped[ungrouped:]
                return grouped.shown
        return lowered

    def _listed(self, item: ListItem) -> Typed:
        """An item of the select list of this query, or of one around it."""
        scopes = self.scopes
        at = next(at for at, scope in enumerate(scopes) if scope.block is item.block)
        self.scopes = scopes[: at + 1]
        value = self.expression(item.node)
        self.scopes = scopes
        return _as_query(value) if at < len(scopes) - 1 and scopes[at].aggregated else value

    def query(self, node: exp.Expression) -> LoweredQuery:
        """Lower a query inside the statement."""
        return self.lower_query(self, node)

    def value(self, column: BoundColumn) -> Typed:
        """What the engine has of a column, which the query needs from now on."""
        if column in self.columns:
            return self.columns[column]
        node: Node = Column(column.table.engine_alias, column.name)
        found, zone = Typed(node, self.types.of_column(column)), self.context.time_zone
        if found.kind is Kind.TIMESTAMP and column.table.definition is not None:
            # The catalog's tables have instants in UTC.
            stored = node if fixed_offset_us(zone) is None else None
            found = Typed(to_local(node, zone), found.type, stored=stored)
        self.columns[column] = found
        return found

    @contextmanager
    def within_aggregate(self) -> Iterator[None]:
        """Inside an aggregate's argument, GROUP BY expressions stand for themselves again."""
        before, self.in_aggregate = self.in_aggregate, True
        yield
        self.in_aggregate = before

    def taken_over(self) -> Operand:
        """`over`, for the one function that asks for it, before its arguments are looked at."""
        over, self.over = self.over, ""
        return over


def _may_skip_arguments(node: exp.Expression) -> bool:
    """Whether operands are not worked out for each row: some never are, those of aggregates for all rows."""
    if isinstance(node, exp.Anonymous):
        return node.name.upper() in ("IF", "IFNULL", "COALESCE")
    return isinstance(node, (exp.AggFunc, exp.Window, exp.Query, exp.Case, exp.Connector))


def _is_scalar_call(node: exp.Expression) -> bool:
    """Return whether ``node`` is a function or cast that evaluates all its arguments for the current row."""
    is_call = isinstance(node, (exp.Anonymous, exp.Cast)) and not isinstance(node.parent, exp.Window)
    return is_call and not _may_skip_arguments(node)


@lowers(exp.Column, reads="this table db catalog join_mark")
def _column(lowering: Lowering, node: exp.Expression) -> Typed:
    column, scope = column_of(node), lowering.scopes[-1]
    assert column is not None
    if column.table not in scope.block.tables:
        return _outer_column(lowering, column)
    value = lowering.value(column)
    if lowering.in_aggregate or any(value.node == grouped.raw for grouped in scope.grouped):
        return value
    return _of_group(lowering, scope, column, value)


def _outer_column(lowering: Lowering, column: BoundColumn) -> Typed:
    """Of a query around this one."""
    at = next(at for at, scope in enumerate(lowering.scopes) if column.table in scope.block.tables)
    scope, value = lowering.scopes[at], lowering.value(column)
    if lowering.in_aggregate or lowering.scopes[at + 1].in_aggregate:
        return value
    shown = next((grouped.shown for grouped in scope.grouped if grouped.raw == value.node), None)
    shown = shown or _of_group(lowering, scope, column, value)
    return value if shown.node == value.node else _as_query(shown)


def _as_query(value: Typed) -> Typed:
    """The value of a group around this query, which the engine takes in no other form."""
    stored = None if value.stored is None else clause("(select {})", value.stored)
    return Typed(clause("(select {})", value), value.type, stored=stored)


def _of_group(lowering: Lowering, scope: Scope, column: BoundColumn, value: Typed) -> Typed:
    """``value`` of a column that is no key, where the rows of ``scope`` may be groups."""
    if scope.loose or column in scope.determined:
        return one_of_group(value)
    if scope.aggregated:
        scope.ungrouped.append(lowering.types.named(column))
    return value


@lowers(exp.Paren, exp.Alias, reads="this alias")
def _enclosed(lowering: Lowering, node: exp.Expression) -> Typed:
    return lowering.expression(node.this)
