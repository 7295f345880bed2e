"""Infers and caches the types of expressions, for lowering and for result column metadata.

Each operator and function registers its result type (see `lowers` and `function`) separately from its
translation for the engine. The registered value is either a fixed type or a rule that computes one from the
operand types.

MySQL manual: Type Conversion in Expression Evaluation; Precision Math; Collation Coercibility in Expressions.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from decimal import Decimal
from functools import lru_cache
from typing import Final, TypeAlias

from sqlglot import exp

from z4sql.mysql.binder.bind import (
    BoundColumn,
    CommonTable,
    QueryBlock,
    TableReference,
    get_block,
    get_column,
    json_columns,
    list_item,
)
from z4sql.mysql.binder.origins import selects
from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import mysql_error, unsupported
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.parser.nodes import function_name, is_within, strip_parentheses
from z4sql.mysql.values.types import Collation, Kind, ResultColumn, SqlType

MAX_INT64: Final = 2**63 - 1
MAX_UINT64: Final = 2**64 - 1
MAX_SCALE: Final = 30
MAX_FSP: Final = 6

NUMBERS: Final = frozenset({Kind.BOOL, Kind.INT, Kind.UINT, Kind.DECIMAL, Kind.DOUBLE})
TIMESTAMP_KINDS: Final = frozenset({Kind.DATETIME, Kind.TIMESTAMP})

EXPLICIT: Final = 0
"""The collation coercibility of an explicit COLLATE clause."""
IMPLICIT: Final = 2
"""The collation coercibility of columns, user variables and casts."""
LITERAL: Final = 4
"""The collation coercibility of literals, and of strings that functions produce from other types."""


def decimal(scale: int, digits: int = 0) -> SqlType:
    """Return a DECIMAL type with ``scale`` fractional digits, clamped to the range 0 to `MAX_SCALE`.

    ``digits`` is the total number of digits, or 0 if it is unknown.
    """
    return SqlType(Kind.DECIMAL, digits, min(max(scale, 0), MAX_SCALE))


def datetime(fsp: int) -> SqlType:
    """Return a DATETIME type with ``fsp`` fractional second digits."""
    return SqlType(Kind.DATETIME, scale=fsp)


def time(fsp: int) -> SqlType:
    """Return a TIME type with ``fsp`` fractional second digits."""
    return SqlType(Kind.TIME, scale=fsp)


def text(collation: Collation, coercibility: int = IMPLICIT) -> SqlType:
    """Return a string type with the given collation and coercibility."""
    return SqlType(Kind.STRING, scale=MAX_FSP, collation=collation, coercibility=coercibility)


INT: Final = SqlType(Kind.INT)
UINT: Final = SqlType(Kind.UINT)
BOOL: Final = SqlType(Kind.BOOL)
DOUBLE: Final = SqlType(Kind.DOUBLE)
NULL: Final = SqlType(Kind.NULL)
DATE: Final = SqlType(Kind.DATE)
BINARY: Final = SqlType(Kind.BINARY, collation=Collation.BINARY)
JSON: Final = SqlType(Kind.JSON, collation=Collation.BIN)
TEXT: Final = text(Collation.AI_CI, LITERAL)
TEXT_BIN: Final = text(Collation.BIN, LITERAL)
TEXT_BIN_0900: Final = text(Collation.BIN_0900, LITERAL)
PRINTED: Final = text(Collation.AI_CI, 5)
"""The type of a numeric or temporal value that is converted implicitly to a string."""


# Type conversions.


def numeric(type_: SqlType) -> SqlType:
    """Return the type that a value of ``type_`` has in a numeric context."""
    match type_.kind:
        case Kind.INT | Kind.UINT | Kind.DECIMAL | Kind.DOUBLE:
            return type_
        case Kind.BOOL | Kind.NULL | Kind.DATE:
            return INT
        case Kind.DATETIME | Kind.TIMESTAMP | Kind.TIME:
            return decimal(type_.scale) if type_.scale else INT
        case Kind.STRING | Kind.BINARY | Kind.JSON:
            return DOUBLE


def as_string_type(type_: SqlType) -> SqlType:
    """Return the type that a value of ``type_`` has in a string context."""
    match type_.kind:
        case Kind.STRING:
            return type_
        case Kind.JSON:
            return text(Collation.BIN)
        case Kind.BINARY:
            return TEXT
        case _:
            return PRINTED


def with_collation(type_: SqlType, collation: Collation, coercibility: int) -> SqlType:
    """Return the type of a value of ``type_`` after conversion to a string with this collation."""
    return replace(text(collation, coercibility), scale=as_string_type(type_).scale)


def fsp(type_: SqlType) -> int:
    """Return the fractional seconds precision of a value of ``type_`` converted to DATETIME or TIME."""
    match type_.kind:
        case Kind.DATETIME | Kind.TIMESTAMP | Kind.TIME | Kind.STRING | Kind.DECIMAL:
            return min(type_.scale, MAX_FSP)
        case Kind.DOUBLE | Kind.JSON | Kind.BINARY:
            return MAX_FSP
        case _:
            return 0


def common_type(types: Iterable[SqlType]) -> SqlType:
    """Return the string type whose collation applies when values of ``types`` are compared or combined.

    The lowest coercibility wins. In a tie, a binary collation wins.

    MySQL manual: Collation Coercibility in Expressions.
    """
    texts = [as_string_type(type_) for type_ in types]
    strongest = min(type_.coercibility for type_ in texts)
    collations = {type_.collation for type_ in texts if type_.coercibility == strongest}
    binary_first = (Collation.BIN_0900, Collation.BIN, Collation.AS_CS, Collation.AS_CI)
    collation = next((each for each in binary_first if each in collations), Collation.AI_CI)
    return text(collation, min(strongest, LITERAL))


def unify(types: Iterable[SqlType]) -> SqlType:
    """Return the result type of CASE, COALESCE, UNION or a similar construct over these operand types."""
    known = [type_ for type_ in types if type_.kind is not Kind.NULL]
    kinds = {type_.kind for type_ in known}
    scale = max([type_.scale for type_ in known], default=0)
    if not known:
        return NULL
    if kinds <= NUMBERS:
        if Kind.DOUBLE in kinds:
            return DOUBLE
        if Kind.DECIMAL in kinds:
            return decimal(scale)
        return known[0] if kinds == {Kind.UINT} else INT
    if kinds <= {Kind.STRING}:
        return common_type(known)
    if kinds == {Kind.JSON}:
        return replace(JSON, string=all(type_.string for type_ in known))
    if kinds in ({Kind.TIMESTAMP}, {Kind.TIME}):
        return SqlType(known[0].kind, scale=scale)
    if kinds == {Kind.DATE}:
        return DATE
    if kinds <= TIMESTAMP_KINDS | {Kind.DATE}:
        return datetime(scale)
    return BINARY if Kind.BINARY in kinds else common_type(known)


def type_of_value(value: object) -> SqlType:
    """Return the SQL type of a constant, given as a Python value."""
    match value:
        case None:
            return NULL
        case int():
            kind = Kind.INT if -MAX_INT64 - 1 <= value <= MAX_INT64 else Kind.UINT
            return (
                SqlType(kind, len(str(abs(value)))) if -MAX_INT64 - 1 <= value <= MAX_UINT64 else decimal(0)
            )
        case float():
            return DOUBLE
        case Decimal():
            return decimal(-int(value.as_tuple().exponent), len(value.as_tuple().digits))
        case bytes():
            return BINARY
        case _:
            fraction = re.search(r"\d\.(\d*)", str(value))
            return replace(TEXT, scale=0 if fraction is None else min(len(fraction[1]), MAX_FSP))


# Type inference for a statement.

Rule: TypeAlias = "SqlType | Callable[[Types, exp.Expression], SqlType]"

_rules: dict[type[exp.Expression], Rule] = {
    exp.Column: lambda types, node: types.of_column(_meant(node)),
    exp.Paren: lambda types, node: types.of(node.this),
    exp.Alias: lambda types, node: types.of(node.this),
    exp.Subquery: lambda types, node: types.columns(node)[0],
    exp.Select: lambda types, node: types.columns(node)[0],
}
"""The type rule for each node class.

