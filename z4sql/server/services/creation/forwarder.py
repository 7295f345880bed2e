"""Forwards task creation requests to the leader in batches, and retries them when the leader changes."""

import asyncio
import uuid
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from functools import partial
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
from z4sql.server.rpc.forwarding import Forwarding, LeaderResponse, limit_wait_s
from z4sql.server.rpc.methods import as_call_error
from z4sql.server.rpc.write_window import WriteWindow, weigh
from z4sql.server.services.creation.request import CreateRequest, RequestKind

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
_NOT_EXECUTED: Final = frozenset({StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED})


class _Withdrawn(Exception):
    """Raised if a request times out before its batch is sent, so that the batch is rebuilt without it."""


class CreateForwarder:
    """Sends task creation requests to the current leader, as calls of CreateTasks.

    A client's batch needs a separate call, because a call has only one request ID. Single tasks share calls.
    Those of one client are in at most one call at a time, because a small call can overtake a large one.
    """

    def __init__(self, forwarding: Forwarding, lead: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Initialize the forwarder. `lead` executes an encoded batch locally if this peer becomes leader."""
        self._forwarding = forwarding
        self._lead = lead
        self._queues: dict[str, deque[CreateRequest]] = {}
        """The queued single tasks by client, in the order of the clients' turns."""
        self._buffer = Shares()
        self._in_flight: dict[asyncio.Task[None], set[str]] = {}
        """The clients of each shared call."""
        self._batch_calls: set[asyncio.Task[None]] = set()
        self._window = WriteWindow()
        """The limit that keeps the batches of one client from filling the connection to the leader."""

    def forward(self, request: CreateRequest) -> None:
        """Send a request when it is its client's turn, and finish it with the leader's response."""
        if request.kind is not RequestKind.TASK:
            call = asyncio.create_task(self._run_batch(request))
            self._batch_calls.add(call)
            call.add_done_callback(partial(self._on_call_ended, [request]))
            return

        client = request.client
        if not self._buffer.acquire(
            get_tenant(client), _MAX_QUEUED_BYTES, len(request.data) + _OVERHEAD_BYTES
        ):
            _fail([request], buffer_full())
            return

        request.is_unsent = not request.was_attempted
        if client in self._queues:  # Its earlier requests already wait for a call in flight.
            self._queues[client].append(request)
        else:
            self._queues[client] = deque([request])
            self._start_shared_calls()

    async def send(
        self,
        request: bytes,
        timeout_s: float,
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
        deadline_s = loop.time() + timeout_s
        rejection_s = loop.time() + limit_wait_s(timeout_s)
        metadata = encode_client(client)

        last_error = no_leader()
        while True:
            # Only a leader can reveal the outcome of an earlier attempt, which is worth the whole timeout.
            end_s = deadline_s if was_attempted else rejection_s
            now_s = loop.time()
            if now_s >= end_s:
                break

            try:
                forwarded_response = await self._forwarding.call_leader(
                    Rpc.CREATE_TASKS,
                    request,
                    deadline_s - now_s,
                    metadata,
                    wait_s=end_s - now_s,
                    on_leader=on_leader,
                )
                if forwarded_response is not None:
                    return forwarded_response

                # This peer has become the leader.
                async with asyncio.timeout_at(deadline_s):
                    return LeaderResponse(await self._lead(request), "")
            except CallError as error:
                last_error = error
            except TimeoutError:
                was_attempted = True
                break

            if last_error.is_lost or last_error.reason == OUTCOME_UNKNOWN:
                was_attempted = True
            elif not _should_retry(last_error, was_attempted=was_attempted):
                raise last_error
            await asyncio.sleep(_PAUSE_S)

        if was_attempted:
            raise outcome_unknown()
        raise last_error

    async def close(self) -> None:
        calls = [*self._batch_calls, *self._in_flight]
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)

    def _start_shared_calls(self) -> None:
        """Send queued single tasks until none can be sent or the limit of calls in flight is reached."""
        while len(self._in_flight) < _MAX_BATCHES_IN_FLIGHT:
            group, clients = self._take_group()
            if not group:
                return

            call = asyncio.create_task(self._run(group, _FORWARD_S))
            self._in_flight[call] = clients
            call.add_done_callback(partial(self._on_call_ended, group))

    def _take_group(self) -> tuple[list[CreateRequest], set[str]]:
        """Remove the requests for one call, taking clients in turn. Return them and their clients."""
        busy_clients = set[str]().union(*self._in_flight.values())
        turns = deque(client for client in self._queues if client not in busy_clients)

        group: list[CreateRequest] = []
        clients: set[str] = set()
        size_bytes = 0
        while turns and len(group) < MAX_FORWARDED_TASKS and size_bytes < GROUP_BYTES:
            # Removing and reinserting the queue moves its client to the end of the order for later calls.
            client = turns.popleft()
            queue = self._queues.pop(client)
            request = queue.popleft()
            if queue:
                self._queues[client] = queue
                turns.append(client)
            self._buffer.release(get_tenant(client), len(request.data) + _OVERHEAD_BYTES)

            group.append(request)
            clients.add(client)
            size_bytes += len(request.data)

        return group, clients

    def _on_call_ended(self, group: list[CreateRequest], call: asyncio.Task[None]) -> None:
        self._batch_calls.discard(call)
        self._in_flight.pop(call, None)

        try:
            call.result()
        except asyncio.CancelledError:  # This peer is stopping, and the leader may have the tasks.
            _fail(group, outcome_unknown())
        except Exception as problem:
            _fail(group, as_call_error(problem, Rpc.CREATE_TASKS))

        self._start_shared_calls()

    async def _run_batch(self, batch: CreateRequest) -> None:
        """Send a client's batch when its stream and the window allow it."""
        loop = asyncio.get_running_loop()

        async def run() -> None:
            await self._run([batch], batch.deadline_s - loop.time(), batch.client)

        stream_lock = batch.position.order.batch_lock if batch.position else nullcontext()
        async with stream_lock:
            await self._window.run(batch.client, weigh(len(batch.data)), run, batch.deadline_s - loop.time())

    async def _run(self, group: list[CreateRequest], timeout_s: float, client: str = "@") -> None:
        """Execute one batch or several single tasks on the leader, and finish their requests."""
        # A request that timed out while it was unsent has told its client that nothing was written.
        group = [request for request in group if not (request.is_finished and request.is_unsent)]
        if not group:
            return

        def mark_as_sent() -> None:
            # More requests may have timed out while `send` was waiting for a leader.
            if any(request.is_finished and request.is_unsent for request in group):
                raise _Withdrawn
            for request in group:
                request.is_unsent = False

        was_attempted = all(request.was_attempted for request in group)
        try:
            data, address = await self.send(
                _encode_batch(group),
                timeout_s,
                client=client,
                was_attempted=was_attempted,
                on_leader=mark_as_sent,
            )
        except _Withdrawn:
            await self._run(group, _FORWARD_S)
        except CallError as error:
            if error.reason == TOO_LARGE and len(group) > 1:
                # Metadata can take more space in the log than in the request.
                middle = len(group) // 2
                await self._run(group[:middle], _FORWARD_S)
                await self._run(group[middle:], _FORWARD_S)
            else:
                _fail(group, error)
        else:
            _respond(group, pb.CreateTasksResponse.FromString(data), address)


def _should_retry(error: CallError, *, was_attempted: bool) -> bool:
    """Return True if a batch must be sent again after an attempt that failed with `error`."""
    if error.code in _RETRYABLE:
        return True

    # Reporting an overload would deny the earlier attempt, whose outcome only a retry can reveal.
    return was_attempted and error.code is StatusCode.RESOURCE_EXHAUSTED


def _respond(group: list[CreateRequest], response: pb.CreateTasksResponse, address: str) -> None:
    """Finish each request with its part of the response of the leader at `address`."""
    if len(group) == 1:
        response.forwarded_to = address
        group[0].finish(response)
        return
    for request, result in zip(group, response.results, strict=True):
        request.finish(pb.CreateTasksResponse(results=[result], forwarded_to=address))


def _fail(group: list[CreateRequest], error: CallError) -> None:
    """Finish requests with `error`, unless it would deny an earlier attempt that may have been applied."""
    for request in group:
        if request.was_attempted and error.code in _NOT_EXECUTED:
            request.finish(outcome_unknown())
        else:
            request.finish(error)


def _encode_batch(group: list[CreateRequest]) -> bytes:
    """Return the CreateTasksRequest for the leader. Concatenating encoded messages merges their fields."""
    parts = [request.data for request in group]
    if not group[0].batch_id:
        # The ID makes resending safe. It is random because identical batches are distinct requests.
        parts.append(pb.CreateTasksRequest(request_id=uuid.uuid4().hex).SerializeToString())
    parts.append(encode_creators([request.creators[0] for request in group]))
    return b"".join(parts)


def encode_creators(creators: Sequence[str]) -> bytes:
    """Return the bytes to append to a forwarded CreateTasksRequest, so that the leader stores `creators`."""
    return pb.CreateTasksRequest(creators=creators).SerializeToString() if any(creators) else b""
