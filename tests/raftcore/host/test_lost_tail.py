"""Tests for a follower that loses synced log entries while it is down and returns to a new leader.

The follower detects the loss by comparing its log with its watermarks, a separate record of how much it had
synced. The leader then sends the entries again. If the watermarks are lost too, a follower whose state is
ahead of its log refuses to run.
"""

import asyncio
import json

import pytest

from tests.raftcore.host.peers import Peer, form, leader_of
from tests.system.support.disks import newest_wal, truncate
from tests.waiting import HANG_TIMEOUT_S

pytestmark = pytest.mark.system

COMMANDS = 300


def environment(state_sync_interval_s: float) -> dict[str, str]:
    return {
        "HOST_MACHINE": "rocks",
        "HOST_CONFIG": json.dumps({"state_sync_interval_s": state_sync_interval_s}),
    }


async def write_one_by_one(peer: Peer, lo: int, hi: int) -> None:
    """Write the keys ``lo`` to ``hi - 1``, each in a separate acknowledged log entry."""
    for number in range(lo, hi):
        (outcome,) = await peer.call("propose", [["set", f"key{number}", number]])
        assert outcome == number, outcome


async def reached(peer: Peer, index: int) -> None:
    await peer.until(lambda status: status["applied"] >= index)


async def without_its_tail(peers: list[Peer], *, state_is_durable: bool) -> tuple[Peer, Peer]:
    """Form a cluster, kill a follower, truncate its write-ahead log and transfer leadership.

    Returns:
        The stopped follower and the new leader.
    """
    settings = environment(0.2 if state_is_durable else 600)
    former = await form(peers, **settings)
    victim = peers[2]
    await write_one_by_one(former, 0, COMMANDS)
    applied = (await former.call("status"))["applied"]
    for peer in peers:
        await reached(peer, applied)
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while state_is_durable and (await victim.call("report"))["durable"] < applied:
            await asyncio.sleep(0.02)
    await victim.kill()
    wal = newest_wal(victim.directory / "log")
    truncate(wal, wal.stat().st_size // 3)
    await former.call("transfer", "peer2", 10)
    leader = await leader_of(peers[:2])
    assert leader is not former
    return victim, leader


@pytest.mark.scenario
async def test_follower_refuses_to_run_when_its_watermarks_are_lost_too(peers: list[Peer]) -> None:
    victim, leader = await without_its_tail(peers, state_is_durable=True)
    (victim.directory / "log-watermark").unlink()
    with pytest.raises(AssertionError, match="ended"):
        await victim.start(**environment(0.2))
    assert await victim.process.wait() != 0
    assert "DataLost: replica" in victim.log_text() and "is outside the log's range" in victim.log_text()
    await write_one_by_one(leader, 0, 10)


@pytest.mark.parametrize("state_is_durable", [True, pytest.param(False, marks=pytest.mark.scenario)])
async def test_follower_receives_lost_entries_again(peers: list[Peer], state_is_durable: bool) -> None:
    victim, leader = await without_its_tail(peers, state_is_durable=state_is_durable)
    await victim.start(**environment(600))
    await write_one_by_one(leader, COMMANDS, COMMANDS + 10)
    applied = (await leader.call("status"))["applied"]
    digests = set()
    for peer in peers:
        await reached(peer, applied)
        digests.add(await peer.call("digest"))
    assert len(digests) == 1
    assert "log_damaged" in victim.log_text() and "log_repaired" in victim.log_text()
    assert await victim.call("value", f"key{COMMANDS - 1}") == COMMANDS - 1
