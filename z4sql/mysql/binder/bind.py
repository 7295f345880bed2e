"""Resolves each name in a query to the table, column or select list item that it refers to.

As in MySQL, a *query block* is one SELECT, and a *table reference* is one entry of its FROM clause. Each
binding is stored on its syntax tree node and is shared with copies of the node. Read bindings with
`get_column`, `list_item` and `get_block`.

MySQL manual: JOIN Clause; Lateral Derived Tables; WITH (Common Table Expressions); Identifier Qualifiers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Final, Self, TypeAlias, TypeVar

from sqlglot import exp

from z4sql.mysql.context import Catalog
from z4sql.mysql.errors import (
    NoDatabase,
    UnknownColumn,
    UnknownDatabase,
    UnknownTable,
    mysql_error,
    unsupported,
)
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.parser.nodes import (
    aggregates,
    column_header,
    has_aggregate,
    join_with_and,
    strip_parentheses,
)
from z4sql.mysql.values.types import TableDefinition, ViewDefinition

_BINDING_KEY: Final = "meaning"
"""The key under which a syntax tree node's ``meta`` stores what the node refers to.

The value is a column, a select list item, a query block or a table.
"""


class _Shared:
    """The base class for the objects that record what a syntax tree node refers to.

    Deep-copying a node shares such an object instead of duplicating it.
    """

    __slots__ = ()

    def __deepcopy__(self, _: object) -> Self:
        return self


@dataclass(slots=True, eq=False)
class QueryBlock(_Shared):
    """One SELECT of a query, with its tables and select list resolved.

    ``outer`` is the enclosing SELECT whose columns this one can reference, if any.
    """

    select: exp.Select
    outer: QueryBlock | None
    with_tables: Mapping[str, CommonTable]
    """The common table expressions (CTEs) that are in scope, keyed by name."""
    derived: TableReference | None = None
    """The derived table (a subquery in FROM) that reads this SELECT's rows, or None.

    It is set only if nothing else reads the rows. Filters on that table may then be pushed down to the
    SELECT's output.
    """
    tables: tuple[TableReference, ...] = ()
    from_: FromItem | None = None
    windows: Mapping[str, exp.Expression] = field(default_factory=dict)
    """The windows defined in the WINDOW clause, keyed by lowercase name."""
    headers: list[str] = field(default_factory=list)
    """The names of the result columns."""
    items: list[exp.Expression] = field(default_factory=list)
    """The select list expressions, with aliases removed and ``*`` expanded into columns."""
    named: dict[str, list[int]] = field(default_factory=dict)
    """The indexes in ``items`` of aliased items and column references, keyed by lowercase name."""

    def item(self, name: str, clause: str) -> ListItem | None:
        """Return the select list item called ``name``, or None if there is none.

        Raises:
            SqlError: If different items have that name (1052). The message names ``clause``.
        """
        first, *others = self.named.get(name.lower(), [-1])
        if any(not is_same_expression(self.items[at], self.items[first]) for at in others):
            raise mysql_error(ErrorCode.NON_UNIQ_ERROR, name, clause)
        return None if first < 0 else ListItem(self, first)

    def with_table(self, node: exp.Table) -> CommonTable | None:
        """Return the CTE that ``node`` refers to, or None if it does not refer to one."""
        return None if node.db else _find_by_name(self.with_tables, node.name)

    @property
    def has_totals(self) -> bool:
        """Whether the block uses GROUP BY ... WITH ROLLUP, which adds summary rows."""
        group = self.select.args.get("group")
        return group is not None and bool(group.args.get("rollup"))

    @property
    def is_transparent(self) -> bool:
        """Whether a filter on this SELECT's output may be applied to its input rows instead.

        This is false if the SELECT uses grouping, aggregates, window functions, LIMIT or OFFSET.
        """
        arguments = self.select.args
        if any(arguments.get(name) for name in ("group", "having", "limit", "offset", "windows")):
            return False
        return not any(
            isinstance(node, (exp.AggFunc, exp.Window))
            for item in self.select.expressions
            for node in item.walk(prune=lambda node: isinstance(node, exp.Query))
        )


@dataclass(slots=True, eq=False)
class TableReference(_Shared):
    """One entry of a FROM clause: a catalog table, a CTE, a derived table or a JSON_TABLE call.

    Attributes:
        result_blocks: For a CTE or a derived table, all SELECTs that can produce its rows.
        arms: The SELECTs in `result_blocks` into which a filter on this table can be pushed down. A SELECT is
            left out if, for example, it is part of a UNION that has a LIMIT.
    """

    alias: str
    node: exp.Expression
    block: QueryBlock
    columns: tuple[str, ...]
    definition: TableDefinition | None = None
    with_table: CommonTable | None = None
    result_blocks: Sequence[QueryBlock] = ()
    arms: Sequence[QueryBlock] = ()
    relation: str = ""
    """For a catalog table, the unique name of its relation in the engine."""
    view: ViewDefinition | None = None
    """The view that the query names, if any. `definition` is then the view's base table."""
    optional: bool = False
    """Whether the table is on the nullable side of an outer join."""
    engine_alias: str = ""
    """The table's alias in the generated SQL. It is unique in the statement, so no subquery can shadow it."""
    invisible: frozenset[str] = frozenset()
    """The `columns` that ``*`` and NATURAL JOIN omit."""

    def __post_init__(self) -> None:
        self.engine_alias = self.alias

    @property
    def tables(self) -> tuple[TableReference, ...]:
        return (self,)

    @property
    def visible(self) -> list[BoundColumn]:
        """The columns that a query can name, apart from `computed`, in the order in which ``*`` uses them."""
        return [BoundColumn(self, name) for name in self.columns]

    @property
    def computed(self) -> list[BoundColumn]:
        """The columns that are derived at query time. A query can name them even if ``*`` omits them."""
        table = self.definition
        return [BoundColumn(self, one.name) for one in (*table.computed, *table.unlisted)] if table else []

    def column(self, name: str) -> BoundColumn | None:
        """Return the column called ``name``, ignoring case, or None if there is none."""
        if self.definition is not None:
            found = self.definition.column(name)
            return None if found is None else BoundColumn(self, found.name)
        wanted = name.lower()
        return next((BoundColumn(self, each) for each in self.columns if each.lower() == wanted), None)


