"""Tests that the in-memory and RocksDB tables behave alike across commits, reopens and stalls."""

import random
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftcore.core.errors import Stalled
from raftcore.storage.kv import Store
from raftcore.storage.tables import MemoryTable, RocksTable

KINDS = {"memory": MemoryTable, "rocksdb": RocksTable}
KEYS = st.sampled_from([b"a", b"a\0", b"ab", b"b", b"\xfe"])
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("put"), KEYS, st.binary(max_size=3)),
        st.tuples(st.just("delete"), KEYS),
        st.tuples(st.just("commit")),
        st.tuples(st.just("sync")),
        st.tuples(st.just("reopen")),
    ),
    max_size=20,
)
WHOLE = (b"", b"\xff")


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
@settings(max_examples=20, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(steps=STEPS)
def test_table_behaves_like_a_sorted_map(kind: type[RocksTable], steps, tmp_path_factory) -> None:
    directory = tmp_path_factory.mktemp("table") / "state"
    table, rows = kind(directory), {}
    table.open()
    for step in steps:
        match step:
            case ("put", key, value):
                table.put(key, value)
                rows[key] = value
            case ("delete", key):
                table.delete(key)
                rows.pop(key, None)
            case ("commit",):
                table.commit()
            case ("sync",):
                table.commit()
                table.sync()
            case ("reopen",):
                table.commit()
                table.sync()
                table.close()
                table = kind(directory)
                table.open()
        assert list(table.scan(*WHOLE)) == sorted(rows.items())
        assert list(table.scan(b"a\0", b"b")) == [
            row for row in sorted(rows.items()) if b"a\0" <= row[0] < b"b"
        ]
        assert all(table.get(key) == rows.get(key) for key in (b"a", b"a\0", b"ab", b"b", b"\xfe"))
    table.close()


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
@pytest.mark.parametrize("other", KINDS.values(), ids=KINDS)
def test_checkpoint_is_portable_between_table_types(
    kind: type[RocksTable], other: type[RocksTable], tmp_path: Path
) -> None:
    source, target = kind(tmp_path / "source"), other(tmp_path / "target")
    for table, key in ((source, b"new"), (target, b"old")):
        table.open()
        table.put(key, b"1")
        table.commit()
        table.sync()
    source.checkpoint(tmp_path / "copy")
    target.put(b"never committed", b"1")
    target.install(tmp_path / "copy")
    assert list(target.scan(*WHOLE)) == [(b"new", b"1")]
    target.close()
    target.open()
    assert list(target.scan(*WHOLE)) == [(b"new", b"1")]
    source.close()
    target.close()


def reject(*_: object) -> None:
    raise Stalled("not now")


def test_rocks_table_discards_a_stalled_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    table = RocksTable(tmp_path)
    table.open()
    table.put(b"k", b"1")
    with monkeypatch.context() as patched:
        patched.setattr(Store, "write", reject)
        with pytest.raises(Stalled):
            table.commit()
    assert table.get(b"k") is None
    table.close()


def test_memory_table_keeps_rows_after_a_stalled_sync_and_persists_them_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = MemoryTable(tmp_path)
    table.open()
    table.put(b"k", b"1")
    table.commit()
    with monkeypatch.context() as patched:
        patched.setattr(Store, "write", reject)
        with pytest.raises(Stalled):
            table.sync()
    assert table.get(b"k") == b"1"
    table.sync()
    table.close()
    table.open()
    assert table.get(b"k") == b"1"
    table.close()


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
def test_space_of_deleted_rows_is_reclaimed(kind: type[RocksTable], tmp_path: Path) -> None:
    table = kind(tmp_path / "state")
    table.open()
    table.resume_writes()
    assert not table.reclaim()

    def commit() -> int:
        table.commit()
        table.sync()
        return sum(path.stat().st_size for path in tmp_path.rglob("*.sst"))

    keys = [b"%d" % number for number in range(100)]
    for key in keys:
        table.put(key, random.randbytes(10_000))
    full = commit()
    for key in keys[1:]:
        table.delete(key)
    assert commit() >= full
    table.resume_writes()
    assert table.reclaim()
    assert commit() < full / 10
    assert [key for key, _ in table.scan(*WHOLE)] == keys[:1]
    table.close()
