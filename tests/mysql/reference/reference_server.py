"""A temporary MySQL server for comparing results. It uses a private directory and only a Unix socket.

`fetch_mysql` unpacks a server, and `make test-system` runs that script. To use another server, set
``Z4_REFERENCE_SERVER`` to the path of its executable.
"""

import fcntl
import os
import shutil
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

import pymysql
from pymysql.converters import encoders

from tests.waiting import HANG_TIMEOUT_S, wait_for

UNPACKED = Path(__file__).resolve().parents[3] / ".mysql"


def server_program() -> str | None:
    """Return the path of the MySQL server executable, or None if there is none."""
    unpacked = UNPACKED / "mysqld"
    return os.environ.get("Z4_REFERENCE_SERVER") or (str(unpacked) if unpacked.exists() else None)


def _options(program: str, data: Path) -> list[str]:
    as_root = ["--user=root"] if os.geteuid() == 0 else []
    return [program, "--no-defaults", f"--datadir={data}", "--innodb-redo-log-capacity=8M", *as_root]


def initialized_data(program: str, shared: Path) -> Path:
    """Return an empty MySQL data directory, initialized once for all processes that use ``shared``."""
    data, marker = shared / "mysql-data", shared / "mysql-data.made"
    with (shared / "mysql-data.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not marker.exists():
            shutil.rmtree(data, ignore_errors=True)
            command = [*_options(program, data), "--initialize-insecure"]
            subprocess.run(command, check=True, capture_output=True)
            marker.touch()
    return data


class ReferenceServer:
    """A MySQL server that starts on construction. ``close`` stops it and removes its directory."""

    def __init__(self, program: str, data: Path) -> None:
        """Start ``program`` on a copy of ``data``, a directory from `initialized_data`."""
        self.program = program
        # A socket path is limited to about 100 characters.
        self._folder = Path(tempfile.mkdtemp(prefix="z4ref-"))
        self._socket = self._folder / "s"
        shutil.copytree(data, self._folder / "data")
        with (self._folder / "log").open("wb") as log:
            self._process = subprocess.Popen(
                [
                    *_options(program, self._folder / "data"),
                    f"--socket={self._socket}",
                    f"--pid-file={self._folder / 'pid'}",
                    "--skip-networking",
                    "--skip-grant-tables",
                    "--skip-log-bin",
                    "--innodb-buffer-pool-size=32M",
                    "--innodb-flush-log-at-trx-commit=0",
                ],
                stdout=log,
                stderr=log,
            )
        try:
            self._await_start()
        except BaseException:
            self.close()
            raise

    def connect(self) -> pymysql.connections.Connection[pymysql.cursors.Cursor]:
        """Return a connection that leaves cell values in their text protocol encoding."""
        return pymysql.connect(
            unix_socket=str(self._socket),
            user="root",
            charset="utf8mb4",
            conv=dict[Any, Any](encoders),
            autocommit=True,
        )

    def close(self) -> None:
        self._process.terminate()
        try:
            self._process.wait(HANG_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        shutil.rmtree(self._folder, ignore_errors=True)

    def _await_start(self) -> None:
        def is_ready() -> bool:
            if self._process.poll() is not None:
                raise RuntimeError((self._folder / "log").read_text()[-2000:])
            with suppress(pymysql.err.OperationalError), self.connect():
                return True
            return False

        wait_for(is_ready, f"MySQL (see {self._folder / 'log'})")