@dataclass(slots=True, frozen=True)
class BoundColumn(_Shared):
    """A resolved column: a table reference and the column's name as that table spells it."""

    table: TableReference
    name: str

    @property
    def is_in_star(self) -> bool:
        return self.name not in self.table.invisible


@dataclass(slots=True, frozen=True)
class ListItem(_Shared):
    """A reference, by name or position, to the select list item at index ``at`` of ``block``."""

    block: QueryBlock
    at: int

    @property
    def node(self) -> exp.Expression:
        return self.block.items[self.at]

    @property
    def name(self) -> str:
        return self.block.headers[self.at]


@dataclass(slots=True, eq=False)
class Join:
    """A join of two FROM clause items, with its names resolved.

    Attributes:
        side: "left" or "right" for an outer join, or "" for an inner join.
        on: The join condition. For USING and NATURAL, it holds the equivalent equalities.
        visible: The columns that unqualified names can refer to, in the order in which ``*`` expands them.
            Columns shared through USING or NATURAL appear once.
    """

    left: FromItem
    right: FromItem
    side: str
    on: exp.Expression | None
    visible: list[BoundColumn]

    @property
    def tables(self) -> tuple[TableReference, ...]:
        return (*self.left.tables, *self.right.tables)

    @property
    def optional(self) -> tuple[TableReference, ...]:
        """The tables on the nullable side of this join. An inner join has none."""
        return {"left": self.right.tables, "right": self.left.tables}.get(self.side, ())


FromItem: TypeAlias = "TableReference | Join"
_WithTables: TypeAlias = "Mapping[str, CommonTable]"


@dataclass(slots=True, eq=False)
class CommonTable(_Shared):
    """A common table expression (CTE). ``recursive`` is true if it references itself."""

    node: exp.CTE
    engine_name: str
    result_blocks: list[QueryBlock] = field(default_factory=list)
    arms: list[QueryBlock] = field(default_factory=list)
    readers: list[TableReference] = field(default_factory=list)
    recursive: bool = False

    @property
    def columns(self) -> tuple[str, ...]:
        """The CTE's column names, which are empty until its first query block has been bound.

        Raises:
            SqlError: If its column list has the wrong length (1353) or a name is duplicated (1060).
        """
        return _column_names(self.node, self.result_blocks[0].headers) if self.result_blocks else ()


@dataclass(slots=True, frozen=True)
class BoundQuery:
    """A query whose names have been resolved. ``tables`` holds its references to catalog tables."""

    query: exp.Expression
    blocks: Sequence[QueryBlock]
    tables: Sequence[TableReference]
    catalog: Catalog


def bind(query: exp.Expression, catalog: Catalog, database: str | None) -> BoundQuery:
    """Resolve all names in ``query`` and store the bindings on its nodes.

    Args:
        query: The syntax tree, which is annotated in place.
        catalog: The catalog in which to look up tables.
        database: The session's default database, if any.

    Raises:
        NoDatabase: If a table name is unqualified and there is no default database.
        UnknownDatabase: If a database does not exist.
        UnknownTable: If a table does not exist.
        SqlError: If a column is unknown (1054) or ambiguous (1052), ``*`` has no table to expand, or a window
            function is used where it is not allowed (3593, 3595).
    """
    binder = _Binder(catalog, database)
    binder.query(query, {}, None, [])
    for table in binder.with_tables:
        if len(table.readers) == 1 and not table.recursive:
            # A non-recursive CTE that is referenced once is equivalent to a derived table.
            _derive(table.readers[0], table.arms)
    return BoundQuery(query, binder.blocks, binder.tables, catalog)


