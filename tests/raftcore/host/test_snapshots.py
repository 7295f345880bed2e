"""Tests for log compaction and snapshot transfer between real host processes."""

import asyncio
import json
import signal
from contextlib import suppress
from random import Random

import pytest

from tests.raftcore.host.peers import CallFailed, Peer, leader_of
from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S

pytestmark = [pytest.mark.system, pytest.mark.expensive]

SETTINGS = {
    "state_sync_interval_s": 0.1,
    "trailing_entries": 5,
    "trailing_bytes": 0,
    "max_held_bytes": 0,
    "reclaim_bytes": 8 << 20,
    "snapshot_idle_s": 3.0,
}
ENVIRONMENT = {
    "HOST_MACHINE": "rocks",
    "HOST_CONFIG": json.dumps(SETTINGS),
}
PADDING = "x" * 600_000
ALL_CHUNKS = 100_000


async def alone(peer: Peer) -> Peer:
    await peer.start(bootstrap=True, **ENVIRONMENT)
    await peer.until(lambda status: status["role"] == "LEADER")
    return peer


async def write(peer: Peer, lo: int, hi: int) -> None:
    outcomes = await peer.call(
        "propose", [["add", "sum", 1]] + [["set", f"key{i}", i] for i in range(lo, hi)]
    )
    assert not [outcome for outcome in outcomes if outcome in ("NotLeader", "OutcomeUnknown")], outcomes


async def compacted(peer: Peer) -> int:
    """Write filler data until the peer has compacted all of its current log entries.

    Return the index of the first entry that remains in the log.
    """
    last_index = (await peer.call("report"))["last_index"]
    async with asyncio.timeout(HANG_TIMEOUT_S):
        number = 0
        while (report := await peer.call("report"))["first_index"] <= last_index:
            number += 1
            await peer.call("propose", [["set", f"padding{number % 4}", PADDING]])
    return report["first_index"]


async def assert_same_digest(peers: list[Peer]) -> None:
    applied = max([(await peer.call("status"))["applied"] for peer in peers])
    digests = {}
    for peer in peers:
        await peer.until(lambda status: status["applied"] >= applied)
        digests[peer.name] = await peer.call("digest")
    assert len(set(digests.values())) == 1, digests


async def writing(peer: Peer, stop: asyncio.Event) -> int:
    """Write commands one at a time until ``stop`` is set, and return the number acknowledged."""
    count = 0
    while not stop.is_set():
        (outcome,) = await peer.call("propose", [["add", "sum", 1]])
        count += isinstance(outcome, int)
    return count


async def test_new_member_joins_by_snapshot_during_writes(peers: list[Peer]) -> None:
    leader = await alone(peers[0])
    await write(leader, 0, 1_000)
    await compacted(leader)
    await peers[1].start(**ENVIRONMENT)
    stop = asyncio.Event()
    written = asyncio.create_task(writing(leader, stop))
    await leader.call("begin_add", "peer2", peers[1].address, 30)
    await leader.until(lambda status: status["voters"] == ["peer1", "peer2"])
    stop.set()
    assert await written > 0
    first = (await peers[1].call("report"))["first_index"]
    assert first > 2, "it was not given the whole log"
    await assert_same_digest(peers[:2])
    await write(leader, 1_000, 1_100)
    await assert_same_digest(peers[:2])


async def test_new_member_gets_a_snapshot_although_a_large_log_is_retained(peers: list[Peer]) -> None:
    environment = ENVIRONMENT | {"HOST_CONFIG": json.dumps({"max_replay_bytes": 2 * len(PADDING)})}
    leader = peers[0]
    await leader.start(bootstrap=True, **environment)
    await leader.until(lambda status: status["role"] == "LEADER")
    for _ in range(8):
        await leader.call("propose", [["set", "padding", PADDING]])
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while (first := (await leader.call("report"))["first_index"]) == 1:
            await asyncio.sleep(0.05)
    assert first == 2, "a lagging member can still catch up from the log"
    await peers[1].start(**environment)
    await leader.call("begin_add", "peer2", peers[1].address, 30)
    await leader.until(lambda status: status["voters"] == ["peer1", "peer2"])
    assert (await peers[1].call("report"))["first_index"] > 8
    await assert_same_digest(peers[:2])


