"""Tests that a member that loses its disk never becomes a separate cluster."""

import asyncio
import json
import shutil

import pytest

from tests.ports import free_address
from tests.raftcore.host.peers import CallFailed, Peer, assert_same_state, form, leader_of, propose
from tests.waiting import HANG_TIMEOUT_S

pytestmark = [pytest.mark.system, pytest.mark.expensive]

LISTENING = {"HOST_CONFIG": json.dumps({"formation_wait_s": 1.0})}


async def wiped(peer: Peer) -> None:
    """Kill the peer with SIGKILL and delete all its data."""
    await peer.kill()
    shutil.rmtree(peer.directory)


async def wait_for_log(peer: Peer, words: str, timeout_s: float = HANG_TIMEOUT_S) -> None:
    async with asyncio.timeout(timeout_s):
        while words not in peer.log_text():
            await asyncio.sleep(0.05)


@pytest.mark.parametrize(
    ("bootstrap", "was_leader"),
    [
        (True, True),
        pytest.param(True, False, marks=pytest.mark.scenario),
        (False, False),
        pytest.param(False, True, marks=pytest.mark.scenario),
    ],
)
@pytest.mark.scenario_after(1)
async def test_wiped_member_forms_no_cluster_and_rejoins_after_remove_and_add(
    peers: list[Peer], bootstrap: bool, was_leader: bool
) -> None:
    leader = await form(peers)
    await propose(leader, 0, 300)
    victim = leader if was_leader else peers[2]
    others = [peer for peer in peers if peer is not victim]
    await wiped(victim)
    leader = await leader_of(others)
    await leader.call("barrier", 10)
    await propose(leader, 300, 500)
    await victim.start(bootstrap=bootstrap, **LISTENING)
    await wait_for_log(victim, "name_claimed")
    assert "Remove" in victim.log_text() and victim.name in victim.log_text()
    assert await victim.call("status") is None
    assert await victim.call("propose", [["add", "key1", 1]]) == ["NotLeader"]
    await leader.call("remove", victim.name, 10)
    await leader.call("add", victim.name, victim.address, 20)
    await assert_same_state(peers)
    assert sum((await victim.call("values")).values()) == sum(range(500))


async def test_single_host_cluster_exits_when_another_cluster_claims_its_name(peers: list[Peer]) -> None:
    leader = await form(peers)
    victim = peers[2]
    await wiped(victim)
    address = victim.address
    victim.address = free_address()
    # At an address that the cluster does not know, the host cannot detect that it is still a member.
    await victim.start(bootstrap=True)
    await victim.until(lambda status: status["role"] == "LEADER")
    await propose(victim, 0, 10)
    await victim.kill()
    victim.address = address
    await victim.start(**LISTENING)
    cluster = (await leader.call("status"))["cluster"]
    assert await asyncio.wait_for(victim.process.wait(), HANG_TIMEOUT_S) != 0
    assert f"peer3 is a member of cluster {cluster}" in victim.log_text()
    await propose(leader, 0, 10)


async def test_bootstrapping_host_accepts_an_invitation_instead_of_forming_a_cluster(
    peers: list[Peer],
) -> None:
    one, two, _ = peers
    await one.start(bootstrap=True)
    await one.until(lambda status: status["role"] == "LEADER")
    waiting = {"HOST_CONFIG": json.dumps({"formation_wait_s": 30.0})}
    await two.start(bootstrap=True, **waiting)
    await one.call("add", "peer2", two.address, 20)
    await propose(one, 0, 1)
    await assert_same_state([one, two])
    assert "name_claimed" not in two.log_text()


async def test_host_with_its_own_cluster_cannot_be_added_to_another(peers: list[Peer]) -> None:
    one, two, _ = peers
    await asyncio.gather(one.start(bootstrap=True), two.start(bootstrap=True))
    await one.until(lambda status: status["role"] == "LEADER")
    await two.until(lambda status: status["role"] == "LEADER")
    with pytest.raises(CallFailed, match="belongs to cluster .* run `z4 reset`"):
        await one.call("add", "peer2", two.address, 5)
