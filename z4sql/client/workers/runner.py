"""Runs one registered handler for each task that its consumer receives, and settles the tasks.

A run is *abandoned* if it continues after its attempt has timed out or lost its lease. Its slot is replaced,
but its lease is not settled, so that the next task of its group does not start while it may still be running.
"""

import asyncio
import logging
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Final

from z4sql.client.consumer.consumer import AsyncConsumer
from z4sql.client.consumer.leases import INTERRUPTED, AsyncDelivery, LeaseRenewer, TimedOut, has_elapsed
from z4sql.client.consumer.outbox import Outcome
from z4sql.client.consumer.progress import ProgressReporter
from z4sql.client.errors import Z4Error
from z4sql.client.runtime.worker_log import log
from z4sql.client.workers.automatic_prefetch import AutomaticPrefetch
from z4sql.client.workers.django_connections import enlarge_pools
from z4sql.client.workers.executor import Executor, WrappedHandler
from z4sql.client.workers.failures import describe_errors, is_failure
from z4sql.client.workers.handlers import DaemonThreads, HandlerRun, LoopStarter
from z4sql.client.workers.health import CHECK_INTERVAL_S, HealthMonitor
from z4sql.client.workers.outcomes import Action
from z4sql.client.workers.prefetch import PrefetchBuffer
from z4sql.client.workers.process_pool import ProcessPool
from z4sql.client.workers.processes import ProcessCall
from z4sql.client.workers.steps import StepWriter
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.failures import ErrorKind, FailureReport

BURST_IDLE_S: Final = 2.0
"""How long a worker with ``burst`` waits for another task, in seconds."""
_DRAIN_POLL_S: Final = 0.1
_STOPPED: Final = "the worker stopped before the handler finished"


@dataclass(slots=True, frozen=True)
class Registration:
    """A handler and the options with which `Worker.handler` registered it."""

    namespaces: tuple[str, ...]
    function: WrappedHandler
    concurrency: int
    prefetch: int | None
    """The number of tasks to lease in addition to the running ones, or None to choose it automatically."""
    lease: timedelta | None
    process: bool
    limit: int | None
    may_need_loop: bool
    """Whether the handler is synchronous and has middleware, which may be asynchronous."""


