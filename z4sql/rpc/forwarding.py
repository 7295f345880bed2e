"""Who leads, and how a call that only the leader can carry out gets there.

A peer that does not lead passes a call on once, with the caller's metadata; the leader carries it out. What
`Forwarding.unary` and `Forwarding.ask` raise tells nothing done from perhaps done.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol, TypeVar

import grpc
from grpc import StatusCode

from h2rpc.read_scheduler import call_task
from raftcore import Host, Member, NotAccepted, PeerAuthenticator, RaftError, ReplicaStatus, Role
from z4sql.access.tls import TlsFiles, channel_credentials
from z4sql.rpc.auth import AUTHORIZATION, FORWARDED, NAMESPACE_KEYS, Metadata
from z4sql.rpc.errors import OUTCOME_UNKNOWN, CallError, from_raft, no_leader, old_members
from z4sql.rpc.methods import CLUSTER_ID, CallHeaders, Context, Guarded

T = TypeVar("T")

TIMEOUT_S: Final = 10.0
"""For calls whose clients set no deadline."""
_WAIT_S: Final = 5.0
"""For somebody to lead."""
_POLL_S: Final = 0.25
_CALL_S_MIN: Final = 0.05
_OUTDATED_S: Final = 3_600.0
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
    """``service_address`` is empty while the leader's registration is not yet known here."""

    member: Member
    service_address: str
    local: bool


class ReplicatedState(Protocol):
    """The part of `z4sql.cluster.peer_state.PeerState` that `Leadership` reads."""

    def applied_index(self) -> int: ...

    def service_address_of(self, name: str) -> str:
        """Return the registered service address of peer `name`, or an empty string if it is unknown."""


class Leadership:
    """Tracks which peer is the leader, and keeps the channels to the other peers' service ports."""

    def __init__(self, host: Host, state: ReplicatedState, dialer: Dialer) -> None:
        self._host = host
        self._state = state
        self._dialer = dialer
        self._channels: dict[tuple[str, str], grpc.aio.Channel] = {}
        self._changed = asyncio.Event()
        self._leads_from: int | None = None
        self._has_begun = False
        self._term = 0
        self._outdated: set[grpc.aio.Channel] = set()
        """Channels whose certificates have been replaced. They stay open so that their calls can finish."""
        host.on_role_change(self._on_role_change)

    @property
    def leads(self) -> bool:
        """Whether this peer leads, `is_caught_up`, and knows the time: then it carries calls out."""
        return self._has_begun and self.is_caught_up

    @property
    def is_caught_up(self) -> bool:
        """Whether this peer was elected and has applied all that earlier leaders committed.

        Only then does it know the newest stamp in the log, behind which its own must not fall.
        """
        return self._leads_from is not None and self._state.applied_index() >= self._leads_from

    def begin(self) -> None:
        """This peer knows the time (`z4sql.cluster.clock_sync`)."""
        self._has_begun = True
        self._changed.set()

    @property
    def elected(self) -> bool:
        """Whether this peer was elected, perhaps without having applied everything yet."""
        return self._leads_from is not None

    def current(self) -> LeaderAddress | None:
        """The leader as this peer knows it."""
        member = self._host.leader()
        if member is None:
            return None
        return LeaderAddress(member, self._state.service_address_of(member.name), self.leads)

    async def wait(self, timeout_s: float) -> LeaderAddress | None:
        """The leader, once it is known and can be reached; None when ``timeout_s`` is over."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while True:
            leader = self.current()
            if leader is not None and (leader.local or (leader.service_address and not self.elected)):
                return leader
            left_s = deadline - loop.time()
            if left_s <= 0:
                return None
            self._changed.clear()
            try:
                # Registrations and applied entries arrive without a change of role: look now and then.
                await asyncio.wait_for(self._changed.wait(), min(left_s, 0.05))
            except TimeoutError:
                continue

    def channel_to(self, name: str) -> grpc.aio.Channel | None:
        """Return the channel to peer `name`, or None if the peer has not registered its address."""
        address = self._state.service_address_of(name)
        return self.channel(address) if address else None

    def channel(self, address: str, user_name: str = "") -> grpc.aio.Channel:
        """Return the channel to `address` for the calls of a user, or the shared channel if none is given.

        A peer divides its time among connections. If users shared one, the expensive calls of one user would
        delay the calls of all others.
        """
        if self._dialer.has_changed():
            for former in self._channels.values():
                self._outdated.add(former)
                asyncio.get_running_loop().call_later(_OUTDATED_S, self._end, former)
            self._channels.clear()
        channel = self._channels.get((address, user_name))
        if channel is None:
            channel = self._channels[address, user_name] = self._dialer.dial(address, self._host.cluster_id)
        return channel

    def _end(self, channel: grpc.aio.Channel) -> None:
        if channel in self._outdated:
            self._ending = asyncio.create_task(channel.close())
            self._outdated.remove(channel)

    async def close(self) -> None:
        for channel in (*self._channels.values(), *self._outdated):
            await channel.close()
        self._outdated.clear()

    def _on_role_change(self, status: ReplicaStatus) -> None:
        if status.role is not Role.LEADER:
            self._leads_from = None
            self._has_begun = False
        elif self._leads_from is None or status.term != self._term:
            self._leads_from = status.last_index
            self._has_begun = False
        self._term = status.term
        self._changed.set()


def moved() -> CallError:
    return CallError(
        StatusCode.UNAVAILABLE,
        "leadership moved: connect again",
        reason="LEADERSHIP_MOVED",
        retry_ms=50,
    )


def broken_stream() -> CallError:
    return CallError(
        StatusCode.UNAVAILABLE,
        "the stream to the leader broke: connect again",
        reason="LEADER_LOST",
        retry_ms=50,
    )


def undecided_change() -> CallError:
    return CallError(
        StatusCode.DEADLINE_EXCEEDED,
        "the outcome is unknown: look, or retry with the same request_id",
        reason=OUTCOME_UNKNOWN,
    )


def time_left(context: CallHeaders) -> float:
    """Seconds until the caller's deadline, or ours when it has none."""
    left_s = context.time_remaining()
    return TIMEOUT_S if left_s is None else min(left_s, TIMEOUT_S)


