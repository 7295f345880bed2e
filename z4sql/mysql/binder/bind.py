"""Resolves each name in a query to the table, column or select list item that it refers to.

As in MySQL, a *query block* is one SELECT, and a *table reference* is one entry of its FROM clause. Each
binding is stored on its syntax tree node and is shared with copies of the node. Read bindings with
`get_column`, `list_item` and `get_block`.

MySQL manual: JOIN Clause; Lateral Derived Tables; WITH (Common Table Expressions); Identifier Qualifiers.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from itertools import chain
from typing import Final, Self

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
        positions = self.named.get(name.lower())
        if positions is None:
            return None

        # A repeated name is not ambiguous if all of its items are the same, as in `SELECT a, a`.
        first, *others = positions
        for other in others:
            if not is_same_expression(self.items[other], self.items[first]):
                raise mysql_error(ErrorCode.NON_UNIQ_ERROR, name, clause)
        return ListItem(self, first)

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

        for item in self.select.expressions:
            for node in item.walk(prune=lambda node: isinstance(node, exp.Query)):
                if isinstance(node, (exp.AggFunc, exp.Window)):
                    return False
        return True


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
        if not self.definition:
            return []

        columns = (*self.definition.computed, *self.definition.unlisted)
        return [BoundColumn(self, column.name) for column in columns]

    def column(self, name: str) -> BoundColumn | None:
        """Return the column called ``name``, ignoring case, or None if there is none."""
        if self.definition is not None:
            declared = self.definition.column(name)
            return None if declared is None else BoundColumn(self, declared.name)

        wanted = name.lower()
        for column_name in self.columns:
            if column_name.lower() == wanted:
                return BoundColumn(self, column_name)
        return None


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
        if self.side == "left":
            return self.right.tables
        if self.side == "right":
            return self.left.tables
        return ()


type FromItem = TableReference | Join
type _WithTables = Mapping[str, CommonTable]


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
        if not self.result_blocks:
            return ()
        return _column_names(self.node, self.result_blocks[0].headers)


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
    binder.bind_query(query, ctes={}, outer=None, result_blocks=[])

    # A non-recursive CTE that is referenced once is equivalent to a derived table.
    for cte in binder.with_tables:
        if len(cte.readers) == 1 and not cte.recursive:
            _enable_pushdown(cte.readers[0], cte.arms)

    return BoundQuery(query, binder.blocks, binder.tables, catalog)


def list_item(node: exp.Expression) -> ListItem | None:
    """Return the select list item that a name, or a GROUP BY or ORDER BY position, refers to, if any."""
    if not isinstance(node, (exp.Column, exp.Literal)):
        return None

    binding = node.meta.get(_BINDING_KEY)
    return binding if isinstance(binding, ListItem) else None


def get_column(node: exp.Expression) -> BoundColumn | None:
    """Return the column that ``node`` refers to, directly or through a select list item, or None."""
    if not isinstance(node, (exp.Column, exp.Literal)):
        return None

    binding = node.meta.get(_BINDING_KEY)
    if isinstance(binding, ListItem):
        return get_column(binding.node)
    return binding if isinstance(binding, BoundColumn) else None


def resolve_alias(node: exp.Expression) -> exp.Expression:
    """Return the item of the select list to which ``node`` refers, or else ``node``."""
    binding = node.meta.get(_BINDING_KEY) if isinstance(node, exp.Column) else None
    return binding.node if isinstance(binding, ListItem) else node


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


def _find_by_name[Named](candidates: Mapping[str, Named], name: str) -> Named | None:
    """Look up ``name`` in ``candidates``, falling back to a case-insensitive match, or return None."""
    if name in candidates:
        return candidates[name]

    for candidate_name, candidate in candidates.items():
        if candidate_name.lower() == name.lower():
            return candidate
    return None


def unique_names(names: Sequence[str]) -> list[str]:
    """Make column names unique for the engine, ignoring case.

    An empty or repeated name gets the suffix ``#position``.
    """
    seen: set[str] = set()
    unique = []
    for position, name in enumerate(names):
        engine_name = name
        if not name or name.lower() in seen:
            engine_name = f"{name}#{position}"

        unique.append(engine_name)
        seen.add(engine_name.lower())
    return unique


def _column_names(node: exp.Expression, headers: Sequence[str]) -> tuple[str, ...]:
    """Return a derived table's column names: the list in ``AS t (a, b)`` if present, otherwise ``headers``.

    Raises:
        SqlError: If the list and ``headers`` differ in length (1353), or a name is duplicated (1060).
    """
    listed = node.args["alias"].args.get("columns") or ()
    listed_names = [column.name for column in listed]
    if listed_names and len(listed_names) != len(headers):
        raise mysql_error(ErrorCode.VIEW_WRONG_LIST)
    return _to_engine_columns(listed_names or headers)


def _to_engine_columns(names: Sequence[str]) -> tuple[str, ...]:
    """Return ``names`` as unique engine column names. Raise error 1060 if a name is duplicated."""
    _require_distinct(names, ErrorCode.DUP_FIELDNAME, str.lower)
    return tuple(unique_names(names))


def _require_distinct(names: Sequence[str], code: ErrorCode, normalize: Callable[[str], str] = str) -> None:
    """Raise MySQL error ``code`` if two names are equal after applying ``normalize``."""
    seen: set[str] = set()
    for name in names:
        normalized = normalize(name)
        if normalized in seen:
            raise mysql_error(code, name)
        seen.add(normalized)


def unknown_column(name: str, table: str, clause: str = "field list") -> UnknownColumn:
    """Return error 1054 for an unknown column in ``clause``. ``table`` is its qualifier, or ""."""
    display_name = f"{table}.{name}" if table else name
    return UnknownColumn(f"Unknown column '{display_name}' in '{clause}'")


class _ItemVisibility(Enum):
    """Whether, and with what priority, an unqualified name refers to a select list item such as an alias."""

    HIDDEN = auto()
    """A name never refers to an item. This applies to WHERE and ON."""
    IN_QUERIES = auto()
    """A name can refer to an item only from inside a subquery. This applies to the select list."""
    BEHIND_COLUMNS = auto()
    """A table column of the same name takes priority. This applies to GROUP BY and ORDER BY expressions."""
    BEFORE_COLUMNS = auto()
    """The item takes priority over a table column of the same name. This applies to HAVING."""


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

    def resolve(self, node: exp.Column) -> BoundColumn | ListItem:
        """Resolve a column name to a table column or a select list item.

        Raises:
            SqlError: If the name is unknown (1054) or ambiguous (1052).
        """
        found = self._find_qualified(node) if node.table else self._find_unqualified(node.name)
        if isinstance(found, ListItem):
            _check_item_reference(found, node, self)
            return found

        if len(found) > 1:
            raise mysql_error(ErrorCode.NON_UNIQ_ERROR, node.name, self.clause)
        if not found:
            raise unknown_column(node.name, node.table, self.clause)

        (column,) = found
        in_having = self.items is _ItemVisibility.BEFORE_COLUMNS
        if in_having and not self._is_grouped(column):
            raise unknown_column(node.name, node.table, self.clause)
        return column

    @property
    def of_queries(self) -> _NameScope:
        """The scope in which a subquery of this clause looks up the names that it does not define itself."""
        if self.items is _ItemVisibility.HIDDEN:
            return self
        return replace(self, items=_ItemVisibility.BEHIND_COLUMNS)

    @property
    def of_arguments(self) -> _NameScope:
        """The scope for the arguments of an aggregate or window function in this clause.

        In that scope, a table column takes priority over a select list alias of the same name.
        """
        items = self.items
        if items is _ItemVisibility.BEFORE_COLUMNS:
            items = _ItemVisibility.BEHIND_COLUMNS
        return replace(self, items=items, window="")

    def columns(self, name: str) -> tuple[BoundColumn, ...]:
        """Return the visible columns of this block that are called ``name``."""
        matches = []
        for table in self.tables:
            column = table.column(name)
            if column is None:
                continue

            # Of two columns that USING or NATURAL merges, only one is visible.
            if column in self.visible or column in table.computed:
                matches.append(column)
        return tuple(matches)

    def _is_grouped(self, column: BoundColumn) -> bool:
        """Return whether HAVING can reference ``column``.

        A column of this block must appear in the select list or in GROUP BY.
        """
        if column.table not in self.tables:
            return True

        listed = (*self.block.items, *list_group_keys(self.block))
        return column in map(get_column, listed)

    def _find_unqualified(self, name: str) -> tuple[BoundColumn, ...] | ListItem:
        """Return the columns or the item called ``name`` in the innermost scope that has a match."""
        columns = self.columns(name)

        prefers_item = self.items is _ItemVisibility.BEFORE_COLUMNS
        falls_back_to_item = self.items is _ItemVisibility.BEHIND_COLUMNS and not columns
        if prefers_item or falls_back_to_item:
            item = self.block.item(name, self.clause)
            if item is not None:
                return item

        if columns or self.outer is None:
            return columns
        return self.outer._find_unqualified(name)

    def _find_qualified(self, node: exp.Column) -> tuple[BoundColumn, ...]:
        """Return the innermost column that ``table.column`` matches, or an empty tuple.

        The qualifier is matched case-sensitively first, and then ignoring case.
        """
        same_case = self._find_tables(node.table)
        any_case = self._find_tables(node.table.lower(), str.lower)
        for table in chain(same_case, any_case):
            column = table.column(node.name)
            if column is not None:
                return (column,)
        return ()

    def _find_tables(self, alias: str, normalize: Callable[[str], str] = str) -> Iterator[TableReference]:
        """Yield the tables whose alias is ``alias`` after applying ``normalize``, innermost first."""
        for table in self.tables:
            if normalize(table.alias) == alias:
                yield table

        if self.outer is not None:
            yield from self.outer._find_tables(alias, normalize)

    def extended_with(self, item: FromItem) -> _NameScope:
        """Return a scope that has the tables and columns of this one, and those of ``item``."""
        tables = (*self.tables, *item.tables)
        visible = (*self.visible, *item.visible)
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
        self._spellings: dict[str, list[str]] = {}
        """The different capitalizations of each table name in the query, keyed by the lowercase name.

        The engine ignores case, so each capitalization needs a distinct name there.
        """
        self._alias_counts: Counter[str] = Counter()
        """The number of table references with each alias, keyed by the lowercase alias."""

    def _engine_name(self, name: str) -> str:
        """Return the name to use in the engine for the common table expression ``name``.

        The engine ignores case, so a name that differs from an earlier one only in case gets a numeric
        suffix.
        """
        spellings = self._spellings.setdefault(name.lower(), [])
        if name not in spellings:
            spellings.append(name)

        position = spellings.index(name)
        return f"{name}#{position}" if position else name

    def bind_query(
        self,
        node: exp.Expression,
        ctes: _WithTables,
        outer: _NameScope | None,
        result_blocks: list[QueryBlock],
    ) -> list[QueryBlock]:
        """Resolve the names in a SELECT, a set operation or a parenthesized query.

        Args:
            node: The query.
            ctes: The CTEs that are in scope.
            outer: The scope of the enclosing query, if any.
            result_blocks: An output list. Every SELECT that can produce rows of the result is appended to it.

        Returns:
            The SELECTs into which a filter on the query's result can be pushed down. A set operation or a
            parenthesized query with LIMIT or OFFSET has none, because filtering earlier would change which
            rows it returns.
        """
        with_clause = node.args.get("with_")
        if with_clause is not None:
            ctes = self._bind_with(with_clause, ctes, outer)

        if isinstance(node, exp.Select):
            block = self._bind_select(node, ctes, outer)
            result_blocks.append(block)
            return [block]

        # A parenthesized query has one operand, and a set operation has two.
        earlier_count = len(result_blocks)
        arms = self.bind_query(node.this, ctes, outer, result_blocks)
        if isinstance(node, exp.SetOperation):
            arms += self.bind_query(node.expression, ctes, outer, result_blocks)

        if node.args.get("order") is not None:
            self._bind_result_order(node, ctes, outer, result_blocks[earlier_count:])

        if node.args.get("limit") or node.args.get("offset"):
            return []
        return arms

    def _bind_result_order(
        self, node: exp.Expression, ctes: _WithTables, outer: _NameScope | None, operands: list[QueryBlock]
    ) -> None:
        """Bind the ORDER BY clause of ``SELECT ... UNION SELECT ...`` or of ``(SELECT ...)``."""
        # A CTE that has readers while its own query is being bound is recursive.
        if isinstance(node.parent, exp.CTE) and cte_binding(node.parent).readers:
            raise unsupported("ORDER BY over UNION in recursive Common Table Expression", by="MySQL")

        order = node.args["order"]
        _check_set_operation_order(order)

        # ORDER BY refers to the combined result, so use a separate block that has no operand's WHERE.
        outer_block = None if outer is None else outer.block
        block = QueryBlock(exp.Select(), outer_block, ctes)
        columns = tuple(unique_names(operands[0].headers))
        output = TableReference("set_", node, block, columns, result_blocks=operands)
        node.meta[_BINDING_KEY] = output

        # The block selects every column of the result, so that a key can be a name or a position.
        block.tables = output.tables
        for position, column in enumerate(output.visible):
            block.items.append(build_column_node(column))
            block.headers.append(column.name)
            block.named[column.name.lower()] = [position]

        self._bind_order(order, _NameScope(block, output.tables, output.visible, outer))

    def _bind_with(self, clause: exp.Expression, ctes: _WithTables, outer: _NameScope | None) -> _WithTables:
        """Bind a WITH clause and return ``ctes`` plus its CTEs. Each CTE can reference earlier ones."""
        _require_distinct([node.alias for node in clause.expressions], ErrorCode.NONUNIQ_TABLE)

        for node in clause.expressions:
            cte = CommonTable(node, self._engine_name(node.alias))
            node.meta[_BINDING_KEY] = cte
            self.with_tables.append(cte)

            # Only WITH RECURSIVE puts a CTE in the scope of its own query.
            including_itself = {**ctes, node.alias: cte}
            in_scope = including_itself if clause.args.get("recursive") else ctes
            cte.arms = self.bind_query(node.this, in_scope, outer, cte.result_blocks)

            # So far, only its own query can have referenced the CTE.
            cte.recursive = bool(cte.readers)
            ctes = including_itself
        return ctes

    def _bind_select(self, select: exp.Select, ctes: _WithTables, outer: _NameScope | None) -> QueryBlock:
        """Bind one SELECT: first its FROM clause, then its select list, and then the other clauses."""
        windows = select.args.get("windows") or ()
        _require_distinct([window.name for window in windows], ErrorCode.WINDOW_DUPLICATE_NAME, str.lower)

        outer_block = None if outer is None else outer.block
        block = QueryBlock(select, outer_block, ctes)
        block.windows = {window.name.lower(): window for window in windows}
        select.meta[_BINDING_KEY] = block
        self.blocks.append(block)

        scope = _NameScope(block, tables=(), visible=(), outer=outer)
        from_clause = select.args.get("from_")
        if from_clause is not None:
            first_item = self._bind_from_item(from_clause.this, scope)
            joined = self._bind_joins(first_item, select, scope)
            scope = scope.extended_with(joined)
            block.from_ = joined
            block.tables = joined.tables

        self._bind_select_list(block, scope)
        _add_default_order(block)
        self._bind_clauses(block, scope)
        return block

    def _bind_select_list(self, block: QueryBlock, scope: _NameScope) -> None:
        """Bind the select list, and fill in the items, headers and item names of ``block``."""
        select = block.select
        for position, listed in enumerate(select.expressions):
            if isinstance(listed, (exp.Star, exp.Column)) and listed.is_star:
                columns = [column for column in _expand_star(listed, scope) if column.is_in_star]
                block.headers += [column.name for column in columns]
                block.items += map(build_column_node, columns)
                continue

            self._bind_expression(listed, replace(scope, items=_ItemVisibility.IN_QUERIES))

            # After a star, an item's index differs from its position in the statement.
            if isinstance(listed, (exp.Alias, exp.Column)):
                name = listed.alias_or_name.lower()
                block.named.setdefault(name, []).append(len(block.items))
            block.headers.append(_header(select, position))
            block.items.append(listed.unalias())

    def _bind_clauses(self, block: QueryBlock, scope: _NameScope) -> None:
        """Bind WHERE, WINDOW, GROUP BY, HAVING and ORDER BY. The select list must already be bound."""
        clauses = block.select.args

        where = clauses.get("where")
        if where is not None:
            self._bind_expression(where, replace(scope, clause="where clause"))

        for window in block.windows.values():
            self._bind_expression(window, scope)

        group = clauses.get("group")
        if group is not None:
            group_scope = replace(scope, items=_ItemVisibility.BEHIND_COLUMNS, clause="group statement")
            self._bind_group(group, group_scope)

        having = clauses.get("having")
        if having is not None:
            having_scope = replace(scope, items=_ItemVisibility.BEFORE_COLUMNS, clause="having clause")
            self._bind_expression(having, having_scope)

        order = clauses.get("order")
        if order is not None:
            self._bind_order(order, scope)

    def _bind_group(self, group: exp.Expression, scope: _NameScope) -> None:
        """Bind a GROUP BY clause, in which a column takes priority over a select list item's name."""
        for key in map(strip_parentheses, group.expressions):
            item = _key_item(key, scope)
            if item is None:
                self._bind_expression(key, scope)
                continue

            # In `SELECT a + 1 AS a FROM t GROUP BY a`, the key is the column `t.a`.
            matches_one_column = isinstance(key, exp.Column) and len(scope.columns(key.name)) == 1
            if matches_one_column and not _has_same_name(item.node, key):
                self._bind_expression(key, scope)
            else:
                key.meta[_BINDING_KEY] = item

    def _bind_order(self, order: exp.Expression, scope: _NameScope) -> None:
        """Bind an ORDER BY clause.

        A bare name prefers a select list item, whereas a name inside an expression prefers a column.
        """
        scope = replace(scope, items=_ItemVisibility.BEHIND_COLUMNS, clause="order clause")
        for ordered in order.expressions:
            key = strip_parentheses(ordered.this)
            item = _key_item(key, scope)
            if item is None:
                self._bind_expression(ordered, scope)
            else:
                key.meta[_BINDING_KEY] = item

    def _bind_expression(self, root: exp.Expression, scope: _NameScope) -> None:
        """Bind the columns and subqueries in an expression."""
        # HAVING can repeat a GROUP BY expression, as in `GROUP BY a + 1 HAVING a + 1 > 2`, although it cannot
        # name `a` alone. The operands of such a key are bound like the arguments of an aggregate.
        in_having = scope.items is _ItemVisibility.BEFORE_COLUMNS
        group_keys = list_group_keys(scope.block) if in_having else ()

        for node in root.dfs(prune=lambda node: isinstance(node, _SEPARATE_SCOPES) or node in group_keys):
            assert isinstance(node, exp.Expression)
            if isinstance(node, exp.Column):
                node.meta[_BINDING_KEY] = scope.resolve(node)
            elif isinstance(node, exp.Query):
                self.bind_query(node, scope.block.with_tables, scope.of_queries, result_blocks=[])
            elif isinstance(node, exp.Window):
                self._bind_window(node, scope)
            elif isinstance(node, exp.AggFunc) or node in group_keys:
                self._bind_arguments(node, scope)

    def _bind_arguments(self, node: exp.Expression, scope: _NameScope) -> None:
        """Bind the arguments of an aggregate or window function, or of a GROUP BY key used in HAVING."""
        for argument in node.iter_expressions():
            assert isinstance(argument, exp.Expression)
            self._bind_expression(argument, scope.of_arguments)

    def _bind_window(self, node: exp.Window, scope: _NameScope) -> None:
        """Bind ``function() OVER (...)``, or the definition ``name AS (...)`` in the WINDOW clause."""
        is_definition = isinstance(node.this, exp.Identifier)
        if not is_definition:
            _check_window_function_allowed(node.this, scope)
            self._bind_arguments(node.this, scope)

        window_scope = replace(scope, clause="window partition by", window=window_name(node))
        for key in node.args.get("partition_by") or ():
            self._bind_expression(key, window_scope)

        order = node.args.get("order")
        frame = node.args.get("spec")
        for part in (order, frame):
            if part:
                self._bind_expression(part, replace(window_scope, clause="window order by"))

    def _bind_from_item(self, node: exp.Expression, scope: _NameScope) -> FromItem:
        """Bind a FROM clause item and its attached joins.

        ``scope`` contains the preceding tables, which a LATERAL derived table or JSON_TABLE can reference.
        """
        if isinstance(node, (exp.Subquery, exp.Lateral)):
            table = self._bind_derived_table(node, scope)
        elif isinstance(node.this, exp.JSONTable):
            document = node.this.this
            self._bind_expression(document, scope)
            columns = _to_engine_columns([column.name for column in json_columns(node.this)])
            table = TableReference(node.alias, node, scope.block, columns)
        else:
            assert isinstance(node, exp.Table)
            cte = scope.block.with_table(node)
            if cte is None:
                table = self._bind_catalog_table(node, scope.block)
            else:
                table = _bind_cte_reference(node, cte, scope.block)

        # Number the repetitions of an alias, so that it is unique in the generated statement.
        alias = table.alias.lower()
        earlier_count = self._alias_counts[alias]
        self._alias_counts[alias] += 1
        if earlier_count:
            table.engine_alias = f"{table.alias}#{earlier_count}"

        return self._bind_joins(table, node, scope)

    def _bind_derived_table(self, node: exp.Expression, scope: _NameScope) -> TableReference:
        """Bind ``(SELECT ...) AS t`` or ``LATERAL (SELECT ...) AS t``."""
        # Without LATERAL, the query can reference enclosing queries, but not the preceding tables.
        query = node
        outer = scope.outer
        if isinstance(node, exp.Lateral):
            query = node.this
            outer = scope

        result_blocks: list[QueryBlock] = []
        arms = self.bind_query(query, scope.block.with_tables, outer, result_blocks)

        columns = _column_names(node, result_blocks[0].headers)
        reference = TableReference(node.alias, node, scope.block, columns, result_blocks=result_blocks)
        _enable_pushdown(reference, arms)
        return reference

    def _bind_catalog_table(self, node: exp.Table, block: QueryBlock) -> TableReference:
        """Bind the name of a table or view, and add the reference to `tables`."""
        definition = self._look_up_table(node)
        columns = tuple(column.name for column in definition.columns)
        invisible = definition.invisible

        # A view is read as its base table, in which the columns that the view omits are invisible.
        view: ViewDefinition | None = None
        if isinstance(definition, ViewDefinition):
            view = definition
            definition = view.base
            omitted = tuple(column.name for column in definition.columns if column.name not in columns)
            columns += omitted
            invisible = invisible.union(omitted)

        alias = node.alias or node.name
        relation = f"{definition.name.lower()}_{len(self.tables) + 1}"
        reference = TableReference(
            alias, node, block, columns, definition, relation=relation, view=view, invisible=invisible
        )
        self.tables.append(reference)
        return reference

    def _look_up_table(self, node: exp.Table) -> TableDefinition:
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
        if definition is not None:
            return definition

        databases = {name.lower() for name in self._catalog.databases()}
        if database.lower() not in databases:
            raise UnknownDatabase(f"Unknown database '{database}'")
        if database.lower() == "information_schema":
            raise mysql_error(ErrorCode.UNKNOWN_TABLE, node.name.upper())
        raise UnknownTable(f"Table '{database}.{node.name}' doesn't exist")

    def _bind_joins(self, left: FromItem, owner: exp.Expression, scope: _NameScope) -> FromItem:
        """Resolve the JOIN clauses of the node ``owner``, and return their tables joined to ``left``."""
        for node in owner.args.get("joins") or ():
            right = self._bind_from_item(node.this, scope.extended_with(left))
            left = self._bind_join(node, left, right, scope)
        return left

    def _bind_join(self, node: exp.Join, left: FromItem, right: FromItem, scope: _NameScope) -> Join:
        """Join two bound operands, and bind the condition that ON, USING or NATURAL specifies."""
        tables = (*left.tables, *right.tables)
        _require_distinct([table.alias for table in tables], ErrorCode.NONUNIQ_TABLE)

        visible = [*left.visible, *right.visible]
        join = Join(left, right, side=node.side.lower(), on=node.args.get("on"), visible=visible)
        for table in join.optional:
            table.optional = True

        using = node.args.get("using")
        is_natural = bool(node.method)
        if using:
            _merge_columns(join, [column.name for column in using])
        elif is_natural:
            _merge_columns(join, _list_shared_names(left, right))
        elif join.on is not None:
            # Within this block, ON can reference only the operands of its own join.
            on_scope = _NameScope(scope.block, join.tables, join.visible, scope.outer, clause="on clause")
            self._bind_expression(join.on, on_scope)
        return join


