"""Tests that very long lists and deeply nested conversions either work or report which limit they exceed."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import patch
from zoneinfo import ZoneInfo

import pytest

from tests.sql.tool_results import create_front, drain, filled_machine
from z4sql.mysql.binder.bind import bind
from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import SqlError
from z4sql.mysql.lowering.statement import lower
from z4sql.mysql.parser.grammar import parse
from z4sql.mysql.statements.frontend import Front
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.sql.executor.constants import Evaluation
from z4sql.sql.executor.task_lowering import TaskLowering

BOUND = "namespace = 'other' AND deliver_at >= '2022-04-16' AND deliver_at < '2022-04-17'"
ZONES = ("Europe/Berlin", "Asia/Tokyo", "America/New_York", "Australia/Sydney")
CHAIN = 9


@pytest.fixture
async def front(tmp_path: Path) -> AsyncIterator[Front]:
    with filled_machine(tmp_path) as machine:
        async with create_front(machine) as opened:
            yield opened


async def rows(front: Front, sql: str) -> list[list[str | int | None]]:
    found = await drain(await front.execute(front.open_session(1, "root", "localhost", "z4", {}), sql))
    assert found is not None
    return found[1]


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("value", "inside"),
    [
        ("attempts", "0"),
        ("SECOND(deliver_at)", "0"),
    ],
)
@pytest.mark.scenario_after(1)
async def test_in_list_with_20000_values_is_evaluated(front: Front, value: str, inside: str) -> None:
    many = ", ".join(map(str, range(1_000, 21_000)))
    counted = f"SELECT COUNT(*) FROM tasks WHERE {BOUND} AND {value}"
    ((some,),) = await rows(front, f"{counted} IN ({many}, {inside})")
    ((all_others,),) = await rows(front, f"{counted} NOT IN ({many})")
    ((equal,),) = await rows(front, f"{counted} = {inside}")
    assert (some, all_others) == (equal, 24)
    assert equal


@pytest.mark.parametrize("value", ["DATE(deliver_at)", "deliver_at + INTERVAL 0 DAY"])
@pytest.mark.parametrize("member", ["20220416", "220416", "20220416010000", "'2022-04-16'", "20220499"])
async def test_long_list_of_dates_equals_separate_comparisons(front: Front, value: str, member: str) -> None:
    # Some of these numbers are dates, and the others are compared numerically.
    members = [*map(str, range(20220325, 20220345)), member]
    listed = f"{value} IN ({', '.join(members)})"
    separate = " OR ".join(f"{value} = {each}" for each in members)
    found = await rows(front, f"SELECT {listed}, {separate} FROM tasks WHERE {BOUND}")
    assert len(found) == 24
    assert all(by_list == by_comparisons for by_list, by_comparisons in found)


async def test_work_for_a_list_of_dates_does_not_grow_with_its_invalid_numbers(front: Front) -> None:
    numbers = ", ".join(map(str, range(20220416, 20221417)))
    counted = "SELECT COUNT(*) FROM tasks WHERE namespace = 'other' AND DATE(deliver_at)"
    with patch.object(
        Evaluation, "compile_period_test", autospec=True, side_effect=Evaluation.compile_period_test
    ) as search:
        ((count,),) = await rows(front, f"{counted} IN ({numbers})")
    assert [[count]] == await rows(front, f"{counted} BETWEEN '2022-04-16' AND '2022-12-31'")
    assert count

    # The planner searches for the possible times with one comparison for each end.
    (_, condition, _) = search.call_args.args
    assert len(list(condition.walk())) < 200


def test_list_of_dates_becomes_two_lookups_without_calls_of_python() -> None:
    numbers = ", ".join(map(str, range(20310101, 20310201)))
    bound = bind(parse(f"SELECT DATE(deliver_at) IN ({numbers}) FROM tasks"), Z4Catalog(), "z4")
    lowered = lower(bound, TaskLowering(StatementContext(0)))
    assert lowered.sql.count(" in (") == 2
    assert "my_" not in lowered.sql


async def test_a_list_with_null_is_true_or_unknown(front: Front) -> None:
    many = ", ".join(map(str, range(1, 20)))
    assert await rows(front, f"SELECT 5 IN ({many}, NULL), 0 IN ({many}, NULL), 0 NOT IN ({many})") == [
        [1, None, 1]
    ]
    assert await rows(front, f"SELECT '5x' IN ({many}), NULL IN ({many}), '0' IN ({many})") == [[1, None, 0]]


async def test_oversized_list_error_names_the_limit(front: Front) -> None:
    with pytest.raises(SqlError) as rejected:
        await rows(front, f"SELECT 1 IN ({', '.join(['1'] * 30_000)})")
    assert rejected.value.code == 3170
    assert "50000 tokens" in rejected.value.message


async def test_conversions_between_zones_may_be_nested(front: Front) -> None:
    """CONVERT_TZ calls can be nested, with each call converting from one time zone to the next."""
    sql, expected = "deliver_at", datetime(2022, 4, 16, 0, 0)
    for link in range(CHAIN):
        from_zone, to_zone = (ZONES[(link + step) % len(ZONES)] for step in (0, 1))
        sql = f"CONVERT_TZ({sql}, '{from_zone}', '{to_zone}')"
        expected = (
            expected.replace(tzinfo=ZoneInfo(from_zone)).astimezone(UTC).astimezone(ZoneInfo(to_zone))
        ).replace(tzinfo=None)
    ((displayed,),) = await rows(front, f"SELECT {sql} FROM tasks WHERE {BOUND} ORDER BY deliver_at LIMIT 1")
    assert str(displayed) == f"{expected:%Y-%m-%d %H:%M:%S}"


@pytest.mark.parametrize("zone", ["Asia/Tokyo", "Asia/Kolkata", "UTC", "Europe/Berlin", "America/Sao_Paulo"])
async def test_convert_tz_agrees_for_long_and_short_expressions(front: Front, zone: str) -> None:
    short = f"CONVERT_TZ(deliver_at, 'UTC', '{zone}')"
    long = f"CONVERT_TZ({'COALESCE(' * 20}deliver_at{', deliver_at)' * 20}, 'UTC', '{zone}')"
    back = f"CONVERT_TZ({long}, '{zone}', 'UTC') = deliver_at"
    found = await rows(front, f"SELECT {short} = {long}, {back} FROM tasks WHERE {BOUND}")
    assert found == [[1, 1]] * 24
