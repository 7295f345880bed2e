"""Binds the names of a query: which table and column each of them means.

As in MySQL, a *query block* is one SELECT, and a *table reference* one entry of its FROM clause. What a name
means is kept at its node, and copies of the node have it too: `column_of`, `list_item`, `block_of`.

MySQL manual: JOIN Clause; Lateral Derived Tables; WITH (Common Table Expressions); Identifier Qualifiers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Final, Self, TypeAlias, TypeVar

from sqlglot import exp

from z4sql.sql.context import Catalog
from z4sql.sql.errors import (
    NoDatabase,
    UnknownColumn,
    UnknownDatabase,
    UnknownTable,
    mysql_error,
    unsupported,
)
from z4sql.sql.parser.nodes import (
    aggregates,
    all_of,
    bare,
    column_header,
    conjuncts,
    has_aggregate,
    is_within,
)
from z4sql.sql.values.types import TableDefinition

_MEANING: Final = "meaning"
"""Key in the ``meta`` of a node: the column, the item, the query block or the table that it stands for."""


class _Shared:
    """A meaning, which nodes have in common with their copies."""

    __slots__ = ()

    def __deepcopy__(self, _: object) -> Self:
        return self


@dataclass(slots=True, eq=False)
class QueryBlock(_Shared):
    """One SELECT. ``outer``: the block whose rows it sees."""

    select: exp.Select
    outer: QueryBlock | None
    with_tables: Mapping[str, WithTable]
    """Those that it sees, by name."""
    derived: TableReference | None = None
    """The table reference whose rows are its rows, so that filters commute."""
    tables: tuple[TableReference, ...] = ()
    from_: FromItem | None = None
    windows: Mapping[str, exp.Expression] = field(default_factory=dict)
    """Of the WINDOW clause, by name in lower case."""
    headers: list[str] = field(default_factory=list)
    """What the columns of its result are called."""
    items: list[exp.Expression] = field(default_factory=list)
    """The select list without aliases, and with columns in the places of ``*``."""
    named: dict[str, list[int]] = field(default_factory=dict)
    """The places of the items that have a name, by that in lower case."""

    def item(self, name: str, clause: str) -> ListItem | None:
        """The item of the select list that is called so. :raises SqlError: several are, and differ (1052)"""
        first, *others = self.named.get(name.lower(), [-1])
        if any(not _is_same(self.items[at], self.items[first]) for at in others):
            raise mysql_error(1052, name, clause)
        return None if first < 0 else ListItem(self, first)

    def with_table(self, node: exp.Table) -> WithTable | None:
        """What ``node`` names, if that is one of a WITH clause."""
        return None if node.db else _called(self.with_tables, node.name)

    @property
    def has_totals(self) -> bool:
        """Whether some rows are totals of others: GROUP BY ... WITH ROLLUP."""
        group = self.select.args.get("group")
        return group is not None and bool(group.args.get("rollup"))

    @property
    def is_transparent(self) -> bool:
        """Whether a condition on its output columns may be applied to its input rows."""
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
    """A table as a FROM clause names it: one of the catalog, of a WITH clause, or a query of its own.

    ``shown``: all query blocks whose rows it can show; of ``arms``, filters commute with it.
    """

    alias: str
    node: exp.Expression
    block: QueryBlock
    columns: tuple[str, ...]
    definition: TableDefinition | None = None
    with_table: WithTable | None = None
    shown: Sequence[QueryBlock] = ()
    arms: Sequence[QueryBlock] = ()
    relation: str = ""
    """Of a table of the catalog: its name for the engine."""
    optional: bool = False
    """Whether it is the side of an outer join that may have no row."""
    engine_alias: str = ""

    def __post_init__(self) -> None:
        self.engine_alias = self.alias

    @property
    def tables(self) -> tuple[TableReference, ...]:
        return (self,)

    @property
    def visible(self) -> list[BoundColumn]:
        """All columns, in the order of ``*``."""
        return [BoundColumn(self, name) for name in self.columns]

    def column(self, name: str) -> BoundColumn | None:
        """The column of that name, which has no case."""
        if self.definition is not None:
            found = self.definition.column(name)
            return None if found is None else BoundColumn(self, found.name)
        wanted = name.lower()
        return next((BoundColumn(self, each) for each in self.columns if each.lower() == wanted), None)


@dataclass(slots=True, frozen=True)
class BoundColumn(_Shared):
    """A column of a table reference, by its name as it is spelled there."""

    table: TableReference
    name: str


@dataclass(slots=True, frozen=True)
class ListItem(_Shared):
    """An item of a select list, which its name or its position stands for."""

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
    """``visible``: the columns that names without a table mean, in the order of ``*``.

    ``on`` also says what USING and NATURAL ask for; their columns are visible once. ``side``: left, right, or
    empty for an inner join.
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
        """The tables that may have no row."""
        return {"left": self.right.tables, "right": self.left.tables}.get(self.side, ())


