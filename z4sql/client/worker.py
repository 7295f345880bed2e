"""A worker: handlers of namespaces, run as their tasks become due.

A handler that returns acknowledges its task, which keeps a text that it returned; one that raises gives it
back with the error's text, `Retry`, `Snooze` and `Dead` say how. Leases are extended while a handler runs. On
SIGTERM a worker takes no more, finishes what runs within its grace period, and gives the rest back.
"""

from __future__ import annotations

import asyncio
import inspect
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, AsyncExitStack, contextmanager, nullcontext, suppress
from contextvars import Context, copy_context
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Final, TypeVar

from z4sql.client.async_client import AsyncClient
from z4sql.client.connection import Tls, TokenFile, check_threads
from z4sql.client.consumer.consumer import Consumer
from z4sql.client.consumer.credit import CREDIT_MAX
from z4sql.client.consumer.leases import INTERRUPTED, Delivery, LeaseRenewer
from z4sql.client.consumer.outbox import Outcome
from z4sql.client.errors import Dead, NotFound, Retry, Snooze, Z4Error, error_text
from z4sql.client.handlers import DaemonThreads, HandlerRun, handler_loop, heeded, pause_of, result_of
from z4sql.client.lease_loss import current_lease_loss
from z4sql.client.model import Task
from z4sql.client.processes import HandlerProcesses, ProcessCall, check_forks
from z4sql.client.worker_log import log

Handler = TypeVar("Handler", bound=Callable[[Task], object])

_LATE_S: Final = 0.1
_CANCEL_S: Final = 1.0
"""For a handler to end that was cancelled."""
_STOPPED: Final = "given back: the worker stopped before it was done"
_CANCELLED: Final = "the handler was cancelled"


@dataclass(slots=True, frozen=True)
class _Registration:
    namespace: str
    function: Callable[[Task], object]
    concurrency: int
    lease: timedelta | None
    process: bool


