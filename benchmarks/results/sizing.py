"""Derives the figures of the sizing guide from the published results."""

import math
from typing import Final

from benchmarks.results import load_results

PEAK_LOAD: Final = "Three servers, peak load"
_LEADER_BUDGET_US: Final = 500_000
"""The leader's CPU time that a plan may use in each second. The other half of its core is the reserve."""
_ROUNDING_PER_SECOND: Final = 50
_DISK_MARGIN: Final = 2
"""The factor over the measured peak, which leaves space for a rewrite of the store and for a snapshot."""


def plan_task_rate(system: str) -> int:
    """Return the tasks per second to plan for with a system of `make bench-apps`.

    The rate is one that every pass has reached, and that leaves half of the leader's core in reserve.
    """
    report = load_results("apps")
    reached = min(report.get_samples(PEAK_LOAD, "Tasks per second", system))
    cpu_us = max(report.get_samples(PEAK_LOAD, "Leader CPU, us", system))
    return _round_down(min(reached, _LEADER_BUDGET_US / cpu_us))


def plan_operation_rate() -> int:
    """Return the operations per second to plan for with a million tasks: half of the lowest capacity."""
    capacity = min(load_results("far_ahead").get_samples("capacity", "Operations per second", "z4"))
    return _round_down(capacity / 2)


def plan_disk_gib() -> int:
    """Return the disk space of one peer for each million tasks."""
    report = load_results("far_ahead")
    phases = ("load", "search", "steady", "burst", "capacity", "restart")
    peak_mib = max(max(report.get_samples(phase, "Peak disk, MiB", "z4")) for phase in phases)
    return math.ceil(_DISK_MARGIN * peak_mib / 1_024)


def _round_down(per_second: float) -> int:
    return int(per_second // _ROUNDING_PER_SECOND) * _ROUNDING_PER_SECOND
