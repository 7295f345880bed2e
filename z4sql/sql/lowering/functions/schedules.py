"""Computes the column ``schedules.next_times``."""

from __future__ import annotations

import json
from functools import lru_cache
from typing import Final

from z4sql.sql.lowering.functions.python_code import in_python
from z4sql.tasks.commands.schedules import decode_timing, format_next_times

_NEXT_TIME_COUNT: Final = 5


@in_python("my_next_times")
def _list_next_times(timing: str) -> str:
    return _compute_next_times(timing)


@lru_cache(maxsize=4_096)
def _compute_next_times(timing: str) -> str:
    """Return the column's value. Evaluating a cron expression is slow, and many schedules share one."""
    return json.dumps(format_next_times(decode_timing(timing), _NEXT_TIME_COUNT))
