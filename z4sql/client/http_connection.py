"""A blocking connection to a cluster over HTTP/1.1, for processes in which gRPC cannot run.

It uses only the standard library's sockets and starts no thread, so it cooperates with gevent and survives
any kind of fork. Calls go to the peers' HTTP API as binary protobuf messages. Discovery and retries follow
the same rules as `ClusterConnection`.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import ssl
import threading
import time
from base64 import b64decode
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.client import BadStatusLine, HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from typing import Final, TypeVar
from urllib.parse import urlencode

from google.protobuf.message import DecodeError, Message
from grpc import StatusCode

from z4sql.client.compatibility import UPGRADE_INCOMPLETE
from z4sql.client.connection import Access, AttemptFailed, ClusterConnection, Metadata, Retries
from z4sql.client.discovery import Discovery, ProbeResult
from z4sql.client.errors import Closed, ClusterMismatch, Z4Error
from z4sql.client.forks import can_use_grpc
from z4sql.client.keys import KeyChange
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

R = TypeVar("R", bound=Message)

_HEADERS: Final = {"content-type": "application/proto", "sec-z4-client": "python"}
_CODES: Final = {code.name.lower(): code for code in StatusCode} | {"canceled": StatusCode.CANCELLED}
_PROBE_TIMEOUT_S: Final = 1.0
"""The initial timeout for probing an address during a search for the leader, in seconds.

It doubles each time that a call repeats the search.
"""
_SHORTCUT_TIMEOUT_S: Final = 0.25
"""The timeout for probing the leader's advertised address if another peer is already known to respond."""
_WATCH_IDLE_S: Final = 20.0
"""The time without any data after which a watch reconnects. A peer reports progress every 15 s."""
_MAX_IDLE_CONNECTIONS: Final = 16
_MAX_TIMEOUT_S: Final = 1_000_000.0
"""The maximum timeout, in seconds.

Larger values would exceed the range of socket timeouts and of the ``connect-timeout-ms`` header.
"""
_UNSUPPORTED_STATUSES: Final = (404, 415, 421)
"""The HTTP statuses with which release 0.2.0 rejects an unknown RPC, a binary message and an unknown host
name.
"""
_HTTP2_SETTINGS: Final = "\x04\0\0\0\0\0"
"""The type, flags and stream ID of the first frame that an HTTP/2 server sends (RFC 9113 §3.4)."""


class HttpUnsupported(Z4Error):
    """The endpoints accept only gRPC, because the peers run release 0.2.0 or a proxy requires HTTP/2.

    The request was not executed.
    """


class _Pool:
    """The HTTP connections and the leader discovery state of one process."""

    def __init__(self, endpoints: Sequence[str], cluster_id: str = "") -> None:
        self.pid = os.getpid()
        self.lock = threading.RLock()
        """The lock for `discovery`.

        It is never held during I/O, so it is safe under gevent even if it is not monkey-patched.
        """
        self.discovery = Discovery(endpoints)
        self.discovery.cluster_id = cluster_id
        self.current: str | None = None
        self.failed = ""
        """The address that failed most recently. A search for the leader tries this address last."""
        self.idle: dict[tuple[str | None, int], list[HTTPConnection]] = {}
        """The connections that can be reused, by `_pool_key`."""
        self.busy: set[HTTPConnection] = set()
        self.tls: tuple[object, ssl.SSLContext] | None = None
        """The fingerprint of the TLS files, and the context that was built from them."""

    def close_idle(self) -> None:
        """Close the idle connections.

        A socket that another process shares after a fork stays connected there.
        """
        idle, self.idle = self.idle, {}
        for connections in list(idle.values()):
            for connection in connections:
                connection.close()

    __del__ = close_idle