def _bind_cte_reference(node: exp.Table, cte: CommonTable, block: QueryBlock) -> TableReference:
    """Bind a table name that refers to ``cte``, and add the reference to the CTE's readers."""
    if not cte.result_blocks:
        # The CTE references itself before a non-recursive part has defined its columns.
        if isinstance(cte.node.this, exp.Union):
            raise mysql_error(ErrorCode.CTE_RECURSIVE_REQUIRES_NONRECURSIVE_FIRST, cte.node.alias)
        raise mysql_error(ErrorCode.CTE_RECURSIVE_REQUIRES_UNION, cte.node.alias)

    alias = node.alias or node.name
    reference = TableReference(
        alias, node, block, cte.columns, with_table=cte, result_blocks=cte.result_blocks
    )
    cte.readers.append(reference)
    return reference


def _merge_columns(join: Join, names: Sequence[str]) -> None:
    """Apply ``USING (names)`` to ``join``: compare each pair of columns, and make it visible only once."""
    equalities = []
    merged: set[BoundColumn] = set()
    for name in names:
        left = _find_join_column(join.left, name)
        right = _find_join_column(join.right, name)
        equalities.append(exp.EQ(this=build_column_node(left), expression=build_column_node(right)))
        merged.update((left, right))

    # A NATURAL join without shared columns is a cross join.
    join.on = join_with_and(equalities) if equalities else exp.true()

    # A RIGHT JOIN is a LEFT JOIN with swapped operands, so its column order is swapped too.
    first, second = join.left, join.right
    if join.side == "right":
        first, second = second, first

    shared = [column for column in first.visible if column in merged]
    others = [column for column in (*first.visible, *second.visible) if column not in merged]
    join.visible = shared + others


