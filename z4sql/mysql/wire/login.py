"""Implements the connection phase of the MySQL protocol: greeting, TLS, login and authentication.

Only double hashes of passwords are stored. Because the server always has SHA256(SHA256(password)), every
caching_sha2_password login uses fast authentication, which needs neither an RSA exchange nor TLS. See
"Caching SHA-2 Pluggable Authentication" in the MySQL manual.
"""

import asyncio
import hashlib
import hmac
import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from z4sql.mysql.dictionary.system_variables import VARIABLES
from z4sql.mysql.errors import mysql_error, unsupported
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.wire.packets import (
    Capabilities,
    MalformedPacket,
    PacketReader,
    frame,
    greeting_packet,
    new_nonce,
    text_codec,
)
from z4sql.mysql.wire.stream import (
    MAX_LOGIN_PACKET_BYTES,
    READ_BUFFER_BYTES,
    PacketStream,
    PacketTooLarge,
    WatchedProtocol,
    WireSettings,
)

SHA2_PLUGIN: Final = "caching_sha2_password"
NATIVE_PLUGIN: Final = "mysql_native_password"
_SERVER_VERSION: Final = str(VARIABLES["version"].default)
_AUTH_SWITCH_REQUEST: Final = b"\xfe"
_FAST_AUTH_SUCCESS: Final = b"\x01\x03"


class PasswordProof(NamedTuple):
    """A client's `response` to the challenge `nonce`, as computed by the authentication plugin `plugin`."""

    response: bytes
    plugin: str
    nonce: bytes

    def matches(self, sha2: bytes, native: bytes) -> bool:
        """Return True if the client knows the password with these double SHA-256 and double SHA-1 hashes."""
        # The response is hash(password) XOR a mask that the server can compute too. Remove the mask, hash the
        # result once more, and compare it with the stored double hash.
        if self.plugin == SHA2_PLUGIN:
            hashed = _xor(self.response, _sha256(sha2 + self.nonce), 32)
            return hmac.compare_digest(_sha256(hashed), sha2)

        hashed = _xor(self.response, _sha1(self.nonce + native), 20)
        return hmac.compare_digest(_sha1(hashed), native)


class Accounts(Protocol):
    """The application's policy for logins, and its audit log."""

    async def verify(self, name: str, host: str, proof: PasswordProof) -> None:
        """Raise `SqlError` unless the user may log in and `proof` matches one of the user's passwords."""

    def require_slot(self, name: str, held: int, free: int) -> None:
        """Raise `SqlError` unless a user with `held` connections may take one of the `free` slots."""

    def record_denial(self, name: str, host: str, command: str) -> None:
        """Record that a command failed for lack of a permission."""

    def flush(self) -> None:
        """Write the buffered audit events, because the server has stopped."""


async def authenticate(
    stream: PacketStream,
    accounts: Accounts | None,
    login: LoginRequest,
    *,
    host: str,
    nonce: bytes,
    request_again: bool = False,
) -> None:
    """Complete the challenge-response exchange that the greeting started.

    Args:
        accounts: The accounts to check against. If this is None, any user name and password are accepted.
        nonce: The challenge that was sent in the greeting.
        request_again: Whether to send a new challenge even if the client uses the greeting's plugin. This is
            set for COM_CHANGE_USER.

    Raises:
        SqlError: If `accounts` rejects the login.
    """
    response = login.response
    plugin = NATIVE_PLUGIN
    if login.capabilities & Capabilities.CLIENT_PLUGIN_AUTH:
        plugin = NATIVE_PLUGIN if login.plugin == NATIVE_PLUGIN else SHA2_PLUGIN
        if request_again or login.plugin != SHA2_PLUGIN:
            nonce = new_nonce()
            stream.put(_AUTH_SWITCH_REQUEST + plugin.encode() + b"\0" + nonce + b"\0")
            await stream.flush()
            response = await stream.read(MAX_LOGIN_PACKET_BYTES)
    if response == b"\0":
        response = b""  # Some clients send a single NUL to mean "no password".

    if accounts is not None:
        await accounts.verify(login.user, host, PasswordProof(response, plugin, nonce))
    if plugin == SHA2_PLUGIN and response:
        stream.put(_FAST_AUTH_SUCCESS)


