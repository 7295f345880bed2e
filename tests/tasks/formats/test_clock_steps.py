"""Tests that setting the wall clock shifts the reported times of future events, but not of past events."""

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.tasks.task_log import START_US, TaskLog, opened
from z4sql.tasks.formats.clock_steps import MAX_STEPS, ClockSteps
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.formats.record import NONE
from z4sql.tasks.reading.reader import TaskReader

HOUR_US = 3_600_000_000
TIMESTAMPS = st.integers(-(1 << 60), 1 << 60)


@given(
    st.lists(st.tuples(TIMESTAMPS, TIMESTAMPS), max_size=5), st.lists(TIMESTAMPS | st.just(NONE), min_size=1)
)
def test_vectorized_time_conversion_matches_scalar_conversion(
    steps: list[tuple[int, int]], timestamps: list[int]
) -> None:
    clock = ClockSteps()
    for monotonic_us, offset_us in sorted(steps):
        clock = clock.with_step(monotonic_us, offset_us)
    assert clock.to_wall_clock_array(np.array(timestamps, np.int64)).tolist() == [
        clock.to_wall_clock(item) for item in timestamps
    ]


def test_steps_are_bounded() -> None:
    clock = ClockSteps()
    for monotonic_us in range(MAX_STEPS + 10):
        clock = clock.with_step(monotonic_us, monotonic_us)
    assert len(clock.encode()) == 16 * MAX_STEPS
    assert clock.to_wall_clock(MAX_STEPS + 10) == 2 * MAX_STEPS + 19


def test_clock_step_shifts_future_times_but_not_past_times(tmp_path: Path) -> None:
    machine, log = opened(tmp_path / "state", offset_us=0), TaskLog(offset_us=0)
    (before,) = log.create(machine, [NewTask("n", tts_ms=5_000)]).ids
    log.wall_us += 1_000_000
    machine.apply([log.add(log.builder.set_clock(-2 * HOUR_US))])
    machine.close()
    machine.open()
    reader = TaskReader(machine.store)
    task = reader.get("n", before)
    assert task is not None and task.next_attempt_at_us is not None
    assert task.created_at_us == task.events[0].at_us == START_US
    assert task.deliver_at_us == START_US + 5_000_000, "the time reported at creation must not change"
    assert task.next_attempt_at_us == START_US + 5_000_000 - 2 * HOUR_US, "still four seconds from now"
    machine.close()


@pytest.mark.parametrize("step_us", [-2 * HOUR_US, 2 * HOUR_US])
def test_clock_step_neither_hides_a_due_task_nor_misstates_its_wait(tmp_path: Path, step_us: int) -> None:
    machine, log = opened(tmp_path / "state", offset_us=0), TaskLog(offset_us=0)
    log.create(
        machine, [NewTask("delayed", tts_ms=5_000), NewTask("timed", deliver_at_us=START_US + HOUR_US)]
    )
    log.wall_us += 4 * HOUR_US
    machine.apply([log.add(log.builder.set_clock(step_us))])
    reader, now_us = TaskReader(machine.store), log.wall_us + step_us
    expected = {"delayed": now_us - (4 * HOUR_US - 5_000_000), "timed": START_US + HOUR_US}
    due, offset_us = reader.due_reader(), reader.clock().offset_us
    firsts_us = {name.encode(): wall_us - offset_us for name, wall_us in expected.items()}
    assert {name: due.find_first_us(name, now_us - offset_us) for name in firsts_us} == firsts_us
    assert due.first_waiting_by_namespace() == firsts_us
    machine.close()
