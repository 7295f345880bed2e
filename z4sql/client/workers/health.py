"""Detects that hung handlers have disabled a worker, and serves the liveness check."""

import asyncio
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from typing import Final, Protocol

from z4sql.client.consumer.leases import TimedOut
from z4sql.client.runtime.worker_log import log
from z4sql.client.workers.attempts import AttemptState, get_state, running_attempt
from z4sql.client.workers.handlers import DaemonThreads

CHECK_INTERVAL_S: Final = 0.25
_BLOCKED_S: Final = 0.5
"""How long a task must block the event loop to be named in the timeouts of other tasks, in seconds."""
_BLOCKED_WARNING_S: Final = 5.0
_REQUEST_TIMEOUT_S: Final = 5.0


class LoopProbe:
    """Measures how long the event loop of the async handlers has been blocked. Another thread polls it."""

    def __init__(self, loop: asyncio.AbstractEventLoop, executor: DaemonThreads | None = None) -> None:
        """Start probing `loop`. `executor` is its default executor, if the loop belongs to the worker."""
        self.loop = loop
        self.executor = executor
        self._responded = threading.Event()
        self._blocked_s = 0.0
        self._thread_id = 0
        self._task: asyncio.Task[object] | None = None
        self._send()

    @property
    def blocked_s(self) -> float:
        """How long one asyncio task or callback has blocked the loop, excluding pauses of the process."""
        return 0.0 if self._responded.is_set() else self._blocked_s

    def poll(self) -> None:
        """Update `blocked_s`. Call this every `CHECK_INTERVAL_S` seconds."""
        previous_task = self._task
        self._task = asyncio.current_task(self.loop)

        if self._responded.is_set():
            self._send()
        elif self._task is previous_task:
            self._blocked_s += CHECK_INTERVAL_S
        else:
            # The loop has not reached the probe yet, but it has moved on to another task.
            self._blocked_s = CHECK_INTERVAL_S

    def _send(self) -> None:
        self._blocked_s = 0.0
        self._responded.clear()
        with suppress(RuntimeError):  # The loop is closed.
            self.loop.call_soon_threadsafe(self._respond)

    def _respond(self) -> None:
        self._thread_id = threading.get_ident()
        self._responded.set()

    def find_blocker(self) -> AttemptState | None:
        """Return the attempt whose code, or whose subtask, the loop is running, if that can be determined."""
        task = asyncio.current_task(self.loop)
        if task is not None:
            return _find_state(task.get_context())

        # A plain callback has no task.
        frame = sys._current_frames().get(self._thread_id)  # noqa: TID251
        while frame is not None:
            if frame.f_code is asyncio.Handle._run.__code__:
                handle = frame.f_locals["self"]
                return _find_state(handle._context)
            frame = frame.f_back
        return None


def _find_state(context: Context) -> AttemptState | None:
    attempt = context.get(running_attempt)
    return None if attempt is None else get_state(attempt)


class Slots(Protocol):
    """The slots in which one handler runs its tasks."""

    @property
    def abandoned_count(self) -> int:
        """The number of runs that continue although their attempts have ended."""

    @property
    def is_using_loop(self) -> bool:
        """True if a run has started on the event loop and has not ended."""


