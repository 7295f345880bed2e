"""Reads the rows of the history of changes that the rules of an explanation request."""

from collections.abc import Callable, Iterable, Iterator, Set
from datetime import datetime
from functools import cached_property
from heapq import merge
from itertools import repeat
from typing import Final

from z4sql.patterns import WILDCARD
from z4sql.server.diagnostics.history import Change
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.clock_steps import ClockSteps
from z4sql.tasks.formats.model import MAX_NAMESPACE_BYTES
from z4sql.tasks.reading.history_reader import StoredChange
from z4sql.tasks.reading.history_series import Series
from z4sql.tasks.reading.reader import TaskReader
from z4sql.times import to_datetime, to_epoch_us

_INHERITED_KINDS: Final = ("paused", "resumed", "limit_changed")
"""A new namespace inherits the pause and the limits of the longest matching pattern."""


class NamespaceHistory:
    """The series that concern one namespace. The explanations of one request share their rows."""

    def __init__(self, reader: TaskReader, clock: ClockSteps, name: str, suffixes: Set[bytes]) -> None:
        """Prepare to read the history of the tasks with the encoded IDs ``suffixes``."""
        self.clock = clock
        self._reader = reader
        self._name = name
        self._suffixes = suffixes
        self._series: dict[str, list[Series]] = {}
        self._changes: dict[tuple[Series, bytes], Change] = {}

    def list_series(self, kind: str) -> list[Series]:
        """Return the series of a kind that have rows, including those of the cluster or of a pattern."""
        if kind in self._series:
            return self._series[kind]

        # An outage concerns the whole cluster, so its rows have no namespace.
        history = self._reader.history()
        namespace = "" if kind == "outage" else self._name
        found = history.open_series(namespace, kind, self._suffixes)

        # Of the pattern's changes, only those up to the namespace's creation were inherited.
        if kind in _INHERITED_KINDS and self._inheritance:
            pattern, created_at_us = self._inheritance
            for series in history.open_series(pattern, kind, self._suffixes):
                series.truncate(created_at_us)
                found.append(series)

        self._series[kind] = found
        return found

    def convert(self, series: Series, row: pb.Change) -> Change:
        """Return a stored row in the form that the rules use."""
        key = series, row.SerializeToString()
        if key not in self._changes:
            columns = StoredChange(series.namespace, series.kind, row).to_columns(self.clock)
            self._changes[key] = Change(**{**columns, "at": to_datetime(columns["at"])})
        return self._changes[key]

    @cached_property
    def _inheritance(self) -> tuple[str, int] | None:
        """The longest pattern that matches the namespace, and the time at which the namespace was created."""
        settings = self._reader.settings(self._name)
        if not settings:
            return None

        # For "ab", try "ab*", "a*" and "*".
        for end in range(len(self._name), -1, -1):
            pattern = self._name[:end] + WILDCARD
            if len(pattern.encode()) <= MAX_NAMESPACE_BYTES and self._reader.settings(pattern):
                return pattern, settings.created_at_us
        return None


class TaskHistory:
    """Implements `z4sql.server.diagnostics.history.History` for the task with the encoded ID ``suffix``."""

    def __init__(self, namespace: NamespaceHistory, suffix: bytes) -> None:
        self._namespace = namespace
        self._suffix = suffix

    def read_since_creation(self, *kinds: str) -> list[Change]:
        return self._collect(kinds, lambda series: series.read_since_creation(self._suffix))

    def read_around(self, start: datetime, end: datetime, *kinds: str) -> list[Change]:
        bounds_us = self._namespace.clock.bound_monotonic(to_epoch_us(start), to_epoch_us(end))
        return self._collect(kinds, lambda series: series.read_around(*bounds_us))

    def read_at(self, at: datetime, kind: str) -> Iterator[Change]:
        at_us = to_epoch_us(at)
        bounds_us = self._namespace.clock.bound_monotonic(at_us, at_us)
        for series in self._namespace.list_series(kind):
            for row in series.read_overlapping(self._suffix, *bounds_us):
                change = self._namespace.convert(series, row)
                if change.at <= at <= change.last_at:
                    yield change

    def read_newest_first(self, *kinds: str) -> Iterator[Change]:
        # Each source pairs the rows of one series with that series, and is read only as far as needed.
        sources = [zip(repeat(series), series.read_newest_first()) for series in self._list_series(kinds)]
        merged = merge(*sources, key=_get_position, reverse=True)
        return (self._namespace.convert(series, row) for series, row in merged)

    def _list_series(self, kinds: Iterable[str]) -> list[Series]:
        return [series for kind in sorted(kinds) for series in self._namespace.list_series(kind)]

    def _collect(self, kinds: Iterable[str], read: Callable[[Series], list[pb.Change]]) -> list[Change]:
        """Return the rows that ``read`` selects from each series of these kinds, oldest first."""
        rows = [(series, row) for series in self._list_series(kinds) for row in read(series)]
        rows.sort(key=_get_position)
        return [self._namespace.convert(series, row) for series, row in rows]


def _get_position(found: tuple[Series, pb.Change]) -> tuple[int, int]:
    _, row = found
    return row.at_us, row.index
