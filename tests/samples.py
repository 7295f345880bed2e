"""Scales the number of random seeds and examples: few in `make test`, many in `make test-long`.

Do not use these helpers to sample distinct behaviors. Every behavior must be tested in every run.
"""

from __future__ import annotations

import os
import random
from collections.abc import Iterable
from typing import TypeVar

import pytest
from _pytest.mark import ParameterSet
from hypothesis import HealthCheck, settings

T = TypeVar("T")

_LONG_TIMES = int(os.environ.get("Z4_EXAMPLES_TIMES", "0"))
"""The multiplier for repetitions in a long run, or 0 in a normal run."""


def repeats(count: int) -> int:
    """Return two fifths of `count`, rounded up, or `count` times `Z4_EXAMPLES_TIMES` in a long run."""
    return count * _LONG_TIMES or -(-count * 2 // 5)


def first_seed() -> int:
    """Return the seed 1, so that normal runs are reproducible, or a random seed in a long run."""
    return random.SystemRandom().randrange(1 << 32) if _LONG_TIMES else 1


def examples(count: int, *unchecked: HealthCheck) -> settings:
    """Return Hypothesis settings for `repeats(count)` examples, without the check for slowness."""
    checks = [HealthCheck.too_slow, *unchecked]
    return settings(max_examples=repeats(count), suppress_health_check=checks)


def some(cases: Iterable[T], count: int) -> list[T]:
    """Return `count` evenly spaced cases, or all cases in a long run."""
    every = list(cases)
    return every if _LONG_TIMES else [every[at * len(every) // count] for at in range(count)]


def sampled(cases: Iterable[T], count: int) -> list[T | ParameterSet]:
    """Return the cases for ``parametrize``, marking all but `count` evenly spaced ones as long."""
    every = list(cases)
    chosen = {at * len(every) // count for at in range(count)}
    return [
        case if at in chosen else pytest.param(case, marks=pytest.mark.long) for at, case in enumerate(every)
    ]
