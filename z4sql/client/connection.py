"""The client's connection to a cluster: leader discovery, retries, gRPC channels, tokens and TLS."""

from __future__ import annotations

import asyncio
import ipaddress
import json
import math
import os
import ssl
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from stat import S_ISREG
from typing import Any, Literal, TypeVar
from weakref import WeakSet

import grpc
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet
from grpc import StatusCode

from z4sql.client.compatibility import UPGRADE_INCOMPLETE, find_upgrade_error
from z4sql.client.discovery import Discovery, ProbeResult
from z4sql.client.errors import (
    Closed,
    ClusterMismatch,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
    Unavailable,
    Z4Error,
    error_from_status,
)
from z4sql.client.forks import claim_grpc
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Idempotency, Rpc
from z4sql.urls import Redactor

R = TypeVar("R", bound=Message)

OPTIONS = (
    # Connect to peers directly, because a proxy in the environment is meant for web traffic.
    ("grpc.enable_http_proxy", 0),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_receive_message_length", 64 << 20),
    ("grpc.max_send_message_length", 64 << 20),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # Resolve names again quickly, so that a peer is found soon after its address changes.
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    ("grpc.service_config", json.dumps({"methodConfig": []})),
)

_RETRYABLE_CODES = frozenset({StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED})
_PERMANENT_CODES = frozenset(
    {
        StatusCode.INVALID_ARGUMENT,
        StatusCode.FAILED_PRECONDITION,
        StatusCode.UNIMPLEMENTED,
        StatusCode.PERMISSION_DENIED,
        StatusCode.UNAUTHENTICATED,
    }
)
_WRITES = frozenset(rpc for rpc in Rpc if rpc.declaration.idempotency is not Idempotency.READ_ONLY)
_DETAILS_KEY = "grpc-status-details-bin"
"""The trailer that is present in errors from a peer, and absent in errors that gRPC generates."""
_STATUS_DETAILS_FIELD = 3
_NEVER_SENT = ("failed to connect to all addresses", "errors resolving", "DNS resolution failed")
"""The prefixes of gRPC's error messages for a request that was never sent because there was no connection."""
_OUTCOME_UNKNOWN = (
    "the call was interrupted, so the write may have been applied; "
    "check the result, or retry with the same request_id"
)
_PROBE_TIMEOUT_S = 10.0
_PROBE_GRACE_S = 1.0
"""How long a search for the leader waits for other trusted addresses to respond after the first probe has
finished, in seconds.
"""
_FIRST_ATTEMPT_TIMEOUT_S = 3.0
_INITIAL_BACKOFF_S = 0.02
_MAX_BACKOFF_S = 0.5
_DEFAULT_ENDPOINT = "127.0.0.1:6355"
_inherited: list[object] = []
"""The gRPC objects inherited from the parent process.

They are kept alive because destroying them in a forked child could hang.
"""


@dataclass(eq=False)
class AttemptFailed(Exception):
    """The failure of one attempt of a call, over gRPC or HTTP."""

    code: StatusCode
    message: str
    reason: str = ""
    """The reason that a peer reported. It is empty if the transport generated the error."""
    field: str = ""
    was_sent: bool = True

    @classmethod
    def from_rpc_error(cls, error: grpc.aio.AioRpcError) -> AttemptFailed:
        """Convert a gRPC error, including the details that a peer attached."""
        message = error.details() or error.code().name
        failure = cls(error.code(), message, was_sent=not message.startswith(_NEVER_SENT))
        # The generated classes for `google.rpc.Status` and its details would need another dependency.
        status = next((value for key, value in error.trailing_metadata() or () if key == _DETAILS_KEY), b"")
        for detail in map(AnyMessage.FromString, _read_fields(status, _STATUS_DETAILS_FIELD)):
            for first in _read_fields(detail.value, 1)[:1]:
                if detail.TypeName() == "google.rpc.ErrorInfo":
                    failure.reason = first.decode()
                elif detail.TypeName() == "google.rpc.BadRequest":
                    failure.field = b"".join(_read_fields(first, 1)).decode()
        return failure

    @property
    def is_retryable(self) -> bool:
        """Return True if the peer was unreachable or unavailable, so that another attempt may succeed."""
        return self.code in _RETRYABLE_CODES

    @property
    def may_have_executed(self) -> bool:
        """Return True if a peer may have executed the attempt in spite of the failure."""
        if self.reason:
            return self.code is StatusCode.DEADLINE_EXCEEDED or self.reason == "OUTCOME_UNKNOWN"
        return self.is_retryable and self.was_sent

    def to_error(self) -> Z4Error:
        """Return the public exception for this failure."""
        if self.code is StatusCode.UNIMPLEMENTED and not self.reason:
            return Z4Error("the peer does not support this call; upgrade all peers of the cluster")
        return error_from_status(self.code.value[0], self.message, self.reason, self.field)

    def to_probe_error(self) -> Z4Error:
        """Convert this failure of a leader discovery request to the exception for `Discovery.probe_error`."""
        return Unavailable(self.message, reason=self.reason) if self.reason else Z4Error(self.message)


