"""Tests that a peer rejects data of an older cluster version, and that the advice in its errors works."""

from __future__ import annotations

import os
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest

from tests.cli.runner import run_cli
from tests.system.support.backups import restored
from tests.system.support.peers import FaultyCluster, FaultyPeer
from tests.system.support.releases import (
    LAST,
    ROOT,
    UNSUPPORTED,
    drop_older_entries,
    restart_with,
    run_source,
    source_of,
    versions_of,
)
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.cluster.check import EQUAL, check
from z4sql.client import Client
from z4sql.versions import OLDEST

pytestmark = pytest.mark.system

PAYLOAD = b"x" * 5000


def create_reminder(peer: FaultyPeer) -> str:
    """Create a task, or return the ID of the one that an earlier call has created."""
    with Client(peer.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
        task_id = client.create("mail", delay=timedelta(days=30), payload=PAYLOAD, unique_key="visit")
        assert client.get("mail", task_id, linearizable=True).payload == PAYLOAD
        return task_id


def start_unsupported_release(cluster: FaultyCluster, directory: Path) -> str:
    """Form a cluster of an unsupported release, and return the ID of its task."""
    run_source(cluster.members[0], source_of(UNSUPPORTED, directory))
    cluster.form()
    return create_reminder(cluster.members[0])


def upgrade(cluster: FaultyCluster, source: Path, version: int) -> None:
    restart_with(cluster, cluster.members[0].name, source)
    wait_for(lambda: versions_of(cluster) == {version}, f"cluster version {version}")


def run_z4t(peer: FaultyPeer, *arguments: str | Path) -> None:
    done = run_cli("z4t", "-t", peer.service_address, *arguments)
    assert done.returncode == 0, done.stderr


def assert_rejected(peer: FaultyPeer, problem: str) -> None:
    """Check that this release neither runs nor recovers the stopped peer, and leaves its state as it is."""
    read_state = lambda: {path: path.read_bytes() for path in peer.directory.glob("db/state-1-*/*")}  # noqa: E731
    state, start = read_state(), len(peer.log_text())
    run_source(peer, ROOT)
    peer.start()
    assert peer.wait_ended() == 1
    directories = ("--db-data-dir", peer.directory / "db", "--peer-data-dir", peer.directory / "peer")
    recovered = run_cli("z4", "recover", "--yes", f"--peer-id={peer.name}", *directories)
    assert recovered.returncode == 1
    for output in (peer.log_text()[start:], recovered.stderr):
        assert (
            problem in output and f"upgrade to z4 {LAST} first" in output and "Z4_REWRITE_INTERVAL" in output
        )
    assert state and read_state() == state


def test_older_directories_are_left_intact_and_can_be_upgraded(tmp_path: Path) -> None:
    """A new peer would stop at the older entries, possibly as a voter, so no peer may retain them."""
    with FaultyCluster(tmp_path, 2) as cluster:
        peer, late = cluster.members
        cluster.peers = cluster.members = [peer]
        task_id = start_unsupported_release(cluster, tmp_path)
        peer.kill()
        assert_rejected(peer, f"the log has cluster version {OLDEST - 1}")

        upgrade(cluster, source_of(LAST, tmp_path), OLDEST)
        peer.stop()
        assert_rejected(peer, f"the log has cluster version {OLDEST - 1}")

        run_source(peer, source_of(LAST, tmp_path))
        drop_older_entries(cluster)
        restart_with(cluster, peer.name, ROOT)
        cluster.members.append(late)
        late.start()
        cluster.wait_healthy(late, leaderless=True)
        run_z4t(peer, "-p", late.peer_address, "-id", late.name, "add-peer")
        assert check(peer.service_address, HANG_TIMEOUT_S) == EQUAL
        assert create_reminder(late) == task_id


def test_older_backup_is_rejected_and_can_be_converted(tmp_path: Path) -> None:
    old_file, new_file, source = (
        tmp_path / "old.backup",
        tmp_path / "new.backup",
        source_of(LAST, tmp_path),
    )
    with FaultyCluster(tmp_path / "old", 1) as old:
        task_id = start_unsupported_release(old, tmp_path)
        run_z4t(old.members[0], "backup", old_file)
    with FaultyCluster(tmp_path / "between", 1) as between:
        (peer,) = between.members
        peer.bootstrap = False
        rejected = restored(old_file, peer)
        assert rejected.returncode == 1 and f"Restore it with z4 {LAST}" in rejected.stderr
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
