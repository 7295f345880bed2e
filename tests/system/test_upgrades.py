"""Tests rolling upgrades from the previous release under load, and their rollback."""

import os
import random
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path

import pytest

from tests.git_history import PREVIOUS
from tests.system.support.ledger_run import FAULTS, judge
from tests.system.support.peers import FaultyCluster, FaultyPeer, info_of
from tests.system.support.releases import (
    LAST,
    ROOT,
    restart_with,
    run_command,
    run_source,
    source_of,
    versions_of,
)
from tests.system.support.reminders import Reminders
from tests.system.support.retries import NAMESPACE, Retries
from tests.system.support.seeds import chosen_seed
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli import z4t
from z4sql.cli.cluster.check import EQUAL, check
from z4sql.client import Client, Worker
from z4sql.versions import NEWEST, RELEASE

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover, pytest.mark.real_timers]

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
                assert peer is first or versions_of(cluster) == {PREVIOUS}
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
def test_upgrade_and_rollback_under_load_lose_no_tasks_and_keep_replicas_equal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each release has its default election timeout, and is killed as the leader in both directions.

    Some peers are killed instead of stopped, so that the other release must replay their log. The rollback
    precedes the upgrade of the last peer, which may raise the cluster version.
    """
    sources = {release: source_of(release, tmp_path) for release in (LAST, RELEASE)}
    seed = chosen_seed()
    replay = f"LEDGER_SEED={seed} pytest {HERE} -m ''"
    print(f"seed {seed}; replay: {replay}")
    with FaultyCluster(tmp_path, sql=True) as cluster:
        first, second, third = cluster.members
        releases = dict.fromkeys(cluster.members, LAST)
        has_ended = threading.Event()

        def replace(peer: FaultyPeer, release: str, _cluster: FaultyCluster) -> None:
            releases[peer] = release
            restart_with(cluster, peer.name, sources[release])

        def kill_as_leader(peer: FaultyPeer, release: str, _cluster: FaultyCluster) -> None:
            """Kill the peer while it is the leader, and restart it with `release` after the election."""
            lead_with(cluster, peer)
            peer.kill()
            cluster.leader(cluster.others(peer))
            replace(peer, release, cluster)

        def check_peers() -> None:
            with reminders.paused():
                for peer, release in releases.items():
                    assert wait_for(partial(info_of, peer), f"{peer.name} to respond").version == release
                    reminders.check_searches(peer, has_search_table=release != "0.8.0")
                assert check(first.service_address, HANG_TIMEOUT_S) == EQUAL
                timeout = f"{HANG_TIMEOUT_S}s"
                run_command(sources[LAST], "z4t", "-t", third.service_address, "--timeout", timeout, "check")
            if set(releases.values()) != {RELEASE}:
                assert versions_of(cluster) == {PREVIOUS}
            if has_ended.is_set():
                reminders.finish()

        def kill_after_the_upgrade(peer: FaultyPeer, release: str, _cluster: FaultyCluster) -> None:
            wait_for(lambda: versions_of(cluster) == {NEWEST}, "the newest cluster version")
            kill_as_leader(peer, release, cluster)
            has_ended.set()

        faults = []
        for step, peer, release in (
            (replace, second, RELEASE),
            (kill_as_leader, first, RELEASE),
            (kill_as_leader, second, LAST),
            (replace, first, LAST),
            (kill_as_leader, third, RELEASE),
            (replace, first, RELEASE),
            (replace, second, RELEASE),
            (kill_after_the_upgrade, second, RELEASE),
        ):
            name = f"{len(faults) + 1}: {step.__name__} {peer.name}, which then runs {release}"
            faults.append(name)
            monkeypatch.setitem(FAULTS, name, partial(step, peer, release))

        for peer in cluster.members:
            run_source(peer, sources[LAST])
        cluster.form()
        with Reminders([peer.service_address for peer in cluster.members]) as reminders:
            judge(cluster, seed, faults, replay, tmp_path, after_fault=check_peers)


@pytest.mark.scenario
@pytest.mark.parametrize("leading", [LAST, RELEASE], ids=["previous", "current"])
def test_invariants_hold_when_a_cluster_of_two_releases_has_every_fault(tmp_path: Path, leading: str) -> None:
    """One peer runs the release `leading`, and is the leader whenever a fault starts.

    Both followers run the other release, which therefore takes over after each failure of the leader.
    """
    following = RELEASE if leading == LAST else LAST
    seed = chosen_seed()
    replay = f"LEDGER_SEED={seed} pytest {HERE} -m '' -k every_fault"
    print(f"seed {seed}; replay: {replay}")

    faults = sorted(FAULTS)
    random.Random(seed).shuffle(faults)

    with FaultyCluster(tmp_path, sql=True) as cluster:
        leader = cluster.members[0]
        releases = {peer: leading if peer is leader else following for peer in cluster.members}

        # A cluster that this release has founded would reject the previous one.
        for peer in cluster.members:
            run_source(peer, source_of(LAST, tmp_path))
        cluster.form()
        for peer, release in releases.items():
            if release == RELEASE:
                restart_with(cluster, peer.name, ROOT)
        lead_with(cluster, leader)

        def check_peers_and_move_leader() -> None:
            for peer, release in releases.items():
                assert wait_for(partial(info_of, peer), f"{peer.name} to respond").version == release
            assert check(leader.service_address, HANG_TIMEOUT_S) == EQUAL
            lead_with(cluster, leader)

        judge(cluster, seed, faults, replay, tmp_path, after_fault=check_peers_and_move_leader)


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
