"""Tests the examples of ``docs/how-to/query-several-clusters.md`` that need additional software.

`make test-engines` installs that software: Spark, Trino and an S3-compatible server. The tests run the code
from the document, and change only its addresses, paths and credentials.
"""

import json
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.engines.clickhouse import check_clickhouse_recipe
from tests.engines.deployment import (
    ARCHIVE_ROOT,
    NAMESPACES,
    Archive,
    Deployment,
    Row,
    parse_rows,
    run_deployment,
    split_statements,
)
from tests.engines.servers import (
    ACCESS_KEY,
    FAST_START,
    SECRET_KEY,
    TRINO,
    Trino,
    build_environment,
    run_s3,
    run_trino,
)

pytestmark = [
    pytest.mark.system,
    pytest.mark.client,
    pytest.mark.skipif(not (TRINO.is_dir() and find_spec("pyspark")), reason="needs `make test-engines`"),
]

FORMATS = ("parquet", "delta")
SPARK_JOB_END = f"""
import json

columns = "cluster, namespace, id, unix_micros(deliver_at), state, unix_micros(finished_at), metadata"
tasks = combined_tasks({list(NAMESPACES)}, "2026-01-01", "2026-02-01")
rows = tasks.selectExpr(columns.split(", ")).collect()
with open("rows.json", "w") as file:
    json.dump(rows, file)
"""
# The list is so long that Trino would replace it with a range by default.
TRINO_NAMESPACES = ", ".join(f"'{name}'" for name in [*NAMESPACES, *range(1000, 1300)])
TRINO_MICROSECONDS = "CAST(round(to_unixtime(with_timezone({}, 'UTC')) * 1e6) AS bigint)"
TRINO_ALL_COLUMNS = f"""
SELECT cluster, namespace, id, {TRINO_MICROSECONDS.format("deliver_at")}, state,
    {TRINO_MICROSECONDS.format("finished_at")}, metadata
FROM lake.z4.combined_tasks WHERE namespace IN ({TRINO_NAMESPACES})
"""


@pytest.fixture(scope="module")
def s3_address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with run_s3(tmp_path_factory.mktemp("s3")) as address:
        yield address


@pytest.fixture(scope="module")
def archive_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("archives")


@pytest.fixture(scope="module")
def deployment(s3_address: str, archive_directory: Path) -> Iterator[Deployment]:
    """Provide two clusters whose tasks are archived both to a local directory and to S3.

    Each location has a Parquet archive and a Delta Lake archive, in folders that are named after the format.
    """
    bucket = f"s3://{ACCESS_KEY}:{SECRET_KEY}@company"
    url_query = f"?endpoint_override={s3_address}&scheme=http&region=us-east-1"
    local = [Archive(str(archive_directory / format), format) for format in FORMATS]
    remote = [Archive(f"{bucket}/{format}", format, url_query) for format in FORMATS]
    with run_deployment(*local, *remote) as running:
        yield running


@pytest.fixture(scope="module")
def trino(
    deployment: Deployment, s3_address: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Trino]:
    directory = tmp_path_factory.mktemp("trino")
    storage = (
        f"hive.metastore=file\nhive.metastore.catalog.dir=file://{directory}/metastore\n"
        f"hive.s3.endpoint=http://{s3_address}\nhive.s3.path-style-access=true\n"
        f"hive.s3.aws-access-key={ACCESS_KEY}\nhive.s3.aws-secret-key={SECRET_KEY}\n"
    )
    catalogs = {
        "eu": deployment.read_recipe("etc/catalog/eu.properties"),
        "us": deployment.read_recipe("etc/catalog/eu.properties", {"eu.example": "us.example"}),
        "lake": deployment.read_recipe("etc/catalog/lake.properties") + storage + "hive.security=allow-all\n",
        "delta": deployment.read_recipe("etc/catalog/delta.properties") + storage,
    }
    with run_trino(directory, deployment.read_recipe("etc/jvm.config").split(), catalogs) as running:
        yield running


