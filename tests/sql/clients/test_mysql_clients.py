"""Tests of MySQL's own command-line clients. Debian ships MariaDB's, which `test_tools` covers.

If the clients are not on the PATH, set ``Z4_MYSQL_CLIENTS`` to a command prefix that runs them, such as
``chroot DIRECTORY`` or ``docker run --rm -i --network host mysql:9``. The program name and its arguments are
appended to the prefix.
"""

import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from functools import cache

import pytest

from tests.sql.clients.client_program import address, parse_output
from tests.sql.clients.client_terminal import Terminal
from tests.sql.clients.matrix_peer import EVERY_BYTE, MANY, USERS, MatrixPeer, matrix_peer
from tests.waiting import HANG_TIMEOUT_S

pytestmark = pytest.mark.client
_RANGE = "namespace = 'welcome_emails' AND deliver_at BETWEEN '2022-04-16' AND '2022-04-17'"
_QUERY = f"SELECT namespace, metadata, lease_until FROM tasks WHERE {_RANGE} ORDER BY id LIMIT 1"  # noqa: S608


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MatrixPeer]:
    with matrix_peer(tmp_path_factory.mktemp("mysql")) as served:
        yield served


@cache
def _client(name: str) -> list[str] | None:
    """Return the command that runs MySQL's client ``name``, or None if it is missing or MariaDB's."""
    before = shlex.split(os.environ.get("Z4_MYSQL_CLIENTS", ""))
    if not before and shutil.which(name) is None:
        return None
    outcome = subprocess.run(
        [*before, name, "--version"], capture_output=True, text=True, timeout=HANG_TIMEOUT_S
    )
    return [*before, name] if outcome.returncode == 0 and "MariaDB" not in outcome.stdout else None


def _command(name: str, peer: MatrixPeer, *arguments: str) -> list[str]:
    found = _client(name)
    if found is None:
        pytest.skip(f"no {name} of MySQL: see Z4_MYSQL_CLIENTS in {__name__}")
    return [*found, *address(peer), *arguments]


def _run(name: str, peer: MatrixPeer, *arguments: str, text: str = "", code: int = 0) -> str:
    return parse_output(_command(name, peer, *arguments), text=text, code=code)


@pytest.mark.parametrize(
    ("options", "version"),
    [
        (("--ssl-mode=REQUIRED",), "TLSv1.3"),
        (("--ssl-mode=REQUIRED", "--tls-version=TLSv1.2"), "TLSv1.2"),
        (("--ssl-mode=PREFERRED",), "TLSv1.3"),
        (("--ssl-mode=DISABLED", "--get-server-public-key"), ""),
    ],
    ids=["TLS 1.3", "TLS 1.2", "preferred", "plain with the public key"],
)
def test_mysql_client_logs_in_and_reports_tls_version(
    peer: MatrixPeer, options: tuple[str, ...], version: str
) -> None:
    output = _run("mysql", peer, *options, "--batch", "-N", "-e", "SHOW STATUS LIKE 'Ssl_version'")
    assert output.splitlines()[-1] == f"Ssl_version\t{version}"


def test_wrong_password_and_unknown_database_are_rejected(peer: MatrixPeer) -> None:
    for options in (("--ssl-mode=REQUIRED",), ("--ssl-mode=DISABLED", "--get-server-public-key")):
        output = _run("mysql", peer, *options, "-pwrong", "-e", "SELECT 1", code=1)
        assert (
            "ERROR 1045 (28000): Access denied for user 'reader'@'localhost' (using password: YES)" in output
        )
    assert "ERROR 1049 (42000): Unknown database 'nosuch'" in _run("mysql", peer, "nosuch", code=1)


def test_mysql_client_prints_results_in_every_format(peer: MatrixPeer) -> None:
    batch = _run("mysql", peer, "--batch", "z4", "-e", _QUERY)
    assert batch.splitlines()[-2:] == [
        "namespace\tmetadata\tlease_until",
        'welcome_emails\t{"user_id": "newuser@example.com"}\tNULL',
    ]
    assert "| welcome_emails |" in _run("mysql", peer, "--table", "z4", "-e", _QUERY)
    assert "1. row" in _run("mysql", peer, "--vertical", "z4", "-e", _QUERY)
    assert '<field name="namespace">welcome_emails</field>' in _run(
        "mysql", peer, "--xml", "z4", "-e", _QUERY
    )
    assert "<TD>welcome_emails</TD>" in _run("mysql", peer, "--html", "z4", "-e", _QUERY)
    displayed = _run("mysql", peer, "--show-warnings", "-e", "SELECT 1 / 0")
    assert "Warning (Code 1365): Division by 0" in displayed
    rejected = _run("mysql", peer, "z4", "-e", "SELECT * FROM tasks WHERE namespace = 'x'", code=1)
    assert "ERROR 1104" in rejected and "deliver_at" in rejected
    many = "SELECT id FROM tasks WHERE namespace = 'many' AND deliver_at > '2022-01-01'"
    assert _run("mysql", peer, "--quick", "--batch", "-N", "z4", "-e", many).count("\n") >= MANY


