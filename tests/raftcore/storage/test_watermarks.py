"""Tests for watermarks, a record outside the log of how much of the log has been synced.

With real log stores, the watermarks must reveal the loss of synced writes. An incomplete write that was never
synced must not be reported as a loss.
"""

import os
import shutil
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random

import pytest

from raftcore.core.errors import Corrupt, OnlyReplicaDamaged
from raftcore.core.types import NO_LOG, HardState, Index, Recovered, ShardId
from raftcore.storage.base import HostIdentity
from raftcore.storage.log_store import RocksLogStore
from raftcore.storage.watermark import ReplicaId, Watermarks
from raftcore.storage.watermark_file import DAMAGED, WatermarkFile, open_log_store
from tests.raftcore.storage.conformance import NODE, entries_in, membership_of, write_of
from tests.samples import first_seed, repeats
from tests.system.support.disks import newest_wal

pytestmark = pytest.mark.system

REPLICAS = ((ShardId(1), NODE), (ShardId(2), NODE))
IDENTITY = HostIdentity("cluster", "peer1", REPLICAS)


@dataclass
class Crashed:
    """A log store's directory as a crash left it, with a record of what the store had synced."""

    path: Path
    synced: dict[ReplicaId, Recovered]
    recorded: list[Watermarks]
    """The store's watermarks (its record of how much of the log is durable) after each sync."""
    wal_sizes: list[int]
    """The size of the newest write-ahead log after each sync, in bytes."""


def read_logs(store: RocksLogStore) -> dict[ReplicaId, Recovered]:
    return {replica: store.recover(*replica, Index(0), 1 << 30) for replica in REPLICAS}


def write_randomly(store: RocksLogStore, rng: Random) -> None:
    """Make one random write: an append, a vote, a commit, or a replacement of uncommitted entries."""
    replica = rng.choice(REPLICAS)
    state, (_, last), _, _ = store.watermark(*replica)
    size = rng.choice((10, 10, 500, 20_000))
    match rng.choice(("append", "append", "vote", "commit", "replace")):
        case "vote":
            write = write_of(hard_state=HardState(state.term + 1, rng.randint(1, 3), state.commit))
        case "commit":
            write = write_of(hard_state=state._replace(commit=rng.randint(state.commit, last)))
        case "replace" if state.commit < last:
            first, term = rng.randint(state.commit + 1, last), state.term + 1
            entries = entries_in(first, first + rng.randint(1, 3), term, size=size)
            write = write_of(entries, truncate_from=first, hard_state=HardState(term, 0, state.commit))
        case _:
            write = write_of(entries_in(last + 1, last + rng.randint(2, 4), state.term, size=size))
    store.write([(*replica, write)])


def crash(directory: Path, rng: Random, *, voters: tuple[int, ...] = (1, 2, 3), unsynced: int = 0) -> Crashed:
    """Simulate a crash: make random writes and restarts, then copy the store's files while it is open."""
    path, file = directory / "live", WatermarkFile(directory / "watermark")
    store = RocksLogStore(path)
    for replica in REPLICAS:
        store.bootstrap(*replica, membership_of(*voters))
    store.set_identity(IDENTITY)
    recorded, wal_sizes = [], [0]
    for number in range(rng.randint(1, 3)):
        if number:
            store.close()
            store, wal_sizes = RocksLogStore(path), [0]
        for _ in range(12):
            write_randomly(store, rng)
            store.sync()
            file.write(store.watermarks())
            recorded.append(file.read())
            wal_sizes.append(newest_wal(path).stat().st_size)
    synced = read_logs(store)
    for _ in range(unsynced):
        write_randomly(store, rng)
    shutil.copytree(path, directory / "log")
    store.close()
    file.close()
    return Crashed(directory / "log", synced, recorded, wal_sizes)


def choose_file(crashed: Crashed, rng: Random) -> Path:
    files = [file for pattern in ("*.sst", "MANIFEST-*", "CURRENT") for file in crashed.path.glob(pattern)]
    return rng.choice((newest_wal(crashed.path), rng.choice(sorted(files))))


def choose_offset(crashed: Crashed, file: Path, rng: Random) -> int:
    """Choose a random byte offset at which to damage ``file``.

    The offset is either anywhere in the file or inside a record header of the write-ahead log.
    """
    if file.suffix == ".log" and rng.random() < 0.5:
        return rng.choice(crashed.wal_sizes[:-1]) + rng.choice((0, 0, 4, 5, 6))
    return rng.randrange(file.stat().st_size)


def flip_bit(file: Path, offset: int, rng: Random) -> None:
    data = bytearray(file.read_bytes())
    data[offset] ^= 1 << rng.randrange(8)
    file.write_bytes(data)


def zero_block(file: Path, offset: int, rng: Random) -> None:
    with file.open("r+b") as opened:
        opened.seek(offset)
        opened.write(bytes(min(rng.choice((7, 512, 4096, 32768)), file.stat().st_size - offset)))


def cut(file: Path, offset: int, _: Random) -> None:
    os.truncate(file, offset)


def delete(file: Path, *_: object) -> None:
    file.unlink()


def delete_segments(file: Path, *_: object) -> None:
    for segment in (*file.parent.glob("*.log"), *file.parent.glob("*.sst")):
        segment.unlink()


Damage = Callable[[Path, int, Random], None]


