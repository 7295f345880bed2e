"""Tests through a MySQL client that a stopped or crashed query harms no other client."""

import asyncio
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pymysql
import pytest

from tests.sql.feeding_peer import sql_process
from tests.sql.process_tree import (
    has_exited,
    is_computing,
    list_descendants,
    list_descriptors,
    measure_cpu_s,
)
from tests.system.support.peers import children_of
from tests.waiting import HANG_TIMEOUT_S, until, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client, NewTask
from z4sql.sql.options import MAX_TIMEOUT_MS

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(sys.platform != "linux", reason="processes are observed through /proc"),
]

TASK_COUNT = 400
TIMEOUT_MS = 2_000
WARM_UP_CPU_S = 0.7
"""The CPU time after which a join has read its inputs, and compares pairs."""
PAIRS = (
    "WITH pairs AS (SELECT CONCAT(a.id, b.id) AS name, CONCAT(b.id, a.id) AS other, a.attempts AS bucket"
    " FROM all_tasks a, all_tasks b)"
)
NEVER = "a.name LIKE CONCAT('%-', b.other, '%')"
JOINS = {
    "inequality": f"JOIN pairs b ON a.name < b.name AND {NEVER}",
    "two inequalities": f"JOIN pairs b ON a.name < b.name AND a.other > b.other AND {NEVER}",
    "hash": f"JOIN pairs b ON a.bucket = b.bucket AND {NEVER}",
    "outer hash": f"LEFT JOIN pairs b ON a.bucket = b.bucket AND {NEVER}",
}
"""Joins that compare billions of pairs and find none. DuckDB does not notice an interrupt during them."""
AGGREGATE = "SELECT COUNT(DISTINCT HEX(id)) FROM all_tasks"


def build_join(name: str, hint: str = "") -> str:
    return f"{PAIRS} SELECT {hint} COUNT(b.name) FROM pairs a {JOINS[name]}"


def connect(port: int) -> pymysql.Connection[Any]:
    return pymysql.connect(
        host="127.0.0.1", port=port, user="root", database="z4", read_timeout=HANG_TIMEOUT_S
    )


def query(connection: pymysql.Connection[Any], sql: str) -> list[tuple[Any, ...]]:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return list(cursor.fetchall())


