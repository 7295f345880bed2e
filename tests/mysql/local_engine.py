"""An engine that runs in the test's own process, for the tests that may start no process.

The product stops a query by killing its engine process. These classes interrupt DuckDB instead, which is
enough for the queries of the tests. ``tests/sql/engines`` tests the processes.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

import duckdb
import pyarrow as pa

from z4sql.mysql.engine.engine import Engine, RunningQuery
from z4sql.mysql.engine.interface import Sources, StreamedTable
from z4sql.mysql.errors import Interrupted
from z4sql.mysql.lowering.functions.deferred_values import deferred_source
from z4sql.mysql.lowering.functions.python_code import PythonCode
from z4sql.mysql.lowering.functions.session import sleep

_INTERRUPT_INTERVAL_S = 0.02
_current = threading.local()


class LocalEngine(Engine):
    """An `Engine` that is also a `QueryEngine`, because its queries can be canceled."""

    def run(self, sql: str, sources: Sources, *, has_long_rows: bool = False) -> LocalQuery:
        running = super().run(sql, sources, has_long_rows=has_long_rows)
        return LocalQuery(running._cursor, sql, sources, self._memory_limit_mb, running._read_rows)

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
    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments)
        self._cancelled = threading.Event()
        self._is_reading = False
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
            name: source if isinstance(source, pa.Table) else _ObservedTable(source, self)
            for name, source in self._sources.items()
        }
        if read_values := deferred_source.get(None):
            deferred_source.set(self.record_source_error()(read_values))

        batches = super().batches()
        while True:
            self._is_reading = True
            _current.cancelled = self._cancelled
            try:
                if self._cancelled.is_set():
                    raise Interrupted
                batch = next(batches, None)
            finally:
                self._is_reading = False

            if batch is None:
                return
            yield batch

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
