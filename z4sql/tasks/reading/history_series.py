"""Searches one series of the history of changes, without reading all of its rows."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Set
from itertools import islice
from typing import Final

from raftcore import Store
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.keys import SEQUENCE_BITS, decode_suffix, namespace_prefix
from z4sql.tasks.tables.history import MAX_LISTED_IDS, NUMBER, find_merged, read_numbers, series_prefix

_NEIGHBORS: Final = 2
"""The number of rows that `Series.read_around` adds on each side."""


class Series:
    """The rows of one kind and variant in a namespace. It caches them, so use it for only one request.

    The rows are numbered in the order of their first commands, so bisection finds a time. Evictions leave
    gaps in the numbers.
    """

    def __init__(
        self, store: Store, namespace: str, kind: str, suffixes: Set[bytes], *, is_merged: bool
    ) -> None:
        """Open a series for a request about the tasks with the encoded IDs ``suffixes``."""
        self.namespace = namespace
        self.kind = kind
        self._store = store
        self._suffixes = suffixes
        self._is_merged = is_merged
        self._prefix = series_prefix(namespace_prefix(namespace.encode()), kind, is_merged)
        self._numbers = read_numbers(store, self._prefix)

        self._rows: dict[int, pb.Change | None] = {}
        """The rows that were read by number. None marks a gap."""
        self._scanned_from = self._numbers.stop
        self._candidates: list[pb.Change] = []
        """The rows from the number `_scanned_from` on, except those that list only other tasks."""

    def __bool__(self) -> bool:
        """Return True if the series has rows."""
        return bool(self._numbers)

    def truncate(self, at_us: int) -> None:
        """Ignore the rows from the monotonic time ``at_us`` on."""
        self._numbers = range(self._numbers.start, self._bisect("at_us", at_us))
        self._scanned_from = self._numbers.stop

    def read_newest_first(self) -> Iterator[pb.Change]:
        return self._read(reversed(self._numbers))

    def read_around(self, from_us: int, to_us: int) -> list[pb.Change]:
        """Return the rows between two monotonic times, and the nearest rows on each side, oldest first."""
        start = self._bisect("at_us", from_us)
        stop = self._bisect("at_us", to_us + 1)

        before = list(islice(self._read_before(start), _NEIGHBORS))
        between = self._read(range(start, stop))
        after = islice(self._read(range(stop, self._numbers.stop)), _NEIGHBORS)
        return [*reversed(before), *between, *after]

    def read_overlapping(self, suffix: bytes, from_us: int, to_us: int) -> Iterator[pb.Change]:
        """Yield the changes that may have affected a task between two monotonic times, newest first."""
        stop = self._bisect("at_us", to_us + 1)
        for row in self._read_before(stop):
            if row.last_us >= from_us:
                if _may_concern(row, suffix):
                    yield row
            elif not self._is_merged:
                # A merged series is read to its start, because later commands may have extended an older row.
                return

    def read_since_creation(self, suffix: bytes) -> list[pb.Change]:
        """Return the changes that may have affected a task since it was created, oldest first."""
        created_index = _decode_created_index(suffix)

        # These kinds have one row for each task.
        if self.kind in ("skipped", "replaced"):
            row = find_merged(self._store, self._prefix, suffix)
            return [] if row is None else [row]

        # Later commands extend a merged row, so even the oldest one may include a new task.
        start = self._numbers.start if self._is_merged else self._bisect("index", created_index)

        rows: Iterable[pb.Change]
        if self.kind == "schedule_run":
            # The command that creates the task adds this row.
            stop = self._bisect("index", created_index + 1)
            rows = self._read(range(start, stop))
        else:
            rows = self._scan_candidates(start)
        return [row for row in rows if _may_concern(row, suffix)]

    def _scan_candidates(self, start: int) -> list[pb.Change]:
        """Extend `_candidates` back to the number ``start``, and return all of them."""
        if start >= self._scanned_from:
            return self._candidates

        older = []
        for _, value in self._store.scan(self._to_key(start), self._to_key(self._scanned_from)):
            row = pb.Change.FromString(value)
            if _is_partial(row) or not self._suffixes.isdisjoint(row.ids[:]):
                older.append(row)

        self._candidates[:0] = older
        self._scanned_from = start
        return self._candidates

    def _bisect(self, field: str, value: int) -> int:
        """Return the first number from which ``field`` is at least ``value`` in all rows."""

        def is_reached(number: int) -> bool:
            # A number in a gap stands for the next row that exists.
            row = next(self._read(range(number, self._numbers.stop)), None)
            return row is None or getattr(row, field) >= value

        return self._numbers.start + bisect_left(self._numbers, True, key=is_reached)

    def _read_before(self, number: int) -> Iterator[pb.Change]:
        return self._read(reversed(range(self._numbers.start, number)))

    def _read(self, numbers: Iterable[int]) -> Iterator[pb.Change]:
        """Yield the rows with these numbers, and skip the gaps."""
        for number in numbers:
            if number not in self._rows:
                value = self._store.get(self._to_key(number))
                self._rows[number] = None if value is None else pb.Change.FromString(value)

            row = self._rows[number]
            if row is not None:
                yield row

    def _to_key(self, number: int) -> bytes:
        return self._prefix + NUMBER.pack(number)


def _decode_created_index(suffix: bytes) -> int:
    """Return the index of the log entry that created a task."""
    _, sequence = decode_suffix(suffix)
    return sequence >> SEQUENCE_BITS


def _may_concern(row: pb.Change, suffix: bytes) -> bool:
    """Return True if a change followed the creation of a task, and may have affected it."""
    if suffix in row.ids:
        return True
    if not _is_partial(row) or row.index < _decode_created_index(suffix):
        return False

    # The row does not list all of its tasks, so only its range of delivery times can exclude this one.
    if not row.has_range:
        return True
    deliver_at_us, _ = decode_suffix(suffix)
    return row.from_us <= deliver_at_us <= row.to_us


def _is_partial(row: pb.Change) -> bool:
    """Return True if a change affected tasks whose IDs its row does not list."""
    listed = len(row.ids)
    is_truncated = listed == MAX_LISTED_IDS and row.tasks > listed
    return listed == 0 or is_truncated
