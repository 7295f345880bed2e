"""Tests that a planned query returns the same result as a full scan.

Each query runs twice on the same store. The first run uses the plan. The second has no ranges, prefilters, ID
lookups, ordering or shortcuts, so the engine receives and filters all rows.
"""

from collections.abc import Iterator
from functools import cache

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.samples import examples
from tests.sql.planner.world import NAMES, PlannerWorld
from z4sql.mysql.errors import Unbounded

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PlannerWorld]:
    created = PlannerWorld(tmp_path_factory.mktemp("answers"))
    yield created
    created.close()


@cache
def timestamps() -> st.SearchStrategy[str]:
    return st.integers(-7, 7).map(
        lambda hours: f"'2022-04-{15 if hours < 0 else 16} {hours % 24:02}:00:00.00000{hours % 3}'"
    )


@cache
def atoms(alias: str) -> st.SearchStrategy[str]:
    names = st.sampled_from(NAMES)
    operators = st.sampled_from(["=", "<", "<=", ">", ">=", "<>"])
    values = st.sampled_from(["v0", "v1", "v1 ", "v2", ""])
    return st.one_of(
        st.builds(lambda name: f"{alias}.namespace = '{name}'", names),
        st.builds(lambda one, other: f"{alias}.queue IN ('{one}', '{other}')", names, names),
        st.builds(lambda operator, at: f"{alias}.deliver_at {operator} {at}", operators, timestamps()),
        st.builds(
            lambda low, high: f"{alias}.deliver_at BETWEEN {low} AND {high}", timestamps(), timestamps()
        ),
        st.builds(lambda value: f"JSON_EXTRACT({alias}.metadata, '$.k') = '{value}'", values),
        st.builds(lambda value: f"{alias}.metadata->>'$.k' = '{value}'", values),
        st.builds(lambda n: f"{alias}.metadata->>'$.n' IN ('{n}')", st.integers(-7, 7)),
        st.builds(lambda hour: f"HOUR({alias}.deliver_at) >= {hour}", st.integers(0, 23)),
        st.builds(lambda at: f"{alias}.id = '@{at}'", st.integers(0, 38)),
        st.sampled_from(["NULL", "1 = 1", f"{alias}.finished_at IS NULL", f"{alias}.last_error = 'x'"]),
        oddly_bounding(alias),
    )


@cache
def oddly_bounding(alias: str) -> st.SearchStrategy[str]:
    """Return a Hypothesis strategy for unusually written conditions that restrict the scan of table
    ``alias``.
    """
    forms = st.sampled_from(
        [
            "'{name}' = {x}.namespace",
            "{x}.namespace <=> '{name}'",
            "{x}.namespace LIKE '{name}'",
            "{x}.namespace LIKE '{name}%'",
            "{x}.namespace IN (SELECT name FROM namespaces WHERE name > '{name}')",
            "({x}.deliver_at < {at} OR {x}.deliver_at IS NULL)",
            "{x}.id IS NOT NULL",
            "({x}.namespace, {x}.deliver_at) = ('{name}', {at})",
            "({x}.namespace, {x}.deliver_at) IN (('{name}', {at}), ('b', {to}))",
            "({x}.namespace, {x}.deliver_at) >= ('{name}', {at})",
            "{at} < {x}.deliver_at",
            "{at} BETWEEN {x}.created_at AND {x}.deliver_at",
            "{x}.deliver_at NOT BETWEEN {at} AND {to}",
            "{x}.deliver_at <=> {at}",
            "{x}.deliver_at IN ({at}, {to}, NULL)",
            "DATE({x}.deliver_at) = DATE({at})",
            "CAST({x}.deliver_at AS DATETIME(6)) >= CAST({at} AS DATETIME(6))",
            "{x}.deliver_at >= TIMESTAMP({at}) - INTERVAL 1 HOUR",
            "{x}.deliver_at + INTERVAL 1 HOUR > {at}",
            "{x}.deliver_at > GREATEST({at}, {to})",
            "UNIX_TIMESTAMP({x}.deliver_at) < UNIX_TIMESTAMP({at})",
            "CASE WHEN {x}.deliver_at < {at} THEN 1 ELSE {x}.namespace = '{name}' END",
            "IF({x}.namespace = '{name}', {x}.deliver_at > {at}, {x}.deliver_at < {to})",
            "({x}.deliver_at > {at}) IS NOT TRUE",
            "({x}.deliver_at > {at} XOR {x}.namespace = '{name}')",
            "({x}.namespace = '{name}') = ({x}.deliver_at > {at})",
            "COALESCE({x}.deliver_at, {at}) > {to}",
            "{x}.deliver_at >= ALL (SELECT TIMESTAMP({at}))",
            "{x}.deliver_at IN (SELECT TIMESTAMP({at}) UNION SELECT TIMESTAMP({to}))",
            "{x}.namespace = CONCAT('{name}', '')",
            "{x}.namespace = (SELECT MIN(name) FROM namespaces)",
        ]
    )
    return st.builds(
        lambda form, name, at, to: form.format(x=alias, name=name, at=at, to=to),
        forms,
        st.sampled_from(NAMES),
        timestamps(),
        timestamps(),
    )


