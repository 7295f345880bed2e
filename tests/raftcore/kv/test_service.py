"""End-to-end tests for raftcore.kv: the command line, retries, watches and joining by snapshot."""

import asyncio
import json
from pathlib import Path

import pytest

from h2rpc.connection import ConnectionLimits
from h2rpc.grpc_client import Channel
from raftcore import HostConfig
from raftcore.kv.__main__ import ABSENT, DONE, FAILED, REJECTED, UNAVAILABLE, USAGE, main
from raftcore.kv._pb.kv_pb2 import AskInfo, Request, Response
from raftcore.kv.client import KvClient
from raftcore.kv.errors import BadRequest, Unavailable
from raftcore.kv.node import CALL, KvNode
from tests.ports import free_address
from tests.raftcore.kv.jepsen.cluster import KvCluster, NodeProcess
from tests.waiting import HANG_TIMEOUT_S

pytestmark = [pytest.mark.system, pytest.mark.expensive]


@pytest.fixture
async def cluster(tmp_path: Path):
    created = KvCluster(tmp_path, 3)
    try:
        await created.start()
        yield created
    finally:
        await created.stop()


@pytest.fixture
async def nodes(tmp_path: Path):
    """Yield three nodes that have not been started."""
    created = KvCluster(tmp_path, 3)
    yield created.nodes
    await created.stop()


@pytest.fixture
def command(capfd):
    """Return a function that runs a command and returns its exit code, stdout and stderr lines."""

    async def run(*arguments: str) -> tuple[int, str, list[str]]:
        capfd.readouterr()
        code = await asyncio.to_thread(main, [str(each) for each in arguments])
        out, problems = capfd.readouterr()
        return code, out, problems.splitlines()

    return run


async def test_every_command_returns_its_documented_exit_code(cluster: KvCluster, command) -> None:
    at = ("--endpoints", ",".join(reversed(cluster.endpoints)), "--timeout-s", str(HANG_TIMEOUT_S))

    async def expect(code: int, *arguments: str) -> str:
        got, out, problems = await command(*arguments, *at)
        assert got == code, (arguments, out, problems)
        assert len(problems) == (code not in (DONE, ABSENT)), problems
        return out

    assert json.loads(await expect(DONE, "set", "k", "one"))["version"] == 1
    assert await expect(DONE, "get", "k") == "one\n"
    assert await expect(ABSENT, "get", "missing") == ""
    assert not json.loads(await expect(ABSENT, "set", "k", "two", "--if-version", "0"))["done"]
    await expect(DONE, "set", "k", "two", "--if-value", "one")
    index = json.loads(await expect(DONE, "set", "k\udcff", "raw"))["index"]
    displayed = [json.loads(line) for line in (await expect(DONE, "scan", "k")).splitlines()]
    assert [(item["key"], item["value"]) for item in displayed] == [("k", "two"), ("k\udcff", "raw")]
    await expect(DONE, "delete", "k")
    await expect(ABSENT, "delete", "k")
    watched = await expect(DONE, "watch", "--from-index", str(index), "--count", "2")
    assert [json.loads(line)["kind"] for line in watched.splitlines()] == ["set", "delete"]
    await expect(USAGE, "set", "", "v")
    await expect(USAGE, "set", "k", "v", "--ttl-ms", "-1")
    await expect(REJECTED, "add-node", "n2", cluster.nodes[1].address)
    await expect(REJECTED, "remove-node", "nobody")
    number = await expect(DONE, "keep-lease", "mine", "60000")
    await expect(DONE, "set", "leased", "v", "--lease", "mine")
    await expect(ABSENT, "set", "leased", "v", "--lease", "other")
    assert await expect(DONE, "keep-lease", "mine", "60000") == number
    await expect(DONE, "end-lease", "mine")
    await expect(ABSENT, "end-lease", "mine")
    await expect(ABSENT, "get", "leased")
    await expect(DONE, "ping")
    await expect(DONE, "transfer", "n3")
    await expect(DONE, "remove-node", "n2")
    await expect(DONE, "add-learner", "n2", cluster.nodes[1].address)
    info = json.loads(await expect(DONE, "info"))
    assert info["leader_id"] == info["id"] > 0
    assert info["term"] > 0
    assert info["applied"] > index
    assert [(peer["name"], peer["voter"]) for peer in info["peers"]] == [
        ("n1", True),
        ("n3", True),
        ("n2", False),
    ]
    await expect(DONE, "promote", "n2")
    assert all(peer["voter"] for peer in json.loads(await expect(DONE, "info"))["peers"])
    nowhere = ("--endpoints", free_address(), "--timeout-s", "0.5")
    for call in (("get", "k"), ("set", "k", "v"), ("ping",), ("info",), ("transfer",)):
        code, _, problems = await command(*call, *nowhere)
        assert (code, len(problems)) == (UNAVAILABLE, 1), (call, problems)


async def test_client_can_run_many_concurrent_calls_on_one_connection(tmp_path: Path) -> None:
    """A client can run many calls concurrently on one connection.

    A client sends no cluster ID, but the server must not apply the strict limits that are meant for peers of
    unknown clusters.
    """
    address = free_address()
    node = KvNode(HostConfig(name="n1", address=address, listen=address, data_dir=tmp_path / "log"))
    await node.start(bootstrap=True)
    try:
        request = Request(info=AskInfo()).SerializeToString()
        # Avoid grpcio's client, which would transparently retry rejected calls.
        channel = Channel(address, None, ConnectionLimits(), 1 << 20)
        await channel.call_unary(CALL, request)
        async with asyncio.timeout(HANG_TIMEOUT_S):
            responses = await asyncio.gather(*(channel.call_unary(CALL, request) for _ in range(300)))
        channel.close()
        assert {Response.FromString(response).info.name for response in responses} == {"n1"}
    finally:
        await node.stop()


