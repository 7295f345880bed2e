"""Tests that a flood of requests to create tasks neither causes an election nor starves other clients."""

from pathlib import Path

import pytest
import uvloop

from benchmarks.writes import create_during_flood
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports

pytestmark = [pytest.mark.system, pytest.mark.real_follower_delay, pytest.mark.failover]


@pytest.mark.scenario
def test_no_election_happens_while_streams_flood_the_leader(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, free_ports(3), sql=False) as cluster:
        cluster.form()

        def elections() -> int:
            return sum(peer.log.read_text().count("role_changed") for peer in cluster.peers)

        before = elections()
        # This returns once every create has a response, and raises if one is missing.
        uvloop.run(create_during_flood(cluster.peers[0].service_address, 5.0))
        assert elections() == before
