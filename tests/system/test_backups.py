"""Tests for backing up a running cluster, restoring it, and recovering from a single peer."""

import asyncio
import os
import shutil
import ssl
import subprocess
import sys
from argparse import Namespace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import BinaryIO, NoReturn

import grpc
import pymysql
import pytest

from raftcore.core.errors import DiskFull
from raftcore.storage.base import Seed
from raftcore.storage.log_store import RocksLogStore
from tests.cli.runner import run_cli
from tests.clusters import two_sql_peers  # noqa: F401
from tests.metrics import read_metrics
from tests.system.support.backups import restored
from tests.system.support.clocked_server import ERRORS, ERRORS_FILE
from tests.system.support.peers import FaultyCluster
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.certificates import create_certificates
from z4sql.cli.cluster import backup
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import Client
from z4sql.server.backup.format import BackupInfo, write_backup
from z4sql.server.backup.record import RECORD_KEY
from z4sql.server.backup.restore import RecoveryError, Survivor, find_live_members, restore
from z4sql.server.cluster.shards import KEYS
from z4sql.versions import NEWEST, RELEASE

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_timers("election")]

DAY = timedelta(days=1)


class CallLost(grpc.RpcError):
    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.UNAVAILABLE

    def details(self) -> str:
        return "Socket closed"

    def trailing_metadata(self) -> None:
        return None


def rows(peer: PeerProcess, table: str) -> list[tuple[object, ...]]:
    columns = "id, deliver_at, state, attempts, metadata, created_at, finished_at, last_error, payload"
    if table != "tasks":
        columns = "*"
    port = peer.ports.sql
    with (
        pymysql.connect(host="127.0.0.1", port=port, user="root", database="z4") as connection,
        connection.cursor() as cursor,
    ):
        bounds = "deliver_at BETWEEN '2000-01-01' AND '2100-01-01'"
        rest = "ORDER BY at" if table == "changes" else f"AND {bounds} ORDER BY id"
        cursor.execute(f"SELECT {columns} FROM {table} WHERE namespace = 'mail' {rest}")  # noqa: S608
        return list(cursor.fetchall())


def members_by_shard(peer: PeerProcess) -> list[set[str]]:
    with Client(peer.service_address) as client:
        return [set(shard.member_ids) for shard in client.cluster_info().shards]


def create_store(cluster: LocalCluster) -> str:
    """Create the key-value shard "sessions" with one replica, and return the name of its peer."""
    words = ("-t", cluster.peers[0].service_address, "--timeout", "60s")
    created = run_cli("z4t", *words, "shard", "create", "sessions", "--replicas", "1")
    assert created.returncode == 0, created.stderr
    return created.stdout.removeprefix("sessions has replicas on ").strip()


