"""Compares the fast paths of `TaskTable` with the index entries that it derives from a task's record."""

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from unittest.mock import patch

import pytest

from tests.tasks.random_log import RandomLog
from tests.tasks.task_log import opened
from z4sql.tasks.formats.keys import AT_TIME, DUE, FINISH, TASK, prefix_end
from z4sql.tasks.formats.record import FLAG_IN_BATCH, Record, SchedulingKey
from z4sql.tasks.transitions.table import TaskTable
from z4sql.versions import NEWEST

_ENTRIES = 250


class DerivingTaskTable(TaskTable):
    """A table that derives the index entries of all tasks, including those of the fast paths.

    Attributes:
        derived: The number of creates, leases and acks whose entries the table has derived.
    """

    derived: Counter[str]

    def _insert_encoded(
        self, task_keys: Sequence[bytes], records: Sequence[bytes], scheduling_keys: Sequence[SchedulingKey]
    ) -> None:
        for task_key, data in zip(task_keys, records, strict=True):
            record = Record(data)
            self._batch.put(TASK + task_key, data)
            if record.flags & FLAG_IN_BATCH:
                self._join_batch(task_key, record)
            self._update_indexes(record, data, old_key=None, new_key=task_key)
            self.derived["create"] += 1

    def put_encoded(
        self, records: Mapping[bytes, bytes], old_index_entries: Sequence[bytes], index: bytes, time: bytes
    ) -> None:
        for task_key, data in records.items():
            old_data = self.find(task_key)
            assert old_data is not None
            old = Record(old_data)

            record = Record(data)
            record.was_state = old.state
            record.was_flags = old.flags
            record.was_at_us = old.index_time_us

            self._batch.put(TASK + task_key, data)
            self._cache([task_key], [data])
            self._search.put_summary(task_key, record)
            # The callers of `put_encoded` have already updated the lanes.
            with patch.object(self, "_update_lanes"):
                self._update_indexes(record, data, old_key=task_key, new_key=task_key)
            self.derived["lease" if index == DUE else "ack"] += 1


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", [1, 2])
def test_bulk_creates_leases_and_acks_write_the_derived_index_entries(tmp_path: Path, seed: int) -> None:
    fast = opened(tmp_path / "fast", offset_us=0)
    with patch("z4sql.tasks.transitions.state.TaskTable", DerivingTaskTable):
        deriving = opened(tmp_path / "deriving", offset_us=0)
    table = deriving.tables.tasks
    assert isinstance(table, DerivingTaskTable)
    table.derived = Counter()

    log = RandomLog(seed, fast, NEWEST)
    for _ in range(_ENTRIES):
        entry, results = log.grow()

        context = f"entry {entry.index}"
        assert deriving.apply([entry]) == [results], context
        for kind in (DUE, AT_TIME, FINISH):
            end = prefix_end(kind)
            assert dict(deriving.store.scan(kind, end)) == dict(fast.store.scan(kind, end)), context
        assert sorted(deriving.tables.effects.index_keys) == sorted(fast.tables.effects.index_keys), context

    assert table.derived.keys() == {"create", "lease", "ack"}
    fast.close()
    deriving.close()
