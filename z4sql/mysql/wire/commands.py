"""Executes the commands of an authenticated client.

Responses are written to the stream's buffer, and the caller flushes it. The caller may cancel `Commands.run`
at any await. Packets are always buffered whole, so an ERR packet can safely follow.
"""

import struct
from typing import Final

from z4sql.mysql.errors import mysql_error
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.result import Ok
from z4sql.mysql.statements.frontend import Front
from z4sql.mysql.statements.session import Session
from z4sql.mysql.wire.login import LoginRequest
from z4sql.mysql.wire.packets import Capabilities, MalformedPacket, PacketReader, decode_text
from z4sql.mysql.wire.packets import Commands as Command
from z4sql.mysql.wire.prepared import RowCursor, Statements, read_execution, read_parameters, read_types
from z4sql.mysql.wire.resultset import (
    CURSOR_EXISTS,
    LAST_ROW_SENT,
    PARAMETER,
    ResponseWriter,
    encode_binary_rows,
    encode_text_rows,
)
from z4sql.mysql.wire.stream import PacketStream

_SET_OPTIONS: Final = (0, 1)  # MYSQL_OPTION_MULTI_STATEMENTS_ON and _OFF
_LONG_DATA_HEADER: Final = struct.Struct("<IH")  # The statement ID and the parameter index.


