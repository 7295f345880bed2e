"""Tests for authentication, and for robustness against input from unauthenticated clients."""

import asyncio
import random
import socket
import ssl
import struct
from dataclasses import replace

import pytest
import uvloop

from tests.garbage import find_garbage
from tests.mysql.wire.peer import reader, server_tls, serving
from tests.mysql.wire.raw import (
    ATTRIBUTES,
    PLAIN,
    PLUGIN_AUTH,
    PROTOCOL_41,
    SECURE,
    SSL,
    WITH_DATABASE,
    Raw,
    error_code,
    login,
    native_response,
    raw,
    sha2_response,
)
from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S
from z4sql.access.users import User, UserRole
from z4sql.mysql.wire.stream import READ_BUFFER_BYTES, WatchedProtocol, WireSettings

USERS = {"ann": reader("ann", "old", "new")}.get


async def alive(port: int) -> None:
    async with raw(port) as client:
        await client.log_in()
        assert (await client.round_trip(b"\x0e"))[0] == 0


@pytest.mark.parametrize("user", [b"ann", b"nobody"])
async def test_command_after_a_rejected_login_is_not_executed(user: bytes) -> None:
    async with serving(users=USERS) as (port, front), raw(port) as client:
        greeting = await client.greeting()
        client.send(login(user, answer=sha2_response(b"wrong", greeting.nonce)), 1)
        client.send(b"\x03select 1")
        assert error_code(await client.payload()) == 1045
        assert await client.reader.read() == b""
        assert front.executed == [] and front.sessions == {}


@pytest.mark.parametrize(
    "user",
    [reader("ann"), replace(reader("ann", "old"), roles=frozenset({UserRole.PRODUCE}))],
    ids=["without_password", "without_role"],
)
async def test_user_without_read_role_or_password_is_rejected(user: User) -> None:
    async with serving(users=lambda _: user) as (port, _), raw(port) as client:
        greeting = await client.greeting()
        client.send(login(b"ann", answer=sha2_response(b"old", greeting.nonce)), 1)
        assert error_code(await client.payload()) == 1045


async def test_unknown_user_and_wrong_password_get_identical_responses() -> None:
    responses = []
    async with serving(users=USERS) as (port, _):
        for user in (b"ann", b"bob"):
            async with raw(port) as client:
                greeting = await client.greeting()
                client.send(login(user, answer=sha2_response(b"wrong", greeting.nonce)), 1)
                received = await asyncio.wait_for(client.reader.read(), HANG_TIMEOUT_S)
                responses.append(received.replace(user, b"???"))
    assert responses[0] == responses[1] and b"Access denied" in responses[0]


@pytest.mark.parametrize("password", [b"old", b"new"])
async def test_any_password_of_an_account_is_accepted(password: bytes) -> None:
    async with serving(users=USERS) as (port, _), raw(port) as client:
        greeting = await client.greeting()
        assert greeting.plugin == "caching_sha2_password"
        client.send(login(b"ann", answer=sha2_response(password, greeting.nonce)), 1)
        assert await client.packet() == (2, b"\x01\x03")
        assert (await client.payload())[0] == 0


async def test_authentication_plugin_is_negotiated() -> None:
    async with serving(users=USERS) as (port, _):
        async with raw(port) as client:
            await client.greeting()
            client.send(login(b"ann", plugin=b"mysql_native_password"), 1)
            sequence, switch = await client.packet()
            assert sequence == 2 and switch.startswith(b"\xfemysql_native_password\0")
            client.send(native_response(b"new", switch[-21:-1]), 3)
            assert (await client.packet())[1][0] == 0
        async with raw(port) as client:
            greeting = await client.greeting()
            response = native_response(b"old", greeting.nonce)
            client.send(login(b"ann", capabilities=PROTOCOL_41 | SECURE, answer=response), 1)
            assert (await client.packet())[1][0] == 0
        async with raw(port) as client:
            greeting = await client.greeting()
            client.send(login(b"ann", plugin=b"dialog"), 1)
            switch = await client.payload()
            assert switch.startswith(b"\xfecaching_sha2_password\0")
            client.send(sha2_response(b"new", switch[-21:-1]), 3)
            assert await client.payload() == b"\x01\x03"


@pytest.mark.parametrize("response", [b"", b"\0", b"x", bytes(20), bytes(32), bytes(200)])
async def test_invalid_auth_response_of_any_length_is_rejected(response: bytes) -> None:
    async with serving(users=USERS) as (port, _), raw(port) as client:
        await client.greeting()
        client.send(login(b"ann", answer=response), 1)
        assert error_code(await client.payload()) == 1045


