"""Runs handlers in child processes, so that a crash fails only the current attempt of one task.

Before a worker connects, it starts the *template*, a single-threaded process. The template forks a process
whenever a handler needs one, reports how each one exited, and kills them all when the worker exits. Tasks and
results pass directly between the worker and a handler's process.

If the worker has a `Program`, the template is a new interpreter, and each handler process imports the
application. Otherwise, the template is a fork of the worker whose sockets are disconnected.
"""

from __future__ import annotations

import asyncio
import atexit
import gc
import inspect
import os
import select
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import nullcontext, suppress
from contextvars import Context, copy_context
from dataclasses import dataclass
from io import FileIO
from itertools import count
from pathlib import Path
from queue import SimpleQueue
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, NoReturn, Self
from weakref import WeakSet

from z4sql.client.errors import HandlerVerdict, Snooze, format_error
from z4sql.client.model import Task
from z4sql.client.worker_log import log
from z4sql.client.workers.async_middleware import async_handler_loop
from z4sql.client.workers.attempts import Attempt, current_attempt, running_attempt
from z4sql.client.workers.django_connections import close_pools, drop_inherited_connections
from z4sql.client.workers.failures import FailedAttempt, copy_error, release_frames, report_failure
from z4sql.client.workers.handlers import (
    REPORT,
    handled_signals,
    handler_loop,
    run_handlers,
    start_awaiting,
    to_task_result,
    unwrap_outcome,
)
from z4sql.client.workers.inherited_files import disable_shared_files, list_sqlite_paths, separate_files
from z4sql.client.workers.inherited_sockets import disconnect_sockets
from z4sql.client.workers.lifespans import EXIT_TIMEOUT_S, LifespanRun
from z4sql.client.workers.programs import ChildHandler, Program
from z4sql.client.workers.steps import NewStep, resolve_with
from z4sql.client.workers.tracing import continue_trace, export_trace_context, flush_spans

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

_EXIT_TIMEOUT_S: Final = 1.0
"""How long a stopping worker waits for the template to kill the remaining processes, in seconds."""
_POLL_S: Final = 0.05
_NUMBER_BYTES: Final = 8
_PR_SET_CHILD_SUBREAPER: Final = 36

_Loader = Callable[[], Mapping[str, ChildHandler]]


def check_fork_support() -> None:
    """Check that handlers can run in child processes.

    Raises:
        ValueError: The system does not support `os.fork`.
        RuntimeError: gevent has patched forks or signals, so process exits would be missed.
    """
    if not hasattr(os, "fork"):
        raise ValueError(
            "cannot use process=True because this system lacks fork(); to run such tasks in the worker's "
            "own process, start z4-worker with --no-processes"
        )
    if "gevent" in f"{os.fork.__module__} {signal.signal.__module__}":
        raise RuntimeError(
            "cannot use process=True because gevent has monkey-patched fork or signals; call "
            "gevent.monkey.patch_all(thread=False, select=False, os=False, signal=False)"
        )


class ProcessExited(FailedAttempt):
    """The handler's process exited before the handler finished."""


class ProcessStartFailed(RuntimeError):
    """A handler process failed before it was ready for its first task."""

    def __str__(self) -> str:
        return f"cannot start a handler process: {self.args[0]}"


@dataclass(slots=True)
class Process:
    """A handler process's number, its connection to the worker, and what it has reported."""

    number: int
    connection: Connection
    task_count: int = 0
    memory_bytes: int = 0
    """The resident memory after the last task, or 0 if it is not measured."""

    def send(self, message: object) -> None:
        """Send a message to the process, unless it has exited."""
        with suppress(OSError):  # The exit report can still be read.
            self.connection.send(message)

    def receive_report(self) -> tuple[bytes, BaseException | None]:
        """Forward progress and steps until the process reports a result or an error, and return both."""
        try:
            while isinstance(message := self.connection.recv(), str | NewStep | None):
                _forward(message, self.connection)
            returned, error, self.memory_bytes = message
        except Exception:
            # The template was killed first, or the handler wrote to the connection's file descriptor.
            return b"", ProcessExited("lost the connection to the handler's process")
        return returned, error


