"""Stores the finished steps of a task in its record.

`Extra.STEPS` holds the steps in the order in which they were stored. Each consists of `_HEADER`, its name and
its value. `Extra.LAST_STEP` repeats the name of the last one, so that SQL can read it without decoding them.
"""

import struct
from typing import Final, NamedTuple

from z4sql.proto.fields import MAX_STEP_BYTES, MAX_STEPS, Extra, find_step_excess
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.clock_steps import NEVER_SET, ClockSteps
from z4sql.tasks.formats.record import NONE, Record

_HEADER: Final = struct.Struct("<BHIqq")
"""The lengths of a step's name and value, and its numbers."""
_LENGTHS: Final = struct.Struct(_HEADER.format[:3])
"""The start of `_HEADER`, which has only the two lengths."""


class Step(NamedTuple):
    """A finished step of a task, or a sleep that has started. Only a sleep has `wake_at_us`.

    Times are wall-clock times.
    """

    name: str
    value: str
    attempt: int
    finished_at_us: int
    wake_at_us: int | None


def add_step(record: Record, step: pb.Step, stamp_us: int, wake_at_us: int | None) -> bool:
    """Add a step of the running attempt to a record, and return False if the step must be rejected.

    A repeated step retains its first value. A repeated sleep is rejected, so that `MAX_STEPS` bounds how
    often a task can sleep.
    """
    stored = record.extras.get(Extra.STEPS, b"")
    sizes_bytes = measure_steps(stored)
    name = step.name.encode()
    value = step.value.encode()
    if name in sizes_bytes:
        is_sleep = wake_at_us is not None
        return not is_sleep

    # The first test is cheap but also counts annotations, which have separate limits.
    sizes_bytes[name] = len(name) + len(value)
    is_large = len(sizes_bytes) > MAX_STEPS or sum(sizes_bytes.values()) > MAX_STEP_BYTES
    if is_large and find_step_excess(sizes_bytes):
        return False

    stored_wake_us = NONE if wake_at_us is None else wake_at_us
    header = _HEADER.pack(len(name), len(value), record.attempts, stamp_us, stored_wake_us)
    record.extras[Extra.STEPS] = stored + header + name + value
    record.extras[Extra.LAST_STEP] = name
    return True


def measure_steps(data: bytes) -> dict[bytes, int]:
    """Return the size of each step in a value of `Extra.STEPS`, by name. `read_steps` is much slower."""
    sizes_bytes = {}
    header_bytes = _HEADER.size
    step_at = 0
    while step_at < len(data):
        name_bytes, value_bytes = _LENGTHS.unpack_from(data, step_at)
        name_at = step_at + header_bytes
        value_at = name_at + name_bytes
        sizes_bytes[data[name_at:value_at]] = name_bytes + value_bytes
        step_at = value_at + value_bytes
    return sizes_bytes


def read_steps(record: Record, clock: ClockSteps = NEVER_SET) -> tuple[Step, ...]:
    """Return the steps of a task, oldest first. `clock` converts their times to wall-clock time."""
    data = record.extras.get(Extra.STEPS, b"")
    steps = []
    step_at = 0
    while step_at < len(data):
        name_bytes, value_bytes, attempt, finished_at_us, wake_at_us = _HEADER.unpack_from(data, step_at)
        name_at = step_at + _HEADER.size
        value_at = name_at + name_bytes
        step_at = value_at + value_bytes

        name = data[name_at:value_at].decode()
        value = data[value_at:step_at].decode()
        finished_at_us = clock.to_wall_clock(finished_at_us)
        wake_at_us = None if wake_at_us == NONE else clock.to_wall_clock(wake_at_us)
        steps.append(Step(name, value, attempt, finished_at_us, wake_at_us))
    return tuple(steps)


def remove_steps(record: Record) -> None:
    """Remove all steps from a record."""
    record.extras.pop(Extra.STEPS, None)
    record.extras.pop(Extra.LAST_STEP, None)


def find_wake_us(record: Record) -> int | None:
    """Return the end of the sleep that ended the latest attempt of a task, or None if there was none."""
    steps = read_steps(record)
    if not steps:
        return None

    last = steps[-1]
    is_of_latest_attempt = record.last_attempt_at_us <= last.finished_at_us
    return last.wake_at_us if is_of_latest_attempt else None
