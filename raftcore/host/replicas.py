"""The replicas that a host runs: recovered when it starts, formed, or joined when it is invited.

Anybody who reaches a host can learn its cluster and send it an invitation. So an invitation proves nothing:
what ends a replica is what that replica knows itself.
"""

from __future__ import annotations

import asyncio
import errno
import random
import secrets
from collections.abc import Callable, Sequence
from dataclasses import replace

import structlog

from raftcore.core.errors import Corrupt, DataLost, DiskFull, Stalled, StorageError, require
from raftcore.core.membership import encode_membership, everybody, is_voter
from raftcore.core.messages import TimeoutNow
from raftcore.core.raft import RaftCore
from raftcore.core.ready import WriteSet
from raftcore.core.state import RaftState
from raftcore.core.types import (
    NO_NODE,
    Entry,
    EntryKind,
    HardState,
    Index,
    Member,
    Membership,
    NodeId,
    Role,
    ShardId,
    SnapshotMeta,
    Term,
    Token,
)
from raftcore.host.context import FIRST_SHARD, HostContext, now
from raftcore.host.loop import TurnLoop
from raftcore.host.machine import NewShardMachine, StateMachine, TableMachine
from raftcore.host.runner import ReplicaRunner
from raftcore.host.shard_creation import CreatedShard, created_shards_in, is_due, with_replica
from raftcore.host.snapshots import Snapshots
from raftcore.host.states import check_state, open_state, remove_former_states
from raftcore.replica import Replica
from raftcore.storage.base import HostIdentity
from raftcore.storage.log_store import RocksLogStore
from raftcore.transport.base import Invitation, PeerRefused

log = structlog.get_logger()

FIRST_NODE = NodeId(1)
"""The replica that a cluster is formed with."""
_AHEAD_MAX = 1 << 32
"""Ids are indexes of entries: the next one is not further from what the replica has than logs grow."""
_SILENT_ELECTION_TIMEOUTS = 2
_REMOVED_ELECTION_TIMEOUTS = 4
"""A voter campaigns within two, and is then told that it is removed."""
_REMOVED_POLL_S = 0.02
_CREATE_RETRY_S = 1.0

MachineFactory = Callable[[ShardId, NodeId], StateMachine]


