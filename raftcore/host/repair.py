"""Detects corruption in state machine data, and restores the data from healthy replicas.

Damage is found by a periodic scrub, by the verification of a checkpoint, or by any operation on the store.
A damaged replica continues to vote and to replicate its log, which is stored separately. It also continues to
apply entries and to serve reads for as long as it can, because a read of a damaged block fails and never
returns wrong data. If it cannot apply entries, it is *halted*.

A damaged replica may be elected, since it can be the only one with the newest entries. As soon as it finds a
healthy replica, it transfers leadership and replaces its state by a snapshot from that replica. The damaged
files are deleted only after the snapshot has been received and verified.
"""

import asyncio
import json
import shutil
import time
from contextlib import suppress
from typing import Any, Final

import structlog

from raftcore.core.errors import RaftError, Stalled, StateDamaged
from raftcore.core.types import Index, Member, Membership, NodeId, Role, ShardId, SnapshotMeta, Term
from raftcore.host.context import HostContext
from raftcore.host.loop import HostLoop
from raftcore.host.members import Members
from raftcore.host.runner import ReplicaRunner
from raftcore.host.snapshots import Snapshots
from raftcore.transport.base import PeerRejected
from raftcore.transport.grpc_transport import Reminders

log = structlog.get_logger()

_CHECK_METHOD: Final = "check a state"
_SNAPSHOT_METHOD: Final = "offer a state"
_TICK_S: Final = 0.5
_POLL_S: Final = 0.1
_MAX_RETRY_S: Final = 10.0
_SCRUB_RETRY_S: Final = 60.0
_CALL_TIMEOUT_S: Final = 5.0
_APPLY_TIMEOUT_S: Final = 2.0
_TRANSFER_TIMEOUT_S: Final = 2.0


class Scrubber:
    """A background task that verifies the checksums of each local state machine's files.

    It checks one state machine at a time, and repeats every `HostConfig.scrub_interval_s` seconds.
    """

    def __init__(self, context: HostContext, loop: HostLoop) -> None:
        self._context = context
        self._loop = loop
        self._path = context.config.snapshots / "scrub"

    async def run(self) -> None:
        """Verify the checksums of each state machine's files periodically, until canceled."""
        interval_s = self._context.config.scrub_interval_s
        await asyncio.to_thread(shutil.rmtree, self._path, ignore_errors=True)
        while interval_s:
            await asyncio.sleep(_TICK_S)
            for runner in list(self._context.runners.values()):
                is_due = time.monotonic() - runner.scrubbed_s >= interval_s
                if is_due and not (runner.is_halted or runner.is_restoring):
                    await self._scrub(runner)

    async def _scrub(self, runner: ReplicaRunner) -> None:
        started_s = time.monotonic()
        interval_s = self._context.config.scrub_interval_s
        try:
            await runner.scrub(self._path)
        except StateDamaged:
            runner.scrubbed_s = started_s
        except (Stalled, OSError) as error:
            log.warning("scrub_postponed", shard=runner.shard, error=str(error))
            # Backdate the scrub, so that the next one is due after at most `_SCRUB_RETRY_S`.
            runner.scrubbed_s = started_s - max(0.0, interval_s - _SCRUB_RETRY_S)
        else:
            runner.scrubbed_s = started_s
            duration_ms = int(1000 * (time.monotonic() - started_s))
            log.info("state_scrubbed", shard=runner.shard, duration_ms=duration_ms)
        finally:
            self._loop.wake_applier()
            await asyncio.to_thread(shutil.rmtree, self._path, ignore_errors=True)


