"""Tests that an invitation to join a cluster cannot make a host discard a replica that is still in use."""

import asyncio
import json
import re
import signal
from pathlib import Path

import grpc
import pytest

from raftcore.core.types import NodeId, ShardId
from raftcore.host.host import Host
from raftcore.transport.base import Invitation
from raftcore.transport.grpc_transport import SERVICE
from tests.raftcore.host.dict_machine import DictMachine
from tests.raftcore.host.led_host import config_of, led
from tests.raftcore.host.peers import Peer, assert_same_state, form, propose
from tests.waiting import HANG_TIMEOUT_S, until

pytestmark = [pytest.mark.system, pytest.mark.expensive]


async def send_request(peer: Peer, method: str, request: bytes) -> bytes:
    async with grpc.aio.insecure_channel(peer.address) as channel:
        call = channel.unary_unary(f"/{SERVICE}/{method}")
        return await call(request, timeout=HANG_TIMEOUT_S)


async def invite(peer: Peer, node: int) -> None:
    """Send ``peer`` a forged invitation to join its own cluster as the replica ``node``.

    An attacker could do the same, because a host reports its cluster ID to any caller.
    """
    hello = json.loads(await send_request(peer, "Hello", b"{}"))
    fields = {"cluster_id": hello["cluster_id"], "shard": 1, "node": node, "name": hello["name"]}
    await send_request(peer, "Join", json.dumps(fields).encode())


async def test_members_in_contact_with_each_other_reject_invitations(peers: list[Peer]) -> None:
    await form(peers)
    await propose(peers[0], 0, 300)
    before = [await peer.call("status") for peer in peers]
    rejections = await asyncio.gather(
        *(
            invite(peer, node)
            for peer, status in zip(peers, before, strict=True)
            for node in (status["node"] + 1, status["applied"] + 1000, 2**40)
        ),
        return_exceptions=True,
    )
    for rejection in rejections:
        assert isinstance(rejection, grpc.aio.AioRpcError)
        assert rejection.code() is grpc.StatusCode.FAILED_PRECONDITION
        assert re.search("still|invalid replica ID", rejection.details())
    after = [await peer.call("status") for peer in peers]
    stable_fields = ("node", "role", "term", "leader", "voters")
    assert [[each[key] for key in stable_fields] for each in after] == [
        [each[key] for key in stable_fields] for each in before
    ]
    await propose(peers[0], 300, 500)
    await assert_same_state(peers)


async def test_isolated_voter_rejects_an_invitation_and_keeps_its_replica(peers: list[Peer]) -> None:
    await form(peers)
    await propose(peers[0], 0, 300)
    await assert_same_state(peers)
    for peer in peers[:2]:
        await peer.kill()
    node = (await peers[2].call("status"))["node"]
    await peers[2].until(lambda status: status["leader"] is None)
    with pytest.raises(grpc.aio.AioRpcError, match="still a voter"):
        await invite(peers[2], node + 1000)
    await asyncio.gather(*(peer.start() for peer in peers[:2]))
    await peers[0].until(lambda status: status["leader"] is not None)
    await assert_same_state(peers)


async def test_learner_can_rejoin_after_being_removed_while_paused(peers: list[Peer]) -> None:
    one, two, _ = peers
    await asyncio.gather(one.start(bootstrap=True), two.start())
    await one.until(lambda status: status["role"] == "LEADER")
    await one.call("add_learner", "peer2", two.address, 20)
    await propose(one, 0, 100)
    await assert_same_state([one, two])
    node = (await two.call("status"))["node"]
    two.process.send_signal(signal.SIGSTOP)
    await one.call("remove", "peer2", 10)
    await propose(one, 100, 200)
    two.process.send_signal(signal.SIGCONT)
    await one.call("add", "peer2", two.address, 20)
    await two.until(lambda status: status["node"] > node)
    await assert_same_state([one, two])


async def test_replica_is_replaced_when_it_stops_while_an_invitation_is_pending(tmp_path: Path) -> None:
    """If a replica stops while an invitation to rejoin is pending, the host replaces it with a new replica.

    This happens when a removed host learns of its removal just as it is being added again.
    """
    host = Host(config_of(tmp_path), lambda shard, node: DictMachine(tmp_path / f"state-{shard}-{node}"))
    await host.start(bootstrap=True)
    node = NodeId((await led(host)).status().node + 1)
    joining = asyncio.create_task(host._replicas.join(Invitation(host.cluster_id, ShardId(1), node, "peer1")))
    await asyncio.sleep(0.05)
    assert not joining.done(), "a leader is not replaced"
    await host._replicas.leave(host._context.runner())
    await joining
    assert host.status().node == node
    await host.stop()


async def start_removed_host(directory: Path) -> tuple[Host, Invitation]:
    """Start a host whose replica has learned of its removal, and return it with an invitation to rejoin."""
    host = Host(config_of(directory), lambda shard, node: DictMachine(directory / f"state-{shard}-{node}"))
    await host.start()
    await host._replicas.join(Invitation("cluster", ShardId(1), NodeId(5), "peer1"))
    await host._contacts.stop()
    host._context.runner().replica.state.is_removed = True
    return host, Invitation("cluster", ShardId(1), NodeId(9), "peer1")


async def test_invitation_that_times_out_while_it_is_accepted_still_starts_the_replica(
    tmp_path: Path,
) -> None:
    """The leader's timeout cancels the handler, and the host ignores the leader's retry as a duplicate."""
    host, invitation = await start_removed_host(tmp_path)
    previous = host._context.runner()
    async with previous._maintenance:
        joining = asyncio.create_task(host._replicas.join(invitation))
        await until(lambda: previous.stopped)
        joining.cancel()
        await asyncio.wait([joining])
    await host._replicas.join(invitation)
    assert host.status().node == invitation.node
    await host.stop()


async def test_deletion_of_a_replica_is_completed_when_its_caller_times_out(tmp_path: Path) -> None:
    host, _ = await start_removed_host(tmp_path)
    previous = host._context.runner()
    closed = []
    close = previous.machine.close
    previous.machine.close = lambda: (closed.append(True), close())
    async with previous._maintenance:
        deleting = asyncio.create_task(host.end_replica(previous.shard, previous.node))
        await until(lambda: previous.stopped)
        deleting.cancel()
        await asyncio.wait([deleting])
    await host.stop()
    assert closed


async def test_removal_of_the_old_replica_does_not_stop_the_one_that_has_replaced_it(tmp_path: Path) -> None:
    host, invitation = await start_removed_host(tmp_path)
    previous = host._context.runner()
    await host._replicas.join(invitation)
    await host._replicas.leave(previous)
    assert not host.is_removed
    assert host.status().node == invitation.node
    await host.stop()
