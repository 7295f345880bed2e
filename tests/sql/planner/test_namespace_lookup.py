"""Tests for queries that do not list the namespaces that they read.

Such a query may select namespaces with a pattern or a subquery, or preview a table with a small ``LIMIT``. It
may also read a view, which must warn if it omits tasks.
"""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.mysql.front_driver import engine, rows_of
from tests.sql.planner_tables import NOW_US
from tests.sql.service import DirectCopy, create_service, run_query
from tests.tasks.life_history import History
from tests.tasks.stores import add_tasks, open_machine
from tests.tasks.task_log import opened
from z4sql.access.users import Grant, User, UserRole
from z4sql.mysql.context import ResourceLimits, StatementContext
from z4sql.mysql.errors import SqlError, Unbounded
from z4sql.mysql.result import ResultSet
from z4sql.mysql.statements.frontend import Front
from z4sql.mysql.wire.connections import ConnectionRegistry
from z4sql.server.rpc.health import Readiness
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.sql.catalog.z4_tables import CHANGES, MEMBERS
from z4sql.sql.executor.constants import Evaluation
from z4sql.sql.executor.executor import QueryService
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.machine import TaskMachine

NAMES = ("Shop.eu", "mail", "shop.eu", "shop.us", "shop_x")
SHOPS = ["shop.eu", "shop.us"]
TIMES_US = (0, NOW_US, NOW_US + 10**15)
ANY_TIME = "deliver_at > '1900-01-01'"
USERS = {
    "root": User("root", frozenset({UserRole.READ})),
    "ann": User("ann", frozenset({UserRole.READ}), Grant(("shop.e*", "mail"))),
}


@dataclass
class Server:
    machine: TaskMachine
    front: Front

    def add(self, namespace: str) -> None:
        add_tasks(self.machine, [NewTask(namespace, deliver_at_us=time_us) for time_us in TIMES_US])

    async def run(self, *statements: str, user: str = "root") -> ResultSet:
        session = self.front.open_session(1, user, "localhost", "z4", {})
        for sql in statements:
            result = await self.front.execute(session, sql)
        assert isinstance(result, ResultSet)
        return result

    async def rows(self, *statements: str, user: str = "root") -> list[tuple[object, ...]]:
        return await rows_of(await self.run(*statements, user=user))

    async def scanned(self, sql: str, user: str = "root") -> list[str]:
        """Return the namespaces that the plan of ``sql`` reads."""
        steps = await self.rows(f"EXPLAIN {sql}", user=user)
        return [name for name in NAMES if any(repr(name) in str(step[-1]) for step in steps)]


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    machine = open_machine(tmp_path / "state", offset_us=0)
    service, _ = create_service(machine)
    users, limits = SimpleNamespace(by_name=USERS.get), ResourceLimits(preview_rows=20)
    created = Server(
        machine, Front(service, Z4Catalog(), ConnectionRegistry(), lambda: NOW_US, users=users, limits=limits)
    )
    for name in NAMES:
        created.add(name)
    yield created
    service.close()
    machine.close()