class Template:
    """The worker's side of the template. Create it before the worker has threads or connections."""

    def __init__(self, handlers: Mapping[str, ChildHandler], program: Program | None = None) -> None:
        """Start a template whose children load `program`, or inherit `handlers` if there is none."""
        self.is_lost = False
        """True if the template process, which forks the handler processes, has died.

        No more can be started then.
        """
        self._numbers = count(1)
        if program is None:
            close_pools()
        sqlite_paths = list_sqlite_paths() if program is None else None
        self._control, child_end = socket.socketpair()
        self._control.setblocking(True)
        child_end.setblocking(True)
        self._lifeline = [FileIO(end, mode) for end, mode in zip(os.pipe(), "rw", strict=True)]
        """The ends of a pipe that is never written to. See `_die_with_worker`."""
        _controls.update([self._control, *self._lifeline])
        # Otherwise every child would write the buffered output again.
        _flush_output()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            self._pid = os.fork() if program is None else program.spawn_template(child_end.fileno())
            if self._pid == 0:
                # The exit handlers of the worker must not run in its children.
                atexit._clear()
                _exit_after(lambda: _Template(child_end, lambda: handlers, mask).run(sqlite_paths))
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            child_end.close()
        if program is not None:
            # `watch` reports it if the template has died.
            with suppress(OSError), _open_connection(os.dup(self._control.fileno())) as connection:
                connection.send((program.with_sources(), mask))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Kill the template and the remaining handler processes."""
        self._control.settimeout(_EXIT_TIMEOUT_S)
        with self._control, suppress(OSError):
            self._control.shutdown(socket.SHUT_WR)
            self._control.recv(1)
        for end in self._lifeline:
            end.close()
        with suppress(ProcessLookupError, ChildProcessError):
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)

    def watch(self, on_lost: Callable[[], object]) -> None:
        """Monitor the template process, which forks the handler processes.

        If it dies, set `is_lost` and call `on_lost` on the running loop.
        """
        loop = asyncio.get_running_loop()

        def on_readable() -> None:
            loop.remove_reader(self._control)
            self.is_lost = True
            on_lost()

        loop.add_reader(self._control, on_readable)

    def fork(self) -> Process:
        """Request a new handler process.

        Returns:
            The process, which reports when it has loaded the application.

        Raises:
            ProcessStartFailed: The process could not be requested from the template.
        """
        number = next(self._numbers)
        try:
            parent_end, child_end = socket.socketpair()
            with parent_end, child_end:
                for end in (parent_end, child_end):
                    # gevent creates non-blocking sockets.
                    os.set_blocking(end.fileno(), True)
                descriptors = [child_end.fileno(), self._lifeline[0].fileno()]
                socket.send_fds(self._control, [number.to_bytes(_NUMBER_BYTES)], descriptors)
                return Process(number, _open_connection(parent_end.detach()))
        except OSError as error:
            raise _build_start_error(error) from error

    def kill(self, process: Process) -> None:
        """Kill the handler process `process` and its process group, by sending a request to its parent."""
        with suppress(OSError):  # The template process has died.
            self._control.sendall(process.number.to_bytes(_NUMBER_BYTES))


class ProcessCall:
    """A single call of a handler in a child process. The calling thread blocks until it finishes."""

    def __init__(self, template: Template, process: Process) -> None:
        self.process = process
        self._template = template
        self._lock = threading.Lock()
        self._is_running = False
        self._is_finished = False
        self._is_killed = False

    @property
    def is_process_usable(self) -> bool:
        """True if the process can run another task, because this call has finished or has never started."""
        return not (self._is_running or self._is_killed)

    def __call__(self, task: Task) -> bytes:
        """Run the handler for `task`.

        Returns:
            The result to store with the task.

        Raises:
            ProcessExited: The process exited before the handler finished.
            asyncio.CancelledError: `kill` terminated the process.
            BaseException: An equivalent of the exception that the handler raised.
        """
        with self._lock:
            if not self.is_process_usable:
                raise asyncio.CancelledError
            self._is_running = True
        self.process.task_count += 1
        self.process.send((task, export_trace_context()))
        returned, error = self.process.receive_report()
        if isinstance(error, ProcessExited):
            if self._is_killed:
                error = asyncio.CancelledError()
            else:
                log.error("handler_process_failed task=%s: %s", task.id, error)
                self.kill()
        with self._lock:
            self._is_running, self._is_finished = False, True
            if self._is_killed:
                self.process.connection.close()
        if error is not None:
            raise error
        return returned

    def kill(self) -> None:
        """Kill the process and its process group, unless the call has finished."""
        with self._lock:
            if not self._is_finished:
                self._is_killed = True
                self._template.kill(self.process)


def _forward(message: str | NewStep | None, connection: Connection) -> None:
    """Handle a message that `_AttemptPipe` has sent from a handler's process."""
    attempt = current_attempt()
    if isinstance(message, str):
        attempt.report_progress(message)
        return
    assert attempt.step_sink is not None
    verdict = attempt.step_sink.submit(message).result()
    with suppress(OSError):  # If the process has exited, its exit report can still be read.
        connection.send(verdict)


