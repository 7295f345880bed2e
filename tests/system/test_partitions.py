"""Tests for network partitions between real peers that run in separate network namespaces."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.support.partitions import SCENARIOS
from tests.system.support.peers import needs_root

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_timers]

ROOT = Path(__file__).resolve().parents[2]


def run(names: list[str], directory: Path, timeout_s: float) -> None:
    """Run the named scenarios sequentially on one cluster, in a temporary network namespace."""
    words = [sys.executable, "-m", "tests.system.support.partitions", ",".join(names), str(directory)]
    # The PID namespace ensures that the peers exit with the scenario, even if it crashes.
    fresh = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    try:
        for tool in ("ip", "nft"):
            subprocess.run([tool, "-V"], capture_output=True)
        needed = "ip link add probe type bridge && nft add table bridge probe"
        probe = subprocess.run([*fresh, "sh", "-c", needed], capture_output=True, text=True)
    except FileNotFoundError as error:
        pytest.skip(f"{error.filename} is not installed")
    if probe.returncode:
        pytest.skip(f"no network namespaces with bridges here: {probe.stderr.strip()}")
    done = subprocess.run(
        [*fresh, *words], cwd=ROOT, capture_output=True, text=True, timeout=timeout_s, check=False
    )
    print(f"replay: {' '.join([*fresh, *words])}")
    assert done.returncode == 0, done.stdout + done.stderr


@needs_root
@pytest.mark.root
def test_isolated_leader_rejects_writes_while_the_majority_accepts_them(tmp_path: Path) -> None:
    run(["symmetric"], tmp_path, 240)


@needs_root
@pytest.mark.root
@pytest.mark.scenario
def test_replicas_converge_after_every_kind_of_partition(tmp_path: Path) -> None:
    run([*SCENARIOS] * 3, tmp_path, 600)
