"""Functions that the generated SQL calls to raise warnings and to enforce length limits.

The engine calls them only for invalid or long values, so other queries pay nothing for them.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import reduce
from itertools import islice, repeat
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.functions.python_code import over_columns
from z4sql.mysql.memory import PACKET_BYTES, reserve
from z4sql.mysql.values.warnings import (
    MAX_CONCAT_BYTES,
    current_warnings,
    truncate_for_message,
    warn,
    warn_once,
)


def _warning(name: str, arguments: str, code: ErrorCode, form: str, result_type: str = "TINYINT") -> None:
    """Register the DuckDB function ``name``, which raises the MySQL warning ``code``.

    The function raises one warning for each row in which none of its arguments is NULL. The arguments fill
    the placeholders of the message template ``form``. The function returns zeros if ``result_type`` is
    TINYINT, and NULLs of that type otherwise.
    """

    def warned(*columns: pa.Array) -> pa.Array:
        present_mask = reduce(pc.and_, [column.is_valid() for column in columns])
        rows = zip(*(column.filter(present_mask) for column in columns if "{" in form), strict=True)
        warning_texts = (form.format(*(truncate_for_message(cell.as_py()) for cell in row)) for row in rows)
        if (warnings := current_warnings()) is not None:
            warnings.add(
                code, warning_texts if "{" in form else repeat(form), pc.sum(present_mask).as_py() or 0
            )
        size = len(present_mask)
        return (
            pa.array(np.zeros(size, np.int8))
            if result_type == "TINYINT"
            else pa.nulls(size, _NULLS[result_type])
        )

    # DuckDB checks the number of parameters, so a variadic function cannot be registered directly.
    def warned_of_one(column: pa.Array) -> pa.Array:
        return warned(column)

    def warned_of_two(first: pa.Array, second: pa.Array) -> pa.Array:
        return warned(first, second)

    over_columns(name, arguments, result_type)(warned_of_two if " " in arguments else warned_of_one)


_NULLS: Final = {"DOUBLE": pa.float64(), "INTEGER": pa.int32(), "TIMESTAMP": pa.timestamp("us")}
_JSON_CAST: Final = "Invalid JSON value for CAST to {} from column json_extract at row 1"
_TRUNCATED: Final = f"Result of {{}}() was larger than max_allowed_packet ({PACKET_BYTES}) - truncated"

_warning(
    "my_bad_value", "VARCHAR VARCHAR", ErrorCode.TRUNCATED_WRONG_VALUE, "Truncated incorrect {} value: '{}'"
)
_warning(
    "my_bad_argument",
    "VARCHAR VARCHAR",
    ErrorCode.WRONG_VALUE_FOR_TYPE,
    "Incorrect string value: ''{1}'' for function {0}",
)
_warning("my_bad_json", "VARCHAR VARCHAR", ErrorCode.INVALID_JSON_VALUE_FOR_CAST, _JSON_CAST)
_warning(
    "my_out_of_range",
    "VARCHAR VARCHAR",
    ErrorCode.WARN_DATA_OUT_OF_RANGE,
    "Out of range value for column '{}' at row 1",
)
# The divisor is passed only so that the call is not constant. With a constant dividend, DuckDB would
# otherwise evaluate it unconditionally.
_warning("my_by_zero", "VARCHAR VARCHAR", ErrorCode.DIVISION_BY_ZERO, "Division by 0")
_warning(
    "my_no_logarithm",
    "DOUBLE",
    ErrorCode.INVALID_ARGUMENT_FOR_LOGARITHM,
    "Invalid argument for logarithm",
    "DOUBLE",
)
_warning(
    "my_out_of_calendar",
    "TIMESTAMP",
    ErrorCode.DATETIME_FUNCTION_OVERFLOW,
    "Datetime function: datetime field overflow",
    "TIMESTAMP",
)
_warning("my_too_long", "VARCHAR VARCHAR", ErrorCode.WARN_ALLOWED_PACKET_OVERFLOWED, _TRUNCATED, "INTEGER")


@over_columns("my_bad_constant", "VARCHAR VARCHAR", "TINYINT")
def bad_constant(kinds: pa.Array, texts: pa.Array) -> pa.Array:
    """Raise warning 1292 for an invalid constant, and return a column of zeros.

    Unlike ``my_bad_value``, this warns only once, because MySQL converts a constant once for all rows.
    """
    for kind, text in islice(_pairs(kinds, texts), 1):
        warn_once(
            ErrorCode.TRUNCATED_WRONG_VALUE,
            f"Truncated incorrect {kind} value: '{truncate_for_message(text)}'",
        )
    return pa.array(np.zeros(len(texts), np.int8))


@over_columns("my_reserve", "BIGINT", "BOOLEAN")
def reserve_rows(sizes: pa.Array) -> pa.Array:
    """Check that the query may allocate the byte counts in ``sizes``, and return TRUE for each row."""
    reserve(pc.sum(sizes).as_py() or 0)
    return pa.array(np.ones(len(sizes), np.bool_))


def fits_packet(function: str, size_bytes: int) -> bool:
    """Return whether a result of ``size_bytes`` bytes from the SQL ``function`` fits ``max_allowed_packet``.

    If it fits, also check the query's memory limit. If it does not fit, raise warning 1301.
    """
    if size_bytes > PACKET_BYTES:
        warn(ErrorCode.WARN_ALLOWED_PACKET_OVERFLOWED, _TRUNCATED.format(function))
        return False
    reserve(3 * size_bytes)
    return True


@over_columns("my_cut", "VARCHAR VARCHAR", "VARCHAR")
def cut_concat(texts: pa.Array, separators: pa.Array) -> pa.Array:
    """Truncate GROUP_CONCAT results to ``group_concat_max_len`` bytes, with a warning for each one cut."""
    warnings = current_warnings()
    most = MAX_CONCAT_BYTES if warnings is None else warnings.max_concat_bytes
    sizes = pc.binary_length(texts)
    if (pc.max(sizes).as_py() or 0) <= most:
        return texts
    reserve(2 * pc.sum(sizes).as_py())
    cut = []
    for text, separator in _pairs(texts, separators):
        data = None if text is None else text.encode()
        if data is None or len(data) <= most:
            cut.append(text)
            continue
        prefix = data[:most].decode(errors="ignore")
        row = prefix.count(separator) + 1 if separator else 1
        warn(ErrorCode.CUT_VALUE_GROUP_CONCAT, f"Row {row} was cut by GROUP_CONCAT()")
        cut.append(prefix)
    return pa.array(cut, pa.string())


def _pairs(one: pa.Array, other: pa.Array) -> Iterator[tuple[str, str]]:
    return ((first.as_py(), second.as_py()) for first, second in zip(one, other, strict=True))
