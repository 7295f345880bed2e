"""Tests the outcome of a leadership transfer, and the application's part in it."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftcore.core.errors import MembershipError
from raftcore.core.types import Member, Membership, NodeId, Role, ShardId
from raftcore.host.config import DefaultHandover
from raftcore.host.context import FIRST_SHARD
from raftcore.host.host import Host
from raftcore.host.members import Members
from tests.raftcore.host.led_host import is_leader
from tests.raftcore.host.parent_shard import cluster
from tests.waiting import HANG_TIMEOUT_S

MEMBERS = tuple(Member(NodeId(number), f"n{number}", f"h:{number}") for number in (1, 2, 3))
STATUS = SimpleNamespace(
    node=NodeId(1),
    role=Role.LEADER,
    membership=Membership(voters=frozenset(member.id for member in MEMBERS), members=MEMBERS),
)


def members(next_leader: Member) -> Members:
    """Return the `Members` of a stub leader on which any transfer makes ``next_leader`` the leader."""
    leaders = [MEMBERS[0]]
    replica = SimpleNamespace(transfer_leadership=lambda _: leaders.append(next_leader))
    context = SimpleNamespace(
        status=lambda _shard: SimpleNamespace(**vars(STATUS), leader_member=leaders[-1]),
        leader=lambda _shard: leaders[-1],
        runner=lambda _shard: SimpleNamespace(replica=replica, node=1, is_halted=False, is_restoring=False),
        handover=DefaultHandover(),
        stall="",
    )
    return Members(context, SimpleNamespace(wake=lambda: None), None, FIRST_SHARD)


async def test_transfer_returns_the_target_when_it_becomes_leader() -> None:
    assert await members(MEMBERS[1]).transfer("n2", 1) == MEMBERS[1]


async def test_transfer_error_names_both_members_when_another_becomes_leader() -> None:
    with pytest.raises(MembershipError, match="to n2 failed: n3 became the leader"):
        await members(MEMBERS[2]).transfer("n2", 1)


async def test_transfer_error_rounds_a_timeout_that_was_computed_from_a_deadline() -> None:
    with pytest.raises(MembershipError, match=r"timed out after 0\.1 s"):
        await members(MEMBERS[0]).transfer("n2", 0.0996761060001516)


class RecordingHandover:
    """A `Handover` that commits one command, which is possible only while its host is still the leader."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self.stalled_names: set[str] = set()
        self.results: list[bytes] = []

    def stalled(self) -> set[str]:
        return self.stalled_names

    @asynccontextmanager
    async def prepare(self, shard: ShardId) -> AsyncIterator[None]:
        self.results.append(await self._host.apply(b"1", HANG_TIMEOUT_S, shard))
        yield


DEPARTURES: dict[str, Callable[[Host], Awaitable[object]]] = {
    "transfer": lambda host: host.transfer_leadership(None, HANG_TIMEOUT_S),
    "shutdown": lambda host: host.hand_over(),
    "demotion": lambda host: host.demote_member(host.config.name, HANG_TIMEOUT_S),
    "removal": lambda host: host.remove_member(host.config.name, HANG_TIMEOUT_S),
}


@pytest.mark.slow
@pytest.mark.parametrize("departure", DEPARTURES)
async def test_every_voluntary_departure_is_prepared(tmp_path: Path, departure: str) -> None:
    async with cluster(tmp_path, 2) as (leader, _):
        leader.set_handover(handover := RecordingHandover(leader))
        await DEPARTURES[departure](leader)
        assert handover.results[0] == b"1"


@pytest.mark.slow
async def test_stalled_voter_is_not_chosen_as_the_successor(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as (leader, _, healthy):
        leader.set_handover(handover := RecordingHandover(leader))
        handover.stalled_names = {"peer2"}
        with pytest.raises(MembershipError, match="peer2: it is stalled"):
            await leader.transfer_leadership("peer2", HANG_TIMEOUT_S)
        assert handover.results == []
        await leader.transfer_leadership(None, HANG_TIMEOUT_S)
        assert is_leader(healthy)
