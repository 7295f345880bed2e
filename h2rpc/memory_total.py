"""Bounds one kind of buffer across all connections of the process."""

from collections.abc import Hashable


class MemoryTotal[Holder: Hashable]:
    """A limit on the sum of many buffers, which evicts the one that has gone longest without progress.

    A holder that has made progress calls `release`, and then `add` for the memory that it still holds.
    """

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.held_bytes = 0
        self._bytes_by_holder: dict[Holder, int] = {}
        """The memory of each holder, in the order of eviction."""

    def add(self, holder: Holder, more_bytes: int) -> None:
        """Count more memory, or less if `more_bytes` is negative. A new holder is the last to be evicted."""
        self.held_bytes += more_bytes
        self._bytes_by_holder[holder] = self._bytes_by_holder.get(holder, 0) + more_bytes

    def release(self, holder: Holder) -> None:
        """Stop counting the memory of `holder`, if it has any."""
        self.held_bytes -= self._bytes_by_holder.pop(holder, 0)

    def pop_victim(self) -> Holder | None:
        """Release and return the holder that must free its memory, or return None if the limit is kept."""
        if self.held_bytes <= self.max_bytes:
            return None

        # A finalizer can release a holder. Unlike `next(iter(...))`, a loop gives it no chance to interrupt.
        for holder in self._bytes_by_holder:
            self.release(holder)
            return holder
        return None
