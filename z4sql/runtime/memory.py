"""Applies the cache sizes to the stores of a server process, releases unused memory and measures the rest."""

from __future__ import annotations

import asyncio
import ctypes
import gc
import mmap
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftcore import STORE_MEMORY
from z4sql.runtime.budget import CacheSizes

RELEASE_INTERVAL_S: Final = 10
_MAX_COLLECTED_BLOCKS: Final = 800_000
"""The number of Python allocations above which a full garbage collection would pause a peer for too long.

About 350,000 of them belong to imported modules, which are not examined.
"""


def limit_stores(sizes: CacheSizes) -> None:
    """Limit the caches of the stores that this process opens from now on."""
    STORE_MEMORY.block_cache_bytes = sizes.block_cache_bytes
    STORE_MEMORY.write_buffer_bytes = sizes.write_buffer_bytes


async def release_unused_memory(*, may_pause: bool) -> None:
    """Fit the block caches to their data, free reference cycles, and return free pages to the kernel.

    Call this every `RELEASE_INTERVAL_S` seconds. The garbage collector counts objects, not bytes, so a few
    cycles that refer to large buffers would not trigger it.

    Args:
        may_pause: Whether to collect garbage even if the process has many objects.
    """
    STORE_MEMORY.resize_caches()
    if may_pause or sys.getallocatedblocks() < _MAX_COLLECTED_BLOCKS:
        gc.collect()

    # Only glibc has this function.
    with suppress(AttributeError):
        await asyncio.to_thread(ctypes.CDLL(None).malloc_trim, 0)


def measure_memory(cache_bytes: Mapping[str, int]) -> dict[str, int]:
    """Return the bytes that this process uses for each purpose. On Linux, they add up to its resident size.

    Args:
        cache_bytes: The sizes of the caches that do not belong to a store.
    """
    uses = {**cache_bytes, **STORE_MEMORY.measure()}
    with suppress(OSError):
        _, resident_pages, mapped_pages, *_ = map(int, Path("/proc/self/statm").read_text().split())
        uses["code"] = mapped_pages * mmap.PAGESIZE
        uses["other"] = max(0, resident_pages * mmap.PAGESIZE - sum(uses.values()))
    return uses
