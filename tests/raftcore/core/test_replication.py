"""Tests for log replication and commitment (Raft thesis §3.5, §3.6 and §10.2.1)."""

from dataclasses import replace
from itertools import pairwise

import pytest

from raftcore.core.config import CoreConfig
from raftcore.core.errors import (
    Busy,
    DataLost,
    InvariantViolation,
    NotLeader,
    PayloadTooLarge,
    TransferInProgress,
)
from raftcore.core.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    Snapshot,
    TimeoutNow,
)
from raftcore.core.progress import ProgressState
from raftcore.core.raft import RaftCore
from raftcore.core.ready import CreateSnapshot, LoadEntries, Ready
from raftcore.core.types import EntryKind, Index, Instant, Range, Role, SnapshotMeta
from tests.raftcore.core.cluster import (
    CONFIG,
    CoreGroup,
    ack,
    config_entry,
    core_of,
    drain,
    entries_of,
    lead,
    membership_of,
    recovered_of,
    reject,
    voter_of,
)


def appends(messages: list[Message], dst: int) -> list[Append]:
    return [m for m in messages if isinstance(m, Append) and m.dst == dst]


def append(
    core: RaftCore,
    *,
    prev: int,
    prev_term: int,
    terms: tuple[int, ...] = (),
    commit: int = 0,
    term: int | None = None,
) -> Ready:
    """Deliver an `Append` from replica 1 to ``core``, and return the resulting `Ready`."""
    core.step(
        Append(
            1,
            1,
            core.state.node,
            term or core.state.term,
            prev,
            prev_term,
            commit,
            0,
            entries_of(prev + 1, *terms),
        )
    )
    return drain(core)


def terms_of(core: RaftCore) -> list[int | None]:
    return [core.state.log.term(Index(index)) for index in range(1, core.state.last_index + 1)]


# Leader


def test_new_leader_appends_a_noop_that_commits_entries_of_earlier_terms() -> None:
    core = lead(voter_of(1, 1, 2, 3, terms=(1, 1, 1)), 2)
    assert core.state.log.slice(Index(4), Index(5))[0].kind is EntryKind.NOOP  # type: ignore[index]
    assert core.state.commit == 0
    ack(core, 2, 4)
    assert core.state.commit == 4


def test_figure_3_7_entries_of_older_terms_are_not_committed_by_counting() -> None:
    core = lead(voter_of(1, 1, 2, 3, 4, 5, terms=(1, 2, 2)), 2, 3)
    assert core.state.term == 3
    ack(core, 2, 3)
    ack(core, 3, 3)
    assert core.state.commit == 0
    ack(core, 2, 4)
    ack(core, 3, 4)
    assert core.state.commit == 4


def test_figure_3_7_uncommitted_entry_is_overwritten_by_a_new_leader() -> None:
    """A new leader may overwrite an uncommitted entry, and no committed entry is lost.

    As in figure 3.7 of the Raft thesis, server 1 replicates entry 2 to server 2 and fails. Server 5 then
    becomes the leader and overwrites that entry.
    """
    cluster = CoreGroup(1, 2, 3, 4, 5)
    cluster.elect(1)
    for id in (3, 4, 5):
        cluster.cuts |= {(1, id), (id, 1)}
    cluster.nodes[1].core.propose(b"old")
    cluster.settle()
    cluster.cuts.clear()
    cluster.isolate(1)
    cluster.isolate(2)
    cluster.elect(5)
    cluster.propose(b"new")
    cluster.heal()
    cluster.advance(3000)
    assert all(cluster.data(id) == [b"new"] for id in cluster.nodes)


def test_leader_sends_appends_concurrently_with_its_own_write() -> None:
    core = lead(voter_of(1, 1, 2, 3), 2)
    ack(core, 2, 2)
    ack(core, 3, 2)
    drain(core)
    core.propose(b"a")
    core.propose(b"b")
    ready = core.ready()
    assert ready is not None and ready.write is not None
    assert [e.data for e in ready.write.entries] == [b"a", b"b"] and ready.write.must_sync
    assert [(m.dst, len(m.entries)) for m in ready.messages if isinstance(m, Append)] == [(2, 2), (3, 2)]
    assert not ready.messages_after_persist


