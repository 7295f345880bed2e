"""Tests for the planner that decides which hosts hold replicas and which replicas vote.

The planned membership changes must reach any desired state in a finite number of steps, without losing
quorum.
"""

from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcore.cluster import placement
from raftcore.cluster.placement import (
    REPLACE_AFTER_US,
    AddReplica,
    CreateShard,
    DemoteReplica,
    DesiredHost,
    DesiredShard,
    DesiredState,
    EndReplica,
    MoveLeader,
    ObservedState,
    PromoteReplica,
    RemoveReplica,
    Step,
    after,
    has_other_leader_candidate,
    next_step,
    next_step_without,
    plan,
)
from raftcore.core.types import Member, Membership, NodeId, ShardId
from tests.raftcore.cluster.planted_bugs import (
    FIRST,
    KEYS,
    SESSIONS,
    move_copies_for_the_least_gain,
    spread_votes_for_the_least_gain,
)

NAMES = ("a", "b", "c", "d", "e", "f", "g")
ZONES = (("a", "zone=1"), ("b", "zone=1"), ("c", "zone=2"), ("d", "zone=2"), ("e", "zone=3"))
MAX_STEPS = 100


def membership(voters: str, learners: str = "", ids: int = 1) -> Membership:
    """Build a Raft membership in which each letter of ``voters`` and ``learners`` names one host.

    Node IDs start at ``ids``, so that different shards can use different IDs.
    """
    members = tuple(
        Member(NodeId(ids + number), name, f"{name}:1")
        for number, name in enumerate(sorted(voters + learners))
    )
    voting = frozenset(member.id for member in members if member.name in voters)
    return Membership(voting, learners=frozenset(each.id for each in members) - voting, members=members)


def voting(members: Membership) -> str:
    return "".join(sorted(member.name for member in members.members if member.id in members.voters))


