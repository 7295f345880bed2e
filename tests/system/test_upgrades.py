"""Tests rolling upgrades from the previous release under load, including a partial rollback."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.ledger_run import FAULTS, judge
from tests.system.peers import FaultyCluster
from tests.system.releases import LAST, ROOT, restart_with, run_source, source_of, versions_of
from tests.system.test_ledger_histories import chosen_seed
from tests.waiting import wait_for
from z4sql.cli import z4t
from z4sql.cli.cluster.members import EQUAL, check
from z4sql.client import Client
from z4sql.versions import NEWEST, OLDEST, RELEASE

HERE = "tests/system/test_upgrades.py"


def test_two_releases_work_together_until_all_members_run_the_new_one(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    last = source_of(LAST, tmp_path)
    with FaultyCluster(tmp_path) as cluster:
        first, second, late = cluster.members
        for peer in cluster.members:
            run_source(peer, last)
        cluster.peers = cluster.members = [first, second]
        cluster.form()
        with Client([first.service_address, second.service_address]) as client:
            for peer in (second, first):
                client.create("n", payload=b"before")
                restart_with(cluster, peer.name, ROOT)
                assert peer is first or versions_of(cluster) == {OLDEST}
                client.create("n", payload=b"after", request_id=peer.name)
            wait_for(lambda: versions_of(cluster) == {NEWEST}, 20, "the newest cluster version")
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
