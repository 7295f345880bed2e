"""Forwards task creation requests to the leader in batches, and retries them when the leader changes."""

from __future__ import annotations

import asyncio
import uuid
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

from grpc import StatusCode

from z4sql.fairness.shares import Shares
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.clients import encode_client, get_tenant
from z4sql.server.rpc.errors import (
    OUTCOME_UNKNOWN,
    TOO_LARGE,
    CallError,
    buffer_full,
    no_leader,
    outcome_unknown,
)
from z4sql.server.rpc.forwarding import Forwarding, LeaderResponse

MAX_FORWARDED_TASKS: Final = 500
"""Maximum number of single-task requests that a follower forwards to the leader in one batch."""


GROUP_BYTES: Final = 4 << 20
"""Target size of a batch of tasks, in bytes. A batch can exceed this size by at most one task.

The log accepts commands of up to 8 MiB, and a peer accepts requests of up to 16 MiB.
"""
_MAX_BATCHES_IN_FLIGHT: Final = 2
_OVERHEAD_BYTES: Final = 512
"""The size that is added to each queued request, so that their number is limited too."""
_MAX_QUEUED_BYTES: Final = 64 << 20
_FORWARD_S: Final = 5.0
_PAUSE_S: Final = 0.02
_RETRYABLE: Final = frozenset({StatusCode.UNAVAILABLE, StatusCode.CANCELLED})


_CODES = {code.value[0]: code for code in StatusCode}


@dataclass(slots=True)
class CreateResult:
    """The result of successfully creating a task.

    `forwarded_to` is the leader's address if a follower forwarded the request.
    """

    task_id: str
    forwarded_to: str = ""
    etag: str = ""
    """The etag of the new task, or an empty string if an earlier call created the task."""


CreateCallback = Callable[[CreateResult | CallError], None]


@dataclass(slots=True)
class QueuedCreate:
    """A request to create one task, which a follower has queued for forwarding to the leader."""

    data: bytes
    """The encoded CreateTaskRequest."""
    done: CreateCallback
    creator: str
    is_sent: bool = False
    is_withdrawn: bool = False

    def withdraw(self) -> bool:
        """Cancel the request and return True, or return False if it has already been sent to the leader."""
        self.is_withdrawn = not self.is_sent
        return self.is_withdrawn


class _Withdrawn(Exception):
    """Raised if a request is cancelled before its batch is sent, so that the batch is rebuilt without it."""


