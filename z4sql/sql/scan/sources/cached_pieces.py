"""Divides a key range into pieces that the column cache serves and pieces that must be read from the store.

All bounds are compared with key suffixes, which hold a task's `deliver_at` and its sequence number.
"""

from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from raftcore import Keys, Scan
from z4sql.sql.scan.cache.column_cache import CacheFill, Segment
from z4sql.sql.scan.sources.cached_scan_state import ScanState

_SELECTIVITY_DIVISOR: Final = 32
"""The threshold for fetching matching rows by key instead of scanning their whole key range.

Rows are fetched by key if at most 1/N of the range matches, where N is this value.
"""


@dataclass(slots=True)
class CachedPiece:
    """A part of a scanned key range whose rows are already in the column cache.

    The part consists of the rows ``[first, last)`` of the cache entry `segment`. If `selected` is set, the
    scan needs only the rows of `segment` with those indexes.
    """

    segment: Segment
    first: int
    last: int
    selected: NDArray[np.int64] | None = None


@dataclass(slots=True)
class UncachedPiece:
    """A part of a scanned key range, ``[lo, hi)``, that must be read from the store instead of the cache.

    Attributes:
        segments: Cache entries that cover this part but lack needed columns. Empty if nothing is cached.
        cacheable: Whether to cache the rows. If False, the query's metadata filters are applied before the
            records are decoded.
        iterator: The store iterator over this part, once it has been opened.
        cache_fill: The handle for adding the rows to the cache, if they are to be cached.
    """

    lo: bytes
    hi: bytes
    segments: list[Segment]
    cacheable: bool = True
    iterator: Scan | Keys | None = None
    cache_fill: CacheFill | None = None


Piece = CachedPiece | UncachedPiece


def split_into_pieces(scan_state: ScanState, segments: list[Segment], lo: bytes, hi: bytes) -> list[Piece]:
    """Split the key range ``[lo, hi)`` into cached (`CachedPiece`) and uncached (`UncachedPiece`) pieces.

    Args:
        segments: The cached segments that overlap the range, in key order.
    """
    slices = [(segment, segment.position(lo), segment.position(hi)) for segment in segments]
    selected = scan_state.select_in_segments(slices) if scan_state.is_selective else {}

    examined_rows = sum(last - first for segment, first, last in slices if segment in selected)
    selected_rows = sum(map(len, selected.values()))
    if selected_rows > max(examined_rows // _SELECTIVITY_DIVISOR, scan_state.settings.max_selected_rows):
        # With this many matches a sequential read is faster, and the columns are already cached.
        return [UncachedPiece(lo, hi, [], cacheable=False)]

    # The pieces cover ``[lo, end)`` without gaps.
    pieces: list[Piece] = []
    end = lo
    for segment, first, last in slices:
        if end < segment.lo:
            pieces.append(UncachedPiece(end, segment.lo, []))
        end = min(segment.hi, hi)

        previous = pieces[-1] if pieces else None
        if scan_state.is_covered_by(segment):
            pieces.append(CachedPiece(segment, first, last, selected.get(segment)))
        elif isinstance(previous, UncachedPiece) and previous.segments:
            # Adjacent segments that lack a column share one store iterator.
            previous.segments.append(segment)
            previous.hi = end
        else:
            pieces.append(UncachedPiece(max(segment.lo, lo), end, [segment]))

    if end < hi:
        pieces.append(UncachedPiece(end, hi, []))
    return pieces