@pytest.mark.slow_after(5)
@pytest.mark.parametrize(
    ("clauses", "names"),
    [
        ("WHERE namespace LIKE 'shop.%'", SHOPS),
        ("WHERE queue LIKE 'shop_%'", [*SHOPS, "shop_x"]),
        (r"WHERE namespace LIKE 'shop\_%'", ["shop_x"]),
        (r"WHERE namespace LIKE 'shop\\'", []),
        ("WHERE namespace LIKE '_hop.eu'", ["Shop.eu", "shop.eu"]),
        ("WHERE namespace LIKE 'shop|_%' ESCAPE '|'", ["shop_x"]),
        ("WHERE (namespace LIKE 'Shop%' OR namespace LIKE 'shop%')", ["Shop.eu", *SHOPS, "shop_x"]),
        ("WHERE namespace LIKE 'SHOP.EU' COLLATE utf8mb4_0900_ai_ci", ["Shop.eu", "shop.eu"]),
        ("WHERE namespace LIKE BINARY '%.us'", ["shop.us"]),
        ("WHERE namespace REGEXP '^shop[.]'", SHOPS),
        ("WHERE namespace LIKE 'none%'", []),
        ("WHERE (`namespace` >= 'shop.' AND `namespace` < 'shop/')", SHOPS),
        ("WHERE 'shop`' > namespace AND attempts = 0 AND 'shop_' <= queue", ["shop_x"]),
        ("WHERE (namespace = 'mail' OR (namespace >= 'S' AND namespace < 'T'))", ["Shop.eu", "mail"]),
        ("WHERE namespace IN (SELECT name FROM namespaces)", list(NAMES)),
        ("WHERE namespace IN (SELECT name FROM namespaces WHERE name LIKE 'shop.%' AND NOT paused)", SHOPS),
        ("WHERE namespace IN (SELECT name FROM z4.namespaces n WHERE n.tasks_dead > 0)", []),
        ("JOIN namespaces n ON n.name = namespace WHERE LENGTH(n.name) = 4", ["mail"]),
        ("JOIN namespaces n ON namespace = n.name WHERE n.name LIKE 'shop.%'", SHOPS),
    ],
)
async def test_query_reads_only_the_matching_granted_namespaces(
    server: Server, clauses: str, names: list[str]
) -> None:
    sql = f"SELECT namespace FROM tasks {clauses} AND {ANY_TIME}"
    for user in USERS.values():
        granted = list(filter(user.grant.allows, names))
        assert sorted(await server.rows(sql, user=user.name)) == sorted([(name,) for name in granted] * 3)
        assert await server.scanned(sql, user.name) == granted
    with pytest.raises(Unbounded, match=r"filter on deliver_at\."):
        await server.rows(f"SELECT namespace FROM tasks {clauses}")


@pytest.mark.parametrize(
    "condition",
    [
        "namespace >= 'shop.' AND namespace < 'shoq/'",
        "namespace >= 'shop.' AND namespace <= 'shop/'",
        "(namespace >= 'shop.' OR namespace < 'shop/')",
        "NOT (namespace >= 'shop.' AND namespace < 'shop/')",
        "namespace >= 'shop.' COLLATE utf8mb4_0900_ai_ci AND namespace < 'shop/'",
    ],
)
async def test_range_of_namespaces_is_no_bound_unless_it_is_a_prefix(server: Server, condition: str) -> None:
    with pytest.raises(Unbounded, match="filter on namespace"):
        await server.rows(f"SELECT namespace FROM tasks WHERE {condition} AND {ANY_TIME}")


async def test_repeated_query_sees_new_namespaces_and_its_own_grant(server: Server) -> None:
    sql = f"SELECT COUNT(*) FROM tasks WHERE namespace LIKE 'shop.%' AND {ANY_TIME}"
    assert [await server.rows(sql) for _ in range(3)] == [[(6,)]] * 3
    assert await server.rows(sql, user="ann") == [(3,)]
    server.add("shop.uk")
    assert await server.rows(sql) == [(9,)]