class Commands:
    """The command handler for one authenticated client, which also holds its prepared statements."""

    def __init__(
        self, session: Session, stream: PacketStream, front: Front, login: LoginRequest, max_statements: int
    ) -> None:
        """Create a command handler for `session`.

        Args:
            login: The client's login, which determines the protocol capabilities and the character set.
            max_statements: The maximum number of open prepared statements.
        """
        self.session = session
        self.capabilities = login.capabilities
        self.codec = login.codec
        self.text: str | None = None
        """The SQL text of the current or most recent command, or None if that command has no SQL text."""
        self.replies = ResponseWriter(stream, login.capabilities, session)
        self._front = front
        self._statements = Statements(max_statements)

    async def close(self) -> None:
        """Close all prepared statements and their cursors."""
        await self._statements.close_all()

    async def run(self, payload: bytes) -> None:
        """Execute the command in `payload` and write its response to the stream.

        Raises:
            SqlError: If the command fails. The caller must send the error, which may terminate a partial
                response.
        """
        self.text = None
        command = payload[0] if payload else None
        body = payload[1:]
        match command:
            case Command.COM_QUERY:
                await self._query(read_query(body, self.capabilities, self.codec))
            case Command.COM_PING:
                self.replies.ok()
            case Command.COM_INIT_DB:
                self._front.use_database(self.session, self._text(body))
                self.replies.ok()
            case Command.COM_FIELD_LIST:
                table = self._text(PacketReader(body).bytes_null())
                self.replies.listed_definitions(self._front.field_list(self.session, table))
            case Command.COM_STATISTICS:
                self.replies.raw(self._front.statistics(self.session).encode())
            case Command.COM_PROCESS_INFO:
                await self._query("SHOW PROCESSLIST")
            case Command.COM_PROCESS_KILL:
                connection_id = PacketReader(body).uint(4)
                await self._query(f"KILL CONNECTION {connection_id}")
            case Command.COM_DEBUG:
                self.replies.end()
            case Command.COM_SET_OPTION:
                option = PacketReader(body).uint(2)
                if option not in _SET_OPTIONS:
                    raise mysql_error(ErrorCode.UNKNOWN_COM_ERROR)
                self.replies.end()
            case Command.COM_RESET_CONNECTION:
                await self._statements.close_all()
                self._front.reset_session(self.session)
                self.replies.ok()
            case _:
                await self._run_statement_command(command, body)

    async def _run_statement_command(self, command: int | None, body: bytes) -> None:
        """Run a command for prepared statements. Any other command is unknown (1047)."""
        match command:
            case Command.COM_STMT_PREPARE:
                await self._prepare(self._text(body))
            case Command.COM_STMT_EXECUTE:
                await self._execute(PacketReader(body))
            case Command.COM_STMT_FETCH:
                await self._fetch(PacketReader(body))
            case Command.COM_STMT_SEND_LONG_DATA:
                self._send_long_data(body)
            case Command.COM_STMT_RESET:
                statement_id = PacketReader(body).uint(4)
                statement = self._statements.get(statement_id, "mysqld_stmt_reset")
                await statement.reset()
                self.replies.ok()
            case Command.COM_STMT_CLOSE:
                # This command has no response, so a truncated packet is ignored.
                if len(body) >= 4:
                    statement_id = PacketReader(body).uint(4)
                    await self._statements.close(statement_id)
            case _:
                raise mysql_error(ErrorCode.UNKNOWN_COM_ERROR)

    async def _query(self, sql: str) -> None:
        self.text = sql
        result = await self._front.execute(self.session, sql)
        await self.replies.result(result, encode_text_rows)

    async def _prepare(self, sql: str) -> None:
        self.text = sql
        self._statements.require_capacity(len(sql))
        prepared = await self._front.prepare(self.session, sql)
        statement = self._statements.add(prepared)

        # COM_STMT_PREPARE_OK: status, statement ID, column count, parameter count, filler and warning count.
        column_count = len(prepared.columns)
        header = struct.pack(
            "<BIHHBH", 0, statement.statement_id, column_count, prepared.parameter_count, 0, 0
        )
        self.replies.raw(header)
        self.replies.definitions([PARAMETER] * prepared.parameter_count)
        self.replies.definitions(prepared.columns)

    async def _execute(self, reader: PacketReader) -> None:
        statement = self._statements.get(reader.uint(4), "mysqld_stmt_execute")
        await statement.close_cursor()
        execution = read_execution(reader, statement, self.capabilities, self.codec)

        self.text = statement.prepared.sql
        result = await self._front.execute_prepared(self.session, statement.prepared, execution.parameters)
        if execution.with_cursor and not isinstance(result, Ok):
            # The client requests the rows later, with COM_STMT_FETCH.
            statement.cursor = RowCursor(result)
            self.replies.open_cursor(result.columns)
            return

        await self.replies.result(result, encode_binary_rows)

    async def _fetch(self, reader: PacketReader) -> None:
        statement = self._statements.get(reader.uint(4), "mysqld_stmt_fetch")
        requested_rows = reader.uint(4)
        cursor = statement.open_cursor
        self.text = statement.prepared.sql

        sent_rows = 0
        succeeded = False
        cursor.stall_clock.reset()
        try:
            async for batch in cursor.fetch(requested_rows):
                await self.replies.rows(batch, cursor.types, encode_binary_rows, cursor.stall_clock)
                sent_rows += batch.num_rows
            succeeded = True
        finally:
            # Fewer rows than requested mean that the result is exhausted.
            if not succeeded or sent_rows < requested_rows:
                await statement.close_cursor()

        cursor.stall_clock.start()
        status = CURSOR_EXISTS if sent_rows == requested_rows else LAST_ROW_SENT
        self.replies.end(warnings=cursor.warnings, status=status)

    def _send_long_data(self, body: bytes) -> None:
        """Handle COM_STMT_SEND_LONG_DATA. The MySQL protocol allows no response to it, even on error."""
        if len(body) < _LONG_DATA_HEADER.size:
            return

        statement_id, parameter = _LONG_DATA_HEADER.unpack_from(body)
        statement = self._statements.find(statement_id)
        if statement is not None:
            data = body[_LONG_DATA_HEADER.size :]
            self._statements.add_long_data(statement, parameter, data, self.session.max_allowed_packet)

    def _text(self, data: bytes) -> str:
        return decode_text(data, self.codec)


def read_query(payload: bytes, capabilities: Capabilities, codec: str) -> str:
    """Return the SQL text from the body of a COM_QUERY packet, skipping any query attributes.

    Raises:
        MalformedPacket: If a field is invalid or extends past the end of the packet.
        InvalidCharacters: If the text is not valid in the client's character set.
    """
    reader = PacketReader(payload)
    if capabilities & Capabilities.CLIENT_QUERY_ATTRIBUTES:
        count = reader.length()
        reader.length()  # The number of parameter sets, which is always 1.
        if count:
            # The attributes have no total length, so they must be parsed to find where the text starts.
            null_bitmap = reader.take((count + 7) // 8)
            types_follow = reader.uint(1) == 1
            if not types_follow:
                raise MalformedPacket
            types = read_types(reader, count, named=True)
            read_parameters(reader, types, null_bitmap, {}, codec)

    return decode_text(reader.rest(), codec)
