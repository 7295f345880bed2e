"""Follows docs/quickstart.md with a real peer, and checks the metrics reference against that peer."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import pymysql
import pytest

from tests.documents.reference_pages import ROOT, find_metrics
from tests.waiting import wait_for
from z4sql.cli.dev.local_cluster import free_ports

PAGE = (ROOT / "docs" / "quickstart.md").read_text()


class Peer(NamedTuple):
    directory: Path
    address: str
    sql_port: int


def find_blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)


@contextmanager
def run_python(*arguments: str, **options) -> Iterator[subprocess.Popen]:
    with subprocess.Popen([sys.executable, *arguments], text=True, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


def is_ready(address: str) -> bool:
    with suppress(OSError), urllib.request.urlopen(f"http://{address}/readyz", timeout=10):
        return True
    return False


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Peer]:
    directory = tmp_path_factory.mktemp("quickstart")
    (ports,) = free_ports(1)
    environment = os.environ | {
        f"Z4_{name.upper()}_PORT": str(getattr(ports, name)) for name in ("service", "sql", "peer", "metrics")
    }
    arguments = shlex.split(find_blocks("bash")[1])[1:]
    address = f"127.0.0.1:{ports.service}"
    with run_python("-m", "z4sql.cli.z4", *arguments, cwd=directory, env=environment):
        wait_for(lambda: is_ready(address), 120, "the peer is ready")
        yield Peer(directory, address, ports.sql)


def test_quickstart_creates_handles_and_finds_a_task(peer: Peer) -> None:
    create, work = (code.replace("127.0.0.1:6355", peer.address) for code in find_blocks("python"))
    greeting, table = find_blocks("text")
    (query,) = find_blocks("sql")
    documented = [re.findall(r"\w+", line) for line in table.splitlines() if line.startswith("|")]

    def has_documented_result() -> bool:
        with (
            suppress(pymysql.OperationalError),
            pymysql.connect(host="127.0.0.1", port=peer.sql_port, user="root", database="z4") as connection,
            connection.cursor() as cursor,
        ):
            cursor.execute(query)
            rows = [[column[0] for column in cursor.description], *cursor.fetchall()]
            return [list(map(str, row)) for row in rows] == documented
        return False

    subprocess.run([sys.executable, "-c", create], check=True, timeout=120)
    with run_python("-c", work, stdout=subprocess.PIPE) as worker:
        assert worker.stdout.readline() == greeting
        wait_for(has_documented_result, 120, "the query returns the documented rows")
    assert {path.name for path in peer.directory.iterdir()} == {"z4data", "z4peer"}


def test_metrics_reference_lists_every_exported_metric_with_its_type(peer: Peer) -> None:
    with urllib.request.urlopen(f"http://{peer.address}/metrics", timeout=60) as response:
        exported = dict(re.findall(r"^# TYPE (\w+) (\w+)$", response.read().decode(), re.MULTILINE))
    # A name inherited from the Go server is exported both with and without the prefix.
    current = {
        name: kind
        for name, kind in exported.items()
        if name.startswith(("z4_", "grpc_")) and not name.endswith("_created")
        if not (name.startswith("z4_") and name.removeprefix("z4_") in exported)
    }
    assert {metric.name: metric.kind for metric in find_metrics()} == current
