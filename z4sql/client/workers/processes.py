"""Runs handlers in child processes, so that a crash fails only the current attempt of one task.

Before a worker connects, it starts the *template*, a single-threaded process. The template forks a process
whenever a handler needs one, reports how each one exited, and kills them all when the worker exits. Tasks and
results pass directly between the worker and a handler's process.

The template is a new interpreter that never imports the application. Each handler process imports it, and
finally returns from the template's main program, so that it exits like any other interpreter.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import mmap
import os
import select
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import nullcontext, suppress
from contextvars import Context, copy_context
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Final, NamedTuple, Self, cast
from weakref import WeakSet

from z4sql.client.errors import HandlerVerdict, Snooze, format_error
from z4sql.client.runtime.worker_log import log
from z4sql.client.workers.async_middleware import async_handler_loop
from z4sql.client.workers.attempt_logs import decode_shared_log
from z4sql.client.workers.attempts import AttemptState, lifespan_value
from z4sql.client.workers.executor import Executor, WrappedHandler
from z4sql.client.workers.failures import FailedAttempt, release_frames
from z4sql.client.workers.handlers import (
    capture_call,
    handled_signals,
    handler_loop,
    run_handlers,
    start_awaiting,
)
from z4sql.client.workers.lifespans import EXIT_TIMEOUT_S, LifespanRun
from z4sql.client.workers.outcomes import AttemptOutcome
from z4sql.client.workers.programs import Program
from z4sql.client.workers.steps import NewStep, resolve_with
from z4sql.client.workers.tracing import continue_trace, export_trace_context
from z4sql.proto.failures import ErrorKind, FailureReport
from z4sql.proto.fields import MAX_LOG_BYTES

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

_EXIT_TIMEOUT_S: Final = 1.0
"""How long a stopping worker waits for the template to kill the remaining processes, in seconds."""
_POLL_S: Final = 0.05
_NUMBER_BYTES: Final = 8
_PR_SET_CHILD_SUBREAPER: Final = 36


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
    """The worker's side of a handler process: its number, its descriptors, and what it has reported."""

    number: int
    connection: Connection
    lifeline: Connection
    """The write end of a pipe that only this process reads. See `_die_with_worker`."""
    sent_ends: Sequence[Connection]
    """The worker's copies of the process's descriptors. macOS can lose one that is closed in transit."""
    task_count: int = 0
    memory_bytes: int = 0
    """The resident memory after the last task, or 0 if it is not measured."""

    def send(self, message: object) -> None:
        """Send a message to the process, unless it has exited."""
        with suppress(OSError):  # The exit report can still be read.
            self.connection.send(message)

    def close_sent_ends(self) -> None:
        """Close `sent_ends`, once the process has received them or is being killed."""
        for end in self.sent_ends:
            end.close()

    def receive_outcome(self, state: AttemptState | None = None) -> AttemptOutcome:
        """Return the outcome of the process's startup or attempt, and forward its messages to `state`."""
        try:
            while True:
                # `_AttemptPipe` sends progress as a string, a step to store, or None before a step starts.
                message = self.connection.recv()
                if not isinstance(message, str | NewStep | None):
                    break

                assert state is not None
                _forward(message, state, self.connection)

            outcome, self.memory_bytes = message
        except Exception:
            # The template was killed first, or the handler wrote to the connection's file descriptor.
            return _describe_exit("lost the connection to the handler's process")

        return cast(AttemptOutcome, outcome)


