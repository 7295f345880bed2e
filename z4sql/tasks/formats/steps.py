"""Stores the finished steps of a task in its record.

`Extra.STEPS` holds the steps in the order in which they were stored. Each consists of `_HEADER`, its name and
its value. `Extra.LAST_STEP` repeats the name of the last one, so that SQL can read it without decoding them.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from z4sql.proto.fields import MAX_STEP_BYTES, MAX_STEPS, Extra, find_step_excess
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.clock_steps import NEVER_SET, ClockSteps
from z4sql.tasks.formats.record import NONE, Record

_HEADER: Final = struct.Struct("<BHIqq")
"""The lengths of a step's name and value, and its numbers."""
_LENGTHS: Final = struct.Struct(_HEADER.format[:3])


class Step(NamedTuple):
    """A finished step of a task, or a sleep that has started. Only a sleep has `wake_at_us`."""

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
    sizes_bytes, name, value = measure_steps(stored), step.name.encode(), step.value.encode()
    if name in sizes_bytes:
        return wake_at_us is None
    sizes_bytes[name] = len(name) + len(value)
    is_large = len(sizes_bytes) > MAX_STEPS or sum(sizes_bytes.values()) > MAX_STEP_BYTES
    if is_large and find_step_excess(sizes_bytes):
        return False
    times_us = stamp_us, NONE if wake_at_us is None else wake_at_us
    header = _HEADER.pack(len(name), len(value), record.attempts, *times_us)
    record.extras[Extra.STEPS], record.extras[Extra.LAST_STEP] = stored + header + name + value, name
    return True


def measure_steps(data: bytes) -> dict[bytes, int]:
    """Return the size of each step in a value of `Extra.STEPS`, by name. `read_steps` is much slower."""
    sizes_bytes, at, header_bytes = {}, 0, _HEADER.size
    while at < len(data):
        name_bytes, value_bytes = _LENGTHS.unpack_from(data, at)
        at += header_bytes + name_bytes
        sizes_bytes[data[at - name_bytes : at]] = name_bytes + value_bytes
        at += value_bytes
    return sizes_bytes


def read_steps(record: Record, clock: ClockSteps = NEVER_SET) -> tuple[Step, ...]:
    """Return the steps of a task, oldest first. `clock` converts their times to wall-clock time."""
    data, steps, at = record.extras.get(Extra.STEPS, b""), [], 0
    while at < len(data):
        name_bytes, value_bytes, attempt, at_us, wake_at_us = _HEADER.unpack_from(data, at)
        at += _HEADER.size
        name, value = data[at : (at := at + name_bytes)], data[at : (at := at + value_bytes)]
        wake_at_us = None if wake_at_us == NONE else clock.to_wall_clock(wake_at_us)
        steps.append(Step(name.decode(), value.decode(), attempt, clock.to_wall_clock(at_us), wake_at_us))
    return tuple(steps)


def remove_steps(record: Record) -> None:
    """Remove all steps from a record."""
    record.extras.pop(Extra.STEPS, None)
    record.extras.pop(Extra.LAST_STEP, None)


def find_wake_us(record: Record) -> int | None:
    """Return the end of the sleep that ended the latest attempt of a task, or None if there was none."""
    for step in read_steps(record)[-1:]:
        if record.last_attempt_at_us <= step.finished_at_us:
            return step.wake_at_us
    return None
