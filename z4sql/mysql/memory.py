"""Enforces the memory limit for values that DuckDB does not count.

DuckDB's ``memory_limit`` covers sorting, grouping and joining, but not the strings that functions create or
anything that Python allocates. Code that is about to create a long value calls `reserve`, which compares the
growth of the process since the query started with the limit. Measuring the process, rather than adding up
sizes, lets a query stream any amount of data and also counts copies that are made inside the engine.
"""

from __future__ import annotations

import mmap
import os
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache, wraps
from typing import Final, TypeVar

from z4sql.mysql.errors import SqlError, UdfError, udf_error
from z4sql.mysql.errors.codes import ErrorCode

PACKET_BYTES: Final = 67_108_864
"""MySQL's default ``max_allowed_packet``, which limits the results of string functions."""
_MEASURE_EVERY_BYTES: Final = 1 << 20
_SHORT_PATTERN_CHARACTERS: Final = 1_024
_BYTES_PER_PATTERN_CHARACTER: Final = 500

_T = TypeVar("_T")


def process_memory() -> tuple[int, int]:
    """Return the sizes of this process's resident set and data segment in bytes, or zeros without /proc."""
    try:
        descriptor = os.open("/proc/self/statm", os.O_RDONLY)
    except OSError:
        return 0, 0

    try:
        fields = os.read(descriptor, 256).split()
    finally:
        os.close(descriptor)

    # The fields are page counts, which proc(5) describes.
    _size, resident_pages, _shared, _text, _library, data_pages, *_ = fields
    return int(resident_pages) * mmap.PAGESIZE, int(data_pages) * mmap.PAGESIZE


@dataclass(slots=True)
class _Budget:
    """The memory limit of one query, and the resident size of the process when the query started."""

    limit_mb: int
    start_bytes: int
    unmeasured_bytes: int = 0


class _Running(threading.local):
    stopped: Callable[[], SqlError | None] | None = None
    budget: _Budget | None = None


_running = _Running()


@contextmanager
def cancellation_scope(stopped: Callable[[], SqlError | None]) -> Iterator[None]:
    """Make the query that runs in this thread cancelable for the duration of the `with` block.

    ``stopped`` returns the error with which the query was canceled, or None. `require_running` raises that
    error.
    """
    outer_stopped = _running.stopped
    _running.stopped = stopped
    try:
        yield
    finally:
        _running.stopped = outer_stopped
        _running.budget = None


def start_budget(limit_mb: int, start_bytes: int) -> None:
    """Set the memory limit of the query that runs in this thread.

    The query fails if the process's resident size grows more than ``limit_mb`` MiB beyond ``start_bytes``.
    """
    _running.budget = _Budget(limit_mb, start_bytes)


def out_of_memory(limit_mb: int) -> UdfError:
    """Return the error (1104) for a query that exceeds the memory limit."""
    return udf_error(ErrorCode.TOO_BIG_SELECT, limit_mb)


def require_running() -> None:
    """Raise the error that stopped this thread's query, if there is one."""
    if _running.stopped is None:
        return

    reason = _running.stopped()
    if reason is not None:
        raise reason


def reserve(size_bytes: int) -> None:
    """Check that this thread's query may allocate ``size_bytes`` more.

    Small amounts are added up, and the process is measured once for each MiB.

    Raises:
        SqlError: The query would exceed its memory limit (1104), or it has been stopped.
    """
    budget = _running.budget
    if budget is None:
        return

    budget.unmeasured_bytes += size_bytes
    if budget.unmeasured_bytes < _MEASURE_EVERY_BYTES:
        return
    budget.unmeasured_bytes = 0

    require_running()

    resident_bytes, _ = process_memory()
    growth_bytes = max(resident_bytes - budget.start_bytes, 0)
    limit_bytes = budget.limit_mb << 20
    if growth_bytes + size_bytes > limit_bytes:
        raise out_of_memory(budget.limit_mb)


def cache_patterns(compile_pattern: Callable[..., _T]) -> Callable[..., _T]:
    """Decorate a function that compiles patterns from a query, so that its results are cached.

    Up to 512 short patterns are cached. Long patterns use a lot of memory, so only the most recent one is
    cached.
    """
    compile_short = lru_cache(maxsize=512)(compile_pattern)

    @lru_cache(maxsize=1)
    def compile_long(*strings: str) -> _T:
        reserve(sum(map(len, strings)) * _BYTES_PER_PATTERN_CHARACTER)
        re.purge()  # The re module has a cache too.
        return compile_pattern(*strings)

    @wraps(compile_pattern)
    def cached(*strings: str) -> _T:
        is_short = sum(map(len, strings)) <= _SHORT_PATTERN_CHARACTERS
        return compile_short(*strings) if is_short else compile_long(*strings)

    return cached
