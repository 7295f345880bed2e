"""Plans the changes that move a cluster's replicas and leaders to the desired hosts. It performs no I/O.

A shard's placement specifies which hosts have a replica, which of these vote, and which one is the leader.
Every host has a replica of the first shard. Some hosts vote in that shard, and the others are learners that
can replace a voter at any time.

Every other shard is either *global* or *partial*. A global shard has the same members and voters as the first
shard. A partial shard has a configured number of replicas, on a subset of the hosts.

A replacement is promoted before a voter is demoted, and a voter that the quorum depends on is never demoted.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, assert_never

from raftcore import FIRST_SHARD, Member, Membership, NodeId, ShardId

READER: Final = "reader"
"""The host tag that marks a host as a reader, which replicates the data but never votes."""
ZONE: Final = "zone"
"""The name of the host tag that identifies a failure zone, as in ``zone=a``.

Voters are spread across as many zones as possible.
"""
REPLACE_AFTER_US: Final = 600_000_000
MAX_SHARDS_PER_HOST: Final = 16
"""The maximum number of shards to place on one host, not counting shards that exist on every host."""
_MAX_STEPS: Final = 100


@dataclass(slots=True, frozen=True)
class AddReplica:
    """A step that adds a replica of a shard on a host, as a voter or as a learner."""

    shard: ShardId
    member: Member
    voter: bool


@dataclass(slots=True, frozen=True)
class PromoteReplica:
    """A step that promotes the learner on the host ``name`` to a voter."""

    shard: ShardId
    name: str


@dataclass(slots=True, frozen=True)
class DemoteReplica:
    """A step that demotes the voter on the host ``name`` to a learner."""

    shard: ShardId
    name: str


@dataclass(slots=True, frozen=True)
class RemoveReplica:
    """A step that removes the host ``name`` from a shard's membership."""

    shard: ShardId
    name: str


@dataclass(slots=True, frozen=True)
class RelocateReplica:
    """A step that updates a member's address in a shard. ``member`` contains the new address."""

    shard: ShardId
    member: Member


@dataclass(slots=True, frozen=True)
class MoveLeader:
    """A step that transfers the leadership of a shard to the host ``name``.

    Some shards are replicated on every host, and always share a leader with `FIRST_SHARD`. If ``shard`` is
    `FIRST_SHARD`, the new leader therefore takes over those shards as well.
    """

    name: str
    shard: ShardId = FIRST_SHARD


@dataclass(slots=True, frozen=True)
class CreateShard:
    """A step that creates a shard with the hosts ``names`` as its voters.

    If ``names`` is empty, the shard starts with the membership of the first shard.
    """

    shard: ShardId
    names: tuple[str, ...] = ()


@dataclass(slots=True, frozen=True)
class EndReplica:
    """A step that deletes a leftover replica on the host ``name``.

    The replica has been removed from its shard, but is still running.
    """

    shard: ShardId
    name: str
    node: NodeId


ReplicaStep = AddReplica | PromoteReplica | DemoteReplica | RemoveReplica | RelocateReplica
Step = ReplicaStep | MoveLeader | CreateShard | EndReplica


@dataclass(slots=True, frozen=True)
class DesiredHost:
    """The desired state of one host: its tags, and whether it is being drained.

    Draining a host moves its leader and voter roles to other hosts.
    """

    tags: frozenset[str] = frozenset()
    is_draining: bool = False


@dataclass(slots=True, frozen=True)
class DesiredShard:
    """The desired placement of one shard's replicas.

    A shard is replicated either on every host or on a fixed number of hosts.
    """

    name: str = ""
    replica_count: int = 0
    """The number of voting replicas, or 0 if every host has the shard."""
    spread: str = ZONE
    """The name of the host tag across which to spread the shard's voters.

    With ``zone``, for example, the voters are placed in different zones.
    """
    tags: frozenset[str] = frozenset()
    """The tags that a host must have to be chosen as a voter of the shard."""
    voters: frozenset[str] = frozenset()
    """The names of the hosts that should be among the voters, regardless of their tags."""
    readers: frozenset[str] = frozenset()
    """The names of the hosts that have an additional, non-voting replica."""
    avoided: frozenset[str] = frozenset()
    """The names of hosts to avoid, because an operator has removed this shard's replica from them.

    Such a host is chosen again only if too few other hosts are eligible.
    """
    is_deleted: bool = False


