"""Tests that a leadership transfer succeeds only if the named member becomes the leader."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftcore.core.errors import MembershipError
from raftcore.core.types import Member, Membership, NodeId, Role
from raftcore.host.context import FIRST_SHARD
from raftcore.host.members import Members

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
        runner=lambda _shard: SimpleNamespace(replica=replica),
    )
    return Members(context, SimpleNamespace(wake=lambda: None), None, FIRST_SHARD)


async def test_transfer_returns_the_target_when_it_becomes_leader() -> None:
    assert await members(MEMBERS[1]).transfer("n2", 1) == MEMBERS[1]


async def test_transfer_error_names_both_members_when_another_becomes_leader() -> None:
    with pytest.raises(MembershipError, match="to n2 failed: n3 became the leader"):
        await members(MEMBERS[2]).transfer("n2", 1)
