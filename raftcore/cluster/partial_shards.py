"""Observes and changes the replicas of partial shards. A partial shard exists on only some of the hosts.

Each host reports its replicas, and each shard's leader also reports the shard's members. A placement change
runs on the shard's leader. The change is rejected if the membership has changed since it was planned.
"""

import asyncio
import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Final, assert_never, get_args

from raftcore import (
    CreatedShard,
    Host,
    Index,
    Member,
    Membership,
    NodeId,
    OutcomeUnknown,
    PeerRejected,
    RaftError,
    Role,
    ShardId,
    Unreachable,
    decode_membership,
    encode_membership,
)
from raftcore.cluster.placement import (
    AddReplica,
    DemoteReplica,
    EndReplica,
    MoveLeader,
    PromoteReplica,
    RelocateReplica,
    RemoveReplica,
    ReplicaStep,
)

HostStep = ReplicaStep | MoveLeader | EndReplica
"""The types of placement change that must run on one of the affected shard's own hosts."""
_KINDS: Final = {kind.__name__: kind for kind in get_args(HostStep)}
"""A mapping from type name to class, used to decode the placement changes that other hosts send."""
_REPLICAS_METHOD: Final = "replicas"
_STEP_METHOD: Final = "take a step"
_REPORT_TIMEOUT_S: Final = 1.0
STEP_TIMEOUT_S: Final = 20.0
PROMOTE_TIMEOUT_S: Final = 3.0
"""How long to wait for a learner to be promoted to a voter, in seconds.

The timeout is short because a learner that has caught up is promoted quickly. A host that has lost its disk
can briefly appear to have caught up, and waiting longer for that host would be futile.
"""
TRANSFER_TIMEOUT_S: Final = 5.0
MAX_LAG_ENTRIES: Final = 1_000
"""The maximum number of entries by which a member may lag and still become a voter or the leader."""


@dataclass(slots=True, frozen=True)
class LeaderReport:
    """The status of a shard, as reported by its leader."""

    term: int
    index: int
    """The log index of the entry that contains ``membership``."""
    is_committed: bool
    membership: Membership
    unready: frozenset[str]
    """The names of the members that lag by more than `MAX_LAG_ENTRIES` entries or are unreachable."""


@dataclass(slots=True, frozen=True)
class HostReplicas:
    """One host's report of its shard replicas.

    ``nodes`` maps each shard to the ID of the host's replica. ``led`` holds the status of the shards that the
    host leads.
    """

    nodes: Mapping[ShardId, NodeId]
    led: Mapping[ShardId, LeaderReport]

    def encode(self) -> bytes:
        led = {
            shard: {
                "term": report.term,
                "index": report.index,
                "is_committed": report.is_committed,
                "membership": encode_membership(report.membership).hex(),
                "unready": sorted(report.unready),
            }
            for shard, report in self.led.items()
        }
        return json.dumps({"nodes": self.nodes, "led": led}).encode()

    @classmethod
    def decode(cls, data: bytes) -> HostReplicas:
        decoded = json.loads(data)
        led = {
            ShardId(int(shard)): LeaderReport(
                term=report["term"],
                index=report["index"],
                is_committed=report["is_committed"],
                membership=decode_membership(bytes.fromhex(report["membership"])),
                unready=frozenset(report["unready"]),
            )
            for shard, report in decoded["led"].items()
        }
        nodes = {ShardId(int(shard)): NodeId(node) for shard, node in decoded["nodes"].items()}
        return cls(nodes, led)


@dataclass(slots=True, frozen=True)
class PartialShards:
    """The observed state of the partial shards. A partial shard has replicas on only some of the hosts.

    ``led`` holds the status that each shard's leader reported. `raftcore.cluster.placement.ObservedState`
    describes the other fields.
    """

    led: Mapping[ShardId, LeaderReport] = field(default_factory=dict)
    leaders: Mapping[ShardId, str] = field(default_factory=dict)
    strays: Mapping[ShardId, Mapping[str, NodeId]] = field(default_factory=dict)
    lost: Mapping[ShardId, Collection[str]] = field(default_factory=dict)


@dataclass(slots=True, frozen=True)
class ShardPlacement:
    """The last known placement of a shard, as the names of its leader, voters and learners.

    ``leader`` is empty if the shard has had no leader for several seconds.
    """

    leader: str = ""
    voters: tuple[str, ...] = ()
    learners: tuple[str, ...] = ()


