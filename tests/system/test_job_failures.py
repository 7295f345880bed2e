"""Bugs in the background jobs of a real peer and its SQL process appear in the log and in the metrics."""

from pathlib import Path

import pytest

from tests.job_failures import find_job_failures
from tests.metrics import read_metrics
from tests.system.support.peers import FaultyCluster
from tests.system.support.releases import run_source, write_patch
from tests.waiting import wait_for

pytestmark = [pytest.mark.system, pytest.mark.expensive]

_TYPOS = """
def plant(owner, name):
    original = getattr(owner, name)

    def fail_once(self, *arguments):
        if getattr(owner, name) is original:  # The caller has stored the method.
            return original(self, *arguments)
        setattr(owner, name, original)
        self.typo

    setattr(owner, name, fail_once)

if "z4sql.sql" in sys.orig_argv:
    from z4sql.mysql.statements.metering import Meter

    plant(Meter, "take")
else:
    from raftcore.cluster.reconciler import Reconciler
    from z4sql.server.cluster.upgrade import Upgrade
    from z4sql.server.history_keeper import HistoryKeeper
    from z4sql.server.rpc.health import Health

    plant(Reconciler, "_reconcile_once")
    plant(Upgrade, "run")
    plant(HistoryKeeper, "_lead")
    plant(Health, "_check_readiness")
"""
_JOBS = ("SQL metrics", "placement", "upgrade", "change history", "readiness")


def test_planted_typos_are_logged_and_counted(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path, 1, sql=True) as cluster:
        (peer,) = cluster.members
        run_source(peer, write_patch(tmp_path / "patch", _TYPOS))
        cluster.form()
        wait_for(lambda: read_metrics(peer.ports.metrics)["z4_background_job_failures_total"] >= len(_JOBS))
        failures = find_job_failures(cluster.peers)
    for job in _JOBS:
        (line,) = (failure for failure in failures if f'"job": "{job}"' in failure)
        assert '"level": "error"' in line
        assert "in fail_once" in line
