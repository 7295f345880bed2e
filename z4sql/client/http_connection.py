"""The blocking connections to a cluster, which use HTTP/1.1 and probe one address at a time.

They work under gevent and after any kind of fork, and do not import gRPC.
"""

from __future__ import annotations

import json
import time
from base64 import b64decode
from collections.abc import Coroutine, Generator, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, TypeVar, cast
from urllib.parse import urlencode

from google.protobuf.message import Message

from z4sql.client.access import Access
from z4sql.client.connection import ClusterConnection, R, Retries
from z4sql.client.discovery import Search
from z4sql.client.errors import ClusterMismatch
from z4sql.client.model import KeyChange
from z4sql.client.transports.base import AttemptFailed
from z4sql.client.transports.http import HttpTransport
from z4sql.proto.rpcs import Rpc

T = TypeVar("T")

_MIN_PROBE_TIMEOUT_S: Final = 1.0
_MAX_PROBE_TIMEOUT_S: Final = 8.0
_WATCH_IDLE_S: Final = 20.0
"""The time without any data after which a watch reconnects. A peer reports progress every 15 s."""


def run_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that blocks instead of suspending, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    coroutine.close()
    raise RuntimeError("cannot run a coroutine that suspends without an event loop")


class BlockingConnection(ClusterConnection):
    """A connection whose coroutines block instead of suspending. Any thread or forked child may use it."""

    _transport: HttpTransport

    def __init__(self, endpoints: Sequence[str], access: Access) -> None:
        """Validate the endpoints and credentials, as `Access.check_all` does, without connecting."""
        super().__init__(endpoints, access, HttpTransport(access.tls))
        self._probe_timeout_s = _MIN_PROBE_TIMEOUT_S
        """The timeout of each probe. It doubles while searches find no peer."""

    async def close(self) -> None:
        """Abort this process's calls and watches in flight, and reject further ones."""
        self._is_closed = True
        self._transport.close()

    async def leader(self, timeout_s: float) -> str | None:
        """Return the address to send calls to. See `ClusterConnection.leader`."""
        if (address := self.current) is None:
            address = self.search(timeout_s, self._probe_timeout_s).choice
            self._probe_timeout_s = (
                _MIN_PROBE_TIMEOUT_S if address else min(2 * self._probe_timeout_s, _MAX_PROBE_TIMEOUT_S)
            )
        return address

    def search(self, timeout_s: float, probe_timeout_s: float) -> Search:
        """Search for the leader for at most `timeout_s`, with probes of at most `probe_timeout_s`.

        Returns:
            The finished search.

        Raises:
            ClusterMismatch: The endpoints belong to different clusters.
        """
        search, deadline_s = Search(self.discovery), time.monotonic() + timeout_s
        while not self._is_closed and (
            step := search.start_next(probe_timeout_s, deadline_s - time.monotonic())
        ):
            search.update({step[0]: run_blocking(self.probe(*step))})
        if search.is_decided and (mismatch := self.discovery.mismatch):
            raise ClusterMismatch(mismatch)
        return search

    def get_json(self, path: str, timeout_s: float) -> Any:
        """Return the JSON response to a GET of `path`. It is retried, and fails, like a read-only `call`."""
        retries = Retries(self.discovery, Rpc.GET_TASK, timeout_s)
        while True:
            endpoint = run_blocking(self.find_peer(retries))
            headers = dict(self.access.metadata(endpoint, self.cluster_id) or ())
            try:
                with self._transport.get(endpoint, path, headers, retries.start_attempt()) as reply:
                    return json.loads(reply.read())
            except AttemptFailed as failure:
                retries.on_failure(failure)
                self.on_call_failed(endpoint, failure, has_response=False)

    def watch(self, prefix: str, timeout_s: float, shard: str = "") -> Generator[KeyChange, None, None]:
        """Yield the same events as `AsyncKeys.watch`, and resume after a failure or a leader change.

        Raises:
            Unavailable: No peer served the watch for `timeout_s`.
            Closed: `close` was called.
            Z4Error: The cluster rejected the watch.
        """
        path, last_id = f"/v1/watch?{urlencode({'prefix': prefix, 'shard': shard})}", ""
        while True:
            retries, has_response = Retries(self.discovery, Rpc.WATCH_KEYS, timeout_s), False
            while not has_response:
                endpoint = run_blocking(self.find_peer(retries))
                headers = dict(self.access.metadata(endpoint, self.cluster_id) or ())
                headers["last-event-id"] = last_id
                try:
                    with self._transport.get(endpoint, path, headers, _WATCH_IDLE_S) as lines:
                        for event in _read_events(lines):
                            has_response, last_id = True, event.get("id", last_id)
                            if event.get("event", "error") != "error":
                                yield _decode_change(event["event"], json.loads(event["data"]))
                except AttemptFailed as failure:
                    retries.on_failure(failure)
                    self.on_call_failed(endpoint, failure, has_response=has_response)


class HttpConnection:
    """A `BlockingConnection` with ordinary methods, for programs that build their own requests."""

    def __init__(self, endpoints: Sequence[str], access: Access) -> None:
        """Validate the endpoints and credentials, as `Access.check_all` does, without connecting."""
        self._connection = BlockingConnection(endpoints, access)
        self.watch = self._connection.watch

    def call(
        self, path: str, request: Message | bytes, response: type[R], timeout_s: float, **options: Any
    ) -> R:
        """Send a unary call. See `ClusterConnection.call`."""
        return run_blocking(self._connection.call(path, request, response, timeout_s, **options))

    def close(self) -> None:
        """Abort this process's calls and watches in flight, and reject further ones."""
        run_blocking(self._connection.close())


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
