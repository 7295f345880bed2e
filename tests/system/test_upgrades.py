"""Tests rolling upgrades from the previous release under load, including a partial rollback."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path

import pytest

from tests.system.support.ledger_run import FAULTS, judge
from tests.system.support.peers import FaultyCluster, FaultyPeer
from tests.system.support.releases import (
    LAST,
    ROOT,
    restart_with,
    run_source,
    source_of,
    versions_of,
)
from tests.system.support.retries import NAMESPACE, Retries
from tests.system.support.seeds import chosen_seed
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli import z4t
from z4sql.cli.cluster.check import EQUAL, check
from z4sql.client import Client, Worker
from z4sql.versions import NEWEST, OLDEST, RELEASE

pytestmark = [pytest.mark.system, pytest.mark.failover]

HERE = "tests/system/test_upgrades.py"


def lead_with(cluster: FaultyCluster, peer: FaultyPeer) -> None:
    def is_leader() -> bool:
        if (leader := cluster.leader()) is not peer:
            z4t.main(["-t", leader.service_address, "leader", "move", peer.name])
        return leader is peer

    wait_for(is_leader, f"{peer.name} to be the leader")


def kill_and_restart(cluster: FaultyCluster, peer: FaultyPeer) -> None:
    peer.kill()
    cluster.revive()


def test_two_releases_work_together_until_all_members_run_the_new_one(tmp_path: Path) -> None:
    """Request IDs are also recognized through every path at every stage, and after the leader is killed."""
    last = source_of(LAST, tmp_path)
    with FaultyCluster(tmp_path, 2) as cluster:
        first, second = cluster.members
        for peer in cluster.members:
            run_source(peer, last)
        cluster.form()
        retries = Retries([first.service_address, second.service_address])
        retries.run()
        with Client([first.service_address, second.service_address], rpc_timeout=HANG_TIMEOUT_S) as client:
            for peer in (second, first):
                client.create("n", payload=b"before")
                restart_with(cluster, peer.name, ROOT)
                assert peer is first or versions_of(cluster) == {OLDEST}
                client.create("n", payload=b"after", request_id=peer.name)
                # Each release leads once while the other one forwards to it.
                for leader in (second, first) if peer is second else ():
                    lead_with(cluster, leader)
                    retries.run()
            wait_for(lambda: versions_of(cluster) == {NEWEST}, "the newest cluster version")
            retries.run(during=partial(kill_and_restart, cluster, cluster.leader()))
            with client.consume("n", prefetch=4) as deliveries:
                for _, delivery in zip(range(4), deliveries, strict=False):
                    delivery.ack()
            assert check(first.service_address, HANG_TIMEOUT_S) == EQUAL
        old_z4t = [sys.executable, "-m", "z4sql.cli.z4t", "-t", second.service_address, "task", "create", "n"]
        environment = os.environ | {"PYTHONPATH": str(last), "PYTHONSAFEPATH": "1"}
        subprocess.run(old_z4t, env=environment, timeout=HANG_TIMEOUT_S, check=True)


@pytest.mark.scenario
def test_rolling_upgrade_under_load_loses_no_tasks_and_keeps_replicas_equal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    last, seed = source_of(LAST, tmp_path), chosen_seed()
    forward, back = ("peer2", "peer1"), ("peer1", "peer2")
    steps = [(name, RELEASE) for name in forward] + [(name, LAST) for name in back]
    steps += [(name, RELEASE) for name in ("peer3", *forward)]
    faults = []
    for number, (name, release) in enumerate(steps, start=1):
        is_end = number == len(steps)

        def step(
            cluster: FaultyCluster, name: str = name, release: str = release, is_end: bool = is_end
        ) -> None:
            restart_with(cluster, name, ROOT if release == RELEASE else last)
            if is_end:
                wait_for(lambda: versions_of(cluster) == {NEWEST}, "the newest cluster version")
            else:
                assert versions_of(cluster) <= {0, OLDEST}

        faults.append(f"{number}: {release} on {name}")
        monkeypatch.setitem(FAULTS, faults[-1], step)
    replay = f"LEDGER_SEED={seed} pytest {HERE} -m ''"
    print(f"seed {seed}; replay: {replay}")
    with FaultyCluster(tmp_path, sql=True) as cluster:
        for peer in cluster.members:
            run_source(peer, last)
        cluster.form()
        judge(cluster, seed, faults, replay, tmp_path)


def test_retried_create_runs_once_when_a_worker_waits_and_the_leader_is_killed(tmp_path: Path) -> None:
    """With a waiting worker, a task is leased in the log entry that creates it."""
    runs: list[str] = []
    with FaultyCluster(tmp_path) as cluster:
        cluster.form()
        addresses = [peer.service_address for peer in cluster.members]
        worker, retries = Worker(addresses), Retries(addresses, delay_s=0)
        worker.handler(NAMESPACE, concurrency=4)(lambda task: runs.append(task.id))
        (thread := threading.Thread(target=worker.run)).start()
        try:
            with Client(addresses) as client:
                retries.run()
                for _ in range(2):
                    wait_for(lambda: client.namespaces.consumers(NAMESPACE), "the worker to connect")
                    retries.run(during=partial(kill_and_restart, cluster, cluster.leader()))
                task_ids = [task.id for task in client.list(NAMESPACE)]
                for task_id in task_ids:
                    client.wait(NAMESPACE, task_id, timeout=HANG_TIMEOUT_S)
        finally:
            worker.stop()
            thread.join()
    assert len(runs) == 6 and set(runs) == set(task_ids)
