"""Starts third-party servers for a test, or skips the test if they are not installed."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psycopg
import pytest

from tests.ports import connect_when_listening
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.testing.ports import free_ports


def find_program(name: str) -> str | None:
    """Return the path of a program in PostgreSQL's directories or on ``PATH``, or None if it is missing."""
    directories = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    return shutil.which(name, path=os.pathsep.join([*map(str, directories), os.environ["PATH"]]))


@contextmanager
def run_postgresql() -> Iterator[str]:
    """Start PostgreSQL with the user ``z4``, and yield the directory of its socket."""
    initdb = find_program("initdb")
    postgres = find_program("postgres")
    if initdb is None or postgres is None:
        pytest.skip("PostgreSQL is not installed")

    # PostgreSQL refuses to run as root.
    user = "postgres" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory(prefix="z4-postgres-") as directory:
        data = Path(directory) / "data"
        data.mkdir(0o700)
        if user is not None:
            shutil.chown(directory, user)
            shutil.chown(data, user)
        make = [initdb, "-D", str(data), "-U", "z4", "-A", "trust", "-E", "UTF8", "--no-sync"]
        subprocess.run(make, user=user, check=True, capture_output=True, cwd=directory)

        log = Path(directory) / "log"
        with log.open("w") as output:
            server = subprocess.Popen(
                [postgres, "-D", str(data), "-k", directory, "-h", "", "-F"],
                user=user,
                stdout=output,
                stderr=output,
                cwd=directory,
            )
        try:
            found = f"host={directory} user=z4 dbname=postgres"

            def is_ready() -> bool:
                assert server.poll() is None, log.read_text()
                with suppress(psycopg.OperationalError), psycopg.connect(found):
                    return True
                return False

            wait_for(is_ready, "PostgreSQL")
            yield directory
        finally:
            server.terminate()
            server.wait(HANG_TIMEOUT_S)


@contextmanager
def run_redis() -> Iterator[str]:
    """Start Redis, and yield its URL."""
    if shutil.which("redis-server") is None:
        pytest.skip("Redis is not installed")
    (port,) = free_ports(1)
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            connect_when_listening(port).close()
            yield f"redis://127.0.0.1:{port}"
        finally:
            server.kill()
