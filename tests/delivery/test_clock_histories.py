"""Tests that tasks are delivered on time, however the clocks of the peers misbehave.

The state machine, its indexes, cluster time and the clock comparison are the real code. Raft is not
simulated: there is one state, and there is a leader whenever a majority is up. Only the test knows the true
time. Each peer has a wall clock that is off by `Peer.error_us`, and a monotonic clock that may stop while its
machine is suspended.

To replay one history, run ``Z4_CLOCK_SEED=SEED pytest tests/delivery/test_clock_histories.py -m "not long"``.
"""

from __future__ import annotations

import asyncio
import os
import random
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from raftcore.core.codec import encode_group
from raftcore.core.types import Entry, EntryKind, Index, Term
from raftcore.host.cluster_time import ClockReading, ClusterTime, HostClocks
from tests.samples import first_seed
from tests.tasks.audit import audit
from z4sql.cluster.clock_sync import ClockSynchronizer
from z4sql.tasks.commands import CommandBuilder, LifecycleCommands
from z4sql.tasks.due import DueReader
from z4sql.tasks.lifecycle import lease_outcome
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.model import NewTask
from z4sql.tasks.reader import TaskReader

pytestmark = pytest.mark.system

MS, SECOND = 1_000, 1_000_000
HOUR, DAY = 3_600 * SECOND, 86_400 * SECOND
START_US = 1_700_000_000 * SECOND
COMPARED_US, POLL_US = 10 * SECOND, 900 * MS
"""Two durations in microseconds.

`COMPARED_US` is how long a leader may take to notice that another peer's clock was set. `POLL_US` is the
interval at which the leader checks the clocks.
"""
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
HISTORIES_LONG = int(os.environ.get("Z4_CLOCK_HISTORIES", "20000"))
FAR_US = 9_000 * 365 * DAY
SEED_OF_SLEEPERS = 1945
"""A random seed whose history suspends the machines of two of the three peers.

One of these two peers then becomes the leader, and soon afterward the other is the only peer that is running.
"""