class PlacementModel:
    """A model of a cluster that applies each planned placement change and checks that it is safe."""

    def __init__(self, voting: str, learners: str = "", **desired: int) -> None:
        self.now = 0
        self.down: dict[str, int] = {}
        """The time at which each failed host went down, in microseconds."""
        self.desired = DesiredState(
            {name: DesiredHost() for name in voting + learners}, **desired, shards={KEYS: DesiredShard()}
        )
        self.observed = ObservedState(
            membership(voting, learners),
            voting[0],
            (),
            {},
            created={KEYS},
            others={KEYS: membership(voting, learners, 100)},
        )
        self.steps: list[Step] = []

    @property
    def names(self) -> list[str]:
        return [member.name for member in self.observed.first.members]

    def observe(self) -> None:
        """Update the planner's input with the hosts that are reachable and the time of their last contact."""
        present = [name for name in self.names if name not in self.down]
        last_contact_us = {name: self.down.get(name, self.now) for name in self.names}
        self.observed = replace(self.observed, present=present, last_contact_us=last_contact_us)

    def spare(self, members: Membership) -> int:
        """Return how many more voters of ``members`` can fail without a loss of quorum.

        The result is negative if quorum is already lost.
        """
        voters = voting(members)
        return len(voters) - sum(name in self.down for name in voters) - (len(voters) // 2 + 1)

    def settle(self) -> None:
        """Plan and apply placement changes until no more are needed. Each must preserve fault tolerance."""
        for _ in range(MAX_STEPS):
            self.observe()
            step = next_step(self.desired, self.observed, self.now)
            if step is None:
                return
            former, self.observed = self.observed, after(step, self.observed)
            self.steps.append(step)
            self.now += 100_000
            for shard, wanted in self.wanted_counts.items():
                if shard != FIRST and shard not in former.others:
                    continue
                pair = [
                    each.first if shard == FIRST else each.others[shard] for each in (former, self.observed)
                ]
                planned = wanted - len(self.down) - (wanted // 2 + 1)
                bearable = max(0, min(self.spare(pair[0]), planned))
                assert self.spare(pair[1]) >= bearable, f"{step} makes fewer failures bearable"
            assert not isinstance(step, MoveLeader) or step.name not in self.down
        raise AssertionError(f"there is no end of steps: {self.steps[-4:]}")

    @property
    def wanted_count(self) -> int:
        eligible = [name for name in self.names if "reader" not in self.desired.hosts[name].tags]
        return min(self.desired.voters or len(eligible), len(eligible))

    @property
    def wanted_counts(self) -> dict[ShardId, int]:
        """The desired number of voters for each shard."""
        counts = {FIRST: self.wanted_count, KEYS: self.wanted_count}
        if SESSIONS in self.desired.shards:
            counts[SESSIONS] = self.desired.shards[SESSIONS].replica_count
        return counts

    def check_copies(self) -> None:
        """Assert that the `SESSIONS` replicas are placed as desired, as far as the live hosts allow."""
        wanted, members = self.desired.shards[SESSIONS], self.observed.others[SESSIONS]
        hosts = {name: self.desired.hosts[name] for name in self.names}
        fit = {
            name
            for name, host in hosts.items()
            if name not in self.down
            and not host.is_draining
            and name not in wanted.readers
            and ("reader" not in host.tags or name in wanted.voters)
        }
        voters = set(voting(members))
        assert len(voters & fit) == min(len(fit), wanted.replica_count)
        assert wanted.voters & fit <= voters or len(wanted.voters & fit) > wanted.replica_count
        assert not voters & fit & wanted.avoided or len(fit - wanted.avoided) < wanted.replica_count
        assert len(voters) <= max(wanted.replica_count, len(voters & fit) + 1)
        assert self.observed.leaders[SESSIONS] in fit or not voters & fit
        listening = {each.name for each in members.members} - voters
        assert wanted.readers & set(self.names) - set(self.down) - voters <= listening <= wanted.readers

    def check(self) -> None:
        """Assert that the desired state is reached, as far as the live hosts allow."""
        if SESSIONS in self.desired.shards:
            self.check_copies()
        fit = {
            name
            for name in self.names
            if name not in self.down
            and not self.desired.hosts[name].is_draining
            and "reader" not in self.desired.hosts[name].tags
        }
        voters = set(voting(self.observed.first))
        assert len(voters & fit) == min(len(fit), self.wanted_count)
        assert len(voters) <= max(self.wanted_count, len(voters & fit) + 1)
        assert self.observed.leader in fit or not voters & fit
        assert voting(self.observed.others[KEYS]) == voting(self.observed.first)
        assert {each.name for each in self.observed.others[KEYS].members} == set(self.names)

    # -- events

    def fail(self, name: str) -> None:
        """Mark the host ``name`` as down, and replace it as leader where necessary.

        Do nothing if the failure would cost any shard its quorum, because the planner could then make no
        progress.
        """
        if name in self.down:
            return
        self.down[name] = self.now
        if min(map(self.spare, (self.observed.first, *self.observed.others.values()))) < 0:
            del self.down[name]
            return
        if self.observed.leader == name:
            self.observed = replace(self.observed, leader=self.heir(self.observed.first))
        if self.observed.leaders.get(SESSIONS) == name:
            leaders = {SESSIONS: self.heir(self.observed.others[SESSIONS])}
            self.observed = replace(self.observed, leaders=leaders)

    def heir(self, members: Membership) -> str:
        return next(each for each in voting(members) if each not in self.down)

    def recover_host(self, name: str) -> None:
        self.down.pop(name, None)

    def drain(self, name: str) -> None:
        self.observe()
        if has_other_leader_candidate(self.desired, self.observed, self.now, name):
            self._change_host(name, is_draining=True)

    def undrain(self, name: str) -> None:
        self._change_host(name, is_draining=False)

    def become_a_reader(self, name: str) -> None:
        self.observe()
        if has_other_leader_candidate(self.desired, self.observed, self.now, name):
            self._change_host(name, tags=frozenset({"reader"}))

    def join(self, name: str) -> None:
        """Add a new host as a learner, and register it in the desired state immediately."""
        if name not in self.names and name not in self.down:
            self.observed = after(
                AddReplica(FIRST, Member(NodeId(0), name, f"{name}:1"), False), self.observed
            )
            self._change_host(name)

    def set_voter_count(self, name: str) -> None:
        self.desired = replace(self.desired, voters=NAMES.index(name))

    def set_replica_count(self, name: str) -> None:
        """Set the replica count of `SESSIONS` to the position of ``name`` in `NAMES`.

        The count is at least 1, and at least the number of pinned replicas.
        """
        former = self.desired.shards.get(SESSIONS, DesiredShard("sessions", 1))
        self._want(replace(former, replica_count=max(1, NAMES.index(name), len(former.voters))))

    def add_replica_on(self, name: str) -> None:
        former = self.desired.shards.get(SESSIONS, DesiredShard("sessions", 0))
        if name not in former.voters | former.readers:
            voters, avoided = former.voters | {name}, former.avoided - {name}
            self._want(
                replace(former, replica_count=former.replica_count + 1, voters=voters, avoided=avoided)
            )

    def remove_replica_from(self, name: str) -> None:
        """Change the desired state so that the replica of `SESSIONS` moves away from the host ``name``.

        This has an effect only if the desired state explicitly requires a replica on that host.
        """
        former = self.desired.shards.get(SESSIONS, DesiredShard("sessions", 1))
        if name in former.voters:
            replica_count, voters = max(1, former.replica_count - 1), former.voters - {name}
            self._want(
                replace(former, replica_count=replica_count, voters=voters, avoided=former.avoided | {name})
            )

    def add_reader_on(self, name: str) -> None:
        former = self.desired.shards.get(SESSIONS, DesiredShard("sessions", 1))
        if name not in former.voters:
            self._want(replace(former, readers=former.readers | {name}))

    def _want(self, sessions: DesiredShard) -> None:
        self.desired = replace(self.desired, shards={**self.desired.shards, SESSIONS: sessions})

    def wait(self, _: str) -> None:
        self.now += 2 * REPLACE_AFTER_US

    def _change_host(self, name: str, **changes: object) -> None:
        if name in self.names:
            host = replace(self.desired.hosts.get(name, DesiredHost()), **changes)
            self.desired = replace(self.desired, hosts={**self.desired.hosts, name: host})


EVENTS: list[Callable[[PlacementModel, str], None]] = [
    PlacementModel.fail,
    PlacementModel.recover_host,
    PlacementModel.drain,
    PlacementModel.undrain,
    PlacementModel.become_a_reader,
    PlacementModel.join,
    PlacementModel.set_voter_count,
    PlacementModel.set_replica_count,
    PlacementModel.add_replica_on,
    PlacementModel.remove_replica_from,
    PlacementModel.add_reader_on,
    PlacementModel.wait,
]
HISTORIES = st.lists(st.tuples(st.sampled_from(EVENTS), st.sampled_from(NAMES)), max_size=12)


def live(history: list[tuple[Callable[[PlacementModel, str], None], str]]) -> None:
    cluster = PlacementModel("abc", "d")
    for event, name in history:
        if name in cluster.names or event in (
            PlacementModel.join,
            PlacementModel.set_voter_count,
            PlacementModel.wait,
        ):
            event(cluster, name)
        cluster.settle()
    cluster.wait("")
    cluster.settle()
    cluster.check()
    count = len(cluster.steps)
    for _ in range(3):
        cluster.wait("")
        cluster.settle()
    assert len(cluster.steps) == count, "a cluster at rest stays so"


@given(HISTORIES)
def test_steps_reach_the_desired_state_and_terminate(
    history: list[tuple[Callable[[PlacementModel, str], None], str]],
) -> None:
    live(history)


def take_a_vote_before_another_host_has_one(patch: pytest.MonkeyPatch) -> None:
    """Inject a bug that demotes a voter before its replacement is ready (NATS #8258)."""
    original = placement._VoterPlanner.__init__

    def init(self: placement._VoterPlanner, *given: object) -> None:
        original(self, *given)
        self._desired_count -= len(self.voting - self._eligible)

    patch.setattr(placement._VoterPlanner, "__init__", init)


def remove_a_copy_before_another_host_has_one(patch: pytest.MonkeyPatch) -> None:
    """Inject a bug that removes a replica before its replacement exists (NATS #4420)."""
    original = placement._ReplicaPlanner.steps

    def steps(self: placement._ReplicaPlanner) -> object:
        for name in sorted(self._voting - self._eligible - {self._leader}):
            yield RemoveReplica(self._shard, name)
        yield from original(self)

    patch.setattr(placement._ReplicaPlanner, "steps", steps)


@pytest.mark.parametrize(
    ("plant", "description"),
    [
        (take_a_vote_before_another_host_has_one, "makes fewer failures bearable"),
        (remove_a_copy_before_another_host_has_one, "makes fewer failures bearable"),
        (move_copies_for_the_least_gain, "there is no end of steps"),
        (spread_votes_for_the_least_gain, "there is no end of steps"),
    ],
)
def test_planted_placement_bug_is_detected(
    plant: Callable[[pytest.MonkeyPatch], None], description: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    history = [
        (PlacementModel.set_voter_count, "d"),
        (PlacementModel.set_replica_count, "d"),
        (PlacementModel.drain, "b"),
    ]
    live(history)
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=description):
        live(history)


def test_unreachable_voter_keeps_its_vote_when_no_host_can_replace_it() -> None:
    cluster = PlacementModel("abcde")
    cluster.fail("e")
    cluster.wait("")
    cluster.settle()
    assert cluster.steps == []
    planned = plan(cluster.desired, cluster.observed, cluster.now)
    assert planned.obstacles == ("e is unreachable but remains a voter: no other peer can replace it",)


def test_unreachable_voter_is_replaced_after_the_announced_delay() -> None:
    cluster = PlacementModel("abc", "d", voters=3)
    cluster.fail("b")
    cluster.now += REPLACE_AFTER_US - 60_000_000
    cluster.settle()
    assert cluster.steps == []
    assert plan(cluster.desired, cluster.observed, cluster.now).replaced_in_us == {"b": 60_000_000}
    cluster.now += 60_000_000
    cluster.settle()
    assert cluster.steps == [
        PromoteReplica(FIRST, "d"),
        PromoteReplica(KEYS, "d"),
        DemoteReplica(FIRST, "b"),
        DemoteReplica(KEYS, "b"),
    ]


def test_voters_are_spread_across_zones() -> None:
    cluster = PlacementModel("ab", "cde", voters=3)
    hosts = {name: DesiredHost(frozenset({zone})) for name, zone in ZONES}
    cluster.desired = replace(cluster.desired, hosts=hosts)
    cluster.settle()
    assert voting(cluster.observed.first) == "abc"
    cluster.drain("a")
    cluster.settle()
    assert voting(cluster.observed.first) == "bce"


@pytest.mark.parametrize("leave", [PlacementModel.drain, PlacementModel.fail])
@pytest.mark.parametrize("name", "abc")
def test_departing_host_is_replaced_from_the_same_zone(
    leave: Callable[[PlacementModel, str], None], name: str
) -> None:
    zones = dict(zip("abcdef", "123123", strict=True))
    cluster = PlacementModel("abc", "def", voters=3)
    hosts = {each: DesiredHost(frozenset({f"zone={zone}"})) for each, zone in zones.items()}
    cluster.desired = replace(cluster.desired, hosts=hosts)
    cluster.set_replica_count("d")
    cluster.settle()
    leave(cluster, name)
    cluster.wait("")
    cluster.settle()
    for members in (cluster.observed.first, cluster.observed.others[SESSIONS]):
        assert {zones[each] for each in voting(members)} == set("123")


def test_failed_step_does_not_block_other_steps() -> None:
    cluster = PlacementModel("abc", "de", voters=3)
    cluster.drain("a")
    cluster.observe()
    first = next_step(cluster.desired, cluster.observed, cluster.now)
    assert first == PromoteReplica(FIRST, "d")
    observed = replace(cluster.observed, failed={first})
    assert next_step(cluster.desired, observed, cluster.now) == PromoteReplica(FIRST, "e")
    observed = replace(observed, failed={first, PromoteReplica(FIRST, "e")})
    assert next_step(cluster.desired, observed, cluster.now) == MoveLeader("b")


def test_replicas_are_spread_replaced_and_placed_as_requested() -> None:
    cluster = PlacementModel("abc", "de", voters=3)
    hosts = {name: DesiredHost(frozenset({zone})) for name, zone in ZONES}
    cluster.desired = replace(cluster.desired, hosts=hosts)
    cluster.set_replica_count("d")
    cluster.settle()
    assert cluster.steps == [CreateShard(SESSIONS, ("a", "c", "e"))]
    cluster.fail("e")
    cluster.now += REPLACE_AFTER_US
    cluster.settle()
    assert voting(cluster.observed.others[SESSIONS]) == "abc"
    cluster.recover_host("e")
    cluster.add_replica_on("e")
    cluster.add_reader_on("d")
    cluster.settle()
    assert voting(cluster.observed.others[SESSIONS]) == "abce"
    assert {each.name for each in cluster.observed.others[SESSIONS].members} == set("abcde")
    cluster.check()


def test_replicas_stay_on_tagged_hosts_and_a_shortfall_is_reported() -> None:
    cluster = PlacementModel("abc")
    cluster.desired = replace(
        cluster.desired,
        hosts={**cluster.desired.hosts, "b": DesiredHost(frozenset({"ssd"}))},
        shards={KEYS: DesiredShard(), SESSIONS: DesiredShard("sessions", 2, tags=frozenset({"ssd"}))},
    )
    cluster.settle()
    assert voting(cluster.observed.others[SESSIONS]) == "b"
    planned = plan(cluster.desired, cluster.observed, cluster.now)
    assert planned.obstacles == ("sessions has only 1 of 2 replicas: no other peer is eligible",)


def test_replicas_are_assigned_in_host_name_order() -> None:
    cluster = PlacementModel("cba")
    cluster.desired = replace(
        cluster.desired, shards={KEYS: DesiredShard(), SESSIONS: DesiredShard("sessions", 2)}
    )
    cluster.settle()
    assert cluster.steps == [CreateShard(SESSIONS, ("a", "b"))]


@pytest.mark.parametrize("named", ["b", "c", "bc"])
def test_reducing_the_replica_count_keeps_pinned_replicas(named: str) -> None:
    """When the replica count is reduced, the replicas on explicitly requested hosts remain.

    The leader's host is not among the requested ones, so the leader must give up its replica. Otherwise the
    planner would add and remove another replica forever.
    """
    cluster = PlacementModel("abc")
    wanted = DesiredShard("sessions", 1)
    cluster.desired = replace(cluster.desired, shards={KEYS: DesiredShard(), SESSIONS: wanted})
    cluster.settle()
    for replica_count in (3, len(named)):
        wanted = replace(wanted, replica_count=replica_count, voters=frozenset(named))
        cluster.desired = replace(cluster.desired, shards={KEYS: DesiredShard(), SESSIONS: wanted})
        cluster.settle()
    assert voting(cluster.observed.others[SESSIONS]) == named


@pytest.mark.parametrize("named", "abc")
def test_replica_is_removed_from_the_named_host(named: str) -> None:
    """A request to remove the replica on a given host removes exactly that replica.

    This is true even if that host is the leader, or if removing another replica would balance the cluster
    equally well.
    """
    cluster = PlacementModel("abc")
    cluster.set_replica_count("c")
    cluster.settle()
    for change in (cluster.add_replica_on, cluster.remove_replica_from):
        change(named)
        cluster.settle()
    assert set(voting(cluster.observed.others[SESSIONS])) == set("abc") - {named}


def test_plan_reports_replicas_that_wait_for_an_unreachable_host() -> None:
    cluster = PlacementModel("abc", "de")
    cluster.set_replica_count("b")
    for host, want in (("d", cluster.add_replica_on), ("e", cluster.add_reader_on)):
        cluster.fail(host)
        want(host)
    cluster.settle()
    reported = tuple(f"{host} will receive a replica of sessions when it becomes reachable" for host in "de")
    assert plan(cluster.desired, cluster.observed, cluster.now).obstacles == reported


def test_plan_reports_when_there_are_fewer_voters_than_desired() -> None:
    cluster = PlacementModel("abc", voters=5)
    cluster.settle()
    assert plan(cluster.desired, cluster.observed, cluster.now).obstacles == (
        "the cluster has only 3 of 5 voters: no other peer is eligible",
    )


def test_sole_replica_is_moved_before_its_host_is_removed() -> None:
    cluster = PlacementModel("abc")
    cluster.set_replica_count("b")
    cluster.settle()
    (only,) = voting(cluster.observed.others[SESSIONS])
    steps = []
    while (step := next_step_without(cluster.desired, cluster.observed, cluster.now, only)) is not None:
        steps.append(step)
        cluster.observed = after(step, cluster.observed)
    assert [type(step) for step in steps] == [AddReplica, PromoteReplica, MoveLeader, RemoveReplica]
    assert only not in voting(cluster.observed.others[SESSIONS])


def test_unknown_shard_is_left_unchanged_and_stray_replicas_are_stopped() -> None:
    """The planner does not change the members of a shard that is missing from the desired state.

    The shard may be missing only because the leader's information is out of date. A replica that is not a
    member of the shard is still stopped.
    """
    cluster = PlacementModel("abc")
    cluster.observed = replace(
        cluster.observed,
        created={KEYS, SESSIONS},
        others={**cluster.observed.others, SESSIONS: membership("b")},
        strays={SESSIONS: {"c": NodeId(7)}},
    )
    cluster.settle()
    assert cluster.steps == [EndReplica(SESSIONS, "c", NodeId(7))]
