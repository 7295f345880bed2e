"""Property tests for quorums, membership changes and replication progress."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcore.core.errors import MembershipError
from raftcore.core.membership import (
    Changer,
    VoteResult,
    all_members,
    check_membership,
    committed_index,
    decode_membership,
    encode_membership,
    vote_result,
)
from raftcore.core.progress import Inflights, Progress, ProgressState
from raftcore.core.types import (
    AddLearner,
    ConfigChange,
    Demote,
    Index,
    Instant,
    Member,
    Membership,
    NodeId,
    Promote,
    Relocate,
    Remove,
    SnapshotMeta,
)

ids = st.integers(1, 12).map(NodeId)
matches = st.dictionaries(ids, st.integers(0, 50))


@st.composite
def memberships(draw: st.DrawFn, joint: bool = True) -> Membership:
    voters = draw(st.frozensets(ids, min_size=1, max_size=7))
    outgoing = draw(st.frozensets(ids, max_size=7)) if joint else frozenset[NodeId]()
    learners = draw(st.frozensets(ids, max_size=4)) - voters - outgoing
    next_learners = frozenset(id for id in outgoing - voters if draw(st.booleans()))
    members = tuple(
        Member(id, draw(st.text(max_size=5)), f"host:{id}") for id in sorted(voters | outgoing | learners)
    )
    return Membership(voters, outgoing, learners, next_learners, members)


def reached(voters: frozenset[NodeId], match: dict[NodeId, int], index: int) -> bool:
    return 2 * sum(match.get(voter, 0) >= index for voter in voters) > len(voters)


@pytest.mark.slow
@given(memberships(), matches)
def test_commit_index_is_the_highest_index_on_both_majorities(
    membership: Membership, match: dict[NodeId, int]
) -> None:
    index = committed_index(membership, match)
    groups = [group for group in (membership.voters, membership.outgoing) if group]
    assert all(reached(group, match, index) for group in groups) or index == 0
    assert not all(reached(group, match, index + 1) for group in groups)


@pytest.mark.slow
@given(memberships(), matches)
def test_learners_and_non_members_do_not_affect_the_commit_index(
    membership: Membership, match: dict[NodeId, int]
) -> None:
    voters = membership.voters | membership.outgoing
    only_voters = {node: index for node, index in match.items() if node in voters}
    assert committed_index(membership, match) == committed_index(membership, only_voters)


@pytest.mark.slow
@given(memberships(), st.dictionaries(ids, st.booleans()))
def test_election_is_won_with_both_majorities_and_lost_when_one_is_impossible(
    membership: Membership, votes: dict[NodeId, bool]
) -> None:
    groups = [group for group in (membership.voters, membership.outgoing) if group]
    won = all(2 * sum(votes.get(v, False) for v in group) > len(group) for group in groups)
    still = all(2 * sum(votes.get(v, True) for v in group) > len(group) for group in groups)
    expected = VoteResult.WON if won else VoteResult.PENDING if still else VoteResult.LOST
    assert vote_result(membership, votes) is expected


@pytest.mark.slow
@given(memberships())
def test_membership_encoding_round_trips(membership: Membership) -> None:
    assert decode_membership(encode_membership(membership)) == membership


changes = st.one_of(
    st.just(AddLearner("new", "new:1")),
    st.builds(Promote, ids),
    st.builds(Demote, ids),
    st.builds(Remove, ids),
    st.builds(Relocate, ids, st.just("elsewhere:1")),
)


@pytest.mark.slow
@given(memberships(joint=False), st.lists(changes, max_size=5))
def test_any_sequence_of_changes_preserves_membership_invariants(
    base: Membership, chain: list[ConfigChange]
) -> None:
    membership = base
    for index, change in enumerate(chain, 13):
        try:
            changed = Changer(membership, Index(index)).simple(change)
        except MembershipError:
            continue
        assert len(changed.voters ^ membership.voters) <= 1
        membership = changed
        check_membership(membership)
        assert max(all_members(membership)) <= index


steps = st.lists(
    st.tuples(
        st.sampled_from(["accept", "reject", "send", "probe", "snapshot", "abandon"]),
        st.integers(0, 40),
        st.integers(0, 40),
    ),
    max_size=60,
)


@given(steps)
def test_match_index_never_decreases_and_stays_below_next(actions: list[tuple[str, int, int]]) -> None:
    progress = Progress(next=Index(10), inflights=Inflights(4, 1000), contact=Instant(0))
    for action, a, b in actions:
        match = progress.match
        if action == "accept" and a <= 40:
            progress.accepted(Index(a))
            if progress.state is ProgressState.PROBE and a == progress.match:
                progress.become_replicate()
            progress.inflights.free_to(progress.match)
        elif action == "reject":
            progress.rejected(Index(a), Index(b))
        elif (
            action == "send" and progress.state is ProgressState.REPLICATE and not progress.inflights.is_full
        ):
            progress.next = Index(progress.next + a)
            progress.inflights.add(Index(progress.next - 1), b)
        elif action == "probe":
            progress.become_probe()
        elif action == "snapshot":
            progress.become_snapshot()
            progress.snapshot = SnapshotMeta(Index(a), 1, Membership(frozenset()), Index(1))
        elif action == "abandon":
            progress.abandon_snapshot()
        assert match <= progress.match < progress.next
        assert len(progress.inflights) <= 4


@given(st.lists(st.tuples(st.integers(1, 5), st.integers(1, 300)), max_size=30), st.integers(0, 200))
def test_inflight_window_frees_acknowledged_messages(sent: list[tuple[int, int]], arrived: int) -> None:
    window = Inflights(5, 600)
    last = 0
    open_lasts = []
    for count, size in sent:
        if window.is_full:
            break
        last += count
        open_lasts.append(last)
        window.add(Index(last), size)
    window.free_to(Index(arrived))
    assert len(window) == sum(one > arrived for one in open_lasts)
