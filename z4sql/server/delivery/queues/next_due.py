"""Finds the time until which the queue of a namespace may sleep."""

from collections.abc import Iterable
from heapq import heappop, heappush
from typing import Final

from z4sql.server.delivery.queues.levels import NEVER_US
from z4sql.tasks.formats.keys import decode_time, namespace_prefix, time_bytes
from z4sql.tasks.ordering.due import DueReader, cursor_before, get_cursor_us

MAX_MARKS: Final = 4096
"""The number of upcoming due times above which `NextDue` discards them, and scans the index again."""


class NextDue:
    """Finds the time at which a namespace's next task is due.

    For speed, this class remembers which part of the due-time index it has scanned, and does not scan that
    part again. The caller must therefore report new index entries by calling `note`.

    Args:
        due: The reader of the due-time index.
        namespace: The name of the namespace, encoded in UTF-8.
    """

    def __init__(self, due: DueReader, namespace: bytes) -> None:
        self._due = due
        self._namespace = namespace
        self._ns_prefix = namespace_prefix(namespace)
        self._scanned_to = b""
        """The position in the due-time index at which the last scan stopped.

        Upcoming due times before this position are tracked in ``_marks``, so that part of the index is not
        scanned again.
        """
        self._marks: list[bytes] = []
        """A min-heap of upcoming due times, encoded as in storage keys. Some may belong to deleted tasks."""

    def note(self, times: Iterable[bytes]) -> None:
        """Record the due times of newly indexed tasks. ``times`` are encoded as in storage keys."""
        # A later scan will find the other tasks.
        for time in times:
            if self._ns_prefix + time < self._scanned_to:
                heappush(self._marks, time)

        # To bound the memory, treat the index as not scanned from the earliest mark on.
        if len(self._marks) > MAX_MARKS:
            self._scanned_to = self._ns_prefix + self._marks[0]
            self._marks.clear()

    def next_us(self, monotonic_us: int, cursor: bytes) -> int:
        """Return the time at which the next task becomes due, or `NEVER_US` if there is none.

        The result may be too early, for example if that task was deleted, but it is never too late.

        Args:
            monotonic_us: The current time. Like the result, it is in monotonic cluster time.
            cursor: The position in the due-time index at which the search starts. The caller must already
                have advanced it past the tasks that are due now.
        """
        marks = self._marks
        now = time_bytes(monotonic_us)
        while marks and marks[0] <= now:
            heappop(marks)

        if marks and self._ns_prefix + marks[0] < self._scanned_to:
            return decode_time(marks[0])

        # No task is due before the end of the last scan. Scan again only when the caller has reached it.
        marks.clear()
        if self._scanned_to <= cursor:
            found_us = self._due.find_wake_us(self._ns_prefix, cursor)
            wake_us = NEVER_US if found_us is None else found_us
            self._scanned_to = cursor_before(self._namespace, wake_us)
        return get_cursor_us(self._ns_prefix, self._scanned_to)