async def test_wrong_native_password_is_rejected() -> None:
    async with serving(users=USERS) as (port, _), raw(port) as client:
        response = native_response(b"wrong", (await client.greeting()).nonce)
        client.send(login(b"ann", capabilities=PROTOCOL_41 | SECURE, answer=response), 1)
        assert error_code(await client.payload()) == 1045


async def test_login_that_insists_on_compression_is_rejected() -> None:
    compress = 0x20
    async with serving() as (port, _), raw(port) as client:
        await client.greeting()
        client.send(login(b"ann", capabilities=PROTOCOL_41 | SECURE | compress), 1)
        assert error_code(await client.payload()) == 1235


async def test_every_collation_id_may_log_in() -> None:
    async with serving() as (port, _):
        for collation in range(256):
            async with raw(port) as client:
                await client.greeting()
                client.send(login(collation=collation), 1)
                assert (await client.payload())[0] == 0, collation


async def test_unknown_database_is_reported_and_closes_the_connection() -> None:
    async with serving() as (port, _), raw(port) as client:
        await client.greeting()
        client.send(login(capabilities=PLAIN | WITH_DATABASE, database=b"nosuch"), 1)
        assert error_code(await client.payload()) == 1049
        assert await client.closed()


MALFORMED = {
    "user without its NUL": struct.pack("<IIB23x", PLAIN, 1 << 24, 255) + b"root" * 5,
    "answer longer than the packet": struct.pack("<IIB23x", PLAIN, 1, 255) + b"root\0\xff1234",
    "plugin without its NUL": login()[:-1],
    "attributes longer than the packet": login(capabilities=PLAIN | ATTRIBUTES, tail=b"\xfe" + b"\xff" * 8),
    "attributes cut short": login(capabilities=PLAIN | ATTRIBUTES, tail=b"\x04\x09abc"),
    "empty": b"",
    "shorter than the fixed part": b"\x0d\xa2\x3a",
    "older than protocol 4.1": b"\x85\xa2\x00\x00\x00root\0\0",
    "TLS asked in a long packet": login(capabilities=PLAIN | SSL),
    "TLS asked where none is": struct.pack("<IIB23x", PLAIN | SSL, 1 << 24, 255),
}


@pytest.mark.parametrize("packet", MALFORMED.values(), ids=MALFORMED)
async def test_malformed_login_gets_an_error_and_is_disconnected(packet: bytes) -> None:
    async with serving() as (port, _):
        async with raw(port) as client:
            await client.greeting()
            client.send(packet, 1)
            assert error_code(await client.payload()) == 1043
            assert await client.closed()
        await alive(port)


@pytest.mark.slow
async def test_two_thousand_random_logins_leave_the_server_alive() -> None:
    random_source = random.Random(20260101)
    template = login(
        capabilities=PLAIN | ATTRIBUTES | WITH_DATABASE,
        database=b"z4",
        answer=bytes(32),
        tail=b"\x08\x03abc\x03xyz",
    )

    def packet() -> bytes:
        kind = random_source.randrange(4)
        if kind == 0:
            return random_source.randbytes(random_source.randrange(200))
        if kind == 1:
            return template[: random_source.randrange(len(template))]
        mutated = bytearray(template)
        for _ in range(random_source.randrange(1, 6)):
            mutated[random_source.randrange(len(mutated) if kind == 2 else 36)] = random_source.randrange(256)
        return bytes(mutated)

    async def unauthenticated(port: int) -> None:
        async with raw(port) as client:
            await client.greeting()
            client.send(packet(), 1)
            client.writer.write_eof()
            assert await client.closed()

    async with serving(users=USERS) as (port, front):
        for _ in range(100):
            await asyncio.gather(*(unauthenticated(port) for _ in range(20)))
        assert front.sessions == {} and front.executed == []
        async with raw(port) as client:
            await client.greeting()
            client.send(login(b"ann"), 1)
            assert error_code(await client.payload()) == 1045


async def test_a_login_may_come_byte_by_byte() -> None:
    async with serving() as (port, _), raw(port) as client:
        await client.greeting()
        packet = login()
        for byte in struct.pack("<I", len(packet) | 1 << 24) + packet:
            client.writer.write(bytes((byte,)))
            await client.writer.drain()
            await asyncio.sleep(0)
        assert (await client.payload())[0] == 0


