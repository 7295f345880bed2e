"""Sends a consumer's acks, nacks, extensions and credit, and matches the leader's responses to them.

Every ack, nack and extension gets an `Outcome` within the client's timeout, even if the leader changes.
Unconfirmed requests are resent on the next stream. If the leader rejects a resent ack or nack, the first
attempt may have ended the lease, so the outcome is `Outcome.UNKNOWN`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Set
from dataclasses import dataclass
from enum import Enum
from typing import Final

import grpc

from z4sql.client.consumer.credit import Credit
from z4sql.client.errors import error_from_status
from z4sql.proto import z4_pb2 as pb

_MAX_ITEMS_PER_MESSAGE: Final = 1_000
_RESULT_BYTES_PER_MESSAGE: Final = 1 << 20
"""The size of results, nacks and extensions, in bytes, after which nothing more is added to a message."""
_FAILED_PRECONDITION: Final = 9


class Outcome(Enum):
    """The result of an ack, a nack or a lease extension."""

    DONE = "done"
    """The change is durable."""
    STALE = "stale"
    """The lease had already ended. Nothing was changed, and the task has been or will be redelivered."""
    UNKNOWN = "unknown"
    """No response arrived. Either the change was applied, or the task will be redelivered."""


@dataclass(slots=True, eq=False)
class _Request:
    message: pb.Ack | pb.Nack | pb.Extension
    is_extension: bool
    outcome: asyncio.Future[Outcome]
    submitted_s: float
    """When the request was submitted, on the event loop's clock."""
    is_sent: bool = False
    is_resent: bool = False
    """Whether the request was sent on an earlier stream, which closed without a response."""

    def resolve(self, outcome: Outcome) -> None:
        if not self.outcome.done():
            self.outcome.set_result(outcome)

    def add_to(self, request: pb.ConsumeRequest) -> None:
        self.is_sent = True
        if isinstance(self.message, pb.Ack):
            request.acks.append(self.message)
        elif isinstance(self.message, pb.Nack):
            request.nacks.append(self.message)
        else:
            request.extensions.append(self.message)


