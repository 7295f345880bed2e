"""Tracks which peer is the leader, and forwards the calls that only the leader can execute.

A call is forwarded at most once. If the client specified a namespace in the call's gRPC metadata, that
metadata is forwarded too, and so are the name of the client and the author of a change.

If `Forwarding.unary` or `Forwarding.call_leader` fails, the error indicates whether the call was definitely
not executed or may have been executed.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol, cast

import grpc
from google.protobuf.message import Message
from grpc import StatusCode

from h2rpc.read_scheduler import call_task
from raftcore import Host, NotAccepted, PeerAuthenticator, RaftError, ReplicaStatus, Role
from z4sql.access.tls import TlsFiles, channel_credentials
from z4sql.proto.message_types import get_response_type
from z4sql.proto.rpcs import DECLARATIONS, Rpc
from z4sql.server.rpc.auth import AUTHORIZATION, FORWARDED, NAMESPACE_KEYS, Metadata
from z4sql.server.rpc.authors import encode_author, read_author
from z4sql.server.rpc.clients import encode_client
from z4sql.server.rpc.errors import OUTCOME_UNKNOWN, CallError, from_raft, no_leader, upgrade_incomplete
from z4sql.server.rpc.methods import CLUSTER_ID, AuthorizedContext, CallHeaders, Context, identify_client
from z4sql.tasks._pb import command_pb2

TIMEOUT_S: Final = 10.0
"""Timeout for calls whose client set no deadline, in seconds."""
_WAIT_S: Final = 5.0
"""Maximum time to wait for a leader, in seconds."""
_RESPONSE_MARGIN_S: Final = 0.8
_POLL_S: Final = 0.25
_MIN_CALL_S: Final = 0.05
_OUTDATED_S: Final = 3_600.0
"""How long a channel stays open after its certificates were replaced, in seconds."""
_CHANNEL: Final = (
    ("grpc.enable_http_proxy", 0),
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 2_000),
    ("grpc.http2.ping_timeout_ms", 2_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_receive_message_length", 64 << 20),
    ("grpc.max_send_message_length", 64 << 20),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.enable_retries", 0),
    ("grpc.use_local_subchannel_pool", 1),  # Otherwise all channels to one address share a connection.
    ("grpc.service_config", json.dumps({"methodConfig": []})),
)


@dataclass(slots=True, frozen=True)
class LeaderAddress:
    """The address of the current leader's service port.

    `service_address` is empty until the leader's registration has been replicated to this peer. `local` is
    True if this peer is the leader and is ready to execute calls.
    """

    service_address: str
    local: bool


class AppliedState(Protocol):
    """The part of `z4sql.server.cluster.peer_state.PeerState` that `Leadership` reads."""

    def applied_index(self) -> int: ...

    def get_service_address(self, name: str) -> str:
        """Return the registered service address of peer `name`, or an empty string if it is unknown."""


class Leadership:
    """Tracks which peer is the leader, and keeps the channels to the other peers' service ports."""

    def __init__(self, host: Host, state: AppliedState, dialer: Dialer) -> None:
        self._host = host
        self._state = state
        self._dialer = dialer
        self._channels: dict[tuple[str, str], grpc.aio.Channel] = {}
        self._changed = asyncio.Event()
        self._leader_since_index: int | None = None
        """The log index that this peer must apply before it acts as the leader, or None if it is not one."""
        self._has_started = False
        """True if `begin` was called since this peer's last election or `restart`."""
        self.inherited_write_us = 0
        """The cluster time of the last write before this peer last became the leader, or 0 if it had none."""
        self._term = 0
        self._outdated: set[grpc.aio.Channel] = set()
        """Channels that were opened with certificates that have since been replaced.

        They stay open for a while, so that calls in flight can finish.
        """
        host.on_role_change(self._on_role_change)

    @property
    def is_ready_leader(self) -> bool:
        """True if this peer can execute calls: it is the leader, has caught up and knows the cluster time."""
        return self._has_started and self.is_caught_up

    @property
    def is_caught_up(self) -> bool:
        """True if this peer is the leader and has applied all entries that earlier leaders committed.

        A leader must reach this point before it assigns timestamps to commands, because new timestamps must
        not be earlier than any that are already in the log.
        """
        return (
            self._leader_since_index is not None and self._state.applied_index() >= self._leader_since_index
        )

    def begin(self, inherited_write_us: int) -> None:
        """Record that this peer knows the cluster time and can accept writes as the leader.

        See `z4sql.server.cluster.clock_sync`.
        """
        self._has_started = True
        self.inherited_write_us = inherited_write_us
        self._changed.set()

    def restart(self) -> None:
        """Stop executing calls until the entries in the log have been applied and `begin` is called again."""
        if not self.is_elected:
            return

        status = self._host.status()
        if status is not None:
            self._leader_since_index = status.last_index
            self._has_started = False

    @property
    def is_elected(self) -> bool:
        """True if this peer is the Raft leader, even if it has not applied all entries yet."""
        return self._leader_since_index is not None

    def current(self) -> LeaderAddress | None:
        """Return the leader that is known to this peer, or None if there is none."""
        member = self._host.leader()
        if member is None:
            return None
        return LeaderAddress(self._state.get_service_address(member.name), self.is_ready_leader)

    async def wait(self, timeout_s: float) -> LeaderAddress | None:
        """Wait until a leader is known and can be called, and return its address.

        Return None if that does not happen within `timeout_s` seconds.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while True:
            leader = self.current()
            if leader is not None:
                if leader.local:
                    return leader
                # If this peer is elected but not ready, it waits instead of calling its own address.
                if leader.service_address and not self.is_elected:
                    return leader

            left_s = deadline - loop.time()
            if left_s <= 0:
                return None

            self._changed.clear()
            try:
                # Poll, because registrations and applied entries do not cause a role change.
                await asyncio.wait_for(self._changed.wait(), min(left_s, 0.05))
            except TimeoutError:
                continue

    def channel_to(self, name: str) -> grpc.aio.Channel | None:
        """Return the channel to peer `name`, or None if the peer has not registered its address."""
        address = self._state.get_service_address(name)
        return self.channel(address) if address else None

    def channel(self, address: str, user_name: str = "") -> grpc.aio.Channel:
        """Return the gRPC channel to `address` that carries the calls of the user `user_name`.

        If `user_name` is empty, a shared channel is returned. Each user gets a separate channel because the
        calls on a connection share its flow control and its limit on unsent responses.
        """
        if self._dialer.has_changed():
            for previous in self._channels.values():
                self._outdated.add(previous)
                asyncio.get_running_loop().call_later(_OUTDATED_S, self._close_outdated, previous)
            self._channels.clear()

        channel = self._channels.get((address, user_name))
        if channel is None:
            channel = self._dialer.dial(address, self._host.cluster_id)
            self._channels[address, user_name] = channel
        return channel

    def _close_outdated(self, channel: grpc.aio.Channel) -> None:
        if channel in self._outdated:
            self._closing = asyncio.create_task(channel.close())
            self._outdated.remove(channel)

    async def close(self) -> None:
        for channel in (*self._channels.values(), *self._outdated):
            await channel.close()
        self._outdated.clear()

    def _on_role_change(self, status: ReplicaStatus) -> None:
        if status.role is not Role.LEADER:
            self._leader_since_index = None
            self._has_started = False
        elif self._leader_since_index is None or status.term != self._term:
            # This peer has just been elected.
            self._leader_since_index = status.last_index
            self._has_started = False
        self._term = status.term
        self._changed.set()


def leadership_moved() -> CallError:
    """Return the retryable error for a stream that is closed because the leader changed."""
    return CallError(
        StatusCode.UNAVAILABLE,
        "stream closed because the leader changed. Reconnect to continue",
        reason="LEADERSHIP_MOVED",
        retry_ms=50,
    )


def broken_stream() -> CallError:
    """Return the retryable error for a forwarded stream whose connection to the leader failed."""
    return CallError(
        StatusCode.UNAVAILABLE,
        "stream closed because the connection to the leader was lost. Reconnect to continue",
        reason="LEADER_LOST",
        retry_ms=50,
    )


def change_outcome_unknown() -> CallError:
    """Return the DEADLINE_EXCEEDED error for a change whose outcome is unknown."""
    return CallError(
        StatusCode.DEADLINE_EXCEEDED,
        "the outcome of the change is unknown. Check whether it was applied, or retry with the same "
        "request_id",
        reason=OUTCOME_UNKNOWN,
    )


def time_left_s(context: CallHeaders) -> float:
    """Return the seconds until the caller's deadline, capped at `TIMEOUT_S`, which is also the default."""
    left_s = context.time_remaining()
    return TIMEOUT_S if left_s is None else min(left_s, TIMEOUT_S)