class Replicas:
    """Starts, replaces and stops the replicas of this host: `HostContext.runners` and ``identity``."""

    def __init__(
        self, context: HostContext, loop: TurnLoop, snapshots: Snapshots, machine_factory: MachineFactory
    ) -> None:
        self._context = context
        self._loop = loop
        self._snapshots = snapshots
        self._machine_factory = machine_factory
        self._creating: set[asyncio.Task[None]] = set()
        loop.shards_created = self.look_for_created_shards

    async def recover(self) -> None:
        """Run what the log store names.

        :raises StorageError: when log or state cannot be opened, do not fit each other, or belong elsewhere.
        """
        config, store = self._context.config, self._context.store
        self._context.identity = identity = store.identity()
        if identity is None:
            return
        if identity.name != config.name:
            raise StorageError(
                f"{config.data_dir} belongs to {identity.name}: start it under that name, or {config.name} "
                "with directories of its own"
            )
        store.discard_all_but(identity.replicas)
        if not identity.is_removed:
            for shard, node in identity.replicas:
                await self._run(shard, node)
        self._loop.writer.record_recovered()
        self._context.require_repairable()

    async def form(self) -> None:
        """Form a cluster of this host, unless it belongs to one or stops; durable on return.

        :raises StorageError: when log or state cannot be opened, or there is a state of another host.
        """
        context, config = self._context, self._context.config
        async with context.changing:
            if not context.running or context.identity is not None:
                return
            self._check_state(FIRST_SHARD, FIRST_NODE)
            context.identity = identity = form_cluster(context.store, config.name, config.address)
            log.info("cluster_formed", cluster=identity.cluster_id, name=config.name)
            for shard, node in identity.replicas:
                runner = await self._run(shard, node)
                # Nobody else could be disturbed by an election: there is nothing to wait for.
                runner.replica.step(TimeoutNow(shard, node, node, runner.replica.state.term))
        self._loop.wake()

    async def join(self, invitation: Invitation) -> None:
        """Become the replica that another cluster member invites this host to be; durable on return.

        :raises PeerRefused: when this host belongs elsewhere, has another name, a newer replica, or one that
            does not know that it is removed.
        """
        await self._until_removed(invitation)
        context, name = self._context, self._context.config.name
        async with context.changing:
            if not context.running:
                raise PeerRefused(f"{name} is stopping")
            if is_new(invitation, name, context.identity):
                await self._replace(invitation)
        self._loop.wake()

    async def _until_removed(self, invitation: Invitation) -> None:
        """Wait until the replica that is to be replaced, if any, finds out that it is removed, or has ended.

        :raises PeerRefused: when it does not, and as `join`.
        """
        context = self._context
        former = context.runners.get(invitation.shard)
        if former is None or not is_new(invitation, context.config.name, context.identity):
            return
        raft = former.replica.state
        check_plausible(invitation, raft)
        loop = asyncio.get_running_loop()
        until_s = loop.time() + _REMOVED_ELECTION_TIMEOUTS * raft.config.election_timeout_us / 1e6
        # A replica that `leave` or `give_up` ends meanwhile says for ever what it said last.
        while context.runners.get(invitation.shard) is former:
            try:
                check_removed(invitation.name, raft)
                return
            except PeerRefused:
                if loop.time() >= until_s:
                    raise
            await asyncio.sleep(_REMOVED_POLL_S)

    async def _replace(self, invitation: Invitation) -> None:
        """Run the replica that the invitation names, in the place of the shard's former one."""
        context, name = self._context, self._context.config.name
        if (running := context.runners.get(invitation.shard)) is not None:
            check_plausible(invitation, running.replica.state)
            check_removed(name, running.replica.state)
        if context.identity is None:
            try:
                self._check_state(invitation.shard, invitation.node)
            except StorageError as error:
                context.fail(error)
                raise
        created_shards = [
            created for runner in context.runners.values() for created in created_shards_in(runner.machine)
        ]
        context.identity = accept(invitation, context.store, name, context.identity, created_shards)
        try:
            former = context.runners.pop(invitation.shard, None)
            if former is not None:
                await self._snapshots.drop(former)
                await former.stop(sync=False)
            context.store.discard_all_but(context.identity.replicas)
            await self._loop.writer.durable()
            await self._run(invitation.shard, invitation.node)
        except Exception as error:
            context.fail(error)
            raise
        log.info("host_joined", name=name, cluster=invitation.cluster_id, node=invitation.node)

    def look_for_created_shards(self) -> None:
        """Create this host's replica of every new shard that one of its states names, if that is due."""
        if self._due() is not None:
            creating = asyncio.create_task(self._create_all(), name="creation of shards")
            self._creating.add(creating)
            creating.add_done_callback(self._creating.discard)

    def _due(self) -> tuple[CreatedShard, ReplicaRunner] | None:
        """A new shard, and the replica whose state names it."""
        identity = self._context.identity
        if identity is None or not self._context.is_live:
            return None
        for runner in self._context.runners.values():
            for created in created_shards_in(runner.machine):
                if is_due(created, runner.node, identity, alone=_is_alone(runner.replica.state)):
                    return created, runner
        return None

    async def _create_all(self) -> None:
        async with self._context.changing:
            try:
                while (due := self._due()) is not None:
                    await self._create(*due)
            except Stalled as error:
                log.info("shard_creation_postponed", name=self._context.config.name, error=str(error))
                asyncio.get_running_loop().call_later(_CREATE_RETRY_S, self.look_for_created_shards)
            except Exception as error:
                self._context.fail(error)
        self._loop.wake()

    async def _create(self, created: CreatedShard, parent: ReplicaRunner) -> None:
        """Begin a replica of the new shard; it takes part in nothing before that is durable.

        :raises Stalled: the log store takes nothing for now, or there is no room for a state.
        """
        context, shard, node = self._context, created.shard, parent.node
        assert context.identity is not None
        # Others may join while the state is being opened.
        is_alone = everybody(created.membership) == {node} or _is_alone(parent.replica.state)
        machine = self._machine_factory(shard, node)
        try:
            applied = await asyncio.to_thread(machine.open)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise DiskFull(str(error)) from error
            raise
        behind = created.behind
        if is_alone:
            # A backup may have brought the state of this shard, too; it names no host. Else the log begins
            # behind all ids: those of later members are indexes of its entries.
            index = Index(max(applied, created.index, 0 if applied else node))
            own = Member(node, context.config.name, context.config.address)
            membership = Membership(frozenset((node,)), members=(own,))
            behind = SnapshotMeta(index, created.term, membership, index, behind.id)
        require(applied in (0, behind.index), "a shard begins empty, or with a backup", applied=applied)
        identity = with_replica(context.identity, shard, node, behind.index)
        try:
            context.store.begin(identity, shard, node, behind)
        except Stalled:
            machine.close()
            raise
        context.identity = identity
        await self._loop.writer.durable()
        runner = await self._start(shard, node, machine, applied or begun(machine, identity, shard))
        log.info("shard_created", name=context.config.name, shard=shard, node=node, index=behind.index)
        if parent.replica.state.role is Role.LEADER:
            # Whoever leads the one shard leads the other, too, once the others have their replicas.
            others = everybody(behind.membership) - {node}
            delay_us = 2 * context.config.core.heartbeat_interval_us if others else 0
            asyncio.get_running_loop().call_later(delay_us / 1e6, self._campaign, runner)

    def _campaign(self, runner: ReplicaRunner) -> None:
        raft = runner.replica.state
        if not runner.stopped and raft.leader == NO_NODE:
            runner.replica.step(TimeoutNow(runner.shard, runner.node, runner.node, raft.term))
            self._loop.wake()

    async def give_up(self, runner: ReplicaRunner) -> None:
        """End a replica that its shard goes on without, while the host stays in the cluster; delete it."""
        context = self._context
        async with context.changing:
            if not context.is_live or context.runners.get(runner.shard) is not runner:
                return
            assert context.identity is not None
            others = tuple(each for each in context.identity.replicas if each[0] != runner.shard)
            context.identity = replace(context.identity, replicas=others)
            log.info("shard_left", name=context.config.name, shard=runner.shard, node=runner.node)
            try:
                context.store.set_identity(context.identity)
                del context.runners[runner.shard]
                await self._snapshots.drop(runner)
                await runner.stop(sync=False)
                context.store.discard(runner.shard, runner.node)
                if isinstance(runner.machine, TableMachine):
                    await asyncio.to_thread(runner.machine.discard)
            except Exception as error:
                context.fail(error)
                raise

    async def leave(self) -> None:
        """End the replicas of a host that was removed from its cluster; they do not run again.

        What they held stays on the disk until the host is added again.
        """
        context = self._context
        async with context.changing:
            if not context.is_live or context.identity is None:
                return
            context.identity = replace(context.identity, is_removed=True)
            log.warning("host_removed", name=context.identity.name, cluster=context.cluster_id)
            try:
                context.store.set_identity(context.identity)
                for runner in list(context.runners.values()):
                    del context.runners[runner.shard]
                    await self._snapshots.drop(runner)
                    await runner.stop(sync=True)
            except Exception as error:
                context.fail(error)
                raise
        context.transport.retain(())

    async def close(self, *, sync: bool) -> None:
        """End every call, and close every state, durable when ``sync``."""
        for runner in self._context.runners.values():
            try:
                await runner.stop(sync=sync)
            except Exception as error:
                log.error("state_not_closed", shard=runner.shard, error=f"{type(error).__name__}: {error}")

    async def _run(self, shard: ShardId, node: NodeId) -> ReplicaRunner:
        machine = self._check_state(shard, node)
        context = self._context
        assert context.identity is not None
        compacted = Index(context.store.bounds(shard, node)[0] - 1)
        can_replay = compacted <= dict(context.identity.begun).get(shard, 0)
        try:
            applied = await asyncio.to_thread(
                open_state, machine, Index(0) if can_replay else compacted, context.config.snapshots
            )
        except (Corrupt, DataLost) as error:
            runner = await self._start(shard, node, machine, compacted)
            # An installation that a crash had interrupted may have replaced the state.
            if runner.applied == compacted:
                runner.note_damage(error, halt=True)
            return runner
        return await self._start(shard, node, machine, applied or begun(machine, context.identity, shard))

    def _check_state(self, shard: ShardId, node: NodeId) -> StateMachine:
        """The machine of a replica, to be opened. Raises what `check_state` does."""
        machine = self._machine_factory(shard, node)
        check_state(machine, self._context.store, self._context.identity, shard, node)
        return machine

    async def _start(
        self, shard: ShardId, node: NodeId, machine: StateMachine, applied: Index
    ) -> ReplicaRunner:
        """Run a replica whose state is open."""
        config, store = self._context.config, self._context.store
        applied = await self._snapshots.incoming.finish(shard, node, machine, applied)
        core_config = replace(config.core, shard=shard)
        recovered = store.recover(shard, node, applied, core_config.tail_bytes_max)
        await asyncio.to_thread(remove_former_states, machine, shard, node)
        core = RaftCore(core_config, recovered, random.Random(secrets.randbits(64)))  # noqa: S311
        limits = replace(config.limits, undecided_wait_us=3 * core_config.election_timeout_us)
        runner = ReplicaRunner(shard, node, Replica(core, limits), machine, applied)
        runner.replica.observe(now())
        runner.set_membership(core.state.membership)
        self._context.runners[shard] = runner
        return runner


