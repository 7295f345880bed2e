"""The transport that sends calls to the peers' HTTP API as binary protobuf messages.

It uses only the standard library's sockets and starts no thread, so it cooperates with gevent and survives
any kind of fork. A request is written in one piece. A peer's usual response is recognized by its first bytes,
and `http.client` parses all others, such as errors and the responses of proxies.
"""

import io
import json
import math
import os
import re
import socket
import ssl
import threading
import time
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache
from http import HTTPStatus
from http.client import BadStatusLine, HTTPException, HTTPResponse
from typing import Any, Final, cast

from z4sql.client.access import Metadata, Tls, build_ssl_context, stat_tls_files
from z4sql.client.errors import Code
from z4sql.client.transports.base import AttemptFailed

_HEADERS: Final = (
    ("accept-encoding", "identity"),
    ("content-type", "application/proto"),
    ("sec-z4-client", "python"),
)
USUAL_HEAD: Final = re.compile(
    rb"HTTP/1\.1 200 OK\r\ncontent-type: application/proto\r\ncontent-length: (\d{1,9})\r\n\r\n"
)
_PART_BYTES: Final = 16 << 10
_CHECK_VALID_S: Final = 0.002
"""How long an idle connection counts as open after it was checked, in seconds. One call then checks once."""
_CODES: Final = {code.name.lower(): code for code in Code} | {"canceled": Code.CANCELLED}
MAX_TIMEOUT_S: Final = 1_000_000.0
"""The maximum timeout, in seconds.

Larger values would exceed the range of socket timeouts and of the ``connect-timeout-ms`` header.
"""
_HTTP2_SETTINGS: Final = "\x04\0\0\0\0\0"
"""The type, flags and stream ID of the first frame that an HTTP/2 server sends (RFC 9113 §3.4)."""


class Connection:
    """A connection to one address, which is opened by its first request."""

    __slots__ = ("checked_s", "key", "sock", "used_s", "was_sent")

    def __init__(self, key: tuple[str, int]) -> None:
        self.key = key
        self.sock: socket.socket | None = None
        self.checked_s = 0.0
        self.used_s = 0.0
        """The time at which the connection was last taken from the pool or returned to it."""
        self.was_sent = False
        """True if the server may have received the current request."""

    def is_open(self) -> bool:
        """Return True if the server has neither closed this idle connection nor sent unexpected data."""
        try:
            if self.sock is not None:
                self.sock.settimeout(0)
                self.sock.recv(1)
        except BlockingIOError, ssl.SSLWantReadError:
            self.checked_s = time.monotonic()
            return True
        except OSError:
            pass
        return False

    def close(self) -> None:
        """Close the socket, if there is one."""
        active, self.sock = self.sock, None
        if active is not None:
            active.close()

    __del__ = close


class ResponseStream(io.RawIOBase):
    """Presents the bytes that were already received, followed by the rest, as a socket to `HTTPResponse`."""

    def __init__(self, active: socket.socket, received: bytes) -> None:
        self._socket = active
        self._received = io.BytesIO(received)

    def makefile(self, _mode: str) -> io.BufferedReader:
        """Return the file from which `HTTPResponse` reads."""
        return io.BufferedReader(self)

    def readable(self) -> bool:
        """Return True, as `io.BufferedReader` requires."""
        return True

    def readinto(self, buffer: Any) -> int:
        """Fill `buffer` with the next bytes, and return their number."""
        return self._received.readinto(buffer) or self._socket.recv_into(buffer)