def is_forwarded(context: CallHeaders) -> bool:
    """Whether another peer passed the call on to this one, which it took for the leader."""
    return any(key == FORWARDED for key, _ in context.invocation_metadata() or ())


def is_plain(value: str | bytes) -> bool:
    """Whether gRPC's metadata can carry ``value``: printable ASCII."""
    return isinstance(value, str) and value.isascii() and value.isprintable()


class LeaderAnswer(NamedTuple):
    """What the leader answered, and where its clients reach it."""

    data: bytes
    address: str


class Forwarding:
    """The one way to the leader, for a call that came to this peer."""

    def __init__(self, host: Host, leadership: Leadership) -> None:
        self._host = host
        self._leadership = leadership

    @property
    def leads(self) -> bool:
        """See `Leadership.leads`."""
        return self._leadership.leads

    @property
    def own_address(self) -> str:
        """Where clients reach this peer, when it leads and that is known."""
        leader = self._leadership.current()
        return leader.service_address if leader is not None and leader.local else ""

    async def unary(
        self, path: str, data: bytes, context: Context, timeout_s: float | None = TIMEOUT_S
    ) -> LeaderAnswer | None:
        """Pass a call on; None when this peer leads and must carry it out itself.

        ``timeout_s`` is for callers that set no deadline; None: as long as it takes.

        :raises CallError: as the leader said; UNAVAILABLE when there is none, or it was passed on already;
            that the outcome is unknown when the connection failed while the leader had the call.
        """
        if self._leads_for(context):
            return None
        left_s = context.time_remaining()
        timeout_s = timeout_s if left_s is None else left_s
        user_name = context.admitted.user_name if isinstance(context, Guarded) else ""
        try:
            return await self.ask(path, data, timeout_s, _metadata(context), user_name=user_name)
        except CallError as problem:
            raise undecided_change() if problem.is_lost else problem from None

    async def ask(
        self,
        path: str,
        data: bytes,
        timeout_s: float | None,
        metadata: Metadata = (),
        *,
        user_name: str = "",
        wait_s: float = _WAIT_S,
        on_led: Callable[[], None] = lambda: None,
    ) -> LeaderAnswer | None:
        """Ask whoever leads within ``wait_s``, once; None when that is this peer.

        ``on_led`` is called when somebody does, before anything is sent. ``user_name`` selects the
        connection, as in `Leadership.channel`.

        :raises CallError: as the leader said, or ``is_lost``; UNAVAILABLE when there is none.
        """
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        leader = await self._leadership.wait(wait_s if timeout_s is None else min(timeout_s, wait_s))
        if leader is None:
            raise no_leader()
        on_led()
        if leader.local:
            return None
        call = self._leadership.channel(leader.service_address, user_name).unary_unary(path)
        left_s = None if timeout_s is None else max(_CALL_S_MIN, timeout_s - (loop.time() - begun_s))
        try:
            answer: bytes = await call(data, timeout=left_s, metadata=((FORWARDED, "1"), *metadata))
        except grpc.aio.AioRpcError as error:
            if error.code() is StatusCode.UNIMPLEMENTED:
                raise old_members(f"there is no {path}") from None
            raise CallError.passed_on(error) from None
        return LeaderAnswer(answer, leader.service_address)

    async def stream(self, path: str, context: Context) -> bool:
        """Forward a stream to the leader until it ends. Return False if this peer is the leader."""
        if self._leads_for(context):
            return False
        leader = await self._leadership.wait(_WAIT_S)
        if leader is None:
            raise no_leader()
        if leader.local:
            return False
        call = self._leadership.channel(leader.service_address).stream_stream(path)(
            metadata=((FORWARDED, "1"), *_metadata(context))
        )
        sending = call_task(_send(context, call))
        # What is refused here is not passed on: the leader would wait for it, and so would the client.
        sending.add_done_callback(lambda ended: _refusal(ended) is None or call.cancel())
        watching = asyncio.create_task(self._watch(leader.service_address, call))
        try:
            while (answer := await call.read()) is not grpc.aio.EOF:
                await context.write(answer)
            if await call.code() is not StatusCode.OK:
                raise broken_stream()
        except grpc.aio.AioRpcError as error:
            problem = CallError.passed_on(error)
            # gRPC's own word for a stream that its other end ended amid a write is INTERNAL.
            raise _refusal(sending) or (broken_stream() if problem.is_lost else problem) from None
        except asyncio.CancelledError:
            if (refusal := _refusal(sending)) is not None:
                raise refusal from None
            if not call.cancelled() or watching.cancelled() or not watching.done():
                raise
            raise moved() from None
        finally:
            sending.cancel()
            watching.cancel()
            call.cancel()
        return True

    async def find(self, read: Callable[[], T], context: CallHeaders) -> T:
        """What ``read`` finds in this peer's state, which may lack what was acknowledged a moment ago.

        :raises CallError: as ``read`` does; NOT_FOUND only once this peer has all that the cluster has, and
            UNAVAILABLE while nobody can say so.
        """
        try:
            return read()
        except CallError as error:
            if error.code is not StatusCode.NOT_FOUND:
                raise
        await self.catch_up(context)
        return read()

    async def catch_up(self, context: CallHeaders) -> None:
        """Wait until this peer has all that was acknowledged before. :raises CallError: nobody can say so."""
        try:
            await self._host.barrier(time_left(context))
        except RaftError as error:
            raise from_raft(error) from None

    async def carry_out(self, make: Callable[[], bytes], timeout_s: float) -> bytes:
        """Replicate the command of ``make`` from here; the machine's result.

        :raises CallError: UNAVAILABLE when nothing was done, DEADLINE_EXCEEDED when that is not known.
        """
        applied: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

        def done(result: bytes | RaftError) -> None:
            if applied.done():
                return
            if isinstance(result, bytes):
                applied.set_result(result)
            else:
                applied.set_exception(from_raft(result))

        if not self._leadership.leads:
            raise no_leader()
        try:
            self._host.propose(make(), done)
        except NotAccepted as error:
            raise from_raft(error) from None
        try:
            async with asyncio.timeout(timeout_s):
                return await applied
        except TimeoutError:
            raise undecided_change() from None

    def _leads_for(self, context: Context) -> bool:
        """Whether this peer leads. :raises CallError: when not, though another one thought so."""
        if self._leadership.leads:
            return True
        if is_forwarded(context):
            raise no_leader()
        return False

    async def _watch(self, address: str, call: grpc.aio.StreamStreamCall) -> None:
        """End ``call`` when another peer leads."""
        while True:
            await asyncio.sleep(_POLL_S)
            leader = self._leadership.current()
            if self._leadership.elected or (
                leader is not None and leader.service_address not in ("", address)
            ):
                call.cancel()
                return


