"""Tests for the state files of real peers.

Damage must be reported and repaired, and must never be copied to another peer. Deleted data must be erased
from the files.
"""

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path
from random import Random

import pymysql
import pytest

from tests.metrics import read_metrics, sample_metrics
from tests.sql_queries import query_replica
from tests.system.support.acknowledged import NAMESPACE, Writer
from tests.system.support.disks import flip_byte
from tests.system.support.peers import FaultyCluster, FaultyPeer, info_of, readiness
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli import z4, z4t
from z4sql.client import Client, NewTask
from z4sql.server.backup.format import BackupInfo, StateFile, write_backup
from z4sql.versions import NEWEST, RELEASE

pytestmark = [
    pytest.mark.system,
    pytest.mark.expensive,
    pytest.mark.failover,
    pytest.mark.real_timers("idle_snapshot"),
]


def metric(peer: FaultyPeer, name: str) -> float:
    with suppress(OSError):
        return read_metrics(peer.ports.metrics).get(name, 0)
    return 0


def try_query_value(peer: FaultyPeer, sql: str) -> object:
    """Return the first value of the result, or None if the peer cannot run the query yet."""
    with suppress(pymysql.Error):
        return query_replica(peer.ports.sql, sql)[0][0]
    return None


def payload_bytes(peer: FaultyPeer, namespace: str) -> object:
    bounds = "deliver_at BETWEEN '2000-01-01' AND '2200-01-01'"
    return try_query_value(
        peer, f"SELECT SUM(LENGTH(payload)) FROM tasks WHERE namespace = '{namespace}' AND {bounds}"
    )


def fill(cluster: FaultyCluster) -> None:
    """Write so many tasks and keys that a peer uses a child process to verify the resulting files."""
    random = Random(1)
    with Client([peer.service_address for peer in cluster.members], rpc_timeout=HANG_TIMEOUT_S) as client:
        client.create_many(NewTask("bulk", payload=random.randbytes(2000)) for _ in range(400))
        for number in range(20):
            client.keys.set(f"key{number}", random.randbytes(10_000))


def largest_table(peer: FaultyPeer, shard: int) -> Path:
    return max(
        (peer.directory / "db").glob(f"state-{shard}-*/**/*.sst"), key=lambda file: file.stat().st_size
    )