def limit_wait_s(timeout_s: float) -> float:
    """Return how long a call that has `timeout_s` left may wait for a leader.

    The rejection must reach the client before its deadline. Otherwise, the client cannot know that nothing
    was executed, and has no time to try another peer.
    """
    return max(timeout_s - _RESPONSE_MARGIN_S, timeout_s / 2)


def is_forwarded(context: CallHeaders) -> bool:
    """Return True if another peer forwarded the call because it considers this peer the leader."""
    return FORWARDED in dict(context.invocation_metadata() or ())


def is_printable_ascii(value: str | bytes) -> bool:
    """Return True if `value` is a printable ASCII string, as gRPC metadata requires."""
    return isinstance(value, str) and value.isascii() and value.isprintable()


class LeaderResponse(NamedTuple):
    """The leader's encoded response and the address of its service port."""

    data: bytes
    address: str


class Forwarding:
    """Routes the calls that this peer receives to the leader."""

    def __init__(self, host: Host, leadership: Leadership) -> None:
        self._host = host
        self._leadership = leadership

    @property
    def is_ready_leader(self) -> bool:
        """True if this peer is the leader and is ready to execute calls. See `Leadership.is_ready_leader`."""
        return self._leadership.is_ready_leader

    @property
    def own_address(self) -> str:
        """This peer's service address while it is the leader.

        The value is an empty string if this peer is not the leader or has not yet published its address.
        """
        leader = self._leadership.current()
        return leader.service_address if leader is not None and leader.local else ""

    async def forward(self, rpc: Rpc, data: bytes, context: Context) -> bytes | None:
        """Forward a call with the timeout that `rpc` declares. See `unary`.

        If the response has the field ``forwarded_to``, it is set to the leader's address.
        """
        response = await self.unary(rpc, data, context, rpc.declaration.timeout_s)
        if response is None:
            return None

        kind: Any = get_response_type(rpc)
        if "forwarded_to" not in kind.DESCRIPTOR.fields_by_name:
            return response.data

        # Concatenating two encoded messages merges their fields.
        suffix: bytes = kind(forwarded_to=response.address).SerializeToString()
        return response.data + suffix

    async def run_on_leader[Q: Message, R: Message](
        self, rpc: Rpc, handler: Callable[[Q, Context], Awaitable[R]], request: Q, context: Context
    ) -> R:
        """Call `rpc` from within this peer: run `handler` if this peer is the leader, or else `forward`."""
        data = await self.forward(rpc, request.SerializeToString(), context)
        if data is None:
            return await handler(request, context)
        return cast("R", get_response_type(rpc).FromString(data))

    async def unary(
        self, path: str, data: bytes, context: Context, timeout_s: float | None = TIMEOUT_S
    ) -> LeaderResponse | None:
        """Forward a client's unary call to the leader.

        Args:
            path: The path of the RPC.
            data: The encoded request.
            context: The context of the client's call.
            timeout_s: The timeout if the client set no deadline. None means no limit.

        Returns:
            The leader's response, or None if this peer is the leader and must execute the call itself.

        Raises:
            CallError: The leader's error; UNAVAILABLE if there is no leader or the call was already
                forwarded; or DEADLINE_EXCEEDED if the connection failed after the call was sent.
        """
        if self._must_execute(context):
            return None

        left_s = context.time_remaining()
        if left_s is not None:
            timeout_s = left_s

        user_name = context.admitted.user_name if isinstance(context, AuthorizedContext) else ""
        metadata = _metadata(context)
        if DECLARATIONS[path].audit:
            metadata = (*metadata, *encode_author(read_author(context)))

        try:
            return await self.call_leader(path, data, timeout_s, metadata, user_name=user_name)
        except CallError as problem:
            if problem.is_lost:
                raise change_outcome_unknown() from None
            raise problem from None

    async def call_leader(
        self,
        path: str,
        data: bytes,
        timeout_s: float | None,
        metadata: Metadata = (),
        *,
        user_name: str = "",
        wait_s: float = _WAIT_S,
        on_leader: Callable[[], None] = lambda: None,
    ) -> LeaderResponse | None:
        """Send a request to the leader, without retrying.

        Args:
            path: The path of the RPC.
            data: The encoded request.
            timeout_s: The total timeout, including the wait for a leader. None means no limit.
            metadata: Additional request headers.
            user_name: Selects the connection, as in `Leadership.channel`.
            wait_s: The maximum time to wait for a leader.
            on_leader: Called once a leader is known, before anything is sent.

        Returns:
            The leader's response, or None if this peer is the leader.

        Raises:
            CallError: The leader's error, or UNAVAILABLE if there is no leader. `CallError.is_lost` is set if
                the connection failed and the outcome is unknown.
        """
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        if timeout_s is not None:
            wait_s = min(limit_wait_s(timeout_s), wait_s)

        leader = await self._leadership.wait(wait_s)
        if leader is None:
            raise no_leader()
        on_leader()
        if leader.local:
            return None

        call = self._leadership.channel(leader.service_address, user_name).unary_unary(path)
        left_s: float | None = None
        if timeout_s is not None:
            waited_s = loop.time() - started_s
            left_s = max(_MIN_CALL_S, timeout_s - waited_s)

        try:
            response: bytes = await call(data, timeout=left_s, metadata=((FORWARDED, "1"), *metadata))
        except grpc.aio.AioRpcError as error:
            if error.code() is StatusCode.UNIMPLEMENTED:
                raise upgrade_incomplete(path) from None
            raise CallError.from_forwarded(error) from None
        return LeaderResponse(response, leader.service_address)

    async def stream(self, path: str, context: Context) -> bool:
        """Relay a streaming call between the client and the leader until the stream closes.

        Returns:
            True if the call was relayed, or False if this peer is the leader and must serve the call itself.
        """
        if self._must_execute(context):
            return False

        leader = await self._leadership.wait(_WAIT_S)
        if leader is None:
            raise no_leader()
        if leader.local:
            return False

        open_stream = self._leadership.channel(leader.service_address).stream_stream(path)
        call = open_stream(metadata=((FORWARDED, "1"), *_metadata(context)))
        await self._relay(context, call, leader.service_address)
        return True

    async def _relay(self, context: Context, call: grpc.aio.StreamStreamCall, address: str) -> None:
        """Copy messages in both directions between a client and the leader at `address`.

        A second task sends the client's messages, and a third one watches for a change of leader. Each of
        them stops the relay by canceling `call`.
        """

        def cancel_if_rejected(ended: asyncio.Task[None]) -> None:
            # A message that this peer rejects is not forwarded. Cancel the call, or both the leader and the
            # client would keep waiting.
            if _find_send_error(ended) is not None:
                call.cancel()

        sending = call_task(_send(context, call))
        sending.add_done_callback(cancel_if_rejected)
        watching = asyncio.create_task(self._watch(address, call))

        try:
            while (response := await call.read()) is not grpc.aio.EOF:
                await context.write(response)
            if await call.code() is not StatusCode.OK:
                raise broken_stream()
        except grpc.aio.AioRpcError as error:
            problem = CallError.from_forwarded(error)
            if problem.is_lost:
                # gRPC reports INTERNAL if the other side closes a stream during a write.
                problem = broken_stream()
            raise _find_send_error(sending) or problem from None
        except asyncio.CancelledError:
            send_error = _find_send_error(sending)
            if send_error is not None:
                raise send_error from None

            has_leader_changed = watching.done() and not watching.cancelled()
            if call.cancelled() and has_leader_changed:
                raise leadership_moved() from None
            raise
        finally:
            sending.cancel()
            watching.cancel()
            call.cancel()

    async def find[T](
        self, read: Callable[[], T], context: CallHeaders, *, linearizable: bool, allow_stale: bool
    ) -> T:
        """Call `read` to look up an object in the local replica, and return the result.

        The local replica may lack recent writes. If `read` raises NOT_FOUND, this method therefore catches up
        with the leader and calls `read` once more. If `linearizable` is True, it catches up first instead.

        Raises:
            CallError: The error from `read`, or UNAVAILABLE if this peer cannot confirm that it is up to
                date. NOT_FOUND is raised only after catching up, or after trying to if `allow_stale` is True.
        """
        if not linearizable:
            try:
                return read()
            except CallError as error:
                if error.code is not StatusCode.NOT_FOUND:
                    raise

        if allow_stale:
            # The other half of the time remains for the response.
            with suppress(RaftError):
                await self._host.barrier(time_left_s(context) / 2)
        else:
            await self.catch_up(context)
        return read()

    async def catch_up(self, context: CallHeaders) -> None:
        """Wait until this peer has applied all writes that were acknowledged before this call.

        Raises:
            CallError: If no leader confirms the read in time.
        """
        try:
            await self._host.barrier(time_left_s(context))
        except RaftError as error:
            raise from_raft(error) from None

    async def execute_change(self, make: Callable[[], bytes], context: Context, call: bytes = b"") -> bytes:
        """Execute a command that a client has requested, so that the history names its author.

        ``call`` identifies a bulk call, whose commands share one row. See `execute` for the rest.
        """
        author = read_author(context)
        author.call = call
        # Concatenating two encoded messages merges their fields.
        suffix = command_pb2.Command(author=author).SerializeToString()
        return await self.execute(lambda: make() + suffix, time_left_s(context))

    async def execute(self, make: Callable[[], bytes], timeout_s: float) -> bytes:
        """Propose a command on this peer, which must be the leader, and wait until it is applied.

        Args:
            make: Builds the encoded command.
            timeout_s: How long to wait for the result, in seconds.

        Returns:
            The state machine's result.

        Raises:
            CallError: DEADLINE_EXCEEDED if the outcome is unknown. If the command was rejected, the code is
                UNAVAILABLE or another one from `from_raft`.
        """
        applied: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

        def done(result: bytes | RaftError) -> None:
            if applied.done():
                return
            if isinstance(result, bytes):
                applied.set_result(result)
            else:
                applied.set_exception(from_raft(result))

        if not self._leadership.is_ready_leader:
            raise no_leader()
        try:
            self._host.propose(make(), done)
        except NotAccepted as error:
            raise from_raft(error) from None

        try:
            async with asyncio.timeout(timeout_s):
                return await applied
        except TimeoutError:
            raise change_outcome_unknown() from None

    def _must_execute(self, context: Context) -> bool:
        """Return True if this peer is the leader and must execute the call.

        Raises:
            CallError: UNAVAILABLE if the call was forwarded here but this peer is not the leader.
        """
        if self._leadership.is_ready_leader:
            return True
        if is_forwarded(context):
            raise no_leader()
        return False

    async def _watch(self, address: str, call: grpc.aio.StreamStreamCall) -> None:
        """Cancel `call` as soon as the leader is no longer the peer at `address`."""
        while True:
            await asyncio.sleep(_POLL_S)
            leader = self._leadership.current()
            # An empty address proves nothing, because the leader's registration may not have arrived yet.
            has_moved = leader is not None and leader.service_address not in ("", address)
            if self._leadership.is_elected or has_moved:
                call.cancel()
                return


