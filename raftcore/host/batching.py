"""Delays commands briefly so that they share one log entry and one round of replication.

Replicating one command costs about as much as replicating hundreds together. An idle leader therefore
replicates immediately, but a busy leader waits for more commands while it processes other calls. The wait
ends early once all active callers have submitted a command.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

from raftcore.core.errors import NotAccepted
from raftcore.core.types import ShardId
from raftcore.replica import Done

MAX_DELAY_S: Final = 0.01
SAMPLE_S: Final = 0.05
IDLE_SHARE: Final = 0.3
"""The CPU utilization (0 to 1) below which commands are proposed without a batching delay.

The load from a single caller stays below this value.
"""
BUSY_SHARE: Final = 0.6
"""The CPU utilization (0 to 1) at and above which commands are delayed by `MAX_DELAY_S`."""
MIN_DELAY_S: Final = 0.001
"""The shortest batching delay, in seconds.

A shorter delay is rounded down to zero, because its timer would cost more than the batching saves.
"""
PIPELINED_FACTOR: Final = 3
"""The factor by which the batching delay is extended for senders that pipeline their commands.

Such senders do not wait for responses, so a longer delay does not slow them down, and it yields larger
batches.
"""


class BatchDelay:
    """A batching delay that grows with the CPU utilization of the current thread.

    Args:
        now_s: Returns the monotonic time, in seconds.
        cpu_time_s: Returns the CPU time of the thread, in seconds. It must never decrease.
    """

    __slots__ = ("_cpu_time_s", "_delay_s", "_now_s", "_sampled")

    def __init__(
        self,
        now_s: Callable[[], float] = time.monotonic,
        cpu_time_s: Callable[[], float] = time.thread_time,
    ) -> None:
        self._now_s = now_s
        self._cpu_time_s = cpu_time_s
        self._sampled = (now_s(), cpu_time_s())
        self._delay_s = 0.0

    def wait_s(self) -> float:
        """Return how long the first command of a batch should wait for others, in seconds (0 for no wait)."""
        now_s = self._now_s()
        sampled_s, sampled_cpu_time_s = self._sampled
        if now_s - sampled_s >= SAMPLE_S:
            self._sampled = (now_s, self._cpu_time_s())
            share = (self._sampled[1] - sampled_cpu_time_s) / (now_s - sampled_s)
            wanted = (share - IDLE_SHARE) / (BUSY_SHARE - IDLE_SHARE)
            self._delay_s = MAX_DELAY_S * min(wanted, 1.0)
        return self._delay_s if self._delay_s >= MIN_DELAY_S else 0.0


class OpenBatch:
    """A timer that decides when to propose a batch of commands to Raft.

    This class only counts commands, and the caller stores them. The caller must call `add` for each new
    command, and `complete` when that command succeeds or fails. Between these two calls, the command is
    *outstanding*.

    The first command of a batch starts the timer, and the batch is proposed when the timer expires. The batch
    is proposed earlier if both of these conditions hold:

    - The number of outstanding commands is as high as it has been at any time in the current or the previous
      sampling period (see `SAMPLE_S`). This suggests that every active client has sent a command and is
      waiting for the result, so waiting longer would not make the batch larger.
    - The batch holds at least half of the outstanding commands. It does not need to hold all of them, because
      some may belong to an earlier batch that is still being replicated.

    Args:
        propose: Called on the event loop each time a batch is ready to be proposed.
        delay: Computes the delay of each batch. By default it depends on the thread's CPU utilization.
    """

    def __init__(self, propose: Callable[[], None], delay: BatchDelay | None = None) -> None:
        self._propose = propose
        self._delay = delay or BatchDelay()
        self._gathered = 0
        self._outstanding = 0
        """The number of commands that are still waiting for a result, including those of earlier batches."""
        self._peak = self._previous_peak = 0
        """The peak number of outstanding commands in the current sampling period and in the previous one."""
        self._period_from_s = 0.0
        self._wait_s = 0.0
        """The delay of the open batch, in seconds.

        The delay is extended if all senders pipeline their commands.
        """
        self._is_pipelined = False
        """Whether all senders in the open batch pipeline their commands instead of waiting for each result.

        Such a batch may be delayed for longer.
        """
        self._timer_handle: asyncio.Handle | None = None

    @property
    def is_complete(self) -> bool:
        """Whether the batch is ready to be proposed at the end of the current event loop iteration."""
        return not self._wait_s

    def add(self, *, pipelined: bool = False) -> None:
        """Count one more command in the batch, and start a new batch if none is open.

        Args:
            pipelined: Whether the sender submits further commands without waiting for the result. A batch
                that has only such commands waits `PIPELINED_FACTOR` times as long.
        """
        self._gathered += 1
        self._outstanding += 1
        self._peak = max(self._peak, self._outstanding)
        if self._timer_handle is None:
            self._begin(pipelined)
        elif self._is_pipelined and not pipelined:
            self._is_pipelined = False
            self._schedule_end(self._wait_s)
        all_arrived = self._outstanding >= max(self._peak, self._previous_peak)
        if self._wait_s and all_arrived and self._gathered * 2 >= self._outstanding:
            self._wait_s = 0.0
            self._schedule_end(0.0)

    def complete(self, count: int = 1) -> None:
        """Record that commands counted by `add` have succeeded or failed.

        Args:
            count: The number of commands that are no longer outstanding.
        """
        self._outstanding -= count

    def end(self) -> None:
        """Complete the open batch now and call ``propose``. Do nothing if no batch is open."""
        if self._timer_handle is not None:
            self._timer_handle.cancel()
            self._timer_handle = None
            self._gathered = 0
            self._propose()

    def _begin(self, pipelined: bool) -> None:
        now_s = asyncio.get_running_loop().time()
        if now_s - self._period_from_s >= SAMPLE_S:
            self._previous_peak, self._peak = self._peak, self._outstanding
            self._period_from_s = now_s
        self._wait_s = self._delay.wait_s()
        self._is_pipelined = pipelined
        self._schedule_end(self._wait_s * (PIPELINED_FACTOR if pipelined else 1))

    def _schedule_end(self, seconds: float) -> None:
        """Schedule the open batch to be proposed after a delay.

        If the delay is 0, the batch is proposed after the current event loop iteration.
        """
        loop = asyncio.get_running_loop()
        if self._timer_handle is not None:
            self._timer_handle.cancel()
        self._timer_handle = loop.call_later(seconds, self.end) if seconds else loop.call_soon(self.end)


class CommandBatcher:
    """Collects commands for a short time and proposes them together, so that they share a log entry."""

    def __init__(
        self, propose: Callable[[bytes, Done, ShardId], None], delay: BatchDelay | None = None
    ) -> None:
        self._propose = propose
        self._batch = OpenBatch(self._propose_all, delay)
        self._waiting: list[tuple[bytes, Done, ShardId]] = []
        self.complete = self._batch.complete
        """A function that reports a command as no longer outstanding.

        Call it once per command, when the command's sender stops waiting for the result.
        """

    def add(self, command: bytes, done: Done, shard: ShardId) -> None:
        """Add a command to the batch.

        ``done`` is called exactly once, with the command's result or error. If the proposal is rejected,
        ``done`` receives `NotAccepted` and this method does not raise.
        """
        self._waiting.append((command, done, shard))
        self._batch.add()
        if self._batch.is_complete:
            # The host's next turn runs later, and also includes the commands that are added until then.
            self._batch.end()

    def _propose_all(self) -> None:
        waiting, self._waiting = self._waiting, []
        for command, done, shard in waiting:
            try:
                self._propose(command, done, shard)
            except NotAccepted as error:
                done(error)
