"""Tests that every query in the Grafana dashboards runs and that every metric they use exists."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

from prometheus_client import REGISTRY

from tests.sql.cookbook import CookbookRunner
from z4sql.runtime.metrics import Metrics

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
        for query in queries:
            for macro, text in _MACROS:
                query = re.sub(macro, text, query)
            assert (await kitchen.run_query(query)).count("\n") >= 3, query
    finally:
        kitchen.close()


def test_every_metric_of_the_cluster_dashboard_is_exported() -> None:
    if not any(metric.name == "z4_is_leader" for metric in REGISTRY.collect()):
        Metrics()  # Metrics can be registered only once per process, and another test may have done so.
    known = {sample for metric in REGISTRY.collect() for sample in (metric.name, f"{metric.name}_total")}
    expressions = list(_texts("cluster-prometheus.json", "expr"))
    requested = {name.removesuffix("_bucket") for text in expressions for name in re.findall(r"z4_\w+", text)}
    assert len(requested) >= 8
    assert requested <= known, requested - known
