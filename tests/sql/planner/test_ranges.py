"""Tests that the planner converts predicates to exact key ranges."""

from datetime import timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from tests.sql.planner_tables import NOW_US, every_range, only, ranges, us
from z4sql.mysql.errors import InvalidTemporal, Unbounded
from z4sql.sql.planner.requests import MAX_TIMESTAMP_US, MIN_TIMESTAMP_US

DAY = 86_400_000_000
A, B = us("2022-04-16"), us("2022-04-17")
NOW = NOW_US // 1_000_000 * 1_000_000
TODAY = us("2022-04-20")
SELECT = "SELECT * FROM tasks WHERE namespace = 'a' AND "


@pytest.mark.parametrize(
    ("predicate", "expected"),
    [
        ("deliver_at BETWEEN '2022-04-16' AND '2022-04-17'", [(A, B + 1)]),
        ("deliver_at >= '2022-04-16' AND deliver_at < '2022-04-17'", [(A, B)]),
        ("deliver_at > '2022-04-16' AND deliver_at <= '2022-04-17'", [(A + 1, B + 1)]),
        ("'2022-04-16' <= deliver_at AND '2022-04-17' > deliver_at", [(A, B)]),
        ("deliver_at = '2022-04-16'", [(A, A + 1)]),
        ("deliver_at <=> '2022-04-16'", [(A, A + 1)]),
        ("deliver_at IN ('2022-04-16', '2022-04-17')", [(A, A + 1), (B, B + 1)]),
        ("deliver_at < '2022-04-16'", [(MIN_TIMESTAMP_US, A)]),
        ("deliver_at >= '2022-04-16'", [(A, MAX_TIMESTAMP_US)]),
        (
"deliver_at NOT BETWEEN '2022-04-16' AND '2022-04-17'",
[(MIN_TIMESTAMP_US, A), (B + 1, MAX_TIMESTAMP_US)],
),
        ("NOT (deliver_at < '2022-04-16' OR deliver_at >= '2022-04-17')", [(A, B)]),
        ("NOT (NOT (deliver_at BETWEEN '2022-04-16' AND '2022-04-17'))", [(A, B + 1)]),
        ("((deliver_at BETWEEN '2022-04-16' AND '2022-04-17')) IS TRUE", [(A, B + 1)]),
        ("(deliver_at < '2022-04-16' OR deliver_at > '2022-04-17') AND deliver_at < '2022-04-18'",
         [(MIN_TIMESTAMP_US, A), (B + 1, B + DAY)]),
        ("deliver_at >= 20220416 AND deliver_at < 20220417000000", [(A, B)]),
        ("deliver_at >= '20220416' AND deliver_at < '2022-04-17 00:00:00.000000'", [(A, B)]),
        ("deliver_at >= TIMESTAMP'2022-04-16 00:00:00' AND deliver_at < DATE'2022-04-17'", [(A, B)]),
        ("deliver_at >= TIMESTAMP('2022-04-16') AND deliver_at < DATE('2022-04-17 10:00:00')", [(A, B)]),
        ("deliver_at >= CAST('2022-04-16' AS DATETIME) AND deliver_at < CONVERT('2022-04-17', DATE)",
         [(A, B)]),
        ("deliver_at >= CAST('2022-04-16 00:00:00.7' AS DATETIME) AND deliver_at < '2022-04-17'",
         [(A + 1_000_000, B)]),
        ("deliver_at >= '2022-04-16T00:00:00Z' AND deliver_at < '2022-04-17T02:00:00+02:00'", [(A, B)]),
        ("deliver_at > NOW() - INTERVAL 1 DAY AND deliver_at <= NOW()", [(NOW - DAY + 1, NOW + 1)]),
        ("deliver_at >= NOW(6) AND deliver_at < CURRENT_TIMESTAMP + INTERVAL '1:30' HOUR_MINUTE",
         [(NOW_US, NOW + 5_400_000_000)]),
        ("deliver_at >= DATE_SUB(NOW(), INTERVAL 1 HOUR) "
         "AND deliver_at < DATE_ADD(CURDATE(), INTERVAL 1 MONTH)",
         [(NOW - 3_600_000_000, us("2022-05-20"))]),
        ("deliver_at >= ADDDATE(UTC_TIMESTAMP(), -1) AND deliver_at < SYSDATE()", [(NOW - DAY, NOW)]),
        ("deliver_at >= '2022-01-31' + INTERVAL 1 MONTH AND deliver_at < INTERVAL 1 YEAR + '2022-04-16'",
         [(us("2022-02-28"), us("2023-04-16"))]),
        ("deliver_at >= NOW() - INTERVAL '1 12' DAY_HOUR AND deliver_at < NOW() + INTERVAL 1.5 SECOND",
         [(NOW - 36 * 3_600_000_000, NOW + 1_500_000)]),
        ("deliver_at >= TIMESTAMPADD(HOUR, -1, NOW()) AND deliver_at < LAST_DAY('2022-02-03')",
         []),
        ("deliver_at >= FROM_UNIXTIME(1650067200) AND deliver_at < FROM_UNIXTIME(1650067200.5)",
         [(A, A + 500_000)]),
        ("deliver_at >= STR_TO_DATE('16.04.2022', '%d.%m.%Y') AND deliver_at < '2022-04-17'", [(A, B)]),
        ("deliver_at >= DATE_FORMAT(NOW(), '%Y-%m-01') AND deliver_at < NOW()", [(us("2022-04-01"), NOW)]),
        ("DATE(deliver_at) = '2022-04-16'", [(A, B)]),
        ("CAST(deliver_at AS DATE) > '2022-04-16' AND DATE(deliver_at) <= CURDATE()", [(B, TODAY + DAY)]),
        ("DATE(deliver_at) BETWEEN '2022-04-16' AND '2022-04-17'", [(A, B + DAY)]),
        ("UNIX_TIMESTAMP(deliver_at) >= 1650067200 AND UNIX_TIMESTAMP(deliver_at) < 1650067200.000002",
         [(A, A + 2)]),
        ("UNIX_TIMESTAMP(deliver_at) BETWEEN UNIX_TIMESTAMP('2022-04-16') AND UNIX_TIMESTAMP('2022-04-17')",
         [(A, B + 1)]),
        ("deliver_at BETWEEN '2022-04-17' AND '2022-04-16'", []),
        ("deliver_at < '2022-04-17' AND deliver_at > NULL", []),
        ("deliver_at < '2022-04-17' AND 1 = 0", []),
        ("deliver_at < '2022-04-17' AND 1 = 1", [(MIN_TIMESTAMP_US, B)]),
    ],
)  # fmt: skip
def test_time_bounds_are_exact_to_the_microsecond(predicate: str, expected: list[tuple[int, int]]) -> None:
    assert ranges(SELECT + predicate) == [("a", lo, hi) for lo, hi in expected]