def list_item(node: exp.Expression) -> ListItem | None:
    """Return the select list item that a name, or a GROUP BY or ORDER BY position, refers to, if any."""
    found = node.meta.get(_BINDING_KEY) if isinstance(node, (exp.Column, exp.Literal)) else None
    return found if isinstance(found, ListItem) else None


def get_column(node: exp.Expression) -> BoundColumn | None:
    """Return the column that ``node`` refers to, directly or through a select list item, or None."""
    found = node.meta.get(_BINDING_KEY) if isinstance(node, (exp.Column, exp.Literal)) else None
    if isinstance(found, ListItem):
        return get_column(found.node)
    return found if isinstance(found, BoundColumn) else None


def get_block(select: exp.Expression) -> QueryBlock:
    """Return the query block of a bound SELECT node."""
    found: QueryBlock = select.meta[_BINDING_KEY]
    return found


def get_output_table(query: exp.Expression) -> TableReference:
    """Return a table that describes the result columns of a set operation or parenthesized query.

    Call this only if the query has its own ORDER BY clause. The names in that clause refer to the returned
    table.
    """
    found: TableReference = query.meta[_BINDING_KEY]
    return found


def cte_binding(node: exp.CTE) -> CommonTable:
    """Return the resolved form of the common table expression (CTE) that ``node`` defines."""
    found: CommonTable = node.meta[_BINDING_KEY]
    return found


_Named = TypeVar("_Named")


def _find_by_name(candidates: Mapping[str, _Named], name: str) -> _Named | None:
    """Look up ``name`` in ``candidates``, falling back to a case-insensitive match, or return None."""
    if name in candidates:
        return candidates[name]
    return next((each for known, each in candidates.items() if known.lower() == name.lower()), None)


def unique_names(names: Sequence[str]) -> list[str]:
    """Make column names unique for the engine, ignoring case.

    An empty or repeated name gets the suffix ``#position``.
    """
    seen: set[str] = set()
    unique = []
    for position, name in enumerate(names):
        unique.append(name if name.lower() not in seen and name else f"{name}#{position}")
        seen.add(unique[-1].lower())
    return unique


def _column_names(node: exp.Expression, own: Sequence[str]) -> tuple[str, ...]:
    """Return a derived table's column names: the list in its alias if present, otherwise ``own``.

    Raises:
        SqlError: If the list and ``own`` differ in length (1353), or a name is duplicated (1060).
    """
    column_names = [column.name for column in node.args["alias"].args.get("columns") or ()]
    if column_names and len(column_names) != len(own):
        raise mysql_error(ErrorCode.VIEW_WRONG_LIST)
    return _distinct(column_names or own)


def _distinct(names: Sequence[str]) -> tuple[str, ...]:
    """Return ``names`` as unique engine column names. Raise error 1060 if a name is duplicated."""
    _require_distinct(names, ErrorCode.DUP_FIELDNAME, str.lower)
    return tuple(unique_names(names))


def _require_distinct(names: Sequence[str], code: ErrorCode, spelled: Callable[[str], str] = str) -> None:
    """Raise MySQL error ``code`` if two names are equal after normalizing them with ``spelled``."""
    seen: set[str] = set()
    for name in names:
        if spelled(name) in seen:
            raise mysql_error(code, name)
        seen.add(spelled(name))


def unknown_column(name: str, table: str, clause: str = "field list") -> UnknownColumn:
    """Return error 1054 for an unknown column in ``clause``. ``table`` is its qualifier, or ""."""
    display_name = f"{table}.{name}" if table else name
    return UnknownColumn(f"Unknown column '{display_name}' in '{clause}'")


class _ItemVisibility(Enum):
    """Whether an unqualified name may refer to a select list item, such as an alias, and with what priority.

    ``HIDDEN`` never allows it, and ``IN_QUERIES`` allows it only inside subqueries. With ``BEHIND_COLUMNS`` a
    table column of the same name takes priority, and with ``BEFORE_COLUMNS`` the item does.
    """

    HIDDEN = auto()
    IN_QUERIES = auto()
    BEHIND_COLUMNS = auto()
    BEFORE_COLUMNS = auto()