async def test_unauthenticated_client_cannot_send_large_packets() -> None:
    async with serving() as (port, _):
        async with raw(port) as client:
            await client.greeting()
            client.writer.write(struct.pack("<I", 65_537 | 1 << 24) + bytes(1000))
            assert error_code(await client.payload()) == 1153
            assert await client.closed()
        async with raw(port) as client:
            await client.greeting()
            client.send(login(plugin=b"dialog"), 1)
            await client.payload()
            client.writer.write(struct.pack("<I", 0xFFFFFF | 3 << 24) + bytes(1000))
            assert error_code(await client.payload()) == 1153


@pytest.mark.usefixtures("stall_free_clock")
async def test_client_is_disconnected_at_the_login_timeout() -> None:
    settings = WireSettings(login_timeout_s=0.1)
    async with serving(settings=settings) as (port, front):
        async with raw(port) as unresponsive, raw(port) as slow:
            await unresponsive.greeting()
            await slow.greeting()
            slow.writer.write(b"\x40\0\0")
            assert await unresponsive.closed() and await slow.closed()
        assert len(front.connections) == 0


async def test_connections_above_the_limit_are_rejected() -> None:
    async with serving(settings=WireSettings(max_connections=2)) as (port, front):
        async with raw(port) as one, raw(port) as two:
            await one.log_in()
            await two.log_in()
            async with raw(port) as three:
                assert await three.payload() == b"\xff\x10\x04Too many connections"
                assert await three.closed()
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while len(front.connections):
                await asyncio.sleep(0.01)
        await alive(port)


async def test_unauthenticated_connections_are_evicted_for_new_logins() -> None:
    """At the connection limit, the oldest unauthenticated connection is closed."""
    async with serving(settings=WireSettings(max_connections=3)) as (port, front):
        async with raw(port) as known:
            await known.log_in()
            async with raw(port) as first, raw(port) as second:
                await first.greeting()
                await second.greeting()
                async with raw(port) as third:
                    await third.log_in()
                    assert await first.closed()
                    for _ in range(50):
                        async with raw(port) as unauthenticated:
                            await unauthenticated.greeting()
                    assert await second.closed()
                    assert (await third.query("select 1"))[0] == 1
            assert (await known.query("select 1"))[0] == 1
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while len(front.connections):
                await asyncio.sleep(0.01)


async def test_connection_limit_applies_per_user() -> None:
    async def log_in(client: Raw, name: bytes) -> bytes:
        greeting = await client.greeting()
        client.send(login(name, answer=sha2_response(b"secret", greeting.nonce)), 1)
        assert await client.payload() == b"\x01\x03"
        return await client.payload()

    users = {name: reader(name, "secret", max_connections=1) for name in ("ann", "bob")}
    async with serving(users=users.get) as (port, _), raw(port) as one:
        assert (await log_in(one, b"ann"))[0] == 0
        async with raw(port) as other:
            assert (await log_in(other, b"bob"))[0] == 0
        async with raw(port) as second:
            assert error_code(await log_in(second, b"ann")) == 1226
            assert await second.closed()


async def test_client_attributes_reach_the_session_except_reserved_ones() -> None:
    tail = b"\x24\x0c_client_name\x05tests\x0e_z4_ssl_cipher\x01x"
    tail = bytes((len(tail) - 1,)) + tail[1:]
    async with serving() as (port, front), raw(port) as client:
        await client.greeting()
        client.send(login(capabilities=PLAIN | ATTRIBUTES, tail=tail), 1)
        assert (await client.payload())[0] == 0
        (session,) = front.sessions.values()
        assert session.attributes == {"_client_name": "tests"}


@pytest.fixture(scope="module")
def tls(tmp_path_factory: pytest.TempPathFactory) -> ssl.SSLContext:
    return server_tls(tmp_path_factory.mktemp("tls"))


class TlsClient:
    """A TLS client over memory buffers, so that a test controls which bytes share a TCP segment."""

    def __init__(self, client: Raw) -> None:
        self.client = client
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        self.tls = context.wrap_bio(self.incoming, self.outgoing)

    def hello(self) -> bytes:
        with pytest.raises(ssl.SSLWantReadError):
            self.tls.do_handshake()
        return self.outgoing.read()

    async def pump(self, step: str, *arguments: object) -> object:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while True:
                try:
                    done = getattr(self.tls, step)(*arguments)
                    self.client.writer.write(self.outgoing.read())
                    return done
                except ssl.SSLWantReadError:
                    self.client.writer.write(self.outgoing.read())
                    self.incoming.write(await self.client.reader.read(1 << 16))


SSL_REQUEST = struct.pack("<I", 32 | 1 << 24) + struct.pack("<IIB23x", PLAIN | SSL, 1 << 24, 255)