def describe_placement(membership: Membership, leader: str = "") -> ShardPlacement:
    """Return the `ShardPlacement` that lists the voters and learners of ``membership`` by name."""
    voters = sorted(member.name for member in membership.members if member.id in membership.voters)
    names = {member.name for member in membership.members}
    learners = sorted(names - set(voters))
    return ShardPlacement(leader, tuple(voters), tuple(learners))


def find_leader(reports: Mapping[str, HostReplicas], shard: ShardId) -> str:
    """Return the name of the host that leads ``shard`` in the highest term, or an empty string."""
    claims = [(report.led[shard].term, name) for name, report in reports.items() if shard in report.led]
    if not claims:
        return ""

    _term, leader = max(claims)
    return leader


def merge_reports(
    reports: Mapping[str, HostReplicas],
    created_shards: Iterable[CreatedShard],
    deleted: Collection[ShardId],
    first: Membership,
) -> PartialShards:
    """Combine the hosts' reports into one view of each shard's leader, members and replicas.

    Args:
        reports: The report of each host that responded, by host name.
        created_shards: The shards to include.
        deleted: The shards that have been deleted. Any of their replicas that still run are listed in the
            result's ``strays``, so that they get deleted too.
        first: The membership of the first shard. It identifies the initial members of a new shard that are
            about to create their replica, so that they are not reported as having lost it.

    Returns:
        The observed state of the shards.
    """
    led: dict[ShardId, LeaderReport] = {}
    leaders: dict[ShardId, str] = {}
    strays: dict[ShardId, dict[str, NodeId]] = {}
    lost: dict[ShardId, set[str]] = {}
    first_shard_ids = {member.name: member.id for member in first.members}

    for created in created_shards:
        shard = created.shard
        running = {name: report.nodes[shard] for name, report in reports.items() if shard in report.nodes}
        if shard in deleted:
            strays[shard] = running
            lost[shard] = set()
            continue

        # Only the leader's membership shows which replicas should exist.
        leader = find_leader(reports, shard)
        if not leader:
            continue
        leader_report = reports[leader].led[shard]
        leaders[shard] = leader
        led[shard] = leader_report

        strays[shard] = {name: node for name, node in running.items() if _proves_removal(leader_report, node)}

        # A member is lost if its host has responded and does not run that replica.
        lost[shard] = {
            member.name
            for member in leader_report.membership.members
            if member.name in reports
            and running.get(member.name) != member.id
            # A founding member is not lost, because its host is about to create the replica.
            and not created.is_founder(member.id, first_shard_ids.get(member.name))
        }

    return PartialShards(led, leaders, strays, lost)


def _proves_removal(led: LeaderReport, node: NodeId) -> bool:
    """Return True if the leader's committed membership proves that the replica ``node`` was removed.

    A replica's ID is the index of the log entry that added the replica. A membership from an earlier entry
    cannot list the replica yet, so such a membership proves nothing.
    """
    return led.is_committed and node <= led.index and all(each.id != node for each in led.membership.members)


def unready(host: Host, shard: ShardId) -> set[str]:
    """Return the names of the members that are unreachable or lag far behind. ``host`` must be the leader."""
    status = host.status(shard)
    if status is None:
        return set()

    last_indexes = {**status.match, status.node: status.last_index}
    return {
        member.name
        for member in status.membership.members
        if status.last_index - last_indexes.get(member.id, 0) > MAX_LAG_ENTRIES
        or not host.is_reachable(member.id, shard)
    }


async def execute_step(host: Host, step: HostStep) -> None:
    """Execute a placement change on the local ``host``.

    The host must be the shard's leader. For `EndReplica`, it must instead be the host that runs the replica.

    Raises:
        RaftError: If the step fails, or its outcome is unknown.
    """
    match step:
        case AddReplica(shard, member, voter):
            add = host.add_member if voter else host.add_learner
            await add(member.name, member.address, STEP_TIMEOUT_S, shard=shard)
        case PromoteReplica(shard, name):
            await host.promote_member(name, PROMOTE_TIMEOUT_S, shard=shard)
        case DemoteReplica(shard, name):
            await host.demote_member(name, STEP_TIMEOUT_S, shard)
        case RemoveReplica(shard, name):
            await host.remove_member(name, STEP_TIMEOUT_S, shard=shard)
        case RelocateReplica(shard, member):
            await host.relocate_member(member.id, member.address, STEP_TIMEOUT_S, shard=shard)
        case MoveLeader(name, shard):
            await host.transfer_leadership(name, TRANSFER_TIMEOUT_S, shard)
        case EndReplica(shard, _, node):
            await host.end_replica(shard, node)
        case _:
            assert_never(step)