class HandlerRunner:
    """Receives the tasks for one registered handler, and runs the handler for each of them."""

    def __init__(
        self,
        registration: Registration,
        consumer: AsyncConsumer,
        *,
        health: HealthMonitor,
        context: Context,
        processes: ProcessPool | None,
        cleanup_s: float,
    ) -> None:
        self._consumer = consumer
        self._leases = consumer._leases
        self._cleanup_s = cleanup_s

        self._running: set[asyncio.Task[None]] = set()
        self._in_slots: dict[AsyncDelivery, ProcessCall | None] = {}
        """The deliveries whose handlers are starting or running, unless abandoned, and their processes."""
        self._prefetched = PrefetchBuffer(self._leases)
        self._stopping = threading.Event()
        self.received_count = 0

        self._function = registration.function
        self._registration = registration
        self._health = health
        self._starter = LoopStarter(health.probe.loop)
        self._runs: set[HandlerRun] = set()
        self._abandoned: dict[HandlerRun, asyncio.Task[None]] = {}
        """The abandoned runs, each with the asyncio task that waits for its end."""
        self._context = context

        self._processes = processes
        if processes is not None:
            processes.on_resize = self._on_pool_resize

        # A thread runs a synchronous handler, or waits for a child process. An abandoned run retains its
        # thread, so the pool is larger than the concurrency.
        self._threads: DaemonThreads | None = None
        if registration.process or not self._function.is_async:
            thread_count = registration.concurrency + health.max_abandoned
            self._threads = DaemonThreads(f"z4 {registration.namespaces[0]}", thread_count)

        self._automatic: AutomaticPrefetch | None = None
        # A handler with a limit stops receiving at that limit, so it could not replace a returned task.
        if registration.prefetch is None and registration.limit is None:
            self._automatic = AutomaticPrefetch(consumer, self._prefetched, self._count_slots)

    @property
    def abandoned_count(self) -> int:
        """The number of runs that continue although their attempts have ended."""
        return len(self._abandoned)

    @property
    def is_using_loop(self) -> bool:
        """True if a run has started on the event loop and has not ended."""
        return any(run.is_on_loop for run in (*self._runs, *self._abandoned))

    @property
    def is_idle(self) -> bool:
        """True if the runner holds no task, although the leader could deliver one to it."""
        if self._running or self._prefetched:
            return False
        return self._has_free_slot() and self._consumer._is_connected

    async def serve(self) -> None:
        """Handle tasks until the consumer delivers no more and all handlers have ended."""
        await self.consume()

        while self._running or self._prefetched:
            if self._running:
                await asyncio.wait(self._running)
            else:
                # If nothing runs, the buffered tasks wait for a process to start.
                await asyncio.sleep(_DRAIN_POLL_S)

    async def consume(self) -> None:
        """Start the handler for each received task, or buffer the task if no slot is free.

        During a shutdown, this method returns as soon as no task is buffered. It may then be called again.
        """
        async for delivery in self._consumer:
            self.received_count += 1
            if self._has_free_slot():
                self._start(delivery)
            elif self._stopping.is_set():
                self._leases.release(delivery)
            else:
                self._prefetched.add(delivery)

    def _count_slots(self) -> int:
        return self._registration.concurrency if self._processes is None else self._processes.ready_count

    def _has_free_slot(self) -> bool:
        # Each abandoned run beyond `max_abandoned` continues to occupy a slot.
        lost_count = max(len(self._abandoned) - self._health.max_abandoned, 0)
        if len(self._in_slots) + lost_count >= self._registration.concurrency:
            return False

        return self._processes is None or self._processes.has_idle()

    def _on_pool_resize(self, change: int) -> None:
        self._consumer.resize(change)
        if change > 0:
            self._fill_slots()

    def _start(self, delivery: AsyncDelivery) -> None:
        process = None if self._processes is None else self._processes.take()
        self._in_slots[delivery] = process
        if self._automatic is not None:
            self._automatic.policy.record_start()

        running = asyncio.create_task(self._run(delivery, process))
        self._running.add(running)
        running.add_done_callback(partial(self._on_done, delivery))

    def _on_done(self, delivery: AsyncDelivery, running: asyncio.Task[None]) -> None:
        self._running.discard(running)
        if delivery in self._in_slots:
            self._free_slot(delivery)

    def _free_slot(self, delivery: AsyncDelivery) -> None:
        if self._automatic is not None and delivery in self._in_slots:
            self._automatic.policy.record_finish()

        process = self._in_slots.pop(delivery, None)
        if process is not None and self._processes is not None:
            self._processes.release(process)

        self._fill_slots()

    def _fill_slots(self) -> None:
        if self._automatic is not None:
            # An overdue task must not start, even if a stall of this process has delayed the periodic check.
            self._automatic.release_if_overdue()

        while self._prefetched and self._has_free_slot():
            delivery = self._prefetched.take()
            if delivery is None:
                break
            self._start(delivery)

    async def finish(self, grace_s: float, forced: asyncio.Event) -> None:
        """Stop receiving tasks, release the prefetched ones, and wait for the running handlers.

        Handlers that are still running after `grace_s` seconds, or when `forced` is set, are canceled.
        """
        await self._consumer.drain()
        self._stopping.set()
        if self._automatic is not None:
            self._automatic.stop()
        if self._processes is not None:
            self._processes.is_draining = True
        self._prefetched.release_all()

        # Let the running handlers finish within the grace period.
        forced_wait = asyncio.create_task(forced.wait())
        deadline_s = asyncio.get_running_loop().time() + grace_s
        while self._running and not forced.is_set():
            remaining_s = deadline_s - asyncio.get_running_loop().time()
            if remaining_s <= 0:
                break

            await asyncio.wait(
                [*self._running, forced_wait],
                timeout=min(remaining_s, _DRAIN_POLL_S),
                return_when=asyncio.FIRST_COMPLETED,
            )
            with suppress(Z4Error):
                # Start the deliveries that were in flight when the consumer started draining.
                await self.consume()
        forced_wait.cancel()

        # `_run` responds to a cancellation by stopping its handler and settling its task.
        for running in self._running:
            running.cancel()
        if self._running:
            await asyncio.wait(self._running)

        # Likewise, `_settle_abandoned` stops waiting for its handler, and settles its task.
        for waiting in self._abandoned.values():
            waiting.cancel()
        if self._abandoned:
            await asyncio.wait(self._abandoned.values())

    async def _run(self, delivery: AsyncDelivery, process: ProcessCall | None) -> None:
        """Run one attempt in the slot of `delivery`, and then settle the task or abandon the run."""
        try:
            await self._wait_for_loop(delivery)
            if not await delivery.report_start():
                return
        except asyncio.CancelledError:
            # The worker is stopping and the handler has not started, so the attempt must not count.
            await delivery.release()
            return

        progress = ProgressReporter(delivery)
        started_s = time.monotonic()
        steps = StepWriter(delivery, self._leases.outbox, self._stopping)
        executor = Executor(
            self._function, delivery.task, self._context.copy(), progress, steps, delivery=delivery
        )

        # Creating the run starts the handler.
        run = HandlerRun(executor, starter=self._starter, threads=self._threads, process=process)
        renewer = LeaseRenewer(delivery, run)
        outcome = "unknown"
        self._runs.add(run)

        try:
            await run.decided
            if not run.ended.done():
                # The attempt has timed out or lost its lease, and the canceled handler gets time to exit.
                await asyncio.wait([run.ended], timeout=self._cleanup_s)

            if run.state.cancellation.reason and run.needs_loop:
                self._health.explain_timeout(run.state, started_s)

            if not run.ended.done():
                self._abandon(delivery, run, renewer)
                outcome = "abandoned"
                return

            failure = run.outcome.error
            if failure is not None and is_failure(failure, is_canceled=True):
                # A queued record retains the local variables, so failures must not outpace the log.
                await log.flush_async()

            # Free the slot first, so that a prefetched task does not wait for the settlement of this one.
            renewer.stop()
            self._free_slot(delivery)
            await progress.flush()
            outcome = await _settle(delivery, run)
        except Z4Error as error:
            log.error("settlement_failed task=%s", delivery.task.id, exc_info=error)
        except asyncio.CancelledError:
            # The worker is stopping.
            run.cancel(_STOPPED)
            await asyncio.wait([run.ended], timeout=self._cleanup_s)
            renewer.stop()
            if delivery.is_settled:
                return

            if not run.ended.done():
                log.warning("handler_abandoned task=%s: it did not exit after cancellation", delivery.task.id)

            await progress.flush()
            outcome = await _settle(delivery, run, self._find_fault(run))
        finally:
            self._runs.discard(run)
            _log_outcome(delivery, outcome, started_s)

    async def _wait_for_loop(self, delivery: AsyncDelivery) -> None:
        """Hold the task of an async handler while the loop is blocked, so that its timeout does not start."""
        while self._threads is None and self._health.probe.blocked_s and not delivery.revocation:
            # No `LeaseRenewer` renews the lease during this wait.
            if has_elapsed(delivery, 1 / 3):
                await delivery.extend()
            await asyncio.sleep(CHECK_INTERVAL_S)

    def _find_fault(self, run: HandlerRun) -> str:
        """Return the worker's failure if `run` may have caused it, and otherwise an empty string."""
        health = self._health
        if not (health.has_loop_failed and run.is_on_loop):
            return ""

        # If the blocker is unknown, any run on the loop may have blocked it.
        is_at_fault = health.blocker in (None, run.state)
        return health.failure if is_at_fault else ""

    def _abandon(self, delivery: AsyncDelivery, run: HandlerRun, renewer: LeaseRenewer) -> None:
        """Stop waiting for `run`, and replace its slot unless too many runs are abandoned."""
        waiting = asyncio.create_task(self._settle_abandoned(delivery, run, renewer))
        self._abandoned[run] = waiting

        reason = run.state.cancellation.reason
        if isinstance(reason, TimedOut):
            # The run may never end, and a nack would let the next task of its group start.
            extension = pb.Extension(lease_token=delivery.token, log=_format_log(run), error=reason)
            self._leases.outbox.submit(extension)

        # The unsettled task still uses its credit, so the replacement slot needs another one.
        lost_count = self.abandoned_count - self._health.max_abandoned
        if lost_count <= 0:
            self._consumer.resize(1)

        log.warning(
            "handler_abandoned task=%s abandoned=%d limit=%d: it did not exit after cancellation",
            delivery.task.id,
            self.abandoned_count,
            self._health.max_abandoned,
        )
        if lost_count >= self._registration.concurrency:
            log.error(
                "no_free_slot namespaces=%s: abandoned handlers occupy every slot",
                ",".join(self._registration.namespaces),
            )

    async def _settle_abandoned(
        self, delivery: AsyncDelivery, run: HandlerRun, renewer: LeaseRenewer
    ) -> None:
        """Settle the task when `run` ends, or when this is canceled because the worker is stopping."""
        with enlarge_pools(), suppress(asyncio.CancelledError):
            await asyncio.wait([run.ended])
        renewer.stop()

        # Take back the credit that `_abandon` has added, unless another abandoned run now needs it.
        if self.abandoned_count <= self._health.max_abandoned:
            self._consumer.resize(-1)
        del self._abandoned[run]
        self._free_slot(delivery)

        with suppress(Z4Error):
            await _fail_interrupted(delivery, run, run.state.cancellation.reason)


