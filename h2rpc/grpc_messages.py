"""gRPC's bytes over HTTP/2, the same at both ends of a call: messages in frames, metadata, statuses."""

from __future__ import annotations

import asyncio
import binascii
import re
import zlib
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import ClassVar, Final, NamedTuple
from urllib.parse import quote, unquote
from weakref import WeakKeyDictionary, WeakMethod

from grpc import StatusCode

from h2rpc.engine import Headers

Metadata = tuple[tuple[str, str | bytes], ...]

INCOMPLETE_BYTES_MAX = 512 << 20
"""Of all messages of this process whose ends, or those of their requests, have not come yet."""
_PROGRESS_BYTES: Final = 64 << 10
_UNPACKED_AT_ONCE_BYTES: Final = 256 << 10
_ORDINARY_RATIO: Final = 8
"""Small messages up to this compression ratio are inflated on the loop, which is cheaper than the thread."""
_UNPACKING_S_MAX: Final = 1.0
"""For the first of those that wait to be unpacked: while it takes longer, no more may wait."""
MAX_QUOTED_CHARACTERS: Final = 200
"""Length of a path or header that an error quotes. Clients drop a stream whose trailers exceed 8 KiB."""
CONTENT_TYPE: Final = (b"content-type", b"application/grpc")
_CONTENT_TYPE: Final = re.compile(rb"application/grpc(?![\w-])")

_UNITS_S: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_PRINTABLE: Final = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")
_EITHER_HEADER: Final = 47
"""Tells zlib to take gzip and deflate."""
_CODES: Final = {str(code.value[0]).encode(): code for code in StatusCode}


def is_grpc(content_type: bytes) -> bool:
    """gRPC-Web is another protocol."""
    return bool(_CONTENT_TYPE.match(content_type))


class CallEnded(Exception):
    """Ends a call with a status."""

    def __init__(self, code: StatusCode, details: str = "", metadata: Metadata = ()) -> None:
        super().__init__(code, details)
        self.code = code
        self.details = details
        self.metadata = metadata


