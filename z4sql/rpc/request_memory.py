"""Limits the total memory that requests use, and aborts the slowest requests when it is exceeded."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from z4sql.rpc.errors import CallError


class RequestMemory:
    """A memory budget of `bytes_max` that requests, streams and their unsent responses share."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._held_bytes = 0
        self._yielding: set[Holder] = set()

    @property
    def is_crowded(self) -> bool:
        """True if more than half of the budget is in use, so large holders should not take more."""
        return self._held_bytes > self._bytes_max // 2

    @contextmanager
    def holder(self) -> Iterator[Holder]:
        """Create a `Holder` whose memory is released when the context exits."""
        holder = Holder(self)
        try:
            yield holder
        finally:
            holder.leave()

    def count(self, more_bytes: int) -> None:
        """Add `more_bytes` (possibly negative) to the total, and evict holders if it grows past the limit."""
        self._held_bytes += more_bytes
        while more_bytes > 0 and self._held_bytes > self._bytes_max and self._make_room():
            continue

    def _make_room(self) -> bool:
        """Evict the holder that has been stalled longest, and return False if none can be evicted.

        Holders with less than half the average size are skipped, because evicting them frees too little.
        """
        holders = [one for one in self._yielding if one.held_bytes]
        if not holders:
            return False
        little_bytes = sum(one.held_bytes for one in holders) / len(holders) / 2
        large = [one for one in holders if one.held_bytes >= little_bytes]
        min(large, key=lambda one: one.progress_s).give_way()
        return True

    def may_ask(self, holder: Holder, *, is_asked: bool) -> None:
        """Set whether `holder` can be evicted when the budget is exceeded."""
        (self._yielding.add if is_asked else self._yielding.discard)(holder)


class Holder:
    """The memory usage of one request or stream within a `RequestMemory` budget."""

    def __init__(self, memory: RequestMemory) -> None:
        self.memory = memory
        self.held_bytes = 0
        self.progress_s = 0.0
        """The `time.monotonic` time at which the request last made progress."""
        self.gives_way = False
        self._has_left = False
        self._patience = asyncio.timeout(None)

    def hold(self, more_bytes: int) -> None:
        """Account for `more_bytes` of additional memory, or release memory if it is negative.

        This has no effect after `give_way` or `leave`.
        """
        if not self._has_left:
            if not self.held_bytes:
                self.goes_on()
            self.held_bytes += more_bytes
            self.memory.count(more_bytes)

    def goes_on(self) -> None:
        """Record that the request made progress, which makes its eviction less likely."""
        self.progress_s = time.monotonic()

    @asynccontextmanager
    async def yielding(self, refusal: CallError, patience_s: float | None = None) -> AsyncIterator[None]:
        """Run a block that is interrupted if other requests need this holder's memory.

        Args:
            refusal: The error to raise if this holder is evicted.
            patience_s: The timeout for the block, in seconds, or None for no limit.

        Raises:
            CallError: `refusal`, if this holder was evicted.
            TimeoutError: If the block took longer than `patience_s`.
        """
        self._patience = asyncio.timeout(patience_s)
        self.memory.may_ask(self, is_asked=True)
        try:
            async with self._patience:
                yield
        except TimeoutError:
            if not self.gives_way:
                raise
        finally:
            self.memory.may_ask(self, is_asked=False)
        if self.gives_way:
            raise refusal

    def give_way(self) -> None:
        """Evict this holder: release its memory and interrupt its `yielding` block."""
        self.gives_way = True
        self.leave()
        self.memory.may_ask(self, is_asked=False)
        if not self._patience.expired():
            self._patience.reschedule(0.0)

    def leave(self) -> None:
        """Release all of this holder's memory and stop accounting for it."""
        self._has_left = True
        self.memory.count(-self.held_bytes)
        self.held_bytes = 0
