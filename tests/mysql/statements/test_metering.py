"""Tests that the SQL metrics count each statement once, by outcome, and do not alter its result."""

import json
from collections.abc import AsyncIterator

import pyarrow as pa
import pytest

from z4sql.mysql.errors import ReadOnly, SqlError, TimedOut
from z4sql.mysql.result import Ok, Result, ResultSet
from z4sql.mysql.statements.metering import Meter


class FixedResults:
    """A fake executor whose result is selected by the last word of the statement."""

    async def execute(self, sql: str) -> Result:
        match sql.rsplit(maxsplit=1)[-1]:
            case "refused":
                raise ReadOnly
            case "wrong":
                raise SqlError("no")
            case "ok":
                return Ok()
        return ResultSet((), self._rows(sql.rsplit(maxsplit=1)[-1]), scanned_rows=lambda: 9)

    async def _rows(self, mode: str) -> AsyncIterator[pa.RecordBatch]:
        yield pa.record_batch({"n": [1, 2, 3]})
        if mode == "late":
            raise TimedOut
        yield pa.record_batch({"n": [4]})


async def collect_metrics(meter: Meter, texts: list[str], *, stop_early: bool = False) -> dict[str, object]:
    for text in texts:
        try:
            result = await meter.counted(text, FixedResults().execute(text))
            if isinstance(result, ResultSet):
                async for _ in result.batches:
                    if stop_early:
                        await result.batches.aclose()  # type: ignore[attr-defined]
                        break
        except SqlError:
            continue
    found = meter.take()
    assert found is not None and meter.take() is None
    assert json.loads(json.dumps(found)) == {
        **found,
        "statements": [[*one] for one in found["statements"]],  # type: ignore[attr-defined]
        "took_ms": [[*one] for one in found["took_ms"]],  # type: ignore[attr-defined]
    }
    return found


@pytest.mark.parametrize(
    ("text", "verb", "outcome", "rows"),
    [
        ("SELECT all", "select", "ok", 4),
        ("  /* a */ sElEcT late", "select", "timeout", 3),
        ("INSERT refused", "other", "refused", 0),
        ("SHOW wrong", "show", "error", 0),
        ("SET ok", "set", "ok", 0),
        ("-- ok", "other", "ok", 0),
    ],
)
async def test_each_statement_is_counted_once(text: str, verb: str, outcome: str, rows: int) -> None:
    found = await collect_metrics(Meter(), [text, text])
    assert found["statements"] == [[verb, outcome, 2]]
    assert found["rows"] == 2 * rows
    assert found["scanned_rows"] == (18 if rows else 0)
    assert sum(count for _, count in found["took_ms"]) == 2  # type: ignore[attr-defined]


async def test_statement_counts_as_killed_when_the_client_stops_reading() -> None:
    found = await collect_metrics(Meter(), ["SELECT all"], stop_early=True)
    assert found["statements"] == [["select", "killed", 1]] and found["rows"] == 3
