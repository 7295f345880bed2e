"""Binary encoding of log entries and of the client commands that they contain.

The leader encodes an entry once, and the same bytes are then sent and stored. All integers are little-endian.
The fields, with their sizes in bytes, are: CRC-32 of the remaining fields (4), data length (4), term (8),
index (8), kind (1) and data.

The data of a `COMMANDS` entry is a command group: the number of commands (4), the length of each command (4
each), and the concatenated commands.
"""

import struct
from collections.abc import Sequence
from zlib import crc32

from raftcore.core.errors import BadFrame
from raftcore.core.types import Entry, EntryKind

_NUMBER = struct.Struct("<I")
_REST = struct.Struct("<IQQB")
_HEADER = struct.Struct("<IIQQB")
_SINGLE_COMMAND = struct.Struct("<II")
"""The header of the most common command group, which has one command."""

ENTRY_HEADER_BYTES = _HEADER.size

_KINDS = {int(kind): kind for kind in EntryKind}


def encode_entry(entry: Entry) -> bytes:
    """Return the binary encoding of a log entry, as it is stored and sent.

    Args:
        entry: The entry to encode. The result is cached in ``entry.encoded``.

    Returns:
        A header with the checksum, data length, term, index and kind, followed by the entry's data.
    """
    encoded = entry.encoded
    if encoded is None:
        data = entry.data
        rest = _REST.pack(len(data), entry.term, entry.index, entry.kind)
        crc = crc32(data, crc32(rest))
        encoded = b"".join((_NUMBER.pack(crc), rest, data))
        entry.encoded = encoded
    return encoded


def decode_entry(encoded: bytes) -> Entry:
    """Decode one log entry, and cache ``encoded`` in it.

    Returns:
        The entry.

    Raises:
        BadFrame: If the length or checksum is wrong, or if the entry kind is unknown to this version.
    """
    size = len(encoded)
    if size < ENTRY_HEADER_BYTES:
        raise BadFrame(f"truncated log entry: only {size} bytes")

    crc, length, term, index, kind_number = _HEADER.unpack_from(encoded)
    if length != size - ENTRY_HEADER_BYTES:
        raise BadFrame(
            f"invalid entry {index} of term {term}: the header specifies {length} bytes of data, but the "
            f"whole entry has {size} bytes"
        )

    # The checksum covers everything after its own four bytes.
    if crc32(memoryview(encoded)[4:]) != crc:
        raise BadFrame(f"checksum mismatch in entry {index} of term {term}")

    kind = _KINDS.get(kind_number)
    if kind is None:
        raise BadFrame(f"entry {index} of term {term} has unknown kind {kind_number}")
    return Entry(term, index, kind, encoded[ENTRY_HEADER_BYTES:], encoded)


def decode_entries(data: memoryview, at: int, count: int) -> tuple[list[Entry], int]:
    """Decode consecutive log entries from a buffer.

    Args:
        data: A buffer that contains concatenated results of `encode_entry`.
        at: The byte offset of the first entry.
        count: The number of entries to decode.

    Returns:
        The entries, and the offset of the first byte after the last entry.

    Raises:
        BadFrame: If an entry extends past the end of ``data``, fails its checksum or has an unknown kind.
    """
    entries = []
    end = len(data)
    for _ in range(count):
        if at + ENTRY_HEADER_BYTES > end:
            raise BadFrame(f"truncated entry header: expected {at + ENTRY_HEADER_BYTES} bytes, got {end}")

        # The data length follows the checksum, which has four bytes.
        (length,) = _NUMBER.unpack_from(data, at + 4)
        entry_end = at + ENTRY_HEADER_BYTES + length
        if entry_end > end:
            raise BadFrame(f"truncated entry data: expected {entry_end} bytes, got {end}")

        entries.append(decode_entry(bytes(data[at:entry_end])))
        at = entry_end
    return entries, at


def encode_group(commands: Sequence[bytes]) -> bytes:
    """Encode a group of client commands as the data of one log entry."""
    count = len(commands)
    header = struct.pack(f"<{count + 1}I", count, *map(len, commands))
    return b"".join((header, *commands))


def decode_group(data: bytes) -> list[memoryview]:
    """Split the data of a `COMMANDS` log entry into its client commands, without copying them.

    Args:
        data: The ``data`` field of the entry.

    Returns:
        A view into ``data`` for each command, in order.

    Raises:
        BadFrame: If the encoded command count and lengths do not match the size of ``data``.
    """
    # Most groups have one command. Their header has eight bytes: the count 1, and the length of the rest.
    single_header = _SINGLE_COMMAND.pack(1, max(len(data) - 8, 0))
    if data[:8] == single_header:
        return [memoryview(data)[8:]]

    if len(data) < 4:
        raise BadFrame(f"truncated command group: only {len(data)} bytes")
    (count,) = _NUMBER.unpack_from(data)

    # The first command follows the count and the lengths, which have four bytes each.
    at = 4 + 4 * count
    if len(data) < at:
        raise BadFrame(f"truncated command group: {count} commands do not fit in {len(data)} bytes")

    view = memoryview(data)
    commands = []
    for length in struct.unpack_from(f"<{count}I", data, 4):
        commands.append(view[at : at + length])
        at += length

    if at != len(data):
        raise BadFrame(f"invalid command group: expected {at} bytes, got {len(data)}")
    return commands