def begun(machine: StateMachine, identity: HostIdentity, shard: ShardId) -> Index:
    """Let an empty state stand where its log begins. :raises StorageError: the machine cannot."""
    behind = dict(identity.begun).get(shard, Index(0))
    if behind:
        if not isinstance(machine, NewShardMachine):
            raise StorageError(f"{type(machine).__name__} cannot begin behind an entry of another shard")
        machine.begin(behind)
    return behind


def _is_alone(raft: RaftState) -> bool:
    """Whether the membership, which is committed, has this replica alone."""
    is_settled = raft.membership_index <= raft.commit and not raft.is_repairing
    return is_settled and everybody(raft.membership) == {raft.node}


def form_cluster(store: RocksLogStore, name: str, address: str) -> HostIdentity:
    """Form a cluster of one, out of the store's seed if it has one; durable on return.

    The identity is written last: without it, an earlier attempt that was cut off took part in nothing.
    """
    member = Member(FIRST_NODE, name, address)
    membership = Membership(voters=frozenset((member.id,)), members=(member,))
    seed = store.seed()
    store.discard(FIRST_SHARD, member.id)
    store.bootstrap(FIRST_SHARD, member.id, membership if seed is None else None)
    if seed is not None:
        # The log begins behind the state, as if a snapshot had brought it.
        store.install(
            FIRST_SHARD, member.id, SnapshotMeta(seed.index, seed.term, membership, seed.index, "seed")
        )
    former = () if seed is None else seed.former_cluster_ids
    identity = HostIdentity(secrets.token_hex(16), name, ((FIRST_SHARD, member.id),), former)
    store.set_identity(identity)
    return identity


