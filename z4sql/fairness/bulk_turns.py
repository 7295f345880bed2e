"""Makes the steps of bulk calls take turns, so that an ordinary write waits for at most one of them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from z4sql.fairness.fair_queue import FairQueue


class BulkTurns:
    """A lock that is granted to the waiting namespaces in round-robin order."""

    def __init__(self) -> None:
        self._waiting: FairQueue[asyncio.Future[None]] = FairQueue()
        self._holder: asyncio.Future[None] | None = None

    @asynccontextmanager
    async def take(self, namespace: str) -> AsyncIterator[None]:
        """Hold the lock for one step of a call that changes `namespace`."""
        turn = asyncio.get_running_loop().create_future()
        self._waiting.push(namespace, turn)
        self._grant()
        try:
            await turn
            yield
        finally:
            if self._holder is turn:
                self._holder = None
                self._grant()

    def _grant(self) -> None:
        while self._holder is None and self._waiting:
            turn = self._waiting.pop()
            # A call that was canceled while it waited has left its future in the queue.
            if not turn.cancelled():
                self._holder = turn
                turn.set_result(None)
