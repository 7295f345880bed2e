"""Lends engine processes to queries, serves their scans, and limits their total memory."""

import os
import signal
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Final

import pyarrow as pa
import structlog

from raftcore import JobGuard
from z4sql.mysql.engine.interface import Parameters, Sources, StreamedTable, shorten_sources
from z4sql.mysql.engine.short_tables import ShortTable
from z4sql.mysql.errors import Interrupted, SqlError
from z4sql.mysql.lowering.functions.deferred_values import deferred_source
from z4sql.mysql.memory import out_of_memory
from z4sql.mysql.result import split_batch
from z4sql.mysql.values.warnings import Warnings, current_warnings
from z4sql.runtime.memory import measure_children_bytes, measure_private_bytes
from z4sql.sql.engines.channel import (
    Channel,
    ChannelClosed,
    DeferredValues,
    End,
    ReadDeferred,
    ReadScan,
    Result,
    Rows,
    Start,
    replace_views,
)
from z4sql.sql.engines.handles import EngineProcess, Template
from z4sql.sql.engines.lifecycle import ExitCode, describe_exit

_SAMPLE_INTERVAL_S: Final = 0.02
"""The interval at which the memory of running queries is measured."""
_MAINTENANCE_INTERVAL_S: Final = 5.0
_IDLE_TIMEOUT_S: Final = 10.0
"""How long an idle process is retained, unless it is the only one."""
_ENCODING_COPIES: Final = 4
"""The copies of a result batch that exist while the SQL process encodes it for the client."""
_LARGE_BATCH_BYTES: Final = 1 << 20
"""The size from which the memory limit is checked before a result batch is received."""
_NEAR_LIMIT_FRACTION: Final = 0.75
_ALLOCATION_SIGNALS: Final = (signal.SIGABRT, signal.SIGSEGV)
"""The signals with which native code crashes if it does not handle a failed allocation."""

_log = structlog.get_logger()


@dataclass(slots=True)
class _Loan:
    """The process of a running query, and the memory that counts toward the limit."""

    process: EngineProcess
    start_bytes: int | None = None
    """The size of the process when the query started, or None until the process is ready."""
    batch_bytes: int = 0
    """The memory that the query's latest result batch needs in the SQL process."""
    growth_bytes: int = 0
    """The growth of the process during the query, at the latest sample."""

    def sample(self) -> None:
        if self.start_bytes is None:
            return

        # The size is 0 once the process has exited, and on systems without /proc.
        size_bytes = measure_private_bytes(self.process.pid)
        if size_bytes:
            self.growth_bytes = max(size_bytes - self.start_bytes, 0)


@dataclass(slots=True, frozen=True)
class _IdleProcess:
    process: EngineProcess
    since_s: float


