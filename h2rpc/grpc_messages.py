"""The gRPC wire format shared by client and server: message framing, metadata and statuses."""

from __future__ import annotations

import asyncio
import binascii
import re
import zlib
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import ClassVar, Final, NamedTuple
from urllib.parse import quote, unquote
from weakref import WeakKeyDictionary, WeakMethod, ref

from grpc import StatusCode

from h2rpc.engine import Headers
from h2rpc.memory_total import MemoryTotal

Metadata = tuple[tuple[str, str | bytes], ...]

PREFIX_BYTES: Final = 5
"""The size of the prefix of a message: a compression flag (1 byte) and a big-endian length (4 bytes).

Read as one integer, the prefix of an uncompressed message is its length. That of a compressed message is at
least 2**32.
"""
INCOMPLETE_MESSAGES: Final[MemoryTotal[_BufferOwner]] = MemoryTotal(512 << 20)
"""The process-wide limit on the bytes buffered for incomplete messages and unfinished requests."""
_PROGRESS_BYTES: Final = 64 << 10
"""A parser makes progress whenever the size of its buffer crosses a multiple of this size."""
_MAX_INLINE_DECOMPRESSED_BYTES: Final = 256 << 10
_ORDINARY_RATIO: Final = 8
"""The highest compression ratio at which a small message is always decompressed on the event loop.

For such a message, that is cheaper than handing it to the decompression thread.
"""
_MAX_DECOMPRESSION_WAIT_S: Final = 1.0
"""How long a message may wait for the decompression thread before new ones are rejected, in seconds."""
MAX_QUOTED_CHARACTERS: Final = 200
"""The maximum number of characters of a path or a header to quote in an error message.

Error messages are sent in the trailers, and clients drop a stream whose trailers exceed 8 KiB.
"""
CONTENT_TYPE: Final = (b"content-type", b"application/grpc")
_CONTENT_TYPE: Final = re.compile(rb"application/grpc(?![\w-])")

_UNITS_S: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_PRINTABLE: Final = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")
_GZIP_OR_DEFLATE: Final = 47
"""The zlib `wbits` value that accepts both gzip and deflate headers."""
_CODES: Final = {str(code.value[0]).encode(): code for code in StatusCode}
_PROTOCOL_HEADERS: Final = frozenset(
    (b":method", b":scheme", b":path", b":authority", b"te", b"content-type", b"grpc-accept-encoding")
)
"""The headers that every gRPC call has. They are skipped when a call's options and metadata are parsed."""


def is_grpc(content_type: bytes) -> bool:
    """Return True for a gRPC content type. gRPC-Web is a different protocol and does not match."""
    return bool(_CONTENT_TYPE.match(content_type))


class CallEnded(Exception):
    """The final status of a gRPC call. Raise it in a handler to finish the call with that status."""

    def __init__(self, code: StatusCode, details: str = "", metadata: Metadata = ()) -> None:
        super().__init__(code, details)
        self.code = code
        self.details = details
        self.metadata = metadata


class MessageTooLarge(CallEnded):
    """The status of a call whose message exceeds the size limit."""


@dataclass(slots=True, frozen=True, eq=False)
class _BufferOwner:
    """A parser with buffered data, and its call. Weak references let a finished call be freed."""

    parser: ref[MessageParser]
    on_evict: WeakMethod[EvictionCallback]


