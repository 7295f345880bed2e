"""Tests that the benchmarks give the servers of every system the same share of the processors."""

import os
import subprocess
import sys

import pytest

from benchmarks.support.report import print_environment
from tests.git_history import ROOT
from tests.waiting import HANG_TIMEOUT_S

pytestmark = pytest.mark.system

_DESCRIBE_PEER = """
import os
from benchmarks.support.cluster import start_cluster
from benchmarks.support.report import print_environment

print_environment()
with start_cluster(size=1) as cluster:
    shares_group = os.getpgid(cluster.pids["leader"]) == os.getpgid(0)
    print(*map(os.getsid, cluster.pids.values()), shares_group)
"""


def test_peer_stays_in_the_session_of_the_benchmark_but_has_its_own_process_group():
    subprocess.run(["make", "--silent", "build/one_session.so"], cwd=ROOT, check=True, timeout=HANG_TIMEOUT_S)
    environment = os.environ | {"LD_PRELOAD": str(ROOT / "build/one_session.so")}

    output = subprocess.check_output(
        [sys.executable, "-c", _DESCRIBE_PEER], cwd=ROOT, env=environment, text=True, timeout=HANG_TIMEOUT_S
    )

    assert output.splitlines()[-1] == f"{os.getsid(0)} {os.getsid(0)} False"


def test_comparison_refuses_to_run_if_a_server_could_start_a_session():
    with pytest.raises(SystemExit, match="Run this benchmark with make"):
        print_environment()
