"""Maintains cluster time, a monotonic clock that all hosts share regardless of their wall clocks.

Each host advances its cluster time with a local monotonic clock. The leader sends its value to the other
hosts, so that the next leader continues from there. Every host's value is a lower bound of the elapsed time,
so the largest value is the most accurate. Identifiers in this module call this value ``count``.

An application timestamps its commands with cluster time, and measures delays and leases in it. Wall-clock
time is cluster time plus an offset, which the application replicates. `agree` computes the change of that
offset when a majority of the wall clocks have been stepped.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

STEP_US: Final = 50_000
"""The largest clock difference that counts as normal skew, in microseconds.

A larger difference means that a clock was stepped (set to a different time).
"""
_MAX_SAMPLE_US: Final = 1_000
"""The maximum time that reading both local clocks may take, in microseconds.

A slower reading means that the process was descheduled, so the reading is repeated.
"""
_MAX_ATTEMPTS: Final = 5
_SLEW_DIVISOR: Final = 10_000
"""The divisor that limits the speed of gradual corrections to cluster time.

A correction adds at most the elapsed time divided by this value, which is within normal clock drift.
"""


def uptime_us() -> int:
    """Return the microseconds since the machine booted, including time spent suspended."""
    return time.clock_gettime_ns(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)) // 1000


def wall_clock_us() -> int:
    """Return the machine's wall-clock time, in microseconds since the Unix epoch."""
    return time.time_ns() // 1000


@dataclass(slots=True, frozen=True)
class HostClocks:
    """The two local clocks from which a host derives cluster time. Tests can replace them.

    Attributes:
        uptime_us: Returns a monotonic time in microseconds. This clock is never stepped.
        wall_us: Returns the wall-clock time, in microseconds since the Unix epoch.
    """

    uptime_us: Callable[[], int] = uptime_us
    wall_us: Callable[[], int] = wall_clock_us

    def wall_ahead_us(self) -> int:
        """Return the wall clock minus the monotonic clock, in microseconds.

        The result changes when the wall clock is stepped.
        """
        readings = []
        for _ in range(_MAX_ATTEMPTS):
            before_us, wall_us, after_us = self.uptime_us(), self.wall_us(), self.uptime_us()
            readings.append((after_us - before_us, wall_us - before_us))
            if after_us - before_us <= _MAX_SAMPLE_US:
                break
        return min(readings)[1]


class ClockReading(NamedTuple):
    """Another host's clock readings, expressed relative to this host's cluster time."""

    count_ahead_us: int
    """A lower bound on the responder's cluster time minus the requester's, in microseconds."""
    clock_ahead_us: int
    """The responder's wall-clock time minus the requester's cluster time, in microseconds."""
    uncertainty_us: int = 0
    """The maximum error of ``clock_ahead_us``, in microseconds. It is half of the round-trip time."""
    is_synchronized: bool = True
    """Whether the responder's cluster time has been synchronized since it started."""

    def differs_us(self, clock_us: int) -> int:
        """Return how far the responder's wall clock is ahead of a reference clock.

        Args:
            clock_us: The reference clock minus the requester's cluster time, in microseconds.

        Returns:
            The difference in microseconds, moved toward zero by the measurement error ``uncertainty_us``.
            It is negative if the responder's clock is behind.
        """
        ahead_us = self.clock_ahead_us - clock_us
        if ahead_us > 0:
            return max(ahead_us - self.uncertainty_us, 0)
        return min(ahead_us + self.uncertainty_us, 0)


class ClockCorrection(NamedTuple):
    """The corrections to the cluster's clocks that `agree` computes, in microseconds.

    Attributes:
        monotonic_us: The amount to add to cluster time.
        offset_us: The amount to add to the offset between cluster time and wall-clock time.
    """

    monotonic_us: int
    offset_us: int