class MessageParser:
    """An incremental parser that splits a body into gRPC messages and appends them to `complete`."""

    def __init__(self, max_bytes: int, encoding: bytes = b"identity") -> None:
        self._max_bytes = max_bytes
        self._encoding = encoding
        self.complete: deque[bytes | CompressedMessage] = deque()
        self._rest = bytearray()
        """The received part of the next message, including its prefix."""
        self._counted_bytes = 0
        """This parser's part of `INCOMPLETE_MESSAGES`."""
        self._owner: _BufferOwner | None = None
        """This parser's entry in `INCOMPLETE_MESSAGES`, or None if it has no part of it."""
        self._needed = PREFIX_BYTES
        """Minimum size of the next message in bytes, including its five-byte prefix."""

    def __del__(self) -> None:
        if self._owner is not None:
            self._release()

    @property
    def is_truncated(self) -> bool:
        """True if the data received so far stops in the middle of a message."""
        return bool(self._rest)

    def take(self, data: bytes, on_evict: EvictionCallback) -> None:
        """Parse more body data, and append the completed messages to `complete`.

        Args:
            data: The next part of the body.
            on_evict: A bound method that fails the call if its buffer is later evicted to free memory.

        Raises:
            CallEnded: If a message is too large, is corrupt or uses an unknown compression, or if this buffer
                is evicted immediately.
        """
        self._parse(data)
        if self._rest or self._counted_bytes:
            self._count(len(self._rest), on_evict)

    def count_buffered(self, on_evict: EvictionCallback) -> None:
        """Count the parsed but unprocessed messages against the process-wide memory limit.

        Call this if the messages must stay buffered until the client finishes its request. They are counted
        until more data arrives. `on_evict` has the same meaning as in `take`.
        """
        self._count(len(self._rest) + sum(map(len, self.complete)), on_evict)

    def _count(self, held_bytes: int, on_evict: EvictionCallback) -> None:
        """Record that this parser buffers ``held_bytes``, and enforce the process-wide memory limit.

        While the limit is exceeded, the call that has gone longest without progress is failed and its buffer
        is freed. That need not be the call whose data has just arrived.
        """
        # Releasing and adding a parser moves it to the end of the eviction order.
        has_progressed = self._counted_bytes // _PROGRESS_BYTES != held_bytes // _PROGRESS_BYTES
        if not held_bytes or has_progressed:
            self._release()
        if held_bytes:
            if self._owner is None:
                self._owner = _BufferOwner(ref(self), WeakMethod(on_evict))
            INCOMPLETE_MESSAGES.add(self._owner, held_bytes - self._counted_bytes)
            self._counted_bytes = held_bytes

        while (victim := INCOMPLETE_MESSAGES.pop_victim()) is not None:
            slowest = victim.parser()
            fail_call = victim.on_evict()
            if slowest is not None:
                slowest._drop()

            if slowest is self:
                raise _overload_error()
            if fail_call is not None:
                fail_call(_overload_error())

    def _drop(self) -> None:
        self._rest.clear()
        self.complete.clear()
        self._release()

    def _release(self) -> None:
        if self._owner is not None:
            INCOMPLETE_MESSAGES.release(self._owner)
        self._owner = None
        self._counted_bytes = 0

    def _parse(self, data: bytes) -> None:
        """Append the messages that `data` completes to `complete`, and store the remainder in `_rest`."""
        # Continue an incomplete message. It is copied out of the buffer only once enough has arrived.
        if self._rest:
            self._rest += data
            if len(self._rest) < self._needed:
                return
            data = bytes(self._rest)
            self._rest.clear()

        at = 0
        size = len(data)
        inflated_bytes = 0
        while size - at >= PREFIX_BYTES:
            start = at + PREFIX_BYTES
            length = int.from_bytes(data[at + 1 : start], "big")
            if length > self._max_bytes:
                raise _size_error(f"a message of {length} bytes", self._max_bytes)

            end = start + length
            if end > size:
                self._needed = PREFIX_BYTES + length
                break

            message = data[start:end]
            is_compressed = data[at]
            if is_compressed:
                # A few kilobytes can hold hundreds of messages that each inflate to the limit.
                budget_bytes = min(_MAX_INLINE_DECOMPRESSED_BYTES, self._max_bytes) - inflated_bytes
                inflated = self._decompress_inline(message, budget_bytes)
                if isinstance(inflated, bytes):
                    inflated_bytes += len(inflated)
                else:
                    inflated_bytes += _MAX_INLINE_DECOMPRESSED_BYTES  # The attempt uses up the budget.
                self.complete.append(inflated)
            else:
                self.complete.append(message)
            at = end
        else:
            self._needed = PREFIX_BYTES  # The length of the next message is not known yet.

        if at < size:
            self._rest += data[at:]

    def _decompress_inline(self, message: bytes, budget_bytes: int) -> bytes | CompressedMessage:
        """Return the decompressed message, or a `CompressedMessage` if it is too large to decompress now."""
        if self._encoding not in (b"gzip", b"deflate"):
            named = self._encoding[:MAX_QUOTED_CHARACTERS].decode("latin-1")
            raise CallEnded(
                StatusCode.UNIMPLEMENTED, f"unsupported message encoding {named!r}; use gzip or deflate"
            )

        # An ordinary ratio is allowed even if the budget is used up. To zlib, a limit of 0 means no limit.
        allowed_bytes = max(budget_bytes, _ORDINARY_RATIO * len(message), 1)
        allowed_bytes = min(allowed_bytes, _MAX_INLINE_DECOMPRESSED_BYTES)

        inflater = zlib.decompressobj(_GZIP_OR_DEFLATE)
        inflated = _decompress(inflater, message, min(self._max_bytes, allowed_bytes))
        if inflater.eof:
            return inflated
        return CompressedMessage(message, self._max_bytes)