def _find_send_error(sending: asyncio.Task[None]) -> CallError | None:
    """Return the `CallError` that stopped `sending`, the task that relays a client's messages to the leader.

    Return None if the task is still running or stopped for another reason.
    """
    if not sending.done() or sending.cancelled():
        return None

    error = sending.exception()
    return error if isinstance(error, CallError) else None


async def _send(context: Context, call: grpc.aio.StreamStreamCall) -> None:
    # The task that reads from the call reports its failures.
    with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
        while (data := await context.read()) is not grpc.aio.EOF:
            await call.write(data)
        await call.done_writing()


def _metadata(context: Context) -> Metadata:
    """Return the headers to forward to the leader, which name the call's client and its namespace.

    Values that are not printable ASCII are omitted. They can arrive in HTTP headers, but gRPC cannot send
    them. Handlers that need the namespace reject such values.
    """
    headers = context.invocation_metadata() or ()
    namespaces = [
        (key, value) for key, value in headers if key in NAMESPACE_KEYS and is_printable_ascii(value)
    ]
    return (*namespaces, *encode_client(identify_client(context)))


class Dialer:
    """Opens gRPC channels to other peers.

    Args:
        tls: The TLS files, which may be replaced at run time, or None for plaintext.
        token: Returns the peer token, or an empty string if there is none.

    Raises:
        OSError: If a TLS file cannot be read.
    """

    def __init__(self, tls: TlsFiles | None = None, token: Callable[[], str] = lambda: "") -> None:
        self._tls = tls
        self._fingerprint = None if tls is None else tls.fingerprint()
        self._credentials = None if tls is None else channel_credentials(tls)
        self._token = token
        self.authenticator: PeerAuthenticator | None = None
        """If set, restricts connections to peers whose certificates were authenticated on the peer port.

        Calls between peers include the secret peer token. Without this restriction, the token could be sent
        to a client whose certificate was issued by the same CA.
        """
        self._pinned: frozenset[bytes] | None = None

    def has_changed(self) -> bool:
        """Return True if the TLS files or the trusted peer certificates have changed since the last call."""
        if self._tls is None:
            return False

        try:
            fingerprint = self._tls.fingerprint()
            pinned = self._peer_certificates()
            if fingerprint == self._fingerprint and pinned == self._pinned:
                return False
            self._credentials = channel_credentials(self._tls, pinned)
        except OSError:
            # A file can be missing briefly while it is replaced. The listeners log it if it stays missing.
            return False

        self._fingerprint = fingerprint
        self._pinned = pinned
        return True

    def _peer_certificates(self) -> frozenset[bytes] | None:
        peers = self.authenticator
        if peers is None or not peers.secrets:
            return None
        return frozenset(peers.certificates.values())

    def dial(self, address: str, cluster_id: str = "") -> grpc.aio.Channel:
        """Open a gRPC channel to the peer at `address`.

        If `cluster_id` is given, it is sent with every call, so that a peer of a different cluster rejects
        the call.
        """
        interceptors = (_UnaryToken(self._token, cluster_id), _StreamToken(self._token, cluster_id))
        if self._credentials is None:
            return grpc.aio.insecure_channel(address, options=_CHANNEL, interceptors=interceptors)
        return grpc.aio.secure_channel(
            address, self._credentials, options=_CHANNEL, interceptors=interceptors
        )


