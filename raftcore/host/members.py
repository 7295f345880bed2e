"""Membership changes on the leader: adding, promoting and removing members, and transferring leadership."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext

import structlog

from raftcore.core.errors import (
    ChangePending,
    MembershipError,
    NotCaughtUp,
    NotLeader,
    OutcomeUnknown,
    RaftError,
    StaleMembership,
    UnknownMember,
)
from raftcore.core.types import (
    AddLearner,
    ConfigChange,
    Demote,
    Index,
    Member,
    Membership,
    NodeId,
    Promote,
    Relocate,
    Remove,
    Role,
    ShardId,
)
from raftcore.host.context import FIRST_SHARD, HostContext, now
from raftcore.host.loop import HostLoop
from raftcore.host.snapshots import OutgoingSnapshots
from raftcore.replica import Replica, ReplicaStatus
from raftcore.transport.base import HostInfo, Invitation, PeerRejected, Unreachable

log = structlog.get_logger()


_PROBE_TIMEOUT_S = 3.0
_RETRY_S = 0.02
_UNDO_TIMEOUT_S = 5.0
_UNREACHABLE_ELECTION_TIMEOUTS = 3
"""A member that has not responded for this many election timeouts is considered unreachable."""
_MAX_ROUNDS = 10
"""The maximum number of catch-up rounds for a new member (Raft thesis §4.2.1).

