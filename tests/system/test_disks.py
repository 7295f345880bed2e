"""Tests that damaged, full, failing or slow disks and power cuts lose no acknowledged writes."""

import os
import random
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.clusters import revived_peers  # noqa: F401
from tests.samples import first_seed
from tests.system.support.acknowledged import Ledger, Writer
from tests.system.support.disks import LoopDisk, SmallDisk, newest_wal, truncate
from tests.system.support.peers import SYNCS, FaultyCluster, info_of, injected, needs_root
from tests.waiting import wait_for

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover, pytest.mark.real_timers]


@pytest.fixture(scope="module")
def formed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FaultyCluster]:
    with FaultyCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.form()
        yield cluster


@pytest.mark.randomized
@needs_root
@pytest.mark.root
def test_torn_unsynced_log_record_is_dropped(cluster: FaultyCluster) -> None:
    seed = first_seed()
    print(f"seed {seed}")
    missing_bytes = random.Random(seed).randrange(1, 60)
    ledger = cluster.ledger
    victim = cluster.leader()
    with Writer(ledger, cluster.others(victim), attempt_s=0.5) as writer:
        writer.wait_acknowledged(20)
        # Kill the peer only at a sync of the log, so that the log's tail is certainly unsynced.
        log = newest_wal(victim.directory / "peer")
        with injected(victim.server_pid, f"{SYNCS}:signal=KILL", path=log):
            victim.wait_ended()
        writer.wait_acknowledged(20)
    truncate(newest_wal(victim.directory / "peer"), missing_bytes)
    victim.start()
    cluster.wait_healthy(victim)
    ledger.verify_cluster(cluster.members)


def full_disk(directory: Path, store: str) -> None:
    """Fill a follower's disk during writes, free the space again, and verify the acknowledged writes.

    `store` names the follower's directory that is on the full disk.
    """
    ledger = Ledger()
    with FaultyCluster(directory) as cluster:
        victim = cluster.members[1]
        victim.environment["Z4_DISK_RESERVE"] = ""
        with SmallDisk(victim.directory / store, mebibytes=32) as disk:
            cluster.form()
            others = cluster.others(victim)
            with Writer(ledger, others, attempt_s=1) as writer:
                writer.wait_acknowledged(20)
                disk.fill()
                wait_for(lambda: "log_write_paused" in victim.log_text(), "it takes no more entries")
                writer.wait_acknowledged(200)
                assert victim.is_running()
                disk.empty()
                writer.wait_acknowledged(20)

            # If the disk was full for 5 s, the peer has stalled, and rejects reads until it has recovered.
            cluster.wait_healthy(victim)
            ledger.verify_cluster(cluster.members)
            cluster.stop()


@needs_root
@pytest.mark.root
@pytest.mark.scenario
def test_follower_survives_a_full_log_disk_and_catches_up(tmp_path: Path) -> None:
    full_disk(tmp_path, "peer")


@needs_root
@pytest.mark.root
@pytest.mark.scenario
def test_follower_survives_a_full_state_disk_and_catches_up(tmp_path: Path) -> None:
    full_disk(tmp_path, "db")


@needs_root
@pytest.mark.root
@pytest.mark.scenario
def test_leader_exits_and_writes_continue_when_its_log_write_fails(cluster: FaultyCluster) -> None:
    ledger = cluster.ledger
    victim = cluster.leader()
    with Writer(ledger, cluster.others(victim), attempt_s=1) as writer:
        writer.wait_acknowledged(20)
        log = newest_wal(victim.directory / "peer")
        with injected(victim.server_pid, "write,writev,pwrite64:error=EIO", path=log):
            assert victim.wait_ended() == 1
        assert "Input/output error" in victim.log_text()
        writer.wait_acknowledged(20)
        victim.start()
        cluster.wait_healthy(victim)
    ledger.verify_cluster(cluster.members)


def failing_sync(cluster: FaultyCluster, *, leader: bool) -> None:
    ledger = cluster.ledger
    victim = cluster.leader()
    if not leader:
        victim = cluster.others(victim)[0]
    with Writer(ledger, cluster.others(victim), attempt_s=1) as writer:
        writer.wait_acknowledged(20)
        with injected(victim.server_pid, f"{SYNCS}:error=EIO"):
            assert victim.wait_ended() == 1
        assert "host_failed" in victim.log_text()
        writer.wait_acknowledged(20)
        victim.start()
        cluster.wait_healthy(victim)
    ledger.verify_cluster(cluster.members)


