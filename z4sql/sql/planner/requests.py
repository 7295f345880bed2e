"""Requests of the planner to the scan, and the interface of whatever can be scanned."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final, Protocol

import pyarrow as pa

INSTANT_MIN = -(1 << 63) + 1
INSTANT_MAX = (1 << 63) - 1

ROWS: Final = "rows alike"
"""A column that tells for how many rows one stands: those that are alike in the other columns. Their order
then means nothing."""
MINUTE: Final = "deliver_at by minute"
QUARTER_HOUR: Final = "deliver_at by quarter of an hour"
"""Columns that hold any instant of the same minute, or quarter of an hour, as deliver_at."""
UNITS_US: Final = {QUARTER_HOUR: 900_000_000, MINUTE: 60_000_000}
"""The largest first."""


@dataclass(slots=True, frozen=True, order=True)
class TimeRange:
    """deliver_at of one namespace in ``[from_us, to_us)``, UTC microseconds."""

    namespace: str
    from_us: int
    to_us: int


@dataclass(slots=True, frozen=True)
class OrderedBy:
    """The first ``count`` rows by a column. Of rows that have the same value the first in key order count."""

    column: str
    descending: bool
    count: int

    @property
    def is_by_time(self) -> bool:
        """Whether the rows lie in that order in each range."""
        return self.column == "deliver_at"


@dataclass(slots=True, frozen=True)
class ScanRequest:
    """Rows of a bounded table. ``ranges`` are disjoint and ordered.

    ``columns``: names that the query reads, in the order wanted; the scan builds no others.
    ``needles``: each must occur in the stored metadata bytes: a superset filter, one evaluator decides later.
    ``ids``: only these ids, when given. ``descending``: newest first.
    ``batch_rows``: size of the first batch; it grows up to the scan's usual size (early stop for LIMIT).
    ``first``: whoever asks wants these rows only, and may be given more.
    """

    ranges: tuple[TimeRange, ...]
    columns: tuple[str, ...]
    needles: tuple[bytes, ...] = ()
    ids: frozenset[str] | None = None
    descending: bool = False
    batch_rows: int = 16_384
    first: OrderedBy | None = None

    def of(self, columns: tuple[str, ...]) -> ScanRequest:
        """The same rows with other columns."""
        return replace(self, columns=columns)


class TableSource(Protocol):
    """Streams the rows of one table for one query."""

    def schema(self, columns: tuple[str, ...]) -> pa.Schema: ...

    def scan(self, request: ScanRequest) -> Iterator[pa.RecordBatch]:
        """Batches in bounded memory; a storage error raises, never ends the iteration short."""
        ...


MEMBER_PREFIX: Final = "metadata/"
"""A column of this name and a JSON pointer's leg is that member, NULL where there is none."""
TRIMMED_PREFIX: Final = "trimmed metadata/"
"""The same without the spaces at its end, as text is compared."""


def member_column(leg: str) -> str:
    return MEMBER_PREFIX + leg


def is_member(column: str) -> bool:
    return column.startswith((MEMBER_PREFIX, TRIMMED_PREFIX))
