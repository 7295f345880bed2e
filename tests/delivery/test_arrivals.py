"""Tests that `find_insertions` reports every task that a log entry inserts into the index of due times.

Each report must include a cursor before the inserted key, so that a scan from that cursor finds the task.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.tasks.life_history import History
from tests.tasks.task_log import opened
from z4sql.delivery.due_queue import find_insertions
from z4sql.tasks.keys import AT_TIME, DUE, SUFFIX_BYTES, TIME_BYTES, split_index_key
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.reader import TaskReader
from z4sql.tasks.record import State

ENTRIES = 80


def due_keys(machine: TaskMachine) -> set[bytes]:
    """Return the keys of the tasks that are due at a wall-clock time or after a delay, as one set.

    These tasks are in two separate indexes. Their times are comparable here because the test never sets the
    clock.
    """
    return {
        DUE + key[1:] for kind in (AT_TIME, DUE) for key in machine.store.keys(kind, bytes([kind[0] + 1]))
    }


@pytest.mark.parametrize("seed", range(12))
def test_due_index_insertion_is_reported_with_preceding_cursor(tmp_path: Path, seed: int) -> None:
    """In a random history, each task that is inserted into the index of due times is reported.

    The reported cursor must come before the task's key, so that a scan from the cursor finds the task. To
    replay one seed, run: pytest tests/delivery/test_arrivals.py -k '[SEED]'
    """
    witness, machine = opened(tmp_path / "witness"), opened(tmp_path / "machine")
    history = History(seed, witness)
    history.grow(ENTRIES)
    reader = TaskReader(machine.store)
    known: set[bytes] = set()
    checked = 0
    for entry in history.log.entries:
        machine.apply([entry])
        found = find_insertions([entry], reader)
        now = due_keys(machine)
        for key in now - known:
            task = reader.task_at(split_index_key(key)[0])
            assert task is not None
            if task.state is State.LEASED:
                continue  # The queue that grants a lease already knows when it expires.
            ns_prefix = key[1 : -SUFFIX_BYTES - TIME_BYTES]
            assert found.found[ns_prefix].cursor + b"\0" <= key[1:], (seed, entry.index, task)
            time = key[-SUFFIX_BYTES - TIME_BYTES : -SUFFIX_BYTES]
            assert time in found.found[ns_prefix].times, (seed, entry.index, task)
            checked += 1
        known = now
    assert checked > ENTRIES / 2
    machine.close()
    witness.close()
