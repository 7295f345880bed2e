"""Runs the code and the commands of docs/quickstart.md, and compares their output with the page."""

import os
import re
import shlex
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pymysql

from tests.documents.outputs import match_output
from tests.documents.pages import DOCS, Page
from tests.documents.shell import INSTALLED
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.demo import run_statement

PAGE = Page(DOCS / "quickstart.md")
_, START_SERVER, START_WORKER, FAIL, INSPECT, REDRIVE = (block.code for block in PAGE.find_examples("bash"))
MODULE, SEND, FIX = (block.code for block in PAGE.find_examples("python"))
FIND_TASK, FIND_FAILURE = (block.code for block in PAGE.find_examples("sql"))
GREETING, TASK_ROWS, FAILURE_ROWS, TRACEBACK, RESULT = (block.code for block in PAGE.find_examples("text"))


class Quickstart:
    """A context manager that runs ``z4 dev``, with `directory` as the reader's working directory.

    ``z4`` and ``z4t`` are taken from `server_bin`, and ``python`` and ``z4-worker`` from `client_bin`.
    """

    banner: str
    address: str
    sql_port: int

    def __init__(self, directory: Path, server_bin: Path = INSTALLED, client_bin: Path = INSTALLED) -> None:
        self._directory = directory
        self._bins = {"z4": server_bin, "z4t": server_bin, "python": client_bin, "z4-worker": client_bin}
        self._environment = {
            name: value for name, value in os.environ.items() if not name.startswith(("GRPC_", "PYTHON"))
        }

    def __enter__(self) -> Quickstart:
        with ExitStack() as stack:
            # Occupy the usual ports, so that this peer cannot take them from a test that runs concurrently.
            for port in (3306, 2112, 6355, 6356):
                with suppress(OSError):
                    stack.enter_context(socket.create_server(("127.0.0.1", port)))
            server = stack.enter_context(self._start(START_SERVER, stdout=subprocess.PIPE))
            banner = "".join(server.stdout.readline() for _ in range(7))
            self.banner = banner
            self.address = self._environment["Z4_ENDPOINT"] = re.search(r"Z4_ENDPOINT=(\S+)", banner)[1]
            self.sql_port = int(re.search(r"-P (\d+)", banner)[1])
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def follow(self) -> None:
        """Run every step, and check its output."""
        with self.run_worker(MODULE):
            self.send_greeting()
            self._check_rows(FIND_TASK, TASK_ROWS)
            self.fail_task()
        self._check_rows(FIND_FAILURE, FAILURE_ROWS)
        list_dead, get_task = INSPECT.splitlines()
        (task_id,) = re.findall(r"\b[0-9A-Z]{26}\b", self._run(list_dead))
        traceback = TRACEBACK.replace("...", str(self._directory))
        assert traceback in self._run(get_task.replace("ID", task_id))
        with self.run_worker(re.sub(r"(?m)^GREETINGS = .*\n", FIX, MODULE)):
            redrive, wait = REDRIVE.replace("ID", task_id).splitlines()
            self._run(redrive)
            assert self._run(wait) == RESULT

    @contextmanager
    def run_worker(self, module: str) -> Iterator[None]:
        (self._directory / "greetings.py").write_text(module)
        with self._start(START_WORKER):
            yield

    def send_greeting(self) -> None:
        (self._directory / "send.py").write_text(SEND)
        assert self._run("python send.py") == GREETING

    def fail_task(self) -> None:
        assert "TaskFailed: the task finished in state dead" in self._run(FAIL, status=1)

    def _prepare(self, command: str) -> dict[str, object]:
        program, *arguments = shlex.split(command)
        path = self._bins[program] / program
        return {"args": [path, *arguments], "cwd": self._directory, "env": self._environment, "text": True}

    def _run(self, command: str, status: int = 0) -> str:
        """Run a command, and return its standard output, or its standard error if `status` is not 0."""
        done = subprocess.run(**self._prepare(command), capture_output=True, timeout=HANG_TIMEOUT_S)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stderr if status else done.stdout

    @contextmanager
    def _start(self, command: str, **options: int) -> Iterator[subprocess.Popen[str]]:
        with subprocess.Popen(**self._prepare(command), **options) as process:
            try:
                yield process
            finally:
                process.terminate()

    def _check_rows(self, query: str, documented: str) -> None:
        def read_rows() -> str | None:
            # The SQL process may still be starting.
            with (
                suppress(pymysql.OperationalError),
                pymysql.connect(host="127.0.0.1", port=self.sql_port, user="root", database="z4") as database,
                database.cursor() as cursor,
            ):
                return run_statement(cursor, query.strip())
            return None

        rows = wait_for(read_rows, description="the result of the query")
        assert match_output(documented, rows) is not None, rows