@pytest.mark.failover
def test_restore_creates_a_new_cluster_with_identical_tasks(cluster: LocalCluster, tmp_path: Path) -> None:
    holder = create_store(cluster)
    source = next(peer for peer in cluster.peers if peer.name != holder)
    now = datetime.now(UTC)
    with Client(source.service_address) as client:
        waiting = client.create("mail", deliver_at=now + DAY, payload=b"x" * 5000, metadata={"user": "ada"})
        canceled = client.create("mail", deliver_at=now + DAY)
        client.cancel("mail", canceled)
        client.create("mail", deliver_at=now + DAY, request_id="once")
        held = client.create("held")
        client.keys.set("mode", "quiet")
        client.keys.in_shard("sessions").set("ada", "7")
    tables = ("tasks", "task_events", "changes")
    before = [rows(source, table) for table in tables]
    assert list(map(len, before)) == [3, 4, 1]
    file = tmp_path / "monday.backup"
    saved = run_cli("z4t", "-t", source.service_address, "backup", file)
    assert saved.returncode == 0, saved.stderr
    assert source.name in saved.stdout
    assert run_cli("z4t", "backup", "verify", file).returncode == 0

    with LocalCluster(tmp_path / "new", free_ports(3)) as copy:
        first = copy.peers[0]
        first.bootstrap = False
        for peer in copy.peers:
            # The original peers are still running with the names and addresses in the backup.
            peer.name = f"new-{peer.name}"
        done = restored(file, first)
        assert done.returncode == 0, done.stderr
        assert "1 task is due and will be delivered immediately" in done.stdout
        copy.form()
        *everywhere, sessions = members_by_shard(first)
        assert everywhere == [{peer.name for peer in copy.peers}] * 3
        assert sessions == {first.name}
        for peer in copy.peers:
            assert [rows(peer, table) for table in tables] == before
        with Client(copy.peers[2].service_address) as client:
            assert client.create("mail", deliver_at=now + DAY, request_id="once") != ""
            assert len(rows(first, "tasks")) == 3
            assert client.get("mail", waiting).payload == b"x" * 5000
            assert client.keys.get("mode").value == b"quiet"
            assert client.keys.in_shard("sessions").get("ada").value == b"7"
        assert run_cli("z4t", "-t", first.service_address, "check").returncode == 0
        with Client(first.service_address) as client, client.consume("held", limit=1) as tasks:
            assert [delivery.task.id for delivery in tasks] == [held]
        # The restored cluster must not reuse IDs that the original has assigned since the backup.
        with Client(source.service_address) as original, Client(first.service_address) as client:
            provided = {original.create("bills", deliver_at=now + DAY) for _ in range(60)}
            assert provided.isdisjoint(client.create("bills", deliver_at=now + DAY) for _ in range(20))


