"""Plans which hosts have a shard, vote and lead there: the next step to the desired state. Pure.

Every host has the first shard. Some hosts vote there; the others listen, and can take a vote over at any
time. Other shards are made like it, with the same members and the same voters, or they have as many copies
as somebody wants, on some of the hosts. A vote is given before one is taken back, and none is taken back that
a majority needs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, assert_never

from raftcore import FIRST_SHARD, Member, Membership, NodeId, ShardId

READER: Final = "reader"
"""The tag of hosts that never vote."""
ZONE: Final = "zone"
"""Votes are spread over hosts whose tags of this name differ, such as ``zone=a`` and ``zone=b``."""
REPLACE_AFTER_US: Final = 600_000_000
COPIES_MAX: Final = 16
"""How many shards a host is given that are not everywhere."""
_STEPS_MAX: Final = 100


@dataclass(slots=True, frozen=True)
class AddReplica:
    """A host gets a shard, to vote there or to listen."""

    shard: ShardId
    member: Member
    voter: bool


@dataclass(slots=True, frozen=True)
class PromoteReplica:
    shard: ShardId
    name: str


@dataclass(slots=True, frozen=True)
class DemoteReplica:
    shard: ShardId
    name: str


@dataclass(slots=True, frozen=True)
class RemoveReplica:
    shard: ShardId
    name: str


@dataclass(slots=True, frozen=True)
class RelocateReplica:
    """``member`` has the address where it is now."""

    shard: ShardId
    member: Member


@dataclass(slots=True, frozen=True)
class MoveLeader:
    """Another host leads a shard. Who leads the first one then comes to lead all that are made like it."""

    name: str
    shard: ShardId = FIRST_SHARD


@dataclass(slots=True, frozen=True)
class CreateShard:
    """A shard begins on the hosts ``names``, which all vote there; none: with the first one's members."""

    shard: ShardId
    names: tuple[str, ...] = ()


@dataclass(slots=True, frozen=True)
class EndReplica:
    """The host ``name`` still runs a replica that its shard goes on without."""

    shard: ShardId
    name: str
    node: NodeId


ReplicaStep = AddReplica | PromoteReplica | DemoteReplica | RemoveReplica | RelocateReplica
Step = ReplicaStep | MoveLeader | CreateShard | EndReplica


@dataclass(slots=True, frozen=True)
class DesiredHost:
    """``is_draining``: the host is to lead nothing, and to give its vote to another one."""

    tags: frozenset[str] = frozenset()
    is_draining: bool = False


@dataclass(slots=True, frozen=True)
class DesiredShard:
    """Where a shard is to be: everywhere, made like the first one, or on some hosts."""

    name: str = ""
    copies: int = 0
    """How many hosts have it and vote there; 0: it is everywhere."""
    spread: str = ZONE
    """They are hosts whose tags of this name differ, as far as there are any."""
    tags: frozenset[str] = frozenset()
    """They have all of these."""
    voters: frozenset[str] = frozenset()
    """Hosts that are to be among them, whatever their tags."""
    readers: frozenset[str] = frozenset()
    """Hosts that have a copy besides, and do not vote."""
    avoided: frozenset[str] = frozenset()
    """Hosts that somebody took a copy from: they have none while enough others can."""
    is_deleted: bool = False


@dataclass(slots=True, frozen=True)
class DesiredState:
    """How hosts are to be used. By default nothing moves."""

    hosts: Mapping[str, DesiredHost] = field(default_factory=dict)
    """By name. A host that has not said what it is keeps its vote, and is given none."""
    voters: int = 0
    """How many hosts vote; 0: all that may."""
    replace_after_us: int = REPLACE_AFTER_US
    """How long a voter may be silent before a host that listens takes its vote over."""
    shards: Mapping[ShardId, DesiredShard] = field(default_factory=dict)
    """But for the first one. What is not named here stays as it is."""