The rules for names and queries are listed here. Operators and functions add theirs with `define`.
"""


def _meant(node: exp.Expression) -> BoundColumn:
    found = get_column(node)
    assert found is not None
    return found


def define(kind: type[exp.Expression], rule: Rule) -> None:
    """Register the result type, or the rule that computes it, for nodes of class ``kind``."""
    _rules[kind] = rule


class Types:
    """Infers the types of the expressions in one bound statement, on demand and with caching."""

    def __init__(self, context: StatementContext) -> None:
        self.context = context
        self.variables: dict[str, SqlType] = {}
        """The types of the user variables that the select list has assigned so far."""
        self._known: dict[int, tuple[exp.Expression, SqlType]] = {}
        self._results: dict[int, tuple[exp.Expression, Sequence[SqlType]]] = {}
        """Result column types, keyed by node ID. Each entry holds its node so that the ID is not reused."""
        self._tables: dict[TableReference | CommonTable, Sequence[SqlType]] = {}

    def of(self, node: exp.Expression) -> SqlType:
        """Return the type of the expression ``node``.

        Raises:
            Unsupported: If no type rule is registered for the node's class (1235).
        """
        known = self._known.get(id(node))
        if known is None:
            known = self._known[id(node)] = node, self._infer(node)
        return known[1]

    def _infer(self, node: exp.Expression) -> SqlType:
        item = list_item(node)
        if item is not None:
            return self.of(item.node)
        rule = _rules.get(type(node))
        if rule is None:
            raise unsupported(node.key)
        return rule if isinstance(rule, SqlType) else rule(self, node)

    def each(self, nodes: Iterable[exp.Expression]) -> list[SqlType]:
        return [self.of(node) for node in nodes]

    def number(self, node: exp.Expression) -> SqlType:
        """Return the type of ``node`` in a numeric context.

        Bit and hexadecimal literals that fit in 64 bits are unsigned integers.
        """
        inner = strip_parentheses(node)
        base = {exp.HexString: 16, exp.BitString: 2}.get(type(inner))
        if base is not None and int(inner.name or "0", base) <= MAX_UINT64:
            return UINT
        return numeric(self.of(node))

    def columns(self, query: exp.Expression) -> Sequence[SqlType]:
        """Return the types of a query's result columns, in order. Booleans become integers."""
        known = self._results.get(id(query))
        if known is None:
            known = self._results[id(query)] = query, self._result(query)
        return known[1]

    def _result(self, query: exp.Expression) -> Sequence[SqlType]:
        if isinstance(query, exp.Subquery):
            return self.columns(query.this)
        if isinstance(query, exp.SetOperation):
            left, right = self.columns(query.this), self.columns(query.expression)
            if len(left) != len(right):
                raise mysql_error(ErrorCode.WRONG_NUMBER_OF_COLUMNS_IN_SELECT)
            return [unify(pair) for pair in zip(left, right, strict=True)]
        found = self.each(get_block(query).items)
        return [INT if type_.kind is Kind.BOOL else type_ for type_ in found]

    def of_column(self, column: BoundColumn) -> SqlType:
        table = column.table.definition
        if table is not None and (declared := table.column(column.name)) is not None:
            is_flat = table.has_flat_json and column not in column.table.computed
            return _of_column(declared.type, flat=is_flat)
        return self.of_table(column.table)[column.table.columns.index(column.name)]

    def of_table(self, table: TableReference | CommonTable) -> Sequence[SqlType]:
        """Return the types of the columns of a table that is not in the catalog, in order."""
        found = self._tables.get(table)
        if found is None:
            found = self._tables[table] = self._get_column_types(table)
        return found

    def _get_column_types(self, table: TableReference | CommonTable) -> Sequence[SqlType]:
        if isinstance(table, CommonTable):
            return self._recursive(table) if table.recursive else self.columns(table.node.this)
        if table.with_table is not None:
            return self.of_table(table.with_table)
        if isinstance(table.node.this, exp.JSONTable):
            return self.each(json_columns(table.node.this))
        return self.columns(table.node.this if isinstance(table.node, exp.Lateral) else table.node)

    def _recursive(self, table: CommonTable) -> Sequence[SqlType]:
        """Return the column types of a recursive CTE.

        The non-recursive part determines the types. A column that is NULL in that part takes its type from
        the recursive parts.

        Raises:
            SqlError: If the parts have different numbers of columns (1222).
        """
        query = base = table.node.this
        while isinstance(base, exp.SetOperation) and any(
            is_within(reader.node, base.expression) for reader in table.readers
        ):
            base = base.this
        found = self.columns(base)
        if all(type_.kind is not Kind.NULL for type_ in found):
            return found
        # Use a separate instance so that types inferred from the provisional NULL types are not cached.
        steps = Types(self.context)
        steps._tables[table] = found
        pairs = zip(found, steps.columns(query), strict=True)
        return [whole if type_.kind is Kind.NULL else type_ for type_, whole in pairs]

    # Result column metadata.

    def headers(self, query: exp.Expression) -> tuple[ResultColumn, ...]:
        """Return the metadata of a query's result columns."""
        blocks = [get_block(select) for select in selects(query)]
        headers = []
        for at, (name, type_) in enumerate(zip(blocks[0].headers, self.columns(query), strict=True)):
            metadata = self._column_metadata(blocks, at)
            sent = metadata.type if metadata.type.declared else type_
            is_same = metadata.name == name and metadata.type is sent
            headers.append(metadata if is_same else replace(metadata, name=name, type=sent))
        return tuple(headers)

    def header(self, column: BoundColumn) -> ResultColumn:
        """Return the result metadata for a column reference, tracing it through derived tables."""
        table, name, type_ = column.table, column.name, self.of_column(column)
        declared = None if table.definition is None else table.definition.column(name)
        if table.definition is not None and declared is not None:
            source = table.view or table.definition
            original = source.name, name, source.database, "" if table.view else declared.key
            return ResultColumn(
                name, declared.result_type, declared.nullable or table.optional, table.alias, *original
            )
        is_recursive = table.with_table is not None and table.with_table.recursive
        inner = self._column_metadata(() if is_recursive else table.result_blocks, table.columns.index(name))
        return replace(
            inner,
            name=name,
            type=inner.type if inner.type.declared else type_,
            nullable=inner.nullable or table.optional,
            table=table.alias,
            original_name=inner.original_name if inner.original_name.lower() == name.lower() else name,
        )

    def named(self, column: BoundColumn) -> str:
        """Return the column's qualified name as it appears in error messages."""
        known = self.header(column)
        return ".".join(filter(None, (known.database, known.table, known.original_name)))

    def _column_metadata(self, blocks: Sequence[QueryBlock], at: int) -> ResultColumn:
        """Return the metadata of column ``at`` of a result whose rows all come from ``blocks``.

        The caller must set the name and type.
        """
        has_totals = any(block.has_totals for block in blocks)
        found = get_column(blocks[0].items[at]) if len(blocks) == 1 and not has_totals else None
        if found is not None and found.table in blocks[0].tables:
            return self.header(found)
        is_nullable = not blocks or has_totals or any(self._may_be_null(block.items[at]) for block in blocks)
        return ResultColumn("", NULL, nullable=is_nullable)

    def _may_be_null(self, node: exp.Expression) -> bool:
        """Return whether the result metadata should report the expression ``node`` as nullable.

        An expression that this method does not recognize is reported as nullable.
        """
        item, name = list_item(node), function_name(node)
        if item is not None:
            return self._may_be_null(item.node)
        match node:
            case exp.Column():
                return self.header(_meant(node)).nullable
            case exp.Literal() | exp.Boolean() | exp.Is() | exp.Exists() | exp.NullSafeEQ():
                return False
            case exp.Window():
                return function_name(node.this) not in _NEVER_NULL
            case exp.Case():
                results = [branch.args["true"] for branch in node.args["ifs"]]
                default = node.args.get("default")
                return default is None or any(map(self._may_be_null, [*results, default]))
            case _ if name in ("COALESCE", "IFNULL"):
                return all(map(self._may_be_null, node.expressions))
            case _ if name in _STRICT or isinstance(node, _STRICT_OPERATORS):
                operands = list(node.iter_expressions())[1 if name == "IF" else 0 :]
                return any(self._may_be_null(each) for each in operands if isinstance(each, exp.Expression))
        return name not in _NEVER_NULL


