"""Tests that `KvMachine` gives the same results regardless of its storage, batching and crashes."""

import contextlib
import os
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given
from hypothesis import strategies as st

from raftcore.core.codec import encode_group
from raftcore.core.errors import Stalled, StorageError
from raftcore.core.types import Entry, EntryKind, Index, Term
from raftcore.kv._pb import kv_pb2 as pb
from raftcore.kv._pb.kv_pb2 import Item, WriteResult
from raftcore.kv.machine import SWEEP_LIMIT, HistoryBounds, KvMachine
from raftcore.storage.kv import Store
from raftcore.storage.tables import MemoryTable, RocksTable
from tests.raftcore.kv.driver import Batch, Command, Delete, Driver, EndLease, Lease, Set, Sweep
from tests.samples import examples

TABLES = {"memory": MemoryTable, "rocksdb": RocksTable}
BOUNDS = HistoryBounds(requests=3, changes=5, changes_bytes=200)


def CompareAndSet(key, value, expected_value=None, expected_version=None, ttl_ms: int = 0) -> pb.Set:
    expected = {"expected_value": expected_value, "expected_version": expected_version}
    return pb.Set(key=key, value=value, ttl_ms=ttl_ms, **expected)


def result(done: bool, version: int, index: int, **named) -> WriteResult:
    return WriteResult(done=done, version=version, index=index, **named)


@pytest.fixture(params=TABLES)
def table_kind(request):
    return TABLES[request.param]


@pytest.fixture
def driver(table_kind, tmp_path: Path):
    created = Driver(table_kind(tmp_path / "state"), BOUNDS)
    yield created
    created.machine.close()


KEYS = st.sampled_from([b"a", b"ab", b"b", b"\xff", b"\xff\xff"])
VALUES = st.sampled_from([b"", b"1", b"2"])
TTLS = st.sampled_from([0, 0, 1, 5])
NAMES = st.sampled_from([b"l", b"m"])
SETS = st.one_of(st.builds(Set, KEYS, VALUES, TTLS), st.builds(Set, KEYS, VALUES, st.just(0), NAMES))
CONDITIONS = st.builds(
    lambda key, expected: pb.Condition(key=key, **expected),
    KEYS,
    st.one_of(
        st.fixed_dictionaries({"expected_value": VALUES}),
        st.fixed_dictionaries({"expected_version": st.integers(0, 8)}),
    ),
)
OPERATIONS = st.one_of(
    SETS,
    st.builds(Delete, KEYS, st.none() | st.integers(0, 8)),
    st.builds(CompareAndSet, KEYS, VALUES, VALUES, st.none(), TTLS),
    st.builds(CompareAndSet, KEYS, VALUES, st.none(), st.integers(0, 8), TTLS),
    st.builds(
        lambda operations, conditions: Batch(*operations, conditions=conditions),
        st.lists(st.one_of(SETS, st.builds(Delete, KEYS)), min_size=1, max_size=4),
        st.lists(CONDITIONS, max_size=2),
    ),
    st.builds(Lease, NAMES, st.integers(1, 5)),
    st.builds(EndLease, NAMES),
    st.builds(Sweep, st.integers(1, 2)),
)
COMMANDS = st.builds(
    Command, st.integers(0, 12_000), st.sampled_from([b"", b"", b"r", b"s", b"t"]), OPERATIONS
)
LOGS = st.lists(st.lists(COMMANDS, max_size=4), max_size=12)