def test_leader_can_commit_before_its_own_write_is_durable() -> None:
    core = lead(voter_of(1, 1, 2, 3), 2)
    ack(core, 2, 2)
    drain(core)
    core.propose(b"a")
    ready = core.ready()
    assert ready is not None and ready.write is not None
    ack(core, 2, 3)
    assert core.state.commit == 2
    ack(core, 3, 3)
    assert core.state.commit == 3
    after = core.ready()
    assert after is not None and after.committed is None, "it is not durable here"
    core.persisted(ready.write.token)
    assert core.state.durable == 3
    applied = core.ready()
    assert applied is not None and applied.committed == Range(Index(3), Index(4))


def test_single_voter_commits_only_durable_entries() -> None:
    core = lead(voter_of(1, 1))
    core.propose(b"a")
    ready = core.ready()
    assert core.state.commit == 2 and ready is not None and ready.write is not None
    core.persisted(ready.write.token)
    assert core.state.commit == 3


def test_commit_index_is_sent_once_without_waiting_for_a_heartbeat() -> None:
    core = lead(voter_of(1, 1, 2, 3), 2)
    for peer in (2, 3):
        ack(core, peer, 2)
    drain(core)
    core.propose(b"a")
    drain(core)
    ack(core, 2, 3)
    messages = drain(core).messages
    assert [(m.dst, m.commit, m.entries) for m in messages if isinstance(m, Append)] == [
        (2, 3, []),
        (3, 3, []),
    ]
    ack(core, 3, 3)
    assert not drain(core).messages


def test_heartbeat_commit_index_never_exceeds_the_peer_match_index() -> None:
    core = lead(voter_of(1, 1, 2, 3, terms=(1, 1, 1)), 2)
    ack(core, 2, 4)
    drain(core)
    core.observe(Instant(core.deadline()))
    core.expire()
    beats = {m.dst: m.commit for m in drain(core).messages if isinstance(m, Heartbeat)}
    assert beats == {2: 4, 3: 0}


def test_heartbeats_recover_lost_appends_when_the_window_is_full() -> None:
    config = replace(CONFIG, max_inflight_messages=2, max_append_bytes=1)
    cluster = CoreGroup(1, 2, 3, config=config)
    leader = cluster.elect(1).core
    cluster.is_lost = lambda m: isinstance(m, Append) and m.dst == 2
    for _ in range(6):
        cluster.propose()
    cluster.is_lost = lambda _: False
    cluster.advance(3 * CONFIG.heartbeat_interval_us)
    assert cluster.nodes[2].core.state.commit == leader.state.commit == leader.state.last_index


def test_heartbeats_recover_a_lost_append_when_the_cluster_is_idle() -> None:
    cluster = CoreGroup(1, 2, 3)
    leader = cluster.elect(1).core
    cluster.is_lost = lambda m: isinstance(m, Append)
    cluster.propose()
    cluster.is_lost = lambda _: False
    cluster.advance(4 * CONFIG.heartbeat_interval_us)
    assert leader.state.commit == leader.state.last_index


def test_appends_respect_the_byte_limit_but_carry_at_least_one_entry() -> None:
    config = replace(CONFIG, max_append_bytes=300, max_inflight_messages=10)
    core = core_of(recovered_of(1, term=1, entries=[config_entry(1, 1, membership_of(1, 2))]), config)
    lead(core, 2)
    ack(core, 2, 2)
    drain(core)
    for size in (1000, 100, 100, 100):
        core.propose(b"x" * size)
    sent = appends(drain(core).messages, 2)
    assert [[len(e.data) for e in m.entries] for m in sent] == [[1000], [100, 100], [100]]


def test_inflight_window_limits_appends_to_an_unresponsive_peer() -> None:
    config = replace(CONFIG, max_inflight_messages=3)
    core = core_of(recovered_of(1, term=1, entries=[config_entry(1, 1, membership_of(1, 2))]), config)
    lead(core, 2)
    ack(core, 2, 2)
    drain(core)
    sent = 0
    for _ in range(10):
        core.propose(b"x")
        sent += len(appends(drain(core).messages, 2))
    assert sent == 3
    ack(core, 2, 5)
    assert [len(m.entries) for m in appends(drain(core).messages, 2)] == [7]


def test_probe_is_not_repeated_until_the_peer_responds() -> None:
    core = lead(voter_of(1, 1, 2, 3), 2)
    for _ in range(3):
        core.propose(b"x")
        assert not appends(drain(core).messages, 3)
    core.step(HeartbeatReply(1, 3, 1, core.state.term, 0))
    assert len(appends(drain(core).messages, 3)) == 1
    assert not appends(drain(core).messages, 3)