class Worker:
    """Runs handlers until it is stopped.

    ::

        worker = Worker("127.0.0.1:6355")

        @worker.handler("welcome_emails", concurrency=10)
        async def send(task: Task) -> None: ...

        worker.run()

    Delivery is at least once: a handler may meet a task again whose lease it lost.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] = "127.0.0.1:6355",
        *,
        name: str = "",
        grace_s: float = 30.0,
        timeout_s: float = 10.0,
        token: str | TokenFile = "",
        tls: Tls | None = None,
    ) -> None:
        """``name`` is shown as lease owner. ``grace_s``: what runs when the worker stops may take so long."""
        self._endpoints = endpoints
        self._name = name
        self._grace_s = grace_s
        self._timeout_s = timeout_s
        self._token = token
        self._tls = tls
        self._registrations: list[_Registration] = []
        self._lock = threading.Lock()
        self._running: _Stopping | None = None
        self._stop_first = False
        """It was stopped before it ran."""

    def handler(
        self,
        namespace: str,
        *,
        concurrency: int = 10,
        lease: timedelta | None = None,
        process: bool = False,
    ) -> Callable[[Handler], Handler]:
        """Register a function of one task, async or plain (then run in a thread), for a namespace.

        ``concurrency``: how many run at once. ``lease``: how long the cluster waits for a sign of life;
        None: the namespace's ack deadline. ``process``: run it in processes of its own, which may crash and
        can be killed; they are forked, with what the program holds when the worker begins to run.
        """
        if not isinstance(namespace, str):
            raise TypeError('name the namespace: @worker.handler("NAMESPACE")')
        if not 1 <= concurrency <= CREDIT_MAX:
            raise ValueError(f"concurrency must lie between 1 and {CREDIT_MAX}")
        if process:
            check_forks()

        def register(function: Handler) -> Handler:
            if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
                raise TypeError("a handler must not yield: its task would be done before it began")
            self._registrations.append(_Registration(namespace, function, concurrency, lease, process))
            return function

        return register

    def run(self) -> None:
        """Run until SIGTERM, SIGINT or `stop`. A second signal ends what runs at once.

        Async handlers run on an event loop of their own, in another thread.

        :raises Z4Error: when the cluster is not reached at the start, or refuses for good.
        """
        check_threads()
        if _has_loop():
            raise RuntimeError("an event loop runs here, as in notebooks: await worker.run_async()")
        signals = threading.current_thread() is threading.main_thread()
        try:
            with self._processes() as processes, handler_loop() as handlers:
                asyncio.run(self._serve(handlers, copy_context(), processes, signals=signals))
        finally:
            log.flush()

    def stop(self) -> None:
        """Begin to drain; from any thread. A worker that does not run yet ends as soon as it does."""
        with self._lock:
            if self._running is None:
                self._stop_first = True
            else:
                self._running.stop()

    async def run_async(self, *, signals: bool = False) -> None:
        """As `run`, with async handlers on the caller's loop. ``signals``: take SIGTERM and SIGINT as `stop`.

        When it is cancelled it drains first, and ends at once when it is cancelled again.
        """
        check_threads()
        handlers, context = asyncio.get_running_loop(), copy_context()
        ended: Future[None] = Future()
        forked = self._processes()

        def serve() -> None:
            try:
                with forked as processes:
                    asyncio.run(self._serve(handlers, context, processes))
            except BaseException as error:
                log.flush()
                ended.set_exception(error)
            else:
                log.flush()
                ended.set_result(None)

        waiting = asyncio.wrap_future(ended)
        with _heeded(self._interrupt) if signals else nullcontext():
            # What keeps leases and connections alive must not wait for handlers that block the caller's loop.
            threading.Thread(target=serve, name="z4 worker", daemon=True).start()
            try:
                await asyncio.wait([waiting])
            except asyncio.CancelledError:
                self._interrupt()
                if not await _outlived(waiting):
                    self._interrupt()
                    # Scopes of anyio cancel at each turn of the loop, until this returns.
                    while not await _outlived(waiting):
                        pass
                raise
            waiting.result()

    def _interrupt(self) -> None:
        """The first time begin to drain, the second time end at once."""
        with self._lock:
            running = self._running
        if running is None:
            self.stop()
        else:
            running.interrupt()

    def _processes(self) -> AbstractContextManager[HandlerProcesses | None]:
        """Those of handlers that have some. They are forked from this one as it is now."""
        functions = [one.function for one in self._registrations if one.process]
        return HandlerProcesses(functions) if functions else nullcontext()

    async def _serve(
        self,
        handlers: asyncio.AbstractEventLoop,
        context: Context,
        processes: HandlerProcesses | None,
        *,
        signals: bool = False,
    ) -> None:
        """Take tasks and settle them on this loop, while ``handlers`` runs what is done with them."""
        if not self._registrations:
            raise ValueError("the worker has no handlers: register some with @worker.handler(NAMESPACE)")
        stopping = _Stopping()
        with self._lock:
            if self._running is not None:
                raise RuntimeError("the worker runs already")
            self._running = stopping
            if self._stop_first:
                stopping.begun.set()
        try:
            with _heeded(stopping.interrupt) if signals else nullcontext():
                async with AsyncExitStack() as stack:
                    client = await stack.enter_async_context(
                        AsyncClient(
                            self._endpoints, timeout_s=self._timeout_s, token=self._token, tls=self._tls
                        )
                    )
                    if processes is not None:
                        processes.watch(stopping.stop)
                    crew_of = partial(_Crew, handlers=handlers, context=context, processes=processes)
                    await self._work(client, stack, crew_of, stopping)
                    log.info("worker_stopped")
            if processes is not None and processes.is_lost:
                raise RuntimeError(
                    "the process that starts those of handlers was killed: run the worker again"
                )
        finally:
            with self._lock:
                self._running = None
                self._stop_first = False

    async def _work(
        self,
        client: AsyncClient,
        stack: AsyncExitStack,
        crew_of: Callable[[_Registration, Consumer], _Crew],
        stopping: _Stopping,
    ) -> None:
        """Until the worker is to stop, or the cluster refuses. ``stack`` closes the consumers."""
        crews, taking = [], []
        stopped = asyncio.create_task(stopping.begun.wait())
        try:
            for registration in self._registrations:
                if stopping.begun.is_set():
                    break
                consumer = client.consume(
                    registration.namespace,
                    credit=registration.concurrency,
                    lease=registration.lease,
                    name=self._name,
                    says_begun=True,
                )
                crews.append(crew_of(registration, await stack.enter_async_context(consumer)))
                # At once: its leases do not wait until the others have begun.
                taking.append(asyncio.create_task(crews[-1].take()))
            log.info("worker_started handlers=%d", len(crews))
            started = self._registrations[: len(crews)]
            await asyncio.gather(*(_warn_of_unknown(client, one.namespace) for one in started))
            await asyncio.wait([*taking, stopped], return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopped.cancel()
            await asyncio.gather(*(crew.finish(self._grace_s, stopping.at_once) for crew in crews))
            results = await asyncio.gather(*taking, return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result


def _has_loop() -> bool:
    """Whether an event loop is at work in this thread."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


