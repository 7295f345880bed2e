"""The program of an engine process, which runs one query at a time and requests the rows of its tables."""

import gc
import os
import resource
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final, NoReturn

import duckdb
import pyarrow as pa

from raftcore import require
from z4sql.mysql.engine.engine import Engine
from z4sql.mysql.engine.interface import StreamedTable
from z4sql.mysql.engine.short_tables import ShortTable
from z4sql.mysql.errors import LimitExceeded, SqlError
from z4sql.mysql.lowering.functions.deferred_values import deferred_source
from z4sql.mysql.result import split_batch
from z4sql.mysql.values.warnings import collect_warnings
from z4sql.runtime.memory import limit_data_growth, measure_private_bytes
from z4sql.runtime.tuning import exit_with_parent
from z4sql.sql.engines.channel import (
    Channel,
    ChannelClosed,
    DeferredValues,
    End,
    Failure,
    Message,
    NewWarnings,
    ReadDeferred,
    ReadScan,
    Ready,
    Result,
    Start,
)
from z4sql.sql.engines.lifecycle import ExitCode, exit_on_error

_MAX_RETAINED_BYTES: Final = 32 << 20
"""The growth beyond which a process is not reused, so that all of its memory is returned to the kernel."""
_RESERVED_BYTES: Final = 32 << 20
"""The address space that stacks and allocators may reserve without using it."""
_CHECK_INTERVAL_S: Final = 0.05
_MAX_OOM_SCORE: Final = 1000
_UNSAFE_CODES: Final = (SqlError.code, LimitExceeded.code)
"""The errors after which a process is not reused, because DuckDB or an allocation has failed in it."""


def prepare_fork(memory_limit_mb: int) -> Callable[[socket.socket], NoReturn]:
    """Initialize an engine in the template, and return the program of its forked processes."""
    return partial(_run_forked, _create_engine(memory_limit_mb), memory_limit_mb, os.getpid())


def _run_forked(engine: Engine, memory_limit_mb: int, parent_pid: int, connection: socket.socket) -> NoReturn:
    exit_with_parent(signal.SIGKILL)
    if os.getppid() != parent_pid:  # The template exited before that request.
        os._exit(ExitCode.NORMAL)

    _serve(Channel(connection), engine, memory_limit_mb, measure_private_bytes)


def run_spawned(connection: socket.socket, memory_limit_mb: int, *, parent_pid: int) -> NoReturn:
    """Serve queries in a new interpreter. This relies on no feature of Linux."""
    engine = _create_engine(memory_limit_mb)

    max_bytes = _measure_peak_bytes() + (memory_limit_mb << 20)
    threading.Thread(target=_watch_process, args=(parent_pid, max_bytes), daemon=True).start()
    _serve(Channel(connection), engine, memory_limit_mb, _measure_peak_bytes)


def _watch_process(parent_pid: int, max_bytes: int) -> NoReturn:
    """Exit when the parent has exited, or when this process has exceeded its memory limit."""
    while os.getppid() == parent_pid:
        if _measure_peak_bytes() > max_bytes:
            os._exit(ExitCode.OUT_OF_MEMORY)
        time.sleep(_CHECK_INTERVAL_S)
    os._exit(ExitCode.NORMAL)


def _measure_peak_bytes() -> int:
    """Return the largest resident size that this process has had."""
    unit_bytes = 1 if sys.platform == "darwin" else 1_024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes


def _create_engine(memory_limit_mb: int) -> Engine:
    engine = Engine(memory_limit_mb)

    # The first query imports and initializes parts of Arrow and DuckDB, which forked processes can share.
    with closing(engine.run("select * from one", {"one": pa.table({"one": [1]})})) as first:
        first.execute(lambda _: None)

    # `duckdb.sqltype` has opened the default connection, which has threads and no restrictions.
    duckdb.default_connection().close()
    # A garbage collection would write to every object, and so copy the shared memory.
    gc.freeze()
    return engine


