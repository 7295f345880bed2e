"""Tests that a replica detects damage to its state and restores the state from a healthy replica.

The tests use real files and real connections.
"""

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest

from raftcore.core.config import CoreConfig
from raftcore.core.errors import Corrupt, DataLost, RaftError, ReadFailed, StateDamaged
from raftcore.host.host import Host
from raftcore.host.runner import ReplicaRunner
from raftcore.host.snapshots import Manifest, OutgoingSnapshots
from raftcore.host.states import state_directory
from raftcore.storage.tables import RocksTable
from tests.ports import free_address
from tests.raftcore.host.led_host import FIRST, call_leader, caught_up, config_of, is_leader
from tests.raftcore.host.parent_shard import Parent, add_up_to, hand_over, join, total
from tests.system.support.disks import flip_byte, newest_wal, truncate
from tests.waiting import until

ROWS = {b"row%03d" % number: Random(number).randbytes(1000) for number in range(100)}


class RowMachine(Parent):
    """A `Parent` machine with two more commands: "fill" writes `ROWS`, and "read" verifies them."""

    def command(self, data: bytes) -> bytes:
        if data == b"fill":
            for key, value in ROWS.items():
                self.table.put(key, value)
        elif data == b"read":
            assert rows_of(self) == ROWS
        else:
            return super().command(data)
        return b""


def rows_of(machine: Any) -> dict[bytes, bytes]:
    return dict(machine.table.scan(b"row", b"rox"))


class CompactedCluster:
    """A test cluster whose logs are compacted, so that a damaged state cannot be rebuilt from the log."""

    def __init__(self, directory: Path, count: int, **settings: float) -> None:
        self._directory = directory
        self._settings = {"trailing_entries": 0, "state_sync_interval_s": 0.1} | settings
        self.hosts = [self._create(f"peer{number}", free_address()) for number in range(1, count + 1)]

    def _create(self, name: str, address: str) -> Host:
        directory = self._directory / name
        config = config_of(directory, **self._settings)
        config = replace(config, name=name, address=address, listen=address, core=CoreConfig())
        return Host(
            config, lambda shard, node: RowMachine(RocksTable(state_directory(directory, shard, node)))
        )

    async def restart_host(self, number: int) -> Host:
        config = self.hosts[number].config
        host = self.hosts[number] = self._create(config.name, config.address)
        await host.start()
        return host

    def store(self, number: int) -> Path:
        return next((self._directory / self.hosts[number].config.name).glob("state-1-*")) / "store"

    async def wait_restored(self, host: Host) -> None:
        await until(lambda: host._context.utilization.restores)
        await add_up_to(1000, self.hosts, FIRST)
        assert await total(host, FIRST) == b"1000"
        assert rows_of(await caught_up(host)) == ROWS
        assert not host.damage()
        assert not any(each.fatal.done() for each in self.hosts)


@asynccontextmanager
async def cluster_of(directory: Path, count: int, **settings: float) -> AsyncIterator[CompactedCluster]:
    cluster = CompactedCluster(directory, count, **settings)
    hosts = cluster.hosts
    try:
        for host in hosts:
            await host.start(bootstrap=host is hosts[0])
        await until(lambda: is_leader(hosts[0]))
        for host in hosts[1:]:
            await join(hosts, host)
        await call_leader(hosts, lambda leader: leader.apply(b"fill", 20))
        filled = (await caught_up(hosts[0])).applied
        await add_up_to(1, hosts, FIRST)
        await until(lambda: all(host._context.runner().replica.state.first_index > filled for host in hosts))
        await hand_over(hosts, hosts[0])
        yield cluster
    finally:
        await asyncio.gather(*(host.stop() for host in hosts))


def largest_table(store: Path) -> Path:
    return max(store.glob("*.sst"), key=lambda file: file.stat().st_size)


def flip_table(store: Path) -> None:
    flip_byte(largest_table(store), 50_000)


def cut_manifest(store: Path) -> None:
    """Truncate the manifest so that RocksDB opens the store at an older version without an error."""
    manifest = max(store.glob("MANIFEST-*"))
    truncate(manifest, manifest.stat().st_size - 100)


