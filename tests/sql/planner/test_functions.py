"""Tests that the range for a condition on a function of deliver_at contains every matching time.

The engine serves as the oracle and evaluates about a thousand timestamps per query. They are taken from
around day, month, year and daylight saving boundaries, and from the entire range of valid task times.
"""

import random
from datetime import UTC, datetime, timedelta, tzinfo
from functools import cache
from zoneinfo import ZoneInfo

import pyarrow as pa
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from tests.mysql.local_engine import LocalEngine
from tests.samples import examples
from tests.sql.planner.time_functions import numbers, texts, times
from tests.sql.planner_tables import NOW_US, Tables, planned
from z4sql.mysql.binder.bind import bind
from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import SqlError, Unbounded
from z4sql.mysql.lowering.statement import lower
from z4sql.mysql.parser.grammar import parse
from z4sql.mysql.values.temporal import transitions
from z4sql.mysql.values.warnings import Warnings, collect_warnings
from z4sql.sql.executor.task_lowering import TaskLowering

SESSION_ZONES = (
    UTC,
    UTC,
    ZoneInfo("Europe/Berlin"),
    ZoneInfo("America/New_York"),
    ZoneInfo("Australia/Lord_Howe"),
)
HOUR_US = 3_600_000_000
DAY_US = 24 * HOUR_US
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def _instant(*parts: int) -> int:
    return (datetime(*parts, tzinfo=UTC) - EPOCH) // timedelta(microseconds=1)  # type: ignore[misc, arg-type]


@cache
def timestamps() -> list[int]:
    """Return the sorted sample timestamps from 1970 to 9999, in microseconds."""
    near = [_instant(year, month, 1) for year in (2021, 2022, 2023, 2024) for month in range(1, 13)]
    near += [_instant(2024, 2, 29), _instant(1970, 1, 1), _instant(3001, 1, 19), _instant(9999, 12, 31)]
    for zone in SESSION_ZONES[2:]:
        near += [at for at, _ in transitions(zone) if _instant(2021, 1, 1) < at < _instant(2025, 1, 1)]
    steps = [
        hours * HOUR_US for hours in (-72, -48, -25, -24, -11, -3, -2, -1, 0, 1, 2, 3, 5, 10, 24, 25, 48, 73)
    ]
    found = {at + step + tick for at in near for step in steps for tick in (0, 1, -1, 1_800_000_000)}
    found |= {_instant(2022, 1, 1) + day * DAY_US + 12 * HOUR_US for day in range(1100)}
    some = random.Random(1)  # noqa: S311 - reproducible
    found |= {some.randrange(0, _instant(2100, 1, 1)) for _ in range(300)}
    found |= {some.randrange(0, _instant(9999, 12, 31)) for _ in range(100)}
    return sorted(at for at in found if 0 <= at <= _instant(9999, 12, 31, 23, 59, 59))


@cache
def _engine() -> LocalEngine:
    return LocalEngine()


def evaluate_condition(select: str, at: list[int], zone: tzinfo) -> list[object]:
    """Run ``select`` over tasks with the delivery times ``at``, and return the first column.

    Each task's ``id`` is its index in ``at``.
    """
    lowered = lower(bind(parse(select), Tables(), "z4"), TaskLowering(StatementContext(NOW_US, zone)))
    table = pa.table(
        {
            "namespace": ["a"] * len(at),
            "id": [str(position) for position in range(len(at))],
            "deliver_at": pa.array(at, pa.timestamp("us")),
        }
    )
    with collect_warnings(Warnings()):
        running = _engine().run(lowered.sql, dict.fromkeys(lowered.sources, table))
        try:
            return [value for batch in running.batches() for value in batch.column(0).to_pylist()]
        finally:
            running.close()


MOMENTS = st.sampled_from(
    [
        "2022-03-27 02:30:00",
        "2022-10-30 02:30:00",
        "2023-01-01",
        "2024-02-29 23:59:59.999999",
        "2022-11-06 01:30",
    ]
)


@st.composite
def conditions(draw: st.DrawFn, zone: tzinfo) -> str:
    """Generate a comparison whose boundary is at one of the sample timestamps."""
    kind = draw(st.sampled_from([times, numbers, texts]))
    function = draw(kind("deliver_at", MOMENTS))
    some = [draw(st.sampled_from(timestamps())) for _ in range(2)]
    try:
        values = evaluate_condition(f"SELECT CAST({function} AS CHAR) FROM tasks", some, zone)
    except SqlError:
        values = []
    assume(values and None not in values)
    written = [f"'{value}'" if kind is not numbers else f"{value}" for value in values]
    operator = draw(st.sampled_from(["=", "=", "<", "<=", ">", ">=", "BETWEEN", "IN", "LIKE", "<=>"]))
    match operator:
        case "BETWEEN":
            return f"{function} BETWEEN {written[0]} AND {written[1]}"
        case "IN":
            return f"{function} IN ({written[0]}, {written[1]})"
        case "LIKE" if kind is not numbers:
            return f"{function} LIKE '{str(values[0])[: draw(st.integers(4, 16))]}%'"
        case "LIKE":
            return f"{written[0]} = {function}"
        case _:
            return f"{function} {operator} {written[0]}"


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("zone", dict.fromkeys(SESSION_ZONES), ids=str)
@examples(12)
@given(data=st.data())
def test_ranges_contain_every_timestamp_that_matches_the_condition(zone: tzinfo, data: st.DataObject) -> None:
    condition = data.draw(conditions(zone))
    other = data.draw(st.one_of(st.just(""), conditions(zone).map("AND {}".format)))
    where = f"{condition} {other}"
    at = timestamps()[data.draw(st.integers(0, 5)) :: 6]
    try:
        holds = evaluate_condition(f"SELECT id FROM tasks WHERE {where}", at, zone)
        query_plan, _ = planned(f"SELECT id FROM tasks WHERE namespace = 'a' AND {where}", zone=zone)
    except Unbounded:
        return
    except SqlError:
        assume(False)
        return
    (table,) = query_plan.references.values()
    left_out = [
        at[int(str(position))]
        for position in holds
        if not any(one.from_us <= at[int(str(position))] < one.to_us for one in table.ranges)
    ]
    assert not left_out, (where, [EPOCH + timedelta(microseconds=us) for us in left_out[:3]], table.ranges)
