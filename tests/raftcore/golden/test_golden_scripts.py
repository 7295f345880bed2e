"""Tests that every golden script produces its recorded output.

Set ``GOLDEN_REWRITE=1`` in the environment to overwrite the scripts with the current output.
"""

import os
from pathlib import Path

import pytest

from tests.raftcore.golden.interaction import run

SCRIPTS = sorted(Path(__file__).parent.glob("*.txt"))
REWRITE = bool(os.environ.get("GOLDEN_REWRITE"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script_produces_its_recorded_output(path: Path) -> None:
    printed = run(path)
    if REWRITE:
        path.write_text(printed)
    assert printed.splitlines() == path.read_text().splitlines(), (
        f"{path.name}: GOLDEN_REWRITE=1 pytest tests/raftcore/golden -k {path.stem}, then read the difference"
    )


def test_golden_scripts_are_discovered() -> None:
    assert len(SCRIPTS) >= 15
