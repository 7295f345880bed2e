"""Tests of what a database tool learns from the catalog, from errors and from HELP, with a real driver."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import mysql.connector
import pytest
from mysql.connector import FieldFlag, FieldType

from h2rpc.sockets import listening_sockets
from tests.sql.service import create_service
from tests.tasks.life_history import History
from tests.tasks.task_log import opened
from z4sql.access.users import Grant, User, UserRole
from z4sql.mysql.statements.frontend import Front
from z4sql.mysql.wire.connections import ConnectionRegistry
from z4sql.mysql.wire.server import WireServer
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.tasks.formats.model import NewTask

pytestmark = pytest.mark.system

USERS = {
    name: User(name, frozenset({UserRole.READ}), Grant((pattern,)))
    for name, pattern in (("root", "*"), ("ann", "aa"), ("eve", "none"))
}
ALL = "namespace LIKE '%' AND deliver_at > '1000-01-01'"
WIRE_NAMES = {
    "TINY": "tinyint",
    "SHORT": "smallint",
    "INT24": "mediumint",
    "LONG": "int",
    "LONGLONG": "bigint",
    "NEWDECIMAL": "decimal",
    "VAR_STRING": "varchar varbinary",
    "STRING": "char enum set",
    "BLOB": "text mediumtext longtext blob mediumblob longblob",
}
"""The declared types that each protocol type stands for, if their names differ."""


@dataclass
class Server:
    port: int

    async def run(self, sql: str, user: str = "root", *, prepared: bool = False) -> tuple[Any, Any]:
        def fetch() -> tuple[Any, Any]:
            with mysql.connector.connect(
                port=self.port, user=user, database="z4", use_pure=True
            ) as connection:
                cursor = connection.cursor(prepared=prepared)
                cursor.execute(sql)
                return cursor.description, cursor.fetchall()

        return await asyncio.to_thread(fetch)

    async def rows(self, sql: str, user: str = "root") -> Any:
        return (await self.run(sql, user))[1]

    async def list_warnings(self, sql: str) -> list[Any]:
        """Run a statement, and return its warnings other than notes."""

        def fetch() -> list[Any]:
            with mysql.connector.connect(
                port=self.port, user="root", database="z4", use_pure=True
            ) as connection:
                cursor = connection.cursor(buffered=True)
                cursor.execute(sql)
                cursor.execute("SHOW WARNINGS")
                return [row for row in cursor.fetchall() if row[0] != "Note"]

        return await asyncio.to_thread(fetch)


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[Server]:
    machine = opened(tmp_path / "state", offset_us=0)
    history = History(3, machine)
    history.grow(200)
    history.log.create(
        machine, [NewTask("many", {}, b"[%d]" % n, machine.applied_monotonic_us) for n in range(200)]
    )
    (service, _), connections = create_service(machine), ConnectionRegistry()
    users = SimpleNamespace(by_name=USERS.get)
    front = Front(service, Z4Catalog(), connections, lambda: machine.applied_monotonic_us, users=users)
    wire = WireServer(front, None, connections=connections)
    yield Server(await wire.start(listening_sockets("127.0.0.1", 0)))
    await wire.stop(1)
    service.close()
    machine.close()


async def test_every_column_is_sent_in_its_declared_type(server: Server) -> None:
    tables: dict[str, list[list[str]]] = {}
    for table, *column in await server.rows(
        "SELECT CONCAT(table_schema, '.`', table_name, '`'), column_name, data_type, column_type"
        " FROM information_schema.columns"
    ):
        tables.setdefault(table, []).append(column)
    assert ["arguments", "varchar", "varchar(1000)"] in tables["z4.`tasks`"]
    for table, columns in tables.items():
        names = ", ".join(f"`{name}`" for name, *_ in columns)
        description, _ = await server.run(f"SELECT {names} FROM {table} LIMIT 0")
        for (name, data_type, column_type), sent in zip(columns, description, strict=True):
            wire, flags = FieldType.get_info(sent[1]), sent[7]
            assert data_type in WIRE_NAMES.get(wire, wire.lower()).split(), (table, name)
            assert bool(flags & FieldFlag.ENUM) == (data_type == "enum"), (table, name)
            if data_type.endswith("int"):
                assert bool(flags & FieldFlag.UNSIGNED) == ("unsigned" in column_type), (table, name)


async def test_star_omits_exactly_the_invisible_columns(server: Server) -> None:
    counts = {}
    for table in (*(name for (name,) in await server.rows("SHOW TABLES")), "recent_tasks"):
        visible = [row[0] for row in await server.rows(f"DESCRIBE {table}") if row[-1] != "INVISIBLE"]
        for star in ("*", "t.*"):
            description, _ = await server.run(f"SELECT {star} FROM {table} t LIMIT 0")
            assert [column[0] for column in description] == visible
        counts[table] = len(visible)
    assert (counts["search"], counts["tasks"]) == (8, 12)
    task_columns = {row[0] for row in await server.rows("DESCRIBE tasks")}
    for view in ("all_tasks", "recent_tasks"):
        description, _ = await server.run(f"SELECT * FROM {view} LIMIT 0")
        assert task_columns - {column[0] for column in description} == set()
    assert await server.rows("SHOW TABLES LIKE 'recent_tasks'") == []


async def test_no_readable_column_of_a_view_follows_a_blob(server: Server) -> None:
    """DBeaver exports a BLOB to CSV without quotes, so its commas shift the values that follow it."""
    views = await server.rows("SELECT table_name FROM information_schema.views WHERE table_schema = 'z4'")
    blob_counts = {}
    for view in (*(name for (name,) in views), "recent_tasks", "search"):
        is_blob = ["blob" in str(column[1]) for column in await server.rows(f"DESCRIBE {view}")]
        assert is_blob == sorted(is_blob), view
        blob_counts[view] = sum(is_blob)
    assert blob_counts["all_tasks"] == 2


async def test_natural_join_ignores_invisible_columns(server: Server) -> None:
    sql = f"SELECT COUNT(*) FROM tasks {{}} WHERE {ALL}"
    assert await server.rows(sql.format("NATURAL JOIN (SELECT -1 priority) p")) == await server.rows(
        sql.format("")
    )
    assert await server.rows(sql.format("JOIN (SELECT -1 priority) p USING (priority)")) == [(0,)]


async def test_search_accepts_parameters_and_variables(server: Server) -> None:
    def search() -> list[Any]:
        with mysql.connector.connect(
            port=server.port, user="root", database="z4", use_pure=True
        ) as connection:
            cursor, found = connection.cursor(prepared=True), []
            for value in ("142", 142, b"142"):
                cursor.execute("SELECT * FROM search WHERE value = ? AND namespace = 'many'", [value])
                found += cursor.fetchall()
                cursor.execute("SET @v = ?", [value])
                cursor.execute("SELECT * FROM search WHERE value = @v AND namespace = 'many'")
                found += cursor.fetchall()
            return found

    assert [row[3] for row in await asyncio.to_thread(search)] == ["142"] * 6


async def test_error_about_bounds_leads_to_the_search(server: Server) -> None:
    with pytest.raises(mysql.connector.Error, match="table search .*Suggested query"):
        await server.rows("SELECT * FROM tasks")


async def test_narrow_numbers_have_the_same_values_in_both_protocols(server: Server) -> None:
    for sql in (
        "SELECT attempts, priority, deliver_at FROM all_tasks",
        "SELECT * FROM (SELECT attempts, id FROM dead) d",
        "SELECT paused, name FROM namespaces",
        "SELECT help_topic_id, help_category_id, name FROM mysql.help_topic",
    ):
        rows = await server.rows(sql)
        assert rows and rows == (await server.run(sql, prepared=True))[1]


async def test_row_estimates_count_only_granted_namespaces(server: Server) -> None:
    """A user must not learn the number of another tenant's tasks or namespaces from the catalog."""
    counts = set()
    for user in USERS:
        status = {row[0]: row[4] for row in await server.rows("SHOW TABLE STATUS", user)}
        assert [(status["tasks"],)] == await server.rows(f"SELECT COUNT(*) FROM tasks WHERE {ALL}", user)
        assert [(status["namespaces"],)] == await server.rows("SELECT COUNT(*) FROM namespaces", user)
        assert status["members"] is None and any(status.values()) == (user != "eve")
        counts.add(status["tasks"])
    assert len(counts) == len(USERS)