@dataclass(slots=True, frozen=True)
class DesiredState:
    """The desired roles of the hosts and placement of the shards. The default value causes no changes."""

    hosts: Mapping[str, DesiredHost] = field(default_factory=dict)
    """The desired state of each host, by name.

    An unlisted voter remains a voter. An unlisted learner is never promoted.
    """
    voters: int = 0
    """The number of voters in the first shard, or 0 if every eligible host votes."""
    replace_after_us: int = REPLACE_AFTER_US
    """How long a voter may be unreachable before another host replaces it, in microseconds."""
    shards: Mapping[ShardId, DesiredShard] = field(default_factory=dict)
    """The desired placement of each shard except `FIRST_SHARD`. Unlisted shards are left unchanged."""


@dataclass(slots=True, frozen=True)
class ObservedState:
    """The current placement of all shards, as observed by the leader of the first shard."""

    first: Membership
    leader: str
    present: Collection[str]
    """The names of the hosts that are reachable."""
    last_contact_us: Mapping[str, int]
    """The time of the last contact with each host, in microseconds on the leader's monotonic clock."""
    created: Collection[ShardId] = ()
    """The IDs of all existing shards other than the first."""
    can_create: bool = True
    """Whether new shards may be created now. This requires that every host supports shard creation."""
    others: Mapping[ShardId, Membership] = field(default_factory=dict)
    """The membership of each shard except `FIRST_SHARD`. Shards without a leader are omitted."""
    leaders: Mapping[ShardId, str] = field(default_factory=dict)
    """The name of each shard's leader. Shards that are replicated on every host are omitted."""
    strays: Mapping[ShardId, Mapping[str, NodeId]] = field(default_factory=dict)
    """The leftover replicas to delete, by shard and host name.

    A leftover replica is still running, although it was removed from its shard or the shard was deleted.
    """
    lost: Mapping[ShardId, Collection[str]] = field(default_factory=dict)
    """The names of the members that have lost their replica's data, by shard."""
    unready: Mapping[ShardId, Collection[str]] = field(default_factory=dict)
    """The names of each shard's members that lag far behind or are unreachable. They are not promoted."""
    failed: Collection[Step] = ()
    """The steps that failed recently. The planner skips them, so that other steps can proceed."""


@dataclass(slots=True, frozen=True)
class PlacementPlan:
    """A forecast of the placement changes that the planner will make, and of the problems that will
    remain.
    """

    steps: tuple[Step, ...]
    obstacles: tuple[str, ...]
    """Messages that explain how and why the placement will still differ from the desired state."""
    replaced_in_us: Mapping[str, int]
    """The microseconds until each unreachable voter is replaced by another host, by host name."""


def next_step(desired: DesiredState, observed: ObservedState, now: int) -> Step | None:
    """Return the next step toward the desired state, or None if no step is possible or needed.

    ``now`` is the time on the leader's monotonic clock, in microseconds.
    """
    return next((step for step in _steps(desired, observed, now) if step not in observed.failed), None)


