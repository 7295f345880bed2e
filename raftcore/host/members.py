"""Membership changes: a leader's host adds, promotes and removes members, and hands leadership over."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import TypeVar

import structlog

from raftcore.core.errors import (
    ChangePending,
    ConfigMoved,
    MembershipError,
    NotCaughtUp,
    NotLeader,
    OutcomeUnknown,
    RaftError,
    UnknownMember,
)
from raftcore.core.progress import Progress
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
from raftcore.host.context import HostContext, now
from raftcore.host.loop import TurnLoop
from raftcore.host.snapshots import OutgoingSnapshots
from raftcore.replica import Replica, ReplicaStatus
from raftcore.transport.base import HostInfo, Invitation, PeerRefused, Unreachable

log = structlog.get_logger()

T = TypeVar("T")

_PROBE_TIMEOUT_S = 3.0
_RETRY_S = 0.02
_UNDO_TIMEOUT_S = 5.0
_SILENT_ELECTION_TIMEOUTS = 3
"""Whoever has not answered for so long is taken for dead."""
_ROUNDS_MAX = 10
"""Thesis §4.2.1: in a round a newcomer reaches what the leader had when the round began."""


class Members:
    """Adds, removes and promotes members of one shard, and moves its leadership.

    ``based_on`` is the `ReplicaStatus.membership_index` that a change was decided on. When the membership has
    changed since, the change is refused, so that two operators do not undo each other's work. Without it the
    change is made to whatever membership there is.
    """

    def __init__(
        self, context: HostContext, loop: TurnLoop, snapshots: OutgoingSnapshots, shard: ShardId
    ) -> None:
        self._context = context
        self._loop = loop
        self._snapshots = snapshots
        self._shard = shard

    async def add(
        self, name: str, address: str, timeout_s: float, based_on: Index | None = None, *, voter: bool
    ) -> Member:
        """Add a learner; as a ``voter``, promote it as soon as it has caught up, and return only then.

        A host that is never to vote stays a learner.

        The host at the address is asked for its name first, and told its id afterwards. It votes only once it
        has caught up, so that a newcomer never stops writes (thesis §4.2.1). It is removed again when
        anything fails, and when it makes no progress for ``timeout_s``. While it does there is no limit.

        :raises NotLeader: ask the leader. :raises MembershipError: the membership is as it was; says why.
        :raises OutcomeUnknown: leadership was lost on the way; look at the membership.
        """
        status = self._leader_status()
        for member in status.membership.members:
            if name == member.name:
                raise MembershipError(f"{name} is already a member, at {member.address}")
            if address == member.address:
                raise MembershipError(f"{address} is already a member, called {member.name}")
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        found = await self._probe(name, address, min(timeout_s, _PROBE_TIMEOUT_S))
        voter = voter and not found.is_reader
        try:
            async with asyncio.timeout_at(deadline_s):
                node = NodeId(await self._change(AddLearner(name, address), based_on))
        except TimeoutError:
            raise OutcomeUnknown(f"adding {name} was not committed within {timeout_s} s") from None
        try:
            async with asyncio.timeout_at(deadline_s) as timeout:
                await self._invite(name, address, node)
                if voter:
                    catching_up = _CatchingUp(self._context, self._snapshots, self._shard, node)
                    await self._promote(node, lambda: catching_up.prolong(timeout, timeout_s))
        except (TimeoutError, RaftError, asyncio.CancelledError) as error:
            await self._undo(node, name)
            if isinstance(error, TimeoutError):
                problem = f"{name} at {address} came no nearer within {timeout_s} s"
                raise MembershipError(f"{problem}; the membership is as before") from error
            if isinstance(error, (Unreachable, PeerRefused)):
                raise MembershipError(str(error)) from error
            raise
        log.info("member_added", member=name, address=address, node=node, voter=voter)
        return Member(node, name, address)

    async def promote(self, name: str, timeout_s: float, based_on: Index | None = None) -> None:
        """Make the learner called ``name`` a voter, when it has caught up; a voter stays one.

        :raises NotLeader: ask the leader. :raises UnknownMember: nobody has that name.
        :raises MembershipError: the membership is as it was. :raises OutcomeUnknown: not committed in time.
        """
        status = self._leader_status()
        member = _named(status, name)
        if member.id in status.membership.voters:
            return
        address = self._context.runner(self._shard).routes.get(member.id, member.address)
        if (await self._probe(name, address, min(timeout_s, _PROBE_TIMEOUT_S))).is_reader:
            raise MembershipError(f"{name} is a reader, and never votes")
        async with _within(timeout_s, f"{name} did not become a voter"):
            await self._promote(member.id, based_on=based_on)
        log.info("member_promoted", member=name, node=member.id)

    async def demote(self, name: str, timeout_s: float, based_on: Index | None = None) -> None:
        """Let the voter called ``name`` listen from now on. Raises what `remove` does."""
        member = _named(self._leader_status(), name)
        await self.check_removal(name)
        async with _within(timeout_s, f"{name} did not give its vote back"):
            await self._change(Demote(member.id), based_on)
        log.info("member_demoted", member=name, node=member.id)

    async def relocate(self, node: NodeId, address: str, timeout_s: float) -> None:
        """Have it in the log that a member is reached at another address.

        :raises NotLeader: ask the leader. :raises UnknownMember: it was removed.
        :raises OutcomeUnknown: not committed in time.
        """
        async with _within(timeout_s, f"the address {address} was not committed"):
            await self._change(Relocate(node, address))
        log.info("member_relocated", node=node, address=address)

    async def remove(
        self, name: str, timeout_s: float, based_on: Index | None = None, *, force: bool = False
    ) -> None:
        """Remove a member; returns when the membership without it is committed.

        Unless ``force`` it is refused as `check_removal` does.

        :raises NotLeader: ask the leader. :raises UnknownMember: nobody has that name.
        :raises MembershipError: the membership is as it was. :raises OutcomeUnknown: not committed in time.
        """
        member = _named(self._leader_status(), name)
        if not force:
            await self.check_removal(name)
        async with _within(timeout_s, f"removing {name} was not committed"):
            await self._change(Remove(member.id), based_on)
        log.info("member_removed", member=name, node=member.id)

    async def check_removal(self, name: str) -> None:
        """Return once a majority of those who would be left has answered since the call.

        Whoever answered a moment ago may have died since.

        :raises MembershipError: they do not: the shard would stand still, and nobody could be added any more.
        :raises NotLeader: ask the leader. :raises UnknownMember: nobody has that name.
        """
        asked_at = now()
        while True:
            status = self._leader_status()
            leaving = _named(status, name)
            if leaving.id not in status.membership.voters:
                return
            raft = self._context.runner(self._shard).replica.state
            left = status.membership.voters - {leaving.id}
            silent = {node for node in left & raft.progress.keys() if raft.progress[node].contact <= asked_at}
            if not silent or 2 * (len(left) - len(silent)) > len(left):
                return
            if now() - asked_at > _SILENT_ELECTION_TIMEOUTS * raft.config.election_timeout_us:
                names = sorted(member.name for member in status.membership.members if member.id in silent)
                verb = "does" if len(names) == 1 else "do"
                raise MembershipError(
                    f"without {name} there would be no majority, since {' and '.join(names)} {verb} not "
                    "answer: remove who is gone for good, or bring it back"
                )
            await asyncio.sleep(_RETRY_S)

    async def transfer(self, name: str | None, timeout_s: float) -> Member:
        """Move leadership to ``name``, or to the voter whose log is furthest; returns the new leader.

        :raises NotLeader: ask the leader.
        :raises MembershipError: nobody who may lead did in time, or another one than ``name`` does.
        """
        status = self._leader_status()
        if name is None:
            target = self._furthest_voter(status)
            if target is None:
                raise MembershipError("there is no other voter")
        else:
            target = _named(status, name).id
            if target not in status.membership.voters:
                raise MembershipError(f"{name} does not vote")
        if target != status.node:
            self._replica().transfer_leadership(target)
        try:
            async with asyncio.timeout(timeout_s):
                leader = self._leader()
                while leader is None or leader.id == status.node != target:
                    await asyncio.sleep(_RETRY_S)
                    leader = self._leader()
        except TimeoutError:
            raise MembershipError(f"leadership did not move within {timeout_s} s") from None
        if name not in (None, leader.name):
            raise MembershipError(f"{leader.name} leads now, not {name}")
        return leader

    async def propose(self, command: Callable[[Membership], bytes]) -> bytes:
        """Replicate a command that is made of the membership, which stays so until the outcome is known.

        To be waited for: it ends, at the latest, some time after leadership was lost.

        :raises NotLeader: it is in no log. :raises OutcomeUnknown: it may be applied, or be so later.
        """
        async with self._context.runner(self._shard).changing_members:
            status = self._leader_status()
            while status.membership_index > status.commit:
                await asyncio.sleep(_RETRY_S)
                status = self._leader_status()
            applied: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
            self._replica().propose(command(status.membership), resolver(applied))
            return await applied

    async def hand_over(self, timeout_s: float) -> None:
        """Before a stop: leave leadership to somebody else, if there is anybody."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        attempt_s = 2 * self._context.config.core.election_timeout_us / 1e6
        while (left_s := deadline_s - loop.time()) > 0:
            status = self._context.status(self._shard)
            if status is None or status.role is not Role.LEADER or len(status.membership.voters) < 2:
                return
            try:
                await self.transfer(None, min(left_s, attempt_s))
            except RaftError as error:
                # Whoever was asked may have died just now; there may be another.
                log.debug("leadership_not_handed_over", reason=str(error))
                await asyncio.sleep(_RETRY_S)

    def hears(self, node: NodeId) -> bool:
        """Of the leader: whether a member has answered of late; itself it always hears."""
        raft = self._context.runner(self._shard).replica.state
        return self.silence_us(node) <= _SILENT_ELECTION_TIMEOUTS * raft.config.election_timeout_us

    def silence_us(self, node: NodeId) -> int:
        """Of the leader: how long ago a member answered last, or this host came to lead."""
        raft = self._context.runner(self._shard).replica.state
        progress = raft.progress.get(node)
        return 0 if progress is None else max(0, raft.now - progress.contact)

    def _replica(self) -> Replica:
        """The host's own, and a turn soon after something is asked of it."""
        self._loop.wake()
        return self._context.runner(self._shard).replica

    def _leader(self) -> Member | None:
        status = self._context.status(self._shard)
        return None if status is None else status.leader_member

    def _leader_status(self) -> ReplicaStatus:
        status = self._context.status(self._shard)
        if status is None:
            raise NotLeader
        if status.role is not Role.LEADER:
            raise NotLeader(status.leader)
        return status

    def _furthest_voter(self, status: ReplicaStatus) -> NodeId | None:
        """The voter that can take over soonest: one that is there, and may lead, and lacks least."""
        raft, avoided = self._replica().state, self._context.policy.draining()
        unwanted = {member.id for member in status.membership.members if member.name in avoided}
        voters = [(node, each) for node, each in raft.progress.items() if node in status.membership.voters]
        silent_us = raft.config.election_timeout_us // 2

        def fitness(voter: tuple[NodeId, Progress]) -> tuple[bool, bool, Index]:
            node, progress = voter
            return raft.now - progress.contact < silent_us, node not in unwanted, progress.match

        return max(voters, key=fitness)[0] if voters else None

    async def _probe(self, name: str, address: str, timeout_s: float) -> HostInfo:
        """Who is there. :raises MembershipError: nobody, or somebody who cannot be a member as ``name``."""
        try:
            hello = await self._context.transport.hello(address, timeout_s)
        except (Unreachable, PeerRefused) as error:
            raise MembershipError(f"{error}; the membership is as before") from error
        if hello.name != name:
            raise MembershipError(f"the host at {address} is called {hello.name}, not {name}")
        needed = self._context.config.version_needed()
        if hello.version < needed:
            raise MembershipError(
                f"the host at {address} runs an earlier release, which does not know the cluster's version "
                f"{needed}: start it with the release that the members run"
            )
        if hello.cluster_id not in ("", self._context.cluster_id):
            raise MembershipError(
                f"the host at {address} belongs to cluster {hello.cluster_id}: end it, move its "
                "directories away, and start it without letting it form a cluster"
            )
        return hello

    async def _change(self, change: ConfigChange, based_on: Index | None = None) -> Index:
        """Propose ``change`` until it is committed, waiting while another change is under way.

        :raises ConfigMoved: the membership is not the one of ``based_on`` any more.
        """
        while True:
            async with self._context.runner(self._shard).changing_members:
                status = self._leader_status()
                if based_on not in (None, status.membership_index):
                    raise ConfigMoved(
                        f"the membership was changed by entry {status.membership_index}, after {based_on}: "
                        "look at it and decide again"
                    )
                changed: asyncio.Future[Index] = asyncio.get_running_loop().create_future()
                try:
                    self._replica().change_membership(change, status.membership_index, resolver(changed))
                    return await changed
                except (ChangePending, ConfigMoved, NotCaughtUp):
                    pass
            await asyncio.sleep(_RETRY_S)

    async def _invite(self, name: str, address: str, node: NodeId) -> None:
        """Tell the newcomer who it is, again and again until it answers."""
        own = self._context.hello()
        invitation = Invitation(
            own.cluster_id, self._shard, node, name, own.former_cluster_ids, own.replaced_cluster_ids
        )
        while True:
            try:
                return await self._context.transport.invite(address, invitation, _PROBE_TIMEOUT_S)
            except Unreachable as error:
                log.info("invitation_unanswered", member=name, address=address, error=str(error))
                await asyncio.sleep(_RETRY_S)

    async def _promote(
        self,
        node: NodeId,
        waiting: Callable[[], None] = lambda: None,
        based_on: Index | None = None,
    ) -> None:
        """Wait until the learner holds all but a few of the leader's entries, then make it vote.

        ``waiting`` is called again and again until then.
        """
        lag_max = self._context.config.core.promote_lag_max
        while True:
            status = self._leader_status()
            match = status.match.get(node, 0)
            if match and match + lag_max >= status.last_index:
                break
            waiting()
            await asyncio.sleep(_RETRY_S)
        try:
            await self._change(Promote(node), based_on)
        except UnknownMember:
            # Two may have asked for it at once.
            if node not in self._leader_status().membership.voters:
                raise

    async def _undo(self, node: NodeId, name: str) -> None:
        try:
            async with asyncio.timeout(_UNDO_TIMEOUT_S):
                await self._change(Remove(node))
        except UnknownMember:
            return
        except (RaftError, TimeoutError) as error:
            log.warning("member_not_removed_again", member=name, node=node, error=str(error))
            raise OutcomeUnknown(f"{name} was added as a learner and could not be removed again") from error


