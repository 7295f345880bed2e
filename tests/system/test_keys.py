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

import pytest

from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client

pytestmark = pytest.mark.system

ROOT = Path(__file__).resolve().parents[2]
LINE = re.compile(r"(\w): (\d+) flows, (\d+) local, (\d+) lost; (?:(\d+) new .* latency (\d+) ms)?")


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

    def read_reports(self) -> list[tuple[int, ...]]:
        """Return the statistics that the balancer has printed so far, as one tuple per second.

        A tuple has the numbers of all, own, lost and followed network flows, and the delay in milliseconds
        with which the balancer learns of other balancers' flows.
        """
        text = self._log.read_text()
        assert "Traceback" not in text, text
        return [tuple(int(number or 0) for number in line[1:]) for line in LINE.findall(text)]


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
    with LocalCluster(tmp_path, free_ports(3), sql=False) as cluster:
        cluster.form()
        with Client([peer.service_address for peer in cluster.peers], rpc_timeout=HANG_TIMEOUT_S) as client:
            client.keys.set("ready", "1")
            with balancers(cluster, tmp_path) as (first, second):
                wait_for(lambda: len(first.read_reports()) > 8 and len(second.read_reports()) > 8, "flows")
                leader = client.cluster_info().leader_id
                next(peer for peer in cluster.peers if peer.name == leader).kill()
                before = len(first.read_reports())
                wait_for(lambda: len(first.read_reports()) > before + 8, "flows without the peer")
                assert first.read_reports()[-1][3] > 100, "it follows no more"
                assert all(lost == 0 for one in (first, second) for _, _, lost, *_ in one.read_reports())
                second.process.kill()
                wait_for(lambda: not any(client.keys.list("flows/b/")), "the end of the dead one's")
                flows, own, lost, *_ = first.read_reports()[-1]
                assert (lost, own > 2_000, abs(flows - own) < 2_600) == (0, True, True)
