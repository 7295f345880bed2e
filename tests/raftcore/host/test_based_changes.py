"""Tests for membership changes that apply only if the membership is still the one the caller saw."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from raftcore.core.config import CoreConfig
from raftcore.core.errors import StaleMembership
from raftcore.core.types import Role
from raftcore.host.host import Host, HostConfig
from tests.raftcore.host.dict_machine import DictMachine
from tests.waiting import HANG_TIMEOUT_S
from z4sql.testing.ports import free_address


@pytest.fixture
async def hosts(tmp_path: Path) -> AsyncIterator[list[Host]]:
    """Yield three hosts. The first leads a single-host cluster, and the others await an invitation."""
    created = []
    for number in (1, 2, 3):
        address = free_address()
        directory = tmp_path / f"peer{number}"
        config = HostConfig(
            name=f"peer{number}",
            address=address,
            listen=address,
            data_dir=directory / "log",
            core=CoreConfig(election_timeout_us=600_000, heartbeat_interval_us=50_000),
            formation_wait_s=0,
        )
        created.append(Host(config, lambda shard, node, at=directory: DictMachine(at / f"state-{node}")))
    for host in created:
        await host.start(bootstrap=host is created[0])
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while (status := created[0].status()) is None or status.role is not Role.LEADER:
            await asyncio.sleep(0.01)
    yield created
    for host in created:
        await host.stop()


async def test_membership_change_is_rejected_when_based_on_a_stale_index(hosts: list[Host]) -> None:
    leader, second, third = hosts
    decided_on = leader.status().membership_index
    await leader.add_learner("peer2", second.config.address, 20, decided_on)
    changed = leader.status()
    late: list[Callable[[], Awaitable[object]]] = [
        lambda: leader.add_member("peer3", third.config.address, 20, decided_on),
        lambda: leader.add_learner("peer3", third.config.address, 20, decided_on),
        lambda: leader.promote_member("peer2", 20, decided_on),
        lambda: leader.remove_member("peer2", 20, decided_on),
    ]
    for change in late:
        with pytest.raises(StaleMembership, match=f"changed at index {changed.membership_index}"):
            await change()
        assert leader.status().membership == changed.membership
    await leader.promote_member("peer2", 20, changed.membership_index)
    await leader.remove_member("peer2", 20, leader.status().membership_index)
    assert [member.name for member in leader.status().membership.members] == ["peer1"]


async def test_only_one_of_two_changes_based_on_the_same_index_succeeds(hosts: list[Host]) -> None:
    leader, second, third = hosts
    decided_on = leader.status().membership_index
    outcomes = await asyncio.gather(
        leader.add_learner("peer2", second.config.address, 20, decided_on),
        leader.add_learner("peer3", third.config.address, 20, decided_on),
        return_exceptions=True,
    )
    assert sorted(type(outcome).__name__ for outcome in outcomes) == ["Member", "StaleMembership"]
    assert len(leader.status().membership.members) == 2
