"""Runs one shell command per task for ``z4t consume --exec``."""

import asyncio
import contextlib
import json
import os
import select
import signal
import sys
from typing import Final, NamedTuple

from z4sql.client import Dead, Retry, Snooze, Task, Worker, current_attempt
from z4sql.client.workers.handlers import DaemonThreads
from z4sql.client.workers.tracing import get_traceparent, get_tracestate
from z4sql.proto.fields import MAX_RESULT_BYTES
from z4sql.times import format_timestamp

_KILL_AFTER_S: Final = 2.0
CLEANUP_S: Final = 2 * _KILL_AFTER_S + 1
"""The time within which a canceled program is terminated or killed, in seconds."""
_MAX_THREADS: Final = 10_000
_POLL_INTERVAL_S: Final = 0.1
_STDERR_GRACE_S: Final = 0.2
"""How long to keep reading a program's stderr after it exits, in seconds.

The program's subprocesses may keep the pipe open.
"""
_LAST_LINE_BYTES: Final = 1_000


class _ProgramExit(NamedTuple):
    """The outcome of running a program for a task.

    It consists of the exit code, the last line of standard error, and the standard output if it was captured.
    """

    code: int
    last_line: str
    output: bytes


class Programs:
    """A task handler that runs a shell command for each task.

    Args:
        worker: The worker to stop if standard output is closed.
        command: The shell command. It receives the payload on standard input.
        dead_code: The exit code that marks the task as dead, if any.
        snooze_code: The exit code that snoozes the task, if any.
        stores_result: Whether to store the command's standard output as the task's result. By default, the
            command writes to the standard output of this process.
    """

    def __init__(
        self,
        worker: Worker,
        command: str,
        dead_code: int | None,
        snooze_code: int | None,
        *,
        stores_result: bool = False,
    ) -> None:
        self.has_lost_stdout = False
        """True if the worker was stopped because the reader of standard output closed it."""
        self._worker = worker
        self._command = command
        self._stores_result = stores_result
        self._dead_code = dead_code
        self._snooze_code = snooze_code
        self._stderr_threads = DaemonThreads("z4t errors", _MAX_THREADS)
        """Threads that write to stderr, so that a full pipe cannot block lease renewals."""

    async def handle(self, task: Task) -> bytes:
        """Run the command for `task`, and return the result to store.

        Raises:
            Snooze: The command exited with the snooze code, or standard output is closed.
            Dead: The command exited with the dead code, or its output is too large to store.
            Retry: The command failed in another way.
        """
        current_attempt().stores_traceback = False
        if _is_stdout_closed():
            # Every program that writes output would fail, and waste an attempt of its task.
            self.has_lost_stdout = True
            self._worker.stop()
            raise Snooze(delay=0, reason="z4t stopped before the program started")

        try:
            code, last_line, output = await self._run(task)
        except (OSError, RuntimeError) as problem:
            raise Retry(f"cannot start the program: {problem}") from None

        if code == 0 and len(output) <= MAX_RESULT_BYTES:
            return output
        if code == self._snooze_code:
            raise Snooze(reason=last_line)

        error = _describe_failure(code, last_line)
        message = f"z4t: task {task.id}: {error}\n".encode(errors="replace")
        written = self._stderr_threads.submit(_write, message)
        # A full pipe must not delay the task's failure.
        await asyncio.wait([asyncio.wrap_future(written)], timeout=_STDERR_GRACE_S)

        # With exit code 0, the output was too large. A retry would repeat work that has succeeded.
        if code in (0, self._dead_code):
            raise Dead(error)
        raise Retry(error)

    async def _run(self, task: Task) -> _ProgramExit:
        """Run the shell command for `task`, and return its outcome.

        The command's standard error is copied to the standard error of this process. If this coroutine is
        canceled, the command is terminated.
        """
        # The forwarding thread closes the pipe's read end. This process closes its copy of the write
        # end after starting the program, because the thread would otherwise never reach EOF.
        last_line = bytearray()
        read_fd, write_fd = os.pipe()
        try:
            try:
                forwarder = asyncio.wrap_future(
                    self._stderr_threads.submit(_forward_stderr, read_fd, last_line)
                )
            except RuntimeError:
                os.close(read_fd)
                raise

            process = await asyncio.create_subprocess_shell(
                self._command,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE if self._stores_result else None,
                stderr=write_fd,
                env=os.environ | environment(task),
                start_new_session=True,
            )
        finally:
            os.close(write_fd)
        assert process.stdin is not None

        try:
            _, output = await asyncio.gather(
                _write_payload(process.stdin, task.payload), _read_output(process.stdout)
            )

            # Wait until the program exits or its stderr is closed.
            while process.returncode is None and not forwarder.done():
                await asyncio.wait([forwarder], timeout=_POLL_INTERVAL_S)
            # Background children may hold stderr open, so wait only briefly for more output.
            await asyncio.wait([forwarder], timeout=_STDERR_GRACE_S)

            code = await process.wait() if process.returncode is None else process.returncode
            return _ProgramExit(code, last_line.decode(errors="replace"), output)
        except asyncio.CancelledError:
            await _terminate(process)
            raise


