"""Fuzzes MySQL protocol packets. Usage: ``python -m fuzz.packets [libFuzzer options]``

Each packet reader must return a value or raise `SqlError`, and must not read past the end of the packet. In a
whole session, the server must respond or disconnect, report no internal error, and continue to run.
"""

import asyncio
import struct
import sys

import atheris

with atheris.instrument_imports(include=["z4sql.mysql.wire"]):
    from fuzz.choices import Choices
    from tests.mysql.wire.peer import serving
    from tests.mysql.wire.raw import DEPRECATE_EOF, PLAIN, QUERY_ATTRIBUTES, Raw, login, native_response
    from z4sql.mysql.errors import SqlError
    from z4sql.mysql.parser.tokens import read_statement
    from z4sql.mysql.statements.prepared import PreparedStatement
    from z4sql.mysql.wire.commands import read_query
    from z4sql.mysql.wire.login import SERVER_CAPABILITIES, is_ssl_request, read_change_user, read_login
    from z4sql.mysql.wire.packets import Capabilities, Commands, PacketReader
    from z4sql.mysql.wire.prepared import OpenStatement, read_execution

_PLAIN = Capabilities(0x88200)
_STATEMENTS = (
    b"do ? ?",
    b"rows 700",
    b"every kind",
    b"echo ?",
    b"text 10 300",
    b"rows 10 then fail",
    b"syntax",
)
_PREPARED = [
    PreparedStatement.of(sql, read_statement(sql, frozenset()), ())
    for sql in ("SELECT 1" + ", ?" * count for count in range(16))
]
_INTERNAL = b"internal error"
_TIMEOUT_S = 5.0
_loop = asyncio.new_event_loop()
_port = 0


def run_input(data: bytes) -> None:
    """Run one input. Its first byte selects the capabilities, and a packet reader or a whole session."""
    if not data:
        return
    choice, packet = data[0], data[1:]
    capabilities = SERVER_CAPABILITIES if choice & 0x80 else _PLAIN
    try:
        match choice & 7:
            case 0 | 4:
                is_ssl_request(packet)
                read_login(packet, encrypted=bool(choice & 4))
            case 1:
                read_change_user(packet, capabilities, "utf-8")
            case 2:
                read_query(packet, capabilities, "utf-8")
            case 3 | 7:
                prepared = _PREPARED[choice >> 3 & 15]
                statement = OpenStatement(1, prepared)
                statement.add_long_data(choice & 4, packet[:10], 1 << 20)
                execution = read_execution(PacketReader(packet), statement, capabilities, "utf-8")
                if len(execution.parameters) != prepared.parameter_count:
                    raise AssertionError("the number of values differs from the number of placeholders")
            case 5:
                _loop.run_until_complete(_run_session(_generate_commands(Choices(packet)), choice))
            case _:
                _loop.run_until_complete(_run_session(packet, choice))
    except SqlError:
        pass


def _generate_commands(choices: Choices) -> bytes:
    """Return well-framed commands that prepare, execute, fetch from, reset and close statements."""
    sent = b""
    while choices.has_bytes:
        body = _generate_command(choices)
        sent += struct.pack("<I", len(body)) + body
    return sent


def _generate_command(choices: Choices) -> bytes:
    statement = struct.pack("<I", 1 + choices.below(3))
    match choices.below(12):
        case 0 | 1:
            return bytes((Commands.COM_STMT_PREPARE.value,)) + _STATEMENTS[choices.below(len(_STATEMENTS))]
        case 2 | 3:
            values = choices.take(choices.below(40))
            flags = bytes((choices.below(4),)) + struct.pack("<I", 1)
            return bytes((Commands.COM_STMT_EXECUTE.value,)) + statement + flags + values
        case 4:
            rows = struct.pack("<I", (0, 1, 7, 300, 0xFFFFFFFF)[choices.below(5)])
            return bytes((Commands.COM_STMT_FETCH.value,)) + statement + rows
        case 5:
            placeholder = struct.pack("<H", choices.below(4))
            return (
                bytes((Commands.COM_STMT_SEND_LONG_DATA.value,)) + statement + placeholder + choices.take(9)
            )
        case 6:
            return bytes((Commands.COM_STMT_RESET.value,)) + statement
        case 7:
            return bytes((Commands.COM_STMT_CLOSE.value,)) + statement
        case 8:
            return bytes((Commands.COM_CHANGE_USER.value,)) + b"ann\0\0z4\0" + choices.take(choices.below(30))
        case 9:
            return bytes((Commands.COM_QUERY.value,)) + _STATEMENTS[choices.below(len(_STATEMENTS))]
        case _:
            return bytes((choices.below(256),)) + choices.take(choices.below(20))


async def _run_session(sent: bytes, choice: int) -> None:
    """Log in, send ``sent`` followed by end-of-file, and read until the server closes the connection."""
    if b"crash" in sent or b"hang" in sent or b"sleep" in sent:
        return  # The test backend obeys these words.
    reader, writer = await asyncio.open_connection("127.0.0.1", _port)
    client = Raw(reader, writer)
    extra = (DEPRECATE_EOF if choice & 8 else 0) | (QUERY_ATTRIBUTES if choice & 16 else 0)
    try:
        if choice & 32:
            greeting = await client.greeting()
            auth_response = native_response(b"", greeting.nonce)
            client.send(login(answer=auth_response, capabilities=PLAIN | extra), 1)
        else:
            await client.log_in(capabilities=PLAIN | extra)
        writer.write(sent)
        writer.write_eof()
        async with asyncio.timeout(_TIMEOUT_S):
            response = await reader.read(-1)
    except ConnectionError, asyncio.IncompleteReadError:
        return
    finally:
        writer.close()
    if _INTERNAL in response:
        raise AssertionError(f"the server reported an internal error: {response!r}")


def main() -> None:
    global _port
    server = serving()
    _port, _ = _loop.run_until_complete(server.__aenter__())
    atheris.Setup(sys.argv, run_input)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
