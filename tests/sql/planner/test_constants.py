"""Tests that the planned result equals a full scan for every way of writing a bound.

This covers functions of constants, both operand orders, numbers, variables and prepared parameters, in
several session time zones. An invalid timestamp is error 1525. The tasks are scheduled around the hour that
repeats in Berlin when daylight saving time ends.
"""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import cache
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.samples import examples
from tests.sql.planner.time_functions import times
from tests.sql.planner.world import NAMES, PlannerWorld
from tests.sql.planner_tables import us
from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import InvalidTemporal, SqlError, Unbounded
from z4sql.mysql.parser.tokens import read_statement
from z4sql.mysql.statements.prepared import bind, find_limit_placeholders, placeholders

NIGHT = "2022-10-30 00:00:00"
NOW_US = us("2022-10-30 03:30:00")
ZONES: tuple[tzinfo, ...] = (
    UTC,
    ZoneInfo("Europe/Berlin"),
    ZoneInfo("America/New_York"),
    ZoneInfo("Asia/Dubai"),
    timezone(timedelta(hours=5, minutes=45)),
    timezone(timedelta(hours=-2)),
)
MIRRORED = {"<": ">", "<=": ">=", ">": "<", ">=": "<=", "=": "="}
BAD_TIMESTAMPS = ("2022-02-30", "garbage", "", "2022-10-30 24:00:00", "2022-13-01", "yesterday")


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PlannerWorld]:
    created = PlannerWorld(tmp_path_factory.mktemp("constants"), us(NIGHT))
    yield created
    created.close()


@cache
def clocks() -> st.SearchStrategy[datetime]:
    """Return a Hypothesis strategy for local times that are near the tasks' due times in any time zone.

    Many of the generated times are exactly equal to a task's due time.
    """
    return st.builds(
        lambda minutes, micros: (
            datetime.fromisoformat(NIGHT) + timedelta(minutes=30 * minutes, microseconds=micros)
        ),
        st.integers(-30, 30),
        st.sampled_from([0, 0, 1, -1, 500_000]),
    )


@cache
def constants() -> st.SearchStrategy[str]:
    """Return a strategy for timestamp constants in many different notations."""
    forms = (
        "'{0}'",
        "TIMESTAMP '{0}'",
        "TIMESTAMP('{0}')",
        "CAST('{0}' AS DATETIME(6))",
        "CAST('{0}' AS DATETIME)",
        "CONCAT('{1}', ' ', '{2}')",
        "('{0}' + INTERVAL 90 MINUTE)",
        "DATE_SUB('{0}', INTERVAL 1 HOUR)",
        "(TIMESTAMP '{0}' - INTERVAL 1 DAY)",
        "DATE('{0}')",
        "'{1}'",
        "DATE '{1}'",
        "{3}",
        "{4}",
        "STR_TO_DATE('{0}', '%Y-%m-%d %H:%i:%s.%f')",
        "FROM_UNIXTIME({5})",
        "IF(1 = 1, TIMESTAMP '{0}', NULL)",
        "COALESCE(NULL, CAST('{0}' AS DATETIME(6)))",
        "LAST_DAY('{0}')",
        "CONVERT_TZ('{0}', '+00:00', '+01:00')",
        "GREATEST(TIMESTAMP '{0}', TIMESTAMP '2022-10-30 01:00:00')",
        "@moment",
    )

    def written(form: str, clock: datetime) -> str:
        text = f"{clock:%Y-%m-%d %H:%M:%S.%f}"
        seconds = int(clock.replace(tzinfo=UTC).timestamp())
        return form.format(text, text[:10], text[11:], f"{clock:%Y%m%d%H%M%S}", f"{clock:%Y%m%d}", seconds)

    others = st.sampled_from(
        ["NOW()", "NOW() - INTERVAL 3 HOUR", "CURDATE()", "UTC_TIMESTAMP(6)", "NULL", "0", "5"]
    )
    return st.one_of(st.builds(written, st.sampled_from(forms), clocks()), others)


@cache
def moment_conditions() -> st.SearchStrategy[str]:
    operators = st.sampled_from(sorted(MIRRORED))
    shifted = st.sampled_from(
        ["deliver_at + INTERVAL 1 HOUR", "deliver_at - INTERVAL 30 MINUTE", "DATE(deliver_at)"]
    )
    texts = clocks().map(str)
    return st.one_of(
        st.builds(lambda o, c: f"deliver_at {o} {c}", operators, constants()),
        st.builds(lambda o, c: f"{c} {MIRRORED[o]} deliver_at", operators, constants()),
        st.builds(lambda low, high: f"deliver_at BETWEEN {low} AND {high}", constants(), constants()),
        st.builds(lambda one, two: f"deliver_at IN ({one}, {two})", constants(), constants()),
        st.builds(lambda o, c: f"NOT (deliver_at {o} {c})", operators, constants()),
        st.builds(lambda s, o, c: f"{s} {o} {c}", shifted, operators, constants()),
        st.builds(lambda f, o, c: f"{f} {o} {c}", times("deliver_at", texts), operators, constants()),
        st.builds(lambda clock, n: f"deliver_at LIKE '{str(clock)[:n]}%'", clocks(), st.integers(7, 19)),
        st.builds(
            lambda o, clock: f"UNIX_TIMESTAMP(deliver_at) {o} {int(clock.replace(tzinfo=UTC).timestamp())}",
            operators,
            clocks(),
        ),
        st.builds(
            lambda one, two: f"({one} OR {two})",
            st.builds(lambda c: f"deliver_at < {c}", constants()),
            st.builds(lambda c: f"deliver_at = {c}", constants()),
        ),
    )


