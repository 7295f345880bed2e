"""Tests that the example load balancers share their network flows through the key-value store.

Peers and balancers fail during the tests.
"""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.system.support.peers import FaultyCluster
from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster
from z4sql.client import Client

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover]

ROOT = Path(__file__).resolve().parents[2]
LINE = re.compile(r"(\d+) flows, \d+ local, (\d+) lost; (\d*)")
ACTIVE_FLOWS = 500
"""The number of flows that one balancer has at a time."""
LEASE_END_S = 15
"""A time after a failover by which a lease that is no longer renewed has expired, in seconds."""
RUN_WITH_LONG_LEASE = f"""
import runpy, sys
from z4sql.client.resources.keys import AsyncKeys
AsyncKeys.lease.__kwdefaults__["ttl"] = {UNREACHED_TIMEOUT_S}
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


class Report(NamedTuple):
    """The numbers of flows that a balancer prints once per second."""

    mirrored: int
    lost: int
    received: int
    """The number of new flows of the other balancer since the previous report."""


class Balancer:
    """A process that runs ``examples/balancer.py``."""

    def __init__(self, name: str, endpoints: str, log: Path, has_long_lease: bool) -> None:
        self._log = log
        python = [sys.executable, "-u", *(["-c", RUN_WITH_LONG_LEASE] if has_long_lease else [])]
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                [*python, str(ROOT / "examples" / "balancer.py"), name, endpoints],
                stdout=output,
                stderr=output,
                env={"PYTHONPATH": str(ROOT)},
            )

    def read_reports(self) -> list[Report]:
        text = self._log.read_text()
        assert "Traceback" not in text, text
        return [Report(*(int(number or 0) for number in line)) for line in LINE.findall(text)]

    def wait_for_flows(self, min_reports: int = 0) -> None:
        """Wait for more new flows than the other balancer has now, and for `min_reports` further reports."""
        start = len(self.read_reports())

        def has_received() -> bool:
            reports = self.read_reports()[start:]
            return len(reports) >= min_reports and sum(report.received for report in reports) > ACTIVE_FLOWS

        wait_for(has_received, "the other balancer's flows")

    def mirrors_only_own_flows(self) -> bool:
        return abs(self.read_reports()[-1].mirrored - ACTIVE_FLOWS) < ACTIVE_FLOWS / 5


@contextmanager
def balancers(cluster: LocalCluster, directory: Path, has_long_lease: bool) -> Iterator[list[Balancer]]:
    endpoints = ",".join(peer.service_address for peer in cluster.peers)
    created = [Balancer(name, endpoints, directory / name, has_long_lease) for name in "ab"]
    try:
        yield created
    finally:
        for one in created:
            one.process.kill()
            one.process.wait()


@pytest.mark.parametrize("has_long_lease", [True, pytest.param(False, marks=pytest.mark.scenario)])
def test_balancers_share_flows_without_loss_when_a_peer_or_balancer_is_killed(
    tmp_path: Path, has_long_lease: bool
) -> None:
    """With the default lease, a balancer that is paused for several seconds loses its flows."""
    with FaultyCluster(tmp_path) as cluster:
        cluster.form()
        with (
            Client([peer.service_address for peer in cluster.peers], rpc_timeout=HANG_TIMEOUT_S) as client,
            balancers(cluster, tmp_path, has_long_lease) as (first, second),
        ):
            wait_for(lambda: first.read_reports() and second.read_reports(), "the balancers to start")
            first.wait_for_flows()
            cluster.leader().kill()
            first.wait_for_flows(min_reports=0 if has_long_lease else LEASE_END_S)
            second.wait_for_flows()
            second.process.kill()
            if has_long_lease:
                assert client.keys.revoke_lease("balancer/b")
            wait_for(lambda: not any(client.keys.list("flows/b/")), "the killed balancer's flows to expire")
            wait_for(first.mirrors_only_own_flows, "the mirror to drop the expired flows")
            assert {report.lost for one in (first, second) for report in one.read_reports()} == {0}
