"""Tests that a host reports an event loop stall and continues to work."""

import asyncio
import time
from pathlib import Path

import structlog

from raftcore.host.host import Host
from tests.raftcore.host.commands import command
from tests.raftcore.host.dict_machine import DictMachine
from tests.raftcore.host.led_host import config_of, led
from tests.waiting import HANG_TIMEOUT_S


async def test_loop_stall_is_counted_and_logged_and_the_host_continues(tmp_path: Path) -> None:
    host = Host(config_of(tmp_path), lambda shard, node: DictMachine(tmp_path / "state"))
    await host.start(bootstrap=True)
    await led(host)
    before = host._context.utilization.stalls
    with structlog.testing.capture_logs() as events:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not any(event["event"] == "loop_stalled" for event in events):
                # Block for longer than the heartbeat interval, so that a timer is certain to fire late.
                time.sleep(0.06)  # noqa: ASYNC251
                await asyncio.sleep(0.005)
    sent = next(event for event in events if event["event"] == "loop_stalled")
    assert host._context.utilization.stalls > before
    assert sent["late_ms"] >= 20 and sent["log_level"] == "warning"
    assert await command(host, "add", "a", 1) == 1
    await host.stop()