class Template:
    """The worker's side of the template."""

    def __init__(self, program: Program) -> None:
        """Start a template whose children load `program`."""
        self.is_lost = False
        """True if the template process, which forks the handler processes, has died.

        No more can be started then.
        """
        self._numbers = count(1)

        self._control, child_end = socket.socketpair()
        self._control.setblocking(True)
        child_end.setblocking(True)
        _controls.add(self._control)

        # The template inherits a mask that blocks all signals. Its children restore the original `mask`.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            self._pid = program.spawn_template(child_end.fileno())
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            child_end.close()

        # `watch` reports it if the template has died.
        with suppress(OSError), _open_connection(os.dup(self._control.fileno())) as connection:
            connection.send((program, mask))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Kill the template and the remaining handler processes."""
        # After the end of its input, the template kills its children and closes the socket.
        self._control.settimeout(_EXIT_TIMEOUT_S)
        with self._control, suppress(OSError):
            self._control.shutdown(socket.SHUT_WR)
            self._control.recv(1)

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

        # The template never writes to the socket, so it becomes readable only when it is closed.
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
            parent_end, child_end = (_open_connection(end.detach()) for end in socket.socketpair())
            for end in (parent_end, child_end):
                # gevent creates non-blocking sockets.
                os.set_blocking(end.fileno(), True)

            lifeline_reader, lifeline = map(_open_connection, os.pipe())
            _controls.add(lifeline)

            # A number with descriptors requests a fork. Without them, it requests a kill.
            descriptors = [child_end.fileno(), lifeline_reader.fileno()]
            socket.send_fds(self._control, [number.to_bytes(_NUMBER_BYTES)], descriptors)
            return Process(number, parent_end, lifeline, sent_ends=(child_end, lifeline_reader))
        except OSError as error:
            raise ProcessStartFailed(error.strerror) from error

    def kill(self, process: Process) -> None:
        """Kill the handler process `process` and its process group, by sending a request to its parent."""
        process.close_sent_ends()
        process.lifeline.close()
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

    def run(self, state: AttemptState) -> AttemptOutcome:
        """Run the attempt in the process.

        Returns:
            The outcome. Its error is `ProcessExited` after a crash, and a cancellation after `kill`.
        """
        with self._lock:
            if not self.is_process_usable:
                return AttemptOutcome(error=asyncio.CancelledError())
            self._is_running = True

        self.process.task_count += 1
        self.process.send((state.task, export_trace_context()))
        outcome = self.process.receive_outcome(state)

        if isinstance(outcome.error, ProcessExited):
            if self._is_killed:
                # The worker has requested this exit, so it is a cancellation and not a crash.
                report = FailureReport(log=outcome.report.log)
                outcome = AttemptOutcome(error=asyncio.CancelledError(), report=report)
            else:
                log.error("handler_process_failed task=%s: %s", state.task.id, outcome.error)
                self.kill()

        with self._lock:
            self._is_running = False
            self._is_finished = True
            if self._is_killed:
                self.process.connection.close()

        return outcome

    def kill(self) -> None:
        """Kill the process and its process group, unless the call has finished."""
        with self._lock:
            if not self._is_finished:
                self._is_killed = True
                self._template.kill(self.process)


def _forward(message: str | NewStep | None, state: AttemptState, connection: Connection) -> None:
    """Handle a message that `_AttemptPipe` has sent from a handler's process."""
    if isinstance(message, str):
        state.progress_sink.report(message)
        return

    verdict = state.step_sink.submit(message).result()
    with suppress(OSError):  # If the process has exited, its exit report can still be read.
        connection.send(verdict)


_controls: WeakSet[socket.socket | Connection] = WeakSet()
"""The worker's sockets to its templates, and the lifelines of its handler processes.

Those processes detect that the worker has exited only when every inherited copy is closed.
"""


def _close_controls() -> None:
    for control in _controls:
        control.close()
    _controls.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_controls)


def _flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):
            stream.flush()


def run_template(descriptor: int) -> None:
    """Serve the worker at the socket `descriptor`, in the interpreter that `Program` has started.

    This function returns both in the template and in each handler process, when that process must exit.
    """
    os.set_inheritable(descriptor, False)
    _close_inherited_descriptors()
    with _open_connection(os.dup(descriptor)) as connection:
        program, mask = connection.recv()

    with socket.socket(fileno=descriptor) as control:
        child = _Template(control).run()
    if child is None:
        return

    # Only a handler process gets here. It installs its signal handlers before it unblocks the signals.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    _ignore_stop_signals()
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    try:
        with suppress(EOFError, ConnectionError):  # The worker has exited.
            _serve(child.connection, memoryview(child.log), program)
    finally:
        log.flush()


def _close_inherited_descriptors() -> None:
    """Close the descriptors that the worker has left inheritable, except for the standard streams."""
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # The listing's own descriptor is already closed.
            if descriptor > 2 and os.get_inheritable(descriptor):
                os.close(descriptor)


def _open_connection(descriptor: int) -> Connection:
    # The import is slow, and most programs never need it.
    from multiprocessing.connection import Connection

    return Connection(descriptor)


class _Child(NamedTuple):
    """A handler process's number, and a copy of its socket on which the template reports its exit."""

    number: int
    connection: Connection
    log: mmap.mmap
    """The shared memory with the end of the running attempt's log."""


