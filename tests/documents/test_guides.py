"""Follows every guide as a reader does, and runs the examples of docstrings.

Select a page with ``-k NAME``.
"""

import inspect
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.documents.outputs import match_lines, match_output
from tests.documents.pages import DOCS, GUIDES, ROOT, Page
from tests.documents.reader import find_runnable_blocks, follow_page
from z4sql.app import App, TaskFunction
from z4sql.client import AsyncClient, Client, Worker

pytestmark = [pytest.mark.system, pytest.mark.expensive]

FOLLOWED_PAGES = GUIDES + [Page(DOCS / name) for name in ("index.md", "install.md", "concepts/tasks.md")]


def fence(header: str, code: str) -> str:
    return f"```{header}\n{code.rstrip()}\n```\n"


def follow_text(text: str, directory: Path) -> list[str]:
    return follow_page(Page(directory / "page.md", text), directory)


@pytest.mark.parametrize("page", list(filter(find_runnable_blocks, FOLLOWED_PAGES)), ids=str)
def test_page_works_as_written(page: Page, tmp_path: Path) -> None:
    if problems := follow_page(page, tmp_path):
        pytest.fail("\n\n".join(f"{page}, {problem}" for problem in problems), pytrace=False)


def test_query_of_the_security_guide_runs(tmp_path: Path) -> None:
    """The guide's own peer accepts only a password that the reader types at a prompt."""
    query = Page(DOCS / "how-to/secure-a-cluster.md").find_block("FROM changes")
    assert follow_text(fence("sql", query.code), tmp_path) == []


def test_wrong_outputs_and_a_dependence_on_an_earlier_program_are_reported(tmp_path: Path) -> None:
    blocks = [
        fence('python title="numbers_of_shop.py"', "ONE = 1"),
        fence('python title="numbers_of_shop.py (continued)"', "TWO = ONE + 1"),
        fence("python", "from numbers_of_shop import TWO\nprint(TWO)") + fence("text", "3"),
        fence("bash", "word=first") + fence("bash", "echo $word") + fence("text", "second"),
        fence('bash title="Other terminal"', "echo $word started") + fence("text", "stopped"),
        fence("bash", "echo 1111111111111111") + fence("text", "2222222222222222"),
        fence("bash", "echo x2222222222222222 2222222222222222 | tr 1 y") + fence("text", "x... yyy..."),
        "<!-- not run: it is wrong -->\n" + fence("python", "undefined") + fence("text", "skipped"),
        "<!-- fails -->\n" + fence("bash", "false\necho unreached"),
        fence("python", "print(TWO)"),
    ]
    problems = follow_text("".join(blocks), tmp_path)
    assert [problem.splitlines()[-1] for problem in problems] == [
        "2",
        "first",
        "first started",
        "NameError: name 'TWO' is not defined",
    ]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (fence("sql", "SELECT 1;\nSELECT no_such_column FROM namespaces;"), "no_such_column"),
        ("<!-- fails -->\n" + fence("bash", "true"), "did not fail"),
        (
            fence('bash title="Other terminal"', "python -c undefined || echo ok") + fence("text", "ok"),
            "Name",
        ),
    ],
    ids=["column", "success", "logged"],
)
def test_planted_mistake_is_reported(text: str, error: str, tmp_path: Path) -> None:
    (problem,) = follow_text(text, tmp_path)
    assert error in problem


def test_sql_warning_is_reported(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="Unknown value"):
        follow_text(fence("sql", "SELECT message FROM alerts WHERE kind = 'unknown';"), tmp_path)


@pytest.mark.parametrize(
    ("shown", "right", "wrong"),
    [
        ("took 2 ms on vm:3605.", "took 1 min 3.5 s on ci.example:17.", "took long on vm:3605."),
        ("at 2026-12-29T22:06:25Z", "at 2027-01-01 00:00:00.123000", "at noon"),
        ("+---+\n| 1 |\n+---+", "+-----+\n|   1 |\n+-----+", "+---+\n| 2 |\n+---+"),
        ("a\n...\nz", "a\nb\nc\nz", "a\nb\nz\nmore"),
        ("400SHX9GJQ4M80000000040000 done", "400SHY3A4E43S0000000070000 done", "7 done"),
        ("ERROR 1104 (42000): no", "ERROR 1104: no", "ERROR 1105: no"),
    ],
)
def test_output_may_differ_only_in_variable_parts(shown: str, right: str, wrong: str) -> None:
    assert match_output(shown, right) is not None
    assert match_output(shown, wrong) is None


def test_lines_of_a_terminal_must_appear_in_order() -> None:
    assert match_lines("one\ntwo", "zero\none\nhalf\ntwo\nthree") is not None
    assert match_lines("one\ntwo", "two\none") is None


class Docstring(NamedTuple):
    """A docstring that must have an example, which is a complete program."""

    owner: object
    steps: str
    """The blocks that use the example, which is saved as ``program.py``."""


START_WORKER = fence('bash title="Worker terminal"', "z4-worker program:app")
RUN_PROGRAM = fence("bash", "python program.py")


def call(*statements: str, logged: str) -> str:
    """Return the steps that run statements in another program, and check the worker's output."""
    program = "\n".join(["from program import *", *statements])
    return fence("python", program) + fence('text title="Worker terminal"', logged)


# The example waits for a worker, so the worker can import only the part before the call.
START_WORKER_OF_DEFINITIONS = fence("bash", "sed '/enqueue/,$d' program.py >definitions.py") + fence(
    'bash title="Worker terminal"', "z4-worker definitions:app"
)
DOCSTRINGS = {
    "App": Docstring(App, START_WORKER + call("send_welcome.enqueue('bob')", logged="Welcome, bob")),
    "App.task": Docstring(
        App.task,
        START_WORKER
        + call("send_receipt.enqueue(1).wait()", "delete_old_carts.enqueue()", logged="Deleting old carts"),
    ),
    "enqueue": Docstring(
        TaskFunction.enqueue, START_WORKER_OF_DEFINITIONS + RUN_PROGRAM + fence("text", "5")
    ),
    "Client": Docstring(Client, RUN_PROGRAM + fence("text", "scheduled")),
    "AsyncClient": Docstring(AsyncClient, RUN_PROGRAM + fence("text", "scheduled")),
    "Worker": Docstring(
        Worker,
        fence("bash", "z4t task create welcome_emails --payload ada@example.com")
        + fence('bash title="Worker terminal"', "python program.py")
        + fence("text", "Welcome, ada@example.com"),
    ),
}


@pytest.mark.parametrize("name", DOCSTRINGS)
def test_docstring_has_an_example_that_runs(name: str, tmp_path: Path) -> None:
    owner, steps = DOCSTRINGS[name]
    examples = Page(ROOT, inspect.cleandoc(owner.__doc__)).find_examples("python")
    assert examples, f"the docstring of {name} has no Python example"

    program = fence('python title="program.py"', "\n".join(example.code for example in examples))
    assert follow_text(program + steps, tmp_path) == []
