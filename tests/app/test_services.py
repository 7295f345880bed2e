"""Tests the worker commands as a service manager and a developer run them."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.app.hosting import COMMAND, HOSTED, Host
from tests.client.breaking_proxy import BreakingProxy
from tests.waiting import EXPIRING_TIMEOUT_S, HANG_TIMEOUT_S, until
from z4sql.cli.dev.local_cluster import free_ports
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

# The tasks print the reconnection period that the worker has requested, which no peer reports.
SPY = """
from z4sql.client.consumer.outbox import Outbox
starts, write = [], Outbox.write
Outbox.write = lambda self, call, start, held: starts.append(start) or write(self, call, start, held)
"""
TYPED = f"""{SPY}
import os
from z4sql.app import App
app = App(os.environ["APP_NAME"])
@app.task(max_attempts=7)
def default():
    print("long_reconnect:", starts[-1].long_reconnect)
"""
DJANGO = """
from decorated import task
from spy import starts
@task
def report():
    print("long_reconnect:", starts[-1].long_reconnect)
"""
MANAGE = "import spy\n" + (HOSTED / "manage.py").read_text().replace('"decorated"', '"jobs"')
COMMANDS = {"typed": (*COMMAND, "typed"), "django": ("manage.py", "z4_worker")}


@pytest.fixture
def host(cluster: TestCluster, tmp_path: Path) -> Host:
    for name, source in {"typed": TYPED, "spy": SPY, "jobs": DJANGO, "manage": MANAGE}.items():
        (tmp_path / f"{name}.py").write_text(source)
    host = Host(cluster, tmp_path)
    host.environment.pop("PYTHONUNBUFFERED", None)
    return host


@contextmanager
def run(host: Host, kind: str, *flags: str) -> Iterator[None]:
    """Run a worker command in its own process group, with its output in the log file."""
    command = [sys.executable, *COMMANDS[kind], *flags]
    with (
        (host.directory / "log").open("w") as log,
        subprocess.Popen(
            command, cwd=host.directory, env=host.environment, stdout=log, stderr=log, start_new_session=True
        ) as host.process,
    ):
        try:
            yield
        finally:
            with suppress(ProcessLookupError):
                os.killpg(host.process.pid, signal.SIGKILL)
            print(host.read_log())


def probe(port: int) -> int | None:
    """Return the status of the health check, or None if its port is closed."""
    with suppress(OSError), closing(HTTPConnection("127.0.0.1", port, timeout=HANG_TIMEOUT_S)) as connection:
        connection.request("GET", "/healthz")
        return connection.getresponse().status
    return None


def run_task(host: Host, kind: str) -> None:
    host.wait(host.enqueue("default", "jobs.report" if kind == "django" else ""))


@pytest.mark.parametrize("kind", COMMANDS)
async def test_worker_waits_for_its_cluster_and_prints_immediately(
    cluster: TestCluster, host: Host, kind: str
) -> None:
    async with BreakingProxy(cluster.address) as proxy:
        proxy.rejects_connections, host.environment["Z4_ENDPOINT"] = True, proxy.address
        port = free_ports(1)[0].service
        with run(host, kind, f"--rpc-timeout={EXPIRING_TIMEOUT_S}", f"--health-port={port}"):
            await until(lambda: "cluster_unreachable" in host.read_log() or host.process.poll())
            assert f"cluster_unreachable endpoints={proxy.address}" in host.read_log()
            assert probe(port) == 503
            proxy.rejects_connections = False
            await asyncio.to_thread(run_task, host, kind)
            assert "long_reconnect: True\n" in host.read_log()
            await until(lambda: "worker_started" in host.read_log())
            assert probe(port) == 200
            assert await asyncio.to_thread(host.stop) == 0
    if kind == "typed":
        assert cluster.client.namespaces.get(f"{host.name}.default").max_attempts == 7


@pytest.mark.parametrize("kind", COMMANDS)
async def test_waiting_worker_is_unhealthy_and_stops_on_sigterm(host: Host, kind: str) -> None:
    host.environment["Z4_ENDPOINT"], port = "127.0.0.1:1", free_ports(1)[0].service

    with run(host, kind, f"--health-port={port}", f"--rpc-timeout={10 * HANG_TIMEOUT_S}"):
        await until(lambda: probe(port) or host.process.poll())
        assert probe(port) == 503
        assert host.stop() == 0
    assert "worker_started" not in host.read_log()


@pytest.mark.parametrize("kind", COMMANDS)
def test_reloading_worker_does_not_reserve_its_tasks_for_long(host: Host, kind: str) -> None:
    with run(host, kind, "--reload"):
        run_task(host, kind)
        assert "long_reconnect: False\n" in host.read_log()
