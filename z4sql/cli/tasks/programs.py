"""Programs that handle tasks, one process for each."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import sys
from datetime import timedelta
from typing import Final, NamedTuple

from z4sql.client import Delivery, Task
from z4sql.client.consumer.leases import INTERRUPTED, LeaseRenewer
from z4sql.client.handlers import DaemonThreads
from z4sql.client.tracing import traceparent_of
from z4sql.times import format_instant

_KILL_AFTER_S: Final = 2.0
_THREADS_MAX: Final = 10_000
_LOOK_S: Final = 0.1
_REST_S: Final = 0.2
"""For the last that a program has said, when it has ended and something of it runs on."""
_LAST_LINE_BYTES: Final = 1_000


class _ProgramRun(NamedTuple):
    """A running program, which is stopped as soon as its lease may have ended."""

    task: asyncio.Task[tuple[int, str]]

    def on_lease_lost(self, is_certain: bool) -> None:
        if not self.task.cancelling():
            self.task.cancel()


class Programs:
    """Runs ``command`` by the shell.

    ``dead_code``: the exit code that means no further attempt; ``snooze_code``: the one for "not now".
    """

    def __init__(self, command: str, dead_code: int | None, snooze_code: int | None) -> None:
        self._command = command
        self._dead_code = dead_code
        self._snooze_code = snooze_code
        self._writing = DaemonThreads("z4t errors", _THREADS_MAX)
        """To standard error, which may be a pipe that nobody reads: leases must not wait for that."""

    async def handle(self, delivery: Delivery) -> None:
        """Run it for one task and say how it went; the lease lasts as long as the program runs."""
        running = asyncio.create_task(self._run(delivery.task))
        renewer = LeaseRenewer(delivery, _ProgramRun(running))
        try:
            await asyncio.wait([running])
        except asyncio.CancelledError:
            running.cancel()
            await asyncio.wait([running])
            raise
        finally:
            renewer.stop()
        if running.cancelled():
            # If the lease is still valid, the interruption must not cost the task an attempt.
            await delivery.snooze(timedelta(0), INTERRUPTED)
            return
        try:
            code, last_line = running.result()
        except (OSError, RuntimeError) as problem:
            await delivery.nack(f"the program was not started: {problem}")
            return
        if code == 0:
            await delivery.ack()
            return
        if code == self._snooze_code:
            await delivery.snooze(reason=last_line)
            return
        error = f"exit code {code}" if code > 0 else f"ended by signal {-code}"
        if last_line:
            error += f": {last_line}"
        if code == self._dead_code:
            await delivery.dead(error)
        else:
            await delivery.nack(error)
        said = f"z4t: task {delivery.task.id}: {error}\n".encode(errors="replace")
        await asyncio.wrap_future(self._writing.submit(_write, said))

    async def _run(self, task: Task) -> tuple[int, str]:
        """Exit code and the last line of what it wrote to its standard error, which is passed on."""
        last_line = bytearray()
        said, saying = os.pipe()
        try:
            try:
                listening = asyncio.wrap_future(self._writing.submit(_pass_on, said, last_line))
            except RuntimeError:
                os.close(said)
                raise
            process = await asyncio.create_subprocess_shell(
                self._command,
                stdin=asyncio.subprocess.PIPE,
                stderr=saying,
                env=os.environ | environment(task),
                start_new_session=True,
            )
        finally:
            os.close(saying)
        assert process.stdin is not None
        try:
            await _feed(process.stdin, task.payload)
            while process.returncode is None and not listening.done():
                await asyncio.wait([listening], timeout=_LOOK_S)
            # What it has left in the background may go on saying something.
            await asyncio.wait([listening], timeout=_REST_S)
            code = await process.wait() if process.returncode is None else process.returncode
            return code, last_line.decode(errors="replace")
        except asyncio.CancelledError:
            await _end(process)
            raise


def environment(task: Task) -> dict[str, str]:
    """What a program is told about its task."""
    return {
        "Z4_TASK_ID": task.id,
        "Z4_TASK_NAMESPACE": task.namespace,
        "Z4_TASK_ATTEMPT": str(task.attempts),
        "Z4_TASK_DELIVER_AT": format_instant(task.deliver_at),
        "Z4_TASK_METADATA": json.dumps(task.metadata, ensure_ascii=False, sort_keys=True),
        "TRACEPARENT": traceparent_of(task),
    }


async def _feed(stdin: asyncio.StreamWriter, payload: bytes) -> None:
    """A program need not read its input."""
    with contextlib.suppress(BrokenPipeError, ConnectionResetError):
        stdin.write(payload)
        await stdin.drain()
        stdin.close()
        await stdin.wait_closed()


def _pass_on(said: int, last_line: bytearray) -> None:
    """What a program writes to its standard error goes to ours, until all of it has ended."""
    rest = b""
    with open(said, "rb", buffering=0) as stderr:
        while data := stderr.read(64 << 10):
            rest = (rest + data)[-2 * _LAST_LINE_BYTES :]
            if lines := [line.strip() for line in rest.splitlines() if line.strip()]:
                last_line[:] = lines[-1][:_LAST_LINE_BYTES]
            _write(data)


def _write(data: bytes) -> None:
    # It may be closed, or have no reader any more.
    with contextlib.suppress(OSError, AttributeError):
        os.write(sys.stderr.fileno(), data)


async def _end(process: asyncio.subprocess.Process) -> None:
    """The whole group: a shell does not pass signals on."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, number)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), _KILL_AFTER_S)
            return
