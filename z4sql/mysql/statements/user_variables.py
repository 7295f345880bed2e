"""Stores a session's user variables and assigns them from the rows of a result."""

from collections import UserDict
from decimal import Decimal
from typing import Final

import pyarrow as pa

from z4sql.mysql.errors import mysql_error
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.result import ResultSet
from z4sql.mysql.values.text_encoding import render_text
from z4sql.mysql.values.types import Kind, ResultColumn, Scalar
from z4sql.mysql.values.warnings import RaisedCondition

MAX_BYTES: Final = 16 << 20
"""The maximum total size of one session's user variable names and values, in bytes.

MySQL has no such limit. z4 needs one because all sessions share the memory of one process.
"""
_NUMBER_BYTES: Final = 32
_VARIABLE_BYTES: Final = 100


class UserVariables(UserDict[str, Scalar]):
    """The user variables of one session, keyed by lowercase name and limited to `MAX_BYTES` in total."""

    def __init__(self) -> None:
        super().__init__()
        self._bytes = 0

    def __setitem__(self, name: str, value: Scalar) -> None:
        """Set a user variable.

        Raises:
            SqlError: If the total size would exceed `MAX_BYTES` (3170). The variables are left unchanged.
        """
        added_bytes = _size(name, value)
        if name in self.data:
            added_bytes -= _size(name, self.data[name])

        if added_bytes > 0 and self._bytes + added_bytes > MAX_BYTES:
            raise mysql_error(ErrorCode.CAPACITY_EXCEEDED, MAX_BYTES, name)
        self._bytes += added_bytes
        self.data[name] = value

    def __delitem__(self, name: str) -> None:
        self._bytes -= _size(name, self.data[name])
        del self.data[name]


def _size(name: str, value: Scalar) -> int:
    if not isinstance(value, str):
        value_bytes = _NUMBER_BYTES
    elif value.isascii():
        value_bytes = len(value)
    else:
        # Python stores a non-ASCII string with up to four bytes per character.
        value_bytes = 4 * len(value)
    return _VARIABLE_BYTES + len(name) + value_bytes


_TEMPORAL: Final = frozenset({Kind.DATE, Kind.DATETIME, Kind.TIMESTAMP, Kind.TIME})


def cell_value(column: pa.Array, result_column: ResultColumn) -> Scalar:
    """Return the last value of `column` as a user variable stores it: a number, a string or None."""
    cell = column[-1].as_py()
    if cell is not None and result_column.type.kind in _TEMPORAL:
        last_cell = column.slice(len(column) - 1)
        text = render_text(last_cell, result_column.type)[0].as_py()
        return bytes(text).decode()
    if isinstance(cell, str) and result_column.type.kind is Kind.DECIMAL:
        return Decimal(cell)

    match cell:
        case bool():
            return int(cell)
        case None | int() | float() | Decimal() | str():
            return cell
        case _:
            return bytes(cell).decode(errors="replace")


_NO_ROW: Final = RaisedCondition(
    ErrorCode.SP_FETCH_NO_DATA, "No data - zero rows fetched, selected, or processed"
)


async def assign_row(variables: UserVariables, names: tuple[str, ...], result: ResultSet) -> None:
    """Assign the single row of `result` to the variables in `names`, as SELECT ... INTO does.

    If there is no row, the variables are left unchanged and a warning is added to `result`.

    Raises:
        SqlError: If the numbers of columns and names differ (1222), or there is more than one row (1172).
    """
    if len(result.columns) != len(names):
        raise mysql_error(ErrorCode.WRONG_NUMBER_OF_COLUMNS_IN_SELECT)

    row: pa.RecordBatch | None = None
    async for batch in result.batches:
        if not batch.num_rows:
            continue
        if batch.num_rows > 1 or row is not None:
            raise mysql_error(ErrorCode.TOO_MANY_ROWS)
        row = batch

    if row is None:
        result.warnings.precede([_NO_ROW])
        return

    for name, column, result_column in zip(names, row.columns, result.columns, strict=True):
        variables[name] = cell_value(column, result_column)