class _Pool:
    """The HTTP connections of one process."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.idle: dict[tuple[str, int], list[Connection]] = {}
        """The connections that can be reused, by `_pool_key`."""
        self.busy: set[Connection] = set()

    def take(self, address: str) -> Connection:
        """Return an idle connection to `address`, or a new one that is not connected yet."""
        key = _pool_key(address)
        try:
            while True:
                connection = self.idle[key].pop()
                if time.monotonic() - connection.checked_s < _CHECK_VALID_S or connection.is_open():
                    break
                connection.close()
        except LookupError:
            connection = Connection(key)

        connection.was_sent = False
        connection.checked_s = 0.0
        connection.used_s = time.monotonic()
        self.busy.add(connection)
        return connection

    def discard(self, key: tuple[str, int], used_before_s: float) -> None:
        """Close the idle connections of `key` that were last used before `used_before_s`."""
        idle = self.idle.get(key, [])
        for connection in idle.copy():
            if connection.used_s < used_before_s:
                with suppress(ValueError):  # Another thread has taken it.
                    idle.remove(connection)
                    connection.close()

    def close_idle(self) -> None:
        """Close the idle connections.

        A socket that another process shares after a fork stays connected there.
        """
        idle, self.idle = self.idle, {}
        for connections in list(idle.values()):
            for connection in connections:
                connection.close()

    __del__ = close_idle


class HttpTransport:
    """A blocking `Transport` that any thread or forked child may use."""

    max_idle_connections = 16

    def __init__(self, tls: Tls | None) -> None:
        self._tls = tls
        self._context: tuple[object, ssl.SSLContext] | None = None
        """The fingerprint of the TLS files, and the context that was built from them."""
        self._latest_pool = _Pool()
        self._is_closed = False

    @property
    def _pool(self) -> _Pool:
        # Fork hooks would not be enough, because uWSGI forks without running them.
        if self._latest_pool.pid != os.getpid():
            self._latest_pool = _Pool()
        return self._latest_pool

    async def send(
        self, address: str, path: str, request: bytes, metadata: Metadata | None, timeout_s: float
    ) -> bytes:
        """Send one request. See `Transport.send`."""
        timeout_s = min(timeout_s, MAX_TIMEOUT_S)
        pool = self._pool
        deadline_s = time.monotonic() + timeout_s
        data = format_request(address, path, request, metadata, timeout_s)

        is_reusable = False
        connection = pool.take(address)
        try:
            active = self._write(connection, data, deadline_s)
            received = active.recv(_PART_BYTES)

            # A peer's usual response needs no parser if it has arrived in one piece.
            head = USUAL_HEAD.match(received)
            if head is not None:
                body = received[head.end() :]
                content_length = int(head[1])
                if len(body) == content_length:
                    is_reusable = True
                    return body

            with _read_head(active, received, deadline_s) as reply:
                body = reply.read()
            is_reusable = not reply.will_close
            if reply.status != HTTPStatus.OK:
                raise self._on_failure(connection, decode_failure(reply, body))
            return body
        except (OSError, HTTPException) as error:
            raise self._on_failure(connection, error) from None
        finally:
            self._release(pool, connection, is_reusable)

    def _on_failure(
        self, connection: Connection, error: AttemptFailed | OSError | HTTPException
    ) -> AttemptFailed:
        """Return the failure of a request. If it is retryable, close the connections that may share its peer.

        Connections that have worked since the request started stay open. Behind a load balancer, the pool
        therefore comes to hold only connections to healthy peers.
        """
        if not isinstance(error, AttemptFailed):
            error = describe_failure(connection.key[0], error, was_sent=connection.was_sent)
        if error.is_retryable:
            connection.close()
            self._pool.discard(connection.key, connection.used_s)
        return error

    def disconnect(self, address: str) -> None:
        """Close the idle connections to `address`."""
        self._pool.discard(_pool_key(address), math.inf)

    def is_connected(self, address: str) -> bool:
        """Return False if the server at `address` has closed the most recently used idle connection."""
        try:
            idle = self._pool.idle[_pool_key(address)]
            connection = idle.pop()
        except LookupError:
            return True
        if not connection.is_open():
            connection.close()
            return False
        idle.append(connection)
        return True

    async def sleep(self, delay_s: float) -> None:
        """Wait between two attempts."""
        time.sleep(delay_s)  # noqa: ASYNC251 - this transport blocks

    async def read_files[T](self, timeout_s: float, function: Callable[..., T], *args: Hashable) -> T:
        """Return the result of a call that reads files. See `Transport.read_files`."""
        return function(*args)

    def close(self) -> None:
        """Abort this process's calls and watches in flight, and reject further ones."""
        self._is_closed = True
        self._pool.close_idle()
        for connection in self._pool.busy.copy():
            if (active := connection.sock) is not None:
                with suppress(OSError):
                    active.shutdown(socket.SHUT_RDWR)

    @contextmanager
    def fetch(
        self,
        address: str,
        path: str,
        headers: Mapping[str, str],
        timeout_s: float,
        idle_s: float = 0.0,
        *,
        body: bytes = b"",
    ) -> Iterator[HTTPResponse]:
        """Send a GET request, or a POST if there is a `body`, and yield the response.

        Connecting, sending and waiting for the response share `timeout_s`. Each read of the body is limited
        by `idle_s`, or else by the remainder.

        Yields:
            The response, whose status is 200. That of a POST may also be 400, because its body explains it.

        Raises:
            AttemptFailed: The request failed.
        """
        pool = self._pool
        deadline_s = time.monotonic() + min(timeout_s, MAX_TIMEOUT_S)
        head = _format_head("POST" if body else "GET", address, path, tuple(headers.items()))
        data = b"%scontent-length: %d\r\n\r\n%s" % (head, len(body), body)

        connection = pool.take(address)
        try:
            active = self._write(connection, data, deadline_s)
            with _read_head(active, b"", deadline_s) as reply:
                is_rejected_post = bool(body) and reply.status == HTTPStatus.BAD_REQUEST
                if reply.status != HTTPStatus.OK and not is_rejected_post:
                    raise decode_failure(reply, reply.read())

                active.settimeout(idle_s or _remaining_s(deadline_s))
                yield reply
        except (OSError, HTTPException) as error:
            raise self._on_failure(connection, error) from None
        finally:
            self._release(pool, connection, is_reusable=False)

    def _write(self, connection: Connection, data: bytes, deadline_s: float) -> socket.socket:
        """Send a request, connecting first if necessary, and return the socket on which to read."""
        active = connection.sock or self._connect(connection, deadline_s)
        if self._is_closed:
            raise ConnectionAbortedError("the client is closed")
        active.settimeout(_remaining_s(deadline_s))
        connection.was_sent = True
        active.sendall(data)
        if len(data) > _PART_BYTES:  # A smaller request fits into the socket's buffer without waiting.
            active.settimeout(_remaining_s(deadline_s))
        return active

    def _release(self, pool: _Pool, connection: Connection, is_reusable: bool) -> None:
        pool.busy.discard(connection)
        idle = pool.idle.setdefault(connection.key, [])
        if is_reusable and connection.sock and len(idle) < self.max_idle_connections and not self._is_closed:
            connection.used_s = time.monotonic()
            idle.append(connection)
        else:
            connection.close()

    def _connect(self, connection: Connection, deadline_s: float) -> socket.socket:
        """Open the socket of `connection`. All steps share the time until `deadline_s`."""
        context = None if self._tls is None else self._load_context(self._tls)
        address, _ = connection.key
        host, _, port = address.rpartition(":")
        host = host.strip("[]")

        # A name may resolve to several peers, of which the first may be unusable. The candidates are
        # therefore shuffled within each address family.
        candidates = socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM)
        families = [family for family, *_ in candidates]
        candidates = sorted(candidates, key=lambda one: (families.index(one[0]), os.urandom(4)))

        # Each candidate gets an equal share of the time that remains.
        errors: list[OSError] = []
        for index, (family, kind, protocol, _, target) in enumerate(candidates):
            try:
                connection.sock = active = socket.socket(family, kind, protocol)
                active.settimeout(_remaining_s(deadline_s) / (len(candidates) - index))
                active.connect(target)
                break
            except OSError as error:
                connection.close()
                errors.append(error)
        else:
            # A name such as localhost may also resolve to an address family that is disabled.
            raise max(errors, key=lambda error: isinstance(error, ConnectionRefusedError))

        active.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if context is not None:
            active.settimeout(_remaining_s(deadline_s))
            connection.sock = active = context.wrap_socket(active, server_hostname=host)
        return active

    def _load_context(self, tls: Tls) -> ssl.SSLContext:
        try:
            fingerprint = stat_tls_files(tls)
            if self._context is None or self._context[0] != fingerprint:
                self._context = fingerprint, build_ssl_context(tls)
        except (OSError, ValueError) as error:
            # While the files are being replaced, keep the old context.
            if self._context is None:
                raise AttemptFailed(Code.UNAVAILABLE, str(error), was_sent=False) from None
        return self._context[1]


