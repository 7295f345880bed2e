"""Collects creates while a command is in flight, so that they share the next command.

Replicating one task costs about as much as replicating hundreds together. An idle leader therefore proposes
immediately, and a busy leader proposes the next batch when a log entry has been applied. The batches grow
with the load and with the commit latency, without a timer.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from raftcore import NotAccepted, RaftError

Done = Callable[[bytes | RaftError], None]
MAX_PIPELINED_ITERATIONS: Final = 16
"""The maximum number of event loop iterations for which pipelined requests can keep a batch open."""


class OpenBatch:
    """Decides when to propose a batch of requests to Raft.

    This class only counts requests, and the caller stores them. The caller must call `add` for each new
    request, and must propose the commands of a batch with `propose`.

    Args:
        propose: Proposes one command, as `Host.propose` does.
        on_ready: Called each time a batch is ready to be proposed. `add` may call it before it returns.
    """

    def __init__(self, propose: Callable[[bytes, Done], None], on_ready: Callable[[], None]) -> None:
        self._propose = propose
        self._on_ready = on_ready

        self._size = 0
        self._previous_size = 0
        self._is_pipelined = True
        """Whether every sender in the open batch submits further requests without waiting for a result."""

        self._in_flight = 0
        self._handle: asyncio.Handle | None = None
        """The scheduled call of `_end_unless_growing`, if there is one."""

    def add(self, *, pipelined: bool = False) -> None:
        """Count one more request in the batch.

        Args:
            pipelined: Whether the sender submits further requests without waiting for the result. A batch
                that has only such requests stays open while more arrive in every event loop iteration.
        """
        self._size += 1
        if not pipelined:
            self._is_pipelined = False

        if self._in_flight or self._handle is not None:
            return  # `on_apply` or the scheduled callback will close the batch.

        if pipelined or self._previous_size > 1:
            # More requests are likely to arrive in this iteration of the event loop.
            self._end_soon(0, MAX_PIPELINED_ITERATIONS)
        else:
            self.end()  # A single caller has no other requests to wait for.

    def end(self) -> None:
        """Close the batch now and call ``on_ready``. Do nothing if the batch is empty."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

        if self._size:
            self._previous_size = self._size
            self._size = 0
            self._is_pipelined = True
            self._on_ready()

    def propose(self, command: bytes, done: Done) -> None:
        """Propose a command, and delay the next batch until a log entry has completed.

        ``done`` is called exactly once, with the command's result or error. If the proposal is rejected,
        ``done`` receives `NotAccepted` and this method does not raise.
        """
        try:
            self._propose(command, partial(self._complete, done))
        except NotAccepted as error:
            done(error)
        else:
            self._in_flight += 1

    def on_apply(self, _applied: object = None) -> None:
        """Close the batch soon, because a log entry has completed and the next one can be replicated."""
        if self._size and self._handle is None:
            self._end_soon(0, MAX_PIPELINED_ITERATIONS)

    def _complete(self, done: Done, result: bytes | RaftError) -> None:
        self._in_flight -= 1
        self.on_apply()
        done(result)

    def _end_soon(self, seen_size: int, iterations_left: int) -> None:
        loop = asyncio.get_running_loop()
        self._handle = loop.call_soon(self._end_unless_growing, seen_size, iterations_left)

    def _end_unless_growing(self, seen_size: int, iterations_left: int) -> None:
        """Close the batch, unless pipelined requests have made it larger than `seen_size`."""
        if self._is_pipelined and self._size > seen_size and iterations_left:
            self._end_soon(self._size, iterations_left - 1)
        else:
            self.end()
