"""Runs the ClickHouse examples of ``docs/how-to/query-several-clusters.md``.

The examples run in chDB, which is ClickHouse packaged as a library.
"""

import json
import subprocess
import sys

from tests.engines.deployment import NAMESPACES, Deployment, parse_rows, split_statements
from tests.engines.servers import build_environment

# chDB runs in a child process, because it installs signal handlers and starts threads that never stop.
_PROGRAM = """
import json, sys
from chdb.session import Session

with Session() as session:
    session.query("SET output_format_json_quote_64bit_integers = 0")
    session.query("SET external_storage_connect_timeout_sec = 300")
    for statement in json.load(sys.stdin):
        if output := session.query(statement, "JSONCompact").bytes():
            print(json.dumps(json.loads(output)["data"]))
"""
_ALL_COLUMNS = """
SELECT cluster, namespace, id, toUnixTimestamp64Micro(deliver_at), state,
    toUnixTimestamp64Micro(finished_at), metadata
FROM combined_tasks(namespace = '{}', since = '2026-01-01', until = '2026-02-01')
"""


def check_clickhouse_recipe(deployment: Deployment, archive_recipe: str) -> None:
    """Run the documented ClickHouse examples, and assert that they return the expected tasks.

    The examples create the view ``combined_tasks``, which combines live and archived tasks.
    `archive_recipe` is the SQL that creates the view ``archive``, from which the archived tasks are read.
    """
    clusters, view, query = (
        deployment.read_recipe(f"clickhouse-{part}.sql") for part in ("clusters", "view", "query")
    )
    statements = split_statements(clusters + archive_recipe + view + query)
    # If ClickHouse applied these conditions before removing duplicates, a redriven task would match both.
    for condition in ("state = 'canceled'", "state != 'canceled'"):
        statements += [f"{_ALL_COLUMNS.format(namespace)} WHERE {condition}" for namespace in NAMESPACES]
    done = subprocess.run(
        [sys.executable, "-c", _PROGRAM],
        input=json.dumps(statements),
        env=build_environment(),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    counts, *results = map(json.loads, done.stdout.splitlines())
    assert parse_rows(row for rows in results for row in rows) == deployment.get_rows()
    assert sorted(map(tuple, counts)) == deployment.count_by_state()
