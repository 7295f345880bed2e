"""Tests that every insertion into the due index is reported, with a cursor that precedes it."""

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
    """Return the keys of both due indexes as one set. This is valid because the clock never steps."""
    return {
        DUE + key[1:] for kind in (AT_TIME, DUE) for key in machine.store.keys(kind, bytes([kind[0] + 1]))
    }


@pytest.mark.parametrize("seed", range(12))
def test_due_index_insertion_is_reported_with_preceding_cursor(tmp_path: Path, seed: int) -> None:
    """To replay one seed, run: pytest tests/delivery/test_arrivals.py -k '[SEED]'"""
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
