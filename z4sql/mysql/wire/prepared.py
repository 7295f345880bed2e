"""Manages a connection's binary-protocol prepared statements: parameters, long data and cursors."""

import struct
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from decimal import Decimal, InvalidOperation
from typing import Final

import pyarrow as pa

from z4sql.mysql.errors import SqlError, mysql_error
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.result import ResultSet
from z4sql.mysql.statements.prepared import Parameter, PreparedStatement, require_capacity
from z4sql.mysql.values.types import SqlType
from z4sql.mysql.wire.packets import (
    Capabilities,
    ColumnType,
    InvalidCharacters,
    MalformedPacket,
    PacketReader,
    decode_text,
)

_INTEGER_WIDTHS: Final = {
    ColumnType.TINY: 1,
    ColumnType.BOOL: 1,
    ColumnType.SHORT: 2,
    ColumnType.YEAR: 2,
    ColumnType.LONG: 4,
    ColumnType.INT24: 4,
    ColumnType.LONGLONG: 8,
}


def _types(names: str) -> frozenset[ColumnType]:
    return frozenset(ColumnType[name] for name in names.split())


_TEXTS: Final = _types("VARCHAR VAR_STRING STRING ENUM SET JSON")
_BLOBS: Final = _types("TINY_BLOB MEDIUM_BLOB LONG_BLOB BLOB BIT GEOMETRY")
_DATES: Final = _types("DATE NEWDATE DATETIME DATETIME2 TIMESTAMP TIMESTAMP2")
_DAYS_ONLY: Final = _types("DATE NEWDATE")
_TIMES: Final = _types("TIME TIME2")
_UNSIGNED: Final = 0x80
_MAX_MICROSECOND: Final = 999_999
_MAX_DECIMAL_DIGITS: Final = 81
"""The maximum number of digits that MySQL can parse in a decimal (DECIMAL_MAX_POSSIBLE_PRECISION)."""
_EXECUTE: Final = "mysqld_stmt_execute"


@dataclass(slots=True, frozen=True)
class ParameterType:
    type: ColumnType
    unsigned: bool


def read_types(reader: PacketReader, count: int, *, named: bool) -> tuple[ParameterType, ...]:
    """Read `count` parameter types from a packet.

    Args:
        named: Whether a name follows each type, as it does if query attributes were negotiated.

    Raises:
        SqlError: If a type code is invalid (1210) or the packet is too short (1835).
    """
    if count > reader.remaining:
        raise MalformedPacket

    types = []
    for _ in range(count):
        number, flags = reader.take(2)
        if named:
            reader.bytes_len()  # Skip the name.
        try:
            types.append(ParameterType(ColumnType(number), bool(flags & _UNSIGNED)))
        except ValueError:
            raise mysql_error(ErrorCode.WRONG_ARGUMENTS, _EXECUTE) from None
    return tuple(types)


def read_parameters(
    reader: PacketReader,
    types: Sequence[ParameterType],
    nulls: bytes,
    long_data: Mapping[int, bytes],
    codec: str,
) -> list[Parameter]:
    """Read one parameter value for each of `types` from a packet, and return the values in order.

    Args:
        nulls: The bitmap of the parameters that are NULL.
        long_data: The values sent earlier with COM_STMT_SEND_LONG_DATA, by parameter index.
        codec: The Python codec for the client's character set.
    """
    values: list[Parameter] = []
    for position, parameter in enumerate(types):
        bitmap_byte, bit = divmod(position, 8)
        if position in long_data:
            values.append(_bytes_value(long_data[position], parameter.type, codec))
        elif nulls[bitmap_byte] & (1 << bit):
            values.append(None)
        else:
            values.append(_value(reader, parameter, codec))
    return values


def _value(reader: PacketReader, parameter: ParameterType, codec: str) -> Parameter:
    kind = parameter.type
    if kind in _INTEGER_WIDTHS:
        width = _INTEGER_WIDTHS[kind]
        return reader.uint(width) if parameter.unsigned else reader.sint(width)
    if kind is ColumnType.DOUBLE:
        return float(struct.unpack("<d", reader.take(8))[0])
    if kind is ColumnType.FLOAT:
        return _shortest_double(reader.take(4))
    if kind is ColumnType.NULL:
        return None

    # A temporal value is preceded by a one-byte length.
    if kind in _DATES:
        length = reader.uint(1)
        return _datetime(reader.take(length), day_only=kind in _DAYS_ONLY)
    if kind in _TIMES:
        length = reader.uint(1)
        return _time(reader.take(length))

    return _bytes_value(reader.bytes_len(), kind, codec)


