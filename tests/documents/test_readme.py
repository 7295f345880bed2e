"""Runs the code blocks of the README in order, on the cluster of ``make demo``, and checks their output.

The demo uses free ports and this environment. ``make test`` gets only a dry run, and ``make test-compose``
runs the Compose command.
"""

import os
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import takewhile
from pathlib import Path

import pymysql
import pytest

from tests.documents.outputs import match_output
from tests.documents.pages import DOCS, README, ROOT, Block, Page
from tests.documents.shell import INSTALLED
from tests.sql.clients.driver_paths import JDBC_JAR, PROGRAMS
from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S, wait_for
from z4sql.cli.dev.demo import run_statement
from z4sql.cli.dev.demo_flights import count_flights, data_file
from z4sql.server.config import without_settings
from z4sql.sql.catalog.help_topics import FIND_TASKS

pytestmark = pytest.mark.system

MAKE = README.find_block("make demo").code.strip()
ACTIVATE = README.find_block("bin/activate").code.strip()
CREATE = README.find_block("AsyncClient").code
MYSQL = README.find_block("mysql -h").code.strip()
FIND = README.find_block("JSON_EXTRACT")
MODULE = README.find_block("@app.task").code
FAIL = README.find_block("z4-worker").code
EXPLAIN = README.find_block("FROM search")
REDRIVE = README.find_block("--where").code
ALERTS = README.find_block("FROM alerts")
# The page on the demo shows a query that is rejected.
DEMO_PAGE = Page(DOCS / "install.md")
SCAN = DEMO_PAGE.find_block("namespace = 'JFK';")
AIRLINES = DEMO_PAGE.find_block("$.carrier")
MAKE_DEMO, MAKE_TEST = (line.partition("#")[0] for line in MAKE.splitlines())
ENQUEUE, START_WORKER = FAIL.splitlines()
SCREEN_COLUMNS = 100


