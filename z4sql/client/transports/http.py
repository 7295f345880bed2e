"""The transport that sends calls to the peers' HTTP API as binary protobuf messages.

It uses only the standard library's sockets and starts no thread, so it cooperates with gevent and survives
any kind of fork.
"""

from __future__ import annotations

import json
import os
import socket
import ssl
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.client import BadStatusLine, HTTPConnection, HTTPException, HTTPResponse
from typing import Final

from z4sql.client.access import Metadata, Tls
from z4sql.client.errors import Code
from z4sql.client.transports.base import AttemptFailed

_HEADERS: Final = {"content-type": "application/proto", "sec-z4-client": "python"}
_CODES: Final = {code.name.lower(): code for code in Code} | {"canceled": Code.CANCELLED}
_MAX_IDLE_CONNECTIONS: Final = 16
_MAX_TIMEOUT_S: Final = 1_000_000.0
"""The maximum timeout, in seconds.

Larger values would exceed the range of socket timeouts and of the ``connect-timeout-ms`` header.
"""
_HTTP2_SETTINGS: Final = "\x04\0\0\0\0\0"
"""The type, flags and stream ID of the first frame that an HTTP/2 server sends (RFC 9113 §3.4)."""


class _Pool:
    """The HTTP connections of one process."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.idle: dict[tuple[str, int], list[HTTPConnection]] = {}
        """The connections that can be reused, by `_pool_key`."""
        self.busy: set[HTTPConnection] = set()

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
        headers = dict(metadata or ())
        headers["connect-timeout-ms"] = str(int(min(timeout_s, _MAX_TIMEOUT_S) * 1000) + 1)
        with self.request(address, path, request, headers, timeout_s) as reply:
            return reply.read()

    def is_connected(self, address: str) -> bool:
        """Return False if the server at `address` has closed the most recently used idle connection."""
        with suppress(KeyError, IndexError):
            idle = self._pool.idle[_pool_key(address)]
            connection = idle.pop()
            if not _is_open(connection):
                connection.close()
                return False
            idle.append(connection)
        return True

    async def sleep(self, delay_s: float) -> None:
        """Wait between two attempts."""
        time.sleep(delay_s)  # noqa: ASYNC251 - this transport blocks

    def close(self) -> None:
        """Abort this process's calls and watches in flight, and reject further ones."""
        self._is_closed = True
        self._pool.close_idle()
        for connection in self._pool.busy.copy():
            if (active := connection.sock) is not None:
                with suppress(OSError):
                    active.shutdown(socket.SHUT_RDWR)

    @contextmanager
    def request(
        self, address: str, path: str, body: bytes | None, headers: Mapping[str, str], timeout_s: float
    ) -> Iterator[HTTPResponse]:
        """Send a POST, or a GET if `body` is None, and yield the response. Failures raise `AttemptFailed`.

        Connecting, sending and waiting for the response share `timeout_s`. The remainder limits each read of
        the body.

        Yields:
            The response, whose status is 200.
        """
        pool, was_sent, is_reusable = self._pool, False, False
        deadline_s = time.monotonic() + min(timeout_s, _MAX_TIMEOUT_S)
        connection = self._take_connection(address)
        pool.busy.add(connection)
        try:
            active = connection.sock or self._connect(connection, deadline_s)
            if self._is_closed:
                raise ConnectionAbortedError("the client is closed")
            _set_deadline(active, deadline_s)
            was_sent = True
            connection.request("GET" if body is None else "POST", path, body, {**_HEADERS, **headers})
            _set_deadline(active, deadline_s)
            with connection.getresponse() as reply:
                _set_deadline(active, deadline_s)
                if reply.status != HTTPStatus.OK:
                    failure = _decode_failure(reply)
                    is_reusable = reply.isclosed()
                    raise failure
                yield reply
                is_reusable = reply.isclosed()
        except (OSError, HTTPException) as error:
            message = f"{address}: {error}"
            if isinstance(error, BadStatusLine) and str(error)[3:9] == _HTTP2_SETTINGS:
                message = f"{address} accepts only HTTP/2; configure the proxy to pass HTTP/1.1 too"
                raise AttemptFailed(Code.UNAVAILABLE, message, was_sent=False) from None
            cause = error.with_traceback(None)
            raise AttemptFailed(Code.UNAVAILABLE, message, was_sent=was_sent, cause=cause) from None
        finally:
            pool.busy.discard(connection)
            idle = pool.idle.setdefault(_pool_key(address), [])
            is_wanted = len(idle) < _MAX_IDLE_CONNECTIONS and not self._is_closed
            if is_reusable and is_wanted and connection.sock is not None:
                idle.append(connection)
            else:
                connection.close()

    def _take_connection(self, address: str) -> HTTPConnection:
        """Return an idle connection to `address`, or a new one that is not connected yet."""
        with suppress(KeyError, IndexError):
            while not _is_open(connection := self._pool.idle[_pool_key(address)].pop()):
                connection.close()
            return connection
        return HTTPConnection(address)

    def _connect(self, connection: HTTPConnection, deadline_s: float) -> socket.socket:
        """Open the socket of `connection`. Its own method would restart the timeout for every step."""
        context = None if self._tls is None else self._load_context(self._tls)
        candidates = socket.getaddrinfo(connection.host, connection.port, type=socket.SOCK_STREAM)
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
            _set_deadline(active, deadline_s)
            connection.sock = active = context.wrap_socket(active, server_hostname=connection.host)
        return active

    def _load_context(self, tls: Tls) -> ssl.SSLContext:
        try:
            fingerprint = tls.fingerprint()
            if self._context is None or self._context[0] != fingerprint:
                self._context = fingerprint, tls.ssl_context()
        except (OSError, ValueError) as error:
            # While the files are being replaced, keep the old context.
            if self._context is None:
                raise AttemptFailed(Code.UNAVAILABLE, str(error), was_sent=False) from None
        return self._context[1]


def _remaining_s(deadline_s: float) -> float:
    # A timeout of zero would make a socket nonblocking.
    return max(deadline_s - time.monotonic(), 0.001)


def _set_deadline(active: socket.socket, deadline_s: float) -> None:
    active.settimeout(_remaining_s(deadline_s))


def has_cooperative_sockets() -> bool:
    """Return True if gevent or a similar library has replaced the sockets of the standard library."""
    return socket.socket.__module__ != "socket"


def _pool_key(address: str) -> tuple[str, int]:
    """Return the key under which idle connections to `address` are pooled.

    Under gevent, the key includes the thread ID, because a socket works only in the thread that created it.
    """
    return address, threading.get_native_id() if has_cooperative_sockets() else 0


def _is_open(connection: HTTPConnection) -> bool:
    """Return True if the server has neither closed an idle connection nor sent unexpected data on it."""
    try:
        if connection.sock is not None:
            connection.sock.settimeout(0)
            connection.sock.recv(1)
    except OSError as error:
        return isinstance(error, BlockingIOError | ssl.SSLWantReadError)
    return False


def _decode_failure(reply: HTTPResponse) -> AttemptFailed:
    """Return the `AttemptFailed` exception for an HTTP error response.

    If the error came from a proxy, the result records that the request may have reached a peer.
    """
    try:
        error = json.loads(reply.read())
        return AttemptFailed(_CODES[error["code"]], error["message"], error["reason"], error.get("field", ""))
    except (ValueError, KeyError, TypeError):
        return AttemptFailed(Code.UNAVAILABLE, f"unexpected HTTP status {reply.status} {reply.reason}")
