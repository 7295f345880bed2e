"""Compares raftcore's key-value store with etcd. Each runs as three processes with fsync enabled.

The benchmark reports:

- Rounds per second inside the leader's process, with one proposal in flight. A round appends an entry, makes
  it durable on a quorum, commits it and applies it.
- Entries per second inside the leader's process, with thousands of proposals in flight.
- Writes per second and their latency over gRPC, from 1, 16 and 256 callers.
- The time from killing the leader to the next acknowledged write.
- The time to restart a node with a large state, and to transfer that state to a new node.

etcd cannot accept proposals from inside its process, so the first two have no ratio.
"""

import argparse
import asyncio
import itertools
import logging
import secrets
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

import grpc
import structlog
import uvloop

from benchmarks.support import etcd, http2
from benchmarks.support.load import Measurement, run_closed_loop
from benchmarks.support.report import Report, describe_latencies, print_environment
from benchmarks.support.workload import UNIQUE_ID, repeat_with_fresh_ids
from raftcore.core.config import CoreConfig
from raftcore.core.errors import OutcomeUnknown, RaftError
from raftcore.host.config import HostConfig
from raftcore.kv._pb.kv_pb2 import Command, Request, Set
from raftcore.kv.client import KvClient
from raftcore.kv.errors import KvError
from raftcore.kv.node import CALL, KvNode
from tests.ports import free_address

VALUE: Final = b"x" * 250
CALLERS: Final = (1, 16, 256)
BATCH: Final = 128
IN_FLIGHT: Final = 16
"""The number of batches in flight."""
_ELECTION_TIMEOUT_US: Final = 3_000_000
"""A long timeout, because the load shares the leader's process and can delay its heartbeats."""
_CHUNK: Final = 512 << 10
_ATTEMPT_TIMEOUT_S: Final = 0.2
_RAFTCORE: Final = "raftcore"
_ETCD: Final = "etcd"


class Node:
    """One ``raftcore.kv serve`` process."""

    def __init__(self, name: str, directory: Path) -> None:
        self.name = name
        self.address = free_address()
        self._directory = directory / name
        self._process: asyncio.subprocess.Process

    async def start(self, *, bootstrap: bool = False, election_timeout_ms: int = 1000) -> None:
        self._directory.mkdir(exist_ok=True)
        with (self._directory / "log.txt").open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "raftcore.kv", "serve", "--name", self.name),
                *("--address", self.address, "--data-dir", str(self._directory)),
                *("--sync-interval-s", "5", "--election-timeout-ms", str(election_timeout_ms)),
                *(("--bootstrap",) if bootstrap else ()),
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
            )
        assert self._process.stdout is not None
        line = await asyncio.wait_for(self._process.stdout.readline(), 120)
        assert line.startswith(b"ready"), f"{self.name} did not start: see {self._directory}/log.txt"

    async def kill(self) -> None:
        if self._process.returncode is None:
            self._process.kill()
        await self._process.wait()


async def start_nodes(directory: Path) -> list[Node]:
    nodes = [Node(f"n{number}", directory) for number in (1, 2, 3)]
    await asyncio.gather(*(node.start(bootstrap=node is nodes[0]) for node in nodes))
    async with KvClient([nodes[0].address], timeout_s=30) as client:
        for node in nodes[1:]:
            await client.change("add-node", node.name, node.address)
    return nodes


async def find_leader(nodes: Sequence[Node]) -> Node:
    async with asyncio.timeout(30):
        while True:
            for node in nodes:
                async with KvClient([node.address], timeout_s=0.5) as client:
                    try:
                        info = await client.info(node.address)
                    except KvError, OutcomeUnknown:
                        continue
                if info.id and info.id == info.leader_id:
                    return node
            await asyncio.sleep(0.05)


def _record(report: Report, load: str, system: str, result: Measurement) -> None:
    report.record(load, system, {"Writes per second": result.per_second})
    report.record(load, system, describe_latencies("Latency", result.latencies_s, 50, 99))
    print(f"{system:<10} {load:<48} {result}", flush=True)


def _record_failovers(report: Report, system: str, durations_s: list[float]) -> None:
    figures = describe_latencies("First write", durations_s, 50, 100)
    report.record("Failover", system, figures)
    print(f"{system:<10} Failover: {figures}", flush=True)