@pytest.mark.essential
async def test_write_retried_on_a_new_leader_is_applied_once(cluster: KvCluster) -> None:
    async with KvClient(cluster.endpoints, timeout_s=HANG_TIMEOUT_S) as client:
        first = await client.set(b"k", b"1", request_id=b"the first")
        await client.set(b"k", b"2", request_id=b"the second")
        await (await cluster.wait_for_leader()).kill()
        assert await client.set(b"k", b"1", request_id=b"the first") == first
        assert (await client.get(b"k")).value == b"2"
        with pytest.raises(BadRequest, match="value"):
            await client.set(b"k", b"v" * (2 << 20))


async def test_watch_delivers_every_change_once_and_in_order_when_nodes_die(cluster: KvCluster) -> None:
    expected = [b"%d" % number for number in range(60)]

    async def watched() -> list[bytes]:
        found = []
        async with KvClient(cluster.endpoints) as watcher:
            async for change in watcher.watch(b"w/", 1):
                found.append(change.value)
                if len(found) == len(expected):
                    break
        return found

    watching = asyncio.create_task(watched())
    async with KvClient(cluster.endpoints, timeout_s=HANG_TIMEOUT_S) as client:
        for number, value in enumerate(expected):
            await client.set(b"w/%d" % (number % 3), value)
            if number % 20 == 10:
                node = cluster.nodes[number // 20]
                await node.kill()
                await node.start()
    async with asyncio.timeout(HANG_TIMEOUT_S):
        assert await watching == expected


async def test_watch_fails_over_when_its_node_is_removed(cluster: KvCluster) -> None:
    _, removed, other = cluster.nodes
    seen = []

    async def watched() -> None:
        async with KvClient([removed.address, other.address]) as watcher:
            async for change in watcher.watch(from_index=1):
                seen.append(change.key)
                if change.key == b"after":
                    return

    watching = asyncio.create_task(watched())
    async with KvClient(cluster.endpoints, timeout_s=HANG_TIMEOUT_S) as client:
        await client.set(b"before", b"v")
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not seen:
                await asyncio.sleep(0.01)
        await client.change("remove-node", removed.name)
        await client.set(b"after", b"v")
    async with asyncio.timeout(HANG_TIMEOUT_S):
        await watching
    assert seen == [b"before", b"after"]


async def test_nodes_join_by_snapshot_across_both_table_types(nodes: list[NodeProcess]) -> None:
    """A node can join from the snapshot of a node that uses the other kind of storage.

    The first and third nodes store their state in RocksDB, and the second node stores its state in memory.
    """
    for number, node in enumerate(nodes):
        await node.start(bootstrap=number == 0)
    async with KvClient([nodes[0].address], timeout_s=HANG_TIMEOUT_S) as client:
        for newcomer, leader in zip(nodes[1:], nodes, strict=False):
            for number in range(150):
                await client.set(b"%s/%d" % (leader.name.encode(), number), b"v%d" % number)
            await until_logged(leader, "log_compacted")
            await client.change("add-node", newcomer.name, newcomer.address)
            await until_logged(newcomer, "snapshot_installed")
            await client.change("transfer", newcomer.name)
    states = []
    for node in nodes:
        async with KvClient([node.address], timeout_s=HANG_TIMEOUT_S) as client:
            states.append((await client.scan(b"", 1_000)).items)
    assert len(states[0]) == 300
    assert states[0] == states[1] == states[2]


async def until_logged(node: NodeProcess, event: str) -> None:
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while event not in (node.directory / "log.txt").read_text():
            await asyncio.sleep(0.05)


async def test_node_without_a_cluster_is_unavailable(
    nodes: list[NodeProcess], monkeypatch: pytest.MonkeyPatch
) -> None:
    # Leave no time for retries. A write whose last attempt is cut off by the deadline has an unknown outcome.
    monkeypatch.setattr("raftcore.kv.client._PAUSE_S", HANG_TIMEOUT_S)
    await nodes[0].start()
    async with KvClient([nodes[0].address], timeout_s=HANG_TIMEOUT_S, attempt_s=60) as client:
        for call in (client.get(b"k", stale=True), client.get(b"k"), client.set(b"k", b"v")):
            with pytest.raises(Unavailable):
                await call
        assert (await client.info(nodes[0].address)).id == 0


async def test_node_stops_cleanly_on_sigterm_and_reports_an_address_in_use(
    cluster: KvCluster, tmp_path: Path
) -> None:
    leader = await cluster.wait_for_leader()
    other = NodeProcess("n4", tmp_path / "n4", leader.address, [])
    with pytest.raises(AssertionError, match="did not start"):
        await other.start(bootstrap=True)
    assert await other.process.wait() == FAILED
    assert leader.address in other.log_end().splitlines()[-1]
    leader.process.terminate()
    assert await asyncio.wait_for(leader.process.wait(), HANG_TIMEOUT_S) == DONE
    async with KvClient(cluster.endpoints, timeout_s=HANG_TIMEOUT_S) as client:
        await client.set(b"k", b"v")
    await leader.start()
    async with KvClient([leader.address], timeout_s=HANG_TIMEOUT_S) as client:
        assert (await client.get(b"k")).value == b"v"