class HealthMonitor:
    """Decides whether a worker must be restarted. The state of the cluster plays no part in this.

    Attributes:
        probe: The probe of the handlers' event loop.
        max_abandoned: The number of abandoned runs that a handler may have.
        has_started: Whether the worker has opened all its consumers once.
        failure: Why the worker must be restarted, or an empty string.
        blocker: The attempt that blocked the event loop until the worker failed, if it is known.
        stall_s: How long a problem may last before the worker fails, in seconds.
        has_loop_failed: Whether the event loop was blocked for too long.
    """

    def __init__(self, probe: LoopProbe, max_abandoned: int, stall_s: float) -> None:
        self.probe = probe
        self.max_abandoned = max_abandoned
        self.has_started = False
        self.failure = ""
        self.blocker: AttemptState | None = None
        self.has_loop_failed = False
        self.stall_s = stall_s
        self._last_block = "", 0.0
        """The ID of the task that was last seen to block the event loop, and that `time.monotonic` time."""

    def explain_timeout(self, state: AttemptState, started_s: float) -> None:
        """Add to the timeout of an attempt that another task has blocked the event loop since `started_s`."""
        if not isinstance(state.cancellation.reason, TimedOut):
            return

        blocker_id, seen_s = self._last_block
        if seen_s > started_s and blocker_id != state.task.id:
            state.cancellation.explain_timeout(f"task {blocker_id} blocked the event loop")

    async def watch(self, slots: Sequence[Slots], on_failure: Callable[[], object]) -> None:
        """Check the worker until this is canceled, and call `on_failure` if a problem lasts too long."""
        excess_s = 0.0
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            self.probe.poll()

            if self.probe.blocked_s >= _BLOCKED_S:
                self._record_blocker()
            if self.probe.blocked_s >= self.stall_s and not self.has_loop_failed:
                self._check_loop(slots)

            # Too many abandoned runs are a failure only if that lasts for `stall_s` without a break.
            count = max((item.abandoned_count for item in slots), default=0)
            if self.probe.executor is not None:
                count = max(count, self.probe.executor.abandoned_count)

            if count > self.max_abandoned:
                excess_s += CHECK_INTERVAL_S
            else:
                excess_s = 0.0
            if excess_s >= self.stall_s:
                self.fail(
                    f"{count} abandoned handlers are still running, and the limit is {self.max_abandoned}; "
                    "run code that can hang in child processes"
                )

            if self.failure:
                on_failure()

    def _record_blocker(self) -> None:
        """Record the task that blocks the event loop, if it is known, for `explain_timeout`."""
        blocker = self.probe.find_blocker()
        if blocker is None:
            return
        self._last_block = blocker.task.id, time.monotonic()

        # `blocked_s` grows in steps of `CHECK_INTERVAL_S`, so each block causes at most one warning.
        if self.probe.blocked_s == _BLOCKED_WARNING_S:
            log.warning("event_loop_blocked task=%s: other async handlers cannot run", blocker.task.id)

    def _check_loop(self, slots: Sequence[Slots]) -> None:
        self.blocker = self.probe.find_blocker()
        # The program's own code may block a loop that it shares with the worker.
        if self.blocker is not None or any(item.is_using_loop for item in slots):
            self.has_loop_failed = True
            cause = "" if self.blocker is None else f" by task {self.blocker.task.id}"
            self.fail(
                f"the event loop has been blocked{cause} for {self.stall_s:g} s; "
                "move blocking calls to a synchronous handler"
            )

    def fail(self, failure: str) -> None:
        """Record why the worker must be restarted, which stops it. The first `failure` is retained."""
        if not self.failure:
            self.failure = failure
            log.error("worker_failed: %s", failure)

    @asynccontextmanager
    async def serve(self, port: int) -> AsyncIterator[None]:
        """Respond to HTTP requests on all interfaces with the status 200 or 503.

        The status is 503 after a failure, and until the worker has started, so that a rollout of workers that
        cannot reach their cluster does not replace the working ones.

        The server runs on the loop that renews the leases, so a response shows that this loop is running.

        Raises:
            ValueError: The port cannot be opened.
        """
        try:
            server = await asyncio.start_server(self._respond, port=port)
        except OSError as error:
            raise ValueError(f"health_port: cannot listen on port {port}: {error.strerror}") from error

        for listener in server.sockets:
            # An IPv6 address has further fields.
            host, bound_port = listener.getsockname()[:2]
            log.info("health_check_listening host=%s port=%d", host, bound_port)

        try:
            yield
        finally:
            server.close()

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with suppress(OSError, EOFError, asyncio.LimitOverrunError):
                async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                    await reader.readuntil(b"\r\n\r\n")

                is_healthy = self.has_started and not self.failure
                status = b"200 OK" if is_healthy else b"503 Service Unavailable"
                writer.write(b"HTTP/1.1 %b\r\nContent-Length: 0\r\nConnection: close\r\n\r\n" % status)
        finally:
            writer.close()
