"""Tests the ClickHouse examples of ``docs/how-to/query-several-clusters.md``.

The examples query two clusters whose archives are in a local directory.
"""

from pathlib import Path

import pytest

from tests.engines.clickhouse import check_clickhouse_recipe
from tests.engines.deployment import ARCHIVE_ROOT, Archive, run_deployment

pytestmark = [pytest.mark.system, pytest.mark.expensive]


def test_clickhouse_returns_each_task_once(tmp_path: Path) -> None:
    with run_deployment(Archive(str(tmp_path))) as deployment:
        recipe = deployment.read_recipe("clickhouse-directory.sql", {ARCHIVE_ROOT: str(tmp_path)})
        check_clickhouse_recipe(deployment, recipe)
