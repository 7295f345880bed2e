"""Sets up two clusters and their archives to test the guide ``docs/how-to/query-several-clusters.md``.

The clusters have tasks at every stage of their life cycle. Some are unfinished, some are finished but not yet
archived, some are in both a cluster and its archive, and some remain only in the archive.
"""

import json
import re
import shlex
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pymysql

from tests.cli.runner import run_cli
from tests.waiting import wait_for
from z4sql.cli.base.errors import OK, UNAVAILABLE
from z4sql.testing import TestCluster

GUIDE = Path(__file__).parents[2] / "docs/how-to/query-several-clusters.md"
REFERENCE = Path(__file__).parents[2] / "docs/reference/query-engines.md"
"""The page that continues the guide with the recipes for Spark, Trino and Delta Lake."""
ARCHIVE_ROOT = "/var/archive/tasks"
"""The directory that holds the archives in the guide."""
NAMESPACES = ("emails", "Mail/ü %41+", "007")
"""The namespaces of both clusters. One is escaped in its folder's name, and one looks like a number."""
SINCE, UNTIL = datetime(2026, 1, 1, tzinfo=UTC), datetime(2026, 2, 1, tzinfo=UTC)
"""The range of delivery times that the guide's examples query."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_TIMEOUT_S = 300


class Row(NamedTuple):
    """A row of the view ``combined_tasks``, which combines the live and archived tasks of both clusters.

    Times are in microseconds since the Unix epoch.
    """

    cluster: str
    namespace: str
    id: str
    deliver_at_us: int
    state: str
    finished_at_us: int | None
    story: str
    """The only metadata value, which describes what happened to the task."""


class Archive(NamedTuple):
    """A storage location that holds a separate archive for each cluster."""

    root: str
    format: str = "parquet"
    url_query: str = ""


class Deployment:
    """Two test clusters, ``eu`` and ``us``, on which the code examples in `GUIDE` can run.

    This class also tracks the tasks that it creates, so that it can provide the examples' expected results.
    """

    def __init__(self, clusters: dict[str, TestCluster], archives: Sequence[Archive]) -> None:
        self._clusters = clusters
        self._archives = archives
        self._rows: dict[tuple[str, str, str], Row] = {}

    def get_rows(self) -> Counter[Row]:
        """Return the rows that a query engine should find in the time range of the guide's examples.

        There is one row for each task with ``SINCE <= deliver_at < UNTIL``. Each row holds the latest state
        that the gRPC API reported for the task.
        """
        return Counter(
            row for row in self._rows.values() if _to_us(SINCE) <= row.deliver_at_us < _to_us(UNTIL)
        )

    def count_by_state(self) -> list[tuple[str, str, int]]:
        """Return the number of tasks in the namespace ``emails``, as sorted (cluster, state, count) tuples.

        This is the expected result of the example queries in `GUIDE`.
        """
        counts = Counter((row.cluster, row.state) for row in self.get_rows() if row.namespace == "emails")
        return sorted((*key, count) for key, count in counts.items())

    def read_recipe(self, title: str, replacements: dict[str, str] | None = None) -> str:
        """Return the code block that has the given `title` in `GUIDE` or `REFERENCE`, adapted for a test.

        Each key of `replacements` is replaced with its value, and the example addresses are replaced with the
        addresses of the test clusters.
        """
        pattern = rf'^```\w+ title="{re.escape(title)}"\n(.*?)^```'
        (code,) = re.findall(pattern, GUIDE.read_text() + REFERENCE.read_text(), re.MULTILINE | re.DOTALL)
        for example, actual in (replacements or {}).items():
            code = code.replace(example, actual)
        for name, cluster in self._clusters.items():
            code = code.replace(f"{name}.example.com:3306", f"127.0.0.1:{cluster.sql_port}")
            code = code.replace(f"{name}.example.com:6355", cluster.address)
        return code

    def populate(self) -> None:
        """Create, finish and archive the tasks of both clusters."""
        first, last = SINCE, UNTIL - timedelta(milliseconds=1)
        self._change(self._create("only archived", first, last, UNTIL), "cancel")
        twice = self._change(self._create("archived twice", last), "cancel")
        redriven = self._change(self._create("archived, then rescheduled", last), "cancel")
        self._archive()
        self._change(twice, "redrive")
        self._change(twice, "cancel")
        self._change(redriven, "redrive")
        self._change(redriven, "reschedule", first + timedelta(days=9, microseconds=123_456))
        self._archive()
        for cluster in self._clusters.values():
            cluster.clock.advance(days=2)
        wait_for(self._has_no_finished_tasks, "retention deletes the archived tasks")
        self._change(self._create("live and archived", first), "cancel")
        self._archive()
        self._change(self._create("finished, but not yet archived", last), "cancel")
        self._create("never finished: ü", first - timedelta(milliseconds=1), first, last, UNTIL)
        wait_for(self._has_current_sql_replicas, "the SQL replicas catch up")

    def _create(self, story: str, *times: datetime) -> list[tuple[str, str, str]]:
        """Create one task for every combination of cluster, namespace and delivery time in `times`.

        `story` describes what the test does to the tasks, and is stored in their metadata. Return a (cluster,
        namespace, task ID) tuple for each task.
        """
        tasks = [
            (name, namespace, cluster.client.create(namespace, deliver_at=time, metadata={"story": story}))
            for name, cluster in self._clusters.items()
            for namespace in NAMESPACES
            for time in times
        ]
        return self._change(tasks, "get")

    def _change(
        self, tasks: list[tuple[str, str, str]], method: str, *arguments: Any
    ) -> list[tuple[str, str, str]]:
        """Call the client method named `method` on each of `tasks`, and return `tasks`.

        After each call, the task's new state is saved as its expected row.
        """
        for key in tasks:
            client = self._clusters[key[0]].client
            getattr(client, method)(*key[1:], *arguments)
            task = client.get(*key[1:])
            finished_at_us = task.finished_at and _to_us(task.finished_at)
            self._rows[key] = Row(
                *key, _to_us(task.deliver_at), task.state, finished_at_us, task.metadata["story"]
            )
        return tasks

    def _archive(self) -> None:
        """Write the finished tasks to every archive, using the ``z4 archive`` commands in `GUIDE`."""
        for archive in self._archives:
            for line in self.read_recipe("archive.sh", {ARCHIVE_ROOT: archive.root}).splitlines():
                *command, location = shlex.split(line)
                # A namespace has only one archive at a time, so disable each before the next one.
                for options in (["--once", "--format", archive.format], ["--disable"]):
                    arguments = [*command, location + archive.url_query, *options]
                    wait_for(partial(_try_archiver, arguments), "the cluster responds")

    def _has_no_finished_tasks(self) -> bool:
        return not any(
            list(cluster.client.list(namespace, states=["canceled"]))
            for cluster in self._clusters.values()
            for namespace in NAMESPACES
        )

    def _has_current_sql_replicas(self) -> bool:
        try:
            for cluster in self._clusters.values():
                with pymysql.connect(host="127.0.0.1", port=cluster.sql_port, user="test") as connection:
                    connection.query("SELECT count(*) FROM z4.namespaces")
        except pymysql.Error:
            return False
        return True


@contextmanager
def run_deployment(*archives: Archive) -> Iterator[Deployment]:
    """Start and populate two clusters, and write the same finished tasks to each of `archives`."""
    with TestCluster(rpc_timeout=_TIMEOUT_S) as eu, TestCluster(rpc_timeout=_TIMEOUT_S) as us:
        deployment = Deployment({"eu": eu, "us": us}, archives)
        deployment.populate()
        yield deployment


def parse_rows(rows: Iterable[Sequence[Any]]) -> Counter[Row]:
    """Convert the result of a query to a multiset of `Row` objects.

    The last column of each row must hold the task's metadata as JSON text.
    """
    return Counter(Row(*row[:-1], json.loads(row[-1])["story"]) for row in rows)


def split_statements(script: str) -> list[str]:
    """Split an SQL script into statements. Its string literals must not contain semicolons."""
    return [statement for statement in map(str.strip, script.split(";")) if statement]


def _try_archiver(arguments: list[str]) -> bool:
    """Run ``z4 archive``, and return True if it succeeds.

    Return False if the cluster did not respond in time, which can happen on a busy machine. Any other error
    fails the test.
    """
    done = run_cli(*arguments)
    assert done.returncode in (OK, UNAVAILABLE), done.stderr
    return done.returncode == OK


def _to_us(time: datetime) -> int:
    return (time - _EPOCH) // timedelta(microseconds=1)