@dataclass
class Server:
    """A peer's SQL process, and the connection of a client that must notice nothing."""

    port: int
    pid: int
    log: Path
    bystander: pymysql.Connection[Any]

    def check_bystander(self) -> None:
        assert query(self.bystander, AGGREGATE) == [(TASK_COUNT,)]

    @contextmanager
    def send(self, sql: str) -> Iterator[tuple[pymysql.Connection[Any], Future[Any]]]:
        """Run ``sql`` in a thread, and yield once it has used some CPU time or has ended."""
        connection = connect(self.port)
        start_s = measure_cpu_s(self.pid)
        with ThreadPoolExecutor(1) as thread:
            result = thread.submit(query, connection, sql)
            wait_for(lambda: result.done() or measure_cpu_s(self.pid) > start_s + WARM_UP_CPU_S, "the query")
            yield connection, result
        if connection.open:
            connection.close()

    def find_busy_engine(self) -> int:
        _template, *engines = list_descendants(self.pid)
        return max(filter(is_computing, engines), key=measure_cpu_s)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with LocalCluster(tmp_path_factory.mktemp("peer"), free_ports(1)) as cluster:
        (peer,) = cluster.peers
        peer.environment["Z4_SQL_STATEMENT_TIMEOUT"] = f"{MAX_TIMEOUT_MS}ms"
        cluster.form()
        with Client(peer.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            client.create_many([NewTask("n", delay=86_400)] * TASK_COUNT)

        with connect(peer.ports.sql) as bystander:
            (pid,) = children_of(peer.pid or 0)
            running = Server(peer.ports.sql, pid, peer.log, bystander)
            running.check_bystander()
            yield running


def read_error(result: Future[Any]) -> tuple[int, str]:
    error = result.exception(HANG_TIMEOUT_S)
    assert isinstance(error, pymysql.MySQLError), error
    code, message = error.args
    return code, message


@pytest.mark.parametrize(
    ("join", "stop"),
    [
        ("inequality", "kill"),
        ("inequality", "timeout"),
        ("two inequalities", "kill"),
        ("hash", "disconnect"),
        ("outer hash", "kill"),
    ],
)
def test_stopped_join_ends_in_its_engine_too(server: Server, join: str, stop: str) -> None:
    hint = f"/*+ MAX_EXECUTION_TIME({TIMEOUT_MS}) */" if stop == "timeout" else ""
    with server.send(build_join(join, hint)) as (connection, result):
        if stop == "kill":
            query(server.bystander, f"KILL QUERY {connection.thread_id()}")
        elif stop == "disconnect":
            connection._sock.shutdown(socket.SHUT_RDWR)  # type: ignore[attr-defined]
        code, _ = read_error(result)
        assert code == {"kill": 1317, "timeout": 3024, "disconnect": 2013}[stop]

        # The join itself would take hours.
        wait_for(lambda: not is_computing(server.pid), "the end of the join")
    server.check_bystander()


def test_crash_fails_only_its_query_and_names_the_signal(server: Server) -> None:
    with server.send(build_join("hash")) as (connection, result):
        os.kill(server.find_busy_engine(), signal.SIGSEGV)
        code, message = read_error(result)
        assert code == 1105
        assert "SIGSEGV" in message
        assert query(connection, AGGREGATE) == [(TASK_COUNT,)]

    server.check_bystander()
    (entry,) = [line for line in server.log.read_text().splitlines() if "engine_process_exited" in line]
    assert "SIGSEGV" in entry


def test_query_on_a_frozen_engine_process_can_be_killed(server: Server) -> None:
    with server.send(build_join("hash")) as (connection, result):
        engine = server.find_busy_engine()
        os.kill(engine, signal.SIGSTOP)
        server.check_bystander()

        query(server.bystander, f"KILL QUERY {connection.thread_id()}")
        assert read_error(result)[0] == 1317
        wait_for(lambda: has_exited(engine), "the exit of the engine process")


def test_children_have_no_descriptor_of_the_sql_process_and_no_second_thread(server: Server) -> None:
    server.check_bystander()
    template = children_of(server.pid)[0]
    engine, *_ = wait_for(lambda: [pid for pid in children_of(template) if not has_exited(pid)], "an engine")
    # All epoll instances have the same name.
    ours = {target for target in list_descriptors(server.pid).values() if not target.startswith("anon_inode")}
    assert any(target.endswith("LOCK") for target in ours)

    for pid in (template, engine):
        shared = {number for number, target in list_descriptors(pid).items() if target in ours}
        assert shared - {0, 1} == {2}
        assert list_descriptors(pid)[0] == list_descriptors(pid)[1] == os.devnull
    assert len(list_descriptors(engine)) == 4

    # A fork has the command line of its parent.
    assert len(os.listdir(f"/proc/{template}/task")) == 1
    assert Path(f"/proc/{engine}/cmdline").read_bytes() == Path(f"/proc/{server.pid}/cmdline").read_bytes()


def test_exit_of_the_template_fails_only_running_queries(server: Server) -> None:
    with server.send(build_join("hash")) as (_, result):
        template, *engines = list_descendants(server.pid)
        os.kill(template, signal.SIGKILL)
        code, message = read_error(result)
        assert code == 1105
        assert "template" in message
        wait_for(lambda: all(map(has_exited, engines)), "the exit of the engine processes")

    server.check_bystander()
    assert "engine_template_exited" in server.log.read_text()
    assert "engine_fork_disabled" not in server.log.read_text()


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
async def test_no_child_outlives_the_sql_process(tmp_path: Path, number: signal.Signals) -> None:
    numbers = "WITH RECURSIVE r AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM r WHERE n < 900)"
    endless = f"{numbers} SELECT SUM(a.n * b.n + c.n + d.n) FROM r a, r b, r c, r d"
    async with sql_process(tmp_path, timeout_ms=MAX_TIMEOUT_MS) as (_, supervisor):
        pid = supervisor.process_id or 0
        connection = await asyncio.to_thread(connect, supervisor.port)
        running = asyncio.create_task(asyncio.to_thread(query, connection, endless))
        await until(lambda: any(measure_cpu_s(engine) > 0.2 for engine in list_descendants(pid)[1:]))

        children = list_descendants(pid)
        os.kill(pid, number)
        await until(lambda: all(map(has_exited, children)))
        with pytest.raises(pymysql.MySQLError):
            await running


def test_first_process_of_a_container_reaps_the_children_of_a_crashed_sql_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    container = ["unshare", "--map-root-user", "--pid", "--kill-child", "--mount-proc"]
    if not shutil.which("unshare") or subprocess.run([*container, "true"], check=False).returncode:
        pytest.skip("this system does not allow PID namespaces")

    with LocalCluster(tmp_path, free_ports(1)) as cluster, ExitStack() as cleanup:
        (peer,) = cluster.peers
        command = [*container, *peer.command()]
        monkeypatch.setattr(peer, "command", lambda: command)
        cleanup.callback(peer.kill)  # unshare ignores SIGTERM.
        cluster.form()
        with connect(peer.ports.sql) as connection:
            query(connection, AGGREGATE)
        # These are the IDs outside the namespace, because only the peer sees the new /proc.
        init, sql, *orphans = list_descendants(peer.pid or 0)
        assert orphans

        def restart_sql_process(pid: int) -> int:
            starts = peer.log.read_text().count("sql_process_ready")
            os.kill(pid, signal.SIGKILL)
            wait_for(lambda: peer.log.read_text().count("sql_process_ready") > starts, "the restart")
            wait_for(lambda: all(map(has_exited, orphans)), "the exit of the orphans")
            return next(child for child in list_descendants(init) if not has_exited(child))

        # An orphan that exits after the first restart is reaped at the second one.
        sql = restart_sql_process(sql)
        restart_sql_process(sql)

        assert set(orphans).isdisjoint(list_descendants(init))
