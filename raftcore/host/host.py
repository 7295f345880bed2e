"""A host: runs the replicas of its shards, and is what an application calls.

`Host.apply` and `Host.barrier` are awaited and have a timeout. `Host.propose` and `Host.read` take a callback
instead, for whoever calls ten thousand times a second. The parts of a host share a `HostContext`; its work is
done in turns of the `TurnLoop`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import structlog

from raftcore.core.errors import NotAccepted, NotLeader, OutcomeUnknown, ReadFailed
from raftcore.core.types import Entry, Index, Member, Membership, NodeId, ShardId
from raftcore.host.admission import HostAdmission
from raftcore.host.batching import CommandBatcher
from raftcore.host.cluster_time import ClockAnswer, ClusterTime
from raftcore.host.compaction import Compactor
from raftcore.host.config import HostConfig, MemberPolicy
from raftcore.host.contacts import Contacts
from raftcore.host.context import FIRST_SHARD, HostContext, now
from raftcore.host.joining import Joining
from raftcore.host.loop import TurnLoop
from raftcore.host.machine import StateMachine
from raftcore.host.members import Members, resolver
from raftcore.host.metrics import HostReport, Shares, report_on
from raftcore.host.repair import Damage, Repairer
from raftcore.host.replicas import MachineFactory, Replicas
from raftcore.host.shard_creation import CreatedShard, created_shards_in
from raftcore.host.snapshots import Snapshots
from raftcore.replica import Done, ReadDone, ReplicaStatus
from raftcore.transport.authentication import PeerAuthenticator
from raftcore.transport.base import HostInfo, PeerRefused, TransportCounts, Unreachable
from raftcore.transport.faults import LinkFaults

__all__ = ["Host", "HostConfig"]

log = structlog.get_logger()

_LAST_CLOCKS_S = 0.1
"""For the clocks of a minority, when somebody waits for the time."""


class Host:
    """Runs replicas of shards. Every method belongs to its loop."""

    def __init__(self, config: HostConfig, machine_factory: MachineFactory) -> None:
        self.config = config
        self._context = context = HostContext(config)
        self._loop = loop = TurnLoop(context)
        self._snapshots = Snapshots(context, loop)
        self._replicas = Replicas(context, loop, self._snapshots, machine_factory)
        self._joining = Joining(context, self._replicas)
        self._compactor = Compactor(context, loop, self._snapshots)
        self._repairer = Repairer(context, loop, self._snapshots)
        members = self._members(FIRST_SHARD)
        self._admission = HostAdmission(context, members)
        self._contacts = Contacts(context, loop, self._replicas, members)
        self._batcher = CommandBatcher(self.propose)
        context.transport.serve_snapshots(self._snapshots.outgoing)

    def set_policy(self, policy: MemberPolicy) -> None:
        """Replace the default policy, under which every host votes and may become the leader.

        The policy is not part of `HostConfig`, because it usually reads a state machine of this host.
        """
        self._context.policy = policy

    # -- start and stop

    @property
    def fatal(self) -> asyncio.Future[None]:
        """Ends, with the error, when storage or a state machine failed: the process must exit."""
        return self._context.fatal

    async def start(self, bootstrap: bool = False) -> None:
        """Open the log, listen, and run this host's replicas.

        A host that belongs to no cluster joins or forms one with those of ``config.join``. Without these it
        soon forms a cluster of one with ``bootstrap``, or with a state that came from elsewhere. Otherwise it
        waits to be invited. See `raftcore.host.joining`.

        :raises StorageError: when log or state cannot be opened, or do not fit each other.
        :raises OSError: when the address cannot be bound.
        """
        context = self._context
        context.open()
        self._loop.start()
        try:
            self._snapshots.start()
            await self._replicas.recover()
            context.running = True
            await context.transport.start(self._receiver())
        except BaseException:
            context.running = False
            await self._close()
            raise
        self._compactor.start()
        self._repairer.start()
        self._joining.start(bootstrap)
        self._contacts.start()
        self._replicas.look_for_created_shards()
        self._loop.wake()
        log.info("host_started", name=self.config.name, cluster=self.cluster_id, address=self.config.address)

    async def stop(self) -> None:
        """Hand leadership over, end every call, make state and log durable, and close them."""
        async with self._context.changing:
            if not self._context.running:
                return
            await self.hand_over()
            self._context.running = False
        await self._joining.stop()
        await self._contacts.stop()
        await self._admission.stop()
        await self._compactor.stop()
        await self._repairer.stop()
        await self._close()
        log.info("host_stopped", name=self.config.name)

    def _receiver(self) -> _Receiver:
        return _Receiver(self._context, self._loop, self._replicas, self._joining, self._admission)

    async def _close(self) -> None:
        await self._snapshots.stop()
        await self._context.transport.stop()
        await self._loop.stop()
        await self._replicas.close(sync=not self.fatal.done())
        self._context.store.close()

    async def hand_over(self) -> None:
        """Before a stop: leave leadership to somebody who is there, if anybody is."""
        if self._context.is_live:
            members = [self._members(shard) for shard in self._context.runners]
            await asyncio.gather(*(each.hand_over(self.config.stop_timeout_s) for each in members))

    # -- commands and reads

    def propose(self, command: bytes, done: Done, shard: ShardId = FIRST_SHARD) -> None:
        """Replicate ``command``; ``done`` is called exactly once.

        :raises NotAccepted: at once; ``done`` is then never called.
        """
        try:
            runner = self._context.runner(shard)
            if runner.is_halted:
                raise NotLeader
            runner.replica.propose(command, done, runner.estimate_cost_us(command))
        except NotAccepted as error:
            self._context.saturation.refused[type(error).__name__] += 1
            raise
        self._loop.wake(runner)

    async def apply(self, command: bytes, timeout_s: float, shard: ShardId = FIRST_SHARD) -> bytes:
        """Replicate ``command``; the machine's result for it, once it is applied here.

        While the loop is busy, commands gather for some milliseconds to share a round.

        :raises NotAccepted: it is in no log. :raises OutcomeUnknown: it may be applied, or be so later.
        """
        applied: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._batcher.add(command, resolver(applied), shard)
        try:
            async with asyncio.timeout(timeout_s):
                return await applied
        except TimeoutError:
            raise OutcomeUnknown(f"the command was not applied within {timeout_s} s") from None
        finally:
            self._batcher.answered()

    async def create_shard(
        self, command: Callable[[Membership], bytes], shard: ShardId = FIRST_SHARD
    ) -> bytes:
        """On the leader: replicate the command that names a new shard. See `Members.propose`."""
        return await self._members(shard).propose(command)

    def read(self, done: ReadDone, shard: ShardId = FIRST_SHARD) -> None:
        """``done`` is called exactly once, with an index that is applied here and covers all that was
        acknowledged before this call. :raises NotAccepted: at once.
        """
        runner = self._context.runner(shard)
        if runner.is_halted:
            raise NotLeader
        runner.replica.read(done)
        self._loop.wake(runner)

    async def barrier(self, timeout_s: float, shard: ShardId = FIRST_SHARD) -> Index:
        """Wait for a linearizable read index to be applied here.

        :raises ReadFailed: nothing was confirmed in time. :raises NotLeader: nobody leads.
        """
        read: asyncio.Future[Index] = asyncio.get_running_loop().create_future()
        self.read(resolver(read), shard)
        try:
            async with asyncio.timeout(timeout_s):
                return await read
        except TimeoutError:
            raise ReadFailed(f"no read index was confirmed within {timeout_s} s") from None

    async def until_applied(self, index: Index, timeout_s: float, shard: ShardId = FIRST_SHARD) -> bool:
        """Wait until ``index`` is applied here; False after ``timeout_s``.

        :raises NotLeader: this host has no replica, or not that one any more.
        """
        return await self._context.runner(shard).until_applied(index, timeout_s)

    # -- the state and the log

    def machine(self, shard: ShardId = FIRST_SHARD) -> StateMachine:
        """The state machine, to be read while nothing is awaited.

        :raises NotLeader: this host has no replica. :raises ReadFailed: a snapshot is replacing the state.
        """
        runner = self._context.runner(shard)
        if runner.suspended:
            raise ReadFailed("the state is being replaced by a snapshot")
        if runner.is_halted:
            raise ReadFailed(f"the state is damaged: {runner.damage}")
        return runner.machine

    def damage(self) -> dict[ShardId, Damage]:
        """Return the shards whose state is damaged on this host and has not been restored yet."""
        return {
            shard: Damage(str(runner.damage), runner.is_halted)
            for shard, runner in self._context.runners.items()
            if runner.damage is not None
        }

    def is_halted(self, shard: ShardId = FIRST_SHARD) -> bool:
        """Return True if damage prevents this host from applying and reading the state of ``shard``."""
        runner = self._context.runners.get(shard)
        return runner is not None and runner.is_halted

    def created_shards(self, shard: ShardId = FIRST_SHARD) -> Sequence[CreatedShard]:
        """The shards that the state names here. :raises NotLeader: this host has no replica."""
        return created_shards_in(self._context.runner(shard).machine)

    def entries(self, lo: Index, bytes_max: int, shard: ShardId = FIRST_SHARD) -> list[Entry] | None:
        """Applied entries from ``lo`` on, up to ``bytes_max``; None when they are compacted away."""
        runner = self._context.runner(shard)
        return self._context.store.entries(shard, runner.node, lo, Index(runner.applied + 1), bytes_max)

    async def checkpoint(self, path: Path, shard: ShardId = FIRST_SHARD) -> Index:
        """Copy the state to the new directory ``path``, verify the copy, and return its applied index.

        Raises:
            NotLeader: If this host has no replica of the shard.
            StateDamaged: If the state is damaged.
            Stalled: If the state cannot be made durable now.
            OSError: If the copy cannot be written or checked.
        """
        runner = self._context.runner(shard)
        try:
            index = await runner.link_state(path)
        finally:
            self._loop.wake_applier()
        await runner.verify(path)
        return index

    def save_space(self, *, saving: bool) -> None:
        """While ``saving``: keep no more log than members lack, and give back at once what was deleted."""
        self._compactor.is_saving = saving

    @property
    def lacks_room(self) -> bool:
        """Whether the log, or a state, waits for room on its disk."""
        runners = self._context.runners.values()
        return self._loop.writer.lacks_room or any(runner.lacks_room for runner in runners)

    @property
    def log_damage(self) -> str:
        """Why this host does not vote in some of its shards, or an empty string if no log needs a repair."""
        states = (runner.replica.state for runner in self._context.runners.values())
        losses = [
            f"shard {raft.shard} ends at entry {raft.last_index} instead of {raft.repair_target.last_index}"
            for raft in states
            if raft.is_repairing
        ]
        if not losses:
            return ""
        return (
            f"the log has lost synced entries ({', '.join(losses)}); "
            "this peer does not vote until a leader has repaired it"
        )

    def hold_log(self, *, held: bool) -> None:
        """While ``held``: write no entries. Then this host is no part of the majorities that commit them."""
        runners = self._context.runners.values()
        # What waits to be written would hold up the snapshot that may give room.
        self._loop.writer.hold(held=held and not any(each.replica.state.installing for each in runners))

    async def end_replica(self, shard: ShardId, node: NodeId) -> None:
        """End a replica that its shard goes on without, and delete what it held."""
        runner = self._context.runners.get(shard)
        if runner is not None and runner.node == node:
            await self._replicas.give_up(runner)

    # -- listeners

    def on_role_change(self, callback: Callable[[ReplicaStatus], None], shard: ShardId = FIRST_SHARD) -> None:
        """Call ``callback`` on the loop whenever role, term or leader changed."""
        self._loop.listeners(shard).role.append(callback)

    def on_apply(self, callback: Callable[[Sequence[Entry]], None], shard: ShardId = FIRST_SHARD) -> None:
        """Call ``callback`` on the loop with entries, in order, after they are applied."""
        self._loop.listeners(shard).apply.append(callback)

    def on_install(self, callback: Callable[[Index], None], shard: ShardId = FIRST_SHARD) -> None:
        """Call ``callback`` on the loop with the applied index when a snapshot has replaced the state."""
        self._loop.listeners(shard).install.append(callback)

    def on_reclaim(self, callback: Callable[[], None], shard: ShardId = FIRST_SHARD) -> None:
        """Call ``callback`` on the loop when the state gave back the space of what was deleted."""
        self._loop.listeners(shard).reclaim.append(callback)

    # -- members

    def _members(self, shard: ShardId) -> Members:
        return Members(self._context, self._loop, self._snapshots.outgoing, shard)

    async def add_member(
        self,
        name: str,
        address: str,
        timeout_s: float,
        based_on: Index | None = None,
        shard: ShardId = FIRST_SHARD,
    ) -> Member:
        """On the leader: add a voter; returns when it has caught up and votes. See `Members.add`."""
        return await self._members(shard).add(name, address, timeout_s, based_on, voter=True)

    async def add_learner(
        self,
        name: str,
        address: str,
        timeout_s: float,
        based_on: Index | None = None,
        shard: ShardId = FIRST_SHARD,
    ) -> Member:
        """On the leader: add a member that does not vote. See `Members.add`."""
        return await self._members(shard).add(name, address, timeout_s, based_on, voter=False)

    async def promote_member(
        self, name: str, timeout_s: float, based_on: Index | None = None, shard: ShardId = FIRST_SHARD
    ) -> None:
        """On the leader: make the learner called ``name`` a voter. See `Members.promote`."""
        await self._members(shard).promote(name, timeout_s, based_on)

    async def demote_member(self, name: str, timeout_s: float, shard: ShardId = FIRST_SHARD) -> None:
        """On the leader: let the voter called ``name`` listen from now on. See `Members.demote`."""
        await self._members(shard).demote(name, timeout_s)

    async def remove_member(
        self,
        name: str,
        timeout_s: float,
        based_on: Index | None = None,
        shard: ShardId = FIRST_SHARD,
        *,
        force: bool = False,
    ) -> None:
        """On the leader: remove the member called ``name``. See `Members.remove`."""
        await self._members(shard).remove(name, timeout_s, based_on, force=force)

    async def check_removal(self, name: str, shard: ShardId = FIRST_SHARD) -> None:
        """On the leader: whether the shard goes on without a member. See `Members.check_removal`."""
        await self._members(shard).check_removal(name)

    async def relocate_member(
        self, node: NodeId, address: str, timeout_s: float, shard: ShardId = FIRST_SHARD
    ) -> None:
        """On the leader: have it in the log that a member is reached elsewhere. See `Members.relocate`."""
        await self._members(shard).relocate(node, address, timeout_s)

    def hears(self, node: NodeId, shard: ShardId = FIRST_SHARD) -> bool:
        """On the leader: whether a member has answered of late."""
        return self._members(shard).hears(node)

    def member_silence_us(self, node: NodeId, shard: ShardId = FIRST_SHARD) -> int:
        """On the leader: for how long a member has not answered. See `Members.silence_us`."""
        return self._members(shard).silence_us(node)

    async def transfer_leadership(
        self, name: str | None, timeout_s: float, shard: ShardId = FIRST_SHARD
    ) -> Member:
        """On the leader: make ``name``, or whoever is furthest, the leader. See `Members.transfer`."""
        return await self._members(shard).transfer(name, timeout_s)

    # -- other hosts

    def serve(self, method: str, handler: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Let ``handler`` answer `call`; it may raise `PeerRefused`."""
        self._context.handlers[method] = handler

    async def call(self, address: str, method: str, request: bytes, timeout_s: float) -> bytes:
        """Ask the host of the cluster that listens at ``address``. :raises Unreachable: nothing was asked.

        :raises PeerRefused: it said no. :raises OutcomeUnknown: it may have done what was asked.
        """
        return await self._context.transport.call(address, method, request, timeout_s)

    async def hello(self, address: str, timeout_s: float) -> HostInfo:
        """Who listens there. :raises Unreachable: nobody does, or not in time."""
        return await self._context.transport.hello(address, timeout_s)

    @property
    def authenticator(self) -> PeerAuthenticator:
        """The authenticator of all connections between this host and others."""
        return self._context.transport.authenticator

    @property
    def faults(self) -> LinkFaults:
        """What goes wrong between this host and others because somebody wants it to."""
        return self._context.transport.faults

    # -- the time

    @property
    def time(self) -> ClusterTime:
        """What this host knows of the time that passes."""
        return self._context.time

    async def ask_clocks(
        self, timeout_s: float, *, telling: bool, urgent: bool = False, shard: ShardId = FIRST_SHARD
    ) -> dict[str, ClockAnswer]:
        """Ask all other voters for count and wall clock; what those said that answered in time, by name.

        ``telling``: and tell them this host's count, which is right where it leads. ``urgent``: once there is
        a majority, and one of it was told the count, the others have little time left.
        """
        status = self.status(shard)
        if status is None:
            return {}
        voters = status.membership.voters
        asked = {
            asyncio.create_task(self._ask_clock(one, timeout_s, telling)): one.name
            for one in status.membership.members
            if one.id in voters and one.id != status.node
        }
        answers: dict[str, ClockAnswer] = {}
        waiting, left_s = set(asked), timeout_s
        try:
            while waiting:
                ended, waiting = await asyncio.wait(
                    waiting, timeout=left_s, return_when=asyncio.FIRST_COMPLETED
                )
                answers |= {asked[one]: answer for one in ended if (answer := one.result()) is not None}
                if not ended:
                    break
                is_told = any(answer.told for answer in answers.values())
                if urgent and is_told and 2 * (len(answers) + 1) > len(voters):
                    left_s = min(timeout_s, _LAST_CLOCKS_S)
        finally:
            for one in waiting:
                one.cancel()
        return answers

    async def _ask_clock(self, member: Member, timeout_s: float, telling: bool) -> ClockAnswer | None:
        time, asked_us = self._context.time, 0

        def question() -> bytes:
            nonlocal asked_us
            asked_us = time.count_us()
            return time.question(telling=telling)

        try:
            answer = await self._context.transport.ask_time(member.address, question, timeout_s)
            return time.understood(answer, asked_us)
        except (Unreachable, PeerRefused, ValueError):
            return None

    # -- status and metrics

    @property
    def cluster_id(self) -> str:
        """The cluster's id; empty while this host belongs to none."""
        return self._context.cluster_id

    @property
    def former_cluster_ids(self) -> tuple[str, ...]:
        """The clusters whose state the cluster goes on with."""
        identity = self._context.identity
        return () if identity is None else identity.former_cluster_ids

    @property
    def is_removed(self) -> bool:
        """Whether the cluster of this host goes on without it."""
        return self._context.identity is not None and self._context.identity.is_removed

    @property
    def absence(self) -> str:
        """Why this host is a member of nothing now; empty while it is one."""
        if FIRST_SHARD in self._context.runners:
            return ""
        if self.is_removed:
            name, cluster = self.config.name, self.cluster_id
            return (
                f"{name} was removed from cluster {cluster}, which goes on without it: add it again, or "
                "move its data away and start it as a new one"
            )
        return self._joining.obstacle

    def status(self, shard: ShardId = FIRST_SHARD) -> ReplicaStatus | None:
        """The replica seen from outside; None while this host is not a member of anything."""
        return self._context.status(shard)

    def leader(self, shard: ShardId = FIRST_SHARD) -> Member | None:
        """The leader as far as is known here."""
        status = self.status(shard)
        return None if status is None else status.leader_member

    def silence_us(self, shard: ShardId = FIRST_SHARD) -> int | None:
        """For how long the replica has heard no leader or, leading, no quorum; 0 for up to two heartbeats.

        None while it has heard none since its start, and where this host is not a member of anything.
        """
        runner = self._context.runners.get(shard)
        if runner is None or not runner.replica.state.contact:
            return None
        raft = runner.replica.state
        silence_us = now() - raft.contact
        return silence_us if silence_us > 2 * raft.config.heartbeat_interval_us else 0

    def counts(self) -> TransportCounts:
        return self._context.transport.counts

    def shares(self) -> Shares:
        """How busy the loop, the applier and the flusher were since the last call."""
        return self._context.saturation.shares(self._loop.writer.take_syncs_s())

    async def report(self, shard: ShardId = FIRST_SHARD) -> HostReport:
        """Lag, snapshots and disk. :raises NotLeader: while this host is not a member of anything."""
        return await report_on(self._context.runner(shard), self._snapshots.progress(shard), self.config)


class _Receiver:
    """A `raftcore.transport.base.Receiver`: who takes what other hosts send."""

    def __init__(
        self,
        context: HostContext,
        loop: TurnLoop,
        replicas: Replicas,
        joining: Joining,
        admission: HostAdmission,
    ) -> None:
        self.receive = loop.receive
        self.unreachable = loop.unreachable
        self.hello = context.hello
        self.met = context.note_met
        self.claimed = joining.claimed
        self.invited = replicas.join
        self.asked_to_join = admission.requested
        self.time_asked = context.time.answer
        self.called = context.called
        self._context = context

    def name_of(self, address: str) -> str:
        members = (
            member
            for runner in self._context.runners.values()
            for member in runner.replica.state.membership.members
        )
        return next((member.name for member in members if member.address == address), "")
