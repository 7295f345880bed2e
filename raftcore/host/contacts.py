"""Finds members that have changed their address, and detects that this host has been removed.

A host probes all known addresses if it has no leader, if its leader advertises an unexpected address, or if
it is the leader and cannot reach a member. The addresses come from the membership, from `HostConfig.join` and
from incoming requests. An address is used only if the host there reports this cluster's ID and the member's
replica ID. Probing has two effects:

- A member that restarted at another address is found there. This also works if all members have moved and
  ``join`` lists their new addresses. The leader then commits the address to the log for the other members.
- A host that was removed while it was down learns of its removal and stops its replicas.

A removed replica keeps running while it has pending entries. A leader that removes itself learns of the
removal when the entry is committed, but can report success only when it has applied the entry.
"""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Final

import structlog

from raftcore.core.errors import RaftError
from raftcore.core.membership import all_members
from raftcore.core.state import RaftState
from raftcore.core.types import NO_NODE, Member, Role, Term
from raftcore.host.context import FIRST_SHARD, HostContext
from raftcore.host.joining import probe_addresses
from raftcore.host.members import Members
from raftcore.host.replicas import Replicas
from raftcore.host.runner import ReplicaRunner
from raftcore.transport.base import HostInfo

log = structlog.get_logger()

_POLL_S: Final = 1.0
_RELOCATE_TIMEOUT_S: Final = 5.0
_MAX_ADDRESS_PROBES: Final = 10