class _CatchingUp:
    """Extends a timeout for as long as a new member makes progress.

    Progress is: bytes of a snapshot that were not sent before; entries of the first rounds; that the first
    snapshot is being made. After those rounds a member that lags is slower than the writes: it gets one more
    timeout.
    """

    def __init__(
        self, context: HostContext, snapshots: OutgoingSnapshots, shard: ShardId, node: NodeId
    ) -> None:
        self._context = context
        self._snapshots = snapshots
        self._shard = shard
        self._node = node
        self._match = self._round_end = Index(0)
        self._sent_bytes = 0
        self._rounds = 0
        self._first_made = 0

    def prolong(self, timeout: asyncio.Timeout, timeout_s: float) -> None:
        if self._is_nearer():
            timeout.reschedule(asyncio.get_running_loop().time() + timeout_s)

    def _is_nearer(self) -> bool:
        raft = self._context.runner(self._shard).replica.state
        progress = raft.progress.get(self._node)
        match = progress.match if progress is not None else Index(0)
        if match >= self._round_end:
            self._round_end = raft.last_index
            self._rounds += 1
        being_made = self._snapshots.being_made(self._shard)
        self._first_made = self._first_made or being_made
        sent_bytes = self._snapshots.sent_bytes(self._shard, self._node)
        nearer = (
            sent_bytes > self._sent_bytes
            or (match > self._match and self._rounds <= _ROUNDS_MAX)
            or (being_made > 0 and being_made == self._first_made)
        )
        self._match = max(self._match, match)
        self._sent_bytes = max(self._sent_bytes, sent_bytes)
        return nearer


def resolver(future: asyncio.Future[T]) -> Callable[[T | RaftError], None]:
    """A callback that ends ``future`` with its result or its error."""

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
    """:raises OutcomeUnknown: the block did not end in time"""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        raise OutcomeUnknown(f"{failure} within {timeout_s} s") from None


def _named(status: ReplicaStatus, name: str) -> Member:
    for member in status.membership.members:
        if member.name == name:
            return member
    raise UnknownMember(f"nobody is called {name}")