def _shortest_double(data: bytes) -> float:
    """Decode a 4-byte float as its shortest decimal form, so that 0.1 does not become 0.10000000149011612."""
    (value,) = struct.unpack("<f", data)

    # Nine significant digits identify any 4-byte float.
    for digits in range(6, 10):
        shorter = float(f"{value:.{digits}g}")
        if struct.pack("<f", shorter) == data:
            return shorter
    return float(value)


def _bytes_value(data: bytes, kind: ColumnType, codec: str) -> Parameter:
    if kind in _TEXTS:
        try:
            return decode_text(data, codec)
        except InvalidCharacters:
            return data  # Drivers without a binary type send bytes as strings.
    if kind in (ColumnType.DECIMAL, ColumnType.NEWDECIMAL):
        return _decimal(data)
    if kind in _BLOBS:
        return data
    raise mysql_error(ErrorCode.WRONG_ARGUMENTS, _EXECUTE)


def _decimal(data: bytes) -> Decimal:
    """Parse a DECIMAL parameter, or raise error 1210 if it is invalid or has too many digits.

    The limit applies to the expanded form, because a short exponent can represent any number of digits.
    """
    try:
        value = Decimal(data.decode("ascii"))
    except InvalidOperation, UnicodeDecodeError:
        raise mysql_error(ErrorCode.WRONG_ARGUMENTS, _EXECUTE) from None
    if not value.is_finite():
        raise mysql_error(ErrorCode.WRONG_ARGUMENTS, _EXECUTE)

    # The value is `digits` times ten to the power of `exponent`. For example, 1E+90 has 91 integer digits,
    # and 1E-90 has 90 fractional digits.
    _, digits, exponent = value.as_tuple()
    integer_digits = len(digits) + int(exponent)
    fractional_digits = -int(exponent)
    if max(len(digits), integer_digits, fractional_digits) > _MAX_DECIMAL_DIGITS:
        raise mysql_error(ErrorCode.WRONG_ARGUMENTS, _EXECUTE)
    return value


def _datetime(data: bytes, *, day_only: bool) -> Parameter:
    """Decode a binary DATE or DATETIME parameter.

    A zero or invalid date, or a value with a time zone offset, is returned as a string. The value is 13 bytes
    long if it includes an offset in minutes. See ProtocolBinary::MYSQL_TYPE_DATETIME in the MySQL manual.
    """
    if len(data) not in (0, 4, 7, 11, 13):
        raise MalformedPacket

    # The client omits trailing fields that are zero.
    fields = struct.unpack("<HBBBBBIh", data.ljust(13, b"\0"))
    year, month, day, hour, minute, second, microsecond, offset_minutes = fields
    if microsecond > _MAX_MICROSECOND:
        raise mysql_error(ErrorCode.WRONG_ARGUMENTS, _EXECUTE)

    try:
        value = datetime(year, month, day, hour, minute, second, microsecond)
    except ValueError:
        value = None
    if value is not None and not offset_minutes:
        return value.date() if day_only else value

    text = f"{year:04}-{month:02}-{day:02}"
    if day_only:
        return text

    text += f" {hour:02}:{minute:02}:{second:02}.{microsecond:06}"
    if offset_minutes:
        sign = "-" if offset_minutes < 0 else "+"
        hours, minutes = divmod(abs(offset_minutes), 60)
        text += f"{sign}{hours:02}:{minutes:02}"
    return text


def _time(data: bytes) -> timedelta:
    """Decode a binary TIME parameter. See ProtocolBinary::MYSQL_TYPE_TIME in the MySQL manual."""
    if len(data) not in (0, 8, 12):
        raise MalformedPacket

    # The client omits trailing fields that are zero.
    negative, days, hours, minutes, seconds, us = struct.unpack("<BIBBBI", data.ljust(12, b"\0"))
    if days > 10_000 or us > _MAX_MICROSECOND:
        raise mysql_error(ErrorCode.WRONG_ARGUMENTS, _EXECUTE)

    value = timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds, microseconds=us)
    return -value if negative else value


