"""Tests that a peer rejects data from before cluster version 7, and that the advice in its errors works."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest

from tests.cli.runner import run_cli
from tests.system.peers import FaultyCluster, FaultyPeer, info_of
from tests.system.releases import ROOT, restart_with, run_source, source_of, versions_of
from tests.system.test_backups import restored
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.cluster.members import EQUAL, check
from z4sql.client import Client
from z4sql.versions import NEWEST, OLDEST

pytestmark = pytest.mark.system

PAYLOAD = b"x" * 5000


def create_reminder(peer: FaultyPeer) -> str:
    """Create a task, or return the ID of the one that an earlier call has created."""
    with Client(peer.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
        task_id = client.create("mail", delay=timedelta(days=30), payload=PAYLOAD, unique_key="visit")
        assert client.get("mail", task_id, linearizable=True).payload == PAYLOAD
        return task_id


def start_0_5_0(cluster: FaultyCluster, directory: Path) -> str:
    """Form a cluster of release 0.5.0, and return the ID of its task."""
    run_source(cluster.members[0], source_of("0.5.0", directory))
    cluster.form()
    return create_reminder(cluster.members[0])


def upgrade(cluster: FaultyCluster, source: Path, version: int) -> None:
    restart_with(cluster, cluster.members[0].name, source)
    wait_for(lambda: versions_of(cluster) == {version}, f"cluster version {version}")


def run_z4t(peer: FaultyPeer, *arguments: str | Path) -> None:
    done = run_cli("z4t", "-t", peer.service_address, *arguments)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("is_killed", [False, True], ids=["stopped", "killed"])
def test_data_directory_of_0_5_0_is_left_intact_and_can_be_upgraded_through_0_6_0(
    tmp_path: Path, is_killed: bool
) -> None:
    """A killed peer has not flushed its state, so only its log shows the cluster version."""
    with FaultyCluster(tmp_path, 1) as cluster:
        (peer,), task_id = cluster.members, start_0_5_0(cluster, tmp_path)
        peer.kill() if is_killed else peer.stop()
        run_source(peer, ROOT)
        peer.start()
        assert peer.wait_ended() == 1
        assert "has cluster version 6" in peer.log_text() and "upgrade to z4 0.6.0 first" in peer.log_text()
        assert ("the log has" in peer.log_text()) == is_killed

        upgrade(cluster, source_of("0.5.0", tmp_path), OLDEST - 1)
        upgrade(cluster, source_of("0.6.0", tmp_path), OLDEST)
        upgrade(cluster, ROOT, OLDEST)
        assert create_reminder(peer) == task_id


def test_older_backup_is_rejected_and_can_be_converted(tmp_path: Path) -> None:
    old_file, new_file, source = (
        tmp_path / "old.backup",
        tmp_path / "new.backup",
        source_of("0.6.0", tmp_path),
    )
    with FaultyCluster(tmp_path / "old", 1) as old:
        task_id = start_0_5_0(old, tmp_path)
        run_z4t(old.members[0], "backup", old_file)
    with FaultyCluster(tmp_path / "between", 1) as between:
        (peer,) = between.members
        peer.bootstrap = False
        rejected = restored(old_file, peer)
        assert rejected.returncode == 1 and "Restore it with z4 0.6.0" in rejected.stderr
        assert not peer.directory.exists()
        run_source(peer, source)
        directories = ["--db-data-dir", peer.directory / "db", "--peer-data-dir", peer.directory / "peer"]
        subprocess.run(
            [sys.executable, "-m", "z4sql.cli.z4", "restore", old_file, *directories],
            env=os.environ | {"PYTHONPATH": str(source), "PYTHONSAFEPATH": "1"},
            timeout=HANG_TIMEOUT_S,
            check=True,
        )
        upgrade(between, source, OLDEST)
        run_z4t(peer, "backup", new_file)
    with FaultyCluster(tmp_path / "new", 1) as new:
        new.members[0].bootstrap = False
        assert restored(new_file, new.members[0]).returncode == 0
        new.form()
        assert create_reminder(new.members[0]) == task_id


@pytest.mark.scenario
def test_new_peer_stops_at_older_entries_and_joins_after_a_rewrite(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path, 2) as cluster:
        first, late = cluster.members
        cluster.peers = cluster.members = [first]
        task_id = start_0_5_0(cluster, tmp_path)
        upgrade(cluster, source_of("0.6.0", tmp_path), OLDEST)
        upgrade(cluster, ROOT, NEWEST)
        add_peer = ("-p", late.peer_address, "-id", late.name, "add-peer")
        try:
            late.start()
            wait_for(lambda: info_of(late), "the new peer to start")
            run_cli("z4t", "-t", first.service_address, "--timeout", "5s", *add_peer)
            assert late.wait_ended() == 1
            assert "the log has cluster version 6" in late.log_text()
            assert "Z4_REWRITE_INTERVAL" in late.log_text()
            assert create_reminder(first) == task_id

            run_z4t(first, "-id", late.name, "remove-peer")
            shutil.rmtree(late.directory)
            first.environment["Z4_REWRITE_INTERVAL"] = "2s"
            restart_with(cluster, first.name, ROOT)
            wait_for(lambda: "files_rewritten" in first.log_text(), "the rewrite")
            late.start()
            wait_for(lambda: info_of(late), "the new peer to start")
            run_z4t(first, *add_peer)
            assert check(first.service_address, HANG_TIMEOUT_S) == EQUAL
            assert create_reminder(late) == task_id
        finally:
            late.stop()
