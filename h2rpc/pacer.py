"""Spreads a burst of small jobs over several loop iterations, so that timers fire on time."""

import asyncio
from collections import deque
from collections.abc import Callable


class Pacer:
    """A queue that runs jobs in order, and limits how much work it starts per event loop iteration.

    Args:
        budget: The maximum total cost of the jobs that start in one iteration. See `submit`.
    """

    def __init__(self, budget: int) -> None:
        self._budget = budget
        self._spent = 0
        self._waiting: deque[tuple[Callable[[], object], int]] = deque()
        self._idle = asyncio.Event()
        self._idle.set()
        self._is_renewing = False

    def submit(self, job: Callable[[], object], cost: int = 1) -> None:
        """Run a job now if this loop iteration's budget is not used up, and in a later iteration otherwise.

        Args:
            job: The function to call. Because it may be postponed, it should check that it is still needed.
            cost: The amount of the budget that the job uses.
        """
        self._renew_soon()
        if self._waiting or self._spent >= self._budget:
            self._waiting.append((job, cost))
            self._idle.clear()
        else:
            self._spent += cost
            job()

    async def wait_until_idle(self) -> None:
        """Wait until every submitted job has run."""
        await self._idle.wait()

    def _renew_soon(self) -> None:
        if not self._is_renewing:
            self._is_renewing = True
            asyncio.get_running_loop().call_soon(self._renew)

    def _renew(self) -> None:
        self._is_renewing = False
        self._spent = 0
        while self._waiting and self._spent < self._budget:
            self._renew_soon()  # First, so that a job that raises does not strand the others.
            job, cost = self._waiting.popleft()
            self._spent += cost
            job()
        if not self._waiting:
            self._idle.set()
