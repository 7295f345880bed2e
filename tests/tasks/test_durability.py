"""Tests the durability of the task state when its process is killed.

The recovered state must be the result of applying a prefix of the log, and that prefix must include every
entry that was synced to disk.
"""

import random
import subprocess
import sys
from pathlib import Path

import pytest

from raftcore.core.types import Entry
from tests.samples import sampled
from tests.tasks.audit import audit
from tests.tasks.task_log import TaskLog, opened
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.keys import encode_suffix, make_sequence, namespace_prefix
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.formats.record import State
from z4sql.tasks.ordering.due import Due
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange
from z4sql.tasks.transitions.settlement import SettleKind, Settlement

pytestmark = pytest.mark.system

ROOT = Path(__file__).resolve().parents[2]
ENTRIES = 4000


def entries() -> list[Entry]:
    """Build a log in which tasks are created, leased, settled or rescheduled, and finally deleted."""
    log = TaskLog(offset_us=0)
    life = LifecycleCommands(log.builder)
    task_keys: list[bytes] = []
    for number in range(ENTRIES):
        log.wall_us += 1_000_000
        namespace = f"n{number % 7}"
        request_id = f"{number % 50}" if number % 2 else ""
        tasks = [NewTask(namespace, {"n": str(number)}, bytes(1000), request_id=request_id)]
        data = log.builder.create_tasks(tasks).data
        assert data is not None
        commands = [data]
        task_keys.append(
            namespace_prefix(namespace.encode()) + encode_suffix(log.wall_us, make_sequence(number + 1, 0))
        )
        if number >= 30:
            commands += _life(life, log.wall_us, number, task_keys)
        log.add(*commands)
    return log.entries


def _life(life: LifecycleCommands, now_us: int, number: int, task_keys: list[bytes]) -> list[bytes]:
    due_us = now_us - 10_000_000
    take = Due(task_keys[number - 10], due_us, 0, None)
    # The lease was granted ten entries ago, by the second command of its entry.
    kind = (SettleKind.ACK, SettleKind.NACK, SettleKind.DEAD)[number % 3]
    settlement = Settlement(
        task_keys[number - 20], make_sequence(number - 9, 1), kind, now_us + 60_000_000, "no"
    )
    reschedule = TaskChange(task_keys[number - 5], ChangeKind.RESCHEDULE, deliver_at_us=now_us + number)
    return [
        life.lease("worker", now_us + 60_000_000, [take]),
        life.settle([settlement]),
        *([life.change_task(reschedule, f"c{number % 800}")] if number % 4 == 0 else []),
        life.retire([task_keys[number - 30]], []),
    ]


def apply_forever(path: Path) -> None:
    """Apply the log a few entries at a time, and print the applied index after each sync to disk.

    This function runs in a child process, which the test kills.
    """
    machine, log = opened(path, offset_us=0), entries()
    for at in range(machine.applied_index, ENTRIES, 10):
        machine.apply(log[at : at + 10])
        if at % 200 == 0:
            print(machine.sync(), flush=True)


@pytest.mark.parametrize("seed", sampled(range(4), 2))
@pytest.mark.long_after(1)
def test_state_matches_exact_log_prefix_after_kill(tmp_path: Path, seed: int) -> None:
    syncs = random.Random(seed).randint(1, 15)
    command = [sys.executable, __file__, str(tmp_path / "state")]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, cwd=ROOT, env={"PYTHONPATH": str(ROOT)}
    ) as process:
        assert process.stdout is not None
        durable = 0
        for _ in range(syncs):
            durable = int(process.stdout.readline())
        process.kill()
        durable = max([durable, *map(int, process.stdout.read().split())])
    survivor, witness = opened(tmp_path / "state", offset_us=0), opened(tmp_path / "witness", offset_us=0)
    log = entries()
    assert survivor.applied_index >= durable > 0
    witness.apply(log[: survivor.applied_index])
    assert TaskReader(survivor.store).state_hash() == TaskReader(witness.store).state_hash()
    assert survivor.applied_monotonic_us == witness.applied_monotonic_us
    # Replaying the log restores the rest.
    survivor.apply(log[survivor.applied_index :])
    witness.apply(log[witness.applied_index :])
    assert TaskReader(survivor.store).state_hash() == TaskReader(witness.store).state_hash()
    assert audit(survivor.store) == []
    counts = [survivor.counts(f"n{number}") for number in range(7)]
    assert counts == [witness.counts(f"n{number}") for number in range(7)]
    assert all(sum(count[state] for count in counts) for state in (State.SCHEDULED, State.LEASED, State.DONE))
    survivor.close()
    witness.close()


if __name__ == "__main__":
    apply_forever(Path(sys.argv[1]))