@pytest.mark.parametrize(
    ("predicate", "expected"),
    [
        ("deliver_at LIKE '2022-04-16%'", [(A, B)]),
        ("deliver_at LIKE '%2022-04-16%'", [(A, B)]),
        ("deliver_at REGEXP '^2022-04-16'", [(A, B)]),
        ("DATE_FORMAT(deliver_at, '%Y-%m-%dT%TZ') BETWEEN '2022-04-16T00:00:00Z' AND '2022-04-16T23:59:59Z'",
         [(A, B)]),
        ("IF(deliver_at >= '2022-04-16' AND deliver_at < '2022-04-17', 1, 0)", [(A, B)]),
        ("IF(deliver_at >= '2022-04-16' AND deliver_at < '2022-04-17', 'in', 'out') = 'in'", [(A, B)]),
        ("IF(deliver_at >= '2022-04-16', deliver_at < '2022-04-17', FALSE)", [(A, B)]),
        ("CASE WHEN deliver_at < '2022-04-16' THEN 0 WHEN deliver_at < '2022-04-17' THEN 1 END "
         "AND deliver_at >= '2022-04-16'", [(A, B)]),
        ("IF('Day' = 'Week', deliver_at < NOW(), deliver_at >= '2022-04-16') AND deliver_at < '2022-04-17'",
         [(A, B)]),
        ("CASE 'day' WHEN 'day' THEN DATE(deliver_at) = '2022-04-16' ELSE TRUE END", [(A, B)]),
        ("1 = CASE DATE(deliver_at) WHEN '2022-04-16' THEN 1 ELSE 0 END", [(A, B)]),
        ("(deliver_at >= '2022-04-16' AND deliver_at < '2022-04-17') = 1", [(A, B)]),
        ("(deliver_at >= '2022-04-16' AND deliver_at < '2022-04-17') > 0", [(A, B)]),
        ("COALESCE(deliver_at, created_at) >= '2022-04-16' AND deliver_at < '2022-04-17'", [(A, B)]),
        ("IFNULL(deliver_at, '1970-01-01') >= '2022-04-16' AND deliver_at < '2022-04-17'", [(A, B)]),
        ("deliver_at RLIKE '^2022-04-16 .*:00'", [(A, B)]),
        ("LEFT(deliver_at, 10) = '2022-04-16'", [(A, B)]),
        ("DATE_FORMAT(deliver_at, '%Y-%m-%d') = '2022-04-16'", [(A, B)]),
        ("DATE_FORMAT(deliver_at, '%Y%m') = DATE_FORMAT(CURDATE(), '%Y%m')",
         [(us("2022-04-01"), us("2022-05-01"))]),
        ("DATE_FORMAT(deliver_at, '%d.%m.%Y') = '16.04.2022'", [(A, B)]),
        ("DATE_FORMAT(deliver_at, '%M %e, %Y') = 'April 16, 2022'", [(A, B)]),
        ("ABS(DATEDIFF(deliver_at, '2022-04-16')) < 1", [(A, B)]),
        ("YEAR(deliver_at) = 2022", [(us("2022-01-01"), us("2023-01-01"))]),
        ("YEAR(deliver_at) IN (SELECT 2021 UNION SELECT 2022)", [(us("2021-01-01"), us("2023-01-01"))]),
        ("YEAR(deliver_at) = 2022 AND MONTH(deliver_at) = 4", [(us("2022-04-01"), us("2022-05-01"))]),
        ("YEAR(deliver_at) = 2022 AND MONTH(deliver_at) = 4 AND DAY(deliver_at) = 16", [(A, B)]),
        ("EXTRACT(YEAR_MONTH FROM deliver_at) = 202204", [(us("2022-04-01"), us("2022-05-01"))]),
        ("YEARWEEK(deliver_at, 3) = YEARWEEK(NOW(), 3)", [(us("2022-04-18"), us("2022-04-25"))]),
        ("TO_DAYS(deliver_at) = TO_DAYS(NOW())", [(TODAY, TODAY + DAY)]),
        ("DATEDIFF(NOW(), deliver_at) = 1", [(TODAY - DAY, TODAY)]),
        ("DATE(CONVERT_TZ(deliver_at, '+00:00', '+02:00')) = '2022-04-16'",
         [(A - DAY // 12, B - DAY // 12)]),
        ("deliver_at - INTERVAL WEEKDAY(deliver_at) DAY >= '2022-04-18' AND deliver_at < '2022-04-20'",
         [(us("2022-04-18"), TODAY)]),
        ("UNIX_TIMESTAMP(deliver_at) * 1000 BETWEEN 1650067200000 AND 1650153599999", [(A, B)]),
        ("TIMESTAMPDIFF(DAY, '2022-04-16', deliver_at) = 0 AND deliver_at >= '2022-04-16'", [(A, B)]),
        ("deliver_at >= CONVERT_TZ('2022-04-16', '+02:00', '+00:00') AND deliver_at < CONCAT(CURDATE(), '')",
         [(A - DAY // 12, TODAY)]),
        ("deliver_at >= CURDATE() - INTERVAL WEEKDAY(CURDATE()) DAY", [(us("2022-04-18"), MAX_TIMESTAMP_US)]),
        ("deliver_at BETWEEN FROM_UNIXTIME(1650067200000/1000) AND FROM_UNIXTIME(1650153600000 DIV 1000)",
         [(A, B + 1)]),
    ],
)  # fmt: skip
def test_monotonic_functions_of_deliver_at_bound_the_range(
    predicate: str, expected: list[tuple[int, int]]
) -> None:
    assert ranges(SELECT + predicate) == [("a", lo, hi) for lo, hi in expected]


@pytest.mark.parametrize(
    ("predicate", "names"),
    [
        ("namespace = 'a'", ["a"]),
        ("'a' = namespace", ["a"]),
        ("queue = 'a'", ["a"]),
        ("`NameSpace` = 'a'", ["a"]),
        ("namespace IN ('b', 'a', 'b')", ["a", "b"]),
        ("namespace = 'a' OR namespace = 'b'", ["a", "b"]),
        ("NOT (namespace <> 'a')", ["a"]),
        ("NOT namespace NOT IN ('a', 'b')", ["a", "b"]),
        ("namespace = 'a' AND namespace = 'b'", []),
        ("namespace IN ('a', 'b') AND namespace IN ('b', 'c')", ["b"]),
        ("namespace LIKE 'a'", ["a"]),
        ("namespace = 'it''s' AND namespace = 'it\\'s'", ["it's"]),
        ("namespace = 'żółw'", ["żółw"]),
        ("namespace IN ('aa', 'b')", ["b", "aa"]),
        ("(namespace, id) = ('a', 'x')", ["a"]),
        ("(namespace, state) IN (('a', 'x'), ('b', 'y'))", ["a", "b"]),
        ("namespace = @ns", ["mine"]),
        ("BINARY namespace = 'a'", ["a"]),
        ("FIND_IN_SET(namespace, 'a,b')", ["a", "b"]),
        ("FIND_IN_SET(namespace, 'b') > 0", ["b"]),
        ("(namespace = 'a') = 1", ["a"]),
    ],
)
def test_namespaces_are_found_however_they_are_written(predicate: str, names: list[str]) -> None:
    sql = f"SELECT 1 FROM tasks WHERE ({predicate}) AND deliver_at < '2022-04-16'"
    assert [name for name, _, _ in ranges(sql, variables={"ns": "mine"})] == names


def test_each_branch_of_or_keeps_its_own_time() -> None:
    assert ranges(
        "SELECT 1 FROM tasks WHERE (namespace = 'a' AND deliver_at < '2022-04-16') OR "
        "(namespace = 'b' AND deliver_at >= '2022-04-17') OR (namespace = 'a' AND deliver_at = '2022-04-17')"
    ) == [("a", MIN_TIMESTAMP_US, A), ("a", B, B + 1), ("b", B, MAX_TIMESTAMP_US)]


def test_literal_is_interpreted_in_the_session_time_zone() -> None:
    zone = timezone(timedelta(hours=2))
    expected = [("a", A - 7_200_000_000, B - 7_200_000_000)]
    sql = SELECT + "deliver_at >= '2022-04-16' AND deliver_at < '2022-04-17'"
    assert ranges(sql, zone=zone) == expected
    assert ranges(SELECT + "DATE(deliver_at) = '2022-04-16'", zone=zone) == expected
    assert ranges(SELECT + "deliver_at = NOW(6)", zone=zone) == [("a", NOW_US, NOW_US + 1)]


def test_range_covers_both_occurrences_of_a_repeated_dst_hour() -> None:
    berlin = ZoneInfo("Europe/Berlin")
    sql = SELECT + "deliver_at BETWEEN '2022-10-30 02:30:00' AND '2022-10-30 02:40:00'"
    assert ranges(sql, zone=berlin) == [
        ("a", us("2022-10-30 00:30:00"), us("2022-10-30 01:40:00.000001")),
    ]
    assert not only(sql, zone=berlin).exact


@pytest.mark.parametrize("literal", ["'garbage'", "'2026-02-30'", "''", "5", "'2022-04-16 24:00:00'", "-1"])
def test_invalid_timestamp_literal_is_error_1525(literal: str) -> None:
    with pytest.raises(InvalidTemporal) as caught:
        ranges(SELECT + f"deliver_at > {literal}")
    assert caught.value.code == 1525


def test_every_reference_has_its_own_ranges() -> None:
    assert every_range(
        "SELECT * FROM tasks x JOIN tasks y ON x.id = y.id AND y.namespace = 'b' "
        "WHERE x.namespace = 'a' AND x.deliver_at < '2022-04-16' AND y.deliver_at < '2022-04-17'"
    ) == {"x": [("a", MIN_TIMESTAMP_US, A)], "y": [("b", MIN_TIMESTAMP_US, B)]}


def test_equal_columns_share_their_bounds() -> None:
    where = "WHERE x.namespace = 'a' AND x.deliver_at = '2022-04-16'"
    one = [("a", A, A + 1)]
    for join in (
        "JOIN tasks y USING (namespace, deliver_at)",
        "NATURAL JOIN tasks y",
        "LEFT JOIN tasks y ON y.namespace = x.namespace AND x.deliver_at = y.deliver_at",
        "JOIN tasks y ON (y.namespace = x.namespace) AND y.deliver_at BETWEEN x.deliver_at AND x.deliver_at"
        " AND y.deliver_at = x.deliver_at",
    ):
        assert every_range(f"SELECT 1 FROM tasks x {join} {where}") == {"x": one, "y": one}


MINUTES = 300_000_000
"""The tolerance for time ranges that the planner can only approximate: five minutes, in microseconds."""


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        (
            "SELECT 1 FROM tasks y, tasks x WHERE {x} AND y.namespace = 'b' AND y.deliver_at BETWEEN "
            "x.deliver_at AND x.deliver_at + INTERVAL 1 HOUR",
            [("b", A, B + 12 * MINUTES + MINUTES)],
        ),
        (
            "SELECT (SELECT MAX(y.deliver_at) FROM tasks y WHERE y.namespace = x.namespace AND "
            "y.deliver_at < x.deliver_at) FROM tasks x WHERE {x}",
            [("a", MIN_TIMESTAMP_US, B + MINUTES)],
        ),
        (
            "SELECT 1 FROM tasks y JOIN (SELECT namespace, MAX(deliver_at) AS last FROM tasks x WHERE {x} "
            "GROUP BY namespace) z ON y.namespace = z.namespace AND y.deliver_at = z.last",
            [("a", A, B + MINUTES)],
        ),
        (
            "SELECT 1 FROM tasks y WHERE namespace = 'b' AND deliver_at = (SELECT MAX(deliver_at) - "
            "INTERVAL 1 DAY FROM tasks x WHERE {x})",
            [("b", A - DAY, A + MINUTES)],
        ),
        (
            "SELECT 1 FROM tasks y WHERE (namespace, deliver_at) IN (SELECT namespace, MAX(deliver_at) "
            "FROM tasks x WHERE {x} GROUP BY namespace)",
            [("a", A, B + MINUTES)],
        ),
        (
            "WITH p AS (SELECT '2022-04-16' AS since, 'b' AS name) SELECT 1 FROM tasks x, p JOIN tasks y ON "
            "y.namespace = p.name AND DATE(y.deliver_at) = p.since WHERE {x}",
            [("b", A, B)],
        ),
    ],
)
def test_ranges_propagate_from_other_tables(sql: str, expected: list[tuple[str, int, int]]) -> None:
    x = "x.namespace = 'a' AND x.deliver_at BETWEEN '2022-04-16' AND '2022-04-17'"
    assert every_range(sql.format(x=x)) == {"x": [("a", A, B + 1)], "y": expected}


def test_namespace_bound_propagates_through_a_join() -> None:
    sql = "SELECT 1 FROM tasks t JOIN namespaces n ON n.name = t.namespace WHERE n.name = 'a' AND "
    assert ranges(sql + "deliver_at < '2022-04-16'") == [("a", MIN_TIMESTAMP_US, A)]


def test_outer_join_condition_bounds_only_the_nullable_side() -> None:
    bound = "namespace = 'a' AND {0}.deliver_at < '2022-04-16'"
    x, y = "x." + bound.format("x"), "y." + bound.format("y")
    both = {"x": [("a", MIN_TIMESTAMP_US, A)], "y": [("a", MIN_TIMESTAMP_US, A)]}
    assert every_range(f"SELECT 1 FROM tasks x LEFT JOIN tasks y ON {y} WHERE {x}") == both
    assert every_range(f"SELECT 1 FROM tasks x LEFT JOIN tasks y ON 1 WHERE {x} AND {y}") == both
    assert every_range(f"SELECT 1 FROM tasks x RIGHT JOIN tasks y ON {x} WHERE {y}") == both
    with pytest.raises(Unbounded, match="as 'x'"):
        every_range(f"SELECT 1 FROM tasks x LEFT JOIN tasks y ON {x} AND {y}")
    with pytest.raises(Unbounded, match="as 'y'"):
        every_range(f"SELECT 1 FROM tasks x LEFT JOIN tasks y ON {y} OR y.id IS NULL WHERE {x}")


BOUND = "namespace = 'a' AND deliver_at < '2022-04-16'"
RENAMED = "n = 'a' AND at < '2022-04-16'"
READ = [("a", MIN_TIMESTAMP_US, A)]


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT 1 FROM namespaces o LEFT JOIN (namespaces a JOIN namespaces b ON 1 = 0) ON 1 = 1 WHERE ({})",
        "SELECT 1 FROM namespaces WHERE 1 = 0 UNION SELECT 2 ORDER BY ({})",
        "SELECT COUNT(*), ({}) FROM namespaces WHERE 1 = 0",
        "SELECT MAX(name) FROM namespaces WHERE 1 = 0 HAVING ({}) > 0",
        "SELECT name, ({}) FROM namespaces WHERE 1 = 0 GROUP BY name WITH ROLLUP",
    ],
)
def test_subquery_keeps_its_ranges_when_other_tables_are_empty(sql: str) -> None:
    inner = "SELECT COUNT(*) FROM tasks WHERE namespace = 'a' AND deliver_at < '2022-04-16'"
    assert ranges(sql.format(inner)) == ranges(inner) != []


def test_subquery_reads_nothing_when_no_row_evaluates_it() -> None:
    inner = "SELECT COUNT(*) FROM tasks WHERE namespace = 'a' AND deliver_at < '2022-04-16'"
    assert ranges(f"SELECT ({inner}) FROM namespaces WHERE 1 = 0") == []
    assert ranges(f"SELECT COUNT(*) FROM namespaces WHERE 1 = 0 AND ({inner}) > 0") == []


@pytest.mark.parametrize(
    "sql",
    [
        f"SELECT * FROM (SELECT * FROM tasks t WHERE {BOUND}) d",
        f"SELECT * FROM (SELECT * FROM tasks t) d WHERE {BOUND}",
        f"SELECT * FROM (SELECT t.* FROM tasks t ORDER BY id) d WHERE d.{BOUND}",
        f"SELECT * FROM (SELECT namespace n, id, deliver_at at FROM tasks t) d WHERE {RENAMED}",
        f"SELECT * FROM (SELECT namespace, deliver_at FROM tasks t) d (n, at) WHERE {RENAMED}",
        f"WITH c AS (SELECT * FROM tasks t) SELECT * FROM c WHERE {BOUND}",
        "WITH c AS (SELECT * FROM tasks t), d AS (SELECT * FROM c WHERE deliver_at < '2022-04-16') "
        "SELECT * FROM d WHERE namespace = 'a'",
        f"WITH tasks AS (SELECT * FROM tasks t WHERE {BOUND}) SELECT * FROM tasks x JOIN tasks y USING (id)",
        f"SELECT 1 WHERE EXISTS (SELECT 1 FROM tasks t WHERE {BOUND})",
        f"SELECT (SELECT COUNT(*) FROM tasks t WHERE {BOUND}) + 1",
        f"SELECT 1 FROM namespaces WHERE name IN (SELECT namespace FROM tasks t WHERE {BOUND})",
        "SELECT 1 FROM namespaces n WHERE name = 'a' AND EXISTS "
        "(SELECT 1 FROM tasks t WHERE t.namespace = n.name AND deliver_at < '2022-04-16')",
        f"(SELECT 1 FROM tasks t WHERE {BOUND}) UNION SELECT 2 ORDER BY 1",
        f"TABLE namespaces UNION SELECT 1, 2 FROM tasks t WHERE {BOUND}",
        f"SELECT 1 FROM (tasks t JOIN namespaces n ON n.name = t.namespace) WHERE {BOUND}",
        f"SELECT 1 FROM namespaces n LEFT JOIN (SELECT * FROM tasks t WHERE {BOUND}) d ON 1",
        f"SELECT 1 FROM namespaces n, LATERAL (SELECT * FROM tasks t WHERE {BOUND} LIMIT 1) d",
        f"SELECT 1 FROM z4.tasks AS t WHERE t.{BOUND}",
        f"SELECT 1 FROM task AS t WHERE t.{BOUND}",
    ],
)
def test_table_references_are_bounded_in_every_position(sql: str) -> None:
    assert every_range(sql) == {"t": READ}


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM tasks t LIMIT 0",
        "SELECT * FROM (SELECT * FROM tasks t) d LIMIT 0",
        "SELECT * FROM (SELECT * FROM tasks t LIMIT 0) d",
        "WITH c AS (SELECT * FROM tasks t) SELECT * FROM c LIMIT 5, 0",
        "(SELECT id FROM tasks t) UNION (SELECT 'x') LIMIT 0",
    ],
)
def test_nothing_is_read_for_a_limit_of_no_rows(sql: str) -> None:
    assert every_range(sql) == {"t": []}