class Model:
    """A simple in-memory model of the key-value commands, which the real state machine is compared with.

    The only limit that the model enforces is on the number of remembered request IDs.
    """

    def __init__(self) -> None:
        self.clock = self.version = self.index = self.leases_started = 0
        self.keys: dict[bytes, Item] = {}
        self.leases: dict[bytes, tuple[int, int]] = {}
        self.ended: list[int] = []
        self.remembered: list[tuple[bytes, object, WriteResult]] = []

    def sorted_items(self) -> list[Item]:
        return [self.keys[key] for key in sorted(self.keys)]

    def command(self, command: Command) -> WriteResult:
        self.clock = max(self.clock, command.stamp_us)
        operation = getattr(command, command.WhichOneof("operation"))
        known = {request_id: rest for request_id, *rest in self.remembered}.get(command.request_id)
        if known is not None:
            return known[1] if known[0] == operation else result(False, 0, self.index, reused=True)
        operation_result = self.operate(operation)
        if command.request_id:
            self.remembered = [*self.remembered, (command.request_id, operation, operation_result)][
                -BOUNDS.requests :
            ]
        return operation_result

    def operate(self, operation) -> WriteResult:
        match operation:
            case pb.Sweep():
                self.sweep(operation.limit)
                return result(True, 0, self.index)
            case pb.Lease():
                number, _ = self.leases.get(operation.name, (self.leases_started + 1, 0))
                self.leases_started = max(self.leases_started, number)
                self.leases[operation.name] = number, self.clock + operation.ttl_ms * 1000
                return result(True, number, self.index)
            case pb.EndLease():
                existed = operation.name in self.leases
                self.end(operation.name)
                self.remove_ended(SWEEP_LIMIT)
                return result(existed, 0, self.index)
            case pb.Batch():
                return self.batch(operation)
        if (version := self.differs(operation)) is not None:
            return result(False, version, self.index)
        if isinstance(operation, pb.Delete):
            return result(self.remove(operation.key), 0, self.index)
        if operation.lease and operation.lease not in self.leases:
            return result(False, 0, self.index, missing_lease=operation.lease)
        return result(True, self.put(operation), self.index)

    def batch(self, batch: pb.Batch) -> WriteResult:
        for number, condition in enumerate(batch.conditions, 1):
            if (version := self.differs(condition)) is not None:
                return result(False, version, self.index, failed_condition=number)
        for operation in batch.operations:
            if operation.set.lease and operation.set.lease not in self.leases:
                return result(False, 0, self.index, missing_lease=operation.set.lease)
        for operation in batch.operations:
            if operation.HasField("set"):
                self.put(operation.set)
            else:
                self.remove(operation.delete.key)
        return result(True, self.version, self.index)

    def differs(self, wanted) -> int | None:
        """Return the key's current version if the condition in ``wanted`` fails, or None if it holds."""
        item = self.keys.get(wanted.key)
        version = 0 if item is None else item.version
        fits = True
        if wanted.HasField("expected_value"):
            fits = item is not None and item.value == wanted.expected_value
        if wanted.HasField("expected_version"):
            fits = version == wanted.expected_version
        return None if fits else version

    def put(self, wanted: pb.Set) -> int:
        self.version += 1
        item = Item(key=wanted.key, value=wanted.value, version=self.version, lease=wanted.lease)
        if wanted.ttl_ms:
            item.ttl_ms = wanted.ttl_ms
            item.expiry_us = self.clock + wanted.ttl_ms * 1000
        if wanted.lease:
            item.lease_number = self.leases[wanted.lease][0]
        self.keys[wanted.key] = item
        return self.version

    def remove(self, key: bytes) -> bool:
        existed = self.keys.pop(key, None) is not None
        self.version += existed
        return existed

    def sweep(self, limit: int) -> None:
        over = sorted(
            (item.expiry_us, key) for key, item in self.keys.items() if 0 < item.expiry_us <= self.clock
        )[:limit]
        for _, key in over:
            self.remove(key)
        ended = sorted((expiry, name) for name, (_, expiry) in self.leases.items() if expiry <= self.clock)
        for _, name in ended[:limit]:
            self.end(name)
        self.remove_ended(limit - len(over))

    def end(self, name: bytes) -> None:
        if name in self.leases:
            self.ended.append(self.leases.pop(name)[0])

    def remove_ended(self, limit: int) -> None:
        over = sorted(
            (item.lease_number, key) for key, item in self.keys.items() if item.lease_number in self.ended
        )
        for _, key in over[:limit]:
            self.remove(key)


