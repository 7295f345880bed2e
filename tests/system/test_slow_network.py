"""Tests a cluster of real peers on a network with high latency."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.support.peers import needs_root

pytestmark = [pytest.mark.system, pytest.mark.expensive]

ROOT = Path(__file__).resolve().parents[2]


@needs_root
@pytest.mark.root
def test_cluster_forms_and_fails_over_with_200_ms_of_network_delay(tmp_path: Path) -> None:
    # The PID namespace ensures that the peers exit with the scenario, even if it crashes.
    isolated = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    probe = subprocess.run([*isolated, "ip", "tuntap", "add", "mode", "tun"], capture_output=True, text=True)
    if probe.returncode:
        pytest.skip(f"no network namespaces with TUN devices here: {probe.stderr.strip()}")
    scenario = [sys.executable, "-m", "tests.system.support.slow_network", str(tmp_path)]
    done = subprocess.run([*isolated, *scenario], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