async def test_plain_namespace_pattern_is_planned_without_the_engine(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(Evaluation, "find_namespaces")
    sql = f"SELECT COUNT(*) FROM tasks WHERE namespace LIKE 'shop.%' AND {ANY_TIME}"
    assert await server.rows(sql) == [(6,)]


@pytest.mark.parametrize("table", ["tasks", "(SELECT * FROM tasks) spark"])
async def test_is_null_on_a_required_column_is_an_empty_branch(server: Server, table: str) -> None:
    first_partition = "deliver_at < '2000-01-01' OR deliver_at IS NULL"
    sql = f"SELECT COUNT(*) FROM {table} WHERE namespace = 'mail' AND ({first_partition})"
    assert await server.rows(sql) == [(1,)]


@pytest.mark.parametrize("outer", ["{}", "(SELECT t.id FROM {}) t"])
async def test_is_null_finds_the_unmatched_rows_of_an_outer_join(server: Server, outer: str) -> None:
    join = f"namespaces LEFT JOIN tasks t ON namespace = name AND namespace LIKE 's%' AND {ANY_TIME}"
    assert await server.rows(f"SELECT COUNT(*) FROM {outer.format(join)} WHERE t.id IS NULL") == [(2,)]


@pytest.mark.parametrize("table", ["tasks", "task_events"])
async def test_preview_returns_the_first_granted_rows(server: Server, table: str) -> None:
    assert len(await server.rows(f"SELECT t.* FROM z4.{table} t LIMIT 2, 10")) == 10
    assert len(await server.rows("SET sql_select_limit = 1", f"SELECT * FROM {table}")) == 1
    sql = f"SELECT namespace FROM {table} LIMIT 20"
    assert len(await server.rows(sql)) == 15
    assert set(await server.rows(sql, user="ann")) == {("mail",), ("shop.eu",)}


DATASET = "SELECT metadata->>'$.task' AS task, namespace, state FROM tasks WHERE namespace {}"


@pytest.mark.parametrize("form", ["{} LIMIT 20", "SELECT * FROM ({}) AS virtual_table LIMIT 20"])
async def test_preview_can_select_namespaces(server: Server, form: str) -> None:
    for condition, names in (("= 'mail'", ["mail"]), ("= 'shop_x'", ["shop_x"]), ("LIKE 'shop.%'", SHOPS)):
        rows = await server.rows(form.format(DATASET.format(condition)))
        assert sorted(str(row[1]) for row in rows) == sorted(names * 3)
    assert len(await server.rows(form.format(DATASET.format("LIKE 'shop.%'")), user="ann")) == 3
    with pytest.raises(SqlError) as denied:
        await server.rows(form.format(DATASET.format("= 'shop_x'")), user="ann")
    assert denied.value.code == 1142


async def test_default_settings_allow_one_row_of_selected_namespaces(server: Server) -> None:
    service, _ = create_service(server.machine)
    dataset = DATASET.format("= 'mail'")
    assert await run_query(service, f"{dataset} LIMIT 1") == [(None, "mail", "scheduled")]
    for sql in (f"{dataset} LIMIT 2", f"{dataset} LIMIT 1, 1", "SELECT * FROM tasks LIMIT 1"):
        with pytest.raises(Unbounded, match="all_tasks"):
            await run_query(service, sql)
    service.close()


@pytest.mark.parametrize(
    ("sql", "names"),
    [
        ("SELECT DISTINCT namespace AS column_values FROM z4.tasks LIMIT 10000", NAMES),
        (
            "SELECT namespace AS namespace FROM z4.tasks GROUP BY namespace ORDER BY namespace LIMIT 1000",
            NAMES,
        ),
        ("SELECT * FROM (SELECT DISTINCT queue FROM tasks WHERE namespace IS NOT NULL) t", NAMES),
        ("SELECT DISTINCT namespace FROM (" + DATASET.format("LIKE 'shop.%'") + ") AS virtual_table", SHOPS),
        ("SELECT DISTINCT namespace FROM tasks WHERE deliver_at BETWEEN '1980-01-01' AND '1981-01-01'", ()),
    ],
)
async def test_namespace_list_needs_no_bounds(server: Server, sql: str, names: list[str]) -> None:
    for user in USERS.values():
        result = await server.run(sql, user=user.name)
        granted = [(name,) for name in names if user.grant.allows(name)]
        assert sorted(await rows_of(result)) == granted
        assert result.scanned_rows() == len(granted)


async def test_documented_query_finds_a_task_of_the_current_second(server: Server) -> None:
    text = (Path(__file__).parents[3] / "docs/quickstart.md").read_text()
    sql = text.split("```sql")[1].split(";")[0]
    assert NOW_US % 10**6
    add_tasks(server.machine, [NewTask("demo.greet", {}, b'{"name": "Ada"}', NOW_US)])
    assert len(await server.rows(sql)) == 1


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM tasks",
        "SELECT * FROM tasks LIMIT 21",
        "SELECT * FROM tasks LIMIT 1, 20",
        "SELECT * FROM tasks WHERE attempts = 9 LIMIT 1",
        "SELECT * FROM tasks ORDER BY attempts LIMIT 1",
        "SELECT COUNT(*) FROM tasks LIMIT 1",
        "SELECT DISTINCT state FROM tasks LIMIT 1",
        "SELECT ROW_NUMBER() OVER () FROM tasks LIMIT 1",
        "SELECT * FROM tasks WHERE namespace = 'mail'",
        "SELECT * FROM tasks WHERE namespace = 'mail' LIMIT 21",
        "SELECT * FROM tasks WHERE namespace = 'mail' AND attempts = 9 LIMIT 1",
        "SELECT * FROM (SELECT * FROM tasks WHERE namespace = 'mail') t WHERE attempts = 9 LIMIT 1",
        "SELECT * FROM (SELECT * FROM tasks WHERE namespace = 'mail' ORDER BY attempts) t LIMIT 1",
        "SELECT COUNT(*) FROM (SELECT * FROM tasks WHERE namespace = 'mail') t LIMIT 1",
        "SELECT * FROM tasks WHERE id = 'x' LIMIT 1",
        "SELECT namespace FROM tasks",
        "SELECT namespace, COUNT(*) FROM tasks GROUP BY namespace",
        "SELECT namespace FROM tasks GROUP BY namespace HAVING COUNT(namespace) > 1",
        "SELECT namespace FROM tasks GROUP BY namespace ORDER BY MAX(deliver_at)",
        "SELECT DISTINCT * FROM tasks",
        "SELECT DISTINCT namespace, RAND() FROM tasks",
        "SELECT DISTINCT namespace, ROW_NUMBER() OVER () FROM tasks",
        "SELECT DISTINCT namespace FROM tasks WHERE state = 'dead'",
        "SELECT DISTINCT namespace FROM tasks WHERE id = 'x'",
        "SELECT DISTINCT namespace FROM tasks WHERE HOUR(deliver_at) = 3",
        "SELECT DISTINCT namespace FROM (SELECT state AS namespace FROM tasks) t",
        "SELECT DISTINCT namespace FROM (SELECT namespace FROM tasks LIMIT 4) t",
        "SELECT 1 FROM tasks, namespaces LIMIT 1",
        "SELECT 1 FROM tasks WHERE namespace NOT LIKE 'a%' AND deliver_at > NOW()",
        "SELECT 1 FROM tasks WHERE namespace LIKE last_error AND deliver_at > NOW()",
    ],
)
async def test_query_that_is_not_a_small_preview_is_rejected(server: Server, sql: str) -> None:
    with pytest.raises(Unbounded):
        await server.rows(sql)


