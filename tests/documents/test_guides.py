"""Runs the Python and SQL examples of every how-to guide, and those of docstrings, against a real peer.

Select a guide with ``-k NAME``. `tests.documents.example_runner` describes how the Python blocks run.
"""

from __future__ import annotations

import inspect
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pymysql
import pytest

from tests.documents.example_runner import OUTPUT
from tests.documents.pages import GUIDES, ROOT, Page
from tests.documents.sql_examples import try_execute
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.app import App, TaskFunction
from z4sql.client import AsyncClient, Client, Worker
from z4sql.server.config import without_settings
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system


class Examples:
    """Runs examples against one peer."""

    def __init__(self, cluster: TestCluster, runner: subprocess.Popen[str]) -> None:
        self._cluster = cluster
        self._runner = runner

    def find_errors(self, guide: Page, directory: Path) -> str:
        """Reset the peer, run the examples of a guide, and return their errors or an empty string."""
        self._reset()
        if guide.find_examples("python"):
            print(json.dumps([str(guide.path), str(directory)]), file=self._runner.stdin, flush=True)
            if exit_code := int(self._runner.stdout.readline()):
                return f"exit code {exit_code}\n{(directory / OUTPUT).read_text()}"
        return "\n".join(self._run_statements(guide)) if guide.find_examples("sql") else ""

    def _reset(self) -> None:
        client = self._cluster.client
        for quota in list(client.quotas.list()):
            client.quotas.delete(quota.namespace)
        for namespace in list(client.namespaces.list()):
            client.namespaces.delete(namespace.name, force=True)
        for key in list(client.keys.list()):
            client.keys.delete(key.key)

    def _connect(self) -> pymysql.Connection | None:
        with suppress(pymysql.OperationalError):
            return pymysql.connect(host="127.0.0.1", port=self._cluster.sql_port, user="root", database="z4")
        return None

    def _run_statements(self, guide: Page) -> Iterator[str]:
        with wait_for(self._connect, "the SQL port") as connection, connection.cursor() as cursor:
            for block in guide.find_examples("sql"):
                statements = re.split(r"; *(?:-- .*)?$", block.code, flags=re.MULTILINE)
                for statement in filter(str.strip, statements):
                    try:
                        wait_for(partial(try_execute, cursor, statement), "the SQL replica")
                    except pymysql.Error as error:
                        yield f"{guide.path.name}:{block.line}: {error}"


@pytest.fixture(scope="module")
def examples(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Examples]:
    archive = {"Z4_ARCHIVE_LOCATION": str(tmp_path_factory.mktemp("archive"))}
    environment = without_settings(os.environ)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("z4sql.testing.cluster.without_settings", lambda _: environment | archive)
        with (
            TestCluster(rpc_timeout=HANG_TIMEOUT_S) as cluster,
            subprocess.Popen(
                [sys.executable, "-m", "tests.documents.example_runner"],
                cwd=ROOT,
                env=environment | {"Z4_ENDPOINT": cluster.address, "SHOP_KEY": "A" * 43 + "="},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            ) as runner,
        ):
            patch.undo()
            yield Examples(cluster, runner)


@pytest.mark.parametrize(
    "guide",
    [guide for guide in GUIDES if guide.find_examples("python") or guide.find_examples("sql")],
    ids=str,
)
def test_examples_run(guide: Page, examples: Examples, tmp_path: Path) -> None:
    if errors := examples.find_errors(guide, tmp_path):
        pytest.fail(errors, pytrace=False)


APP = "```python\nfrom z4sql.app import App\napp = App('shop')\n@app.task\ndef add(n: int) -> int:\n    "


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (APP + "return n + 1\nassert add.enqueue(1).wait() == 2\n```", None),
        (APP + "raise ValueError\nadd.enqueue(1)\n```", None),
        (APP + "return n + 2\nassert add.enqueue(1).wait() == 2\n```", "AssertionError"),
        (APP + "return n + undefined\nadd.enqueue(1)\n```", "NameError"),
        ("```python\ndef test_nothing():\n    assert False\n```", "AssertionError"),
        ("```sql\nSELECT 1;\nSELECT no_such_column FROM namespaces;\n```", "no_such_column"),
        ("<!-- not run: it is wrong -->\n```python\nundefined\n```", None),
    ],
    ids=["correct", "raise", "result", "task", "test", "column", "skipped"],
)
def test_planted_mistake_is_reported(
    text: str, error: str | None, examples: Examples, tmp_path: Path
) -> None:
    (tmp_path / "page.md").write_text(text)
    errors = examples.find_errors(Page(tmp_path / "page.md"), tmp_path)
    assert error in errors if error else not errors, errors


class Docstring(NamedTuple):
    """A docstring that must have an example, which is a complete program."""

    owner: object
    output: str
    """A line that the example prints."""
    before: str = ""
    """The code that runs before the example."""
    after: str = ""
    """The code that runs after the example, to call the functions that it only declares or schedules."""

    @property
    def text(self) -> str:
        return inspect.cleandoc(self.owner.__doc__)

    @property
    def examples(self) -> list[str]:
        return [block.code for block in Page(ROOT, self.text).find_examples("python")]


# The example blocks in `Worker.run`, so stop it as an operator would, once it has run a task. The function
# imports its own names, so that they cannot replace an import that the example lacks.
STOP_AFTER_ONE_TASK = """
def stop_after_one_task():
    import os, signal
    from z4sql.client import Client

    try:
        with Client() as client:
            client.wait("welcome_emails", client.create("welcome_emails", payload=b"ada@example.com"))
    finally:
        os.kill(os.getpid(), signal.SIGTERM)

__import__("threading").Thread(target=stop_after_one_task, daemon=True).start()
"""
DOCSTRINGS = {
    "App": Docstring(App, "Welcome, bob", after="send_welcome.enqueue('bob').wait()"),
    "App.task": Docstring(
        App.task,
        "Deleting old carts",
        after="send_receipt.enqueue(1).wait()\ndelete_old_carts.enqueue().wait()",
    ),
    "enqueue": Docstring(TaskFunction.enqueue, "5"),
    "Client": Docstring(Client, "scheduled"),
    "AsyncClient": Docstring(AsyncClient, "scheduled"),
    "Worker": Docstring(Worker, "Welcome, ada@example.com", before=STOP_AFTER_ONE_TASK),
}


@pytest.mark.parametrize("name", DOCSTRINGS)
def test_docstring_has_an_example_that_runs(name: str, examples: Examples, tmp_path: Path) -> None:
    docstring = DOCSTRINGS[name]
    assert docstring.examples, f"the docstring of {name} has no Python example"

    blocks = [docstring.before, *docstring.examples, docstring.after]
    path = tmp_path / "docstring.md"
    path.write_text("".join(f"```python\n{code}\n```\n" for code in blocks))
    if errors := examples.find_errors(Page(path), tmp_path):
        pytest.fail(errors, pytrace=False)

    assert docstring.output in (tmp_path / OUTPUT).read_text().splitlines()
