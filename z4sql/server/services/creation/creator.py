"""Turns task creation requests into log commands on the leader, or forwards them from a follower."""

from __future__ import annotations

import asyncio
from functools import partial
from hashlib import sha256
from itertools import groupby
from operator import attrgetter
from typing import Final

from grpc import StatusCode

from raftcore import NotLeader, OutcomeUnknown, Pacer, PayloadTooLarge, RaftError
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.delivery.dispatcher import Dispatcher
from z4sql.server.rpc.errors import (
    CallError,
    from_raft,
)
from z4sql.server.rpc.methods import as_call_error, check_version, resolve
from z4sql.server.services.context import ServiceContext
from z4sql.server.services.creation.admission import BYTES_PER_US, FREE_BYTES, Admission
from z4sql.server.services.creation.batching import OpenBatch
from z4sql.server.services.creation.forwarder import GROUP_BYTES, CreateForwarder, encode_creators
from z4sql.server.services.creation.request import CreateRequest, convert_batch, new_task
from z4sql.server.services.creation.resends import Resends
from z4sql.server.services.creation.responses import build_batch_response
from z4sql.tasks.commands.costs import estimate_cost_us
from z4sql.tasks.commands.creation import CreateCommand

MAX_GATHERED_TASKS: Final = 256
"""Number of buffered tasks at which the leader proposes a log command immediately.

The value is a third of the number of requests that streams may have in flight. One command can then be
replicating while a second is queued and a third is being filled. The value also limits the time for
which building the commands blocks the event loop.
"""
_MAX_SMALL_BATCH_BYTES: Final = 2 << 10
"""Maximum size of a batch of several tasks that waits for the command in flight, in bytes.

A larger batch is worth its own round of replication.
"""
_can_share_command: Final = attrgetter("can_share_command")