@cache
def name_conditions() -> st.SearchStrategy[str]:
    names = st.sampled_from(NAMES)
    forms = (
        "namespace = '{0}'",
        "'{0}' = namespace",
        "namespace IN ('{0}', '{1}')",
        "namespace <=> '{0}'",
        "namespace = CONCAT('{0}', '')",
        "(namespace = '{0}' OR namespace = '{1}')",
        "namespace LIKE '{0}'",
        "namespace = @name",
        "namespace = LOWER(UPPER('{0}'))",
        "queue = '{0}'",
        "NOT (namespace <> '{0}')",
        "namespace BETWEEN '{0}' AND '{0}'",
    )
    return st.builds(lambda form, one, two: form.format(one, two), st.sampled_from(forms), names, names)


@st.composite
def questions(draw: st.DrawFn) -> tuple[str, StatementContext]:
    parts = [draw(name_conditions()), draw(moment_conditions()), draw(moment_conditions())]
    where = " AND ".join(draw(st.permutations(parts)))
    sql = draw(
        st.sampled_from(
            [
                f"SELECT id, deliver_at FROM tasks WHERE {where}",
                f"SELECT COUNT(*), MIN(deliver_at), MAX(deliver_at) FROM tasks WHERE {where}",
                f"SELECT id FROM tasks WHERE {where} ORDER BY deliver_at, id LIMIT 4",
                f"SELECT HOUR(deliver_at) AS h, COUNT(*) FROM tasks WHERE {where} GROUP BY h",
            ]
        )
    )
    variables = {"name": draw(st.sampled_from(NAMES)), "moment": f"{draw(clocks()):%Y-%m-%d %H:%M:%S.%f}"}
    return sql, StatementContext(NOW_US, draw(st.sampled_from(ZONES)), user_variables=variables)


def outcome(
    world: PlannerWorld, sql: str, context: StatementContext, *, planned: bool
) -> list[tuple[object, ...]] | int:
    """Run ``sql`` and return its rows in a deterministic order, or the error code."""
    try:
        rows = world.rows(sql, planned=planned, context=context)
    except Unbounded:
        raise
    except SqlError as error:
        return error.code
    return rows if "ORDER BY" in sql else sorted(rows, key=repr)


@pytest.mark.slow
@pytest.mark.randomized
def test_every_notation_of_a_bound_matches_a_full_scan(world: PlannerWorld) -> None:
    results = []

    @examples(60)
    @given(questions())
    def compare(requested: tuple[str, StatementContext]) -> None:
        sql, context = requested
        try:
            results.append(found := outcome(world, sql, context, planned=True))
        except Unbounded:
            return
        assert found == outcome(world, sql, context, planned=False)

    compare()
    assert any(isinstance(rows, list) and len(rows) > 1 for rows in results), "only errors and empty results"


@pytest.mark.slow
@examples(60)
@given(
    st.sampled_from(NAMES),
    clocks(),
    clocks(),
    st.sampled_from(ZONES),
    st.sampled_from(["<", ">=", "BETWEEN"]),
)
def test_bound_parameters_behave_like_literals(  # noqa: PLR0917 - the parts of a statement
    world: PlannerWorld, name: str, one: datetime, other: datetime, zone: tzinfo, operator: str
) -> None:
    condition = "BETWEEN ? AND ?" if operator == "BETWEEN" else f"{operator} ? AND deliver_at <> ?"
    text = (
        f"SELECT id FROM tasks WHERE deliver_at > '2022-10-01' AND namespace = ? AND deliver_at {condition}"
    )
    source = read_statement(text)
    bound = bind(source.text, placeholders(source), (name, one, other), find_limit_placeholders(source))
    written = text.replace("?", f"'{name}'", 1).replace("?", f"'{one}'", 1).replace("?", f"'{other}'", 1)
    context = StatementContext(NOW_US, zone)
    found = sorted(world.rows(bound, planned=True, context=context))
    assert found == sorted(world.rows(written, planned=False, context=context)), (bound, zone)


@pytest.mark.parametrize("bad", BAD_TIMESTAMPS)
@pytest.mark.parametrize(
    "form",
    [
        "deliver_at > '{0}'",
        "'{0}' <= deliver_at",
        "deliver_at BETWEEN '{0}' AND '2022-11-01'",
        "deliver_at = '{0}'",
    ],
)
def test_invalid_timestamp_constant_is_an_error_not_an_empty_result(
    world: PlannerWorld, bad: str, form: str
) -> None:
    where = f"namespace = 'a' AND deliver_at > '2022-10-01' AND {form.format(bad)}"
    with pytest.raises(InvalidTemporal):
        world.rows(f"SELECT id FROM tasks WHERE {where}", planned=True)