FromItem: TypeAlias = "TableReference | Join"
_WithTables: TypeAlias = "Mapping[str, WithTable]"


@dataclass(slots=True, eq=False)
class WithTable(_Shared):
    """One table of a WITH clause. ``recursive``: whether it reads itself."""

    node: exp.CTE
    engine_name: str
    shown: list[QueryBlock] = field(default_factory=list)
    arms: list[QueryBlock] = field(default_factory=list)
    readers: list[TableReference] = field(default_factory=list)
    recursive: bool = False

    @property
    def columns(self) -> tuple[str, ...]:
        """:raises SqlError: as `_column_names`; none are known before its first query block is."""
        return _column_names(self.node, self.shown[0].headers) if self.shown else ()


@dataclass(slots=True, frozen=True)
class BoundQuery:
    """``tables``: the references to tables of the catalog."""

    query: exp.Expression
    blocks: Sequence[QueryBlock]
    tables: Sequence[TableReference]


def bind(query: exp.Expression, catalog: Catalog, database: str | None) -> BoundQuery:
    """Bind all names of ``query``, whose nodes keep what is found out.

    :raises NoDatabase: :raises UnknownDatabase: :raises UnknownTable:
    :raises SqlError: names of nothing (1054) or of several things (1052), ``*`` of nothing, or a window
        function where none may stand (3593, 3595)
    """
    binder = _Binder(catalog, database)
    binder.query(query, {}, None, [])
    for table in binder.with_tables:
        if len(table.readers) == 1 and not table.recursive:
            # Read once, and not by itself: then it is the same as a derived table.
            _derive(table.readers[0], table.arms)
    return BoundQuery(query, binder.blocks, binder.tables)


def list_item(node: exp.Expression) -> ListItem | None:
    """The item of a select list that a name stands for, or a position in GROUP BY or ORDER BY."""
    found = node.meta.get(_MEANING) if isinstance(node, (exp.Column, exp.Literal)) else None
    return found if isinstance(found, ListItem) else None


def column_of(node: exp.Expression) -> BoundColumn | None:
    """The column that ``node`` is, if it is one."""
    found = node.meta.get(_MEANING) if isinstance(node, (exp.Column, exp.Literal)) else None
    if isinstance(found, ListItem):
        return column_of(found.node)
    return found if isinstance(found, BoundColumn) else None


def block_of(select: exp.Expression) -> QueryBlock:
    """What a SELECT is."""
    found: QueryBlock = select.meta[_MEANING]
    return found


def output_of(query: exp.Expression) -> TableReference:
    """The result of a query expression with an ORDER BY of its own, whose columns that names."""
    found: TableReference = query.meta[_MEANING]
    return found


def with_table_of(node: exp.CTE) -> WithTable:
    """What an entry of a WITH clause is."""
    found: WithTable = node.meta[_MEANING]
    return found


_Named = TypeVar("_Named")


def _called(things: Mapping[str, _Named], name: str) -> _Named | None:
    """What has that name; where nothing has, what has it but for the case."""
    if name in things:
        return things[name]
    return next((each for known, each in things.items() if known.lower() == name.lower()), None)


def unique_names(names: Sequence[str]) -> list[str]:
    """Names for the engine, each once."""
    seen: set[str] = set()
    unique = []
    for position, name in enumerate(names):
        unique.append(name if name.lower() not in seen and name else f"{name}#{position}")
        seen.add(unique[-1].lower())
    return unique


def _column_names(node: exp.Expression, own: Sequence[str]) -> tuple[str, ...]:
    """Those of a derived table: as its alias says, or else its query's ``own``.

    :raises SqlError: there are more or fewer columns (1353), or two with one name (1060)
    """
    given = [column.name for column in node.args["alias"].args.get("columns") or ()]
    if given and len(given) != len(own):
        raise mysql_error(1353)
    return _distinct(given or own)


def _distinct(names: Sequence[str]) -> tuple[str, ...]:
    """:raises SqlError: two columns have one name (1060)"""
    _require_distinct(names, 1060, str.lower)
    return tuple(unique_names(names))


def _require_distinct(names: Sequence[str], code: int, spelled: Callable[[str], str] = str) -> None:
    """:raises SqlError: the error of that number, for a name that is there twice"""
    seen: set[str] = set()
    for name in names:
        if spelled(name) in seen:
            raise mysql_error(code, name)
        seen.add(spelled(name))


