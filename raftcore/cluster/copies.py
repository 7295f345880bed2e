"""Finds shards that only some hosts have, and has their leaders add, move and remove copies.

Hosts are asked for their replicas. Who leads a shard knows its members; a step is taken there, and only if
these are still the ones that it was decided on.
"""

from __future__ import annotations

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
    PeerRefused,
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

ReplicaWork = ReplicaStep | MoveLeader | EndReplica
"""What a host does to a shard that it has."""
_KINDS: Final = {kind.__name__: kind for kind in get_args(ReplicaWork)}
"""By the names that hosts tell each other."""
_REPLICAS: Final = "replicas"
_TAKE: Final = "take a step"
_ANSWER_S: Final = 1.0
STEP_S: Final = 20.0
PROMOTE_S: Final = 3.0
"""Whoever is ready votes by then; a host that has lost its disk seems to be, for a moment."""
LEAD_S: Final = 5.0
BEHIND_MAX: Final = 1_000
"""Entries that whoever is to lead, or to vote, may lack."""


@dataclass(slots=True, frozen=True)
class LedShard:
    """A shard as its leader knows it."""

    term: int
    index: int
    """Of the entry that has the membership."""
    is_committed: bool
    membership: Membership
    unready: frozenset[str]
    """See `raftcore.cluster.placement.ObservedState`."""


@dataclass(slots=True, frozen=True)
class HostReplicas:
    """What a host has, by shard: the ids of its replicas, and what it leads."""

    nodes: Mapping[ShardId, NodeId]
    led: Mapping[ShardId, LedShard]

    def encode(self) -> bytes:
        led = {
            shard: {
                **{name: getattr(each, name) for name in ("term", "index", "is_committed")},
                "membership": encode_membership(each.membership).hex(),
                "unready": sorted(each.unready),
            }
            for shard, each in self.led.items()
        }
        return json.dumps({"nodes": self.nodes, "led": led}).encode()

    @classmethod
    def decode(cls, data: bytes) -> HostReplicas:
        known = json.loads(data)
        led = {
            ShardId(int(shard)): LedShard(
                each["term"],
                each["index"],
                each["is_committed"],
                decode_membership(bytes.fromhex(each["membership"])),
                frozenset(each["unready"]),
            )
            for shard, each in known["led"].items()
        }
        return cls({ShardId(int(shard)): NodeId(node) for shard, node in known["nodes"].items()}, led)


@dataclass(slots=True, frozen=True)
class Copies:
    """How the shards stand that only some hosts have; see `raftcore.cluster.placement.ObservedState`."""

    led: Mapping[ShardId, LedShard] = field(default_factory=dict)
    leaders: Mapping[ShardId, str] = field(default_factory=dict)
    strays: Mapping[ShardId, Mapping[str, NodeId]] = field(default_factory=dict)
    lost: Mapping[ShardId, Collection[str]] = field(default_factory=dict)


@dataclass(slots=True, frozen=True)
class ShardPlace:
    """Who has a shard, as it was seen last. ``leader`` is empty when there has been none for a while."""

    leader: str = ""
    voters: tuple[str, ...] = ()
    listeners: tuple[str, ...] = ()


def place_of(membership: Membership, leader: str = "") -> ShardPlace:
    """Where a shard with these members is."""
    voters = sorted(each.name for each in membership.members if each.id in membership.voters)
    return ShardPlace(
        leader, tuple(voters), tuple(sorted({each.name for each in membership.members} - set(voters)))
    )


def gathered(
    answers: Mapping[str, HostReplicas],
    created_shards: Iterable[CreatedShard],
    deleted: Collection[ShardId],
    first: Membership,
) -> Copies:
    """What hosts say of ``created_shards``, by their names, as one. Pure.

    ``first``: the members of the first shard, whose replicas create those of a new one.
    """
    led: dict[ShardId, LedShard] = {}
    leaders: dict[ShardId, str] = {}
    strays: dict[ShardId, dict[str, NodeId]] = {}
    lost: dict[ShardId, set[str]] = {}
    parents = {member.name: member.id for member in first.members}
    for created in created_shards:
        shard = created.shard
        if shard not in deleted:
            claims = [(each.led[shard].term, name) for name, each in answers.items() if shard in each.led]
            if not claims:
                continue
            leaders[shard] = max(claims)[1]
            led[shard] = answers[leaders[shard]].led[shard]
        known = led.get(shard)
        running = {name: each.nodes[shard] for name, each in answers.items() if shard in each.nodes}
        strays[shard] = {
            name: node for name, node in running.items() if known is None or _goes_on_without(known, node)
        }
        founders = {member.id for member in created.membership.members}
        lost[shard] = {
            member.name
            for member in (known.membership.members if known else ())
            if member.name in answers
            and running.get(member.name) != member.id
            # The host is about to create it.
            and not (member.id in founders and member.id == parents.get(member.name))
        }
    return Copies(led, leaders, strays, lost)