class _Token:
    """The base of the interceptors that add the peer token and the cluster ID to each outgoing call."""

    def __init__(self, token: Callable[[], str], cluster_id: str) -> None:
        self._token = token
        self._cluster = ((CLUSTER_ID, cluster_id),) if cluster_id else ()

    def _with_token(self, details: Any) -> Any:
        metadata = (*(details.metadata or ()), *self._cluster)
        if token := self._token():
            metadata = (*metadata, (AUTHORIZATION, f"Bearer {token}"))
        return details._replace(metadata=metadata)


class _UnaryToken(_Token, grpc.aio.UnaryUnaryClientInterceptor):  # type: ignore[misc]  # grpc carries no types
    async def intercept_unary_unary(self, continuation: Any, details: Any, request: Any) -> Any:
        return await continuation(self._with_token(details), request)


class _StreamToken(_Token, grpc.aio.StreamStreamClientInterceptor):  # type: ignore[misc]  # as above
    async def intercept_stream_stream(self, continuation: Any, details: Any, requests: Any) -> Any:
        async def read_requests() -> AsyncIterator[bytes]:
            # If an intercepted call fails, gRPC abandons the task that reads its requests, and asyncio would
            # log that task as an error.
            reading = asyncio.current_task()
            assert reading is not None
            call.add_done_callback(lambda _: reading.cancel())
            async for request in requests:
                yield request

        call = await continuation(self._with_token(details), read_requests())
        return call
