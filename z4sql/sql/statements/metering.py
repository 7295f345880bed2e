"""Counts statements, their outcomes and their durations for the peer's metrics."""

from __future__ import annotations

import asyncio
import re
import time
from collections import Counter
from collections.abc import Awaitable
from typing import Final

import pyarrow as pa

from z4sql.sql.errors import Interrupted, ReadOnly, SqlError, TimedOut, Unbounded
from z4sql.sql.executor.result import Passing, Result, ResultSet

_FIRST_WORD: Final = re.compile(r"(?:\s+|/\*.{0,500}?\*/)*([a-zA-Z]{2,8})", re.DOTALL)
_WORDS: Final = frozenset({"select", "with", "show", "set", "explain", "describe", "use", "kill", "values"})


class Meter:
    """Counts statements by their first word and how they ended, how long they took, and rows.

    The peer shows these as metrics: it reads them, as they grow, from this process's standard output.
    """

    def __init__(self) -> None:
        self._statements: Counter[tuple[str, str]] = Counter()
        self._took_ms: Counter[float] = Counter()
        self._rows = 0
        self._scanned_rows = 0

    async def counted(self, sql: str, work: Awaitable[Result]) -> Result:
        """What ``work`` on the statement gives; it has ended when its rows have."""
        begun_s, rows = time.perf_counter(), 0
        result: Result | None = None

        def passed(batch: pa.RecordBatch) -> pa.RecordBatch:
            nonlocal rows
            rows += batch.num_rows
            return batch

        def ended(error: BaseException | None) -> None:
            scanned_rows = result.scanned_rows() if isinstance(result, ResultSet) else 0
            self.ended(sql, error, time.perf_counter() - begun_s, rows, scanned_rows)

        try:
            result = await work
        except BaseException as error:
            ended(error)
            raise
        if isinstance(result, ResultSet):
            result.batches = Passing(result.batches, passed, ended)
        else:
            ended(None)
        return result

    def ended(self, sql: str, error: BaseException | None, took_s: float, rows: int, scanned: int) -> None:
        """A statement ended, which read ``scanned`` rows."""
        found = _FIRST_WORD.match(sql)
        word = found[1].lower() if found else ""
        self._statements[word if word in _WORDS else "other", _outcome(error)] += 1
        self._rows += rows
        self._scanned_rows += scanned
        # Two digits: the report stays short, however much was asked.
        self._took_ms[float(f"{took_s * 1e3:.2g}")] += 1

    def take(self) -> dict[str, object] | None:
        """What was counted since it was last taken; None when nothing was.

        As JSON has it: ``statements`` (verb, outcome, count), ``took_ms`` (time to two digits, count),
        ``rows`` and ``scanned_rows``.
        """
        if not self._statements:
            return None
        taken: dict[str, object] = {
            "statements": [[*key, count] for key, count in self._statements.items()],
            "took_ms": [*self._took_ms.items()],
            "rows": self._rows,
            "scanned_rows": self._scanned_rows,
        }
        self._statements, self._took_ms, self._rows, self._scanned_rows = Counter(), Counter(), 0, 0
        return taken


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