async def test_log_space_is_reclaimed_periodically_under_a_light_load(peers: list[Peer]) -> None:
    settings = SETTINGS | {"reclaim_bytes": 1 << 30, "reclaim_interval_s": 0.1}
    settings |= {"trailing_entries": 20, "trailing_bytes": 1 << 30}
    leader = peers[0]
    await leader.start(bootstrap=True, **ENVIRONMENT | {"HOST_CONFIG": json.dumps(settings)})
    await leader.until(lambda status: status["role"] == "LEADER")
    for _ in range(60):
        await leader.call("propose", [["set", "padding", PADDING]])
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while (await leader.call("report"))["log_bytes"] > 40 * len(PADDING):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def test_periodic_reclamation_does_not_rewrite_large_retained_entries(peers: list[Peer]) -> None:
    settings = SETTINGS | {"reclaim_bytes": 1 << 30, "reclaim_interval_s": 0.1}
    settings |= {"trailing_entries": 120, "trailing_bytes": 1 << 30}
    leader = peers[0]
    await leader.start(bootstrap=True, **ENVIRONMENT | {"HOST_CONFIG": json.dumps(settings)})
    await leader.until(lambda status: status["role"] == "LEADER")
    async with asyncio.timeout(HANG_TIMEOUT_S):
        # A reclamation would finish before the next compaction.
        for count, first_index in ((150, 18), (15, 34)):
            for _ in range(count):
                await leader.call("propose", [["set", "padding", PADDING]])
            while (await leader.call("report"))["first_index"] < first_index:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        assert "log_space_reclaimed" not in leader.log_text()
        while "log_space_reclaimed" not in leader.log_text():
            await leader.call("propose", [["set", "padding", ""]])


async def test_two_new_members_share_a_snapshot_that_is_then_deleted(peers: list[Peer]) -> None:
    leader = await alone(peers[0])
    await leader.call("configure", "snapshot_idle_s", UNREACHED_TIMEOUT_S)
    await write(leader, 0, 1_000)
    await compacted(leader)
    await asyncio.gather(*(peer.start(**ENVIRONMENT) for peer in peers[1:]))
    for peer in peers[1:]:
        await leader.call("add", peer.name, peer.address, 30)
    await assert_same_digest(peers)
    outgoing = leader.directory / "log-snapshots" / "outgoing"
    assert len(list(outgoing.iterdir())) == 1
    await leader.call("configure", "snapshot_idle_s", 0.1)
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while list(outgoing.iterdir()):
            await asyncio.sleep(0.1)
    for peer in peers[1:]:
        assert not [path for path in (peer.directory / "log-snapshots").rglob("*") if path.is_file()]


async def form(peers: list[Peer]) -> Peer:
    leader = await alone(peers[0])
    await asyncio.gather(*(peer.start(**ENVIRONMENT) for peer in peers[1:]))
    for peer in peers[1:]:
        await leader.call("add", peer.name, peer.address, 30)
    return leader


async def test_follower_catches_up_by_snapshot_when_it_was_down_during_compaction(peers: list[Peer]) -> None:
    leader = await form(peers)
    await write(leader, 0, 100)
    await peers[2].kill()
    await write(leader, 100, 600)
    first = await compacted(leader)
    await peers[2].start(**ENVIRONMENT)
    await assert_same_digest(peers)
    assert (await peers[2].call("report"))["first_index"] >= first
    await peers[2].kill()
    await peers[2].start(**ENVIRONMENT)
    await assert_same_digest(peers)


STEPS = (
    "raftcore.host.snapshots:sync_tree",
    "raftcore.host.snapshots:_append:2",
    "raftcore.storage.log_store:RocksLogStore.begin_install",
    "raftcore.host.log_writer:LogWriter.durable",
    "tests.raftcore.host.rocks_machine:replace_directory",
    "raftcore.storage.directory:os.rename",
    "raftcore.storage.directory:os.rename:2",
    "tests.raftcore.host.rocks_machine:recover_directory:2",
    "raftcore.storage.log_store:RocksLogStore.install",
    "raftcore.host.log_writer:LogWriter.durable:2",
    "raftcore.host.runner:ReplicaRunner.installed",
    "raftcore.host.snapshots:shutil.rmtree:2",
)
"""The functions of a snapshot installation before which the test kills the process.

Each name is a value for the HOST_DIE_AT environment variable of the host process.
"""