@cache
def predicates(alias: str) -> st.SearchStrategy[str]:
    return st.recursive(
        atoms(alias),
        lambda inner: st.one_of(
            st.builds(lambda one, other: f"({one} AND {other})", inner, inner),
            st.builds(lambda one, other: f"({one} OR {other})", inner, inner),
            st.builds(lambda one: f"NOT ({one})", inner),
        ),
        max_leaves=4,
    )


@cache
def bounded(alias: str) -> st.SearchStrategy[str]:
    """Return a strategy for predicates that the planner is likely to accept."""
    return st.builds(
        lambda name, operator, at, rest: (
            f"{alias}.namespace = '{name}' AND {alias}.deliver_at {operator} {at} AND {rest}"
        ),
        st.sampled_from(NAMES),
        st.sampled_from(["<", ">=", "<=", ">"]),
        timestamps(),
        predicates(alias),
    )


@st.composite
def queries(draw: st.DrawFn) -> str:
    x, y = draw(bounded("x")), draw(bounded("y"))
    on, where = draw(predicates("y")), draw(bounded("x") if draw(st.booleans()) else predicates("x"))
    order = draw(st.sampled_from(["deliver_at", "deliver_at, id"]))
    if draw(st.booleans()):
        order = order.replace(",", " DESC,") + " DESC"
    limit = draw(st.sampled_from(["LIMIT 3", "LIMIT 2 OFFSET 1", ""]))
    join = draw(st.sampled_from(["JOIN", "LEFT JOIN", "RIGHT JOIN"]))
    # Only the table itself has the alias `queue`. Derived tables do not.
    renamed = x.replace("queue", "namespace")
    pairs = f"SELECT x.id, y.id FROM tasks x {join} tasks y"
    shapes = [
        f"SELECT * FROM tasks x WHERE {x}",
        f"SELECT * FROM tasks x WHERE {where}",
        f"SELECT id FROM tasks x WHERE {x} ORDER BY {order} {limit}",
        f"SELECT COUNT(*), MIN(deliver_at), MAX(deliver_at) FROM tasks x WHERE {x}",
        f"SELECT COUNT(*), MAX(x.deliver_at) FROM tasks x WHERE {where}",
        "SELECT id, n FROM (SELECT id, namespace, deliver_at, metadata, metadata->>'$.n' AS n, finished_at, "
        f"last_error FROM tasks) x WHERE {renamed}",
        f"SELECT x.id FROM (SELECT * FROM tasks UNION ALL SELECT * FROM tasks) x WHERE {renamed}",
        f"WITH c AS (SELECT * FROM tasks x WHERE {x}) SELECT c.id, d.id FROM c JOIN c d USING (deliver_at)",
        f"{pairs} ON x.deliver_at = y.deliver_at AND {y} WHERE {x}",
        f"{pairs} USING (namespace, deliver_at) WHERE {where}",
        f"{pairs} ON x.namespace = y.namespace AND {on} WHERE {x} AND {y}",
        f"SELECT name, y.id FROM namespaces {join} tasks y ON name = y.namespace AND {y}",
        f"SELECT x.id FROM tasks x WHERE {x} AND EXISTS (SELECT 1 FROM tasks y WHERE "
        f"y.namespace = x.namespace AND y.deliver_at = x.deliver_at AND {on})",
        f"SELECT x.id FROM tasks x WHERE {x} AND x.id NOT IN (SELECT y.id FROM tasks y WHERE {y})",
        "SELECT x.id, (SELECT COUNT(*) FROM tasks y WHERE y.namespace = x.namespace "
        f"AND y.deliver_at = x.deliver_at AND {on}) FROM tasks x WHERE {x}",
        f"SELECT id FROM tasks x WHERE {x} UNION SELECT id FROM tasks y WHERE {y}",
        f"SELECT id FROM tasks x WHERE {x} EXCEPT SELECT id FROM tasks y WHERE {y}",
        f"SELECT id FROM tasks x WHERE {x} INTERSECT SELECT id FROM tasks y WHERE {on} AND {y}",
        f"SELECT x.id, l.id FROM tasks x, LATERAL (SELECT y.id FROM tasks y WHERE y.namespace = x.namespace "
        f"AND y.deliver_at = x.deliver_at AND {on}) l WHERE {x}",
        f"SELECT x.id FROM tasks x NATURAL JOIN (SELECT * FROM tasks y WHERE {y}) z WHERE {where}",
        f"SELECT namespace, COUNT(*) FROM tasks x WHERE {where} GROUP BY namespace HAVING COUNT(*) > 1",
        f"SELECT id FROM (SELECT * FROM tasks x WHERE {x} ORDER BY deliver_at, id LIMIT 3) x WHERE {renamed}",
        "SELECT id, ROW_NUMBER() OVER (PARTITION BY namespace ORDER BY deliver_at, id) FROM tasks x "
        f"WHERE {x}",
        f"SELECT x.id FROM tasks x WHERE {x} AND x.deliver_at >= ALL "
        f"(SELECT y.deliver_at FROM tasks y WHERE {y})",
        f"SELECT x.id FROM tasks x WHERE {x} AND (x.namespace, x.deliver_at) IN "
        f"(SELECT y.namespace, y.deliver_at FROM tasks y WHERE {y})",
        f"SELECT x.id FROM tasks x STRAIGHT_JOIN tasks y ON {on} WHERE {x} AND {y}",
        f"WITH c AS (SELECT * FROM tasks) SELECT x.id FROM c x JOIN c y ON {on} WHERE {x} AND {y}".replace(
            "queue", "namespace"
        ),
    ]
    near = draw(st.sampled_from(["INTERVAL 90 MINUTE", "INTERVAL 1 DAY", "INTERVAL 0 SECOND"]))
    shapes += [
        f"{pairs} ON y.namespace = x.namespace AND y.deliver_at BETWEEN x.deliver_at - {near} AND "
        f"x.deliver_at + {near} WHERE {x}",
        f"SELECT x.id, y.id FROM tasks y {join} tasks x ON y.namespace = x.namespace AND "
        f"DATE(y.deliver_at) = DATE(x.deliver_at) AND {on} WHERE {x}",
        f"SELECT x.id, y.id FROM tasks y, tasks x WHERE {x} AND y.namespace = x.namespace AND "
        f"TIMESTAMPDIFF(MINUTE, x.deliver_at, y.deliver_at) BETWEEN 0 AND 60 AND {on}",
        "SELECT x.id, (SELECT MAX(y.deliver_at) FROM tasks y WHERE y.namespace = x.namespace AND "
        f"y.deliver_at < x.deliver_at) FROM tasks x WHERE {x}",
        f"SELECT x.id FROM tasks x WHERE {x} AND x.deliver_at >= (SELECT MIN(y.deliver_at) + {near} FROM "
        "tasks y WHERE y.namespace = x.namespace AND y.deliver_at <= x.deliver_at)",
        f"SELECT x.id FROM tasks x JOIN (SELECT namespace, MAX(deliver_at) AS last FROM tasks y WHERE {y} "
        f"GROUP BY namespace) z ON x.namespace = z.namespace AND x.deliver_at = z.last - {near}",
        f"SELECT x.id FROM tasks x WHERE x.namespace IN (SELECT y.namespace FROM tasks y WHERE {y}) AND "
        f"x.deliver_at IN (SELECT y.deliver_at + {near} FROM tasks y WHERE {y})",
        f"WITH p AS (SELECT 'a' AS name, TIMESTAMP'2022-04-16 0:0:0' - {near} s) SELECT x.id FROM p {join} "
        f"tasks x ON x.namespace = p.name AND x.deliver_at >= p.s WHERE {where}".replace(
            "queue", "namespace"
        ),
        "WITH RECURSIVE d AS (SELECT TIMESTAMP '2022-04-15 20:00:00' AS at UNION ALL SELECT at + "
        "INTERVAL 3 HOUR FROM d WHERE at < '2022-04-16') SELECT d.at, COUNT(x.id) "
        f"FROM d {join} tasks x ON x.namespace = 'a' AND x.deliver_at >= d.at AND "
        "x.deliver_at < d.at + INTERVAL 3 HOUR GROUP BY d.at",
    ]
    return draw(st.sampled_from(shapes))