@dataclass(slots=True, frozen=True)
class _NameScope:
    """The tables, columns and aliases that names can refer to in one clause of the SELECT ``block``.

    A name that is not found in this scope is looked up in the enclosing scope, ``outer``.
    """

    block: QueryBlock
    tables: Sequence[TableReference]
    visible: Sequence[BoundColumn]
    outer: _NameScope | None
    items: _ItemVisibility = _ItemVisibility.HIDDEN
    clause: str = "field list"
    window: str | None = None
    """The window's name, if names are being resolved inside a window specification.

    The value is "" inside the arguments of an aggregate or window function, and None elsewhere.
    """

    def meaning(self, node: exp.Column) -> BoundColumn | ListItem:
        """Resolve a column name to a table column or a select list item.

        Raises:
            SqlError: If the name is unknown (1054) or ambiguous (1052).
        """
        found = self._find(node)
        if isinstance(found, ListItem):
            _check_item_reference(found, node, self)
            return found
        if len(found) > 1:
            raise mysql_error(ErrorCode.NON_UNIQ_ERROR, node.name, self.clause)
        if not found or (self.items is _ItemVisibility.BEFORE_COLUMNS and not self._is_grouped(found[0])):
            raise unknown_column(node.name, node.table, self.clause)
        return found[0]

    @property
    def of_queries(self) -> _NameScope:
        """The scope in which a subquery of this clause looks up the names that it does not define itself."""
        return (
            self
            if self.items is _ItemVisibility.HIDDEN
            else replace(self, items=_ItemVisibility.BEHIND_COLUMNS)
        )

    @property
    def of_arguments(self) -> _NameScope:
        """The scope for the arguments of an aggregate or window function in this clause.

        In that scope, a table column takes priority over a select list alias of the same name.
        """
        items = _ItemVisibility.BEHIND_COLUMNS if self.items is _ItemVisibility.BEFORE_COLUMNS else self.items
        return replace(self, items=items, window="")

    def columns(self, name: str) -> tuple[BoundColumn, ...]:
        """Return the visible columns of this block that are called ``name``."""
        columns = [column for each in self.tables if (column := each.column(name)) is not None]
        return tuple(
            column for column in columns if column in self.visible or column in column.table.computed
        )

    def _is_grouped(self, column: BoundColumn) -> bool:
        """Return whether HAVING can reference ``column``.

        A column of this block must appear in the select list or in GROUP BY.
        """
        named = map(get_column, (*self.block.items, *list_group_keys(self.block)))
        return column.table not in self.tables or column in named

    def _find(self, node: exp.Column) -> tuple[BoundColumn, ...] | ListItem:
        """Return the columns or the item that ``node`` matches in the innermost scope with a match.

        A table qualifier is matched case-sensitively first, and then ignoring case.
        """
        if not node.table:
            found = self.columns(node.name)
            is_first = self.items is _ItemVisibility.BEFORE_COLUMNS
            if is_first or (self.items is _ItemVisibility.BEHIND_COLUMNS and not found):
                item = self.block.item(node.name, self.clause)
                if item is not None:
                    return item
            return found if found or self.outer is None else self.outer._find(node)
        for names in (self._find_by_name(node.table), self._find_by_name(node.table.lower(), str.lower)):
            for table in names:
                column = table.column(node.name)
                if column is not None:
                    return (column,)
        return ()

    def _find_by_name(self, alias: str, spelled: Callable[[str], str] = str) -> Iterator[TableReference]:
        """Yield the tables whose alias, normalized with ``spelled``, is ``alias``, innermost first."""
        yield from (each for each in self.tables if spelled(each.alias) == alias)
        if self.outer is not None:
            yield from self.outer._find_by_name(alias, spelled)

    def extended_with(self, item: FromItem) -> _NameScope:
        """Return a copy of this name scope, extended with the tables and columns of the FROM item
        ``item``.
        """
        tables, visible = (*self.tables, *item.tables), (*self.visible, *item.visible)
        return _NameScope(self.block, tables, visible, self.outer)


_SEPARATE_SCOPES: Final = (exp.Query, exp.AggFunc, exp.Window)
"""Node types whose children are resolved in a different scope."""