async def _outlived(ended: asyncio.Future[None]) -> bool:
    """Wait for it; False when this was cancelled meanwhile."""
    try:
        await asyncio.wait([ended])
    except asyncio.CancelledError:
        return ended.done()
    return True


class _Stopping:
    """How far a worker is with its end. Belongs to the loop that made it; any thread may call its methods."""

    def __init__(self) -> None:
        self.begun = asyncio.Event()
        self.at_once = asyncio.Event()
        self._loop = asyncio.get_running_loop()

    def stop(self) -> None:
        self._loop.call_soon_threadsafe(self.begun.set)

    def interrupt(self) -> None:
        """The first time as `stop`; the second time nothing is waited for any more."""
        self._loop.call_soon_threadsafe(self._interrupt)

    def _interrupt(self) -> None:
        if self.begun.is_set():
            self.at_once.set()
        self.begun.set()


@contextmanager
def _heeded(on_signal: Callable[[], None]) -> Iterator[None]:
    """SIGTERM and SIGINT are told to ``on_signal``, on the running loop."""
    loop, numbers = asyncio.get_running_loop(), (signal.SIGTERM, signal.SIGINT)
    for number in numbers:
        loop.add_signal_handler(number, on_signal)
    heeded.update(numbers)
    try:
        yield
    finally:
        for number in numbers:
            loop.remove_signal_handler(number)
        heeded.difference_update(numbers)