async def wait_until_idle(runners: Sequence[HandlerRunner]) -> None:
    """Return when all runners have been idle for `BURST_IDLE_S`. A stall of the process does not count."""
    idle_s = 0.0
    last_count = 0
    while idle_s < BURST_IDLE_S:
        await asyncio.sleep(_DRAIN_POLL_S)

        # The count reveals a task that has started and finished between two polls.
        count = sum(runner.received_count for runner in runners)
        if count == last_count and all(runner.is_idle for runner in runners):
            idle_s += _DRAIN_POLL_S
        else:
            idle_s = 0.0
        last_count = count


async def _fail_interrupted(delivery: AsyncDelivery, run: HandlerRun, reason: str) -> None:
    """Nack a run that was stopped. Its cause is `reason`, regardless of how the handler reacted."""
    kind = ErrorKind.TIMED_OUT if isinstance(reason, TimedOut) else ErrorKind.FAILED
    await delivery.nack(reason, traceback=run.outcome.report.traceback, log=_format_log(run), error_kind=kind)


def _format_log(run: HandlerRun) -> str:
    """Return the log to store for `run`. The log of a child process is available only from its outcome."""
    attempt_log = run.state.log if run.state.stores_traceback else None
    if not attempt_log:
        return run.outcome.report.log

    return FailureReport(log=attempt_log.format()).truncate().log