class _Binder:
    """Resolves the names of one query in a single pass over its syntax tree."""

    def __init__(self, catalog: Catalog, database: str | None) -> None:
        self._catalog = catalog
        self._database = database
        self.blocks: list[QueryBlock] = []
        self.tables: list[TableReference] = []
        self.with_tables: list[CommonTable] = []
        self._spelled: dict[str, list[str]] = {}
        """The different capitalizations of each table name in the query, keyed by the lowercase name.

        The engine ignores case, so each capitalization needs a distinct name there.
        """
        self._aliases: Counter[str] = Counter()
        """The number of table references with each alias, keyed by the lowercase alias."""

    def _engine_name(self, name: str) -> str:
        """Return the name to use in the engine for the common table expression ``name``.

        The engine ignores case, so a name that differs from an earlier one only in case gets a numeric
        suffix.
        """
        spelled = self._spelled.setdefault(name.lower(), [])
        if name not in spelled:
            spelled.append(name)
        at = spelled.index(name)
        return f"{name}#{at}" if at else name

    def query(
        self,
        node: exp.Expression,
        known: _WithTables,
        outer: _NameScope | None,
        result_blocks: list[QueryBlock],
    ) -> list[QueryBlock]:
        """Resolve the names in a SELECT, a set operation or a parenthesized query.

        Args:
            node: The query.
            known: The CTEs that are in scope.
            outer: The scope of the enclosing query, if any.
            result_blocks: An output list. Every SELECT that can produce rows of the result is appended to it.

        Returns:
            The SELECTs into which a filter on the query's result can be pushed down. A set operation or a
            parenthesized query with LIMIT or OFFSET has none, because filtering earlier would change which
            rows it returns.
        """
        with_ = node.args.get("with_")
        if with_ is not None:
            known = self._with(with_, known, outer)
        if isinstance(node, exp.Select):
            result_blocks.append(self._select(node, known, outer))
            return result_blocks[-1:]
        first = len(result_blocks)
        arms = self.query(node.this, known, outer, result_blocks)
        if isinstance(node, exp.SetOperation):
            arms += self.query(node.expression, known, outer, result_blocks)
        order = node.args.get("order")
        if order is not None:
            if isinstance(node.parent, exp.CTE) and cte_binding(node.parent).readers:
                raise unsupported("ORDER BY over UNION in recursive Common Table Expression", by="MySQL")
            # ORDER BY refers to the combined result, so use a separate block that has no operand's WHERE.
            block = QueryBlock(exp.Select(), None if outer is None else outer.block, known)
            columns = tuple(unique_names(result_blocks[first].headers))
            output = TableReference("set_", node, block, columns, result_blocks=result_blocks[first:])
            _check_set_operation_order(order)
            node.meta[_BINDING_KEY] = output
            block.tables = output.tables
            for at, column in enumerate(output.visible):
                block.items.append(build_column_node(column))
                block.headers.append(column.name)
                block.named[column.name.lower()] = [at]
            self._order(order, _NameScope(block, output.tables, output.visible, outer))
        return [] if node.args.get("limit") or node.args.get("offset") else arms

    def _with(self, clause: exp.Expression, known: _WithTables, outer: _NameScope | None) -> _WithTables:
        """Bind a WITH clause and return ``known`` plus its CTEs. Each CTE can reference earlier ones."""
        _require_distinct([node.alias for node in clause.expressions], ErrorCode.NONUNIQ_TABLE)
        for node in clause.expressions:
            name = node.alias
            table = node.meta[_BINDING_KEY] = CommonTable(node, self._engine_name(name))
            self.with_tables.append(table)
            before, known = known, {**known, name: table}
            seen = known if clause.args.get("recursive") else before
            table.arms = self.query(node.this, seen, outer, table.result_blocks)
            table.recursive = bool(table.readers)
        return known

    def _select(self, select: exp.Select, known: _WithTables, outer: _NameScope | None) -> QueryBlock:
        windows = select.args.get("windows") or ()
        _require_distinct([each.name for each in windows], ErrorCode.WINDOW_DUPLICATE_NAME, str.lower)
        block = QueryBlock(select, None if outer is None else outer.block, known)
        block.windows = {each.name.lower(): each for each in windows}
        select.meta[_BINDING_KEY] = block
        self.blocks.append(block)
        names = _NameScope(block, (), (), outer)
        start = select.args.get("from_")
        if start is not None:
            item = self._joined(self._from_item(start.this, names), select, names)
            names = names.extended_with(item)
            block.from_, block.tables = item, item.tables
        for at, listed in enumerate(select.expressions):
            if isinstance(listed, (exp.Star, exp.Column)) and listed.is_star:
                columns = [column for column in _expand_star(listed, names) if column.is_in_star]
                block.headers += [column.name for column in columns]
                block.items += map(build_column_node, columns)
                continue
            self._expression(listed, replace(names, items=_ItemVisibility.IN_QUERIES))
            if isinstance(listed, (exp.Alias, exp.Column)):
                block.named.setdefault(listed.alias_or_name.lower(), []).append(len(block.items))
            block.headers.append(_header(select, at))
            block.items.append(listed.unalias())
        _add_default_order(block)
        where, group, having, order = map(select.args.get, ("where", "group", "having", "order"))
        if where is not None:
            self._expression(where, replace(names, clause="where clause"))
        for window in block.windows.values():
            self._expression(window, names)
        if group is not None:
            self._group(group, replace(names, items=_ItemVisibility.BEHIND_COLUMNS, clause="group statement"))
        if having is not None:
            within = replace(names, items=_ItemVisibility.BEFORE_COLUMNS, clause="having clause")
            self._expression(having, within)
        if order is not None:
            self._order(order, names)
        return block

    def _group(self, group: exp.Expression, names: _NameScope) -> None:
        """Bind a GROUP BY clause, in which a column takes priority over a select list item's name."""
        for each in map(strip_parentheses, group.expressions):
            item = _key_item(each, names)
            is_hidden = isinstance(each, exp.Column) and len(names.columns(each.name)) == 1
            if item is None or (is_hidden and not _has_same_name(item.node, each)):
                self._expression(each, names)
            else:
                each.meta[_BINDING_KEY] = item

    def _order(self, order: exp.Expression, names: _NameScope) -> None:
        """Bind an ORDER BY clause.

        A bare name prefers a select list item, whereas a name inside an expression prefers a column.
        """
        names = replace(names, items=_ItemVisibility.BEHIND_COLUMNS, clause="order clause")
        for each in order.expressions:
            item = _key_item(strip_parentheses(each.this), names)
            if item is None:
                self._expression(each, names)
            else:
                strip_parentheses(each.this).meta[_BINDING_KEY] = item

    def _expression(self, node: exp.Expression, names: _NameScope) -> None:
        """Bind the columns and subqueries in an expression, using the scope ``names``."""
        keys = list_group_keys(names.block) if names.items is _ItemVisibility.BEFORE_COLUMNS else ()
        for each in node.dfs(prune=lambda each: isinstance(each, _SEPARATE_SCOPES) or each in keys):
            assert isinstance(each, exp.Expression)
            if isinstance(each, exp.Column):
                each.meta[_BINDING_KEY] = names.meaning(each)
            elif isinstance(each, exp.Query):
                self.query(each, names.block.with_tables, names.of_queries, [])
            elif isinstance(each, exp.Window):
                self._window(each, names)
            elif isinstance(each, exp.AggFunc) or each in keys:
                self._arguments(each, names)

    def _arguments(self, node: exp.Expression, names: _NameScope) -> None:
        """Bind the arguments of an aggregate or window function, or of a GROUP BY key used in HAVING."""
        for each in node.iter_expressions():
            assert isinstance(each, exp.Expression)
            self._expression(each, names.of_arguments)

    def _window(self, node: exp.Window, names: _NameScope) -> None:
        """Bind a window function call or a window definition in the WINDOW clause."""
        if not isinstance(node.this, exp.Identifier):
            _require_windows(node.this, names)
            self._arguments(node.this, names)
        within = replace(names, clause="window partition by", window=window_name(node))
        for each in node.args.get("partition_by") or ():
            self._expression(each, within)
        for each in filter(None, map(node.args.get, ("order", "spec"))):
            self._expression(each, replace(within, clause="window order by"))

    def _from_item(self, node: exp.Expression, names: _NameScope) -> FromItem:
        """Bind a FROM clause item and its attached joins.

        ``names`` contains the preceding tables, which a LATERAL derived table can reference.
        """
        if isinstance(node, (exp.Subquery, exp.Lateral)):
            item = self._derived(node, names)
        elif isinstance(node.this, exp.JSONTable):
            self._expression(node.this.this, names)
            columns = _distinct([column.name for column in json_columns(node.this)])
            item = TableReference(node.alias, node, names.block, columns)
        else:
            assert isinstance(node, exp.Table)
            item = self._table(node, names.block)
        earlier = self._aliases[item.alias.lower()]
        self._aliases[item.alias.lower()] += 1
        if earlier:
            item.engine_alias = f"{item.alias}#{earlier}"
        return self._joined(item, node, names)

    def _derived(self, node: exp.Expression, names: _NameScope) -> TableReference:
        result_blocks: list[QueryBlock] = []
        query, seen = (node.this, names) if isinstance(node, exp.Lateral) else (node, names.outer)
        arms = self.query(query, names.block.with_tables, seen, result_blocks)
        columns = _column_names(node, result_blocks[0].headers)
        reference = TableReference(node.alias, node, names.block, columns, result_blocks=result_blocks)
        _derive(reference, arms)
        return reference

    def _table(self, node: exp.Table, block: QueryBlock) -> TableReference:
        alias = node.alias or node.name
        table = block.with_table(node)
        if table is not None:
            if not table.result_blocks:
                # The CTE references itself before a non-recursive part has defined its columns.
                raise mysql_error(
                    ErrorCode.CTE_RECURSIVE_REQUIRES_NONRECURSIVE_FIRST
                    if isinstance(table.node.this, exp.Union)
                    else ErrorCode.CTE_RECURSIVE_REQUIRES_UNION,
                    table.node.alias,
                )
            reference = TableReference(
                alias, node, block, table.columns, with_table=table, result_blocks=table.result_blocks
            )
            table.readers.append(reference)
            return reference
        definition = self._definition(node)
        columns = tuple(column.name for column in definition.columns)
        view, invisible = None, definition.invisible
        if isinstance(definition, ViewDefinition):
            view, definition = definition, definition.base
            omitted = tuple(column.name for column in definition.columns if column.name not in columns)
            columns, invisible = columns + omitted, invisible.union(omitted)
        relation = f"{definition.name.lower()}_{len(self.tables) + 1}"
        self.tables.append(
            TableReference(
                alias, node, block, columns, definition, relation=relation, view=view, invisible=invisible
            )
        )
        return self.tables[-1]

    def _definition(self, node: exp.Table) -> TableDefinition:
        """Look up the table ``node`` in the catalog.

        Raises:
            NoDatabase: If the name is unqualified and there is no default database.
            UnknownDatabase: If the database does not exist.
            UnknownTable: If the table does not exist.
        """
        database = node.db or self._database
        if not database:
            raise NoDatabase()
        definition = self._catalog.table(database, node.name)
        if definition is None:
            known = {each.lower() for each in self._catalog.databases()}
            if database.lower() not in known:
                raise UnknownDatabase(f"Unknown database '{database}'")
            if database.lower() == "information_schema":
                raise mysql_error(ErrorCode.UNKNOWN_TABLE, node.name.upper())
            raise UnknownTable(f"Table '{database}.{node.name}' doesn't exist")
        return definition

    def _joined(self, left: FromItem, owner: exp.Expression, names: _NameScope) -> FromItem:
        """Resolve the JOIN clauses of the node ``owner``, and return their tables joined to ``left``."""
        for node in owner.args.get("joins") or ():
            left = self._join(node, left, self._from_item(node.this, names.extended_with(left)), names)
        return left

    def _join(self, node: exp.Join, left: FromItem, right: FromItem, names: _NameScope) -> Join:
        _require_distinct([each.alias for each in (*left.tables, *right.tables)], ErrorCode.NONUNIQ_TABLE)
        join = Join(left, right, node.side.lower(), node.args.get("on"), [*left.visible, *right.visible])
        for each in join.optional:
            each.optional = True
        using = node.args.get("using")
        if using or node.method:
            wanted = [each.name for each in using] if using else _shared(left, right)
            pairs = [(_common(left, name), _common(right, name)) for name in wanted]
            equal = [
                exp.EQ(this=build_column_node(one), expression=build_column_node(other))
                for one, other in pairs
            ]
            join.on = join_with_and(equal) if equal else exp.true()
            # A RIGHT JOIN is a LEFT JOIN with swapped operands, so its column order is swapped too.
            first, second = (right, left) if join.side == "right" else (left, right)
            both = {column for pair in pairs for column in pair}
            others = [column for column in (*first.visible, *second.visible) if column not in both]
            join.visible = [*(column for column in first.visible if column in both), *others]
        elif join.on is not None:
            # Within this block, ON can reference only the operands of its own join.
            seen = _NameScope(names.block, join.tables, join.visible, names.outer, clause="on clause")
            self._expression(join.on, seen)
        return join