@pytest.mark.parametrize("steps", [STEPS[2::4], pytest.param(STEPS, marks=pytest.mark.scenario)])
async def test_follower_recovers_from_a_crash_at_any_step_of_snapshot_installation(
    peers: list[Peer], steps: tuple[str, ...]
) -> None:
    await form(peers)
    victim = peers[2]
    for number, step in enumerate(steps):
        await victim.kill()
        leader = await leader_of(peers[:2])
        await write(leader, number * 100, number * 100 + 100)
        await compacted(leader)
        await victim.start(HOST_DIE_AT=step, **ENVIRONMENT)
        assert await asyncio.wait_for(victim.process.wait(), HANG_TIMEOUT_S) == 9, step
        await victim.start(**ENVIRONMENT)
        await assert_same_digest(peers)
    leftovers = [path for path in (victim.directory / "log-snapshots").rglob("*") if path.is_file()]
    assert not leftovers


async def test_log_size_stays_bounded(peers: list[Peer]) -> None:
    leader = await alone(peers[0])
    most_bytes = 0
    for _ in range(12):
        await leader.call("propose", [["set", f"padding{n}", PADDING] for n in range(20)])
        most_bytes = max(most_bytes, (await leader.call("report"))["log_bytes"])
    await compacted(leader)
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while (await leader.call("report"))["log_bytes"] > 110 << 20:
            await leader.call("propose", [["set", "padding", PADDING]])
            await asyncio.sleep(0.1)
    assert 12 * 20 * len(PADDING) > 130 << 20


@pytest.mark.parametrize("megabytes", [24, pytest.param(208, marks=pytest.mark.scenario)])
async def test_large_snapshot_transfer_does_not_block_writes(peers: list[Peer], megabytes: int) -> None:
    leader, follower = peers[0], peers[1]
    await form(peers)
    await follower.kill()
    for number in range(megabytes):
        await leader.call("propose", [["fill", f"much{number}", 16, 1 << 16]])
    await compacted(leader)
    await leader.call("hold_chunks")
    await follower.start(**ENVIRONMENT)
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not (transfers := (await leader.call("report"))["snapshots"]):
            await asyncio.sleep(0.02)
    assert transfers[0][-1] > megabytes << 20
    await write(leader, 0, 1)
    await leader.call("allow_chunks", ALL_CHUNKS)
    stop = asyncio.Event()
    written = asyncio.create_task(writing(leader, stop))
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while (await follower.call("report"))["first_index"] < 10:
            for *_, done_bytes, known_bytes in (await leader.call("report"))["snapshots"]:
                assert done_bytes <= known_bytes
            await asyncio.sleep(0.02)
    stop.set()
    assert await written > 0
    await assert_same_digest(peers)


@pytest.mark.scenario
async def test_killed_follower_resumes_snapshot_transfer_and_detects_corruption(
    peers: list[Peer],
) -> None:
    leader, follower = peers[0], peers[1]

    # The leader must keep its snapshot, however long the follower takes to restart.
    settings = {**SETTINGS, "snapshot_bytes_per_s": 4 << 20, "snapshot_idle_s": UNREACHED_TIMEOUT_S}
    slow = {**ENVIRONMENT, "HOST_CONFIG": json.dumps(settings)}
    await leader.start(bootstrap=True, **slow)
    await leader.until(lambda status: status["role"] == "LEADER")
    await peers[2].start(**ENVIRONMENT)
    await follower.start(**ENVIRONMENT)
    for peer in peers[1:]:
        await leader.call("add", peer.name, peer.address, 30)
    await follower.kill()
    for number in range(12):
        await leader.call("propose", [["fill", f"much{number}", 16, 1 << 16]])
    await compacted(leader)
    ids = set()
    for received_bytes in (3 << 20, 8 << 20):
        await follower.start(**ENVIRONMENT)
        await received(follower, received_bytes)
        await follower.kill()
        ids |= {path.name for path in (follower.directory / "log-snapshots" / "incoming").glob("*/*")}
    assert len(ids) == 1, "it is one snapshot all the time"
    received_files = (follower.directory / "log-snapshots" / "incoming").rglob("*.sst")
    largest = max(received_files, key=lambda path: path.stat().st_size)
    with largest.open("r+b") as file:
        file.seek(1_000)
        (byte,) = file.read(1)
        file.seek(1_000)
        file.write(bytes([byte ^ 1]))
    await follower.start(**ENVIRONMENT)
    await assert_same_digest(peers)