def _read_fields(message: bytes, number: int) -> list[bytes]:
    """Return the values of the field `number` of a serialized message whose class is not available."""
    fields = UnknownFieldSet(Empty.FromString(message))
    return [fields[index].data for index in range(len(fields)) if fields[index].field_number == number]


def is_leader_change(error: grpc.aio.AioRpcError) -> bool:
    """Return True if a peer closed a stream because the leader stopped or was replaced."""
    return AttemptFailed.from_rpc_error(error).reason in ("LEADERSHIP_MOVED", "STOPPING")


class Retries:
    """The retry policy of one unary call, which gRPC and HTTP share. See `ClusterConnection.call`."""

    def __init__(self, discovery: Discovery, path: str, timeout_s: float, *, is_long_running: bool) -> None:
        self.is_uncertain = False
        """True if the call is a write that a peer may have executed during a failed attempt."""
        self._discovery = discovery
        self._is_write = path in _WRITES
        self._is_long_running = is_long_running
        self._timeout_s = timeout_s
        self._deadline_s = time.monotonic() + timeout_s
        self._attempt_timeout_s = timeout_s if is_long_running else _FIRST_ATTEMPT_TIMEOUT_S
        self._backoff_s = _INITIAL_BACKOFF_S / 2
        self._error: Z4Error | None = None

    @property
    def remaining_s(self) -> float:
        """Return the time until the call times out."""
        return max(0.0, self._deadline_s - time.monotonic())

    def attempt_timeout_s(self, wait_s: float = 0.0) -> float:
        """Return the timeout of the next attempt, extended by `wait_s` for a long poll."""
        return min(self.remaining_s, self._attempt_timeout_s + wait_s)

    def next_backoff_s(self) -> float:
        """Return the delay before the next attempt."""
        self._backoff_s = min(self._backoff_s * 2, _MAX_BACKOFF_S)
        return min(self._backoff_s, self.remaining_s)

    def on_no_peer(self) -> None:
        """Record that no usable peer was found for this attempt."""
        self._error = self._discovery.search_error(self._timeout_s)

    def on_failure(self, failure: AttemptFailed) -> None:
        """Record a failed attempt, and raise the call's `Z4Error` if it must not be retried."""
        self.is_uncertain = self.is_uncertain or (self._is_write and failure.may_have_executed)
        self._attempt_timeout_s *= 2
        self._error = failure.to_error()
        if not failure.is_retryable:
            # These errors depend on the peer, so another peer may have executed an earlier attempt.
            is_local = isinstance(self._error, Overloaded) or failure.reason == UPGRADE_INCOMPLETE
            raise self.error() if is_local else self._error from None
        if self.is_uncertain and self._is_long_running:
            raise self.error() from None
        if not (failure.reason and failure.code is StatusCode.UNAVAILABLE):
            self._error = self._discovery.timeout_error(self._timeout_s, failure.message)

    def error(self, cause: Z4Error | None = None) -> Z4Error:
        """Return the exception to raise when the call has timed out or was aborted by the error `cause`."""
        if self.is_uncertain:
            return OutcomeUnknown(
                _OUTCOME_UNKNOWN + (f" ({cause})" if cause else ""), reason="OUTCOME_UNKNOWN"
            )
        return cause or self._error or self._discovery.timeout_error(self._timeout_s)