def _add_default_order(block: QueryBlock) -> None:
    """Apply the default order of a view if the SELECT lists its rows without an ORDER BY clause."""
    select = block.select
    table = next((one for one in block.tables if one.view and one.view.default_order), None)
    if table is None or select.args.get("order") or select.args.get("distinct") or aggregates(select):
        return
    assert table.view is not None
    keys = []
    for name, last in table.view.default_order:
        column = build_column_node(BoundColumn(table, name))
        keys.append(column if last is None else exp.EQ(this=column, expression=exp.Literal.string(last)))
    select.set("order", exp.Order(expressions=[exp.Ordered(this=key, nulls_first=True) for key in keys]))


def _derive(table: TableReference, arms: Sequence[QueryBlock]) -> None:
    """Record that filters on the derived table ``table`` can be pushed down to the SELECTs in ``arms``.

    ``table`` must be the only consumer of their rows.
    """
    table.arms = arms
    for arm in arms:
        arm.derived = table


def json_columns(node: exp.Expression) -> Iterator[exp.Expression]:
    """Yield the column definitions of a JSON_TABLE in order, flattening NESTED clauses."""
    for column in (node.args.get("nested_schema") or node.args["schema"]).expressions:
        if column.args.get("nested_schema"):
            yield from json_columns(column)
        else:
            yield column


