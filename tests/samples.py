"""Scales the number of random seeds and examples: few in `make test`, many in `make test-long`.

Mark a test as ``randomized`` if it uses `first_seed` or `repeats`, so that `make test-long` selects it.
"""

import math
import os
from collections.abc import Iterable

import pytest
from _pytest.mark import ParameterSet
from hypothesis import HealthCheck, settings

_LONG_TIMES = int(os.environ.get("Z4_EXAMPLES_TIMES", "0"))
"""The multiplier for repetitions in a long run, or 0 in a normal run."""
SEED_STEP = 1_000_000
"""A distance between two values of ``Z4_SEED`` at which the runs share no seed."""


def repeats(count: int) -> int:
    """Return two fifths of `count`, rounded up, or `count` times `Z4_EXAMPLES_TIMES` in a long run."""
    if _LONG_TIMES:
        return count * _LONG_TIMES
    return math.ceil(count * 2 / 5)


def first_seed() -> int:
    """Return ``Z4_SEED``, which `make test-long` sets, or 1 so that other runs are reproducible."""
    return int(os.environ.get("Z4_SEED", "1"))


def more_seeds(count: int) -> list[ParameterSet]:
    """Return `count` long cases for ``parametrize``, whose seeds differ from the small ones that CI uses."""
    return [pytest.param(first_seed() + 1_000 + at, marks=pytest.mark.long) for at in range(count)]


def examples(count: int, *unchecked: HealthCheck) -> settings:
    """Return Hypothesis settings for `repeats(count)` examples, without the check for slowness."""
    checks = [HealthCheck.too_slow, *unchecked]
    return settings(max_examples=repeats(count), suppress_health_check=checks)


def sampled[T](
    cases: Iterable[T], count: int, mark: pytest.MarkDecorator = pytest.mark.long
) -> list[T | ParameterSet]:
    """Return the cases for ``parametrize``, with `mark` on all but `count` evenly spaced ones."""
    every = list(cases)
    chosen = {at * len(every) // count for at in range(count)}
    return [case if at in chosen else pytest.param(case, marks=mark) for at, case in enumerate(every)]
