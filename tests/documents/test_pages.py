"""Checks the names, command lines and links of every page.

Select a page with ``-k NAME``.
"""

import ast
import re
import shlex
from functools import cache
from pathlib import Path

import pytest

from tests.documents.command_lines import find_commands, find_usage_error
from tests.documents.identifiers import IdentifierCheck
from tests.documents.pages import DOCS, PAGES, ROOT, Page
from tests.documents.reference_pages import MARKER

pytestmark = pytest.mark.system


def find_invalid_blocks(page: Page) -> list[str]:
    problems = []
    for block in page.blocks:
        found = [
            f"{path} not found"
            for path in re.findall(r"\btests/[\w/.-]*\w", block.skip_reason)
            if not (ROOT / path).exists()
        ]
        if block.language == "python":
            try:
                compile(block.source, page.path, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
            except SyntaxError as error:
                found.append(str(error))
        elif block.language in ("bash", "sh"):
            errors = ((command, find_usage_error(command)) for command in find_commands(block.code))
            found += [f"{shlex.join(command)}: {error}" for command, error in errors if error]
        problems += [f"line {block.line}: {problem}" for problem in found]
    if page.text.count("<!-- not run") != sum(bool(block.skip_reason) for block in page.blocks):
        problems.append("a `not run` comment lacks a reason or does not precede a code block")
    if len(re.findall("<!-- (?:fails|repeat) -->", page.text)) != sum(bool(b.mode) for b in page.blocks):
        problems.append("a `fails` or `repeat` comment does not directly precede a code block")
    return problems


@cache
def collect_anchors(path: Path) -> set[str]:
    return Page(path).anchors


def is_link_valid(page: Page, link: str) -> bool:
    target, _, anchor = link.partition("#")
    path = (page.path.parent / target).resolve() if target else page.path
    if not path.exists() or not anchor or path.suffix != ".md":
        return path.exists()
    return anchor in collect_anchors(path)


def find_broken_links(page: Page) -> list[str]:
    return [f"broken link {link}" for link in page.links if not is_link_valid(page, link)]


def find_problems(page: Page) -> list[str]:
    handwritten = Page(page.path, page.text.partition(MARKER)[0])
    unknown = [f"unknown name {name}" for name in IdentifierCheck(handwritten).find_unknown()]
    return unknown + find_invalid_blocks(page) + find_broken_links(page)


@pytest.mark.parametrize("page", PAGES, ids=str)
def test_names_commands_and_links_are_valid(page: Page) -> None:
    if problems := find_problems(page):
        pytest.fail("\n".join(problems), pytrace=False)


@pytest.mark.parametrize(
    "name",
    [
        "CHANGELOG.md",
        "CONTRIBUTING.md",
        "SECURITY.md",
        "raftcore/README.md",
        "tests/README.md",
        "tests/checklists.md",
    ],
)
def test_links_of_project_page_are_valid(name: str) -> None:
    assert find_broken_links(Page(ROOT / name)) == []


@pytest.mark.parametrize(
    ("template", "right", "wrong"),
    [
        ("`attempt.{}(...)`", "step", "stepp"),
        ("`attempt.{}(...)`", "sleep", "enqueue"),
        ("`Client.{}`", "create", "enqueue"),
        ("`{}(...)`", "current_attempt", "opened"),
        ("`{}`", "WaitTimeout", "WaitTimedOut"),
        ("`{}`", "max_attempts", "max_atempts"),
        ("# A\n\nUse Django{}`on_conflict`", " with ", ".\n\n"),
        ("`z4sql.{}.App`", "app", "client"),
        ("`using({}=60)`", "delay", "max_backoff"),
        ("`@app.task({}=5)`", "max_attempts", "delay"),
        ("`{}`", "Z4_SQL_PORT", "Z4_NO_SUCH"),
        ("```bash\n{}=1 z4 dev\n```", "Z4_SQL_PORT", "Z4_NO_SUCH"),
        ("`{}`", "z4_tasks", "z4_no_such_total"),
        ("`{}`", "--reload", "--no-such-flag"),
        ("`z4t task get {}`", "--output", "--reload"),
        ("`z4t task {}`", "run-now", "run-later"),
        ("`task_steps.{}`", "name", "max_attempts"),
        ("`SELECT * FROM {}`", "task_steps", "task_stepps"),
        ("`z4sql/{}`", "versions.py", "no_such.py"),
        ("```bash\nid=$(z4t task create a \\\n  --in {} | cat)  # Don't wait.\n```", "3h", "soon"),
        ("```sh\nA=b z4-worker shop:app {} > log 2>&1 &\n```", "--reload", "--no-such-flag"),
        ("<!-- not run: {} -->\n```python\n```", "tests/conftest.py", "tests/no_such.py"),
        ("<!-- not run: a reason -->\n```python\n{}\n```", "pass", "def"),
        ("[a]({}.md)", "glossary", "no-such-page"),
        ("[a](reference/cli.md#{})", "z4-server", "no-such-anchor"),
        ("<!-- external names: {} -->`other_name`", "other_name", "another_name"),
    ],
)
def test_planted_mistake_is_reported(template: str, right: str, wrong: str) -> None:
    assert find_problems(Page(DOCS / "planted.md", template.format(right))) == []
    assert find_problems(Page(DOCS / "planted.md", template.format(wrong))) != []
