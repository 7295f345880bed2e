"""Tests rolling upgrades from the previous release under load, including a partial rollback."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from tests.system.ledger_run import FAULTS, judge
from tests.system.peers import FaultyCluster, FaultyPeer
from tests.system.releases import LAST, ROOT, restart_with, run_source, source_of, versions_of
from tests.system.retries import Retries
from tests.system.test_ledger_histories import chosen_seed
from tests.waiting import wait_for
from z4sql.cli import z4t
from z4sql.cli.cluster.members import EQUAL, check
from z4sql.client import Client
from z4sql.versions import NEWEST, OLDEST, RELEASE

HERE = "tests/system/test_upgrades.py"


def lead_with(cluster: FaultyCluster, peer: FaultyPeer) -> None:
    def is_leader() -> bool:
        if (leader := cluster.leader(timeout_s=60)) is not peer:
            z4t.main(["-t", leader.service_address, "leader", "move", peer.name])
        return leader is peer

    wait_for(is_leader, 60, f"{peer.name} to be the leader")


def kill_and_restart(cluster: FaultyCluster, peer: FaultyPeer) -> None:
    peer.kill()
    cluster.revive()


def test_two_releases_work_together_until_all_members_run_the_new_one(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Request IDs are also recognized through every path at every stage, and after the leader is killed."""
    last = source_of(LAST, tmp_path)
    with FaultyCluster(tmp_path) as cluster:
        first, second, late = cluster.members
        for peer in cluster.members:
            run_source(peer, last)
        cluster.peers = cluster.members = [first, second]
        cluster.form()
        retries = Retries([first.service_address, second.service_address])
        retries.run()
        with Client([first.service_address, second.service_address]) as client:
            for peer in (second, first):
                client.create("n", payload=b"before")
                restart_with(cluster, peer.name, ROOT)
                assert peer is first or versions_of(cluster) == {OLDEST}
                client.create("n", payload=b"after", request_id=peer.name)
                # Each release leads once while the other one forwards to it.
                for leader in (second, first) if peer is second else ():
                    lead_with(cluster, leader)
                    retries.run()
            wait_for(lambda: versions_of(cluster) == {NEWEST}, 20, "the newest cluster version")
            retries.run(during=partial(kill_and_restart, cluster, cluster.leader()))
            with client.consume("n", prefetch=4) as deliveries:
                for _, delivery in zip(range(4), deliveries, strict=False):
                    delivery.ack()
            assert check(first.service_address, 20) == EQUAL
        old_z4t = [sys.executable, "-m", "z4sql.cli.z4t", "-t", second.service_address, "task", "create", "n"]
        subprocess.run(old_z4t, env=os.environ | late.environment, timeout=60, check=True)
        late.start()
        cluster.members.append(late)
        cluster.wait_healthy(late, leaderless=True)
        adding = ["-t", first.service_address, "-p", late.peer_address, "-id", late.name, "add-peer"]
        assert z4t.main(adding) != 0 and "runs an earlier release" in capsys.readouterr().err


@pytest.mark.long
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
                wait_for(lambda: versions_of(cluster) == {NEWEST}, 20, "the newest cluster version")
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
