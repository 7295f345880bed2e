"""Makes automatic prefetching independent of the machine's speed, in a worker of z4 or of Celery."""

from __future__ import annotations

import pytest

from tests.waiting import UNREACHED_TIMEOUT_S
from z4sql.client import prefetch_policy


def ignore_machine_speed(patch: pytest.MonkeyPatch) -> None:
    """Make all tasks count as short and many, and let them wait for a slot indefinitely.

    One slot then prefetches too, so that a single task can block the worker.
    """
    patch.setattr(prefetch_policy, "_MIN_SLOTS", 1)
    patch.setattr(prefetch_policy, "_MIN_TASKS_PER_S", 0.5 / UNREACHED_TIMEOUT_S)
    for name in ("_WINDOW_S", "_MAX_RUN_S", "_TARGET_WAIT_S", "_MAX_WAIT_S"):
        patch.setattr(prefetch_policy, name, UNREACHED_TIMEOUT_S)
    patch.setattr(prefetch_policy, "_MAX_ROUND_TRIP_S", 1_000 * UNREACHED_TIMEOUT_S)