class CompressedMessage:
    """A compressed message that is too large to decompress on the event loop."""

    _submitted_s: ClassVar[WeakKeyDictionary[asyncio.Future[bytes], float]] = WeakKeyDictionary()
    """The time at which each message was queued for decompression, by the future of its result.

    Finished futures remain until they are garbage collected.
    """

    def __init__(self, message: bytes, max_bytes: int) -> None:
        self._message = message
        self._max_bytes = max_bytes

    def __len__(self) -> int:
        return len(self._message)

    def unpack(self) -> bytes:
        """Decompress the message in the calling thread.

        Raises:
            CallEnded: If the message is corrupt or too large.
        """
        # One byte more than the limit is enough to detect an oversized message.
        complete = _decompress(zlib.decompressobj(_GZIP_OR_DEFLATE), self._message, self._max_bytes + 1)
        if len(complete) > self._max_bytes:
            raise _size_error("the decompressed message", self._max_bytes)
        return complete

    def decompress_in_background(self) -> asyncio.Future[bytes]:
        """Queue the message for decompression in a background thread, and return a future of the result.

        Messages are decompressed one at a time, because a few kilobytes can expand to many megabytes.

        Raises:
            CallEnded: If the oldest queued message has already waited too long.
        """
        loop = asyncio.get_running_loop()
        all_submitted_s = CompressedMessage._submitted_s
        now_s = loop.time()

        # The futures are in order of submission, so the first unfinished one is the oldest.
        oldest_s = next(
            (submitted_s for future, submitted_s in all_submitted_s.items() if not future.done()), now_s
        )
        if now_s - oldest_s > _MAX_DECOMPRESSION_WAIT_S:
            raise _overload_error()

        unpacking = loop.run_in_executor(_decompressor, self.unpack)
        all_submitted_s[unpacking] = now_s
        return unpacking


_decompressor: Final = ThreadPoolExecutor(1, "unpacker")


def _decompress(inflater: zlib._Decompress, packed: bytes, max_bytes: int) -> bytes:
    """Decompress and return at most `max_bytes` bytes of `packed`.

    Raises:
        CallEnded: If the data is corrupt or truncated.
    """
    try:
        part = inflater.decompress(packed, max_bytes)
    except zlib.error as error:
        raise _decompression_error(str(error)) from None

    # Output that stops short of the limit and of the end of the stream means that the input ran out.
    if len(part) < max_bytes and not inflater.eof:
        raise _decompression_error("the data is truncated")
    return part


def _decompression_error(reason: str) -> CallEnded:
    return CallEnded(StatusCode.INTERNAL, f"cannot decompress the message: {reason}")


EvictionCallback = Callable[[CallEnded], None]


def _overload_error() -> CallEnded:
    return CallEnded(
        StatusCode.RESOURCE_EXHAUSTED,
        "the server is receiving too many large messages; the request was not executed, so it is safe "
        "to retry after a delay",
    )


