"""Follows docs/quickstart.md with a real peer, and checks the metrics reference against that peer."""

from __future__ import annotations

import os
import re
import shlex
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import pymysql
import pytest

from tests.documents.reference_pages import ROOT, find_metrics
from tests.waiting import wait_for

PAGE = (ROOT / "docs" / "quickstart.md").read_text()


class Peer(NamedTuple):
    directory: Path
    address: str
    sql_port: int


def find_blocks(language: str, page: str = PAGE) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)


@contextmanager
def run_python(*arguments: str, **options) -> Iterator[subprocess.Popen]:
    with subprocess.Popen([sys.executable, *arguments], text=True, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Peer]:
    directory = tmp_path_factory.mktemp("quickstart")
    arguments = shlex.split(find_blocks("bash")[1])[1:]
    with ExitStack() as stack:
        # Occupy the usual ports, so that this peer cannot take them from a test that runs concurrently.
        for port in (3306, 2112, 6355, 6356):
            with suppress(OSError):
                stack.enter_context(socket.create_server(("127.0.0.1", port)))
        server = stack.enter_context(run_python("-m", "z4sql.cli.z4", *arguments, stdout=subprocess.PIPE))
        banner = "".join(server.stdout.readline() for _ in range(7))
        yield Peer(
            directory, re.search(r"Z4_ENDPOINT=(\S+)", banner)[1], int(re.search(r"-P (\d+)", banner)[1])
        )


def test_quickstart_creates_handles_and_finds_a_task(peer: Peer) -> None:
    module, send = find_blocks("python")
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

    (peer.directory / "greetings.py").write_text(module)
    options = {"cwd": peer.directory, "env": os.environ | {"Z4_ENDPOINT": peer.address}}
    program, *arguments = shlex.split(find_blocks("bash")[2])
    assert program == "z4-worker"
    with run_python("-m", "z4sql.app", *arguments, **options):
        assert (
            subprocess.check_output([sys.executable, "-c", send], text=True, timeout=120, **options)
            == greeting
        )
        wait_for(has_documented_result, 120, "the query returns the documented rows")


def test_readme_shows_the_quickstart_code() -> None:
    readme = (ROOT / "README.md").read_text()
    assert all(block in readme for block in find_blocks("python") + find_blocks("sql"))
    assert len(readme.splitlines()) <= 150


def test_typed_tasks_guide_runs_as_written(peer: Peer) -> None:
    guide = (ROOT / "docs" / "how-to" / "write-typed-tasks.md").read_text()
    module, enqueue, batch, schedule, capture = find_blocks("python", guide)
    (peer.directory / "shop.py").write_text(module + batch + schedule)
    options = {"cwd": peer.directory, "env": os.environ | {"Z4_ENDPOINT": peer.address}}
    with run_python("-m", "z4sql.app", "shop:app", **options):
        subprocess.run([sys.executable, "-c", enqueue + capture], check=True, timeout=120, **options)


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