def _add_default_order(block: QueryBlock) -> None:
    """Apply the default order of a view if the SELECT lists its rows without an ORDER BY clause."""
    table = next((table for table in block.tables if table.view and table.view.default_order), None)
    if table is None:
        return
    assert table.view is not None

    select = block.select
    if select.args.get("order") or select.args.get("distinct") or aggregates(select):
        return

    keys = []
    for name, last_value in table.view.default_order:
        key: exp.Expression = build_column_node(BoundColumn(table, name))
        if last_value is not None:
            # FALSE sorts before TRUE, so the rows with this value come last.
            key = exp.EQ(this=key, expression=exp.Literal.string(last_value))
        keys.append(exp.Ordered(this=key, nulls_first=True))
    select.set("order", exp.Order(expressions=keys))


def _enable_pushdown(table: TableReference, arms: Sequence[QueryBlock]) -> None:
    """Record that filters on the derived table ``table`` can be pushed down to the SELECTs in ``arms``.

    ``table`` must be the only consumer of their rows.
    """
    table.arms = arms
    for arm in arms:
        arm.derived = table


def json_columns(node: exp.Expression) -> Iterator[exp.Expression]:
    """Yield the column definitions of a JSON_TABLE in order, flattening NESTED clauses."""
    schema = node.args.get("nested_schema") or node.args["schema"]
    for column in schema.expressions:
        if column.args.get("nested_schema"):
            yield from json_columns(column)
        else:
            yield column