def unknown_column(name: str, table: str, clause: str = "field list") -> UnknownColumn:
    shown = f"{table}.{name}" if table else name
    return UnknownColumn(f"Unknown column '{shown}' in '{clause}'")


class _Items(Enum):
    """Which names may mean items of the select list: none, those in subqueries, or all."""

    HIDDEN = auto()
    IN_QUERIES = auto()
    BEHIND_COLUMNS = auto()
    BEFORE_COLUMNS = auto()


@dataclass(slots=True, frozen=True)
class _Names:
    """What can be named at some place of ``block``; what is not found there is looked for in ``outer``."""

    block: QueryBlock
    tables: Sequence[TableReference]
    visible: Sequence[BoundColumn]
    outer: _Names | None
    items: _Items = _Items.HIDDEN
    clause: str = "field list"
    window: str | None = None
    """The window in whose specification this is, by name; empty in what an aggregate or a window function is
    given."""

    def meaning(self, node: exp.Column) -> BoundColumn | ListItem:
        """:raises SqlError: nothing is called so (1054), or several things are (1052)"""
        found = self._find(node)
        if isinstance(found, ListItem):
            _require_nameable(found, node, self)
            return found
        if len(found) > 1:
            raise mysql_error(1052, node.name, self.clause)
        if not found or (self.items is _Items.BEFORE_COLUMNS and not self._is_grouped(found[0])):
            raise unknown_column(node.name, node.table, self.clause)
        return found[0]

    @property
    def of_queries(self) -> _Names:
        """What a subquery sees."""
        return self if self.items is _Items.HIDDEN else replace(self, items=_Items.BEHIND_COLUMNS)

    @property
    def of_arguments(self) -> _Names:
        """What an aggregate or a window function is given: columns."""
        items = _Items.BEHIND_COLUMNS if self.items is _Items.BEFORE_COLUMNS else self.items
        return replace(self, items=items, window="")

    def columns(self, name: str) -> tuple[BoundColumn, ...]:
        """The columns of this block that are called so."""
        columns = [column for each in self.tables if (column := each.column(name)) is not None]
        return tuple(column for column in columns if column in self.visible)

    def _is_grouped(self, column: BoundColumn) -> bool:
        """Whether HAVING sees a column: of this block, those that the select list or GROUP BY names."""
        named = map(column_of, (*self.block.items, *_group_keys(self.block)))
        return column.table not in self.tables or column in named

    def _find(self, node: exp.Column) -> tuple[BoundColumn, ...] | ListItem:
        """The columns of that name, as near as there are any; names of tables have a case if one needs it."""
        if not node.table:
            found = self.columns(node.name)
            is_first = self.items is _Items.BEFORE_COLUMNS
            if is_first or (self.items is _Items.BEHIND_COLUMNS and not found):
                item = self.block.item(node.name, self.clause)
                if item is not None:
                    return item
            return found if found or self.outer is None else self.outer._find(node)
        for names in (self._called(node.table), self._called(node.table.lower(), str.lower)):
            for table in names:
                column = table.column(node.name)
                if column is not None:
                    return (column,)
        return ()

    def _called(self, alias: str, spelled: Callable[[str], str] = str) -> Iterator[TableReference]:
        """The tables that are called so, the nearest first."""
        yield from (each for each in self.tables if spelled(each.alias) == alias)
        if self.outer is not None:
            yield from self.outer._called(alias, spelled)

    def beside(self, item: FromItem) -> _Names:
        """The same with what ``item`` has."""
        tables, visible = (*self.tables, *item.tables), (*self.visible, *item.visible)
        return _Names(self.block, tables, visible, self.outer)


_APART: Final = (exp.Query, exp.AggFunc, exp.Window)
"""Where other names are seen."""