def _serve(
    channel: Channel, engine: Engine, memory_limit_mb: int, measure_bytes: Callable[[], int]
) -> NoReturn:
    """Run queries until the SQL process closes the channel."""
    # The pool samples the memory of its processes. The kernel's limit stops allocations that outrun it.
    limit_data_growth((memory_limit_mb << 20) + _MAX_RETAINED_BYTES + _RESERVED_BYTES)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(str(_MAX_OOM_SCORE))
    max_reusable_bytes = measure_bytes() + _MAX_RETAINED_BYTES

    with suppress(ChannelClosed):
        channel.send(Ready())
        while True:
            warnings, failure = _Query(channel).run(engine)

            is_intact = failure is None or failure.code not in _UNSAFE_CODES
            is_reusable = is_intact and measure_bytes() <= max_reusable_bytes
            channel.send(End(warnings, failure, is_reusable))
    os._exit(ExitCode.NORMAL)


class _Query:
    """The engine process's side of a `pool.RemoteQuery`. Creating it waits for the next query."""

    def __init__(self, channel: Channel) -> None:
        start, _ = channel.receive()
        assert isinstance(start, Start)
        self._channel = channel
        self._start = start
        self._warnings = start.warnings
        self._reported_conditions = len(start.warnings.conditions)
        self._reported_total = start.warnings.count
        self._scan_numbers = count()
        self._abandoned_scans: list[int] = []

    def run(self, engine: Engine) -> tuple[NewWarnings, Failure | None]:
        """Send the query's result, and return its remaining warnings and its error."""
        sources: dict[str, pa.Table | StreamedTable | ShortTable] = dict(self._start.short_tables)
        for name in self._start.tables:
            _, sources[name] = self._channel.receive()
        for name, schema in self._start.streams.items():
            sources[name] = _RemoteTable(self, name, schema)

        # The tables and settings of a query belong to its cursor, so closing it hides them from later ones.
        # A cursor that is retained for its plan has no table, and runs only the same statement again.
        running = engine.run(self._start.sql, sources, self._start.parameters)
        token = deferred_source.set(self._read_deferred)
        failure = None
        try:
            with closing(running), collect_warnings(self._warnings):
                running.execute(self._send_result)
        except SqlError as error:
            failure = Failure(error.message, error.code, error.state)
        deferred_source.reset(token)
        return self._take_warnings(), failure

    def scan(self, table: str) -> Iterator[pa.RecordBatch]:
        """Yield the batches of a new scan in the SQL process."""
        number = next(self._scan_numbers)
        try:
            while True:
                abandoned = self._abandoned_scans
                self._abandoned_scans = []
                _, rows = self._call(ReadScan(number, table, abandoned))
                if rows is None:
                    return
                yield from rows.to_batches()
        finally:
            self._abandoned_scans.append(number)

    def _read_deferred(self, keys: Sequence[str | None]) -> list[str | None]:
        response, _ = self._call(ReadDeferred(keys))
        assert isinstance(response, DeferredValues)
        return response.values

    def _send_result(self, batch: pa.RecordBatch) -> None:
        with _using_channel():
            for part in split_batch(batch):
                self._channel.send(Result(self._take_warnings()), part)

    def _call(self, request: Message) -> tuple[Message, pa.Table | None]:
        """Send a request from inside DuckDB, and return the response."""
        with _using_channel():
            self._channel.send(request)
            return self._channel.receive()

    def _take_warnings(self) -> NewWarnings:
        conditions = self._warnings.conditions[self._reported_conditions :]
        total = self._warnings.count - self._reported_total
        self._reported_conditions += len(conditions)
        self._reported_total += total
        return NewWarnings(conditions, total)


@contextmanager
def _using_channel() -> Iterator[None]:
    """Exit if the block fails. DuckDB would report an error of the query, but the channel is unusable."""
    with exit_on_error():
        require(threading.current_thread() is threading.main_thread(), "the channel has no lock")
        try:
            yield
        except ChannelClosed:
            os._exit(ExitCode.NORMAL)


class _RemoteTable:
    """A `StreamedTable` that the SQL process scans."""

    def __init__(self, query: _Query, name: str, schema: pa.Schema) -> None:
        self._query = query
        self._name = name
        self.schema = schema

    def read_batches(self) -> Iterator[pa.RecordBatch]:
        return self._query.scan(self._name)