def _key_item(node: exp.Expression, scope: _NameScope) -> ListItem | None:
    """Return the select list item that a GROUP BY or ORDER BY key may refer to, or None.

    Only a position or an unqualified name can refer to an item.

    Raises:
        UnknownColumn: If the position is out of range (1054).
    """
    if isinstance(node, exp.Literal) and node.is_int:
        position = int(node.name)
        if not 1 <= position <= len(scope.block.items):
            raise unknown_column(node.name, "", scope.clause)
        return ListItem(scope.block, at=position - 1)

    if isinstance(node, exp.Column) and not node.table:
        return scope.block.item(node.name, scope.clause)
    return None


def _check_item_reference(item: ListItem, node: exp.Column, scope: _NameScope) -> None:
    """Check that the select list item ``item`` can be referenced from ``scope``.

    Raises:
        SqlError: If a subquery references an aggregate (1247), or if a subquery or HAVING references a window
            function (3594).
    """
    in_subquery = item.block is not scope.block
    if in_subquery and has_aggregate(item.node):
        raise mysql_error(ErrorCode.ILLEGAL_REFERENCE, node.name, "reference to group function")

    in_having = scope.clause == "having clause"
    if (in_subquery or in_having) and item.node.find(exp.Window) is not None:
        raise mysql_error(ErrorCode.WINDOW_INVALID_WINDOW_FUNC_ALIAS_USE, node.name)


