"""Tests of the leader's job for the search index, with real peers."""

import json
import os
import shutil
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryFile

import pymysql
import pytest

from raftcore import Batch, Store
from tests.cli.runner import run_cli
from tests.system.support.peers import FaultyCluster, FaultyPeer, info_of
from tests.system.support.releases import restart_with, run_source, write_patch
from tests.tasks.search_index import audit_search_index
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.cluster.check import DIFFERENT, EQUAL, check
from z4sql.cli.dev.local_cluster import is_serving_sql
from z4sql.client import Client, NewTask
from z4sql.tasks.formats.keys import SEARCH_BUCKET
from z4sql.tasks.formats.runs import IndexState
from z4sql.tasks.reading.search import count_pending, list_stale_runs

_TASKS = 10_000
_CUSTOMERS = 1_000
_WITHOUT_INDEX = """
import asyncio
from z4sql.server.index_keeper import IndexKeeper

IndexKeeper.run = lambda self: asyncio.Event().wait()
"""
"""Prolongs the moment in which a new cluster accepts tasks, but has not started its index."""
_ONE_STEP = """
from pathlib import Path
from z4sql.server.index_keeper import IndexKeeper, runs

IndexKeeper._has_space = lambda self: (
    Path({resume!r}).exists() or runs.IndexState.read(self._context.state.store()).missing == {tasks}
)
"""
"""Pauses the backfill after its first step, until the file ``resume`` exists."""


def connect(cluster: FaultyCluster) -> Client:
    return Client([peer.service_address for peer in cluster.members], rpc_timeout=HANG_TIMEOUT_S)


def load(cluster: FaultyCluster, count: int) -> list[str]:
    payloads = [b'{"to": "customer%d"}' % (number % _CUSTOMERS) for number in range(count)]
    with connect(cluster) as client:
        tasks = [NewTask("mail", payload=each, delay=timedelta(days=1)) for each in payloads]
        return list(map(str, client.create_many(tasks)))


def count_missing(peer: FaultyPeer) -> int | None:
    info = info_of(peer)
    return info.search_index.missing_tasks if info and info.HasField("search_index") else None


def search(peer: FaultyPeer, value: str) -> set[str]:
    wait_for(lambda: is_serving_sql(peer.ports.sql), "the SQL server")
    with pymysql.connect(host="127.0.0.1", port=peer.ports.sql, user="root", database="z4") as connection:
        cursor = connection.cursor()
        cursor.execute("SET SESSION z4_consistency = 'linearizable'")
        cursor.execute(
            "SELECT id FROM tasks WHERE namespace = 'mail' AND deliver_at >= '1900-01-01' "
            "AND %s MEMBER OF (keywords)",
            [value],
        )
        return {task_id for (task_id,) in cursor.fetchall()}


def call_z4t(peer: FaultyPeer, *words: str | Path) -> str:
    done = run_cli("z4t", "-t", peer.service_address, "--timeout", "60s", *words)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def restore(backup: Path, cluster: FaultyCluster) -> FaultyPeer:
    (peer,) = cluster.members
    directories = ("--db-data-dir", peer.directory / "db", "--peer-data-dir", peer.directory / "peer")
    done = run_cli("z4", "restore", backup, *directories)
    assert done.returncode == 0, done.stderr
    peer.bootstrap = False
    return peer


def stop_and_audit(peer: FaultyPeer) -> closing[Store]:
    """Stop a peer, check its log and its index, and return its task store."""
    peer.stop()
    assert "background_job_failed" not in peer.log_text()
    store = Store.open(next((peer.directory / "db").glob("state-1-*")), wal=False, read_only=True)
    assert not [*audit_search_index(store)]
    return closing(store)


@pytest.mark.scenario
def test_older_tasks_are_indexed_through_a_leader_change(tmp_path: Path) -> None:
    without_index = write_patch(tmp_path / "patch", _WITHOUT_INDEX)
    resume = tmp_path / "resume"
    one_step = write_patch(tmp_path / "one step", _ONE_STEP.format(resume=str(resume), tasks=_TASKS))
    with FaultyCluster(tmp_path) as cluster:
        for peer in cluster.members:
            run_source(peer, without_index)
        cluster.form()
        ids = load(cluster, _TASKS)

        # The backfill pauses after one step, so the leader is killed in the middle of it.
        for peer in cluster.members:
            restart_with(cluster, peer.name, one_step)
        leader = cluster.leader()
        follower, _ = cluster.others(leader)
        wait_for(lambda: count_missing(follower) not in (None, _TASKS), "the backfill to start")
        leader.kill()
        assert count_missing(follower)

        resume.touch()
        ids += load(cluster, _CUSTOMERS)
        wait_for(lambda: count_missing(follower) == 0, "the new leader to finish the backfill")

        leader.environment["Z4_SQL_ENABLED"] = "true"
        cluster.revive()
        assert search(leader, "customer7") == set(ids[7::_CUSTOMERS])
        assert check(leader.service_address, HANG_TIMEOUT_S) == EQUAL

        # The comparison of the replicas must cover the index, so deleting a part of it makes them differ.
        with stop_and_audit(follower) as store:
            path = store.path
        with closing(Store.open(path, wal=False)) as store:
            batch = Batch()
            batch.delete_range(SEARCH_BUCKET, SEARCH_BUCKET + b"\x01")
            store.write(batch)
        cluster.revive()
        assert check(leader.service_address, HANG_TIMEOUT_S) == DIFFERENT


