"""The wire format of Raft messages. A frame batches the messages for one host from one loop iteration.

A frame consists of a header, the heads of all messages, and the entries of all `Append` messages in order.
The header contains the version, the number of messages, and the length and CRC-32 of the heads. A head is a
type byte followed by fixed-size fields and, for a `Snapshot`, by its metadata. Each entry has its own CRC-32,
so the frame's checksum does not cover entries. All integers are little-endian.
"""

import struct
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any
from zlib import crc32

from raftcore.core.codec import decode_entries, encode_entry
from raftcore.core.errors import BadFrame, InvariantViolation
from raftcore.core.membership import decode_membership, encode_membership
from raftcore.core.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    NotMember,
    PreVote,
    PreVoteReply,
    ReadReply,
    ReadRequest,
    Snapshot,
    TimeoutNow,
    Vote,
    VoteReply,
)
from raftcore.core.types import Index, NodeId, ShardId, SnapshotMeta, Term

VERSION = 1

_HEADER = struct.Struct("<HHIII")
_HEADER_BYTES = _HEADER.size

_ROUTE = ("shard", "src", "dst", "term")

_FIXED: dict[type[Any], tuple[int, str, tuple[str, ...]]] = {
    PreVote: (1, "QQ", ("last_index", "last_term")),
    PreVoteReply: (2, "?", ("granted",)),
    Vote: (3, "QQ?", ("last_index", "last_term", "transfer")),
    VoteReply: (4, "?", ("granted",)),
    AppendReply: (
        6,
        "?QQQQQ",
        ("rejected", "match", "rejected_index", "hint_index", "hint_term", "read_position"),
    ),
    Heartbeat: (7, "QQ", ("commit", "read_position")),
    HeartbeatReply: (8, "Q", ("read_position",)),
    TimeoutNow: (10, "", ()),
    ReadRequest: (11, "Q", ("id",)),
    ReadReply: (12, "QQ", ("id", "index")),
    NotMember: (13, "Q", ("config_index",)),
}
"""The type byte, struct format and field names of each fixed-size message. Never reuse a type byte."""

_APPEND = struct.Struct("<BQQQQQQQQI")
_APPEND_TYPE = 5
_read_append_fields = attrgetter(*_ROUTE, "prev_index", "prev_term", "commit", "read_position")
_SNAPSHOT = struct.Struct("<BQQQQQQQHI")
_SNAPSHOT_TYPE = 9

_Encoder = tuple[int, Callable[..., bytes], Callable[[Any], tuple[Any, ...]]]


def _fixed_encoder(number: int, formats: str, names: tuple[str, ...]) -> _Encoder:
    return number, struct.Struct("<BQQQQ" + formats).pack, attrgetter(*_ROUTE, *names)


_ENCODERS = {kind: _fixed_encoder(*spec) for kind, spec in _FIXED.items()}
_DECODERS = {
    number: (kind, struct.Struct("<xQQQQ" + formats)) for kind, (number, formats, _) in _FIXED.items()
}


def encode_frame(messages: Sequence[Message]) -> bytes:
    """Encode ``messages`` as one frame, preserving their order."""
    heads: list[bytes] = []
    bodies: list[bytes] = []
    for message in messages:
        encoder = _ENCODERS.get(type(message))
        if encoder is not None:
            type_byte, pack, read_fields = encoder
            heads.append(pack(type_byte, *read_fields(message)))
        elif isinstance(message, Append):
            heads.append(_APPEND.pack(_APPEND_TYPE, *_read_append_fields(message), len(message.entries)))
            bodies += map(encode_entry, message.entries)
        elif isinstance(message, Snapshot):
            heads.append(_snapshot_head(message))
        else:
            raise InvariantViolation(f"cannot encode a message of type {type(message).__name__}")

    all_heads = b"".join(heads)
    header = _HEADER.pack(VERSION, 0, len(heads), len(all_heads), crc32(all_heads))
    return b"".join((header, all_heads, *bodies))