def _goes_on_without(led: LedShard, node: NodeId) -> bool:
    """Whether a replica was removed. Ids are indexes of entries: a membership has no later ones yet."""
    return led.is_committed and node <= led.index and all(each.id != node for each in led.membership.members)


def unready(host: Host, shard: ShardId) -> set[str]:
    """Members of a shard that ``host`` leads which lack much, or do not answer."""
    status = host.status(shard)
    if status is None:
        return set()
    reached = {**status.match, status.node: status.last_index}
    return {
        member.name
        for member in status.membership.members
        if status.last_index - reached.get(member.id, 0) > BEHIND_MAX or not host.hears(member.id, shard)
    }


async def carry_out(host: Host, step: ReplicaWork) -> None:
    """Take a step on the host that leads the shard, or has the replica that is to end. :raises RaftError:"""
    match step:
        case AddReplica(shard, member, voter):
            add = host.add_member if voter else host.add_learner
            await add(member.name, member.address, STEP_S, shard=shard)
        case PromoteReplica(shard, name):
            await host.promote_member(name, PROMOTE_S, shard=shard)
        case DemoteReplica(shard, name):
            await host.demote_member(name, STEP_S, shard)
        case RemoveReplica(shard, name):
            await host.remove_member(name, STEP_S, shard=shard)
        case RelocateReplica(shard, member):
            await host.relocate_member(member.id, member.address, STEP_S, shard=shard)
        case MoveLeader(name, shard):
            await host.transfer_leadership(name, LEAD_S, shard)
        case EndReplica(shard, _, node):
            await host.end_replica(shard, node)
        case _:
            assert_never(step)


class RemoteHosts:
    """What this host asks of the others, and answers them. Every method belongs to the host's loop."""

    def __init__(self, host: Host) -> None:
        self._host = host
        host.serve(_REPLICAS, self._asked_for_replicas)
        host.serve(_TAKE, self._asked_to_take)

    async def replicas(
        self, shards: Collection[ShardId], members: Iterable[Member]
    ) -> dict[str, HostReplicas]:
        """What each of ``members`` has of ``shards``, by name; nothing of who does not answer in time."""

        async def ask(member: Member) -> HostReplicas | None:
            request = json.dumps(sorted(shards)).encode()
            try:
                if member.name == self._host.config.name:
                    return HostReplicas.decode(await self._asked_for_replicas(request))
                return HostReplicas.decode(
                    await self._host.call(member.address, _REPLICAS, request, _ANSWER_S)
                )
            except (Unreachable, PeerRefused, OutcomeUnknown):
                return None

        asked = list(members)
        answers = await asyncio.gather(*map(ask, asked))
        return {member.name: each for member, each in zip(asked, answers, strict=True) if each is not None}

    async def take(self, step: ReplicaWork, at: Member, based_on: int) -> None:
        """Have the host ``at`` carry a step out. ``based_on``: the membership that it was decided on.

        :raises RaftError: it did not, or it is not known.
        """
        if at.name == self._host.config.name:
            await self._carry_out(step, based_on)
            return
        request = json.dumps([type(step).__name__, asdict(step), based_on]).encode()
        await self._host.call(at.address, _TAKE, request, 2 * STEP_S)

    async def _asked_for_replicas(self, request: bytes) -> bytes:
        nodes, led = {}, {}
        for shard in map(ShardId, json.loads(request)):
            status = self._host.status(shard)
            if status is None:
                continue
            nodes[shard] = status.node
            if status.role is Role.LEADER:
                led[shard] = LedShard(
                    status.term,
                    status.membership_index,
                    status.membership_index <= status.commit,
                    status.membership,
                    frozenset(unready(self._host, shard)),
                )
        return HostReplicas(nodes, led).encode()

    async def _asked_to_take(self, request: bytes) -> bytes:
        try:
            await self._carry_out(*_decoded(*json.loads(request)))
        except RaftError as error:
            raise PeerRefused(str(error)) from error
        return b""

    async def _carry_out(self, step: ReplicaWork, based_on: int) -> None:
        """:raises RaftError: it was not carried out, or the members are others than it was decided on"""
        status = self._host.status(step.shard)
        if not isinstance(step, EndReplica):
            if status is None or status.role is not Role.LEADER:
                raise PeerRefused(f"{self._host.config.name} does not lead shard {step.shard}")
            if status.membership_index != based_on:
                raise PeerRefused(f"the members of shard {step.shard} have changed meanwhile")
        await carry_out(self._host, step)


def _decoded(kind: str, fields: dict[str, Any], based_on: int) -> tuple[ReplicaWork, Index]:
    if "member" in fields:
        fields["member"] = Member(**fields["member"])
    step: ReplicaWork = _KINDS[kind](**fields)
    return step, Index(based_on)