def plan(desired: DesiredState, observed: ObservedState, now: int) -> PlacementPlan:
    """Forecast all placement changes by simulating `next_step` repeatedly.

    The result also explains why the placement will still differ from the desired state afterward.
    """
    steps = _forecast_steps(desired, observed, now)
    for step in steps:
        observed = after(step, observed)

    hosts = _Hosts(desired, observed, now)
    replaced_in_us = _forecast_replacements(desired, observed, hosts, now)

    obstacles = list(_VoterPlanner(desired, observed, hosts).obstacles())
    for shard, desired_shard in desired.shards.items():
        if not desired_shard.replica_count:
            continue
        if shard in observed.others:
            obstacles += _ReplicaPlanner(shard, desired, observed, hosts).obstacles()
        elif shard in observed.created:
            obstacles.append(f"shard {desired_shard.name} has no leader; see `z4t shard list`")

    return PlacementPlan(steps, tuple(obstacles), replaced_in_us)


def _forecast_replacements(
    desired: DesiredState, observed: ObservedState, hosts: _Hosts, now: int
) -> dict[str, int]:
    """Return the microseconds until each unreachable voter is replaced, by host name.

    A voter is omitted if its replacement is already due, or if no step would be possible when it becomes due.
    """
    voting = _voting(observed.first)
    for membership in observed.others.values():
        voting |= _voting(membership)
    unreachable = hosts.members.keys() - hosts.present

    replaced_in_us: dict[str, int] = {}
    for name in sorted(voting & unreachable):
        due_us = observed.last_contact_us.get(name, now) + desired.replace_after_us
        if due_us <= now:
            continue

        # Assume that the hosts that are reachable now remain reachable until then.
        last_contact_us = {
            host: due_us if host in hosts.present else at_us
            for host, at_us in observed.last_contact_us.items()
        }
        observed_when_due = replace(observed, last_contact_us=last_contact_us)
        if next_step(desired, observed_when_due, due_us) is not None:
            replaced_in_us[name] = due_us - now

    return replaced_in_us


def has_enough_voters(desired: DesiredState, membership: Membership) -> bool:
    """Return True if ``membership`` already has the desired number of voters.

    If it does, a new host should join as a learner.
    """
    return 0 < desired.voters <= len(membership.voters)


def count_eligible_hosts(
    desired_shard: DesiredShard, desired: DesiredState, observed: ObservedState, now: int
) -> int:
    """Return the number of hosts that could be voters of a new shard with the placement ``desired_shard``."""
    # Plan for a hypothetical shard that has no members yet.
    shard = ShardId(0)
    desired = replace(desired, shards={**desired.shards, shard: desired_shard})
    observed = replace(observed, others={**observed.others, shard: Membership(frozenset())})

    planner = _ReplicaPlanner(shard, desired, observed, _Hosts(desired, observed, now))
    return len(planner.candidates)


def has_other_leader_candidate(desired: DesiredState, observed: ObservedState, now: int, name: str) -> bool:
    """Return True if a reachable voter other than the host ``name`` is eligible to be the leader."""
    planner = _VoterPlanner(desired, observed, _Hosts(desired, observed, now))
    return bool(planner.leader_candidates - {name})


def next_step_without(
    desired: DesiredState, observed: ObservedState, now: int, name: str
) -> ReplicaStep | MoveLeader | None:
    """Return the next step in moving replicas off the host ``name``.

    Shards that are replicated on every host are ignored. Return None if there is no replica to move, or if no
    other host can take one.

    The step may promote a learner that still lags. This is safe because a promotion waits for the learner to
    catch up.
    """
    # Plan as if the host were draining and every learner had caught up.
    observed = replace(observed, unready={})
    draining = replace(desired.hosts.get(name, DesiredHost()), is_draining=True)
    desired = replace(desired, hosts={**desired.hosts, name: draining})
    hosts = _Hosts(desired, observed, now)

    for shard, desired_shard in desired.shards.items():
        if not desired_shard.replica_count:
            continue
        if not any(member.name == name for member in _members(observed, shard)):
            continue
        for step in _ReplicaPlanner(shard, desired, observed, hosts).steps():
            if step not in observed.failed:
                return step
    return None


def _members(observed: ObservedState, shard: ShardId) -> Collection[Member]:
    return observed.others[shard].members if shard in observed.others else ()