_controls: WeakSet[socket.socket | FileIO] = WeakSet()
"""The worker's sockets and pipes to its template processes, which fork the handler processes.

A template detects that the worker has exited only when every inherited copy of its socket is closed.
"""


def _close_controls() -> None:
    for control in _controls:
        control.close()
    _controls.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_controls)


def _exit_after(work: Callable[[], object]) -> NoReturn:
    """Run `work` in a forked child, then exit without running the parent's code or cleanup."""
    try:
        work()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    finally:
        os._exit(0)


def _flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):
            stream.flush()


def run_template(descriptor: int) -> NoReturn:
    """Serve the worker at the socket `descriptor`, in the interpreter that `Program` has started."""
    os.set_inheritable(descriptor, False)
    with _open_connection(os.dup(descriptor)) as connection:
        program, mask = connection.recv()
    _exit_after(_Template(socket.socket(fileno=descriptor), program.load, mask).run)


def _open_connection(descriptor: int) -> Connection:
    # The import is slow, and most programs never need it.
    from multiprocessing.connection import Connection

    return Connection(descriptor)


class _Template:
    """The process that forks handler processes. It blocks all signals except SIGCHLD."""

    def __init__(self, control: socket.socket, load: _Loader, mask: set[int | signal.Signals]) -> None:
        """Store the worker's socket, the source of the handlers, and the signal mask of each child."""
        self._control = control
        self._load = load
        self._mask = mask
        self._children: dict[int, Process] = {}
        """The handler processes by process ID. Each entry holds a copy of the child's socket, so that the
        child's exit can be reported to the worker.
        """

    def run(self, sqlite_paths: set[str] | None = None) -> None:
        """Fork and kill handler processes as the worker requests, until the worker disconnects.

        Args:
            sqlite_paths: The worker's SQLite databases, or None if this process is not a fork of the worker.
        """
        os.setsid()
        disconnect_sockets([self._control.fileno()])
        if sqlite_paths is not None:
            disable_shared_files(sqlite_paths)
        separate_files()
        drop_inherited_connections()
        _reset_executors()
        # A garbage collection would write to every object, and so copy the memory that the children share.
        gc.freeze()
        _adopt_orphans()
        wakeup_reader, wakeup_writer = os.pipe()
        os.set_blocking(wakeup_writer, False)
        signal.set_wakeup_fd(wakeup_writer)
        self._previous_sigchld_handler = signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals() - {signal.SIGCHLD})
        poll = select.poll()
        poll.register(wakeup_reader, select.POLLIN)
        poll.register(self._control, select.POLLIN)
        while True:
            ready = {descriptor for descriptor, _ in poll.poll()}
            if wakeup_reader in ready:
                os.read(wakeup_reader, select.PIPE_BUF)
                self._reap()
            if self._control.fileno() not in ready:
                continue
            message, descriptors, *_ = socket.recv_fds(self._control, _NUMBER_BYTES, 2)
            number = int.from_bytes(message)
            if descriptors:
                os.set_inheritable(descriptors[0], False)
                self._start(Process(number, _open_connection(descriptors[0])), descriptors[1])
                os.close(descriptors[1])
            elif number:
                self._kill(number)
            else:
                break
        for child in self._children.values():
            self._kill(child.number)

    def _start(self, process: Process, lifeline: int) -> None:
        try:
            child = os.fork()
        except OSError as error:
            _send_final_error(process.connection, _build_start_error(error))
            return
        if child == 0:
            _exit_after(lambda: self._run_child(process.connection, lifeline))
        self._children[child] = process

    def _run_child(self, connection: Connection, lifeline: int) -> None:
        """Reset the inherited signal handlers and sockets in a forked child, and then handle tasks."""
        os.setpgid(0, 0)
        _die_with_worker(lifeline)
        self._control.close()
        for other in self._children.values():
            other.connection.close()
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, self._previous_sigchld_handler or signal.SIG_DFL)
        _ignore_stop_signals()
        signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)
        # The children must not share the template's replacements either.
        disconnect_sockets([connection.fileno()])
        separate_files()
        try:
            with suppress(EOFError, ConnectionError):  # The worker has exited.
                _serve(connection, self._load)
        finally:
            flush_spans()
            log.flush()
            getattr(sys.modules.get("sentry_sdk"), "flush", bool)()
            atexit._run_exitfuncs()
            _flush_output()

    def _kill(self, number: int) -> None:
        for child, process in self._children.items():
            if process.number == number:
                _kill_group(child)
                with suppress(PermissionError):  # The child now runs as another user.
                    os.kill(child, signal.SIGKILL)

    def _reap(self) -> None:
        with suppress(ChildProcessError):
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                child, status = exited
                if child not in self._children:
                    continue  # An adopted orphan.
                _kill_group(child)
                _send_final_error(
                    self._children.pop(child).connection, _build_exit_error(os.waitstatus_to_exitcode(status))
                )


