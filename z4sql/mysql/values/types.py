"""The MySQL types of columns and expressions, and their representation in Arrow result batches.

==============================  =====================================================
`Kind`                          Arrow column that the engine produces
==============================  =====================================================
NULL                            null
BOOL (tinyint(1)), INT          int64
UINT                            uint64
DECIMAL                         decimal128(38, scale)
DOUBLE                          float64
STRING, JSON                    string or large_string or string_view
BINARY                          binary or large_binary or binary_view
DATE                            date32
DATETIME, TIMESTAMP             timestamp[us], already in the session's time zone
TIME                            int64, microseconds, may exceed a day or be negative
==============================  =====================================================
"""

from collections import Counter
from dataclasses import dataclass, field, replace
from decimal import Decimal
from enum import Enum, auto
from typing import Final, NamedTuple

import pyarrow as pa


class Kind(Enum):
    """The category of a MySQL type, without its length, scale or collation."""

    NULL = auto()
    BOOL = auto()
    INT = auto()
    UINT = auto()
    DECIMAL = auto()
    DOUBLE = auto()
    STRING = auto()
    BINARY = auto()
    JSON = auto()
    DATE = auto()
    DATETIME = auto()
    TIMESTAMP = auto()
    TIME = auto()


class Collation(Enum):
    """The rules for comparing strings. MySQL manual: Unicode Character Sets."""

    BIN_0900 = "utf8mb4_0900_bin"  # binary, no padding
    BIN = "utf8mb4_bin"  # binary, PAD SPACE
    AI_CI = "utf8mb4_0900_ai_ci"  # case- and accent-insensitive, no padding
    AS_CI = "utf8mb4_0900_as_ci"  # case-insensitive, accent-sensitive, no padding
    AS_CS = "utf8mb4_0900_as_cs"  # case- and accent-sensitive, no padding
    BINARY = "binary"

    @property
    def ignores_case(self) -> bool:
        """Whether strings that differ only in case are equal."""
        return self in (Collation.AI_CI, Collation.AS_CI)


def find_collation(name: str) -> Collation | None:
    """Return the `Collation` that implements MySQL's collation ``name``, or None if it is unsupported."""
    if name.endswith("0900_bin") or name == "binary":
        return Collation.BIN_0900
    if name.endswith("_bin"):
        return Collation.BIN
    if name in (Collation.AS_CI.value, Collation.AS_CS.value):
        return Collation(name)

    insensitive = ("_ai_ci", "_general_ci", "_swedish_ci", "_unicode_ci", "_520_ci")
    return Collation.AI_CI if name.endswith(insensitive) else None


@dataclass(slots=True, frozen=True)
class SqlType:
    """The MySQL type of a column or an expression.

    Attributes:
        length: The number of characters (STRING), bytes (BINARY) or digits (DECIMAL). 0 selects the default
            for the kind.
        scale: The number of digits after the point of a DECIMAL. For temporal kinds, and for strings that are
            parsed as such, it is the number of fractional-second digits (0 to 6).
    """

    kind: Kind
    length: int = 0
    scale: int = 0
    collation: Collation = Collation.AI_CI
    coercibility: int = 4
    """The precedence of the collation. When strings are combined, the lowest value wins.

    MySQL manual: Collation Coercibility.
    """
    flat: bool = False
    """Whether the value is a JSON document whose members are all strings."""
    string: bool = False
    """Whether the value is known to be a JSON string or NULL, as a member of a `flat` document is."""
    declared: str = ""
    """For a result column that comes unchanged from a table, the `ColumnDefinition.data_type`."""


@dataclass(slots=True, frozen=True)
class ColumnDefinition:
    """A column of a table, as DESCRIBE shows it."""

    name: str
    type: SqlType
    column_type: str
    nullable: bool = True
    key: str = ""
    comment: str = ""

    @property
    def data_type(self) -> str:
        """The name of the type without its parameters and attributes, such as ``int``."""
        return self.column_type.partition("(")[0].partition(" ")[0]

    @property
    def result_type(self) -> SqlType:
        """The type with which the column is sent to clients."""
        return replace(self.type, declared=self.data_type)