class _Template:
    """The process that forks handler processes. It blocks all signals except SIGCHLD."""

    def __init__(self, control: socket.socket) -> None:
        self._control = control
        self._children: dict[int, _Child] = {}
        """The handler processes by process ID."""

    def run(self) -> _Child | None:
        """Fork and kill handler processes as the worker requests, until the worker disconnects.

        Returns:
            In each new handler process, its own resources. In the template, None.
        """
        os.setsid()
        # A garbage collection would write to every object, and so copy the memory that the children share.
        gc.freeze()
        _adopt_orphans()

        # SIGCHLD writes to this pipe, so that one poll waits for both requests and exits.
        wakeup_reader, wakeup_writer = os.pipe()
        os.set_blocking(wakeup_writer, False)
        signal.set_wakeup_fd(wakeup_writer)
        signal.signal(signal.SIGCHLD, lambda *_: None)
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

            # Numbers start at 1, so 0 is the empty message that shows that the worker has disconnected.
            message, descriptors, *_ = socket.recv_fds(self._control, _NUMBER_BYTES, 2)
            number = int.from_bytes(message)
            if not number:
                break

            if not descriptors:
                self._kill(number)
                continue

            forked = self._fork(number, *descriptors)
            if forked is not None:
                # This is the new process, which must not share the template's pipe.
                signal.set_wakeup_fd(-1)
                os.close(wakeup_reader)
                os.close(wakeup_writer)
                return forked

        for child in self._children.values():
            self._kill(child.number)
        return None

    def _fork(self, number: int, descriptor: int, lifeline: int) -> _Child | None:
        """Start a handler process. Return its resources in that process, and None in the template."""
        for received in (descriptor, lifeline):
            os.set_inheritable(received, False)
        connection = _open_connection(descriptor)

        try:
            shared_log = mmap.mmap(-1, MAX_LOG_BYTES)
            child = _Child(number, connection, shared_log)
            pid = os.fork()
        except OSError as error:
            _send_final_outcome(connection, AttemptOutcome(error=ProcessStartFailed(error.strerror)))
        else:
            if pid == 0:
                # A separate process group allows killing the child together with its subprocesses.
                os.setpgid(0, 0)
                _die_with_worker(lifeline)

                for sibling in self._children.values():
                    sibling.connection.close()
                    sibling.log.close()
                return child

            self._children[pid] = child

        os.close(lifeline)
        return None

    def _kill(self, number: int) -> None:
        for pid, child in self._children.items():
            if child.number == number:
                _kill_group(pid)
                # The child may not have created its process group yet, or may have left it.
                with suppress(PermissionError):  # The child now runs as another user.
                    os.kill(pid, signal.SIGKILL)

    def _reap(self) -> None:
        """Report each handler process that has exited to the worker, and kill its subprocesses."""
        with suppress(ChildProcessError):  # No child is left.
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG)
                if not pid:
                    break  # The other children are still running.

                child = self._children.pop(pid, None)
                if child is None:
                    continue  # An adopted orphan.

                _kill_group(pid)
                reason = _format_exit_code(os.waitstatus_to_exitcode(status))
                lines = decode_shared_log(child.log[:])
                _send_final_outcome(child.connection, _describe_exit(reason, lines))


def _ignore_stop_signals() -> None:
    """Let the worker decide when this process exits, even if a service manager signals all processes."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: None)
        handled_signals.add(number)


def _die_with_worker(lifeline: int) -> None:
    """Make Linux kill this process group when the worker's end of the pipe `lifeline` is closed.

    The template normally does that, but it may have been killed too. Processes must not share the pipe,
    because before Linux 5.6, closing one of its readers signals the others.
    """
    if sys.platform == "linux":
        import fcntl

        with suppress(OSError):  # Some sandboxes lack these operations.
            fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
            fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)


def _adopt_orphans() -> None:
    """Make this process reap handlers' orphaned subprocesses, since a container may have no init process."""
    with suppress(Exception):  # This works only on Linux, and some hosts forbid ctypes.
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def _kill_group(leader: int) -> None:
    """Kill the process group of `leader`, which includes the subprocesses that a handler started."""
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, signal.SIGKILL)


def _send_final_outcome(connection: Connection, outcome: AttemptOutcome) -> None:
    """Report `outcome` to the worker for a handler process that died or failed to start.

    The socket of that process is then shut down.
    """
    with suppress(OSError), connection, socket.socket(fileno=os.dup(connection.fileno())) as end:
        connection.send((outcome, 0))
        end.shutdown(socket.SHUT_RDWR)


def _describe_exit(reason: str, lines: str = "") -> AttemptOutcome:
    report = FailureReport(log=lines, error_kind=ErrorKind.WORKER_LOST)
    return AttemptOutcome(b"", ProcessExited(reason), report)


def _format_exit_code(code: int) -> str:
    if code >= 0:
        return f"the handler's process exited with status {code}"

    number = -code
    names = {item.value: item.name for item in signal.Signals}
    name = names.get(number, f"signal {number}")
    return f"the handler's process was killed by {name}"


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
        return resolve_with(Snooze(delay=0, reason="the attempt has ended"))

    def close(self) -> None:
        """Stop forwarding progress and steps.

        Otherwise, a report from a thread that outlives the attempt would be stored with the next task.
        """
        with self._lock:
            self._connection = None