async def run_loads(
    report: Report, system: str, address: str, path: str, bodies: Iterator[bytes], seconds: float
) -> None:
    for callers in CALLERS:
        result = await http2.run_unary_load(address, path, bodies, callers=callers, seconds=seconds)
        _record(report, f"Concurrent callers over gRPC: {callers}", system, result)


async def measure_in_process(report: Report, directory: Path, seconds: float) -> None:
    """Measure rounds and entries per second, with the leader in this process and two external followers."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    address = free_address()
    leader = KvNode(
        HostConfig(
            name="n0",
            address=address,
            listen=address,
            data_dir=directory / "n0" / "log",
            core=CoreConfig(
                election_timeout_us=_ELECTION_TIMEOUT_US, heartbeat_interval_us=_ELECTION_TIMEOUT_US // 20
            ),
        )
    )
    followers = [Node(name, directory) for name in ("f1", "f2")]
    await asyncio.gather(
        leader.start(bootstrap=True),
        *(node.start(election_timeout_ms=_ELECTION_TIMEOUT_US // 1000) for node in followers),
    )
    try:
        async with KvClient([address], timeout_s=30) as client:
            for node in followers:
                await client.change("add-node", node.name, node.address)
        command = Command(set=Set(key=b"k", value=VALUE)).SerializeToString()
        host = leader.host

        async def round_trip() -> int:
            await host.apply(command, 10.0)
            return 1

        async def batch() -> int:
            results = asyncio.get_running_loop().create_future()
            left = BATCH

            def done(result: bytes | RaftError) -> None:
                nonlocal left
                left -= 1
                if isinstance(result, RaftError) and not results.done():
                    results.set_exception(result)
                elif not left and not results.done():
                    results.set_result(None)

            for _number in range(BATCH):
                host.propose(command, done)
            await results
            return BATCH

        rounds = await run_closed_loop(round_trip, callers=1, seconds=seconds)
        _record(report, "Inside the leader, one entry in flight", _RAFTCORE, rounds)
        entries = await run_closed_loop(batch, callers=IN_FLIGHT, seconds=seconds)
        _record(report, f"Inside the leader, {IN_FLIGHT * BATCH:,} entries in flight", _RAFTCORE, entries)
    finally:
        await leader.stop()
        for node in followers:
            await node.kill()


async def time_first_write_s(
    write: Callable[[], Awaitable[object]], errors: tuple[type[Exception], ...]
) -> float:
    """Retry `write` until it is acknowledged, and return the elapsed seconds."""
    started_s = time.perf_counter()
    async with asyncio.timeout(60):
        while True:
            try:
                await write()
            except errors:
                await asyncio.sleep(0.005)
            else:
                return time.perf_counter() - started_s


async def time_failovers(nodes: list[Node], kills: int) -> list[float]:
    durations_s = []
    for _ in range(kills):
        leader = await find_leader(nodes)
        others = [node.address for node in nodes if node is not leader]
        await leader.kill()
        async with KvClient(others, timeout_s=_ATTEMPT_TIMEOUT_S, attempt_s=_ATTEMPT_TIMEOUT_S) as client:
            durations_s.append(
                await time_first_write_s(lambda: client.set(b"failover", b"1"), (KvError, OutcomeUnknown))
            )
        await leader.start()
        await asyncio.sleep(0.5)
    return durations_s


async def measure_large_state(nodes: list[Node], directory: Path, megabytes: int) -> None:
    """Fill the state, and then time the restart of a node and the snapshot transfer to a new node."""
    leader = await find_leader(nodes)
    value, numbers = secrets.token_bytes(_CHUNK), itertools.count()
    total = megabytes * (1 << 20) // _CHUNK
    async with KvClient([leader.address], timeout_s=60, attempt_s=60) as client:

        async def fill() -> None:
            while (number := next(numbers)) < total:
                await client.set(b"large/%06d" % number, value)

        started_s = time.perf_counter()
        await asyncio.gather(*(fill() for _ in range(8)))
        elapsed_s = time.perf_counter() - started_s
        print(f"{megabytes} MB written in values of 512 KiB: {megabytes / elapsed_s:.0f} MB/s", flush=True)
        await asyncio.sleep(12)
        follower = next(node for node in nodes if node is not leader)
        await follower.kill()
        started_s = time.perf_counter()
        await follower.start()
        async with KvClient([follower.address], timeout_s=30) as restarted:
            assert await restarted.get(b"large/000000", stale=True) is not None
        print(
            f"restart with {megabytes} MB of state: {time.perf_counter() - started_s:.2f} s to serve",
            flush=True,
        )
        new_node = Node("n4", directory)
        await new_node.start()
        started_s = time.perf_counter()
        await client.change("add-node", new_node.name, new_node.address)
        async with KvClient([new_node.address], timeout_s=30) as joined:
            while await joined.get(b"large/%06d" % (total - 1), stale=True) is None:
                await asyncio.sleep(0.01)
        elapsed_s = time.perf_counter() - started_s
        print(
            f"a new node has {megabytes} MB after {elapsed_s:.1f} s: {megabytes / elapsed_s:.0f} MB/s",
            flush=True,
        )
        await new_node.kill()


async def measure_raftcore(
    report: Report, directory: Path, seconds: float, kills: int, megabytes: int
) -> None:
    nodes = await start_nodes(directory)
    try:
        leader = await find_leader(nodes)
        bodies = repeat_with_fresh_ids(
            Request(
                write=Command(request_id=UNIQUE_ID.encode(), set=Set(key=b"k%04d" % n, value=VALUE))
            ).SerializeToString()
            for n in range(1000)
        )
        await run_loads(report, _RAFTCORE, leader.address, CALL, bodies, seconds)
        _record_failovers(report, _RAFTCORE, await time_failovers(nodes, kills))
        if megabytes:
            await measure_large_state(nodes, directory, megabytes)
    finally:
        for node in nodes:
            await node.kill()


async def time_etcd_failovers(servers: etcd.EtcdCluster, kills: int) -> list[float]:
    durations_s = []
    for _ in range(kills):
        leader = await servers.find_leader()
        others = [endpoint for number, endpoint in enumerate(servers.endpoints) if number != leader]
        servers.kill(leader)
        channels = [grpc.aio.insecure_channel(endpoint) for endpoint in others]
        puts = itertools.cycle([channel.unary_unary(etcd.PUT) for channel in channels])

        async def put(puts: Iterator[Callable[..., Awaitable[bytes]]] = puts) -> None:
            await next(puts)(etcd.encode_put(b"failover", b"1"), timeout=_ATTEMPT_TIMEOUT_S)

        durations_s.append(await time_first_write_s(put, (grpc.aio.AioRpcError,)))
        for channel in channels:
            await channel.close()
        servers.start(leader)
        await asyncio.sleep(1.5)
    return durations_s


async def measure_etcd(report: Report, directory: Path, seconds: float, kills: int) -> None:
    with etcd.EtcdCluster(directory) as servers:
        address = servers.endpoints[await servers.find_leader()]
        bodies = repeat_with_fresh_ids(etcd.encode_put(b"k%04d" % n, VALUE) for n in range(1000))
        await run_loads(report, _ETCD, address, etcd.PUT, bodies, seconds)
        _record_failovers(report, _ETCD, await time_etcd_failovers(servers, kills))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--seconds", type=float, default=5.0, help="duration of each load (default: 5)")
    add("--kills", type=int, default=10, help="kills of the leader in each pass (default: 10)")
    add("--state-mb", type=int, default=1000, help="size of the large state, or 0 for none (default: 1000)")
    add("--passes", type=int, default=3, help="number of passes (default: 3)")
    add("--json", type=Path, metavar="FILE", help="file to which all samples are written")
    options = parser.parse_args()

    has_etcd = etcd.is_installed()
    print_environment(*([(etcd.PROGRAM, "--version")] if has_etcd else []))
    if not has_etcd:
        print("Skipping etcd, because it is not installed. Install it, or run `make rivals`.")

    report = Report()
    for _ in range(options.passes):
        with tempfile.TemporaryDirectory(prefix="z4-bench-") as name:
            directory = Path(name)
            uvloop.run(measure_in_process(report, directory, options.seconds))
            uvloop.run(measure_raftcore(report, directory, options.seconds, options.kills, options.state_mb))
            if has_etcd:
                uvloop.run(measure_etcd(report, directory, options.seconds, options.kills))
    report.save(options.json)
    report.print_summary(_ETCD)


if __name__ == "__main__":
    main()