@dataclass(slots=True, frozen=True)
class ObservedState:
    """How the shards stand, as their leader sees them."""

    first: Membership
    leader: str
    present: Collection[str]
    """Hosts that answer."""
    heard_us: Mapping[str, int]
    """When each host was heard last, by the leader's clock."""
    created: Collection[ShardId] = ()
    """All that there are beside the first one."""
    may_create: bool = True
    """Whether every host knows how."""
    others: Mapping[ShardId, Membership] = field(default_factory=dict)
    """Of those that have a leader."""
    leaders: Mapping[ShardId, str] = field(default_factory=dict)
    """Of shards that are not everywhere."""
    strays: Mapping[ShardId, Mapping[str, NodeId]] = field(default_factory=dict)
    """Replicas that run though their shard goes on without them, or is deleted, by their hosts' names."""
    lost: Mapping[ShardId, Collection[str]] = field(default_factory=dict)
    """Members whose hosts have nothing of a shard any more."""
    unready: Mapping[ShardId, Collection[str]] = field(default_factory=dict)
    """Members of a shard that have yet to copy much, or do not answer there: they are given no vote."""
    failed: Collection[Step] = ()
    """What was tried of late, in vain: something else may go on meanwhile."""


@dataclass(slots=True, frozen=True)
class PlacementPlan:
    """What `next_step` is going to answer, one step after the other."""

    steps: tuple[Step, ...]
    obstacles: tuple[str, ...]
    """What is not as desired when the steps are done, and why."""
    replaced_in_us: Mapping[str, int]
    """Voters that are silent, and in how long another host takes their votes over."""


def next_step(desired: DesiredState, observed: ObservedState, now: int) -> Step | None:
    """What comes next; None while there is nothing that can be done. ``now``: by the leader's clock."""
    return next((step for step in _steps(desired, observed, now) if step not in observed.failed), None)


def plan(desired: DesiredState, observed: ObservedState, now: int) -> PlacementPlan:
    """All steps that can be foreseen, and what stays undone."""
    steps = _foreseen(desired, observed, now)
    for step in steps:
        observed = after(step, observed)
    hosts, replaced_in_us = _Hosts(desired, observed, now), {}
    voting = set().union(*map(_voting, (observed.first, *observed.others.values())))
    for name in sorted(voting & hosts.members.keys() - hosts.present):
        # Hosts that answer now are taken to answer until then.
        due_us = observed.heard_us.get(name, now) + desired.replace_after_us
        heard_us = {each: due_us if each in hosts.present else at for each, at in observed.heard_us.items()}
        if due_us > now and next_step(desired, replace(observed, heard_us=heard_us), due_us) is not None:
            replaced_in_us[name] = due_us - now
    obstacles = [*_Votes(desired, observed, hosts).obstacles()]
    for shard, wanted in desired.shards.items():
        if shard in observed.others and wanted.copies:
            obstacles += _Copies(shard, desired, observed, hosts).obstacles()
        elif shard in observed.created and wanted.copies:
            obstacles.append(f"{wanted.name} has no leader: see `z4t shards`")
    return PlacementPlan(steps, tuple(obstacles), replaced_in_us)


def enough_vote(desired: DesiredState, membership: Membership) -> bool:
    """Whether a host that comes now is to listen."""
    return 0 < desired.voters <= len(membership.voters)


def hosts_for(wanted: DesiredShard, desired: DesiredState, observed: ObservedState, now: int) -> int:
    """How many hosts could take a copy of a new shard."""
    shard = ShardId(0)
    desired = replace(desired, shards={**desired.shards, shard: wanted})
    observed = replace(observed, others={**observed.others, shard: Membership(frozenset())})
    return len(_Copies(shard, desired, observed, _Hosts(desired, observed, now)).candidates)


def others_can_lead(desired: DesiredState, observed: ObservedState, now: int, name: str) -> bool:
    """Whether there is a host beside ``name`` that may lead, and is there."""
    return bool(_Votes(desired, observed, _Hosts(desired, observed, now)).heirs - {name})


def next_step_without(
    desired: DesiredState, observed: ObservedState, now: int, name: str
) -> ReplicaStep | MoveLeader | None:
    """What comes next to have others take over what only some hosts have, and ``name`` is one of them.

    None: it has nothing of that kind, or nobody can take it. Whoever is to vote is waited for.
    """
    observed = replace(observed, unready={})
    host = replace(desired.hosts.get(name, DesiredHost()), is_draining=True)
    desired = replace(desired, hosts={**desired.hosts, name: host})
    hosts = _Hosts(desired, observed, now)
    for shard, wanted in desired.shards.items():
        if wanted.copies and any(each.name == name for each in _members(observed, shard)):
            for step in _Copies(shard, desired, observed, hosts).steps():
                if step not in observed.failed:
                    return step
    return None


def _members(observed: ObservedState, shard: ShardId) -> Collection[Member]:
    return observed.others[shard].members if shard in observed.others else ()