def agree(readings: Collection[ClockReading], unreachable_count: int, offset_us: int) -> ClockCorrection:
    """Compute corrections to cluster time and to its wall-clock offset from the voters' clocks.

    Cluster time advances to the largest value of any voter. The offset follows the median wall clock, so a
    minority of wrong clocks has no effect. If no voter's cluster time is synchronized, the whole cluster was
    down. In that case, cluster time advances to catch up with the median wall clock. It also catches up if
    the median is ahead by at most `STEP_US`.

    Args:
        readings: The clock readings of the voters that responded, including the caller's own.
        unreachable_count: The number of voters that did not respond. They count as agreeing with the current
            offset. Otherwise two wrong clocks of five would prevail while two correct ones are unreachable.
        offset_us: The current offset (wall-clock time minus cluster time), in microseconds.

    Returns:
        The amounts to add to cluster time and to the offset.
    """
    gained_us = max(0, *(reading.count_ahead_us for reading in readings))
    reference_us = offset_us + gained_us
    differences = sorted([reading.differs_us(reference_us) for reading in readings] + [0] * unreachable_count)
    low, high = differences[(len(differences) - 1) // 2], differences[len(differences) // 2]
    ahead_us = min(max(0, low), high)
    if ahead_us > 0 and (ahead_us <= STEP_US or not any(reading.is_synchronized for reading in readings)):
        return ClockCorrection(gained_us + ahead_us, 0)
    return ClockCorrection(gained_us, ahead_us if abs(ahead_us) > STEP_US else 0)


class ClusterTime:
    """One host's view of the monotonic cluster time, which is measured in microseconds."""

    def __init__(self, clocks: HostClocks) -> None:
        self.clocks = clocks
        self.is_synchronized = False
        """Whether cluster time has been synchronized since this host started.

        A follower synchronizes by adopting the leader's time, and a leader by querying the voters.
        """
        self.skewed_clocks: Mapping[str, int] = {}
        """How far each member's wall clock is off, in microseconds, as last reported by the leader.

        The keys are member names. Members with a correct clock are omitted.
        """
        self._base_us = -clocks.uptime_us()
        self._slew_remaining_us = self._slew_started_us = 0
        self._wall_ahead_us = 0

    def monotonic_us(self) -> int:
        """Return the cluster time, in microseconds. The value never decreases."""
        uptime_us = self.clocks.uptime_us()
        if not self._slew_remaining_us:
            return self._base_us + uptime_us
        return (
            self._base_us
            + uptime_us
            + min(self._slew_remaining_us, (uptime_us - self._slew_started_us) // _SLEW_DIVISOR)
        )

    def ahead_us(self) -> int:
        """Return cluster time minus the local monotonic clock, in microseconds.

        The result grows when this host learns that more time has elapsed than it had measured.
        """
        return self.monotonic_us() - self.clocks.uptime_us()

    def advance_to(self, monotonic_us: int) -> None:
        """Advance cluster time to ``monotonic_us``, unless it is already later."""
        if monotonic_us > self.monotonic_us():
            self._base_us, self._slew_remaining_us = monotonic_us - self.clocks.uptime_us(), 0

    def slew(self, missed_us: int) -> None:
        """Advance cluster time by ``missed_us`` gradually. A sudden jump would make timers expire early."""
        monotonic_us, uptime_us = self.monotonic_us(), self.clocks.uptime_us()
        self._base_us, self._slew_remaining_us, self._slew_started_us = (
            monotonic_us - uptime_us,
            missed_us,
            uptime_us,
        )

    def adopt(self, monotonic_us: int, skewed_clocks: Mapping[str, int]) -> None:
        """Adopt the leader's cluster time and its report of the members with skewed wall clocks."""
        self.advance_to(monotonic_us)
        self.skewed_clocks = skewed_clocks
        self.confirm()

    def confirm(self) -> None:
        """Mark the current cluster time as synchronized."""
        self.is_synchronized = True
        self._wall_ahead_us = self.clocks.wall_ahead_us()

    @property
    def is_uncertain(self) -> bool:
        """Whether this host's cluster time may be wrong.

        The time is uncertain until it is first synchronized with the cluster. It becomes uncertain again if a
        local clock pauses or jumps.
        """
        return not self.is_synchronized or abs(self.clocks.wall_ahead_us() - self._wall_ahead_us) > STEP_US

    def own(self) -> ClockReading:
        """Return this host's own clock readings, for use as one of the inputs of `agree`."""
        ahead_us = self.clocks.wall_ahead_us() + self.clocks.uptime_us() - self.monotonic_us()
        return ClockReading(0, ahead_us, is_synchronized=self.is_synchronized)

    def encode_request(self, *, send_time: bool) -> bytes:
        """Encode a request for another host's clocks. If ``send_time`` is true, include this host's time."""
        fields = {"count_us": self.monotonic_us(), "differing": dict(self.skewed_clocks)} if send_time else {}
        return json.dumps(fields).encode()

    def respond(self, request: bytes) -> bytes:
        """Return the encoded response to another host's request for this host's clock readings.

        If the request includes the sender's cluster time, this host adopts that time.

        Raises:
            ValueError: If the request is malformed.
        """
        request_fields = json.loads(request)
        try:
            monotonic_us = int(request_fields["count_us"]) if "count_us" in request_fields else None
            skewed_clocks = {
                str(name): int(ahead_us) for name, ahead_us in request_fields.get("differing", {}).items()
            }
        except (AttributeError, TypeError) as error:
            raise ValueError(f"malformed field: {error}") from None
        own = self.own()
        response = {
            "count_us": self.monotonic_us(),
            "clock_us": self.monotonic_us() + own.clock_ahead_us,
            "told": own.is_synchronized,
        }
        if monotonic_us is not None:
            self.adopt(monotonic_us, skewed_clocks)
        return json.dumps(response).encode()

    def decode_response(self, response: bytes, sent_us: int) -> ClockReading:
        """Decode another host's response to a clock request that was sent at cluster time ``sent_us``.

        Returns:
            The responder's clock readings, relative to this host's cluster time.

        Raises:
            ValueError: If the response is malformed.
        """
        fields, now_us = json.loads(response), self.monotonic_us()
        try:
            monotonic_us, clock_us, is_synchronized = (
                int(fields["count_us"]),
                int(fields["clock_us"]),
                bool(fields["told"]),
            )
        except (KeyError, TypeError) as error:
            raise ValueError(f"invalid clock response: missing or malformed field {error}") from None
        midpoint_us = (sent_us + now_us) // 2
        return ClockReading(
            monotonic_us - now_us, clock_us - midpoint_us, now_us - midpoint_us, is_synchronized
        )
