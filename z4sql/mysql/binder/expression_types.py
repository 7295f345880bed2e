"""Infers and caches the types of expressions, for lowering and for result column metadata.

Each operator and function registers its result type (see `lowers` and `function`) separately from its
translation for the engine. The registered value is either a fixed type or a rule that computes one from the
operand types.

MySQL manual: Type Conversion in Expression Evaluation; Precision Math; Collation Coercibility in Expressions.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from decimal import Decimal
from functools import lru_cache
from typing import Final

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

_MIN_INT64: Final = -(2**63)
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
NUMERIC: Final = 5
"""The collation coercibility of numeric and temporal values."""
IGNORABLE: Final = 6
"""The collation coercibility of NULL."""

_COLLATION_PRECEDENCE: Final = (Collation.BIN_0900, Collation.BIN, Collation.AS_CS, Collation.AS_CI)
"""The collations that win over the default one at equal coercibility, strongest first."""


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
BINARY: Final = SqlType(Kind.BINARY, collation=Collation.BINARY, coercibility=IMPLICIT)
BYTES: Final = replace(BINARY, coercibility=LITERAL)
"""The type of a binary literal or of ``CHAR(10)``, which becomes text when combined with a text column."""
JSON: Final = SqlType(Kind.JSON, collation=Collation.BIN)
TEXT: Final = text(Collation.AI_CI, LITERAL)
TEXT_BIN: Final = text(Collation.BIN, LITERAL)
TEXT_BIN_0900: Final = text(Collation.BIN_0900, LITERAL)
PRINTED: Final = text(Collation.AI_CI, NUMERIC)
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
    string_types = [as_string_type(type_) for type_ in types]
    lowest = min(type_.coercibility for type_ in string_types)
    candidates = {type_.collation for type_ in string_types if type_.coercibility == lowest}

    coercibility = min(lowest, LITERAL)
    for collation in _COLLATION_PRECEDENCE:
        if collation in candidates:
            return text(collation, coercibility)
    return text(Collation.AI_CI, coercibility)


def combined_type(types: Sequence[SqlType]) -> SqlType:
    """Return the type of a string that is built from values of ``types``.

    It is binary if a binary string is among the values with the lowest coercibility.
    """
    strings = [type_ if type_.kind is Kind.BINARY else as_string_type(type_) for type_ in types]
    lowest = min(type_.coercibility for type_ in strings)
    if any(type_.kind is Kind.BINARY and type_.coercibility == lowest for type_ in strings):
        return replace(BINARY, coercibility=lowest)
    return common_type(types)


def unify(types: Iterable[SqlType]) -> SqlType:
    """Return the result type of CASE, COALESCE, UNION or a similar construct over these operand types."""
    # NULL fits every type, so it does not affect the result.
    known = [type_ for type_ in types if type_.kind is not Kind.NULL]
    if not known:
        return NULL

    kinds = {type_.kind for type_ in known}
    scale = max(type_.scale for type_ in known)

    if kinds <= NUMBERS:
        if Kind.DOUBLE in kinds:
            return DOUBLE
        if Kind.DECIMAL in kinds:
            return decimal(scale)
        return known[0] if kinds == {Kind.UINT} else INT

    if kinds == {Kind.JSON}:
        return replace(JSON, string=all(type_.string for type_ in known))

    if kinds in ({Kind.TIMESTAMP}, {Kind.TIME}):
        return SqlType(known[0].kind, scale=scale)
    if kinds == {Kind.DATE}:
        return DATE
    if kinds <= TIMESTAMP_KINDS | {Kind.DATE}:
        return datetime(scale)

    # Strings, and any other mixture of kinds, result in a string.
    return combined_type(known)


def type_of_value(value: object) -> SqlType:
    """Return the SQL type of a constant, given as a Python value."""
    match value:
        case None:
            return NULL
        case int():
            if not _MIN_INT64 <= value <= MAX_UINT64:
                return decimal(0)
            kind = Kind.INT if value <= MAX_INT64 else Kind.UINT
            digit_count = len(str(abs(value)))
            return SqlType(kind, digit_count)
        case float():
            return DOUBLE
        case Decimal():
            _, digits, exponent = value.as_tuple()
            return decimal(scale=-int(exponent), digits=len(digits))
        case bytes():
            return BYTES
        case _:
            # A string's scale is its precision when it is read as a time: 2 for '10:30:00.25'.
            fraction = re.search(r"\d\.(\d*)", str(value))
            fraction_digits = 0 if fraction is None else len(fraction[1])
            return replace(TEXT, scale=min(fraction_digits, MAX_FSP))


# Type inference for a statement.

type Rule = SqlType | Callable[[Types, exp.Expression], SqlType]

_rules: dict[type[exp.Expression], Rule] = {
    exp.Column: lambda types, node: types.of_column(_require_column(node)),
    exp.Paren: lambda types, node: types.of(node.this),
    exp.Alias: lambda types, node: types.of(node.this),
    exp.Subquery: lambda types, node: types.columns(node)[0],
    exp.Select: lambda types, node: types.columns(node)[0],
}
"""The type rule for each node class.