class Key(NamedTuple):
    """An index of a table, as SHOW INDEX reports it."""

    name: str
    is_unique: bool
    columns: tuple[str, ...]


@dataclass(slots=True, frozen=True)
class TableDefinition:
    """The name, columns and properties of a table.

    The names of databases, tables and columns are case-insensitive. The properties that describe how rows are
    found or restricted are interpreted only by the `QueryRunner`.

    Attributes:
        bounded: Whether a query must restrict the table's key range to read it.
        aliases: Alternative column names, mapped to the real ones.
    """

    database: str
    name: str
    columns: tuple[ColumnDefinition, ...]
    bounded: bool = False
    one_row_per_key: bool = True
    """Whether the table has exactly one row per store key, so that counting keys gives the row count."""
    live: bool = False
    """Whether the rows are requested from another process at query time."""
    has_flat_json: bool = False
    """Whether the stored JSON columns are `SqlType.flat`."""
    view: bool = False
    names_columns: bool = False
    """Whether result headers use the column names as defined here, regardless of the query's spelling.

    MySQL does this for views, which most of its INFORMATION_SCHEMA tables are. MySQL manual:
    INFORMATION_SCHEMA Introduction.
    """
    comment: str = ""
    aliases: dict[str, str] = field(default_factory=dict, hash=False)
    invisible: frozenset[str] = frozenset()
    """The names of the `columns` that ``SELECT *`` omits. MySQL manual: Invisible Columns."""
    computed: tuple[ColumnDefinition, ...] = ()
    """The columns whose values are derived from other columns at query time.

    Like MySQL's invisible columns, they are listed in the catalog but omitted from ``SELECT *``.
    """
    unlisted: tuple[ColumnDefinition, ...] = ()
    """The computed columns that no listing shows, because some tools select every listed column."""
    keys: tuple[Key, ...] = ()
    """The indexes that are reported to clients."""
    enumerations: dict[str, tuple[str, ...]] = field(default_factory=dict, hash=False)
    """The values of the enumerated columns. A comparison with any other value raises a warning."""
    grant_column: str | None = None
    """The column by which the rows are filtered for a user with restricted access.

    If there is none, such a user is denied access, unless the table is public.
    """
    is_public: bool = False
    has_row_limit: bool = False
    """Whether the reader limits the rows, after applying the grants and the filter on `grant_column`."""

    def __post_init__(self) -> None:
        names = Counter(column.name.lower() for column in (*self.columns, *self.computed, *self.unlisted))
        for name, count in names.items():
            if count > 1:
                raise ValueError(f"table {self.name} has {count} columns named {name}; rename or remove one")

    def is_invisible(self, column: ColumnDefinition) -> bool:
        """Return whether ``SELECT *`` omits a column that the catalog lists."""
        return column.name in self.invisible or column in self.computed

    def column(self, name: str) -> ColumnDefinition | None:
        """Return the column with this name or alias, ignoring case, or None if there is none."""
        wanted = name.lower()
        wanted = self.aliases.get(wanted, wanted)

        for column in self.columns:
            if column.name.lower() == wanted:
                return column
        for column in (*self.computed, *self.unlisted):
            if column.name == wanted:
                return column
        return None


@dataclass(slots=True, frozen=True, kw_only=True)
class ViewDefinition(TableDefinition):
    """A view of one table. The binder merges it into the query, which then reads ``base``."""

    base: TableDefinition
    default_order: tuple[tuple[str, str | None], ...] = ()
    """The sort keys of a SELECT that lists the rows without an ORDER BY clause.

    Each is a column's name and None to sort by that column, or a string to put the rows that equal it last.
    """

    @property
    def select(self) -> str:
        """The view's defining query, in the format in which MySQL displays view definitions."""
        raise NotImplementedError


@dataclass(slots=True, frozen=True)
class ResultColumn:
    """The metadata of a result column, as sent in MySQL's column definition packet."""

    name: str
    type: SqlType
    nullable: bool = True
    table: str = ""
    original_table: str = ""
    original_name: str = ""
    database: str = ""
    key: str = ""


