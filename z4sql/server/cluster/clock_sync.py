"""Keeps the cluster's clock accurate, even if the clocks of a minority of the peers are wrong.

The leader compares the voters' clocks before it accepts its first write, and then twice per second. Each
comparison corrects cluster time (see `raftcore.host.cluster_time`). If the median of the wall clocks has
jumped, the leader also commits a command that changes the offset of the cluster's wall clock.

Between two comparisons, the leader relies on its own clock. A timestamp in the log cannot be taken back, so
the leader holds its commands back whenever that clock may have jumped. If the next comparison shows that the
process was only paused, the commands proceed. Otherwise they are discarded, and the peer starts again as if
it had just been elected.
"""

import asyncio
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Final

import structlog

from raftcore import STEP_US, ClockReading, Host, JobGuard, RaftError
from z4sql.server.cluster.peer_state import PeerState
from z4sql.server.rpc.forwarding import Leadership
from z4sql.tasks.commands.builder import CommandBuilder
from z4sql.tasks.machine import TaskMachine

TICK_S: Final = 0.1
"""The interval at which an idle peer reads its clock, so that idle time is not mistaken for a jump."""
_COMPARE_US: Final = 450_000
"""The minimum time between two comparisons, in microseconds. The next one starts at the following tick."""
_SUSPECT_ERROR_US: Final = 2_000
"""The error from which the leader's own clock is suspected of running at the wrong rate, in microseconds."""
_SUSPECT_US: Final = 3_000_000
"""How long a leader whose clock is suspect or untested compares clocks at every tick, in microseconds."""
_RESPONSE_TIMEOUT_S: Final = 1.0
_FAILURES_PER_WARNING: Final = 10

_log = structlog.get_logger()


