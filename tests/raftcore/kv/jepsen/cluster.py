"""A cluster of raftcore.kv processes, on loopback or in separate network namespaces."""

import asyncio
import contextlib
import os
import signal
import sys
from pathlib import Path

from raftcore.core.errors import OutcomeUnknown
from raftcore.kv._pb.kv_pb2 import Info
from raftcore.kv.client import KvClient
from raftcore.kv.errors import KvError, MembershipRejected
from tests.ports import free_address
from tests.waiting import EXPIRING_TIMEOUT_S, HANG_TIMEOUT_S

ROOT = Path(__file__).resolve().parents[4]
STABLE_TIMEOUT_MS = 2_000
"""The default election timeout. A pause of a busy machine must not fail a membership change or a transfer."""


class NodeProcess:
    """A server process that can be started, paused and killed. Its data survives restarts."""

    def __init__(self, name: str, directory: Path, address: str, prefix: list[str]) -> None:
        self.election_timeout_ms = STABLE_TIMEOUT_MS
        self.name = name
        self.directory = directory
        self.address = address
        self.process: asyncio.subprocess.Process | None = None
        self.paused = False
        self._prefix = prefix
        self._in_memory = int(name[1:]) % 2 == 0

    @property
    def alive(self) -> bool:
        return self.process is not None and self.process.returncode is None

    async def start(self, bootstrap: bool = False) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        with (self.directory / "log.txt").open("ab") as log:
            self.process = await asyncio.create_subprocess_exec(
                *self._prefix,
                sys.executable,
                *("-m", "raftcore.kv", "serve"),
                *("--name", self.name),
                *("--address", self.address),
                *("--data-dir", str(self.directory)),
                *("--election-timeout-ms", str(self.election_timeout_ms)),
                # Compact the log early, so that a new or lagging node needs a snapshot.
                *("--sync-interval-s", "0.5", "--trailing-entries", "50"),
                *(["--bootstrap"] if bootstrap else []),
                # Even-numbered nodes use the in-memory table, so that the tests cover both implementations.
                *(["--in-memory"] if self._in_memory else []),
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                env={**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), *sys.path])},
            )
        line = await asyncio.wait_for(self.process.stdout.readline(), HANG_TIMEOUT_S)
        assert line.startswith(b"ready"), f"{self.name} did not start: {self.log_end()}"

    async def kill(self) -> None:
        if self.process is not None:
            if self.alive:
                self.process.kill()
            await self.process.wait()
        self.paused = False

    def pause(self) -> None:
        self.paused = True
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.paused = False
        if self.alive:
            self.process.send_signal(signal.SIGCONT)

    def log_end(self) -> str:
        return (self.directory / "log.txt").read_text(errors="replace")[-2000:]


