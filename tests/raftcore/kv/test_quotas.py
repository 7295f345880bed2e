"""Quotas and the size limit reject exactly the writes that increase a usage beyond its limit."""

import random
from pathlib import Path

import pytest

from raftcore.kv import machine, quotas
from raftcore.kv._pb import kv_pb2 as pb
from raftcore.storage.tables import RocksTable
from tests.raftcore.kv.driver import Batch, Command, Delete, Driver, EndLease, Lease, Set, Sweep

NAMES = [b"a", b"a.1", b"a.2", b"a.3", b"ab", b"b.1", b"b.2"]
PREFIXES = [b"", b"a", b"a.", b"b."]


def read_sizes(driver: Driver) -> dict[bytes, int]:
    """Return the size of every key and lease, by its row."""
    sizes = {b"k" + one.key: len(one.key + one.value) for one in driver.machine.scan(b"", 100).items}
    return sizes | {row: len(row) - 1 for row, _ in driver.machine.table.scan(b"l", b"m")}


def add_up(sizes: dict[bytes, int], prefix: bytes) -> tuple[int, int]:
    covered = [size for row, size in sizes.items() if row[1:].startswith(prefix)]
    return len(covered), sum(covered)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", range(4))
def test_write_is_rejected_only_if_it_grows_beyond_a_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(quotas, "_MAX_MEASURED_ROWS", 2)
    chance, driver, outcomes = random.Random(seed), Driver(RocksTable(tmp_path / "state")), set()
    for step in range(600):
        if chance.random() < 0.02:
            driver.machine.sync()
            driver.machine.close()
            driver = Driver(RocksTable(tmp_path / "state"))
        if chance.random() < 0.08:
            keys, size = chance.choice(((-1, -1), (-1, -1), (3, -1), (-1, 30), (5, 60)))
            driver.do(pb.SetQuota(prefix=chance.choice(PREFIXES), max_keys=keys, max_key_bytes=size))
        for prefix in [one.prefix for one in driver.machine.quotas if chance.random() < 0.3]:
            driver.do(pb.SetQuota(prefix=prefix))
        name = chance.choice(NAMES)
        if chance.random() < 0.15:
            assert not driver.do(chance.choice((EndLease(name), Sweep(9))), step * 1_000).HasField("excess")
        before = read_sizes(driver)
        after = dict(before)
        writes = [
            Set(key, bytes(chance.randrange(20)), chance.choice((0, 9))) if number else Delete(key)
            for key in chance.choices(NAMES, k=chance.randint(1, 4))
            for number in (chance.randrange(3),)
        ]
        operation = chance.choice((writes[0], Batch(*writes), Lease(name, 9)))
        if isinstance(operation, pb.Lease):
            after[b"l" + name] = len(name)
        else:
            for write in writes if isinstance(operation, pb.Batch) else writes[:1]:
                after.pop(b"k" + write.key, None)
                if isinstance(write, pb.Set):
                    after[b"k" + write.key] = len(write.key + write.value)
        command = Command(step * 1_000, b"%d" % step, operation)
        command.max_store_bytes = chance.choice((0, 50, 1_000))
        stored = (sum(size for row, size in one.items() if row[:1] == b"k") for one in (before, after))
        usages = [(command.max_store_bytes, *stored)]
        for quota in driver.machine.quotas:
            used = (quota.used_keys, quota.used_key_bytes)
            was, will_be = add_up(before, quota.prefix), add_up(after, quota.prefix)
            assert used <= was if quota.cursor else used == was
            for at, limit in enumerate((quota.max_keys, quota.max_key_bytes)):
                usages.append((limit, used[at], used[at] + will_be[at] - was[at]))
        exceeds = any(limit >= 0 and new > max(limit, old) for limit, old, new in usages)
        (result,) = driver.entry(command)
        assert (result.HasField("excess"), read_sizes(driver)) == (exceeds, before if exceeds else after)
        outcomes.add(result.excess.name)
    driver.machine.close()
    assert len(outcomes) == 4


def test_rejected_write_can_be_sent_again_and_leases_are_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "MAX_LEASES", 1)
    driver = Driver(RocksTable(tmp_path / "state"))

    def apply(operation: object, max_store_bytes: int, request_id: bytes = b"") -> pb.WriteResult:
        command = Command(0, request_id, operation)
        command.max_store_bytes = max_store_bytes
        return driver.entry(command)[0]

    assert not apply(Set(b"a", b"1"), 0, b"id").done
    first = apply(Set(b"a", b"1"), 9, b"id")
    driver.do(Delete(b"a"))
    assert first.done and apply(Set(b"a", b"1"), 0, b"id") == first
    assert [apply(Lease(name, 9), 0).done for name in (b"x", b"y", b"x")] == [True, False, True]
    assert driver.do(Lease(b"y", 9)).done, "a command without the limit is not limited"
    driver.machine.close()