def leave_others(
    store: RocksLogStore, applied: Callable[[ShardId, NodeId], Index], address: str
) -> HostIdentity:
    """Make a host that runs no more the only member of a new cluster, with all that its logs have.

    Whoever was a member beside it belongs to the former cluster, and is refused. ``applied``: by the state of
    a replica. Durable on return.

    :raises StorageError: it belongs to no cluster, or was receiving a snapshot. :raises Corrupt:
    """
    former = store.identity()
    if former is None:
        raise StorageError("this peer belongs to no cluster")
    writes = []
    for shard, node in former.replicas:
        if store.pending_install(shard, node) is not None:
            raise StorageError("this peer was receiving a snapshot, and has no whole state: take another one")
        log = store.recover(shard, node, applied(shard, node), 0)
        member = Member(node, former.name, address)
        membership = Membership(voters=frozenset((node,)), members=(member,))
        if log.applied > log.last_index:
            # The log has lost entries that the state has applied, so it restarts after the state.
            store.install(
                shard, node, SnapshotMeta(log.applied, log.hard_state.term, membership, log.applied)
            )
        term, index = Term(log.hard_state.term + 1), Index(max(log.last_index, log.applied) + 1)
        entry = Entry(term, index, EntryKind.CONFIG, encode_membership(membership))
        hard_state = HardState(term, NO_NODE, index)
        alone = WriteSet(Token(0), hard_state, Index(0), [entry], [(index, membership)], must_sync=True)
        writes.append((shard, node, alone))
    clusters = (former.cluster_id, *former.former_cluster_ids)
    replaced = (former.cluster_id, *former.replaced_cluster_ids)
    identity = HostIdentity(
        secrets.token_hex(16),
        former.name,
        former.replicas,
        clusters,
        replaced_cluster_ids=replaced,
        # Shards that this host has no replica of begin anew, and empty.
        begun=tuple(each for each in former.begun if each[0] in dict(former.replicas)),
    )
    store.set_identity(identity, writes)
    return identity


