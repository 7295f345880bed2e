"""The Lease and Settle RPCs, which let polling workers consume tasks with unary calls.

They use the same dispatcher, leases and sessions as `ConsumeStream`. A lease outlives the call that granted
it, and lasts until it is settled or expires.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from grpc import StatusCode

from z4sql.fairness.time_slices import TimeSliced
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.delivery.consumers.consumer import NO_SESSION, Consumer, SessionClaim
from z4sql.server.delivery.dispatcher import Dispatcher
from z4sql.server.rpc.errors import OUTCOME_UNKNOWN, CallError, invalid
from z4sql.server.rpc.forwarding import TIMEOUT_S, broken_stream, time_left_s
from z4sql.server.rpc.messages import encode_deliveries, encode_revocations, parse
from z4sql.server.rpc.methods import Context, Methods
from z4sql.server.services.consume import (
    MAX_DELIVERIES_PER_MESSAGE,
    MESSAGE_BYTES,
    StreamEnd,
    check_session,
    register_consumer,
)
from z4sql.server.services.context import ServiceContext
from z4sql.server.services.read_tasks import MAX_WAIT_MS, RESPONSE_MARGIN_S
from z4sql.server.services.settler import Settler

MAX_TASKS: Final = 1_000
_POLL_S: Final = 0.1
"""Minimum time that a Lease call waits for tasks, in seconds, so that the dispatcher has time to find
some.
"""
_POSSIBLY_APPLIED: Final = frozenset({OUTCOME_UNKNOWN, "LEADERSHIP_MOVED", "STOPPING"})
"""The reasons of the errors after which the leader may have applied a call's acks, nacks and extensions."""


class Leasing:
    """The handlers of Lease and Settle."""

    def __init__(self, context: ServiceContext, dispatcher: Dispatcher) -> None:
        self._forwarding = context.forwarding
        self._metrics = context.metrics
        self._dispatcher = dispatcher

    def register(self, methods: Methods) -> None:
        methods.unary(Rpc.LEASE, self.lease)
        methods.unary(Rpc.SETTLE, self.settle)

    async def lease(self, data: bytes, context: Context) -> bytes:
        """Handle a Lease call by leasing up to ``max_tasks`` due tasks to the caller.

        If no task is due, wait up to ``wait_ms`` milliseconds for one. The request may also contain acks and
        nacks for tasks that the caller leased earlier. These are applied before the wait begins.
        """
        request = parse(pb.LeaseRequest, data)
        self._check_lease(request)
        max_tasks = request.max_tasks if request.HasField("max_tasks") else 1

        wait_s = request.wait_ms / 1000
        left_s = context.time_remaining()
        if left_s is not None:
            wait_s = min(wait_s, left_s - RESPONSE_MARGIN_S)

        try:
            forwarded_response = await self._forwarding.unary(Rpc.LEASE, data, context, wait_s + TIMEOUT_S)
        except CallError as error:
            if error.reason == OUTCOME_UNKNOWN:
                raise broken_stream() from None
            raise error from None
        if forwarded_response is not None:
            return forwarded_response.data

        await self._dispatcher.wait_for_claim_capacity(request.namespaces, len(request.held))
        if request.session:
            await self._dispatcher.wait_for_session_recovery()

        end = StreamEnd()
        consumer = self._register_poller(request, end)
        until_s = asyncio.get_running_loop().time() + max(wait_s, _POLL_S)
        try:
            await end.wait_until_resumed(consumer)
            consumer.add_credit(max_tasks)

            settled = b""
            if request.acks or request.nacks:
                # Submit the acks and nacks in the same event loop iteration as the new leases, so that they
                # share one Raft log entry.
                settled = await apply_settlements(consumer, end, request, time_left_s(context))

            # A worker without a free slot can still wait for revocations.
            deliveries = b""
            if max_tasks or (request.held and request.wait_ms):
                deliveries = await self._wait_for_deliveries(consumer, end, until_s)
        finally:
            consumer.leave()

        version = b""
        if request.report_start:
            version = pb.LeaseResponse(cluster_version=consumer.cluster_version).SerializeToString()

        # Concatenating encoded messages merges their fields.
        revoked = encode_revocations(consumer.take_revocations())
        return b"".join([deliveries, settled, revoked, version])

    def _register_poller(self, request: pb.LeaseRequest, end: StreamEnd) -> Consumer:
        """Register the consumer of one Lease call.

        The claim must not outlive this method. Its set of tokens is ten times the size of the request, and
        the call may wait for long.
        """
        start = pb.ConsumeStart(
            namespaces=request.namespaces, consumer=request.consumer, lease_ms=request.lease_ms
        )

        # Count the leases that this request acks or nacks as held. Otherwise, the session would release them
        # before they are settled.
        acked = [ack.lease_token for ack in request.acks]
        nacked = [nack.lease_token for nack in request.nacks]
        claim = SessionClaim(
            request.session,
            request.session_call,
            frozenset((*request.held, *acked, *nacked)),
            is_unary=True,
            report_start=request.report_start,
            timeout_ms=request.timeout_ms,
            process_id=request.process_id,
        )
        return register_consumer(self._dispatcher, start, claim, end, start_field="")

    def _check_lease(self, request: pb.LeaseRequest) -> None:
        """Validate a Lease request.

        Raises:
            CallError: If a field is invalid.
        """
        if request.wait_ms > MAX_WAIT_MS:
            raise invalid("wait_ms", f"must not exceed {MAX_WAIT_MS}. To wait longer, repeat the call")
        if request.max_tasks > MAX_TASKS:
            raise invalid("max_tasks", f"must not exceed {MAX_TASKS}")
        check_session(request.session, "session")
        if request.session and not request.session_call:
            raise invalid(
                "session_call", "must be at least 1, and must increase with each call of the session"
            )

    async def _wait_for_deliveries(self, consumer: Consumer, end: StreamEnd, until_s: float) -> bytes:
        """Wait until the dispatcher has leased tasks to `consumer`, and return them encoded.

        Return empty bytes if there are none by `until_s`, which is a time on the event loop's clock, or
        as soon as one of the consumer's existing leases is revoked. In both cases, if a new lease for the
        consumer is still being committed to the Raft log, wait for that commit first.

        Raises:
            CallError: If the dispatcher closes the consumer.
        """
        loop = asyncio.get_running_loop()
        while True:
            end.wake.clear()
            end.check_open()

            if consumer.has_ready:
                # Both steps can yield to the dispatcher, whose new leases would miss the response.
                consumer.drain()
                if consumer.leasing:
                    await _wait_for_leases_in_flight(consumer, end)
                if deliveries := await self._take_ready(consumer):
                    return deliveries
                consumer.undrain()

            left_s = 0.0 if consumer.has_new_revocation else until_s - loop.time()
            if left_s <= 0 and not consumer.leasing:
                return b""

            with suppress(TimeoutError):
                async with asyncio.timeout(max(left_s, _POLL_S)):
                    await end.wake.wait()

    async def _take_ready(self, consumer: Consumer) -> bytes:
        """Encode the tasks that are ready in steps, until they fill a response."""
        parts: list[bytes] = []
        left_bytes = MESSAGE_BYTES
        async for _ in TimeSliced(iter(lambda: consumer.has_ready, False)):
            deliveries = consumer.take(MAX_DELIVERIES_PER_MESSAGE, left_bytes)
            encoded = encode_deliveries(deliveries)
            parts.append(encoded)

            counts = Counter([delivery.namespace for delivery in deliveries])
            for namespace, count in counts.items():
                self._metrics.record_streamed("Lease", namespace, count)

            left_bytes -= len(encoded)
            if left_bytes <= 0:
                break

        return b"".join(parts)

    async def settle(self, data: bytes, context: Context) -> bytes:
        """Handle a Settle call: apply its acks, nacks and lease extensions, and return the result of each."""
        request = parse(pb.SettleRequest, data)

        try:
            forwarded_response = await self._forwarding.unary(Rpc.SETTLE, data, context)
        except CallError as error:
            raise _convert_settlement_error(error) from None
        if forwarded_response is not None:
            return forwarded_response.data

        # The consumer gets no credit, so it only settles leases.
        start = pb.ConsumeStart(namespaces=request.namespaces)
        end = StreamEnd()
        consumer = register_consumer(self._dispatcher, start, NO_SESSION, end, start_field="")
        try:
            return await apply_settlements(consumer, end, request, time_left_s(context))
        finally:
            consumer.leave()


