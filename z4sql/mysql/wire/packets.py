"""Reads and writes MySQL packets, each a 3-byte length, a 1-byte sequence number and a payload.

See "MySQL Packets" in the MySQL manual.

This is the only module that imports mysql-mimic. It uses that library's enumerations, greeting, OK and EOF
packets, length-encoded writers and collation table. It avoids the library's readers, which loop forever on a
string without a NUL terminator and trust every length field. It does not use its session, connection, server
or stream classes either.
"""

import codecs
import struct
from functools import lru_cache
from typing import Final, NamedTuple

from mysql_mimic.charset import CharacterSet, Collation
from mysql_mimic.packets import make_eof, make_handshake_v10, make_ok
from mysql_mimic.types import Capabilities, ColumnType, Commands, ServerStatus, str_len, uint_len
from mysql_mimic.utils import nonce

from z4sql.mysql.errors import SqlError
from z4sql.mysql.errors.codes import ErrorCode

__all__ = ["Capabilities", "ColumnType", "Commands", "ServerStatus", "str_len", "uint_len"]
"""The mysql-mimic names that this module re-exports."""

MAX_PAYLOAD: Final = 0xFFFFFF
"""The maximum payload of one packet, in bytes.

A payload of at least this size continues in the next packet. If its length is an exact multiple of this size,
an empty packet marks its end.
"""

Buffer = bytes | bytearray | memoryview


class MalformedPacket(SqlError):
    """The error (1835) for a packet whose fields do not match its length."""

    code = ErrorCode.MALFORMED_PACKET
    text = "Malformed communication packet."


class InvalidCharacters(SqlError):
    """The error (1300) for text that is not valid in the client's character set."""

    code = ErrorCode.INVALID_CHARACTER_STRING
    text = "Invalid utf8mb4 character string"


class Frames(NamedTuple):
    """One or more complete packets with their headers, and their count.

    Write `data` entirely or not at all, because a partial write desynchronizes the stream.
    """

    data: Buffer
    packets: int


def frame(payload: bytes, sequence: int) -> Frames:
    """Split `payload` into as many packets as it needs, with sequence numbers starting at `sequence`."""
    # A header is a 32-bit integer with the length in the low three bytes and the sequence number above.
    if len(payload) < MAX_PAYLOAD:
        return Frames((len(payload) | (sequence << 24)).to_bytes(4, "little") + payload, 1)

    parts: list[Buffer] = []
    view = memoryview(payload)
    packets = 0
    while True:
        start = packets * MAX_PAYLOAD
        piece = view[start : start + MAX_PAYLOAD]
        piece_sequence = (sequence + packets) & 0xFF
        header = (len(piece) | (piece_sequence << 24)).to_bytes(4, "little")
        parts += (header, piece)
        packets += 1

        # The last packet is the first one that is not full. It may be empty.
        if len(piece) < MAX_PAYLOAD:
            return Frames(b"".join(parts), packets)


NONCE_BYTES: Final = 20
_MAX_MESSAGE_BYTES: Final = 2048
_UTF8: Final = "utf-8"
_MULTIBYTE: Final = frozenset(
    codecs.lookup(name).name
    for name in ("big5", "gbk", "gb2312", "gb18030", "shift_jis", "cp932", "euc_kr", "euc_jp")
)
_RENAMED: Final = {"eucjpms": "euc_jp", "latin1": "cp1252", "latin5": "iso8859_9", "latin7": "iso8859_13"}
_NEVER_SENT: Final = frozenset({"ucs2", "utf16", "utf16le", "utf32", "binary"})


def new_nonce() -> bytes:
    """Return a random 20-byte challenge of letters and digits, because Connector/J decodes it as ASCII."""
    return bytes(nonce(NONCE_BYTES))


def greeting_packet(
    capabilities: int, version: str, connection_id: int, challenge: bytes, plugin: str
) -> bytes:
    """Return the payload of the server's initial handshake packet (Protocol::HandshakeV10)."""
    return bytes(
        make_handshake_v10(
            capabilities=Capabilities(capabilities),
            server_charset=CharacterSet.utf8mb4,
            server_version=version,
            connection_id=connection_id,
            auth_data=challenge + b"\0",
            status_flags=ServerStatus.SERVER_STATUS_AUTOCOMMIT,
            auth_plugin_name=plugin,
        )
    )