class KvCluster:
    """A cluster of ``size`` nodes. The first node bootstraps it, and the others are added."""

    def __init__(
        self,
        directory: Path,
        size: int,
        network: Network | None = None,
        *,
        election_timeout_ms: int = STABLE_TIMEOUT_MS,
    ) -> None:
        self.network = network
        self.nodes = []
        for number in range(1, size + 1):
            name = f"n{number}"
            if network is None:
                address, prefix = free_address(), []
            else:
                host = network.host(number)
                address, prefix = f"{host}:7400", network.prefix(number)
            node = NodeProcess(name, directory / name, address, prefix)
            node.election_timeout_ms = election_timeout_ms
            self.nodes.append(node)

    @property
    def endpoints(self) -> list[str]:
        return [node.address for node in self.nodes]

    async def start(self) -> None:
        first, *others = self.nodes
        await asyncio.gather(first.start(bootstrap=True), *(node.start() for node in others))
        async with KvClient([first.address], timeout_s=HANG_TIMEOUT_S) as client:
            for node in others:
                await client.change("add-node", node.name, node.address)

    async def stop(self) -> None:
        for node in self.nodes:
            node.resume()
            await node.kill()

    async def info(self, node: NodeProcess) -> Info | None:
        """Return the node's view of the cluster, or None if it does not respond."""
        async with KvClient([node.address], timeout_s=0.5) as client:
            try:
                return await client.info(node.address)
            except KvError, OutcomeUnknown:
                return None

    async def leader(self) -> NodeProcess | None:
        """Return the node that reports itself as leader with the highest term, or None."""
        infos = await asyncio.gather(*(self.info(node) for node in self.nodes))
        leaders = [
            (info.term, number)
            for number, info in enumerate(infos)
            if info is not None and info.id and info.id == info.leader_id
        ]
        return self.nodes[max(leaders)[1]] if leaders else None

    async def wait_for_leader(self) -> NodeProcess:
        """Wait until a node reports itself as the leader, and return it."""
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while (leader := await self.leader()) is None:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        return leader

    async def transfer(self, name: str) -> None:
        async with KvClient(self.endpoints, timeout_s=EXPIRING_TIMEOUT_S) as client:
            with contextlib.suppress(KvError, OutcomeUnknown):
                await client.change("transfer", name)

    async def remove(self, name: str) -> None:
        async with KvClient(self.endpoints, timeout_s=EXPIRING_TIMEOUT_S) as client:
            with contextlib.suppress(KvError, OutcomeUnknown):
                await client.change("remove-node", name)

    async def add(self, node: NodeProcess, timeout_s: float) -> bool:
        """Try to add ``node`` as a voter. Return True if it was added or is already a member."""
        async with KvClient(self.endpoints, timeout_s=timeout_s) as client:
            try:
                await client.change("add-node", node.name, node.address)
            except MembershipRejected as error:
                return "already a member" in str(error)
            except KvError, OutcomeUnknown:
                return False
        return True

    async def heal(self) -> None:
        """Remove all faults, and wait until every node is a running, reachable voter."""
        if self.network is not None:
            await self.network.heal()
        for node in self.nodes:
            node.resume()
            if not node.alive:
                await node.start()
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not await self._whole():
                await asyncio.sleep(0.1)

    async def _whole(self) -> bool:
        leader = await self.leader()
        info = None if leader is None else await self.info(leader)
        if info is None:
            return False
        voters = {peer.name for peer in info.peers if peer.voter}
        listening = {peer.name for peer in info.peers} - voters
        for name in listening:
            await self.remove(name)
        for node in self.nodes:
            if node.name not in voters:
                await self.add(node, 10)
                return False
        return True


ISOLATED = [
    *("unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"),
    *("sh", "-c", 'mount -t tmpfs tmpfs /run && ip link set lo up && exec "$@"', "sh"),
]
"""The prefix of a command that gets its own network, processes and ``/run/netns``. It requires root."""


class Network:
    """A bridge with one network namespace per node. Partitions use blackhole routes.

    The process must run under `ISOLATED`. The bridge then disappears with it, and other tests do not see
    the interfaces change, which makes Chromium abort its requests.
    """

    def __init__(self, size: int) -> None:
        self.size = size
        self._cuts: set[tuple[int, int]] = set()

    def host(self, number: int) -> str:
        return f"10.200.0.{number}"

    def prefix(self, number: int) -> list[str]:
        """Return the command prefix that execs a program in the namespace of node ``number``."""
        return ["ip", "netns", "exec", self._name(number)]

    async def start(self) -> None:
        """Create the bridge and the namespaces."""
        await _ip("link", "add", "switch", "type", "bridge")
        await _ip("addr", "add", f"{self.host(254)}/24", "dev", "switch")
        await _ip("link", "set", "switch", "up")
        for number in range(1, self.size + 1):
            name = self._name(number)
            await _ip("netns", "add", name)
            await _ip("link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", name)
            await _ip("link", "set", name, "master", "switch", "up")
            await _ip("-n", name, "addr", "add", f"{self.host(number)}/24", "dev", "eth0")
            await _ip("-n", name, "link", "set", "eth0", "up")
            await _ip("-n", name, "link", "set", "lo", "up")

    async def cut(self, source: int, target: int) -> None:
        """Drop all packets from node ``source`` to node ``target``."""
        if (source, target) not in self._cuts:
            self._cuts.add((source, target))
            await _ip("-n", self._name(source), "route", "add", "blackhole", f"{self.host(target)}/32")

    async def heal(self) -> None:
        for source, target in self._cuts:
            await _ip("-n", self._name(source), "route", "del", "blackhole", f"{self.host(target)}/32")
        self._cuts.clear()

    def _name(self, number: int) -> str:
        return f"node{number}"


async def _ip(*arguments: str) -> None:
    process = await asyncio.create_subprocess_exec("ip", *arguments, stderr=asyncio.subprocess.PIPE)
    _, problem = await process.communicate()
    assert process.returncode == 0, f"ip {' '.join(arguments)}: {problem.decode()}"