def _check_set_operation_order(order: exp.Expression) -> None:
    """Validate the ORDER BY clause of a set operation such as UNION.

    Raises:
        SqlError: If a key is a table-qualified column (1250) or contains an aggregate (3028).
    """
    for position, ordered in enumerate(order.expressions, start=1):
        key = strip_parentheses(ordered.this)
        if isinstance(key, exp.Column) and key.table:
            raise mysql_error(ErrorCode.TABLENAME_NOT_ALLOWED_HERE, key.table)
        if has_aggregate(key):
            raise mysql_error(ErrorCode.AGGREGATE_ORDER_FOR_UNION, position)


def _check_window_function_allowed(function: exp.Func, scope: _NameScope) -> None:
    """Check that a window function is allowed in ``scope``.

    Raises:
        SqlError: If it is inside a window specification (3595) or in another invalid position (3593).
    """
    if scope.window:
        raise mysql_error(ErrorCode.WINDOW_NESTED_WINDOW_FUNC_USE_IN_WINDOW_SPEC, scope.window)

    in_arguments = scope.window is not None
    if in_arguments or scope.clause not in ("field list", "order clause"):
        name = function.name if isinstance(function.this, str) else function.sql_name()
        raise mysql_error(ErrorCode.WINDOW_INVALID_WINDOW_FUNC_USE, name.lower())