@cache
def event_atoms(alias: str, id_column: str) -> st.SearchStrategy[str]:
    numbers = st.integers(0, 38)
    return st.one_of(
        st.builds(lambda name: f"{alias}.namespace = '{name}'", st.sampled_from(NAMES)),
        st.builds(lambda at: f"{alias}.{id_column} = '@{at}'", numbers),
        st.builds(lambda at: f"'@{at}' <=> {alias}.{id_column}", numbers),
        st.builds(lambda one, other: f"{alias}.{id_column} IN ('@{one}', '@{other}')", numbers, numbers),
        st.builds(lambda at: f"{alias}.{id_column} > '@{at}'", numbers),
        st.builds(lambda at: f"{alias}.deliver_at < {at}", timestamps()),
    )


@cache
def event_predicates(alias: str, id_column: str) -> st.SearchStrategy[str]:
    return st.recursive(
        event_atoms(alias, id_column),
        lambda inner: st.one_of(
            st.builds(lambda one, other: f"({one} OR {other})", inner, inner),
            st.builds(lambda one: f"NOT ({one})", inner),
        ),
        max_leaves=3,
    )


@st.composite
def event_queries(draw: st.DrawFn) -> str:
    """Generate a query on events, alone or joined with tasks.

    Most queries are bounded by IDs, and some use IDs inside OR and NOT.
    """

    def predicate(alias: str, id_column: str) -> str:
        name = draw(st.sampled_from(["= 'a'", "= 'b'", "IN ('a', 'ab')"]))
        rest = draw(event_predicates(alias, id_column)) if draw(st.booleans()) else "1 = 1"
        return f"{alias}.namespace {name} AND {draw(event_atoms(alias, id_column))} AND {rest}"

    e, t = predicate("e", draw(st.sampled_from(["task_id", "id"]))), predicate("t", "id")
    where = draw(st.sampled_from([e, t, f"{e} AND {t}"]))
    join = draw(st.sampled_from(["JOIN", "LEFT JOIN", "RIGHT JOIN"]))
    on = draw(
        st.sampled_from(
            [
                "e.namespace = t.namespace AND t.id = e.task_id",
                "e.task_id = t.id AND e.namespace = t.namespace AND e.deliver_at = t.deliver_at",
                f"e.task_id = t.id AND {e}",
                f"e.namespace = t.namespace AND (e.task_id = t.id OR {t})",
                "e.task_id <= t.id AND e.namespace = t.namespace",
            ]
        )
    )
    columns = "t.namespace, t.id, e.namespace, e.task_id, e.kind"
    shapes = [
        f"SELECT e.namespace, e.task_id, e.deliver_at, e.at, e.kind FROM task_events e WHERE {e}",
        f"SELECT COUNT(*), MIN(e.deliver_at) FROM task_events e WHERE {e}",
        f"SELECT {columns} FROM tasks t {join} task_events e ON {on} WHERE {where}",
        f"SELECT {columns} FROM task_events e {join} tasks t ON {on} WHERE {where}",
        f"SELECT {columns} FROM tasks t {join} task_events e USING (namespace, deliver_at) WHERE {where}",
        f"SELECT t.id FROM tasks t WHERE {t} AND EXISTS (SELECT 1 FROM task_events e WHERE {on})",
        f"SELECT t.id FROM tasks t WHERE {t} AND t.id NOT IN (SELECT e.task_id FROM task_events e WHERE {e})",
        f"SELECT e.kind, e.x FROM (SELECT namespace, task_id AS id, task_id, deliver_at, kind, at AS x "
        f"FROM task_events) e WHERE {e}",
    ]
    return draw(st.sampled_from(shapes))


@examples(100)
@given(event_queries())
def test_event_query_bounded_by_task_ids_matches_a_full_scan(world: PlannerWorld, sql: str) -> None:
    _check(world, sql)


@examples(150)
@given(queries())
def test_planned_query_matches_a_full_scan(world: PlannerWorld, sql: str) -> None:
    _check(world, sql)


def _check(world: PlannerWorld, sql: str) -> None:
    for number, task_id in enumerate(world.ids):
        sql = sql.replace(f"'@{number}'", f"'{task_id}'")
    try:
        found = world.rows(sql, planned=True)
    except Unbounded:
        return
    expected = world.rows(sql, planned=False)
    if "ORDER BY" not in sql:
        found, expected = sorted(found, key=repr), sorted(expected, key=repr)
    assert found == expected, sql
