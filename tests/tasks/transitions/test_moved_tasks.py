"""Compares random orders of creates, moves, cancellations and attempts on one unique key with a model.

To replay a history, run ``pytest "tests/tasks/transitions/test_moved_tasks.py::NAME[SEED]"``.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass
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

pytestmark = pytest.mark.fast

DAY_US = 86_400_000_000
NEVER_US = 1 << 62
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

    due_us: int
    expire_us: int
    state: State = State.SCHEDULED
    is_replaced: bool = False
    token: int = 0


class Reminders:
    """Applies each operation to the model and to a state machine, and compares the results.

    Attributes:
        holder: The ID of the task that took the key most recently, or an empty string if it was deleted.
        seen: The number of times that each case of the rules has occurred.
    """

    def __init__(self, path: Path, seed: int) -> None:
        self.random, self.log, self.machine = random.Random(seed), TaskLog(), opened(path)
        self.commands = LifecycleCommands(self.log.builder)
        self.tasks: dict[str, Reminder] = {}
        self.holder = ""
        self.seen: Counter[str] = Counter()

    def read(self, task_id: str) -> Task:
        task = TaskReader(self.machine.store).get("n", task_id)
        assert task is not None
        return task

    def execute(self, command: bytes) -> bytes:
        return self.log.execute_command(self.machine, command)

    def find_unfinished_holder(self) -> Reminder | None:
        """Return the task that holds the key. A request for the key expires a holder that is overdue."""
        holder = self.tasks.get(self.holder)
        if holder and holder.state is State.SCHEDULED and holder.expire_us <= self.log.now_us:
            holder.state = State.EXPIRED
        return holder if holder and holder.state in (State.SCHEDULED, State.LEASED) else None

    def pick(self, *states: State) -> str:
        return self.random.choice([key for key, task in self.tasks.items() if task.state in states] or [""])

    def create(self) -> None:
        due_us = self.log.now_us + self.random.choice((0, 0, 0, 1)) * DAY_US
        new = Reminder(due_us, self.random.choice((NEVER_US, due_us + DAY_US, due_us + 3 * DAY_US)))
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
        (kind,), now_us = self.random.choices(kinds, (4, 2, 2, 1)), self.log.now_us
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
        else:
            task.due_us = due_us if kind is ChangeKind.RESCHEDULE else min(task.due_us, now_us)
        change = TaskChange(b"\1n" + bytes(16), kind, deliver_at_us=due_us, unique_key=b"visit")
        assert change_outcome(self.execute(self.commands.change_task(change))).problem == expected

    def run_all_now(self) -> None:
        now_us = self.log.now_us
        runnable = [
            task for task in self.tasks.values() if task.state is State.SCHEDULED and task.expire_us > now_us
        ]
        for task in runnable:
            task.due_us = min(task.due_us, now_us)
        change = RangeChange(*task_key_range("n", 0, NEVER_US), RangeKind.RUN_NOW)
        assert range_outcome(self.execute(self.commands.change_tasks(change))).changed == len(runnable)

    def redrive(self) -> None:
        if not (task_id := self.pick(State.DEAD, State.CANCELED)):
            return
        change = TaskChange(id_key("n", task_id), ChangeKind.REDRIVE, discard_steps=True)
        problem = change_outcome(self.execute(self.commands.change_task(change))).problem
        assert problem == (ChangeProblem.UNIQUE_KEY_HELD if self.find_unfinished_holder() else None)
        if problem is None:
            expire_us, now_us = self.tasks[task_id].expire_us, self.log.now_us
            self.seen["redriven after its replacement"] += self.tasks[task_id].is_replaced
            self.holder, self.tasks[task_id] = (
                task_id,
                Reminder(
                    self.read(task_id).next_attempt_at_us, expire_us if expire_us > now_us else NEVER_US
                ),
            )

    def lease(self) -> None:
        if task_id := self.pick(State.SCHEDULED):
            task, now_us = self.tasks[task_id], self.log.now_us
            due = Due(self.read(task_id).task_key, task.due_us, 0, None)
            (task.token,) = lease_outcome(self.execute(self.commands.lease("worker", now_us, [due])))
            assert bool(task.token) == (task.due_us <= now_us < task.expire_us)
            task.state = State.LEASED if task.token else task.state

    def end_attempt(self) -> None:
        if not (task_id := self.pick(State.LEASED)):
            return
        task, ending, now_us = self.tasks[task_id], self.random.choice(list(ENDINGS)), self.log.now_us
        kind, task.state = ENDINGS[ending]
        item = Settlement(
            self.read(task_id).task_key,
            task.token,
            kind,
            now_us,
            end=pb.AttemptEnd(is_revoked=ending == "time out"),
            step=pb.Step(name=f"sleep {task.token}") if ending == "sleep" else None,
        )
        assert settle_outcome(self.execute(self.commands.settle([item]))) == [SettleOutcome.DONE]
        task.due_us = task.due_us if kind is SettleKind.RELEASE else now_us
        self.seen[ending] += task.is_replaced
        if task.is_replaced and task.state is State.SCHEDULED:
            task.state, last = State.CANCELED, self.read(task_id).events[-1]
            assert (last.kind, last.cause) == (EventKind.CANCELED, ReasonKind.REPLACED)

    def wait(self) -> None:
        """Let a day pass, and delete the finished tasks except for the most recent ones."""
        self.log.now_us += DAY_US
        for task_id, task in list(self.tasks.items())[:-4]:
            if task.state not in (State.SCHEDULED, State.LEASED) and task_id != self.holder:
                self.execute(self.commands.retire([self.read(task_id).task_key], []))
                del self.tasks[task_id]


@pytest.mark.parametrize("seed", [1, 2, *more_seeds(30)])
def test_only_the_task_that_holds_the_key_can_wait_for_an_attempt(tmp_path: Path, seed: int) -> None:
    reminders = Reminders(tmp_path / "state", seed)
    weights = {
        reminders.create: 6,
        reminders.lease: 7,
        reminders.end_attempt: 3,
        reminders.change_by_key: 4,
        reminders.wait: 2,
        reminders.redrive: 2,
        reminders.run_all_now: 1,
    }
    for operation in reminders.random.choices(list(weights), list(weights.values()), k=1_500):
        operation()
        states = {task_id: reminders.read(task_id).state for task_id in reminders.tasks}
        assert states == {task_id: task.state for task_id, task in reminders.tasks.items()}
        assert {task_id for task_id, state in states.items() if state == State.SCHEDULED} <= {
            reminders.holder
        }
    assert not audit(reminders.machine.store)
    assert len(+reminders.seen) >= len(ENDINGS) + 2, reminders.seen