class EnginePool:
    """A `QueryEngine` that runs each query in an engine process. It is thread-safe.

    The executor's query slots limit the number of processes.

    Args:
        memory_limit_mb: The limit for all running queries together.

    Attributes:
        resident_bytes: A recent measurement of the template and the engine processes. It is 0 without /proc.
    """

    def __init__(self, template: Template, memory_limit_mb: int) -> None:
        self._template = template
        self._memory_limit_mb = memory_limit_mb
        self.resident_bytes = 0

        self._lock = threading.Lock()
        """Guards the following fields, and the closing of sockets. It is never held during a wait."""
        self._loans: dict[RemoteQuery, _Loan] = {}
        self._idle: list[_IdleProcess] = []
        """The reusable processes, with the most recently used one last."""
        self._is_closed = False

        self._needs_sampling = threading.Event()
        self._monitor = threading.Thread(target=self._run_monitor, name="engine monitor", daemon=True)
        self._monitor.start()

    def run(self, sql: str, sources: Sources, parameters: Parameters | None = None) -> RemoteQuery:
        """Prepare a query, which gets its process when its batches are first read."""
        return RemoteQuery(self, sql, sources, parameters or {})

    def close(self) -> None:
        """Interrupt all queries, and wait until every process has exited."""
        with self._lock:
            self._is_closed = True
            for query in self._loans:
                self._stop(query, Interrupted())
            self._close_idle(len(self._idle))

        self._needs_sampling.set()
        self._monitor.join()
        self._template.close()

    def acquire(self, query: RemoteQuery) -> EngineProcess:
        """Lend a ready process to ``query``. Call `release` even if this fails.

        Raises:
            SqlError: If the query has been stopped.
            OSError: If no process can be started.
            ChannelClosed: If the new process has been killed or has crashed.
        """
        with self._lock:
            if query.stop_reason is not None or self._is_closed:
                raise query.stop_reason or Interrupted()
            process = self._take_idle() or EngineProcess()
            loan = _Loan(process)
            self._loans[query] = loan

        if not process.pid:
            process.start(self._template)
        loan.start_bytes = measure_private_bytes(process.pid)
        self._needs_sampling.set()
        return process

    def release(self, query: RemoteQuery, *, is_reusable: bool) -> None:
        """Take back the process of ``query``, if it has one."""
        with self._lock:
            loan = self._loans.pop(query, None)
            if loan is None:
                return

            if is_reusable and query.stop_reason is None:
                self._idle.append(_IdleProcess(loan.process, time.monotonic()))
            else:
                loan.process.close()

    def stop(self, query: RemoteQuery, reason: SqlError) -> None:
        """Kill the process of ``query``, and make the query fail with ``reason``."""
        with self._lock:
            self._stop(query, reason)

    def reserve_batch(self, query: RemoteQuery, size_bytes: int) -> None:
        """Count a result batch that ``query`` is about to receive toward the memory limit."""
        with self._lock:
            self._loans[query].batch_bytes = _ENCODING_COPIES * size_bytes
        if size_bytes >= _LARGE_BATCH_BYTES:
            self._enforce_memory_limit()

    def explain_exit(self, query: RemoteQuery) -> SqlError:
        """Return the error for a query whose channel has closed, and log an unexpected exit."""
        with self._lock:
            loan = self._loans[query]

        # This does not wait if the process has been killed or its template has exited.
        code = loan.process.read_report()
        if query.stop_reason is not None:
            return query.stop_reason
        if code == ExitCode.OUT_OF_MEMORY:
            return out_of_memory(self._memory_limit_mb)

        cause = "exited together with its template process" if code is None else describe_exit(code)
        _log.error("engine_process_exited", pid=loan.process.pid, cause=cause, query_bytes=loan.growth_bytes)

        is_near_limit = loan.growth_bytes >= _NEAR_LIMIT_FRACTION * (self._memory_limit_mb << 20)
        if is_near_limit and code is not None and -code in _ALLOCATION_SIGNALS:
            return out_of_memory(self._memory_limit_mb)
        return SqlError(f"The query failed because its engine process {cause}. Retrying is safe")

    def _take_idle(self) -> EngineProcess | None:
        while self._idle:
            process = self._idle.pop().process
            if not process.has_exited:
                return process
            _log.warning("idle_engine_process_exited", pid=process.pid)
            process.close()
        return None

    def _close_idle(self, count: int) -> None:
        """Close the ``count`` processes that have been idle for longest."""
        for idle in self._idle[:count]:
            idle.process.close()
        del self._idle[:count]

    def _stop(self, query: RemoteQuery, reason: SqlError) -> None:
        if query.stop_reason is None:
            query.stop_reason = reason
        if query in self._loans:
            self._loans[query].process.kill()

    def _enforce_memory_limit(self) -> None:
        """Stop the largest query if all queries together exceed the limit."""
        # The event loop needs the lock too, so measure without it.
        with self._lock:
            loans = list(self._loans.values())
        for loan in loans:
            loan.sample()

        with self._lock:
            # A stopped query does not count, because its memory is about to be freed.
            sizes = {
                query: loan.growth_bytes + loan.batch_bytes
                for query, loan in self._loans.items()
                if query.stop_reason is None
            }
            if sum(sizes.values()) > self._memory_limit_mb << 20:
                largest = max(sizes, key=sizes.__getitem__)
                self._stop(largest, out_of_memory(self._memory_limit_mb))

    def _run_monitor(self) -> None:
        guard = JobGuard("engine monitor")
        maintained_at_s = 0.0
        while not self._is_closed:
            self._needs_sampling.wait(_MAINTENANCE_INTERVAL_S)
            time.sleep(_SAMPLE_INTERVAL_S)

            with guard:
                self._enforce_memory_limit()
                with self._lock:
                    if not self._loans and not self._is_closed:
                        self._needs_sampling.clear()

                if time.monotonic() - maintained_at_s >= _MAINTENANCE_INTERVAL_S:
                    maintained_at_s = time.monotonic()
                    self._maintain()

    def _maintain(self) -> None:
        """Close the processes that are no longer needed, and measure the others."""
        with self._lock:
            expired_s = time.monotonic() - _IDLE_TIMEOUT_S
            self._close_idle(sum(idle.since_s < expired_s for idle in self._idle[:-1]))
            pids = [idle.process.pid for idle in self._idle]
            pids += [loan.process.pid for loan in self._loans.values()]

        self.resident_bytes = measure_children_bytes(os.getpid(), [self._template.pid, *pids])