@examples(30, HealthCheck.function_scoped_fixture)
@given(log=LOGS, data=st.data())
def test_machine_matches_the_model_for_every_table_and_log_batching(log, data, tmp_path_factory) -> None:
    model = Model()
    entries, expected = [], []
    for commands in log:
        model.index += 1
        entries.append(
            Entry(
                Term(1),
                Index(model.index),
                EntryKind.COMMANDS if commands else EntryKind.NOOP,
                encode_group([each.SerializeToString() for each in commands]) if commands else b"",
            )
        )
        expected.append([model.command(command) for command in commands])
    rows = []
    for kind in TABLES.values():
        directory = tmp_path_factory.mktemp("kv") / "state"
        machine = KvMachine(kind(directory), BOUNDS)
        at = machine.open()
        while at < len(entries):
            size = data.draw(st.integers(1, len(entries) - at), label="slice")
            responses = machine.apply(entries[at : at + size])
            assert [[WriteResult.FromString(each) for each in some] for some in responses] == expected[
                at : at + size
            ]
            at += size
            if data.draw(st.booleans(), label="restart"):
                durable = machine.sync()
                assert not any(expected[durable:at]), "entries with commands are durable"
                machine.close()
                machine = KvMachine(kind(directory), BOUNDS)
                at = machine.open()
                assert at == durable
        assert list(machine.scan(b"", 100).items) == model.sorted_items()
        assert machine.size_bytes == sum(len(each.key) + len(each.value) for each in model.keys.values())
        for key in (b"a", b"ab", b"b", b"\xff", b"\xff\xff"):
            assert machine.get(key) == model.keys.get(key)
            prefixed = [item for item in model.sorted_items() if item.key.startswith(key)]
            assert list(machine.scan(key, 100).items) == prefixed
        # Exclude the position row, which is saved with the last command and so depends on the batching.
        rows.append([row for row in machine.table.scan(b"", b"\xff") if row[0] != b"p"])
        machine.close()
    assert rows[0] == rows[1]


def test_expired_keys_remain_until_a_bounded_sweep_removes_them(driver: Driver) -> None:
    machine = driver.machine
    for number in range(3):
        driver.do(Set(b"k%d" % number, b"v", ttl_ms=1 + number), stamp_us=1_000)
    assert [machine.is_due(clock_us) for clock_us in (1_999, 2_000)] == [False, True]
    driver.do(Sweep(1), stamp_us=4_000)
    assert [item.key for item in machine.scan(b"", 10).items] == [b"k1", b"k2"]
    assert driver.do(CompareAndSet(b"k2", b"new", expected_value=b"v")).done
    driver.do(Sweep(10))
    assert not machine.is_due(10**9)
    assert [item.key for item in machine.scan(b"", 10).items] == [b"k2"]


def test_lease_keys_survive_renewal_and_are_removed_when_the_lease_ends(driver: Driver) -> None:
    machine = driver.machine
    assert driver.do(Set(b"a", b"v", lease=b"mine")) == result(False, 0, 1, missing_lease=b"mine")
    number = driver.do(Lease(b"mine", 10), stamp_us=0).version
    for key in (b"a", b"b", b"c", b"d"):
        driver.do(Set(key, b"v", lease=b"mine"))
    driver.do(Set(b"d", b"of its own"))
    assert driver.do(Lease(b"mine", 10), stamp_us=9_000).version == number
    driver.do(Sweep(10), stamp_us=18_999)
    assert len(machine.scan(b"", 10).items) == 4
    driver.do(Sweep(2), stamp_us=19_000)
    assert [item.key for item in machine.scan(b"", 10).items] == [b"c", b"d"]
    # A new lease with the same name does not inherit the old lease's keys.
    assert driver.do(Lease(b"mine", 10)).version != number
    driver.do(Set(b"e", b"v", lease=b"mine"))
    driver.do(Sweep(10))
    assert [item.key for item in machine.scan(b"", 10).items] == [b"d", b"e"]
    assert driver.do(EndLease(b"mine")).done
    assert [item.key for item in machine.scan(b"", 10).items] == [b"d"]
    assert not driver.do(EndLease(b"mine")).done
    assert not machine.is_due(10**9)


def test_batch_is_atomic(driver: Driver) -> None:
    driver.do(Set(b"a", b"1"))
    off = pb.Condition(key=b"a", expected_version=7)
    fits = pb.Condition(key=b"a", expected_value=b"1")
    rejected = driver.do(Batch(Set(b"b", b"2"), conditions=(fits, off)))
    assert rejected == result(False, 1, 2, failed_condition=2)
    rejected = driver.do(Batch(Set(b"b", b"2"), Set(b"c", b"3", lease=b"none")))
    assert rejected == result(False, 0, 3, missing_lease=b"none")
    assert [item.key for item in driver.machine.scan(b"", 10).items] == [b"a"]
    assert driver.do(Batch(Set(b"b", b"2"), Delete(b"a"), conditions=(fits,))) == result(True, 3, 4)
    assert [item.key for item in driver.machine.scan(b"", 10).items] == [b"b"]
    assert [change.kind for change in driver.machine.changes(4, 10).changes] == ["set", "delete"]