The rules for names and queries are listed here. Operators and functions add theirs with `define`.
"""


def _require_column(node: exp.Expression) -> BoundColumn:
    """Return the column of a name that is known to refer to one."""
    column = get_column(node)
    assert column is not None
    return column


def define(kind: type[exp.Expression], rule: Rule) -> None:
    """Register the result type, or the rule that computes it, for nodes of class ``kind``."""
    _rules[kind] = rule


class Types:
    """Infers the types of the expressions in one bound statement, on demand and with caching."""

    def __init__(self, context: StatementContext) -> None:
        self.context = context
        self.variables: dict[str, SqlType] = {}
        """The types of the user variables that the select list has assigned so far."""

        # Caches. Those keyed by node ID also hold the node, so that the ID is not reused.
        self._expression_types: dict[int, tuple[exp.Expression, SqlType]] = {}
        self._result_types: dict[int, tuple[exp.Expression, Sequence[SqlType]]] = {}
        self._table_types: dict[TableReference | CommonTable, Sequence[SqlType]] = {}

    def of(self, node: exp.Expression) -> SqlType:
        """Return the type of the expression ``node``.

        Raises:
            Unsupported: If no type rule is registered for the node's class (1235).
        """
        entry = self._expression_types.get(id(node))
        if entry is None:
            entry = (node, self._infer(node))
            self._expression_types[id(node)] = entry

        _, type_ = entry
        return type_

    def _infer(self, node: exp.Expression) -> SqlType:
        item = list_item(node)
        if item is not None:
            return self.of(item.node)

        rule = _rules.get(type(node))
        if rule is None:
            raise unsupported(node.key)
        return rule if isinstance(rule, SqlType) else rule(self, node)

    def each(self, nodes: Iterable[exp.Expression]) -> list[SqlType]:
        """Return the types of the expressions ``nodes``, in order."""
        return [self.of(node) for node in nodes]

    def number(self, node: exp.Expression) -> SqlType:
        """Return the type of ``node`` in a numeric context.

        Bit and hexadecimal literals that fit in 64 bits are unsigned integers.
        """
        inner = strip_parentheses(node)
        base = {exp.HexString: 16, exp.BitString: 2}.get(type(inner))
        if base is not None:
            value = int(inner.name or "0", base)
            if value <= MAX_UINT64:
                return UINT

        return numeric(self.of(node))

    def columns(self, query: exp.Expression) -> Sequence[SqlType]:
        """Return the types of a query's result columns, in order. Booleans become integers."""
        entry = self._result_types.get(id(query))
        if entry is None:
            entry = (query, self._infer_result(query))
            self._result_types[id(query)] = entry

        _, types = entry
        return types

    def _infer_result(self, query: exp.Expression) -> Sequence[SqlType]:
        if isinstance(query, exp.Subquery):
            return self.columns(query.this)

        if isinstance(query, exp.SetOperation):
            left = self.columns(query.this)
            right = self.columns(query.expression)
            if len(left) != len(right):
                raise mysql_error(ErrorCode.WRONG_NUMBER_OF_COLUMNS_IN_SELECT)
            return [unify(pair) for pair in zip(left, right, strict=True)]

        item_types = self.each(get_block(query).items)
        return [INT if type_.kind is Kind.BOOL else type_ for type_ in item_types]

    def of_column(self, column: BoundColumn) -> SqlType:
        """Return the type of a column of any kind of table."""
        table = column.table
        definition = table.definition
        if definition is not None:
            declared = definition.column(column.name)
            if declared is not None:
                is_flat = definition.has_flat_json and column not in table.computed
                return _to_operand_type(declared.type, flat=is_flat)

        types = self.of_table(table)
        return types[table.columns.index(column.name)]

    def of_table(self, table: TableReference | CommonTable) -> Sequence[SqlType]:
        """Return the types of the columns of a table that is not in the catalog, in order."""
        types = self._table_types.get(table)
        if types is None:
            types = self._infer_table(table)
            self._table_types[table] = types
        return types

    def _infer_table(self, table: TableReference | CommonTable) -> Sequence[SqlType]:
        if isinstance(table, CommonTable):
            if table.recursive:
                return self._infer_recursive_cte(table)
            return self.columns(table.node.this)

        if table.with_table is not None:
            return self.of_table(table.with_table)
        if isinstance(table.node.this, exp.JSONTable):
            return self.each(json_columns(table.node.this))
        if isinstance(table.node, exp.Lateral):
            return self.columns(table.node.this)
        return self.columns(table.node)

    def _infer_recursive_cte(self, table: CommonTable) -> Sequence[SqlType]:
        """Return the column types of a recursive CTE.

        The non-recursive part determines the types. A column that is NULL in that part takes its type from
        the recursive parts.

        Raises:
            SqlError: If the parts have different numbers of columns (1222).
        """
        # Find the non-recursive part by dropping operands from the right while they reference the CTE.
        query = table.node.this
        anchor = query
        while isinstance(anchor, exp.SetOperation):
            last_operand = anchor.expression
            if not any(is_within(reader.node, last_operand) for reader in table.readers):
                break
            anchor = anchor.this

        anchor_types = self.columns(anchor)
        if all(type_.kind is not Kind.NULL for type_ in anchor_types):
            return anchor_types

        # Use a separate instance so that types inferred from the provisional NULL types are not cached.
        provisional = Types(self.context)
        provisional._table_types[table] = anchor_types
        union_types = provisional.columns(query)

        return [
            union_type if anchor_type.kind is Kind.NULL else anchor_type
            for anchor_type, union_type in zip(anchor_types, union_types, strict=True)
        ]

    # Result column metadata.

    def headers(self, query: exp.Expression) -> tuple[ResultColumn, ...]:
        """Return the metadata of a query's result columns."""
        blocks = [get_block(select) for select in selects(query)]
        names = blocks[0].headers
        types = self.columns(query)

        headers = []
        for position, (name, inferred_type) in enumerate(zip(names, types, strict=True)):
            header = self._column_metadata(blocks, position)

            # A column that comes straight from the catalog is reported with its declared type.
            type_ = header.type if header.type.declared else inferred_type
            if header.name != name or header.type is not type_:
                header = replace(header, name=name, type=type_)
            headers.append(header)
        return tuple(headers)

    def header(self, column: BoundColumn) -> ResultColumn:
        """Return the result metadata for a column reference, tracing it through derived tables."""
        table = column.table
        name = column.name
        inferred_type = self.of_column(column)

        declared = None if table.definition is None else table.definition.column(name)
        if table.definition is not None and declared is not None:
            source = table.view or table.definition
            return ResultColumn(
                name,
                declared.result_type,
                nullable=declared.nullable or table.optional,
                table=table.alias,
                original_table=source.name,
                original_name=name,
                database=source.database,
                key="" if table.view else declared.key,
            )

        # Tracing a column through a recursive CTE would lead back to the CTE.
        is_recursive = table.with_table is not None and table.with_table.recursive
        blocks = () if is_recursive else table.result_blocks
        inner = self._column_metadata(blocks, table.columns.index(name))

        is_renamed = inner.original_name.lower() != name.lower()
        return replace(
            inner,
            name=name,
            type=inner.type if inner.type.declared else inferred_type,
            nullable=inner.nullable or table.optional,
            table=table.alias,
            original_name=name if is_renamed else inner.original_name,
        )

    def named(self, column: BoundColumn) -> str:
        """Return the column's qualified name as it appears in error messages."""
        header = self.header(column)
        parts = (header.database, header.table, header.original_name)
        return ".".join(part for part in parts if part)

    def _column_metadata(self, blocks: Sequence[QueryBlock], at: int) -> ResultColumn:
        """Return the metadata of column ``at`` of a result whose rows all come from ``blocks``.

        The caller must set the name and type.
        """
        # The rows are unknown, or ROLLUP adds rows that contain NULL.
        if not blocks or any(block.has_totals for block in blocks):
            return ResultColumn("", NULL, nullable=True)

        # A plain column of a single SELECT keeps the metadata that it has in its table.
        if len(blocks) == 1:
            (block,) = blocks
            column = get_column(block.items[at])
            if column is not None and column.table in block.tables:
                return self.header(column)

        is_nullable = any(self._may_be_null(block.items[at]) for block in blocks)
        return ResultColumn("", NULL, nullable=is_nullable)

    def _may_be_null(self, node: exp.Expression) -> bool:
        """Return whether the result metadata should report the expression ``node`` as nullable.

        An expression that this method does not recognize is reported as nullable.
        """
        item = list_item(node)
        if item is not None:
            return self._may_be_null(item.node)

        name = function_name(node)
        match node:
            case exp.Column():
                return self.header(_require_column(node)).nullable
            case exp.Literal() | exp.Boolean() | exp.Is() | exp.Exists() | exp.NullSafeEQ():
                return False
            case exp.Window():
                return function_name(node.this) not in _NEVER_NULL
            case exp.Case():
                default = node.args.get("default")
                if default is None:
                    return True
                results = [branch.args["true"] for branch in node.args["ifs"]]
                return any(map(self._may_be_null, [*results, default]))
            case _ if name in ("COALESCE", "IFNULL"):
                return all(map(self._may_be_null, node.expressions))
            case _ if name in _STRICT or isinstance(node, _STRICT_OPERATORS):
                operands = list(node.iter_expressions())
                if name == "IF":
                    # A NULL condition only selects the second result.
                    operands = operands[1:]
                return any(self._may_be_null(each) for each in operands if isinstance(each, exp.Expression))
        return name not in _NEVER_NULL


