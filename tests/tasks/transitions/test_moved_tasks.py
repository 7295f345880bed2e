"""Compares random orders of creates, changes, attempts and expiry on one unique key with a model.

The model follows the rules that a user relies on:

- Nothing runs early, except through ``run_now``.
- Nothing is leased after its cancellation, unless it is redriven.
- A stored step never repeats, unless its task is replaced or its steps are discarded.
- Each death, and nothing else, creates the task of a hook.

To replay a history, run ``pytest "tests/tasks/transitions/test_moved_tasks.py::NAME[SEED]"``.
"""

import random
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.samples import more_seeds
from tests.tasks.audit import audit
from tests.tasks.task_log import TaskLog, opened
from z4sql.proto.failures import ReasonKind
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.events import EventKind
from z4sql.tasks.formats.model import NewTask, Task, id_key, task_key_range
from z4sql.tasks.formats.record import State
from z4sql.tasks.ordering.due import Due
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.changes import (
    ChangeKind,
    ChangeProblem,
    RangeChange,
    RangeKind,
    TaskChange,
    change_outcome,
    range_outcome,
)
from z4sql.tasks.transitions.leasing import lease_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement, SettleOutcome, settle_outcome

DAY_US = 86_400_000_000
NEVER_US = 1 << 62
SEEDS = (1, 2)
"""The seeds that must reach the cases of the rules. An arbitrary seed may miss a rare one."""
REDRIVABLE = (State.DEAD, State.CANCELED, State.EXPIRED)
ENDINGS = {
    "ack": (SettleKind.ACK, State.DONE),
    "fail": (SettleKind.DEAD, State.DEAD),
    "last lease expires": (SettleKind.LEASE_EXPIRED_DEAD, State.DEAD),
    "nack": (SettleKind.NACK, State.SCHEDULED),
    "time out": (SettleKind.NACK, State.SCHEDULED),
    "snooze": (SettleKind.SNOOZE, State.SCHEDULED),
    "sleep": (SettleKind.SNOOZE, State.SCHEDULED),
    "release": (SettleKind.RELEASE, State.SCHEDULED),
    "lease expires": (SettleKind.LEASE_EXPIRED, State.SCHEDULED),
}
"""Each way in which an attempt can end, and the resulting state of a task that was not replaced."""


@dataclass
class Reminder:
    """A task in the model."""

    deliver_us: int
    due_us: int
    expire_us: int
    state: State = State.SCHEDULED
    is_replaced: bool = False
    token: int = 0
    wake_us: int = 0
    """The end of the sleep with which the latest attempt ended, or 0."""
    steps: list[str] = field(default_factory=list)


