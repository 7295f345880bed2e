"""A peer works without the system calls that only Linux has."""

import socket
from pathlib import Path

import pymysql
import pytest

from tests.system.support.peers import FaultyCluster
from tests.waiting import wait_for
from z4sql.cli.dev.local_cluster import find_busy_ports, free_ports, is_serving_sql
from z4sql.client import Client

pytestmark = [pytest.mark.system, pytest.mark.expensive]

WITHOUT_LINUX = """
import fcntl, os, resource, socket, sys, sysconfig, time, urllib.request

import asyncio, duckdb, grpc, numpy, pyarrow, uvloop  # They choose their native code by the real platform.

for module, names in {
    os: "fdatasync posix_fallocate posix_fadvise sched_getaffinity pidfd_open memfd_create eventfd O_DIRECT",
    resource: "prlimit",
    socket: "TCP_INFO TCP_KEEPIDLE TCP_USER_TIMEOUT SO_PEERCRED",
    time: "CLOCK_BOOTTIME",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
sysconfig.get_config_vars()
os.process_cpu_count = os.cpu_count
sys.platform = "darwin"


def hide_proc(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith("/proc/"):
        raise FileNotFoundError(2, "No such file or directory", arguments[0])


def stat(path, *arguments, original=os.stat, **options):
    hide_proc("open", [path])
    return original(path, *arguments, **options)


def setrlimit(kind, limits, original=resource.setrlimit):
    if kind == resource.RLIMIT_NOFILE and limits[0] > 10_240:
        raise ValueError("current limit exceeds maximum limit")
    original(kind, limits)


def control_file(descriptor, command, *arguments, original=fcntl.fcntl):
    if command != fcntl.F_FULLFSYNC:
        return original(descriptor, command, *arguments)
    print("drive cache flushed", file=sys.stderr)


fcntl.F_FULLFSYNC, fcntl.fcntl = 51, control_file
sys.addaudithook(hide_proc)
os.stat, resource.setrlimit = stat, setrlimit
print("Linux-only calls removed", file=sys.stderr)
"""


def test_peer_stores_delivers_and_queries_tasks_without_linux_only_calls(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_LINUX)
    # The path of the SQL process's socket does not fit in a socket address.
    with FaultyCluster(tmp_path / ("long" * 30), 1, sql=True) as cluster:
        (peer,) = cluster.members
        peer.environment["PYTHONPATH"] = str(tmp_path)
        cluster.form()
        wait_for(lambda: is_serving_sql(peer.ports.sql), "the SQL port")
        with Client(peer.service_address) as client:
            task_id = client.create("mail", payload=b"hello")
            with client.consume("mail") as deliveries:
                next(iter(deliveries)).ack()
        with pymysql.connect(host="127.0.0.1", port=peer.ports.sql, user="root", database="z4") as connection:

            def query_done_tasks() -> tuple[tuple[str], ...]:
                cursor = connection.cursor()
                cursor.execute(
                    "SELECT id FROM tasks WHERE namespace = 'mail' AND state = 'done' "
                    "AND deliver_at BETWEEN '2000-01-01' AND '2200-01-01'"
                )
                return cursor.fetchall()

            assert wait_for(query_done_tasks, "the finished task") == ((task_id,),)

            # This query needs an engine process, which is spawned instead of forked.
            cursor = connection.cursor()
            cursor.execute("SELECT MAX(UPPER(name)) FROM namespaces WHERE name = 'mail'")
            assert cursor.fetchall() == (("MAIL",),)
        ballast = peer.directory / "db" / "ballast"
        wait_for(lambda: ballast.exists() and ballast.stat().st_blocks, "an allocated ballast file")
        assert peer.stop() == 0
        assert "Linux-only calls removed" in peer.log_text()
        assert "drive cache flushed" in peer.log_text()
        assert "Traceback" not in peer.log_text()


def test_port_of_another_listener_is_busy_even_if_it_can_be_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    """On macOS, a socket can be bound to 127.0.0.1 while another one listens on all interfaces."""
    (ports,) = free_ports(1)
    with socket.create_server(("127.0.0.1", ports.sql)):
        monkeypatch.setattr(socket.socket, "bind", lambda *_: None)
        assert find_busy_ports([ports]) == [ports.sql]
