"""Tests that tasks are delivered on time, however the clocks of the peers misbehave.

The state machine, its indexes, cluster time and the clock comparison are the real code. Raft is not
simulated: there is one state, and there is a leader whenever a majority is up. Only the test knows the true
time. Each peer has a wall clock and an uptime clock, which may jump, stop or run at the wrong rate.

`History` covers years, in which any number of clocks are set. `MinorityHistory` covers minutes in small
steps, and allows almost no error because most clocks are correct.

To replay one history, run ``Z4_CLOCK_SEED=SEED pytest tests/server/delivery/test_clock_histories.py -m "not
long"``.
"""

import asyncio
import os
import random
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from raftcore.core.codec import encode_group
from raftcore.core.errors import NotLeader, RaftError
from raftcore.core.types import Entry, EntryKind, Index, Term
from raftcore.host.cluster_time import STEP_US, ClockReading, ClusterTime, HostClocks
from raftcore.replica import Done
from tests.samples import first_seed
from tests.tasks.audit import audit
from z4sql.server.cluster.clock_sync import TICK_S, ClockSynchronizer
from z4sql.tasks.commands.builder import CommandBuilder
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.ordering.due import DueReader
from z4sql.tasks.ordering.waits import NEVER
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.transitions.leasing import lease_outcome

MS, SECOND = 1_000, 1_000_000
HOUR, DAY = 3_600 * SECOND, 86_400 * SECOND
START_US = 1_700_000_000 * SECOND
TICK_US = int(TICK_S * SECOND)
COMPARED_US = 500 * MS
"""How long a leader may take to notice that a clock is wrong, in microseconds."""
ERRORS_US = (
    -2 * HOUR,
    2 * HOUR,
    -HOUR,
    HOUR,
    -400 * DAY,
    400 * DAY,
    -30 * 365 * DAY,
    30 * 365 * DAY,
    700 * MS,
    -700 * MS,
)
SLACK_US, SLACK_OF_STEP_US = 40 * MS, 50 * MS
"""The tolerated error in a task's delivery time, in microseconds.

`SLACK_US` always applies. `SLACK_OF_STEP_US` is added for each change of leader or clock, because each change
may cause an error that is too small for the cluster to detect and correct.
"""
HISTORIES = 120
HISTORIES_LONG = 1_000
"""The histories of one long case, which must fit into the time limit of a test."""
FAR_US = 9_000 * 365 * DAY
CHRONY_PPM = 83_333
"""The default limit of the rate at which chrony corrects a clock, in parts per million."""


class Peer:
    def __init__(self, name: str, world: History) -> None:
        self.name = name
        self.is_up = False
        self.error_us = 0
        """The error of the wall clock, apart from the effect of `rate_ppm`."""
        self.uptime_error_us = 0
        self.rate_ppm = 0
        """How much too fast both clocks run, in parts per million."""
        self.delay_us = 0
        """The additional time that messages take to reach this peer."""
        self._world, self._rate_since_us = world, world.now_us
        self.clocks = HostClocks(
            lambda: world.now_us + self._gained_us() + self.uptime_error_us,
            lambda: world.now_us + self._gained_us() + self.error_us,
        )
        self.time = ClusterTime(self.clocks)

    def start(self) -> None:
        self.is_up, self.time = True, ClusterTime(self.clocks)

    def set_rate(self, rate_ppm: int) -> None:
        gained_us = self._gained_us()
        self.error_us += gained_us
        self.uptime_error_us += gained_us
        self.rate_ppm, self._rate_since_us = rate_ppm, self._world.now_us

    def _gained_us(self) -> int:
        return (self._world.now_us - self._rate_since_us) * self.rate_ppm // 1_000_000


