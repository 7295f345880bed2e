"""Sets of time intervals, namespaces and task IDs that bound a scan, with their unions and intersections."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from z4sql.sql.planner.enclosure import (
    PeriodCondition,
)
from z4sql.sql.planner.requests import MAX_TIMESTAMP_US, MIN_TIMESTAMP_US, TimeRange
from z4sql.tasks.formats.model import MAX_NAMESPACE_BYTES

Interval = tuple[int, int]
Intervals = tuple[Interval, ...]
"""A sorted sequence of half-open time intervals that neither overlap nor touch."""

ALL_TIME: Final[Intervals] = ((MIN_TIMESTAMP_US, MAX_TIMESTAMP_US),)
NEVER: Final[Intervals] = ()


def interval(from_us: int, to_us: int) -> Intervals:
    """Return the interval ``[from_us, to_us)`` clamped to the storable range, or `NEVER` if it is empty."""
    start_us = max(from_us, MIN_TIMESTAMP_US)
    end_us = min(to_us, MAX_TIMESTAMP_US)
    return ((start_us, end_us),) if start_us < end_us else NEVER


def union_intervals(left: Intervals, right: Intervals) -> Intervals:
    """Return the union of two interval sets."""
    if not left or left == right:
        return right
    if not right:
        return left

    # In the order of their starts, an interval can overlap or touch only the latest merged one.
    merged: list[Interval] = []
    for start_us, end_us in sorted(left + right):
        if merged:
            last_start_us, last_end_us = merged[-1]
            if start_us <= last_end_us:
                merged[-1] = (last_start_us, max(end_us, last_end_us))
                continue
        merged.append((start_us, end_us))
    return tuple(merged)


def intersect(left: Intervals, right: Intervals) -> Intervals:
    """Return the intersection of two interval sets."""
    if left == ALL_TIME:
        return right
    if right == ALL_TIME:
        return left

    common: list[Interval] = []
    left_index = right_index = 0
    while left_index < len(left) and right_index < len(right):
        left_start_us, left_end_us = left[left_index]
        right_start_us, right_end_us = right[right_index]

        start_us = max(left_start_us, right_start_us)
        end_us = min(left_end_us, right_end_us)
        if start_us < end_us:
            common.append((start_us, end_us))

        # The interval that ends first cannot overlap any later interval of the other set.
        if left_end_us < right_end_us:
            left_index += 1
        else:
            right_index += 1
    return tuple(common)


@dataclass(slots=True, frozen=True)
class Region:
    """A set of deliver_at intervals for each namespace.

    Attributes:
        named: The intervals of specific namespaces, keyed by name.
        others: The intervals of every namespace that is not in ``named``.
    """

    named: dict[str, Intervals] = field(default_factory=dict)
    others: Intervals = ALL_TIME

    def of(self, namespace: str) -> Intervals:
        """Return the intervals that apply to ``namespace``."""
        return self.named.get(namespace, self.others)

    def __or__(self, other: Region) -> Region:
        named = {name: union_intervals(self.of(name), other.of(name)) for name in self._names(other)}
        return Region(named, union_intervals(self.others, other.others))

    def __and__(self, other: Region) -> Region:
        # Most conditions restrict nothing, and a region can have thousands of namespaces.
        if other == EVERYWHERE:
            return self
        if self == EVERYWHERE:
            return other

        named = {name: intersect(self.of(name), other.of(name)) for name in self._names(other)}
        return Region(named, intersect(self.others, other.others))

    def _names(self, other: Region) -> Iterable[str]:
        return self.named.keys() | other.named.keys()

    @property
    def bounds_both_ends(self) -> bool:
        """Whether every interval has both a lower and an upper bound."""
        return all(
            start_us > MIN_TIMESTAMP_US and end_us < MAX_TIMESTAMP_US
            for intervals in (self.others, *self.named.values())
            for start_us, end_us in intervals
        )

    def ranges(self) -> tuple[TimeRange, ...]:
        """Return the region's scan ranges in key order. The region must be limited to named namespaces."""
        # Keys start with the namespace's length, so sort by length first.
        sort_keys = sorted((len(name.encode()), name.encode(), name) for name in self.named)

        ranges = []
        for length, _, name in sort_keys:
            if length > MAX_NAMESPACE_BYTES:
                continue  # No namespace can have this name.
            for start_us, end_us in self.named[name]:
                ranges.append(TimeRange(name, start_us, end_us))
        return tuple(ranges)


EVERYWHERE: Final = Region()
NOWHERE: Final = Region({}, NEVER)


# The key columns, whose conditions can bound a scan.
NAMESPACE: Final = "namespace"
DELIVER_AT: Final = "deliver_at"
ID: Final = "id"


@dataclass(slots=True, frozen=True)
class Bounds:
    """The constraints that a predicate places on the rows for which it is TRUE.

    Attributes:
        region: The namespaces and time intervals that contain all matching rows.
        ids: The task IDs that a matching row can have, or None for any ID.
        exact: Whether the predicate is TRUE for every row in the region that has one of the IDs.
        pending: Further conditions on `deliver_at` that have not yet been converted to time intervals.
            `resolve_pending` converts them and narrows the region.
    """

    region: Region = EVERYWHERE
    ids: frozenset[str] | None = None
    exact: bool = False
    pending: tuple[PeriodCondition, ...] = ()

    def __and__(self, other: Bounds) -> Bounds:
        if other.ids is None:
            ids = self.ids
        elif self.ids is None:
            ids = other.ids
        else:
            ids = self.ids & other.ids

        exact = self.exact and other.exact
        return Bounds(self.region & other.region, ids, exact, self.pending + other.pending)

    def __or__(self, other: Bounds) -> Bounds:
        """Return bounds that cover the rows of both operands.

        Pass each operand through `resolve_pending` first, because its pending conditions are dropped.
        """
        ids = None if self.ids is None or other.ids is None else self.ids | other.ids

        # If both the IDs and the regions differ, the union also covers one side's IDs in the other's region.
        is_tight = self.ids == other.ids or self.region == other.region
        exact = self.exact and other.exact and is_tight
        return Bounds(self.region | other.region, ids, exact)

    @property
    def has_namespace(self) -> bool:
        """Whether the rows are limited to named namespaces, or the predicate is never TRUE.

        Contradictory time conditions alone do not count as a namespace bound.
        """
        return not self.region.others and (bool(self.region.named) or self.ids is not None)

    @property
    def has_deliver_at(self) -> bool:
        """Whether the rows are limited by ID, or deliver_at has at least one bound in every namespace."""
        intervals = self.region.others, *self.region.named.values()
        return self.ids is not None or ALL_TIME not in intervals


UNKNOWN: Final = Bounds()
"""The bounds of a predicate about which nothing is known. They exclude no row."""
TRUE: Final = Bounds(exact=True)
NEVER_TRUE: Final = Bounds(NOWHERE, frozenset(), exact=True)
