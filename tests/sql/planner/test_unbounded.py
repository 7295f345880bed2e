"""Tests that the error for an unbounded query names the missing bound and suggests a corrected query."""

import pytest

from tests.sql.planner_tables import planned
from z4sql.mysql.errors import Unbounded

TIME = "deliver_at >= '1900-01-01'"
NAME = "namespace LIKE '%'"


def unbounded_error(sql: str) -> str:
    with pytest.raises(Unbounded) as caught:
        planned(sql)
    assert (caught.value.code, caught.value.state) == (1104, "42000")
    return caught.value.message


@pytest.mark.parametrize(
    ("sql", "start", "corrected"),
    [
        (
            "SELECT * FROM tasks WHERE namespace = 'welcome_emails'",
            "Query on 'tasks' requires a filter on deliver_at.",
            f"SELECT * FROM tasks WHERE namespace = 'welcome_emails' AND {TIME}",
        ),
        (
            "select * from `z4`.`tasks` where deliver_at > '2022-01-01' order by id limit 3;",
            "Query on 'tasks' requires a filter on namespace.",
            f"select * from `z4`.`tasks` where deliver_at > '2022-01-01' AND {NAME} order by id limit 3",
        ),
        (
            "SELECT COUNT(*) FROM tasks",
            "Query on 'tasks' requires a filter on namespace and deliver_at.",
            f"SELECT COUNT(*) FROM tasks WHERE {NAME} AND {TIME}",
        ),
        (
            "SELECT state, COUNT(*) FROM tasks\nGROUP BY state",
            "Query on 'tasks' requires a filter on namespace and deliver_at",
            f"SELECT state, COUNT(*) FROM tasks WHERE {NAME} AND {TIME}\nGROUP BY state",
        ),
        (
            "SELECT * FROM tasks WHERE namespace = 'a' AND id > 'x' OR namespace = 'b'",
            "Query on 'tasks' requires a filter on deliver_at",
            f"SELECT * FROM tasks WHERE (namespace = 'a' AND id > 'x' OR namespace = 'b') AND {TIME}",
        ),
        (
            "SELECT 1 FROM tasks t JOIN namespaces n ON n.name = t.namespace WHERE t.namespace = 'a'",
            "Query on 'tasks' (as 't') requires a filter on deliver_at",
            "SELECT 1 FROM tasks t JOIN namespaces n ON n.name = t.namespace WHERE t.namespace = 'a' "
            f"AND t.{TIME}",
        ),
        (
            "SELECT 1 FROM namespaces n LEFT JOIN tasks t ON n.name = t.namespace AND t.namespace = 'a' "
            "WHERE n.paused",
            "Query on 'tasks' (as 't') requires a filter on deliver_at",
            "SELECT 1 FROM namespaces n LEFT JOIN tasks t ON n.name = t.namespace AND t.namespace = 'a' "
            f"AND t.{TIME} WHERE n.paused",
        ),
        (
            "SELECT 1 FROM (SELECT id FROM tasks WHERE namespace = 'a' LIMIT 9) d WHERE id > 'x'",
            "Query on 'tasks' requires a filter on deliver_at",
            f"SELECT 1 FROM (SELECT id FROM tasks WHERE namespace = 'a' AND {TIME} LIMIT 9) d WHERE id > 'x'",
        ),
        (
            "SELECT 1 FROM namespaces WHERE name IN (SELECT namespace FROM tasks)",
            "Query on 'tasks' requires a filter on namespace and deliver_at",
            f"SELECT 1 FROM namespaces WHERE name IN (SELECT namespace FROM tasks WHERE {NAME} AND {TIME})",
        ),
    ],
)
def test_error_includes_the_corrected_query(sql: str, start: str, corrected: str) -> None:
    message = unbounded_error(sql)
    _, advice, narrowing, _ = message.split(". ")
    assert "narrow" in narrowing
    assert message.startswith(start) and all(name in advice for name in ("search", "all_tasks", "HELP"))
    assert message.endswith(f". Suggested query: {corrected}")
    planned(corrected)


