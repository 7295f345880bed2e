"""Tests that every query in the Grafana dashboards runs and that every metric they use exists."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from prometheus_client import REGISTRY

from tests.sql.cookbook import CookbookRunner
from tests.sql_queries import query
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import is_serving_sql
from z4sql.runtime.metrics import Metrics
from z4sql.testing import TestCluster

DIRECTORY = Path(__file__).parents[2] / "docs" / "grafana"
_MACROS = (
    # These expansions match those of Grafana's MySQL data source.
    (r"\$__timeFilter\((\w+)\)", r"\1 BETWEEN FROM_UNIXTIME(1649894400) AND FROM_UNIXTIME(1649980800)"),
    (r"\$__timeGroup\((\w+), '5m'\)", r"UNIX_TIMESTAMP(\1) DIV 300 * 300"),
    (r"\$namespace", "shop.send_welcome"),
)


def _texts(name: str, key: str) -> Iterator[str]:
    def walk(node: object) -> Iterator[str]:
        if isinstance(node, dict):
            if key in node:
                yield node[key]
            for value in node.values():
                yield from walk(value)
        elif isinstance(node, list):
            for value in node:
                yield from walk(value)

    return walk(json.loads((DIRECTORY / name).read_text()))


async def test_every_query_of_the_tasks_dashboard_succeeds(tmp_path: Path) -> None:
    queries = [*_texts("tasks-mysql.json", "rawSql"), "SELECT name FROM namespaces ORDER BY name"]
    assert len(queries) >= 8
    kitchen = CookbookRunner(tmp_path / "state")
    try:
        for sql in queries:
            for macro, text in _MACROS:
                sql = re.sub(macro, text, sql)
            assert (await kitchen.run_query(sql)).count("\n") >= 3, sql
    finally:
        kitchen.close()


@pytest.mark.system
def test_errors_panel_counts_failures_without_an_error_text() -> None:
    (panel,) = [text for text in _texts("tasks-mysql.json", "rawSql") if "GROUP BY last_error" in text]
    sql = panel.replace("$namespace", "mail").replace("$__timeFilter(last_attempt_at)", "TRUE")

    with TestCluster(rpc_timeout=HANG_TIMEOUT_S) as cluster:
        for _ in range(3):
            cluster.client.create("mail")
        with cluster.client.consume("mail", limit=3) as deliveries:
            for delivery, error in zip(deliveries, ("", "", "bounced"), strict=True):
                delivery.dead(error)

        cluster.client.create("mail")
        wait_for(lambda: is_serving_sql(cluster.sql_port), "the SQL port")
        assert [tasks for _, tasks, _ in query(cluster.sql_port, sql)] == [2, 1]


def test_every_metric_of_the_cluster_dashboard_is_exported() -> None:
    if not any(metric.name == "z4_is_leader" for metric in REGISTRY.collect()):
        Metrics()  # Metrics can be registered only once per process, and another test may have done so.
    known = {sample for metric in REGISTRY.collect() for sample in (metric.name, f"{metric.name}_total")}
    expressions = list(_texts("cluster-prometheus.json", "expr"))
    requested = {name.removesuffix("_bucket") for text in expressions for name in re.findall(r"z4_\w+", text)}
    assert len(requested) >= 8
    assert requested <= known, requested - known