def test_size_is_computed_when_opening_a_state_of_the_previous_release(tmp_path: Path) -> None:
    driver = Driver(RocksTable(tmp_path / "state"))
    driver.do(Set(b"key", b"value"))
    at = pb.Position.FromString(driver.machine.table.get(b"p"))
    at.ClearField("items_bytes")
    driver.machine.table.put(b"p", at.SerializeToString())
    driver.machine.table.commit()
    driver.machine.sync()
    driver.machine.close()
    driver.machine.open()
    assert driver.machine.size_bytes == len(b"keyvalue")
    driver.machine.close()


def test_state_is_blank_until_a_command_is_applied_even_after_a_checkpoint(tmp_path: Path) -> None:
    machine = KvMachine(RocksTable(tmp_path / "state"))
    machine.open()
    machine.apply([Entry(Term(1), Index(1), EntryKind.NOOP, b"")])
    machine.checkpoint(tmp_path / "copy")
    assert machine.is_blank
    command = Command(0, b"", Set(b"a", b"1")).SerializeToString()
    machine.apply([Entry(Term(1), Index(2), EntryKind.COMMANDS, encode_group([command]))])
    assert not machine.is_blank
    machine.close()


def test_repeated_request_is_deduplicated_until_evicted(driver: Driver) -> None:
    first = driver.do(Set(b"k", b"v"), request_id=b"mine")
    for number in range(2):
        driver.do(Set(b"k", b"%d" % number), request_id=b"other%d" % number)
    assert driver.do(Set(b"k", b"v"), request_id=b"mine", stamp_us=9) == first
    assert driver.do(Set(b"k", b"w"), request_id=b"mine") == result(False, 0, 5, reused=True)
    assert driver.machine.get(b"k").value == b"1"
    driver.do(Delete(b"k"), request_id=b"other2")
    assert driver.do(Set(b"k", b"v"), request_id=b"mine").version > first.version


@pytest.mark.parametrize(("first_is_scoped", "retry_is_scoped"), [(False, True), (True, False), (True, True)])
@pytest.mark.parametrize(
    "build",
    [
        lambda key: Set(key, b"v"),
        Delete,
        EndLease,
        lambda key: Batch(Set(b"shared", b"v"), Delete(key)),
        lambda key: Batch(Set(b"shared", b"v"), conditions=[pb.Condition(key=key, expected_version=0)]),
    ],
)
def test_scoped_request_id_is_applied_once_and_does_not_affect_other_keys(
    build, first_is_scoped: bool, retry_is_scoped: bool, tmp_path: Path
) -> None:
    """A request ID that is scoped to its key deduplicates retries, and can be reused for another key.

    A retry is recognized even if only one of the two attempts is marked as scoped. That can happen during an
    upgrade, when the attempts pass through peers of different releases.
    """
    driver = Driver(MemoryTable(tmp_path / "state"), BOUNDS)

    def send(key: bytes, *, is_scoped: bool) -> WriteResult:
        command = Command(0, b"nightly", build(key))
        command.scope_request_id = is_scoped
        return driver.entry(command)[0]

    first = send(b"a", is_scoped=first_is_scoped)
    other = send(b"b", is_scoped=True)
    assert not other.reused and other.index > first.index
    assert send(b"a", is_scoped=retry_is_scoped) == first
    assert send(b"b", is_scoped=True) == other
    driver.machine.close()


def test_versions_are_unique_within_one_entry(driver: Driver) -> None:
    one, two, late = driver.entry(
        Command(0, b"", Set(b"k", b"1")),
        Command(0, b"", Set(b"k", b"2")),
        Command(0, b"", CompareAndSet(b"k", b"3", expected_version=1)),
    )
    assert (one.version, two.version, late.done) == (1, 2, False)