class HttpConnection:
    """Sends calls to the leader, or to another peer if necessary. Any thread or forked child may use it."""

    def __init__(self, endpoints: Sequence[str], access: Access) -> None:
        """Validate the endpoints and credentials, without connecting. See `ClusterConnection`."""
        access.check_all(endpoints)
        if access.tls is not None:
            access.tls.read_files()
        self._access = access
        self._latest_pool = _Pool(endpoints)
        self._is_closed = False

    @property
    def _pool(self) -> _Pool:
        # Fork hooks would not be enough, because uWSGI forks without running them.
        if self._latest_pool.pid != os.getpid():
            inherited = self._latest_pool.discovery
            self._latest_pool = _Pool(inherited.endpoints, inherited.cluster_id)
        return self._latest_pool

    @property
    def cluster_id(self) -> str:
        """Return the ID of the client's cluster, or an empty string until an endpoint has reported one."""
        return self._pool.discovery.cluster_id

    def close(self) -> None:
        """Abort this process's calls and watches in flight, and reject further ones."""
        self._is_closed = True
        self._pool.close_idle()
        for connection in self._pool.busy.copy():
            if (active := connection.sock) is not None:
                with suppress(OSError):
                    active.shutdown(socket.SHUT_RDWR)

    def call(
        self,
        path: str,
        request: Message | bytes,
        response: type[R],
        timeout_s: float,
        *,
        is_long_running: bool = False,
        wait_s: float = 0.0,
    ) -> R:
        """Send a unary call, with the retries and errors of `ClusterConnection.call`.

        For a long poll, pass its duration as `wait_s`. It extends the timeouts of the call and its attempts.

        Returns:
            The peer's response.
        """
        data = request if isinstance(request, bytes) else request.SerializeToString()
        pool = self._pool
        retries = Retries(pool.discovery, path, timeout_s + wait_s, is_long_running=is_long_running)
        for endpoint in self._find_peers(retries):
            metadata = self._access.metadata(endpoint, pool.discovery.cluster_id)
            try:
                reply = self._post(
                    endpoint, path, data, response, retries.attempt_timeout_s(wait_s), metadata=metadata
                )
            except AttemptFailed as failure:
                self._on_failure(endpoint, failure, retries)
            else:
                pool.discovery.on_call_succeeded()
                return reply
        raise retries.error()

    def watch(self, prefix: str, timeout_s: float, shard: str = "") -> Generator[KeyChange, None, None]:
        """Yield the same events as `AsyncKeys.watch`, and resume after a failure or a leader change.

        Raises:
            Unavailable: No peer served the watch for `timeout_s`.
            Closed: `close` was called.
            Z4Error: The cluster rejected the watch.
        """
        path, last_id = f"/v1/watch?{urlencode({'prefix': prefix, 'shard': shard})}", ""
        while True:
            discovery = self._pool.discovery
            retries = Retries(discovery, Rpc.WATCH_KEYS, timeout_s, is_long_running=False)
            for endpoint in self._find_peers(retries):
                headers = dict(self._access.metadata(endpoint, discovery.cluster_id) or ())
                headers["last-event-id"] = last_id
                has_response = False
                try:
                    with self._request(endpoint, path, None, headers, _WATCH_IDLE_S) as lines:
                        for event in _read_events(lines):
                            has_response, last_id = True, event.get("id", last_id)
                            if event.get("event", "error") != "error":
                                yield _decode_change(event["event"], json.loads(event["data"]))
                except AttemptFailed as failure:
                    self._on_failure(endpoint, failure, retries)
                if has_response:
                    break
            else:
                raise retries.error()

    def _find_peers(self, retries: Retries) -> Iterator[str]:
        """Yield the address for each attempt of a call until its timeout, backing off in between."""
        pool, probe_timeout_s = self._pool, _PROBE_TIMEOUT_S
        while retries.remaining_s and not self._is_closed:
            try:
                endpoint = self._check_current() or self._search(retries, probe_timeout_s)
            except (ClusterMismatch, HttpUnsupported) as error:
                raise retries.error(error) from None
            pool.current = endpoint
            if endpoint is None:
                retries.on_no_peer()
                probe_timeout_s *= 2
            elif retries.remaining_s:
                yield endpoint
            time.sleep(retries.next_backoff_s())
        if self._is_closed:
            raise retries.error(Closed())

    def _check_current(self) -> str | None:
        """Return the address in use, or None if the peer there has closed its connection.

        After a disconnection, the address must be verified again, because another server may now use the
        port.
        """
        pool = self._pool
        endpoint = pool.current
        with suppress(KeyError, IndexError):
            idle = pool.idle[_pool_key(endpoint)]
            connection = idle.pop()
            if not _is_open(connection):
                connection.close()
                return None
            idle.append(connection)
        return endpoint

    def _on_failure(self, endpoint: str, failure: AttemptFailed, retries: Retries) -> None:
        retries.on_failure(failure)
        pool = self._pool
        pool.current, pool.failed = None, endpoint
        if failure.code is StatusCode.UNAVAILABLE:
            with pool.lock:
                pool.discovery.on_call_rejected(endpoint)

    def _search(self, retries: Retries, probe_timeout_s: float) -> str | None:
        """Probe the known addresses in turn. Return the leader's address if possible, or else another peer's.

        Returns:
            The address, or None if no peer of the cluster responded.

        Raises:
            ClusterMismatch: The endpoints belong to different clusters.
            HttpUnsupported: Only peers of release 0.2.0 responded.
        """
        pool, discovery = self._pool, self._pool.discovery
        results: dict[str, ProbeResult] = {}
        probed: set[str] = set()
        choice, has_old_peer = None, False
        while retries.remaining_s and not self._is_closed:
            with pool.lock:
                trusted = discovery.trusted(set(discovery.addresses) - probed)
                # A peer that has just failed may hang. Do not wait for it if another member has responded.
                has_member = any(
                    result.cluster_id == discovery.cluster_id != "" for result in results.values()
                )
                choice = discovery.choose(results, trusted - {pool.failed} if has_member else trusted)
                pending = [address for address in discovery.addresses if address not in probed]
            leaders = {result.info.leader_service_address for result in results.values()}
            if choice is not None:
                info = results[choice].info
                pending = [] if info.leader_id == info.server_id else list(leaders.intersection(pending))
            if not pending:
                break
            address = min(pending, key=lambda item: (item == pool.failed, item not in leaders & trusted))
            probed.add(address)
            timeout_s = probe_timeout_s if choice is None else _SHORTCUT_TIMEOUT_S
            try:
                results[address] = self._probe(address, min(timeout_s, retries.remaining_s))
            except AttemptFailed as failure:
                has_old_peer |= address in discovery.endpoints and failure.reason == UPGRADE_INCOMPLETE
                with pool.lock:
                    discovery.on_probe_failed(address, failure.to_probe_error())
        if choice is None and has_old_peer:
            raise HttpUnsupported(str(discovery.probe_error), reason=UPGRADE_INCOMPLETE)
        return choice

    def _probe(self, address: str, timeout_s: float) -> ProbeResult:
        """Return the cluster ID and the cluster information that the peer at `address` reports.

        If the address was advertised by a peer instead of being configured, the token is sent only after the
        address has reported the expected cluster ID.
        """
        discovery, info = self._pool.discovery, pb.ClusterInfo()
        identity = self._post(address, Rpc.GET_CLUSTER_ID, b"", pb.ClusterId, timeout_s)
        if address in discovery.endpoints or identity.cluster_id == discovery.cluster_id:
            metadata = self._access.metadata(address)
            try:
                info = self._post(
                    address, Rpc.GET_CLUSTER_INFO, b"", pb.ClusterInfo, timeout_s, metadata=metadata
                )
            except AttemptFailed as failure:
                # A caller without the `read` role can still make other calls.
                if failure.is_retryable:
                    raise
        return ProbeResult(identity.cluster_id, identity.former_cluster_ids, info)

    def _post(
        self,
        endpoint: str,
        path: str,
        data: bytes,
        response: type[R],
        timeout_s: float,
        *,
        metadata: Metadata | None = None,
    ) -> R:
        """Send one attempt of a unary call to `endpoint`. Raise `AttemptFailed` if it fails."""
        headers = dict(metadata or ())
        headers["connect-timeout-ms"] = str(int(min(timeout_s, _MAX_TIMEOUT_S) * 1000) + 1)
        with self._request(endpoint, path, data, headers, timeout_s) as reply:
            return response.FromString(reply.read())

    @contextmanager
    def _request(
        self, endpoint: str, path: str, body: bytes | None, headers: Mapping[str, str], timeout_s: float
    ) -> Iterator[HTTPResponse]:
        """Send a POST, or a GET if `body` is None, and yield the response. Failures raise `AttemptFailed`."""
        pool, was_sent, is_reusable = self._pool, False, False
        timeout_s = min(max(timeout_s, 0.001), _MAX_TIMEOUT_S)
        connection = self._take_connection(endpoint)
        pool.busy.add(connection)
        try:
            if connection.sock is None:
                connection.timeout = timeout_s
                connection.connect()
            if self._is_closed:
                raise ConnectionAbortedError("the client is closed")
            connection.sock.settimeout(timeout_s)
            was_sent = True
            connection.request("GET" if body is None else "POST", path, body, {**_HEADERS, **headers})
            with connection.getresponse() as reply:
                if reply.status != HTTPStatus.OK:
                    failure = _decode_failure(path, reply)
                    is_reusable = reply.isclosed()
                    raise failure
                yield reply
                is_reusable = reply.isclosed()
        except (OSError, HTTPException, DecodeError) as error:
            if isinstance(error, BadStatusLine) and str(error)[3:9] == _HTTP2_SETTINGS:
                message = f"{endpoint} accepts only HTTP/2; configure the proxy to pass HTTP/1.1 too"
                raise AttemptFailed(
                    StatusCode.UNIMPLEMENTED, message, UPGRADE_INCOMPLETE, was_sent=False
                ) from None
            raise AttemptFailed(StatusCode.UNAVAILABLE, f"{endpoint}: {error}", was_sent=was_sent) from None
        finally:
            pool.busy.discard(connection)
            idle = pool.idle.setdefault(_pool_key(endpoint), [])
            is_wanted = len(idle) < _MAX_IDLE_CONNECTIONS and not self._is_closed
            if is_reusable and is_wanted and connection.sock is not None:
                idle.append(connection)
            else:
                connection.close()

    def _take_connection(self, endpoint: str) -> HTTPConnection:
        """Return an idle connection to `endpoint`, or a new one that is not connected yet."""
        pool, tls = self._pool, self._access.tls
        with suppress(KeyError, IndexError):
            while not _is_open(connection := pool.idle[_pool_key(endpoint)].pop()):
                connection.close()
            return connection
        if tls is None:
            return HTTPConnection(endpoint)
        try:
            fingerprint = tls.fingerprint()
            if pool.tls is None or pool.tls[0] != fingerprint:
                pool.tls = fingerprint, tls.ssl_context()
        except (OSError, ValueError) as error:
            # While the files are being replaced, keep the old context.
            if pool.tls is None:
                raise AttemptFailed(StatusCode.UNAVAILABLE, str(error), was_sent=False) from None
        return HTTPSConnection(endpoint, context=pool.tls[1])