class Peer:
    def __init__(self, name: str, world: History) -> None:
        self.name = name
        self.is_up = False
        self.error_us = 0
        self.suspended_us = 0
        """The total time for which the peer's monotonic clock was stopped by suspensions, in microseconds."""
        self.uncounted_us = 0
        """How long the peer's monotonic clock has been stopped since the peer last received the cluster time.

        This is in microseconds, and is included in `suspended_us`.
        """
        self.is_synchronized = False
        """Whether the peer has been the leader, or in contact with a leader, since the peer started."""
        self.clocks = HostClocks(
            lambda: world.now_us - self.suspended_us, lambda: world.now_us + self.error_us
        )
        self.time = ClusterTime(self.clocks)

    def start(self) -> None:
        self.is_up, self.is_synchronized, self.uncounted_us = True, False, 0
        self.time = ClusterTime(self.clocks)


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

    def __init__(self, directory: Path, seed: int) -> None:
        self.random = random.Random(seed)
        self.now_us = START_US
        self.machine = TaskMachine(directory)
        self.machine.open()
        self.peers = [Peer(f"p{number}", self) for number in range(self.random.choice((1, 1, 2, 3, 3, 3, 5)))]
        self.leader: Peer | None = None
        self.leader_since_us = 0
        self.changes = 0
        """The number of times that a peer started, stopped or had its clock set."""
        self.believed_ahead_us = self.believed_behind_us = 0
        """How far the cluster's time may have drifted ahead of and behind the true time, in microseconds.

        The drift arises while all peers are down or suspended, because the cluster must then rely on wall
        clocks to learn how much time has passed.
        """
        self.wall_error_us = 0
        self.wanted: dict[str, ExpectedDelivery] = {}
        self.bands: list[Band] = []
        self.always_few_wrong = len(self.peers) > 2
        self.is_compared = self.is_settled = False
        """The progress of the leader's comparison of the peers' clocks since a peer or a clock last changed.

        `is_compared` is true once the leader has read the clocks, and `is_settled` once it has acted on them.
        """
        self.broken: list[str] = []

    # -- the cluster

    def elect(self, peer: Peer) -> None:
        machine, self.leader, self.leader_since_us = self.machine, peer, self.now_us
        self.leadership = SimpleNamespace(is_caught_up=True, is_ready_leader=False)
        self.leadership.begin = lambda _write_us: setattr(self.leadership, "is_ready_leader", True)
        self.builder = CommandBuilder(
            peer.time.monotonic_us,
            lambda: machine.clock_us,
            lambda: machine.cluster_version,
            lambda: machine.clock.offset_us,
        )
        self.life = LifecycleCommands(self.builder)
        host = SimpleNamespace(
            time=peer.time,
            config=SimpleNamespace(name=peer.name, latency_allowance_s=0.0),
            status=lambda: SimpleNamespace(
                membership=SimpleNamespace(voters=frozenset(item.name for item in self.peers))
            ),
            request_clocks=self.request_clocks,
            apply=self.apply,
        )
        state = SimpleNamespace(machine=machine)
        self.watch = ClockSynchronizer(host, state, self.leadership, self.builder, lambda: None)  # type: ignore[arg-type]
        self.watch.check_leadership()
        # A single peer has no other clocks to query.
        self.is_compared = len(self.peers) == 1 and self.leadership.is_ready_leader

    async def request_clocks(
        self, _timeout_s: float, *, send_time: bool, urgent: bool = False
    ) -> dict[str, ClockReading]:
        """Simulate `raftcore.host.host.Host.request_clocks`, with a network delay in each direction."""
        assert self.leader is not None
        self.is_compared = True
        own, responses = self.leader.time, {}
        for peer in self.peers:
            if peer.is_up and peer is not self.leader:
                question, sent_us = own.encode_request(send_time=send_time), own.monotonic_us()
                self.now_us += self.random.randrange(2 * MS)
                response = peer.time.respond(question)
                self.now_us += self.random.randrange(2 * MS)
                responses[peer.name] = own.decode_response(response, sent_us)
        return responses

    async def apply(self, command: bytes, _timeout_s: float = 0) -> bytes:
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
        self.is_compared = self.is_settled = False
        wrong = sum(abs(peer.error_us) > 10 * MS for peer in self.peers)
        self.always_few_wrong &= wrong <= (count - 1) // 2
        for band in self.bands:
            band.until_us = min(band.until_us, self.now_us)
        self.bands = [band for band in self.bands if band.until_us > self.now_us - COMPARED_US - SECOND]
        if 2 * len(up) <= count:
            self.leader = None
            return
        errors = sorted(peer.error_us for peer in up)
        # The median of all clocks is within these bounds, whatever the unreachable clocks read.
        self.bands.append(Band(FAR_US * 2, errors[(count - 1) // 2 - count + len(up)], errors[count // 2]))
        if self.leader not in up:
            self.elect(self.random.choice(up))
            await self.compare()
        elif self.leader is not None:
            # The leader detects a step of its own clock immediately.
            await self.watch.step()

    async def compare(self) -> None:
        """Let the leader compare the peers' clocks, and update the time error that the test tolerates.

        The tolerance grows by any error that the leader cannot detect, such as time during which all peers
        were suspended.
        """
        up = [peer for peer in self.peers if peer.is_up]
        await self.watch.step()
        assert self.leadership.is_ready_leader, "the leader knows the time"
        if not self.is_compared:
            return
        # If all live peers were suspended, no monotonic clock measured that time.
        uncounted_us = min([peer.uncounted_us for peer in up if peer.is_synchronized], default=0)
        self.believed_behind_us += uncounted_us
        self.always_few_wrong &= not uncounted_us
        error_us = self.clock_us() - self.now_us
        if self.changes > 1 and not any(peer.is_synchronized for peer in up):
            believed_us = error_us - self.wall_error_us
            self.believed_ahead_us += max(0, believed_us)
            self.believed_behind_us += max(0, -believed_us)
            self.always_few_wrong = False
        for peer in up:
            peer.is_synchronized, peer.uncounted_us = True, 0
        self.is_settled = True

    def clock_us(self) -> int:
        """Return the cluster's wall-clock time."""
        return self.builder.stamp_us() + self.machine.clock.offset_us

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
        command = self.builder.create_tasks([task])
        assert command.data is not None, command.invalid
        (task_id,) = command.outcome(await self.apply(command.data)).ids
        self.wanted[task_id] = ExpectedDelivery(
            at_time, right_us, self.now_us, self.changes, self.believed_ahead_us, self.believed_behind_us
        )

    async def deliver(self) -> int | None:
        """Lease the due tasks, and return the microseconds until the next one is due, or None."""
        reader, now_us = DueReader(self.machine.store), self.builder.stamp_us()
        due = reader.due(b"n", after=None, until_us=now_us, limit=100)
        if due:
            tokens = lease_outcome(await self.apply(self.life.lease("w", FAR_US * 5, due)))
            assert all(tokens), "a task that is indexed as due must be leasable"
            tasks = TaskReader(self.machine.store)
            for item in due:
                task = tasks.task_at(item.task_key)
                assert task is not None
                self.judge(task.id, self.wanted.pop(task.id), delivered=True)
        next_us = reader.next_due_us(b"n", after=None)
        return None if next_us is None else max(next_us - now_us, 1)

    def judge(self, task_id: str, wanted: ExpectedDelivery, *, delivered: bool) -> None:
        """Record a violation if the task was delivered too early or is overdue."""
        if wanted.at_time:
            bands = [band for band in self.bands if band.until_us >= self.now_us - COMPARED_US - SECOND]
            early_us = wanted.right_us - self.now_us - max(band.high_us for band in bands)
            since_us = max(wanted.created_us, self.leader_since_us + COMPARED_US)
            wall_us = self.now_us + min(band.low_us for band in bands)
            late_us = min(wall_us - wanted.right_us, self.now_us - since_us)
        else:
            early_us = wanted.right_us - self.now_us - (self.believed_ahead_us - wanted.believed_ahead_us)
            unknown_us = self.believed_behind_us - wanted.believed_behind_us
            late_us = self.now_us - max(wanted.right_us + unknown_us, self.leader_since_us)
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
            if not self.is_settled:
                left_us = min(left_us, POLL_US)
            wait_us = await self.deliver()
            self.now_us += left_us if wait_us is None else min(left_us, wait_us)
            if not self.is_settled:
                await self.compare()
            self.wall_error_us = self.clock_us() - self.now_us
            if self.always_few_wrong and abs(self.wall_error_us) > SLACK_US + SLACK_OF_STEP_US * self.changes:
                self.broken.append(
                    f"a minority of wrong clocks moved the cluster's by {self.wall_error_us} us"
                )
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
                peer.suspended_us += duration_us
                peer.uncounted_us += duration_us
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


def seeds(count: int) -> Iterator[int]:
    seed_text = os.environ.get("Z4_CLOCK_SEED")
    first = first_seed()
    return iter([int(seed_text)] if seed_text else [SEED_OF_SLEEPERS, *range(first, first + count)])


async def play_all(directory: Path, count: int) -> None:
    for seed in seeds(count):
        history = History(directory / str(seed), seed)
        try:
            with capture_logs():
                await history.play()
            problems = [*history.broken, *audit(history.machine.store)]
        except Exception as error:
            error.add_note(f"replay with Z4_CLOCK_SEED={seed}")
            raise
        finally:
            history.machine.close()
            shutil.rmtree(directory / str(seed))
        assert not problems, f"replay with Z4_CLOCK_SEED={seed}: {problems[:5]}"


@pytest.mark.randomized
def test_wrong_clocks_make_no_task_early_or_late(tmp_path: Path) -> None:
    asyncio.run(play_all(tmp_path, HISTORIES))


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
        await history.watch.step()
        assert abs(history.clock_us() - history.now_us) <= SLACK_US + SLACK_OF_STEP_US
    finally:
        history.machine.close()


def test_clocks_of_new_voters_take_effect_immediately(tmp_path: Path) -> None:
    """When peers join a cluster as voters, their clocks immediately count toward the cluster's time.

    This matters at startup, because the first of three peers briefly forms a cluster on its own.
    """
    asyncio.run(join_late(tmp_path))


@pytest.mark.long
def test_many_histories_of_wrong_clocks_make_no_task_early_or_late(tmp_path: Path) -> None:
    asyncio.run(play_all(tmp_path, HISTORIES_LONG))