@pytest.mark.parametrize("format", FORMATS)
def test_clickhouse_returns_each_task_once_from_s3(
    deployment: Deployment, s3_address: str, format: str
) -> None:
    replacements = {
        "https://s3.example.com/company/tasks": f"http://{s3_address}/company/{format}",
        "ACCESS_KEY": ACCESS_KEY,
        "SECRET_KEY": SECRET_KEY,
    }
    title = "clickhouse-delta.sql" if format == "delta" else "clickhouse-s3.sql"
    check_clickhouse_recipe(deployment, deployment.read_recipe(title, replacements))


@pytest.mark.parametrize("format", FORMATS)
def test_spark_returns_each_task_once(
    deployment: Deployment, archive_directory: Path, tmp_path: Path, format: str
) -> None:
    titles = (
        ["combined_tasks.py", "combined_tasks.py (Delta Lake)"]
        if format == "delta"
        else ["combined_tasks.py"]
    )
    replacements = {ARCHIVE_ROOT: str(archive_directory / format)}
    (tmp_path / "combined_tasks.py").write_text(
        "".join(deployment.read_recipe(title, replacements) for title in titles)
    )
    (tmp_path / "job.py").write_text(deployment.read_recipe("job.py") + SPARK_JOB_END)
    (driver,) = TRINO.glob("plugin/mysql/mysql-connector-j-*.jar")
    (tmp_path / "mysql-connector-j.jar").symlink_to(driver)
    (tmp_path / "spark-defaults.conf").write_text("spark.ui.enabled false\nspark.sql.shuffle.partitions 2\n")
    environment = build_environment()
    environment |= {
        "PATH": f"{Path(sys.executable).parent}:{environment['PATH']}",
        "JAVA_TOOL_OPTIONS": " ".join(FAST_START),
        "SPARK_CONF_DIR": str(tmp_path),
        "SPARK_LOCAL_IP": "127.0.0.1",
    }
    command = ["sh", "-c", deployment.read_recipe("submit.sh")]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    assert parse_rows(json.loads((tmp_path / "rows.json").read_text())) == deployment.get_rows()
    displayed = re.findall(r"^\| *(\w+)\| *(\w+)\| *(\d+)\|$", done.stdout, re.MULTILINE)
    assert (
        sorted((cluster, state, int(count)) for cluster, state, count in displayed)
        == deployment.count_by_state()
    )


@pytest.mark.parametrize("format", FORMATS)
def test_trino_returns_each_task_once_from_s3(deployment: Deployment, trino: Trino, format: str) -> None:
    def run_recipe(name: str) -> list[tuple[object, ...]]:
        script = deployment.read_recipe(f"trino-{name}.sql", {"s3://company/tasks": f"s3://company/{format}"})
        return [trino.query(statement) for statement in split_statements(script)][-1]

    trino.query("DROP SCHEMA IF EXISTS lake.z4 CASCADE")
    for name in ["delta", "view"] if format == "delta" else ["parquet", "sync", "view"]:
        run_recipe(name)
    actual, expected = parse_rows(trino.query(TRINO_ALL_COLUMNS)), deployment.get_rows()
    if format == "delta":
        actual, expected = round_finish_times(actual), round_finish_times(expected)
    assert actual == expected
    assert sorted(run_recipe("query")) == deployment.count_by_state()
    assert "java.sql.SQLException" not in trino.log.read_text(), "z4 rejected a statement that Trino sent"


def test_trino_passes_a_range_relative_to_now_to_z4(deployment: Deployment, trino: Trino) -> None:
    """Trino pushes a ``deliver_at`` condition that uses ``now()`` down to z4.

    z4 rejects a query that has no time range, so the query succeeds only if Trino sends the condition.
    """
    recent = deployment.read_recipe("trino-recent.sql")
    assert trino.query(f"SELECT count(*) FROM eu.z4.tasks WHERE namespace = 'empty' AND {recent}") == [(0,)]


def round_finish_times(rows: Counter[Row]) -> Counter[Row]:
    """Round the finish times to milliseconds, as Trino does when it reads a Delta Lake table."""
    return Counter(
        row._replace(finished_at_us=row.finished_at_us and (row.finished_at_us + 500) // 1000 * 1000)
        for row in rows.elements()
    )
