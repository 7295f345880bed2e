"""Checks the soak's queries against the current planner, because the soak itself runs only for a release."""

import pytest

from benchmarks.far_ahead.on_z4 import run_cluster
from benchmarks.soak.ledger import SoakLedger
from benchmarks.soak.load import Queries
from benchmarks.soak.tasks import send_message
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import AsyncClient

pytestmark = pytest.mark.system


async def test_search_uses_the_index_and_its_reference_scan_does_not(tmp_path):
    cluster = LocalCluster(tmp_path, free_ports(1))
    async with run_cluster(cluster), AsyncClient(cluster.peers[0].service_address) as client:
        # The scan needs a namespace to read.
        await client.namespaces.set(send_message.namespace, dead_retention=3600)
        await Queries(cluster.peers, SoakLedger(seed=0), recent=[]).check_plans()