class _Binder:
    """Walks over a query once."""

    def __init__(self, catalog: Catalog, database: str | None) -> None:
        self._catalog = catalog
        self._database = database
        self.blocks: list[QueryBlock] = []
        self.tables: list[TableReference] = []
        self.with_tables: list[WithTable] = []
        self._spelled: dict[str, list[str]] = {}
        """Names of tables by what they are in lower case, which is all that the engine tells apart."""

    def _engine_name(self, name: str) -> str:
        """One that no other name has, whatever the case."""
        spelled = self._spelled.setdefault(name.lower(), [])
        if name not in spelled:
            spelled.append(name)
        at = spelled.index(name)
        return f"{name}#{at}" if at else name

    def query(
        self, node: exp.Expression, known: _WithTables, outer: _Names | None, shown: list[QueryBlock]
    ) -> list[QueryBlock]:
        """Bind a query of any shape. Returns the blocks whose rows are its rows, so that filters commute.

        ``known``: the tables of WITH clauses around it. ``shown`` takes all that its rows can come from.
        """
        with_ = node.args.get("with_")
        if with_ is not None:
            known = self._with(with_, known, outer)
        if isinstance(node, exp.Select):
            shown.append(self._select(node, known, outer))
            return shown[-1:]
        first = len(shown)
        arms = self.query(node.this, known, outer, shown)
        if isinstance(node, exp.SetOperation):
            arms += self.query(node.expression, known, outer, shown)
        order = node.args.get("order")
        if order is not None:
            if isinstance(node.parent, exp.CTE) and with_table_of(node.parent).readers:
                raise unsupported("ORDER BY over UNION in recursive Common Table Expression", by="MySQL")
            # It names the result, of whose rows no WHERE of a part is TRUE.
            block = QueryBlock(exp.Select(), None if outer is None else outer.block, known)
            columns = tuple(unique_names(shown[first].headers))
            output = TableReference("set_", node, block, columns, shown=shown[first:])
            _require_of_result(order)
            node.meta[_MEANING] = output
            block.tables = output.tables
            for at, column in enumerate(output.visible):
                block.items.append(_named(column))
                block.headers.append(column.name)
                block.named[column.name.lower()] = [at]
            self._order(order, _Names(block, output.tables, output.visible, outer))
        return [] if node.args.get("limit") or node.args.get("offset") else arms

    def _with(self, clause: exp.Expression, known: _WithTables, outer: _Names | None) -> _WithTables:
        """``known`` with the tables of a WITH clause; each sees those before it."""
        _require_distinct([node.alias for node in clause.expressions], 1066)
        for node in clause.expressions:
            name = node.alias
            table = node.meta[_MEANING] = WithTable(node, self._engine_name(name))
            self.with_tables.append(table)
            before, known = known, {**known, name: table}
            seen = known if clause.args.get("recursive") else before
            table.arms = self.query(node.this, seen, outer, table.shown)
            table.recursive = bool(table.readers)
        return known

    def _select(self, select: exp.Select, known: _WithTables, outer: _Names | None) -> QueryBlock:
        windows = select.args.get("windows") or ()
        _require_distinct([each.name for each in windows], 3591, str.lower)
        block = QueryBlock(select, None if outer is None else outer.block, known)
        block.windows = {each.name.lower(): each for each in windows}
        select.meta[_MEANING] = block
        self.blocks.append(block)
        names = _Names(block, (), (), outer)
        start = select.args.get("from_")
        if start is not None:
            item = self._joined(self._from_item(start.this, names), select, names)
            names = names.beside(item)
            block.from_, block.tables = item, item.tables
        for at, listed in enumerate(select.expressions):
            if isinstance(listed, (exp.Star, exp.Column)) and listed.is_star:
                columns = _starred(listed, names)
                block.headers += [column.name for column in columns]
                block.items += map(_named, columns)
                continue
            self._expression(listed, replace(names, items=_Items.IN_QUERIES))
            if isinstance(listed, (exp.Alias, exp.Column)):
                block.named.setdefault(listed.alias_or_name.lower(), []).append(len(block.items))
            block.headers.append(_header(select, at))
            block.items.append(listed.unalias())
        where, group, having, order = map(select.args.get, ("where", "group", "having", "order"))
        if where is not None:
            self._expression(where, replace(names, clause="where clause"))
        for window in block.windows.values():
            self._expression(window, names)
        if group is not None:
            self._group(group, replace(names, items=_Items.BEHIND_COLUMNS, clause="group statement"))
        if having is not None:
            within = replace(names, items=_Items.BEFORE_COLUMNS, clause="having clause")
            self._expression(having, within)
        if order is not None:
            self._order(order, names)
        return block

    def _group(self, group: exp.Expression, names: _Names) -> None:
        """GROUP BY: a column wins over the name of an item."""
        for each in map(bare, group.expressions):
            item = _key_item(each, names)
            is_hidden = isinstance(each, exp.Column) and len(names.columns(each.name)) == 1
            if item is None or (is_hidden and not _is_called(item.node, each)):
                self._expression(each, names)
            else:
                each.meta[_MEANING] = item

    def _order(self, order: exp.Expression, names: _Names) -> None:
        """ORDER BY: a name alone means an item first, and inside of expressions a column."""
        names = replace(names, items=_Items.BEHIND_COLUMNS, clause="order clause")
        for each in order.expressions:
            item = _key_item(bare(each.this), names)
            if item is None:
                self._expression(each, names)
            else:
                bare(each.this).meta[_MEANING] = item

    def _expression(self, node: exp.Expression, names: _Names) -> None:
        """Bind the columns of an expression, and the queries in it, which see the same names."""
        keys = _group_keys(names.block) if names.items is _Items.BEFORE_COLUMNS else ()
        for each in node.dfs(prune=lambda each: isinstance(each, _APART) or each in keys):
            assert isinstance(each, exp.Expression)
            if isinstance(each, exp.Column):
                each.meta[_MEANING] = names.meaning(each)
            elif isinstance(each, exp.Query):
                self.query(each, names.block.with_tables, names.of_queries, [])
            elif isinstance(each, exp.Window):
                self._window(each, names)
            elif isinstance(each, exp.AggFunc) or each in keys:
                self._arguments(each, names)

    def _arguments(self, node: exp.Expression, names: _Names) -> None:
        """Those of an aggregate or a window function; in HAVING also the parts of a key of GROUP BY."""
        for each in node.iter_expressions():
            assert isinstance(each, exp.Expression)
            self._expression(each, names.of_arguments)

    def _window(self, node: exp.Window, names: _Names) -> None:
        """A window function, or an entry of the WINDOW clause."""
        if not isinstance(node.this, exp.Identifier):
            _require_windows(node.this, names)
            self._arguments(node.this, names)
        within = replace(names, clause="window partition by", window=window_name(node))
        for each in node.args.get("partition_by") or ():
            self._expression(each, within)
        for each in filter(None, map(node.args.get, ("order", "spec"))):
            self._expression(each, replace(within, clause="window order by"))

    def _from_item(self, node: exp.Expression, names: _Names) -> FromItem:
        """A table with the joins of its own. ``names``: what stands before it, which LATERAL sees."""
        if isinstance(node, (exp.Subquery, exp.Lateral)):
            item = self._derived(node, names)
        elif isinstance(node.this, exp.JSONTable):
            self._expression(node.this.this, names)
            columns = _distinct([column.name for column in json_columns(node.this)])
            item = TableReference(node.alias, node, names.block, columns)
        else:
            assert isinstance(node, exp.Table)
            item = self._table(node, names.block)
        item.engine_alias = self._engine_name(item.alias)
        return self._joined(item, node, names)

    def _derived(self, node: exp.Expression, names: _Names) -> TableReference:
        shown: list[QueryBlock] = []
        query, seen = (node.this, names) if isinstance(node, exp.Lateral) else (node, names.outer)
        arms = self.query(query, names.block.with_tables, seen, shown)
        columns = _column_names(node, shown[0].headers)
        reference = TableReference(node.alias, node, names.block, columns, shown=shown)
        _derive(reference, arms)
        return reference

    def _table(self, node: exp.Table, block: QueryBlock) -> TableReference:
        alias = node.alias or node.name
        table = block.with_table(node)
        if table is not None:
            if not table.shown:
                # It reads itself before a part of it tells what there is.
                raise mysql_error(3574 if isinstance(table.node.this, exp.Union) else 3573, table.node.alias)
            reference = TableReference(alias, node, block, table.columns, with_table=table, shown=table.shown)
            table.readers.append(reference)
            return reference
        definition = self._definition(node)
        columns = tuple(column.name for column in definition.columns)
        relation = f"{definition.name.lower()}_{len(self.tables) + 1}"
        self.tables.append(TableReference(alias, node, block, columns, definition, relation=relation))
        return self.tables[-1]

    def _definition(self, node: exp.Table) -> TableDefinition:
        """:raises NoDatabase: :raises UnknownDatabase: :raises UnknownTable:"""
        database = node.db or self._database
        if not database:
            raise NoDatabase()
        definition = self._catalog.table(database, node.name)
        if definition is None:
            known = {each.lower() for each in self._catalog.databases()}
            if database.lower() not in known:
                raise UnknownDatabase(f"Unknown database '{database}'")
            if database.lower() == "information_schema":
                raise mysql_error(1109, node.name.upper())
            raise UnknownTable(f"Table '{database}.{node.name}' doesn't exist")
        return definition

    def _joined(self, left: FromItem, owner: exp.Expression, names: _Names) -> FromItem:
        """``left`` with the joins of ``owner``."""
        for node in owner.args.get("joins") or ():
            left = self._join(node, left, self._from_item(node.this, names.beside(left)), names)
        return left

    def _join(self, node: exp.Join, left: FromItem, right: FromItem, names: _Names) -> Join:
        _require_distinct([each.alias for each in (*left.tables, *right.tables)], 1066)
        join = Join(left, right, node.side.lower(), node.args.get("on"), [*left.visible, *right.visible])
        for each in join.optional:
            each.optional = True
        using = node.args.get("using")
        if using or node.method:
            wanted = [each.name for each in using] if using else _shared(left, right)
            pairs = [(_common(left, name), _common(right, name)) for name in wanted]
            equal = [exp.EQ(this=_named(one), expression=_named(other)) for one, other in pairs]
            join.on = all_of(equal) if equal else exp.true()
            # RIGHT JOIN is the LEFT JOIN of its operands the other way round, and its columns come so too.
            first, second = (right, left) if join.side == "right" else (left, right)
            both = {column for pair in pairs for column in pair}
            others = [column for column in (*first.visible, *second.visible) if column not in both]
            join.visible = [*(column for column in first.visible if column in both), *others]
        elif join.on is not None:
            # ON sees the operands of its own join.
            seen = _Names(names.block, join.tables, join.visible, names.outer, clause="on clause")
            self._expression(join.on, seen)
        return join


