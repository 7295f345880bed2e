"""Limits the creates and changes that one gRPC connection has in flight.

An overloaded leader queues a connection's calls. A change passes that queue up to three times, but a create
only once. If the backlog waits in the client instead, both kinds wait equally long, and are not resent while
they wait.
"""

from typing import Final

from z4sql.client.connections.discovery import Discovery
from z4sql.client.connections.slots import Slots
from z4sql.client.errors import Overloaded, Unavailable, Z4Error

MAX_WRITES_IN_FLIGHT: Final = 128
"""The size of the window. A leader executes no more changes of one connection concurrently."""
_MAX_WAIT_FRACTION: Final = 0.9
"""The part of its timeout for which a write may wait.

Without this margin, a steady overload would send each write just before its deadline, and the outcomes of all
writes would be unknown.
"""


class WriteWindow:
    """Admits the writes of one event loop in the order of their arrival."""

    def __init__(self) -> None:
        self._slots = Slots(MAX_WRITES_IN_FLIGHT)

    async def enter(self, discovery: Discovery, timeout_s: float, spent_s: float) -> None:
        """Wait until a write may be sent. The caller must call `leave` when the write has finished.

        Args:
            discovery: What the connection knows about the cluster.
            timeout_s: The total timeout of the write.
            spent_s: The part of the timeout that has already passed.

        Raises:
            Overloaded: The wait has timed out, although the leader is responding.
            Unavailable: The wait has timed out, and no leader is responding.
        """
        max_wait_s = _MAX_WAIT_FRACTION * timeout_s - spent_s
        if not await self._slots.acquire(max_wait_s):
            raise _build_timeout_error(discovery, timeout_s)

    def leave(self) -> None:
        """Admit the next write."""
        self._slots.release()


def _build_timeout_error(discovery: Discovery, timeout_s: float) -> Z4Error:
    problem = f"the write was not sent, because earlier writes used up its timeout of {timeout_s:g} s"
    if discovery.progressing:
        return Overloaded(f"{problem}: retry after a delay, or send fewer writes", reason="NOT_SENT")

    peers = ", ".join(sorted(discovery.endpoints))
    remedy = f"check that the cluster at {peers} is reachable and has a leader, and retry"
    return Unavailable(f"{problem}, and no leader is responding: {remedy}", reason="NOT_SENT")
