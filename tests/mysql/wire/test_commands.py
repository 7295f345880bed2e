"""Packet-level tests for the commands of an authenticated client."""

import asyncio
import random
import struct

import pytest

from h2rpc.sockets import listening_sockets
from tests.mysql.wire.peer import FixedFront, serving
from tests.mysql.wire.raw import (
    ATTRIBUTES,
    DEPRECATE_EOF,
    PLAIN,
    QUERY_ATTRIBUTES,
    WITH_DATABASE,
    Raw,
    error_code,
    login,
    raw,
)
from tests.waiting import until
from z4sql.mysql.errors import SqlError
from z4sql.mysql.statements.prepared import MAX_TOTAL_TEXT_BYTES
from z4sql.mysql.wire.server import WireServer
from z4sql.mysql.wire.stream import WireSettings

AUTOCOMMIT, CURSOR, LAST = 2, 0x40, 0x80
NAMES = ("nothing", "leased", "attempts", "sequence", "price", "score", "name")


async def prepare(client: Raw, sql: str) -> tuple[int, int, int]:
    """Prepare ``sql``, skip the definitions, and return (statement ID, column count, parameter count)."""
    head = await client.round_trip(b"\x16" + sql.encode())
    _, statement, columns, parameters = struct.unpack_from("<BIHH", head)
    for count in (parameters, columns):
        for _ in range(count):
            assert (await client.payload()).startswith(b"\x03def")
        if count and not client.capabilities & DEPRECATE_EOF:
            assert (await client.payload())[0] == 0xFE
    return statement, columns, parameters


def execute(statement: int, body: bytes = b"", flags: int = 0) -> bytes:
    return b"\x17" + struct.pack("<IBI", statement, flags, 1) + body


async def columns_of(client: Raw, first: bytes) -> None:
    """Read the column definitions that follow the column count packet ``first``."""
    for _ in range(first[0]):
        assert (await client.payload()).startswith(b"\x03def")
    if not client.capabilities & DEPRECATE_EOF:
        assert (await client.payload())[0] == 0xFE


def status_of(end: bytes) -> int:
    """Return the status flags of an EOF packet, or of the OK packet that replaces it."""
    return int.from_bytes(end[3:5], "little")


IDLE = (
    b"The client was disconnected by the server because of inactivity."
    b" See wait_timeout and interactive_timeout for configuring this behavior."
)

both_ends = pytest.mark.parametrize("end", [0, DEPRECATE_EOF], ids=["eof", "ok"])


@both_ends
@pytest.mark.parametrize("attributes", [0, QUERY_ATTRIBUTES], ids=["", "attributes"])
async def test_result_terminator_has_autocommit_flag_and_no_row_count(end: int, attributes: int) -> None:
    async with serving() as (port, _), raw(port) as client:
        await client.log_in(capabilities=PLAIN | end | attributes)
        await columns_of(client, await client.query("rows 7"))
        rows = await client.rows()
        assert len(rows) == 8
        assert rows[0] == b"\x010\x05row-0"
        assert rows[-1] == (b"\xfe\0\0\x02\0\0\0" if end else b"\xfe\0\0\x02\0")


@pytest.mark.parametrize(("client_name", "wire"), [(b"libmariadb", 252), (b"libmysqls_", 245)])
async def test_json_uses_its_own_wire_type_except_for_libmariadb(client_name: bytes, wire: int) -> None:
    pair = b"\x0c_client_name\x0a" + client_name
    async with serving() as (port, _), raw(port) as client:
        await client.greeting()
        client.send(login(capabilities=PLAIN | ATTRIBUTES, tail=bytes((len(pair),)) + pair), 1)
        await client.payload()
        count = (await client.query("every kind"))[0]
        definitions = [await client.payload() for _ in range(count)]
        (metadata,) = [packet for packet in definitions if b"metadata" in packet]
        assert metadata[-6] == wire


