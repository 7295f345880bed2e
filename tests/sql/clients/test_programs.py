"""Runs one short program per MySQL driver and checks the results that it prints.

Each output line consists of a name, a tab and a value. The statements are in ``programs/statements.txt``. The
``install`` script installs the drivers. A missing driver is skipped, and the skip reason names it.
"""

import importlib.util
import os
import shutil
import subprocess
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pymysql
import pytest

from tests.sql.clients.driver_paths import JDBC_JAR, PROGRAMS
from tests.sql.clients.matrix_peer import EVERY_BYTE, MANY, USERS, MatrixPeer, matrix_peer
from tests.waiting import HANG_TIMEOUT_S, wait_for

pytestmark = pytest.mark.client

GO_LIBRARY = Path("/usr/share/gocode/src/github.com/go-sql-driver/mysql")
_PARAMETER = "it's \\ ?"
ProgramOutput = dict[str, list[str]]


def _odbc() -> str | None:
    if importlib.util.find_spec("pyodbc") is None:
        return "Python has no pyodbc"
    import pyodbc

    return None if "MariaDB Unicode" in pyodbc.drivers() else "no ODBC driver 'MariaDB Unicode'"


def _program(name: str, *requested: str) -> Callable[[], str | None]:
    """Return a function that checks whether the program ``name`` and its MySQL library are installed.

    The function runs the program with the arguments ``requested``. It returns None if the program succeeds,
    and otherwise the reason for skipping the test.
    """

    def missing() -> str | None:
        if shutil.which(name) is None:
            return f"{name} is not installed"
        done = subprocess.run([name, *requested], capture_output=True, cwd=PROGRAMS, timeout=HANG_TIMEOUT_S)
        return None if done.returncode == 0 else f"{name} lacks its MySQL library"

    return missing


def _python(module: str) -> Callable[[], str | None]:
    """Return a function that checks whether the Python driver ``module`` can be imported.

    An installed driver can fail to import if a shared library is missing.
    """
    return _program(sys.executable, "-c", f"import {module}")


def _file(program: str, file: Path) -> Callable[[], str | None]:
    return lambda: (
        None if shutil.which(program) and file.exists() else f"{program} or {file} is not installed"
    )


@dataclass(frozen=True)
class Driver:
    """A MySQL driver's test program, with a function that checks whether the driver is installed.

    ``modes`` lists the ways to log in. The modes tls and sha2 use caching_sha2_password, and the mode native
    uses mysql_native_password.
    """

    command: tuple[str, ...]
    missing: Callable[[], str | None]
    modes: tuple[str, ...] = ("tls", "sha2")
    environment: tuple[tuple[str, str], ...] = ()


DRIVERS = {
    "PyMySQL": Driver((sys.executable, "dbapi.py", "pymysql"), _python("pymysql")),
    "mysqlclient": Driver(
        (sys.executable, "dbapi.py", "mysqlclient"), _python("MySQLdb"), ("tls", "sha2", "native")
    ),
    "mysql-connector-python, pure": Driver(
        (sys.executable, "dbapi.py", "connector-pure"), _python("mysql.connector"), ("tls", "sha2", "native")
    ),
    "mysql-connector-python, C": Driver(
        (sys.executable, "dbapi.py", "connector-c"), _python("_mysql_connector")
    ),
    "pyodbc": Driver((sys.executable, "dbapi.py", "pyodbc"), _odbc),
    "aiomysql": Driver((sys.executable, "asynchronous.py", "aiomysql"), _python("aiomysql")),
    "asyncmy": Driver((sys.executable, "asynchronous.py", "asyncmy"), _python("asyncmy")),
    "node mysql2": Driver(("node", "mysql2.js"), _program("node", "-e", "require('mysql2')")),
    "node mysql": Driver(("node", "mysql.js"), _program("node", "-e", "require('mysql')"), ("tls", "native")),
    "PHP PDO": Driver(
        ("php", "pdo.php"), _program("php", "-r", "exit(extension_loaded('pdo_mysql') ? 0 : 1);")
    ),
    "PHP mysqli": Driver(
        ("php", "mysqli.php"), _program("php", "-r", "exit(extension_loaded('mysqli') ? 0 : 1);")
    ),
    "Go": Driver(
        ("go", "run", "matrix.go"),
        _file("go", GO_LIBRARY),
        environment=(("GO111MODULE", "off"), ("GOPATH", "/usr/share/gocode"), ("GOFLAGS", "-p=1")),
    ),
    "MariaDB Connector/J": Driver(
        ("java", "-Xmx256m", "-cp", str(JDBC_JAR), "Matrix.java"),
        _file("java", JDBC_JAR),
        ("tls", "sha2", "native"),
    ),
    "Ruby mysql2": Driver(
        ("ruby", "matrix.rb"), _program("ruby", "-e", "require 'mysql2'"), ("tls", "sha2", "native")
    ),
    # Debian builds DBD::mysql against a client library for which it cannot enable TLS.
    "Perl DBD::mysql": Driver(
        ("perl", "matrix.pl", "mysql"), _program("perl", "-MDBD::mysql", "-e", "1"), ("sha2",)
    ),
    "Perl DBD::MariaDB": Driver(
        ("perl", "matrix.pl", "MariaDB"), _program("perl", "-MDBD::MariaDB", "-e", "1")
    ),
}
RUNS = [(name, mode) for name, driver in DRIVERS.items() for mode in driver.modes]


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MatrixPeer]:
    with matrix_peer(tmp_path_factory.mktemp("matrix")) as served:
        yield served


