"""MySQL types of columns and expressions, and what a batch of a result looks like in Arrow.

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

from __future__ import annotations

from dataclasses import dataclass, field
from decimal import Decimal
from enum import Enum, auto
from typing import Final

import pyarrow as pa


class Kind(Enum):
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
    """How text compares. MySQL manual: Unicode Character Sets."""

    BIN_0900 = "utf8mb4_0900_bin"  # binary, no padding
    BIN = "utf8mb4_bin"  # binary, PAD SPACE
    AI_CI = "utf8mb4_0900_ai_ci"  # without case and accents, no padding
    BINARY = "binary"


def collation_called(name: str) -> Collation | None:
    """How text compares by MySQL's collation of that name; None where that is not built."""
    if name.endswith("0900_bin") or name == "binary":
        return Collation.BIN_0900
    if name.endswith("_bin"):
        return Collation.BIN
    return Collation.AI_CI if name.endswith(("_ai_ci", "_general_ci", "_unicode_ci", "_520_ci")) else None


@dataclass(slots=True, frozen=True)
class SqlType:
    """``length``: characters (STRING), bytes (BINARY), digits (DECIMAL); 0 = the kind's usual one.

    ``scale``: digits after the point of a DECIMAL; of seconds (fsp, 0 to 6) for temporal kinds, and of texts
    that are read as such.
    """

    kind: Kind
    length: int = 0
    scale: int = 0
    collation: Collation = Collation.AI_CI
    coercibility: int = 4
    """Whose collation decides where texts meet: that of the lowest. MySQL manual: Collation Coercibility."""
    flat: bool = False
    """Whether it is a JSON document whose members are all strings, as task metadata is."""
    string: bool = False
    """Whether it is a member of such a document: a JSON string, or nothing."""


@dataclass(slots=True, frozen=True)
class ColumnDefinition:
    """A column of a table, as DESCRIBE shows it."""

    name: str
    type: SqlType
    column_type: str
    nullable: bool = True
    key: str = ""
    comment: str = ""


@dataclass(slots=True, frozen=True)
class TableDefinition:
    """``bounded`` tables are refused without bounds on namespace and deliver_at.

    ``aliases`` maps further accepted column names to real ones (``queue`` -> ``namespace``).
    Names of columns compare without case; of tables and databases too.
    """

    database: str
    name: str
    columns: tuple[ColumnDefinition, ...]
    bounded: bool = False
    one_row_a_key: bool = True
    """Each key of the ranges is a row, so that keys alone tell how many there are."""
    live: bool = False
    """Its rows are told by the peer when they are asked for."""
    view: bool = False
    names_columns: bool = False
    """Results call its columns as they are spelled here, however a query spells them.

    MySQL manual: INFORMATION_SCHEMA Introduction; most of its tables are views.
    """
    comment: str = ""
    aliases: dict[str, str] = field(default_factory=dict, hash=False)

    def column(self, name: str) -> ColumnDefinition | None:
        """The column called ``name`` or one of its aliases."""
        wanted = name.lower()
        wanted = self.aliases.get(wanted, wanted)
        for column in self.columns:
            if column.name.lower() == wanted:
                return column
        return None


@dataclass(slots=True, frozen=True)
class ResultColumn:
    """One column of a result, as its definition packet tells it."""

    name: str
    type: SqlType
    nullable: bool = True
    table: str = ""
    original_table: str = ""
    original_name: str = ""
    database: str = ""
    key: str = ""


Scalar = str | int | float | Decimal | None
"""What a variable holds, and an expression gives that is assigned."""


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
"""Of every kind but DECIMAL, which has a scale."""


def arrow_type(sql_type: SqlType) -> pa.DataType:
    """Of a column of that type, as the table above says."""
    return pa.decimal128(38, sql_type.scale) if sql_type.kind is Kind.DECIMAL else _ARROW_TYPES[sql_type.kind]


# Numbers and times as MySQL writes them.

_SURE_DIGITS: Final = 15
"""That every double keeps: C's DBL_DIG."""
_SURE: Final = 10.0**_SURE_DIGITS
_WIDEST: Final = 350
TEXT_WIDTH: Final = 22
"""Of a double that becomes a text inside of an expression. MySQL: MAX_DOUBLE_STR_LENGTH."""


def double_text(number: float, width: int = _WIDEST) -> bytes:
    """The shortest text that reads back as ``number``, in MySQL's form: 37, 0.1, 1e20, 0.0000001.

    With an exponent where it has none of those digits behind the point that a double is sure of, or is wider
    than ``width``; then it has as many digits as there is room for. MySQL: ``my_gcvt``.
    """
    text = repr(number).removesuffix(".0")
    if "e" not in text and abs(number) < _SURE and len(text) <= width:
        return text.encode()
    sign, digits, power_of_ten = Decimal(text).normalize().as_tuple()
    exponent = int(power_of_ten)
    point = len(digits) + exponent
    written = f"{Decimal(text):f}"
    if point > -_SURE_DIGITS and (point <= _SURE_DIGITS or exponent < 0) and len(written) <= width:
        return written.encode()
    power = f"e{point - 1}"
    room = width - sign - len(power)
    if len(digits) > 1 and len(digits) + 1 > room:
        number = float(f"{number:.{room - 2}e}")
        digits = Decimal(repr(number)).normalize().as_tuple().digits
    first, *others = digits
    behind = "." + "".join(map(str, others)) if others else ""
    return f"{'-' * sign}{first}{behind}{power}".encode()


def time_text(microseconds: int, fsp: int) -> bytes:
    """``[-]HHH:MM:SS[.ffffff]``; hours may exceed a day."""
    sign = "-" if microseconds < 0 else ""
    seconds, fraction = divmod(abs(microseconds), 1_000_000)
    hours, rest = divmod(seconds, 3600)
    text = f"{sign}{hours:02d}:{rest // 60:02d}:{rest % 60:02d}"
    return f"{text}.{fraction:06d}"[: len(text) + 1 + fsp].encode() if fsp else text.encode()