@lru_cache(maxsize=64)
def ok_packet(capabilities: Capabilities, status: int, *, warnings: int = 0, as_eof: bool = False) -> bytes:
    """Return the payload of an OK packet. With `as_eof`, it is the form that terminates a result set.

    The affected row count is always 0, because MariaDB Connector/J misreads a count at the end of a result as
    more columns.
    """
    return bytes(
        make_ok(
            capabilities=capabilities,
            status_flags=ServerStatus(status),
            eof=as_eof,
            warnings=min(warnings, 0xFFFF),
        )
    )


@lru_cache(maxsize=64)
def eof_packet(capabilities: Capabilities, status: int, *, warnings: int = 0) -> bytes:
    return bytes(
        make_eof(capabilities=capabilities, status_flags=ServerStatus(status), warnings=min(warnings, 0xFFFF))
    )


def error_packet(error: SqlError, *, with_state: bool = True) -> bytes:
    """Return the payload of an ERR packet for `error`.

    Set `with_state` to False before capabilities are negotiated, because clients do not expect the SQLSTATE
    then.
    """
    state = b"#" + error.state.encode("ascii") if with_state else b""

    # Truncation can split a character. Decoding and encoding again removes the incomplete one.
    truncated = error.message.encode(errors="replace")[:_MAX_MESSAGE_BYTES]
    message = truncated.decode(errors="ignore").encode()
    return b"\xff" + struct.pack("<H", error.code) + state + message


def text_codec(collation_id: int) -> str:
    """Return the Python codec for a client's collation ID, or UTF-8 if the ID is unknown.

    Unknown IDs are accepted because MariaDB clients send IDs that MySQL does not define, and could not
    connect otherwise.
    """
    try:
        name = Collation(collation_id).charset.name
    except ValueError, KeyError:
        return _UTF8
    if name in _NEVER_SENT:
        return _UTF8

    try:
        return codecs.lookup(_RENAMED.get(name, name)).name
    except LookupError:
        return _UTF8


def decode_text(data: bytes, codec: str) -> str:
    """Decode text from a client, trying UTF-8 first and then the client's `codec`.

    UTF-8 is not tried for multibyte character sets, in which part of a character can look like a backslash.

    Raises:
        InvalidCharacters: If the text cannot be decoded.
    """
    if codec not in _MULTIBYTE:
        try:
            return data.decode()
        except UnicodeDecodeError:
            if codec == _UTF8:
                raise InvalidCharacters from None

    try:
        return data.decode(codec)
    except UnicodeDecodeError:
        raise InvalidCharacters from None


class PacketReader:
    """A bounds-checked reader for the fields of one packet.

    Every method raises `MalformedPacket` if a field extends past the end of the packet.
    """

    __slots__ = ("_data", "position")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self.position = 0

    @property
    def remaining(self) -> int:
        return len(self._data) - self.position

    def take(self, length: int) -> bytes:
        """Read the next `length` bytes."""
        end = self.position + length
        if length < 0 or end > len(self._data):
            raise MalformedPacket
        piece = self._data[self.position : end]
        self.position = end
        return piece

    def uint(self, width: int) -> int:
        """Read an unsigned little-endian integer of `width` bytes."""
        return int.from_bytes(self.take(width), "little")

    def sint(self, width: int) -> int:
        """Read a signed little-endian integer of `width` bytes."""
        return int.from_bytes(self.take(width), "little", signed=True)

    def length(self) -> int:
        """Read a length-encoded integer."""
        # The first byte is either the value itself, or a marker for the width of the value that follows.
        first = self.uint(1)
        if first < 0xFB:
            return first
        if first == 0xFC:
            return self.uint(2)
        if first == 0xFD:
            return self.uint(3)
        if first == 0xFE:
            return self.uint(8)
        raise MalformedPacket

    def bytes_len(self) -> bytes:
        """Read a byte string that is prefixed with its length as a length-encoded integer."""
        return self.take(self.length())

    def bytes_null(self) -> bytes:
        """Read a NUL-terminated byte string. The NUL is consumed but not returned."""
        end = self._data.find(b"\0", self.position)
        if end < 0:
            raise MalformedPacket
        piece = self._data[self.position : end]
        self.position = end + 1
        return piece

    def rest(self) -> bytes:
        """Read all remaining bytes."""
        return self.take(self.remaining)
