"""Runs the examples of tests/README.md, each of which is a test module."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.documents.pages import ROOT, Page

pytestmark = [pytest.mark.system, pytest.mark.expensive]


def test_example_of_each_fixture_passes(tmp_path: Path) -> None:
    page = Page(ROOT / "tests/README.md")
    examples = page.find_examples("python")
    fixture_rows = [line for line in page.prose.splitlines() if line.startswith("| [")]
    assert len(examples) == len(fixture_rows)

    modules = tmp_path / "examples"
    modules.mkdir()
    for example in examples:
        (modules / f"test_line_{example.line}.py").write_text(example.source)

    # The modules are outside the repository, so pytest does not find its configuration and fixtures.
    options = ["-c", "pyproject.toml", "-p", "tests.conftest", "-p", "no:cacheprovider"]
    command = [sys.executable, "-m", "pytest", *options, f"--basetemp={tmp_path / 'run'}", str(modules)]
    finished = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert finished.returncode == 0, finished.stdout + finished.stderr
    assert f" {len(examples)} passed" in finished.stdout
