"""Forwards creates to the leader in batches, and retries them when the leader changes."""

from __future__ import annotations

import asyncio
import uuid
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from grpc import StatusCode

from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.rpc.errors import (
    OUTCOME_UNKNOWN,
    TOO_LARGE,
    CallError,
    no_leader,
    undecided,
)
from z4sql.rpc.forwarding import Forwarding, LeaderAnswer
from z4sql.rpc.messages import varint

FORWARDED_TASKS_MAX: Final = 500
"""Of a batch that this peer makes of single creates for the leader."""


GROUP_BYTES: Final = 4 << 20
"""A group ends with the task that reaches it: the log takes commands of up to 8 MiB, a peer calls of 16."""
_BATCHES_IN_FLIGHT_MAX: Final = 2
_QUEUED_TASKS_MAX: Final = 100_000
_QUEUED_BYTES_MAX: Final = 64 << 20
_FORWARD_S: Final = 5.0
_PAUSE_S: Final = 0.02
_TRY_AGAIN: Final = frozenset({StatusCode.UNAVAILABLE, StatusCode.CANCELLED})


_CODES = {code.value[0]: code for code in StatusCode}


_TASKS_TAG = bytes([pb.CreateTasksRequest.DESCRIPTOR.fields_by_name["tasks"].number << 3 | 2])


@dataclass(slots=True)
class Made:
    """A created task's id, and the leader's address when it was made there."""

    task_id: str
    forwarded_to: str = ""
    etag: str = ""
    """Empty when an earlier call created it."""


Done = Callable[[Made | CallError], None]


@dataclass(slots=True)
class ForLeader:
    """A task that waits for a leader, at another peer."""

    data: bytes
    """Its encoded CreateTaskRequest."""
    done: Done
    is_sent: bool = False
    is_withdrawn: bool = False

    def withdraw(self) -> bool:
        """Never send it, unless that was done; whether it was not."""
        self.is_withdrawn = not self.is_sent
        return self.is_withdrawn


class _Withdrawn(Exception):
    """Some tasks of a batch are not to be sent any more."""


class Forwarder:
    """Sends single tasks in batches, and whole batches as they are, to whoever leads."""

    def __init__(self, forwarding: Forwarding, lead: Callable[[bytes], Awaitable[bytes]]) -> None:
        """``lead`` carries an encoded CreateTasksRequest out on this peer, should it become the leader."""
        self._forwarding = forwarding
        self._lead = lead
        self._queue: deque[ForLeader] = deque()
        self._queued_bytes = 0
        self._in_flight: set[asyncio.Task[None]] = set()

    def add(self, request: bytes, done: Done) -> ForLeader:
        """Queue one encoded CreateTaskRequest.

        :raises CallError: RESOURCE_EXHAUSTED when the queue is full.
        """
        if len(self._queue) >= _QUEUED_TASKS_MAX or self._queued_bytes >= _QUEUED_BYTES_MAX:
            raise CallError(
                StatusCode.RESOURCE_EXHAUSTED,
                "too many writes wait for the leader; nothing was done, retry after a pause",
                reason="BUSY",
                retry_ms=50,
            )
        waiting = ForLeader(request, done)
        self._queue.append(waiting)
        self._queued_bytes += len(request)
        self._pump()
        return waiting

    async def send(
        self,
        request: bytes,
        timeout_s: float = _FORWARD_S,
        *,
        tried: bool = False,
        on_led: Callable[[], None] = lambda: None,
    ) -> LeaderAnswer:
        """Carry out an encoded CreateTasksRequest; no address when that was done here.

        ``request`` must carry a request id. ``tried``: it may have been carried out already. ``on_led`` is
        called whenever there is a leader, who gets it next.

        :raises CallError: as the leader said; UNAVAILABLE when there was none in time; that the outcome is
            unknown when a leader may have carried it out and did not say so in time.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        problem = no_leader()
        while (left_s := deadline - loop.time()) > 0:
            try:
                answer = await self._forwarding.ask(
                    Rpc.CREATE_TASKS, request, left_s, wait_s=left_s, on_led=on_led
                )
                if answer is not None:
                    return answer
                async with asyncio.timeout_at(deadline):
                    return LeaderAnswer(await self._lead(request), "")
            except CallError as error:
                problem = error
            except TimeoutError:
                tried = True
                break
            if problem.is_lost or problem.reason == OUTCOME_UNKNOWN:
                tried = True
            elif not (
                problem.code in _TRY_AGAIN or (tried and problem.code is StatusCode.RESOURCE_EXHAUSTED)
            ):
                raise problem
            await asyncio.sleep(_PAUSE_S)
        raise undecided() if tried else problem

    async def close(self) -> None:
        for sending in list(self._in_flight):
            sending.cancel()
        await asyncio.gather(*self._in_flight, return_exceptions=True)

    def _pump(self) -> None:
        while self._queue and len(self._in_flight) < _BATCHES_IN_FLIGHT_MAX:
            sending = asyncio.create_task(self._run(self._take()))
            self._in_flight.add(sending)
            sending.add_done_callback(self._sent)

    def _take(self) -> list[ForLeader]:
        """What goes next, as one batch."""
        batch: list[ForLeader] = []
        size = 0
        while self._queue and len(batch) < FORWARDED_TASKS_MAX and size < GROUP_BYTES:
            one = self._queue.popleft()
            batch.append(one)
            size += len(one.data)
        self._queued_bytes -= size
        return batch

    def _sent(self, sending: asyncio.Task[None]) -> None:
        self._in_flight.discard(sending)
        self._pump()

    async def _run(self, batch: list[ForLeader]) -> None:
        batch = [one for one in batch if not one.is_withdrawn]
        if not batch:
            return

        def begin() -> None:
            if any(one.is_withdrawn for one in batch):
                raise _Withdrawn
            for one in batch:
                one.is_sent = True

        request = batch_request(uuid.uuid4().hex, [one.data for one in batch])
        try:
            data, address = await self.send(request, on_led=begin)
            results = pb.CreateTasksResponse.FromString(data).results
        except _Withdrawn:
            await self._run(batch)
            return
        except CallError as error:
            if error.reason == TOO_LARGE and len(batch) > 1:
                # Metadata may be larger in the log than on the way.
                middle = len(batch) // 2
                await asyncio.gather(self._run(batch[:middle]), self._run(batch[middle:]))
                return
            for one in batch:
                one.done(error)
            return
        except asyncio.CancelledError:
            # This peer is stopping; the leader may have the batch.
            for one in batch:
                one.done(undecided())
            raise
        for one, result in zip(batch, results, strict=True):
            one.done(_outcome(result, address))


def _outcome(result: pb.CreateTaskResult, forwarded_to: str) -> Made | CallError:
    """A leader's answer to one task."""
    if not result.status:
        return Made(result.task_id, forwarded_to, result.etag)
    return CallError(_CODES[result.status], result.message, reason=result.reason, field=result.field)


def batch_request(request_id: str, requests: list[bytes]) -> bytes:
    """An encoded CreateTasksRequest made of encoded CreateTaskRequests."""
    parts = [pb.CreateTasksRequest(request_id=request_id, with_etags=True).SerializeToString()]
    for request in requests:
        parts += (_TASKS_TAG, varint(len(request)), request)
    return b"".join(parts)
