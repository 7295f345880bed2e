"""Starts and restarts a peer's SQL process. A failure of that process never stops the peer."""

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import structlog

from h2rpc.sockets import CannotListen
from raftcore import JobGuard, start_job
from z4sql.sql.options import OPTIONS_VARIABLE, ProcessOptions
from z4sql.sql.port import SqlPort
from z4sql.sql.watchdog import Watchdog
from z4sql.time_zones import choose_rules

_INITIAL_BACKOFF_S: Final = 0.2
_MAX_BACKOFF_S: Final = 10.0
_STABLE_S: Final = 30.0
_START_TIMEOUT_S: Final = 60.0
"""How long clients wait for a process that is starting. After that, they get an error until it is ready."""
_LISTEN_RETRY_S: Final = 0.1
_STOP_TIMEOUT_S: Final = 5.0
ALLOCATOR_ENVIRONMENT: Final = {
    "DUCKDB_JE_MALLOC_CONF": "retain:false,dirty_decay_ms:1000,muzzy_decay_ms:0",
    "ARROW_DEFAULT_MEMORY_POOL": "system",
}
"""Environment variables that make DuckDB and Arrow give up the memory that they have freed.

By default DuckDB retains all memory that any query has used, so the process would stay at its memory limit
permanently (see ``opt.retain`` in jemalloc(3)). Arrow's default allocator retains huge pages for each thread.
"""

_log = structlog.get_logger()


