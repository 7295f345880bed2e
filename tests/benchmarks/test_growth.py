"""Tests that the soak test's growth detector finds slow leaks and nothing else."""

import math
from collections.abc import Callable
from random import Random

import pytest

from benchmarks.support.growth import Tolerance, find_growth

STEADY: dict[str, Callable[[float], float]] = {
    "constant": lambda minute: 200,
    "sawtooth": lambda minute: 200 + 12 * (minute % 8),
    "warm-up": lambda minute: 250 - 150 * math.exp(-minute / 6),
    "spikes": lambda minute: 500 if minute % 5 < 0.5 else 200,
}


def measure_growth(memory_mb: Callable[[float], float], seed: int) -> float:
    """Sample the last 40 minutes of a one-hour run, with noise."""
    noise = Random(seed)
    values = [memory_mb(second / 60) + noise.uniform(-3, 3) for second in range(1200, 3600, 10)]
    return find_growth(values, Tolerance(10, 0.04))


@pytest.mark.parametrize("shape", STEADY)
def test_slow_leak_is_found_and_a_steady_pattern_is_not(shape: str) -> None:
    for seed in range(20):
        assert not measure_growth(STEADY[shape], seed)
        assert measure_growth(lambda minute: STEADY[shape](minute) + 0.8 * minute, seed)


@pytest.mark.parametrize("at_minute", [25, 35, 45, 55])
def test_single_step_is_not_growth(at_minute: int) -> None:
    assert not measure_growth(lambda minute: 200 + 50 * (minute > at_minute), 0)
