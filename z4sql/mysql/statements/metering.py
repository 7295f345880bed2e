"""Counts statements, their outcomes and their durations."""

import asyncio
import re
import time
from collections import Counter
from collections.abc import Awaitable
from typing import Final

import pyarrow as pa

from z4sql.mysql.errors import Interrupted, ReadOnly, SqlError, TimedOut, Unbounded
from z4sql.mysql.result import ObservedBatches, Result, ResultSet

_FIRST_WORD: Final = re.compile(r"(?>\s+|/\*.{0,500}?\*/)*([a-zA-Z]{2,8})", re.DOTALL)
_WORDS: Final = frozenset({"select", "with", "show", "set", "explain", "describe", "use", "kill", "values"})


class Meter:
    """A collector of statement metrics: counts by first keyword and outcome, durations and row counts.

    The application collects the counts with `take`.
    """

    def __init__(self) -> None:
        self._statements: Counter[tuple[str, str]] = Counter()
        self._durations_ms: Counter[float] = Counter()
        self._rows = 0
        self._scanned_rows = 0

    async def counted(self, sql: str, work: Awaitable[Result]) -> Result:
        """Await `work`, which executes the statement `sql`, record its metrics and return its result.

        A statement that returns rows is recorded when its last batch has been consumed or its stream fails.
        """
        started_s = time.perf_counter()
        rows = 0
        result: Result | None = None

        def on_batch(batch: pa.RecordBatch) -> pa.RecordBatch:
            nonlocal rows
            rows += batch.num_rows
            return batch

        def on_end(error: BaseException | None) -> None:
            scanned_rows = result.scanned_rows() if isinstance(result, ResultSet) else 0
            self._record(sql, error, time.perf_counter() - started_s, rows, scanned_rows)

        try:
            result = await work
        except BaseException as error:
            on_end(error)
            raise

        if isinstance(result, ResultSet):
            result.batches = ObservedBatches(result.batches, on_batch, on_end)
        else:
            on_end(None)
        return result

    def _record(self, sql: str, error: BaseException | None, took_s: float, rows: int, scanned: int) -> None:
        """Record a finished statement.

        Args:
            error: The exception that terminated the statement, or None if it succeeded.
            took_s: Its duration, in seconds.
            rows: The number of rows that it returned.
            scanned: The number of rows that it scanned.
        """
        found = _FIRST_WORD.match(sql)
        first_word = found[1].lower() if found else ""
        verb = first_word if first_word in _WORDS else "other"
        self._statements[verb, _outcome(error)] += 1
        self._rows += rows
        self._scanned_rows += scanned

        # Round to two significant digits, so that the report stays small however many statements ran.
        self._durations_ms[float(f"{took_s * 1e3:.2g}")] += 1

    def take(self) -> dict[str, object] | None:
        """Return the metrics recorded since the previous call and reset them.

        Returns:
            None if no statement was recorded. Otherwise a JSON-serializable dictionary with the keys
            ``statements`` (a list of verb, outcome and count), ``took_ms`` (a list of duration, rounded to
            two significant digits, and count), ``rows`` and ``scanned_rows``.
        """
        if not self._statements:
            return None

        metrics: dict[str, object] = {
            "statements": [[verb, outcome, count] for (verb, outcome), count in self._statements.items()],
            "took_ms": list(self._durations_ms.items()),
            "rows": self._rows,
            "scanned_rows": self._scanned_rows,
        }

        self._statements = Counter()
        self._durations_ms = Counter()
        self._rows = 0
        self._scanned_rows = 0
        return metrics


def _outcome(error: BaseException | None) -> str:
    match error:
        case None:
            return "ok"
        case TimedOut():
            return "timeout"
        case Interrupted() | asyncio.CancelledError() | GeneratorExit():
            return "killed"
        case ReadOnly() | Unbounded():
            return "refused"
        case SqlError():
            return "error"
        case _:
            return "failed"
