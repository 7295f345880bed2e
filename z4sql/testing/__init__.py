"""Support for testing applications that use z4.

`TestCluster` runs a real single-peer cluster in a child process, and its `Clock` lets a test advance the
cluster's time. `z4sql.testing.plugin` provides both as pytest fixtures.

This package may import `raftcore`, `z4sql.grpc_defaults`, `z4sql.runtime`, `z4sql.client` and `z4sql.server`.
It needs the server, so it is not part of the ``z4sql-client`` distribution.
"""

import z4sql.grpc_defaults  # noqa: F401
from z4sql.testing.clock import Clock
from z4sql.testing.cluster import ClusterFailed, TestCluster

__all__ = ["Clock", "ClusterFailed", "TestCluster"]