class Leader:
    """One term of a leader. It replaces the `Host` and the `Leadership` of the clock synchronizer."""

    def __init__(self, peer: Peer, world: History) -> None:
        self.peer, self.time, self._world = peer, peer.time, world
        self.config = SimpleNamespace(name=peer.name)
        self.is_caught_up, self.is_ready_leader = True, False
        self._held: list[tuple[bytes, Done]] | None = None
        machine = world.machine
        self.builder = CommandBuilder(
            peer.time.now_us,
            lambda: machine.applied_monotonic_us,
            lambda: machine.cluster_version,
            lambda: machine.clock.offset_us,
        )
        self.watch = ClockSynchronizer(self, world, self, self.builder, lambda: None)  # type: ignore[arg-type]

    def begin(self, _write_us: int) -> None:
        self.is_ready_leader = True

    def restart(self) -> None:
        self.is_ready_leader = False

    def resign(self) -> None:
        self.is_caught_up = self.is_ready_leader = False
        self.watch.check_leadership()

    def status(self) -> SimpleNamespace:
        members = [SimpleNamespace(id=peer.name, name=peer.name) for peer in self._world.peers]
        return SimpleNamespace(membership=SimpleNamespace(members=members, voters={m.id for m in members}))

    def propose(self, command: bytes, done: Done) -> None:
        if self._held is None:
            done(self._world.apply(command))
        else:
            self._held.append((command, done))

    def hold_commands(self) -> None:
        self._held = []

    def release_commands(self, *, discard: bool = False) -> None:
        held, self._held = self._held, None
        for command, done in held or ():
            done(NotLeader() if discard else self._world.apply(command))

    async def request_clocks(
        self, _timeout_s: float, *, send_time: Callable[[], bool], urgent: bool
    ) -> dict[str, ClockReading]:
        """Simulate `raftcore.host.host.Host.request_clocks`, with a network delay in each direction."""
        world, responses = self._world, {}
        for peer in world.peers:
            if peer.is_up and peer is not self.peer:
                sent_us = self.time.clocks.uptime_us()
                self.time.now_us()
                request = self.time.encode_request(peer.name, send_time=send_time())
                self._wait(peer.delay_us + world.random.randrange(world.jitter_us))
                response = peer.time.respond(request)
                self._wait(self.peer.delay_us + world.random.randrange(world.jitter_us))
                responses[peer.name] = self.time.decode_response(response, sent_us)
        return responses

    def _wait(self, duration_us: int) -> None:
        self._world.now_us += duration_us
        self.time.now_us()

    async def tick(self) -> None:
        """Run the synchronizer's timer, and the comparisons that writes have to wait for."""
        self.watch.tick()
        for _ in range(4):
            await self.watch.step()
        assert self.is_ready_leader and self._held is None, "the leader must accept writes"

    async def commit(self, command: bytes) -> bytes | None:
        """Return the result of a command, or None if the leader discarded it."""
        results: list[bytes | RaftError] = []
        self.propose(command, results.append)
        if not results:
            await self.tick()
        (result,) = results
        return result if isinstance(result, bytes) else None


@dataclass(slots=True)
class Band:
    """The range in which the error of the median of the peers' wall clocks lies during one period.

    The error is between ``low_us`` and ``high_us``, and the period ends at ``until_us``.
    """

    until_us: int
    low_us: int
    high_us: int


@dataclass(slots=True)
class ExpectedDelivery:
    """The time at which a task should be delivered, and the state of the simulation when it was created.

    If ``at_time`` is true, the task is due at a wall-clock time, and ``right_us`` is compared with the median
    of the peers' wall clocks. Otherwise, the task is due after a delay, and ``right_us`` is compared with the
    true time of the simulation.
    """

    at_time: bool
    right_us: int
    created_us: int
    changes: int
    believed_ahead_us: int
    believed_behind_us: int