def after(step: Step, observed: ObservedState) -> ObservedState:
    """Predict the cluster's placement after ``step`` has succeeded."""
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

    # The remaining steps change the membership of a shard.
    if step.shard == FIRST_SHARD:
        return replace(observed, first=_changed(observed.first, step))

    membership = _changed(observed.others[step.shard], step)
    others = {**observed.others, step.shard: membership}
    lost = observed.lost
    if isinstance(step, RemoveReplica):
        lost = {**lost, step.shard: set(lost.get(step.shard, ())) - {step.name}}
    return replace(observed, others=others, lost=lost)


def founders(step: CreateShard, first: Membership) -> Membership:
    """Select the initial members of a new shard from the cluster's membership ``first``."""
    if not step.names:
        return first
    members = tuple(member for member in first.members if member.name in step.names)
    return Membership(frozenset(member.id for member in members), members=members)


def _forecast_steps(desired: DesiredState, observed: ObservedState, now: int) -> tuple[Step, ...]:
    steps: list[Step] = []
    while len(steps) < _MAX_STEPS:
        step = next_step(desired, observed, now)
        if step is None:
            break
        steps.append(step)
        observed = after(step, observed)
    return tuple(steps)


def _steps(desired: DesiredState, observed: ObservedState, now: int) -> Iterator[Step]:
    """Yield all placement changes that could be made now, in order of priority.

    The steps are alternatives: each is valid even if the earlier ones are skipped.
    """
    hosts = _Hosts(desired, observed, now)
    voter_planner = _VoterPlanner(desired, observed, hosts)

    # 1. Create the missing shards, and make the global shards follow the first shard.
    for shard, desired_shard in desired.shards.items():
        if desired_shard.is_deleted:
            continue
        if shard not in observed.created:
            if observed.can_create:
                yield from _creations(shard, desired, observed, hosts)
        elif shard in observed.others and not desired_shard.replica_count:
            yield from _align(shard, observed.others[shard], observed, voter_planner)

    # 2. Change the voters and the leader of the first shard.
    yield from voter_planner.steps()

    # 3. Delete the leftover replicas.
    for shard, strays in observed.strays.items():
        for name, node in strays.items():
            yield EndReplica(shard, name, node)

    # 4. Move the replicas of the partial shards.
    for shard, desired_shard in desired.shards.items():
        if shard in observed.others and desired_shard.replica_count:
            yield from _ReplicaPlanner(shard, desired, observed, hosts).steps()


def _creations(
    shard: ShardId, desired: DesiredState, observed: ObservedState, hosts: _Hosts
) -> Iterator[CreateShard]:
    """Yield the step that creates ``shard``, or nothing if no host is eligible.

    If too few hosts are eligible, the shard starts with fewer replicas than desired.
    """
    desired_shard = desired.shards[shard]
    if not desired_shard.replica_count:
        yield CreateShard(shard)
        return

    with_empty_shard = replace(observed, others={**observed.others, shard: Membership(frozenset())})
    planner = _ReplicaPlanner(shard, desired, with_empty_shard, hosts)

    # Choose one host at a time, because a host's rank depends on the zones of the hosts chosen so far.
    names: set[str] = set()
    while len(names) < desired_shard.replica_count:
        remaining = planner.candidates - names
        if not remaining:
            break
        best = planner.ranked(remaining, names)[0]
        names.add(best)

    if names:
        yield CreateShard(shard, tuple(sorted(names)))