def test_unreachable_peers_are_probed() -> None:
    core = lead(voter_of(1, 1, 2, 3), 2)
    ack(core, 2, 2)
    core.propose(b"x")
    drain(core)
    core.unreachable(2)
    assert core.state.progress[2].state is ProgressState.PROBE
    (probe,) = appends(drain(core).messages, 2)
    assert (probe.prev_index, len(probe.entries)) == (2, 1)
    ack(core, 2, 3)
    assert core.state.progress[2].state is ProgressState.REPLICATE


@pytest.mark.parametrize(
    ("leader_terms", "follower_terms", "max_probes"),
    [
        ((1, 1, 1, 4, 4, 4, 4), (1, 1, 1, 2, 2, 2, 3, 3, 3, 3), 4),
        ((1, 1, 1, 1, 1, 1, 1, 5), (1, 1), 3),
        ((1, 5), (1, 1, 1, 1, 1, 1, 1), 3),
        ((1, 2, 3, 4, 5, 6), (1, 1, 1, 1, 1, 1, 1, 1), 3),
        ((1, 1, 1, 1, 1, 1), (1, 2, 2, 2, 2, 2, 2, 2), 3),
    ],
)
def test_diverged_logs_converge_with_at_most_one_probe_per_term(
    leader_terms: tuple[int, ...], follower_terms: tuple[int, ...], max_probes: int
) -> None:
    """The leader finds where a follower's log diverges with at most one `Append` per conflicting term.

    See the Raft thesis §3.5. The first case uses the terms of figure 3.6.
    """
    leader = lead(voter_of(1, 1, 2, 3, terms=leader_terms, term=8), 3)
    follower = voter_of(2, 1, 2, 3, terms=follower_terms, term=leader.state.term)
    probes = appends(drain_all(leader), 2) or [first_probe(leader)]
    count = 0
    while leader.state.progress[2].state is ProgressState.PROBE:
        count += 1
        for probe in probes:
            follower.step(probe)
        for reply in responses(follower):
            leader.step(reply)
        probes = appends(drain_all(leader), 2)
    for message in probes:
        follower.step(message)
    assert count <= max_probes
    for reply in responses(follower):
        leader.step(reply)
    assert terms_of(follower) == terms_of(leader)


def first_probe(leader: RaftCore) -> Append:
    """Make the leader resend the first `Append` that checks replica 2's log, and return that message."""
    leader.step(HeartbeatReply(1, 2, leader.state.node, leader.state.term, 0))
    return appends(drain_all(leader), 2)[0]


def drain_all(core: RaftCore) -> list[Message]:
    ready = drain(core)
    return ready.messages + ready.messages_after_persist


def responses(core: RaftCore) -> list[Message]:
    return drain_all(core)


@pytest.mark.parametrize("state", ProgressState)
def test_stale_replies_do_not_change_progress(state: ProgressState) -> None:
    core = lead(voter_of(1, 1, 2, 3, terms=(1,) * 6, commit=6, applied=6), 2)
    if state is ProgressState.REPLICATE:
        ack(core, 3, 5)
    elif state is ProgressState.SNAPSHOT:
        core.compacted(Index(7))
        reject(core, 3, 6, 5, 1)
    drain(core)
    progress = core.state.progress[3]
    before = (progress.state, progress.match, progress.next)
    assert progress.state is state
    ack(core, 3, 7, term=1)
    reject(core, 3, 3, 1, 1)
    if state is not ProgressState.PROBE:
        ack(core, 3, 0)
    assert (progress.state, progress.match, progress.next) == before


def test_proposal_is_rejected_on_a_follower_or_when_too_large() -> None:
    core = voter_of(1, 1, 2, 3)
    core.step(Heartbeat(1, 2, 1, 1, 0, 0))
    with pytest.raises(NotLeader) as rejected:
        core.propose(b"x")
    assert rejected.value.leader == 2
    config = replace(CONFIG, max_entry_bytes=10)
    core = lead(core_of(recovered_of(1, term=1, entries=[config_entry(1, 1, membership_of(1))]), config))
    core.propose(b"x" * 10)
    with pytest.raises(PayloadTooLarge):
        core.propose(b"x" * 11)