class Contacts:
    """A background task that finds the new addresses of members that have moved.

    Once a second, it checks for unreachable members and probes other known addresses for them. It sends
    nothing while all members are reachable.
    """

    def __init__(self, context: HostContext, replicas: Replicas, members: Members) -> None:
        self._context = context
        self._replicas = replicas
        self._members = members
        self._task: asyncio.Task[None] | None = None
        self._verified_leader: tuple[Term, Member] | None = None
        """The last leader that has responded to a probe, with its term and the address that was probed."""
        self._led_term = Term(0)
        self._probes_left = 0
        """The number of remaining attempts to check the leader's own address in this term.

        In each attempt, the leader asks the other members which address they use to reach it.
        """

    def start(self) -> None:
        self._task = asyncio.create_task(self._run(), name="member discovery")
        self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            self._context.fail(error)

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(_POLL_S)
            await self._leave_shards()

            runner = self._context.runners.get(FIRST_SHARD)
            if runner is None or runner.suspended or not self._context.is_live:
                continue

            try:
                if runner.replica.state.role is Role.LEADER:
                    await self._search(runner, self._unreachable_members(runner))
                    await self._commit_addresses(runner)
                elif runner.replica.state.leader == NO_NODE:
                    await self._search_all(runner)
                else:
                    await self._search_leader(runner)
            except RaftError as error:
                log.debug("member_discovery_failed", name=self._context.config.name, reason=str(error))

    async def _leave_shards(self) -> None:
        """Delete any local replica that has been removed from its shard. This host stays in the cluster."""
        for runner in list(self._context.runners.values()):
            if runner.shard == FIRST_SHARD or runner.replica.has_pending_entries():
                continue
            if is_removed_from_shard(runner.replica.state):
                await self._replicas.delete_replica(runner)

    def _unreachable_members(self, runner: ReplicaRunner) -> list[Member]:
        """Return the unreachable members that may have moved to a new address."""
        members = runner.replica.state.membership.members
        # A member may have moved to any address of the join list at which no other member is known.
        known_addresses = {runner.locate(member).address for member in members}
        unknown_addresses = set(self._context.config.join) - known_addresses
        return [
            member
            for member in members
            if not self._members.is_reachable(member.id)
            and (unknown_addresses or self._has_advertised_move(runner, member))
        ]

    def _has_advertised_move(self, runner: ReplicaRunner, member: Member) -> bool:
        return self._advertised_address(member) not in ("", runner.locate(member).address)

    def _advertised_address(self, member: Member) -> str:
        return self._context.advertised_addresses.get(member.name, "")

    async def _search_leader(self, runner: ReplicaRunner) -> None:
        """Find the leader if it advertises an address other than the one to which this follower replies.

        A lagging follower cannot receive the entry with the new address until its replies arrive.
        """
        status = runner.replica.status()
        leader = status.leader_member
        if leader is None or not self._has_advertised_move(runner, leader):
            return
        # The two addresses differ permanently if the leader was added under an alias.
        if self._verified_leader == (status.term, runner.locate(leader)):
            return

        found = await self._search(runner, [leader])
        located = runner.locate(leader)
        if located.address in found and found[located.address].replica == leader.id:
            self._verified_leader = status.term, located

    async def _search_all(self, runner: ReplicaRunner) -> None:
        """Probe all known addresses to find out whether the other members have moved.

        This is called when the local replica has no leader. If the responses show that this host was removed
        from the cluster, its replicas are stopped.
        """
        raft = runner.replica.state
        others = [member for member in raft.membership.members if member.id != runner.node]
        found = await self._search(runner, others)

        hosts = (self._context.hello(), *found.values())
        is_removed = raft.is_removed or any(host.proves_removal(runner.node) for host in hosts)
        if not is_removed:
            return

        # A host that has not finished joining keeps sending join requests, so it can be added again.
        if raft.node not in raft.membership.voters and self._context.is_joining:
            return
        if not runner.replica.has_pending_entries():
            await self._replicas.leave(runner)

    async def _search(self, runner: ReplicaRunner, missing: Sequence[Member]) -> dict[str, HostInfo]:
        """Probe every possible address of the ``missing`` members, and update the routes to them.

        Returns:
            The hosts of this cluster that responded, by address.
        """
        if not missing:
            return {}

        addresses = set(self._context.config.join)
        for member in missing:
            addresses.add(runner.locate(member).address)
            addresses.add(member.address)
            advertised = self._advertised_address(member)
            if advertised:
                addresses.add(advertised)
        addresses.discard(self._context.config.address)
        found = await self._probe_hosts(sorted(addresses))

        # A member may respond at several addresses. Its route changes only if it is none of them.
        for member in missing:
            reached = [address for address, host in found.items() if host.replica == member.id]
            if reached and runner.routes.get(member.id) not in reached:
                log.info("member_found", member=member.name, address=reached[0], former=member.address)
                self._context.record_move(member, reached[0])
        return found

    async def _probe_hosts(self, addresses: Iterable[str]) -> dict[str, HostInfo]:
        """Probe ``addresses``, and return the hosts of this cluster that responded, by address."""
        probes = await probe_addresses(self._context.transport, addresses)
        cluster_id = self._context.cluster_id
        return {
            each.address: each.host for each in probes if each.host and each.host.cluster_id == cluster_id
        }

    async def _commit_addresses(self, runner: ReplicaRunner) -> None:
        """Update the membership with the new addresses of members that have moved.

        An address is committed only if the member is responding there.
        """
        raft = runner.replica.state
        for member in raft.membership.members:
            address = runner.locate(member).address
            if member.id == runner.node:
                address = await self._find_own_address(runner, member)
            if address != member.address and self._members.is_reachable(member.id):
                await self._members.relocate(member.id, address, _RELOCATE_TIMEOUT_S)

    async def _find_own_address(self, runner: ReplicaRunner, own: Member) -> str:
        """Return the address that the other members use to reach this leader.

        The result differs from the address in the membership if this host has moved. The configured address
        may be unreachable for the other members, so it is used only in a single-host cluster.
        """
        raft = runner.replica.state
        configured = self._context.config.address
        if own.address == configured or len(raft.membership.members) == 1:
            return configured

        # The addresses may differ permanently, so the number of attempts in each term is limited.
        if raft.term != self._led_term:
            self._led_term = raft.term
            self._probes_left = _MAX_ADDRESS_PROBES
        if not self._probes_left:
            return own.address
        self._probes_left -= 1

        hosts = await self._probe_hosts(runner.routes.values())
        for host in hosts.values():
            for node, address in host.found:
                if node == own.id:
                    return address
        return own.address


def is_removed_from_shard(raft: RaftState) -> bool:
    """Return True if the replica knows that it has been removed from its shard.

    A replica's ID is the index of the log entry that added the replica. A membership from an earlier entry
    cannot list the replica yet, so such a membership is not evidence of a removal.
    """
    is_settled = raft.node <= raft.membership_index <= raft.commit
    return raft.is_removed or (is_settled and raft.node not in all_members(raft.membership))
