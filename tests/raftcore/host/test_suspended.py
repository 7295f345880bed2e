"""Tests for the messages that a replica handles or defers while it installs a snapshot."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftcore.core.config import CoreConfig
from raftcore.core.messages import Append, Heartbeat, PreVote
from raftcore.core.types import Entry, EntryKind, Index, Role
from raftcore.host.host import Host, HostConfig
from raftcore.host.runner import MAX_DEFERRED_MESSAGES
from tests.ports import free_address
from tests.raftcore.host.dict_machine import DictMachine
from tests.raftcore.host.led_host import led
from tests.waiting import HANG_TIMEOUT_S, until


class SlowMachine(DictMachine):
    """A state machine whose ``install`` blocks until the test sets ``go_on``."""

    installing = threading.Event()
    go_on = threading.Event()

    def install(self, path: Path) -> Index:
        self.installing.set()
        assert self.go_on.wait(HANG_TIMEOUT_S)
        return super().install(path)


def make(name: str, address: str, directory: Path) -> Host:
    config = HostConfig(
        name=name,
        address=address,
        listen=address,
        data_dir=directory / name / "log",
        core=CoreConfig(election_timeout_us=5_000_000, heartbeat_interval_us=50_000),
        formation_wait_s=0,
        state_sync_interval_s=0.05,
        trailing_entries=5,
        trailing_bytes=0,
        max_held_bytes=0,
    )
    return Host(config, lambda shard, node: SlowMachine(directory / name / f"state-{node}"))


@pytest.fixture
async def hosts(tmp_path: Path) -> AsyncIterator[list[Host]]:
    """Yield three hosts. The first is the leader, and the second is blocked in installing a snapshot."""
    SlowMachine.go_on.set()
    addresses = [free_address() for _ in range(3)]
    created = [make(f"peer{number}", address, tmp_path) for number, address in enumerate(addresses, start=1)]
    for host in created:
        await host.start(bootstrap=host is created[0])
    leader, follower = created[:2]
    await led(leader)
    for host, address in zip(created[1:], addresses[1:], strict=True):
        await leader.add_member(host.config.name, address, 20)
    await follower.stop()
    SlowMachine.installing.clear()
    SlowMachine.go_on.clear()
    last_index = leader._context.runner().replica.core.state.last_index
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while leader._context.runner().replica.core.state.first_index <= last_index + 1:
            await write(leader, 300_000)
    created[1] = make("peer2", addresses[1], tmp_path)
    await created[1].start()
    await until(SlowMachine.installing.is_set)
    yield created
    SlowMachine.go_on.set()
    for host in created:
        await host.stop()


async def write(host: Host, size: int = 10) -> None:
    future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
    host.propose(json.dumps(["set", "a", "x" * size]).encode(), future.set_result)
    assert isinstance(await asyncio.wait_for(future, HANG_TIMEOUT_S), bytes)


async def test_leader_keeps_quorum_through_a_follower_that_is_installing_a_snapshot(
    hosts: list[Host],
) -> None:
    leader, follower, other = hosts
    term = leader.status().term
    await other.stop()
    await asyncio.sleep(1.5 * leader.config.core.election_timeout_us / 1e6)
    assert follower._context.runner().suspended
    assert (leader.status().role, leader.status().term) == (Role.LEADER, term)
    SlowMachine.go_on.set()
    await write(leader)
    applied = leader.status().applied
    await until(lambda: follower.status().applied >= applied)
    assert leader.status().term == term


async def test_messages_deferred_during_installation_use_bounded_memory(hosts: list[Host]) -> None:
    leader, follower, _ = hosts
    runner = follower._context.runner()
    core = leader._context.runner().replica.core
    route = (runner.shard, core.state.node, runner.node, core.state.term)
    entries = [Entry(core.state.term, Index(1), EntryKind.COMMANDS, bytes(1 << 20))]
    dropped = follower._context.transport.counts.messages_dropped
    for number in range(3 * MAX_DEFERRED_MESSAGES):
        outsider = (runner.shard, 1000 + number, runner.node, core.state.term)
        follower._loop.receive(
            [PreVote(*outsider, 1, 1), Heartbeat(*route, 0, 0), Append(*route, 0, 0, 0, 0, entries)], ""
        )
        follower._loop.receive([Heartbeat(*outsider, 0, 0)], "")
        await asyncio.sleep(0)
    assert len(runner.deferred) <= MAX_DEFERRED_MESSAGES
    assert not any(type(message) is Append for message in runner.deferred)
    assert follower._context.transport.counts.messages_dropped - dropped > 5 * MAX_DEFERRED_MESSAGES
    SlowMachine.go_on.set()
    await until(lambda: not runner.deferred and not runner.suspended)
    await write(leader)
