"""Backup and restore of a large state, and what creates keep of their rate meanwhile.

``python -m benchmarks.backups [--megabytes N] [--seconds N]``. Three peers; the leader is asked, which has
most to do. Rates are by the clock and hold a whole run of ``z4t`` or ``z4``, with its start: once for the
payloads, once for the files of the state. Half of each payload is random text, half repeats itself.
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
from benchmarks.queues import Work, processes_of
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.proto import z4_pb2 as pb

BATCH: Final = 500
PAYLOAD_BYTES: Final = 2000
_REPEATED: Final = b'{"template": "welcome", "user": "ada@example.com"}' * 20


@dataclass(slots=True, frozen=True)
class Size:
    """What is copied, in megabytes."""

    payloads: float
    stored: float

    def told(self, name: str, took_s: float, cpu_s: float) -> str:
        return (
            f"{name:<24}{self.payloads / took_s:6.0f} MB/s of payloads"
            f"{self.stored / took_s:6.0f} MB/s as stored"
            f"{cpu_s / self.stored * 100:7.2f} s of CPU for 100 MB as stored"
        )


async def fill(address: str, megabytes: int) -> None:
    """Create tasks with so many megabytes of payloads in all."""
    async with grpc.aio.insecure_channel(address) as channel:
        method = channel.unary_unary("/z4.Collection/CreateTasks")
        for _ in range(0, megabytes * 1_000_000, BATCH * PAYLOAD_BYTES):
            request = pb.CreateTasksRequest(tasks=[writes.request(n, "filled") for n in range(BATCH)])
            for task in request.tasks:
                task.payload = b64encode(os.urandom(750)) + _REPEATED
            await method(request.SerializeToString(), timeout=60)


async def run(program: str, *words: str | Path) -> tuple[float, float]:
    """Seconds by the clock, and of CPU, that a run of one of z4's programs took."""
    before, began_s = resource.getrusage(resource.RUSAGE_CHILDREN), time.perf_counter()
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", f"z4sql.cli.{program}", *words, stdout=asyncio.subprocess.DEVNULL
    )
    assert await process.wait() == 0
    took_s, after = time.perf_counter() - began_s, resource.getrusage(resource.RUSAGE_CHILDREN)
    return took_s, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


async def copy(leader: str, work: Work, directory: Path, megabytes: int) -> None:
    """Back up and restore, with nothing else to do."""
    file = directory / "backup"
    for number in range(3):
        before_s = sum(work.taken_s().values())
        took_s, cpu_s = await run("z4t", "-t", leader, "backup", file)
        peers_s = sum(work.taken_s().values()) - before_s
        restored = directory / f"restored{number}"
        places = ("--db-data-dir", restored / "db", "--peer-data-dir", restored / "peer")
        restoring = await run("z4", "restore", file, *places)
        stored = sum(path.stat().st_size for path in (restored / "db").rglob("*") if path.is_file()) / 1e6
        size = Size(megabytes, stored)
        print(size.told("backup", took_s, cpu_s + peers_s), size.told("restore", *restoring), sep="\n")


async def keep_creating(leader: str, file: Path, seconds: float) -> float:
    """Which part of their rate creates keep beside backups that follow one another."""
    alone = await writes.batches(leader, seconds)
    creating = asyncio.create_task(writes.batches(leader, seconds))
    took_s = []
    while not creating.done():
        took_s.append((await run("z4t", "-t", leader, "backup", file))[0])
    beside = await creating
    share = beside.per_second / alone.per_second
    print(
        f"creates {alone.per_second:,.0f}/s, beside backups {beside.per_second:,.0f}/s: {share:.2f}; "
        f"each backup took {', '.join(f'{each_s:.1f}' for each_s in took_s)} s"
    )
    return share


async def measure(cluster: LocalCluster, directory: Path, megabytes: int, seconds: float) -> None:
    leader, work = cluster.peers[0].service_address, Work(processes_of(cluster))
    await fill(leader, megabytes)
    print("filled,", await asyncio.to_thread(work.wait_for_rest))
    await copy(leader, work, directory, megabytes)
    shares = [await keep_creating(leader, directory / "backup", seconds) for _ in range(3)]
    print(f"creates keep {sorted(shares)[1]:.2f} of their rate (0.50 is asked for)")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=250, help="of payloads")
    parser.add_argument("--seconds", type=float, default=5, help="of creates, with and without backups")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="z4-bench-") as place:
        directory = Path(place)
        with LocalCluster(directory, free_ports(3)) as cluster:
            cluster.form()
            uvloop.run(measure(cluster, directory, options.megabytes, options.seconds))


if __name__ == "__main__":
    main()