async def test_query_attributes_are_skipped() -> None:
    async with serving() as (port, front), raw(port) as client:
        await client.log_in(capabilities=PLAIN | QUERY_ATTRIBUTES)
        attribute = b"\x01\x01" + b"\0" + b"\x01" + b"\xfe\0" + b"\x05trace" + b"\x03abc"
        assert (await client.round_trip(b"\x03" + attribute + b"do nothing"))[0] == 0
        assert front.executed == ["do nothing"]


async def test_commands_may_be_pipelined() -> None:
    async with serving() as (port, front), raw(port) as client:
        await client.log_in()
        for _ in range(50):
            client.send(b"\x0e")
            client.send(b"\x03do it")
        for _ in range(100):
            sequence, payload = await client.packet()
            assert (sequence, payload[0]) == (1, 0)
        assert len(front.executed) == 50


@pytest.mark.parametrize("command", [0, 5, 8, 11, 15, 18, 29, 30, 77, 255])
async def test_unknown_commands_are_rejected_and_connection_stays_open(command: int) -> None:
    async with serving() as (port, _), raw(port) as client:
        await client.log_in()
        assert error_code(await client.round_trip(bytes((command,)) + b"xyz")) == 1047
        assert error_code(await client.round_trip(b"")) == 1047
        assert (await client.round_trip(b"\x0e"))[0] == 0


async def test_field_list_sends_one_packet_a_column() -> None:
    async with serving() as (port, _), raw(port) as client:
        await client.log_in()
        assert error_code(await client.round_trip(b"\x04nosuch\0")) == 1146
        client.send(b"\x04tasks\0%")
        rows = await client.rows()
        assert len(rows) == 14
        for name, row in zip(NAMES, rows, strict=False):
            assert bytes((len(name),)) + name.encode() in row and row.endswith(b"\xfb")


async def test_simple_commands_get_the_expected_response() -> None:
    async with serving() as (port, front), raw(port) as client:
        greeting = await client.log_in()
        assert (await client.round_trip(b"\x02z4"))[0] == 0
        assert error_code(await client.round_trip(b"\x02nosuch")) == 1049
        assert (await client.round_trip(b"\x09")).startswith(b"Uptime")
        assert (await client.round_trip(b"\x0d"))[0] == 0xFE
        assert (await client.round_trip(b"\x1b\0\0"))[0] == 0xFE
        assert error_code(await client.round_trip(b"\x1b\x07\0")) == 1047
        await columns_of(client, await client.round_trip(b"\x0a"))
        assert len(await client.rows()) == 2
        assert (await client.round_trip(b"\x1f"))[0] == 0 and front.resets == 1
        assert error_code(await client.round_trip(b"\x0c" + struct.pack("<I", 12345))) == 1094
        client.send(b"\x0c" + struct.pack("<I", greeting.connection_id))
        assert await client.closed()


@both_ends
async def test_prepare_describes_parameters_and_columns(end: int) -> None:
    async with serving() as (port, _), raw(port) as client:
        await client.log_in(capabilities=PLAIN | end)
        assert (await prepare(client, "rows ?"))[1:] == (2, 1)
        assert (await prepare(client, "do nothing"))[1:] == (0, 0)
        assert error_code(await client.round_trip(b"\x16syntax")) == 1064
        assert (await client.round_trip(b"\x0e"))[0] == 0