async def test_errors_name_a_remedy_that_works(server: Server) -> None:
    for sql in (
        "SELECT DISTINCT state FROM z4.tasks ORDER BY 1",
        "SELECT `task_failures`.* FROM `task_failures`",
        "TABLE tasks",
        "SELECT id, task_name, arguments, state, attempts, last_error, finished_at FROM tasks WHERE"
        " JSON_EXTRACT(metadata, '$.user_id') = 'newuser@example.com' AND state IN ('dead', 'expired')"
        " ORDER BY finished_at DESC LIMIT 20",
    ):
        with pytest.raises(
            mysql.connector.Error, match=r"1104.*view (all|recent)_.*Suggested query: .* '1900-01-01'"
        ) as caught:
            await server.rows(sql)
        assert len(caught.value.msg.encode()) <= 511
        await server.rows(caught.value.msg.partition("Suggested query: ")[2])
    for value in (
        "payload->>'$.a'",
        "JSON_KEYS(payload)",
        "1 MEMBER OF (payload)",
        "JSON_VALUE(payload, '$')",
    ):
        with pytest.raises(mysql.connector.Error, match=r"3144.*payload_json"):
            await server.rows(f"SELECT {value} FROM all_tasks")


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT 1 FROM tasks `a ``t` JOIN task_events `order` ON task_id = `a ``t`.id",
        "SELECT t.Arguments, t.task_name FROM dead d LEFT JOIN tasks t USING (id)",
        "SELECT f.explanation, f.queue FROM (SELECT '' task_id) d NATURAL LEFT JOIN task_failures f",
        "SELECT t.Lease_Owner FROM dead d LEFT JOIN tasks t USING (request_id)",
        "SELECT id FROM tasks WHERE Created_At < NOW() - INTERVAL 3 DAY",
    ],
)
async def test_suggested_query_runs(server: Server, sql: str) -> None:
    with pytest.raises(mysql.connector.Error, match=r"1104.*Suggested query: .* '1900-01-01'") as caught:
        await server.rows(sql)
    await server.rows(caught.value.msg.partition("Suggested query: ")[2])