def test_changes_are_returned_in_whole_entries_until_evicted(driver: Driver) -> None:
    driver.entry(*[Command(0, b"", Set(b"k%d" % number, b"v")) for number in range(3)])
    driver.do(Delete(b"k0"))
    driver.do(Sweep(1))
    found = driver.machine.changes(1, 1)
    assert (found.index, [change.key for change in found.changes]) == (1, [b"k0", b"k1", b"k2"])
    found = driver.machine.changes(2, 10)
    assert (found.index, [change.kind for change in found.changes]) == (3, ["delete"])
    assert driver.machine.changes(9, 10).index == 8
    for _ in range(3):
        driver.do(Set(b"k", b"v"))
    assert driver.machine.changes(1, 10) is None
    assert driver.machine.first_index == 2
    assert len(driver.machine.changes(2, 10).changes) == 4


def test_change_history_is_bounded_in_bytes_but_keeps_the_newest(driver: Driver) -> None:
    for _ in range(3):
        driver.do(Set(b"k", b"x" * 300))
    assert driver.machine.first_index == 3
    assert len(driver.machine.changes(3, 10).changes) == 1


def test_scan_resumes_after_the_last_returned_key(driver: Driver) -> None:
    keys = [b"p", b"p\0", b"pa", b"p\xff"]
    for key in [*keys, b"o", b"q"]:
        driver.do(Set(key, b"v"))
    found, after = [], b""
    while True:
        items = driver.machine.scan(b"p", 1, after)
        found += [item.key for item in items.items]
        if not items.more:
            break
        after = found[-1]
    assert found == keys