class BulkCall:
    """Tracks the deadline and the number of changed tasks of a bulk operation, such as a purge.

    The client performs a bulk operation as a series of calls, each of which changes some of the tasks.
    """

    def __init__(self, part_timeout_s: float, total_timeout_s: float | None) -> None:
        """Start tracking a bulk operation.

        Args:
            part_timeout_s: The timeout of each call of the operation. It applies only if `total_timeout_s` is
                None.
            total_timeout_s: The timeout of the whole operation, or None for no limit.
        """
        self.count = 0
        self._part_timeout_s = total_timeout_s or part_timeout_s
        self._deadline_s = time.monotonic() + (total_timeout_s or math.inf)

    @contextmanager
    def next_part(self) -> Iterator[float]:
        """Yield the timeout for the next call of the bulk operation, in seconds.

        Raises:
            OutcomeUnknown: Time ran out or the cluster became unavailable, and tasks may have been changed.
        """
        deadline_s = min(time.monotonic() + self._part_timeout_s, self._deadline_s)
        if (left_s := deadline_s - time.monotonic()) <= 0:
            raise self._build_error("ran out of time")
        try:
            yield left_s
        except QuotaExceeded as error:
            error.add_note(f"Earlier parts of the call had already changed {self.count} tasks.")
            raise
        except (OutcomeUnknown, Overloaded, Unavailable) as error:
            if not self.count and not isinstance(error, OutcomeUnknown):
                raise
            has_timed_out = time.monotonic() >= deadline_s - left_s / 10
            raise self._build_error("ran out of time" if has_timed_out else "was interrupted") from error

    def _build_error(self, cause: str) -> OutcomeUnknown:
        error = OutcomeUnknown(
            f"the bulk call {cause} after at least {self.count} tasks. Repeat it to continue",
            reason="OUTCOME_UNKNOWN",
        )
        error.changed = self.count
        return error


def _check_endpoint(endpoint: str) -> None:
    host, _, port = endpoint.rpartition(":") if isinstance(endpoint, str) else ("", "", "")
    bracketed = host.startswith("[") and host.endswith("]")
    if not host or (":" in host and not bracketed) or not port.isdecimal() or not 0 < int(port) < 1 << 16:
        redacted = Redactor([str(endpoint)]).redact(repr(endpoint))
        raise ValueError(
            f"endpoints: invalid address {redacted} (expected HOST:PORT, such as 127.0.0.1:6355); "
            "pass multiple endpoints as a list"
        )


def resolve_endpoints(endpoints: str | Sequence[str] | None) -> Sequence[str]:
    """Return `endpoints` as a sequence.

    If it is None, use ``Z4_ENDPOINT``, or else the default local address.
    """
    if endpoints is None:
        text = os.environ.get("Z4_ENDPOINT") or _DEFAULT_ENDPOINT
        return [item.strip() for item in text.split(",") if item.strip()]
    return [endpoints] if isinstance(endpoints, str) else endpoints


