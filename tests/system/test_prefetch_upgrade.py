"""Tests that the leader prefetches nothing for a worker of 0.11.0 until the cluster can return tokens."""

import os
import subprocess
import sys
import time

import pytest

from tests.system.support.peers import FaultyCluster
from tests.system.support.releases import ROOT, restart_with, run_source, source_of, versions_of
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import Client, NewTask
from z4sql.versions import TOKEN_RETURNS_SINCE

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover]

WORKER = """
import sys
import pytest
from tests.client.workers.prefetching_workers import ignore_machine_speed, wait_for_file
from z4sql.client import Worker

ignore_machine_speed(pytest.MonkeyPatch())
worker = Worker(sys.argv[1:])
worker.handler("n", concurrency=1)(wait_for_file)
worker.run()
"""
"""A worker with one slot, which requests tasks in advance once it has finished one."""
ADJUSTMENTS_S = 1.0
"""The time in which a worker adjusts its credit ten times."""


def block_worker(client, gate):
    """Let the worker finish a task and start one that waits for `gate`. Return five tasks that follow."""
    tasks = [NewTask("n"), NewTask("n", payload=bytes(gate)), *[NewTask("n")] * 5]
    _, blocking_id, *waiting_ids = client.create_many(tasks)
    wait_for(lambda: read_states(client, [blocking_id]) == {"leased"}, "the blocking task")
    return waiting_ids


def read_states(client, task_ids):
    return {client.get("n", task_id, linearizable=True).state for task_id in task_ids}


def test_old_worker_prefetches_nothing_while_a_member_that_is_down_delays_the_upgrade(tmp_path):
    old = source_of("0.11.0", tmp_path)
    with FaultyCluster(tmp_path) as cluster:
        *upgraded, lost = cluster.members
        for peer in cluster.members:
            run_source(peer, old)
        cluster.form()
        for peer in upgraded:
            restart_with(cluster, peer.name, ROOT)
        lost.kill()
        cluster.leader(upgraded)

        addresses = [peer.service_address for peer in upgraded]
        environment = os.environ | {"PYTHONPATH": str(old), "PYTHONSAFEPATH": "1"}
        with (
            Client(addresses, rpc_timeout=HANG_TIMEOUT_S) as client,
            subprocess.Popen([sys.executable, "-c", WORKER, *addresses], env=environment) as worker,
        ):
            try:
                waiting_ids = block_worker(client, tmp_path / "first")
                time.sleep(ADJUSTMENTS_S)
                assert read_states(client, waiting_ids) == {"scheduled"}

                run_source(lost, ROOT)
                cluster.revive()
                wait_for(lambda: min(versions_of(cluster)) >= TOKEN_RETURNS_SINCE, "the upgrade")
                (tmp_path / "first").touch()
                waiting_ids = block_worker(client, tmp_path / "second")
                wait_for(lambda: read_states(client, waiting_ids) == {"leased"}, "the prefetched tasks")
            finally:
                worker.kill()