def _key_item(node: exp.Expression, names: _NameScope) -> ListItem | None:
    """Return the select list item that a GROUP BY or ORDER BY key may refer to, or None.

    Only a position or an unqualified name can refer to an item.

    Raises:
        UnknownColumn: If the position is out of range (1054).
    """
    if isinstance(node, exp.Literal) and node.is_int:
        at = int(node.name) - 1
        if not 0 <= at < len(names.block.items):
            raise unknown_column(node.name, "", names.clause)
        return ListItem(names.block, at)
    is_name = isinstance(node, exp.Column) and not node.table
    return names.block.item(node.name, names.clause) if is_name else None


def _check_item_reference(item: ListItem, node: exp.Column, names: _NameScope) -> None:
    """Check that the select list item ``item`` can be referenced from the scope ``names``.

    Raises:
        SqlError: If a subquery references an aggregate (1247), or if a subquery or HAVING references a window
            function (3594).
    """
    is_inside = item.block is not names.block
    if is_inside and has_aggregate(item.node):
        raise mysql_error(ErrorCode.ILLEGAL_REFERENCE, node.name, "reference to group function")
    if (is_inside or names.clause == "having clause") and item.node.find(exp.Window) is not None:
        raise mysql_error(ErrorCode.WINDOW_INVALID_WINDOW_FUNC_ALIAS_USE, node.name)