def _ignore_stop_signals() -> None:
    """Let the worker decide when this process exits, even if a service manager signals all processes."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: None)
        handled_signals.add(number)


def _die_with_worker(lifeline: int) -> None:
    """Make Linux kill this process group when the worker's end of the pipe `lifeline` is closed.

    The template normally does that, but it may have been killed too.
    """
    import fcntl  # Windows lacks this module.

    with suppress(OSError):
        # The recipient of the signal belongs to the open file, which all children would share.
        reopened = os.open(f"/proc/self/fd/{lifeline}", os.O_RDONLY | os.O_NONBLOCK)
        fcntl.fcntl(reopened, fcntl.F_SETOWN, -os.getpid())
        fcntl.fcntl(reopened, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(reopened, fcntl.F_SETFL, os.O_ASYNC)
    os.close(lifeline)


def _reset_executors() -> None:
    """Make each inherited `ThreadPoolExecutor` start new threads, instead of waiting for its parent's."""
    for item in gc.get_referrers(ThreadPoolExecutor, *ThreadPoolExecutor.__subclasses__()):
        if issubclass(type(item), ThreadPoolExecutor):  # `isinstance` would evaluate a lazy proxy.
            vars(item).update(
                _threads=set(), _idle_semaphore=threading.Semaphore(0), _work_queue=SimpleQueue()
            )


def _adopt_orphans() -> None:
    """Make this process reap handlers' orphaned subprocesses, since a container may have no init process."""
    with suppress(Exception):  # This works only on Linux, and some hosts forbid ctypes.
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def _kill_group(leader: int) -> None:
    """Kill the process group of `leader`, which includes the subprocesses that a handler started."""
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, signal.SIGKILL)


def _send_final_error(connection: Connection, error: BaseException) -> None:
    """Report `error` to the worker for a handler process that died or failed to start.

    The socket of that process is then shut down.
    """
    with suppress(OSError), connection, socket.socket(fileno=os.dup(connection.fileno())) as end:
        connection.send((b"", error, 0))
        end.shutdown(socket.SHUT_RDWR)


def _build_start_error(error: OSError) -> ProcessStartFailed:
    return ProcessStartFailed(error.strerror)


def _build_exit_error(code: int) -> ProcessExited:
    if code >= 0:
        return ProcessExited(f"the handler's process exited with status {code}")
    names = {item.value: item.name for item in signal.Signals}
    return ProcessExited(f"the handler's process was killed by {names.get(-code, f'signal {-code}')}")


class _AttemptPipe:
    """Sends the progress and the steps of one attempt from a handler's process to the worker."""

    def __init__(self, connection: Connection) -> None:
        self._connection: Connection | None = connection
        self._lock = threading.Lock()

    def report(self, progress: str) -> None:
        with self._lock, suppress(OSError):  # The worker has exited.
            if self._connection is not None:
                self._connection.send(progress)

    def submit(self, step: NewStep | None) -> Future[HandlerVerdict | None]:
        """Forward a call of `StepSink.submit`, and block until the worker has responded."""
        with self._lock, suppress(OSError, EOFError):  # The worker has exited.
            if self._connection is not None:
                self._connection.send(step)
                return resolve_with(self._connection.recv())
        return resolve_with(Snooze(0, "the attempt has ended"))

    def close(self) -> None:
        """Stop forwarding progress and steps.

        Otherwise, a report from a thread that outlives the attempt would be stored with the next task.
        """
        with self._lock:
            self._connection = None


