"""Limits how many coroutines of one event loop use a resource concurrently."""

import asyncio
from collections import OrderedDict


class Slots:
    """A semaphore that serves its callers in order.

    `asyncio.Semaphore` searches its queue for each canceled caller, so canceling thousands of them would
    block the event loop for seconds.
    """

    def __init__(self, count: int) -> None:
        self._free = count
        """The number of unused slots. It is 0 while any caller waits."""
        self._waiting: OrderedDict[asyncio.Future[bool], None] = OrderedDict()
        """The future of each waiting caller, whose result is True if the caller has received a slot."""

    async def acquire(self, timeout_s: float) -> bool:
        """Return True if a slot was acquired within `timeout_s`. The caller must then release it."""
        if self._free:
            self._free -= 1
            return True

        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[bool] = loop.create_future()
        self._waiting[waiter] = None
        timer = loop.call_later(timeout_s, _time_out, waiter)

        try:
            return await waiter
        except asyncio.CancelledError:
            # The caller may have received a slot just before its cancellation.
            if waiter.done() and not waiter.cancelled() and waiter.result():
                self.release()
            raise
        finally:
            timer.cancel()
            self._waiting.pop(waiter, None)

    def release(self) -> None:
        """Pass a slot to the caller that has waited longest, or mark it as free."""
        while self._waiting:
            waiter, _ = self._waiting.popitem(last=False)
            if not waiter.done():
                waiter.set_result(True)
                return
        self._free += 1


def _time_out(waiter: asyncio.Future[bool]) -> None:
    if not waiter.done():
        waiter.set_result(False)
