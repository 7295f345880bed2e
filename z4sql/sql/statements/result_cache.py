"""Caches small results until the tasks that they were computed from change."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from dataclasses import dataclass, field
from typing import Final

import pyarrow as pa

from z4sql.sql.context import StatementContext
from z4sql.sql.executor.result import ObservedBatches, Packets, ResultSet, size_bytes
from z4sql.sql.scan.column_cache import OWNING_TYPES, Dependencies
from z4sql.sql.values.types import ResultColumn

_MAX_TEXT: Final = 2 << 10
_MAX_RESULT_BYTES: Final = 32 << 10
"""The maximum size of a cached result, in bytes. Larger results gain little from caching."""
_MAX_CACHE_BYTES: Final = 32 << 20
_WRITTEN_SHARE: Final = 4
"""The factor by which a cached result's size is multiplied to estimate its memory usage.

It accounts for the result's columns and for the encoded packets that are cached for each client encoding.
"""
_ENTRY_OVERHEAD_BYTES: Final = 4 << 10
"""The approximate memory overhead of a cached result, in bytes, excluding its rows."""
_MAX_SEEN_QUERIES: Final = 4_096
"""The number of recent query texts to remember in order to detect repeated queries.

A result is cached only if its query is seen again while the text is still remembered.
"""
_SETTINGS: Final = ("character_set_results", "group_concat_max_len")
"""The system variables that the result cache adds to its key.

These variables can change a query's result without changing its plan.
"""


IsCurrent = Callable[[Dependencies, StatementContext], Awaitable[bool]]
"""A callback that checks whether a cached result is what the query would now return to the user."""


@dataclass(slots=True, frozen=True, eq=False)
class CachedResult:
    """The complete result of a query that produced no warnings, and the task ranges that it depends on."""

    columns: tuple[ResultColumn, ...]
    batches: tuple[pa.RecordBatch, ...]
    dependencies: Dependencies
    packets: Packets = field(default_factory=dict)

    @property
    def rows(self) -> int:
        return sum(batch.num_rows for batch in self.batches)

    @property
    def size_bytes(self) -> int:
        """The estimated memory usage in bytes, including the encoded packets that may be added later."""
        return _ENTRY_OVERHEAD_BYTES + _WRITTEN_SHARE * sum(size_bytes(batch) for batch in self.batches)

    def result(self) -> ResultSet:
        """Return a new result set that replays the cached rows."""
        return ResultSet(self.columns, _replay(self.batches), packets=self.packets)


class ResultCache:
    """An LRU cache of query results, keyed by SQL text and session settings.

    It must be used from a single event loop.
    """

    def __init__(self, max_bytes: int = _MAX_CACHE_BYTES) -> None:
        self._max_bytes = max_bytes
        self._entries: OrderedDict[Hashable, CachedResult] = OrderedDict()
        self._seen: OrderedDict[str, bool] = OrderedDict()
        """Recently seen cacheable query texts, and for each whether a result has been cached."""
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self._entries)

    def knows(self, text: str) -> bool:
        """Return True if the query `text` may have a cached result, regardless of session settings.

        This is a cheap check to make before calling `find`.
        """
        return self._seen.get(text, False)

    async def find(self, text: str, context: StatementContext, is_current: IsCurrent) -> CachedResult | None:
        """Return the cached result of the query `text`, or None if there is no valid one.

        An entry that `is_current` rejects is evicted.
        """
        key = _key(text, context)
        found = self._entries.get(key)
        if found is None:
            return None
        holds = await is_current(found.dependencies, context)
        # The entry may have been evicted or replaced during the await.
        if self._entries.get(key) is found:
            self._entries.move_to_end(key)
            if not holds:
                self._evict(key)
        return found if holds else None

    def watch(self, text: str, context: StatementContext, result: ResultSet) -> None:
        """Wrap the batches of `result`, so that its rows are cached once they have all been consumed.

        A result is cached only if the query `text` was seen before, the result is small, and it has no
        warnings.
        """
        # Capture the columns now, because the caller renames them later for a prepared statement.
        dependencies, columns = result.dependencies, result.columns
        if dependencies is None or len(text) > _MAX_TEXT:
            return
        if text not in self._seen:
            self._seen[text] = False
            if len(self._seen) > _MAX_SEEN_QUERIES:
                self._seen.popitem(last=False)
            return
        rows: list[pa.RecordBatch] = []
        rows_bytes = 0

        def passed(batch: pa.RecordBatch) -> pa.RecordBatch:
            nonlocal rows_bytes
            rows_bytes += size_bytes(batch)
            if rows_bytes <= _MAX_RESULT_BYTES:
                rows.append(batch)
            else:
                rows.clear()
            return batch

        def ended(error: BaseException | None) -> None:
            is_whole = error is None and rows_bytes <= _MAX_RESULT_BYTES and not result.warnings.count
            if is_whole and dependencies.unchanged:
                batches = tuple(_detach(batch) for batch in rows if batch.num_rows)
                self.keep(text, context, CachedResult(columns, batches, dependencies))

        result.batches = ObservedBatches(result.batches, passed, ended)

    def keep(self, text: str, context: StatementContext, cached_result: CachedResult) -> None:
        """Cache `cached_result` for the query `text`, replacing any entry for the same session settings."""
        key = _key(text, context)
        self._evict(key)
        self._entries[key] = cached_result
        self._seen[text] = True
        self._seen.move_to_end(text)
        self.size_bytes += cached_result.size_bytes
        while self.size_bytes > self._max_bytes:
            _, dropped = self._entries.popitem(last=False)
            self.size_bytes -= dropped.size_bytes

    def evict_outdated(self) -> None:
        """Evict the least recently used results, up to the first one whose tasks have not changed."""
        for key, result in list(self._entries.items()):
            if result.dependencies.unchanged:
                break
            self._evict(key)

    def _evict(self, key: Hashable) -> None:
        found = self._entries.pop(key, None)
        if found is not None:
            self.size_bytes -= found.size_bytes


def _key(text: str, context: StatementContext) -> Hashable:
    variable = context.variable
    settings = tuple(variable(name) for name in _SETTINGS) if variable is not None else ()
    return (
        text,
        context.database,
        str(context.time_zone),
        context.sql_mode,
        context.collation,
        context.limits.select_limit,
        settings,
    )


async def _replay(batches: tuple[pa.RecordBatch, ...]) -> AsyncIterator[pa.RecordBatch]:
    for batch in batches:
        yield batch


def _detach(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Return a copy of `batch` that does not reference the records or cache segment it came from."""
    everyone = pa.array(range(batch.num_rows), pa.int64())
    # Arrow's `take` does not support view types, so cast them first.
    columns = [
        column.cast(OWNING_TYPES.get(column.type, column.type)).take(everyone) for column in batch.columns
    ]
    return pa.RecordBatch.from_arrays(columns, names=batch.schema.names)