class SqlSupervisor:
    """Runs ``python -m z4sql.sql`` and restarts it with exponential backoff whenever it exits or is stuck.

    Clients wait while the process starts or restarts. If a start fails or takes too long, they get an error
    until a process is ready.
    """

    def __init__(
        self,
        options: ProcessOptions,
        host: str = "127.0.0.1",
        port: int = 0,
        *,
        command: Sequence[str] = (sys.executable, "-P", "-m", "z4sql.sql"),
        on_counts: Callable[[Mapping[str, Any]], None] | None = None,
    ) -> None:
        """Configure the process without starting it.

        Args:
            options: The options of the process.
            host: The address on which to listen for MySQL clients.
            port: The port for MySQL clients, or 0 for any free port.
            command: The command that starts the process.
            on_counts: A callback that receives statistics on client activity since its previous call (see
                `z4sql.mysql.statements.metering.Meter.take`), and the bytes of memory in use by purpose.
        """
        self._on_counts = on_counts
        self.options = options
        self._command = command
        self._port = SqlPort(host, port)
        self._task: asyncio.Task[None] | None = None
        self._process: asyncio.subprocess.Process | None = None
        self._ready = asyncio.Event()
        self._guard = JobGuard("SQL supervisor")
        self.restarts = 0

    @property
    def port(self) -> int:
        """The port for MySQL clients. If 0 was requested, this is the actual port after `start`."""
        return self._port.number

    @property
    def running(self) -> bool:
        """Whether the process is ready to serve clients."""
        return self._ready.is_set()

    @property
    def process_id(self) -> int | None:
        return self._process.pid if self._process is not None else None

    async def start(self) -> None:
        """Open the port and start the process in the background, without waiting for it to become ready.

        If the port is in use, the process starts as soon as the port is free.
        """
        try:
            self._port.open()
        except CannotListen as error:
            _log.error("sql_listen_failed", reason=str(error))
        self._task = start_job("SQL supervisor", self._run)

    async def wait_ready(self, timeout_s: float) -> int:
        """Wait until the process is ready to serve clients, and return its port.

        Raises:
            TimeoutError: If the process is not ready within ``timeout_s`` seconds.
        """
        await asyncio.wait_for(self._ready.wait(), timeout_s)
        return self.port

    async def stop(self) -> None:
        """Stop the process with SIGTERM, or with SIGKILL if it does not exit within five seconds."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        self._ready.clear()
        self._port.close()

        process = self._process
        if process is None or process.returncode is not None:
            return

        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        try:
            await asyncio.wait_for(process.wait(), _STOP_TIMEOUT_S)
        except TimeoutError:
            process.kill()
            await process.wait()

    async def _run(self) -> None:
        # After a crash of the peer, its SQL process holds the port for a moment.
        while not self._port.fds:
            await asyncio.sleep(_LISTEN_RETRY_S)
            with contextlib.suppress(CannotListen):
                self._port.open()

        loop = asyncio.get_running_loop()
        backoff_s = _INITIAL_BACKOFF_S
        while True:
            started_s = loop.time()
            timer = loop.call_later(_START_TIMEOUT_S, self._on_start_timeout)
            try:
                code: int | str = await self._run_once()
            except OSError as error:
                code = str(error)
            finally:
                timer.cancel()

            # `running` is still true if the process became ready. Its clients then wait for the next one.
            if not self.running:
                self._port.reject_clients("the SQL process failed to start")
            self._ready.clear()
            if self._on_counts is not None:
                self._on_counts({"connections": 0, "memory": {}, "allocations": 0})

            if loop.time() - started_s > _STABLE_S:
                backoff_s = _INITIAL_BACKOFF_S
            _log.warning("sql_process_exited", code=code, restart_in_s=backoff_s)
            await asyncio.sleep(backoff_s)
            _reap_orphans()
            backoff_s = min(backoff_s * 2, _MAX_BACKOFF_S)
            self.restarts += 1

    def _on_start_timeout(self) -> None:
        if not self.running:
            _log.warning("sql_process_start_timed_out", timeout_s=_START_TIMEOUT_S)
            self._port.reject_clients(f"the SQL process has not started within {_START_TIMEOUT_S:g} s")

    async def _run_once(self) -> int:
        """Start the process, handle its events until it exits, and return its exit code."""
        options = replace(self.options, listener_fds=self._port.fds)
        # The child exits when its standard input closes, so it cannot outlive this process.
        environment = os.environ | ALLOCATOR_ENVIRONMENT | choose_rules().environment
        environment[OPTIONS_VARIABLE] = options.encode()
        process = await asyncio.create_subprocess_exec(
            *self._command,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env=environment,
            pass_fds=options.listener_fds,
        )
        self._process = process
        assert process.stdout is not None

        watchdog = Watchdog()
        watching = asyncio.create_task(_kill_when_stuck(process, watchdog))
        try:
            with self._guard:  # If the output becomes unreadable, the watchdog kills the process.
                while line := await process.stdout.readline():
                    self._on_output(line, watchdog)
            return await process.wait()
        finally:
            watching.cancel()

    def _on_output(self, line: bytes, watchdog: Watchdog) -> None:
        try:
            message = json.loads(line)
            event = message["event"]
        except ValueError, TypeError, KeyError:
            _log.info("sql_process_output", line=line.decode(errors="replace").rstrip())
            return

        watchdog.on_event(message)
        if event == "sql_ready":
            self._port.stop_rejecting()
            self._ready.set()
            _log.info("sql_process_ready", port=self.port)
        elif event == "sql_job_failed":
            JobGuard.on_failure()
        elif event == "sql_counts" and self._on_counts is not None:
            with self._guard:
                self._on_counts(message)


async def _kill_when_stuck(process: asyncio.subprocess.Process, watchdog: Watchdog) -> None:
    reason = await watchdog.wait_until_stuck()
    _log.error("sql_process_stuck", reason=reason)
    with contextlib.suppress(ProcessLookupError):
        process.kill()


def _reap_orphans() -> None:
    """Reap the template of an exited SQL process, which the peer inherits if it is PID 1 of a container.

    Call this only while there is no SQL process, whose exit status belongs to asyncio.
    """
    if os.getpid() != 1:
        return

    with contextlib.suppress(ChildProcessError):
        while True:
            pid, _ = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return
