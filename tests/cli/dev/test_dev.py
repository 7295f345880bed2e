"""Tests for ``z4 dev``."""

import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pymysql
import pytest

from tests.waiting import HANG_TIMEOUT_S
from z4sql.cli.dev import single_peer
from z4sql.cli.dev.local_cluster import free_ports
from z4sql.client import Client

pytestmark = [pytest.mark.system, pytest.mark.expensive]

COMMAND = [sys.executable, "-m", "z4sql.cli.z4", "dev"]


@contextmanager
def _run_dev(*arguments: str, stop: signal.Signals = signal.SIGINT) -> Iterator[dict[str, str]]:
    """Run ``z4 dev`` while its default ports are in use, and yield the lines of its startup banner.

    The result maps the first word of each line to the rest. On exit, the process is stopped with the signal
    ``stop``.
    """
    with ExitStack() as stack:
        for port in (6355, 6356):
            with suppress(OSError):
                stack.enter_context(socket.create_server(("127.0.0.1", port)))
        process = stack.enter_context(
            subprocess.Popen([*COMMAND, *arguments], stdout=subprocess.PIPE, text=True)
        )
        try:
            lines = [process.stdout.readline() for _ in range(7)]
            yield dict(line.strip().split(maxsplit=1) for line in lines[2:])
        finally:
            process.send_signal(stop)
    assert process.returncode == 0


def test_dev_serves_the_printed_addresses_and_deletes_its_data(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        number = str(busy.getsockname()[1])
        failed = subprocess.run([*COMMAND, "--port", number], capture_output=True, text=True, check=False)
    assert (failed.returncode, number in failed.stderr) == (1, True)
    with _run_dev("--port", number, stop=signal.SIGHUP) as banner:
        assert banner["Endpoint"].endswith(f":{number}")
        monkeypatch.setenv("Z4_ENDPOINT", banner["Endpoint"].partition("=")[2])
        with Client(rpc_timeout=HANG_TIMEOUT_S) as client:
            task_id = client.create("mail", payload=b'{"user": {"email": "a@b.c"}}')
        port = int(re.findall(r"-P (\d+)", banner["SQL"])[0])
        with pymysql.connect(host="127.0.0.1", port=port, user="root", database="z4") as connection:
            cursor = connection.cursor()
            cursor.execute("SELECT payload_json->>'$.user.email' FROM due_next")
            assert cursor.fetchall() == (("a@b.c",),)
        with Client(rpc_timeout=HANG_TIMEOUT_S) as client:
            client.cancel("mail", task_id)
    assert not Path(banner["Log"]).parent.exists()


def test_dev_keeps_its_data_directory_across_a_change_of_ports(tmp_path: Path) -> None:
    for count in (1, 2):
        with _run_dev("--data-dir", str(tmp_path)) as banner:
            with Client(banner["Endpoint"].partition("=")[2], rpc_timeout=HANG_TIMEOUT_S) as client:
                client.create("mail")
                assert len(list(client.list("mail"))) == count
            second = subprocess.run(
                [*COMMAND, "--data-dir", tmp_path], capture_output=True, text=True, check=False
            )
            assert (second.returncode, second.stdout, second.stderr[:7]) == (1, "", "z4 dev:")


def test_dev_keeps_unfinished_tasks_and_prints_how_to_continue(capfd: pytest.CaptureFixture[str]) -> None:
    with _run_dev() as banner, ExitStack() as stack:
        directory = Path(banner["Log"]).parent
        client = stack.enter_context(Client(banner["Endpoint"].partition("=")[2], rpc_timeout=HANG_TIMEOUT_S))
        task_id = client.create("mail", delay=3_600)

    try:
        message = capfd.readouterr().err
        assert "1 task is unfinished" in message
        _z4, _dev, *arguments = shlex.split(message.splitlines()[-1])
        with (
            _run_dev(*arguments) as banner,
            Client(banner["Endpoint"].partition("=")[2], rpc_timeout=HANG_TIMEOUT_S) as client,
        ):
            assert client.get("mail", task_id).state == "scheduled"
    finally:
        shutil.rmtree(directory)


def test_dev_with_a_port_leaves_the_default_raft_and_metrics_ports_free(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    usual, other = free_ports(2)
    monkeypatch.setattr(single_peer, "default_ports", lambda _count: [usual])
    assert single_peer._choose_ports(None, None) == usual

    chosen = single_peer._choose_ports(other.service, None)
    assert (chosen.service, chosen.sql) == (other.service, usual.sql)
    assert {chosen.peer, chosen.metrics}.isdisjoint({usual.peer, usual.metrics})