def _kill_when_asleep(peer: MatrixPeer, connection_id: str) -> None:
    """Wait until the connection is running SLEEP, then kill the statement but not the connection."""
    with (
        pymysql.connect(
            host="127.0.0.1", port=peer.sql_port, user=peer.user, password=peer.password.encode()
        ) as connection,
        connection.cursor() as cursor,
    ):

        def is_asleep() -> bool:
            cursor.execute("SHOW PROCESSLIST")
            return any(
                str(row[0]) == connection_id and "SLEEP" in (row[7] or "") for row in cursor.fetchall()
            )

        wait_for(is_asleep, "the SLEEP statement")
        cursor.execute(f"KILL QUERY {connection_id}")


def run_program(peer: MatrixPeer, driver: Driver, mode: str, problems: Path) -> ProgramOutput:
    """Run the driver's program and return the printed values by name. Kill it on a timeout."""
    output: ProgramOutput = defaultdict(list)
    command = [*driver.command, str(peer.sql_port), peer.user, peer.password, mode, peer.ca_file]
    killers = []
    with (
        problems.open("w+") as errors,
        subprocess.Popen(
            command,
            cwd=PROGRAMS,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=errors,
            env=os.environ | {"PYTHONUTF8": "1"} | dict(driver.environment),
            encoding="utf-8",
        ) as process,
    ):
        guard = threading.Timer(HANG_TIMEOUT_S, process.kill)
        guard.start()
        assert process.stdout is not None
        for line in process.stdout:
            name, _, value = line.rstrip("\n").partition("\t")
            output[name].append(value)
            if name == "connection":
                killers.append(threading.Thread(target=_kill_when_asleep, args=(peer, value)))
                killers[-1].start()
        process.wait()
        guard.cancel()
        for killer in killers:
            killer.join()
        errors.seek(0)
        assert process.returncode == 0, f"{' '.join(command)}\n{dict(output)}\n{errors.read()[-4000:]}"
    return output


@pytest.mark.parametrize(("name", "mode"), RUNS, ids=[f"{name}, {mode}" for name, mode in RUNS])
def test_a_driver_browses_queries_and_survives_errors(
    peer: MatrixPeer, name: str, mode: str, tmp_path: Path
) -> None:
    driver = DRIVERS[name]
    if reason := driver.missing():
        pytest.skip(f"{reason}: run tests/sql/clients/install")
    output = run_program(peer, driver, mode, tmp_path / "stderr")
    assert "z4" in output["databases"] and "information_schema" in output["databases"]
    assert {"tasks", "namespaces", "members"} <= set(output["tables"])
    assert output["columns"][:5] == ["namespace", "id", "deliver_at", "metadata", "payload"]
    assert output["answered"] == ["welcome_emails"]
    assert output["refused"] == ["1104", "1104"]
    assert [flag.lower() for flag in output["refusal"]] == ["true", "true"], "the message names the column"
    assert output["prepared"] == [cell for user in USERS for cell in (user, _PARAMETER)]
    assert output["null"] == ["NULL"]
    assert output["json"] == ['{"user_id": "newuser@example.com"}']
    assert output["payload"] == [EVERY_BYTE.hex()]
    assert output["deliver_at"] == ["2022-04-16 17:30:00.123456"]
    assert output["decimal"] == ["12.50"] and output["unsigned"] == ["18446744073709551615"]
    assert output["double"] == ["0.1"]
    assert output["streamed"] == [str(sum(range(MANY)))]
    assert output["failed"] == ["1690"], "a value out of range in the middle of the rows"
    assert output["killed"] == ["1317"] and output["timeout"] == ["3024"]
    assert output["after"] == ["1"]
    if "Connector/J" in name:
        _check_metadata(output)


def _check_metadata(output: ProgramOutput) -> None:
    """Check the JDBC `DatabaseMetaData` values that DBeaver reads.

    The expected type numbers are the constants of `java.sql.Types`.
    """
    assert set(output["primary_key"]) == {"namespace", "id"}
    assert {"PRIMARY", "deliver"} <= set(output["indexes"])
    assert {"VARCHAR", "TIMESTAMP", "LONGBLOB", "BIGINT"} <= set(output["types"])
    assert {"TABLE", "VIEW"} <= set(output["table_types"])
    assert output["product"][0] == "9.7.4-z4"
    assert {"namespace 12 VARCHAR NO", "deliver_at 93 DATETIME NO", "payload -4 LONGBLOB YES"} <= set(
        output["column_types"]
    )