def window_name(node: exp.Expression) -> str:
    """Return a window's name as it appears in error messages."""
    if isinstance(node.this, exp.Identifier):
        return node.name

    # `OVER w` uses the window `w`, whereas `OVER (w ORDER BY a)` defines a new one.
    referenced = node.args.get("alias")
    has_own_clauses = any(node.args.get(part) for part in ("partition_by", "order", "spec"))
    if referenced is None or has_own_clauses:
        return "<unnamed window>"
    return str(referenced.name)


def _has_same_name(item: exp.Expression, node: exp.Expression) -> bool:
    """Return whether ``item`` is a column reference with the same name as ``node``, ignoring case."""
    return isinstance(item, exp.Column) and item.name.lower() == node.name.lower()


def is_same_expression(one: exp.Expression, other: exp.Expression) -> bool:
    """Return whether two expressions are identical or refer to the same column."""
    if one == other:
        return True

    column = get_column(one)
    return column is not None and column == get_column(other)


def _list_shared_names(left: FromItem, right: FromItem) -> list[str]:
    """Return the names of the columns that ``left NATURAL JOIN right`` compares."""
    left_names = {column.name.lower() for column in left.visible if column.is_in_star}
    right_names = [column.name for column in right.visible if column.is_in_star]
    return [name for name in right_names if name.lower() in left_names]


