"""Presents the scan of a table to the engine, as a stream or as a few rows that travel with the query."""

from collections.abc import Hashable, Iterator
from itertools import chain
from typing import Final, NamedTuple

import pyarrow as pa

from raftcore import require
from z4sql.mysql.engine.short_tables import ShortTable
from z4sql.mysql.result import size_bytes
from z4sql.sql.planner.requests import AccessPath, ScanRequest, TableSource
from z4sql.sql.scan.limits import QueryLimits

MAX_SHORT_ROWS: Final = 256
"""The number of rows up to which converting them to Python values costs less than a new plan."""
_MAX_SHORT_BYTES: Final = 1 << 20
_KEY_PATHS: Final = frozenset({AccessPath.ID_LOOKUP, AccessPath.SEARCH_INDEX})
_RANGE_PATHS: Final = frozenset({AccessPath.STORE_SCAN, AccessPath.COLUMN_CACHE})


class ScannedRelation:
    """The `StreamedTable` for one table reference, which is rescanned each time the engine reads it.

    The first scan starts in the constructor, so relations that are created together see the same state of the
    store.
    """

    def __init__(self, source: TableSource, request: ScanRequest) -> None:
        self._source = source
        self._request = request
        self.schema = source.schema(request.columns)
        self._first: Iterator[pa.RecordBatch] | None = source.scan(request)

    def close(self) -> None:
        """Release the scan that the constructor started, if the engine never read it."""
        self._first = None

    def read_batches(self) -> Iterator[pa.RecordBatch]:
        # Take the first scan inside the generator, so that a schema-only request does not consume it.
        first_scan = self._first
        self._first = None

        for batch in self._source.scan(self._request) if first_scan is None else first_scan:
            # The engine interprets a batch's memory by the declared schema, without checking it.
            require(batch.schema.equals(self.schema), "a batch must match the schema of its relation")
            yield batch


class ShortScan(NamedTuple):
    """How a query reads its only scan, which probably has few rows.

    Attributes:
        needed_rows: The number of first rows that determine the result, or None if any row may affect it.
        has_limit: Whether the engine may stop before the end of the scan.
    """

    needed_rows: int | None
    has_limit: bool


class ShortRelation(ScannedRelation):
    """A relation that is `Shortenable`. It is streamed if its scan turns out to be long."""

    def __init__(
        self,
        source: TableSource,
        request: ScanRequest,
        short_scan: ShortScan,
        limits: QueryLimits,
        owner: Hashable,
    ) -> None:
        super().__init__(source, request)
        self._short_scan = short_scan
        self._limits = limits
        self._owner = owner

    def read_if_short(self) -> ShortTable | None:
        if not ShortTable.supports(self.schema):
            return None

        needed_rows = self._short_scan.needed_rows
        scan = self.read_batches()
        batches = []
        row_count = 0
        total_bytes = 0
        for batch in scan:
            batches.append(batch)
            row_count += batch.num_rows
            total_bytes += size_bytes(batch)

            if row_count > MAX_SHORT_ROWS or total_bytes > _MAX_SHORT_BYTES or not self._may_read_ahead:
                self._first = chain(batches, scan)
                return None
            if needed_rows is not None and row_count >= needed_rows:
                break
        return ShortTable.of(self.schema, batches, self._owner)

    @property
    def _may_read_ahead(self) -> bool:
        """Whether the engine would read the next batch too, or that batch is quick to find."""
        if not self._short_scan.has_limit or self._short_scan.needed_rows is not None:
            return True

        # A search falls back to a scan of its ranges, whose next match may be millions of tasks away.
        used_paths = self._limits.used_paths
        return not used_paths.isdisjoint(_KEY_PATHS) and used_paths.isdisjoint(_RANGE_PATHS)
