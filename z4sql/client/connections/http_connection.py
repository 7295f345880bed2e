"""The connections to a cluster that use HTTP/1.1 and probe one address at a time.

They work under gevent and after any kind of fork, and do not import gRPC.
"""

import asyncio
import json
import os
import threading
import time
from base64 import b64decode
from collections.abc import Coroutine, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from inspect import isbuiltin
from typing import Any, Final, cast
from urllib.parse import urlencode

from google.protobuf.message import Message

from z4sql.client.access import Access
from z4sql.client.connections.connection import ClusterConnection, Retries
from z4sql.client.connections.discovery import Search
from z4sql.client.connections.slots import Slots
from z4sql.client.errors import ClusterMismatch
from z4sql.client.model import KeyChange
from z4sql.client.runtime.loops import LoopLocal
from z4sql.client.transports.async_http import AsyncHttpTransport
from z4sql.client.transports.base import AttemptFailed
from z4sql.client.transports.http import HttpTransport, has_cooperative_sockets
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

_MIN_PROBE_TIMEOUT_S: Final = 1.0
_MAX_PROBE_TIMEOUT_S: Final = 8.0
_MIN_SEARCH_POLL_S: Final = 0.002
_MAX_SEARCH_POLL_S: Final = 0.05
"""The longest interval at which a blocked caller checks whether another caller's search has finished."""
_MAX_SOCKETS: Final = 32
"""The number of sockets that one event loop may use for each of creates, long polls and other calls."""
_WATCH_IDLE_S: Final = 20.0
"""The time without any data after which a watch reconnects. A peer reports progress every 15 s."""


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that blocks instead of suspending, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    coroutine.close()
    raise RuntimeError("cannot run a coroutine that suspends without an event loop")


class _SequentialConnection(ClusterConnection):
    """A connection that searches for the leader within a call, and therefore needs no background task."""

    _transport: HttpTransport

    def __init__(self, endpoints: Sequence[str], access: Access, transport: HttpTransport) -> None:
        super().__init__(endpoints, access, transport)
        self._probe_timeout_s = _MIN_PROBE_TIMEOUT_S
        """The timeout of each probe. It grows while searches find no peer."""

    async def close(self) -> None:
        """Abort this process's calls and watches in flight, and reject further ones."""
        self._is_closed = True
        self._transport.close()

    async def leader(self, timeout_s: float) -> str | None:
        """Return the address to send calls to. See `ClusterConnection.leader`."""
        if (address := self.current) is None:
            longer_s = min(1.5 * self._probe_timeout_s, _MAX_PROBE_TIMEOUT_S)
            address = (await self._search(timeout_s, self._probe_timeout_s)).choice
            self._probe_timeout_s = _MIN_PROBE_TIMEOUT_S if address else longer_s
        return address

    async def _search(self, timeout_s: float, probe_timeout_s: float) -> Search:
        """Search for the leader for at most `timeout_s`, with probes of at most `probe_timeout_s`.

        Returns:
            The finished search.

        Raises:
            ClusterMismatch: The endpoints belong to different clusters.
        """
        search = Search(self.discovery)
        deadline_s = time.monotonic() + timeout_s
        while not self._is_closed:
            step = search.start_next(probe_timeout_s, deadline_s - time.monotonic())
            if step is None:
                break
            address, step_timeout_s = step
            search.update({address: await self.probe(address, step_timeout_s)})

        if search.is_decided and (mismatch := self.discovery.mismatch):
            raise ClusterMismatch(mismatch)
        return search


class _LoopState:
    """The limits that the calls of one event loop share."""

    def __init__(self) -> None:
        self.calls = Slots(_MAX_SOCKETS)
        self.creates = Slots(_MAX_SOCKETS)
        self.long_polls = Slots(_MAX_SOCKETS)
        self.search_done: asyncio.Event | None = None
        """The event of the search in progress, if there is one."""


class AsyncHttpConnection(_SequentialConnection):
    """A connection that any number of event loops may use, in any thread or forked child."""

    def __init__(self, endpoints: Sequence[str], access: Access) -> None:
        """Validate the endpoints, without connecting or reading a file."""
        super().__init__(endpoints, access, AsyncHttpTransport(access.tls))
        self._loops = LoopLocal(_LoopState)

    async def leader(self, timeout_s: float) -> str | None:
        """Return the address to send calls to. Concurrent callers share one search."""
        if (address := self.current) is not None:
            return address
        state = self._loops.get()
        if state.search_done is None:
            state.search_done = done = asyncio.Event()
            try:
                return await super().leader(timeout_s)
            finally:
                state.search_done = None
                done.set()

        # Another caller is already searching.
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await state.search_done.wait()
        return self.current

    async def call[R: Message](
        self, path: str, request: Message | bytes, response: type[R], timeout_s: float, **options: Any
    ) -> R:
        """Send a unary call without exhausting the process's sockets. See `ClusterConnection.call`."""
        state = self._loops.get()
        started_s = time.monotonic() - options.pop("spent_s", 0.0)

        # Creates do not wait for a burst of other calls.
        sockets = state.creates if path == Rpc.CREATE_TASKS else state.calls
        has_socket = False
        if isinstance(request, pb.WaitTaskRequest):
            # A long poll that gets no socket waits here instead, and then reads the task once.
            has_socket = await state.long_polls.acquire(request.wait_ms / 1000)
            if has_socket:
                sockets = state.long_polls
            waited_ms = int((time.monotonic() - started_s) * 1000)
            request.wait_ms = max(1, request.wait_ms - waited_ms)

        if not has_socket:
            has_socket = await sockets.acquire(started_s + timeout_s - time.monotonic())
        if not has_socket:
            raise self.discovery.search_error(timeout_s)

        try:
            spent_s = time.monotonic() - started_s
            return await super().call(path, request, response, timeout_s, spent_s=spent_s, **options)
        finally:
            sockets.release()