class Outbox:
    """The queue of acks, nacks, lease extensions and flow-control credit that a consumer sends to the leader.

    Its contents survive reconnections.
    """

    def __init__(self, credit: Credit, timeout_s: float) -> None:
        """Create an empty outbox whose requests time out after `timeout_s`."""
        self.credit = credit
        self.wake = asyncio.Event()
        """Wakes `write`. Set it after changing `credit`, `is_draining` or `is_closing`."""
        self.is_draining = False
        self.is_closing = False
        self.is_writer_idle = False
        """Whether `write` is waiting for something to send, so that canceling it leaves its stream open."""
        self.is_closed = False
        """Whether the last stream has ended, so that nothing can be sent any more."""
        self.pending: dict[int, deque[_Request]] = {}
        """The requests without a response, by lease token. Only the first one of each lease is in flight."""
        self.started_tokens: set[int] = set()
        """The lease tokens of the tasks that the application has started to process."""
        self._timeout_s = timeout_s
        self._unsent: deque[_Request] = deque()
        self._unsent_starts: list[int] = []
        self._starts_sent: asyncio.Event | None = None
        """An event that is set once the start reports in `_unsent_starts` have been sent.

        It is None while no stream is open.
        """

    def submit(self, message: pb.Ack | pb.Nack | pb.Extension) -> asyncio.Future[Outcome]:
        """Queue `message` after earlier requests for the same lease. Return a future of the outcome."""
        loop = asyncio.get_running_loop()
        request = _Request(message, isinstance(message, pb.Extension), loop.create_future(), loop.time())
        if self.is_closed:
            request.resolve(Outcome.UNKNOWN)
        elif requests := self.pending.get(message.lease_token):
            requests.append(request)
        else:
            self.pending[message.lease_token] = deque([request])
            self._unsent.append(request)
            self.wake.set()
        return request.outcome

    async def report_start(self, token: int) -> None:
        """Report that work on a task has started. If a stream is open, wait until the report is sent."""
        self.started_tokens.add(token)
        if self._starts_sent is not None:
            self._unsent_starts.append(token)
            self.wake.set()
            await self._starts_sent.wait()

    async def write(self, call: grpc.aio.StreamStreamCall, start: pb.ConsumeStart, held: Set[int]) -> None:
        """Write to a new stream until the consumer closes, with one message per loop iteration.

        Args:
            call: The stream.
            start: The stream's first message, which this method updates.
            held: The tokens of the consumer's open leases.
        """
        # The oldest request of each lease is sent on this stream, even if an earlier stream has sent it.
        self._unsent = deque(requests[0] for requests in self.pending.values())
        for first in self._unsent:
            first.is_resent = first.is_sent

        self.credit.reset(len(held))
        start.session_stream += 1
        # The leader releases all other leases of this session, because their deliveries never arrived.
        start.held[:] = held | self.pending.keys()
        drain = self.is_draining
        request = pb.ConsumeRequest(
            start=start, credit=self.credit.grant(), drain=drain, started_tokens=self.started_tokens
        )
        self._unsent_starts.clear()
        self._starts_sent = asyncio.Event()
        await call.write(request.SerializeToString())

        while True:
            self.wake.clear()
            while self._unsent or self.credit.freed > 0 or self._unsent_starts or drain != self.is_draining:
                request = pb.ConsumeRequest(credit=self.credit.grant(), started_tokens=self._unsent_starts)
                if drain != self.is_draining:
                    request.drain = drain = True
                self._add_unsent(request)

                # Start reports that arrive during the write wait for the next message.
                self._unsent_starts.clear()
                starts_sent, self._starts_sent = self._starts_sent, asyncio.Event()
                try:
                    await call.write(request.SerializeToString())
                finally:
                    starts_sent.set()

            if self.is_closing and not self.pending:
                await call.done_writing()
                return

            self.is_writer_idle = True
            try:
                await self.wake.wait()
            finally:
                self.is_writer_idle = False

    def _add_unsent(self, request: pb.ConsumeRequest) -> None:
        """Move as many queued acks, nacks and extensions into `request` as fit into one message."""
        size = 0
        for _ in range(min(len(self._unsent), _MAX_ITEMS_PER_MESSAGE)):
            unsent = self._unsent.popleft()
            unsent.add_to(request)
            if isinstance(unsent.message, pb.Ack):
                size += len(unsent.message.result)
            else:
                size += unsent.message.ByteSize()
            if size >= _RESULT_BYTES_PER_MESSAGE:
                return

    def on_stream_closed(self) -> None:
        """Unblock the callers of `report_start`. The next stream sends their reports."""
        if self._starts_sent is not None:
            self._starts_sent.set()
            self._starts_sent = None

    def on_settlement(self, settlement: pb.Settlement) -> None:
        """Complete the pending ack, nack or extension to which `settlement` is the leader's response."""
        requests = self.pending.get(settlement.lease_token)
        if not requests:
            return
        request = requests[0]
        if not request.is_sent:
            return

        if settlement.status == 0:
            step = request.message.step if isinstance(request.message, pb.Extension) else ""
            if settlement.HasField("lease_until") != request.is_extension or settlement.step != step:
                # This is a late response to an earlier request that timed out.
                return
            if settlement.dead and isinstance(request.message, pb.Nack):
                request.message.dead = True  # `AsyncDelivery.is_dead` reads this.
            request.resolve(Outcome.DONE)
        elif settlement.status == _FAILED_PRECONDITION:
            # The first copy of a resent ack or nack may be what ended the lease.
            is_uncertain = request.is_resent and not request.is_extension
            request.resolve(Outcome.UNKNOWN if is_uncertain else Outcome.STALE)
        elif not request.outcome.done():
            request.outcome.set_exception(
                error_from_status(settlement.status, settlement.message, settlement.reason, settlement.field)
            )
        self._advance(settlement.lease_token)

    def expire(self, now_s: float) -> None:
        """Resolve the requests that have timed out as `Outcome.UNKNOWN`."""
        cutoff_s = now_s - self._timeout_s
        for token, requests in list(self.pending.items()):
            for request in requests:
                if request.submitted_s <= cutoff_s:
                    request.resolve(Outcome.UNKNOWN)
            # Acks and nacks are still resent after their timeout, so that the task need not run again.
            if requests[0].is_extension and requests[0].submitted_s <= cutoff_s:
                self._advance(token)

    def abandon(self, extension_outcome: Outcome) -> None:
        """Resolve all pending extensions as `extension_outcome`, and all acks and nacks as unknown."""
        for requests in self.pending.values():
            for request in requests:
                request.resolve(extension_outcome if request.is_extension else Outcome.UNKNOWN)
        self.pending.clear()

    def _advance(self, token: int) -> None:
        """Remove the oldest pending request for the lease `token`, and queue the next one for sending."""
        requests = self.pending[token]
        requests.popleft()
        if requests:
            self._unsent.append(requests[0])
        else:
            del self.pending[token]
        if requests or (self.is_closing and not self.pending):
            self.wake.set()
