"""The asyncio connection to a cluster, which probes addresses concurrently and can open streams."""

import asyncio
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from z4sql.client.access import Access, TokenFile
from z4sql.client.connections.connection import ClusterConnection, Retries
from z4sql.client.connections.discovery import ProbeResult, Search
from z4sql.client.connections.http_connection import AsyncHttpConnection
from z4sql.client.connections.write_window import WriteWindow
from z4sql.client.errors import Closed, ClusterMismatch, InvalidArgument, Unavailable
from z4sql.client.runtime.forks import can_use_grpc, claim_grpc
from z4sql.client.runtime.loops import LoopLocal, find_running_loop
from z4sql.client.transports.base import AttemptFailed
from z4sql.client.transports.grpc import GrpcTransport
from z4sql.proto.rpcs import Rpc

_PROBE_TIMEOUT_S: Final = 10.0
_REFRESH_TIMEOUT_S: Final = 2.0
_TOKEN_TIMEOUT_S: Final = 0.5
_WINDOWED_RPCS: Final = frozenset({Rpc.CREATE_TASKS, Rpc.CHANGE_TASK})
_inherited: list[object] = []
"""The gRPC objects inherited from the parent process.

They are kept alive because destroying them in a forked child could hang.
"""


class GrpcConnection(ClusterConnection):
    """A connection that uses gRPC. If gRPC cannot run in this process, it sends unary calls over HTTP."""

    _transport: GrpcTransport

    def __init__(self, endpoints: Sequence[str], access: Access) -> None:
        """Validate the endpoints without connecting, and the credentials unless that would block a loop."""
        super().__init__(endpoints, access, GrpcTransport(access.tls))
        self._fallback = AsyncHttpConnection(endpoints, access)
        self._write_windows = LoopLocal(WriteWindow)
        self._probes: dict[str, asyncio.Task[ProbeResult | AttemptFailed]] = {}
        """The probes in flight, by address. A slow probe may outlast the search that started it."""
        self._search_task: asyncio.Task[None] | None = None
        self._search_done = asyncio.Event()
        """An event that is set when the search is decided. The search then continues in the background."""
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop to which the channels belong."""
        self._pid = os.getpid()
        self._has_credentials = access.tls is None and not isinstance(access.token, TokenFile)
        if find_running_loop() is None:
            self._read_credentials()

    def _read_credentials(self) -> None:
        self.access.check_all(self.discovery.endpoints)
        self._transport.load_credentials()
        self._has_credentials = True

    async def load_credentials(self, timeout_s: float) -> None:
        """Read the token and the TLS files once. See `ClusterConnection.load_credentials`."""
        if not self._has_credentials:
            await self._transport.read_files(timeout_s, self._read_credentials)

    async def _require_credentials(self, timeout_s: float) -> None:
        try:
            await self.load_credentials(timeout_s)
        except TimeoutError as error:
            raise Unavailable(str(error)) from None
        except (OSError, ValueError) as error:
            raise InvalidArgument(f"cannot use the token or the TLS files: {error}") from error

    async def find_peer(self, retries: Retries, address: str = "") -> str:
        """Return the address for a call's next attempt. See `ClusterConnection.find_peer`."""
        if not self._has_credentials:
            await self._require_credentials(retries.remaining_s)
        return await super().find_peer(retries, address)

    @property
    def verified_leader(self) -> str | None:
        """Return the address that calls are sent to if it is known to be the leader's, or None otherwise."""
        return self.discovery.leader if self.current == self.discovery.leader else None

    async def call[R: Message](
        self, path: str, request: Message | bytes, response: type[R], timeout_s: float, **options: Any
    ) -> R:
        """Send a unary call, after a create or a change has waited its turn. See `ClusterConnection.call`."""
        if not can_use_grpc():
            return await self._fallback.call(path, request, response, timeout_s, **options)

        # The large batches of `create_many` have a separate limit, and may outlast their timeout.
        is_large_batch = bool(options.get("extra_s"))
        if path not in _WINDOWED_RPCS or is_large_batch:
            return await super().call(path, request, response, timeout_s, **options)

        window = self._write_windows.get()
        spent_s = options.pop("spent_s", 0.0)
        queued_s = time.monotonic()
        await window.enter(self.discovery, timeout_s, spent_s)
        try:
            spent_s += time.monotonic() - queued_s
            return await super().call(path, request, response, timeout_s, spent_s=spent_s, **options)
        finally:
            window.leave()

    async def close(self) -> None:
        """Abort all calls in flight, and reject further calls."""
        self._is_closed = True
        self._leave_parent()
        await self._fallback.close()
        await self._transport.close()

    def _leave_parent(self) -> None:
        """In the child of a fork, stop using the parent's channels and event loop."""
        if self._pid != os.getpid():
            _inherited.append((self._transport.detach_channels(), self._probes, self._search_task))
            self._pid = os.getpid()
            self._loop = None

    def bind_loop(self) -> None:
        """Bind the connection to the running event loop, and discard the channels of a loop that has stopped.

        Raises:
            Closed: Another running loop uses this connection.
        """
        self._leave_parent()
        loop = asyncio.get_running_loop()
        if loop is self._loop:
            return
        if self._loop is not None and self._loop.is_running():
            raise Closed(
                "cannot use this AsyncClient because another event loop is using it; create one for each "
                "loop, or use the thread-safe Client"
            )

        self._loop = loop
        self._search_task = None
        self._probes = {}
        self._transport.detach_channels()

    async def leader(self, timeout_s: float) -> str | None:
        """Return the address to send calls to. See `ClusterConnection.leader`."""
        self.bind_loop()
        return self.current or await self._find_leader(timeout_s)

    async def refresh_leader(self) -> str | None:
        """Search for the leader again and return its address, even if the address in use still works."""
        return await self._find_leader(_REFRESH_TIMEOUT_S)

    async def probe_socket_errors(self) -> list[Exception | None]:
        """Return the error of a connection to each endpoint, or None for an endpoint that responds.

        gRPC reports the cause of a failure only as text, so this probes over HTTP.
        """
        probes = (self._fallback.probe(address, _REFRESH_TIMEOUT_S) for address in self.discovery.endpoints)
        outcomes = await asyncio.gather(*probes)
        return [outcome.cause if isinstance(outcome, AttemptFailed) else None for outcome in outcomes]

    async def ping(self, stream: grpc.aio.StreamStreamCall) -> bool:
        """Return True if the peer of `stream` responds on the same connection."""
        return await self._transport.ping(stream, Rpc.GET_CLUSTER_ID, _PROBE_TIMEOUT_S)

    def has_moved(self, endpoint: str, stream: grpc.aio.StreamStreamCall) -> bool:
        """Return True if new calls to `endpoint` may reach another peer than `stream` does."""
        return self.discovery.may_be_balanced(endpoint) and self._transport.is_retired(stream)

    def on_stream_failed(
        self, endpoint: str, stream: grpc.aio.StreamStreamCall, failure: AttemptFailed, *, has_response: bool
    ) -> bool:
        """Record that `stream` failed, and return True if it may be opened again. See `on_call_failed`."""
        if failure.is_retryable and not has_response:
            self._transport.retire(stream)
        return self.on_call_failed(endpoint, failure, has_response=has_response)

    async def _request_identity(self, address: str, timeout_s: float) -> bytes:
        if self.discovery.may_be_balanced(address):
            return await self._transport.race(address, Rpc.GET_CLUSTER_ID, timeout_s)
        return await super()._request_identity(address, timeout_s)

    async def stream(self, endpoint: str, path: str, response: type[Message]) -> grpc.aio.StreamStreamCall:
        """Open a bidirectional stream to the address that `leader` returned."""
        cluster_id = self.cluster_id
        metadata = self.access.with_cached_token().metadata(endpoint, cluster_id)
        with suppress(AttemptFailed):  # A token file that hangs must not cost a consumer its leases.
            metadata = await self._read_metadata(endpoint, cluster_id, _TOKEN_TIMEOUT_S)
        return self._transport.stream(endpoint, path, response, metadata)

    async def _find_leader(self, timeout_s: float) -> str | None:
        """Start a search unless one is still undecided, and wait at most `timeout_s` for its decision."""
        await self._require_credentials(timeout_s)
        if self._is_closed:
            raise Closed
        claim_grpc()

        if self._search_task is None or self._search_task.done() or self._search_done.is_set():
            if self._search_task is not None:
                self._search_task.cancel()
            found = self._search_done = asyncio.Event()
            self._search_task = asyncio.create_task(self._search(found))
            self._search_task.add_done_callback(lambda _: found.set())

        # Callers share the search, so a caller's timeout or cancellation does not stop it.
        try:
            async with asyncio.timeout(timeout_s):
                await self._search_done.wait()
        except TimeoutError:
            return None

        if self.discovery.mismatch:
            raise ClusterMismatch(self.discovery.mismatch)
        return self.discovery.current

    async def _search(self, found: asyncio.Event) -> None:
        """Probe all known addresses concurrently, and set `found` once the search is decided."""
        await self._transport.reload_credentials(_REFRESH_TIMEOUT_S)
        search = Search(self.discovery)
        probes = self._probes
        while not self._is_closed:
            await self._transport.close_retired()
            for address in search.start_all():
                if address not in probes:
                    probes[address] = asyncio.create_task(self.probe(address, _PROBE_TIMEOUT_S))
            if not probes:
                return

            wait_s = min(search.wait_s, _PROBE_TIMEOUT_S)
            await asyncio.wait(probes.values(), timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)

            finished = {address: probes.pop(address) for address in list(probes) if probes[address].done()}
            search.update({address: one.result() for address, one in finished.items() if not one.cancelled()})
            if search.is_decided:
                found.set()