async def test_recent_view_follows_its_setting_and_the_clock_when_cached(tmp_path: Path) -> None:
    machine = opened(tmp_path / "finished", offset_us=0)
    history = History(3, machine)
    history.grow(60)
    catalog, context = Z4Catalog(recent_hours=2), StatementContext(NOW_US)
    service = QueryService(DirectCopy(machine), engine(), catalog)
    sql = f"SELECT id, FLOOR(UNIX_TIMESTAMP(finished_at)) FROM tasks WHERE namespace = 'a' AND {ANY_TIME}"
    ((task_id, finished_s),) = await run_query(service, f"{sql} ORDER BY 2 DESC LIMIT 1", context)
    now_us = (int(str(finished_s)) + 7_200) * 1_000_000
    server = Server(machine, Front(service, catalog, ConnectionRegistry(), lambda: now_us))
    for expected in ([(task_id,)], []):
        sql = f"SELECT id FROM recent_tasks WHERE namespace = 'a' AND id = '{task_id}'"
        assert await server.rows(sql) == expected
        assert await server.rows(sql.replace("recent_", "all_")) == [(task_id,)]
        now_us += 1_000_000
    service.close()
    machine.close()


async def test_keyword_finds_arguments_and_metadata_in_any_case_at_any_future_time(server: Server) -> None:
    later_us, values = NOW_US + 200 * 86_400_000_000, ("Ada_1@Example.com", 'ΟΔΟΣ, "İ"', "42")
    add_tasks(server.machine, [NewTask("mail", payload=b'{"Ada": 7}', deliver_at_us=NOW_US)] * 200)
    for value in values:
        payload = json.dumps({"to": [int(value) if value.isdigit() else value]}).encode()
        add_tasks(
            server.machine,
            [
                NewTask("mail", payload=payload, deliver_at_us=later_us),
                NewTask("mail", {"task": "remind", "user": value}, b"\xff", deliver_at_us=later_us + 1),
            ],
        )
    for constant in ("LOWER('aDA_1@example.COM')", f"LOWER('{values[1]}')", "'42'", "42"):
        sql = f"SELECT task_name FROM all_tasks WHERE {constant} MEMBER OF (keywords)"
        assert sorted(await server.rows(sql)) == [("mail",), ("remind",)], constant
        assert "search index" in str(await server.rows(f"EXPLAIN {sql}"))
    assert not await server.rows("SELECT id FROM all_tasks WHERE 'ada' MEMBER OF (keywords)")


