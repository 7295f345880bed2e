"""Measures backup and restore of a large state, and how much a backup slows down creates.

The backup is taken from the leader of three peers, which is the busiest. Each duration covers a whole run of
``z4t`` or ``z4``, including its startup. Half of each payload is random, and the other half is repetitive.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import resource
import sys
import tempfile
import time
from base64 import b64encode
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import grpc
import uvloop

from benchmarks import writes
from benchmarks.support.cluster import BenchmarkCluster, start_cluster
from benchmarks.support.processes import CpuMeter
from benchmarks.support.workload import build_tasks
from z4sql.proto import z4_pb2 as pb

BATCH: Final = 500
PAYLOAD_BYTES: Final = 2000
_REPEATED: Final = b'{"template": "welcome", "user": "ada@example.com"}' * 20


@dataclass(slots=True, frozen=True)
class Size:
    """The size of the payloads and of the stored state, in megabytes."""

    payloads: float
    stored: float

    def format_rates(self, name: str, elapsed_s: float, cpu_s: float) -> str:
        return (
            f"{name:<24}{self.payloads / elapsed_s:6.0f} MB/s of payloads"
            f"{self.stored / elapsed_s:6.0f} MB/s as stored"
            f"{cpu_s / self.stored * 100:7.2f} s of CPU for 100 MB as stored"
        )


async def fill(address: str, megabytes: int) -> None:
    """Create tasks whose payloads add up to `megabytes`."""
    async with grpc.aio.insecure_channel(address) as channel:
        method = channel.unary_unary("/z4.Collection/CreateTasks")
        for _ in range(0, megabytes * 1_000_000, BATCH * PAYLOAD_BYTES):
            request = pb.CreateTasksRequest(tasks=build_tasks("filled", BATCH))
            for task in request.tasks:
                task.payload = b64encode(os.urandom(750)) + _REPEATED
            await method(request.SerializeToString(), timeout=60)


async def run(program: str, *words: str | Path) -> tuple[float, float]:
    """Run ``z4`` or ``z4t``, and return its wall-clock and CPU time in seconds."""
    before, started_s = resource.getrusage(resource.RUSAGE_CHILDREN), time.perf_counter()
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", f"z4sql.cli.{program}", *words, stdout=asyncio.subprocess.DEVNULL
    )
    assert await process.wait() == 0
    elapsed_s, after = time.perf_counter() - started_s, resource.getrusage(resource.RUSAGE_CHILDREN)
    return elapsed_s, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


async def measure_backup_and_restore(leader: str, cpu: CpuMeter, directory: Path, megabytes: int) -> None:
    """Back up and restore an idle cluster three times."""
    file = directory / "backup"
    for number in range(3):
        before_s = cpu.read_total_s()
        elapsed_s, cpu_s = await run("z4t", "-t", leader, "backup", file)
        peers_s = cpu.read_total_s() - before_s
        restored = directory / f"restored{number}"
        directories = ("--db-data-dir", restored / "db", "--peer-data-dir", restored / "peer")
        restoring = await run("z4", "restore", file, *directories)
        stored = sum(path.stat().st_size for path in (restored / "db").rglob("*") if path.is_file()) / 1e6
        size = Size(megabytes, stored)
        print(
            size.format_rates("backup", elapsed_s, cpu_s + peers_s),
            size.format_rates("restore", *restoring),
            sep="\n",
        )


async def measure_creates_during_backups(leader: str, file: Path, seconds: float) -> float:
    """Return the create rate during consecutive backups, as a fraction of the rate without them."""
    alone = await writes.create_batches(leader, seconds)
    creating = asyncio.create_task(writes.create_batches(leader, seconds))
    elapsed_s = []
    while not creating.done():
        elapsed_s.append((await run("z4t", "-t", leader, "backup", file))[0])
    during = await creating
    share = during.per_second / alone.per_second
    print(
        f"creates {alone.per_second:,.0f}/s, during backups {during.per_second:,.0f}/s: {share:.2f}; "
        f"each backup took {', '.join(f'{each_s:.1f}' for each_s in elapsed_s)} s"
    )
    return share


async def measure(cluster: BenchmarkCluster, directory: Path, megabytes: int, seconds: float) -> None:
    leader = cluster.address
    await fill(leader, megabytes)
    await asyncio.to_thread(cluster.cpu.wait_until_idle)
    await measure_backup_and_restore(leader, cluster.cpu, directory, megabytes)
    shares = [await measure_creates_during_backups(leader, directory / "backup", seconds) for _ in range(3)]
    print(f"median ratio of creates during backups: {sorted(shares)[1]:.2f} (target: 0.50)")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=250, help="total payload size (default: 250)")
    parser.add_argument("--seconds", type=float, default=5, help="duration of each load (default: 5)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="z4-bench-") as directory, start_cluster() as cluster:
        uvloop.run(measure(cluster, Path(directory), options.megabytes, options.seconds))


if __name__ == "__main__":
    main()