def after(step: Step, observed: ObservedState) -> ObservedState:
    """How things stand when ``step`` is done."""
    match step:
        case MoveLeader(name, shard) if shard == FIRST_SHARD:
            return replace(observed, leader=name)
        case MoveLeader(name, shard):
            return replace(observed, leaders={**observed.leaders, shard: name})
        case CreateShard(shard):
            members = founders(step, observed.first)
            leader = next(each.name for each in members.members if each.id in members.voters)
            return replace(
                observed,
                created={*observed.created, shard},
                others={**observed.others, shard: members},
                leaders={**observed.leaders, shard: leader},
            )
        case EndReplica(shard, name):
            strays = {each: node for each, node in observed.strays[shard].items() if each != name}
            return replace(observed, strays={**observed.strays, shard: strays})
    if step.shard == FIRST_SHARD:
        return replace(observed, first=_changed(observed.first, step))
    others = {**observed.others, step.shard: _changed(observed.others[step.shard], step)}
    lost = observed.lost
    if isinstance(step, RemoveReplica):
        lost = {**lost, step.shard: set(lost.get(step.shard, ())) - {step.name}}
    return replace(observed, others=others, lost=lost)


def founders(step: CreateShard, first: Membership) -> Membership:
    """The members that a new shard begins with: those of the first one that are to have it."""
    if not step.names:
        return first
    members = tuple(member for member in first.members if member.name in step.names)
    return Membership(frozenset(member.id for member in members), members=members)


def _foreseen(desired: DesiredState, observed: ObservedState, now: int) -> tuple[Step, ...]:
    steps: list[Step] = []
    while len(steps) < _STEPS_MAX and (step := next_step(desired, observed, now)) is not None:
        steps.append(step)
        observed = after(step, observed)
    return tuple(steps)


def _steps(desired: DesiredState, observed: ObservedState, now: int) -> Iterator[Step]:
    """What is worth a try, in this order; each would do without those before it."""
    hosts = _Hosts(desired, observed, now)
    votes = _Votes(desired, observed, hosts)
    for shard, wanted in desired.shards.items():
        if shard not in observed.created:
            if observed.may_create and not wanted.is_deleted:
                yield from _creations(shard, desired, observed, hosts)
        elif shard in observed.others and not wanted.copies and not wanted.is_deleted:
            yield from _align(shard, observed.others[shard], observed, votes)
    yield from votes.steps()
    for shard, strays in observed.strays.items():
        for name, node in strays.items():
            yield EndReplica(shard, name, node)
    for shard, wanted in desired.shards.items():
        if shard in observed.others and wanted.copies:
            yield from _Copies(shard, desired, observed, hosts).steps()


def _creations(
    shard: ShardId, desired: DesiredState, observed: ObservedState, hosts: _Hosts
) -> Iterator[CreateShard]:
    """Begin a shard with as many of its copies as there are hosts for."""
    wanted = desired.shards[shard]
    if not wanted.copies:
        yield CreateShard(shard)
        return
    nobody = replace(observed, others={**observed.others, shard: Membership(frozenset())})
    copies, names = _Copies(shard, desired, nobody, hosts), set[str]()
    while len(names) < wanted.copies and (left := copies.candidates - names):
        names.add(copies.ranked(left, names)[0])
    if names:
        yield CreateShard(shard, tuple(sorted(names)))


def _align(shard: ShardId, other: Membership, observed: ObservedState, votes: _Votes) -> Iterator[Step]:
    """What makes ``other`` more like the first shard."""
    first, unready = observed.first, observed.unready.get(shard, ())
    wanted = {member.name: member for member in first.members}
    there = {member.name: member for member in other.members}
    yield from _corrections(shard, other, observed)
    for name, member in wanted.items():
        is_voter = member.id in first.voters
        if name not in there:
            yield AddReplica(shard, member, is_voter)
        elif is_voter and there[name].id in other.learners and name not in unready:
            yield PromoteReplica(shard, name)
    if len(other.voters) > len(first.voters):
        voting = _voting(other)
        for name in sorted((voting & wanted.keys()) - votes.voting):
            if votes.hosts.is_majority_there(voting - {name}):
                yield DemoteReplica(shard, name)


