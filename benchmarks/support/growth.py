"""Decides whether a series of measurements, such as the memory of a process, keeps growing."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

_WINDOWS: Final = 3
MIN_SAMPLES: Final = 10 * _WINDOWS
"""The number of samples after the warm-up that `find_growth` needs."""


@dataclass(slots=True, frozen=True)
class Tolerance:
    """The rise that does not count as growth: the larger of an amount and a fraction of the first level."""

    amount: float
    fraction: float


def find_growth(values: Sequence[float], tolerance: Tolerance) -> float:
    """Return how much `values` rose if they keep growing, and otherwise 0.

    The series is divided into three windows, and the level of each window is its minimum. Spikes and a
    sawtooth whose period fits in a window do not change these levels, but a leak raises each level above
    the previous one. A single step raises only one level, and is not growth.

    Args:
        values: At least `MIN_SAMPLES` measurements at regular intervals, without the warm-up.
        tolerance: The rise from the first level to the last that is allowed.
    """
    if len(values) < MIN_SAMPLES:
        raise ValueError(f"values: expected at least {MIN_SAMPLES} samples, got {len(values)}")
    size = len(values) // _WINDOWS
    first, middle, last = (min(values[at * size : (at + 1) * size]) for at in range(_WINDOWS))
    rise = last - first
    is_steady_rise = min(middle - first, last - middle) > rise / 6
    return rise if is_steady_rise and rise > max(tolerance.amount, tolerance.fraction * first) else 0.0