@pytest.mark.system
@pytest.mark.parametrize("coalesced", [True, False])
async def test_tls_hello_may_share_a_segment_with_the_ssl_request(
    tls: ssl.SSLContext, coalesced: bool
) -> None:
    async with serving(settings=WireSettings(tls=tls, tls_required=True)) as (port, front):
        for _ in range(20):
            async with raw(port) as client:
                greeting = await client.greeting()
                assert greeting.capabilities & SSL
                secure = TlsClient(client)
                if coalesced:
                    client.writer.write(SSL_REQUEST + secure.hello())
                else:
                    client.writer.write(SSL_REQUEST)
                    await client.writer.drain()
                    await asyncio.sleep(0.002)
                    client.writer.write(secure.hello())
                await secure.pump("do_handshake")
                packet = login(capabilities=PLAIN | SSL)
                await secure.pump("write", struct.pack("<I", len(packet) | 2 << 24) + packet)
                response = await secure.pump("read", 100)
                assert isinstance(response, bytes) and response[3:5] == b"\x03\x00"
                assert "_z4_ssl_cipher" in front.sessions[greeting.connection_id].attributes


@pytest.mark.system
async def test_unfinished_logins_have_a_lower_limit_when_tls_is_offered(tls: ssl.SSLContext) -> None:
    settings = WireSettings(tls=tls, max_tls_logins=2, login_timeout_s=UNREACHED_TIMEOUT_S)
    async with serving(settings=settings) as (port, _), raw(port) as known:
        await known.log_in()
        async with raw(port) as first, raw(port) as second:
            await first.greeting()
            await second.greeting()
            await alive(port)
            assert await first.closed()
        assert (await known.query("select 1"))[0] == 1


async def test_client_that_sends_much_data_while_its_login_waits_is_disconnected() -> None:
    is_gone = asyncio.Event()
    server_side, client_side = socket.socketpair()
    protocol = WatchedProtocol(asyncio.StreamReader(limit=READ_BUFFER_BYTES), is_gone.set)
    await asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, server_side)

    _, writer = await asyncio.open_connection(sock=client_side)
    writer.write(bytes(READ_BUFFER_BYTES))
    await asyncio.wait_for(is_gone.wait(), HANG_TIMEOUT_S)
    writer.close()


@pytest.mark.system
def test_failed_logins_are_freed_without_the_garbage_collector(tls: ssl.SSLContext) -> None:
    async def connect_and_leave() -> None:
        async with serving(settings=WireSettings(tls=tls)) as (port, front):
            async with raw(port) as client:
                await client.greeting()
                secure = TlsClient(client)
                client.writer.write(SSL_REQUEST + secure.hello())
                await secure.pump("do_handshake")
                await secure.pump("write", b"\xff")
                connection = client.writer.get_extra_info("socket")
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                client.writer.transport.abort()

            async with asyncio.timeout(HANG_TIMEOUT_S):
                while len(front.connections):
                    await asyncio.sleep(0.01)

    garbage = find_garbage(lambda: uvloop.run(connect_and_leave()))
    assert not [item for item in garbage if isinstance(item, ssl.SSLObject) and item.server_side]


@pytest.mark.system
async def test_plaintext_after_the_ssl_request_is_not_accepted_as_a_login(tls: ssl.SSLContext) -> None:
    async with serving(settings=WireSettings(tls=tls)) as (port, front), raw(port) as client:
        await client.greeting()
        packet = login(capabilities=PLAIN | SSL)
        client.writer.write(
            SSL_REQUEST + struct.pack("<I", len(packet) | 2 << 24) + packet + b"\x09\0\0\0\x03select 1"
        )
        assert await client.closed()
        assert front.sessions == {} and front.executed == []


@pytest.mark.system
async def test_plaintext_login_is_rejected_when_tls_is_required(tls: ssl.SSLContext) -> None:
    async with (
        serving(settings=WireSettings(tls=tls, tls_required=True)) as (port, front),
        raw(port) as client,
    ):
        await client.greeting()
        client.send(login(), 1)
        assert error_code(await client.payload()) == 3159
        assert await client.closed()
        assert front.sessions == {}


def test_capabilities_that_are_dangerous_are_not_offered() -> None:
    from z4sql.mysql.wire.login import SERVER_CAPABILITIES

    multi_statements, local_files, compress = 0x10000, 0x80, 0x20
    assert not SERVER_CAPABILITIES & (multi_statements | local_files | compress)
    assert SERVER_CAPABILITIES & PLUGIN_AUTH