class ClockSynchronizer:
    """Compares the voters' clocks while this peer is the leader, and corrects the cluster's clock.

    A new leader accepts writes only once it knows the cluster time. At that point, this class calls
    `Leadership.begin` and then `on_change`. It also calls `on_change` after `Leadership.restart`.
    """

    def __init__(
        self,
        host: Host,
        state: PeerState,
        leadership: Leadership,
        builder: CommandBuilder,
        on_change: Callable[[], None],
    ) -> None:
        self._host = host
        self._state = state
        self._leadership = leadership
        self._builder = builder
        self._on_change = on_change

        self._wake = asyncio.Event()
        """Set to request a comparison."""
        self._compare_at_us = 0
        """The uptime from which the next periodic comparison is due."""
        self._suspect_until_us = 0
        """The uptime until which the clocks are compared at every tick."""
        self._failure_count = 0
        """The number of consecutive comparisons that did not reach a majority."""
        self._gap_count = 0
        """The number of times that this peer's clock may have jumped."""
        self._is_holding = False
        """Whether commands are held back until the next comparison, because the clock may have jumped."""
        self._is_setting = False
        """Whether a command that changes the offset is in flight."""
        self._inherited_write_us: int | None = None
        """The timestamp of the last write before a new leader's first comparison, until the leader begins."""

        host.time.on_gap = self._on_gap

    def check_leadership(self) -> None:
        """Start the first comparison if this peer has just become the leader.

        Call this method whenever the peer's Raft role or state changes.
        """
        if self._leadership.is_ready_leader:
            return

        if not self._leadership.is_caught_up:
            self._host.time.stop_leading()
            self._inherited_write_us = None
            return

        machine = self._state.machine
        if machine is not None:
            voters = self._voters()
            if len(voters) == 1:
                # The only voter needs no responses, so it can begin immediately.
                self._host.time.now_us()
                self._correct({}, voters, machine)
                return

        self._wake.set()

    async def run(self) -> None:
        """Compare the voters' clocks periodically until canceled.

        The loop continues after any error, because a new leader accepts no writes until it knows the cluster
        time.
        """
        guard = JobGuard("clock")
        async with asyncio.TaskGroup() as group:
            group.create_task(self._tick_forever())
            while True:
                await self._wake.wait()
                with guard:
                    await self.step()
                    continue
                await asyncio.sleep(TICK_S)  # A recurring error must not block the event loop.

    async def _tick_forever(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            self.tick()

    def tick(self) -> None:
        """Check the leader's clock for a jump, and request a comparison if one is due."""
        if not self._leadership.is_caught_up:
            return

        self._host.time.now_us()  # Reading the clock calls `_on_gap` if it may have jumped.
        if self._is_blocked or self._host.time.clocks.uptime_us() >= self._compare_at_us:
            self._wake.set()

    async def step(self) -> None:
        """Compare the voters' clocks if this peer is the leader and a comparison was requested."""
        host = self._host
        is_requested = self._wake.is_set()
        host.time.now_us()  # Reading the clock calls `_on_gap` if it may have jumped.
        self._wake.clear()
        if not is_requested or not self._leadership.is_caught_up:
            return

        gap_count_before = self._gap_count
        is_urgent = self._is_blocked
        started_us = host.time.clocks.uptime_us()
        responses = await host.request_clocks(
            _RESPONSE_TIMEOUT_S, send_time=lambda: not self._is_blocked, urgent=is_urgent
        )

        host.time.now_us()
        machine = self._state.machine
        voters = self._voters()
        if machine is None or not self._leadership.is_caught_up:
            return
        if gap_count_before != self._gap_count:
            # Readings from before a jump would appear to confirm it.
            return

        # A correction needs the clocks of a majority of the voters, including this peer's own.
        responses = {name: reading for name, reading in responses.items() if name in voters}
        clock_count = len(responses) + 1
        if 2 * clock_count <= len(voters):
            self._failure_count += 1
            if self._failure_count % _FAILURES_PER_WARNING == 0:
                _log.warning("clock_quorum_timed_out", responses=len(responses))
            return

        self._failure_count = 0
        self._correct(responses, voters, machine)

        if started_us < self._suspect_until_us:
            self._compare_at_us = started_us  # Compare again at the next tick.
        else:
            self._compare_at_us = started_us + _COMPARE_US

    @property
    def _is_blocked(self) -> bool:
        """True if writes are waiting for a comparison."""
        return self._is_holding or not self._leadership.is_ready_leader

    def _on_gap(self) -> None:
        """Hold commands back until the next comparison, because this peer's clock may have jumped."""
        self._gap_count += 1
        if not self._leadership.is_caught_up:
            return

        self._wake.set()
        # The only voter has no other clock that could disprove its own.
        if not self._is_holding and len(self._voters()) > 1:
            self._is_holding = True
            self._host.hold_commands()

    def _correct(
        self, responses: Mapping[str, ClockReading], voters: list[str], machine: TaskMachine
    ) -> None:
        """Correct cluster time and its offset, and let the writes proceed that were waiting for that."""
        time = self._host.time
        is_ready = self._leadership.is_ready_leader
        if not is_ready:
            self._builder.forget_stamps()
            if self._inherited_write_us is None:
                self._inherited_write_us = machine.applied_monotonic_us

        skewed_before = time.skewed_clocks
        was_synchronized = time.is_synchronized
        behind_us, step_us = time.correct(
            self._host.config.name,
            responses,
            voters,
            offset_us=machine.clock.offset_us,
            last_write_us=machine.applied_monotonic_us,
        )
        has_jumped = abs(behind_us) > STEP_US

        if not was_synchronized:
            self._log_catch_up(machine)
        elif has_jumped:
            _log.warning("clock_corrected", by=_format_signed(behind_us), by_s=behind_us / 1e6)
        if abs(behind_us) > _SUSPECT_ERROR_US or not is_ready:
            self._suspect_until_us = time.clocks.uptime_us() + _SUSPECT_US
        _log_skew_changes(skewed_before, time.skewed_clocks)

        # Discard the held commands if their timestamps may come from a clock that jumped.
        if self._is_holding:
            self._is_holding = False
            may_have_proposed = is_ready or self._is_setting
            if has_jumped and may_have_proposed:
                self._restart()
                return
            self._host.release_commands()

        # A new leader begins only once the offset of the wall clock is right.
        if self._is_setting:
            return
        if step_us:
            self._set_offset(machine.clock.offset_us, step_us)
        elif self._inherited_write_us is not None:
            self._leadership.begin(self._inherited_write_us)
            self._inherited_write_us = None
            self._on_change()
            # The next leader continues from the time that the followers receive with the next comparison.
            self._wake.set()

    def _log_catch_up(self, machine: TaskMachine) -> None:
        """Log how far cluster time has advanced since the last write, if that is more than `STEP_US`."""
        if not machine.applied_monotonic_us:
            return

        stopped_us = self._host.time.now_us() - machine.applied_monotonic_us
        if stopped_us > STEP_US:
            _log.info("clock_caught_up", by=_format_signed(stopped_us), by_s=stopped_us / 1e6)

    def _restart(self) -> None:
        """Discard everything that was derived from a clock that has jumped."""
        self._leadership.restart()
        self._host.time.stop_leading()
        self._on_change()
        self._host.release_commands(discard=True)
        self._builder.forget_stamps()
        self._wake.set()

    def _set_offset(self, offset_us: int, step_us: int) -> None:
        """Propose a command that changes the wall clock's offset from `offset_us` by `step_us`."""

        def on_done(result: bytes | RaftError) -> None:
            self._is_setting = False
            if isinstance(result, RaftError):
                _log.info("clock_comparison_failed", reason=str(result))
            else:
                _log.warning("clock_set", by=_format_signed(step_us), by_s=step_us / 1e6)
                self._wake.set()

        self._is_setting = True
        try:
            self._host.propose(self._builder.set_clock(offset_us + step_us), on_done)
        except RaftError as error:
            on_done(error)

    def _voters(self) -> list[str]:
        """Return the names of the voters, and of this peer, which may be the leader while it is removed."""
        names = {self._host.config.name}
        if (status := self._host.status()) is not None:
            membership = status.membership
            names.update(member.name for member in membership.members if member.id in membership.voters)
        return list(names)


def _log_skew_changes(before: Mapping[str, int], after: Mapping[str, int]) -> None:
    """Log each peer whose clock has started or stopped differing from the cluster's clock."""
    for name in sorted(after.keys() - before.keys()):
        _log.warning("peer_clock_differs", peer=name, ahead=_format_signed(after[name]))
    for name in sorted(before.keys() - after.keys()):
        _log.info("peer_clock_agrees", peer=name)


def _format_signed(duration_us: int) -> str:
    """Format a duration with its sign, such as ``-2:00:00``."""
    sign = "-" if duration_us < 0 else "+"
    magnitude = timedelta(milliseconds=round(abs(duration_us) / 1000))
    return sign + str(magnitude)