class Creator:
    """Creates tasks by combining concurrent requests into Raft log entries.

    Each log command has a high fixed cost. Requests are therefore buffered while a command is in flight, and
    consecutive requests for one task share a command. Each request gets exactly one result, even if the
    leader changes.
    """

    def __init__(self, context: ServiceContext, dispatcher: Dispatcher) -> None:
        self._builder = context.builder
        self._forwarding = context.forwarding
        self._reports = context.reports
        self._forwarder = CreateForwarder(context.forwarding, self._lead_batch)
        self._pending: list[CreateRequest] = []
        self._pending_bytes = self._pending_tasks = 0
        self._batch = OpenBatch(dispatcher.propose_create, self._propose_pending)
        self._admission = Admission()
        self._resends = Resends()
        self._rejections = Pacer(MAX_GATHERED_TASKS)
        """The responses that report invalid tasks, whose number the cost of a log entry does not limit."""
        context.host.on_apply(self._batch.on_apply)

    async def close(self) -> None:
        await self._forwarder.close()

    def create(self, request: CreateRequest) -> None:
        """Execute a request on the leader, or forward it. It may finish before this method returns."""
        try:
            check_version(Rpc.CREATE_TASKS, request.data, self._builder.cluster_version())
            if self._forwarding.is_ready_leader:
                self._submit(request)
            elif request.is_from_peer:
                request.finish(from_raft(NotLeader()))
            else:
                self._forward(request)
        except Exception as problem:
            error = as_call_error(problem, Rpc.CREATE_TASKS)
            self._release(request, error)
            request.finish(error)

    def _submit(self, request: CreateRequest) -> None:
        self._reports.check_disk_space()
        size_bytes = len(request.data)
        if (
            request.batch_id is None
            and size_bytes <= FREE_BYTES
            and not self._admission.is_waiting(request.client)
        ):
            # This special case exists for speed. It saves 68 bytecodes in `make bench-bytecodes`, without
            # which the shared path would add over 5% to the cost of a single task.
            self._add(request)
            return
        # Repeating a small batch costs little more than its call, and a stream must keep its order.
        if request.batch_id and size_bytes > _MAX_SMALL_BATCH_BYTES and request.position is None:
            # A client may resend the batch through a follower, which appends the creator.
            appended = encode_creators(request.creators) if request.is_from_peer else b""
            key = sha256(request.data.removesuffix(appended)).digest()
            if self._resends.begin(key):
                request.resend_key = key
            elif self._resends.join(key, request.finish):
                return
        self._admission.submit(request.client, partial(self._admit, request), len(request.tasks), size_bytes)

    def _admit(self, request: CreateRequest) -> None:
        if len(request.data) > FREE_BYTES:
            request.charged_us = len(request.data) // BYTES_PER_US
            self._admission.on_proposed(request.client, request.charged_us)
        self._add(request)
        if not request.can_share_command and len(request.data) > _MAX_SMALL_BATCH_BYTES:
            self._batch.end()

    def _add(self, request: CreateRequest) -> None:
        self._pending.append(request)
        self._pending_bytes += len(request.data)
        self._pending_tasks += len(request.tasks)
        self._batch.add(pipelined=request.position is not None and request.batch_id is None)
        if self._pending_tasks >= MAX_GATHERED_TASKS or self._pending_bytes >= GROUP_BYTES:
            self._batch.end()

    def _propose_pending(self) -> None:
        arrived, self._pending, self._pending_bytes, self._pending_tasks = self._pending, [], 0, 0
        for can_share_command, consecutive in groupby(arrived, _can_share_command):
            if can_share_command:
                self._propose([*consecutive])
            else:
                for batch in consecutive:
                    self._propose([batch])

    def _propose(self, group: list[CreateRequest]) -> None:
        """Propose one command for a single request, or for several requests that each have one task."""
        if not (group := self._divert_unless_local(group)):
            return
        command, cost_us = self._build_command(group), 0
        if command.data is None:
            self._respond(group, command, None)  # No task is valid.
            return
        if not group[0].can_share_command:
            self._admission.on_proposed(group[0].client, cost_us := estimate_cost_us(command.data))
        self._batch.propose(command.data, partial(self._on_completed, group, command, cost_us))

    def _build_command(self, group: list[CreateRequest]) -> CreateCommand:
        if len(group) == 1:
            (only,) = group
            tasks = [new_task(task) for task in only.tasks]
            return self._builder.create_tasks(
                tasks, only.batch_id or "", with_etags=only.with_etags, creators=only.creators
            )
        batch_ids = [request.batch_id or "" for request in group]
        return self._builder.create_tasks(
            [new_task(request.tasks[0]) for request in group],
            with_etags=any(request.with_etags for request in group),
            batch_ids=batch_ids if any(batch_ids) else (),
            creators=[request.creators[0] for request in group],
        )

    def _on_completed(
        self, group: list[CreateRequest], command: CreateCommand, cost_us: int, result: bytes | RaftError
    ) -> None:
        if cost_us:
            self._admission.on_completed(group[0].client, cost_us)
        if isinstance(result, PayloadTooLarge) and len(group) > 1:
            # Metadata can take more space in the log than in the request.
            middle = len(group) // 2
            self._propose(group[:middle])
            self._propose(group[middle:])
        elif isinstance(result, RaftError):
            for request in group:
                self._retry_or_fail(request, result)
        elif command.invalid and not group[0].can_share_command:
            self._rejections.submit(partial(self._respond, group, command, result), len(command.invalid))
        else:
            self._respond(group, command, result)

    def _respond(self, group: list[CreateRequest], command: CreateCommand, result: bytes | None) -> None:
        """Complete the requests of a command. `result` is None if the command had no valid task."""
        created = command.outcome(result)
        for first, request in enumerate(group):
            positions = range(first, first + len(request.tasks))
            response = build_batch_response(created, positions, with_etags=request.with_etags)
            if request.charged_us or request.resend_key:
                self._release(request, response)
            request.finish(response)

    def _release(self, request: CreateRequest, result: pb.CreateTasksResponse | CallError) -> None:
        """Free the capacity of a request that this peer has finished with, and complete its resent copies."""
        if key := request.resend_key:
            request.resend_key = b""
            self._resends.finish(key, result)
        if cost_us := request.charged_us:
            request.charged_us = 0
            self._admission.on_completed(request.client, cost_us)

    def _divert_unless_local(self, group: list[CreateRequest]) -> list[CreateRequest]:
        """Return the requests of `group` that this peer may propose, and forward the others."""
        is_leader, local = self._forwarding.is_ready_leader, []
        for request in group:
            if is_leader and (request.position is None or not request.position.order.diverted_count):
                local.append(request)
            else:
                self._retry_or_fail(request, NotLeader())
        return local

    def _retry_or_fail(self, request: CreateRequest, error: RaftError) -> None:
        """Handle a request that this peer could not commit because of `error`.

        The request is sent to the current leader if that cannot create a duplicate: either the command was
        never appended to the log, or the request has a request ID. Otherwise, the error is reported.
        """
        problem = from_raft(error)
        if isinstance(error, OutcomeUnknown):
            request.was_attempted = True
            is_safe = bool(request.tasks[0].request_id if request.batch_id is None else request.batch_id)
        else:
            is_safe = problem.code is StatusCode.UNAVAILABLE
        # If this peer is the leader again after forwarding, the request must not wait for itself.
        self._release(request, problem)
        if is_safe and not request.is_from_peer:
            self._forward(request)
        else:
            request.finish(problem)

    def _forward(self, request: CreateRequest) -> None:
        """Forward a request to the leader, after the earlier requests of its stream."""
        if request.position is None:
            self._forwarder.forward(request)
        else:
            request.position.divert(partial(self._forwarder.forward, request))

    async def _lead_batch(self, data: bytes) -> bytes:
        """Execute a batch that was about to be forwarded when this peer became the leader."""
        response: asyncio.Future[pb.CreateTasksResponse] = asyncio.get_running_loop().create_future()
        self.create(convert_batch(data, partial(resolve, response), "", creator=None))
        return (await response).SerializeToString()