class _Crew:
    """One handler's consumer and what runs of it."""

    def __init__(
        self,
        registration: _Registration,
        consumer: Consumer,
        *,
        handlers: asyncio.AbstractEventLoop,
        context: Context,
        processes: HandlerProcesses | None,
    ) -> None:
        self._consumer = consumer
        self._running: set[asyncio.Task[None]] = set()
        self._function = function = registration.function
        self._handlers = handlers
        self._context = context
        is_async = inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(
            getattr(function, "__call__", None)  # noqa: B004 - asks for what kind it is, not whether
        )
        self._processes = processes if registration.process else None
        self._threads = (
            DaemonThreads(f"z4 {registration.namespace}", registration.concurrency)
            if registration.process or not is_async
            else None
        )

    async def take(self) -> None:
        """Start a handler for every delivery. The credit bounds how many run.

        Once the consumer drains, this returns when nothing more has arrived; it may be called again.
        """
        async for delivery in self._consumer:
            running = asyncio.create_task(self._run(delivery))
            self._running.add(running)
            running.add_done_callback(self._running.discard)

    async def finish(self, grace_s: float, at_once: asyncio.Event) -> None:
        """Take no more, wait for what runs, give back what is left."""
        await self._consumer.drain()
        hurry = asyncio.create_task(at_once.wait())
        deadline = asyncio.get_running_loop().time() + grace_s
        while self._running and not at_once.is_set():
            left_s = deadline - asyncio.get_running_loop().time()
            if left_s <= 0:
                break
            await asyncio.wait(
                [*self._running, hurry],
                timeout=min(left_s, _LATE_S),
                return_when=asyncio.FIRST_COMPLETED,
            )
            with suppress(Z4Error):
                # What was on its way when the consumer began to drain.
                await self.take()
        hurry.cancel()
        for running in self._running:
            running.cancel()
        if self._running:
            await asyncio.wait(self._running)

    async def _run(self, delivery: Delivery) -> None:
        try:
            if not await delivery.begin():
                return
        except asyncio.CancelledError:
            # The worker stops, and nobody has tried.
            await delivery.release()
            return
        process = None if self._processes is None else ProcessCall(self._processes, self._function)
        context = self._context.copy()
        context.run(current_lease_loss.set, delivery.lost)
        handling = HandlerRun(
            process or self._function,
            delivery.task,
            loop=self._handlers,
            threads=self._threads,
            context=context,
            process=process,
        )
        renewer = LeaseRenewer(delivery, handling)
        try:
            await asyncio.wait([handling.ended])
            renewer.stop()
            await _settle(delivery, handling)
        except Z4Error as error:
            log.error("settling_failed task=%s", delivery.task.id, exc_info=error)
        except asyncio.CancelledError:
            # The worker stops.
            handling.cancel()
            await asyncio.wait([handling.ended], timeout=_CANCEL_S)
            renewer.stop()
            if delivery.ended:
                return
            if not handling.ended.done():
                log.warning("handler_left_running task=%s: it does not end", delivery.task.id)
            if not handling.ended.done() or isinstance(handling.ended.result(), asyncio.CancelledError):
                await delivery.nack(_STOPPED, delay=timedelta(0))
            else:
                await _settle(delivery, handling)


async def _warn_of_unknown(client: AsyncClient, namespace: str) -> None:
    """Tasks may come later; but a name that was mistyped would be waited for in silence."""
    if namespace.endswith("*"):
        return
    try:
        await client.namespaces.get(namespace)
    except NotFound:
        log.warning("namespace_unknown namespace=%s: nothing was created in it yet", namespace)
    except Z4Error:
        # Whoever may consume need not be allowed to read.
        return


async def _settle(delivery: Delivery, handled: HandlerRun) -> None:
    """Say how the handler ended."""
    error = handled.ended.result()
    if error is None:
        outcome = await delivery.ack(result_of(delivery.task, handled.returned))
        if outcome is not Outcome.DONE:
            log.warning("ack_%s task=%s", outcome.value, delivery.task.id)
        return
    if handled.is_interrupted:
        # If the lease is still valid, the interruption must not cost the task an attempt.
        await delivery.snooze(timedelta(0), INTERRUPTED)
        return
    errors = _leaves(error)
    verdict = next((one for kind in (Dead, Retry, Snooze) for one in errors if isinstance(one, kind)), None)
    match verdict:
        case Dead():
            await delivery.dead(error_text(verdict))
        case Retry():
            await delivery.nack(error_text(verdict), delay=pause_of(verdict))
        case Snooze():
            await delivery.snooze(pause_of(verdict), error_text(verdict))
        case _ if isinstance(error, asyncio.CancelledError):
            await delivery.nack(_CANCELLED)
        case _:
            log.warning("handler_failed task=%s", delivery.task.id, exc_info=error)
            await delivery.nack("; ".join(f"{type(one).__name__}: {error_text(one)}" for one in errors))


def _leaves(error: BaseException) -> list[BaseException]:
    """The errors that a group holds, as a TaskGroup raises them; or the one that is none."""
    if not isinstance(error, BaseExceptionGroup):
        return [error]
    return [leaf for one in error.exceptions for leaf in _leaves(one)]
