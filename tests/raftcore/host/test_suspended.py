"""Tests for the messages that a replica handles or defers while it receives and installs a snapshot."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from raftcore.core.config import CoreConfig
from raftcore.core.messages import Append, Heartbeat, PreVote
from raftcore.core.types import Entry, EntryKind, Index, Role
from raftcore.host import snapshots
from raftcore.host.context import now
from raftcore.host.host import Host, HostConfig
from raftcore.host.runner import MAX_DEFERRED_MESSAGES
from tests.ports import free_address
from tests.raftcore.host.dict_machine import DictMachine
from tests.raftcore.host.led_host import led
from tests.raftcore.host.skipping_clock import SkippingClock
from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S, until

STEPS = (
    (snapshots, "checksum"),
    (snapshots, "_append"),
    (snapshots, "sync_tree"),
    (DictMachine, "install"),
)
"""The functions whose duration grows with the size of a snapshot, in the order of their calls."""


class Gate:
    """A wrapper that blocks a function until the test opens the gate."""

    def __init__(self, owner: object, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
        self.name = name
        self.is_reached = self.blocks_loop = False
        self.opened = threading.Event()
        self.opened.set()
        function = getattr(owner, name)

        def wait_and_call(*args: Any, **kwargs: Any) -> Any:
            self.blocks_loop |= threading.current_thread() is threading.main_thread()
            self.is_reached |= not self.opened.is_set()
            assert self.blocks_loop or self.opened.wait(HANG_TIMEOUT_S)
            return function(*args, **kwargs)

        monkeypatch.setattr(owner, name, wait_and_call)


@pytest.fixture
def gates(monkeypatch: pytest.MonkeyPatch) -> list[Gate]:
    return [Gate(owner, name, monkeypatch) for owner, name in STEPS]


def make(name: str, address: str, directory: Path) -> Host:
    config = HostConfig(
        name=name,
        address=address,
        listen=address,
        data_dir=directory / name / "log",
        core=CoreConfig(
            election_timeout_us=UNREACHED_TIMEOUT_S * 1_000_000,
            heartbeat_interval_us=10_000,
            stall_timeout_us=100 * UNREACHED_TIMEOUT_S * 1_000_000,
        ),
        formation_wait_s=0,
        state_sync_interval_s=0.05,
        trailing_entries=5,
        trailing_bytes=0,
        max_held_bytes=0,
    )
    return Host(config, lambda shard, node: DictMachine(directory / name / f"state-{node}"))


@pytest.fixture
async def hosts(tmp_path: Path, gates: list[Gate]) -> AsyncIterator[list[Host]]:
    """Yield three hosts. The first is the leader, and the second needs a snapshot. The gates are closed."""
    addresses = [free_address() for _ in range(3)]
    created = [make(f"peer{number}", address, tmp_path) for number, address in enumerate(addresses, start=1)]
    for host in created:
        await host.start(bootstrap=host is created[0])
    leader, follower = created[:2]
    await led(leader)
    for host, address in zip(created[1:], addresses[1:], strict=True):
        await leader.add_member(host.config.name, address, HANG_TIMEOUT_S)
    await follower.stop()
    for gate in gates:
        gate.opened.clear()
    last_index = leader._context.runner().replica.core.state.last_index
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while leader._context.runner().replica.core.state.first_index <= last_index + 1:
            await write(leader, 300_000)
    created[1] = make("peer2", addresses[1], tmp_path)
    await created[1].start()
    yield created
    for gate in gates:
        gate.opened.set()
    await asyncio.gather(*(host.stop() for host in created))


async def write(host: Host, size: int = 10) -> None:
    future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
    host.propose(json.dumps(["set", "a", "x" * size]).encode(), future.set_result)
    assert isinstance(await asyncio.wait_for(future, HANG_TIMEOUT_S), bytes)


async def test_leader_keeps_quorum_through_a_follower_that_is_installing_a_snapshot(
    hosts: list[Host], gates: list[Gate], monkeypatch: pytest.MonkeyPatch
) -> None:
    """No election occurs although each step lasts three election timeouts, as it might for a large state."""
    leader, follower, other = hosts
    term, clock = leader.status().term, SkippingClock(monkeypatch)
    progress = leader._context.runner().replica.state.progress[follower.status().node]
    await other.stop()
    for gate in gates:
        await until(lambda gate=gate: gate.is_reached, gate.name)
        assert not gate.blocks_loop, gate.name
        for _ in range(9):
            clock.skip(UNREACHED_TIMEOUT_S / 3)
            skipped_at = now()
            await until(lambda at=skipped_at: progress.contact >= at, f"a reply during {gate.name}")
            assert (leader.status().role, follower.status().role) == (Role.LEADER, Role.FOLLOWER)
        gate.opened.set()
    await write(leader)
    applied = leader.status().applied
    await until(lambda: follower.status().applied >= applied)
    assert leader.status().term == term


async def test_messages_deferred_during_installation_use_bounded_memory(
    hosts: list[Host], gates: list[Gate]
) -> None:
    leader, follower, _ = hosts
    *transfer, installation = gates
    for gate in transfer:
        gate.opened.set()
    await until(lambda: installation.is_reached)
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
    installation.opened.set()
    await until(lambda: not runner.deferred and not runner.suspended)
    await write(leader)