_MAX_PLACEHOLDERS: Final = 65_535
_PARAMETER_COUNT_AVAILABLE: Final = 0x08
_CURSOR_FLAGS: Final = 0x07
_MAX_ID: Final = 0xFFFFFFFF


class RowCursor:
    """A server-side cursor, which returns the rows of a result in exactly the amounts requested."""

    def __init__(self, result: ResultSet) -> None:
        self._result = result
        self._rest: pa.RecordBatch | None = None
        self.types: list[SqlType] = [column.type for column in result.columns]
        self.stall_clock = result.stall_clock
        """The clock that also runs while the server waits for the next fetch."""
        self.stall_clock.start()

    @property
    def warnings(self) -> int:
        """The number of warnings that the query has raised so far."""
        return self._result.warnings.count

    async def fetch(self, rows: int) -> AsyncIterator[pa.RecordBatch]:
        """Yield batches with `rows` rows in total, or fewer if the result is exhausted."""
        while rows > 0:
            # Start with the rows that the previous fetch left over.
            batch = self._rest
            if batch is None:
                batch = await anext(self._result.batches, None)
            self._rest = None
            if batch is None:
                return

            if batch.num_rows > rows:
                self._rest = batch.slice(rows)
                batch = batch.slice(0, rows)
            rows -= batch.num_rows
            yield batch

    async def close(self) -> None:
        """Close the cursor, and cancel its query if it is still running."""
        self._rest = None
        await self._result.batches.aclose()


@dataclass(slots=True)
class OpenStatement:
    """The server-side state of one prepared statement.

    Attributes:
        types: The parameter types that the client sent most recently.
        long_data: The data received with COM_STMT_SEND_LONG_DATA, by parameter index.
        long_data_error: An error from COM_STMT_SEND_LONG_DATA. That command has no response, so the next
            execution of the statement reports the error.
    """

    statement_id: int
    prepared: PreparedStatement
    types: tuple[ParameterType, ...] | None = None
    long_data: dict[int, bytearray] = field(default_factory=dict)
    long_data_error: SqlError | None = None
    cursor: RowCursor | None = None

    @property
    def long_data_bytes(self) -> int:
        return sum(map(len, self.long_data.values()))

    @property
    def open_cursor(self) -> RowCursor:
        """The statement's open cursor.

        Raises:
            SqlError: If no cursor is open (1421).
        """
        if self.cursor is None:
            raise mysql_error(ErrorCode.STMT_HAS_NO_OPEN_CURSOR, self.statement_id)
        return self.cursor

    def add_long_data(self, parameter: int, data: bytes, max_bytes: int) -> None:
        """Append `data` to the value of the parameter with the index `parameter`.

        `max_bytes` limits the total size of all parameters. An error is saved for the next execution instead
        of being raised.
        """
        if self.long_data_error is not None:
            return

        if parameter >= self.prepared.parameter_count:
            self.long_data_error = mysql_error(ErrorCode.WRONG_ARGUMENTS, "mysqld_stmt_send_long_data")
        elif self.long_data_bytes + len(data) > max_bytes:
            self.long_data.clear()
            self.long_data_error = mysql_error(ErrorCode.UNKNOWN_ERROR)
        else:
            self.long_data.setdefault(parameter, bytearray()).extend(data)

    async def close_cursor(self) -> None:
        cursor = self.cursor
        if cursor is not None:
            self.cursor = None
            await cursor.close()

    def take_long_data(self) -> dict[int, bytes]:
        """Return the values received with COM_STMT_SEND_LONG_DATA by parameter index, and clear them.

        Raises:
            SqlError: If an error occurred while they were being received.
        """
        values = {position: bytes(data) for position, data in self.long_data.items()}
        error = self.long_data_error
        self.long_data = {}
        self.long_data_error = None

        if error is not None:
            raise error
        return values

    async def reset(self) -> None:
        """Discard the long data and close the cursor, but keep the parameter types.

        See COM_STMT_RESET in the MySQL manual.
        """
        self.long_data = {}
        self.long_data_error = None
        await self.close_cursor()


@dataclass(slots=True, frozen=True)
class Execution:
    """A parsed COM_STMT_EXECUTE request: its parameter values and whether it requests a cursor."""

    parameters: list[Parameter]
    with_cursor: bool


