"""Clients that create as fast as they can: the leader goes on leading, and others are served meanwhile."""

from __future__ import annotations

from pathlib import Path

import pytest
import uvloop

from benchmarks.writes import beside_a_flood
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports


@pytest.mark.long
def test_no_election_happens_while_streams_flood_the_leader(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, free_ports(3), sql=False) as cluster:
        cluster.form()

        def elections() -> int:
            return sum(peer.log.read_text().count("role_changed") for peer in cluster.peers)

        before = elections()
        # Ends when every single task is answered, and fails when one is not.
        uvloop.run(beside_a_flood(cluster.peers[0].service_address, 5.0))
        assert elections() == before
