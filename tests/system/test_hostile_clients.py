"""Tests that hostile clients cannot exhaust the memory of a real peer with TLS and an access file."""

import asyncio
import re
import socket
import ssl
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from http.client import HTTPSConnection
from itertools import count
from pathlib import Path

import grpc
import pytest

from tests.system.support.memory_attacks import Attack, Attacker, build_attacks, watch_health
from tests.system.support.peers import children_of
from tests.waiting import HANG_TIMEOUT_S
from z4sql.access.certificates import create_certificates
from z4sql.access.users import new_token, token_hash
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.proto import z4_pb2 as pb

pytestmark = [
    pytest.mark.system,
    pytest.mark.expensive,
    pytest.mark.skipif(sys.platform != "linux", reason="the memory of a process is read from /proc"),
]

TOKEN, HOSTILE_TOKEN = new_token(), new_token()
MAX_GROWTH_MB = 300
"""The documented total of a port, with a margin for the allocator."""
MAX_GROWTH_WITH_TOKEN_MB = 650
CONCURRENT_ATTACKERS = 40
PATIENCE_S = 0.5
"""How long an attacker waits for the peer to read its data before the next one connects."""
HOLD_S = 3.0
"""How long the last connections of a flood stay open, so that the peer reads their data."""
SLOW_FLOOD_PER_S = 150
POOL_SIZE = 300


@dataclass(frozen=True)
class Target:
    cluster: LocalCluster
    peer: PeerProcess
    certificates: Path

    def create_tls_context(self) -> ssl.SSLContext:
        """Return a context with a certificate that the peer port accepts too."""
        context = ssl.create_default_context(cafile=self.certificates / "ca.crt")
        context.load_cert_chain(self.certificates / "peer1.crt", self.certificates / "peer1.key")
        return context

    def find_console_script(self) -> bytes:
        tls = self.create_tls_context()
        page = HTTPSConnection("localhost", self.peer.ports.service, timeout=HANG_TIMEOUT_S, context=tls)
        with closing(page):
            page.request("GET", "/")
            directory = re.search(rb'console/[^/"]+/', page.getresponse().read())
        assert directory is not None
        return b"/" + directory[0] + b"codemirror.js"


@pytest.fixture
def target(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Target]:
    certificates, access = tmp_path / "certificates", tmp_path / "access.toml"
    create_certificates(certificates, ["peer1"], ["localhost", "127.0.0.1"])
    access.write_text(f"""
peer_token = "{"p" * 40}"
[users.application]
roles = ["produce"]
tokens = ["{token_hash(TOKEN).hex()}"]
[users.hostile]
roles = ["read"]
tokens = ["{token_hash(HOSTILE_TOKEN).hex()}"]
""")

    with LocalCluster(tmp_path, free_ports(1), sql="SQL" in request.node.name) as cluster:
        [peer] = cluster.peers
        peer.environment |= {
            "Z4_ACCESS_FILE": str(access),
            "Z4_TLS_CERT_FILE": str(certificates / "peer1.crt"),
            "Z4_TLS_KEY_FILE": str(certificates / "peer1.key"),
            "Z4_TLS_CA_FILE": str(certificates / "ca.crt"),
        }
        peer.start()
        cluster.wait_ready()
        yield Target(cluster, peer, certificates)
    assert "Traceback" not in peer.log.read_text()


def read_memory_mb(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.split("VmRSS:")[1].split()[0]) * 1024 / 1e6


async def measure_growth_mb(target: Target, attack: Attack, connections: int, *, is_flood: bool) -> float:
    """Return the peak growth of the attacked process, and assert that another client's creates succeed.

    A flood does not wait until the peer has read the data of each connection.
    """
    pid = target.peer.pid
    assert pid is not None
    if attack.port == "sql":
        target.cluster.wait_sql(target.peer)
        pid = max(children_of(pid), key=read_memory_mb)

    port, tls = getattr(target.peer.ports, attack.port), target.create_tls_context()
    slots = asyncio.Semaphore(CONCURRENT_ATTACKERS)
    running: list[asyncio.Task[None]] = []

    async def connect() -> None:
        async with slots:
            attacker = Attacker(attack, port, tls)
            running.append(asyncio.create_task(attacker.run()))
            with suppress(TimeoutError):
                await asyncio.wait_for(attacker.is_done.wait(), PATIENCE_S if is_flood else HANG_TIMEOUT_S)

    async def run_attack() -> None:
        await asyncio.gather(*(connect() for _ in range(connections)))
        await asyncio.sleep(HOLD_S)

    credentials = grpc.ssl_channel_credentials((target.certificates / "ca.crt").read_bytes())
    task = pb.CreateTaskRequest(namespace="a", tts_seconds=60).SerializeToString()
    metadata = (("authorization", f"Bearer {TOKEN}"),)
    with grpc.secure_channel(target.peer.service_address, credentials) as channel:
        create = partial(
            channel.unary_unary("/z4.Collection/CreateTask"), task, metadata=metadata, timeout=HANG_TIMEOUT_S
        )
        await asyncio.to_thread(create)
        before_mb = peak_mb = read_memory_mb(pid)

        attacking = asyncio.create_task(run_attack())
        try:
            while not attacking.done():
                await asyncio.to_thread(create)
                await asyncio.wait([attacking], timeout=0.02)
                peak_mb = max(peak_mb, read_memory_mb(pid))
            attacking.result()
        finally:
            for each in (attacking, *running):
                each.cancel()
            await asyncio.gather(attacking, *running, return_exceptions=True)

    print(f"the process grew by {peak_mb - before_mb:.0f} MB")
    return peak_mb - before_mb


