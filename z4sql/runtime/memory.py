"""Applies the cache sizes to the stores of a server process, releases unused memory and measures the rest."""

import asyncio
import ctypes
import gc
import mmap
import os
import re
import resource
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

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
    sizes = _read_sizes("self")
    if sizes.resident_bytes:
        uses["code"] = sizes.mapped_bytes
        uses["other"] = max(0, sizes.resident_bytes - sum(uses.values()))
    return uses


def measure_private_bytes(pid: int | str = "self") -> int:
    """Return a process's resident size without mapped files, or 0 if it cannot be measured."""
    sizes = _read_sizes(pid)
    return sizes.resident_bytes - sizes.mapped_bytes


def measure_children_bytes(parent_pid: int, pids: Iterable[int]) -> int:
    """Return the memory that forked processes need in addition to the resident size of their ancestor.

    A page that they share counts once. This takes milliseconds, because the kernel examines every page.
    """
    parent = _read_anonymous_sizes(parent_pid)
    proportional_bytes = sum(_read_anonymous_sizes(pid).proportional_bytes for pid in pids)
    return max(parent.proportional_bytes + proportional_bytes - parent.resident_bytes, 0)


def limit_data_growth(growth_bytes: int) -> None:
    """Make the kernel reject allocations once this process has grown by `growth_bytes`. This needs Linux."""
    data_bytes = _read_sizes("self").data_bytes
    if not data_bytes:
        return

    desired_bytes = data_bytes + growth_bytes
    with suppress(OSError, ValueError):
        _, hard = resource.getrlimit(resource.RLIMIT_DATA)
        limit = desired_bytes if hard == resource.RLIM_INFINITY else min(hard, desired_bytes)
        resource.setrlimit(resource.RLIMIT_DATA, (limit, hard))


class _Sizes(NamedTuple):
    resident_bytes: int = 0
    mapped_bytes: int = 0
    """The resident part of mapped files, such as libraries."""
    data_bytes: int = 0
    """The writable address space, which ``RLIMIT_DATA`` limits."""


def _read_sizes(pid: int | str) -> _Sizes:
    """Return the sizes of a process, or zeros if it has exited or the system has no /proc."""
    try:
        descriptor = os.open(f"/proc/{pid}/statm", os.O_RDONLY)
        try:
            fields = os.read(descriptor, 256).split()
        finally:
            os.close(descriptor)
    except OSError:
        return _Sizes()

    # The fields are page counts, which proc(5) describes.
    _size, resident, mapped, _text, _library, data, *_ = (int(field) * mmap.PAGESIZE for field in fields)
    return _Sizes(resident, mapped, data)


class _AnonymousSizes(NamedTuple):
    resident_bytes: int
    proportional_bytes: int
    """The resident size if each page is divided among the processes that share it."""


def _read_anonymous_sizes(pid: int) -> _AnonymousSizes:
    """Return the sizes of a process's memory without mapped files, or zeros if it cannot be measured."""
    # Linux has reported the proportional size since version 5.3.
    with suppress(OSError, KeyError):
        text = Path(f"/proc/{pid}/smaps_rollup").read_text()
        sizes_kib = dict(re.findall(r"^(\w+): +(\d+) kB", text, re.MULTILINE))
        return _AnonymousSizes(int(sizes_kib["Anonymous"]) << 10, int(sizes_kib["Pss_Anon"]) << 10)

    private_bytes = measure_private_bytes(pid)
    return _AnonymousSizes(private_bytes, private_bytes)
