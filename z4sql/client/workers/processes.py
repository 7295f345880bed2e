"""Runs handlers in child processes, so that a crash fails only the current attempt of one task.

Before a worker connects, it forks the *template*: a single-threaded process with the program's state at that
time. The template forks a process whenever a handler needs one, reports how each one exited, and kills them
all when the worker exits. Tasks and results pass directly between the worker and a handler's process.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import select
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable, Collection, Mapping
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from itertools import count
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn, Self
from weakref import WeakSet

from z4sql.client.errors import HandlerVerdict, Retry, Snooze
from z4sql.client.model import Task
from z4sql.client.worker_log import log
from z4sql.client.workers.attempts import Attempt, current_attempt, running_attempt
from z4sql.client.workers.django_connections import close_pools, drop_inherited_connections
from z4sql.client.workers.failures import copy_error, report_failure
from z4sql.client.workers.handlers import (
    REPORT,
    capture_outcome,
    handled_signals,
    run_handlers,
    to_task_result,
)
from z4sql.client.workers.steps import NewStep, resolve_with
from z4sql.client.workers.tracing import continue_trace, export_trace_context, flush_spans

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

_EXIT_TIMEOUT_S: Final = 1.0
"""How long a stopping worker waits for idle processes to exit, in seconds."""
_NUMBER_BYTES: Final = 8
_SHUTDOWN_MESSAGE: Final = bytes(_NUMBER_BYTES)
_PR_SET_CHILD_SUBREAPER: Final = 36


def check_fork_support() -> None:
    """Check that handlers can run in child processes.

    Raises:
        ValueError: The system does not support `os.fork`.
        RuntimeError: gevent has patched forks or signals, so process exits would be missed.
    """
    if not hasattr(os, "fork"):
        raise ValueError(
            "cannot use process=True because this system lacks fork(); run several workers instead"
        )
    if "gevent" in f"{os.fork.__module__} {signal.signal.__module__}":
        raise RuntimeError(
            "cannot use process=True because gevent has monkey-patched fork or signals; call "
            "gevent.monkey.patch_all(thread=False, select=False, os=False, signal=False)"
        )


class ProcessExited(Retry):
    """The handler's process exited before the handler finished."""


class ProcessStartFailed(Snooze):
    """The handler did not start because no process could be created for it."""


class _Process(NamedTuple):
    """A handler process's number and its connection to the worker."""

    number: int
    connection: Connection


