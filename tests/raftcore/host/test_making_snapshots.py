"""Tests for creating a snapshot concurrently with writes, compaction, invitations and shutdown."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftcore.core.errors import Stalled
from raftcore.core.types import Index, NodeId, ShardId
from raftcore.host import snapshots
from raftcore.host.host import Host
from raftcore.host.runner import ReplicaRunner
from raftcore.host.snapshots import Manifest
from raftcore.storage.kv import Store
from raftcore.storage.log_store import RocksLogStore
from raftcore.transport.base import Invitation
from tests.raftcore.host.dict_machine import DictMachine
from tests.raftcore.host.led_host import config_of, led
from tests.waiting import HANG_TIMEOUT_S, until

PEER = NodeId(99)


@pytest.fixture
async def host(tmp_path: Path) -> AsyncIterator[Host]:
    """Yield a leader that compacts almost all log entries as soon as they are durable in its state."""
    config = config_of(
        tmp_path,
        state_sync_interval_s=0.05,
        trailing_entries=5,
        trailing_bytes=0,
        max_held_bytes=0,
    )
    host = Host(config, lambda shard, node: DictMachine(tmp_path / f"state-{node}"))
    await host.start(bootstrap=True)
    yield await led(host)
    await host.stop()


async def write(host: Host, key: str, size: int = 10) -> None:
    future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
    host.propose(json.dumps(["set", key, "x" * size]).encode(), future.set_result)
    assert isinstance(await asyncio.wait_for(future, HANG_TIMEOUT_S), bytes)


async def test_compaction_during_snapshot_checksumming_is_not_fatal(host: Host, monkeypatch) -> None:
    summing, go_on = threading.Event(), threading.Event()
    of = Manifest.of

    def slow(directory: Path) -> Manifest:
        summing.set()
        assert go_on.wait(HANG_TIMEOUT_S)
        return of(directory)

    monkeypatch.setattr(Manifest, "of", slow)
    monkeypatch.setattr(snapshots, "_CREATION_LOG_BYTES", 1 << 20)
    await write(host, "first")
    runner = host._context.runner()
    host._snapshots.outgoing.provide(runner, PEER)
    await until(summing.is_set)
    index = runner.applied
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while runner.replica.core.state.first_index <= index + 1:
            await write(host, "much", 300_000)
    go_on.set()
    await until(lambda: not host._snapshots.outgoing.pending_creation_id(runner.shard))
    assert not host.fatal.done()
    assert [each.index for each in host._snapshots.progress(host._context.runner().shard)] == [index]
    await write(host, "last")


async def test_stopping_during_snapshot_creation_is_not_fatal(host: Host) -> None:
    await write(host, "first")
    host._snapshots.outgoing.provide(host._context.runner(), PEER)
    await host.stop()
    assert not host.fatal.done()


def is_aware_of_removal(runner: ReplicaRunner) -> None:
    """Mark the replica as removed, as if its cluster had notified it."""
    core = runner.replica.core
    core.state.is_removed = True
    core._become_follower(core.state.term, NodeId(0))


async def test_discarding_a_replaced_replica_is_synced_to_disk(host: Host, monkeypatch) -> None:
    calls: list[object] = []
    discard, sync = RocksLogStore.discard, Store.sync_wal

    def noted_discard(store: RocksLogStore, shard: ShardId, node: NodeId) -> None:
        calls.append(node)
        discard(store, shard, node)

    def noted_sync(store: Store) -> None:
        calls.append("sync")
        sync(store)

    monkeypatch.setattr(RocksLogStore, "discard", noted_discard)
    monkeypatch.setattr(Store, "sync_wal", noted_sync)
    former = host._context.runner()
    is_aware_of_removal(former)
    await host._replicas.join(Invitation(host.cluster_id, former.shard, NodeId(1000), "peer1"))
    assert "sync" in calls[calls.index(former.node) :]


async def test_replacing_a_replica_cancels_its_snapshot_creation(host: Host) -> None:
    await write(host, "first")
    former = host._context.runner()
    is_aware_of_removal(former)
    host._snapshots.outgoing.provide(former, PEER)
    await host._replicas.join(Invitation(host.cluster_id, former.shard, NodeId(1000), "peer1"))
    assert former.stopped and not host.fatal.done()
    successor = host._context.runner()
    assert successor is not former
    assert not host._snapshots.outgoing.pending_creation_id(successor.shard)


async def test_leftover_log_is_removed_after_a_crash_during_replica_replacement(
    host: Host, tmp_path: Path, monkeypatch
) -> None:
    await write(host, "first")
    former = host._context.runner()
    is_aware_of_removal(former)
    discard = RocksLogStore.discard

    def dying_discard(store: RocksLogStore, shard: ShardId, node: NodeId) -> None:
        if node == former.node:
            raise OSError("the power is cut")
        discard(store, shard, node)

    with monkeypatch.context() as patched:
        patched.setattr(RocksLogStore, "discard", dying_discard)
        with pytest.raises(OSError, match="power"):
            await host._replicas.join(Invitation(host.cluster_id, former.shard, NodeId(1000), "peer1"))
        await host.stop()
    again = Host(host.config, lambda shard, node: DictMachine(tmp_path / f"state-{node}"))
    await again.start()
    try:
        assert again._context.runner().node == 1000
        assert again._context.store.recover(former.shard, former.node, Index(0), 1 << 20).last_index == 0
    finally:
        await again.stop()


async def test_stalled_state_sync_is_retried(host: Host, tmp_path: Path, monkeypatch) -> None:
    sync, rejected = DictMachine.sync, 0

    def stalling_sync(machine: DictMachine) -> Index:
        nonlocal rejected
        rejected += 1
        if rejected <= 3:
            raise Stalled("not now")
        return sync(machine)

    monkeypatch.setattr(DictMachine, "sync", stalling_sync)
    await write(host, "first")
    state = tmp_path / f"state-{host._context.runner().node}" / "state.json"
    await until(lambda: host.fatal.done() or (state.exists() and "first" in state.read_text()))
    assert not host.fatal.done()
    assert rejected > 3