def test_error_names_the_unbounded_or_branch() -> None:
    message = unbounded_error(
        "SELECT * FROM tasks WHERE (namespace = 'a' AND deliver_at > '2022-01-01') OR namespace = 'b' "
        "OR id > 'x'"
    )
    assert message.startswith(
        "Query on 'tasks' requires a filter on namespace and deliver_at in every branch of OR; missing in: "
        "\"namespace = 'b'\", \"id > 'x'\""
    )


@pytest.mark.parametrize(
    "template",
    [
        "SELECT '{}' FROM tasks",
        "SELECT 1 FROM tasks `a{0}`, tasks `b{0}`",
        "SELECT 1 FROM tasks WHERE namespace = 'a' AND id = 'x' OR state = '{0}' OR state > '{0}'",
    ],
)
def test_error_fits_in_the_client_buffer_without_cutting_the_query(template: str) -> None:
    for length in range(0, 130, 7):
        message = unbounded_error(template.format("☃" * length))
        assert len(message.encode()) <= 511 and "HELP 'bounds'" in message
        if suggested := message.partition("Suggested query: ")[2]:
            assert suggested.endswith(TIME)
            planned(suggested)


@pytest.mark.parametrize(
    ("condition", "mentions_prefix"),
    [
        (f"namespace >= 'a' AND namespace < 'm' AND {TIME}", True),
        (f"namespace BETWEEN 'a' AND 'm' AND {TIME}", True),
        ("'a' < namespace", True),
        (f"id > 'a' AND {TIME}", False),
        ("namespace = 'b' AND namespace > 'a'", False),
    ],
)
def test_error_mentions_prefixes_when_a_range_of_namespaces_does_not_count(
    condition: str, mentions_prefix: bool
) -> None:
    message = unbounded_error(f"SELECT 1 FROM tasks WHERE {condition}")

    assert ("only if it is a prefix" in message) == mentions_prefix
    assert "Suggested query" in message


def test_error_names_the_first_unbounded_reference() -> None:
    bound = "namespace = 'a' AND deliver_at < '2022-01-01'"
    message = unbounded_error(
        f"SELECT 1 FROM tasks x WHERE {bound} UNION SELECT 1 FROM tasks y WHERE namespace = 'a'"
    )
    assert message.startswith("Query on 'tasks' (as 'y') requires a filter on deliver_at")
    assert message.endswith(f"UNION SELECT 1 FROM tasks y WHERE namespace = 'a' AND {TIME}")


BOTH = f"{NAME} AND {TIME}"


def prefixed(alias: str) -> str:
    return f"{alias}.{NAME} AND {alias}.{TIME}"