def _derive(table: TableReference, arms: Sequence[QueryBlock]) -> None:
    """Note that the rows of ``arms`` are those of ``table``, and nobody else's."""
    table.arms = arms
    for arm in arms:
        arm.derived = table


def json_columns(node: exp.Expression) -> Iterator[exp.Expression]:
    """The columns of JSON_TABLE, those of nested clauses in their places."""
    for column in (node.args.get("nested_schema") or node.args["schema"]).expressions:
        if column.args.get("nested_schema"):
            yield from json_columns(column)
        else:
            yield column


def _key_item(node: exp.Expression, names: _Names) -> ListItem | None:
    """The item that a key of GROUP BY or ORDER BY may mean, which is a position or a name alone.

    :raises UnknownColumn: there is no such position (1054)
    """
    if isinstance(node, exp.Literal) and node.is_int:
        at = int(node.name) - 1
        if not 0 <= at < len(names.block.items):
            raise unknown_column(node.name, "", names.clause)
        return ListItem(names.block, at)
    is_name = isinstance(node, exp.Column) and not node.table
    return names.block.item(node.name, names.clause) if is_name else None


def _require_nameable(item: ListItem, node: exp.Column, names: _Names) -> None:
    """:raises SqlError: an aggregate inside of a query (1247), a window function there or in HAVING (3594)"""
    is_inside = item.block is not names.block
    if is_inside and has_aggregate(item.node):
        raise mysql_error(1247, node.name, "reference to group function")
    if (is_inside or names.clause == "having clause") and item.node.find(exp.Window) is not None:
        raise mysql_error(3594, node.name)


