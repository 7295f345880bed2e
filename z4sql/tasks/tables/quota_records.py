"""Counts the existing records of a quota that has just received a ``max_records`` limit."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from raftcore import Store
from z4sql.tasks.formats.keys import LANE, NAMESPACE, SCHEDULE, UNIQUE
from z4sql.tasks.tables.quotas import Quota

MAX_MEASURED_ROWS: Final = 2_000
_MAX_MEASURED_BYTES: Final = 16 << 20
"""With `MAX_MEASURED_ROWS`, the bound on one command's scan. Both must be the same on all replicas."""


def measure_records(store: Store, quota: Quota, count_records: Callable[[bytes, bytes], int]) -> None:
    """Add more of the existing records to a quota's usage, and advance ``quota.records_cursor``.

    The store must have no unwritten changes. ``count_records`` returns the number of records that a stored
    key and value count as.
    """
    read_bytes = 0
    for number, (key, value) in enumerate(_scan_unmeasured(store, quota)):
        if number == MAX_MEASURED_ROWS or read_bytes >= _MAX_MEASURED_BYTES:
            quota.records_cursor = key
            return
        read_bytes += len(value)
        quota.used_records += count_records(key, value)
    quota.records_cursor = b""


def _scan_unmeasured(store: Store, quota: Quota) -> Iterator[tuple[bytes, bytes]]:
    for kind in sorted((LANE, NAMESPACE, SCHEDULE, UNIQUE)):
        for prefix in quota.key_prefixes():
            if (end := kind + prefix + b"\xff") > quota.records_cursor:
                yield from store.scan(max(kind + prefix, quota.records_cursor), end)
