"""Compares durable creates on three z4 peers with puts on three etcd servers.

Both systems get the same load client, batch size and data, and every write has a new key. The exception is
the load of `Client.create`, in which z4 has its real client. Each pass starts new clusters, one at a time, so
that neither system's background work slows the other. Every acknowledged task is counted again through SQL.
"""

import argparse
import asyncio
import tempfile
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import uvloop

from benchmarks.support import etcd, http2
from benchmarks.support.blocking_load import GrpcCaller, HttpCaller, run_blocking_load
from benchmarks.support.cluster import (
    DISTANT,
    ONE_QUERIED,
    SECURED,
    Configuration,
    add_comparison_arguments,
    list_configurations,
    start_cluster,
)
from benchmarks.support.load import Measurement, run_closed_loop
from benchmarks.support.network import leave_host_network
from benchmarks.support.one_client import run_one_client
from benchmarks.support.processes import CpuMeter
from benchmarks.support.report import Report, describe_latencies, print_environment, rotate
from benchmarks.support.security import list_credentials, open_channel
from benchmarks.support.workload import UNIQUE_ID, build_tasks, encode_value, repeat_with_fresh_ids, split
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

BATCH_SIZE = 500
_DISTINCT_TASKS = 20_000
_STREAM_WINDOW = 64


@dataclass(frozen=True)
class Load:
    """One row of the results.

    Attributes:
        name: The description of the load.
        rpc: The call that z4 receives. CreateTasks carries a request ID, as it does from the Python client.
        callers: The number of concurrent calls, or of streams.
        batch_size: The number of tasks or puts in each call.
        has_request_ids: True if each task has its own request ID.
        is_blocking: True if each caller has its own connection, which uses HTTP/1.1 for z4.
        arrivals_per_second: The mean rate of random arrivals, or 0 if the blocking callers never pause.
    """

    name: str
    rpc: Rpc
    callers: int
    batch_size: int = 1
    has_request_ids: bool = False
    is_blocking: bool = False
    arrivals_per_second: int = 0


BATCHES = Load("Batches of 500, 16 callers", Rpc.CREATE_TASKS, 16, BATCH_SIZE)
SINGLE_CREATES = Load("Single creates, 64 callers, no request IDs", Rpc.CREATE_TASK, 64)
STREAMS = Load("16 streams, against etcd's puts from 64 callers", Rpc.CREATE_TASK_STREAM, 16)
REAL_CLIENT = Load("Client.create, one caller", Rpc.CREATE_TASKS, 1)
LOADS = (
    REAL_CLIENT,
    Load("64 blocking clients", Rpc.CREATE_TASKS, 64, is_blocking=True),
    Load("Random arrivals, 300 per second", Rpc.CREATE_TASKS, 64, is_blocking=True, arrivals_per_second=300),
    Load(
        "Random arrivals, 1,000 per second", Rpc.CREATE_TASKS, 64, is_blocking=True, arrivals_per_second=1000
    ),
    Load("Single creates, one caller", Rpc.CREATE_TASK, 1),
    SINGLE_CREATES,
    Load("Single creates, 64 callers, with request IDs", Rpc.CREATE_TASK, 64, has_request_ids=True),
    Load("Python client's batches of one, 64 callers", Rpc.CREATE_TASKS, 64),
    Load("Single creates, 256 callers", Rpc.CREATE_TASK, 256),
    STREAMS,
    BATCHES,
)


def _build_creates(load: Load) -> Iterator[bytes]:
    tasks = list(build_tasks(_name_namespace(load), _DISTINCT_TASKS))
    for task in tasks if load.has_request_ids else ():
        task.request_id = UNIQUE_ID
    if load.rpc is not Rpc.CREATE_TASKS:
        return repeat_with_fresh_ids(task.SerializeToString() for task in tasks)
    return repeat_with_fresh_ids(
        pb.CreateTasksRequest(request_id=UNIQUE_ID, tasks=batch).SerializeToString()
        for batch in split(tasks, load.batch_size)
    )


def _name_namespace(load: Load) -> str:
    return f"load{LOADS.index(load)}"


def _build_puts(load: Load) -> Iterator[bytes]:
    puts = (
        etcd.encode_put(f"{task.deliver_at.ToMicroseconds()}/{UNIQUE_ID}".encode(), encode_value(task))
        for task in build_tasks("", _DISTINCT_TASKS)
    )
    if load.batch_size == 1:
        return repeat_with_fresh_ids(puts)
    return repeat_with_fresh_ids(map(etcd.encode_transaction, split(puts, load.batch_size)))


async def _run_load(
    load: Load, address: str, path: str, requests: Iterator[bytes], seconds: float
) -> Measurement:
    if load.is_blocking:
        connect = partial(GrpcCaller.connect if path == etcd.PUT else HttpCaller.connect, address, path)
        return await run_blocking_load(
            connect,
            requests,
            callers=load.callers,
            seconds=seconds,
            arrivals_per_second=load.arrivals_per_second,
        )
    if path == Rpc.CREATE_TASK_STREAM:
        return await http2.run_stream_load(
            address, path, requests, streams=load.callers, window=_STREAM_WINDOW, seconds=seconds
        )
    if load.batch_size == 1:
        return await http2.run_unary_load(address, path, requests, callers=load.callers, seconds=seconds)
    async with open_channel(address) as channel:
        method = channel.unary_unary(path)
        credentials = list_credentials()

        async def call() -> int:
            await method(next(requests), timeout=30, metadata=credentials)
            return load.batch_size

        return await run_closed_loop(call, callers=load.callers, seconds=seconds)


