"""Keeps the cluster's clock accurate, even if the system clocks of some peers are wrong.

The cluster's wall clock is the sum of a monotonic time, which cannot be set (see
`raftcore.host.cluster_time`), and an offset. The leader periodically compares the system clocks of all
voters. If the median of those clocks has jumped, the leader commits a command that changes the offset to
match.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import timedelta
from typing import Final

import structlog

from raftcore import STEP_US, ClockReading, Host, RaftError, agree
from z4sql.cluster.peer_state import PeerState
from z4sql.rpc.forwarding import Leadership
from z4sql.tasks.commands import CommandBuilder
from z4sql.tasks.machine import TaskMachine

_POLL_S: Final = 0.5
COMPARE_US: Final = 10_000_000
_RESPONSE_TIMEOUT_S: Final = 1.0
_MAJORITY_US: Final = 10_000_000
"""How long a new leader waits for a majority of voters to report their clocks, in microseconds.

This timeout applies if the leader does not know the cluster time yet. Waiting delays no writes, because the
leader could not commit any without a majority.
"""
_APPLY_S: Final = 5.0

_log = structlog.get_logger()


class ClockSynchronizer:
    """Compares the voters' clocks while this peer is the leader, and corrects the cluster's clock.

    A new leader accepts writes only once it knows the cluster time. At that point, this class calls
    `Leadership.begin` and then `on_begin`.
    """

    def __init__(
        self,
        host: Host,
        state: PeerState,
        leadership: Leadership,
        builder: CommandBuilder,
        on_begin: Callable[[], None],
    ) -> None:
        self._host = host
        self._state = state
        self._leadership = leadership
        self._builder = builder
        self._on_begin = on_begin
        self._wake = asyncio.Event()
        self._compare_at_us = 0
        self._compared_voters: frozenset[int] = frozenset()
        """The IDs of the voters when clocks were last compared.

        If the voters change, clocks are compared again.
        """

    def check_leadership(self) -> None:
        """Allow this peer to accept writes if it has just become the leader and can trust its clock.

        Call this method whenever the peer's Raft role or state changes.

        Before a new leader accepts writes, it may have to wait until `run` has compared the clocks of all
        voters. This method skips that comparison in either of these cases:

        - The leader's estimate of the cluster's time is reliable (see `ClusterTime.is_uncertain`), and the
          election timeout has not been raised above its default to allow for a slow network.
        - The leader is the only voter, and the cluster's clock needs no correction.
        """
        machine = self._state.machine
        if machine is None or self._leadership.is_ready_leader:
            return
        time = self._host.time
        # Command timestamps give followers the cluster time sooner than the clock exchange does.
        time.advance_to(machine.clock_us)
        if not self._leadership.is_caught_up:
            return
        self._compare_at_us = 0
        # On a slow network, a former follower's cluster time lags noticeably, so clocks must be compared
        # first. Correcting the time later would shorten the leases granted in the meantime.
        if not time.is_uncertain and not self._host.config.latency_allowance_s:
            self._begin(machine.clock_us)
        elif len(self._voters()) == 1 and not agree([time.own()], 0, machine.clock.offset_us).offset_us:
            self._apply_consensus({}, machine)
            time.confirm()
            self._begin(machine.clock_us)
        self._wake.set()

    async def run(self) -> None:
        """Compare the voters' clocks periodically until cancelled.

        The loop continues after any error, because a new leader accepts no writes until it knows the cluster
        time.
        """
        while True:
            try:
                async with asyncio.timeout(_POLL_S):
                    await self._wake.wait()
            except TimeoutError:
                pass
            self._wake.clear()
            try:
                await self.step()
            except RaftError as error:
                _log.info("clock_comparison_failed", reason=str(error))
            except Exception:
                _log.exception("clock_comparison_failed")

    async def step(self) -> None:
        """Compare the voters' clocks if this peer is the leader and a comparison is due.

        Raises:
            RaftError: If the command that sets the clock failed or its outcome is unknown.
        """
        machine = self._state.machine
        if machine is not None and self._leadership.is_caught_up:
            time = self._host.time
            is_due = time.clocks.uptime_us() >= self._compare_at_us
            if is_due or time.is_uncertain or self._voters() != self._compared_voters:
                await self._compare(machine)

    async def _compare(self, machine: TaskMachine) -> None:
        host, last_write_us = self._host, machine.clock_us
        was_synchronized, is_awaited = host.time.is_synchronized, not self._leadership.is_ready_leader
        responses = await host.request_clocks(
            _RESPONSE_TIMEOUT_S, send_time=was_synchronized, urgent=is_awaited
        )
        until_us = host.time.clocks.uptime_us() + _MAJORITY_US
        while not was_synchronized and 2 * (len(responses) + 1) <= len(self._voters()):
            if not self._leadership.is_caught_up:
                return
            if host.time.clocks.uptime_us() >= until_us:
                _log.warning("clock_quorum_timed_out", responses=len(responses))
                break
            responses = await host.request_clocks(_RESPONSE_TIMEOUT_S, send_time=False, urgent=is_awaited)
        if not self._leadership.is_caught_up:
            return
        behind_us = -host.time.ahead_us()
        previous_us, by_us = machine.clock.offset_us, self._apply_consensus(responses, machine)
        behind_us += host.time.ahead_us()
        if by_us:
            try:
                await host.apply(self._builder.set_clock(previous_us + by_us), _APPLY_S)
            except RaftError:
                self._compare_at_us = 0
                raise
            _log.warning("clock_set", by=_format_signed(by_us), by_s=by_us / 1e6)
        host.time.confirm()
        if not self._leadership.is_ready_leader and self._leadership.is_caught_up:
            self._begin(last_write_us)
        if not was_synchronized or behind_us > STEP_US:
            # Send the time to the followers, because the next leader continues from the time it last
            # received.
            await host.request_clocks(_RESPONSE_TIMEOUT_S, send_time=True)

    def _apply_consensus(self, responses: dict[str, ClockReading], machine: TaskMachine) -> int:
        """Advance cluster time to the value that the voters agree on, and record which clocks deviate.

        Returns:
            The correction to apply to the cluster's wall clock, in microseconds.
        """
        time, offset_us, voters = self._host.time, machine.clock.offset_us, self._voters()
        own = time.own()
        clocks = {self._host.config.name: own, **responses}
        agreed = agree(clocks.values(), max(len(voters) - len(clocks), 0), offset_us)
        if agreed.monotonic_us > STEP_US and machine.clock_us:
            _log.info(
                "clock_caught_up", by=_format_signed(agreed.monotonic_us), by_s=agreed.monotonic_us / 1e6
            )
        if self._leadership.is_ready_leader and agreed.monotonic_us <= STEP_US:
            time.slew(agreed.monotonic_us)
        else:
            time.advance_to(time.monotonic_us() + agreed.monotonic_us)
        wall_clock_us = agreed.monotonic_us + offset_us + agreed.offset_us
        # Cluster time can lag by the network delay. Allow for that delay, so that it is not reported as skew
        # of this peer's clock.
        delay_us = min((reply.uncertainty_us for reply in responses.values()), default=0)
        clocks[self._host.config.name] = own._replace(uncertainty_us=delay_us)
        skewed_clocks = {name: reply.differs_us(wall_clock_us) for name, reply in clocks.items()}
        skewed_clocks = {
            name: ahead_us for name, ahead_us in skewed_clocks.items() if abs(ahead_us) > STEP_US
        }
        for name in sorted(skewed_clocks.keys() - time.skewed_clocks.keys()):
            _log.warning("peer_clock_differs", peer=name, ahead=_format_signed(skewed_clocks[name]))
        for name in sorted(time.skewed_clocks.keys() - skewed_clocks.keys()):
            _log.info("peer_clock_agrees", peer=name)
        time.skewed_clocks = skewed_clocks
        uptime_us = time.clocks.uptime_us()
        if len(clocks) >= len(voters) or uptime_us >= self._compare_at_us:
            # Retry soon if a new voter has not responded yet, but stop waiting for it after one interval.
            self._compared_voters, self._compare_at_us = voters, uptime_us + COMPARE_US
        return agreed.offset_us

    def _begin(self, last_write_us: int) -> None:
        self._leadership.begin(last_write_us)
        self._on_begin()

    def _voters(self) -> frozenset[int]:
        status = self._host.status()
        return frozenset() if status is None else status.membership.voters


def _format_signed(duration_us: int) -> str:
    """Format a duration with its sign, such as ``-2:00:00``."""
    return ("-" if duration_us < 0 else "+") + str(timedelta(milliseconds=round(abs(duration_us) / 1000)))