def test_paused_restore_pauses_all_namespaces_and_releases_leases(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    source = cluster.peers[0]
    file = tmp_path / "b"
    with Client(source.service_address) as client, client.consume("held", limit=1) as tasks:
        client.create("held")
        client.namespaces.pause("for_a_while", until=datetime.now(UTC) + DAY)
        for delivery in tasks:
            assert client.get("held", delivery.task.id, linearizable=True).state == "leased"
            assert run_cli("z4t", "-t", source.service_address, "backup", file).returncode == 0
    with LocalCluster(tmp_path / "new", free_ports(1)) as copy:
        copy.peers[0].bootstrap = False
        done = restored(file, copy.peers[0], "--paused")
        assert "but all namespaces are paused" in done.stdout
        copy.form()
        with Client(copy.peers[0].service_address) as client:
            pauses = {(namespace.paused, namespace.paused_until) for namespace in client.namespaces.list()}
            assert pauses == {(True, None)}
            assert {task.state for task in client.list("held")} == {"scheduled"}


def test_retention_expiry_and_schedules_continue_after_a_paused_restore(tmp_path: Path) -> None:
    """The guide to backups states these effects. The source's clock makes the backup three days old."""
    file = tmp_path / "backup"
    errors = tmp_path / "clock"
    errors.write_bytes(ERRORS.pack(-3 * DAY // timedelta(seconds=1) * 10**9, 0, 0, 0))
    taken_at = datetime.now(UTC) - 3 * DAY

    with FaultyCluster(tmp_path / "old", 1) as old:
        (source,) = old.members
        source.environment |= {ERRORS_FILE: str(errors), "PYTHONPATH": str(Path(__file__).parents[2])}
        source.program = [sys.executable, "-m", "tests.system.support.clocked_server"]
        old.form()
        with Client(source.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            client.namespaces.set("long", retention=30 * DAY)
            for namespace in ("default", "long"):
                client.cancel(namespace, client.create(namespace))
            expiring = client.create("long", expire_at=taken_at + DAY)
            client.schedules.set("daily", every=DAY, catch_up="all", overlap="all")
            assert run_cli("z4t", "-t", source.service_address, "backup", file).returncode == 0
            assert [task.state for task in client.list("default")] == ["canceled"]
            assert len(list(client.list("daily"))) <= 1

    with LocalCluster(tmp_path / "new", free_ports(1), sql=False) as copy:
        copy.peers[0].bootstrap = False
        restored(file, copy.peers[0], "--paused").check_returncode()
        copy.form()
        with Client(copy.peers[0].service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            wait_for(lambda: not list(client.list("default")), "the deletion of the finished task")
            wait_for(lambda: client.get("long", expiring).state == "expired", "the expiry")
            wait_for(lambda: len(list(client.list("daily"))) >= 2, "the missed occurrences")
            assert {task.state for task in client.list("long")} == {"canceled", "expired"}
            assert all(namespace.paused for namespace in client.namespaces.list())


def test_restore_rejects_an_invalid_backup_before_writing_anything(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    file = tmp_path / "b"
    assert run_cli("z4t", "-t", cluster.peers[0].service_address, "backup", file).returncode == 0
    data = file.read_bytes()
    peer = LocalCluster(tmp_path / "new", free_ports(1)).peers[0]
    changed = (data[:5000] + b"!" + data[5001:], data * 2, data + b"!")
    for broken in (data[:-100], data[: len(data) // 2], b"", *changed):
        file.write_bytes(broken)
        assert run_cli("z4t", "backup", "verify", file).returncode == 1
        rejected = restored(file, peer)
        assert rejected.returncode == 1
        assert "nothing was changed" in rejected.stderr
        assert not peer.directory.exists()
    later = BackupInfo("9.9.9", "c", "peer1", 1, "2030-01-01", cluster_version=NEWEST + 1)
    with file.open("wb") as target:
        write_backup(target, later, ())
    rejected = restored(file, peer)
    assert (
        rejected.returncode == 1 and "a release newer than" in rejected.stderr and not peer.directory.exists()
    )
    file.write_bytes(data)
    assert restored(file, peer).returncode == 0
    assert "is not empty" in restored(file, peer).stderr


def test_backup_writes_through_pipes_and_symlinks_without_replacing_them(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    address = cluster.peers[0].service_address
    pipe, link, file = tmp_path / "pipe", tmp_path / "latest", tmp_path / "monday"
    os.mkfifo(pipe)
    with file.open("wb") as taken, subprocess.Popen(["cat", pipe], stdout=taken):
        assert run_cli("z4t", "-t", address, "backup", pipe).returncode == 0
    assert pipe.is_fifo() and run_cli("z4t", "backup", "verify", file).returncode == 0
    file.unlink()
    with file.open("wb") as taken, subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=taken) as cat:
        assert cat.stdin is not None
        # This is the path that a shell passes for `z4t backup >(cat)`.
        assert run_cli("z4t", "-t", address, "backup", f"/dev/fd/{cat.stdin.fileno()}").returncode == 0
    assert run_cli("z4t", "backup", "verify", file).returncode == 0
    file.write_bytes(b"old")
    link.symlink_to(file)
    assert run_cli("z4t", "-t", address, "backup", link).returncode == 0
    assert link.is_symlink() and run_cli("z4t", "backup", "verify", file).returncode == 0
    assert run_cli("z4t", "-t", address, "backup", "").returncode == 2


def test_restore_from_a_pipe_is_atomic(cluster: LocalCluster, tmp_path: Path) -> None:
    file = tmp_path / "b"
    assert run_cli("z4t", "-t", cluster.peers[0].service_address, "backup", file).returncode == 0
    directories = ("--db-data-dir", str(tmp_path / "db"), "--peer-data-dir", str(tmp_path / "peer"))
    for sent, code in ((file.read_bytes()[:-100], 1), (file.read_bytes(), 0)):
        for words in ((["-", *directories]), (["/dev/stdin", *directories])):
            done = subprocess.run(
                [sys.executable, "-m", "z4sql.cli.z4", "restore", *words],
                input=sent,
                capture_output=True,
                timeout=HANG_TIMEOUT_S,
                check=False,
            )
            assert done.returncode == code, done.stderr
            if code == 0:
                return
            assert b"nothing was changed" in done.stderr and os.listdir(tmp_path) == ["b"]


def test_backup_restarts_when_the_connection_is_lost(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    received = backup._download

    def broken_off(_options: Namespace, target: BinaryIO) -> NoReturn:
        monkeypatch.setattr(backup, "_download", received)
        target.write(b"the first half")
        raise CallLost

    monkeypatch.setattr(backup, "_download", broken_off)
    address, file = cluster.peers[0].service_address, tmp_path / "b"
    assert run_cli("z4t", "-t", address, "backup", file).returncode == 0
    assert run_cli("z4t", "backup", "verify", file).returncode == 0
    monkeypatch.setattr(backup, "_download", broken_off)
    assert run_cli("z4t", "-t", address, "backup", "/dev/null").returncode == 4, (
        "a device keeps the first half"
    )


def test_backup_stops_retrying_and_keeps_the_old_file(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken_off(_options: Namespace, target: BinaryIO) -> NoReturn:
        target.write(b"the first half")
        raise CallLost

    monkeypatch.setattr(backup, "_download", broken_off)
    monkeypatch.setattr(backup, "_RETRY_PERIOD_S", 0.2)
    (file := tmp_path / "b").write_bytes(b"old")
    result = run_cli("z4t", "-t", cluster.peers[0].service_address, "backup", file)
    assert result.returncode == 4 and "cannot download the backup" in result.stderr
    assert file.read_bytes() == b"old"


def test_backup_is_saved_and_recorded_only_after_verification(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    download = backup._download

    def download_with_damage(options: Namespace, target: BinaryIO) -> tuple[BackupInfo, int]:
        result = download(options, target)
        target.truncate(target.tell() // 2)
        return result

    def read_times_s() -> list[float]:
        return [
            read_metrics(peer.ports.metrics)["z4_backup_verified_timestamp_seconds"] for peer in cluster.peers
        ]

    z4t = partial(run_cli, "z4t", "-t", cluster.peers[0].service_address)
    (file := tmp_path / "b").write_bytes(b"old")
    for words in (["-"], ["/dev/null"], ["verify", str(file)]):
        assert z4t("backup", *words, "--record").returncode == 2
    with monkeypatch.context() as patch:
        patch.setattr(backup, "_download", download_with_damage)
        assert z4t("backup", file, "--record").returncode == 1
    assert file.read_bytes() == b"old" and z4t("kv", "get", RECORD_KEY).returncode == 1
    started_s = int(datetime.now(UTC).timestamp())
    for forged in ("nan", str(started_s + 86400)):
        assert z4t("backup", file, "--record").returncode == 0
        wait_for(lambda: min(read_times_s()) >= started_s, "the backup's time")
        assert z4t("kv", "set", RECORD_KEY, forged).returncode == 0
        wait_for(lambda: not any(read_times_s()), "an invalid time to count as no backup")


def test_restore_can_be_retried_after_running_out_of_space(cluster: LocalCluster, tmp_path: Path) -> None:
    file = tmp_path / "b"
    assert run_cli("z4t", "-t", cluster.peers[0].service_address, "backup", file).returncode == 0
    peer = LocalCluster(tmp_path / "new", free_ports(1)).peers[0]
    directories = ("--db-data-dir", peer.directory / "db", "--peer-data-dir", peer.directory / "peer")
    words = [sys.executable, "-m", "z4sql.cli.z4", "restore", str(file), *map(str, directories)]
    # Limit the file size to one kilobyte.
    bounded = ["bash", "-c", 'ulimit -f 1; exec "$@"', "bash", *words]
    rejected = subprocess.run(bounded, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
    assert rejected.returncode == 1
    assert "File too large; nothing was restored" in rejected.stderr
    assert restored(file, peer).returncode == 0


def test_restore_leaves_no_files_when_the_log_disk_is_full(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, directories = tmp_path / "b", (tmp_path / "db", tmp_path / "peer")
    assert run_cli("z4t", "-t", cluster.peers[0].service_address, "backup", file).returncode == 0

    def reject(_store: RocksLogStore, _seed: Seed) -> None:
        raise DiskFull("no room")

    with monkeypatch.context() as patched:
        patched.setattr(RocksLogStore, "set_seed", reject)
        with pytest.raises(RecoveryError, match="no room; nothing was restored"):
            restore(file, *directories, wall_us=0, paused=False)
        assert os.listdir(tmp_path) == ["b"]
        for directory in directories:
            directory.mkdir()
        with pytest.raises(RecoveryError):
            restore(file, *directories, wall_us=0, paused=False)
    assert not any(os.listdir(directory) for directory in directories)
    restore(file, *directories, wall_us=0, paused=False)


def test_restore_needs_only_the_data_directory_settings(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, state, log = tmp_path / "b", tmp_path / "new" / "db", tmp_path / "new" / "peer"
    assert run_cli("z4t", "-t", cluster.peers[0].service_address, "backup", file).returncode == 0
    (tmp_path / "z4.toml").write_text(f'db_data_dir = "{state}"\n')
    # The other settings in the environment may be intended for another machine.
    for name, value in {"PEER_DATA_DIR": str(log), "JOIN": "a:1,b:1", "TLS_CA_FILE": "/none"}.items():
        monkeypatch.setenv(f"Z4_{name}", value)
    is_root = os.geteuid() == 0
    if is_root:
        os.chown(tmp_path, 1234, 1234)
    done = run_cli("z4", "restore", file, "--config", tmp_path / "z4.toml")
    assert done.returncode == 0, done.stderr
    assert f"`z4 server` with {state} and {log}" in done.stdout
    owners = {path.stat().st_uid for path in (tmp_path / "new", *(tmp_path / "new").rglob("*"))}
    assert owners == {1234 if is_root else os.geteuid()}


@pytest.mark.failover
def test_recovered_peer_runs_alone_and_rejects_its_former_members(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, free_ports(3), sql=False) as cluster:
        cluster.form()
        holder = create_store(cluster)
        survivor = next(peer for peer in cluster.peers if peer.name != holder)
        lost = [peer for peer in cluster.peers if peer is not survivor]
        first, second = (peer.name for peer in lost)
        with Client(survivor.service_address) as client:
            retained = client.create("mail", deliver_at=datetime.now(UTC) + DAY)
            client.keys.set("mode", "quiet")
            client.keys.in_shard("sessions").set("ada", "7")
        running = run_cli("z4", "recover", "--yes", *_directories(survivor))
        assert running.returncode == 1
        assert "stop the peer that is using this directory" in running.stderr
        survivor.kill()
        alive = run_cli("z4", "recover", "--yes", *_directories(survivor))
        assert alive.returncode == 1
        assert f"still has a quorum: {first} and {second}" in alive.stderr
        for peer in lost:
            peer.kill()
        preview = run_cli("z4", "recover", "--dry-run", "--yes", *_directories(survivor))
        assert preview.returncode == 0 and "up to index" in preview.stdout
        result = run_cli("z4", "recover", *_directories(survivor))
        assert result.returncode != 0
        assert f"which only {first}, {second} had, will be lost" in result.stdout
        assert "It has no replica of sessions, which will be empty." in result.stdout
        assert run_cli("z4", "recover", "--yes", *_directories(survivor)).returncode == 0
        assert "nothing to recover" in run_cli("z4", "recover", "--yes", *_directories(survivor)).stdout
        survivor.start()
        cluster.wait_healthy(survivor)
        with Client(survivor.service_address) as client:
            assert client.get("mail", retained, linearizable=True).id == retained
            alone = client.create("mail", deliver_at=datetime.now(UTC) + DAY)
            for peer in lost:
                # Together, these two peers formed a quorum of the old cluster.
                peer.start()
            for peer in lost:
                wait_for(lambda peer=peer: not peer.is_running(), f"the end of {peer.name}")
                assert "was replaced by cluster" in peer.log.read_text()
            assert client.get("mail", alone, linearizable=True).id == alone
            assert client.keys.get("mode").value == b"quiet"
            assert client.keys.in_shard("sessions").get("ada") is None
        back = lost[1]
        shutil.rmtree(back.directory)
        back.start()
        cluster.wait_healthy(back, leaderless=True)
        added = run_cli(
            "z4t", "-t", survivor.service_address, "-p", back.peer_address, "-id", back.name, "add-peer"
        )
        assert added.returncode == 0, added.stderr
        assert members_by_shard(survivor) == [{back.name, survivor.name}] * 3 + [{survivor.name}]


async def test_recover_without_certificates_does_not_treat_a_tls_peer_as_dead(tmp_path: Path) -> None:
    create_certificates(tmp_path / "keys", ["b"], ["127.0.0.1"])
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=tmp_path / "keys" / "ca.crt")
    context.load_cert_chain(tmp_path / "keys" / "b.crt", tmp_path / "keys" / "b.key")
    context.verify_mode = ssl.CERT_REQUIRED
    async with await asyncio.start_server(lambda *_: None, "127.0.0.1", 0, ssl=context) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        found = Survivor(
            "a",
            "c",
            is_removed=False,
            others=("b",),
            addresses=(address,),
            lacking=(),
            last_index=1,
            last_write_us=0,
        )
        with pytest.raises(RecoveryError, match="uses TLS"):
            await find_live_members(found, (), None)


@pytest.mark.failover
def test_peer_removal_is_rejected_when_it_would_lose_quorum(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, free_ports(3), sql=False) as cluster:
        cluster.form()
        leader, dead, alive = cluster.peers
        dead.kill()

        def rejected() -> str | None:
            done = run_cli("z4t", "-t", leader.service_address, "-id", alive.name, "remove-peer")
            return done.stderr if done.returncode else None

        status = partial(run_cli, "z4t", "-t", leader.service_address, "status")
        reported = wait_for(lambda: "unreachable for" in (done := status()).stdout and done, "the report")
        lines = {line.split()[0]: line for line in reported.stdout.splitlines() if line}
        assert reported.returncode == 1
        assert "unreachable for" in lines[dead.name] and "ready" in lines[alive.name]
        assert RELEASE in lines[alive.name]
        assert "would lose quorum because peer2 is unreachable" in (rejected() or "")
        assert run_cli("z4t", "-t", leader.service_address, "-id", dead.name, "remove-peer").returncode == 0
        assert run_cli("z4t", "-t", leader.service_address, "-id", alive.name, "remove-peer").returncode == 0


def _directories(peer: PeerProcess) -> tuple[str, ...]:
    return (
        *("--peer-id", peer.name, "--peer-advertise-addr", peer.peer_address),
        *("--db-data-dir", str(peer.directory / "db"), "--peer-data-dir", str(peer.directory / "peer")),
    )


SLOW_SHARD_CREATION = """
import asyncio
from raftcore.host.replicas import Replicas

create = Replicas._create

async def create_slowly(self, created, parent):
    print("creating shard", created.shard, flush=True)
    await asyncio.sleep(2)
    await create(self, created, parent)

Replicas._create = create_slowly
"""


def test_backup_of_a_new_cluster_waits_for_its_built_in_shards(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(SLOW_SHARD_CREATION)
    with LocalCluster(tmp_path, free_ports(1), sql=False) as cluster:
        (peer,) = cluster.peers
        peer.environment["PYTHONPATH"] = str(tmp_path)
        peer.start()
        wait_for(lambda: f"creating shard {KEYS}" in peer.log.read_text(), "the creation of the last shard")
        saved = run_cli("z4t", "-t", peer.service_address, "backup", tmp_path / "backup")
        assert saved.returncode == 0, saved.stderr