_NEVER_NULL: Final = frozenset(
    "BIT_AND BIT_OR BIT_XOR COUNT CUME_DIST DENSE_RANK ISNULL PERCENT_RANK RANK ROW_NUMBER".split()  # noqa: SIM905
)
_STRICT: Final = frozenset(
    """
    ASCII BIT_COUNT BIT_LENGTH CEIL CEILING CHARACTER_LENGTH CHAR_LENGTH CRC32 CURDATE CURRENT_DATE
    CURRENT_TIMESTAMP FIELD FIND_IN_SET FLOOR GREATEST IF INSTR LEAST LENGTH LOCATE NOW OCTET_LENGTH ORD ROUND
    SIGN STRCMP TRUNCATE UNIX_TIMESTAMP UTC_TIMESTAMP
    """.split()  # noqa: SIM905
)
_STRICT_OPERATORS: Final = (
    *(exp.Add, exp.Sub, exp.Mul, exp.Neg, exp.Paren, exp.And, exp.Or, exp.Not, exp.Between, exp.In, exp.Like),
    *(exp.EQ, exp.NEQ, exp.LT, exp.LTE, exp.GT, exp.GTE),
)
"""Operators that return NULL only if an operand is NULL.

Date arithmetic is still reported as nullable, because an INTERVAL operand is treated as nullable.
"""


@lru_cache(maxsize=1024)
def _of_column(declared: SqlType, *, flat: bool) -> SqlType:
    """Return the type that a column of type ``declared`` has when it is used as an operand.

    ``flat`` indicates that a JSON column holds only objects whose values are all strings.
    """
    scale = MAX_FSP if declared.kind is Kind.STRING else declared.scale
    return replace(declared, scale=scale, coercibility=IMPLICIT, flat=flat and declared.kind is Kind.JSON)