def _sha256(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def _sha1(data: bytes) -> bytes:
    return hashlib.sha1(data).digest()  # noqa: S324 - required by mysql_native_password


def _xor(response: bytes, mask: bytes, length: int) -> bytes:
    """Return `response` XOR `mask`.

    A `response` that is not `length` bytes long is replaced by zeros, so that the password check fails but
    takes the same time.
    """
    padded = response if len(response) == length else bytes(length)
    return bytes(a ^ b for a, b in zip(padded, mask, strict=True))


# Parsing of login packets. Every field is checked against the bounds of its packet.

SSL_REQUEST_BYTES: Final = 32
_MAX_ATTRIBUTES: Final = 256

SERVER_CAPABILITIES: Final = (
    Capabilities.CLIENT_LONG_PASSWORD
    | Capabilities.CLIENT_FOUND_ROWS
    | Capabilities.CLIENT_LONG_FLAG
    | Capabilities.CLIENT_CONNECT_WITH_DB
    | Capabilities.CLIENT_ODBC
    | Capabilities.CLIENT_IGNORE_SPACE
    | Capabilities.CLIENT_PROTOCOL_41
    | Capabilities.CLIENT_INTERACTIVE
    | Capabilities.CLIENT_TRANSACTIONS
    | Capabilities.CLIENT_SECURE_CONNECTION
    | Capabilities.CLIENT_MULTI_RESULTS
    | Capabilities.CLIENT_PS_MULTI_RESULTS
    | Capabilities.CLIENT_PLUGIN_AUTH
    | Capabilities.CLIENT_CONNECT_ATTRS
    | Capabilities.CLIENT_PLUGIN_AUTH_LENENC_CLIENT_DATA
    | Capabilities.CLIENT_DEPRECATE_EOF
    | Capabilities.CLIENT_QUERY_ATTRIBUTES
)
"""The capabilities that the server offers. They exclude MULTI_STATEMENTS, LOCAL_FILES and compression."""


@dataclass(slots=True, frozen=True)
class LoginRequest:
    """A parsed login or COM_CHANGE_USER packet. `codec` is the Python codec for the client's charset."""

    capabilities: Capabilities
    codec: str
    user: str
    plugin: str | None
    """The client's authentication plugin, or None if it does not support plugins."""
    response: bytes
    """The client's response to the password challenge."""
    database: str | None
    attributes: dict[str, str]


def is_ssl_request(packet: bytes) -> bool:
    """Return True if `packet` is an SSLRequest, which asks to start TLS before the full login is sent."""
    if len(packet) != SSL_REQUEST_BYTES:
        return False
    capabilities = int.from_bytes(packet[:4], "little")
    return bool(capabilities & Capabilities.CLIENT_SSL.value)


def read_login(packet: bytes, *, encrypted: bool) -> LoginRequest:
    """Parse a client's login packet. `encrypted` is True if it was received over TLS.

    Raises:
        SqlError: If the packet is not a complete protocol 4.1 login, or claims TLS on an unencrypted
            connection (1043), or if it requests compression (1235).
    """
    try:
        return _read_login(PacketReader(packet), encrypted=encrypted)
    except MalformedPacket:
        raise mysql_error(ErrorCode.HANDSHAKE_ERROR) from None


def _read_login(reader: PacketReader, *, encrypted: bool) -> LoginRequest:
    client_capabilities = Capabilities(reader.uint(4))
    if not client_capabilities & Capabilities.CLIENT_PROTOCOL_41:
        raise mysql_error(ErrorCode.HANDSHAKE_ERROR)
    if client_capabilities & Capabilities.CLIENT_SSL and not encrypted:
        raise mysql_error(ErrorCode.HANDSHAKE_ERROR)
    if client_capabilities & Capabilities.CLIENT_COMPRESS:
        # The server has not offered it. A client that requests it anyway would compress, and then hang.
        raise unsupported("compressed connections")
    capabilities = client_capabilities & SERVER_CAPABILITIES

    reader.uint(4)  # The client's maximum packet size.
    codec = text_codec(reader.uint(1))
    reader.take(23)  # Filler.

    user = _text(reader.bytes_null(), codec)
    if capabilities & Capabilities.CLIENT_PLUGIN_AUTH_LENENC_CLIENT_DATA:
        response = reader.bytes_len()
    elif capabilities & Capabilities.CLIENT_SECURE_CONNECTION:
        response = reader.take(reader.uint(1))
    else:
        response = reader.bytes_null()

    database = None
    if capabilities & Capabilities.CLIENT_CONNECT_WITH_DB:
        database = _text(reader.bytes_null(), codec) or None
    plugin = None
    if capabilities & Capabilities.CLIENT_PLUGIN_AUTH:
        plugin = _text(reader.bytes_null(), codec)
    attributes = _read_attributes(reader, codec, capabilities)
    return LoginRequest(capabilities, codec, user, plugin, response, database, attributes)


def read_change_user(packet: bytes, capabilities: Capabilities, codec: str) -> LoginRequest:
    """Parse the body of a COM_CHANGE_USER packet.

    Raises:
        MalformedPacket: If a field extends past the end of the packet.
    """
    reader = PacketReader(packet)
    user = _text(reader.bytes_null(), codec)
    if capabilities & Capabilities.CLIENT_SECURE_CONNECTION:
        response = reader.take(reader.uint(1))
    else:
        response = reader.bytes_null()
    database = _text(reader.bytes_null(), codec) or None

    # The remaining fields are optional.
    plugin = None
    attributes: dict[str, str] = {}
    if reader.remaining:
        collation = reader.uint(2)
        codec = text_codec(collation)
        if capabilities & Capabilities.CLIENT_PLUGIN_AUTH and reader.remaining:
            plugin = _text(reader.bytes_null(), codec)
            attributes = _read_attributes(reader, codec, capabilities)
    return LoginRequest(capabilities, codec, user, plugin, response, database, attributes)


def _read_attributes(reader: PacketReader, codec: str, capabilities: Capabilities) -> dict[str, str]:
    if not capabilities & Capabilities.CLIENT_CONNECT_ATTRS or not reader.remaining:
        return {}

    pairs = PacketReader(reader.bytes_len())
    attributes: dict[str, str] = {}
    while pairs.remaining:
        name = _text(pairs.bytes_len(), codec)
        value = _text(pairs.bytes_len(), codec)
        if len(attributes) < _MAX_ATTRIBUTES:
            attributes[name] = value
    return attributes


def _text(data: bytes, codec: str) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data.decode(codec, errors="replace")


# The greeting and the TLS upgrade, which use the raw socket.
#
# Nothing is read ahead until it is known whether TLS follows. A ClientHello that arrives in the same TCP
# segment as the SSLRequest therefore stays in the kernel buffer for the TLS layer. So does any plaintext
# injected after the SSLRequest, which TLS then rejects. This prevents STARTTLS injection attacks such as
# CVE-2021-38371.


@dataclass(slots=True, frozen=True)
class OpenedStream:
    """A client connection whose greeting and optional TLS handshake are done, with its login packet.

    `login_packet` has not been parsed yet. `nonce` is the password challenge that the server sent.
    """

    stream: PacketStream
    protocol: WatchedProtocol
    login_packet: bytes
    nonce: bytes
    cipher: tuple[str, str] | None
    """The cipher name and TLS protocol version, or None if the connection is not encrypted."""


async def open_stream(
    accepted: socket.socket,
    connection_id: int,
    settings: WireSettings,
    on_gone: Callable[[], None],
) -> OpenedStream:
    """Send the greeting, upgrade to TLS if the client requests it, and read the login packet.

    Args:
        on_gone: A callback that is invoked as soon as the client disconnects.

    Raises:
        SqlError: If the packet is too large, is out of sequence, or requests TLS when it is not offered. No
            response has been sent, and the caller still owns the socket.
        OSError: If the client disconnects or the TLS handshake fails.
        ClientLost: If the client disconnects or TLS fails after the handshake.
    """
    nonce = new_nonce()
    capabilities = SERVER_CAPABILITIES
    if settings.tls is not None:
        capabilities |= Capabilities.CLIENT_SSL
    greeting = greeting_packet(capabilities, _SERVER_VERSION, connection_id, nonce, SHA2_PLUGIN)
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(accepted, frame(greeting, 0).data)

    packet = await _read_packet(accepted, sequence=1)
    encrypt = is_ssl_request(packet)
    if encrypt and settings.tls is None:
        raise mysql_error(ErrorCode.HANDSHAKE_ERROR)

    reader = asyncio.StreamReader(limit=READ_BUFFER_BYTES)
    protocol = WatchedProtocol(reader, on_gone)
    if encrypt:
        transport, _ = await loop.connect_accepted_socket(
            lambda: protocol,
            accepted,
            ssl=settings.tls,
            ssl_handshake_timeout=settings.login_timeout_s,
        )
    else:
        transport, _ = await loop.connect_accepted_socket(lambda: protocol, accepted)
    stream = PacketStream(
        reader,
        asyncio.StreamWriter(transport, protocol, reader, loop),
        read_timeout_s=settings.read_timeout_s,
        write_timeout_s=settings.login_timeout_s,
    )
    stream.sequence = 2  # The greeting was packet 0, and the client's response was packet 1.

    # With TLS, the first packet was only the SSLRequest, and the login follows it.
    cipher = None
    if encrypt:
        name, version, _ = transport.get_extra_info("cipher")
        cipher = (name, version)
        packet = await stream.read(MAX_LOGIN_PACKET_BYTES)
    return OpenedStream(stream, protocol, packet, nonce, cipher)


async def _read_packet(accepted: socket.socket, *, sequence: int) -> bytes:
    header = await _read_exactly(accepted, 4)
    length = int.from_bytes(header[:3], "little")
    if length > MAX_LOGIN_PACKET_BYTES:
        raise PacketTooLarge
    if header[3] != sequence:
        raise mysql_error(ErrorCode.NET_PACKETS_OUT_OF_ORDER)
    return await _read_exactly(accepted, length)


async def _read_exactly(accepted: socket.socket, length: int) -> bytes:
    loop = asyncio.get_running_loop()
    data = bytearray()
    while len(data) < length:
        piece = await loop.sock_recv(accepted, length - len(data))
        if not piece:
            raise ConnectionResetError("the client disconnected during login")
        data += piece
    return bytes(data)