class Forwarder:
    """Sends task creation requests to the current leader, combining single-task requests into batches.

    A client's requests are in at most one batch at a time, because a small call can overtake a large one.
    """

    def __init__(self, forwarding: Forwarding, lead: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Initialize the forwarder. `lead` executes an encoded batch locally if this peer becomes leader."""
        self._forwarding = forwarding
        self._lead = lead
        self._queues: dict[str, deque[QueuedCreate]] = {}
        """The queued requests by client, in the order of the clients' turns."""
        self._buffer = Shares()
        self._in_flight: dict[asyncio.Task[None], set[str]] = {}
        """The clients of each batch in flight."""

    def add(self, request: bytes, done: CreateCallback, client: str = "", creator: str = "") -> QueuedCreate:
        """Queue one encoded CreateTaskRequest. `done` is called once with its result.

        Raises:
            CallError: RESOURCE_EXHAUSTED if the tenant of `client` has filled its share of the queue.
        """
        if not self._buffer.acquire(get_tenant(client), _MAX_QUEUED_BYTES, len(request) + _OVERHEAD_BYTES):
            raise buffer_full()
        waiting = QueuedCreate(request, done, creator)
        if client in self._queues:  # Its earlier requests already wait for a batch in flight.
            self._queues[client].append(waiting)
        else:
            self._queues[client] = deque([waiting])
            self._pump()
        return waiting

    async def send(
        self,
        request: bytes,
        timeout_s: float = _FORWARD_S,
        *,
        client: str = "@",
        was_attempted: bool = False,
        on_leader: Callable[[], None] = lambda: None,
    ) -> LeaderResponse:
        """Execute a batch on the leader, and retry it if the leader changes.

        Args:
            request: An encoded CreateTasksRequest. It must have a request ID.
            timeout_s: The time limit for all attempts together.
            client: The client that pays for the batch on the leader. Combined requests count as one client.
            was_attempted: True if an earlier attempt may have been applied.
            on_leader: Called before each attempt, once a leader is known.

        Returns:
            The response and the address of the leader. The address is empty if this peer executed the batch.

        Raises:
            CallError: The leader's error, UNAVAILABLE if no leader was found in time, or ``OUTCOME_UNKNOWN``
                if a leader may have applied the batch without confirming it.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        problem = no_leader()
        metadata = encode_client(client)
        while (left_s := deadline - loop.time()) > 0:
            try:
                forwarded_response = await self._forwarding.call_leader(
                    Rpc.CREATE_TASKS, request, left_s, metadata, wait_s=left_s, on_leader=on_leader
                )
                if forwarded_response is not None:
                    return forwarded_response
                async with asyncio.timeout_at(deadline):
                    return LeaderResponse(await self._lead(request), "")
            except CallError as error:
                problem = error
            except TimeoutError:
                was_attempted = True
                break
            if problem.is_lost or problem.reason == OUTCOME_UNKNOWN:
                was_attempted = True
            elif not (
                problem.code in _RETRYABLE
                or (was_attempted and problem.code is StatusCode.RESOURCE_EXHAUSTED)
            ):
                raise problem
            await asyncio.sleep(_PAUSE_S)
        raise outcome_unknown() if was_attempted else problem

    async def close(self) -> None:
        for sending in list(self._in_flight):
            sending.cancel()
        await asyncio.gather(*self._in_flight, return_exceptions=True)

    def _pump(self) -> None:
        while len(self._in_flight) < _MAX_BATCHES_IN_FLIGHT:
            batch, clients = self._take()
            if not batch:
                return
            sending = asyncio.create_task(self._run(batch))
            self._in_flight[sending] = clients
            sending.add_done_callback(self._sent)

    def _take(self) -> tuple[list[QueuedCreate], set[str]]:
        """Remove the requests for one batch, taking clients in turn. Return them and their clients."""
        batch: list[QueuedCreate] = []
        clients: set[str] = set()
        busy = set[str]().union(*self._in_flight.values())
        turns = deque(client for client in self._queues if client not in busy)
        size = 0
        while turns and len(batch) < MAX_FORWARDED_TASKS and size < GROUP_BYTES:
            queue = self._queues.pop(client := turns.popleft())
            item = queue.popleft()
            if queue:
                self._queues[client] = queue
                turns.append(client)
            self._buffer.release(get_tenant(client), len(item.data) + _OVERHEAD_BYTES)
            batch.append(item)
            clients.add(client)
            size += len(item.data)
        return batch, clients

    def _sent(self, sending: asyncio.Task[None]) -> None:
        del self._in_flight[sending]
        self._pump()

    async def _run(self, batch: list[QueuedCreate]) -> None:
        batch = [item for item in batch if not item.is_withdrawn]
        if not batch:
            return

        def begin() -> None:
            if any(item.is_withdrawn for item in batch):
                raise _Withdrawn
            for item in batch:
                item.is_sent = True

        request = batch_request(uuid.uuid4().hex, [item.data for item in batch])
        request += encode_creators([item.creator for item in batch])
        try:
            data, address = await self.send(request, on_leader=begin)
            results = pb.CreateTasksResponse.FromString(data).results
        except _Withdrawn:
            await self._run(batch)
            return
        except CallError as error:
            if error.reason == TOO_LARGE and len(batch) > 1:
                # Metadata can take more space in the log than in the request.
                middle = len(batch) // 2
                await self._run(batch[:middle])
                await self._run(batch[middle:])
                return
            for item in batch:
                item.done(error)
            return
        except asyncio.CancelledError:
            # This peer is stopping; the leader may have the batch.
            for item in batch:
                item.done(outcome_unknown())
            raise
        for item, result in zip(batch, results, strict=True):
            item.done(_outcome(result, address))


def _outcome(result: pb.CreateTaskResult, forwarded_to: str) -> CreateResult | CallError:
    """Convert one task's entry in the leader's batch response to a `CreateResult` or an error."""
    if not result.status:
        return CreateResult(result.task_id, forwarded_to, result.etag)
    return CallError(_CODES[result.status], result.message, reason=result.reason, field=result.field)


def encode_creators(creators: Sequence[str]) -> bytes:
    """Return the bytes to append to a forwarded CreateTasksRequest, so that the leader stores `creators`."""
    return pb.CreateTasksRequest(creators=creators).SerializeToString() if any(creators) else b""


def batch_request(request_id: str, requests: list[bytes]) -> bytes:
    """Build an encoded CreateTasksRequest from encoded CreateTaskRequests."""
    tasks = map(pb.CreateTaskRequest.FromString, requests)
    return pb.CreateTasksRequest(request_id=request_id, tasks=tasks, with_etags=True).SerializeToString()
