"""Tests for the application API of `Host`: awaitable results, state access and extra services."""

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest

import raftcore
from raftcore.core.errors import NotLeader, OutcomeUnknown, PayloadTooLarge, ReadFailed
from raftcore.core.types import Index
from raftcore.host.host import Host, HostConfig
from raftcore.host.states import state_directory
from tests.ports import free_address
from tests.raftcore.host.dict_machine import DictMachine
from tests.raftcore.host.led_host import config_of, led
from tests.waiting import HANG_TIMEOUT_S


@pytest.fixture
async def host(tmp_path: Path) -> AsyncIterator[Host]:
    host = Host(config_of(tmp_path), lambda shard, node: DictMachine(state_directory(tmp_path, shard, node)))
    await host.start(bootstrap=True)
    yield await led(host)
    await host.stop()


def adding(number: int) -> bytes:
    return json.dumps(["add", "sum", number]).encode()


async def test_apply_returns_the_command_result(host: Host) -> None:
    responses = await asyncio.gather(*(host.apply(adding(1), 10) for _ in range(20)))
    assert sorted(map(json.loads, responses)) == list(range(1, 21))
    with pytest.raises(PayloadTooLarge):
        await host.apply(b"x" * (host.config.limits.max_command_bytes + 1), 10)


async def test_apply_raises_outcome_unknown_on_timeout(host: Host) -> None:
    async with host._context.runner().held():
        with pytest.raises(OutcomeUnknown, match=r"within 0\.05 s"):
            await host.apply(adding(1), 0.05)
    host._loop.wake_applier()
    assert json.loads(await host.apply(adding(1), 10)) == 2


async def test_apply_raises_not_leader_when_host_is_stopped(host: Host) -> None:
    await host.stop()
    with pytest.raises(NotLeader):
        await host.apply(adding(1), 10)


async def test_until_applied_returns_only_once_the_index_is_applied(host: Host) -> None:
    await host.apply(adding(1), 10)  # This ensures that all entries from the election are applied.
    index = host.status().applied
    assert await host.until_applied(index, 0)
    waiting = [asyncio.create_task(host.until_applied(Index(index + 1 + n), 10)) for n in range(3)]
    assert not await host.until_applied(Index(index + 1), 0.01)
    for number, each in enumerate(waiting):
        assert not each.done()
        await host.apply(adding(1), 10)
        assert await asyncio.wait_for(each, HANG_TIMEOUT_S)
        assert host.status().applied >= index + 1 + number
    abandoned = asyncio.create_task(host.until_applied(Index(index + 4), 10))
    await asyncio.sleep(0)
    abandoned.cancel()
    await host.apply(adding(1), 10)


async def test_until_applied_raises_not_leader_when_host_stops(host: Host) -> None:
    waiting = asyncio.create_task(host.until_applied(Index(1_000), 10))
    await asyncio.sleep(0)
    await host.stop()
    with pytest.raises(NotLeader):
        await asyncio.wait_for(waiting, HANG_TIMEOUT_S)


async def test_machine_is_unavailable_while_a_snapshot_replaces_it(host: Host) -> None:
    assert isinstance(host.machine(), DictMachine)
    runner = host._context.runner()
    assert await host._loop.suspend(runner)
    with pytest.raises(ReadFailed, match="replaced"):
        host.machine()
    host._loop.resume(runner)
    assert isinstance(host.machine(), DictMachine)


async def test_application_service_is_served_on_the_peer_port(tmp_path: Path) -> None:
    async def upper(data: bytes, _context: object) -> bytes:
        return data.upper()

    handlers = {"Upper": grpc.unary_unary_rpc_method_handler(upper)}
    address = free_address()
    config = HostConfig(
        name="peer1",
        address=address,
        listen=address,
        data_dir=tmp_path / "log",
        services=(grpc.method_handlers_generic_handler("text.Text", handlers),),
    )
    host = Host(config, lambda shard, node: DictMachine(state_directory(tmp_path, shard, node)))
    await host.start()
    async with grpc.aio.insecure_channel(address) as channel:
        assert await channel.unary_unary("/text.Text/Upper")(b"abc", timeout=HANG_TIMEOUT_S) == b"ABC"
    await host.stop()


@pytest.mark.system
def test_readme_example_keeps_its_count_across_a_restart(tmp_path: Path) -> None:
    text = (Path(raftcore.__path__[0]) / "README.md").read_text()
    program = text.split("```python\n")[1].split("```")[0].replace("127.0.0.1:7400", free_address())
    for printed in ("b'2' b'5'\n", "b'7' b'10'\n"):
        run = subprocess.run(
            [sys.executable, "-c", program],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
            stdout=subprocess.PIPE,
            text=True,
            timeout=HANG_TIMEOUT_S,
            check=True,
        )
        assert printed in run.stdout
