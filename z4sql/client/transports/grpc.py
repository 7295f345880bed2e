"""The transport that sends calls over asyncio gRPC channels."""

import asyncio
import json
from collections import Counter
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import grpc
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from z4sql.client.access import Metadata, Tls, read_tls_files, stat_tls_files
from z4sql.client.errors import Closed, Code
from z4sql.client.runtime.forks import claim_grpc
from z4sql.client.runtime.loops import read_in_thread
from z4sql.client.transports.base import AttemptFailed

OPTIONS = (
    # Connect to peers directly, because a proxy in the environment is meant for web traffic.
    ("grpc.enable_http_proxy", 0),
    # An idle consumer leaves a frozen peer after the sum of these two durations.
    ("grpc.keepalive_time_ms", 7_000),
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
    # A new channel must be able to reach another peer behind the same load balancer or name.
    ("grpc.use_local_subchannel_pool", 1),
    (
        "grpc.service_config",
        json.dumps({"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": True}}]}),
    ),
)
_RACE_INTERVAL_S = 1.0
_DETAILS_KEY = "grpc-status-details-bin"
"""The trailer that is present in errors from a peer, and absent in errors that gRPC generates."""
_STATUS_DETAILS_FIELD = 3
_NEVER_SENT = ("failed to connect to all addresses", "errors resolving", "DNS resolution failed")
"""The prefixes of gRPC's error messages for a request that was never sent because there was no connection."""