@pytest.mark.failover
async def test_add_member_times_out_only_when_the_new_member_makes_no_progress(peers: list[Peer]) -> None:
    leader, newcomer = peers[:2]
    await alone(leader)
    await leader.call("configure", "snapshot_idle_s", UNREACHED_TIMEOUT_S)
    for number in range(4):
        await leader.call("propose", [["fill", f"much{number}", 16, 1 << 16]])
    await compacted(leader)
    await newcomer.start(**ENVIRONMENT)
    await leader.call("hold_chunks")
    await leader.call("watch_add_timeout")
    await leader.call("begin_add", "peer2", newcomer.address, UNREACHED_TIMEOUT_S)
    await leader.call("allow_chunks", 1)
    await sent(leader, 1)
    # From now on, only the transfer of the snapshot can postpone the deadline.
    deadline_s = await leader.call("add_deadline")
    await leader.call("allow_chunks", 1)
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while await leader.call("add_deadline") == deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    assert (await leader.call("status"))["members"] == ["peer1", "peer2"]
    newcomer.process.send_signal(signal.SIGSTOP)
    await leader.call("shorten_add_timeout", 0.5)
    await leader.until(lambda status: status["members"] == ["peer1"])
    with pytest.raises(CallFailed, match="peer2 .* made no progress"):
        await leader.call("added")
    await write(leader, 0, 10)
    await leader.call("allow_chunks", ALL_CHUNKS)
    newcomer.process.send_signal(signal.SIGCONT)
    await leader.call("add", "peer2", newcomer.address, HANG_TIMEOUT_S)
    assert (await leader.call("status"))["voters"] == ["peer1", "peer2"]
    await assert_same_digest(peers[:2])


async def sent(leader: Peer, size_bytes: int) -> None:
    """Wait until the leader has sent at least ``size_bytes`` of a snapshot."""
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not any(done >= size_bytes for *_, done, _ in (await leader.call("report"))["snapshots"]):
            await asyncio.sleep(0.02)


async def received(peer: Peer, size_bytes: int) -> None:
    """Wait until the peer has received ``size_bytes`` of a snapshot or has installed the snapshot."""
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while (report := await peer.call("report"))["first_index"] < 8:
            if any(done >= size_bytes for _, _, done, _ in report["snapshots"]):
                return
            await asyncio.sleep(0.02)


@pytest.mark.parametrize(("seed", "rounds"), [(1, 3), pytest.param(2, 30, marks=pytest.mark.scenario)])
@pytest.mark.scenario
async def test_random_kills_during_compaction_and_installation_lose_no_writes(
    peers: list[Peer], seed: int, rounds: int
) -> None:
    random = Random(seed)
    await form(peers)
    acknowledged = 0
    for round_ in range(rounds):
        leader = await leader_of(peers)
        victim = random.choice(peers)
        if victim is not leader and random.random() < 0.7:
            # The log is compacted while the victim is down, so it needs a snapshot when it restarts.
            await victim.kill()
            acknowledged += await add(leader, 20)
            await compacted(leader)
            await victim.start(**ENVIRONMENT)
        adding = asyncio.create_task(add(leader, 100))
        await asyncio.sleep(random.random() * 1.5)
        victim = random.choice(peers)
        await victim.kill()
        with suppress(AssertionError, ConnectionError):
            acknowledged += await adding
        await victim.start(**ENVIRONMENT)
        print(f"seed {seed}, round {round_}: {acknowledged} acknowledged, {victim.name} killed")
    leader = await leader_of(peers)
    await leader.call("barrier", 20)
    await assert_same_digest(peers)
    assert await add(leader, 1)
    assert await leader.call("value", "sum") >= acknowledged


async def add(leader: Peer, count: int) -> int:
    """Submit ``count`` commands that increment a counter, and return how many were acknowledged."""
    outcomes = await leader.call("propose", [["add", "sum", 1]] * count)
    return sum(isinstance(outcome, int) for outcome in outcomes)