def _log_outcome(delivery: AsyncDelivery, outcome: str, started_s: float) -> None:
    """Log the end of an attempt. The error is omitted, because its text may contain the task's arguments."""
    level = logging.DEBUG if outcome == "done" else logging.INFO
    if not log.isEnabledFor(level):
        return

    # Metadata can be any text, so it is logged only if it looks like the dotted name of a function.
    task = delivery.task
    function = task.metadata.get("task", "")
    is_dotted_name = function.replace(".", "_").isidentifier()
    function_field = f" function={function}" if is_dotted_name else ""

    duration_ms = (time.monotonic() - started_s) * 1_000
    log.log(
        level,
        "task_finished namespace=%s%s task=%s attempt=%d outcome=%s duration_ms=%.0f",
        task.namespace,
        function_field,
        task.id,
        task.attempts,
        outcome,
        duration_ms,
    )


async def _settle(delivery: AsyncDelivery, run: HandlerRun, fault: str = "") -> str:
    """Ack, nack or snooze `delivery` according to what its handler returned or raised.

    Args:
        delivery: The task's lease.
        run: The run of the handler, which may not have ended.
        fault: The failure of the worker that this run caused, which costs the task an attempt.

    Returns:
        The outcome to log.
    """
    state = run.state
    outcome = run.outcome

    if isinstance(state.cancellation.reason, TimedOut) or fault:
        await _fail_interrupted(delivery, run, fault or state.cancellation.reason)
        return "failed" if fault else "timed_out"

    if not run.ended.done() or state.cancellation.overrides_outcome(outcome.error):
        # If the lease is still valid, the interruption must not cost the task an attempt.
        reason = state.cancellation.reason or INTERRUPTED
        await delivery.snooze(delay=timedelta(0), reason=reason)
        _log_if_dead(delivery, reason)
        return "interrupted"

    action, text, delay, reason_kind = outcome.classify()
    match action:
        case Action.ACK:
            response = await delivery.ack(outcome.result)
            if response is not Outcome.DONE:
                log.warning("ack_%s task=%s", response.value, delivery.task.id)
            return response.value
        case Action.RETRY:
            await delivery.nack(text, delay=delay, **outcome.report._asdict())
        case Action.FAIL:
            await delivery.dead(text, **outcome.report._asdict())
        case Action.SNOOZE:
            await delivery._snooze(delay, text, reason_kind)
        case Action.SLEEP:
            await delivery.sleep(text, delay or 0)

    # The executor has logged a failure, but not a `Retry` or a `Snooze`, which can also end a task.
    if outcome.error is not None and not is_failure(outcome.error, is_canceled=False):
        _log_if_dead(delivery, describe_errors(outcome.error))
    return Action.FAIL if delivery.is_dead else action


def _log_if_dead(delivery: AsyncDelivery, reason: str) -> None:
    """Report a task whose attempt was not logged as an error, but has exhausted its retries or snoozes."""
    if delivery.is_dead:
        log.error("task_dead task=%s: it has no attempts left: %s", delivery.task.id, reason)