def _align(
    shard: ShardId, other: Membership, observed: ObservedState, votes: _VoterPlanner
) -> Iterator[Step]:
    """Yield steps that give ``shard`` the same members and voters as the first shard.

    ``other`` is the current membership of ``shard``.
    """
    first = observed.first
    unready = observed.unready.get(shard, ())
    desired_members = {member.name: member for member in first.members}
    existing = {member.name: member for member in other.members}

    yield from _corrections(shard, other, observed)

    for name, member in desired_members.items():
        is_voter = member.id in first.voters
        if name not in existing:
            yield AddReplica(shard, member, is_voter)
        elif is_voter and existing[name].id in other.learners and name not in unready:
            yield PromoteReplica(shard, name)

    # Demotions come last, and only while the shard has more voters than the first shard.
    if len(other.voters) > len(first.voters):
        voting = _voting(other)
        for name in sorted((voting & desired_members.keys()) - votes.voting):
            if votes.hosts.is_majority_reachable(voting - {name}):
                yield DemoteReplica(shard, name)


def _corrections(shard: ShardId, other: Membership, observed: ObservedState) -> Iterator[ReplicaStep]:
    """Yield steps that repair a shard's membership.

    The steps update outdated addresses, and remove a member if its host or its replica no longer exists.
    """
    hosts = {member.name: member for member in observed.first.members}
    lost = observed.lost.get(shard, ())
    for member in other.members:
        if member.name in lost or member.name not in hosts:
            yield RemoveReplica(shard, member.name)
        elif hosts[member.name].address != member.address:
            yield RelocateReplica(shard, replace(member, address=hosts[member.name].address))


class _Hosts:
    """The planner's view of the cluster's hosts, which are the members of the first shard."""

    def __init__(self, desired: DesiredState, observed: ObservedState, now: int) -> None:
        self.members = {member.name: member for member in observed.first.members}
        self.desired = {name: desired.hosts.get(name, DesiredHost()) for name in self.members}
        self.present = self.members.keys() & set(observed.present)
        self.in_use = {
            name
            for name, host in self.desired.items()
            if not host.is_draining
            and now - observed.last_contact_us.get(name, now) < desired.replace_after_us
        }
        """The hosts that are in service. Draining hosts and long-unreachable hosts are excluded."""

    def is_majority_reachable(self, voters: Collection[str]) -> bool:
        """Return True if a majority of ``voters`` is reachable."""
        return 2 * len(self.present & set(voters)) > len(voters)

    def count_with_same_tag(self, name: str, voting: Collection[str], tag: str) -> int:
        """Count the other hosts in ``voting`` that share the host ``name``'s value for ``tag``, such as
        its zone.
        """
        own = self._tag(name, tag)
        return sum(own == self._tag(other, tag) for other in voting if other != name) if own else 0

    def _tag(self, name: str, tag: str) -> str:
        tags = self.desired[name].tags if name in self.desired else ()
        return next((each for each in tags if each.startswith(f"{tag}=")), "")