In each round, the member replicates the entries that the leader had when the round started.
"""


class Members:
    """The leader's operations on the membership and the leadership of one shard."""

    def __init__(
        self, context: HostContext, loop: HostLoop, snapshots: OutgoingSnapshots, shard: ShardId
    ) -> None:
        self._context = context
        self._loop = loop
        self._snapshots = snapshots
        self._shard = shard

    async def add(self, name: str, address: str, timeout_s: float, *, voter: bool) -> Member:
        """Add a host as a learner and return it. If ``voter`` is true, also wait for its promotion.

        The leader verifies the name of the host at ``address``, commits the change, and sends the host its
        replica ID. The host votes only after it has caught up, so that it never blocks writes (Raft thesis
        §4.2.1). A reader remains a learner.

        The learner is removed again if a step fails, or if it makes no progress for ``timeout_s`` seconds.
        There is no time limit while it makes progress.

        Raises:
            NotLeader: If this host is not the leader.
            MembershipError: If the host cannot be added. The membership is unchanged.
            OutcomeUnknown: If leadership was lost, or a change was not committed in time. Check the
                membership.
        """
        self._check_unused(name, address)
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        found = await self._probe(name, address, min(timeout_s, _PROBE_TIMEOUT_S))
        voter = voter and not found.is_reader

        # Commit the learner. The index of that entry becomes its replica ID.
        try:
            async with asyncio.timeout_at(deadline_s):
                node = NodeId(await self._change(AddLearner(name, address)))
        except TimeoutError:
            raise OutcomeUnknown(
                f"adding {name} timed out after {timeout_s:.1f} s; the change may still be committed"
            ) from None

        # Start its replica, and promote it. After a failure, remove it again.
        try:
            async with asyncio.timeout_at(deadline_s) as timeout:
                await self._invite(name, address, node)
                if voter:
                    catching_up = _CatchUpTracker(self._context, self._snapshots, self._shard, node)
                    await self._promote(node, lambda: catching_up.extend_timeout(timeout, timeout_s))
        except (TimeoutError, RaftError, asyncio.CancelledError) as error:
            await self._roll_back(node, name)
            if isinstance(error, TimeoutError):
                problem = f"cannot add {name} at {address}: it made no progress for {timeout_s:.1f} s"
                raise MembershipError(f"{problem}; the membership is unchanged") from error
            if isinstance(error, (Unreachable, PeerRejected)):
                raise MembershipError(str(error)) from error
            raise

        log.info("member_added", member=name, address=address, node=node, voter=voter)
        return Member(node, name, address)

    async def promote(self, name: str, timeout_s: float) -> None:
        """Wait until the learner ``name`` has caught up, and promote it. Do nothing if it already votes.

        Raises:
            NotLeader: If this host is not the leader.
            UnknownMember: If there is no member with that name.
            MembershipError: If the learner is unreachable, is a reader or has lost its replica.
            OutcomeUnknown: If the change was not committed within ``timeout_s`` seconds.
        """
        status = self._leader_status()
        member = _find_member(status, name)
        if member.id in status.membership.voters:
            return

        address = self._context.runner(self._shard).locate(member).address
        has_replicated = status.match.get(member.id, 0) > 0
        found = await self._probe(name, address, min(timeout_s, _PROBE_TIMEOUT_S))
        if found.is_reader:
            raise MembershipError(f"cannot promote {name}: it is a reader, and readers never vote")
        # A lost replica appears to be up to date for an election timeout, but could never vote.
        if has_replicated and (self._shard, member.id) not in found.replicas:
            raise MembershipError(
                f"cannot promote {name}: it has lost its replica of shard {self._shard}. Remove it, and add "
                "it again"
            )

        async with _within(timeout_s, f"promoting {name}"):
            await self._promote(member.id)
        log.info("member_promoted", member=name, node=member.id)

    async def demote(self, name: str, timeout_s: float) -> None:
        """Demote the voter ``name`` to a learner. This method raises the same errors as `remove`."""
        member = _find_member(self._leader_status(), name)
        await self.check_removal(name)
        async with self._prepare_departure(member.id), _within(timeout_s, f"demoting {name}"):
            await self._change(Demote(member.id))
        log.info("member_demoted", member=name, node=member.id)

    async def relocate(self, node: NodeId, address: str, timeout_s: float) -> None:
        """Commit a new address for the member ``node``.

        Raises:
            NotLeader: If this host is not the leader.
            UnknownMember: If the replica is not a member.
            OutcomeUnknown: If the change was not committed within ``timeout_s`` seconds.
        """
        async with _within(timeout_s, f"changing the address of replica {node} to {address}"):
            await self._change(Relocate(node, address))
        log.info("member_relocated", node=node, address=address)

    async def remove(self, name: str, timeout_s: float, *, force: bool = False) -> None:
        """Remove the member ``name``, and wait until the change is committed.

        Unless ``force`` is true, the removal must first pass `check_removal`.

        Raises:
            NotLeader: If this host is not the leader.
            UnknownMember: If there is no member with that name.
            MembershipError: If the change was rejected. The membership is unchanged.
            OutcomeUnknown: If the change was not committed within ``timeout_s`` seconds.
        """
        member = _find_member(self._leader_status(), name)
        if not force:
            await self.check_removal(name)
        async with self._prepare_departure(member.id), _within(timeout_s, f"removing {name}"):
            await self._change(Remove(member.id))
        log.info("member_removed", member=name, node=member.id)

    async def check_removal(self, name: str) -> None:
        """Verify that the shard would still have a reachable quorum without the member ``name``.

        Only responses that arrive after this call count, because a voter may have just failed.

        Raises:
            MembershipError: If no majority of the remaining voters responds. After the removal, the shard
                could commit nothing, not even the addition of a member.
            NotLeader: If this host is not the leader.
            UnknownMember: If there is no member with that name.
        """
        requested_at = now()
        while True:
            status = self._leader_status()
            leaving = _find_member(status, name)
            if leaving.id not in status.membership.voters:
                return

            raft = self._context.runner(self._shard).replica.state
            remaining = status.membership.voters - {leaving.id}
            # The leader tracks no progress for itself, so it counts as reachable.
            followers = remaining & raft.progress.keys()
            unreachable = {node for node in followers if raft.progress[node].contact <= requested_at}
            reachable_count = len(remaining) - len(unreachable)
            if not unreachable or 2 * reachable_count > len(remaining):
                return

            if now() - requested_at > _UNREACHABLE_ELECTION_TIMEOUTS * raft.config.election_timeout_us:
                names = sorted(
                    member.name for member in status.membership.members if member.id in unreachable
                )
                listed = " and ".join(names)
                verb = "is" if len(names) == 1 else "are"
                raise MembershipError(
                    f"cannot remove or demote {name}: the cluster would lose quorum because "
                    f"{listed} {verb} unreachable. Restart or remove {listed} first"
                )
            await asyncio.sleep(_RETRY_S)

    async def transfer(self, name: str | None, timeout_s: float) -> Member:
        """Transfer leadership to ``name``, or to the best voter if it is None, and return the new leader.

        Raises:
            NotLeader: If this host is not the leader.
            MembershipError: If there is no such voter, it is stalled, the transfer times out, or a member
                other than ``name`` becomes the leader.
        """
        status = self._leader_status()
        if self._choose_target(status, name) == status.node:
            own = status.leader_member
            if own is not None:
                return own

        async with self._prepare_departure(status.node):
            # The preparation can take a while, so the choice is repeated.
            replica = self._replica()
            target = self._choose_target(self._leader_status(), name)
            replica.transfer_leadership(target)

            # Wait until this host knows of another leader, which need not be the target.
            try:
                async with asyncio.timeout(timeout_s):
                    leader = self._context.leader(self._shard)
                    while leader is None or leader.id == status.node:
                        await asyncio.sleep(_RETRY_S)
                        leader = self._context.leader(self._shard)
            except TimeoutError:
                raise MembershipError(f"the leadership transfer timed out after {timeout_s:.1f} s") from None

        if name is not None and leader.name != name:
            raise MembershipError(
                f"the leadership transfer to {name} failed: {leader.name} became the leader"
            )
        return leader

    def _choose_target(self, status: ReplicaStatus, name: str | None) -> NodeId:
        """Return the voter ``name``, or the best successor if it is None. See `transfer` for the errors."""
        if name is None:
            best = self._best_successor(status)
            if best is None:
                raise MembershipError("cannot transfer leadership: there is no other voter")
            return best

        target = _find_member(status, name).id
        if target not in status.membership.voters:
            raise MembershipError(f"cannot transfer leadership to {name}: it is not a voter")
        if target != status.node and name in self._context.handover.stalled():
            raise MembershipError(
                f"cannot transfer leadership to {name}: it is stalled. Check its disk, or choose another peer"
            )
        return target

    def _prepare_departure(self, node: NodeId) -> AbstractAsyncContextManager[None]:
        """Return the context in which the member ``node`` may cease to be the leader or a voter.

        Every voluntary loss of leadership happens inside it. A leader that cannot apply entries could not
        finish the application's work, so it does not wait for that work.
        """
        runner = self._context.runner(self._shard)
        if node != runner.node or self._context.stall or runner.is_halted or runner.is_restoring:
            return nullcontext()
        return self._context.handover.prepare(self._shard)

    async def propose(self, command: Callable[[Membership], bytes]) -> bytes:
        """Replicate a command that depends on the shard's current membership, and return its result.

        The membership does not change until the outcome is known, so the caller should not cancel the call.
        It finishes within a bounded time after a loss of leadership.

        Raises:
            NotLeader: If this host is not the leader. The command will never be applied.
            OutcomeUnknown: If the command may have been applied, or may be applied later.
        """
        async with self._context.runner(self._shard).changing_members:
            # Wait until the latest membership is committed.
            status = self._leader_status()
            while status.membership_index > status.commit:
                await asyncio.sleep(_RETRY_S)
                status = self._leader_status()

            applied: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
            self._replica().propose(command(status.membership), resolver(applied))
            return await applied

    async def hand_over(self, timeout_s: float) -> None:
        """Try for ``timeout_s`` seconds to transfer leadership to any other voter before a shutdown."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        # Raft aborts a transfer after one election timeout, and time must remain to try another voter.
        attempt_s = 1.2 * self._context.config.core.election_timeout_us / 1e6

        while (left_s := deadline_s - loop.time()) > 0:
            status = self._context.status(self._shard)
            if status is None or status.role is not Role.LEADER or len(status.membership.voters) < 2:
                return

            try:
                await self.transfer(None, min(left_s, attempt_s))
            except RaftError as error:
                # The chosen voter may have just failed, so try again with another one.
                log.debug("leadership_transfer_failed", reason=str(error))
                await asyncio.sleep(_RETRY_S)

    def is_reachable(self, node: NodeId) -> bool:
        """Return True if ``node`` has responded to this leader recently, or is the leader itself."""
        raft = self._context.runner(self._shard).replica.state
        return self.contact_gap_us(node) <= _UNREACHABLE_ELECTION_TIMEOUTS * raft.config.election_timeout_us

    def contact_gap_us(self, node: NodeId) -> int:
        """Return the time since the member ``node`` last responded to this leader, in microseconds.

        If the member has not responded yet, return the time since this host became the leader.
        """
        raft = self._context.runner(self._shard).replica.state
        progress = raft.progress.get(node)
        return 0 if progress is None else max(0, raft.now - progress.contact)

    def _replica(self) -> Replica:
        """Return the local replica, and wake the host's loop so that it processes any change to it."""
        self._loop.wake()
        return self._context.runner(self._shard).replica

    def _leader_status(self) -> ReplicaStatus:
        status = self._context.status(self._shard)
        if status is None:
            raise NotLeader
        if status.role is not Role.LEADER:
            raise NotLeader(status.leader)
        return status

    def _best_successor(self, status: ReplicaStatus) -> NodeId | None:
        """Return the voter that is best suited to become the next leader, or None if there is no other voter.

        Voters that have responded recently and are not stalled are preferred, then voters that are not being
        drained, and then those with the longest log.
        """
        raft = self._replica().state
        draining_names = self._context.policy.draining()
        draining = {member.id for member in status.membership.members if member.name in draining_names}
        stalled_names = self._context.handover.stalled()
        stalled = {member.id for member in status.membership.members if member.name in stalled_names}
        contact_timeout_us = raft.config.election_timeout_us // 2

        def fitness(node: NodeId) -> tuple[bool, bool, Index]:
            progress = raft.progress[node]
            is_healthy = raft.now - progress.contact < contact_timeout_us and node not in stalled
            return is_healthy, node not in draining, progress.match

        other_voters = [node for node in raft.progress if node in status.membership.voters]
        return max(other_voters, key=fitness, default=None)

    def _check_unused(self, name: str, address: str) -> None:
        """Raise `MembershipError` if a member has the name or the address of a host that is being added."""
        status = self._leader_status()
        for member in status.membership.members:
            if name == member.name:
                raise MembershipError(f"{name} is already a member, at {member.address}")
            # Another shard may still list an address that its member has left.
            if address == member.address and self._shard == FIRST_SHARD:
                raise MembershipError(f"{address} is already a member, called {member.name}")

    async def _probe(self, name: str, address: str, timeout_s: float) -> HostInfo:
        """Verify that the host at ``address`` can be the member ``name``, and return its description.

        Raises:
            MembershipError: If the host is unreachable, has another name, runs a release that is too old, or
                belongs to another cluster.
        """
        try:
            hello = await self._context.transport.hello(address, timeout_s)
        except (Unreachable, PeerRejected) as error:
            raise MembershipError(f"{error}; the membership is unchanged") from error

        if hello.name != name:
            raise MembershipError(f"the peer at {address} is named {hello.name}, not {name}")
        needed = self._context.config.version_needed()
        if hello.version < needed:
            raise MembershipError(
                f"the peer at {address} runs an earlier release that does not support cluster version "
                f"{needed}. Upgrade it to the release that the members run"
            )
        if hello.cluster_id not in ("", self._context.cluster_id):
            raise MembershipError(
                f"the peer at {address} belongs to cluster {hello.cluster_id}. Stop it, run `z4 reset` on "
                "it, and restart it"
            )
        return hello

    async def _change(self, change: ConfigChange) -> Index:
        """Commit a membership change and return its index. Retry while another change is in progress."""
        while True:
            async with self._context.runner(self._shard).changing_members:
                status = self._leader_status()
                if isinstance(change, AddLearner):
                    # Another call may have added the host while this one was waiting.
                    self._check_unused(change.name, change.address)

                changed: asyncio.Future[Index] = asyncio.get_running_loop().create_future()
                try:
                    self._replica().change_membership(change, status.membership_index, resolver(changed))
                    return await changed
                except ChangePending, StaleMembership, NotCaughtUp:
                    pass

            await asyncio.sleep(_RETRY_S)

    async def _invite(self, name: str, address: str, node: NodeId) -> None:
        """Send a new member its cluster ID and replica ID, and retry until it responds."""
        own = self._context.hello()
        invitation = Invitation(
            own.cluster_id, self._shard, node, name, own.former_cluster_ids, own.replaced_cluster_ids
        )
        while True:
            try:
                return await self._context.transport.invite(address, invitation, _PROBE_TIMEOUT_S)
            except Unreachable as error:
                log.info("invitation_failed", member=name, address=address, error=str(error))
                await asyncio.sleep(_RETRY_S)

    async def _promote(self, node: NodeId, waiting: Callable[[], None] = lambda: None) -> None:
        """Wait until the learner ``node`` has nearly caught up with the leader, and then promote it.

        ``waiting`` is called on every poll during the wait.
        """
        max_lag = self._context.config.core.max_promote_lag
        while True:
            status = self._leader_status()
            match = status.match.get(node, 0)
            if match and match + max_lag >= status.last_index:
                break
            waiting()
            await asyncio.sleep(_RETRY_S)

        try:
            await self._change(Promote(node))
        except UnknownMember:
            # A concurrent call may have promoted it already.
            if node not in self._leader_status().membership.voters:
                raise

    async def _roll_back(self, node: NodeId, name: str) -> None:
        try:
            async with asyncio.timeout(_UNDO_TIMEOUT_S):
                await self._change(Remove(node))
        except UnknownMember:
            return
        except (RaftError, TimeoutError) as error:
            log.warning("member_rollback_failed", member=name, node=node, error=str(error))
            raise OutcomeUnknown(
                f"{name} was added as a learner, and rolling back the change failed; check the membership"
            ) from error