def test_uncommitted_byte_limit_is_released_by_a_commit_or_a_new_term() -> None:
    config = replace(CONFIG, max_uncommitted_bytes=200)
    core = core_of(recovered_of(1, term=1, entries=[config_entry(1, 1, membership_of(1, 2, 3))]), config)
    lead(core, 2)
    core.propose(b"x" * 1000)
    with pytest.raises(Busy):
        core.propose(b"x")
    drain(core)
    ack(core, 2, 3)
    core.propose(b"x" * 100)
    with pytest.raises(Busy):
        core.propose(b"x" * 100)
    core.step(Heartbeat(1, 3, 1, core.state.term + 1, 0, 0))
    drain(core)
    lead(core, 2)
    core.propose(b"x" * 100)


# Follower


def test_matching_append_does_not_truncate_the_log() -> None:
    core = voter_of(2, 1, 2, 3, terms=(1, 1, 1, 1, 1))
    ready = append(core, prev=1, prev_term=1, terms=(1, 1))
    assert core.state.last_index == 5 and ready.write is None
    assert ready.messages == [AppendReply(1, 2, 1, 1, False, 3, 0, 0, 0, 0)]


def test_log_is_truncated_only_at_a_term_conflict() -> None:
    core = voter_of(2, 1, 2, 3, terms=(1, 1, 1, 1, 1), term=2)
    ready = append(core, prev=2, prev_term=1, terms=(1, 2))
    assert terms_of(core) == [1, 1, 1, 2]
    assert ready.write is not None
    assert (ready.write.truncate_from, [e.index for e in ready.write.entries]) == (4, [4])


def test_truncating_committed_entries_raises_invariant_violation() -> None:
    core = voter_of(2, 1, 2, 3, terms=(1, 1, 1), commit=3, term=2)
    with pytest.raises(InvariantViolation, match="committed"):
        core.state.truncate(Index(3))
    assert core.state.last_index == 3


@pytest.mark.parametrize(
    ("commit", "prev", "terms", "expected"),
    [(9, 3, (), 3), (9, 1, (1,), 2), (2, 3, (1,), 2), (9, 3, (1, 1), 5)],
)
def test_follower_commits_only_entries_verified_by_the_append(
    commit: int, prev: int, terms: tuple[int, ...], expected: int
) -> None:
    core = voter_of(2, 1, 2, 3, terms=(1, 1, 1))
    append(core, prev=prev, prev_term=1, terms=terms, commit=commit)
    assert core.state.commit == expected
    append(core, prev=1, prev_term=1, commit=1)
    assert core.state.commit == expected


def test_commit_index_beyond_the_log_starts_a_repair() -> None:
    core = voter_of(2, 1, 2, 3)
    core.step(Heartbeat(1, 1, 2, 1, 50, 0))
    assert core.state.is_repairing and core.state.commit == 0


def test_append_rejection_includes_a_conflict_hint() -> None:
    core = voter_of(2, 1, 2, 3, terms=(1, 1, 1, 3, 3, 3), term=5)
    assert append(core, prev=9, prev_term=5).messages == [AppendReply(1, 2, 1, 5, True, 0, 9, 6, 3, 0)]
    assert append(core, prev=6, prev_term=2).messages == [AppendReply(1, 2, 1, 5, True, 0, 6, 3, 1, 0)]


def test_append_replies_are_coalesced_and_sent_after_persisting() -> None:
    core = voter_of(2, 1, 2, 3)
    core.step(Append(1, 1, 2, 1, 1, 1, 0, 4, entries_of(2, 1)))
    core.step(Append(1, 1, 2, 1, 2, 1, 0, 5, entries_of(3, 1)))
    ready = core.ready()
    assert ready is not None and ready.write is not None and len(ready.write.entries) == 2
    assert not ready.messages
    assert ready.messages_after_persist == [AppendReply(1, 2, 1, 1, False, 3, 0, 0, 0, 5)]


def test_rewritten_tail_is_durable_only_after_its_last_write() -> None:
    core = voter_of(2, 1, 2, 3, terms=(1,))
    tokens = []
    for term, prev, terms in ((1, 1, (1, 1)), (2, 1, (2,)), (3, 1, (1, 1))):
        core.step(Append(1, 1, 2, term, prev, 1, 0, 0, entries_of(prev + 1, *terms)))
        ready = core.ready()
        assert ready is not None and ready.write is not None
        tokens.append(ready.write.token)
    assert terms_of(core) == [1, 1, 1]
    core.persisted(tokens[0])
    assert core.state.durable == 1
    core.persisted(tokens[1])
    assert core.state.durable == 1
    core.persisted(tokens[2])
    assert core.state.durable == 3


