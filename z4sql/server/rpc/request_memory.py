"""Limits the total memory that requests use, and aborts the slowest requests when it is exceeded."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from z4sql.server.rpc.errors import CallError


class RequestMemory:
    """A memory budget that is shared by requests, streams and their unsent responses."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._held_bytes = 0
        self._evictable: set[Reservation] = set()

    @property
    def is_crowded(self) -> bool:
        """True if more than half of the memory budget is in use.

        Requests that already use a lot of memory should then wait before they use more.
        """
        return self._held_bytes > self._max_bytes // 2

    @contextmanager
    def holder(self) -> Iterator[Reservation]:
        """Create a `Reservation` to track the memory of one request, and release that memory when the
        block exits.
        """
        reservation = Reservation(self)
        try:
            yield reservation
        finally:
            reservation.leave()

    def reserve(self, size_bytes: int) -> bool:
        """Add the memory of a request that cannot be aborted later. Release it with `count`.

        Returns:
            False if the request itself was chosen to free memory. Nothing is reserved in that case.
        """
        if self._held_bytes + size_bytes <= self._max_bytes:
            self._held_bytes += size_bytes
            return True

        # The request is evictable only while it is added, so it competes once with the others for memory.
        reservation = Reservation(self)
        self.set_evictable(reservation, is_evictable=True)
        reservation.hold(size_bytes)
        self.set_evictable(reservation, is_evictable=False)
        return not reservation.is_evicted

    def count(self, more_bytes: int) -> None:
        """Add `more_bytes` to the memory in use, or subtract it if it is negative.

        If an increase exceeds the budget, stalled requests are aborted to free memory.
        """
        self._held_bytes += more_bytes
        while more_bytes > 0 and self._held_bytes > self._max_bytes:
            if not self._evict_one():
                break

    def _evict_one(self) -> bool:
        """Abort the request that has gone longest without progress, to free its memory.

        Requests that use less than half of the average amount are skipped, because aborting them would free
        too little.

        Returns:
            False if no request can be aborted.
        """
        reservations = [candidate for candidate in self._evictable if candidate.held_bytes]
        if not reservations:
            return False

        average_bytes = sum(candidate.held_bytes for candidate in reservations) / len(reservations)
        large = [candidate for candidate in reservations if candidate.held_bytes >= average_bytes / 2]
        slowest = min(large, key=lambda candidate: candidate.progress_s)
        slowest.evict()
        return True

    def set_evictable(self, reservation: Reservation, *, is_evictable: bool) -> None:
        """Set whether the request that owns `reservation` may be aborted when the memory budget is
        exceeded.
        """
        if is_evictable:
            self._evictable.add(reservation)
        else:
            self._evictable.discard(reservation)


class Reservation:
    """The memory usage of one request or stream within a `RequestMemory` budget."""

    def __init__(self, memory: RequestMemory) -> None:
        self.memory = memory
        self.held_bytes = 0
        self.progress_s = 0.0
        """The `time.monotonic` time at which the request last made progress."""
        self.is_evicted = False
        self._is_released = False
        self._timeout: asyncio.Timeout | None = None

    def hold(self, more_bytes: int) -> None:
        """Account for `more_bytes` of additional memory, or release memory if it is negative.

        This has no effect after `evict` or `leave`.
        """
        if self._is_released:
            return

        # Time during which the request held no memory does not count as a stall.
        if not self.held_bytes:
            self.record_progress()
        self.held_bytes += more_bytes
        self.memory.count(more_bytes)

    def record_progress(self) -> None:
        """Record that the request made progress. The requests that have stalled longest are aborted first."""
        self.progress_s = time.monotonic()

    @asynccontextmanager
    async def evictable(self, error: CallError, patience_s: float | None = None) -> AsyncIterator[None]:
        """Run a block that may be aborted if the memory budget is exceeded and other requests need the
        memory.

        Args:
            error: The error to raise if the block is aborted to free memory.
            patience_s: The timeout for the block, in seconds, or None for no limit.

        Raises:
            CallError: `error`, if the block was aborted to free memory.
            TimeoutError: If the block took longer than `patience_s`.
        """
        self._timeout = asyncio.timeout(patience_s)
        self.memory.set_evictable(self, is_evictable=True)
        try:
            async with self._timeout:
                yield
        except TimeoutError:
            # `evict` interrupts the block by making the timeout expire.
            if not self.is_evicted:
                raise
        finally:
            self.memory.set_evictable(self, is_evictable=False)

        if self.is_evicted:
            raise error

    def evict(self) -> None:
        """Abort the request that owns this reservation: release its memory and interrupt its `evictable`
        block.
        """
        self.is_evicted = True
        self.leave()
        self.memory.set_evictable(self, is_evictable=False)
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(0.0)

    def leave(self) -> None:
        """Return all of this reservation's memory to the budget. Later calls of `hold` have no effect."""
        self._is_released = True
        self.memory.count(-self.held_bytes)
        self.held_bytes = 0