class _CatchUpTracker:
    """A tracker that extends a timeout for as long as a new member is catching up.

    Waiting for the first snapshot, receiving snapshot data and replicating entries all count as progress.

    Replication is measured in rounds. In each round, the member fetches the entries that the leader had when
    the round started. After `_MAX_ROUNDS` rounds, the member evidently cannot keep up with new writes, so
    replication no longer counts as progress.
    """

    def __init__(
        self, context: HostContext, snapshots: OutgoingSnapshots, shard: ShardId, node: NodeId
    ) -> None:
        self._context = context
        self._snapshots = snapshots
        self._shard = shard
        self._node = node
        self._match = Index(0)
        self._round_end = Index(0)
        self._sent_bytes = 0
        self._rounds = 0
        self._first_creation_id = 0

    def extend_timeout(self, timeout: asyncio.Timeout, timeout_s: float) -> None:
        """Reset ``timeout`` to ``timeout_s`` seconds if the member has made progress since the last call."""
        if self._has_progressed():
            timeout.reschedule(asyncio.get_running_loop().time() + timeout_s)

    def _has_progressed(self) -> bool:
        raft = self._context.runner(self._shard).replica.state
        progress = raft.progress.get(self._node)
        match = progress.match if progress is not None else Index(0)
        if match >= self._round_end:
            self._round_end = raft.last_index
            self._rounds += 1

        # Only the creation of the first snapshot counts, or repeated failures would extend the wait forever.
        pending_creation_id = self._snapshots.pending_creation_id(self._shard)
        if not self._first_creation_id:
            self._first_creation_id = pending_creation_id
        awaits_first_snapshot = pending_creation_id > 0 and pending_creation_id == self._first_creation_id

        sent_bytes = self._snapshots.sent_bytes(self._shard, self._node)
        has_received_data = sent_bytes > self._sent_bytes
        has_replicated = match > self._match and self._rounds <= _MAX_ROUNDS

        self._match = max(self._match, match)
        self._sent_bytes = max(self._sent_bytes, sent_bytes)
        return has_received_data or has_replicated or awaits_first_snapshot


def resolver[T](future: asyncio.Future[T]) -> Callable[[T | RaftError], None]:
    """Return a callback that completes ``future`` with a result, or fails it with a `RaftError`."""

    def done(outcome: T | RaftError) -> None:
        if future.done():
            return
        if isinstance(outcome, RaftError):
            future.set_exception(outcome)
        else:
            future.set_result(outcome)

    return done


@asynccontextmanager
async def _within(timeout_s: float, failure: str) -> AsyncIterator[None]:
    """Run the ``with`` block with a timeout, and raise `OutcomeUnknown` if the timeout expires.

    ``failure`` names the operation in the error message.
    """
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        raise OutcomeUnknown(
            f"{failure} timed out after {timeout_s:.1f} s; the change may still be committed"
        ) from None


def _find_member(status: ReplicaStatus, name: str) -> Member:
    for member in status.membership.members:
        if member.name == name:
            return member
    raise UnknownMember(f"unknown peer {name!r}")