@pytest.mark.slow_after(1)
@both_ends
@pytest.mark.parametrize("size", [1, 7, 100, 299, 300, 301, 1000])
async def test_cursor_returns_exactly_the_requested_rows(end: int, size: int) -> None:
    async with serving() as (port, front), raw(port) as client:
        await client.log_in(capabilities=PLAIN | end)
        statement, _, _ = await prepare(client, "rows 1000")
        first = await client.round_trip(execute(statement, flags=1))
        for _ in range(first[0]):
            await client.payload()
        assert status_of(await client.payload()) == AUTOCOMMIT | CURSOR
        numbers: list[int] = []
        while True:
            client.send(b"\x1c" + struct.pack("<II", statement, size))
            rows = []
            while (payload := await client.payload())[0] == 0:
                rows.append(payload)
            assert payload[0] == 0xFE
            numbers += [struct.unpack_from("<q", row, 2)[0] for row in rows]
            if status_of(payload) & LAST:
                assert len(rows) < size
                break
            assert len(rows) == size and status_of(payload) & CURSOR
        assert numbers == list(range(1000))
        assert error_code(await client.round_trip(b"\x1c" + struct.pack("<II", statement, size))) == 1421
        assert front.open_results == 0


async def test_cursors_are_closed_by_reset_close_and_new_execution() -> None:
    async with serving() as (port, front), raw(port) as client:
        await client.log_in(capabilities=PLAIN | DEPRECATE_EOF)
        statement, _, _ = await prepare(client, "rows 1000")

        async def open_and_fetch_one() -> None:
            first = await client.round_trip(execute(statement, flags=1))
            for _ in range(first[0] + 1):
                await client.payload()
            client.send(b"\x1c" + struct.pack("<II", statement, 1))
            await client.payload()
            await client.payload()
            assert front.open_results == 1

        await open_and_fetch_one()
        await open_and_fetch_one()
        assert (await client.round_trip(b"\x1a" + struct.pack("<I", statement)))[0] == 0
        assert front.open_results == 0 and front.resets == 0
        await open_and_fetch_one()
        client.send(b"\x19" + struct.pack("<I", statement))
        assert error_code(await client.round_trip(execute(statement))) == 1243
        assert front.open_results == 0
        statement, _, _ = await prepare(client, "rows 1000")
        await open_and_fetch_one()
        assert (await client.round_trip(b"\x1f"))[0] == 0
        assert front.open_results == 0
        assert error_code(await client.round_trip(execute(statement))) == 1243


async def test_parameters_keep_their_types_between_executions() -> None:
    async with serving() as (port, front), raw(port) as client:
        await client.log_in()
        statement, _, _ = await prepare(client, "do ? ?")
        typed = b"\0" + b"\x01" + b"\x08\x80" + b"\xfd\0"
        assert error_code(await client.round_trip(execute(statement, b"\0\0" + bytes(8) + b"\x01x"))) == 1210
        values = struct.pack("<Q", 2**64 - 1) + b"\x04it's"
        assert (await client.round_trip(execute(statement, typed + values)))[0] == 0
        assert (await client.round_trip(execute(statement, b"\x02\0" + bytes(8))))[0] == 0
        assert front.bound == [[2**64 - 1, "it's"], [0, None]]


async def test_long_data_replaces_a_parameter_once_and_has_no_reply() -> None:
    front = FixedFront(max_allowed_packet=1000)
    async with serving(front) as (port, _), raw(port) as client:
        await client.log_in()
        statement, _, _ = await prepare(client, "do ? ?")
        for piece in (b"abc", b"\xff", b""):
            client.send(b"\x18" + struct.pack("<IH", statement, 0) + piece)
        client.send(b"\x18" + struct.pack("<IH", 999, 0) + b"nobody")
        types = b"\0\x01" + b"\xfc\0" + b"\x01\0"
        assert (await client.round_trip(execute(statement, types + b"\x07")))[0] == 0
        assert (await client.round_trip(execute(statement, types + b"\x01z\x07")))[0] == 0
        assert front.bound == [[b"abc\xff", 7], [b"z", 7]]
        client.send(b"\x18" + struct.pack("<IH", statement, 2) + b"x")
        assert error_code(await client.round_trip(execute(statement, types + b"\x01z\x07"))) == 1210
        for _ in range(3):
            client.send(b"\x18" + struct.pack("<IH", statement, 0) + bytes(500))
        assert error_code(await client.round_trip(execute(statement, types + b"\x07"))) == 1105
        assert (await client.round_trip(execute(statement, types + b"\x01z\x07")))[0] == 0


