"""Reads a few tasks by their IDs or through the search index, and stops early if there are more."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from typing import Final

import pyarrow as pa

from raftcore import Item, StoreSnapshot
from z4sql.mysql.errors import SqlError
from z4sql.sql.planner.requests import AccessPath, ScanRequest
from z4sql.sql.scan.cache.column_cache import ReplicaView
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.scan.sources.search_index import IndexSearch
from z4sql.sql.scan.sources.store_scan import TaskSource
from z4sql.tasks.formats.clock_steps import ClockSteps, read_clock
from z4sql.tasks.formats.record import Record

MAX_LOOKUP_TASKS: Final = 256
MAX_LOOKUP_BYTES: Final = 1 << 20


class LookupAbandoned(SqlError):
    """A direct lookup cannot serve its query, which must start again in the engine."""

    def __init__(self) -> None:
        super().__init__("Internal error: the query needs the engine")


class LookupSource(TaskSource):
    """A source for one direct lookup. It may return tasks that do not match the search clauses.

    Its scan raises `LookupAbandoned` if the tasks are too many or too large, or if the index is incomplete.
    """

    def __init__(self, view: ReplicaView, limits: QueryLimits) -> None:
        super().__init__(view.store, limits, view.segments)
        self._task_count = 0
        self._size_bytes = 0

    def scan(self, request: ScanRequest) -> Iterator[pa.RecordBatch]:
        if request.ids is not None or not request.ranges:
            return super().scan(request)
        if not request.search:
            raise LookupAbandoned
        return self.with_translated_errors(self._search(request))

    def _search(self, request: ScanRequest) -> Generator[pa.RecordBatch, None, None]:
        with self._block_writes():
            search = IndexSearch(self._store, request, self._limits)
            clock = read_clock(self._store)

        if search.has_tiny_ranges(MAX_LOOKUP_TASKS):
            yield from super().scan(request)
            return
        if search.scanned_ranges:
            raise LookupAbandoned

        keys_by_range = search.find_few_keys()
        if keys_by_range is None or sum(map(len, keys_by_range.values())) > MAX_LOOKUP_TASKS:
            raise LookupAbandoned

        self._limits.used_paths.add(AccessPath.SEARCH_INDEX)
        ranges = request.ranges[::-1] if request.descending else request.ranges
        keys = (key for time_range in ranges for key in keys_by_range.get(time_range, ()))
        for items in self.parts(request, search.fetch(keys)):
            yield from self._batches(request, None, items, clock, search.snapshot)

    def _batches(
        self,
        request: ScanRequest,
        namespace: str | None,
        found: Sequence[Item],
        clock: ClockSteps,
        snapshot: StoreSnapshot,
    ) -> Generator[pa.RecordBatch, None, None]:
        self._task_count += len(found)
        for _, data in found:
            self._size_bytes += len(data)
            if "payload" in request.columns:
                record = Record(data)
                if record.has_external_payload:
                    self._size_bytes += record.payload_length

        if self._task_count > MAX_LOOKUP_TASKS or self._size_bytes > MAX_LOOKUP_BYTES:
            raise LookupAbandoned
        return super()._batches(request, namespace, found, clock, snapshot)
