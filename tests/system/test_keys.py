"""Tests that the example load balancers share their network flows through the key-value store.

Peers and balancers fail during the tests.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.system.support.peers import FaultyCluster
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster
from z4sql.client import Client

pytestmark = [pytest.mark.system, pytest.mark.failover]

ROOT = Path(__file__).resolve().parents[2]
LINE = re.compile(r"(\d+) flows, \d+ local, (\d+) lost; (\d*)")
ACTIVE_FLOWS = 500
"""The number of flows that one balancer has at a time."""
LEASE_END_S = 15
"""A time after a failover by which a lease that is no longer renewed has expired, in seconds."""


class Report(NamedTuple):
    """The numbers of flows that a balancer prints once per second."""

    mirrored: int
    lost: int
    received: int
    """The number of new flows of the other balancer since the previous report."""


class Balancer:
    """A process that runs ``examples/balancer.py``."""

    def __init__(self, name: str, endpoints: str, log: Path) -> None:
        self._log = log
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-u", str(ROOT / "examples" / "balancer.py"), name, endpoints],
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
def balancers(cluster: LocalCluster, directory: Path) -> Iterator[list[Balancer]]:
    endpoints = ",".join(peer.service_address for peer in cluster.peers)
    created = [Balancer(name, endpoints, directory / name) for name in "ab"]
    try:
        yield created
    finally:
        for one in created:
            one.process.kill()
            one.process.wait()


def test_balancers_share_flows_without_loss_when_a_peer_or_balancer_is_killed(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as cluster:
        cluster.form()
        with (
            Client([peer.service_address for peer in cluster.peers], rpc_timeout=HANG_TIMEOUT_S) as client,
            balancers(cluster, tmp_path) as (first, second),
        ):
            wait_for(lambda: first.read_reports() and second.read_reports(), "the balancers to start")
            first.wait_for_flows()
            cluster.leader().kill()
            first.wait_for_flows(min_reports=LEASE_END_S)
            second.wait_for_flows()
            second.process.kill()
            wait_for(lambda: not any(client.keys.list("flows/b/")), "the killed balancer's flows to expire")
            wait_for(first.mirrors_only_own_flows, "the mirror to drop the expired flows")
            assert {report.lost for one in (first, second) for report in one.read_reports()} == {0}
