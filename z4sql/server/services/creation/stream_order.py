"""Keeps the creates of one stream in order when some are proposed locally and others are forwarded.

A peer that loses its leadership rejects its queued commands first, and learns the outcome of earlier commands
later. A peer that gains the leadership could propose a request while earlier ones are still being forwarded.
Two rules prevent a request from overtaking another:

1. A request is forwarded only when each earlier request has finished or has been forwarded.
2. No request is proposed locally while `StreamOrder.diverted_count` is positive.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable


class StreamOrder:
    """The unfinished requests of one stream."""

    def __init__(self) -> None:
        self.diverted_count = 0
        """The number of unfinished requests that are being forwarded or are waiting for that."""
        self.batch_lock = asyncio.Lock()
        """Held while a batch is forwarded, because concurrent calls can reach the leader in any order."""
        self.positions: OrderedDict[Position, None] = OrderedDict()
        """The requests that have neither finished nor been forwarded, in order."""
        self._is_advancing = False

    def append(self) -> Position:
        """Register the next request. The caller must call `Position.finish` once."""
        position = Position(self)
        self.positions[position] = None
        return position

    def advance(self) -> None:
        """Forward the diverted requests that no longer wait for an earlier request."""
        if self._is_advancing:  # Forwarding a request can finish it immediately.
            return

        self._is_advancing = True
        try:
            while self.positions:
                forward = next(iter(self.positions)).forward
                if forward is None:
                    break  # The oldest request may still be committed locally, so the others wait (rule 1).

                self.positions.popitem(last=False)
                forward()
        finally:
            self._is_advancing = False


class Position:
    """One request of a stream."""

    __slots__ = ("forward", "order")

    def __init__(self, order: StreamOrder) -> None:
        self.order = order
        self.forward: Callable[[], None] | None = None
        """The function that forwards the request. It is set from `divert` until `finish`."""

    def divert(self, forward: Callable[[], None]) -> None:
        """Call `forward` as soon as the order allows, unless the request finishes first by timing out."""
        if self in self.order.positions:
            self.forward = forward
            self.order.diverted_count += 1
            self.order.advance()

    def finish(self) -> None:
        """Record that the request has its response."""
        order = self.order
        order.positions.pop(self, None)

        if self.forward is not None:
            self.forward = None
            order.diverted_count -= 1

        # A diverted request may have been waiting for this one.
        if order.diverted_count:
            order.advance()