def _describe_failure(code: int, last_line: str) -> str:
    """Return the error of a failed attempt. A `code` of 0 means that the output was too large."""
    if code == 0:
        return f"the program finished, but its output exceeds the result limit of {MAX_RESULT_BYTES} bytes"

    cause = f"exit code {code}" if code > 0 else f"killed by signal {-code}"
    return f"{cause}: {last_line}" if last_line else cause


def _is_stdout_closed() -> bool:
    """Return True if standard output is a pipe whose reader has closed it."""
    poller = select.poll()
    poller.register(1, 0)  # Descriptor 1 is stdout. POLLERR is reported even with an empty event mask.
    return any(events & select.POLLERR for _, events in poller.poll(0))


def environment(task: Task) -> dict[str, str]:
    """Return the environment variables that describe `task` to its program."""
    return {
        "Z4_TASK_ID": task.id,
        "Z4_TASK_NAMESPACE": task.namespace,
        "Z4_TASK_ATTEMPT": str(task.attempts),
        "Z4_TASK_DELIVER_AT": format_timestamp(task.deliver_at),
        "Z4_TASK_METADATA": json.dumps(task.metadata, ensure_ascii=False, sort_keys=True),
        "TRACEPARENT": get_traceparent(task),
        "TRACESTATE": get_tracestate(task),
    }


async def _write_payload(stdin: asyncio.StreamWriter, payload: bytes) -> None:
    """Write the payload to the program's stdin and close it. The program does not have to read it."""
    with contextlib.suppress(BrokenPipeError, ConnectionResetError):
        stdin.write(payload)
        await stdin.drain()
        stdin.close()
        await stdin.wait_closed()


async def _read_output(stdout: asyncio.StreamReader | None) -> bytes:
    """Read a program's standard output to the end, and return it.

    The result is truncated to `MAX_RESULT_BYTES` + 1 bytes. The extra byte lets the caller detect that the
    output exceeds the limit. If `stdout` is None, the output is not being captured and the result is empty.
    """
    if stdout is None:
        return b""

    # Keep reading beyond the limit, so that the program does not block on a full pipe.
    output = bytearray()
    while data := await stdout.read(MAX_RESULT_BYTES):
        free_bytes = MAX_RESULT_BYTES + 1 - len(output)
        output += data[:free_bytes]
    return bytes(output)


def _forward_stderr(read_fd: int, last_line: bytearray) -> None:
    """Copy the pipe `read_fd` to stderr until EOF, and store its last non-blank line in `last_line`."""
    tail = b""
    with open(read_fd, "rb", buffering=0) as stderr:
        while data := stderr.read(64 << 10):
            # A line can span several reads, so search the end of all output so far.
            tail = (tail + data)[-2 * _LAST_LINE_BYTES :]
            lines = [line.strip() for line in tail.splitlines() if line.strip()]
            if lines:
                last_line[:] = lines[-1][:_LAST_LINE_BYTES]

            _write(data)


def _write(data: bytes) -> None:
    # stderr may be closed or have no reader.
    with contextlib.suppress(OSError, AttributeError):
        os.write(sys.stderr.fileno(), data)


async def _terminate(process: asyncio.subprocess.Process) -> None:
    """Terminate the program's whole process group, because a shell does not forward signals."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, number)
        # The worker cancels a handler again if it stops during this wait.
        with contextlib.suppress(TimeoutError, asyncio.CancelledError):
            await asyncio.wait_for(process.wait(), _KILL_AFTER_S)
            return