def test_persisted_token_covers_all_earlier_tokens() -> None:
    core = voter_of(2, 1, 2, 3)
    writes = []
    for prev in (1, 2, 3):
        core.step(Append(1, 1, 2, 1, prev, 1, 0, 0, entries_of(prev + 1, 1)))
        ready = core.ready()
        assert ready is not None and ready.write is not None
        writes.append(ready.write)
    core.persisted(writes[1].token)
    assert core.state.durable == 3
    core.persisted(writes[0].token)
    assert core.state.durable == 3


def test_commit_index_update_needs_no_sync_and_its_reply_waits_for_earlier_writes() -> None:
    core = voter_of(2, 1, 2, 3)
    core.step(Append(1, 1, 2, 1, 1, 1, 0, 0, entries_of(2, 1)))
    first = core.ready()
    assert first is not None and first.write is not None and first.write.must_sync
    core.step(Append(1, 1, 2, 1, 2, 1, 2, 0, []))
    second = core.ready()
    assert second is not None and second.write is None and len(second.messages_after_persist) == 1
    core.persisted(first.write.token)
    third = core.ready()
    assert third is not None and third.write is not None
    assert not third.write.must_sync and third.write.hard_state is not None
    assert third.write.hard_state.commit == 2


def test_new_term_and_its_first_entries_are_one_write() -> None:
    core = voter_of(2, 1, 2, 3)
    write = append(core, prev=1, prev_term=1, terms=(4,), term=4).write
    assert write is not None and write.hard_state is not None
    assert (write.hard_state.term, [e.term for e in write.entries]) == (4, [4])


# Recovery, handing out committed entries, and lagging peers


def test_recovery_starts_at_the_highest_known_commit_index() -> None:
    assert voter_of(1, 1, terms=(1, 1, 1), commit=1, applied=2).state.commit == 2
    assert voter_of(1, 1, terms=(1, 1, 1), commit=3, applied=2).state.commit == 3


def test_recovery_rejects_a_log_that_lost_entries() -> None:
    with pytest.raises(DataLost):
        voter_of(1, 1, terms=(1, 1), applied=3)
    with pytest.raises(DataLost):
        voter_of(1, 1, terms=(1, 1), commit=3)
    with pytest.raises(DataLost):
        core_of(recovered_of(1, term=1, first=5, previous_term=1, applied=2))


def test_committed_entries_are_handed_out_in_bounded_batches() -> None:
    config = replace(CONFIG, max_committed_bytes=100)
    entries = [config_entry(1, 1, membership_of(1)), *entries_of(2, *[1] * 20)]
    core = core_of(recovered_of(1, term=1, commit=21, entries=entries), config)
    pieces = []
    while core.state.applied < 21:
        piece = drain(core).committed
        if piece is None:
            core.applied_to(core.state.log.applying)
            continue
        pieces.append(piece)
        found = core.state.log.slice(piece.lo, piece.hi)
        assert found is not None and [e.index for e in found] == list(range(piece.lo, piece.hi))
    assert len(pieces) > 4 and all(a.hi == b.lo for a, b in pairwise(pieces))


def test_committed_entries_are_withheld_while_the_applier_lags() -> None:
    config = replace(CONFIG, max_committed_bytes=50)
    entries = [config_entry(1, 1, membership_of(1)), *entries_of(2, *[1] * 20)]
    core = core_of(recovered_of(1, term=1, commit=21, entries=entries), config)
    while drain(core).committed is not None:
        pass
    applying = core.state.log.applying
    assert applying < 21
    core.applied_to(applying)
    assert drain(core).committed is not None


def test_only_handed_out_entries_can_be_reported_as_applied() -> None:
    core = voter_of(1, 1, terms=(1, 1, 1), commit=3)
    with pytest.raises(InvariantViolation):
        core.applied_to(Index(3))


