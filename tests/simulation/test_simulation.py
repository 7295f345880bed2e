"""Clusters of whole peers recover from scripted and random faults. `make sim-peers` searches new seeds."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.cases import CASES

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.linux, pytest.mark.real_timers]

ROOT = Path(__file__).parents[2]
WITH_PLANTED_BUG = """
import sys
from tests.simulation.virtual.clock import replace_system_clocks
replace_system_clocks()
from raftcore.cluster.reconciler import Reconciler
from tests.simulation.__main__ import main
del Reconciler._observe
sys.exit(main())
"""


def simulate(logs: Path, *arguments: object, program: tuple[str, str] = ("-m", "tests.simulation")) -> str:
    command = [sys.executable, *program, "--logs", str(logs), *map(str, arguments)]
    environment = os.environ | {"PYTHONHASHSEED": "0"}  # Otherwise, the program starts itself again.
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    print(result.stdout, result.stderr)
    assert result.returncode == int("replay:" in result.stdout)
    return result.stdout


@pytest.mark.essential
def test_cluster_recovers_in_every_scripted_case(tmp_path: Path) -> None:
    assert f"{len(CASES)} of {len(CASES)} runs passed" in simulate(tmp_path, *CASES)


@pytest.mark.essential
@pytest.mark.parametrize("first", [1, 11])
def test_cluster_recovers_from_random_faults_during_procedures(tmp_path: Path, first: int) -> None:
    assert "10 of 10 runs passed" in simulate(tmp_path, *range(first, first + 10))


def test_replay_has_the_same_schedule_as_the_search(tmp_path: Path) -> None:
    outputs = simulate(tmp_path, "--first", 2, "--duration", "0s") + simulate(tmp_path, 2)
    searched, replayed = re.findall(r"^2 passed digest=(\w+)", outputs, re.MULTILINE)
    assert searched == replayed


def test_each_run_fails_with_a_replay_command_when_a_background_job_fails(tmp_path: Path) -> None:
    output = simulate(tmp_path, 1, 2, program=("-c", WITH_PLANTED_BUG))
    assert re.findall(r"replay: make sim-peers ARGS=(\d+)", output) == ["1", "2"]
    assert output.count("error background_job_failed") == 2
    assert "AttributeError" in (tmp_path / "1.log").read_text()