class ClusterConnection:
    """Sends calls to the leader, or to another peer if necessary. Channels are created on first use."""

    def __init__(self, endpoints: Sequence[str], access: Access) -> None:
        """Validate the endpoints and credentials, without connecting.

        Args:
            endpoints: The ``HOST:PORT`` addresses of one or more peers.
            access: The token and the TLS configuration.

        Raises:
            ValueError: An endpoint, the token or a TLS file is invalid, or the token would be sent in
                plaintext.
            OSError: A TLS file cannot be read.
        """
        access.check_all(endpoints)
        self._access = access
        self._tls_fingerprint = None if access.tls is None else access.tls.fingerprint()
        self._pems = None if access.tls is None else access.tls.read_files()
        self._discovery = Discovery(endpoints)
        self._probes: dict[str, asyncio.Task[ProbeResult | Z4Error]] = {}
        """The leader discovery requests in flight, by address.

        A slow request may continue after the search that sent it has finished.
        """
        self._mismatch = ""
        """The error message to report if the endpoints belong to different clusters. Otherwise it is
        empty.
        """
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._streams: WeakSet[grpc.aio.StreamStreamCall] = WeakSet()
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop to which the channels belong."""
        self._current: str | None = None
        self._search_task: asyncio.Task[None] | None = None
        self._search_done = asyncio.Event()
        """An event that is set when the search for the leader has chosen an address.

        The search then continues in the background.
        """
        self._is_closed = False
        self._pid = os.getpid()

    @property
    def cluster_id(self) -> str:
        """Return the ID of the client's cluster, or an empty string until an endpoint has reported one."""
        return self._discovery.cluster_id

    @property
    def current(self) -> str | None:
        """Return the address that calls are sent to, or None if a peer must be found first."""
        self._leave_parent()
        channel = self._channels.get(self._current or "")
        # gRPC reconnects silently, and another cluster may be listening at the address by then.
        if channel is None or channel.get_state() is not grpc.ChannelConnectivity.READY:
            return None
        return self._current

    @property
    def verified_leader(self) -> str | None:
        """Return the address that calls are sent to if it is known to be the leader's, or None otherwise."""
        return self.current if self._current == self._discovery.leader else None

    @property
    def search_failure(self) -> str:
        """Return the reason why the most recent search for a peer failed."""
        return self._discovery.problem or str(self._discovery.probe_error or "")

    async def close(self) -> None:
        """Abort all calls in flight, and reject further calls."""
        self._is_closed = True
        await self.close_channels()

    async def close_channels(self) -> None:
        """Close all channels. Calls in flight are retried on new channels."""
        self._leave_parent()
        # Older releases of grpcio leave streams open when their channel is closed.
        while self._streams:
            self._streams.pop().cancel()
        while self._channels:
            _, channel = self._channels.popitem()
            await channel.close()

    def _leave_parent(self) -> None:
        """In the child of a fork, stop using the parent's channels and event loop."""
        if self._pid != os.getpid():
            _inherited.append((self._channels, self._probes, self._search_task))
            self._pid, self._loop, self._channels, self._streams = os.getpid(), None, {}, WeakSet()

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
        self._loop, self._search_task = loop, None
        self._channels.clear()
        self._streams.clear()
        self._probes = {}

    async def call(
        self,
        path: str,
        request: Message | bytes,
        response: type[R],
        timeout_s: float,
        *,
        is_long_running: bool = False,
    ) -> R:
        """Send a unary call, and retry it with the same bytes until a peer responds or the timeout expires.

        The request must be safe to send twice: a read, or a write with a request ID. The first attempt times
        out after 3 seconds, and that limit doubles with each retry.

        Args:
            path: The gRPC method path.
            request: The request message, or its serialized form.
            response: The class of the response message.
            timeout_s: The total timeout in seconds, including retries.
            is_long_running: If True, one attempt may use the whole timeout, and a write is not retried once
                a peer may have started to execute it.

        Returns:
            The peer's response.

        Raises:
            Unavailable: No peer responded within the timeout.
            OutcomeUnknown: A peer may have executed the write.
            PreconditionFailed: The peer runs release 0.2.0, and would ignore an option of the request.
            Z4Error: A peer rejected the call. The subclass corresponds to its status code.
        """
        data = request if isinstance(request, bytes) else request.SerializeToString()
        retries = Retries(self._discovery, path, timeout_s, is_long_running=is_long_running)
        while retries.remaining_s:
            try:
                endpoint = await self.leader(retries.remaining_s)
                if endpoint is None:
                    retries.on_no_peer()
                elif attempt_timeout_s := retries.attempt_timeout_s():
                    await self._check_options(endpoint, path, request, retries)
                    metadata = self._access.metadata(endpoint, self.cluster_id)
                    reply = await self._call_once(
                        endpoint, path, data, response, attempt_timeout_s, metadata=metadata
                    )
                    self._discovery.on_call_succeeded()
                    return reply
            except (ClusterMismatch, Closed) as error:
                raise retries.error(error) from None
            except asyncio.CancelledError:
                # gRPC also raises this error if the channel was closed during the call.
                task = asyncio.current_task()
                if task is not None and task.cancelling():
                    raise
                retries.on_failure(AttemptFailed(StatusCode.CANCELLED, "the connection was closed"))
            except grpc.aio.AioRpcError as error:
                retries.on_failure(AttemptFailed.from_rpc_error(error))
                self.on_call_failed(endpoint or "", error.code(), has_response=False)
            # Sleep outside the except clause, where the exception would keep its channel alive.
            await asyncio.sleep(0 if self._is_closed else retries.next_backoff_s())
        raise retries.error()

    async def _check_options(
        self, endpoint: str, path: str, request: Message | bytes, retries: Retries
    ) -> None:
        """Raise the call's error if the peer at `endpoint` would ignore an option of `request`."""
        if find_upgrade_error(path, request, 0):
            peer = await self._query(endpoint, Rpc.GET_CLUSTER_ID, pb.ClusterId, None)
            if error := find_upgrade_error(path, request, peer.max_cluster_version):
                raise retries.error(error)

    async def _call_once(
        self,
        endpoint: str,
        path: str,
        data: bytes,
        response: type[R],
        timeout_s: float,
        *,
        metadata: Metadata | None = None,
    ) -> R:
        """Send one attempt of a unary call to `endpoint`. Raise `AioRpcError` if it fails."""
        method = self._channel(endpoint).unary_unary(path, response_deserializer=response.FromString)
        reply: R = await method(data, timeout=timeout_s, metadata=metadata)
        return reply

    def timeout_error(self, timeout_s: float, cause: str = "") -> Unavailable:
        """Return the error for a call to which no peer responded within `timeout_s`."""
        return self._discovery.timeout_error(timeout_s, cause)

    async def leader(self, timeout_s: float) -> str | None:
        """Return the address to send calls to.

        If there is none, search for the leader for at most `timeout_s`, as `_find_leader` does.
        """
        return self.current or await self._find_leader(timeout_s)

    async def refresh_leader(self) -> str | None:
        """Search for the leader again and return its address, even if the address in use still works."""
        return await self._find_leader(2 * _PROBE_GRACE_S)

    async def ping(self, endpoint: str) -> bool:
        """Return True if the peer at `endpoint` responds. Streams to that peer use the same connection."""
        try:
            await self._call_once(endpoint, Rpc.GET_CLUSTER_ID, b"", pb.ClusterId, _PROBE_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            # Release 0.2.0 does not know the call.
            return error.code() is StatusCode.UNIMPLEMENTED
        return True

    def stream(self, endpoint: str, path: str, response: type[R]) -> grpc.aio.StreamStreamCall:
        """Open a bidirectional stream to `endpoint`. The caller writes serialized requests to it."""
        call = self._channel(endpoint).stream_stream(path, response_deserializer=response.FromString)(
            metadata=self._access.metadata(endpoint, self.cluster_id)
        )
        self._streams.add(call)
        return call

    def on_call_failed(self, endpoint: str, code: StatusCode, *, has_response: bool) -> bool:
        """Record that a call or stream to `endpoint` failed.

        Args:
            endpoint: The address of the peer.
            code: The status with which the call failed.
            has_response: Whether the stream received a response before it failed.

        Returns:
            True if the call may be retried.
        """
        if code is StatusCode.UNAUTHENTICATED and has_response and isinstance(self._access.token, TokenFile):
            # The token file may have been updated since the stream was opened.
            return True
        if code in _PERMANENT_CODES:
            return False
        if self._current == endpoint:
            self._current = None
        if not has_response and code is StatusCode.UNAVAILABLE:
            self._discovery.on_call_rejected(endpoint)
        return True

    def _channel(self, endpoint: str) -> grpc.aio.Channel:
        if self._is_closed:
            raise Closed
        self.bind_loop()
        channel = self._channels.get(endpoint)
        if channel is None:
            claim_grpc()
            if self._pems is None:
                channel = grpc.aio.insecure_channel(endpoint, options=OPTIONS)
            else:
                credentials = grpc.ssl_channel_credentials(*self._pems)
                channel = grpc.aio.secure_channel(endpoint, credentials, options=OPTIONS)
            self._channels[endpoint] = channel
        return channel

    async def _find_leader(self, timeout_s: float) -> str | None:
        """Search for the leader's address or, failing that, for the address of another peer of the cluster.

        Returns:
            The address, or None if no peer of the cluster responded within `timeout_s`.

        Raises:
            Closed: The client is closed.
            ClusterMismatch: The endpoints belong to different clusters.
        """
        if self._is_closed:
            raise Closed
        claim_grpc()
        self.bind_loop()
        if self._search_task is None or self._search_task.done() or self._search_done.is_set():
            if self._search_task is not None:
                self._search_task.cancel()
            found = self._search_done = asyncio.Event()
            self._search_task = asyncio.create_task(self._search(found))
            self._search_task.add_done_callback(lambda _: found.set())
        try:
            async with asyncio.timeout(timeout_s):
                await self._search_done.wait()
        except TimeoutError:
            return None
        if self._mismatch:
            raise ClusterMismatch(self._mismatch)
        return self._current

    async def _search(self, found: asyncio.Event) -> None:
        """Probe all known addresses for the leader, and set `found` once the chosen address is in `_current`.

        The search does not wait for an address that a peer advertised unless the client's cluster has
        responded there before. If the leader responds at such an address later, subsequent calls go there.
        """
        await self._reload_credentials()
        loop, discovery = asyncio.get_running_loop(), self._discovery
        results: dict[str, ProbeResult] = {}
        probed: set[str] = set()
        grace_end_s = math.inf
        while not self._is_closed:
            for address in discovery.addresses:
                if address not in probed and address not in self._probes:
                    self._probes[address] = asyncio.create_task(self._probe(address))
                probed.add(address)
            if not self._probes:
                return
            wait_s = _PROBE_TIMEOUT_S if found.is_set() else min(grace_end_s - loop.time(), _PROBE_TIMEOUT_S)
            await asyncio.wait(self._probes.values(), timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
            self._collect_probes(results)
            if not self._mismatch:
                # After a mismatch, a slow endpoint must not look like the end of the problem.
                grace_end_s = min(grace_end_s, loop.time() + _PROBE_GRACE_S)
            is_waiting = loop.time() < grace_end_s and not found.is_set()
            awaited = discovery.trusted(self._probes) if is_waiting else set()
            try:
                choice = discovery.choose(results, awaited)
            except ClusterMismatch as error:
                self._current, self._mismatch = None, str(error)
                return
            if not awaited or (choice is not None and not self._mismatch):
                self._current, self._mismatch = choice, ""
                found.set()

    def _collect_probes(self, results: dict[str, ProbeResult]) -> None:
        """Move the responses of finished probes to `results`."""
        for address in [address for address, probe in self._probes.items() if probe.done()]:
            probe = self._probes.pop(address)
            if probe.cancelled():
                # Its channel was closed.
                continue
            result = probe.result()
            if isinstance(result, ProbeResult):
                results[address] = result
            else:
                self._discovery.on_probe_failed(address, result)

    async def _probe(self, address: str) -> ProbeResult | Z4Error:
        """Request the cluster ID and the cluster information from the peer at `address`.

        If the address was advertised by a peer instead of being configured, the token is sent only after the
        address has reported the expected cluster ID.

        Returns:
            The response. On failure, `Unavailable` if the peer gave a reason, or `Z4Error` if gRPC did.
        """
        try:
            identity = await self._query(address, Rpc.GET_CLUSTER_ID, pb.ClusterId, None)
            is_verified = identity.cluster_id and identity.cluster_id == self.cluster_id
            is_trusted = is_verified or address in self._discovery.endpoints
            info = pb.ClusterInfo()
            if is_trusted or not identity.cluster_id:
                # Release 0.2.0 reports its cluster ID only in this call.
                metadata = self._access.metadata(address) if is_trusted else None
                info = await self._query(address, Rpc.GET_CLUSTER_INFO, pb.ClusterInfo, metadata)
        except grpc.aio.AioRpcError as error:
            return AttemptFailed.from_rpc_error(error).to_probe_error()
        except Closed:
            return Closed()
        return ProbeResult(info.cluster_id or identity.cluster_id, identity.former_cluster_ids, info)

    async def _query(self, address: str, path: str, response: type[R], metadata: Metadata | None) -> R:
        """Return the response of the peer at `address` to an empty request for the RPC `path`.

        The result is an empty message if the peer does not support the RPC or denies access.

        Raises:
            grpc.aio.AioRpcError: The peer is unreachable or unavailable.
        """
        try:
            reply = await self._call_once(address, path, b"", response, _PROBE_TIMEOUT_S, metadata=metadata)
        except grpc.aio.AioRpcError as error:
            if error.code() in _RETRYABLE_CODES:
                raise
            return response()
        return reply

    async def _reload_credentials(self) -> None:
        """Reload the TLS files if they have changed. If they are unusable, keep the old credentials."""
        tls = self._access.tls
        if tls is None:
            return
        try:
            fingerprint = tls.fingerprint()
            if fingerprint != self._tls_fingerprint:
                self._pems, self._tls_fingerprint = tls.read_files(), fingerprint
                # An existing channel would reconnect with the credentials that it was created with.
                await self.close_channels()
        except (OSError, ValueError):
            return


Metadata = tuple[tuple[str, str], ...]


@dataclass(slots=True, frozen=True)
class Tls:
    """The TLS configuration of a client. All files are in PEM format.

    If a file is replaced, it is reloaded for the next connection.

    Attributes:
        ca_file: The certificates of the trusted certificate authorities (default: the public ones).
        certificate_file: The client certificate, for clusters that require mutual TLS (default: none).
        key_file: The private key of `certificate_file`. Pass both or neither.
    """

    ca_file: str | Path | None = None
    certificate_file: str | Path | None = None
    key_file: str | Path | None = None

    def fingerprint(self) -> tuple[tuple[int, int, int], ...]:
        """Return the inode, modification time and size of each file, to detect that one was replaced.

        Raises:
            OSError: A file does not exist or is inaccessible.
        """
        files = (self.ca_file, self.certificate_file, self.key_file)
        found = [os.stat(file) for file in files if file is not None]
        return tuple((stat.st_ino, stat.st_mtime_ns, stat.st_size) for stat in found)

    def ssl_context(self) -> ssl.SSLContext:
        """Build an `ssl` context from the TLS files. This raises the same errors as `credentials`."""
        ca, _, _ = self.read_files()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if ca is None:
            context.load_default_certs()
        else:
            context.load_verify_locations(cadata=ca.decode("ascii", errors="ignore"))
        if self.certificate_file is not None:
            context.load_cert_chain(self.certificate_file, self.key_file)
        return context

    def credentials(self) -> Any:
        """Return gRPC channel credentials with the contents of the files.

        Raises:
            OSError: A file cannot be read.
            ValueError: A file is not in PEM format, or only one of `certificate_file` and `key_file` is set.
        """
        return grpc.ssl_channel_credentials(*self.read_files())

    def read_files(self) -> tuple[bytes | None, bytes | None, bytes | None]:
        """Return the CA certificates, the private key and the client certificate from their files.

        This method raises the same errors as `credentials`.
        """
        if (self.certificate_file is None) != (self.key_file is None):
            raise ValueError("certificate_file and key_file must be set together")
        return (
            _read_pem("ca_file", self.ca_file),
            _read_pem("key_file", self.key_file),
            _read_pem("certificate_file", self.certificate_file),
        )


class TokenFile:
    """An access token that is stored in a file and reloaded when the file changes.

    Each call sends the current token, so tokens can be rotated without restarting the application.
    """

    def __init__(self, path: str | Path) -> None:
        """Read the token from a file.

        Args:
            path: The file that contains the token. Surrounding whitespace is ignored.

        Raises:
            OSError: The file cannot be read.
        """
        self._path = Path(path)
        self._fingerprint = self._read_fingerprint()
        self._token = self._path.read_text().strip()

    def __str__(self) -> str:
        with suppress(OSError):
            if (fingerprint := self._read_fingerprint()) != self._fingerprint:
                # The file may be empty while it is being rewritten.
                self._token = self._path.read_text().strip() or self._token
                self._fingerprint = fingerprint
        return self._token

    def _read_fingerprint(self) -> tuple[int, ...]:
        found = self._path.stat()
        # A pipe can be read only once, so it never counts as changed.
        return (found.st_ino, found.st_mtime_ns, found.st_size) if S_ISREG(found.st_mode) else ()


@dataclass(slots=True, frozen=True)
class Access:
    """A client's optional token and TLS configuration.

    Without TLS, the token goes only to loopback addresses.
    """

    token: str | TokenFile = field(default="", repr=False)
    tls: Tls | None = None

    @classmethod
    def resolve(cls, token: str | TokenFile | None, tls: Tls | Literal[False] | None) -> Access:
        """Return the access settings, reading `token` or `tls` from the environment if it is None."""
        if token is None:
            token = os.environ.get("Z4_TOKEN", "")
            if not token and (token_file := os.environ.get("Z4_TOKEN_FILE")):
                token = TokenFile(token_file)
        if tls is None and (ca_file := os.environ.get("Z4_TLS_CA_FILE")):
            tls = Tls(ca_file)
        return cls(token, tls or None)

    def check_all(self, endpoints: Sequence[str]) -> None:
        """Validate the endpoints.

        Raises:
            ValueError: `endpoints` is empty, an endpoint is invalid, or the token cannot be sent safely to an
                endpoint.
        """
        if not endpoints:
            raise ValueError("endpoints: must contain at least one HOST:PORT address")
        for endpoint in endpoints:
            _check_endpoint(endpoint)
            self.check(endpoint)

    def check(self, endpoint: str) -> None:
        """Check that the token can be sent to ``endpoint``.

        Raises:
            ValueError: The token is not a valid header value, or would cross the network in plain text.
        """
        token = str(self.token)
        if not (token.isascii() and token.isprintable()):
            raise ValueError("invalid token: it must be a single line of printable ASCII characters")
        if token and self.tls is None and not _is_loopback(endpoint):
            raise ValueError(
                f"cannot send a token to {endpoint} without TLS; pass tls=Tls(ca_file=...) or --ca FILE"
            )

    def metadata(self, endpoint: str, cluster_id: str = "") -> Metadata | None:
        """Return the request headers for a call to `endpoint`.

        If `cluster_id` is given, the headers make peers of any other cluster reject the call.
        """
        headers: Metadata = (("z4-cluster-id", cluster_id),) if cluster_id else ()
        token = str(self.token)
        if token and (self.tls is not None or _is_loopback(endpoint)):
            headers = (*headers, ("authorization", f"Bearer {token}"))
        return headers or None

    def dial_blocking(self, endpoint: str) -> grpc.Channel:
        """Return a blocking (non-asyncio) gRPC channel to `endpoint`, with TLS if it is configured."""
        if self.tls is None:
            return grpc.insecure_channel(endpoint, options=OPTIONS)
        return grpc.secure_channel(endpoint, self.tls.credentials(), options=OPTIONS)


def _read_pem(name: str, file: str | Path | None) -> bytes | None:
    if file is None:
        return None
    data = Path(file).read_bytes()
    if b"-----BEGIN " not in data:
        raise ValueError(f"{name}: {file} is not in PEM format")
    return data


def _is_loopback(endpoint: str) -> bool:
    host = endpoint.rpartition(":")[0].strip("[]")
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
