"""Tests for `LogSizes`, which estimates the total size of the log entries that follow a given index."""

from hypothesis import given
from hypothesis import strategies as st

from raftcore.core.types import Index
from raftcore.host.runner import LogSizes

MEGABYTE = 1 << 20


@given(st.lists(st.integers(0, 3 * MEGABYTE), min_size=1, max_size=60), st.integers(0, 80 * MEGABYTE))
def test_log_size_estimate_is_within_its_error_bound(sizes: list[int], wanted_bytes: int) -> None:
    known = LogSizes()
    total_bytes = 0
    for index, size in enumerate(sizes, 1):
        total_bytes += size
        known.note(Index(index), total_bytes)
    for index in range(len(sizes)):
        exact = sum(sizes[index:])
        assert exact - 4 * MEGABYTE - sizes[0] <= known.above(Index(index)) <= exact
    reached = known.reaching(wanted_bytes)
    assert sum(sizes[reached:]) >= known.above(reached)
    if reached < len(sizes) - 1:
        assert sum(sizes[reached:]) <= wanted_bytes + 8 * MEGABYTE
    if reached:
        assert sum(sizes[reached:]) > wanted_bytes
    known.discard_before(reached)
    assert known.reaching(wanted_bytes) in (reached, 0)
