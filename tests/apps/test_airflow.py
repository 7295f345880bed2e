"""Runs a DAG with Airflow's CeleryExecutor. The broker URL is the only setting that concerns z4."""

import json
import re
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.apps.deployment import Deployment, deploy
from tests.waiting import HANG_TIMEOUT_S
from z4sql.testing.ports import free_ports

pytestmark = [pytest.mark.client, pytest.mark.system, pytest.mark.failover]

GUIDE = Path(__file__).parents[2] / "docs/how-to/run-airflow-on-z4.md"
SETTINGS = """
[core]
executor = CeleryExecutor
load_examples = False
dags_are_paused_at_creation = False
execution_api_server_url = http://127.0.0.1:{api_port}/execution/
dagbag_import_timeout = 600

[database]
sql_alchemy_conn = sqlite:///{home}/airflow.db?timeout=120

[api_auth]
jwt_secret = {secret}

[celery]
broker_url = {broker_url}
worker_concurrency = 1
# As on a host with four cores, the scheduler forks a publisher for each mapped task.
sync_parallelism = 3

# Tolerate a busy machine, and an API server that starts after the worker.
[workers]
execution_api_timeout = 120
execution_api_retries = 100
execution_api_retry_wait_max = 5
"""
TASK_INSTANCES = [
    ("add_up", -1, 2),
    ("list_numbers", -1, 1),
    ("square", 0, 1),
    ("square", 1, 1),
    ("square", 2, 1),
]
"""The task ID, map index and number of tries of each task instance."""


@pytest.fixture
def airflow(tmp_path: Path) -> Iterator[Deployment]:
    with deploy("airflow", tmp_path) as deployment:
        # The first address in the URL is that of the peer that the test kills.
        leader = deployment.cluster.leader()
        peers = "&".join(f"peer={peer.service_address}" for peer in deployment.cluster.others(leader))
        url, port = f"z4://{leader.service_address}/airflow?{peers}", free_ports(1)[0]
        settings = SETTINGS.format(home=tmp_path, api_port=port, secret="s" * 64, broker_url=url)
        (tmp_path / "airflow.cfg").write_text(settings)
        (tmp_path / "dags").mkdir()
        shutil.copy(Path(__file__).with_name("airflow_dag.py"), tmp_path / "dags")
        (tmp_path / "runs").touch()
        (tmp_path / "hold").touch()
        deployment.environment["AIRFLOW_HOME"] = str(tmp_path)
        deployment.run("migrate", "airflow", "db", "migrate")
        deployment.run("parse", "airflow", "dags", "reserialize")
        for name, command in {
            "api": f"api-server --apps execution --host 127.0.0.1 --port {port}",
            "scheduler": "scheduler --skip-serve-logs",
            "worker": "celery worker --skip-serve-logs --queues default,reports",
        }.items():
            deployment.start(name, "airflow", *command.split())
        yield deployment
        # A task has its own process group, so it would outlive the worker.
        (tmp_path / "hold").unlink(missing_ok=True)


def query_airflow(airflow: Deployment, statement: str) -> list[tuple[Any, ...]]:
    with closing(sqlite3.connect(airflow.directory / "airflow.db", timeout=HANG_TIMEOUT_S)) as database:
        return database.execute(statement).fetchall()


def list_messages(airflow: Deployment) -> list[tuple[Any, ...]]:
    """Run the guide's query. A row has the namespace, DAG, task, map index, try, state and attempts."""
    (statement,) = re.findall(r"```sql\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    return airflow.query(statement)


def test_dag_runs_each_try_once_when_the_leader_is_killed(airflow: Deployment) -> None:
    """When the leader is killed, one mapped task is running, two are waiting, and `add_up` is not sent."""
    runs = airflow.directory / "runs"

    def read_outcome() -> list[tuple[str]]:
        return query_airflow(airflow, "SELECT state FROM dag_run WHERE state IN ('success', 'failed')")

    def find_running_square() -> tuple[Any, ...] | None:
        assert not read_outcome(), airflow.read_log("scheduler")
        squares = [row for row in list_messages(airflow) if row[2] == "square"]
        if {row[3] for row in squares} != {0, 1, 2}:
            return None
        return next((row[:5] for row in squares if row[5] == "leased"), None)

    airflow.wait_for(lambda: "square" in runs.read_text() or read_outcome(), "the first mapped task")
    running = airflow.wait_for(find_running_square, "the messages of all mapped tasks")

    airflow.cluster.leader().kill()
    (airflow.directory / "hold").unlink()

    assert airflow.wait_for(read_outcome, "the end of the DAG") == [("success",)]
    instances = query_airflow(
        airflow, "SELECT task_id, region_index, try_number, state FROM task_instance WHERE working_set"
    )
    assert sorted(instances) == [(*instance, "success") for instance in TASK_INSTANCES]
    ((total,),) = query_airflow(
        airflow,
        "SELECT value FROM xcom_v2 JOIN task_instance ON task_instance.id = task_instance_id "
        "WHERE task_id = 'add_up'",
    )
    assert json.loads(str(total)) == 14
    expected_runs = ["add_up", "add_up", "list_numbers", "square(1)", "square(2)", "square(3)"]
    assert sorted(runs.read_text().split()) == expected_runs

    # Airflow sends a try again if publishing it times out, and its worker then rejects the duplicate.
    expected = {
        ("airflow.reports" if task == "add_up" else "airflow.default", "squares", task, index, number)
        for task, index, tries in TASK_INSTANCES
        for number in range(1, tries + 1)
    }
    airflow.wait_for(
        lambda: {row[:5] for row in list_messages(airflow) if row[5] == "done"} == expected, "all acks"
    )
    assert (*running, "done", 1) in list_messages(airflow), "the running task lost its lease"
