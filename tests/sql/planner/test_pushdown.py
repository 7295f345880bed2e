"""Tests for the work that the planner moves into the scan.

This includes prefiltering by metadata, returning rows in key order, and computing aggregates from keys alone.
"""

import pytest

from tests.sql.planner_tables import Tables, only, planned
from z4sql.mysql.binder.bind import bind
from z4sql.mysql.parser.grammar import parse
from z4sql.sql.planner.plan import KeyAggregate

WHERE = "WHERE namespace = 'a' AND deliver_at < '2022-04-16'"


@pytest.mark.parametrize(
    ("predicate", "substrings"),
    [
        ("JSON_EXTRACT(metadata, '$.user_id') = 'new@x'", [b'"user_id": "new@x"']),
        ("metadata->'$.user_id' = 'v'", [b'"user_id": "v"']),
        ("'v' = metadata->'$.k'", [b'"k": "v"']),
        ("metadata->>'$.k' = 'v '", [b'"k": "v']),
        ("JSON_UNQUOTE(JSON_EXTRACT(metadata, '$.k')) = 'v'", [b'"k": "v']),
        ("metadata->>'$.k' IN ('v')", [b'"k": "v']),
        ("metadata->'$.k' = 'a\"b\\\\ż'", ['"k": "a\\"b\\\\ż"'.encode()]),
        ("metadata->'$.\"two words\"' = 'v'", [b'"two words": "v"']),
        ("(metadata->'$.k' = 'v' AND metadata->'$.l' = 'w')", [b'"k": "v"', b'"l": "w"']),
        ("metadata->>'$.k' = ''", [b'"k": "']),
        ("metadata->'$.k' = 3", []),
        ("metadata->>'$.k' = 3", []),
        ("metadata->'$.k.l' = 'v'", []),
        ("metadata->'$.*' = 'v'", []),
        ("metadata->'$[0]' = 'v'", []),
        ("metadata->'$.k' <> 'v'", []),
        ("metadata->'$.k' > 'v'", []),
        ("metadata->'$.k' IN ('v', 'w')", []),
        ("(metadata->'$.k' = 'v' OR metadata->'$.l' = 'w')", []),
        ("NOT metadata->'$.k' = 'v'", []),
        ("CAST(metadata->'$.k' AS CHAR) = 'v'", []),
        ("LOWER(metadata->>'$.k') = 'v'", []),
        ("JSON_EXTRACT(metadata, '$.k', '$.l') = 'v'", []),
        ("JSON_EXTRACT(payload, '$.k') = 'v'", []),
    ],
)
def test_metadata_equality_produces_substrings(predicate: str, substrings: list[bytes]) -> None:
    assert list(only(f"SELECT * FROM tasks {WHERE} AND {predicate}").substrings) == substrings


@pytest.mark.parametrize(
    ("predicate", "term_counts"),
    [
        ("metadata->>'$.k' IN ('ana', 'bob')", [2]),
        ("metadata->>'$.k' IN ('ana', 7)", []),
        ("metadata->>'$.k' IN ('ana', state)", []),
        ("metadata->>'$.k' = 7", []),
        ("metadata LIKE '%\"ana\"%'", []),
        ("state LIKE '%\"ana\"%'", []),
        ("payload_json->>'$.k' IN ('ana', 'bob')", [2]),
        ("payload_json->>'$.k' IN ('ana', '[1, 2]')", []),
        ("payload_json->>'$.k' IN ('1.5', 'ana')", []),
    ],
)
def test_search_index_is_used_only_if_it_covers_every_value(predicate: str, term_counts: list[int]) -> None:
    assert [*map(len, only(f"SELECT id FROM tasks {WHERE} AND {predicate}").search)] == term_counts


def test_outer_join_condition_filters_only_the_nullable_side() -> None:
    query_plan, _ = planned(
        "SELECT 1 FROM tasks x LEFT JOIN tasks y ON y.namespace = 'a' AND y.deliver_at < '2022-04-16' "
        "AND x.metadata->'$.k' = 'v' AND y.metadata->'$.l' = 'w' "
        "WHERE x.namespace = 'a' AND x.deliver_at < '2022-04-16'"
    )
    assert {table.alias: table.substrings for table in query_plan.references.values()} == {
        "x": (),
        "y": (b'"l": "w"',),
    }