@dataclass(slots=True, frozen=True)
class _Searcher:
    """The caller that runs a search for the other callers of a `BlockingConnection`."""

    thread_id: int

    def can_run_while_caller_sleeps(self) -> bool:
        """Return False if the current caller would block this one by waiting for it."""
        if has_cooperative_sockets():
            return not isbuiltin(time.sleep)
        # A signal handler or a finalizer can interrupt the search in its own thread.
        return self.thread_id != threading.get_ident()


class BlockingConnection(_SequentialConnection):
    """A connection whose coroutines block instead of suspending. Any thread or forked child may use it."""

    def __init__(self, endpoints: Sequence[str], access: Access) -> None:
        """Validate the endpoints and credentials, as `Access.check_all` does, without connecting."""
        access.check_all(endpoints)
        super().__init__(endpoints, access, HttpTransport(access.tls))
        self._searchers: dict[int, _Searcher] = {}
        """The caller that is searching, by process ID, because a forked child inherits no other threads."""

    async def leader(self, timeout_s: float) -> str | None:
        """Return the address to send calls to. Concurrent threads and greenlets share one search."""
        if (address := self.current) is not None:
            return address

        # `setdefault` is atomic, so exactly one caller becomes the searcher.
        pid = os.getpid()
        caller = _Searcher(threading.get_ident())
        searcher = self._searchers.setdefault(pid, caller)
        if searcher is caller:
            try:
                return await super().leader(timeout_s)
            finally:
                del self._searchers[pid]

        if not searcher.can_run_while_caller_sleeps():
            return await super().leader(timeout_s)
        return await self._wait_for_search(searcher, timeout_s)

    async def _wait_for_search(self, searcher: _Searcher, timeout_s: float) -> str | None:
        """Return the address that `searcher` finds within `timeout_s`, or None.

        This polls, because a lock would block all greenlets if gevent has not patched `threading`.

        Raises:
            ClusterMismatch: The endpoints belong to different clusters.
        """
        discovery = self.discovery
        deadline_s = time.monotonic() + timeout_s
        poll_s = _MIN_SEARCH_POLL_S

        while discovery.current is None and self._searchers.get(discovery.pid) is searcher:
            remaining_s = deadline_s - time.monotonic()
            if remaining_s <= 0 or self._is_closed:
                return None
            await self._transport.sleep(min(poll_s, remaining_s))
            poll_s = min(2 * poll_s, _MAX_SEARCH_POLL_S)

        if discovery.mismatch:
            raise ClusterMismatch(discovery.mismatch)
        return discovery.current

    def search(self, timeout_s: float, probe_timeout_s: float) -> Search:
        """Search for the leader for at most `timeout_s`, and return the finished search."""
        return run_blocking(self._search(timeout_s, probe_timeout_s))

    def get_json(self, path: str, timeout_s: float) -> Any:
        """Return the JSON response to a GET of `path`. It is retried, and fails, like a read-only `call`."""
        retries = Retries(self.discovery, Rpc.GET_TASK, timeout_s)
        while True:
            endpoint = run_blocking(self.find_peer(retries))
            headers = dict(self.access.metadata(endpoint, self.cluster_id) or ())
            try:
                with self._transport.fetch(endpoint, path, headers, retries.start_attempt()) as reply:
                    return json.loads(reply.read())
            except AttemptFailed as failure:
                retries.on_failure(failure)
                self.on_call_failed(endpoint, failure, has_response=False)

    def post_json(self, endpoint: str, path: str, request: object, timeout_s: float) -> dict[str, Any]:
        """Return the JSON response of one peer, which may describe a rejection, or raise `AttemptFailed`."""
        headers = dict(self.access.metadata(endpoint, self.cluster_id) or ())
        headers["content-type"] = "application/json"
        body = json.dumps(request).encode()
        with self._transport.fetch(endpoint, path, headers, timeout_s, body=body) as reply:
            return cast("dict[str, Any]", json.loads(reply.read()))

    def watch(self, prefix: str, timeout_s: float, shard: str = "") -> Generator[KeyChange]:
        """Yield the same events as `AsyncKeys.watch`, and resume after a failure or a leader change.

        Raises:
            Unavailable: No peer served the watch for `timeout_s`.
            Closed: `close` was called.
            Z4Error: The cluster rejected the watch.
        """
        query = urlencode({"prefix": prefix, "shard": shard})
        path = f"/v1/watch?{query}"
        last_id = ""

        while True:
            # The timeout starts again after each connection that has delivered an event.
            retries = Retries(self.discovery, Rpc.WATCH_KEYS, timeout_s)
            has_response = False
            while not has_response:
                endpoint = run_blocking(self.find_peer(retries))
                headers = dict(self.access.metadata(endpoint, self.cluster_id) or ())
                headers["last-event-id"] = last_id

                try:
                    with self._transport.fetch(
                        endpoint, path, headers, retries.start_attempt(), _WATCH_IDLE_S
                    ) as lines:
                        for event in _read_events(lines):
                            has_response = True
                            last_id = event.get("id", last_id)
                            if event.get("event", "error") != "error":
                                yield _decode_change(event["event"], json.loads(event["data"]))
                except AttemptFailed as failure:
                    retries.on_failure(failure)
                    self.on_call_failed(endpoint, failure, has_response=has_response)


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
