"""Child processes never import code from the working directory, which other users may be able to write to."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.support.releases import ROOT
from tests.waiting import HANG_TIMEOUT_S
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]


@pytest.fixture
def imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to a directory of decoy modules, and return the path of a file that they create if imported."""
    marker = tmp_path / "imported"
    for module in ("z4sql", "raftcore", "structlog", "duckdb", "argparse", "json", "sitecustomize"):
        (tmp_path / f"{module}.py").write_text(f"open({str(marker)!r}, 'w')\nraise SystemExit(9)\n")
    monkeypatch.chdir(tmp_path)
    for variable in ("PYTHONSAFEPATH", "PYTHONPATH"):
        monkeypatch.delenv(variable, raising=False)
    return marker


def test_local_peer_and_its_sql_process_ignore_the_working_directory(imported: Path, tmp_path: Path) -> None:
    """A locally started peer and its SQL process import nothing from the working directory.

    The commands `z4 up` and `z4 demo` start their peers in the same way as this test.
    """
    with LocalCluster(tmp_path / "cluster", free_ports(1)) as cluster:
        cluster.form()
    assert not imported.exists()


def test_testing_cluster_and_handler_processes_ignore_the_working_directory(
    imported: Path, tmp_path: Path
) -> None:
    """The testing cluster and a worker's handler processes import nothing from the working directory.

    A handler process can still import the modules that are next to the application's script.
    """
    application = tmp_path / "application"
    application.mkdir()
    (application / "greeting.py").write_text("import argparse\nTEXT = b'hello'\n")
    (application / "main.py").write_text(
        "import sys\nfrom z4sql.client import Worker\n"
        "worker = Worker([sys.argv[1]], import_path='main:worker')\n"
        "worker.handler('n', process=True)(lambda task: __import__('greeting').TEXT)\n"
        "if __name__ == '__main__': worker.run()\n"
    )
    with (
        TestCluster(sql=False) as cluster,
        subprocess.Popen([sys.executable, application / "main.py", cluster.address]) as worker,
    ):
        try:
            assert cluster.client.wait("n", cluster.client.create("n"), timeout=HANG_TIMEOUT_S) == b"hello"
        finally:
            worker.terminate()
    assert not imported.exists()


def test_every_python_child_starts_with_a_safe_path() -> None:
    unsafe = [
        str(path)
        for package in ("z4sql", "raftcore")
        for path in (ROOT / package).rglob("*.py")
        if re.search(r"""sys\.executable,(?!\s*"-[PI]")""", path.read_text())
    ]
    assert not unsafe