def _size_error(subject: str, max_bytes: int) -> CallEnded:
    return MessageTooLarge(
        StatusCode.RESOURCE_EXHAUSTED, f"{subject} exceeds the size limit of {max_bytes} bytes"
    )


def framed(message: bytes) -> bytes:
    """Add the five-byte gRPC prefix to an uncompressed message."""
    return b"\0" + len(message).to_bytes(4, "big") + message


def fields(metadata: Metadata) -> list[tuple[bytes, bytes]]:
    """Convert gRPC metadata to HTTP/2 header fields, encoding binary values as base64."""
    return [
        (name.encode(), b64encode(value) if isinstance(value, bytes) else value.encode("latin-1"))
        for name, value in metadata
    ]


def decode_metadata(headers: Iterable[tuple[bytes, bytes]]) -> Metadata:
    """Convert header fields to gRPC metadata. `CallOptions.of` must have validated them first."""
    return tuple(
        [
            (
                name.decode("latin-1"),
                _decode_base64(value) if name.endswith(b"-bin") else value.decode("latin-1"),
            )
            for name, value in headers
            if name not in _PROTOCOL_HEADERS
        ]
    )


class CallOptions(NamedTuple):
    """The timeout and message compression that a call's headers specify."""

    timeout_s: float | None
    encoding: bytes

    @classmethod
    def of(cls, headers: Iterable[tuple[bytes, bytes]]) -> CallOptions:
        """Parse the options from request headers, and validate the binary metadata.

        Raises:
            CallEnded: If the timeout is malformed or a binary header is not valid base64.
        """
        timeout_s = None
        encoding = b"identity"
        for name, value in headers:
            if name in _PROTOCOL_HEADERS:
                continue

            if name == b"grpc-timeout":
                timeout_s = _timeout_s(value)
            elif name == b"grpc-encoding":
                encoding = value
            elif name.endswith(b"-bin"):
                try:
                    _decode_base64(value)
                except binascii.Error:
                    quoted = name[:MAX_QUOTED_CHARACTERS]
                    raise CallEnded(
                        StatusCode.INVALID_ARGUMENT, f"invalid metadata {quoted!r}: the value is not base64"
                    ) from None

        return cls(timeout_s, encoding)


def status_fields(ended: CallEnded) -> list[tuple[bytes, bytes]]:
    """Return the HTTP/2 trailers that carry a call's final status and metadata."""
    number, _ = ended.code.value
    status = [(b"grpc-status", b"%d" % number)]
    if ended.details:
        status.append((b"grpc-message", quote(ended.details, safe=_PRINTABLE).encode()))
    return [*status, *fields(ended.metadata)]


def decode_status(headers: Headers) -> CallEnded | None:
    """Return the call's final status from response headers or trailers, or None if they have none."""
    named = dict(headers)
    code = named.get(b"grpc-status")
    if code is not None:
        details = unquote(named.get(b"grpc-message", b"").decode("latin-1"))
        return CallEnded(_CODES.get(code, StatusCode.UNKNOWN), details)

    http_status = named.get(b":status", b"200")  # Trailers have no HTTP status.
    if http_status == b"200":
        return None
    return CallEnded(
        StatusCode.UNIMPLEMENTED, f"not a gRPC response (HTTP status {http_status.decode('latin-1')})"
    )


def _timeout_s(value: bytes) -> float:
    """Convert a ``grpc-timeout`` to seconds. For example, ``250m`` is 0.25."""
    digits = value[:-1]
    unit_s = _UNITS_S.get(value[-1:].decode("latin-1"))
    if unit_s is None or not digits.isdigit() or len(digits) > 8:
        raise CallEnded(
            StatusCode.INTERNAL,
            "invalid grpc-timeout: expected up to 8 digits followed by H, M, S, m, u or n",
        )
    return int(digits) * unit_s


def _decode_base64(value: bytes) -> bytes:
    """Decode base64 with or without padding.

    Raises:
        binascii.Error: If `value` is not valid base64.
    """
    return b64decode(value + b"==")