def _find_join_column(operand: FromItem, name: str) -> BoundColumn:
    """Return the column ``name`` from one operand of a USING or NATURAL join.

    Raises:
        SqlError: If the column is unknown (1054) or ambiguous (1052).
    """
    matches = [column for column in operand.visible if column == column.table.column(name)]
    if not matches:
        raise unknown_column(name, "", "from clause")
    if len(matches) > 1:
        raise mysql_error(ErrorCode.NON_UNIQ_ERROR, name, "from clause")
    return matches[0]


def build_column_node(column: BoundColumn) -> exp.Column:
    """Build a column reference node that is bound to ``column``."""
    node = exp.Column(this=exp.to_identifier(column.name), table=exp.to_identifier(column.table.alias))
    node.meta[_BINDING_KEY] = column
    return node


def _expand_star(star: exp.Expression, scope: _NameScope) -> Sequence[BoundColumn]:
    """Return the columns that ``*`` or ``table.*`` covers, including the invisible ones."""
    if isinstance(star, exp.Column):
        by_alias = {table.alias: table for table in scope.tables}
        table = _find_by_name(by_alias, star.table)
        if table is None:
            raise mysql_error(ErrorCode.BAD_TABLE_ERROR, star.table)
        return table.visible

    if not scope.tables:
        raise mysql_error(ErrorCode.NO_TABLES_USED)
    return scope.visible


def _header(select: exp.Select, at: int) -> str:
    """Return the result column name of the select list item at index ``at``."""
    header = column_header(select, at)
    item = select.expressions[at]
    if isinstance(item, exp.Alias):
        return header

    # MySQL merges a derived table that needs no materialization, and uses the underlying column.
    column = get_column(item.unnest())
    while column is not None and column.table.definition is None:
        derived = column.table
        if len(derived.result_blocks) != 1:
            return header

        (block,) = derived.result_blocks
        if not block.is_transparent or block.select.args.get("distinct"):
            return header
        column = get_column(block.items[derived.columns.index(column.name)])

    if column is None or column.table.definition is None:
        return header

    # Some system tables replace the query's capitalization with their own.
    is_same_name = column.name.lower() == header.lower()
    if is_same_name and column.table.definition.names_columns:
        return column.name
    return header


def list_group_keys(block: QueryBlock) -> list[exp.Expression]:
    """Return the GROUP BY expressions, replacing references to select list items with the items."""
    group = block.select.args.get("group")
    if group is None:
        return []

    keys = []
    for key in map(strip_parentheses, group.expressions):
        item = list_item(key)
        if item is None:
            keys.append(key)
        else:
            keys.append(strip_parentheses(item.node))
    return keys