def _corrections(shard: ShardId, other: Membership, observed: ObservedState) -> Iterator[ReplicaStep]:
    """Members go that are no hosts of the cluster, or have lost everything; others are where they are."""
    hosts = {member.name: member for member in observed.first.members}
    lost = observed.lost.get(shard, ())
    for member in other.members:
        if member.name in lost or member.name not in hosts:
            yield RemoveReplica(shard, member.name)
        elif hosts[member.name].address != member.address:
            yield RelocateReplica(shard, replace(member, address=hosts[member.name].address))


class _Hosts:
    """What is known of the hosts: all are members of the first shard."""

    def __init__(self, desired: DesiredState, observed: ObservedState, now: int) -> None:
        self.members = {member.name: member for member in observed.first.members}
        self.desired = {name: desired.hosts.get(name, DesiredHost()) for name in self.members}
        self.present = self.members.keys() & set(observed.present)
        self.in_use = {
            name
            for name, host in self.desired.items()
            if not host.is_draining and now - observed.heard_us.get(name, now) < desired.replace_after_us
        }
        """Those that are not to be emptied, and were heard of late."""

    def is_majority_there(self, voters: Collection[str]) -> bool:
        return 2 * len(self.present & set(voters)) > len(voters)

    def crowd(self, name: str, voting: Collection[str], tag: str) -> int:
        """How many others vote whose tag of this name is the same."""
        own = self._tag(name, tag)
        return sum(own == self._tag(other, tag) for other in voting if other != name) if own else 0

    def _tag(self, name: str, tag: str) -> str:
        tags = self.desired[name].tags if name in self.desired else ()
        return next((each for each in tags if each.startswith(f"{tag}=")), "")


class _Votes:
    """Who votes in the first shard, and who should."""

    def __init__(self, desired: DesiredState, observed: ObservedState, hosts: _Hosts) -> None:
        self.hosts = hosts
        self._leader = observed.leader
        may_vote = {name for name, host in hosts.desired.items() if READER not in host.tags}
        self.voting = _voting(observed.first)
        self._fit = may_vote & hosts.in_use
        self.heirs = self.voting & self._fit & hosts.present
        """Who could lead."""
        unready = set(observed.unready.get(FIRST_SHARD, ()))
        self._spare = (self._fit & hosts.present & desired.hosts.keys()) - self.voting - unready
        self._asked_count = desired.voters
        self._wanted_count = min(desired.voters or len(may_vote), len(may_vote))

    def steps(self) -> Iterator[Step]:
        """As `_steps`."""
        if len(self.voting & self._fit) < self._wanted_count:
            for name in self._ranked(self._spare):
                yield PromoteReplica(FIRST_SHARD, name)
        if self._leader not in self._fit:
            for name in sorted(self.heirs):
                yield MoveLeader(name)
        if len(self.voting) > self._wanted_count:
            # Whoever is fit keeps its vote while somebody else has one who is not.
            for name in reversed(self._ranked((self.voting - self._fit or self.voting) - {self._leader})):
                if self.hosts.is_majority_there(self.voting - {name}):
                    yield DemoteReplica(FIRST_SHARD, name)

    def obstacles(self) -> Iterator[str]:
        """Why hosts vote or lead that should not, or too few vote."""
        if len(self.voting) < self._asked_count:
            yield f"{len(self.voting)} of {self._asked_count} hosts vote: no other can"
        for name in sorted(self.voting - self._fit):
            if name == self._leader:
                yield f"{name} leads on: no other host can"
            elif self.hosts.desired[name].is_draining:
                yield f"{name} keeps its vote: no other host can take it over"
            elif name not in self.hosts.present:
                yield f"{name} is silent, and keeps its vote: no other host can take it over"
            else:
                yield f"{name} keeps its vote: too few others are there without it"

    def _ranked(self, names: Iterable[str]) -> list[str]:
        """Those first in whose zone the fewest others go on voting, and of these who came first."""
        hosts, staying = self.hosts, self.voting & self._fit
        return sorted(names, key=lambda name: (hosts.crowd(name, staying, ZONE), hosts.members[name].id))