def test_outer_predicate_bounds_every_union_branch() -> None:
    found = every_range(
        "SELECT * FROM (SELECT namespace AS n, deliver_at AS d FROM tasks x UNION ALL "
        "SELECT namespace, deliver_at FROM tasks y) u WHERE n = 'a' AND d < '2022-04-16'"
    )
    assert found == {"x": READ, "y": READ}


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM (SELECT * FROM tasks LIMIT 3) d WHERE " + BOUND,
        "SELECT * FROM (SELECT namespace, deliver_at, COUNT(*) FROM tasks GROUP BY 1, 2) d WHERE " + BOUND,
        "SELECT * FROM (SELECT *, ROW_NUMBER() OVER (ORDER BY id) FROM tasks) d WHERE " + BOUND,
        "SELECT * FROM (SELECT * FROM tasks UNION SELECT * FROM tasks LIMIT 1) d WHERE " + BOUND,
        "WITH c AS (SELECT * FROM tasks) SELECT * FROM c x JOIN c y USING (id) WHERE x."
        + BOUND.replace("deliver_at", "x.deliver_at"),
        "SELECT * FROM namespaces n, LATERAL (SELECT * FROM tasks LIMIT 1) d WHERE " + BOUND,
        "SELECT MAX(deliver_at) FROM tasks HAVING MAX(deliver_at) < '2022-04-16'",
        "SELECT 1 FROM tasks WHERE " + BOUND + " OR id > 'x'",
        "SELECT 1 FROM tasks WHERE (" + BOUND + ") XOR id > 'x'",
        "SELECT 1 FROM tasks WHERE NOT (" + BOUND + ")",
        "SELECT 1 FROM tasks WHERE namespace = 'a' AND NOT (deliver_at <=> '2022-04-16')",
        "SELECT 1 FROM tasks WHERE namespace = 'a' AND deliver_at <> '2022-04-16'",
        "SELECT 1 FROM tasks WHERE namespace = 'a' AND (deliver_at < '2022-04-16' "
        "OR deliver_at >= '2022-04-16')",
        "SELECT 1 FROM tasks WHERE namespace = 'a' AND deliver_at < created_at",
        "SELECT 1 FROM tasks WHERE namespace = 'a' AND deliver_at < NOW() - INTERVAL RAND() * 9 DAY",
        "SELECT 1 FROM tasks WHERE namespace NOT LIKE 'a%' AND deliver_at < '2022-04-16'",
        "SELECT 1 FROM tasks WHERE namespace > 'a' AND deliver_at < '2022-04-16'",
        "SELECT 1 FROM tasks WHERE LOWER(namespace) = 'a' AND deliver_at < '2022-04-16'",
        "SELECT 1 FROM tasks WHERE COALESCE(namespace = 'a', 1) AND deliver_at < '2022-04-16'",
        "SELECT 1 FROM tasks x, tasks y WHERE x." + BOUND.replace("deliver_at", "x.deliver_at"),
        "SELECT 1 FROM namespaces WHERE EXISTS (SELECT 1 FROM tasks)",
        "SELECT 1 UNION SELECT id FROM tasks",
        "TABLE tasks",
        "SELECT * FROM tasks LIMIT 1",
        "SELECT * FROM tasks WHERE id IN (SELECT id FROM tasks LIMIT 0)",
        "SELECT 1 FROM tasks WHERE deliver_at < '2022-04-16' AND deliver_at >= '2022-04-16'",
    ],
)  # fmt: skip
def test_unbounded_query_is_rejected(sql: str) -> None:
    with pytest.raises(Unbounded) as caught:
        every_range(sql)
    assert (caught.value.code, caught.value.state) == (1104, "42000")


def test_long_in_list_is_bounded_by_its_minimum_and_maximum() -> None:
    many = ", ".join(map(str, reversed(range(2022, 4022))))
    ((_, since, until),) = ranges(
        f"SELECT id FROM tasks WHERE namespace = 'a' AND YEAR(deliver_at) IN ({many})"
    )
    assert (since, until) == (us("2022-01-01"), us("4022-01-01"))


@pytest.mark.parametrize(
    "pattern",
    ["2022-04-16", "^2022-04-16|17", "^(2022-04-16)", "^2*", "^2?022", "^2022-04-16*", "(?i)^2022", "^"],
)
def test_regexp_without_a_fixed_prefix_is_not_a_bound(pattern: str) -> None:
    """A REGEXP on the delivery time does not narrow the scan unless its matches share a fixed prefix.

    The fixed prefix ends at the first digit that is optional or has alternatives.
    """
    with pytest.raises(Unbounded):
        ranges(f"{SELECT} deliver_at REGEXP '{pattern}'")
