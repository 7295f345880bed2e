"""Tests of the guide's generated client, with Node's gRPC library."""

from __future__ import annotations

import asyncio
import re
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import pytest

from tests.client.breaking_proxy import BreakingProxy
from tests.node import NODE
from tests.waiting import HANG_TIMEOUT_S, until
from z4sql.testing import TestCluster

ROOT = Path(__file__).parents[3]
MODULES = ROOT / "clients" / "typescript" / "node_modules"
EVALUATE_LINES = """
const once = (request) => promisify(client.CreateTask).call(client, request);
for await (const line of (await import("node:readline")).createInterface({ input: process.stdin }))
  console.log(await eval(line).then(() => "OK", (error) => `${grpc.status[error.code]} ${error.details}`));
"""

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(
        not (NODE and (MODULES / "@grpc").exists()),
        reason="Node.js 26, or gRPC in clients/typescript/node_modules, is not installed",
    ),
]


@asynccontextmanager
async def start_node(address: str, directory: Path) -> AsyncIterator[asyncio.subprocess.Process]:
    guide = (ROOT / "docs" / "how-to" / "reminder-recipes.md").read_text()
    (code,) = re.findall(r"```js\n(.*?)```", guide, re.DOTALL)
    (directory / "main.mjs").write_text(code.replace("127.0.0.1:6355", address) + EVALUATE_LINES)
    (directory / "node_modules").symlink_to(MODULES)
    shutil.copy(ROOT / "proto" / "z4.proto", directory)
    pipe = asyncio.subprocess.PIPE
    node = await asyncio.create_subprocess_exec("node", "main.mjs", cwd=directory, stdin=pipe, stdout=pipe)
    try:
        yield node
    finally:
        node.kill()
        await node.communicate()


async def evaluate(node: asyncio.subprocess.Process, promise: str) -> str:
    assert node.stdin and node.stdout
    node.stdin.write(f"{promise}\n".encode())
    return (await asyncio.wait_for(node.stdout.readline(), HANG_TIMEOUT_S)).decode().strip()


async def test_delay_in_milliseconds_is_exact_or_rejected(cluster: TestCluster, tmp_path: Path) -> None:
    delays_ms = [999, 1_500, 2**32 - 1, 2**32, 60 * 86_400_000]
    async with start_node(cluster.address, tmp_path) as node:
        for delay_ms in delays_ms:
            assert (
                await evaluate(node, f'call("CreateTask", {{namespace: "ms", tts_ms: {delay_ms}}})') == "OK"
            )
        outcome = await evaluate(node, 'once({namespace: "ms", tts_ms: 2 ** 63})')
        assert outcome.startswith("INVALID_ARGUMENT tts_ms")
    delays = [task.deliver_at - task.created_at for task in cluster.client.list("ms")]
    assert delays == [timedelta(milliseconds=delay_ms) for delay_ms in delays_ms]


async def test_broken_connection_reports_unavailable_and_the_guide_retries_without_a_duplicate(
    cluster: TestCluster, tmp_path: Path
) -> None:
    async def lose_response(namespace: str, promise: str) -> str:
        assert await evaluate(node, 'call("CreateTask", {namespace: "connect"})') == "OK"
        proxy.drops_responses = True
        outcome = asyncio.create_task(evaluate(node, promise))
        await until(lambda: list(cluster.client.list(namespace)), "the task")
        proxy.disconnect_all()
        proxy.drops_responses = False
        return await outcome

    async with BreakingProxy(cluster.address) as proxy, start_node(proxy.address, tmp_path) as node:
        assert (await lose_response("once", 'once({namespace: "once"})')).startswith("UNAVAILABLE")
        assert await lose_response("retried", 'call("CreateTask", {namespace: "retried"})') == "OK"
    assert len(list(cluster.client.list("retried"))) == 1


async def test_guide_replaces_a_silently_dropped_connection(cluster: TestCluster, tmp_path: Path) -> None:
    create = 'call("CreateTask", {namespace: "dropped"})'
    async with BreakingProxy(cluster.address) as proxy, start_node(proxy.address, tmp_path) as node:
        assert await evaluate(node, create) == "OK"
        proxy.forget_connections()
        assert await evaluate(node, create) == "OK"
    assert len(list(cluster.client.list("dropped"))) == 2


@pytest.mark.scenario
async def test_connection_survives_a_freeze_of_five_minutes(cluster: TestCluster, tmp_path: Path) -> None:
    """The second call starts before Node's event loop could notice a closed connection and reconnect."""
    create, freeze = 'once({namespace: "frozen"})', 'process.kill(process.pid, "SIGSTOP")'
    async with start_node(cluster.address, tmp_path) as node:
        assert await evaluate(node, create) == "OK"
        assert node.stdin and node.stdout
        node.stdin.write(f"{freeze}, {create}\n".encode())
        await asyncio.sleep(300)
        node.send_signal(signal.SIGCONT)
        assert await asyncio.wait_for(node.stdout.readline(), HANG_TIMEOUT_S) == b"OK\n"