class _Copies:
    """Who has a shard that is not everywhere, and who should."""

    def __init__(self, shard: ShardId, desired: DesiredState, observed: ObservedState, hosts: _Hosts) -> None:
        self._shard = shard
        self._wanted = wanted = desired.shards[shard]
        self._observed = observed
        self._hosts = hosts
        membership = observed.others[shard]
        self._leader = observed.leaders.get(shard, "")
        self._voting = _voting(membership)
        self._listening = {member.name for member in membership.members} - self._voting
        self._counts = Counter(
            member.name
            for other, each in observed.others.items()
            if other != shard and other in desired.shards and desired.shards[other].copies
            for member in each.members
        )
        """Of such shards that each host has besides."""
        self._fit = {
            name
            for name in hosts.in_use - wanted.readers
            if name in wanted.voters
            or (READER not in hosts.desired[name].tags and wanted.tags <= hosts.desired[name].tags)
        }
        if len(self._fit - wanted.avoided) >= wanted.copies:
            self._fit -= wanted.avoided
        is_short = len(self._voting & self._fit) < wanted.copies
        known = hosts.present & desired.hosts.keys()
        self.candidates = {
            name
            for name in (self._fit if is_short else self._fit & wanted.voters) & known - self._voting
            if self._counts[name] < COPIES_MAX
        }
        """Who may vote besides."""

    def steps(self) -> Iterator[ReplicaStep | MoveLeader]:
        """As `_steps`. A host gets a copy, and votes when it has all."""
        shard, hosts, voting = self._shard, self._hosts, self._voting
        staying = voting & self._fit
        yield from _corrections(shard, self._observed.others[shard], self._observed)
        coming = self.candidates & self._listening
        for name in self.ranked(coming - set(self._observed.unready.get(shard, ())), staying):
            yield PromoteReplica(shard, name)
        if not coming:
            for name in self.ranked(self.candidates, staying):
                yield AddReplica(shard, hosts.members[name], voter=False)
        if self._leader not in self._fit:
            for name in sorted(voting & self._fit & hosts.present):
                yield MoveLeader(name, shard)
        if len(voting) > self._wanted.copies:
            spare = voting - self._fit or voting - self._wanted.voters or voting
            if spare == {self._leader}:
                for name in sorted((voting - spare) & hosts.present):
                    yield MoveLeader(name, shard)
            for name in reversed(self.ranked(spare - {self._leader}, staying)):
                if hosts.is_majority_there(voting - {name}):
                    is_reader = name in self._wanted.readers
                    yield (DemoteReplica if is_reader else RemoveReplica)(shard, name)
        for name in sorted(self._wanted.readers & hosts.present - voting - self._listening):
            yield AddReplica(shard, hosts.members[name], voter=False)
        for name in sorted(self._listening & hosts.members.keys() - self._wanted.readers - coming):
            yield RemoveReplica(shard, name)

    def obstacles(self) -> Iterator[str]:
        """What is not as desired, and why."""
        name, wanted = self._wanted.name, self._wanted
        for host in sorted(self._voting - self._fit):
            yield f"{host} keeps its copy of {name}: no other host can take it"
        if len(self._voting) < wanted.copies:
            yield f"{name} has {len(self._voting)} of {wanted.copies} copies: no other host can take one"
        waited_for = wanted.voters - self._voting | wanted.readers - self._voting - self._listening
        for host in sorted(waited_for & self._hosts.members.keys() - self._hosts.present):
            yield f"{host} gets its copy of {name} when it answers"

    def ranked(self, names: Collection[str], voting: Collection[str]) -> list[str]:
        """Who is named first, then those with whose tag the fewest vote, then who has fewest copies."""

        def rank(name: str) -> tuple[bool, int, int, str]:
            crowd = self._hosts.crowd(name, voting, self._wanted.spread)
            return name not in self._wanted.voters, crowd, self._counts[name], name

        return sorted(names, key=rank)


def _voting(membership: Membership) -> set[str]:
    return {member.name for member in membership.members if member.id in membership.voters}


def _changed(membership: Membership, step: ReplicaStep) -> Membership:
    members = {member.name: member for member in membership.members}
    voting = _voting(membership)
    match step:
        case AddReplica(_, member, voter):
            node = NodeId(max(each.id for each in membership.members) + 1)
            members[member.name] = replace(member, id=node)
            if voter:
                voting.add(member.name)
        case PromoteReplica(_, name):
            voting.add(name)
        case DemoteReplica(_, name):
            voting.discard(name)
        case RemoveReplica(_, name):
            del members[name]
            voting.discard(name)
        case RelocateReplica(_, member):
            members[member.name] = member
        case _:
            assert_never(step)
    voters = frozenset(members[name].id for name in voting)
    everybody = frozenset(member.id for member in members.values())
    return Membership(voters, learners=everybody - voters, members=tuple(members.values()))