def _require_of_result(order: exp.Expression) -> None:
    """ORDER BY of a UNION. :raises SqlError: a column by its table (1250), an aggregate (3028)"""
    for at, each in enumerate(order.expressions, 1):
        node = bare(each.this)
        if isinstance(node, exp.Column) and node.table:
            raise mysql_error(1250, node.table)
        if has_aggregate(node):
            raise mysql_error(3028, at)


def _require_windows(function: exp.Func, names: _Names) -> None:
    """:raises SqlError: no window function may stand here (3593), or none inside of a window (3595)"""
    if names.window:
        raise mysql_error(3595, names.window)
    if names.window is not None or names.clause not in ("field list", "order clause"):
        name = function.name if isinstance(function.this, str) else function.sql_name()
        raise mysql_error(3593, name.lower())


def window_name(node: exp.Expression) -> str:
    """Of a window, as errors show it."""
    if isinstance(node.this, exp.Identifier):
        return node.name
    own = any(node.args.get(part) for part in ("partition_by", "order", "spec"))
    alias = node.args.get("alias")
    return "<unnamed window>" if alias is None or own else str(alias.name)


def _is_called(item: exp.Expression, node: exp.Expression) -> bool:
    """Whether an item is the column of that name."""
    return isinstance(item, exp.Column) and item.name.lower() == node.name.lower()


def _is_same(one: exp.Expression, other: exp.Expression) -> bool:
    """Whether two items are one expression, or one column."""
    column = column_of(one)
    return one == other or (column is not None and column == column_of(other))


def _shared(left: FromItem, right: FromItem) -> list[str]:
    earlier = {column.name.lower() for column in left.visible}
    return [column.name for column in right.visible if column.name.lower() in earlier]


def _common(side: FromItem, name: str) -> BoundColumn:
    """:raises SqlError: no column of that name (1054), or several (1052)"""
    found = [column for column in side.visible if column == column.table.column(name)]
    if not found:
        raise unknown_column(name, "", "from clause")
    if len(found) > 1:
        raise mysql_error(1052, name, "from clause")
    return found[0]