def _serve(connection: Connection, shared_log: memoryview, program: Program) -> None:
    """Load the application, enter its lifespan and handle tasks, and report each stage to the worker."""

    def report(problem: str = "") -> None:
        failure = ProcessStartFailed(problem) if problem else None
        connection.send((AttemptOutcome(error=failure), 0))

    try:
        worker = program.load()
    except BaseException as error:
        traceback.print_exc()
        report(f"importing the application raised {type(error).__name__}: {format_error(error)}")
        return

    # The application may have installed its own signal handlers.
    _ignore_stop_signals()
    report()

    # The worker now identifies the handler, or sends None to stop this process.
    request = connection.recv()
    if request is None:
        return

    key, measures_memory = request
    handler = worker._find_child_handler(key)
    if handler is None:
        report(
            f"the imported application has no handler with process=True for {', '.join(key.namespaces)}; "
            "register it at import, and restart the worker if the code has changed"
        )
        return

    # In the simple case, this thread runs the event loop itself, and only during an async handler.
    function, lifespan, may_need_loop = handler
    if lifespan is None and not may_need_loop:
        report()
        _handle_tasks(connection, shared_log, function, asyncio.new_event_loop(), measures_memory)
        return

    # The background tasks of a lifespan must also run between tasks, and during a synchronous handler.
    with handler_loop() as (loop, _):
        run = LifespanRun(lifespan or nullcontext, loop)
        async_handler_loop.set(loop)

        # Until this process is ready, the connection is readable only if the worker stops it or has exited.
        while not (run.entered.done() or connection.poll()):
            wait([run.entered], _POLL_S)
        if run.ended.done():
            report(run.report_end())
            return

        if run.entered.done():
            report()
            lifespan_value.set(run.value)
            run.ended.add_done_callback(lambda _: _exit_without_lifespan(run))
            _handle_tasks(connection, shared_log, function, loop, measures_memory)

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
    shared_log: memoryview,
    handler: WrappedHandler,
    loop: asyncio.AbstractEventLoop,
    measures_memory: bool,
) -> None:
    """Handle tasks one at a time until the worker sends None. Async handlers run on `loop`."""
    while (request := connection.recv()) is not None:
        task, trace = request
        pipe = _AttemptPipe(connection)
        outcome = _execute(
            Executor(handler, task, copy_context(), pipe, pipe, shared_log=shared_log), trace, loop
        )

        _flush_output()
        pipe.close()
        memory_bytes = _measure_memory_bytes() if measures_memory else 0
        connection.send((outcome, memory_bytes))

        if outcome.error is not None:
            log.flush()  # Until then, the log retains the local variables of the failed attempt.


def _measure_memory_bytes() -> int:
    """Return the resident memory of this process, or its peak on a system that does not report it."""
    with suppress(OSError):
        # The fields are counts of pages: the total size, the resident size, and others.
        fields = Path("/proc/self/statm").read_bytes().split()
        resident_pages = int(fields[1])
        return resident_pages * os.sysconf("SC_PAGE_SIZE")

    import resource  # Windows lacks this module.

    unit_bytes = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes


def _execute(executor: Executor, trace: dict[str, str], loop: asyncio.AbstractEventLoop) -> AttemptOutcome:
    """Run an attempt in this thread, or on `loop` if the handler is async, and return its outcome."""
    executor.context.run(continue_trace, trace)
    returned, error = capture_call(executor.context, executor.call)
    if inspect.isawaitable(returned):
        returned, error = _run_to_completion(returned, loop, executor.context)

    outcome = executor.conclude(returned, error)
    if error is not None:
        release_frames(error)
    if executor.state.log is not None:
        executor.state.log.stop_sharing()

    del error  # Its traceback can reach this frame.
    return outcome


def _run_to_completion(
    awaitable: Awaitable[object], loop: asyncio.AbstractEventLoop, context: Context
) -> tuple[object, BaseException | None]:
    """Return the outcome of `awaitable` on `loop`, which this thread runs unless another one does."""
    has_loop_thread = loop.is_running()
    finished = threading.Event()
    pid = os.getpid()

    def on_done(_: object) -> None:
        if os.getpid() != pid:
            os._exit(1)  # The handler forked, and the child returned from it.

        finished.set()
        if not has_loop_thread:
            loop.stop()

    running = start_awaiting(awaitable, loop, context)
    running.add_done_callback(on_done)
    if not has_loop_thread:
        run_handlers(loop, finished)

    return running.result()