class HandlerProcesses:
    """The pool of a worker's handler processes. Create it before the worker has threads or connections."""

    def __init__(self, functions: Collection[Callable[[Task], Any]]) -> None:
        self.is_lost = False
        """True if the template process, which forks the handler processes, has died.

        No more can be started then.
        """
        self._idle: dict[int, list[_Process]] = {id(function): [] for function in functions}
        """The idle processes, keyed by the `id` of their handler function. A fork preserves these IDs."""
        self._numbers = count(1)
        close_pools()
        self._control, child_end = socket.socketpair()
        _controls.add(self._control)
        for stream in (sys.stdout, sys.stderr):
            with suppress(Exception):
                # Otherwise every child would write the buffered output again.
                stream.flush()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            self._template = os.fork()
            if self._template == 0:
                _exit_after(lambda: _Template(child_end, {id(item): item for item in functions}, mask).run())
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            child_end.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Let the idle processes exit normally, and kill the others."""
        for process in (item for idle in self._idle.values() for item in idle):
            process.connection.close()
        self._control.settimeout(_EXIT_TIMEOUT_S)
        with self._control, suppress(OSError):
            self._control.sendall(_SHUTDOWN_MESSAGE)
            with suppress(TimeoutError):
                self._control.recv(1)
            self._control.shutdown(socket.SHUT_WR)
            self._control.recv(1)
        with suppress(ProcessLookupError, ChildProcessError):
            os.kill(self._template, signal.SIGKILL)
            os.waitpid(self._template, 0)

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

    def acquire(self, function: Callable[[Task], Any]) -> _Process:
        """Return an idle process for `function`, or start a new one.

        Raises:
            ProcessStartFailed: The new process could not be requested from the template.
        """
        with suppress(IndexError):
            while (process := self._idle[id(function)].pop()).connection.poll():
                # The connection of an idle process is readable only if the process has exited.
                process.connection.close()
            return process
        number = next(self._numbers)
        try:
            parent_end, child_end = socket.socketpair()
            with parent_end, child_end:
                for end in (parent_end, child_end):
                    # gevent creates non-blocking sockets.
                    os.set_blocking(end.fileno(), True)
                socket.send_fds(self._control, [number.to_bytes(_NUMBER_BYTES)], [child_end.fileno()])
                return _Process(number, _open_connection(parent_end.detach()))
        except OSError as error:
            raise _build_start_error(error) from error

    def release(self, function: Callable[[Task], Any], process: _Process) -> None:
        """Return `process` to the idle processes of `function`."""
        self._idle[id(function)].append(process)

    def kill(self, process: _Process) -> None:
        """Kill the handler process `process` and its process group, by sending a request to its parent."""
        with suppress(OSError):  # The template process has died.
            self._control.sendall(process.number.to_bytes(_NUMBER_BYTES))


class ProcessCall:
    """A single call of a handler in a child process. The calling thread blocks until it finishes."""

    def __init__(self, processes: HandlerProcesses, function: Callable[[Task], Any]) -> None:
        self._processes = processes
        self._function = function
        self._lock = threading.Lock()
        self._process: _Process | None = None
        """The process that is running this call, which `kill` terminates."""
        self._is_killed = False

    def __call__(self, task: Task) -> bytes:
        """Run the handler for `task`.

        Returns:
            The result to store with the task.

        Raises:
            ProcessStartFailed: No process could be started.
            ProcessExited: The process exited before the handler finished.
            asyncio.CancelledError: `kill` terminated the process.
            BaseException: An equivalent of the exception that the handler raised.
        """
        try:
            return self._call(task)
        except (ProcessStartFailed, ProcessExited) as failure:
            log.warning("handler_process_failed task=%s: %s", task.id, failure)
            raise

    def _call(self, task: Task) -> bytes:
        process = self._processes.acquire(self._function)
        with self._lock:
            self._process = process
            if self._is_killed:
                self._processes.kill(process)
        with suppress(OSError):  # If the process has exited, its exit report can still be read.
            process.connection.send((id(self._function), task, export_trace_context()))
        returned: bytes = b""
        error: BaseException | None
        try:
            while isinstance(message := process.connection.recv(), str | NewStep | None):
                _forward(message, process.connection)
            returned, error = message
        except Exception:
            # The template was killed first, or the handler wrote to the connection's file descriptor.
            error = ProcessExited("lost the connection to the handler's process")
        with self._lock:
            self._process = None
        if self._is_killed or isinstance(error, ProcessExited):
            self._processes.kill(process)
            process.connection.close()
        else:
            self._processes.release(self._function, process)
        if self._is_killed and isinstance(error, ProcessExited):
            raise asyncio.CancelledError
        if error is not None:
            raise error
        return returned

    def kill(self) -> None:
        """Kill the process that is running the call, and its process group."""
        with self._lock:
            self._is_killed = True
            if self._process is not None:
                self._processes.kill(self._process)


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


_controls: WeakSet[socket.socket] = WeakSet()
"""The worker's sockets to its template processes, which fork the handler processes.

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


def _open_connection(descriptor: int) -> Connection:
    # The import is slow, and most programs never need it.
    from multiprocessing.connection import Connection

    return Connection(descriptor)


