"""Helpers to configure hosts inside the test process and to wait for their state."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftcore.core.config import CoreConfig
from raftcore.core.errors import NotAccepted, OutcomeUnknown, ReadFailed
from raftcore.core.types import Role, ShardId
from raftcore.host.host import Host, HostConfig
from tests.waiting import HANG_TIMEOUT_S, until

FIRST = ShardId(1)


def config_of(directory: Path, **settings: Any) -> HostConfig:
    """Return a host configuration with short election timeouts and an ephemeral listening port."""
    return HostConfig(
        name="peer1",
        address="127.0.0.1:1",
        listen="127.0.0.1:0",
        data_dir=directory / "log",
        core=CoreConfig(election_timeout_us=100_000, heartbeat_interval_us=20_000),
        formation_wait_s=0,
        **settings,
    )


async def led(host: Host) -> Host:
    """Wait until ``host`` is the leader, and return it."""
    await until(lambda: (status := host.status()) is not None and status.role is Role.LEADER)
    return host


def is_leader(host: Host, shard: ShardId = FIRST) -> bool:
    status = host.status(shard)
    return status is not None and status.role is Role.LEADER


def names(host: Host, shard: ShardId = FIRST) -> set[str]:
    """Return the names of the shard's members according to this host's log."""
    status = host.status(shard)
    return set() if status is None else {member.name for member in status.membership.members}


async def call_leader[T](
    hosts: Sequence[Host],
    request: Callable[[Host], Awaitable[T]],
    shard: ShardId = FIRST,
    *,
    is_done: Callable[[Host], object] = lambda _: False,
) -> T | None:
    """Run ``request`` on the current leader and return its result, retrying across leader changes.

    Args:
        is_done: Checks on the leader whether an earlier attempt with an unknown outcome took effect. If it
            did, the request is not repeated and the result is None.
    """
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while True:
            for leader in [host for host in hosts if is_leader(host, shard)]:
                with suppress(NotAccepted, OutcomeUnknown, ReadFailed):
                    await leader.barrier(20, shard)
                    return None if is_done(leader) else await request(leader)
            await asyncio.sleep(0.01)


async def caught_up(host: Host, shard: ShardId = FIRST) -> Any:
    """Wait until ``host`` has applied all earlier writes, and return its state machine."""
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while True:
            with suppress(NotAccepted, ReadFailed):
                await host.barrier(20, shard)
                return host.machine(shard)
            await asyncio.sleep(0.01)