class Terminal:
    """Runs shell commands in `directory`, with the demo's ports instead of the default ports."""

    def __init__(self, directory: Path) -> None:
        (directory / ".venv").symlink_to(INSTALLED.parent)
        self.directory = directory
        self.demo_output = ""
        self.environment = {
            name: value
            for name, value in without_settings(os.environ).items()
            if not name.startswith(("ARGS", "COLUMNS", "FORCE_COLOR", "GRPC_", "MAKE", "PYTHON"))
        }

    @property
    def sql_port(self) -> int:
        return int(re.search(r"jdbc:mysql://[\d.]+:(\d+)", self.demo_output)[1])

    def replace_ports(self, text: str) -> str:
        addresses = {"3306": str(self.sql_port), "127.0.0.1:6355": self.environment["Z4_ENDPOINT"]}
        return re.sub("|".join(addresses), lambda found: addresses[found[0]], text)

    @contextmanager
    def start(self, command: str) -> Iterator[subprocess.Popen[str]]:
        with subprocess.Popen(
            ["bash", "-ec", f"{ACTIVATE}\nexec {command}"],
            cwd=self.directory,
            env=self.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            try:
                yield process
            finally:
                process.terminate()
                if not process.stdout.closed:
                    print(process.stdout.read())

    def run(self, command: str, text: str = "", status: int = 0) -> str:
        with self.start(command) as process:
            output, _ = process.communicate(text, timeout=HANG_TIMEOUT_S)
        assert process.returncode == status, output
        return output

    def query(self, statement: str) -> str:
        with pymysql.connect(host="127.0.0.1", port=self.sql_port, user="root", database="z4") as connection:
            cursor = connection.cursor()
            return run_statement(cursor, statement)


@pytest.fixture(scope="module")
def terminal(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Terminal]:
    """Start the demo, run the README's programs, and wait until the typed task is dead."""
    terminal = Terminal(tmp_path_factory.mktemp("readme"))
    terminal.environment["Z4_SQL_STATEMENT_TIMEOUT"] = f"{UNREACHED_TIMEOUT_S}s"
    with ExitStack() as stack:
        # The demo chooses free ports if one of its default ports is in use.
        with suppress(OSError):
            stack.enter_context(socket.create_server(("127.0.0.1", 6555)))
        demo = stack.enter_context(terminal.start(f"{MAKE_DEMO} -f {ROOT}/Makefile -o .venv/.demo-installed"))
        terminal.demo_output = "".join(takewhile(lambda line: "Ctrl-C" not in line, demo.stdout))
        endpoint = re.search(r"Z4_ENDPOINT=(\S+)", terminal.demo_output)
        assert endpoint, terminal.demo_output
        terminal.environment["Z4_ENDPOINT"] = endpoint[1]
        terminal.run("python", terminal.replace_ports(CREATE))
        (terminal.directory / "greetings.py").write_text(MODULE)
        terminal.run(ENQUEUE)
        stack.enter_context(terminal.start(START_WORKER))
        wait_for(lambda: "state: dead" in terminal.query(EXPLAIN.code), "the last attempt")
        yield terminal


@pytest.mark.parametrize("client", ["mysql", "Oracle", "PyMySQL"])
@pytest.mark.parametrize(
    ("page", "block"),
    [(README, FIND), (README, EXPLAIN), (DEMO_PAGE, SCAN), (DEMO_PAGE, AIRLINES)],
    ids=["find", "explain", "unbounded", "airlines"],
)
def test_statement_has_the_documented_output(
    terminal: Terminal, client: str, page: Page, block: Block
) -> None:
    if block is AIRLINES and data_file() is None:
        pytest.skip("the real flights are not installed")
    statement = block.code.strip()
    if client == "PyMySQL":
        output = terminal.query(statement)
    elif prefix := os.getenv("Z4_MYSQL_CLIENTS") if client == "Oracle" else shutil.which("mysql") and "env":
        command = f"{prefix} {terminal.replace_ports(MYSQL)} --table"
        output = terminal.run(command, statement, int(block is SCAN))
        # In batch mode, the client repeats a statement that fails.
        output = output[max(output.find("ERROR 1104"), 0) :]
    else:
        pytest.skip("mysql is not installed, or Z4_MYSQL_CLIENTS is not set")
    assert match_output(page.find_output(block), output) is not None, output


def test_condition_selects_the_failed_task(terminal: Terminal) -> None:
    assert "1 task would be redriven" in terminal.run(REDRIVE)


def test_rejected_create_has_the_documented_alert(terminal: Terminal) -> None:
    program = terminal.replace_ports(CREATE).replace('"ada@example.com"', '"a" * 20_000')
    (terminal.directory / "create.py").write_text(program)

    terminal.run("python create.py", status=1)

    shown = README.find_output(ALERTS)
    wait_for(lambda: match_output(shown, terminal.query(ALERTS.code)) is not None, "the documented alert")


def test_readme_guides_and_console_find_a_task_with_the_same_statement() -> None:
    pattern = re.escape(FIND_TASKS).replace(r"\{value\}", "[^']+")
    guides = ("quickstart.md", "how-to/troubleshoot-tasks.md")
    for path in (
        ROOT / "README.md",
        ROOT / "z4sql/server/web/console/sql.js",
        *(DOCS / name for name in guides),
    ):
        assert re.search(pattern, path.read_text().replace("\\n", "\n")), path


@pytest.mark.skipif(not (shutil.which("java") and JDBC_JAR.exists()), reason="needs Java and a JDBC driver")
def test_jdbc_url_opens_the_view(terminal: Terminal) -> None:
    (documented,) = (span for span in Page(DOCS / "reference/sql-clients.md").spans if "jdbc:" in span)
    url = terminal.replace_ports(documented.replace("HOST", "127.0.0.1"))
    assert url in terminal.demo_output

    arguments = terminal.run(f"java -cp {JDBC_JAR} {PROGRAMS}/Browse.java '{url}'")
    assert "name='Marie'" in arguments
    assert arguments.count("year='2013'") == count_flights(whole_year=False)


def test_demo_shows_the_same_steps(terminal: Terminal) -> None:
    output = terminal.demo_output
    print(output)  # pytest shows it if an assertion fails.
    assert re.search(r"(?s)over gRPC.*JSON_EXTRACT.*ERROR 1104.*explanation: .*ValueError", output)
    assert (terminal.replace_ports(MYSQL) in output) == bool(shutil.which("mysql"))
    steps = output[output.index("\n1. ") : output.index("  export PATH")].splitlines()
    assert max(map(len, steps)) <= SCREEN_COLUMNS


def test_demo_suggests_complete_queries_that_run(terminal: Terminal) -> None:
    errors = re.findall(r"(?ms)^ERROR 1104.*?(?=^mysql>|^$)", terminal.demo_output)
    assert len(errors) == 2
    for error in errors:
        suggestion = " ".join(error[error.index("SELECT ") :].split())
        assert not terminal.query(suggestion).startswith("ERROR"), error
    assert "peer added" not in terminal.demo_output


def test_command_that_the_demo_suggests_runs_after_its_exports(terminal: Terminal) -> None:
    exports = re.findall(r"(?m)^  (export .+)$", terminal.demo_output)
    (redrive,) = re.findall(r"`(z4t .+)`", terminal.demo_output)
    script = "\n".join([*exports, redrive])
    subprocess.run(["bash", "-ec", script], env={"PATH": os.defpath}, check=True, timeout=HANG_TIMEOUT_S)


def test_demo_loads_the_documented_number_of_flights(terminal: Terminal) -> None:
    count = count_flights(whole_year=False)
    statement = "SELECT COUNT(*) FROM all_tasks WHERE namespace IN ('EWR', 'JFK', 'LGA')"
    assert f"| {count} " in terminal.query(statement)
    assert f"load {count:,} flights" in MAKE


def test_make_test_would_run_the_tests_without_lint(tmp_path: Path) -> None:
    output = Terminal(tmp_path).run(f"{MAKE_TEST} --dry-run -C {ROOT}")
    assert [program for program in ("ruff", "mypy", "pytest") if f"bin/{program}" in output] == ["pytest"]