class RemoteHosts:
    """The component that exchanges placement requests with other hosts.

    A request either lists a host's replicas or executes a placement change. Use this class only on the host's
    event loop.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        host.serve(_REPLICAS_METHOD, self._on_replicas_request)
        host.serve(_STEP_METHOD, self._on_step_request)

    async def replicas(
        self, shards: Collection[ShardId], members: Iterable[Member]
    ) -> dict[str, HostReplicas]:
        """Ask the hosts in ``members`` which replicas of ``shards`` they run. The requests are concurrent.

        Returns:
            The reports by host name. Hosts that do not respond in time are omitted.
        """

        async def query_host(member: Member) -> HostReplicas | None:
            request = json.dumps(sorted(shards)).encode()
            try:
                if member.name == self._host.config.name:
                    response = await self._on_replicas_request(request)
                else:
                    response = await self._host.call(
                        member.address, _REPLICAS_METHOD, request, _REPORT_TIMEOUT_S
                    )
                return HostReplicas.decode(response)
            except Unreachable, PeerRejected, OutcomeUnknown:
                return None

        targets = list(members)
        reports = await asyncio.gather(*map(query_host, targets))
        return {member.name: each for member, each in zip(targets, reports, strict=True) if each is not None}

    async def execute(self, step: HostStep, at: Member, based_on: int) -> None:
        """Execute a placement step on the host ``at``, which may be the local one.

        The step is rejected if the shard's membership has changed since planning. ``based_on`` is the log
        index of the membership that the planner saw.

        Raises:
            RaftError: If the step fails, or its outcome is unknown.
        """
        if at.name == self._host.config.name:
            await self._execute_locally(step, based_on)
            return
        request = json.dumps([type(step).__name__, asdict(step), based_on]).encode()
        await self._host.call(at.address, _STEP_METHOD, request, 2 * STEP_TIMEOUT_S)

    async def _on_replicas_request(self, request: bytes) -> bytes:
        nodes: dict[ShardId, NodeId] = {}
        led: dict[ShardId, LeaderReport] = {}
        for shard in map(ShardId, json.loads(request)):
            status = self._host.status(shard)
            if status is None:
                continue

            nodes[shard] = status.node
            if status.role is Role.LEADER:
                led[shard] = LeaderReport(
                    term=status.term,
                    index=status.membership_index,
                    is_committed=status.membership_index <= status.commit,
                    membership=status.membership,
                    unready=frozenset(unready(self._host, shard)),
                )

        return HostReplicas(nodes, led).encode()

    async def _on_step_request(self, request: bytes) -> bytes:
        try:
            step, based_on = _decode_step(*json.loads(request))
            await self._execute_locally(step, based_on)
        except RaftError as error:
            raise PeerRejected(str(error)) from error
        return b""

    async def _execute_locally(self, step: HostStep, based_on: int) -> None:
        """Execute a placement change on this host, unless the shard's membership has changed since planning.

        ``based_on`` is the log index of the membership that the planner saw.

        Raises:
            RaftError: If this host is not the leader, the membership has changed, or the step fails.
        """
        status = self._host.status(step.shard)
        if not isinstance(step, EndReplica):
            if status is None or status.role is not Role.LEADER:
                raise PeerRejected(f"{self._host.config.name} is not the leader of shard {step.shard}")
            if status.membership_index != based_on:
                raise PeerRejected(f"the membership of shard {step.shard} changed after the step was planned")
        await execute_step(self._host, step)


def _decode_step(kind: str, fields: dict[str, Any], based_on: int) -> tuple[HostStep, Index]:
    if "member" in fields:
        fields["member"] = Member(**fields["member"])
    step: HostStep = _KINDS[kind](**fields)
    return step, Index(based_on)