def test_scan_and_change_responses_are_paginated_by_size(table_kind, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("raftcore.kv.machine.MAX_RESPONSE_BYTES", 250)
    driver = Driver(table_kind(tmp_path / "state"))
    for number in range(5):
        driver.do(Set(b"%d" % number, b"x" * 100))
    items = driver.machine.scan(b"", 100)
    assert ([item.key for item in items.items], items.more) == ([b"0", b"1", b"2"], True)
    items = driver.machine.scan(b"", 100, items.items[-1].key)
    assert ([item.key for item in items.items], items.more) == ([b"3", b"4"], False)
    assert [driver.machine.changes(index, 100).index for index in (1, 4)] == [3, 5]
    driver.machine.close()


@pytest.mark.parametrize("other_kind", TABLES.values(), ids=TABLES)
def test_checkpoint_installs_into_either_table_type(driver: Driver, other_kind, tmp_path: Path) -> None:
    driver.do(Set(b"k", b"v", ttl_ms=9), stamp_us=1, request_id=b"mine")
    driver.machine.sync()
    assert driver.machine.checkpoint(tmp_path / "copy") == 1
    newcomer = Driver(other_kind(tmp_path / "newcomer"), BOUNDS)
    newcomer.do(Set(b"other", b"v"))
    assert newcomer.machine.install(tmp_path / "copy") == 1
    newcomer.machine.close()
    assert newcomer.machine.open() == 1
    assert list(newcomer.machine.table.scan(b"", b"\xff")) == list(driver.machine.table.scan(b"", b"\xff"))
    assert newcomer.do(Set(b"k", b"v", ttl_ms=9), request_id=b"mine") == result(True, 1, 1)
    newcomer.machine.close()


@pytest.mark.parametrize("step", range(4))
@pytest.mark.parametrize("other_kind", TABLES.values(), ids=TABLES)
def test_crash_during_install_leaves_the_old_or_the_new_state(
    driver: Driver, other_kind, step: int, tmp_path: Path, monkeypatch
) -> None:
    """A crash during a snapshot installation leaves either the complete old state or the new one.

    The test crashes before each file rename in turn. If the old state remains, the snapshot's files must
    remain too.
    """
    driver.do(Set(b"new", b"v"))
    driver.do(Set(b"new", b"v"))
    driver.machine.sync()
    driver.machine.checkpoint(tmp_path / "copy")
    behind = Driver(other_kind(tmp_path / "behind"), BOUNDS)
    behind.do(Set(b"old", b"v"))
    behind.machine.sync()
    renames = 0

    def crashing(rename):
        def rename_or_crash(source: Path, target: Path) -> None:
            nonlocal renames
            renames += 1
            if renames > step:
                raise KeyboardInterrupt
            rename(source, target)

        return rename_or_crash

    with monkeypatch.context() as patched:
        patched.setattr(os, "rename", crashing(os.rename))
        with contextlib.suppress(KeyboardInterrupt):
            behind.machine.install(tmp_path / "copy")
        behind.machine.table.close()
    found = Driver(other_kind(tmp_path / "behind"), BOUNDS)
    if found.machine.applied == 1:
        assert found.machine.get(b"old") is not None
        assert found.machine.install(tmp_path / "copy") == 2
    assert found.machine.applied == 2
    assert [item.key for item in found.machine.scan(b"", 9).items] == [b"new"]
    found.machine.close()


def test_stalled_write_has_no_effect_and_can_be_retried(tmp_path: Path, monkeypatch) -> None:
    driver = Driver(RocksTable(tmp_path / "state"), BOUNDS)
    driver.do(Set(b"k", b"1"), stamp_us=5)

    def stall(*_) -> None:
        raise Stalled("not now")

    with monkeypatch.context() as patched:
        patched.setattr(Store, "write", stall)
        with pytest.raises(Stalled):
            driver.do(Set(b"k", b"2"), stamp_us=9)
    assert (driver.machine.applied, driver.machine.clock_us) == (1, 5)
    assert driver.machine.get(b"k").value == b"1"
    assert driver.do(Set(b"k", b"2"), stamp_us=9) == result(True, 2, 2)
    driver.machine.close()


def test_corrupt_state_fails_to_open(tmp_path: Path) -> None:
    driver = Driver(MemoryTable(tmp_path))
    driver.do(Set(b"k", b"v" * 100))
    driver.machine.sync()
    driver.machine.close()
    (file,) = tmp_path.rglob("*.sst")
    data = file.read_bytes()
    file.write_bytes(data[:50] + bytes((data[50] ^ 1,)) + data[51:])
    with pytest.raises(StorageError):
        MemoryTable(tmp_path).open()


def _bound_reads(driver: Driver) -> None:
    driver.entry(pb.Command(bound_reads=True, lease=Lease(b"l", 5)))


@pytest.mark.parametrize("ending", ["ttl", "lease expiry", "end_lease"])
def test_large_keys_expire_in_bounded_steps(driver: Driver, monkeypatch, ending: str) -> None:
    monkeypatch.setattr("raftcore.kv.machine.MAX_READ_BYTES", 250)
    _bound_reads(driver)
    for number in range(9):
        lifetime = {"ttl_ms": 5} if ending == "ttl" else {"lease": b"l"}
        driver.do(Set(b"%d" % number, bytes(99), **lifetime))
    driver.do(EndLease(b"l") if ending == "end_lease" else Sweep(SWEEP_LIMIT), 10_000)
    sizes = [driver.machine.size_bytes]
    while driver.machine.is_due(10_000) and len(sizes) < 9:
        driver.do(Sweep(SWEEP_LIMIT), 10_000)
        sizes.append(driver.machine.size_bytes)
    assert sizes[:3] == [600, 300, 0]
    assert not driver.machine.is_due(10_000)


def test_batch_is_rejected_when_its_keys_hold_too_much_data(driver: Driver, monkeypatch) -> None:
    monkeypatch.setattr("raftcore.kv.machine.MAX_READ_BYTES", 200)
    sets = Batch(*(Set(key, bytes(99)) for key in (b"a", b"b", b"c")))
    assert driver.do(sets).done
    assert driver.do(sets).done, "the previous release applies this, so the limit needs the flag"
    _bound_reads(driver)
    compare = pb.Condition(key=b"c", expected_value=bytes(99))
    for batch in (sets, Batch(Delete(b"a"), Delete(b"b"), conditions=[compare])):
        rejected = driver.do(batch)
        assert (rejected.done, rejected.too_large, driver.machine.size_bytes) == (False, True, 300)
    assert driver.do(Batch(Delete(b"a"), Set(b"a", b""), Delete(b"a"), conditions=[compare] * 9)).done
    assert driver.machine.size_bytes == 200


def test_large_value_evicts_small_changes_gradually(tmp_path: Path) -> None:
    driver = Driver(MemoryTable(tmp_path), HistoryBounds(changes_bytes=10_000))
    _bound_reads(driver)
    for _ in range(300):
        driver.do(Set(b"small", b""))
    before = driver.machine.first_index
    large = driver.do(Set(b"large", bytes(10_000)))
    assert 0 < driver.machine.first_index - before < 10
    for _ in range(200):
        driver.do(Set(b"small", b""))
    assert driver.machine.first_index > large.index
    driver.machine.close()
