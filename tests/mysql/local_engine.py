"""An engine that runs in the test's own process, for the tests that may start no process.

The product stops a query by killing its engine process. These classes interrupt DuckDB instead, which is
enough for the queries of the tests. ``tests/sql/engines`` tests the processes.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from dataclasses import replace
from queue import SimpleQueue

import duckdb
import pyarrow as pa

from z4sql.mysql import cancellation
from z4sql.mysql.engine.engine import Engine, RunningQuery
from z4sql.mysql.engine.interface import Parameters, Sources, StreamedTable, shorten_sources
from z4sql.mysql.engine.short_tables import ShortTable
from z4sql.mysql.errors import Interrupted
from z4sql.mysql.lowering.functions.deferred_values import deferred_source
from z4sql.mysql.lowering.functions.python_code import PythonCode
from z4sql.mysql.lowering.functions.session import sleep
from z4sql.mysql.values.warnings import Warnings, collect_warnings, current_warnings

_INTERRUPT_INTERVAL_S = 0.02
_current = threading.local()


class LocalEngine(Engine):
    """An `Engine` that is also a `QueryEngine`, because its queries can be canceled."""

    def run(self, sql: str, sources: Sources, parameters: Parameters | None = None) -> LocalQuery:
        return LocalQuery(self, sql, sources, parameters or {})

    def _create_function(self, code: PythonCode, name: str, *, volatile: bool) -> None:
        if code.call is sleep:
            code = replace(code, call=_sleep_until_canceled)
        super()._create_function(code, name, volatile=volatile)


def _sleep_until_canceled(seconds: float | None) -> int:
    if seconds is None or seconds < 0:
        return sleep(seconds)
    if _current.cancelled.wait(min(seconds, threading.TIMEOUT_MAX)):
        raise Interrupted
    return 0


class LocalQuery(RunningQuery):
    """A query that runs in a thread instead of a process, but only while its reader waits for a batch."""

    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments)
        self._cancelled = threading.Event()
        self._is_reading = False
        self._thread: threading.Thread | None = None
        self._is_wanted: SimpleQueue[bool] = SimpleQueue()
        self._produced: SimpleQueue[pa.RecordBatch | BaseException | None] = SimpleQueue()
        self._source_error: Exception | None = None
        """The error of a scan or of a deferred column, of which DuckDB would report only the text."""

    @contextmanager
    def record_source_error(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self._source_error = error
            raise

    def batches(self) -> Iterator[pa.RecordBatch]:
        self._sources = {
            name: source if isinstance(source, pa.Table | ShortTable) else _ObservedTable(source, self)
            for name, source in shorten_sources(self._sources).items()
        }
        if read_values := deferred_source.get(None):
            deferred_source.set(self.record_source_error()(read_values))

        while True:
            self._is_reading = True
            try:
                if self._cancelled.is_set():
                    raise Interrupted
                batch = self._produce_next()
            finally:
                self._is_reading = False

            if batch is None:
                return
            yield batch

    def _produce_next(self) -> pa.RecordBatch | None:
        if self._thread is None:
            arguments = (self._work, current_warnings() or Warnings(), cancellation._current.work)
            self._thread = threading.Thread(target=copy_context().run, args=arguments, daemon=True)
            self._thread.start()
        else:
            self._is_wanted.put(True)

        item = self._produced.get()
        if isinstance(item, BaseException):
            try:
                raise item
            finally:
                del item  # The traceback refers to this frame.
        return item

    def _work(self, warnings: Warnings, work: cancellation.ThreadWork | None) -> None:
        _current.cancelled = self._cancelled
        cancellation._current.work = work
        try:
            with collect_warnings(warnings):
                self.execute(self._hand_over)
        except BaseException as error:
            self._produced.put(error)
        else:
            self._produced.put(None)

    def _hand_over(self, batch: pa.RecordBatch) -> None:
        self._produced.put(batch)
        if not self._is_wanted.get():
            raise Interrupted

    def cancel(self) -> None:
        self._cancelled.set()
        self._interrupt()

    def _interrupt(self) -> None:
        """Interrupt DuckDB until it returns, because it discards an interrupt while a query starts."""
        if self._is_reading:
            with suppress(duckdb.ConnectionException):
                self._cursor.interrupt()
            threading.Timer(_INTERRUPT_INTERVAL_S, self._interrupt).start()

    def close(self) -> None:
        if self._thread is not None:
            self._cancelled.set()
            self._is_wanted.put(False)
            self._thread.join()
            self._produced = SimpleQueue()
        super().close()
        # These references are cycles, which would retain the snapshots of unfinished scans.
        self._sources = {}
        self._source_error = None

    def _translate_error(self, error: Exception) -> Exception:
        if self._cancelled.is_set():
            return Interrupted()
        return self._source_error or super()._translate_error(error)


class _ObservedTable:
    def __init__(self, table: StreamedTable, query: LocalQuery) -> None:
        self._table = table
        self._query = query
        self.schema = table.schema

    def read_batches(self) -> Iterator[pa.RecordBatch]:
        with self._query.record_source_error():
            yield from self._table.read_batches()