async def test_keywords_ignore_accents_only_with_a_collation(server: Server) -> None:
    add_tasks(server.machine, [NewTask("mail", {"user": "José"}, deliver_at_us=NOW_US)])
    sql = "SELECT id FROM all_tasks WHERE "
    assert not await server.rows(sql + "'jose' MEMBER OF (keywords)")
    assert await server.rows(sql + """keywords LIKE '%"jose"%' COLLATE utf8mb4_0900_ai_ci""")


async def test_value_that_a_column_cannot_have_gives_a_warning(server: Server) -> None:
    states = "for column 'state'. Valid values: scheduled, leased, done, dead, canceled, expired"
    bounds = f"namespace = 'mail' AND {ANY_TIME}"
    for source, messages in (
        (f"tasks WHERE {bounds} AND state = 'Done '", []),
        (f"tasks WHERE {bounds} AND state = 'failed'", [f"Unknown value 'failed' {states}"]),
        (f"tasks WHERE {bounds} AND state = 'failed'", [f"Unknown value 'failed' {states}"]),
        ("recent_failures WHERE state NOT IN ('dead', ('cancelled'))", [f"'cancelled' {states}"]),
        ("(SELECT state s FROM dead) t WHERE 'x' <> s", [f"'x' {states}"]),
        ("(SELECT 'x' state) t WHERE state = 'x'", []),
        (f"task_events WHERE {bounds} AND kind = 'failed'", ["created, leased, acked"]),
        ("changes WHERE kind = 'pause'", ["paused, resumed"]),
        ("all_tasks WHERE 'Ada' MEMBER OF (keywords)", ["Use LOWER('Ada')"]),
        *(
            (f"tasks WHERE {bounds} AND {condition}", ["Metadata values are strings"] * is_mistake)
            for condition, is_mistake in (
                ("JSON_EXTRACT(metadata, '$.n') = '42'", False),
                ("metadata->'$.n' IN ('1', 2)", True),
                ("metadata->'$.n' <> TRUE", True),
                ("JSON_CONTAINS(metadata, '42', '$.n')", True),
                ("JSON_CONTAINS(metadata, JSON_OBJECT('n', 42))", True),
                ("""JSON_CONTAINS(metadata, '{"n": "42"}')""", False),
                ("metadata->>'$.n' > 50 AND payload_json->'$.n' = 1", False),
            )
        ),
    ):
        result = await server.run(f"SELECT * FROM {source}")
        await rows_of(result)
        found = [warning.message for warning in result.warnings.conditions]
        assert len(found) == len(messages) and all(map(str.__contains__, found, messages, strict=True)), (
            source
        )


def test_enumerations_have_the_values_that_the_peer_reports() -> None:
    assert set(MEMBERS.enumerations["state"]) >= set(Readiness)
    section = Path("docs/reference/changes.md").read_text().partition("\n### ")[0]
    documented = re.findall(r"`(\w+)`", " ".join(re.findall(r"^\| ([^|]+)", section, re.MULTILINE)))
    assert set(documented) == {"kind", *CHANGES.enumerations["kind"]}


async def test_conditions_on_a_view_reach_its_scan(server: Server) -> None:
    sql = "SELECT * FROM all_tasks WHERE namespace LIKE 'shop.%' AND 'ada' MEMBER OF (argument_values)"
    assert await server.scanned(sql) == SHOPS and await server.scanned(sql, "ann") == ["shop.eu"]
    assert "search index" in str(await server.rows(f"EXPLAIN {sql}"))
    add_tasks(server.machine, [NewTask("a", deliver_at_us=NOW_US)] * 1_000)
    first_page = await server.run("SELECT * FROM all_tasks LIMIT 10")
    assert len(await rows_of(first_page)) == 10 and first_page.scanned_rows() < 1_000
