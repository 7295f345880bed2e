"""Tests for `NextDue`, which finds the time at which the next task of a namespace becomes due.

It must never miss a task, and must not scan over the same deleted index entries more than once.
"""

import random
from pathlib import Path

import pytest

from raftcore.storage.kv import Batch, Store
from tests.samples import sampled
from z4sql.server.delivery.queues.next_due import MAX_MARKS, NextDue
from z4sql.tasks.formats.clock_steps import CLOCK_KEY, ClockSteps
from z4sql.tasks.formats.keys import AT_TIME, DUE, encode_suffix, index_key, namespace_prefix, time_bytes
from z4sql.tasks.ordering.due import DueReader, cursor_before

NAME = b"mail"
START_US = 1_700_000_000_000_000
HOUR_US = 3_600_000_000


class Index:
    """The index of due times for one namespace, with at most one task per timestamp.

    Some of the tasks are indexed by wall-clock time and the others by monotonic cluster time. ``offset_us``
    is the difference between the two clocks.
    """

    def __init__(self, path: Path, offset_us: int) -> None:
        self.store = Store.open(path, wal=False)
        self.live: set[int] = set()
        self._offset_us = offset_us
        batch = Batch()
        batch.put(CLOCK_KEY, ClockSteps((0,), (offset_us,)).encode())
        self.store.write(batch)

    def _key(self, time_us: int) -> bytes:
        task_key = namespace_prefix(NAME) + encode_suffix(START_US, 1)
        if time_us % 3:
            return index_key(DUE, task_key, time_us)
        return index_key(AT_TIME, task_key, time_us + self._offset_us)

    def change(self, added: set[int], gone: set[int]) -> None:
        batch = Batch()
        for time_us in gone:
            batch.delete(self._key(time_us))
        for time_us in added:
            batch.put(self._key(time_us), b"")
        self.store.write(batch)
        self.live = (self.live - gone) | added


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", sampled(range(30), 10))
@pytest.mark.long_after(3)
def test_next_due_time_is_never_later_than_first_task(tmp_path: Path, seed: int) -> None:
    """`NextDue` never reports a time later than the earliest task, as tasks are added and removed at random.

    To replay one seed, run: pytest tests/server/delivery/test_next_due.py -k '[SEED]'
    """
    generator = random.Random(seed)
    index = Index(tmp_path / "store", generator.choice([0, -HOUR_US, HOUR_US]))
    span_us = generator.choice([50, 5_000, 300_000_000])
    at_most = generator.choice([3, 40, 3_000])
    next_due = NextDue(DueReader(index.store), NAME)
    now_us = START_US
    for _ in range(120):
        count = generator.randrange(at_most)
        added = {now_us + generator.randrange(-span_us // 10, span_us) for _ in range(count)}
        gone = {time_us for time_us in index.live if generator.random() < generator.choice([0.1, 0.9])}
        index.change(added, gone)
        next_due.note(map(time_bytes, added))
        now_us += generator.randrange(max(span_us // 20, 2))
        index.change(set(), {time_us for time_us in index.live if time_us <= now_us})
        reported_us = next_due.next_us(now_us, cursor_before(NAME, now_us + 1))
        first_us = min(index.live, default=None)
        if first_us is None:
            continue
        assert now_us < reported_us <= first_us
    index.store.close()


class CountingReader(DueReader):
    """A `DueReader` that records the cursor at which each scan starts."""

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.scan_starts: list[bytes] = []

    def find_wake_us(self, level: bytes, after: bytes) -> int | None:
        self.scan_starts.append(after)
        return super().find_wake_us(level, after)


def test_deleted_entries_of_acked_leases_are_scanned_once(tmp_path: Path) -> None:
    index = Index(tmp_path / "store", 0)
    reader = CountingReader(index.store)
    next_due = NextDue(reader, NAME)
    rounds = 2 * MAX_MARKS
    for now_us in range(START_US, START_US + rounds):
        lease = {now_us + 300_000_000}
        index.change(lease, set())
        next_due.note(map(time_bytes, lease))
        index.change(set(), lease)
        next_due.next_us(now_us, cursor_before(NAME, now_us + 1))
    assert reader.scan_starts == sorted(reader.scan_starts)
    assert len(reader.scan_starts) < 8
    index.store.close()
