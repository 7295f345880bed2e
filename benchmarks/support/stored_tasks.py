"""Writes many tasks directly into the state of a stopped peer, which is much cheaper than creating them."""

import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import numpy as np

from raftcore import Batch, Entry, EntryKind, Index, Stalled, Term
from raftcore.core.codec import encode_group
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.builder import CommandBuilder
from z4sql.tasks.formats.keys import APPLIED_KEY, BIAS, TIME_BYTES
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.formats.record import HEADER_BYTES, Header
from z4sql.tasks.machine import TaskMachine

_STALLED_PAUSE_S = 0.1


@contextmanager
def edit_state(state: Path) -> Iterator[TaskMachine]:
    """Open the state directory of a stopped peer's task shard for `apply_command`.

    The commands bypass the Raft log, so the peer must be the only member of its cluster.
    """
    with closing(TaskMachine(state)) as machine:
        machine.open()
        position = machine.store.get(APPLIED_KEY)
        assert position is not None
        yield machine
        # The peer continues at its old applied index, where its log ends.
        rewind = Batch()
        rewind.put(APPLIED_KEY, position)
        machine.store.write(rewind)
        machine.sync()


def apply_command(machine: TaskMachine, command: bytes) -> bytes:
    """Apply `command` as the next entry, and return its result."""
    data = encode_group([command])
    entry = Entry(Term(machine.applied_term), Index(machine.applied_index + 1), EntryKind.COMMANDS, data)
    while True:
        try:
            return machine.apply([entry])[0][0]
        except Stalled:
            time.sleep(_STALLED_PAUSE_S)


def store_tasks(state: Path, batch: Sequence[NewTask], repeats: int, period_us: int) -> None:
    """Add `batch` to a state `repeats` times. Each repetition is due `period_us` after the previous one."""
    with edit_state(state) as machine:
        builder = CommandBuilder(
            lambda: machine.applied_monotonic_us, lambda: 0, lambda: machine.cluster_version
        )
        command = pb.Command.FromString(builder.create_tasks(batch).data or b"")
        for _ in range(repeats):
            apply_command(machine, command.SerializeToString())
            _postpone(command.create_tasks, period_us)


def _postpone(create: pb.CreateTasks, delay_us: int) -> None:
    """Shift the due time in the key and in the record of each task by `delay_us`."""
    keys, records = list(create.task_keys), list(create.records)
    times = np.frombuffer(b"".join([key[-TIME_BYTES:] for key in keys]), ">u8") + np.uint64(delay_us)
    headers = np.frombuffer(b"".join([record[:HEADER_BYTES] for record in records]), Header).copy()
    headers["next_attempt_at_us"] = times - np.uint64(BIAS)
    new_times = times.astype(">u8").view(f"V{TIME_BYTES}").tolist()
    new_headers = headers.view(f"V{HEADER_BYTES}").tolist()
    create.task_keys[:] = [key[:-TIME_BYTES] + new for key, new in zip(keys, new_times, strict=True)]
    create.records[:] = [new + old[HEADER_BYTES:] for old, new in zip(records, new_headers, strict=True)]