class Reminders:
    """Applies each operation to the model and to a state machine, and compares the results.

    Attributes:
        holder: The ID of the task that took the key most recently, or an empty string if it was deleted.
        seen: The number of times that each case of the rules has occurred.
    """

    def __init__(self, path: Path, seed: int) -> None:
        self.random, self.log, self.machine = (
            random.Random(seed),
            TaskLog(offset_us=0),
            opened(path, offset_us=0),
        )
        self.commands = LifecycleCommands(self.log.builder)
        self.tasks: dict[str, Reminder] = {}
        self.holder = ""
        self.seen: Counter[str] = Counter()
        self.execute(self.log.builder.set_namespace("n", SettingsChange(on_dead=True)))

    def read(self, task_id: str) -> Task:
        task = TaskReader(self.machine.store).get("n", task_id)
        assert task is not None
        return task

    def execute(self, command: bytes) -> bytes:
        return self.log.execute_command(self.machine, command)

    def find_unfinished_holder(self) -> Reminder | None:
        """Return the task that holds the key. A request for the key expires a holder that is overdue."""
        holder = self.tasks.get(self.holder)
        if holder and holder.state is State.SCHEDULED and holder.expire_us <= self.log.wall_us:
            holder.state = State.EXPIRED
        return holder if holder and holder.state in (State.SCHEDULED, State.LEASED) else None

    def pick(self, *states: State) -> str:
        return self.random.choice([key for key, task in self.tasks.items() if task.state in states] or [""])

    def create(self) -> None:
        due_us = self.log.wall_us + self.random.choice((0, 0, 0, 2)) * DAY_US
        new = Reminder(due_us, due_us, self.random.choice((NEVER_US, due_us + DAY_US, due_us + 3 * DAY_US)))
        on_existing = self.random.choice(("skip", "replace", "replace", "replace"))
        task = NewTask("n", deliver_at_us=due_us, unique_key="visit", on_existing=on_existing)
        task.expire_at_us = None if new.expire_us == NEVER_US else new.expire_us
        task.batch = self.random.choice(("", "visits"))
        (task_id,), holder = self.log.create(self.machine, [task]).ids, self.find_unfinished_holder()
        if holder and (on_existing == "skip" or holder.state is State.SCHEDULED):
            assert task_id == self.holder
        else:
            assert task_id not in self.tasks
        if holder and on_existing == "skip":
            return
        if holder:
            holder.is_replaced = True
        self.holder, self.tasks[task_id] = task_id, new

    def change_by_key(self) -> None:
        kinds = (ChangeKind.RESCHEDULE, ChangeKind.RUN_NOW, ChangeKind.CANCEL, ChangeKind.REMOVE)
        (kind,), now_us = self.random.choices(kinds, (4, 2, 2, 1)), self.log.wall_us
        due_us = now_us + self.random.choice((-1, 0, 0, 1, 3)) * DAY_US
        task, expected = self.tasks.get(self.holder), None
        if task is None:
            expected = ChangeProblem.NOT_FOUND
        elif kind is ChangeKind.REMOVE:
            del self.tasks[self.holder]
            self.holder = ""
        elif kind is ChangeKind.CANCEL and task.state in (State.SCHEDULED, State.LEASED):
            task.state = State.CANCELED
        elif task.state is not State.SCHEDULED:
            expected = ChangeProblem.WRONG_STATE
        elif task.expire_us <= (max(due_us, now_us) if kind is ChangeKind.RESCHEDULE else now_us):
            expected = ChangeProblem.PAST_EXPIRY
            self.seen[f"rejected {kind.name}"] += 1
        elif kind is ChangeKind.RESCHEDULE:
            task.deliver_us = task.due_us = due_us
        else:
            task.due_us = min(task.due_us, now_us)
        change = TaskChange(b"\1n" + bytes(16), kind, deliver_at_us=due_us, unique_key=b"visit")
        assert change_outcome(self.execute(self.commands.change_task(change))).problem == expected

    def run_all_now(self) -> None:
        now_us = self.log.wall_us
        runnable = [
            task for task in self.tasks.values() if task.state is State.SCHEDULED and task.expire_us > now_us
        ]
        for task in runnable:
            task.due_us = min(task.due_us, now_us)
        change = RangeChange(*task_key_range("n", 0, NEVER_US), RangeKind.RUN_NOW)
        assert range_outcome(self.execute(self.commands.change_tasks(change))).changed == len(runnable)

    def cancel_all(self) -> None:
        unfinished = [task for task in self.tasks.values() if task.state in (State.SCHEDULED, State.LEASED)]
        for task in unfinished:
            task.state = State.CANCELED
        change = RangeChange(*task_key_range("n", 0, NEVER_US), RangeKind.CANCEL)
        assert range_outcome(self.execute(self.commands.change_tasks(change))).changed == len(unfinished)

    def redrive(self) -> None:
        if task_id := self.pick(*REDRIVABLE):
            discards = self.random.random() < 0.3
            change = TaskChange(id_key("n", task_id), ChangeKind.REDRIVE, discard_steps=discards)
            expected = None if self.expect_redrive(task_id, discards) else ChangeProblem.UNIQUE_KEY_HELD
            assert change_outcome(self.execute(self.commands.change_task(change))).problem == expected

    def redrive_all(self) -> None:
        states, discards = frozenset(self.random.choices(REDRIVABLE, k=2)), self.random.random() < 0.3
        selected = [task_id for task_id, task in self.tasks.items() if task.state in states]
        selected.sort(key=lambda task_id: self.read(task_id).task_key)
        expected = sum(self.expect_redrive(task_id, discards) for task_id in selected)
        change = RangeChange(
            *task_key_range("n", 0, NEVER_US), RangeKind.REDRIVE, states, discard_steps=discards
        )
        assert range_outcome(self.execute(self.commands.change_tasks(change))).changed == expected

    def expect_redrive(self, task_id: str, discards_steps: bool) -> bool:
        """Redrive a task in the model, and return False if another task holds its key."""
        if self.find_unfinished_holder():
            return False
        task, now_us = self.tasks[task_id], self.log.wall_us
        if discards_steps:
            task.steps, task.wake_us = [], 0
        task.due_us = now_us if task.state is State.DEAD else max(now_us, task.deliver_us, task.wake_us)
        self.seen[f"redriven when {task.state.name}"] += 1
        self.seen["redriven after its replacement"] += task.is_replaced
        self.seen["redriven before deliver_at"] += task.due_us == task.deliver_us > now_us
        self.seen["redriven during a sleep"] += task.due_us == task.wake_us > now_us
        self.holder, task.state, task.is_replaced = task_id, State.SCHEDULED, False
        task.expire_us = task.expire_us if task.expire_us > now_us else NEVER_US
        return True

    def compare(self) -> None:
        for task_id, task in self.tasks.items():
            stored = self.read(task_id)
            assert (stored.state, [step.name for step in stored.steps]) == (task.state, task.steps)
            if task.state is State.SCHEDULED:
                assert (task_id, stored.next_attempt_at_us) == (self.holder, task.due_us)
        assert TaskReader(self.machine.store).counts("n.on_dead")[State.SCHEDULED] == self.seen["death"]

    def lease(self) -> None:
        """Offer a task to a worker, as a leader with an outdated view might."""
        if task_id := self.pick(State.SCHEDULED) or self.pick(*REDRIVABLE):
            task, now_us = self.tasks[task_id], self.log.wall_us
            due = Due(self.read(task_id).task_key, task.due_us, 0, None)
            (task.token,) = lease_outcome(self.execute(self.commands.lease("worker", now_us, [due])))
            assert bool(task.token) == (
                task.state is State.SCHEDULED and task.due_us <= now_us < task.expire_us
            )
            if task.token:
                task.state, task.wake_us = State.LEASED, 0

    def store_step(self) -> None:
        if task_id := self.pick(State.LEASED):
            task, key = self.tasks[task_id], self.read(task_id).task_key
            task.steps.append(name := f"step {len(task.steps)}")
            item = Settlement(key, task.token, SettleKind.EXTEND, self.log.wall_us, step=pb.Step(name=name))
            assert settle_outcome(self.execute(self.commands.settle([item]))) == [SettleOutcome.DONE]

    def end_attempt(self) -> None:
        if not (task_id := self.pick(State.LEASED)):
            return
        task, ending, now_us = self.tasks[task_id], self.random.choice([*ENDINGS, "sleep"]), self.log.wall_us
        kind, task.state = ENDINGS[ending]
        if ending == "sleep":
            task.wake_us = now_us + 3 * DAY_US
            task.steps.append(f"sleep {task.token}")
        item = Settlement(
            self.read(task_id).task_key,
            task.token,
            kind,
            task.wake_us or now_us,
            end=pb.AttemptEnd(is_revoked=ending == "time out"),
            step=pb.Step(name=f"sleep {task.token}") if ending == "sleep" else None,
        )
        assert settle_outcome(self.execute(self.commands.settle([item]))) == [SettleOutcome.DONE]
        task.due_us = task.due_us if kind is SettleKind.RELEASE else task.wake_us or now_us
        self.seen[ending] += task.is_replaced
        if task.is_replaced and task.state is not State.DONE:
            task.state, last = State.CANCELED, self.read(task_id).events[-1]
            assert (last.kind, last.cause) == (EventKind.CANCELED, ReasonKind.REPLACED)
        self.seen["death"] += task.state is State.DEAD

    def wait(self) -> None:
        """Let a day pass, usually expire the overdue tasks, and delete the older finished ones."""
        self.log.wall_us += DAY_US
        if self.random.random() < 0.7:
            self.execute(self.commands.retire([], [self.read(task_id).task_key for task_id in self.tasks]))
            self.find_unfinished_holder()
        for task_id, task in list(self.tasks.items())[:-4]:
            if task.state not in (State.SCHEDULED, State.LEASED) and task_id != self.holder:
                self.execute(self.commands.retire([self.read(task_id).task_key], []))
                del self.tasks[task_id]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*SEEDS, *more_seeds(30)])
def test_reminder_never_runs_early_or_after_its_cancellation_and_retains_its_steps(
    tmp_path: Path, seed: int
) -> None:
    reminders = Reminders(tmp_path / "state", seed)
    weights = {
        reminders.create: 6,
        reminders.lease: 7,
        reminders.end_attempt: 4,
        reminders.change_by_key: 4,
        reminders.wait: 2,
        reminders.redrive: 3,
        reminders.redrive_all: 1,
        reminders.cancel_all: 1,
        reminders.store_step: 1,
        reminders.run_all_now: 1,
    }

    for operation in reminders.random.choices(list(weights), list(weights.values()), k=2_500):
        reminders.log.wall_us += 1
        operation()
        reminders.compare()

    assert not audit(reminders.machine.store)
    if seed in SEEDS:
        # The unary plus drops the cases that never occurred.
        assert len(+reminders.seen) >= len(ENDINGS) + 8, reminders.seen
