"""Compares durable creates on three z4 peers with puts on three etcd servers.

Both systems get the same load client, batch size and data, and every write has a new key. Each pass starts
new clusters, one at a time, so that neither system's background work slows the other. Every acknowledged task
is counted again through SQL.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import grpc
import uvloop

from benchmarks import etcd, http2
from benchmarks.cluster import CONFIGURATIONS, start_cluster
from benchmarks.load import Measurement, run_closed_loop
from benchmarks.processes import CpuMeter
from benchmarks.report import Report, print_environment
from benchmarks.workload import UNIQUE_ID, build_tasks, encode_value, repeat_with_fresh_ids, split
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
    """

    name: str
    rpc: Rpc
    callers: int
    batch_size: int = 1
    has_request_ids: bool = False


BATCHES = Load("Batches of 500, 16 callers", Rpc.CREATE_TASKS, 16, BATCH_SIZE)
SINGLE_CREATES = Load("Single creates, 64 callers, no request IDs", Rpc.CREATE_TASK, 64)
STREAMS = Load("16 streams, against etcd's puts from 64 callers", Rpc.CREATE_TASK_STREAM, 16)
LOADS = (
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
    if path == Rpc.CREATE_TASK_STREAM:
        return await http2.run_stream_load(
            address, path, requests, streams=load.callers, window=_STREAM_WINDOW, seconds=seconds
        )
    if load.batch_size == 1:
        return await http2.run_unary_load(address, path, requests, callers=load.callers, seconds=seconds)
    async with grpc.aio.insecure_channel(address) as channel:
        method = channel.unary_unary(path)

        async def call() -> int:
            await method(next(requests), timeout=30)
            return load.batch_size

        return await run_closed_loop(call, callers=load.callers, seconds=seconds)


async def create_batches(address: str, seconds: float) -> Measurement:
    """Run the batch load against the z4 peer at `address`."""
    return await _run_load(BATCHES, address, BATCHES.rpc, _build_creates(BATCHES), seconds)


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


def _measure_z4(report: Report, system: str, loads: list[Load], seconds: float) -> None:
    with start_cluster(CONFIGURATIONS[system]) as cluster:
        for load in loads:
            requests = _build_creates(load)
            cluster.cpu.take_us()
            result = uvloop.run(_run_load(load, cluster.address, load.rpc, requests, seconds))
            report.add(load.name, system, result.per_second, cluster.cpu.take_us(result.total_units))
            print(f"{system:<22} {load.name:<48} {result}", flush=True)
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
            report.add(load.name, "etcd", result.per_second, cpu.take_us(result.total_units))
            print(f"{'etcd':<22} {load.name:<48} {result}", flush=True)
            cpu.wait_until_idle()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each load (default: 3)")
    parser.add_argument("--passes", type=int, default=3, help="number of passes (default: 3)")
    parser.add_argument("--load", default="", help="run only the loads whose name contains this text")
    parser.add_argument("--flood", action="store_true", help="measure only one caller during a flood")
    options = parser.parse_args()
    if options.flood:
        with start_cluster() as cluster:
            caller, flood = uvloop.run(create_during_flood(cluster.address, options.seconds))
        print(f"One caller {caller}\n32 streams {flood}")
        return
    has_etcd = etcd.is_installed()
    print_environment(*([("etcd", "--version")] if has_etcd else []))
    if not has_etcd:
        print("etcd is not installed, so no ratios are reported.")
    loads = [load for load in LOADS if options.load in load.name]
    one_queried, all_queried = CONFIGURATIONS
    report = Report()
    for _ in range(options.passes):
        _measure_z4(report, one_queried, loads, options.seconds)
        if has_etcd:
            _measure_etcd(report, loads, options.seconds)
        _measure_z4(report, all_queried, loads, options.seconds)
    report.print_summary("etcd")


if __name__ == "__main__":
    main()