class Messages:
    """Cuts messages out of a body that comes in parts."""

    _incomplete_bytes: ClassVar[int] = 0
    """Of all together."""
    _incomplete: ClassVar[WeakKeyDictionary[Messages, WeakMethod[GiveUp]]] = WeakKeyDictionary()
    """Whoever has made no progress for the longest time comes first."""

    def __init__(self, bytes_max: int, encoding: bytes = b"identity") -> None:
        self._bytes_max = bytes_max
        self._encoding = encoding
        self.whole: deque[bytes | Packed] = deque()
        self._rest = bytearray()
        self._counted_bytes = 0
        self._needed = 5
        """How many bytes the message at the beginning of the rest has at least, with its frame."""

    def __del__(self) -> None:
        Messages._incomplete_bytes -= self._counted_bytes

    @property
    def is_cut(self) -> bool:
        return bool(self._rest)

    def take(self, data: bytes, give_up: GiveUp) -> None:
        """``give_up``: a method that ends the call later, should this message have to give way to others.

        :raises CallEnded: a message is too large or compressed in an unknown way, or has to give way now.
        """
        self._cut(data)
        if self._rest or self._counted_bytes:
            self._count(len(self._rest), give_up)

    def keep(self, give_up: GiveUp) -> None:
        """What is whole waits for the end of its request, and counts until more comes. As `take`."""
        self._count(len(self._rest) + sum(map(len, self.whole)), give_up)

    def _count(self, held_bytes: int, give_up: GiveUp) -> None:
        """Where too much is held the slowest gives way, and not whoever comes next."""
        before_bytes, self._counted_bytes = self._counted_bytes, held_bytes
        Messages._incomplete_bytes += held_bytes - before_bytes
        incomplete = Messages._incomplete
        if not held_bytes or before_bytes // _PROGRESS_BYTES != held_bytes // _PROGRESS_BYTES:
            incomplete.pop(self, None)
        if held_bytes:
            incomplete.setdefault(self, WeakMethod(give_up))
        while incomplete and Messages._incomplete_bytes > INCOMPLETE_BYTES_MAX:
            slowest = next(iter(incomplete))
            end = incomplete.pop(slowest)()
            slowest._drop()
            if slowest is self:
                raise _busy()
            if end is not None:
                end(_busy())

    def _drop(self) -> None:
        self._rest.clear()
        self.whole.clear()
        Messages._incomplete_bytes -= self._counted_bytes
        self._counted_bytes = 0

    def _cut(self, data: bytes) -> None:
        if self._rest:
            self._rest += data
            if len(self._rest) < self._needed:
                return
            data = bytes(self._rest)
            self._rest.clear()
        at, size, inflated_bytes = 0, len(data), 0
        while size - at >= 5:
            length = int.from_bytes(data[at + 1 : at + 5], "big")
            if length > self._bytes_max:
                raise _too_large(f"a message of {length} bytes", self._bytes_max)
            end = at + 5 + length
            if end > size:
                self._needed = 5 + length
                break
            message = data[at + 5 : end]
            if data[at]:
                # A few kilobytes can hold hundreds of messages that each inflate to the limit.
                inflated = self._inflated(message, _UNPACKED_AT_ONCE_BYTES - inflated_bytes)
                inflated_bytes += len(inflated) if isinstance(inflated, bytes) else _UNPACKED_AT_ONCE_BYTES
                self.whole.append(inflated)
            else:
                self.whole.append(message)
            at = end
        else:
            self._needed = 5
        if at < size:
            self._rest += data[at:]

    def _inflated(self, message: bytes, budget_bytes: int) -> bytes | Packed:
        if self._encoding not in (b"gzip", b"deflate"):
            named = self._encoding[:MAX_QUOTED_CHARACTERS].decode("latin-1")
            raise CallEnded(StatusCode.UNIMPLEMENTED, f"compressed as {named!r}: use gzip or deflate")
        inflater = zlib.decompressobj(_EITHER_HEADER)
        allowed_bytes = min(max(budget_bytes, _ORDINARY_RATIO * len(message), 1), _UNPACKED_AT_ONCE_BYTES)
        begun = _next(inflater, message, min(self._bytes_max, allowed_bytes))
        return begun if inflater.eof else Packed(message, self._bytes_max)


class Packed:
    """A compressed message that is too large to be unpacked while the loop waits."""

    _begun_s: ClassVar[WeakKeyDictionary[asyncio.Future[bytes], float]] = WeakKeyDictionary()
    """Of those that wait for the thread, and of some that have ended."""

    def __init__(self, message: bytes, bytes_max: int) -> None:
        self._message = message
        self._bytes_max = bytes_max

    def __len__(self) -> int:
        return len(self._message)

    def unpack(self) -> bytes:
        """:raises CallEnded: it is damaged, or too large."""
        whole = _next(zlib.decompressobj(_EITHER_HEADER), self._message, self._bytes_max + 1)
        if len(whole) > self._bytes_max:
            raise _too_large("a compressed message", self._bytes_max)
        return whole

    def unpack_soon(self) -> asyncio.Future[bytes]:
        """In a thread, one after the other: some kilobytes may hold many megabytes.

        :raises CallEnded: others wait for too long already.
        """
        loop, all_begun_s = asyncio.get_running_loop(), Packed._begun_s
        now_s = loop.time()
        oldest_s = next((begun_s for one, begun_s in all_begun_s.items() if not one.done()), now_s)
        if now_s - oldest_s > _UNPACKING_S_MAX:
            raise _busy()
        unpacking = loop.run_in_executor(_unpacker, self.unpack)
        all_begun_s[unpacking] = now_s
        return unpacking


_unpacker: Final = ThreadPoolExecutor(1, "unpacker")