_NEVER_NULL: Final = frozenset(
    "BIT_AND BIT_OR BIT_XOR COUNT CUME_DIST DENSE_RANK ISNULL PERCENT_RANK RANK ROW_NUMBER".split()  # noqa: SIM905
)
"""Functions that are never reported as nullable."""
_STRICT: Final = frozenset(
    """
    ASCII BIT_COUNT BIT_LENGTH CEIL CEILING CHARACTER_LENGTH CHAR_LENGTH CRC32 CURDATE CURRENT_DATE
    CURRENT_TIMESTAMP FIELD FIND_IN_SET FLOOR GREATEST IF INSTR LEAST LENGTH LOCATE NOW OCTET_LENGTH ORD ROUND
    SIGN STRCMP TRUNCATE UNIX_TIMESTAMP UTC_TIMESTAMP
    """.split()  # noqa: SIM905
)
"""Functions that are reported as nullable only if an argument is."""
_STRICT_OPERATORS: Final = (
    *(exp.Add, exp.Sub, exp.Mul, exp.Neg, exp.Paren, exp.And, exp.Or, exp.Not, exp.Between, exp.In, exp.Like),
    *(exp.EQ, exp.NEQ, exp.LT, exp.LTE, exp.GT, exp.GTE),
)
"""Operators that return NULL only if an operand is NULL.

Date arithmetic is still reported as nullable, because an INTERVAL operand is treated as nullable.
"""


@lru_cache(maxsize=1024)
def _to_operand_type(declared: SqlType, *, flat: bool) -> SqlType:
    """Return the type that a column of type ``declared`` has when it is used as an operand.

    ``flat`` indicates that a JSON column holds only objects whose values are all strings.
    """
    # A string column can hold a time of any precision.
    scale = MAX_FSP if declared.kind is Kind.STRING else declared.scale
    is_flat_json = flat and declared.kind is Kind.JSON
    return replace(declared, scale=scale, coercibility=IMPLICIT, flat=is_flat_json)