class Repairer:
    """A background task that detects corrupt state machine data and restores it from other hosts.

    It also serves snapshots to other hosts that need a repair.
    """

    def __init__(self, context: HostContext, loop: HostLoop, snapshots: Snapshots) -> None:
        self._context = context
        self._loop = loop
        self._snapshots = snapshots
        self._reminders = Reminders()
        self._task: asyncio.Task[None] | None = None
        context.handlers[_CHECK_METHOD] = self._on_check
        context.handlers[_SNAPSHOT_METHOD] = self._on_snapshot_request

    def start(self) -> None:
        """Start the background task that detects and repairs corrupt state machine data."""
        self._task = asyncio.create_task(self._run(), name="state repair")

    async def stop(self) -> None:
        """Cancel the background task, and wait until it has exited."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        repairs: dict[ReplicaRunner, asyncio.Task[None]] = {}
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(Scrubber(self._context, self._loop).run())
                while True:
                    # Each damaged replica has one repair in progress.
                    repairs = {runner: task for runner, task in repairs.items() if not task.done()}
                    for runner in self._context.runners.values():
                        if runner not in repairs and _is_damaged(runner):
                            repairs[runner] = tasks.create_task(self._repair(runner))

                    self._context.require_repairable()
                    await asyncio.sleep(_TICK_S)
        except ExceptionGroup as errors:
            self._context.fail(errors.exceptions[0])

    # The damaged side

    async def _repair(self, runner: ReplicaRunner) -> None:
        """Replace a replica's corrupt data with a snapshot from another member.

        The members are tried in turn until the repair succeeds or the replica stops.
        """
        await self._snapshots.outgoing.drop(runner)

        retry_s = _POLL_S
        while _is_damaged(runner):
            raft = runner.replica.state
            others = [member for member in raft.membership.members if member.id != runner.node]
            # Voters come first because they can take over leadership, and followers have less to do.
            others.sort(key=lambda each: (each.id not in raft.membership.voters, each.id == raft.leader))

            failures: dict[str, str] = {}
            for source in others:
                try:
                    await self._restore(runner, source)
                except RaftError as error:
                    failures[source.name] = str(error)
                if not _is_damaged(runner):
                    break
            if not _is_damaged(runner):
                break

            if self._reminders.is_due(f"shard {runner.shard}"):
                log.error(
                    "state_restore_failed", shard=runner.shard, error=str(runner.damage), peers=failures
                )

            # A halted leader blocks its shard, so it must find a successor quickly.
            is_urgent = runner.is_halted and raft.role is Role.LEADER
            retry_s = _TICK_S if is_urgent else min(2 * retry_s, _MAX_RETRY_S)
            await asyncio.sleep(retry_s)

        if not runner.stopped:
            self._context.utilization.restores += 1

    async def _restore(self, runner: ReplicaRunner, source: Member) -> None:
        """Make one attempt to replace a replica's state with a snapshot from ``source``."""
        # Give up leadership only if the source is intact.
        await self._call(runner, source, _CHECK_METHOD)
        await self._step_down(runner, source)
        if not _is_damaged(runner):
            return

        # The state must never move backward, so it stays at or before the index of the snapshot.
        runner.is_restoring = True
        try:
            meta = await self._request_snapshot(runner, source)
            if not runner.is_restoring or runner.replica.state.installing is not None:
                return  # The leader has sent a snapshot, which replaces the state too.

            restore = self._snapshots.incoming.restore(runner, source.id, meta)
            try:
                # The replica can be elected again at any time, and a leader cannot install the snapshot.
                while not restore.done:
                    await self._step_down(runner, source)
                    await asyncio.sleep(_POLL_S)
            finally:
                await restore.stop()
        finally:
            runner.is_restoring = False
            self._loop.wake_applier()

    async def _step_down(self, runner: ReplicaRunner, source: Member) -> None:
        raft = runner.replica.state
        if raft.role is Role.LEADER:
            members = Members(self._context, self._loop, self._snapshots.outgoing, runner.shard)
            name = source.name if source.id in raft.membership.voters else None
            await members.transfer(name, _TRANSFER_TIMEOUT_S)

    async def _request_snapshot(self, runner: ReplicaRunner, source: Member) -> SnapshotMeta:
        """Have ``source`` create and verify a snapshot, and poll until it is ready."""
        # While the log is being repaired too, the state can be ahead of the commit index.
        min_index = max(runner.replica.state.commit, runner.applied)

        # Only the first request starts a creation. If that fails, the source rejects the next request.
        offer = await self._call(runner, source, _SNAPSHOT_METHOD, min_index=min_index, create=True)
        while not offer:
            await self._step_down(runner, source)
            await asyncio.sleep(_POLL_S)
            offer = await self._call(runner, source, _SNAPSHOT_METHOD, min_index=min_index, create=False)

        # The term and the membership stay those of the local log.
        return SnapshotMeta(Index(offer["index"]), Term(0), Membership(frozenset()), Index(0), offer["id"])

    async def _call(self, runner: ReplicaRunner, source: Member, method: str, **fields: int) -> Any:
        request = {"shard": runner.shard, "source": source.id, "node": runner.node, **fields}
        address = runner.get_address(source.id) or source.address
        transport = self._context.transport
        response = await transport.call(address, method, json.dumps(request).encode(), _CALL_TIMEOUT_S)
        return json.loads(response)

    # The healthy side

    async def _on_check(self, data: bytes) -> bytes:
        self._find_intact(json.loads(data))
        return b"{}"

    async def _on_snapshot_request(self, data: bytes) -> bytes:
        """Handle a snapshot request from a host that needs to repair its corrupt data.

        The JSON response holds the index and ID of the snapshot. It is an empty object if the snapshot is
        still being created.
        """
        request = json.loads(data)
        outgoing = self._snapshots.outgoing
        min_index = Index(request["min_index"])

        # The replica may stop or become damaged during the wait, so it is looked up again afterward.
        with suppress(RaftError):
            await self._find_intact(request).until_applied(min_index, _APPLY_TIMEOUT_S)
        runner = self._find_intact(request)

        meta = outgoing.offer(runner, NodeId(request["node"]), min_index)
        if meta is not None:
            return json.dumps({"index": meta.index, "id": meta.id}).encode()

        if request["create"] and runner.applied >= min_index:
            outgoing.start_creating(runner)
        if not outgoing.pending_creation_id(runner.shard):
            raise PeerRejected(f"{self._context.config.name} cannot create a snapshot at entry {min_index}")
        return b"{}"

    def _find_intact(self, request: dict[str, int]) -> ReplicaRunner:
        """Return the replica that ``request`` names, or raise `PeerRejected` if it cannot be a source."""
        name = self._context.config.name
        runner = self._context.runners.get(ShardId(request["shard"]))
        if runner is None or runner.node != request["source"] or runner.stopped:
            raise PeerRejected(f"{name} does not run replica {request['source']} of shard {request['shard']}")
        if _is_damaged(runner):
            raise PeerRejected(f"the replica on {name} is also damaged")
        if runner.applied > runner.replica.state.applied:
            raise PeerRejected(f"the log on {name} is being repaired")
        return runner


def _is_damaged(runner: ReplicaRunner) -> bool:
    return not runner.stopped and runner.find_damage() is not None