def _next(inflater: zlib._Decompress, packed: bytes, bytes_max: int) -> bytes:
    """The first part of what was packed. :raises CallEnded: it is damaged."""
    try:
        part = inflater.decompress(packed, bytes_max)
    except zlib.error as error:
        raise _damaged(str(error)) from None
    if len(part) < bytes_max and not inflater.eof:
        raise _damaged("it has no end")
    return part


def _damaged(how: str) -> CallEnded:
    return CallEnded(StatusCode.INTERNAL, f"a compressed message is damaged: {how}")


GiveUp = Callable[[CallEnded], None]


def _busy() -> CallEnded:
    return CallEnded(
        StatusCode.RESOURCE_EXHAUSTED,
        "too many large messages come at once; nothing was done, retry after a pause",
    )


def _too_large(what: str, bytes_max: int) -> CallEnded:
    return CallEnded(StatusCode.RESOURCE_EXHAUSTED, f"{what} is larger than the most, {bytes_max}")


def framed(message: bytes) -> bytes:
    return b"\0" + len(message).to_bytes(4, "big") + message


def fields(metadata: Metadata) -> list[tuple[bytes, bytes]]:
    """Metadata as header fields."""
    return [
        (name.encode(), b64encode(value) if isinstance(value, bytes) else value.encode("latin-1"))
        for name, value in metadata
    ]


def metadata_of(headers: Iterable[tuple[bytes, bytes]]) -> Metadata:
    """Of headers that `CallOptions` has read."""
    return tuple(
        (name.decode("latin-1"), _unpacked(value) if name.endswith(b"-bin") else value.decode("latin-1"))
        for name, value in headers
    )


class CallOptions(NamedTuple):
    """What the headers of a call ask for."""

    timeout_s: float | None
    encoding: bytes

    @classmethod
    def of(cls, headers: Iterable[tuple[bytes, bytes]]) -> CallOptions:
        """:raises CallEnded: a header cannot be read."""
        timeout, encoding = None, b"identity"
        for name, value in headers:
            if name == b"grpc-timeout":
                timeout = _timeout_s(value)
            elif name == b"grpc-encoding":
                encoding = value
            elif name.endswith(b"-bin"):
                try:
                    _unpacked(value)
                except binascii.Error:
                    quoted = name[:MAX_QUOTED_CHARACTERS]
                    raise CallEnded(StatusCode.INVALID_ARGUMENT, f"{quoted!r}: is not base64") from None
        return cls(timeout, encoding)


def status_fields(ended: CallEnded) -> list[tuple[bytes, bytes]]:
    """The trailers that end a call."""
    status = [(b"grpc-status", b"%d" % ended.code.value[0])]
    if ended.details:
        status.append((b"grpc-message", quote(ended.details, safe=_PRINTABLE).encode()))
    return [*status, *fields(ended.metadata)]


def status_of(headers: Headers) -> CallEnded | None:
    """How a call ended by these headers; None when they do not end it."""
    named = dict(headers)
    if (code := named.get(b"grpc-status")) is None:
        if (http := named.get(b":status", b"200")) == b"200":
            return None
        return CallEnded(StatusCode.UNIMPLEMENTED, f"no gRPC: HTTP status {http.decode('latin-1')}")
    details = unquote(named.get(b"grpc-message", b"").decode("latin-1"))
    return CallEnded(_CODES.get(code, StatusCode.UNKNOWN), details)


def _timeout_s(value: bytes) -> float:
    unit = _UNITS_S.get(value[-1:].decode("latin-1"))
    if unit is None or not value[:-1].isdigit() or len(value) > 9:
        raise CallEnded(StatusCode.INTERNAL, "grpc-timeout: up to 8 digits and one of H, M, S, m, u, n")
    return int(value[:-1]) * unit


def _unpacked(value: bytes) -> bytes:
    """:raises binascii.Error: it is not base64, with or without the padding."""
    return b64decode(value + b"==")