def is_new(invitation: Invitation, name: str, identity: HostIdentity | None) -> bool:
    """Whether there is anything to do: an invitation is repeated until it is answered.

    :raises PeerRefused: when the host belongs elsewhere, has another name, or a newer replica of the shard.
    """
    if identity is not None and identity.cluster_id != invitation.cluster_id:
        raise PeerRefused(f"{name} belongs to cluster {identity.cluster_id}")
    if invitation.name != name:
        raise PeerRefused(f"this host is called {name}, not {invitation.name}")
    if invitation.shard != FIRST_SHARD and (identity is None or identity.is_removed):
        raise PeerRefused(f"{name} is not a member of the cluster yet")
    former = dict(identity.replicas).get(invitation.shard) if identity is not None else None
    if former is not None and former > invitation.node:
        raise PeerRefused(f"{name} is already replica {former} of shard {invitation.shard}")
    return former != invitation.node


def check_plausible(invitation: Invitation, raft: RaftState) -> None:
    """Refuse an id that no replica can have yet: once taken, it would make this host refuse all later ones.

    :raises PeerRefused: none can.
    """
    # A replica that was sent nothing yet has an id from far behind the beginning.
    if invitation.node > max(raft.last_index, raft.node) + _AHEAD_MAX:
        ends = f"the log of {invitation.name} ends at {raft.last_index}"
        raise PeerRefused(f"no replica has id {invitation.node}: {ends}")


def check_removed(name: str, raft: RaftState) -> None:
    """Refuse to replace a replica that does not know that its cluster goes on without it.

    A voter knows when it finds itself out of a membership, or is told when it campaigns (thesis §4.2.3). A
    learner that was removed while it was away is told nothing: it hears nobody, and nobody counts on it.

    :raises PeerRefused: it leads, or hears a leader, or votes.
    """
    if raft.role is Role.LEADER:
        raise PeerRefused(f"{name} still leads, as replica {raft.node}: remove it first")
    if raft.is_removed:
        return
    is_member = raft.node in everybody(raft.membership)
    if not is_member and 0 < raft.membership_index <= raft.commit:
        return
    silence_us = raft.now - max(raft.started_at, raft.leader_contact)
    if raft.leader != NO_NODE or silence_us < _SILENT_ELECTION_TIMEOUTS * raft.config.election_timeout_us:
        if raft.last_index or raft.leader != NO_NODE:
            raise PeerRefused(f"{name} still hears its leader, as replica {raft.node}: remove it first")
    elif is_voter(raft.membership, raft.node):
        raise PeerRefused(
            f"{name} still votes, as replica {raft.node}, and was not told that it is removed: when it is, "
            "move its directories away"
        )


def accept(
    invitation: Invitation,
    store: RocksLogStore,
    name: str,
    identity: HostIdentity | None,
    created_shards: Sequence[CreatedShard],
) -> HostIdentity:
    """Become the replica that the invitation names, with an empty log; durable once the store is synced.

    A former replica of the same shard has left the cluster, for ids are never used again. Its log is to be
    discarded once it has stopped. Of a shard that ``created_shards`` name the beginning is known: a snapshot
    of it need not be sent.
    """
    shard, node = invitation.shard, invitation.node
    if identity is None or identity.is_removed:
        identity = HostIdentity(
            invitation.cluster_id,
            name,
            (),
            invitation.former_cluster_ids,
            replaced_cluster_ids=invitation.replaced_cluster_ids,
        )
    created = next((created for created in created_shards if created.shard == shard), None)
    accepted = with_replica(identity, shard, node, Index(0) if created is None else created.index)
    store.begin(accepted, shard, node, None if created is None else created.behind)
    return accepted