class _Template:
    """The process that forks handler processes. It blocks all signals except SIGCHLD."""

    def __init__(
        self,
        control: socket.socket,
        functions: Mapping[int, Callable[[Task], Any]],
        mask: set[int | signal.Signals],
    ) -> None:
        """Store the worker's socket, the handlers by `id`, and the signal mask to restore in each child."""
        self._control = control
        self._functions = functions
        self._mask = mask
        self._children: dict[int, _Process] = {}
        """The handler processes by process ID. Each entry holds a copy of the child's socket, so that the
        child's exit can be reported to the worker.
        """

    def run(self) -> None:
        """Fork and kill handler processes as the worker requests.

        This method returns when the worker disconnects, or when the worker has announced its shutdown and all
        handler processes have exited.
        """
        os.setsid()
        drop_inherited_connections()
        _adopt_orphans()
        wakeup_reader, wakeup_writer = os.pipe()
        os.set_blocking(wakeup_writer, False)
        signal.set_wakeup_fd(wakeup_writer)
        self._previous_sigchld_handler = signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals() - {signal.SIGCHLD})
        poll = select.poll()
        poll.register(wakeup_reader, select.POLLIN)
        poll.register(self._control, select.POLLIN)
        is_stopping = False
        while self._children or not is_stopping:
            ready = {descriptor for descriptor, _ in poll.poll()}
            if wakeup_reader in ready:
                os.read(wakeup_reader, select.PIPE_BUF)
                self._reap()
            if self._control.fileno() not in ready:
                continue
            message, descriptors, *_ = socket.recv_fds(self._control, _NUMBER_BYTES, 1)
            number = int.from_bytes(message)
            if descriptors:
                os.set_inheritable(descriptors[0], False)
                self._start(_Process(number, _open_connection(descriptors[0])))
            elif number:
                self._kill(number)
            elif message:
                is_stopping = True
            else:
                break
        for child in self._children.values():
            self._kill(child.number)

    def _start(self, process: _Process) -> None:
        try:
            child = os.fork()
        except OSError as error:
            _send_final_error(process.connection, _build_start_error(error))
            return
        if child == 0:
            _exit_after(lambda: self._run_child(process.connection))
        self._children[child] = process

    def _run_child(self, connection: Connection) -> None:
        """Reset the inherited signal handlers and sockets in a forked child, and then handle tasks."""
        os.setpgid(0, 0)
        self._control.close()
        for other in self._children.values():
            other.connection.close()
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, self._previous_sigchld_handler or signal.SIG_DFL)
        # A service manager may signal all processes of the service, but the worker decides when this one
        # exits.
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: None)
            handled_signals.add(number)
        signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)
        _handle_tasks(connection, self._functions)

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
        connection.send((b"", error))
        end.shutdown(socket.SHUT_RDWR)


def _build_start_error(error: OSError) -> ProcessStartFailed:
    return ProcessStartFailed(None, f"cannot start a process for the handler: {error.strerror}")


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


def _handle_tasks(connection: Connection, functions: Mapping[int, Callable[[Task], Any]]) -> None:
    """Handle tasks one at a time until the worker disconnects. Async handlers share one event loop."""
    process, loop = os.getpid(), asyncio.new_event_loop()
    while True:
        try:
            function, task, trace = connection.recv()
        except EOFError:
            flush_spans()
            log.flush()
            return
        context, pipe = copy_context(), _AttemptPipe(connection)
        timeout = getattr(functions[function], "timeout", None)
        context.run(running_attempt.set, Attempt(task, timeout, progress_sink=pipe, step_sink=pipe))
        report = context.run(_handle, functions[function], task, trace, loop)
        if os.getpid() != process:
            # The handler forked, and the child returned from it.
            os._exit(1)
        for stream in (sys.stdout, sys.stderr):
            with suppress(Exception):
                stream.flush()
        pipe.close()
        connection.send(report)


def _handle(
    function: Callable[[Task], Any], task: Task, trace: dict[str, str], loop: asyncio.AbstractEventLoop
) -> tuple[bytes, BaseException | None]:
    """Run a handler for `task`.

    Returns:
        The encoded result, and a picklable copy of the handler's exception or None on success.
    """
    try:
        continue_trace(task, trace)
        returned = function(task)
        if inspect.isawaitable(returned):
            returned = _run_to_completion(returned, loop)
        return to_task_result(task, returned), None
    except BaseException as error:
        attempt = current_attempt()
        picklable = copy_error(shown := attempt.conceal(error))
        setattr(picklable, REPORT, report_failure(shown, attempt.log))
        return b"", picklable


def _run_to_completion(awaitable: Awaitable[object], loop: asyncio.AbstractEventLoop) -> object:
    finished = threading.Event()

    def end(_: object) -> None:
        finished.set()
        loop.stop()

    running = loop.create_task(capture_outcome(lambda: awaitable))
    running.add_done_callback(end)
    run_handlers(loop, finished)
    returned, error = running.result()
    if error is not None:
        raise error
    return returned
