"""Runs real Django projects on a peer. Set Z4_DJANGO_PYTHON to an interpreter that has another Django."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from z4sql.testing import TestCluster

PROJECT = Path(__file__).with_name("django_project")
PYTHON = os.environ.get("Z4_DJANGO_PYTHON", sys.executable)


@pytest.mark.long_after(1)
@pytest.mark.parametrize("flags", [(), ("--processes",)], ids=["threads", "processes"])
def test_project_runs_tasks_with_results_signals_and_transactions(
    tmp_path: Path, flags: tuple[str, ...]
) -> None:
    with TestCluster(timeout_s=60) as cluster:
        environment = os.environ | {
            "Z4_ENDPOINT": cluster.address,
            "DJANGO_SETTINGS_MODULE": "settings",
            "PYTHONPATH": str(PROJECT),
        }
        subprocess.run([PYTHON, PROJECT / "scenario.py", *flags], cwd=tmp_path, env=environment, check=True)
