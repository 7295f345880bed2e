"""Counts the elections of a real cluster."""

from __future__ import annotations

from raftcore.core.config import CoreConfig
from z4sql.cli.dev.local_cluster import LocalCluster

ELECTION_TIMEOUT_S = CoreConfig().election_timeout_us / 1e6


def elections(cluster: LocalCluster) -> int:
    return sum(peer.log.read_text().count("role_changed") for peer in cluster.peers)