async def test_help_lists_topics_whose_examples_run(server: Server) -> None:
    names = [name for name, _ in await server.rows("HELP 'contents'")]
    assert names == ["bounds", "limits", "recipes", "search", "tables"]
    assert await server.rows("HELP 'zebra'") == []
    for name in names:
        (topic,) = await server.rows(f"HELP {name.upper()}")
        assert topic in await server.rows("SELECT name, description, example FROM mysql.help_topic")
        for statement in topic[2].split(";")[:-1]:
            assert await server.list_warnings(statement) == [], statement


async def test_help_describes_every_table_and_column(server: Server) -> None:
    comments = await server.rows(
        "SELECT column_name, MAX(column_comment) FROM information_schema.columns WHERE table_schema = 'z4'"
        " AND column_name NOT IN (SELECT table_name FROM information_schema.tables WHERE table_schema = 'z4')"
        " GROUP BY 1 UNION SELECT table_name, MAX(column_comment) FROM information_schema.columns"
        " WHERE table_schema = 'z4' GROUP BY 1"
    )
    for name, comment in (*comments, ("explanation", "Why the task failed"), ("all_tasks", "explanation")):
        (topic,) = Z4Catalog().find_help_topics(name)
        assert topic.name == name and comment in topic.description
    ((_, description, _),) = await server.rows("HELP 'tasks'")
    assert "Column of" not in description
    ((_, _, example),) = await server.rows("HELP 'Explanation'")
    assert "explanation" in [column[0] for column in (await server.run(example))[0]]
    assert {"alerts", "lateness_ms"} <= dict(await server.rows("HELP late")).keys()


async def test_join_on_the_task_key_inherits_bounds_without_losing_rows(server: Server) -> None:
    key = "f.namespace = d.namespace AND f.task_id = d.id"
    ((namespace, task_id),) = await server.rows("SELECT namespace, id FROM dead LIMIT 1")
    sources = (
        *("dead", "all_tasks", "(SELECT namespace, id FROM finished_last ORDER BY id LIMIT 9)"),
        f"(SELECT namespace, id FROM tasks WHERE namespace = '{namespace}' AND id = '{task_id}')",
    )
    shapes = (
        f"{{d}} d JOIN {{f}} f ON {key}",
        f"{{f}} f RIGHT JOIN {{d}} d ON {key}",
        f"{{f}} f WHERE EXISTS (SELECT 1 FROM {{d}} d WHERE {key}) AND {ALL}",
        "{f} f WHERE (namespace, task_id) IN (SELECT namespace, id FROM {d} d)",
    )
    for source, shape, table in product(sources, shapes, ("task_events", "task_failures")):
        found, expected = [
            await server.rows(f"SELECT f.task_id FROM {shape.format(d=source, f=joined)} ORDER BY 1")
            for joined in (table, f"(SELECT * FROM {table} WHERE {ALL} LIMIT 99999)")
        ]
        assert found == expected and (found or table == "task_failures"), (source, shape, table)
    assert await server.rows(f"SELECT 1 FROM dead d JOIN task_events f ON {key}", "eve") == []
    for unbounded in (
        f"task_failures f LEFT JOIN dead d ON {key}",
        f"dead d JOIN task_failures f ON {key} OR f.occurrences",
        f"tasks d JOIN task_failures f ON {key}",
        "dead d JOIN task_failures f ON f.namespace = d.namespace",
        "dead d JOIN tasks f ON f.namespace = d.namespace AND f.deliver_at = d.deliver_at",
        "task_failures WHERE (namespace, task_id) NOT IN (SELECT namespace, id FROM dead)",
    ):
        with pytest.raises(mysql.connector.Error, match="1104"):
            await server.rows(f"SELECT 1 FROM {unbounded}")