def flip_table(peer: FaultyPeer, shard: int) -> Path:
    table = largest_table(peer, shard)
    flip_byte(table, table.stat().st_size // 2)
    return table


def test_single_peer_reports_damage_and_never_propagates_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with FaultyCluster(tmp_path, 1) as cluster:
        cluster.form()
        (peer,) = cluster.members
        fill(cluster)
        peer.stop()
        table = flip_table(peer, 1)

        # The backup's own checksums are those of the damaged bytes.
        backup, contents = (
            tmp_path / "backup",
            {file.name: file.read_bytes() for file in table.parent.iterdir()},
        )
        with backup.open("wb") as target:
            files = (StateFile(name, len(data), iter([data])) for name, data in contents.items())
            write_backup(target, BackupInfo(RELEASE, "cluster", peer.name, 1, "", NEWEST), files)
        directories = ["--db-data-dir", str(tmp_path / "db"), "--peer-data-dir", str(tmp_path / "log")]
        assert z4t.main(["backup", "verify", str(backup)]) == 1
        assert table.name in capsys.readouterr().err
        assert z4.main(["restore", str(backup), *directories]) == 1
        assert table.name in capsys.readouterr().err
        assert not (tmp_path / "db").exists()

        peer.start()
        wait_for(lambda: metric(peer, "z4_state_damaged_shards") == 1 or None, "the metric")
        assert "state_damaged" in peer.log_text()

        def reported() -> str | None:
            code = z4t.main(["-t", peer.service_address, "status", "-o", "json"])
            damage: str | None = json.loads(capsys.readouterr().out)["members"][0]["state_damage"]
            assert damage is None or code == 1
            return damage

        assert table.name in wait_for(reported, "the damage in z4t status")
        assert z4t.main(["-t", peer.service_address, "backup", "/dev/null"]) != 0
        assert table.name in capsys.readouterr().err
        with Client([peer.service_address], rpc_timeout=HANG_TIMEOUT_S) as client:
            cluster.ledger.write(client, 1)
        assert table.read_bytes() == contents[table.name]


@pytest.mark.scenario
def test_peers_restore_every_shard_under_load(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path, sql=True) as cluster:
        for peer in cluster.members:
            peer.environment["Z4_SCRUB_INTERVAL"] = "2s"
        cluster.form()
        fill(cluster)
        with Writer(cluster.ledger, cluster.members) as writer:
            # A follower cannot open any of its states.
            follower = cluster.others(cluster.leader())[0]
            # A follower can lag behind the majority, and only its first write creates a store.
            wait_for(lambda: len(list(follower.directory.glob("db/state-[23]-*/store"))) == 2, "the stores")
            follower.stop()
            for shard in (1, 2, 3):
                largest_table(follower, shard).unlink()
            follower.start()
            wait_for(lambda: metric(follower, "z4_state_restores_total") == 3 or None, "the follower")
            writer.wait_acknowledged(10)

            # The scrub of the running leader finds flipped bits.
            leader = cluster.leader()
            for shard in (1, 3):
                restores = sample_metrics(leader.ports.metrics)["z4_state_restores_total"]
                flip_table(leader, shard)
                wait_for(
                    lambda before=restores: metric(leader, "z4_state_restores_total") > before or None,
                    f"shard {shard} of the leader",
                )
            writer.wait_acknowledged(10)
        cluster.ledger.verify_cluster(cluster.members)
        for peer in cluster.members:
            assert peer.is_running() and sample_metrics(peer.ports.metrics)["z4_state_damaged_shards"] == 0
            wait_for(lambda peer=peer: payload_bytes(peer, "bulk") == 800_000 or None, "the SQL copy")
            assert payload_bytes(peer, NAMESPACE)


@pytest.mark.scenario
def test_halted_peer_is_not_ready_and_waits_for_a_healthy_one(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as cluster:
        cluster.form()
        with Client([peer.service_address for peer in cluster.members], rpc_timeout=HANG_TIMEOUT_S) as client:
            cluster.ledger.write(client, 20)
        for peer in cluster.members:
            peer.stop()
        damaged, healthy, _ = cluster.members
        table = largest_table(damaged, 1)
        (table.parent / "CURRENT").unlink()
        damaged.start()
        wait_for(lambda: readiness(damaged).startswith("damaged") or None, "the readiness probe")
        wait_for(lambda: info_of(damaged).members[0].report.state_damage or None, "the report")
        assert z4t.main(["-t", damaged.service_address, "--timeout", "1s", "status"]) == 1
        assert table.exists()
        healthy.start()
        wait_for(lambda: metric(damaged, "z4_state_restores_total") or None, "the restore")
        cluster.revive()
        cluster.ledger.verify_cluster(cluster.members)


@pytest.mark.scenario
def test_peer_restores_shards_whose_directories_are_missing(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as cluster:
        for peer in cluster.members:
            peer.environment["Z4_REWRITE_INTERVAL"] = "2s"
        cluster.form()
        with Client([peer.service_address for peer in cluster.members], rpc_timeout=HANG_TIMEOUT_S) as client:
            cluster.ledger.write(client, 20)
            client.keys.set("key", b"value")
        peer = cluster.members[2]
        # A rewrite compacts the logs, so that they cannot rebuild the states.
        rewrites = peer.log_text().count("files_rewritten")
        wait_for(lambda: peer.log_text().count("files_rewritten") > rewrites + 1 or None, "a rewrite")
        peer.stop()
        for directory in list((peer.directory / "db").glob("state-[13]-*")):
            shutil.rmtree(directory)
        cluster.revive()
        wait_for(lambda: peer.log_text().count("state_restored") == 2 or None, "the restores")
        cluster.ledger.verify_cluster(cluster.members)


@pytest.mark.scenario
def test_consumer_receives_every_task_when_the_leader_reads_a_damaged_block(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as cluster:
        for peer in cluster.members:
            peer.environment["Z4_SCRUB_INTERVAL"] = "0"
        cluster.form()
        fill(cluster)
        for peer in cluster.members:
            peer.stop()
        cluster.revive()
        leader = cluster.leader()
        flip_table(leader, 1)
        random = Random(1)
        missing = {random.randbytes(2000) for _ in range(400)}
        with (
            Client([peer.service_address for peer in cluster.members], rpc_timeout=HANG_TIMEOUT_S) as client,
            client.consume("bulk") as deliveries,
        ):
            for delivery in deliveries:
                missing.discard(delivery.task.payload)
                delivery.ack()
                if not missing:
                    break
        wait_for(lambda: metric(leader, "z4_state_restores_total") or None, "the restore")
        cluster.ledger.verify_cluster(cluster.members)


def files_with(secret: bytes, directory: Path) -> list[Path]:
    found = []
    # Unlike `Path.rglob`, `os.walk` tolerates directories that the peers delete in the meantime.
    for file in (Path(parent, name) for parent, _, names in os.walk(directory) for name in names):
        with suppress(OSError):
            if file.is_file() and secret in file.read_bytes():
                found.append(file)
    return found


@pytest.mark.parametrize("count", [1, pytest.param(3, marks=pytest.mark.scenario)])
def test_removed_payload_is_erased_from_all_files_of_an_idle_cluster(tmp_path: Path, count: int) -> None:
    """The payload of a removed task disappears from all files, even if the cluster is idle.

    The test uses random payloads, so that compression cannot hide them from its search of the files.
    """
    removed, retained = Random(1).randbytes(300), Random(2).randbytes(300)
    with FaultyCluster(tmp_path, count, sql=True) as cluster:
        cluster.form()
        with Client([peer.service_address for peer in cluster.members], rpc_timeout=HANG_TIMEOUT_S) as client:
            task_id, _ = client.create_many(NewTask("mail", payload=each) for each in (removed, retained))
            for peer in cluster.members:
                wait_for(lambda peer=peer: payload_bytes(peer, "mail") == 600 or None, "the SQL copy")
            if count > 1:
                # The payload is flushed to table files before it is removed.
                for peer in cluster.members:
                    peer.stop()
                cluster.revive()
            client.delete("mail", task_id)
        for peer in cluster.members:
            peer.stop()
            assert files_with(removed[100:132], peer.directory)
            peer.environment["Z4_REWRITE_INTERVAL"] = "1s"
        cluster.revive()
        wait_for(lambda: not files_with(removed[100:132], tmp_path) or None, "the payload is erased")
        for peer in cluster.members:
            wait_for(lambda peer=peer: payload_bytes(peer, "mail") == 300 or None, "the SQL copy")
            assert files_with(retained[100:132], peer.directory)


@pytest.mark.scenario
def test_rewrite_frees_the_space_of_deleted_tasks(tmp_path: Path) -> None:
    """The guide to sizing recommends a rewrite to get the space back after a purge."""
    random = Random(1)
    payloads = [random.randbytes(100_000) for _ in range(200)]
    payload_total_bytes = sum(map(len, payloads))

    with FaultyCluster(tmp_path, 1) as cluster:
        cluster.form()
        (peer,) = cluster.members
        with Client(peer.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            task_ids = [client.create("mail", payload=payload) for payload in payloads]
            for task_id in task_ids[1:]:
                client.delete("mail", task_id)

        def measure_data_bytes() -> int:
            # The ballast is excluded, because its size is fixed.
            files = (path for path in peer.directory.rglob("*") if path.suffix in (".sst", ".blob", ".log"))
            return sum(path.stat().st_size for path in files)

        peer.stop()
        assert measure_data_bytes() > payload_total_bytes

        peer.environment["Z4_REWRITE_INTERVAL"] = "1s"
        cluster.revive()
        wait_for(lambda: peer.log_text().count("files_rewritten") >= 2, "a complete rewrite")
        peer.stop()
        assert measure_data_bytes() < payload_total_bytes / 10