@pytest.mark.randomized
@pytest.mark.parametrize("damage", [flip_bit, zero_block, cut, delete, delete_segments])
def test_damaged_store_keeps_its_promises_or_awaits_repair(tmp_path: Path, damage: Damage) -> None:
    first = first_seed()
    for seed in range(first, first + repeats(12)):
        print(f"seed {seed}")
        rng, directory = Random(seed), tmp_path / str(seed)
        directory.mkdir()
        crashed = crash(directory, rng)
        file = choose_file(crashed, rng)
        damage(file, choose_offset(crashed, file, rng), rng)
        recorded = crashed.recorded[-1]
        # The second start has the watermarks of the first, and must still know about the loss.
        for _ in range(2):
            with closing(open_log_store(crashed.path, recorded)) as store:
                assert store.identity() == IDENTITY
                for replica, found in read_logs(store).items():
                    synced = crashed.synced[replica]
                    assert found.hard_state._replace(commit=0) == synced.hard_state._replace(commit=0)
                    assert found.tail == synced.tail[: len(found.tail)]
                    is_whole = found.tail == synced.tail
                    assert found.repair_target == (
                        NO_LOG if is_whole else (synced.tail[-1].term, synced.last_index)
                    )
                recorded = store.watermarks()
        shutil.rmtree(directory)


@pytest.mark.randomized
@pytest.mark.parametrize("damage", [flip_bit, zero_block, cut])
@pytest.mark.parametrize("voters", [(1,), (1, 2, 3)])
def test_torn_write_needs_no_repair_however_stale_the_watermarks_are(
    tmp_path: Path, damage: Damage, voters: tuple[int, ...]
) -> None:
    first = first_seed()
    for seed in range(first, first + repeats(5)):
        print(f"seed {seed}")
        rng, directory = Random(seed), tmp_path / str(seed)
        directory.mkdir()
        crashed = crash(directory, rng, voters=voters, unsynced=rng.randint(1, 4))
        wal = newest_wal(crashed.path)
        damage(wal, rng.randrange(crashed.wal_sizes[-1], wal.stat().st_size), rng)
        with closing(open_log_store(crashed.path, rng.choice(crashed.recorded))) as store:
            for replica, found in read_logs(store).items():
                committed = crashed.synced[replica].hard_state.commit
                assert found.repair_target == NO_LOG
                assert found.tail[:committed] == crashed.synced[replica].tail[:committed]
        assert not (crashed.path / DAMAGED).exists()
        shutil.rmtree(directory)


def test_discarding_a_store_leaves_other_files_in_its_directory(tmp_path: Path) -> None:
    """Discarding a log store does not delete other files in its directory.

    The application keeps files there, such as the marker file that makes peer authentication mandatory.
    """
    crashed = crash(tmp_path, Random(1))
    marker = crashed.path / "marker"
    marker.touch()
    (crashed.path / "CURRENT").write_bytes(b"damaged")
    with closing(open_log_store(crashed.path, crashed.recorded[-1])) as store:
        assert all(found.last_index == 0 for found in read_logs(store).values())
    # A second link would keep the space of a ballast file in use after its deletion.
    assert marker.stat().st_nlink == 1


def test_repair_ends_with_the_write_that_reaches_the_target(tmp_path: Path) -> None:
    crashed = crash(tmp_path, Random(1))
    delete_segments(newest_wal(crashed.path))
    replica = REPLICAS[0]
    *earlier, last = crashed.synced[replica].tail
    for entries, is_repaired in ((earlier, False), ([last], True)):
        with closing(open_log_store(crashed.path, crashed.recorded[-1])) as store:
            store.write([(*replica, write_of(entries))])
        with closing(RocksLogStore(crashed.path)) as store:
            assert (store.watermark(*replica).repair_target == NO_LOG) == is_repaired


@pytest.mark.parametrize("damage", [flip_bit, cut, delete_segments])
def test_only_voter_refuses_a_damaged_log_until_the_loss_is_accepted(tmp_path: Path, damage: Damage) -> None:
    rng = Random(1)
    crashed = crash(tmp_path, rng, voters=(1,))
    damage(newest_wal(crashed.path), 10, rng)
    for _ in range(2):
        with pytest.raises(OnlyReplicaDamaged):
            open_log_store(crashed.path, crashed.recorded[-1])
    open_log_store(crashed.path, crashed.recorded[-1], accept_loss=True).close()


def test_damaged_log_is_refused_when_the_watermark_file_is_damaged_too(tmp_path: Path) -> None:
    rng = Random(1)
    crashed = crash(tmp_path, rng)
    flip_bit(newest_wal(crashed.path), 10, rng)
    file = WatermarkFile(tmp_path / "watermark")
    intact = file.path.read_bytes()
    for offset in range(len(intact)):
        for damage in (flip_bit, cut):
            file.path.write_bytes(intact)
            damage(file.path, offset, rng)
            assert file.read() is None
    with pytest.raises(Corrupt):
        open_log_store(crashed.path, file.read())


@pytest.mark.parametrize(
    "identity", [replace(IDENTITY, cluster_id="other"), replace(IDENTITY, replicas=((ShardId(1), NODE + 1),))]
)
def test_watermarks_of_an_earlier_log_are_ignored(tmp_path: Path, identity: HostIdentity) -> None:
    recorded = crash(tmp_path, Random(1)).recorded[-1]
    with closing(RocksLogStore(tmp_path / "new")) as store:
        store.set_identity(identity)
    with closing(open_log_store(tmp_path / "new", recorded)) as store:
        assert store.identity() == identity