@pytest.mark.scenario
@pytest.mark.skipif(not hasattr(os, "posix_fallocate"), reason="needs posix_fallocate")
def test_backup_without_an_index_is_indexed_once_the_disk_has_space(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path / "old", 1) as old:
        run_source(old.members[0], write_patch(tmp_path / "patch", _WITHOUT_INDEX))
        old.form()
        expected = set(load(old, _TASKS)[7::_CUSTOMERS])
        call_z4t(old.members[0], "backup", tmp_path / "backup")
    with FaultyCluster(tmp_path / "new", 1, sql=True) as cluster, TemporaryFile(dir=tmp_path) as filler:
        peer = restore(tmp_path / "backup", cluster)
        os.posix_fallocate(filler.fileno(), 0, 1 << 30)
        peer.environment["Z4_DISK_RESERVE"] = str(shutil.disk_usage(tmp_path).free - (512 << 20))
        cluster.form()
        wait_for(lambda: "indexing_paused" in peer.log_text(), "the pause")
        expected.add(load(cluster, 8)[7])
        assert search(peer, "customer7") == expected
        with connect(cluster) as client:
            payload = json.dumps(["Напоминание " * 20], ensure_ascii=False).encode()
            client.create_many([NewTask("mail", payload=payload, delay=timedelta(days=1))] * 1_000)
        status = call_z4t(peer, "status")
        assert "new tasks remain to be indexed; searches are slow" in status
        assert (
            "10,000 older tasks remain" in status and "paused until there is more disk space: peer1" in status
        )
        filler.close()
        wait_for(lambda: count_missing(peer) == 0, "the backfill")
        wait_for(lambda: (info := info_of(peer)) and not info.search_index.pending_tasks, "the new tasks")
        status = json.loads(call_z4t(peer, "status", "-o", "json"))["search_index"]
        assert status == {"missing_tasks": 0, "pending_tasks": 0, "pause_reason": None}
        assert search(peer, "customer7") == expected
        assert "indexing_resumed" in peer.log_text() and "disk_low" not in peer.log_text()


@pytest.mark.expensive
@pytest.mark.system
@pytest.mark.real_timers("idle_snapshot")
def test_restored_index_keeps_its_secret_and_is_maintained(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path / "first", 1) as first:
        first.form()
        ids = load(first, 5_000)
        wait_for(lambda: count_missing(first.members[0]) == 0, "the index")
        with connect(first) as client:
            client.update("mail", ids[0], payload=b'{"to": "another"}')
        call_z4t(first.members[0], "backup", tmp_path / "backup")
        with stop_and_audit(first.members[0]) as store:
            original = IndexState.read(store)
            assert original and len(set(original.secret)) > 4 and list_stale_runs(store)
    with FaultyCluster(tmp_path / "second", 1) as second:
        peer = restore(tmp_path / "backup", second)
        peer.environment |= {"Z4_REWRITE_INTERVAL": "2s", "Z4_SCRUB_INTERVAL": "0"}
        second.form()
        wait_for(lambda: peer.log_text().count("files_rewritten") > 1, "two rewrites")
        with stop_and_audit(peer) as store:
            assert (state := IndexState.read(store)) and state.secret == original.secret
            assert not list_stale_runs(store) and not count_pending(store)


@pytest.mark.scenario
def test_rewrite_waits_until_the_leader_has_erased_the_entries_of_deleted_tasks(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path, 2) as cluster:
        cluster.form()
        leader, ids = cluster.leader(), load(cluster, 5_000)
        wait_for(lambda: count_missing(leader) == 0, "the index")
        call_z4t(leader, "task", "delete", "mail", ids[0])
        cluster.others(leader)[0].kill()
        leader.stop()
        for peer in cluster.members:
            peer.environment |= {"Z4_REWRITE_INTERVAL": "2s", "Z4_SCRUB_INTERVAL": "0"}
        leader.start()
        wait_for(lambda: "rewrite_waits_for_leader" in leader.log_text(), "the rewrite to become due")
        assert "files_rewritten" not in leader.log_text()
        cluster.revive()
        wait_for(lambda: "files_rewritten" in leader.log_text(), "the rewrite")
        with stop_and_audit(leader) as store:
            assert not list_stale_runs(store)
