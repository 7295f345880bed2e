"""The SQL process's handles for the template and for an engine process."""

import os
import selectors
import signal
import socket
import threading
from contextlib import ExitStack, suppress
from typing import Final

import structlog

from z4sql.sql.engines.channel import Channel, ChannelClosed
from z4sql.sql.engines.lifecycle import (
    REPORT,
    Role,
    StartMethod,
    describe_exit,
    detach,
    exit_on_error,
    spawn,
)
from z4sql.sql.engines.template import run_template

_START_TIMEOUT_S: Final = 45.0
"""How long the template may take to start a process, including its own initialization.

This is less than the time after which the watchdog restarts the SQL process for a canceled query.
"""
_REPORT_TIMEOUT_S: Final = 10.0

_log = structlog.get_logger()


class EngineProcess:
    """The sockets of an engine process. They exist before the process, so `kill` can interrupt its start.

    Attributes:
        pid: The ID of the process, or 0 until it has started.
    """

    def __init__(self) -> None:
        with ExitStack() as sockets:
            self._connection, remote_connection = map(sockets.enter_context, socket.socketpair())
            self._lifeline, remote_lifeline = map(sockets.enter_context, socket.socketpair())
            self._sockets = sockets.pop_all()

        self._remote_ends = (remote_connection, remote_lifeline)
        self._lifeline.settimeout(_REPORT_TIMEOUT_S)
        self.channel = Channel(self._connection)
        self.pid = 0

    def start(self, template: Template) -> None:
        """Start the process, and wait until it is ready.

        Raises:
            OSError: If the process cannot be started.
            ChannelClosed: If it has been killed or has crashed.
        """
        # macOS can lose a descriptor that its sender closes while it is in flight.
        try:
            template.request_process(self._remote_ends, self._lifeline)
        finally:
            for end in self._remote_ends:
                end.close()

        report = self.read_report()
        if report is None:
            raise ChannelClosed
        if report < 0:
            raise OSError(-report, os.strerror(-report))
        self.pid = report
        self.channel.receive()

    @property
    def has_exited(self) -> bool:
        """Whether the process has exited. This is valid only while it is idle."""
        return _is_readable(self._connection)

    def read_report(self) -> int | None:
        """Wait for the next `REPORT`. Return None if the process was killed, or the template has failed."""
        try:
            report = self._lifeline.recv(REPORT.size)
        except OSError:
            return None
        if not report:
            return None
        (value,) = REPORT.unpack(report)
        return int(value)

    def kill(self) -> None:
        """Make the template kill the process, and wake the thread that waits for it. This does not block."""
        for connection in (self._lifeline, self._connection):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the sockets, which kills the process. No thread may be using them."""
        self._sockets.close()


class Template:
    """The template process, which is replaced if it has exited or stops responding. It is thread-safe.

    Attributes:
        pid: The ID of the process, or 0 if there is none.
    """

    def __init__(self, memory_limit_mb: int, method: StartMethod) -> None:
        self._memory_limit_mb = memory_limit_mb
        self._method = method
        self._control: socket.socket | None = None
        self._is_closed = False
        self._lock = threading.Lock()
        self.pid = 0

    def start(self) -> None:
        """Start the process before its first use. Call this while the caller has no threads and no store.

        A template that is forked here shares the caller's imported modules. Any later one is spawned.
        """
        if self._method is StartMethod.SPAWN:
            self._spawn()
            return

        self._control, remote_control = socket.socketpair()
        with remote_control:
            self.pid = os.fork()
            if self.pid == 0:
                with exit_on_error():
                    self._control.close()
                    detach(remote_control)
                    run_template(remote_control, self._memory_limit_mb, self._method)

    def request_process(self, remote_ends: tuple[socket.socket, ...], lifeline: socket.socket) -> None:
        """Request a process, and wait until ``lifeline`` has the response or has been shut down.

        Raises:
            OSError: If the template fails. The next request then starts another one.
        """
        with self._lock, selectors.DefaultSelector() as selector:
            control = self._connect()
            selector.register(lifeline, selectors.EVENT_READ)
            selector.register(control, selectors.EVENT_READ)

            # The control socket is full only if the template has ignored many requests.
            with suppress(BlockingIOError, ConnectionError):
                socket.send_fds(control, [b"\0"], [end.fileno() for end in remote_ends])
                if any(key.fileobj is lifeline for key, _ in selector.select(_START_TIMEOUT_S)):
                    return

            self._discard()
            raise ChildProcessError("the template process has exited or does not respond")

    def close(self) -> None:
        """Stop the template and all engine processes, and wait until they have exited."""
        with self._lock:
            self._is_closed = True
            if self._control is not None:
                self._control.close()
                self._control = None
                os.waitpid(self.pid, 0)

    def _connect(self) -> socket.socket:
        """Return the control socket of a template that has not exited."""
        if self._is_closed:
            raise ChildProcessError("the SQL process is stopping")

        # The template never writes to the socket.
        if self._control is not None and _is_readable(self._control):
            self._discard()
        control = self._control or self._spawn()
        control.setblocking(False)
        return control

    def _spawn(self) -> socket.socket:
        control, remote_control = socket.socketpair()
        with remote_control, ExitStack() as on_failure:
            on_failure.enter_context(control)
            self.pid = spawn(Role.TEMPLATE, remote_control, self._memory_limit_mb, self._method)
            on_failure.pop_all()

        self._control = control
        return control

    def _discard(self) -> None:
        """Kill and reap a failed template. Its engine processes exit with it."""
        assert self._control is not None
        self._control.close()
        self._control = None

        with suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)
        _, status = os.waitpid(self.pid, 0)
        cause = describe_exit(os.waitstatus_to_exitcode(status))
        _log.error("engine_template_exited", pid=self.pid, cause=cause)
        self.pid = 0


def _is_readable(connection: socket.socket) -> bool:
    """Return whether a socket without a timeout has data, or has been closed by the other process."""
    try:
        connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except BlockingIOError:
        return False
    except OSError:
        return True
    return True