def _refusal(sending: asyncio.Task[None]) -> CallError | None:
    """Why what the client said is not passed on, if it is not."""
    error = sending.exception() if sending.done() and not sending.cancelled() else None
    return error if isinstance(error, CallError) else None


async def _send(context: Context, call: grpc.aio.StreamStreamCall) -> None:
    # What goes wrong with the call shows where it is read.
    with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
        while (data := await context.read()) is not grpc.aio.EOF:
            await call.write(data)
        await call.done_writing()


def _metadata(context: Context) -> Metadata:
    """What goes with a call. Over HTTP come values that gRPC does not carry: who heeds them, refuses them."""
    named = (pair for pair in context.invocation_metadata() or () if pair[0] in NAMESPACE_KEYS)
    return tuple((key, value) for key, value in named if is_plain(value))


class Dialer:
    """Makes channels to other peers: in plain text without ``tls``, whose files may be replaced.

    ``token`` answers the peers' token, empty where there is none.

    :raises OSError: a file cannot be read.
    """

    def __init__(self, tls: TlsFiles | None = None, token: Callable[[], str] = lambda: "") -> None:
        self._tls = tls
        self._mark = None if tls is None else tls.mark()
        self._credentials = None if tls is None else channel_credentials(tls)
        self._token = token
        self.authenticator: PeerAuthenticator | None = None
        """If set, only the certificates of peers that have authenticated on the peer port are trusted.

        Calls carry the peer token, so they must not reach a client that has a certificate of the same CA."""
        self._pinned: frozenset[bytes] | None = None

    def has_changed(self) -> bool:
        """Return True if the files or the trusted certificates have changed since the last call."""
        if self._tls is None:
            return False
        try:
            mark, pinned = self._tls.mark(), self._peer_certificates()
            if mark == self._mark and pinned == self._pinned:
                return False
            self._credentials = channel_credentials(self._tls, pinned)
        except OSError:
            # One may be missing for a moment; the listeners say so if it stays away.
            return False
        self._mark, self._pinned = mark, pinned
        return True

    def _peer_certificates(self) -> frozenset[bytes] | None:
        peers = self.authenticator
        if peers is None or peers.allows_unauthenticated or not peers.secrets:
            return None
        return frozenset(peers.certificates.values())

    def dial(self, address: str, cluster_id: str = "") -> grpc.aio.Channel:
        """Open a channel. If `cluster_id` is given, a peer of another cluster rejects its calls."""
        interceptors = (_UnaryToken(self._token, cluster_id), _StreamToken(self._token, cluster_id))
        if self._credentials is None:
            return grpc.aio.insecure_channel(address, options=_CHANNEL, interceptors=interceptors)
        return grpc.aio.secure_channel(
            address, self._credentials, options=_CHANNEL, interceptors=interceptors
        )


class _Token:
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
        return await continuation(self._with_token(details), requests)
