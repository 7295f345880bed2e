"""Sends the responses of a stream in request order while later requests are in flight."""

import asyncio
from collections import deque
from collections.abc import Awaitable
from typing import Final

from h2rpc.read_scheduler import call_task
from z4sql.server.rpc.methods import Context
from z4sql.server.rpc.request_memory import Reservation

STREAM_SHARE: Final = 4
"""Number of requests that each stream may have in flight, even if the limit for all streams is
reached.
"""
_STREAM_BYTES: Final = 4 << 20
"""Maximum total size of the pending requests of one stream, in bytes.

Request sizes matter because the responses repeat the payloads. Unless the peer is short of buffer memory, a
stream may exceed this limit with up to `STREAM_SHARE` requests.
"""


class Slot:
    """A placeholder in a stream's response queue, which holds the response to one request once it is
    ready.
    """

    __slots__ = ("response", "size")

    def __init__(self, size: int) -> None:
        self.response: bytes | None = None
        self.size = size


class Window:
    """A limit on the requests in flight, which is divided equally among the active streams."""

    __slots__ = ("items", "size", "streams")

    def __init__(self, size: int) -> None:
        self.size = size
        self.items = 0
        """The number of requests in flight, in all streams together."""
        self.streams = 0
        """The number of streams that have a request in flight."""


class OrderedResponses:
    """The responses of one stream, which are written in request order."""

    def __init__(self, window: Window, holder: Reservation) -> None:
        """Create an empty response queue.

        Args:
            window: The limit on requests in flight, which other streams may share.
            holder: Accounts for the memory that this stream uses. It must not be shared.
        """
        self._holder = holder
        self._slots: deque[Slot] = deque()
        self._bytes = 0
        """The total size of this stream's pending requests and unsent responses, in bytes."""
        self._window = window
        self._in_flight = 0
        self._capacity_available = asyncio.Event()
        self._changed = asyncio.Event()
        self._finished = False

    async def open(self, size: int) -> Slot:
        """Wait until the stream may start another request of `size` bytes.

        Returns:
            A placeholder for the response, which the caller must pass to `fill`.
        """
        self._holder.hold(size)
        # Check first: there is usually capacity, and awaiting a set event costs as much as parsing a request.
        while not self._has_capacity(size):
            self._capacity_available.clear()
            await self._capacity_available.wait()

        window = self._window
        window.items += 1
        if not self._in_flight:
            window.streams += 1
        self._in_flight += 1

        slot = Slot(size)
        self._slots.append(slot)
        self._bytes += size
        return slot

    def _has_capacity(self, size: int) -> bool:
        pending_count = len(self._slots)
        is_within_bytes = self._bytes + size <= _STREAM_BYTES

        # The first few requests ignore the window. They may also exceed the byte limit, if the stream has
        # nothing pending or memory is plentiful.
        if pending_count < STREAM_SHARE:
            return is_within_bytes or not pending_count or not self._holder.memory.is_crowded

        # Further requests need capacity in the window, and in this stream's equal part of it.
        window = self._window
        return is_within_bytes and window.items < window.size and pending_count * window.streams < window.size

    def fill(self, slot: Slot, encoded: bytes) -> None:
        """Store the response `encoded` in its placeholder `slot`.

        The request then stops counting as in flight.
        """
        slot.response = encoded

        # From now on, the slot accounts for the size of the response instead of the request.
        more_bytes = len(encoded) - slot.size
        slot.size += more_bytes
        self._bytes += more_bytes
        self._holder.hold(more_bytes)

        self._window.items -= 1
        self._in_flight -= 1
        if not self._in_flight:
            self._window.streams -= 1

        # The writer waits only for the oldest response.
        if self._slots and self._slots[0] is slot:
            self._changed.set()

    def finish(self) -> None:
        """Record that no more requests will arrive."""
        self._finished = True
        self._changed.set()

    async def write(self, context: Context, reading: Awaitable[None]) -> None:
        """Write responses to the stream in request order as they become ready.

        `reading` is run concurrently. It must read the client's requests and call `open` for each one.
        """
        reader = call_task(reading)
        try:
            while True:
                encoded = self._slots[0].response if self._slots else None
                if encoded is not None:
                    # The oldest response is ready. Its memory counts until it has been written.
                    size = self._slots.popleft().size
                    self._bytes -= size
                    self._capacity_available.set()
                    await context.write(encoded)
                    self._holder.hold(-size)
                    self._holder.record_progress()
                elif self._slots or not self._finished:
                    # Wait for the oldest response, or for `finish`.
                    self._changed.clear()
                    await self._changed.wait()
                else:
                    break

            await reader  # This raises the reader's error, if it had one.
        finally:
            reader.cancel()
