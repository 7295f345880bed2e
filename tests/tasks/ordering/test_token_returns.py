"""Tests the arithmetic with which a lease returns its token to a rate limit."""

import random
from itertools import combinations

import pytest

from z4sql.tasks.ordering.limits import Limits

START_US = 1_700_000_000_000_000


@pytest.mark.parametrize("burst", [1, 2, 3, 10])
@pytest.mark.parametrize("rate_per_s", [1 / 3_600, 1, 30, 500])
def test_recent_lease_returns_one_token_and_the_others_never_exceed_the_limit(rate_per_s, burst):
    limits = Limits.of(None, rate_per_s, burst)
    interval_us = limits.interval_us
    returned_count = 0

    for seed in range(60):
        choose = random.Random(seed).choice
        now_us, next_start_us = START_US, 0
        leases_us = []
        for _ in range(80):
            now_us += int(interval_us * choose([0, 0, 0, 0.01, 0.1, 0.5, 0.9, 1, 3]))
            capacity = limits.capacity(0, next_start_us, now_us)

            if leases_us and choose([True, False, False]):
                leased_us = choose(leases_us[-burst - 1 :])
                leases_us.remove(leased_us)
                next_start_us = limits.after_return_us(next_start_us, leased_us, now_us)

                is_recent = now_us - leased_us < interval_us - limits.late_us
                gained = limits.capacity(0, next_start_us, now_us) - capacity
                assert gained == (1 if is_recent else 0), seed
                returned_count += gained
            elif capacity > 0:
                leases_us.append(now_us)
                next_start_us = limits.after_start_us(next_start_us, now_us)

        for (first, first_us), (last, last_us) in combinations(enumerate(leases_us), 2):
            assert (last - first) * interval_us <= last_us - first_us + limits.slack_us + limits.late_us, seed

    # A limit that makes up for a whole interval of lateness needs no returns.
    assert returned_count > 0 or limits.late_us == interval_us