class _VoterPlanner:
    """The planner that decides which hosts vote in the first shard, and which one is its leader."""

    def __init__(self, desired: DesiredState, observed: ObservedState, hosts: _Hosts) -> None:
        self.hosts = hosts
        self._leader = observed.leader
        self.voting = _voting(observed.first)

        non_readers = {name for name, host in hosts.desired.items() if READER not in host.tags}
        self._eligible = non_readers & hosts.in_use
        self.leader_candidates = self.voting & self._eligible & hosts.present
        """The voters that are reachable and eligible to be the leader."""

        unready = set(observed.unready.get(FIRST_SHARD, ()))
        self._spare = (self._eligible & hosts.present & desired.hosts.keys()) - self.voting - unready
        """The learners that could be promoted now."""

        self._requested_count = desired.voters
        self._desired_count = min(desired.voters or len(non_readers), len(non_readers))

    def steps(self) -> Iterator[Step]:
        """Yield the possible promotions, leadership transfers and demotions, in order of priority."""
        if len(self.voting & self._eligible) < self._desired_count:
            for name in self._ranked(self._spare):
                yield PromoteReplica(FIRST_SHARD, name)

        if self._leader not in self._eligible:
            for name in sorted(self.leader_candidates):
                yield MoveLeader(name)

        if len(self.voting) > self._desired_count:
            # Demote an eligible voter only if no ineligible voter remains.
            ineligible = self.voting - self._eligible
            demotable = (ineligible or self.voting) - {self._leader}
            for name in reversed(self._ranked(demotable)):
                if self.hosts.is_majority_reachable(self.voting - {name}):
                    yield DemoteReplica(FIRST_SHARD, name)

    def obstacles(self) -> Iterator[str]:
        """Yield messages that explain why the cluster's voters differ from the desired ones.

        There may be too few voters, or an ineligible host may still be a voter.
        """
        if len(self.voting) < self._requested_count:
            yield (
                f"the cluster has only {len(self.voting)} of {self._requested_count} voters: "
                "no other peer is eligible"
            )
        for name in sorted(self.voting - self._eligible):
            if name == self._leader:
                yield f"{name} remains the leader: no other peer is eligible"
            elif self.hosts.desired[name].is_draining:
                yield f"{name} remains a voter: no other peer can replace it"
            elif name not in self.hosts.present:
                yield (f"{name} is unreachable but remains a voter: no other peer can replace it")
            else:
                yield f"{name} remains a voter: too few other voters are reachable"

    def _ranked(self, names: Iterable[str]) -> list[str]:
        """Sort the hosts ``names`` from the most to the least suitable as a voter.

        Hosts in zones with fewer other eligible voters come first. Ties go to the host that joined earlier.
        """
        eligible_voters = self.voting & self._eligible

        def rank(name: str) -> tuple[int, NodeId]:
            same_zone_count = self.hosts.count_with_same_tag(name, eligible_voters, ZONE)
            return same_zone_count, self.hosts.members[name].id

        return sorted(names, key=rank)