def test_entries_not_in_memory_are_loaded_for_a_lagging_peer() -> None:
    entries = [config_entry(1, 1, membership_of(1, 2, 3)), *entries_of(2, *[1] * 9)]
    core = core_of(recovered_of(1, term=1, entries=entries, tail_count=3))
    lead(core, 2)
    reject(core, 3, 10, 4, 1)
    (load,) = drain(core).loads
    assert (load.peer, load.lo, load.hi) == (3, 5, 8)
    assert not drain(core).loads
    core.entries_loaded(LoadEntries(99, 3, 5, 8, 1), entries[4:7])
    assert not appends(drain(core).messages, 3)
    core.entries_loaded(load, entries[4:7])
    (sent,) = appends(drain(core).messages, 3)
    assert (sent.prev_index, [e.index for e in sent.entries]) == (4, [5, 6, 7])


def test_peer_that_needs_compacted_entries_is_offered_a_snapshot() -> None:
    core = lead(voter_of(1, 1, 2, 3, terms=(1,) * 6, commit=6, applied=6), 2)
    ack(core, 2, 7)
    core.compacted(Index(6))
    reject(core, 3, 6, 2, 1)
    ready = drain(core)
    assert ready.snapshot == CreateSnapshot(3)
    meta = SnapshotMeta(Index(6), 1, membership_of(1, 2, 3), Index(1), "s")
    core.snapshot_ready(3, meta)
    core.propose(b"x")
    messages = drain(core).messages
    assert [m for m in messages if m.dst == 3] == [Snapshot(1, 1, 3, core.state.term, meta)]
    ack(core, 3, 6)
    assert core.state.progress[3].state is ProgressState.REPLICATE
    assert [e.index for m in appends(drain(core).messages, 3) for e in m.entries] == [7, 8]


def test_compacted_log_matches_at_its_boundary() -> None:
    core = core_of(
        recovered_of(
            2, term=3, commit=9, applied=9, first=10, previous_term=2, configs=[(1, membership_of(1, 2, 3))]
        )
    )
    assert append(core, prev=9, prev_term=2, terms=(3,)).messages_after_persist[0].match == 10  # type: ignore[union-attr]


def test_old_snapshot_is_ignored_and_a_matching_one_advances_the_commit_index() -> None:
    core = voter_of(2, 1, 2, 3, terms=(1, 1, 1, 1), commit=2)
    old = SnapshotMeta(Index(2), 1, membership_of(1, 2, 3), Index(1), "old")
    core.step(Snapshot(1, 1, 2, 1, old))
    ready = drain(core)
    assert ready.snapshot is None and ready.messages == [AppendReply(1, 2, 1, 1, False, 2, 0, 0, 0, 0)]
    core.step(Snapshot(1, 1, 2, 1, replace(old, index=Index(3))))
    ready = drain(core)
    assert ready.snapshot is None and core.state.commit == 3 and core.state.last_index == 4


def test_installed_snapshot_replaces_the_log_and_keeps_the_term() -> None:
    core = voter_of(2, 1, 2, 3, terms=(1, 1), term=6)
    members = membership_of(1, 2, 3, learners=[5])
    meta = SnapshotMeta(Index(20), 4, members, Index(15), "new")
    core.step(Snapshot(1, 1, 2, 6, meta))
    ready = drain(core)
    assert ready.snapshot is not None and core.state.installing == meta
    core.step(Snapshot(1, 1, 2, 6, meta))
    assert drain(core).snapshot is None, "it is under way"
    assert not core.state.keeps_log(meta)
    core.snapshot_installed(meta)
    assert (
        core.state.term,
        core.state.first_index,
        core.state.last_index,
        core.state.commit,
        core.state.applied,
    ) == (6, 21, 20, 20, 20)
    assert (core.state.membership, core.state.membership_index, core.state.installing) == (members, 15, None)
    ready = drain(core)
    assert ready.messages == [AppendReply(1, 2, 1, 6, False, 20, 0, 0, 0, 0)] and ready.committed is None
    assert append(core, prev=20, prev_term=4, terms=(6,)).write is not None


def test_lagging_replica_catches_up_by_snapshot() -> None:
    cluster = CoreGroup(1, 2, 3)
    cluster.elect(1)
    cluster.isolate(3)
    for n in range(20):
        cluster.propose(b"%d" % n)
    for id in (1, 2):
        cluster.compact(id, cluster.nodes[id].core.state.applied + 1)
    cluster.heal()
    cluster.advance(6 * CONFIG.election_timeout_us)
    assert cluster.data(3) == [b"%d" % n for n in range(20)]
    assert cluster.leader.core.state.progress.get(3) is None or (
        cluster.leader.core.state.progress[3].state is ProgressState.REPLICATE
    )