def _serve(connection: Connection, load: _Loader) -> None:
    """Load the application, enter its lifespan and handle tasks, and report each stage to the worker."""

    def report(problem: str = "") -> None:
        connection.send((b"", ProcessStartFailed(problem) if problem else None, 0))

    try:
        handlers = load()
    except BaseException as error:
        traceback.print_exc()
        report(
            f"importing the application raised {type(error).__name__}: {format_error(error)}; if it cannot "
            "be imported once for each process, use --preload"
        )
        return
    # The application may have installed its own signal handlers.
    _ignore_stop_signals()
    report()
    if (request := connection.recv()) is None:
        return
    key, measures_memory = request
    if key not in handlers:
        report(f"the application has no handler {key} when it is imported again; use --preload")
        return
    function, lifespan, may_need_loop = handlers[key]
    if lifespan is None and not may_need_loop:
        report()
        _handle_tasks(connection, function, asyncio.new_event_loop(), measures_memory)
        return
    # The background tasks of a lifespan must also run between tasks, and during a synchronous handler.
    with handler_loop() as (loop, _):
        run = LifespanRun(lifespan or nullcontext, loop)
        async_handler_loop.set(loop)
        while not (run.entered.done() or connection.poll()):
            wait([run.entered], _POLL_S)
        if run.ended.done():
            report(run.report_end())
            return
        if run.entered.done():
            report()
            run.ended.add_done_callback(lambda _: _exit_without_lifespan(run))
            _handle_tasks(connection, function, loop, measures_memory)
        run.stop()
        wait([run.ended], EXIT_TIMEOUT_S)
        run.report_end()


def _exit_without_lifespan(run: LifespanRun) -> None:
    """End this process if its lifespan has ended too early, because tasks would lack its resources."""
    if not run.is_stopped:
        run.report_end()
        log.flush()
        os._exit(1)


def _handle_tasks(
    connection: Connection,
    function: Callable[[Task], Any],
    loop: asyncio.AbstractEventLoop,
    measures_memory: bool,
) -> None:
    """Handle tasks one at a time until the worker sends None. Async handlers run on `loop`."""
    process = os.getpid()
    while (request := connection.recv()) is not None:
        task, trace = request
        context, pipe = copy_context(), _AttemptPipe(connection)
        timeout = getattr(function, "timeout", None)
        context.run(running_attempt.set, Attempt(task, timeout, progress_sink=pipe, step_sink=pipe))
        report = _handle(function, task, trace, loop, context)
        if os.getpid() != process:
            # The handler forked, and the child returned from it.
            os._exit(1)
        _flush_output()
        pipe.close()
        del context  # An idle process must not retain the objects of its last task.
        connection.send((*report, _measure_memory_bytes() if measures_memory else 0))
        if report[1] is not None:
            log.flush()  # Until then, the log retains the local variables of the failed attempt.


def _measure_memory_bytes() -> int:
    """Return the resident memory of this process, or its peak on a system that does not report it."""
    with suppress(OSError):
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    import resource  # Windows lacks this module.

    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def _handle(
    function: Callable[[Task], Any],
    task: Task,
    trace: dict[str, str],
    loop: asyncio.AbstractEventLoop,
    context: Context,
) -> tuple[bytes, BaseException | None]:
    """Run a handler for `task`.

    Returns:
        The encoded result, and a picklable copy of the handler's exception or None on success.
    """
    try:
        context.run(continue_trace, task, trace)
        returned = context.run(function, task)
        if inspect.isawaitable(returned):
            returned = _run_to_completion(returned, loop, context)
        return to_task_result(task, returned), None
    except BaseException as error:
        attempt = context.run(current_attempt)
        picklable = copy_error(shown := attempt.conceal(error))
        setattr(picklable, REPORT, report_failure(shown, attempt.log))
        release_frames(error)
        del shown  # Its traceback refers to this frame.
        return b"", picklable


def _run_to_completion(
    awaitable: Awaitable[object], loop: asyncio.AbstractEventLoop, context: Context
) -> object:
    """Return the result of `awaitable` on `loop`, which this thread runs unless another one does."""
    is_running, finished, process = loop.is_running(), threading.Event(), os.getpid()

    def end(_: object) -> None:
        if os.getpid() != process:
            os._exit(1)  # The handler forked, and the child returned from it.
        finished.set()
        if not is_running:
            loop.stop()

    running = start_awaiting(awaitable, loop, context)
    running.add_done_callback(end)
    if not is_running:
        run_handlers(loop, finished)
    return unwrap_outcome(running.result())