class AdaptiveConnection(ClusterConnection):
    """An asyncio connection that uses gRPC if possible.

    If gRPC cannot run in this process, unary calls are sent over HTTP from threads.
    """

    def __init__(self, endpoints: Sequence[str], access: Access) -> None:
        super().__init__(endpoints, access)
        self.http = HttpConnection(endpoints, access)

    async def call(
        self,
        path: str,
        request: Message | bytes,
        response: type[R],
        timeout_s: float,
        *,
        is_long_running: bool = False,
    ) -> R:
        """Send a unary call. See `ClusterConnection.call`."""
        if can_use_grpc():
            return await super().call(path, request, response, timeout_s, is_long_running=is_long_running)
        return await asyncio.to_thread(
            self.http.call, path, request, response, timeout_s, is_long_running=is_long_running
        )

    async def close(self) -> None:
        """Abort all calls in flight, and reject further calls."""
        self.http.close()
        await super().close()


def has_cooperative_sockets() -> bool:
    """Return True if gevent or a similar library has replaced the sockets of the standard library."""
    return socket.socket.__module__ != "socket"


def _pool_key(endpoint: str | None) -> tuple[str | None, int]:
    """Return the key under which idle connections to `endpoint` are pooled.

    Under gevent, the key includes the thread ID, because a socket works only in the thread that created it.
    """
    return endpoint, threading.get_native_id() if has_cooperative_sockets() else 0


