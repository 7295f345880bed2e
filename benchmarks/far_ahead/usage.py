"""Measures the memory, disk space and CPU time of the servers."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from benchmarks.far_ahead.system import Server
from benchmarks.support.processes import read_tree_cpu_s

_IDLE_CORES: Final = 0.15


def read_memory_mib(server: Server) -> float:
    """Return the proportional set size of a server's processes, which counts shared pages once."""
    total_kib = 0
    for pid in read_tree_cpu_s(server.pid):
        with suppress(OSError, IndexError):  # The process has exited.
            total_kib += int(Path(f"/proc/{pid}/smaps_rollup").read_text().split("\nPss:")[1].split()[0])
    return total_kib / 1_024


def read_disk_mib(server: Server) -> float:
    """Return the disk space of a server's files. A file with several links counts once."""
    blocks = {}
    with suppress(OSError):  # The server has deleted a directory.
        for path in server.directory.rglob("*"):
            with suppress(OSError):
                status = path.stat()
                blocks[status.st_ino] = status.st_blocks
    return sum(blocks.values()) * 512 / 2**20


def read_cpu_s(servers: Iterable[Server]) -> float:
    """Return the CPU time of the servers' live processes."""
    return sum(sum(read_tree_cpu_s(server.pid).values()) for server in servers)


async def is_idle(servers: Iterable[Server], duration_s: float) -> bool:
    """Watch the servers for `duration_s`, and return True if none of them did background work."""
    before_s = {server: read_cpu_s([server]) for server in servers}
    await asyncio.sleep(duration_s)
    return all(
        read_cpu_s([server]) - used_s < _IDLE_CORES * duration_s for server, used_s in before_s.items()
    )
