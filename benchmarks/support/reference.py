"""A temporary MySQL server on loopback, which the read benchmark compares with."""

import subprocess
import time
from collections.abc import Iterable
from pathlib import Path

import pymysql

from z4sql.testing.ports import free_ports

COLUMNS = "namespace, id, deliver_at, metadata, payload, state"
"""The columns of `TABLE`. Queries name them, because ``SELECT *`` returns more columns in z4."""
TABLE = (
    "CREATE TABLE z4.tasks (namespace VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,"
    " id VARCHAR(26) CHARACTER SET ascii COLLATE ascii_bin NOT NULL, deliver_at DATETIME(6) NOT NULL,"
    " metadata JSON, payload LONGBLOB, state VARCHAR(16),"
    " PRIMARY KEY (namespace, deliver_at, id))"
)


class Reference:
    def __init__(self, program: str, directory: Path) -> None:
        data = directory / "reference"
        install = [program, "--no-defaults", "--initialize-insecure", f"--datadir={data}", "--user=root"]
        subprocess.run(install, check=True, capture_output=True, timeout=120)
        (self.port,) = free_ports(1)
        self._command = [
            *(program, "--no-defaults", f"--datadir={data}", f"--socket={directory}/reference.sock"),
            *("--user=root", f"--port={self.port}", "--bind-address=127.0.0.1", "--local-infile=1"),
            *("--innodb-buffer-pool-size=2G", "--innodb-buffer-pool-load-at-startup=0", "--skip-log-bin"),
            *(f"--pid-file={directory}/reference.pid", f"--tmpdir={directory}"),
        ]
        self._process = self._start()

    @property
    def process_id(self) -> int:
        return self._process.pid

    def restart(self) -> None:
        """Shut the server down cleanly, and start it again with an empty buffer pool."""
        self._process.terminate()
        self._process.wait(60)
        self._process = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(self._command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        deadline = time.monotonic() + 60
        while True:
            try:
                self.connect(None).close()
                return process
            except pymysql.err.OperationalError:
                if time.monotonic() > deadline:
                    process.kill()
                    raise
                time.sleep(0.1)

    def connect(self, database: str | None = "z4") -> pymysql.connections.Connection[pymysql.cursors.Cursor]:
        return pymysql.connect(
            host="127.0.0.1",
            port=self.port,
            user="root",
            database=database,
            local_infile=True,
            autocommit=True,
        )

    def create(self) -> None:
        """Create an empty table of tasks."""
        with self.connect(None) as connection, connection.cursor() as cursor:
            cursor.execute("CREATE DATABASE z4")
            cursor.execute(TABLE)

    def load(self, rows: Iterable[tuple[str, ...]], directory: Path) -> None:
        """Load rows in the column order of `TABLE`. The values must not contain tabs or backslashes."""
        path = directory / "rows.tsv"
        with path.open("w") as file:
            for row in rows:
                file.write("\t".join(row) + "\n")
        with self.connect() as connection, connection.cursor() as cursor:
            cursor.execute(f"LOAD DATA LOCAL INFILE '{path}' INTO TABLE z4.tasks CHARACTER SET utf8mb4")
            cursor.execute("ANALYZE TABLE z4.tasks")
        path.unlink()

    def stop(self) -> None:
        self._process.kill()
        self._process.wait(10)
