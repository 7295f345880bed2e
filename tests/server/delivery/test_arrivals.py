"""Tests that the state machine reports every key that a log entry inserts into the due-time indexes.

Each report must include a cursor before the inserted key, so that a scan from that cursor finds the task.
"""

from pathlib import Path

import pytest

from tests.tasks.life_history import History
from tests.tasks.task_log import opened
from z4sql.tasks.formats.keys import AT_TIME, DUE, SUFFIX_BYTES, TIME_BYTES
from z4sql.tasks.machine import TaskMachine

ENTRIES = 80


def due_keys(machine: TaskMachine) -> set[bytes]:
    return {key for kind in (AT_TIME, DUE) for key in machine.store.keys(kind, bytes([kind[0] + 1]))}


@pytest.mark.parametrize("seed", range(12))
def test_due_index_insertion_is_reported_with_preceding_cursor(tmp_path: Path, seed: int) -> None:
    """In a random history, each task that is inserted into the index of due times is reported.

    The reported cursor must come before the task's key, so that a scan from the cursor finds the task. To
    replay one seed, run: pytest tests/server/delivery/test_arrivals.py -k '[SEED]'
    """
    witness, machine = opened(tmp_path / "witness", offset_us=0), opened(tmp_path / "machine", offset_us=0)
    history = History(seed, witness)
    history.grow(ENTRIES)
    known: set[bytes] = set()
    checked = 0
    for entry in history.log.entries:
        machine.apply([entry])
        found = {
            (one.offset_us is None, one.level): one for one in machine.tables.effects.group_insertions(0)
        }
        now = due_keys(machine)
        for key in now - known:
            insertion = found[key.startswith(DUE), key[1 : -SUFFIX_BYTES - TIME_BYTES]]
            assert insertion.cursor + b"\0" <= key[1:], (seed, entry.index, key)
            assert key[-SUFFIX_BYTES - TIME_BYTES : -SUFFIX_BYTES] in insertion.times, (
                seed,
                entry.index,
                key,
            )
            checked += 1
        known = now
    assert checked > ENTRIES / 2
    machine.close()
    witness.close()