def test_restarted_cluster_keeps_all_committed_entries() -> None:
    cluster = CoreGroup(1, 2, 3)
    cluster.elect(1)
    for n in range(5):
        cluster.propose(b"%d" % n)
    for id in (1, 2, 3):
        cluster.restart(id)
    cluster.advance(6 * CONFIG.election_timeout_us)
    assert all(cluster.data(id) == [b"%d" % n for n in range(5)] for id in (1, 2, 3))


# Leadership transfer (Raft thesis §3.10)


def test_leadership_transfers_to_an_up_to_date_voter() -> None:
    cluster = CoreGroup(1, 2, 3)
    leader = cluster.elect(1).core
    leader.transfer_leadership(2)
    cluster.settle()
    assert cluster.leader.core.state.node == 2


def test_transfer_waits_for_a_lagging_target_and_rejects_proposals() -> None:
    core = lead(voter_of(1, 1, 2, 3), 2)
    core.transfer_leadership(3)
    assert not [m for m in drain(core).messages if isinstance(m, TimeoutNow)]
    with pytest.raises(TransferInProgress):
        core.propose(b"x")
    ack(core, 3, 2)
    assert drain(core).messages[0] == TimeoutNow(1, 1, 3, core.state.term)


def test_failed_transfer_is_aborted_after_an_election_timeout() -> None:
    cluster = CoreGroup(1, 2, 3)
    leader = cluster.elect(1).core
    cluster.is_lost = lambda m: isinstance(m, TimeoutNow)
    leader.transfer_leadership(2)
    cluster.settle()
    with pytest.raises(TransferInProgress):
        leader.propose(b"x")
    cluster.advance(CONFIG.election_timeout_us)
    leader.propose(b"x")
    assert leader.state.role is Role.LEADER


def test_second_transfer_replaces_the_first_and_transfer_to_self_cancels_it() -> None:
    core = lead(voter_of(1, 1, 2, 3), 2)
    core.transfer_leadership(3)
    core.transfer_leadership(2)
    drain(core)
    ack(core, 3, 2)
    assert not [m for m in drain(core).messages if isinstance(m, TimeoutNow)]
    ack(core, 2, 2)
    assert [m.dst for m in drain(core).messages if isinstance(m, TimeoutNow)] == [2]
    core.transfer_leadership(1)
    core.propose(b"x")


def test_append_reply_does_not_rewind_pipelined_appends() -> None:
    core = lead(voter_of(1, 1, 2, 3), 2)
    ack(core, 2, 2)
    for _ in range(3):
        core.propose(b"x")
        drain(core)
    ack(core, 2, 3)
    assert core.state.progress[2].next == 6
    assert not [m for m in appends(drain(core).messages, 2) if m.entries]


def test_unpersisted_entries_stay_in_memory_beyond_the_tail_limit() -> None:
    config = replace(CONFIG, max_tail_bytes=1000)
    core = core_of(recovered_of(2, term=1, entries=[config_entry(1, 1, membership_of(1, 2, 3))]), config)
    tokens = []
    for index in range(2, 12):
        core.step(
            Append(1, 1, 2, 1, index - 1, 1, index, 0, [replace(entries_of(index, 1)[0], data=bytes(400))])
        )
        ready = core.ready()
        assert ready is not None and ready.write is not None
        tokens.append(ready.write.token)
        if index == 5:
            core.persisted(tokens[1])
    assert core.state.log.tail_first <= 4
    core.persisted(tokens[-1])
    assert core.state.log.tail_first == 10
    committed = drain(core).committed
    assert committed is not None and core.state.log.slice(committed.lo, committed.hi) is None, (
        "now the log store has it"
    )


def test_in_memory_log_tail_is_bounded() -> None:
    config: CoreConfig = replace(CONFIG, max_tail_bytes=10_000)
    cluster = CoreGroup(1, 2, 3, config=config)
    cluster.elect(1)
    for _ in range(200):
        cluster.propose(b"x" * 1000)
    for node in cluster.nodes.values():
        assert node.core.state.last_index - node.core.state.log.tail_first < 12
        assert len(node.applied) == node.core.state.last_index