Scalar = str | int | float | Decimal | None
"""A value that can be assigned to an SQL variable."""


_ARROW_TYPES: Final[dict[Kind, pa.DataType]] = {
    Kind.NULL: pa.null(),
    Kind.BOOL: pa.int64(),
    Kind.INT: pa.int64(),
    Kind.UINT: pa.uint64(),
    Kind.DOUBLE: pa.float64(),
    Kind.STRING: pa.string(),
    Kind.JSON: pa.string(),
    Kind.BINARY: pa.binary(),
    Kind.DATE: pa.date32(),
    Kind.DATETIME: pa.timestamp("us"),
    Kind.TIMESTAMP: pa.timestamp("us"),
    Kind.TIME: pa.int64(),
}
"""The Arrow type of each kind except DECIMAL, whose Arrow type depends on the scale."""


def arrow_type(sql_type: SqlType) -> pa.DataType:
    """Return the Arrow type that represents a result column of type ``sql_type``."""
    if sql_type.kind is Kind.DECIMAL:
        return pa.decimal128(38, sql_type.scale)
    return _ARROW_TYPES[sql_type.kind]


# Formatting of numbers and times, as in MySQL.

_EXACT_DIGITS: Final = 15
"""The number of decimal digits that a double always preserves (``DBL_DIG`` in C)."""
_EXACT_LIMIT: Final = 10.0**_EXACT_DIGITS
_WIDEST: Final = 350
TEXT_WIDTH: Final = 22
"""Maximum characters when an expression converts a double to a string (MySQL's MAX_DOUBLE_STR_LENGTH)."""


def double_text(number: float, width: int = _WIDEST) -> bytes:
    """Format a double as MySQL does, with the fewest digits that round-trip: 37, 0.1, 1e20, 0.0000001.

    Scientific notation is used for integers with more than 15 digits, for magnitudes below 1e-15, and if the
    plain form is longer than ``width`` characters. The mantissa is then rounded to fit in ``width``. This
    matches MySQL's ``my_gcvt``.
    """
    # Python's shortest form is already right for most numbers.
    text = repr(number).removesuffix(".0")
    if "e" not in text and abs(number) < _EXACT_LIMIT and len(text) <= width:
        return text.encode()

    # The number is 0.DIGITS times 10 to the power of `point`.
    is_negative, digits, last_digit_exponent = Decimal(text).normalize().as_tuple()
    point = len(digits) + int(last_digit_exponent)

    is_tiny = point <= -_EXACT_DIGITS
    is_huge_integer = point > _EXACT_DIGITS and point >= len(digits)
    plain = f"{Decimal(text):f}"
    if not is_tiny and not is_huge_integer and len(plain) <= width:
        return plain.encode()

    sign = "-" if is_negative else ""
    exponent = f"e{point - 1}"
    mantissa_width = width - len(sign) - len(exponent)
    if len(digits) > 1 and len(digits) + len(".") > mantissa_width:
        # The first digit and the point take two characters. The rounded number may exceed the largest double.
        shortened = Decimal(f"{number:.{mantissa_width - 2}e}").normalize()
        digits = shortened.as_tuple().digits
        # Rounding can carry into the next power of ten.
        exponent = f"e{shortened.adjusted()}"

    mantissa = "".join(map(str, digits))
    if len(mantissa) > 1:
        mantissa = f"{mantissa[0]}.{mantissa[1:]}"
    return f"{sign}{mantissa}{exponent}".encode()


def time_text(microseconds: int, fsp: int) -> bytes:
    """Format a TIME as ``[-]HH:MM:SS`` with ``fsp`` fractional digits. The hours may exceed 24."""
    sign = "-" if microseconds < 0 else ""
    total_seconds, fraction_us = divmod(abs(microseconds), 1_000_000)
    total_minutes, seconds = divmod(total_seconds, 60)
    hours, minutes = divmod(total_minutes, 60)

    text = f"{sign}{hours:02d}:{minutes:02d}:{seconds:02d}"
    if fsp:
        fraction = f"{fraction_us:06d}"
        text += f".{fraction[:fsp]}"
    return text.encode()