class Statements:
    """The prepared statements of one connection by ID, limited to `max_statements` statements."""

    def __init__(self, max_statements: int) -> None:
        self._statements: dict[int, OpenStatement] = {}
        self._max_statements = max_statements
        self._last_id = 0

    def require_capacity(self, text_bytes: int) -> None:
        """Check that the connection is allowed to prepare another statement of `text_bytes` bytes.

        Raises:
            SqlError: If there would be too many statements (1461) or their total length would be too large
                (3170).
        """
        text_lengths = [len(statement.prepared.sql) for statement in self._statements.values()]
        require_capacity(text_lengths, text_bytes, self._max_statements)

    def add(self, prepared: PreparedStatement) -> OpenStatement:
        """Register a prepared statement under a new ID and return its state.

        Raises:
            SqlError: If the statement has too many placeholders for the response's 16-bit count (1390), or
                `require_capacity` rejects it.
        """
        self.require_capacity(len(prepared.sql))
        if prepared.parameter_count > _MAX_PLACEHOLDERS:
            raise mysql_error(ErrorCode.PS_MANY_PARAM)

        # IDs wrap around to 1, so skip those that are still in use.
        while True:
            self._last_id = self._last_id % _MAX_ID + 1
            if self._last_id not in self._statements:
                break

        statement = OpenStatement(self._last_id, prepared)
        self._statements[statement.statement_id] = statement
        return statement

    def add_long_data(self, statement: OpenStatement, parameter: int, data: bytes, max_bytes: int) -> None:
        """Append `data` to a parameter of `statement`. `max_bytes` limits the long data of all statements.

        See `OpenStatement.add_long_data`.
        """
        others_bytes = sum(
            other.long_data_bytes for other in self._statements.values() if other is not statement
        )
        statement.add_long_data(parameter, data, max_bytes - others_bytes)

    def find(self, statement_id: int) -> OpenStatement | None:
        """Return the statement with the given ID, or None if there is none."""
        return self._statements.get(statement_id)

    def get(self, statement_id: int, command: str) -> OpenStatement:
        """Return the statement with the given ID.

        Raises:
            SqlError: If the ID is unknown (1243). The message mentions `command`.
        """
        statement = self._statements.get(statement_id)
        if statement is None:
            raise mysql_error(ErrorCode.UNKNOWN_STMT_HANDLER, statement_id, command)
        return statement

    async def close(self, statement_id: int) -> None:
        """Deallocate a statement. An unknown ID is ignored, because COM_STMT_CLOSE has no response."""
        statement = self._statements.pop(statement_id, None)
        if statement is not None:
            await statement.close_cursor()

    async def close_all(self) -> None:
        statements = self._statements
        self._statements = {}
        for statement in statements.values():
            await statement.close_cursor()


def read_execution(
    reader: PacketReader, statement: OpenStatement, capabilities: Capabilities, codec: str
) -> Execution:
    """Parse the part of a COM_STMT_EXECUTE packet after the statement ID, consuming any long data.

    If the packet's new-types flag is not set, the types of the previous execution apply. libmysqlclient and
    libmariadb send the types only once.

    Raises:
        SqlError: If the packet is malformed, parameters are missing, or sending long data failed earlier.
    """
    long_data = statement.take_long_data()
    flags = reader.uint(1)
    reader.uint(4)  # The iteration count, which is always 1.

    # A client that supports query attributes sends them as additional parameters, after the statement's own.
    placeholder_count = statement.prepared.parameter_count
    has_attributes = bool(capabilities & Capabilities.CLIENT_QUERY_ATTRIBUTES)
    sent_count = placeholder_count
    if has_attributes and (placeholder_count or flags & _PARAMETER_COUNT_AVAILABLE):
        sent_count = reader.length()
    if sent_count < placeholder_count:
        raise mysql_error(ErrorCode.WRONG_ARGUMENTS, _EXECUTE)

    values: list[Parameter] = []
    if sent_count:
        null_bitmap = reader.take((sent_count + 7) // 8)
        types_follow = reader.uint(1)
        if types_follow:
            statement.types = read_types(reader, sent_count, named=has_attributes)
        if statement.types is None or len(statement.types) != sent_count:
            raise mysql_error(ErrorCode.WRONG_ARGUMENTS, _EXECUTE)
        values = read_parameters(reader, statement.types, null_bitmap, long_data, codec)

    if reader.remaining:
        raise MalformedPacket
    return Execution(values[:placeholder_count], with_cursor=bool(flags & _CURSOR_FLAGS))
