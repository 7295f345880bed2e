"""Fills a store with the reminders of ``make bench-far-ahead``, and with failures and changes."""

import random
from collections.abc import Sequence
from itertools import cycle
from typing import Final

from benchmarks.far_ahead.ledger import Ledger
from benchmarks.support.stored_tasks import apply_command
from raftcore import Index
from z4sql.tasks.commands.builder import CommandBuilder
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.keys import make_sequence
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.ordering.due import Due
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange
from z4sql.tasks.transitions.settlement import SettleKind, Settlement

CHARGES: Final = "billing"
_DAY_US: Final = 86_400_000_000
_REMINDERS: Final = 1_000
_CHANGES: Final = (ChangeKind.RESCHEDULE, ChangeKind.CANCEL) * 4
_OUTCOMES: Final = (SettleKind.ACK,) * 30 + (SettleKind.DEAD,) * 20 + (SettleKind.NACK,) * 10
_ERRORS: Final = ("TimeoutError: timeout", "CardError: refused")


class AgedStore:
    """For every 1,000 reminders, the store gets eight changes and 60 charges that have finished or failed.

    With a million reminders, each of their namespaces has as many moves and cancellations as it retains.
    """

    def __init__(self, machine: TaskMachine) -> None:
        self._machine = machine
        self._builder = CommandBuilder(
            lambda: machine.applied_monotonic_us + 1, lambda: 0, lambda: machine.cluster_version
        )
        self._lifecycle = LifecycleCommands(self._builder)
        self._ledger = Ledger(0)
        self._random = random.Random(0)

    def fill(self, reminders: int) -> None:
        self._machine.skip_to(Index(1 << 30))  # Later tasks must not get the same sequence numbers.
        for first in range(0, reminders, _REMINDERS):
            self._add_reminders()
            self._add_charges(first)

    def _add_reminders(self) -> None:
        reminders = [self._ledger.add(self._ledger.choose_far_due_ms()) for _ in range(_REMINDERS)]
        tasks = [
            NewTask(one.namespace, one.metadata, one.payload.encode(), one.due_ms * 1_000, unique_key=one.key)
            for one in reminders
        ]
        for key, kind in zip(self._create(tasks, len(_CHANGES)), _CHANGES, strict=True):
            change = TaskChange(key, kind, deliver_at_us=self._ledger.choose_far_due_ms() * 1_000)
            apply_command(self._machine, self._lifecycle.change_task(change))

    def _add_charges(self, first_order: int) -> None:
        now_us = self._machine.applied_monotonic_us
        due_us = now_us - self._random.randrange(_DAY_US // 2)
        payloads = (b'{"order": %d}' % (first_order + at) for at in range(len(_OUTCOMES)))
        keys = self._create([NewTask(CHARGES, {"task": "charge"}, one, due_us) for one in payloads])
        dues = [Due(key, due_us, 0, None) for key in keys]
        apply_command(self._machine, self._lifecycle.lease("worker-1", now_us + _DAY_US, dues))
        settlements = []
        for at, (key, kind, error) in enumerate(zip(keys, _OUTCOMES, cycle(_ERRORS))):
            token = make_sequence(self._machine.applied_index, at)
            retry_us = now_us + _DAY_US if kind is SettleKind.NACK else 0
            settlements.append(
                Settlement(key, token, kind, retry_us, "" if kind is SettleKind.ACK else error)
            )
        apply_command(self._machine, self._lifecycle.settle(settlements))

    def _create(self, tasks: Sequence[NewTask], max_keys: int | None = None) -> list[bytes]:
        """Create `tasks`, and return the keys of the first `max_keys` (default: all)."""
        command = self._builder.create_tasks(tasks)
        ids = command.outcome(apply_command(self._machine, command.data or b"")).ids
        return [id_key(task.namespace, task_id) for task, task_id in zip(tasks[:max_keys], ids, strict=False)]