async def create_during_flood(address: str, seconds: float) -> tuple[Measurement, Measurement]:
    """Return the measurements of one caller, and of 32 streams that keep 256 creates each in flight."""
    return await asyncio.gather(
        http2.run_unary_load(
            address, Rpc.CREATE_TASK, _build_creates(SINGLE_CREATES), callers=1, seconds=seconds
        ),
        http2.run_stream_load(
            address, Rpc.CREATE_TASK_STREAM, _build_creates(STREAMS), streams=32, window=256, seconds=seconds
        ),
    )


def _record(report: Report, load: Load, system: str, result: Measurement, cpu_us: dict[str, float]) -> None:
    report.add(load.name, system, result.per_second, cpu_us)
    report.record(load.name, system, describe_latencies("Latency", result.latencies_s, 50, 99))
    print(f"{system:<22} {load.name:<48} {result}", flush=True)


def _measure_z4(report: Report, system: Configuration, loads: list[Load], seconds: float) -> None:
    with start_cluster(
        system.queried, system.release, is_secured=system.is_secured, is_distant=system.is_distant
    ) as cluster:
        for load in loads:
            with cluster.run_dashboards() if system.has_dashboard else nullcontext():
                if load is REAL_CLIENT:
                    cluster.cpu.take_us()
                    result, client_s = run_one_client(
                        system.release, cluster.address, _name_namespace(load), seconds
                    )
                    cpu_us = cluster.cpu.take_us(result.total_units) | {
                        "client": client_s / result.total_units * 1e6
                    }
                else:
                    requests = _build_creates(load)
                    cluster.cpu.take_us()
                    result = uvloop.run(_run_load(load, cluster.address, load.rpc, requests, seconds))
                    cpu_us = cluster.cpu.take_us(result.total_units)
            _record(report, load, system.name, result, cpu_us)
            assert cluster.count_tasks(_name_namespace(load)) == result.total_units
            cluster.cpu.wait_until_idle()


def _measure_etcd(report: Report, loads: list[Load], seconds: float) -> None:
    with (
        tempfile.TemporaryDirectory(prefix="z4-bench-") as directory,
        etcd.EtcdCluster(Path(directory)) as servers,
    ):
        leader = uvloop.run(servers.find_leader())
        cpu = CpuMeter(servers.name_processes(leader))
        for load in loads:
            # etcd has no streaming writes.
            equivalent = SINGLE_CREATES if load is STREAMS else load
            path, requests = etcd.PUT if load.batch_size == 1 else etcd.TRANSACTION, _build_puts(load)
            cpu.take_us()
            result = uvloop.run(_run_load(equivalent, servers.endpoints[leader], path, requests, seconds))
            _record(report, load, "etcd", result, cpu.take_us(result.total_units))
            cpu.wait_until_idle()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each load (default: 3)")
    parser.add_argument("--passes", type=int, default=3, help="number of passes (default: 3)")
    parser.add_argument(
        "--load",
        nargs="+",
        default=[""],
        metavar="TEXT",
        help="parts of the names of the loads to run (default: all)",
    )
    add_comparison_arguments(parser)
    parser.add_argument("--flood", action="store_true", help="measure only one caller during a flood")
    parser.add_argument("--secured", action="store_true", help="add z4 with TLS, users and a peer token")
    parser.add_argument(
        "--distant",
        action="store_true",
        help="add z4 with a network namespace for each peer and a round trip of 1 ms (needs iproute2)",
    )
    options = parser.parse_args()
    variants = []
    if options.secured:
        variants.append(SECURED)
    if options.distant:
        variants.append(DISTANT)
        leave_host_network()

    if options.flood:
        with start_cluster() as cluster:
            caller, flood = uvloop.run(create_during_flood(cluster.address, options.seconds))
        print(f"One caller {caller}\n32 streams {flood}")
        return
    has_etcd = etcd.is_installed()
    print_environment(*([(etcd.PROGRAM, "--version")] if has_etcd else []))
    if not has_etcd:
        print("Skipping etcd, because it is not installed. Install it, or run `make rivals`.")
    loads = [load for load in LOADS if any(text in load.name for text in options.load)]
    if not loads:
        parser.error(f"--load: no load matches; the loads are: {'; '.join(load.name for load in LOADS)}")
    report = Report()
    runs = [partial(_measure_z4, report, system) for system in list_configurations(options) + variants]
    if has_etcd:
        runs.insert(0, partial(_measure_etcd, report))
    for run in rotate(runs, options.passes):
        run(loads, options.seconds)
    pairs = [(variant.name, ONE_QUERIED.name) for variant in variants]
    report.print_summary("etcd", *(release.name for release in options.releases), pairs=pairs)
    report.save(options.json)


if __name__ == "__main__":
    main()
