"""Starts, lends and replaces the child processes of one handler.

The handler's consumer has credit only for the processes that are ready, so that no task waits for a startup.
The pool starts with one process, and doubles whenever all are busy, until it reaches the concurrency.
"""

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from z4sql.client.runtime.worker_log import log
from z4sql.client.workers.health import HealthMonitor
from z4sql.client.workers.lifespans import EXIT_TIMEOUT_S
from z4sql.client.workers.processes import Process, ProcessCall, ProcessExited, ProcessStartFailed, Template
from z4sql.client.workers.programs import HandlerKey

_POLL_S: Final = 0.005
_FIRST_RETRY_S: Final = 0.5
_FLUSH_TIMEOUT_S: Final = 3.0
"""The time that a process gets for its threads and exit handlers, in addition to that for its lifespan."""


class ProcessLimits(NamedTuple):
    """The limits of each handler process, which are the arguments of `Worker` with these meanings."""

    startup_s: float
    max_tasks: int | None
    max_memory_bytes: int | None


class ProcessPool:
    """The child processes of one handler. It belongs to the worker's event loop.

    Attributes:
        on_resize: Called with 1 when another process is ready, and with -1 when one takes no more tasks.
        is_draining: Whether the worker is stopping, so that no process must be started.
    """

    def __init__(
        self, template: Template, key: HandlerKey, size: int, limits: ProcessLimits, health: HealthMonitor
    ) -> None:
        """Create an empty pool of at most `size` processes for the handler that `key` identifies."""
        self.on_resize: Callable[[int], None] = lambda _: None
        self.is_draining = False
        self._template = template
        self._key = key
        self._size = size
        self._limits = limits
        self._health = health
        self._idle: list[Process] = []
        self._ready_count = 0
        self._empty_since_s = math.inf
        self._starts: set[asyncio.Task[None]] = set()
        self._stops: set[asyncio.Task[None]] = set()

    async def open(self) -> None:
        """Start the first process.

        Raises:
            ProcessStartFailed: The process failed or timed out before it was ready.
        """
        self._idle.append(await self._start())
        self._ready_count = 1

    @property
    def ready_count(self) -> int:
        """The number of processes that are idle or are running a task."""
        return self._ready_count

    def has_idle(self) -> bool:
        """Return True if `take` can be called. Idle processes that have died are replaced."""
        # The connection of an idle process is readable only if the process has exited.
        while self._idle and self._idle[-1].connection.poll():
            self._replace(self._idle.pop(), "it has exited")
        return bool(self._idle)

    def take(self) -> ProcessCall:
        """Reserve an idle process for one task, until the returned call is passed to `release`."""
        call = ProcessCall(self._template, self._idle.pop())

        # All processes are busy and none is starting, so double the pool, up to its size.
        if not self._idle and not self._starts:
            added_count = min(self._ready_count, self._size - self._ready_count)
            for _ in range(added_count):
                self._add_process(stopping=None)
        return call

    def release(self, call: ProcessCall) -> None:
        """Make the process of `call` idle, or replace it if it is unusable or has reached a limit."""
        if not call.is_process_usable:
            call.kill()
            self._replace(process=None, reason="")
            return

        process = call.process
        max_tasks = self._limits.max_tasks or math.inf
        max_memory_bytes = self._limits.max_memory_bytes or math.inf
        if process.task_count >= max_tasks:
            self._replace(process, f"it has run {process.task_count} tasks")
        elif process.memory_bytes > max_memory_bytes:
            memory_mib = process.memory_bytes >> 20
            self._replace(process, f"it uses {memory_mib} MiB of memory")
        else:
            self._idle.append(process)

    async def close(self) -> None:
        """Stop the processes that are idle or starting, and wait until they have exited."""
        self.is_draining = True
        for start in self._starts:
            start.cancel()
        for process in self._idle:
            self._stop(process)

        await asyncio.gather(*self._starts, return_exceptions=True)
        await asyncio.gather(*self._stops)

    def _replace(self, process: Process | None, reason: str) -> None:
        """Replace a ready process, which is None if it is already killed. An empty `reason` is not logged."""
        self._ready_count -= 1
        if not self._ready_count:
            self._empty_since_s = time.monotonic()
        self.on_resize(-1)

        if reason:
            log.info("handler_process_replaced: %s", reason)
        stopping = None if process is None else self._stop(process)
        self._add_process(stopping)

    def _add_process(self, stopping: asyncio.Task[None] | None) -> None:
        """Start a process in the background, after its predecessor has finished `stopping`."""
        start = asyncio.create_task(self._keep_starting(stopping))
        self._starts.add(start)
        start.add_done_callback(self._starts.discard)

    async def _keep_starting(self, stopping: asyncio.Task[None] | None) -> None:
        if stopping is not None:
            await asyncio.wait([stopping])

        delay_s = _FIRST_RETRY_S
        while not self.is_draining:
            try:
                self._idle.append(await self._start())
            except ProcessStartFailed as failure:
                log.error("handler_process_failed: %s", failure)
                if not self._ready_count and time.monotonic() - self._empty_since_s >= self._health.stall_s:
                    self._health.fail(f"it has no handler process left: {failure}")

                delay_s = min(2 * delay_s, self._health.stall_s)
                await asyncio.sleep(delay_s)
            else:
                self._ready_count += 1
                # `on_resize` may call `take`, which grows the pool only if no start is in progress.
                self._starts.discard(asyncio.current_task())
                self.on_resize(1)
                return

    async def _start(self) -> Process:
        process = self._template.fork()
        has_imported = False

        # The process reports twice: after its import, and when it is ready for the handler's tasks.
        try:
            async with asyncio.timeout(self._limits.startup_s):
                await _wait_for_success(process)
                has_imported = True

                process.close_sent_ends()
                measures_memory = self._limits.max_memory_bytes is not None
                process.send((self._key, measures_memory))
                await _wait_for_success(process)
        except BaseException as error:
            self._stop(process, may_exit=has_imported)
            if isinstance(error, TimeoutError):
                if has_imported:
                    activity = "the lifespan was not entered"
                else:
                    activity = "the application was not imported"
                raise ProcessStartFailed(
                    f"{activity} within {self._limits.startup_s:g} s; if it needs longer, raise "
                    "--startup-timeout"
                ) from None
            if isinstance(error, ProcessExited):
                raise ProcessStartFailed(str(error)) from None
            raise
        return process

    def _stop(self, process: Process, *, may_exit: bool = True) -> asyncio.Task[None]:
        """Let `process` exit normally if `may_exit` is True, and then kill it if it is still running."""
        stopping = asyncio.create_task(self._wait_and_kill(process, may_exit))
        self._stops.add(stopping)
        stopping.add_done_callback(self._stops.discard)
        return stopping

    async def _wait_and_kill(self, process: Process, may_exit: bool) -> None:
        try:
            process.send(None)

            # The reports of the process are discarded, until its exit raises `ProcessExited`.
            with suppress(ProcessExited):
                async with asyncio.timeout(EXIT_TIMEOUT_S + _FLUSH_TIMEOUT_S):
                    while may_exit:
                        with suppress(ProcessStartFailed):
                            await _wait_for_success(process)
        except TimeoutError:
            log.warning(
                "handler_process_killed: its lifespan, threads or exit handlers did not finish within %g s",
                EXIT_TIMEOUT_S + _FLUSH_TIMEOUT_S,
            )
        finally:
            self._template.kill(process)
            process.connection.close()


async def _wait_for_success(process: Process) -> None:
    """Wait for the next report of a process that has no task, and raise its error if it has one."""
    # An event loop that watched the descriptor would make it non-blocking.
    while not process.connection.poll():  # noqa: ASYNC110
        await asyncio.sleep(_POLL_S)

    error = process.receive_outcome().error
    if error is not None:
        raise error
