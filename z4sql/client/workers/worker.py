"""The worker, which runs handler functions for due tasks.

If a handler returns, its task is acknowledged, and the returned value is stored as the result.
If it raises, the attempt fails with the exception's text. A handler can raise `Retry`, `Snooze` or `Dead` to
choose what happens next. Leases are extended while a handler runs. On SIGTERM, the worker stops accepting
tasks, finishes the running ones within its grace period, and returns the rest to the cluster.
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
from typing import Final, Literal, TypeVar

from z4sql.client.access import Tls, TokenFile
from z4sql.client.async_client import AsyncClient
from z4sql.client.consumer.consumer import Consumer
from z4sql.client.consumer.credit import MAX_PREFETCH
from z4sql.client.consumer.leases import Delivery, LeaseRenewer
from z4sql.client.consumer.outbox import Outcome
from z4sql.client.consumer.progress import ProgressReporter
from z4sql.client.errors import Dead, NotFound, Retry, Snooze, Z4Error, format_error
from z4sql.client.forks import check_threads
from z4sql.client.model import MAX_UINT32, Task, to_ms
from z4sql.client.worker_log import log
from z4sql.client.workers.attempts import Attempt, Middleware, WrappedHandler, flatten_errors
from z4sql.client.workers.handlers import (
    DaemonThreads,
    HandlerRun,
    get_verdict_delay,
    handled_signals,
    handler_loop,
    to_task_result,
)
from z4sql.client.workers.processes import HandlerProcesses, ProcessCall, check_fork_support

Handler = TypeVar("Handler", bound=Callable[[Task], object])

_DRAIN_POLL_S: Final = 0.1
_STOPPED: Final = "the worker stopped before the handler finished"
_CANCELLED: Final = "the handler was canceled"


@dataclass(slots=True, frozen=True)
class _Registration:
    namespaces: tuple[str, ...]
    function: WrappedHandler
    concurrency: int
    lease: timedelta | None
    process: bool
    limit: int | None


class Worker:
    """Runs handler functions for due tasks until it is stopped.

    ```python
    worker = Worker("127.0.0.1:6355")

    @worker.handler("welcome_emails", concurrency=10)
    async def send(task: Task) -> None: ...

    worker.run()
    ```

    Delivery is at least once: if a lease is lost, the task runs again.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        name: str = "",
        grace_s: float = 30.0,
        cleanup_s: float = 1.0,
        timeout_s: float = 10.0,
        token: str | TokenFile | None = None,
        tls: Tls | Literal[False] | None = None,
        middleware: Sequence[Middleware] = (),
    ) -> None:
        """Create a worker. It validates the connection settings and connects when it is run.

        Args:
            endpoints: The ``HOST:PORT`` addresses of one or more peers (default: ``Z4_ENDPOINT``, or else
                ``127.0.0.1:6355``).
            name: The name that is recorded as the lease owner of each task (default: assigned by the leader).
            grace_s: How long running handlers may continue after the worker is stopped, in seconds (default:
                30).
            cleanup_s: How long a handler that is canceled after the grace period may take to exit before its
                task is returned to the cluster, in seconds (default: 1).
            timeout_s: The timeout of each call in seconds, including its retries (default: 10).
            token: The access token (default: ``Z4_TOKEN``, or else the file ``Z4_TOKEN_FILE``, or else none).
                It requires `tls` unless the endpoints are loopback addresses.
            tls: The TLS configuration, or False for plaintext (default: TLS with the CA certificate in
                ``Z4_TLS_CA_FILE``, or else plaintext).
            middleware: Functions that take the `Attempt` and return a context manager (default: none). The
                managers are entered in order around every attempt, in the handler's thread or process. They
                can see, replace or suppress its exception. Async context managers require async handlers.
        """
        self._endpoints = endpoints
        self._name = name
        self._grace_s = grace_s
        self._cleanup_s = cleanup_s
        self._timeout_s = timeout_s
        self._token = token
        self._tls: Tls | Literal[False] | None = tls
        self._middleware = tuple(middleware)
        self._registrations: list[_Registration] = []
        self._lock = threading.Lock()
        self._running: _Shutdown | None = None
        self._is_stop_pending = False
        """Whether `stop` was called before the worker started running."""

    def handler(
        self,
        namespace: str | Sequence[str],
        *,
        concurrency: int = 10,
        timeout: timedelta | None = None,
        lease: timedelta | None = None,
        process: bool = False,
        limit: int | None = None,
        middleware: Sequence[Middleware] = (),
    ) -> Callable[[Handler], Handler]:
        """Return a decorator that registers a function as the handler of a namespace.

        The function takes a `Task`. It may be async or synchronous, and a synchronous function runs in a
        thread.

        Args:
            namespace: A namespace, a pattern such as ``mail.*``, or a list of them that share `concurrency`.
            concurrency: The maximum number of tasks that run concurrently, from 1 to 10,000 (default: 10).
            timeout: The time after which an attempt fails (default: none). An async handler is canceled, a
                handler process is killed, and a handler in a thread must check `Attempt.is_canceled`. If
                the namespace also has a timeout, the shorter one applies.
            lease: The lease duration, which the worker renews while the handler runs (default: the
                namespace's ack deadline).
            process: Whether to run the handler in child processes, which can crash or be killed without
                affecting the worker (default: False). They are forked with the program's state at the time
                the worker starts running.
            limit: The number of tasks to receive (default: no limit). The worker stops when the handler has
                finished all of them.
            middleware: Middleware for this handler only, which runs inside the worker-wide middleware
                (default: none).

        Returns:
            A decorator that returns the function unchanged.

        Raises:
            TypeError: `namespace` is not a string or a list of strings, or the decorated function is a
                generator.
            ValueError: `concurrency` or `timeout` is out of range, or `process` is True and the system cannot
                fork.
            RuntimeError: `process` is True, and gevent has monkey-patched forks or signals.
        """
        namespaces = tuple(namespace) if isinstance(namespace, list | tuple) else (namespace,)
        if not namespaces or not all(isinstance(name, str) for name in namespaces):
            raise TypeError('missing namespace; use the decorator as @worker.handler("NAMESPACE")')
        if not 1 <= concurrency <= MAX_PREFETCH:
            raise ValueError(f"concurrency: must be between 1 and {MAX_PREFETCH}, got {concurrency}")
        if timeout is not None and not to_ms(timeout, "timeout", MAX_UINT32):
            raise ValueError("timeout: must be positive; use None for no timeout")
        if process:
            check_fork_support()

        def register(function: Handler) -> Handler:
            if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
                raise TypeError(
                    "a handler must not be a generator function, because its body would never run"
                )
            wrapped = WrappedHandler(function, (*self._middleware, *middleware), timeout)
            self._registrations.append(_Registration(namespaces, wrapped, concurrency, lease, process, limit))
            return function

        return register

    def run(self) -> None:
        """Run the worker until it receives SIGTERM or SIGINT, or until `stop` is called.

        A second signal cancels the running handlers immediately. Signals are handled only if this is called
        in the main thread. Async handlers run on a dedicated event loop in another thread.

        Raises:
            Z4Error: The cluster is unreachable at startup, or rejects the worker permanently.
            ValueError: No handler is registered, or the connection settings are invalid.
            RuntimeError: The worker is already running, this thread has a running event loop (use
                `run_async`), threads are monkey-patched, or the process that forks handler processes was
                killed.
        """
        check_threads()
        if _has_loop():
            raise RuntimeError(
                "cannot call run() from a running event loop, such as a notebook's; "
                "use await worker.run_async()"
            )
        signals = threading.current_thread() is threading.main_thread()
        try:
            with self._processes() as processes, handler_loop() as handlers:
                asyncio.run(self._serve(handlers, copy_context(), processes, signals=signals))
        finally:
            log.flush()

    def stop(self) -> None:
        """Start a graceful shutdown, without waiting for it. Any thread may call this.

        If the worker is not running yet, it stops as soon as it is started.
        """
        with self._lock:
            if self._running is None:
                self._is_stop_pending = True
            else:
                self._running.stop()

    async def run_async(self, *, signals: bool = False) -> None:
        """Run the worker like `run`, but run async handlers on the caller's event loop.

        Canceling this coroutine starts a graceful shutdown. Canceling it again cancels the running handlers
        immediately.

        Args:
            signals: Whether SIGTERM and SIGINT stop the worker (default: False).

        Raises:
            Z4Error: The cluster is unreachable at startup, or rejects the worker permanently.
            ValueError: No handler is registered, or the connection settings are invalid.
            RuntimeError: The worker is already running, threads are monkey-patched, or the process that forks
                handler processes was killed.
        """
        check_threads()
        handlers, context = asyncio.get_running_loop(), copy_context()
        finished: Future[None] = Future()
        process_pool = self._processes()

        def serve() -> None:
            try:
                with process_pool as processes:
                    asyncio.run(self._serve(handlers, context, processes))
            except BaseException as error:
                log.flush()
                finished.set_exception(error)
            else:
                log.flush()
                finished.set_result(None)

        waiting = asyncio.wrap_future(finished)
        with _handle_signals(self._interrupt) if signals else nullcontext():
            # Use a separate thread, so that handlers that block the caller's loop cannot delay lease renewals
            # and keepalives.
            threading.Thread(target=serve, name="z4 worker", daemon=True).start()
            try:
                await asyncio.wait([waiting])
            except asyncio.CancelledError:
                self._interrupt()
                if not await _wait_unless_canceled(waiting):
                    self._interrupt()
                    # anyio's cancel scopes cancel again on every loop iteration until this returns.
                    while not await _wait_unless_canceled(waiting):
                        pass
                raise
            waiting.result()

    def _interrupt(self) -> None:
        """Start a graceful shutdown or, if one is already in progress, cancel the running handlers."""
        with self._lock:
            running = self._running
        if running is None:
            self.stop()
        else:
            running.interrupt()

    def _processes(self) -> AbstractContextManager[HandlerProcesses | None]:
        """Return a new pool of handler processes, or a null context if no handler needs one."""
        functions = [item.function for item in self._registrations if item.process]
        return HandlerProcesses(functions) if functions else nullcontext()

    async def _serve(
        self,
        handlers: asyncio.AbstractEventLoop,
        context: Context,
        processes: HandlerProcesses | None,
        *,
        signals: bool = False,
    ) -> None:
        """Receive and settle tasks on the current loop, while async handlers run on the loop `handlers`."""
        if not self._registrations:
            raise ValueError("the worker has no handlers; register one with @worker.handler(NAMESPACE)")
        shutdown = _Shutdown()
        with self._lock:
            if self._running is not None:
                raise RuntimeError("the worker is already running")
            self._running = shutdown
            if self._is_stop_pending:
                shutdown.requested.set()
        try:
            with _handle_signals(shutdown.interrupt) if signals else nullcontext():
                async with AsyncExitStack() as stack:
                    client = await stack.enter_async_context(
                        AsyncClient(
                            self._endpoints, timeout_s=self._timeout_s, token=self._token, tls=self._tls
                        )
                    )
                    if processes is not None:
                        processes.watch(shutdown.stop)
                    create_runner = partial(
                        _HandlerRunner,
                        handlers=handlers,
                        context=context,
                        processes=processes,
                        cleanup_s=self._cleanup_s,
                    )
                    await self._work(client, stack, create_runner, shutdown)
                    log.info("worker_stopped")
            if processes is not None and processes.is_lost:
                raise RuntimeError("the process that forks handler processes was killed; restart the worker")
        finally:
            with self._lock:
                self._running = None
                self._is_stop_pending = False

    async def _work(
        self,
        client: AsyncClient,
        stack: AsyncExitStack,
        create_runner: Callable[[_Registration, Consumer], _HandlerRunner],
        shutdown: _Shutdown,
    ) -> None:
        """Process tasks until the worker is stopped or rejected. `stack` closes the consumers."""
        runners, consume_tasks = [], []
        stopped = asyncio.create_task(shutdown.requested.wait())
        try:
            for registration in self._registrations:
                if shutdown.requested.is_set():
                    break
                consumer = client.consume(
                    registration.namespaces,
                    prefetch=registration.concurrency,
                    lease=registration.lease,
                    limit=registration.limit,
                    name=self._name,
                    report_start=True,
                    timeout=registration.function.timeout,
                )
                runners.append(create_runner(registration, await stack.enter_async_context(consumer)))
                # Start immediately, so that its leases do not run down while other consumers connect.
                consume_tasks.append(asyncio.create_task(runners[-1].serve()))
            log.info("worker_started handlers=%d", len(runners))
            names = [name for item in self._registrations[: len(runners)] for name in item.namespaces]
            await asyncio.gather(*(_warn_if_unknown(client, name) for name in names))
            await asyncio.wait([*consume_tasks, stopped], return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopped.cancel()
            await asyncio.gather(*(runner.finish(self._grace_s, shutdown.forced) for runner in runners))
            results = await asyncio.gather(*consume_tasks, return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result


def _has_loop() -> bool:
    """Return True if an event loop is running in this thread."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


async def _wait_unless_canceled(finished: asyncio.Future[None]) -> bool:
    """Wait for `finished`. Return False if the calling task is canceled before `finished` is done."""
    try:
        await asyncio.wait([finished])
    except asyncio.CancelledError:
        return finished.done()
    return True


class _Shutdown:
    """The shutdown state of a worker.

    It belongs to the loop that created it, but its methods are thread-safe.
    """

    def __init__(self) -> None:
        self.requested = asyncio.Event()
        self.forced = asyncio.Event()
        self._loop = asyncio.get_running_loop()

    def stop(self) -> None:
        """Start a graceful shutdown."""
        self._loop.call_soon_threadsafe(self.requested.set)

    def interrupt(self) -> None:
        """Start a graceful shutdown. If a shutdown is already in progress, end its grace period now."""
        self._loop.call_soon_threadsafe(self._interrupt)

    def _interrupt(self) -> None:
        if self.requested.is_set():
            self.forced.set()
        self.requested.set()


@contextmanager
def _handle_signals(on_signal: Callable[[], None]) -> Iterator[None]:
    """Call `on_signal` on the running loop for each SIGTERM and SIGINT while the context is open."""
    loop, numbers = asyncio.get_running_loop(), (signal.SIGTERM, signal.SIGINT)
    for number in numbers:
        loop.add_signal_handler(number, on_signal)
    handled_signals.update(numbers)
    try:
        yield
    finally:
        for number in numbers:
            loop.remove_signal_handler(number)
        handled_signals.difference_update(numbers)


class _HandlerRunner:
    """Receives the tasks for one registered handler, and runs the handler for each of them."""

    def __init__(
        self,
        registration: _Registration,
        consumer: Consumer,
        *,
        handlers: asyncio.AbstractEventLoop,
        context: Context,
        processes: HandlerProcesses | None,
        cleanup_s: float,
    ) -> None:
        self._consumer = consumer
        self._cleanup_s = cleanup_s
        self._running: set[asyncio.Task[None]] = set()
        self._function = function = registration.function
        self._handlers = handlers
        self._context = context
        self._processes = processes if registration.process else None
        self._threads = (
            DaemonThreads(f"z4 {registration.namespaces[0]}", registration.concurrency)
            if registration.process or not function.is_async
            else None
        )

    async def serve(self) -> None:
        """Handle tasks until the consumer delivers no more and all handlers have ended."""
        await self.consume()
        if self._running:
            await asyncio.wait(self._running)

    async def consume(self) -> None:
        """Start the handler for each received task. The prefetch limit bounds the concurrency.

        During a shutdown, this method returns as soon as no task is buffered. It may then be called again.
        """
        async for delivery in self._consumer:
            running = asyncio.create_task(self._run(delivery))
            self._running.add(running)
            running.add_done_callback(self._running.discard)

    async def finish(self, grace_s: float, forced: asyncio.Event) -> None:
        """Stop receiving tasks, and wait for the running handlers.

        Handlers that are still running after `grace_s` seconds, or when `forced` is set, are canceled.
        """
        await self._consumer.drain()
        forced_wait = asyncio.create_task(forced.wait())
        deadline = asyncio.get_running_loop().time() + grace_s
        while self._running and not forced.is_set():
            remaining_s = deadline - asyncio.get_running_loop().time()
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
        for running in self._running:
            running.cancel()
        if self._running:
            await asyncio.wait(self._running)

    async def _run(self, delivery: Delivery) -> None:
        try:
            if not await delivery.report_start():
                return
        except asyncio.CancelledError:
            # The worker is stopping and the handler has not started, so the attempt must not count.
            await delivery.release()
            return
        process = None if self._processes is None else ProcessCall(self._processes, self._function)
        progress = ProgressReporter(delivery)
        run = HandlerRun(
            process or self._function,
            Attempt(delivery.task, self._function.timeout, delivery, progress),
            loop=self._handlers,
            threads=self._threads,
            context=self._context.copy(),
            process=process,
        )
        renewer = LeaseRenewer(delivery, run)
        try:
            await asyncio.wait([run.ended])
            renewer.stop()
            await progress.flush()
            await _settle(delivery, run)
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
            await _settle(delivery, run)


async def _warn_if_unknown(client: AsyncClient, namespace: str) -> None:
    """Log a warning if `namespace` does not exist. It may be created later, but it may also be a typo."""
    if namespace.endswith("*"):
        return
    try:
        await client.namespaces.get(namespace)
    except NotFound:
        log.warning("namespace_not_found namespace=%s: check the name if tasks are expected", namespace)
    except Z4Error:
        # A token with the consume role may lack the read role.
        return


async def _settle(delivery: Delivery, run: HandlerRun) -> None:
    """Ack, nack or snooze `delivery` according to what its handler returned or raised."""
    if run.has_timed_out:
        await delivery.nack(run.attempt.cancel_reason, traceback=run.traceback)
        return
    if not run.ended.done() or run.is_interrupted:
        # If the lease is still valid, the interruption must not cost the task an attempt.
        await delivery.snooze(timedelta(0), run.attempt.cancel_reason)
        return
    error = run.ended.result()
    if error is None:
        try:
            outcome = await delivery.ack(to_task_result(delivery.task, run.returned))
        except Dead as unstorable:
            outcome = await delivery.dead(format_error(unstorable))
        if outcome is not Outcome.DONE:
            log.warning("ack_%s task=%s", outcome.value, delivery.task.id)
        return
    errors = flatten_errors(error)
    verdict = next(
        (item for kind in (Dead, Retry, Snooze) for item in errors if isinstance(item, kind)), None
    )
    match verdict:
        case Dead():
            await delivery.dead(format_error(verdict), traceback=run.traceback)
        case Retry():
            await delivery.nack(
                format_error(verdict), delay=get_verdict_delay(verdict), traceback=run.traceback
            )
        case Snooze():
            await delivery.snooze(get_verdict_delay(verdict), format_error(verdict))
        case _ if isinstance(error, asyncio.CancelledError):
            await delivery.nack(_CANCELLED)
        case _:
            text = "; ".join(f"{type(item).__name__}: {format_error(item)}" for item in errors)
            await delivery.nack(text, traceback=run.traceback)
