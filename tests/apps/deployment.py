"""Runs the programs of an application that `make test-apps` has installed, next to three peers."""

import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pymysql
import pytest

from tests.system.support.peers import FaultyCluster
from tests.waiting import wait_for
from z4sql.cli.dev.local_cluster import is_serving_sql
from z4sql.server.config import without_settings

ENVIRONMENTS = Path(__file__).parents[2] / ".apps"


class Deployment:
    """An application and its cluster. The output of each program is written to a log in `directory`."""

    def __init__(self, programs: Path, directory: Path, cluster: FaultyCluster) -> None:
        self.directory = directory
        self.cluster = cluster
        self.environment = without_settings(os.environ)
        # The application must use the client that is installed in its own environment.
        self.environment.pop("PYTHONPATH", None)
        self.environment["PATH"] = f"{programs}:{os.environ['PATH']}"
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, *command: str) -> None:
        """Start a program that must keep running until the end of the test."""
        with (self.directory / f"{name}.log").open("wb") as log:
            self._processes[name] = subprocess.Popen(
                command,
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def run(self, name: str, *command: str) -> None:
        """Run a program, and check that it succeeds."""
        self.start(name, *command)
        self.wait_for(lambda: self._processes[name].poll() is not None, f"the end of {name}", may_exit=name)
        assert self._processes.pop(name).returncode == 0, self.read_log(name)

    def wait_for[T](self, probe: Callable[[], T | None], description: str, *, may_exit: str = "") -> T:
        """Poll `probe` until it returns a truthy value, but fail immediately if a program exits."""

        def check() -> T | None:
            for name, process in self._processes.items():
                assert name == may_exit or process.poll() is None, f"{name} exited:\n{self.read_log(name)}"
            return probe()

        return wait_for(check, f"{description} (see the logs in {self.directory})")

    def read_log(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text(errors="replace")

    def query(self, statement: str) -> list[tuple[Any, ...]]:
        """Run a statement on a live peer, and return its rows."""
        port = next(peer.ports.sql for peer in self.cluster.members if peer.is_running())
        connection = pymysql.connect(host="127.0.0.1", port=port, user="root", database="z4")
        with connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall())

    def stop(self) -> None:
        for process in self._processes.values():
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@contextmanager
def deploy(application: str, directory: Path) -> Iterator[Deployment]:
    """Form a cluster for `application`, or skip the test if the application is not installed."""
    programs = ENVIRONMENTS / application / "bin"
    if not programs.exists():
        pytest.skip(f"{application} is not installed; run `make test-apps`")
    with FaultyCluster(directory / "z4", sql=True) as cluster:
        cluster.form()
        wait_for(lambda: all(is_serving_sql(peer.ports.sql) for peer in cluster.members), "the SQL ports")
        deployment = Deployment(programs, directory, cluster)
        try:
            yield deployment
        finally:
            deployment.stop()