@pytest.mark.parametrize(
    ("order", "expected"),
    [
        ("ORDER BY deliver_at LIMIT 5", (True, False, False)),
        ("ORDER BY deliver_at ASC LIMIT 5 OFFSET 10", (True, False, False)),
        ("ORDER BY tasks.deliver_at DESC LIMIT 5", (True, True, False)),
        ("ORDER BY deliver_at, id LIMIT 5", (True, False, True)),
        ("ORDER BY deliver_at DESC, id DESC LIMIT 5", (True, True, True)),
        ("ORDER BY deliver_at DESC, id LIMIT 5", (False, False, False)),
        ("ORDER BY id LIMIT 5", (False, False, False)),
        ("ORDER BY deliver_at, state LIMIT 5", (False, False, False)),
        ("ORDER BY deliver_at + INTERVAL 1 DAY LIMIT 5", (False, False, False)),
        ("ORDER BY deliver_at", (True, False, False)),
        ("ORDER BY deliver_at DESC, id DESC", (True, True, True)),
        ("GROUP BY id, deliver_at ORDER BY deliver_at LIMIT 5", (False, False, False)),
    ],
)
def test_key_order_satisfies_order_by(order: str, expected: tuple[bool, bool, bool]) -> None:
    query_plan, _ = planned(f"SELECT id, deliver_at FROM tasks {WHERE} {order}")
    (table,) = query_plan.references.values()
    assert (query_plan.sorted, table.descending, query_plan.sorted_by_id) == expected
    assert (table.batch_rows == 128) == (query_plan.sorted and "LIMIT" in order)


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT id FROM tasks WHERE namespace IN ('a', 'b') AND deliver_at < '2022-04-16' "
        "ORDER BY deliver_at LIMIT 5",
        f"SELECT DISTINCT deliver_at FROM tasks {WHERE} ORDER BY deliver_at LIMIT 5",
        f"SELECT created_at AS deliver_at FROM tasks {WHERE} ORDER BY deliver_at LIMIT 5",
        f"SELECT MAX(id) FROM tasks {WHERE} ORDER BY deliver_at LIMIT 5",
        f"SELECT ROW_NUMBER() OVER (ORDER BY id) FROM tasks {WHERE} ORDER BY deliver_at LIMIT 5",
        f"SELECT t.id FROM tasks t, namespaces n {WHERE} ORDER BY deliver_at LIMIT 5",
        f"SELECT deliver_at FROM tasks {WHERE} UNION SELECT 1 ORDER BY deliver_at LIMIT 5",
    ],
)
def test_sort_is_retained_when_key_order_is_insufficient(sql: str) -> None:
    query_plan, query = planned(sql)
    assert not query_plan.sorted
    assert all(not table.descending for table in query_plan.references.values())
    assert query.args.get("order") is not None


def test_a_limit_without_order_reads_a_small_first_batch() -> None:
    assert only(f"SELECT * FROM tasks {WHERE} LIMIT 3").batch_rows == 128
    assert only(f"SELECT * FROM tasks {WHERE} LIMIT 1000").batch_rows == 1000
    assert only(f"SELECT * FROM tasks {WHERE}").batch_rows == 16_384
    assert only(f"SELECT MAX(id) FROM tasks {WHERE} LIMIT 3").batch_rows == 16_384


@pytest.mark.parametrize(
    ("select_list", "facts"),
    [
        ("COUNT(*)", (KeyAggregate.COUNT,)),
        (
            "COUNT(1) AS n, MAX(deliver_at), MIN(tasks.deliver_at)",
            (KeyAggregate.COUNT, KeyAggregate.LAST, KeyAggregate.FIRST),
        ),
        ("COUNT(id)", None),
        ("COUNT(DISTINCT deliver_at)", None),
        ("COUNT(NULL)", None),
        ("MIN(created_at)", None),
        ("COUNT(*) + 1", None),
        ("COUNT(*) OVER ()", None),
        ("1", None),
    ],
)
def test_count_min_and_max_are_computed_from_keys(
    select_list: str, facts: tuple[KeyAggregate, ...] | None
) -> None:
    query_plan, _ = planned(f"SELECT {select_list} FROM tasks {WHERE}")
    assert (query_plan.shortcut.facts if query_plan.shortcut else None) == facts


@pytest.mark.parametrize(
    "sql",
    [
        f"SELECT COUNT(*) FROM tasks {WHERE} AND state = 'done'",
        f"SELECT COUNT(*) FROM tasks {WHERE} AND id = 'x'",
        f"SELECT COUNT(*) FROM tasks {WHERE} GROUP BY state",
        f"SELECT COUNT(*) FROM tasks {WHERE} LIMIT 0",
        f"SELECT COUNT(*) FROM tasks {WHERE} HAVING COUNT(*) > 1",
        f"SELECT COUNT(*) FROM tasks t, namespaces {WHERE}",
        f"SELECT COUNT(*) FROM tasks {WHERE} AND UNIX_TIMESTAMP(deliver_at) > 0",
        f"SELECT COUNT(*) FROM tasks {WHERE} AND (deliver_at > '2022-01-01' OR state = 'done')",
    ],
)
def test_key_shortcut_is_not_used_with_other_predicates(sql: str) -> None:
    query_plan, _ = planned(sql)
    assert query_plan.shortcut is None


def test_ids_bound_the_time_and_are_looked_up() -> None:
    table = only("SELECT * FROM tasks WHERE namespace = 'a' AND id IN ('x', 'y') AND id <> 'z'")
    assert table.ids == frozenset({"x", "y"})
    assert only("SELECT * FROM tasks WHERE namespace = 'a' AND id = 'x' AND id = 'y'").ranges == ()
    assert only(f"SELECT * FROM tasks {WHERE} AND (id = 'x' OR state = 'done')").ids is None


def test_every_table_reference_gets_an_engine_relation_name() -> None:
    sql = (
        "WITH c AS (SELECT * FROM tasks WHERE namespace = 'a' AND deliver_at < '2022-04-16') "
        "SELECT (SELECT COUNT(*) FROM namespaces) FROM c JOIN c d USING (id)"
    )
    tables = bind(parse(sql), Tables(), "z4").tables
    named = {table.relation: table.definition.name for table in tables if table.definition is not None}
    assert sorted(named.values()) == ["namespaces", "tasks"]
    assert {named[source] for source in planned(sql)[0].references} == {"tasks"}


@pytest.mark.parametrize("operand", ["(deliver_at)", "(DATE(deliver_at))"])
def test_long_in_list_is_still_evaluated_when_its_operand_has_parentheses(operand: str) -> None:
    """The range from the smallest to the largest value also contains the days that are not listed."""
    days = ", ".join(["20220401"] * 1_000 + ["20220420"])
    table = only(f"SELECT id FROM tasks WHERE namespace = 'a' AND {operand} IN ({days})")

    assert len(table.ranges) == 1
    assert not table.exact
    assert table.implied == (0,)