async def _wait_for_leases_in_flight(consumer: Consumer, end: StreamEnd) -> None:
    """Wait for up to `_POLL_S` until the lease commands of `consumer` are applied.

    A task that misses the response must be released and leased again, which takes two more commits.

    Raises:
        CallError: If the dispatcher closes the consumer.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(_POLL_S):
            while consumer.leasing and not consumer.closed:
                await end.wake.wait()
                end.wake.clear()
    end.check_open()


async def apply_settlements(
    consumer: Consumer, end: StreamEnd, request: pb.LeaseRequest | pb.SettleRequest, timeout_s: float
) -> bytes:
    """Apply the acks, nacks and extensions in `request`, and return the `settled` field of its response.

    Raises:
        CallError: If the request has too many items, or if it is unknown whether they were applied.
    """
    if isinstance(request, pb.SettleRequest):
        settler = Settler(consumer, end.wake, pb.SettleResponse)
        extensions: Sequence[pb.Extension] = request.extensions
    else:
        settler = Settler(consumer, end.wake, pb.LeaseResponse)
        extensions = ()

    try:
        async with asyncio.timeout(timeout_s):
            await settler.submit(request.acks, request.nacks, extensions)

            # If the consumer was closed, `submit` may have dropped items, so wait for `check_open` to raise.
            while consumer.closed or len(settler.outcomes) < settler.pending:
                end.wake.clear()
                end.check_open()
                await end.wake.wait()
    except TimeoutError:
        raise _settlement_outcome_unknown() from None
    except CallError as error:
        raise _convert_settlement_error(error) from None

    return settler.take(settler.pending)


def _convert_settlement_error(error: CallError) -> CallError:
    """Return `error`, unless the settlement may have been applied in spite of it."""
    if error.reason in _POSSIBLY_APPLIED:
        return _settlement_outcome_unknown()
    return error


def _settlement_outcome_unknown() -> CallError:
    return CallError(
        StatusCode.DEADLINE_EXCEEDED,
        "the outcome of the settlement is unknown. It is safe to retry: an ack that was already applied "
        "succeeds again",
        reason=OUTCOME_UNKNOWN,
    )
