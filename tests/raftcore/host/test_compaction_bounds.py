"""Property test for the limits of log compaction.

A host must retain a log entry until the state machine has persisted its effects. It must also retain the
entries that a reachable peer needs.
"""

from types import SimpleNamespace

from hypothesis import given, settings
from hypothesis import strategies as st

from raftcore.core.progress import ProgressState
from raftcore.core.types import Index, NodeId, ShardId
from raftcore.host.compaction import Compactor
from raftcore.host.runner import LogSizes

ELECTION_TIMEOUT_US = 100_000
NOW = 10**9
LAST = 200
indexes = st.integers(0, LAST)
peers = st.lists(
    st.tuples(
        indexes, st.sampled_from(ProgressState), st.integers(0, 20 * ELECTION_TIMEOUT_US), st.booleans()
    ),
    max_size=4,
)


@settings(max_examples=300)
@given(
    durable=indexes,
    entry_bytes=st.sampled_from([1, 1 << 20, 3 << 20]),
    trailing=st.tuples(indexes, st.integers(1, 1 << 30)),
    max_held_bytes=st.integers(0, 1 << 30),
    offered=st.lists(st.tuples(indexes, st.integers(0, 1 << 29)), max_size=2),
    peers=peers,
)
def test_compaction_retains_entries_not_yet_durable_or_needed_by_reachable_peers(
    durable: int,
    entry_bytes: int,
    trailing: tuple[int, int],
    max_held_bytes: int,
    offered: list[tuple[int, int]],
    peers: list[tuple[int, ProgressState, int, bool]],
) -> None:
    """Compaction keeps the entries that are not yet durable in the state or that a reachable peer needs.

    Each item of ``peers`` describes one peer: its match index, its replication state, the microseconds since
    its last contact, and whether it is a read-only peer.
    """
    sizes = LogSizes()
    for index in range(1, LAST + 1):
        sizes.note(Index(index), index * entry_bytes)
    trailing_entries, trailing_bytes = trailing
    config = SimpleNamespace(
        trailing_entries=trailing_entries,
        trailing_bytes=trailing_bytes,
        max_held_bytes=max_held_bytes,
    )
    policy = SimpleNamespace(readers=lambda: {f"peer{at}" for at, peer in enumerate(peers) if peer[3]})
    outgoing = SimpleNamespace(log_in_use=lambda shard, excluding: list(offered))
    progress = {
        NodeId(2 + at): SimpleNamespace(match=match, state=state, contact=NOW - since_contact_us)
        for at, (match, state, since_contact_us, _) in enumerate(peers)
    }
    members = [SimpleNamespace(id=NodeId(2 + at), name=f"peer{at}") for at in range(len(peers))]
    raft = SimpleNamespace(
        config=SimpleNamespace(election_timeout_us=ELECTION_TIMEOUT_US),
        now=NOW,
        applied=durable,
        progress=progress,
        membership=SimpleNamespace(members=members),
    )
    runner = SimpleNamespace(
        shard=ShardId(1), replica=SimpleNamespace(state=raft), durable=Index(durable), log_sizes=sizes
    )
    compactor = Compactor(
        SimpleNamespace(config=config, policy=policy), None, SimpleNamespace(outgoing=outgoing)
    )
    first = compactor._first_needed(runner)

    assert 1 <= first <= durable + 1
    # Only the byte limit may reduce the number of trailing entries that are retained.
    if trailing_bytes >= LAST * entry_bytes:
        assert first <= max(1, durable - trailing_entries + 1)
    present = [
        match
        for match, state, since_contact_us, is_reader in peers
        if state is not ProgressState.SNAPSHOT
        and since_contact_us < 10 * ELECTION_TIMEOUT_US
        and not is_reader
    ]
    for match in present:
        if trailing_bytes + max_held_bytes >= (LAST - match) * entry_bytes:
            assert first <= match + 1, "entries are retained for a connected peer"
    for index, worth_bytes in offered:
        if trailing_bytes + max(max_held_bytes, worth_bytes) >= (LAST - index) * entry_bytes:
            assert first <= index + 1, "entries after a snapshot in transfer are retained"
    if not present and not offered and trailing_bytes >= LAST * entry_bytes:
        assert first == max(1, durable - trailing_entries + 1), "a reader keeps nothing, however far behind"