class RemoteQuery:
    """An `EngineQuery` in an engine process. The thread that reads its batches also performs its scans.

    Attributes:
        stop_reason: The error with which the pool has stopped the query, if it has.
    """

    def __init__(self, pool: EnginePool, sql: str, sources: Sources, parameters: Parameters) -> None:
        self._pool = pool
        self._sql = sql
        self._sources = sources
        self._parameters = dict(parameters)
        self._streams: dict[str, StreamedTable] = {}
        self._scans: dict[int, Iterator[pa.RecordBatch]] = {}
        self.stop_reason: SqlError | None = None

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Execute the query, and yield the batches of its result.

        Raises:
            SqlError: If the query or one of its scans fails, or if it is canceled.
        """
        try:
            yield from self._converse(self._connect())
        except ChannelClosed:
            raise self._pool.explain_exit(self) from None

    def cancel(self) -> None:
        self._pool.stop(self, Interrupted())

    def close(self) -> None:
        # A query that has reached its end has already returned its process.
        self._pool.release(self, is_reusable=False)
        self._scans.clear()
        # The error's traceback refers to this object, and its frames can hold snapshots of the store.
        if self.stop_reason is not None:
            self.stop_reason = Interrupted()

    def _connect(self) -> Channel:
        try:
            return self._pool.acquire(self).channel
        except OSError as error:
            _log.error("engine_process_not_started", reason=str(error))
            raise SqlError(f"Cannot start an engine process: {error}. Retrying is safe") from None

    def _converse(self, channel: Channel) -> Iterator[pa.RecordBatch]:
        """Send the query, and then handle the messages of the engine process until `End`."""
        warnings = current_warnings() or Warnings()
        self._send_query(channel, warnings)

        while True:
            message, rows = channel.receive(self._on_result_size)
            match message:
                case ReadScan():
                    channel.send(Rows(), self._read_scan(message))
                case ReadDeferred(keys):
                    read_values = deferred_source.get()
                    channel.send(DeferredValues(read_values(keys)))
                case Result(new_warnings):
                    assert rows is not None
                    warnings.extend(*new_warnings)
                    yield from rows.to_batches()
                case End(new_warnings, failure, is_reusable):
                    warnings.extend(*new_warnings)
                    self._pool.release(self, is_reusable=is_reusable)
                    if failure is not None:
                        raise SqlError(failure.message, code=failure.code, state=failure.state)
                    return

    def _send_query(self, channel: Channel, warnings: Warnings) -> None:
        short_tables: dict[str, ShortTable] = {}
        tables: dict[str, pa.Table] = {}
        for name, source in shorten_sources(self._sources).items():
            if isinstance(source, ShortTable):
                short_tables[name] = source
            elif isinstance(source, pa.Table):
                tables[name] = source
            else:
                self._streams[name] = source

        schemas = {name: replace_views(stream.schema) for name, stream in self._streams.items()}
        channel.send(Start(self._sql, self._parameters, short_tables, list(tables), schemas, warnings))
        for table in tables.values():
            channel.send(Rows(), table)

    def _on_result_size(self, size_bytes: int) -> None:
        self._pool.reserve_batch(self, size_bytes)
        if self.stop_reason is not None:
            raise self.stop_reason

    def _read_scan(self, request: ReadScan) -> pa.RecordBatch | None:
        """Return the next batch of a scan, or None at its end."""
        for number in request.abandoned:
            self._scans.pop(number, None)

        if request.number not in self._scans:
            batches = self._streams[request.table].read_batches()
            self._scans[request.number] = chain.from_iterable(map(split_batch, batches))
        return next(self._scans[request.number], None)
