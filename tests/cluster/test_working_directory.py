"""Child processes never import code from the working directory, which other users may be able to write to."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.cluster.releases import ROOT
from z4sql.cli.local_cluster import LocalCluster, free_ports
from z4sql.testing import TestCluster


@pytest.fixture
def imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to a directory of poisoned modules, and return the file that they create when imported."""
    marker = tmp_path / "imported"
    for module in ("z4sql", "raftcore", "structlog", "duckdb", "argparse", "json", "sitecustomize"):
        (tmp_path / f"{module}.py").write_text(f"open({str(marker)!r}, 'w')\nraise SystemExit(9)\n")
    monkeypatch.chdir(tmp_path)
    for variable in ("PYTHONSAFEPATH", "PYTHONPATH"):
        monkeypatch.delenv(variable, raising=False)
    return marker


def test_local_peer_and_its_sql_process_ignore_the_working_directory(imported: Path, tmp_path: Path) -> None:
    """`z4 up` and `z4 demo` start their peers in the same way."""
    with LocalCluster(tmp_path / "cluster", free_ports(1)) as cluster:
        cluster.form()
    assert not imported.exists()


@pytest.mark.long
def test_testing_cluster_ignores_the_working_directory(imported: Path) -> None:
    with TestCluster() as cluster:
        cluster.client.create("n")
    assert not imported.exists()


def test_every_python_child_starts_with_a_safe_path() -> None:
    unsafe = [
        str(path)
        for package in ("z4sql", "raftcore")
        for path in (ROOT / package).rglob("*.py")
        if re.search(r"""sys\.executable,(?!\s*"-[PI]")""", path.read_text())
    ]
    assert not unsafe
