"""Tests of what a MySQL client experiences while the SQL process is not ready. The processes are scripts."""

import asyncio
import socket
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pymysql
import pytest

from tests.waiting import HANG_TIMEOUT_S, until
from z4sql.cli.dev.local_cluster import is_serving_sql
from z4sql.sql import supervisor
from z4sql.sql.options import OPTIONS_VARIABLE, ProcessOptions
from z4sql.sql.supervisor import SqlSupervisor

pytestmark = pytest.mark.system

_SERVER = f"""
import json, os, socket, sys
if not os.path.exists(sys.argv[1]):
    sys.exit(1)
listener = socket.socket(fileno=json.loads(os.environ["{OPTIONS_VARIABLE}"])["listener_fds"][0])
listener.settimeout({HANG_TIMEOUT_S})
print('{{"event": "sql_ready"}}', flush=True)
while True:
    listener.accept()[0].send(b"hello")
"""
"""A process that greets each client, or fails to start if the file in its argument is missing."""


@asynccontextmanager
async def supervise(command: Sequence[str], port: int = 0) -> AsyncIterator[SqlSupervisor]:
    started = SqlSupervisor(ProcessOptions(Path("unused")), port=port, command=command)
    await started.start()
    try:
        yield started
    finally:
        await started.stop()


def connect(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), HANG_TIMEOUT_S)


async def read_error(port: int) -> str:
    with pytest.raises(pymysql.OperationalError) as caught:
        await asyncio.to_thread(pymysql.connect, host="127.0.0.1", port=port, read_timeout=HANG_TIMEOUT_S)
    assert caught.value.args[0] == 3168
    return str(caught.value.args[1])


async def test_client_waits_for_the_first_start_and_is_refused_after_the_stop(tmp_path: Path) -> None:
    async with supervise([sys.executable, "-Sc", _SERVER, str(tmp_path)]) as sql:
        with connect(sql.port) as client:
            assert sql.process_id is None
            assert await asyncio.to_thread(client.recv, 5) == b"hello"
    with pytest.raises(ConnectionRefusedError):
        connect(sql.port)


async def test_clients_get_an_error_until_a_start_succeeds(tmp_path: Path) -> None:
    async with supervise([sys.executable, "-Sc", _SERVER, str(tmp_path / "repaired")]) as sql:
        assert "the SQL process failed to start" in await read_error(sql.port)
        assert not await asyncio.to_thread(is_serving_sql, sql.port)
        (tmp_path / "repaired").touch()
        await sql.wait_ready(HANG_TIMEOUT_S)
        for _ in range(20):
            with connect(sql.port) as client:
                assert await asyncio.to_thread(client.recv, 5) == b"hello"


async def test_client_gets_an_error_when_the_program_is_missing(tmp_path: Path) -> None:
    async with supervise([str(tmp_path / "missing")]) as sql:
        assert "the SQL process failed to start" in await read_error(sql.port)


async def test_client_gets_an_error_when_the_start_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "_START_TIMEOUT_S", 0.05)
    async with supervise([sys.executable, "-Sc", "input()"]) as sql:
        assert "has not started within 0.05 s" in await read_error(sql.port)


async def test_process_starts_when_its_port_becomes_free(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        async with supervise([sys.executable, "-Sc", _SERVER, str(tmp_path)], other.getsockname()[1]) as sql:
            other.close()
            await until(lambda: sql.running)
            with connect(sql.port) as client:
                assert await asyncio.to_thread(client.recv, 5) == b"hello"
