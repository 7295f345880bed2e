"""Validates the tests that documents cite, as ``path::test`` or a golden script under ``tests/``."""

import ast
import re
from functools import cache
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
RANDOM_WORLDS = "raftcore/sim/test_seeds.py::test_every_seed_is_safe_and_converges"
"""The ID of the general randomized simulation test.

A document may not cite this test as the only evidence for a specific guarantee.
"""
VERIFICATION_PAGE = TESTS.parent / "docs" / "verification.md"
_LABEL = r"(?:<sup>\w+</sup>)?"
_CLIENT_TARGETS = {
    "apps/": "apps",
    "deploy/kubernetes/": "kubernetes",
    "deploy/test_compose.py": "compose",
    "engines/": "engines",
    "platforms/": "wine",
    "sql/clients/": "clients",
}
"""The targets of the tests that are marked ``client``, by the start of their path."""


def validate_test_names(cell: str) -> None:
    """Validate the test names in `cell`, which is a cell of a Markdown table in the documentation.

    At least one of the named tests must run in CI. The general simulation test
    `RANDOM_WORLDS` does not satisfy this requirement.

    Raises:
        AssertionError: If the cell is malformed, a named test does not exist, or no test satisfies the
            requirement above.
    """
    names = re.findall(r"`([^`]+)`", cell)
    assert names and "<br>".join(f"`{name}`" for name in names) == cell, cell
    for name in names:
        path, _, function = name.partition("::")
        assert (TESTS / path).is_file(), name
        if path.endswith(".py"):
            assert function in names_of(TESTS / path), name
    assert any(is_run_every_time(name) and name != RANDOM_WORLDS for name in names), (
        "needs a test of its own that `make test` or `make test-system` runs"
    )


def is_run_every_time(name: str) -> bool:
    """Return True unless the named test runs only with the expensive tests, scenarios or further seeds."""
    return find_target(name) not in ("expensive", "long", "scenarios")


def find_target(name: str) -> str:
    """Return NAME if ``make test-NAME`` runs a test's first case, or "" if ``make test`` does."""
    file, _, function = name.partition("::")
    if not file.endswith(".py"):
        return ""
    path = TESTS / file

    def is_marked(*markers: str) -> bool:
        marked = {name for marker in markers for name in find_marked(path, marker)}
        return function in marked if function else marked == names_of(path)

    if is_marked("client"):
        return next(target for start, target in _CLIENT_TARGETS.items() if file.startswith(start))
    if is_marked("scenario"):
        return "scenarios"
    if is_marked("long"):
        return "long"
    if is_marked("expensive") and not is_marked("essential"):
        return "expensive"
    if is_marked("system", "slow"):
        return "system"
    return ""


def remove_labels(text: str) -> str:
    """Return `text` without the labels that `label_tests` adds."""
    return re.sub(f"`{_LABEL}", "`", text)


def label_tests(text: str) -> str:
    """Return `text` with the target of each cited test as a superscript, unless that is ``make test``."""

    def label(cited: re.Match[str]) -> str:
        target = find_target(cited[1].removeprefix("tests/"))
        return f"{cited[0]}<sup>{target}</sup>" if target else cited[0]

    return re.sub(r"`([\w/]*test_\w+\.py(?:::\w+)?)`", label, remove_labels(text))


@cache
def names_of(path: Path) -> frozenset[str]:
    """Return the names of the test functions in a file, including methods."""
    return frozenset(node.name for node in _functions(path) if node.name.startswith("test_"))


@cache
def find_marked(path: Path, marker: str) -> frozenset[str]:
    """Return the names of the tests in a file that have `marker`, directly or through their module."""
    marker = f"pytest.mark.{marker}"
    is_module_marked = marker in read_module_markers(path.read_text())
    return frozenset(
        node.name
        for node in _functions(path)
        if node.name.startswith("test_")
        and (is_module_marked or marker in map(ast.unparse, node.decorator_list))
    )


def read_module_markers(source: str) -> list[str]:
    """Return the markers in the ``pytestmark`` of a test module, such as "pytest.mark.system"."""
    assignment = re.search(r"^pytestmark = (\[.*?\]$|[^\n]*)", source, re.MULTILINE | re.DOTALL)
    return re.findall(r"pytest\.mark\.\w+", assignment[0]) if assignment else []


@cache
def _functions(path: Path) -> list[ast.FunctionDef | ast.AsyncFunctionDef]:
    tree = ast.parse(path.read_text())
    return [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
