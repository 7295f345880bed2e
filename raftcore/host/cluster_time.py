"""Maintains cluster time, a measure of elapsed time that all hosts share regardless of their wall clocks.

An application timestamps its commands with cluster time, and measures delays and leases in it. Wall-clock
time is cluster time plus an offset, which the application replicates.

Each host advances its cluster time with its uptime clock, which may jump or run at the wrong rate. The leader
therefore compares the voters' clocks periodically, and `ClusterTime.correct` applies these rules:

1. A new leader starts from the latest time that a majority of the voters has reached. It accepts no writes
   until then.
2. From then on, the leader follows the elapsed time that a majority of the uptime clocks has measured. It
   never makes up for a lag that it started with, because that would shorten the delays that it has started.
3. A voter that has no measurement, because it is unreachable or has restarted, votes for the time that a
   majority of the wall clocks has reached. This is how time passes while all hosts are stopped. After the
   leader's first comparison, a wall clock that is known to be ahead counts for no more than its uptime clock.
4. The offset follows the median wall clock.

A clock is corrected only by an error that the network delay cannot explain. Most values in this module are
*bases*: a time minus an uptime. Unlike a time, a base is constant for as long as the clocks are correct.
"""

import json
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

STEP_US: Final = 50_000
"""The largest clock difference that counts as normal skew, in microseconds.

A larger difference means that a clock was stepped (set to a different time).
"""
MAX_GAP_US: Final = 250_000
"""The longest interval between two readings of cluster time that is trusted, in microseconds.

After a longer gap, either the process was paused or its uptime clock jumped. Only other hosts can determine
which of the two happened.
"""
_MAX_DRIFT_US: Final = 10_000
"""The largest error of a voter's measurement that is corrected without a restart, in microseconds."""
_MAX_SAMPLE_US: Final = 1_000
"""The maximum time that reading both local clocks may take, in microseconds.

A slower reading means that the process was descheduled, so the reading is repeated.
"""
_MAX_ATTEMPTS: Final = 5
_MAX_SLEW_US: Final = 50
"""How far one comparison moves cluster time toward a median wall clock that is slightly ahead.

The value is in microseconds. With two comparisons per second, this is within the normal drift of a clock.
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
        uptime_us: Returns a time in microseconds that does not change when the wall clock is set.
        wall_us: Returns the wall-clock time, in microseconds since the Unix epoch.
    """

    uptime_us: Callable[[], int] = uptime_us
    wall_us: Callable[[], int] = wall_clock_us

    def wall_ahead_us(self) -> int:
        """Return the wall clock minus the uptime clock, in microseconds."""
        samples = []
        for _ in range(_MAX_ATTEMPTS):
            before_us = self.uptime_us()
            wall_us = self.wall_us()
            duration_us = self.uptime_us() - before_us
            samples.append((duration_us, wall_us - before_us))
            if duration_us <= _MAX_SAMPLE_US:
                break

        # The fastest sample is the most accurate one.
        _, ahead_us = min(samples)
        return ahead_us


class Bounds(NamedTuple):
    """The lowest and the highest possible value of a measurement, in microseconds."""

    low_us: int
    high_us: int

    def shift(self, by_us: int) -> Bounds:
        """Return these bounds plus ``by_us``."""
        return Bounds(self.low_us + by_us, self.high_us + by_us)

    def clamp(self, value_us: int) -> int:
        """Return the possible value that is closest to ``value_us``."""
        return min(max(value_us, self.low_us), self.high_us)

    def measure_gap_us(self, other: Bounds) -> int:
        """Return how far these bounds are above ``other``: negative if below, and 0 if they overlap."""
        above_us = max(self.low_us - other.high_us, 0)
        below_us = max(other.low_us - self.high_us, 0)
        return above_us - below_us


class ClockReading(NamedTuple):
    """A voter's clocks, read at an unknown moment between a request and its response, in microseconds."""

    sent_us: int
    """The requester's uptime when it sent the request."""
    received_us: int
    """The requester's uptime when it received the response."""
    uptime_us: int
    """The voter's uptime."""
    wall_us: int
    """The voter's wall-clock time."""
    cluster_us: int | None
    """The voter's cluster time, or None if it has not been synchronized since the voter started."""

    def to_base(self, time_us: int) -> Bounds:
        """Return ``time_us`` minus the requester's uptime at the moment of this reading."""
        return Bounds(time_us - self.received_us, time_us - self.sent_us)


