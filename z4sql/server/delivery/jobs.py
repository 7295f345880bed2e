"""Runs the leader's loops over leases in steps, with one budget per event loop iteration for all of them."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from z4sql.fairness.fair_queue import FairQueue

Job = Iterator[int]
"""A generator that yields the cost of each step. Anything can change while it is suspended."""
VISIT: Final = 1
"""The cost of examining a lease in memory."""
CHANGE: Final = 8
"""The cost of loading, moving, renewing or releasing a lease."""
COST_PER_ITERATION: Final = 2_000
"""The budget that all jobs share. When it is spent, they wait for the next event loop iteration."""
_COST_PER_TURN: Final = 100
"""The cost after which a job lets the next one run."""


class Jobs:
    """A round-robin scheduler of jobs. ``on_failure`` receives any exception that a job raises."""

    def __init__(self, on_failure: Callable[[Exception], None]) -> None:
        self._on_failure = on_failure
        self._sequences: dict[object, deque[Job]] = {}
        """The unfinished jobs of each sequence. Only the first one runs."""
        self._turns: FairQueue[tuple[str, object]] = FairQueue()
        """The namespace and the key of each sequence that waits for a turn."""
        self._spent = 0
        """The cost of the steps that have run since the budget was renewed."""

        self._is_running = False
        self._is_renewing = False
        self._is_stopped = False

    def run(self, job: Job, namespace: str, sequence: object = None) -> None:
        """Start a job. A small job normally finishes before this method returns.

        Args:
            job: The job.
            namespace: The namespace whose turns the job uses.
            sequence: If given, the job starts only after the earlier jobs with the same value have finished.
        """
        # A job without a sequence forms its own.
        sequence = sequence or job
        if sequence not in self._sequences:
            self._sequences[sequence] = deque()
            self._turns.push(namespace, (namespace, sequence))
        self._sequences[sequence].append(job)

        # If the caller is itself a job, the loop that runs it also reaches the new one.
        if not self._is_running:
            self._continue()

    async def wait_until_idle(self) -> None:
        """Wait until all jobs have finished, or until `stop` is called."""
        while self._turns and not self._is_stopped:  # noqa: ASYNC110 - every iteration makes progress
            await asyncio.sleep(0)

    def stop(self) -> None:
        self._is_stopped = True

    def _continue(self) -> None:
        """Run jobs until none is left or the budget is spent."""
        self._is_running = True
        try:
            while self._turns and self._spent < COST_PER_ITERATION and not self._is_stopped:
                namespace, sequence = self._turns.pop()
                self._take_turn(namespace, sequence)
        except Exception as error:
            self._on_failure(error)
        self._is_running = False

        # Renewing the budget after every small job would cost a loop iteration each time.
        if self._spent >= COST_PER_ITERATION // 4 and not self._is_renewing:
            self._is_renewing = True
            asyncio.get_running_loop().call_soon(self._renew)

    def _take_turn(self, namespace: str, sequence: object) -> None:
        """Run the first job of a sequence until it finishes or has used up its turn."""
        jobs = self._sequences[sequence]
        limit = min(self._spent + _COST_PER_TURN, COST_PER_ITERATION)
        for cost in jobs[0]:
            self._spent += cost
            if self._spent >= limit:
                break
        else:
            # The job has finished. This has a cost too, so that jobs without steps also use the budget.
            self._spent += CHANGE
            jobs.popleft()

        if jobs:
            self._turns.push(namespace, (namespace, sequence))
        else:
            del self._sequences[sequence]

    def _renew(self) -> None:
        self._spent = 0
        self._is_renewing = False
        self._continue()
