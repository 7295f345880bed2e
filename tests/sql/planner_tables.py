"""Table definitions and helpers for the planner tests."""

from collections.abc import Mapping
from datetime import UTC, datetime, tzinfo
from functools import cache

from sqlglot import exp

from tests.mysql.local_engine import LocalEngine
from z4sql.mysql.binder.bind import bind
from z4sql.mysql.context import StatementContext
from z4sql.mysql.parser.grammar import parse
from z4sql.mysql.values.types import Collation, ColumnDefinition, Kind, SqlType, TableDefinition
from z4sql.sql.catalog import z4_tables
from z4sql.sql.executor.constants import Evaluation
from z4sql.sql.planner.plan import Plan, TablePlan
from z4sql.sql.planner.planner import Planner
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.scan.sources.small_tables import build_table

NAME = SqlType(Kind.STRING, 255, collation=Collation.BIN_0900)
INSTANT = SqlType(Kind.TIMESTAMP, scale=6)

TASKS = TableDefinition(
    "z4",
    "tasks",
    (
        ColumnDefinition("namespace", NAME, "varchar(255)", nullable=False),
        ColumnDefinition("id", NAME, "char(26)", nullable=False),
        ColumnDefinition("deliver_at", INSTANT, "timestamp(6)", nullable=False),
        ColumnDefinition("created_at", INSTANT, "timestamp(6)"),
        ColumnDefinition("state", NAME, "varchar(9)"),
        ColumnDefinition("attempts", SqlType(Kind.UINT), "int unsigned"),
        ColumnDefinition("metadata", SqlType(Kind.JSON), "json"),
        ColumnDefinition("payload", SqlType(Kind.BINARY), "longblob"),
        ColumnDefinition("payload_json", SqlType(Kind.JSON), "json"),
    ),
    bounded=True,
    has_flat_json=True,
    aliases={"queue": "namespace"},
)
NAMESPACES = TableDefinition(
    "z4",
    "namespaces",
    (
        ColumnDefinition("name", NAME, "varchar(255)"),
        ColumnDefinition("paused", SqlType(Kind.BOOL), "tinyint(1)"),
    ),
)
_NAMESPACE_ROWS = build_table(z4_tables.NAMESPACES, [{"name": name, "paused": False} for name in "ab"])


class Tables:
    """A catalog with only the tables `tasks` and `namespaces`."""

    def databases(self) -> list[str]:
        return ["z4"]

    def table(self, database: str, name: str) -> TableDefinition | None:
        tables = {"tasks": TASKS, "task": TASKS, "namespaces": NAMESPACES}
        return tables.get(name.lower()) if database.lower() == "z4" else None

    def tables(self, database: str) -> list[TableDefinition]:
        return [TASKS, NAMESPACES]


def us(text: str) -> int:
    """Convert an ISO timestamp in UTC to microseconds since the epoch."""
    moment = datetime.fromisoformat(text).replace(tzinfo=UTC)
    return int(moment.timestamp()) * 1_000_000 + moment.microsecond


NOW_US = us("2022-04-20 12:30:45.678901")


def planned(
    sql: str, *, zone: tzinfo = UTC, variables: Mapping[str, object] | None = None
) -> tuple[Plan, exp.Expression]:
    query = parse(sql)
    context = StatementContext(NOW_US, zone, user_variables=variables or {})
    return Planner(bind(query, Tables(), "z4"), sql, context).plan(context, create_evaluator()), query


def create_evaluator() -> Evaluation:
    """Return the evaluator with which the server plans a query whose constants need the engine."""
    return Evaluation(_engine(), QueryLimits(), _NAMESPACE_ROWS)


@cache
def _engine() -> LocalEngine:
    return LocalEngine()


def only(sql: str, **settings: object) -> TablePlan:
    """Plan the query ``sql``, which must refer to `tasks` exactly once, and return the plan for that scan."""
    query_plan, _ = planned(sql, **settings)  # type: ignore[arg-type]  # the settings of `planned`
    (table,) = query_plan.references.values()
    return table


def ranges(sql: str, **settings: object) -> list[tuple[str, int, int]]:
    return [(one.namespace, one.from_us, one.to_us) for one in only(sql, **settings).ranges]


def every_range(sql: str) -> dict[str, list[tuple[str, int, int]]]:
    """Return the planned ranges of ``sql`` by table alias."""
    query_plan, _ = planned(sql)
    return {
        table.alias: [(one.namespace, one.from_us, one.to_us) for one in table.ranges]
        for table in query_plan.references.values()
    }