def _named(column: BoundColumn) -> exp.Column:
    """A name for ``column``."""
    node = exp.Column(this=exp.to_identifier(column.name), table=exp.to_identifier(column.table.alias))
    node.meta[_MEANING] = column
    return node


def _starred(star: exp.Expression, names: _Names) -> Sequence[BoundColumn]:
    """The columns of ``*`` or ``table.*``."""
    if isinstance(star, exp.Column):
        table = _called({each.alias: each for each in names.tables}, star.table)
        if table is None:
            raise mysql_error(1051, star.table)
        return table.visible
    if not names.tables:
        raise mysql_error(1096)
    return names.visible


def _header(select: exp.Select, at: int) -> str:
    """What the column of that number is called in the result."""
    header, item = column_header(select, at), select.expressions[at]
    column = None if isinstance(item, exp.Alias) else column_of(item.unnest())
    while column is not None and column.table.definition is None:
        # MySQL looks through a derived table that it needs not work out by itself.
        shown = column.table.shown
        if len(shown) != 1 or not shown[0].is_transparent or shown[0].select.args.get("distinct"):
            return header
        column = column_of(shown[0].items[column.table.columns.index(column.name)])
    if column is None or column.table.definition is None or column.name.lower() != header.lower():
        return header
    return column.name if column.table.definition.names_columns else header


# Which columns have one value in each group. MySQL manual: Detection of Functional Dependence.


def determined(block: QueryBlock) -> frozenset[BoundColumn]:
    """Those that GROUP BY, keys and equalities determine; of totals there are none."""
    if block.has_totals:
        return frozenset()
    known: set[BoundColumn | None] = {None, *map(column_of, _group_keys(block))}
    equal = [*_equal(_where(block)), *_equal_by_joins(block.from_)]
    while True:
        more: set[BoundColumn | None] = {right for left, right in equal if left in known}
        for table in block.tables:
            keys = _keys(table)
            if keys and known.issuperset(keys):
                more.update(table.visible)
        if more <= known:
            return frozenset(column for column in known if column is not None)
        known |= more


def _group_keys(block: QueryBlock) -> list[exp.Expression]:
    """What GROUP BY names, with the items in the places of their names."""
    group = block.select.args.get("group")
    keys = [] if group is None else list(map(bare, group.expressions))
    return [key if (item := list_item(key)) is None else bare(item.node) for key in keys]


def _equal(
    conditions: Iterable[exp.Expression], optional: Sequence[TableReference] = ()
) -> Iterator[tuple[BoundColumn | None, BoundColumn]]:
    """Of columns that are equal, which one determines another; None is a constant.

    ``optional``: the side of an outer join that may have no row; its columns are determined by the other.
    """
    for node in conditions:
        if isinstance(node, exp.EQ):
            one, other = bare(node.this), bare(node.expression)
            for left, right in ((one, other), (other, one)):
                source, target = column_of(left), column_of(right)
                is_known = source is not None or (not optional and left.find(exp.Column, exp.Query) is None)
                if target is not None and is_known and (not optional or target.table in optional):
                    yield source, target


def _equal_by_joins(item: FromItem | None) -> Iterator[tuple[BoundColumn | None, BoundColumn]]:
    if isinstance(item, Join):
        yield from _equal_by_joins(item.left)
        yield from _equal_by_joins(item.right)
        yield from _equal([] if item.on is None else conjuncts(item.on), item.optional)


def _keys(table: TableReference) -> list[BoundColumn]:
    """Columns that determine the others of a table reference; none where nobody knows of any."""
    if table.definition is not None:
        return [BoundColumn(table, one.name) for one in table.definition.columns if one.key == "PRI"]
    if len(table.shown) != 1 or (table.with_table is not None and table.with_table.recursive):
        return []
    (block,) = table.shown
    of_tables = list(map(_keys, block.tables))
    keys: list[exp.Expression] = []
    if all(of_tables):
        keys += [_named(column) for own in of_tables for column in own]
    if aggregates(block.select):
        keys = [] if block.has_totals else _group_keys(block)
    places = [next((at for at, item in enumerate(block.items) if _is_same(item, key)), -1) for key in keys]
    return [] if -1 in places else [BoundColumn(table, table.columns[at]) for at in places]


# Which conditions every row that is read must meet, and where the values of a column come from.
#
# The conditions of a table reference are those that are TRUE of every combination of rows in which one of its
# rows takes part and can still change the answer: rows that fail them need not be read.