async def test_repeated_headers_without_a_token_take_bounded_memory(target: Target) -> None:
    growth_mb = await measure_growth_mb(target, Attack(watch_health(440)), 100, is_flood=False)
    assert 50 < growth_mb < MAX_GROWTH_MB


async def test_repeated_headers_with_a_token_take_bounded_memory(target: Target) -> None:
    authorization = (b"authorization", f"Bearer {HOSTILE_TOKEN}".encode())
    attack = Attack(watch_health(1_000, authorization))
    growth_mb = await measure_growth_mb(target, attack, 100, is_flood=False)
    assert 50 < growth_mb < MAX_GROWTH_WITH_TOKEN_MB


@pytest.mark.scenario
@pytest.mark.parametrize("name", build_attacks(b"/"))
async def test_flood_without_a_token_takes_bounded_memory(target: Target, name: str) -> None:
    """Run this with ``-s`` to measure the totals that ``limits.md`` gives."""
    attack = build_attacks(target.find_console_script())[name]
    assert await measure_growth_mb(target, attack, 1_000, is_flood=True) < MAX_GROWTH_MB


async def flood_slowly(port: int, addresses: int, has_filled_port: asyncio.Event) -> None:
    """Keep opening connections that send one byte, from `addresses` loopback addresses."""
    sockets: deque[socket.socket] = deque()
    started_s = time.monotonic()
    try:
        for number in count():
            source = (f"127.0.0.{1 + number % addresses}", 0)
            sockets.append(socket.create_connection(("127.0.0.1", port), HANG_TIMEOUT_S, source))
            with suppress(ConnectionError):
                sockets[-1].send(b"\x16")

            # The peer has closed the oldest connection by now, because fewer fit in its budget.
            if len(sockets) > 400:
                sockets.popleft().close()
                has_filled_port.set()
            await asyncio.sleep(started_s + number / SLOW_FLOOD_PER_S - time.monotonic())
    finally:
        for each in sockets:
            each.close()


async def request_with_reconnects(port: int, tls: ssl.SSLContext) -> int:
    """Send a request with a token over a new connection until it is served. Return the number of attempts."""
    request = f"GET / HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {TOKEN}\r\n\r\n".encode()
    attempts = 0
    while True:
        attempts += 1
        with suppress(OSError, asyncio.IncompleteReadError):
            reader, writer = await asyncio.open_connection(
                "127.0.0.1", port, ssl=tls, server_hostname="localhost"
            )
            try:
                writer.write(request)
                assert await reader.readexactly(12) == b"HTTP/1.1 200"
                return attempts
            finally:
                writer.transport.abort()
        await asyncio.sleep(0.1)


@pytest.mark.scenario
@pytest.mark.parametrize("addresses", [1, 100])
@pytest.mark.parametrize("name", ["repeated headers", "unfinished handshake", "receive buffers"])
async def test_honest_clients_connect_during_a_slow_flood_and_a_memory_attack(
    target: Target, name: str, addresses: int
) -> None:
    """Run this with ``-s`` to measure how long the clients wait."""
    port = target.peer.ports.service
    tls = target.create_tls_context()

    async def connect(clients: int) -> None:
        started_s = time.monotonic()
        async with asyncio.timeout(HANG_TIMEOUT_S):
            attempts = await asyncio.gather(*(request_with_reconnects(port, tls) for _ in range(clients)))
        print(f"{clients} clients needed {sum(attempts)} attempts and {time.monotonic() - started_s:.1f} s")

    has_filled_port = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        flood = group.create_task(flood_slowly(port, addresses, has_filled_port))
        await has_filled_port.wait()
        for clients in (1, 10, POOL_SIZE):
            await connect(clients)

        attack = group.create_task(measure_growth_mb(target, build_attacks(b"/")[name], 300, is_flood=True))
        for clients in (1, 10, POOL_SIZE):
            await connect(clients)
        assert await attack < MAX_GROWTH_MB
        flood.cancel()