@pytest.mark.parametrize(
    ("sql", "corrected"),
    [
        ("TABLE tasks", f"SELECT * FROM tasks WHERE {BOTH}"),
        ("TABLE z4.tasks ORDER BY id LIMIT 3", f"SELECT * FROM z4.tasks WHERE {BOTH} ORDER BY id LIMIT 3"),
        (
            "SELECT 1 FROM (SELECT 'a' id) n LEFT JOIN tasks t USING (id) WHERE n.id",
            f"SELECT 1 FROM (SELECT 'a' id) n LEFT JOIN (SELECT * FROM tasks t WHERE {BOTH}) t USING (id)"
            " WHERE n.id",
        ),
        (
            "SELECT 1 FROM (SELECT 'a' id) n LEFT JOIN tasks USING (id) JOIN namespaces m ON m.name = n.id",
            f"SELECT 1 FROM (SELECT 'a' id) n LEFT JOIN (SELECT * FROM tasks WHERE {BOTH}) tasks USING (id)"
            " JOIN namespaces m ON m.name = n.id",
        ),
        (
            "SELECT 1 FROM tasks t NATURAL RIGHT JOIN namespaces n",
            f"SELECT 1 FROM (SELECT * FROM tasks t WHERE {BOTH}) t NATURAL RIGHT JOIN namespaces n",
        ),
        (
            "SELECT 1 FROM namespaces n LEFT JOIN tasks t ON n.name = t.namespace OR n.paused WHERE n.paused",
            "SELECT 1 FROM namespaces n LEFT JOIN tasks t ON (n.name = t.namespace OR n.paused) AND"
            f" {prefixed('t')} WHERE n.paused",
        ),
        (
            "SELECT 1 FROM tasks a RIGHT JOIN tasks b ON a.id = b.id",
            f"SELECT 1 FROM tasks a RIGHT JOIN tasks b ON a.id = b.id AND {prefixed('a')}"
            f" WHERE {prefixed('b')}",
        ),
        (
            "SELECT 1 FROM tasks a JOIN tasks b USING (namespace, id)",
            f"SELECT 1 FROM tasks a JOIN tasks b USING (namespace, id) WHERE {prefixed('a')}",
        ),
        ("SELECT 1 FROM tasks WHERE @n := 2", f"SELECT 1 FROM tasks WHERE (@n := 2) AND {BOTH}"),
        (
            "/* ApplicationName=DBeaver 24.2.3 - Main */ SELECT x.* FROM z4.tasks x LIMIT 0, 200",
            f"SELECT x.* FROM z4.tasks x WHERE {BOTH} LIMIT 0, 200",
        ),
        ("-- tool\n/*!80000 SELECT 1 */ FROM tasks", f"/*!80000 SELECT 1 */ FROM tasks WHERE {BOTH}"),
        (
            "SELECT 1 FROM tasks a, tasks b",
            f"SELECT 1 FROM tasks a, tasks b WHERE {prefixed('a')} AND {prefixed('b')}",
        ),
        (
            "SELECT (SELECT 1 FROM tasks) FROM tasks a WHERE a.id = 'x' OR a.id = 'y' UNION TABLE tasks",
            f"SELECT (SELECT 1 FROM tasks WHERE {BOTH}) FROM tasks a"
            f" WHERE (a.id = 'x' OR a.id = 'y') AND {NAME}"
            f" UNION SELECT * FROM tasks WHERE {BOTH}",
        ),
    ],
)
def test_every_reference_is_corrected_and_the_result_is_accepted(sql: str, corrected: str) -> None:
    message = unbounded_error(sql)
    assert message.endswith(f". Suggested query: {corrected}")
    planned(corrected)


def test_error_points_to_on_clause_and_counts_remaining_references() -> None:
    outer = unbounded_error(
        f"SELECT '{'x' * 500}' FROM namespaces n LEFT JOIN tasks t ON n.name > t.namespace"
    )
    assert f'add "AND {prefixed("t")}" to the ON of its outer join' in outer
    # A derived table with the bounds would add the column queue to the result.
    using = unbounded_error("SELECT *, t.queue FROM (SELECT 'a' id) n LEFT JOIN tasks t USING (id)")
    assert "to an ON that replaces USING" in using and "Suggested" not in using
    many = unbounded_error(" UNION ALL ".join(["SELECT 1 FROM tasks"] * 200))
    assert "; and for 199 more" in many and "Suggested" not in many
    assert len(many) <= 511


@pytest.mark.parametrize("clause", ["tasks t WHERE", "namespaces n LEFT JOIN tasks t ON"])
def test_error_for_long_query_asks_for_parentheses_only_around_or(clause: str) -> None:
    start = f"SELECT '{'x' * 500}' FROM {clause}"
    advice = "after you put the condition in parentheses"

    assert advice in unbounded_error(f"{start} t.id = 'a' OR t.id = 'b'")
    assert advice not in unbounded_error(f"{start} t.id = 'a' AND t.id = 'b'")