def _check_set_operation_order(order: exp.Expression) -> None:
    """Validate the ORDER BY clause of a set operation such as UNION.

    Raises:
        SqlError: If a key is a table-qualified column (1250) or contains an aggregate (3028).
    """
    for at, each in enumerate(order.expressions, 1):
        node = strip_parentheses(each.this)
        if isinstance(node, exp.Column) and node.table:
            raise mysql_error(ErrorCode.TABLENAME_NOT_ALLOWED_HERE, node.table)
        if has_aggregate(node):
            raise mysql_error(ErrorCode.AGGREGATE_ORDER_FOR_UNION, at)


def _require_windows(function: exp.Func, names: _NameScope) -> None:
    """Check that a window function is allowed in the scope ``names``.

    Raises:
        SqlError: If it is inside a window specification (3595) or in another invalid position (3593).
    """
    if names.window:
        raise mysql_error(ErrorCode.WINDOW_NESTED_WINDOW_FUNC_USE_IN_WINDOW_SPEC, names.window)
    if names.window is not None or names.clause not in ("field list", "order clause"):
        name = function.name if isinstance(function.this, str) else function.sql_name()
        raise mysql_error(ErrorCode.WINDOW_INVALID_WINDOW_FUNC_USE, name.lower())


def window_name(node: exp.Expression) -> str:
    """Return a window's name as it appears in error messages."""
    if isinstance(node.this, exp.Identifier):
        return node.name
    own = any(node.args.get(part) for part in ("partition_by", "order", "spec"))
    alias = node.args.get("alias")
    return "<unnamed window>" if alias is None or own else str(alias.name)


def _has_same_name(item: exp.Expression, node: exp.Expression) -> bool:
    """Return whether ``item`` is a column reference with the same name as ``node``, ignoring case."""
    return isinstance(item, exp.Column) and item.name.lower() == node.name.lower()


def is_same_expression(one: exp.Expression, other: exp.Expression) -> bool:
    """Return whether two expressions are identical or refer to the same column."""
    column = get_column(one)
    return one == other or (column is not None and column == get_column(other))


def _shared(left: FromItem, right: FromItem) -> list[str]:
    earlier = {column.name.lower() for column in left.visible if column.is_in_star}
    return [column.name for column in right.visible if column.is_in_star and column.name.lower() in earlier]


def _common(side: FromItem, name: str) -> BoundColumn:
    """Return the column ``name`` from one operand of a USING or NATURAL join.

    Raises:
        SqlError: If the column is unknown (1054) or ambiguous (1052).
    """
    found = [column for column in side.visible if column == column.table.column(name)]
    if not found:
        raise unknown_column(name, "", "from clause")
    if len(found) > 1:
        raise mysql_error(ErrorCode.NON_UNIQ_ERROR, name, "from clause")
    return found[0]


def build_column_node(column: BoundColumn) -> exp.Column:
    """Build a column reference node that is bound to ``column``."""
    node = exp.Column(this=exp.to_identifier(column.name), table=exp.to_identifier(column.table.alias))
    node.meta[_BINDING_KEY] = column
    return node


def _expand_star(star: exp.Expression, names: _NameScope) -> Sequence[BoundColumn]:
    """Return the columns that ``*`` or ``table.*`` covers, including the invisible ones."""
    if isinstance(star, exp.Column):
        table = _find_by_name({each.alias: each for each in names.tables}, star.table)
        if table is None:
            raise mysql_error(ErrorCode.BAD_TABLE_ERROR, star.table)
        return table.visible
    if not names.tables:
        raise mysql_error(ErrorCode.NO_TABLES_USED)
    return names.visible


def _header(select: exp.Select, at: int) -> str:
    """Return the result column name of the select list item at index ``at``."""
    header, item = column_header(select, at), select.expressions[at]
    column = None if isinstance(item, exp.Alias) else get_column(item.unnest())
    while column is not None and column.table.definition is None:
        # MySQL merges a derived table that needs no materialization, and uses the underlying column.
        result_blocks = column.table.result_blocks
        if (
            len(result_blocks) != 1
            or not result_blocks[0].is_transparent
            or result_blocks[0].select.args.get("distinct")
        ):
            return header
        column = get_column(result_blocks[0].items[column.table.columns.index(column.name)])
    if column is None or column.table.definition is None or column.name.lower() != header.lower():
        return header
    return column.name if column.table.definition.names_columns else header


def list_group_keys(block: QueryBlock) -> list[exp.Expression]:
    """Return the GROUP BY expressions, replacing references to select list items with the items."""
    group = block.select.args.get("group")
    keys = [] if group is None else list(map(strip_parentheses, group.expressions))
    return [key if (item := list_item(key)) is None else strip_parentheses(item.node) for key in keys]
