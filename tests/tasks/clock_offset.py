"""Starts a state machine with two clocks that differ by days, so that a test fails if code confuses them.

In production, the offset between wall-clock time and monotonic cluster time is 0 until a system clock is set.
A test passes ``offset_us=0`` to a fixture if it covers the fast paths of that case, or compares stored bytes.
"""

from raftcore import Batch
from z4sql.tasks.formats.clock_steps import CLOCK_KEY, NEVER_SET
from z4sql.tasks.machine import TaskMachine

OFFSET_US = 3 * 86_400_000_000 + 19_031_000_007
"""The default wall-clock time minus the monotonic cluster time, in microseconds.

The wall clock is ahead, so a task is early if its delay is measured on the wall clock. The offset is not a
whole number of any larger unit, so rounding on the wrong clock also gives a different result.
"""


def set_initial_offset(machine: TaskMachine, offset_us: int) -> None:
    """Give a new state the clock offset ``offset_us``. A state that has applied entries keeps its offset.

    The offset is written directly to the store, so that it does not shift the log indexes of a test.
    """
    if offset_us == 0 or machine.applied_index > 0:
        return

    batch = Batch()
    batch.put(CLOCK_KEY, NEVER_SET.with_step(1, offset_us).encode())
    machine.store.write(batch)
    machine._reload()
