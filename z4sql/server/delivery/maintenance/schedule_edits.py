"""Finds the edits of a schedule that are recorded only in the history, and not in its stored plan.

`Calendar.reinterpret` must not mistake the gap that an edit or a pause has left for a change of the time zone
rules. A new edit is also recorded in the plan (`record_interruption`).
"""

import json
from copy import copy
from dataclasses import replace
from typing import Final

from z4sql.tasks.commands.calendar import Calendar
from z4sql.tasks.commands.schedules import record_interruption
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.schedules import Schedule

_EDIT_KINDS: Final = ("schedule_changed", "schedule_resumed")
_TIMING_FIELDS: Final = frozenset(
    {"cron", "time_zone", "first_day", "last_day", "catch_up", "catch_up_within_ms", "paused"}
)


def include_past_edits(schedule: Schedule, reader: TaskReader) -> Schedule:
    """Return ``schedule``, or a copy whose plan records an edit of its times since its last run."""
    if schedule.next_us is None or schedule.last_us is None or schedule.next_offset_s is not None:
        return schedule

    # The history is read only in the rare case that it can change the result.
    try:
        run_us = Calendar(schedule.plan).reinterpret(schedule.next_us, schedule.last_us)
    except InvalidTask:
        return schedule
    if run_us == schedule.next_us:
        return schedule

    edited_us = _find_edit_us(schedule, reader, since_us=schedule.last_us)
    if edited_us is None:
        return schedule

    plan = copy(schedule.plan)
    record_interruption(plan, edited_us)
    return replace(schedule, plan=plan)


def _find_edit_us(schedule: Schedule, reader: TaskReader, *, since_us: int) -> int | None:
    """Return the wall-clock time of an edit of the schedule's times from ``since_us`` on, or None."""
    clock = reader.clock()
    for kind in _EDIT_KINDS:
        for row in reader.history().read_newest_first(schedule.namespace, kind):
            edited_us = clock.to_wall_clock(row.at_us)
            if edited_us < since_us:
                break

            detail = json.loads(row.detail)
            if detail.get("schedule") == schedule.name and detail.keys() & _TIMING_FIELDS:
                return edited_us
    return None