def _is_open(connection: HTTPConnection) -> bool:
    """Return True if the server has neither closed an idle connection nor sent unexpected data on it."""
    try:
        if connection.sock is not None:
            connection.sock.settimeout(0)
            connection.sock.recv(1)
    except OSError as error:
        return isinstance(error, BlockingIOError | ssl.SSLWantReadError)
    return False


def _decode_failure(path: str, reply: HTTPResponse) -> AttemptFailed:
    """Return the `AttemptFailed` exception for an HTTP error response.

    If the error came from a proxy, the result records that the request may have reached a peer.
    """
    body, status = reply.read(), f"HTTP status {reply.status} {reply.reason}"
    try:
        error = json.loads(body)
        code, message, reason = _CODES[error["code"]], error["message"], error["reason"]
        failure = AttemptFailed(code, message, reason, error.get("field", ""))
    except (ValueError, KeyError, TypeError):
        failure = AttemptFailed(StatusCode.UNAVAILABLE, f"unexpected {status}")
    if reply.status in _UNSUPPORTED_STATUSES and failure.code is not StatusCode.NOT_FOUND:
        message = f"the peer does not support {path} ({status}); upgrade all peers of the cluster"
        return AttemptFailed(StatusCode.UNIMPLEMENTED, message, UPGRADE_INCOMPLETE)
    return failure


def _read_events(lines: Iterable[bytes]) -> Iterator[dict[str, str]]:
    """Yield the fields of each complete server-sent event."""
    event: dict[str, str] = {}
    for line in lines:
        if line == b"\n":
            yield event
            event = {}
        else:
            name, _, value = line.decode(errors="replace").removesuffix("\n").partition(":")
            event[name] = value.removeprefix(" ")


def _decode_change(kind: str, data: Mapping[str, str]) -> KeyChange:
    value = b64decode(data["value_base64"]) if "value_base64" in data else data.get("value", "").encode()
    return KeyChange(kind, data.get("key", ""), value, int(data.get("version", 0)))