DAMAGE: dict[str, Callable[[Path], object]] = {
    "flipped table": flip_table,
    "missing table": lambda store: largest_table(store).unlink(),
    "truncated table": lambda store: truncate(largest_table(store), 1000),
    "flipped manifest": lambda store: flip_byte(max(store.glob("MANIFEST-*")), 20),
    "truncated manifest": cut_manifest,
    "missing manifest": lambda store: max(store.glob("MANIFEST-*")).unlink(),
    "missing current": lambda store: (store / "CURRENT").unlink(),
    "garbled current": lambda store: (store / "CURRENT").write_bytes(b"\xff\xfe garbage"),
}


def kinds(*fast: str, without: str | None = None) -> list[Any]:
    """Return the kinds of damage in `DAMAGE` as pytest parameters.

    Kinds that are not listed in ``fast`` are marked as scenarios. Kinds whose name ends with ``without`` are
    omitted.
    """
    chosen = [kind for kind in DAMAGE if without is None or not kind.endswith(without)]
    return [pytest.param(kind, marks=() if kind in fast else pytest.mark.scenario) for kind in chosen]


def table_files(store: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in store.glob("*.sst")}


@pytest.mark.parametrize("kind", kinds("flipped manifest"))
async def test_replica_restores_a_state_that_was_damaged_while_it_was_down(tmp_path: Path, kind: str) -> None:
    async with cluster_of(tmp_path, 3) as cluster:
        before = cluster.hosts[2]._context.runner().replica.state
        await cluster.hosts[2].stop()
        DAMAGE[kind](cluster.store(2))
        host = await cluster.restart_host(2)
        after = host._context.runner().replica.state
        assert (after.node, after.term, after.vote) == (before.node, before.term, before.vote)
        assert after.last_index >= before.durable
        await cluster.wait_restored(host)


@pytest.mark.parametrize("kind", kinds("flipped table", without="current"))
async def test_scrub_makes_a_running_leader_step_down_and_restore_itself(tmp_path: Path, kind: str) -> None:
    """A leader whose periodic checksum scan finds damage steps down and restores its state.

    Damage to RocksDB's CURRENT file is not covered. A running store does not use that file, so such damage is
    found only at the next start.
    """
    async with cluster_of(tmp_path, 3, scrub_interval_s=0.1) as cluster:
        DAMAGE[kind](cluster.store(0))
        await cluster.wait_restored(cluster.hosts[0])


@pytest.mark.parametrize("finder", ["apply", "read", "compaction"])
@pytest.mark.parametrize("number", [0, 1], ids=["leader", "follower"])
@pytest.mark.scenario
async def test_damage_is_repaired_without_a_scrub(tmp_path: Path, finder: str, number: int) -> None:
    async with cluster_of(tmp_path, 3, scrub_interval_s=0) as cluster:
        host = cluster.hosts[number]
        flip_table(cluster.store(number))
        if finder == "read":
            with pytest.raises(Corrupt):
                rows_of(host.machine())
        elif finder == "compaction":
            with pytest.raises(StateDamaged):
                await host._context.runner().rewrite()
        else:
            with suppress(RaftError):
                await call_leader(cluster.hosts, lambda leader: leader.apply(b"read", 1))
        await cluster.wait_restored(host)


@pytest.mark.scenario
async def test_halted_replica_with_the_newest_entries_brings_the_others_up_to_date(tmp_path: Path) -> None:
    """A replica that stopped because its state is damaged still passes on its newest log entries.

    In the scenario, the damaged replica's log holds the only surviving copy of an acknowledged entry.
    """
    async with cluster_of(tmp_path, 3, state_sync_interval_s=0.1) as cluster:
        await cluster.hosts[2].stop()
        for host in cluster.hosts[:2]:
            await host._compactor.stop()
        await add_up_to(77, cluster.hosts[:2], FIRST)
        await asyncio.gather(*(host.stop() for host in cluster.hosts[:2]))
        DAMAGE["missing table"](cluster.store(1))
        damaged = await cluster.restart_host(1)
        with pytest.raises(ReadFailed):
            damaged.machine()
        await cluster.restart_host(2)
        assert await total(damaged, FIRST) == b"77"


