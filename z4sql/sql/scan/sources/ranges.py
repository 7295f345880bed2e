"""Opens the time ranges of a scan so that all of them show one state of the store, in bounded memory.

An iterator shows the store as it was when the iterator was opened, but thousands of them would take too much
memory. A scan therefore opens only its largest ranges at the start, and each of the others when it reaches
it. By then, most namespaces are still unchanged, so the store and the column cache serve them as usual. The
others are read through one `StoreView` from the start of the scan, which is slower.
"""

from collections.abc import Callable, Generator, Sequence
from contextlib import nullcontext
from heapq import nlargest
from typing import Final

from raftcore import Store, StoreView
from z4sql.sql.planner.requests import TimeRange
from z4sql.sql.scan.cache.column_cache import SegmentCache
from z4sql.tasks.formats.keys import COUNTER, namespace_prefix
from z4sql.tasks.tables.counters import decode_total

MAX_OPEN_RANGES: Final = 64
_MAX_SMALL_TASKS: Final = 32
"""The number of tasks that take about as long to read as it takes to open a range in the column cache."""


def open_ranges[T](
    store: Store,
    cache: SegmentCache | None,
    ranges: Sequence[TimeRange],
    open_range: Callable[[TimeRange, Store | StoreView], T],
) -> Generator[T]:
    """Return the result of `open_range` for each of `ranges`, as of the time of this call.

    Args:
        cache: The store's column cache, which blocks and reports writes. It is required if another thread
            writes to the store.
        open_range: Opens a range in the given source. It is called while writes are blocked, and may use the
            cache only if the source is `store`.
    """
    block_writes = nullcontext if cache is None else cache.reading
    with block_writes():
        opened = {
            position: open_range(ranges[position], store) for position in _choose_largest(store, ranges)
        }
        view = store.view() if len(opened) < len(ranges) else None
        changes = cache.watch() if cache is not None and view is not None else None

    def open_later(time_range: TimeRange) -> T:
        assert view is not None
        with block_writes():
            is_unchanged = changes is not None and not changes.affect(time_range.namespace)
            return open_range(time_range, store if is_unchanged else view)

    def iterate() -> Generator[T]:
        for position, time_range in enumerate(ranges):
            # A range is released when it has been read, because it may refer to segments that are replaced.
            yield opened.pop(position) if position in opened else open_later(time_range)

    return iterate()


def find_small_namespaces(store: Store, ranges: Sequence[TimeRange]) -> set[str]:
    """Return the namespaces that have too few tasks to be worth opening, if a scan has many ranges."""
    if len(ranges) <= MAX_OPEN_RANGES:
        return set()

    sizes = _count_tasks(store, ranges)
    return {one.namespace for one, size in zip(ranges, sizes, strict=True) if size <= _MAX_SMALL_TASKS}


def _choose_largest(store: Store, ranges: Sequence[TimeRange]) -> Sequence[int]:
    """Return the positions of the `MAX_OPEN_RANGES` ranges whose namespaces have the most tasks."""
    positions = range(len(ranges))
    if len(ranges) <= MAX_OPEN_RANGES:
        return positions

    sizes = _count_tasks(store, ranges)
    return nlargest(MAX_OPEN_RANGES, positions, key=sizes.__getitem__)


def _count_tasks(store: Store, ranges: Sequence[TimeRange]) -> list[int]:
    """Return the number of tasks in the namespace of each range."""
    counters = store.get_many([COUNTER + namespace_prefix(one.namespace.encode()) for one in ranges])
    return list(map(decode_total, counters))