async def test_total_size_of_prepared_statements_is_limited() -> None:
    async with serving() as (port, _), raw(port) as client:
        await client.log_in()
        text = "do nothing " + " " * 999_000
        ids = [(await prepare(client, text))[0] for _ in range(MAX_TOTAL_TEXT_BYTES // len(text))]
        assert error_code(await client.round_trip(b"\x16" + text.encode())) == 3170
        client.send(b"\x19" + struct.pack("<I", ids[0]))
        await prepare(client, text)


async def test_long_data_of_all_statements_together_is_bounded() -> None:
    front = FixedFront(max_allowed_packet=1000)
    async with serving(front) as (port, _), raw(port) as client:
        await client.log_in()
        one, other = [(await prepare(client, "do ? ?"))[0] for _ in range(2)]
        types = b"\0\x01" + b"\xfc\0" + b"\x01\0"
        for statement in (one, other):
            client.send(b"\x18" + struct.pack("<IH", statement, 0) + bytes(600))
        assert error_code(await client.round_trip(execute(other, types + b"\x07"))) == 1105


async def test_used_long_data_no_longer_counts_against_the_limit() -> None:
    front = FixedFront(max_allowed_packet=1000)
    async with serving(front) as (port, _), raw(port) as client:
        await client.log_in()
        statement, _, _ = await prepare(client, "do ?")
        for _ in range(4):
            client.send(b"\x18" + struct.pack("<IH", statement, 0) + bytes(600))
            assert (await client.round_trip(execute(statement, b"\0\x01\xfc\0")))[0] == 0
        assert front.bound == [[bytes(600)]] * 4


@pytest.mark.parametrize(
    "number", [b"1e999999999999", b"-1e-999999999999", b"1e82", b"0e-99999999", b"9" * 82]
)
async def test_decimal_parameter_with_too_many_digits_is_rejected(number: bytes) -> None:
    async with serving() as (port, front), raw(port) as client:
        await client.log_in()
        statement, _, _ = await prepare(client, "do ?")
        value = bytes((len(number),)) + number
        assert error_code(await client.round_trip(execute(statement, b"\0\x01\xf6\0" + value))) == 1210
        assert front.bound == []


async def test_number_of_prepared_statements_is_limited() -> None:
    async with serving(settings=WireSettings(max_prepared_statements=3)) as (port, _), raw(port) as client:
        await client.log_in()
        ids = [(await prepare(client, "do nothing"))[0] for _ in range(3)]
        assert error_code(await client.round_trip(b"\x16do nothing")) == 1461
        client.send(b"\x19" + struct.pack("<I", ids[0]))
        await prepare(client, "do nothing")
        assert error_code(await client.round_trip(execute(ids[0]))) == 1243
        assert error_code(await client.round_trip(b"\x1c" + struct.pack("<II", ids[0], 1))) == 1243
        assert error_code(await client.round_trip(b"\x1a" + struct.pack("<I", ids[0]))) == 1243


async def test_malformed_commands_do_not_close_the_connection() -> None:
    source = random.Random(7)
    async with serving() as (port, _), raw(port) as client:
        await client.log_in(capabilities=PLAIN | QUERY_ATTRIBUTES)
        statement, _, _ = await prepare(client, "do ? ?")
        for _ in range(2000):
            command = source.choice(b"\x03\x17\x17\x17\x1c\x1a\x0c\x1b\x04\x02")
            body = source.randbytes(source.randrange(40))
            if command == 0x17 and source.random() < 0.8:
                body = struct.pack("<IBI", statement, 0, 1) + bytes((source.randrange(5),)) + body
            response = await client.round_trip(bytes((command,)) + body)
            if response[0] not in (0, 0xFE, 0xFF):
                await columns_of(client, response)
                await client.rows()
        assert (await client.round_trip(b"\x0e"))[0] == 0


async def test_oversized_packet_closes_the_connection() -> None:
    front = FixedFront(max_allowed_packet=20_000_000)
    async with serving(front) as (port, _), raw(port) as client:
        await client.log_in()
        client.send(b"\x03do " + b"x" * 19_999_000)
        assert (await client.payload())[0] == 0
        assert len(front.executed[0]) == 19_999_003
        client.send(b"\x03do " + b"x" * 20_000_000)
        assert error_code(await client.payload()) == 1153
        assert await client.closed()


async def test_out_of_order_packet_closes_the_connection() -> None:
    async with serving() as (port, _), raw(port) as client:
        await client.log_in()
        client.send(b"\x0e", sequence=3)
        assert error_code(await client.payload()) == 1156
        assert await client.closed()


async def test_statement_is_decoded_as_utf8_or_the_client_character_set() -> None:
    async with serving() as (port, front), raw(port) as client:
        await client.log_in()
        assert error_code(await client.round_trip(b"\x03do \xff")) == 1300
    async with serving() as (port, front), raw(port) as client:
        await client.greeting()
        client.send(login(collation=8), 1)
        await client.payload()
        for text in ("żółw".encode(), "é".encode("latin1")):
            assert (await client.round_trip(b"\x03do " + text))[0] == 0
        assert front.executed == ["do żółw", "do é"]


async def test_idle_client_gets_an_error_and_is_disconnected() -> None:
    async with serving(FixedFront(wait_timeout_s=0.1)) as (port, front), raw(port) as client:
        await client.log_in()
        assert await client.packet() == (0, b"\xff\xbf\x0f#HY000" + IDLE)
        await until(lambda: not front.sessions)
        assert await client.closed()


@pytest.mark.parametrize("close", ["close", "abort"])
async def test_client_disconnect_cancels_its_command(close: str) -> None:
    async with serving() as (port, front), raw(port) as client:
        await client.log_in()
        client.send(b"\x03sleep")
        client.send(b"\x0e")  # Unread bytes must not hide the disconnect.
        await until(front.started.is_set)
        if close == "abort":
            client.writer.transport.abort()
        else:
            client.writer.close()
        await until(front.cancelled.is_set)
        await until(lambda: not front.sessions)


async def test_query_killed_between_rows_sends_an_error_in_sequence() -> None:
    async with serving() as (port, front), raw(port) as client:
        greeting = await client.log_in()
        client.send(b"\x03rows 1000 then hang")
        await until(front.started.is_set)
        front.connections.kill(greeting.connection_id, query_only=True, by_user="root")
        packets = await packets_in_step(client)
        assert error_code(packets[-1]) == 1317 and packets[-1][3:9] == b"#70100"
        assert len(packets) == 1 + 2 + 1 + 1000 + 1
        assert (await client.round_trip(b"\x0e"))[0] == 0


async def packets_in_step(client: Raw) -> list[bytes]:
    """Read payloads through the first error packet, and check their sequence numbers."""
    payloads = [b"\0"]
    while payloads[-1][0] != 0xFF:
        sequence, payload = await client.packet()
        assert sequence == len(payloads) % 256
        payloads.append(payload)
    return payloads[1:]


async def test_buffered_rows_are_flushed_when_later_rows_are_slow() -> None:
    async with serving() as (port, _), raw(port) as client:
        await client.log_in()
        client.send(b"\x03rows 3 then hang")
        await columns_of(client, await client.payload())
        assert [await client.payload() for _ in range(3)][-1] == b"\x012\x05row-2"


async def test_a_client_that_never_reads_is_dropped_at_the_write_deadline() -> None:
    async with serving(FixedFront(write_timeout_s=0.2)) as (port, front), raw(port) as client:
        await client.log_in()
        client.send(b"\x03rows 3000000")
        await until(lambda: front.batches_produced > 0)
        await until(lambda: front.open_results == 0 and not front.sessions)
        assert front.batches_produced < 5000


@pytest.mark.slow
async def test_killing_a_slow_reader_preserves_packet_sequence() -> None:
    async with serving() as (port, front), raw(port) as client:
        greeting = await client.log_in()
        client.send(b"\x03rows 2000000")
        seen = -1
        while seen != front.batches_produced:
            seen = front.batches_produced
            await asyncio.sleep(0.2)
        front.connections.kill(greeting.connection_id, query_only=True, by_user=None)
        await until(lambda: front.open_results == 0)
        assert error_code((await packets_in_step(client))[-1]) == 1317
        assert (await client.round_trip(b"\x0e"))[0] == 0


async def test_registry_lists_running_queries_and_lets_the_owner_kill() -> None:
    async with serving() as (port, front), raw(port) as client:
        greeting = await client.log_in("ann", PLAIN | WITH_DATABASE, b"z4")
        client.send(b"\x03sleep")
        await until(front.started.is_set)
        (info,) = front.connections.list()
        assert (info.connection_id, info.user, info.database) == (greeting.connection_id, "ann", "z4")
        assert (info.command, info.info) == ("Query", "sleep")
        assert info.host == f"localhost:{client.writer.get_extra_info('sockname')[1]}"
        with pytest.raises(SqlError, match="Unknown thread"):
            front.connections.kill(0, query_only=True, by_user=None)
        front.connections.kill(greeting.connection_id, query_only=False, by_user="ann")
        assert error_code(await client.payload()) == 1317
        assert await client.closed()
    assert front.connections.list() == []


async def test_change_user_starts_a_new_session_and_disconnects_on_failure() -> None:
    async with serving() as (port, front), raw(port) as client:
        await client.log_in("ann")
        statement, _, _ = await prepare(client, "do nothing")
        request = b"\x11bob\0\0z4\0" + b"\xff\0" + b"caching_sha2_password\0"
        switch = await client.round_trip(request)
        assert switch.startswith(b"\xfecaching_sha2_password\0")
        client.send(b"", 2)
        assert (await client.packet())[0] == 3
        assert [session.user for session in front.sessions.values()] == ["bob"]
        assert error_code(await client.round_trip(execute(statement))) == 1243
        await client.round_trip(b"\x11bob\0\0nosuch\0" + b"\xff\0" + b"caching_sha2_password\0")
        client.send(b"", 2)
        assert error_code(await client.payload()) == 1049
        assert await client.closed()
        assert front.sessions == {}


async def test_shutdown_closes_idle_clients_first_and_busy_ones_after_the_grace_period() -> None:
    front = FixedFront()
    server = WireServer(front, None, WireSettings(), front.connections)
    port = await server.start(listening_sockets("127.0.0.1", 0))
    async with raw(port) as idle, raw(port) as busy, raw(port) as outsider:
        await idle.log_in()
        await busy.log_in()
        await outsider.greeting()
        busy.send(b"\x03sleep")
        await until(front.started.is_set)
        stopping = asyncio.create_task(server.stop(0.1))
        assert error_code(await idle.payload()) == 1053
        assert await outsider.closed()
        assert error_code(await busy.payload()) == 1053
        assert await busy.closed()
        await stopping
        assert front.cancelled.is_set()
        assert front.sessions == {} and len(front.connections) == 0
    with pytest.raises(OSError):
        await asyncio.open_connection("127.0.0.1", port)


@pytest.mark.slow
async def test_shutdown_lets_a_running_command_finish_within_the_grace_period() -> None:
    front = FixedFront()
    server = WireServer(front, None, WireSettings(), front.connections)
    port = await server.start(listening_sockets("127.0.0.1", 0))
    async with raw(port) as client:
        await client.log_in()
        await columns_of(client, await client.query("rows 200000"))
        stopping = asyncio.create_task(server.stop(600))
        rows = await client.rows()
        assert len(rows) == 200_001 and rows[-1][0] == 0xFE
        assert error_code(await client.payload()) == 1053
        await stopping