def decode_frame(data: bytes) -> list[Message]:
    """Decode a frame and return its messages.

    Raises:
        BadFrame: If the version or a message type is unknown, or the data is damaged. The whole frame must
            then be discarded.
    """
    if len(data) < _HEADER_BYTES:
        raise BadFrame(f"truncated frame: only {len(data)} bytes")
    version, reserved, count, heads_length, crc = _HEADER.unpack_from(data)
    if version != VERSION or reserved != 0:
        raise BadFrame(f"unsupported frame version {version}.{reserved}; expected {VERSION}.0")

    view = memoryview(data)
    body_at = _HEADER_BYTES + heads_length
    heads = view[_HEADER_BYTES:body_at]
    if len(heads) != heads_length or crc32(heads) != crc:
        raise BadFrame("frame checksum mismatch")

    # Two offsets advance together: `head_at` through `heads`, and `body_at` through the entries in `view`.
    messages: list[Message] = []
    head_at = 0
    try:
        for _ in range(count):
            type_byte = heads[head_at]
            decoder = _DECODERS.get(type_byte)
            if decoder is not None:
                kind, layout = decoder
                messages.append(kind(*layout.unpack_from(heads, head_at)))
                head_at += layout.size
            elif type_byte == _APPEND_TYPE:
                fields = _APPEND.unpack_from(heads, head_at)
                _, shard, src, dst, term, prev_index, prev_term, commit, read_position, entry_count = fields
                head_at += _APPEND.size

                entries, body_at = decode_entries(view, body_at, entry_count)
                messages.append(
                    Append(shard, src, dst, term, prev_index, prev_term, commit, read_position, entries)
                )
            elif type_byte == _SNAPSHOT_TYPE:
                message, head_at = _decode_snapshot(heads, head_at)
                messages.append(message)
            else:
                raise BadFrame(f"unknown message type {type_byte}")
    except (struct.error, IndexError) as error:
        raise BadFrame(f"truncated message in frame: {error}") from error

    # The messages must account for every byte of the frame.
    if head_at != heads_length or body_at != len(data):
        raise BadFrame(f"invalid frame: expected {body_at} bytes, got {len(data)}")
    return messages


def _snapshot_head(message: Snapshot) -> bytes:
    meta = message.meta
    id_bytes = meta.id.encode()
    membership = encode_membership(meta.membership)
    head = _SNAPSHOT.pack(
        _SNAPSHOT_TYPE,
        message.shard,
        message.src,
        message.dst,
        message.term,
        meta.index,
        meta.term,
        meta.membership_index,
        len(id_bytes),
        len(membership),
    )
    return b"".join((head, id_bytes, membership))


def _decode_snapshot(data: memoryview, at: int) -> tuple[Snapshot, int]:
    """Decode the head of a `Snapshot` at offset ``at``. Return the message and the offset after its head."""
    (
        _,
        shard,
        src,
        dst,
        term,
        index,
        meta_term,
        membership_index,
        id_length,
        membership_length,
    ) = _SNAPSHOT.unpack_from(data, at)

    # The snapshot's ID and its membership follow the fixed-size fields.
    id_at = at + _SNAPSHOT.size
    membership_at = id_at + id_length
    end = membership_at + membership_length
    if end > len(data):
        raise BadFrame(f"truncated snapshot metadata: expected {end} bytes, got {len(data)}")

    try:
        id_text = str(data[id_at:membership_at], "utf-8")
        membership = decode_membership(bytes(data[membership_at:end]))
    except ValueError as error:
        raise BadFrame(f"invalid snapshot metadata: {error}") from error

    meta = SnapshotMeta(Index(index), Term(meta_term), membership, Index(membership_index), id_text)
    return Snapshot(ShardId(shard), NodeId(src), NodeId(dst), Term(term), meta), end