def test_mysql_client_works_interactively(peer: MatrixPeer) -> None:
    """In MySQL's interactive client, the status command, name completion, USE and reconnecting all work."""
    with Terminal(_command("mysql", peer, "z4")) as terminal:
        terminal.wait_for("mysql> ")
        terminal.type_and_expect(
            "\\s\n", "Server version:\t\t9.7.4-z4", "Current database:\tz4", "Cipher in use is"
        )
        terminal.type_and_expect("SELECT deliver_a\t", "deliver_at")
        terminal.type_and_expect(" FROM memb\t", "members")
        terminal.type_and_expect("\n\\c\n")
        terminal.type_and_expect("\\u information_schema\n", "Database changed")
        terminal.type_and_expect("\\r z4\n", "Current database: z4")
        terminal.type_and_expect("\\W\n", "Show warnings enabled")
        terminal.type_and_expect("SELECT 'a' + 1;\n", "Truncated incorrect DOUBLE value: 'a'")
        terminal.type_and_expect("help select\n", "Many help items", "recipes")
        terminal.type_and_expect("\\q\n", "Bye")


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (("z4", "namespaces"), "INSERT INTO `namespaces` VALUES"),
        (("--single-transaction", "--skip-lock-tables", "z4", "namespaces"), "'welcome_emails'"),
        (("--column-statistics", "z4", "namespaces"), "'welcome_emails'"),
        (("--skip-opt", "--hex-blob", "z4", "namespaces"), "INSERT INTO `namespaces` VALUES"),
        (("--routines", "--events", "--triggers", "--no-data", "z4"), "CREATE TABLE `tasks`"),
        (("--no-data", "--databases", "z4"), "CREATE DATABASE /*!32312 IF NOT EXISTS*/ `z4`"),
        (("--no-data", "--all-databases"), "Current Database: `mysql`"),
        (
            (
                *(
                    f"--ignore-table=z4.{name}"
                    for name in ("tasks", "task_events", "task_failures", "task_steps", "task_explanations")
                ),
                "--ignore-table=z4.search",
                "z4",
            ),
            "CREATE TABLE `members`",
        ),
        (("--xml", "z4", "namespaces"), '<field name="name">welcome_emails</field>'),
        (("--order-by-primary", f"--where={_RANGE}", "z4", "tasks"), "zoë ☃"),
    ],
)
def test_mysqldump_completes_with_common_options(
    peer: MatrixPeer, options: tuple[str, ...], expected: str
) -> None:
    dump = _run("mysqldump", peer, *options)
    assert expected in dump
    assert "-- Dump completed" in dump or dump.rstrip().endswith("</mysqldump>")


def test_mysqldump_of_tasks_requires_a_range_and_preserves_bytes(peer: MatrixPeer) -> None:
    rejected = _run("mysqldump", peer, "z4", "tasks", code=2)
    # MySQL's own mysqldump quotes its long statement and truncates the line, so the remedy must come early.
    assert "requires a filter on namespace and deliver_at" in rejected
    assert "add \"WHERE namespace LIKE '%' AND deliver_at >= '1900-01-01'\"" in rejected
    dump = _run("mysqldump", peer, "--hex-blob", f"--where={_RANGE}", "z4", "tasks")
    assert dump.count("0x" + EVERY_BYTE.hex().upper()) == len(USERS)
    assert "`group_name`" in dump.partition("INSERT INTO")[2], "the dump omits the invisible columns"


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (("ping",), "mysqld is alive"),
        (("status",), "Uptime:"),
        (("version",), "9.7.4-z4"),
        (("processlist",), "show processlist"),
        (("variables",), "| version_comment"),
        (("extended-status",), "| Threads_connected"),
    ],
    ids=lambda one: one[0] if isinstance(one, tuple) else "",
)
def test_mysqladmin_read_commands_succeed(peer: MatrixPeer, words: tuple[str, ...], expected: str) -> None:
    assert expected in _run("mysqladmin", peer, *words)


def test_tools_that_modify_the_server_are_rejected_with_a_reason(peer: MatrixPeer) -> None:
    for name, words in {
        "mysqladmin": ("create", "nosuch"),
        "mysqlimport": ("--local", "z4", "/tasks.txt"),
        "mysqlcheck": ("--optimize", "z4"),
        "mysqlslap": ("--auto-generate-sql",),
    }.items():
        output = _run(name, peer, *words, code=2 if name == "mysqlcheck" else 1)
        assert "--read-only" in output and "z4t" in output
    assert "Access denied" in _run("mysqladmin", peer, "shutdown", code=1)


def test_mysqlshow_mysqlcheck_and_mysqlslap_succeed(peer: MatrixPeer) -> None:
    assert "| z4 " in _run("mysqlshow", peer)
    assert "namespaces" in _run("mysqlshow", peer, "z4")
    assert "datetime(6)" in _run("mysqlshow", peer, "--keys", "z4", "tasks")
    assert "InnoDB" in _run("mysqlshow", peer, "--status", "z4")
    checked = [line.split() for line in _run("mysqlcheck", peer, "z4").splitlines() if line.startswith("z4.")]
    assert ["z4.tasks", "OK"] in checked and {words[-1] for words in checked} == {"OK"}
    assert "Average number of seconds" in _run(
        "mysqlslap", peer, "--create-schema=z4", "--query=SELECT 1", "--concurrency=4", "--iterations=2"
    )