def _remaining_s(deadline_s: float) -> float:
    # A timeout of zero would make a socket nonblocking.
    return max(deadline_s - time.monotonic(), 0.001)


def format_request(
    address: str, path: str, body: bytes, metadata: Metadata | None, timeout_s: float
) -> bytes:
    """Return the bytes of a unary call."""
    return b"%sconnect-timeout-ms: %d\r\ncontent-length: %d\r\n\r\n%s" % (
        _format_head("POST", address, path, metadata or ()),
        timeout_s * 1000 + 1,
        len(body),
        body,
    )


@lru_cache(256)
def _format_head(method: str, address: str, path: str, headers: Metadata) -> bytes:
    """Return the request line and the headers that do not depend on the body or the deadline.

    Raises:
        ValueError: A value contains a line break or another control character.
    """
    host = address if address.isascii() else address.encode("idna").decode()
    fields = dict((("host", host), *_HEADERS, *headers))
    lines = [f"{method} {path} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items())]
    if not all(map(str.isprintable, lines)):
        raise ValueError("invalid token or address: it must be a single line of printable characters")
    return "\r\n".join([*lines, ""]).encode("latin-1")


def _read_head(active: socket.socket, received: bytes, deadline_s: float) -> HTTPResponse:
    """Return the response that starts with the bytes `received`, once its headers have arrived."""
    reply = HTTPResponse(cast("socket.socket", ResponseStream(active, received)))
    active.settimeout(_remaining_s(deadline_s))
    reply.begin()
    active.settimeout(_remaining_s(deadline_s))
    return reply


def has_cooperative_sockets() -> bool:
    """Return True if gevent or a similar library has replaced the sockets of the standard library."""
    return socket.socket.__module__ != "socket"


def _pool_key(address: str) -> tuple[str, int]:
    """Return the key under which idle connections to `address` are pooled.

    Under gevent, the key includes the thread ID, because a socket works only in the thread that created it.
    """
    return address, threading.get_native_id() if has_cooperative_sockets() else 0


def describe_failure(address: str, error: OSError | HTTPException, *, was_sent: bool) -> AttemptFailed:
    """Return the `AttemptFailed` exception for an error of the socket or of the protocol."""
    # An HTTP/2 frame starts with a length of three bytes.
    if isinstance(error, BadStatusLine) and str(error)[3:9] == _HTTP2_SETTINGS:
        message = f"{address} accepts only HTTP/2; configure the proxy to pass HTTP/1.1 too"
        return AttemptFailed(Code.UNAVAILABLE, message, was_sent=False)
    message = f"{address}: {error}"
    # The subclass of `BadStatusLine` reports a closed connection instead.
    if type(error) is BadStatusLine and not str(error).startswith("HTTP/"):
        message = f"{address} did not respond with HTTP; use a peer's service port, and not its SQL port"
    return AttemptFailed(Code.UNAVAILABLE, message, was_sent=was_sent, cause=error.with_traceback(None))


def decode_failure(reply: HTTPResponse, body: bytes) -> AttemptFailed:
    """Return the `AttemptFailed` exception for an HTTP error response.

    If the error came from a proxy, the result records that the request may have reached a peer.
    """
    try:
        error = json.loads(body)
        return AttemptFailed(_CODES[error["code"]], error["message"], error["reason"], error.get("field", ""))
    except ValueError, KeyError, TypeError:
        return AttemptFailed(Code.UNAVAILABLE, f"unexpected HTTP status {reply.status} {reply.reason}")