class ClockCorrection(NamedTuple):
    """The result of a comparison of the voters' clocks, in microseconds.

    Attributes:
        behind_us: How far this host's cluster time was behind the majority's. It is negative if it was ahead.
        offset_us: The amount that the application must add to the offset of wall-clock time.
    """

    behind_us: int
    offset_us: int


class ClusterTime:
    """One host's view of cluster time, which is measured in microseconds."""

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
        self.on_gap: Callable[[], None] = lambda: None
        """Called before `now_us` returns a time that is more than `MAX_GAP_US` from the previous one."""
        self._read_at_us = clocks.uptime_us()
        self._base_us = -self._read_at_us
        self._reached_us = 0
        """A cluster time that is known to have passed. No correction goes back further."""
        self._voter_bases: dict[str, Bounds] = {}
        """Cluster time minus the uptime of each voter, by name. It is empty unless this host is the leader.

        The leader calculates from it how much time each voter has measured. A voter's own cluster time would
        be no independent measurement, because the voter adopts the leader's.
        """

    def now_us(self) -> int:
        """Return the cluster time, in microseconds.

        The value decreases when a clock that was ahead is corrected. Timestamps that must never decrease
        have to remain at their previous value in that case.
        """
        uptime_us = self.clocks.uptime_us()
        if abs(uptime_us - self._read_at_us) > MAX_GAP_US:
            self.on_gap()
        self._read_at_us = uptime_us
        return self._base_us + uptime_us

    # -- the leader

    def stop_leading(self) -> None:
        """Discard the leader's measurements, so that the next call of `correct` applies to a new leader."""
        self._voter_bases.clear()

    def correct(
        self,
        own_name: str,
        responses: Mapping[str, ClockReading],
        voters: Collection[str],
        *,
        offset_us: int,
        last_write_us: int,
    ) -> ClockCorrection:
        """Correct the leader's cluster time by the rules of this module, and update `skewed_clocks`.

        Args:
            own_name: The name of this host.
            responses: The readings of the other voters, by name. Together with this host, they must be a
                majority. Call `now_us` first, and discard the readings if there was a gap since the request.
            voters: The names of all voters.
            offset_us: The current offset (wall-clock time minus cluster time), in microseconds.
            last_write_us: The newest timestamp in the log.

        Returns:
            The error of this host's time, and the step that the offset must follow.
        """
        own = self._read_clocks(self._read_at_us)
        previous_base_us = self._base_us
        is_new_leader = not self._voter_bases

        # Express each clock as the base that this host should have, and find what a majority supports.
        readings = {own_name: own, **responses}
        walls = {name: reading.to_base(reading.wall_us - offset_us) for name, reading in readings.items()}
        votes = self._collect_votes(own_name, readings)
        if is_new_leader:
            self._reached_us = max(self._reached_us, last_write_us)
        min_base_us = self._reached_us - own.uptime_us
        wall_votes = walls.values() if is_new_leader else self._cap_leading_walls(walls, votes)
        agreed = _agree(votes.values(), wall_votes, len(voters), min_base_us)

        if is_new_leader:
            # Rule 1: keep this host's own estimate only if it is within the majority's bounds.
            guess_us = self._base_us if self.is_synchronized else walls[own_name].low_us
            is_plausible = agreed.clamp(guess_us) == guess_us
            self._base_us = guess_us if is_plausible else agreed.low_us
            behind_us = self._base_us - previous_base_us
        else:
            # Rule 2: the delays that started during a lag become shorter by the correction. Beyond normal
            # skew, the time is therefore given up, which only makes older delays longer.
            behind_us = agreed.clamp(previous_base_us) - previous_base_us
            given_up_us = max(behind_us - STEP_US, 0)
            self._base_us += behind_us - given_up_us
            agreed = agreed.shift(-given_up_us)

        self._reached_us = agreed.low_us + own.uptime_us
        self._update_voter_bases(readings, votes, agreed)
        self.is_synchronized = True

        # Rule 4: the offset follows the median wall clock.
        step_us = self._follow_wall_clocks(walls.values(), len(voters))

        # Cluster time can lag by the network delay, which is not skew of this host's own clock.
        delay_us = min((reading.received_us - reading.sent_us for reading in responses.values()), default=0)
        own_wall = walls[own_name]
        walls[own_name] = Bounds(own_wall.low_us - delay_us, own_wall.high_us + delay_us)
        self._record_skew(walls, voters, self._base_us + step_us)
        return ClockCorrection(behind_us, step_us)

    def _collect_votes(self, own_name: str, readings: Mapping[str, ClockReading]) -> dict[str, Bounds]:
        """Return the base that this host should have according to each voter that has measured the time."""
        is_new_leader = not self._voter_bases
        votes = {}
        for name, reading in readings.items():
            if is_new_leader or name == own_name:
                # The vote is the voter's own cluster time, if it has one.
                if reading.cluster_us is not None:
                    votes[name] = reading.to_base(reading.cluster_us)
            elif name in self._voter_bases:
                # The vote is the cluster time that follows from the voter's uptime clock.
                base = self._voter_bases[name]
                uptime_gap = reading.to_base(reading.uptime_us)
                votes[name] = Bounds(base.low_us + uptime_gap.low_us, base.high_us + uptime_gap.high_us)
        return votes

    def _cap_leading_walls(self, walls: Mapping[str, Bounds], votes: Mapping[str, Bounds]) -> list[Bounds]:
        """Return the wall clocks, and limit each one that is known to be ahead to its own voter's vote.

        Its lead is no elapsed time. If the lead counted, a fast clock that is catching up with such a wall
        clock would have a majority, and every delay would be shortened until they meet.
        """
        capped = []
        for name, wall in walls.items():
            is_ahead = self.skewed_clocks.get(name, 0) > 0
            if is_ahead and name in votes:
                vote = votes[name]
                capped.append(Bounds(min(wall.low_us, vote.low_us), min(wall.high_us, vote.high_us)))
            else:
                capped.append(wall)
        return capped

    def _update_voter_bases(
        self, readings: Mapping[str, ClockReading], votes: Mapping[str, Bounds], agreed: Bounds
    ) -> None:
        """Start a measurement for each voter that is new or far off, and correct and narrow the others.

        A measurement loses the drift that the majority has proven. If it retained that drift, a later fault
        of another clock would form a majority with it. Restarting it instead would copy a part of the
        leader's error to the voter in each comparison, and these errors would add up.
        """
        for name, reading in readings.items():
            uptime_gap = reading.to_base(reading.uptime_us)
            measured = Bounds(self._base_us - uptime_gap.high_us, self._base_us - uptime_gap.low_us)

            base = self._voter_bases.get(name)
            vote = votes.get(name)
            if base is None or vote is None:
                self._voter_bases[name] = measured
                continue

            drift_us = vote.measure_gap_us(agreed)
            if abs(drift_us) > _MAX_DRIFT_US:
                self._voter_bases[name] = measured
            else:
                base = base.shift(-drift_us)
                self._voter_bases[name] = Bounds(base.clamp(measured.low_us), base.clamp(measured.high_us))

    def _follow_wall_clocks(self, walls: Collection[Bounds], voter_count: int) -> int:
        """Return the step of the median wall clock, or 0. Approach a median that is only slightly ahead."""
        # Unreachable voters count as agreeing. Otherwise two wrong clocks of five would prevail while two
        # correct ones are unreachable.
        differences = [wall.clamp(self._base_us) - self._base_us for wall in walls]
        differences += [0] * (voter_count - len(walls))
        differences.sort()

        # An even number of voters has two medians. Choose the smallest correction between them.
        medians = Bounds(differences[(voter_count - 1) // 2], differences[voter_count // 2])
        ahead_us = medians.clamp(0)
        if abs(ahead_us) > STEP_US:
            return ahead_us

        slew_us = min(ahead_us, _MAX_SLEW_US)
        if slew_us > 0:
            self._base_us += slew_us
            self._voter_bases = {name: base.shift(slew_us) for name, base in self._voter_bases.items()}
        return 0

    def _record_skew(self, walls: Mapping[str, Bounds], voters: Collection[str], correct_us: int) -> None:
        """Update `skewed_clocks`. A voter that did not respond keeps its previous value."""
        ahead = {name: ahead_us for name, ahead_us in self.skewed_clocks.items() if name in voters}
        ahead |= {name: wall.clamp(correct_us) - correct_us for name, wall in walls.items()}
        self.skewed_clocks = {name: ahead_us for name, ahead_us in ahead.items() if abs(ahead_us) > STEP_US}

    # -- the exchange of readings

    def encode_request(self, name: str, *, send_time: bool) -> bytes:
        """Return an encoded request for the clocks of the voter ``name``.

        If ``send_time`` is true, include the last result of `now_us` for the voter to adopt.
        """
        fields: dict[str, object] = {}
        if send_time:
            # The time is the earliest possible when the request arrives, and the base gives the latest.
            fields = {"count_us": self._base_us + self._read_at_us, "differing": dict(self.skewed_clocks)}
            if name in self._voter_bases:
                fields["max_base_us"] = self._voter_bases[name].high_us
        return json.dumps(fields).encode()

    def respond(self, request: bytes) -> bytes:
        """Return the encoded response to another host's request for this host's clock readings.

        If the request includes the sender's cluster time, this host adopts that time, unless it has become
        the leader itself.

        Raises:
            ValueError: If the request is malformed.
        """
        fields = json.loads(request)
        try:
            sent_us = int(fields["count_us"]) if "count_us" in fields else None
            max_base_us = int(fields.get("max_base_us", self._base_us))
            skewed_clocks = {str(name): int(us) for name, us in fields.get("differing", {}).items()}
        except (AttributeError, TypeError) as error:
            raise ValueError(f"malformed field: {error}") from None

        # The response describes the clocks as they were before this request.
        own = self._read_clocks(self.clocks.uptime_us())
        response = {
            "count_us": self._base_us + own.uptime_us,
            "clock_us": own.wall_us,
            "uptime_us": own.uptime_us,
            "told": self.is_synchronized,
        }

        is_leader = bool(self._voter_bases)
        if sent_us is not None and not is_leader:
            # Keep the base if it is within the sender's bounds, and otherwise move it to the nearest bound.
            earliest_us = sent_us - own.uptime_us
            if self.is_synchronized:
                self._base_us = max(earliest_us, min(self._base_us, max_base_us))
            else:
                self._base_us = earliest_us
            self._reached_us = sent_us
            self.is_synchronized = True
            self.skewed_clocks = skewed_clocks

        return json.dumps(response).encode()

    def decode_response(self, response: bytes, sent_us: int) -> ClockReading:
        """Return the reading in the response to a request that was sent at this host's uptime ``sent_us``.

        Raises:
            ValueError: If the response is malformed.
        """
        fields = json.loads(response)
        received_us = self.clocks.uptime_us()
        try:
            wall_us = int(fields["clock_us"])
            cluster_us = int(fields["count_us"])
            uptime_us = int(fields["uptime_us"])
            synchronized_us = cluster_us if fields["told"] else None
            return ClockReading(sent_us, received_us, uptime_us, wall_us, synchronized_us)
        except (KeyError, TypeError) as error:
            raise ValueError(f"invalid clock response: missing or malformed field {error}") from None

    def _read_clocks(self, uptime_us: int) -> ClockReading:
        wall_us = uptime_us + self.clocks.wall_ahead_us()
        cluster_us = uptime_us + self._base_us if self.is_synchronized else None
        return ClockReading(uptime_us, uptime_us, uptime_us, wall_us, cluster_us)


def _agree(votes: Collection[Bounds], walls: Collection[Bounds], voter_count: int, min_us: int) -> Bounds:
    """Return the bounds of the highest base that a majority of the voters supports.

    Args:
        votes: The bases according to the voters that have measured the elapsed time.
        walls: The bases according to the wall clocks of a majority of the voters, or more.
        voter_count: The number of voters.
        min_us: The lowest possible result.
    """

    def find_majority(values: Iterable[int]) -> int:
        """Return the highest value that a majority of the voters has reached."""
        return sorted(values, reverse=True)[voter_count // 2]

    def decide(votes_us: list[int], walls_us: list[int]) -> int:
        # Rule 3: a voter without a measurement votes for the time of the wall clocks. They may have been
        # set, so they cannot add time that no running voter has measured.
        wall_us = find_majority(walls_us)
        substitute_us = min(wall_us, max(votes_us, default=wall_us))
        substitutes_us = [substitute_us] * (voter_count - len(votes_us))
        return max(min_us, find_majority(votes_us + substitutes_us))

    low_us = decide([vote.low_us for vote in votes], [wall.low_us for wall in walls])
    high_us = decide([vote.high_us for vote in votes], [wall.high_us for wall in walls])
    return Bounds(low_us, high_us)