def conditions(table: TableReference) -> list[exp.Expression]:
    """What every row of ``table`` must meet; all of it holds at once, of one combination of rows."""
    block = table.block
    if _is_cut_off(table.node):
        return [exp.false()]
    found = [*_where(block), *_joining(block.from_, table)]
    if block.derived is not None and block.is_transparent:
        return found + conditions(block.derived)
    outer = block.outer
    while outer is not None:
        if not _is_after_grouping(block, outer.select):
            held = (*_where(outer), *_joined(outer.from_))
            found += [node for node in held if not is_within(block.select, node)]
        outer = outer.outer
    return found


def table_column(node: exp.Expression, towards: TableReference) -> BoundColumn | None:
    """The column of a table of the catalog that ``node`` shows, in the rows that come from ``towards``.

    None when it is not told here: no plain column, or unclear.
    """
    found = column_of(node)
    if found is None or found.table.definition is not None:
        return found
    arm = _arm_towards(found.table, towards)
    at = found.table.columns.index(found.name)
    if arm is None or not arm.is_transparent or at >= len(arm.items):
        return None
    return table_column(arm.items[at], towards)


def origins(node: exp.Expression, at: int = 0) -> list[BoundColumn | exp.Expression] | None:
    """What a column, or the column ``at`` of a subquery shows: each value is that of one of them.

    None when that is unclear. Of the catalog's tables there are columns, of all else expressions.
    """
    found = column_of(node)
    if found is not None and found.table.definition is not None:
        return [found]
    if found is not None:
        blocks, at = found.table.shown, found.table.columns.index(found.name)
    else:
        blocks = [block_of(select) for select in selects(node)] if isinstance(node, exp.Query) else []
    if any(at >= len(block.items) for block in blocks):
        return None
    return [block.items[at] for block in blocks] or None


def standing_alone(node: exp.Expression) -> exp.Expression | None:
    """A query for the values of a column or of a subquery, with all that it names; None if there is none."""
    found = column_of(node)
    if found is None and not isinstance(node, exp.Query):
        return None
    block = block_of(selects(node)[0]) if found is None else found.table.block
    query: exp.Expression = node.copy()
    if found is not None:
        if found.table not in block.tables:
            return None
        query = exp.Select(expressions=[query], distinct=exp.Distinct())
        query.set("from_", exp.From(this=found.table.node.copy()))
    while isinstance(query, exp.Subquery):
        query = query.this
    needed: list[WithTable] = []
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
    """Whether ``block`` sees a row that aggregates make though WHERE leave none: a total over all rows."""
    group = outer.args.get("group")
    if not aggregates(outer) or (group is not None and not group.args.get("rollup")):
        return False
    before = (outer.args.get("from_"), outer.args.get("where"), *(outer.args.get("joins") or ()))
    return not any(part is not None and is_within(block.select, part) for part in before)


def _is_cut_off(node: exp.Expression | None) -> bool:
    """Whether it is part of a query with LIMIT 0: clients ask so for the columns alone."""
    while node is not None:
        limit = node.args.get("limit") if isinstance(node, exp.Query) else None
        if isinstance(limit, exp.Limit) and limit.expression == exp.Literal.number(0):
            return True
        node = node.parent if isinstance(node.parent, exp.Expression) else None
    return False


def _where(block: QueryBlock) -> list[exp.Expression]:
    where = block.select.args.get("where")
    return conjuncts(where.this) if where is not None else []


def _joining(item: FromItem | None, table: TableReference) -> Iterator[exp.Expression]:
    """Conditions of joins without which no row of ``table`` takes part."""
    if not isinstance(item, Join):
        return
    for operand, optional_by in ((item.left, "right"), (item.right, "left")):
        if table in operand.tables:
            yield from _joining(operand, table)
            if item.on is not None and item.side in ("", optional_by):
                yield from conjuncts(item.on)


def _joined(item: FromItem | None) -> Iterator[exp.Expression]:
    """Conditions of joins that are TRUE of every row of FROM: nothing is NULL there for want of a partner."""
    if not isinstance(item, Join):
        return
    if item.side != "right":
        yield from _joined(item.left)
    if item.side != "left":
        yield from _joined(item.right)
    if item.on is not None and not item.side:
        yield from conjuncts(item.on)


def _arm_towards(table: TableReference, towards: TableReference) -> QueryBlock | None:
    """The query block among ``table``'s whose rows lead to ``towards``; the only one, if it is elsewhere."""
    block: QueryBlock | None = towards.block
    while block is not None:
        if block in table.arms:
            return block
        block = block.derived.block if block.derived is not None else block.outer
    return table.arms[0] if len(table.arms) == 1 else None


def selects(query: exp.Expression) -> list[exp.Expression]:
    """The SELECTs whose rows a query gives."""
    if isinstance(query, exp.SetOperation):
        return selects(query.this) + selects(query.expression)
    return selects(query.this) if isinstance(query, exp.Subquery) else [query]