@needs_root
@pytest.mark.root
@pytest.mark.scenario
def test_leader_exits_and_writes_continue_when_its_sync_fails(cluster: FaultyCluster) -> None:
    failing_sync(cluster, leader=True)


@needs_root
@pytest.mark.root
@pytest.mark.scenario
def test_follower_exits_and_writes_continue_when_its_sync_fails(cluster: FaultyCluster) -> None:
    failing_sync(cluster, leader=False)


def slow_disk(cluster: FaultyCluster, *, leader: bool, slow_s: float) -> None:
    """Delay every sync of one peer by 300 ms, and check that writes continue under a stable leader."""
    ledger = cluster.ledger
    victim = cluster.leader()
    if not leader:
        victim = cluster.others(victim)[0]
    with Writer(ledger, cluster.members, attempt_s=3) as writer:
        writer.wait_acknowledged(20)
        before = wait_for(lambda: info_of(cluster.members[0]), "a response").term
        with injected(victim.server_pid, f"{SYNCS}:delay_enter=300000"):
            until = time.monotonic() + slow_s
            while time.monotonic() < until:
                writer.wait_acknowledged(1)
        after = wait_for(lambda: info_of(cluster.members[0]), "a response").term
        assert after <= before + 1, f"terms went from {before} to {after}"
        writer.wait_acknowledged(20)
    ledger.verify_cluster(cluster.members)


@needs_root
@pytest.mark.root
@pytest.mark.scenario
def test_writes_continue_when_the_leader_disk_is_slow(cluster: FaultyCluster) -> None:
    slow_disk(cluster, leader=True, slow_s=1)


@needs_root
@pytest.mark.root
@pytest.mark.scenario
@pytest.mark.parametrize("leader", [True, False])
def test_writes_continue_when_a_disk_stays_slow(cluster: FaultyCluster, leader: bool) -> None:
    slow_disk(cluster, leader=leader, slow_s=15)


def freeze(process: int) -> None:
    """Suspend a process, and wait until all of its threads have left the kernel."""
    os.kill(process, signal.SIGSTOP)
    threads = Path(f"/proc/{process}/task")
    wait_for(
        lambda: all(
            (one / "stat").read_text().rpartition(")")[2].split()[0] == "T" for one in threads.iterdir()
        ),
        "all threads are stopped",
    )


def power_cuts(directory: Path, cuts: int, seed: int) -> None:
    """Repeatedly cut power to all peers at the same time, and verify the acknowledged writes."""
    generator = random.Random(seed)
    ledger = Ledger()
    with LoopDisk(directory, mebibytes=512) as disk, FaultyCluster(disk.path) as cluster:
        cluster.form()
        for _ in range(cuts):
            with Writer(ledger, cluster.members, attempt_s=0.5, pause_s=0) as writer:
                writer.wait_acknowledged(30)
                time.sleep(generator.uniform(0, 0.3))
                # No sync may be in progress. If the shutdown interrupts a sync, ext4 reports success because
                # the journal transaction is gone. A simple program that appends and syncs saw this in one of
                # seven power cuts, but in none of 300 when it was suspended first.
                for peer in cluster.members:
                    freeze(peer.server_pid)
                disk.cut_power()
            for peer in cluster.members:
                peer.kill()
            disk.restore_power()
            for peer in cluster.members:
                peer.start()
            for peer in cluster.members:
                cluster.wait_healthy(peer)
            ledger.verify_cluster(cluster.members)
        cluster.stop()


@pytest.mark.randomized
@needs_root
@pytest.mark.root
@pytest.mark.scenario
def test_acknowledged_writes_survive_a_power_cut_of_all_peers(tmp_path: Path) -> None:
    seed = first_seed()
    print(f"seed {seed}; replay: power_cuts(directory, 1, {seed})")
    power_cuts(tmp_path, 1, seed)


@pytest.mark.randomized
@needs_root
@pytest.mark.root
@pytest.mark.scenario
def test_acknowledged_writes_survive_twenty_power_cuts_of_all_peers(tmp_path: Path) -> None:
    seed = first_seed()
    print(f"seed {seed}; replay: power_cuts(directory, 20, {seed})")
    power_cuts(tmp_path, 20, seed)