class History:
    """A random history of clock changes and outages, determined by its seed."""

    def __init__(self, directory: Path, seed: int, sizes: tuple[int, ...] = (1, 1, 2, 3, 3, 3, 5)) -> None:
        self.random = random.Random(seed)
        self.now_us = START_US
        self.machine = TaskMachine(directory)
        self.machine.open()
        self.peers = [Peer(f"p{number}", self) for number in range(self.random.choice(sizes))]
        self.jitter_us = 2 * MS
        self.leader: Leader | None = None
        self.changed_at_us = 0
        """When the last change ended. No task is delivered during a change."""
        self.changes = 0
        """The number of times that a peer started, stopped or had its clock set."""
        self.believed_ahead_us = self.believed_behind_us = 0
        """How far the cluster's time may have drifted ahead of and behind the true time, in microseconds.

        The drift arises while all peers are down or suspended, because the cluster must then rely on wall
        clocks to learn how much time has passed.
        """
        self.wall_error_us = self.elapsed_error_us = 0
        """The cluster's wall clock and cluster time, each minus the true time, after the last change."""
        self.frozen: set[str] = set()
        """The names of the peers whose uptime clock has stopped since they last received the cluster time."""
        self.wanted: dict[str, ExpectedDelivery] = {}
        self.bands: list[Band] = []
        self.always_few_wrong = len(self.peers) > 2
        self.broken: list[str] = []

    # -- the cluster

    def elect(self, peer: Peer | None) -> None:
        if self.leader is not None:
            self.leader.resign()
        self.leader = None if peer is None else Leader(peer, self)
        if self.leader is not None:
            self.leader.watch.check_leadership()

    def apply(self, command: bytes) -> bytes:
        index = Index(self.machine.applied_index + 1)
        entry = Entry(Term(1), index, EntryKind.COMMANDS, encode_group([command]))
        ((result,),) = self.machine.apply([entry])
        return result

    async def changed(self, down: list[Peer] | None = None) -> None:
        """Handle a change to the clocks or to the set of live peers, and elect a new leader if needed."""
        for peer in down or ():
            peer.is_up = False
        up, count = [peer for peer in self.peers if peer.is_up], len(self.peers)
        self.changes += 1
        wrong = sum(abs(peer.error_us) > 10 * MS for peer in self.peers)
        self.always_few_wrong &= wrong <= (count - 1) // 2
        for band in self.bands:
            band.until_us = min(band.until_us, self.now_us)
        self.bands = [band for band in self.bands if band.until_us > self.now_us - COMPARED_US - SECOND]
        if 2 * len(up) <= count:
            self.elect(None)
            return
        errors = sorted(peer.error_us for peer in up)
        # The median of all clocks is within these bounds, whatever the unreachable clocks read.
        self.bands.append(Band(FAR_US * 2, errors[(count - 1) // 2 - count + len(up)], errors[count // 2]))
        await self.compare()

    async def compare(self) -> None:
        """Elect a leader if needed, let it compare the clocks, and update the test's tolerance.

        The tolerance grows by any error that the leader cannot detect, because it lacks a majority of correct
        clocks.
        """
        up = [peer for peer in self.peers if peer.is_up]
        synchronized = [peer for peer in up if peer.time.is_synchronized]
        counting = [peer for peer in synchronized if peer.name not in self.frozen]
        correct = [peer for peer in up if abs(peer.error_us - self.wall_error_us) < 10 * MS]
        is_known = 2 * len(counting) > len(self.peers) or (
            2 * len(correct) > len(self.peers) > 2 * (len(synchronized) - len(counting))
            and (counting or not synchronized)
        )
        if self.leader is None or self.leader.peer not in up:
            self.elect(self.random.choice(up))
        assert self.leader is not None
        await self.leader.tick()
        for _ in range(COMPARED_US // TICK_US):
            self.now_us += TICK_US
            await self.leader.tick()
        self.changed_at_us = self.now_us
        self.frozen -= {peer.name for peer in up}
        error_us = self.leader.builder.stamp_us() - self.now_us
        if not is_known:
            self.believed_behind_us += max(0, self.elapsed_error_us - error_us)
            # A running clock that is never too fast limits the time, whatever the other clocks read.
            if not synchronized:
                self.believed_ahead_us += max(0, error_us - self.elapsed_error_us)
            self.always_few_wrong = False
        self.elapsed_error_us, self.wall_error_us = error_us, self.clock_us() - self.now_us

    def clock_us(self) -> int:
        """Return the cluster's wall-clock time."""
        assert self.leader is not None
        return self.leader.builder.stamp_us() + self.machine.clock.offset_us

    # -- tasks

    async def create(self, *, at_time: bool, ahead_us: int, error_us: int = 0) -> None:
        """Create a task that is due either after a delay or at a wall-clock time.

        A wall-clock time is computed from a clock that is wrong by ``error_us`` microseconds.
        """
        if self.leader is None:
            return
        right_us = self.now_us + ahead_us + error_us
        if at_time and not 0 < right_us < FAR_US:
            return
        task = NewTask("n", deliver_at_us=right_us) if at_time else NewTask("n", tts_ms=ahead_us // MS)
        command = self.leader.builder.create_tasks([task])
        assert command.data is not None, command.invalid
        created_us = self.now_us
        if (result := await self.leader.commit(command.data)) is None:
            return
        (task_id,) = command.outcome(result).ids
        self.wanted[task_id] = ExpectedDelivery(
            at_time, right_us, created_us, self.changes, self.believed_ahead_us, self.believed_behind_us
        )

    async def deliver(self) -> int | None:
        """Lease the due tasks, and return the microseconds until the next one is due, or None."""
        assert self.leader is not None
        reader, now_us = DueReader(self.machine.store), self.leader.builder.stamp_us()
        due = reader.due(b"n", after=None, until_us=now_us, limit=100)
        if due:
            command = LifecycleCommands(self.leader.builder).lease("w", FAR_US * 5, due)
            if (result := await self.leader.commit(command)) is None:
                return 1
            tokens = lease_outcome(result)
            assert all(tokens), "a task that is indexed as due must be leasable"
            tasks = TaskReader(self.machine.store)
            for item in due:
                task = tasks.task_at(item.task_key)
                assert task is not None
                self.judge(task.id, self.wanted.pop(task.id), delivered=True)
        next_us = reader.find_first_us(b"n", NEVER)
        return None if next_us == NEVER else max(next_us - now_us, 1)

    def judge(self, task_id: str, wanted: ExpectedDelivery, *, delivered: bool) -> None:
        """Record a violation if the task was delivered too early or is overdue."""
        if wanted.at_time:
            bands = [band for band in self.bands if band.until_us >= self.now_us - COMPARED_US - SECOND]
            early_us = wanted.right_us - self.now_us - max(band.high_us for band in bands)
            since_us = max(wanted.created_us, self.changed_at_us)
            wall_us = self.now_us + min(band.low_us for band in bands)
            late_us = min(wall_us - wanted.right_us, self.now_us - since_us)
        else:
            early_us = wanted.right_us - self.now_us - (self.believed_ahead_us - wanted.believed_ahead_us)
            unknown_us = self.believed_behind_us - wanted.believed_behind_us
            late_us = self.now_us - max(wanted.right_us + unknown_us, self.changed_at_us)
        slack_us = SLACK_US + SLACK_OF_STEP_US * (self.changes - wanted.changes + 1)
        kind = "time" if wanted.at_time else "delay"
        if delivered and early_us > slack_us:
            self.broken.append(f"{kind}: {task_id} came {early_us / SECOND} s early")
        elif late_us > slack_us:
            self.broken.append(f"{kind}: {task_id} is {late_us / SECOND} s late")

    # -- time

    async def run(self, duration_us: int) -> None:
        """Advance the time and deliver tasks as they become due."""
        end_us = self.now_us + duration_us
        while self.now_us < end_us:
            left_us = end_us - self.now_us
            if self.leader is None:
                self.now_us = end_us
                return
            wait_us = await self.deliver()
            self.now_us += left_us if wait_us is None else min(left_us, wait_us)
            await self.leader.tick()
            error_us = self.clock_us() - self.now_us
            if self.always_few_wrong and abs(error_us) > SLACK_US + SLACK_OF_STEP_US * self.changes:
                self.broken.append(f"a minority of wrong clocks moved the cluster's by {error_us} us")
        if self.leader is None:
            return
        await self.deliver()
        for task_id, wanted in self.wanted.items():
            self.judge(task_id, wanted, delivered=False)

    async def event(self) -> None:
        subset = self.random.sample(self.peers, self.random.randint(1, len(self.peers)))
        match self.random.choice("dddddtttttwwrrkkssaz"):
            case "d":
                await self.create(at_time=False, ahead_us=self.spread_us())
            case "t":
                await self.create(at_time=True, ahead_us=self.spread_us(), error_us=subset[0].error_us)
            case "w":
                subset[0].error_us = self.random.choice(ERRORS_US)
                await self.changed()
            case "r":
                subset[0].error_us = self.random.randrange(-5 * MS, 5 * MS)
                await self.changed()
            case "k":
                await self.changed(down=subset)
            case "s":
                await self.start_all(wrong=0.1)
            case "a":
                await self.changed(down=self.peers)
                await self.run(self.random.randrange(40 * HOUR))
                await self.start_all(wrong=0.15)
            case _:
                await self.sleep([peer for peer in subset if peer.is_up])

    async def sleep(self, asleep: list[Peer]) -> None:
        """Suspend peers for a random time. Their monotonic clocks may stop, and their wall clocks too."""
        duration_us, is_frozen = self.random.randrange(10 * HOUR), self.random.random() < 0.5
        await self.changed(down=asleep)
        await self.run(duration_us)
        for peer in asleep:
            peer.is_up = True
            if is_frozen:
                peer.uptime_error_us -= duration_us
                self.frozen.add(peer.name)
                peer.error_us -= duration_us * (self.random.random() < 0.3)
        await self.changed()

    async def start_all(self, *, wrong: float) -> None:
        for peer in self.peers:
            if not peer.is_up:
                peer.start()
                if self.random.random() < wrong:
                    peer.error_us = self.random.choice(ERRORS_US)
        await self.changed()

    def spread_us(self) -> int:
        return int(10 ** self.random.uniform(2, 9.4)) * MS

    async def play(self) -> None:
        await self.start_all(wrong=0.2)
        for _ in range(self.random.randint(5, 40)):
            await self.run(int(10 ** self.random.uniform(1, 8)) * MS)
            await self.event()
        # Finally, correct every clock. No earlier error may persist.
        for peer in self.peers:
            peer.error_us = 0
        await self.start_all(wrong=0)
        await self.run(2 * COMPARED_US)
        assert abs(self.clock_us() - self.now_us) <= SLACK_US + SLACK_OF_STEP_US, "the clock is right again"
        before = set(self.wanted)
        await self.create(at_time=False, ahead_us=5 * SECOND)
        await self.create(at_time=True, ahead_us=5_400 * SECOND)
        await self.run(2 * HOUR)
        assert before >= self.wanted.keys(), "both tasks must be delivered"


class MinorityHistory(History):
    """A random history in which the clocks of a minority jump and run at wrong rates, also on the leader."""

    def __init__(self, directory: Path, seed: int, sizes: tuple[int, ...] = (3, 3, 5)) -> None:
        super().__init__(directory, seed, sizes)
        self.wrong = self.peers[: (len(self.peers) - 1) // 2]
        self.tolerance_us = 5 * MS
        """By how much a duration may be wrong, if no leader changes while it passes."""
        self.lowest_error_us = FAR_US
        """The lowest difference between a timestamp in the log and the true time, for the current leader."""
        self.may_be_late = False

    def elect(self, peer: Peer | None) -> None:
        super().elect(peer)
        self.changes += 1
        self.lowest_error_us += self.tolerance_us

    def apply(self, command: bytes) -> bytes:
        """Check the time between any two writes, which decides when leases and retention periods end."""
        result = super().apply(command)
        error_us = self.machine.applied_monotonic_us - self.now_us
        self.lowest_error_us = min(self.lowest_error_us, error_us)
        # A held command is applied a few round trips after it was stamped.
        if (gained_us := error_us - self.lowest_error_us) > self.tolerance_us + 10 * self.jitter_us:
            self.broken.append(f"cluster time gained {gained_us / SECOND} s")
        return result

    def judge(self, task_id: str, wanted: ExpectedDelivery, *, delivered: bool) -> None:
        slack_us = self.tolerance_us * (self.changes - wanted.changes + 1) + SLACK_OF_STEP_US * wanted.at_time
        late_us = self.now_us - max(wanted.right_us, self.changed_at_us)
        if delivered and wanted.right_us - self.now_us > slack_us:
            self.broken.append(f"{task_id} came {(wanted.right_us - self.now_us) / SECOND} s early")
        elif late_us > slack_us + TICK_US + 20 * self.jitter_us and not self.may_be_late:
            self.broken.append(f"{task_id} is {late_us / SECOND} s late")

    async def run(self, duration_us: int) -> None:
        """Advance the time by ticks. The leader writes before each tick, so a jump is still unnoticed."""
        end_us = self.now_us + duration_us
        while self.now_us < end_us:
            assert self.leader is not None
            await self.deliver()
            if self.random.random() < 0.1:
                at_time = self.random.random() < 0.2
                await self.create(at_time=at_time, ahead_us=int(10 ** self.random.uniform(2, 5.5)) * MS)
            started_us = self.now_us
            await self.leader.tick()
            self.now_us = max(self.now_us, started_us + TICK_US)
        await self.deliver()
        for task_id, wanted in self.wanted.items():
            self.judge(task_id, wanted, delivered=False)

    async def lead(self, peer: Peer, *, after_us: int = 0) -> None:
        """Start the peers that are down, and elect ``peer`` after ``after_us`` without a leader."""
        self.elect(None)
        self.now_us += after_us
        for stopped in self.peers:
            if not stopped.is_up:
                stopped.start()
        await self.fail_over(peer)

    async def fail_over(self, peer: Peer) -> None:
        self.elect(peer)
        assert self.leader is not None
        await self.leader.tick()
        self.changed_at_us = self.now_us

    def set_rate(self, peer: Peer, rate_ppm: int) -> None:
        peer.set_rate(rate_ppm)
        # The error arises before the leader's next comparison. A slow clock may be followed by a fast one.
        self.tolerance_us = max(self.tolerance_us, 5 * MS + 2 * COMPARED_US * abs(rate_ppm) // 1_000_000)

    async def event(self) -> None:
        assert self.leader is not None
        wrong, anyone = self.random.choice(self.wrong), self.random.choice(self.peers)
        by_us = self.random.choice((-1, 1, 1)) * self.random.choice((SECOND, 60 * SECOND, 2 * DAY))
        match self.random.choice("uubbwrrrllkdnap"):
            case "u":
                wrong.uptime_error_us += by_us
            case "b":
                wrong.uptime_error_us += by_us
                wrong.error_us += by_us
            case "w":
                wrong.error_us += by_us
            case "r":
                self.set_rate(wrong, self.random.choice((0, 500, CHRONY_PPM, -CHRONY_PPM)))
            case "l":
                await self.lead(self.random.choice((wrong, anyone)))
            case "k":
                anyone.is_up = False
                anyone.uptime_error_us -= self.random.choice((0, DAY))
                await self.lead(self.random.choice((wrong, anyone)), after_us=SECOND)
            case "d":
                # The only clock that could outvote a wrong one is down, so the lower time has to prevail.
                down = self.peers[-1]
                down.is_up = False

                # If half of the running clocks are slow, they cannot be told from correct clocks beside fast
                # ones, whatever their wall clocks read.
                self.may_be_late |= all(peer.rate_ppm < 0 for peer in self.wrong)
                self.may_be_late |= len(self.peers) == 3 and by_us < 0
                wrong.uptime_error_us += by_us
                wrong.error_us += by_us
                self.may_be_late |= wrong.clocks.wall_us() < self.now_us
                await self.fail_over(self.random.choice(self.peers[:-1]))
                await self.run(5 * SECOND)
                down.is_up = True
            case "n":
                for peer in self.wrong:
                    peer.set_rate(0)
                    peer.error_us = 0
                await self.run(2 * COMPARED_US)
                self.random.shuffle(self.peers)
                self.wrong = self.peers[: len(self.wrong)]
            case "a":
                for peer in self.peers:
                    peer.is_up = False
                await self.lead(anyone, after_us=self.random.choice((20 * SECOND, HOUR)))
            case _:
                self.now_us += SECOND
                self.changed_at_us = self.now_us

    async def play(self) -> None:
        await self.lead(self.random.choice(self.peers))
        for _ in range(15):
            await self.run(self.random.randrange(SECOND, 8 * SECOND))
            await self.event()
        await self.run(2 * SECOND)
        if abs(error_us := self.clock_us() - self.now_us) > SLACK_OF_STEP_US + self.tolerance_us:
            self.broken.append(f"the cluster's clock is wrong by {error_us / SECOND} s")


def seeds(count: int, part: int) -> Iterator[int]:
    seed_text = os.environ.get("Z4_CLOCK_SEED")
    first = first_seed() + part * count
    return iter([int(seed_text)] if seed_text else range(first, first + count))


@contextmanager
def checked[H: "History"](history: H, directory: Path, seed: int) -> Iterator[H]:
    """Yield ``history``, and then require that it broke no guarantee."""
    try:
        with capture_logs():
            yield history
        problems = [*history.broken, *audit(history.machine.store)]
        assert not problems, problems[:5]
    except Exception as error:
        error.add_note(f"replay with Z4_CLOCK_SEED={seed}")
        raise
    finally:
        history.machine.close()
        shutil.rmtree(directory)


async def play_all(directory: Path, count: int, kind: type[History] = History, part: int = 0) -> None:
    for seed in seeds(count, part):
        with checked(kind(directory / str(seed), seed), directory / str(seed), seed) as history:
            await history.play()


@pytest.mark.expensive
def test_wrong_clocks_make_no_task_early_or_late(tmp_path: Path) -> None:
    asyncio.run(play_all(tmp_path, HISTORIES))


@pytest.mark.expensive
def test_minority_of_clocks_that_jump_or_drift_makes_nothing_early_or_late(tmp_path: Path) -> None:
    asyncio.run(play_all(tmp_path, HISTORIES // 6, MinorityHistory))


@pytest.mark.expensive_after(1)
@pytest.mark.parametrize(
    ("rate_ppm", "leader"), [(CHRONY_PPM, 0), (-CHRONY_PPM, 0), (2_000, 0), (CHRONY_PPM, 1)]
)
async def test_errors_of_a_drifting_clock_do_not_add_up(tmp_path: Path, rate_ppm: int, leader: int) -> None:
    with checked(MinorityHistory(tmp_path / "state", 1, (3,)), tmp_path / "state", 1) as history:
        history.jitter_us = 5 * MS
        await history.lead(history.peers[leader])
        history.set_rate(history.peers[0], rate_ppm)
        history.tolerance_us += history.jitter_us
        await history.create(at_time=False, ahead_us=200 * SECOND)
        await history.run(201 * SECOND)


@pytest.mark.parametrize("fault", ["jump", "drift"])
@pytest.mark.parametrize("second", [0, 2], ids=["leader", "follower"])
@pytest.mark.parametrize("rate_ppm", [500, -500])
async def test_past_drift_of_one_clock_has_no_effect_when_another_clock_fails(
    tmp_path: Path, rate_ppm: int, second: int, fault: str
) -> None:
    """Only one clock is wrong at a time, so the two faults must not form a majority."""
    with checked(MinorityHistory(tmp_path / "state", 1, (3,)), tmp_path / "state", 1) as history:
        history.jitter_us, history.tolerance_us = 200, 2 * MS
        await history.lead(history.peers[0])
        first = history.peers[1]
        first.set_rate(rate_ppm)
        await history.run(18 * SECOND)
        first.set_rate(0)
        first.error_us = 0
        await history.run(2 * COMPARED_US)
        if fault == "jump":
            history.peers[second].uptime_error_us += rate_ppm * SECOND
        else:
            history.peers[second].set_rate(rate_ppm)
        for _ in range(18):
            await history.run(SECOND)
            assert abs(history.clock_us() - history.now_us) <= history.tolerance_us


@pytest.mark.parametrize("lag_us", [40 * MS, 400 * MS])
async def test_catching_up_after_a_lag_shortens_a_delay_by_at_most_the_normal_skew(
    tmp_path: Path, lag_us: int
) -> None:
    """A slow clock prevails while a voter is down. After a later jump, the wall clocks replace that voter."""
    with checked(MinorityHistory(tmp_path / "state", 1, (3,)), tmp_path / "state", 1) as history:
        leader, slow, down = history.peers
        history.jitter_us, history.tolerance_us, history.may_be_late = 200, STEP_US, True
        await history.lead(leader)
        down.is_up = False
        slow.set_rate(-lag_us // 10)
        await history.run(10 * SECOND)
        slow.set_rate(0)
        slow.error_us = 0
        await history.run(2 * COMPARED_US)
        await history.create(at_time=False, ahead_us=5 * SECOND)
        task_id = next(reversed(history.wanted))
        assert history.now_us - history.machine.applied_monotonic_us > lag_us // 2
        leader.uptime_error_us += DAY
        await history.run(6 * SECOND)
        assert task_id not in history.wanted, "the task must be delivered, and `judge` checks how early"


@pytest.mark.parametrize("jitter_us", [200, 2 * MS])
@pytest.mark.parametrize("wrong", [0, 1], ids=["leader", "follower"])
async def test_cluster_does_not_follow_a_clock_that_catches_up_while_a_voter_is_down(
    tmp_path: Path, wrong: int, jitter_us: int
) -> None:
    """A slow clock prevails, and chrony then speeds it up. The cluster must not speed up with it."""
    with checked(MinorityHistory(tmp_path / "state", 1, (3,)), tmp_path / "state", 1) as history:
        history.jitter_us = jitter_us
        history.may_be_late = True

        # Two documented errors add up: catching up, and what a fast leader gains between two comparisons.
        history.tolerance_us = STEP_US
        if wrong == 0:
            history.tolerance_us += COMPARED_US * CHRONY_PPM // 1_000_000

        await history.lead(history.peers[0])
        history.peers[2].is_up = False

        history.peers[wrong].set_rate(-CHRONY_PPM)
        await history.run(12 * SECOND)
        history.peers[wrong].set_rate(CHRONY_PPM)
        await history.run(2 * COMPARED_US)

        await history.create(at_time=False, ahead_us=10 * SECOND)
        task_id = next(reversed(history.wanted))
        assert history.now_us - history.machine.applied_monotonic_us > 10 * STEP_US, "cluster time must lag"
        await history.run(12 * SECOND)
        assert task_id not in history.wanted, "the task must be delivered, and `judge` checks how early"


async def test_new_leader_does_not_shorten_delays_by_correcting_its_lag(tmp_path: Path) -> None:
    with checked(MinorityHistory(tmp_path / "state", 1, (3,)), tmp_path / "state", 1) as history:
        old, lagging, third = history.peers
        lagging.delay_us = 150 * MS
        await history.lead(old)
        for _ in range(5):
            assert history.leader is not None
            await history.leader.tick()
        lagging.delay_us, third.is_up = 0, False
        old.start()
        await history.fail_over(lagging)
        for _ in range(20):
            await history.create(at_time=False, ahead_us=15 * SECOND)
            await history.run(TICK_US)
        third.is_up = True
        await history.run(12 * SECOND)
        await history.fail_over(third)
        await history.run(5 * SECOND)
        assert abs(history.clock_us() - history.now_us) < SLACK_OF_STEP_US


async def test_lag_of_a_new_leader_steps_the_wall_clock_and_makes_a_delay_late(tmp_path: Path) -> None:
    """All clocks are correct, but the next leader learns the cluster time from slow messages."""
    with checked(MinorityHistory(tmp_path / "state", 1, (3,)), tmp_path / "state", 1) as history:
        old, lagging, _ = history.peers
        for peer in history.peers:
            peer.delay_us = 60 * MS
        history.may_be_late = True
        await history.lead(old)
        await history.run(SECOND)
        await history.create(at_time=False, ahead_us=DAY)
        task_id = next(reversed(history.wanted))

        def read_next_attempt_us() -> int:
            task = TaskReader(history.machine.store).get("n", task_id)
            assert task is not None and task.next_attempt_at_us is not None
            return task.next_attempt_at_us

        planned_us, offset_us = read_next_attempt_us(), history.machine.clock.offset_us
        with capture_logs() as events:
            await history.fail_over(lagging)
            for peer in history.peers:
                peer.delay_us = 0
            await history.run(2 * SECOND)
        (step_us,) = (round(event["by_s"] * SECOND) for event in events if event["event"] == "clock_set")
        assert read_next_attempt_us() - planned_us == history.machine.clock.offset_us - offset_us == step_us
        assert STEP_US < step_us <= 60 * MS + history.jitter_us


async def join_late(directory: Path) -> None:
    history = History(directory, seed=1)
    wrong, *right = (Peer(f"p{number}", history) for number in range(3))
    wrong.error_us, history.peers = 2 * HOUR, [wrong]
    try:
        wrong.start()
        await history.changed()
        assert history.clock_us() - history.now_us > HOUR, "a single peer must use its own clock"
        for peer in right:
            peer.start()
        history.peers += right
        await history.run(COMPARED_US)
        assert abs(history.clock_us() - history.now_us) <= SLACK_US + SLACK_OF_STEP_US
    finally:
        history.machine.close()


def test_clocks_of_new_voters_take_effect_immediately(tmp_path: Path) -> None:
    """When peers join a cluster as voters, their clocks immediately count toward the cluster's time.

    This matters at startup, because the first of three peers briefly forms a cluster on its own.
    """
    asyncio.run(join_late(tmp_path))


@pytest.mark.long
@pytest.mark.parametrize("part", range(20))
def test_many_histories_of_wrong_clocks_make_no_task_early_or_late(tmp_path: Path, part: int) -> None:
    asyncio.run(play_all(tmp_path, HISTORIES_LONG, part=part))


@pytest.mark.long
def test_many_histories_of_clocks_that_jump_or_drift_make_nothing_early_or_late(tmp_path: Path) -> None:
    asyncio.run(play_all(tmp_path, HISTORIES_LONG, MinorityHistory))