class GrpcTransport:
    """A `Transport` with one channel for each address, which is created on first use."""

    def __init__(self, tls: Tls | None) -> None:
        self._tls = tls
        self._tls_fingerprint: object = None
        self._pems: tuple[bytes | None, ...] = ()
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._retired: set[grpc.aio.Channel] = set()
        """The channels that get no new calls, but may have calls in flight."""
        self._calls: WeakKeyDictionary[grpc.aio.Call, grpc.aio.Channel] = WeakKeyDictionary()
        self._responses: Counter[str] = Counter()
        """The number of successful calls, by address."""
        self._is_closed = False

    async def send(
        self, address: str, path: str, request: bytes, metadata: Metadata | None, timeout_s: float
    ) -> bytes:
        """Send one request. See `Transport.send`."""
        if self._is_closed:
            raise AttemptFailed(Code.CANCELLED, str(Closed()), was_sent=False)
        call = self._start(self._channel(address), path, request, metadata, timeout_s)
        return await self._finish(call, address)

    async def race(self, address: str, path: str, timeout_s: float) -> bytes:
        """Return the first response to an empty request, which is repeated on a new connection each second.

        Later calls use the fastest connection. This avoids a frozen peer behind a load balancer, and unlike a
        short timeout, it also works on a slow network.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        calls: list[grpc.aio.UnaryUnaryCall] = []
        finished = asyncio.Event()
        try:
            while (winner := next((call for call in calls if call.done()), None)) is None:
                if self._is_closed:
                    raise AttemptFailed(Code.CANCELLED, str(Closed()), was_sent=False)

                if calls:
                    # An additional channel counts as retired, so that it is closed unless it wins.
                    channel = self._dial(address)
                    self._retired.add(channel)
                else:
                    channel = self._channel(address)
                call = self._start(channel, path, b"", None, max(0.0, deadline_s - loop.time()))
                calls.append(call)
                call.add_done_callback(lambda _: finished.set())

                with suppress(TimeoutError):
                    async with asyncio.timeout(_RACE_INTERVAL_S):
                        await finished.wait()
        finally:
            for call in calls:
                call.cancel()

        if (channel := self._calls.get(winner)) in self._retired:
            self._retired.remove(channel)
            self.disconnect(address)
            self._channels[address] = channel
        return await self._finish(winner)

    async def ping(self, stream: grpc.aio.StreamStreamCall, path: str, timeout_s: float) -> bool:
        """Return True if the peer of the open `stream` responds to an empty request on the same channel."""
        if stream.done():
            return False
        try:
            await self._finish(self._start(self._calls[stream], path, b"", None, timeout_s))
        except AttemptFailed as failure:
            # A removed peer rejects calls, but continues to relay its streams.
            return bool(failure.reason)
        return True

    def _start(
        self,
        channel: grpc.aio.Channel,
        path: str,
        request: bytes,
        metadata: Metadata | None,
        timeout_s: float,
    ) -> grpc.aio.UnaryUnaryCall:
        call = channel.unary_unary(path)(request, timeout=timeout_s, metadata=metadata)
        self._calls[call] = channel
        return call

    async def _finish(self, call: grpc.aio.UnaryUnaryCall, address: str = "") -> bytes:
        """Wait for the reply to `call`, and convert a failure to `AttemptFailed`."""
        responses = self._responses[address]

        try:
            reply: bytes = await call
        except grpc.aio.AioRpcError as error:
            # If another call to the address has succeeded meanwhile, the channel still works.
            is_slow = address and decode_failure(error).is_timeout and self._responses[address] > responses
            if decode_failure(error).is_retryable and not is_slow:
                self.retire(call)
            raise decode_failure(error) from None
        except asyncio.CancelledError:
            # gRPC also raises this error if the channel was closed during the call.
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            raise AttemptFailed(Code.CANCELLED, "the connection was closed") from None

        self._responses[address] += 1
        return reply

    def disconnect(self, address: str) -> None:
        """Use a new channel for the next request to `address`."""
        if (channel := self._channels.pop(address, None)) is not None:
            self._retired.add(channel)

    def retire(self, call: grpc.aio.Call) -> None:
        """Start no further calls on the channel of `call`."""
        for address, channel in list(self._channels.items()):
            if channel is self._calls.get(call):
                self.disconnect(address)

    def is_retired(self, call: grpc.aio.Call) -> bool:
        """Return True if new calls no longer use the channel of `call`."""
        return self._calls.get(call) in self._retired

    async def close_retired(self) -> None:
        """Close the retired channels that have no call in flight."""
        unused = self._retired - {channel for call, channel in self._calls.items() if not call.done()}
        self._retired -= unused
        for channel in unused:
            await channel.close()

    def is_connected(self, address: str) -> bool:
        """Return True if the channel to `address` is connected. gRPC would reconnect silently."""
        channel = self._channels.get(address)
        return channel is not None and channel.get_state() is grpc.ChannelConnectivity.READY

    async def sleep(self, delay_s: float) -> None:
        """Wait between two attempts."""
        await asyncio.sleep(delay_s)

    async def read_files[T](self, timeout_s: float, function: Callable[..., T], *args: Hashable) -> T:
        """Return the result of a call that reads files. See `Transport.read_files`."""
        return await read_in_thread(timeout_s, function, *args)

    def stream(
        self, address: str, path: str, response: type[Message], metadata: Metadata | None
    ) -> grpc.aio.StreamStreamCall:
        """Open a bidirectional stream to `address`. The caller writes serialized requests to it."""
        channel = self._channel(address)
        call = channel.stream_stream(path, response_deserializer=response.FromString)(metadata=metadata)
        self._calls[call] = channel
        return call

    def load_credentials(self) -> None:
        """Read the TLS files. This call blocks, and must precede the first request."""
        if self._tls is not None:
            fingerprint = stat_tls_files(self._tls)
            self._pems = read_tls_files(self._tls)
            self._tls_fingerprint = fingerprint

    async def reload_credentials(self, timeout_s: float) -> None:
        """Reload the TLS files if they have changed. If they are unusable, keep the old credentials."""
        if self._tls is None:
            return
        with suppress(OSError, ValueError):
            fingerprint = await read_in_thread(timeout_s, partial(stat_tls_files, self._tls))
            if fingerprint != self._tls_fingerprint:
                self._pems = await read_in_thread(timeout_s, partial(read_tls_files, self._tls))
                self._tls_fingerprint = fingerprint
                # An existing channel would reconnect with the credentials that it was created with.
                await self._close_channels()

    def detach_channels(self) -> object:
        """Stop using the channels without closing them, and return them."""
        channels = self._channels, self._retired, self._calls
        self._channels = {}
        self._retired = set()
        self._calls = WeakKeyDictionary()
        return channels

    async def close(self) -> None:
        """Abort all calls in flight, and reject further calls."""
        self._is_closed = True
        await self._close_channels()

    async def _close_channels(self) -> None:
        # Older releases of grpcio leave streams open when their channel is closed.
        for call in list(self._calls):
            call.cancel()
        for address in list(self._channels):
            self.disconnect(address)
        await self.close_retired()
        self._calls.clear()

    def _channel(self, address: str) -> grpc.aio.Channel:
        if self._is_closed:
            raise Closed
        channel = self._channels.get(address)
        if channel is None:
            channel = self._channels[address] = self._dial(address)
        return channel

    def _dial(self, address: str) -> grpc.aio.Channel:
        claim_grpc()
        if self._tls is None:
            return grpc.aio.insecure_channel(address, options=OPTIONS)
        return grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(*self._pems), options=OPTIONS)


def dial_blocking(address: str, tls: Tls | None = None) -> grpc.Channel:
    """Return a blocking (non-asyncio) channel to `address`."""
    if tls is None:
        return grpc.insecure_channel(address, options=OPTIONS)
    return grpc.secure_channel(address, grpc.ssl_channel_credentials(*read_tls_files(tls)), options=OPTIONS)


def decode_failure(error: Any) -> AttemptFailed:
    """Convert the error of a blocking or asyncio gRPC call, including the details that a peer attached."""
    message = error.details() or error.code().name
    failure = AttemptFailed(Code[error.code().name], message, was_sent=not message.startswith(_NEVER_SENT))
    if not failure.was_sent and "Connection refused" in message:
        failure.cause = ConnectionRefusedError()

    # The generated classes for `google.rpc.Status` and its details would need another dependency.
    status = next((value for key, value in error.trailing_metadata() or () if key == _DETAILS_KEY), b"")
    for detail in map(AnyMessage.FromString, _read_fields(status, _STATUS_DETAILS_FIELD)):
        # Field 1 is the reason of an `ErrorInfo`, and the field violations of a `BadRequest`.
        for first in _read_fields(detail.value, 1)[:1]:
            if detail.TypeName() == "google.rpc.ErrorInfo":
                failure.reason = first.decode()
            elif detail.TypeName() == "google.rpc.BadRequest":
                failure.field = b"".join(_read_fields(first, 1)).decode()
    return failure


def _read_fields(message: bytes, number: int) -> list[bytes]:
    """Return the values of the field `number` of a serialized message whose class is not available."""
    fields = UnknownFieldSet(Empty.FromString(message))
    return [fields[index].data for index in range(len(fields)) if fields[index].field_number == number]