@pytest.mark.scenario
@pytest.mark.parametrize("kind", ["flipped table", "missing table"])
async def test_replica_repairs_its_log_and_its_state_together(tmp_path: Path, kind: str) -> None:
    async with cluster_of(tmp_path, 3) as cluster:
        # The leader must retain its log. Otherwise it sends a snapshot, which also replaces the state.
        for host in cluster.hosts:
            await host._compactor.stop()
        host = cluster.hosts[2]
        wal = newest_wal(host.config.data_dir)
        size_bytes = wal.stat().st_size
        await add_up_to(77, cluster.hosts, FIRST)
        await total(host, FIRST)
        await host._context.runner().sync()
        # Without a clean stop, the end of the log is only in the write-ahead log.
        crashed = tmp_path / "crashed"
        shutil.copytree(host.config.data_dir, crashed)
        await host.stop()
        shutil.rmtree(host.config.data_dir)
        crashed.rename(host.config.data_dir)
        truncate(wal, wal.stat().st_size - size_bytes)
        DAMAGE[kind](cluster.store(2))
        await cluster.wait_restored(await cluster.restart_host(2))


@pytest.mark.scenario
async def test_damaged_replicas_keep_serving_and_keep_their_files_without_a_healthy_one(
    tmp_path: Path,
) -> None:
    async with cluster_of(tmp_path, 3, scrub_interval_s=0.1) as cluster:
        await cluster.hosts[2].stop()
        for number in (0, 1):
            flip_table(cluster.store(number))
        for number, host in enumerate(cluster.hosts[:2]):
            with pytest.raises(StateDamaged):
                await host.checkpoint(tmp_path / f"copy{number}")
        tables = [largest_table(cluster.store(number)) for number in (0, 1)]
        await add_up_to(5, cluster.hosts[:2], FIRST)
        assert all(host.damage() for host in cluster.hosts[:2])
        assert all(table.exists() for table in tables)
        await cluster.restart_host(2)
        for host in cluster.hosts[:2]:
            await cluster.wait_restored(host)


@pytest.mark.parametrize("kind", kinds("truncated manifest", without="flipped table"))
async def test_single_host_reports_an_unusable_state_and_deletes_nothing(tmp_path: Path, kind: str) -> None:
    async with cluster_of(tmp_path, 1) as cluster:
        await cluster.hosts[0].stop()
        DAMAGE[kind](cluster.store(0))
        files = table_files(cluster.store(0))
        for _ in range(2):
            with pytest.raises((Corrupt, DataLost)):
                await cluster.restart_host(0)
            assert table_files(cluster.store(0)) == files


@pytest.mark.scenario
@pytest.mark.parametrize("moment", ["before the CRCs", "after the verification", "in transit"])
async def test_damaged_snapshot_is_never_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moment: str
) -> None:
    """The sender's verification finds earlier damage, and the receiver's check of the CRCs finds the rest."""
    build_manifest, verify, read_chunks = Manifest.of, ReplicaRunner.verify, OutgoingSnapshots.chunks

    def damage_and_build(path: Path) -> Manifest:
        flip_table(path)
        return build_manifest(path)

    async def verify_and_damage(runner: ReplicaRunner, path: Path) -> None:
        await verify(runner, path)
        flip_table(path)

    async def read_and_damage(*arguments: Any) -> AsyncIterator[bytes]:
        async for data in read_chunks(*arguments):
            yield bytes([data[0] ^ (len(data) > 50_000)]) + data[1:]

    async with cluster_of(tmp_path, 1, scrub_interval_s=0) as cluster:
        if moment == "before the CRCs":
            monkeypatch.setattr(Manifest, "of", damage_and_build)
        elif moment == "after the verification":
            monkeypatch.setattr(ReplicaRunner, "verify", verify_and_damage)
        else:
            monkeypatch.setattr(OutgoingSnapshots, "chunks", read_and_damage)
        leader, joiner = cluster.hosts[0], cluster._create("peer2", free_address())
        cluster.hosts.append(joiner)
        await joiner.start()
        adding = asyncio.create_task(leader.add_learner("peer2", joiner.config.address, 60))
        pulls = joiner._snapshots.incoming._pulls
        if moment != "in transit":
            await until(leader.damage)
        if moment != "before the CRCs":
            await until(lambda: FIRST in pulls and pulls[FIRST]._failures)
        assert joiner.machine().applied == 0
        adding.cancel()
        await asyncio.gather(adding, return_exceptions=True)


async def test_idle_replica_compacts_its_log_although_a_scrub_synced_its_state(tmp_path: Path) -> None:
    async with cluster_of(tmp_path, 1, scrub_interval_s=0) as cluster:
        (host,) = cluster.hosts
        runner = host._context.runner()
        await host._compactor.stop()
        await add_up_to(2, [host], FIRST)
        await runner.scrub(tmp_path / "copy")
        host._compactor.start()
        await until(lambda: runner.replica.state.first_index > runner.applied, "the compaction")
