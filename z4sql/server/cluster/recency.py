"""Tracks when this peer's replica of the task shard was last known to be current.

Contact with a leader proves nothing, because a follower can receive heartbeats while it lacks entries or is
slow to apply them. The peer therefore starts a *probe*, a linearizable read of its own, every second by
default. When it completes, the replica has every write that was acknowledged before it started. A
linearizable SQL query waits for a probe too, because a single read would fail in an election or on a slow
link.
"""

import asyncio
import math
import time
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Final

from grpc import StatusCode

from raftcore import Host, Index, RaftError, ReadFailed
from z4sql.server.cluster.peer_state import PeerState
from z4sql.server.rpc.errors import NO_LEADER, CallError
from z4sql.server.rpc.forwarding import TIMEOUT_S, limit_wait_s
from z4sql.server.rpc.methods import CallHeaders, require_open
from z4sql.times import format_duration

_MAX_LAG_S: Final = 10.0
_MAX_LAG_ELECTION_TIMEOUTS: Final = 5
_PROBES_PER_MAX_LAG: Final = 10
_RETRY_INTERVAL_S: Final = 0.1
"""The interval of the probes while the replica is not recent or a query waits for one, in seconds."""
_MAX_PENDING_PROBES: Final = 256


class Recency:
    """Confirms that the replica is recent, or that it has all acknowledged writes."""

    def __init__(self, host: Host, state: PeerState) -> None:
        self._host = host
        self._state = state
        election_timeout_s = host.config.core.election_timeout_us / 1_000_000
        self._max_lag_s = max(_MAX_LAG_S, _MAX_LAG_ELECTION_TIMEOUTS * election_timeout_s)
        self._interval_s = self._max_lag_s / _PROBES_PER_MAX_LAG
        self._current_at_s = -math.inf
        """The `time.monotonic` time at which the latest successful probe started."""
        self._current_index = 0
        """The log index that the replica had to apply for that probe."""
        self._current_probe = 0
        """The number of that probe. Probes are numbered in the order in which they start."""
        self._started_probes = 0
        self._last_started_s = -math.inf
        self._pending_probes = 0
        self._confirmed = asyncio.Event()

    @property
    def recent_until_s(self) -> float:
        """The `time.monotonic` time until which the replica's present state counts as recent."""
        return self._confirmed_at_s + self._max_lag_s

    @property
    def _confirmed_at_s(self) -> float:
        """The time at which the replica's present state was last known to be current."""
        # A peer that is removed and added again starts with an empty replica, which no probe has confirmed.
        if self._state.applied_index() < self._current_index:
            return -math.inf
        return self._current_at_s

    @property
    def is_recent(self) -> bool:
        return time.monotonic() <= self.recent_until_s

    @property
    def lag_ms(self) -> int:
        """How far the replica may be behind the cluster, or 0 while the probes succeed as usual.

        If no probe has confirmed this replica, this is the age of the replica's newest write.
        """
        confirmed_at_s = self._confirmed_at_s
        if confirmed_at_s == -math.inf:
            return self._measure_write_age_us() // 1000

        lag_s = time.monotonic() - confirmed_at_s
        return round(lag_s * 1000) if lag_s > 2 * self._interval_s else 0

    def describe_lag(self) -> str:
        """Return a sentence, without its period, that states how old the data of this peer may be."""
        lag = format_duration(timedelta(seconds=math.ceil(self.lag_ms / 1000)))
        return f"{self._host.config.name} cannot confirm that its data is current, and may be {lag} behind"

    async def run(self) -> None:
        """Probe the replica periodically until canceled."""
        while True:
            self._start_probe()
            await asyncio.sleep(self._interval_s if self.is_recent else _RETRY_INTERVAL_S)

    async def require(self, context: CallHeaders) -> None:
        """Wait until the replica is recent, for as long as the deadline of the call allows.

        Raises:
            CallError: UNAVAILABLE if the replica does not catch up in time, or if this peer has none.
        """
        if self.is_recent:
            return
        require_open(self._state.reader())

        left_s = context.time_remaining()
        if left_s is None:
            left_s = TIMEOUT_S
        wait_s = limit_wait_s(left_s)

        self._start_probe()
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while not self.is_recent:
                    self._confirmed.clear()
                    await self._confirmed.wait()

        if not self.is_recent:
            raise CallError(
                StatusCode.UNAVAILABLE,
                f"{self.describe_lag()}. Retry, or use another peer. To read the old data anyway, set "
                "allow_stale (z4t: --allow-stale)",
                reason=NO_LEADER,
            )

    async def confirm(self, timeout_s: float) -> Index:
        """Wait until the replica has every write that was acknowledged before this call.

        Returns:
            A log index that covers those writes.

        Raises:
            ReadFailed: If no probe succeeds within `timeout_s` seconds.
        """
        # An earlier probe proves nothing, because the leader may have answered it before the latest write.
        earlier_probes = self._started_probes
        self._start_probe()

        try:
            async with asyncio.timeout(timeout_s):
                while self._current_probe <= earlier_probes:
                    await self._wait_for_progress()
        except TimeoutError:
            raise ReadFailed(f"no probe succeeded within {timeout_s} s") from None
        return Index(self._current_index)

    async def _wait_for_progress(self) -> None:
        """Wait briefly for a probe to succeed. Otherwise start one, unless another caller just has."""
        self._confirmed.clear()
        try:
            async with asyncio.timeout(_RETRY_INTERVAL_S):
                await self._confirmed.wait()
        except TimeoutError:
            if time.monotonic() - self._last_started_s >= _RETRY_INTERVAL_S:
                self._start_probe()

    def _start_probe(self) -> None:
        # Probes overlap, so that a slow or lost one does not delay the next.
        if self._pending_probes == _MAX_PENDING_PROBES:
            return

        self._started_probes += 1
        self._last_started_s = time.monotonic()
        on_done = partial(self._on_probe_done, self._started_probes, self._last_started_s)

        self._pending_probes += 1
        try:
            # A probe lives as long as the lag that it could confirm.
            self._host.read(on_done, min_wait_s=self._max_lag_s)
        except RaftError:
            self._pending_probes -= 1

    def _on_probe_done(self, number: int, started_s: float, result: Index | RaftError) -> None:
        self._pending_probes -= 1
        if not isinstance(result, RaftError) and number > self._current_probe:
            self._current_probe = number
            self._current_at_s = started_s
            self._current_index = result
            self._confirmed.set()

    def _measure_write_age_us(self) -> int:
        newest_us = self._state.applied_monotonic_us()
        if not newest_us:
            return 0

        written_at_us = self._state.clock().to_wall_clock(newest_us)
        return max(0, self._host.time.clocks.wall_us() - written_at_us)
