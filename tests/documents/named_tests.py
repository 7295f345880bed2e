"""Validates the tests that documents cite, as ``path::test`` or a golden script under ``tests/``."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
RANDOM_WORLDS = "raftcore/sim/test_seeds.py::test_every_seed_is_safe_and_converges"
"""The ID of the general randomized simulation test.

A document may not cite this test as the only evidence for a specific guarantee.
"""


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
    """Return True if the named test runs in CI, and not only in a long run."""
    path, _, function = name.partition("::")
    return not path.endswith(".py") or not any(
        function in find_marked(TESTS / path, marker) for marker in ("long", "scenario")
    )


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
        if is_module_marked or marker in map(ast.unparse, node.decorator_list)
    )


def read_module_markers(source: str) -> list[str]:
    """Return the markers in the ``pytestmark`` of a test module, such as "pytest.mark.fast"."""
    assignment = re.search(r"^pytestmark = (\[.*?\]$|[^\n]*)", source, re.MULTILINE | re.DOTALL)
    return re.findall(r"pytest\.mark\.\w+", assignment[0]) if assignment else []


def _functions(path: Path) -> list[ast.FunctionDef | ast.AsyncFunctionDef]:
    tree = ast.parse(path.read_text())
    return [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