class _ReplicaPlanner:
    """The planner that decides which hosts hold the replicas of one shard.

    It is not used for shards that are replicated on every host.
    """

    def __init__(self, shard: ShardId, desired: DesiredState, observed: ObservedState, hosts: _Hosts) -> None:
        desired_shard = desired.shards[shard]
        self._shard = shard
        self._desired = desired_shard
        self._observed = observed
        self._hosts = hosts

        membership = observed.others[shard]
        self._leader = observed.leaders.get(shard, "")
        self._voting = _voting(membership)
        self._learners = {member.name for member in membership.members} - self._voting

        self._counts: Counter[str] = Counter()
        """The number of other shards on each host. Shards that are replicated on every host do not count."""
        for other, other_membership in observed.others.items():
            if other != shard and other in desired.shards and desired.shards[other].replica_count:
                self._counts.update(member.name for member in other_membership.members)

        self._eligible: set[str] = set()
        """The hosts that may be voters of this shard."""
        for name in hosts.in_use - desired_shard.readers:
            tags = hosts.desired[name].tags
            has_suitable_tags = READER not in tags and desired_shard.tags <= tags
            if name in desired_shard.voters or has_suitable_tags:
                self._eligible.add(name)
        if len(self._eligible - desired_shard.avoided) >= desired_shard.replica_count:
            self._eligible -= desired_shard.avoided

        # A shard that has enough eligible voters gains only the hosts that the operator has requested.
        needs_voters = len(self._voting & self._eligible) < desired_shard.replica_count
        wanted = self._eligible if needs_voters else self._eligible & desired_shard.voters
        available = (hosts.present & desired.hosts.keys()) - self._voting
        self.candidates = {name for name in wanted & available if self._counts[name] < MAX_SHARDS_PER_HOST}
        """The hosts that may become additional voters."""

    def steps(self) -> Iterator[ReplicaStep | MoveLeader]:
        """Yield the possible changes to this shard's replicas, in order of priority.

        A new replica is added as a learner, and is promoted after it has caught up.
        """
        shard = self._shard
        hosts = self._hosts
        eligible_voters = self._voting & self._eligible

        yield from _corrections(shard, self._observed.others[shard], self._observed)

        # Gain a voter. No learner is added while another one is waiting for its promotion.
        promotable = self.candidates & self._learners
        unready = set(self._observed.unready.get(shard, ()))
        for name in self.ranked(promotable - unready, eligible_voters):
            yield PromoteReplica(shard, name)
        if not promotable:
            for name in self.ranked(self.candidates, eligible_voters):
                yield AddReplica(shard, hosts.members[name], voter=False)

        if self._leader not in self._eligible:
            for name in sorted(eligible_voters & hosts.present):
                yield MoveLeader(name, shard)

        if len(self._voting) > self._desired.replica_count:
            yield from self._drop_surplus_voter(eligible_voters)

        # Add the requested readers, and remove the learners that are neither readers nor future voters.
        missing_readers = self._desired.readers - self._voting - self._learners
        for name in sorted(missing_readers & hosts.present):
            yield AddReplica(shard, hosts.members[name], voter=False)
        unneeded_learners = self._learners - self._desired.readers - promotable
        for name in sorted(unneeded_learners & hosts.members.keys()):
            yield RemoveReplica(shard, name)

    def _drop_surplus_voter(self, eligible_voters: set[str]) -> Iterator[ReplicaStep | MoveLeader]:
        """Yield the alternative steps toward one voter fewer, starting with the least suitable voter."""
        shard = self._shard
        voting = self._voting

        # Drop an ineligible voter if there is one, else one that was not requested, else any voter.
        ineligible = voting - self._eligible
        unrequested = voting - self._desired.voters
        surplus = ineligible or unrequested or voting

        # The leader is never dropped, so it must hand over the leadership first.
        if surplus == {self._leader}:
            for name in sorted((voting - surplus) & self._hosts.present):
                yield MoveLeader(name, shard)

        for name in reversed(self.ranked(surplus - {self._leader}, eligible_voters)):
            if not self._hosts.is_majority_reachable(voting - {name}):
                continue
            if name in self._desired.readers:
                yield DemoteReplica(shard, name)
            else:
                yield RemoveReplica(shard, name)

    def obstacles(self) -> Iterator[str]:
        """Yield messages that explain how and why the shard's placement differs from the desired one."""
        desired_shard = self._desired
        name = desired_shard.name
        for host in sorted(self._voting - self._eligible):
            yield f"cannot move the replica of {name} from {host}: no other peer is eligible"
        if len(self._voting) < desired_shard.replica_count:
            yield (
                f"{name} has only {len(self._voting)} of {desired_shard.replica_count} replicas: "
                "no other peer is eligible"
            )

        missing_voters = desired_shard.voters - self._voting
        missing_readers = desired_shard.readers - self._voting - self._learners
        unreachable = self._hosts.members.keys() - self._hosts.present
        for host in sorted((missing_voters | missing_readers) & unreachable):
            yield f"{host} will receive a replica of {name} when it becomes reachable"

    def ranked(self, names: Collection[str], voting: Collection[str]) -> list[str]:
        """Sort the hosts ``names`` from the most to the least suitable as a voter of this shard.

        Hosts that the operator has requested come first. Next, a host is preferred if few hosts in ``voting``
        share its zone (its value of the shard's ``spread`` tag). Ties go to the host with the fewest
        replicas.
        """

        def rank(name: str) -> tuple[bool, int, int, str]:
            same_tag_count = self._hosts.count_with_same_tag(name, voting, self._desired.spread)
            return name not in self._desired.voters, same_tag_count, self._counts[name], name

        return sorted(names, key=rank)


def _voting(membership: Membership) -> set[str]:
    return {member.name for member in membership.members if member.id in membership.voters}


def _changed(membership: Membership, step: ReplicaStep) -> Membership:
    """Predict the membership after ``step``. An added replica gets the ID after the highest existing one."""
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
    member_ids = frozenset(member.id for member in members.values())
    return Membership(voters, learners=member_ids - voters, members=tuple(members.values()))
