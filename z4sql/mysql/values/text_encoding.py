"""Encodes columns for MySQL's text protocol."""

from __future__ import annotations

from datetime import date
from decimal import Decimal
from functools import lru_cache
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from z4sql.mysql.values.types import Kind, SqlType, double_text, time_text

_SECOND_US: Final = 1_000_000
_DAY_S: Final = 86_400
_EPOCH_ORDINAL: Final = date(1970, 1, 1).toordinal()
_MICROSECONDS: Final = pa.timestamp("us")


def render_text(column: pa.Array, type: SqlType) -> pa.Array:
    """Encode each value of ``column`` for MySQL's text protocol. NULL values remain NULL."""
    match type.kind:
        case Kind.STRING | Kind.JSON | Kind.BINARY:
            return column.cast(pa.binary())
        case Kind.DATETIME | Kind.TIMESTAMP:
            return _timestamps(column, type.scale)
        case Kind.DOUBLE:
            return _doubles(column)
        case Kind.TIME:
            return _times(column, type.scale)
        case Kind.BOOL:
            return column.cast(pa.int64()).cast(pa.string()).cast(pa.binary())
        case Kind.DECIMAL:
            return _decimals(column, type.scale)
        case Kind.NULL:
            return pa.nulls(len(column), pa.binary())
        case Kind.INT | Kind.UINT | Kind.DATE:
            return column.cast(pa.string()).cast(pa.binary())


def encode_short_column(column: pa.Array, type: SqlType) -> list[bytes | None]:
    """Encode a short column for MySQL's text protocol, and return the values as a list.

    For a few rows, encoding each value in Python is faster than the vectorized `render_text`.
    """
    if column.null_count == len(column):
        return [None] * len(column)
    match type.kind:
        case Kind.STRING | Kind.JSON | Kind.BINARY:
            return [value.encode() if isinstance(value, str) else value for value in column.to_pylist()]
        case Kind.INT | Kind.UINT if pa.types.is_integer(column.type):
            return [None if value is None else b"%d" % value for value in column.to_pylist()]
        case Kind.DATETIME | Kind.TIMESTAMP if column.type == _MICROSECONDS:
            times_us = column.view(pa.int64()).to_pylist()
            return [None if us is None else format_timestamp_us(us, type.scale) for us in times_us]

    cells: list[bytes | None] = render_text(column, type).to_pylist()
    return cells


def format_timestamp_us(timestamp_us: int, fsp: int) -> bytes:
    """Format microseconds since 1970 as ``YYYY-MM-DD HH:MM:SS``, with ``fsp`` fractional digits."""
    seconds, micros = divmod(timestamp_us, _SECOND_US)
    text = _second_text(seconds)
    if fsp == 6:
        return b"%b.%06d" % (text, micros)
    if fsp == 0:
        return text

    fraction = b"%06d" % micros
    return b"%b.%b" % (text, fraction[:fsp])


@lru_cache(maxsize=4096)
def _second_text(seconds: int) -> bytes:
    """Format seconds since 1970 as a datetime. It is cached because adjacent rows often share a time."""
    days, second_of_day = divmod(seconds, _DAY_S)
    minute_of_day, second = divmod(second_of_day, 60)
    hour, minute = divmod(minute_of_day, 60)
    return b"%b %02d:%02d:%02d" % (_day_text(days), hour, minute, second)


@lru_cache(maxsize=1024)
def _day_text(days: int) -> bytes:
    return date.fromordinal(_EPOCH_ORDINAL + days).isoformat().encode()


def _timestamps(column: pa.Array, fsp: int) -> pa.Array:
    # Arrow formats timestamps as `YYYY-MM-DD HH:MM:SS.ffffff`, which matches MySQL with 6 fractional digits.
    text = column.cast(pa.timestamp("us")).cast(pa.string())
    if fsp < 6:
        length = len("YYYY-MM-DD HH:MM:SS")
        if fsp:
            length += len(".") + fsp
        text = pc.utf8_slice_codeunits(text, 0, length)
    return text.cast(pa.binary())


def _decimals(column: pa.Array, scale: int) -> pa.Array:
    is_decimal = pa.types.is_decimal(column.type)
    if not is_decimal and not pa.types.is_integer(column.type):
        return column.cast(pa.binary())  # Already strings, each with its own number of digits.
    if not is_decimal or column.type.scale != scale:
        column = column.cast(pa.decimal128(38, scale))

    texts = column.cast(pa.string())
    if scale <= 6:
        return texts.cast(pa.binary())

    # Arrow prints decimals below 0.000001 with an exponent, as Java does.
    cells = [None if text is None else _without_exponent(text, scale) for text in texts.to_pylist()]
    return pa.array(cells, pa.binary())


def _without_exponent(text: str, scale: int) -> bytes:
    if "E" in text:
        text = f"{Decimal(text):.{scale}f}"
    return text.encode()


def _doubles(column: pa.Array) -> pa.Array:
    # NumPy represents NULL as NaN. MySQL has neither NaN nor infinity, so all of them are sent as NULL.
    numbers = column.cast(pa.float64()).to_numpy(zero_copy_only=False)
    finite = np.isfinite(numbers)

    cells = [
        double_text(number) if is_finite else None
        for number, is_finite in zip(numbers.tolist(), finite, strict=True)
    ]
    return pa.array(cells, pa.binary())


def _times(column: pa.Array, fsp: int) -> pa.Array:
    cells = column.cast(pa.int64()).to_pylist()
    return pa.array([None if cell is None else time_text(cell, fsp) for cell in cells], pa.binary())
