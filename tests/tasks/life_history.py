"""Generates a random log of task commands, with the result that a reference model expects for each one.

Each command is applied to the model as soon as it is generated, before any real state machine sees it. A
command can therefore act on a task that an earlier command in the same log entry created or changed.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from tests.tasks.life_model import LifecycleModel, ModelTask
from tests.tasks.task_log import START_US, TaskLog
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.keys import encode_suffix, format_id, make_sequence, namespace_prefix
from z4sql.tasks.formats.model import NewTask, task_key_range
from z4sql.tasks.formats.record import State
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.ordering.due import Due
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.requests import WINDOW_US
from z4sql.tasks.transitions.changes import (
    ALLOWED_STATES,
    ChangeKind,
    ChangeProblem,
    RangeChange,
    RangeChangeResult,
    RangeKind,
    TaskChange,
    change_outcome,
    range_outcome,
)
from z4sql.tasks.transitions.leasing import lease_outcome
from z4sql.tasks.transitions.retirement import RetireResult, retire_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement, settle_outcome
from z4sql.versions import NEWEST

NAMESPACES = ("a", "aa", "é")
SECOND_US = 1_000_000
_PAYLOADS = (b"", b"small", b"i" * 4096, b"a" * 4097, b"b" * 5000)


@dataclass
class Step:
    """An encoded command, a function that decodes its result, and the expected result."""

    data: bytes
    decode_result: Callable[[bytes], Any]
    expected: Any


class History:
    """A random log of task commands that grows by one entry at a time, with the expected results.

    ``witness`` is a real state machine that applies each entry as soon as it is added. The etags that later
    commands need are read from that machine.
    """

    def __init__(
        self, seed: int, witness: TaskMachine, *, cluster_version: int = NEWEST, max_commands: int = 5
    ) -> None:
        """Start an empty history whose entries contain at most ``max_commands`` commands each."""
        assert not witness.clock, "the model has one clock, so the machine needs offset_us=0"
        self.random = random.Random(seed)
        self.log = TaskLog(cluster_version, offset_us=0)
        self.model = LifecycleModel()
        self.life = LifecycleCommands(self.log.builder)
        self.steps: list[list[Step]] = []
        self._witness = witness
        self._max_commands = max_commands
        self._gone: list[ModelTask] = []
        self._etags: dict[int, tuple[str, int]] = {}
        self._created_count = 0

    def grow(self, entries: int) -> None:
        for _ in range(entries):
            self._created_count = 0
            self.log.wall_us += self.random.choice((0, 0, 1, SECOND_US, 7 * SECOND_US))
            if self.random.random() < 0.03:
                self.log.wall_us += WINDOW_US
            steps = [self._step() for _ in range(self.random.randint(1, self._max_commands))]
            entry = self.log.add(*(step.data for step in steps))
            self.steps.append(steps)
            (results,) = self._witness.apply([entry])
            self.check(len(self.steps) - 1, results)
            self._read_etag()

    def check(self, position: int, results: list[bytes]) -> None:
        """Assert that the results of the entry at ``position`` match the model."""
        for step, result in zip(self.steps[position], results, strict=True):
            found = step.decode_result(result)
            assert found == step.expected, f"entry {position + 1}: {found} is not {step.expected}"

    def _step(self) -> Step:
        before = dict(self.model.tasks)
        kinds = (self._create, self._lease, self._settle, self._change, self._change_range, self._retire)
        step = self.random.choices(kinds, (3, 6, 7, 6, 1, 1))[0]()
        self._gone += [task for sequence, task in before.items() if sequence not in self.model.tasks]
        return step

    def _pick(self, *states: State) -> ModelTask | None:
        """Pick a random task, usually in one of ``states`` but sometimes any task, even a deleted one."""
        fitting = [task for task in self.model.tasks.values() if task.state in states]
        if fitting and self.random.random() < 0.9:
            return self.random.choice(fitting)
        every = [*self.model.tasks.values(), *self._gone[-5:]]
        return self.random.choice(every) if every else None

    def _sample(self, *states: State) -> list[ModelTask]:
        picked = [self._pick(*states) for _ in range(self.random.randint(1, 4))]
        return [task for task in picked if task is not None]

    def _soon_us(self) -> int:
        return self.log.wall_us + self.random.choice((-2, 0, 1, 3, 8, 500)) * SECOND_US

    def _token(self, count: int) -> int:
        first = make_sequence(len(self.log.entries) + 1, self._created_count)
        self._created_count += count
        return first

    def _create(self) -> Step:
        requested = []
        for _ in range(self.random.randint(1, 4)):
            due_us = max(self._soon_us(), START_US - 5 * SECOND_US)
            expire_us = self.random.choice((None, None, due_us + 1, due_us + 2 * SECOND_US))
            requested.append(
                NewTask(
                    self.random.choice(NAMESPACES),
                    {"k": "v" * self.random.randint(0, 3)},
                    self.random.choice(_PAYLOADS),
                    due_us,
                    expire_at_us=expire_us,
                    request_id=self.random.choice(("", "", "", "s", "t")),
                )
            )
        command = self.log.builder.create_tasks(requested)
        assert command.data is not None and not command.invalid
        first = self._token(len(requested))
        ids: list[str | None] = []
        for ordinal, task in enumerate(requested):
            created = self._create_once(task, first + ordinal)
            ids.append(created if isinstance(created, str) else None)

        def decode_result(result: bytes) -> list[str | None]:
            return [task_id or None for task_id in command.outcome(result).ids]

        return Step(command.data, decode_result, ids)

    def _create_once(self, task: NewTask, sequence: int) -> object:
        """Create a task in the model, unless an earlier request used the same request ID.

        Return the ID of the new or the earlier task, or a conflict if the earlier request was different.
        """
        due_us = task.due_us(self.log.wall_us)

        def act() -> object:
            created = ModelTask(
                task.namespace,
                sequence,
                due_us,
                due_us,
                self.log.wall_us,
                due_us,
                dict(task.metadata),
                task.payload,
                task.expire_at_us,
            )
            self.model.add(created)
            return format_id(due_us, sequence)

        requested = (dict(task.metadata), task.payload, due_us, task.expire_at_us)
        key = task.request_id and f"{task.namespace}|{task.request_id}"
        return self.model.once(key, requested, self.log.wall_us, act)

    def _lease(self) -> Step:
        now_us, until_us = self.log.wall_us, self.log.wall_us + self.random.choice((0, 1, 5)) * SECOND_US
        owner = self.random.choice(("worker", "ü", ""))
        takes = self._sample(State.SCHEDULED)
        times = [(task.next_attempt_at_us or now_us) + self.random.choice((0, 0, 0, 1)) for task in takes]
        due = [Due(task_key_of(task), at_us, 0, None) for task, at_us in zip(takes, times, strict=True)]
        data = self.life.lease(owner, until_us, due)
        requested = [
            (task.sequence, task.deliver_at_us, at_us) for task, at_us in zip(takes, times, strict=True)
        ]
        expected = self.model.lease(requested, owner, until_us, now_us, self._token(len(takes)))
        return Step(data, lease_outcome, expected)

    def _settle(self) -> Step:
        now_us, items = self.log.wall_us, []
        expected = []
        # Responses can be lost, so consumers resend settlements.
        again = self._sample(State.DONE) if self.random.random() < 0.3 else []
        for task in self._sample(State.LEASED) + again:
            kind = self.random.choice([*SettleKind])
            if task.state is State.DONE and self.random.random() < 0.5:
                kind = SettleKind.ACK
            token = task.lease_token + self.random.choice((0, 0, 0, 0, 1))
            at_us, error = self._soon_us(), self.random.choice(("", "fehler ö"))
            result = self.random.choice((b"", b"kept")) if kind is SettleKind.ACK else b""
            started_us = self.random.choice((0, 0, 1, now_us))
            items.append(
                Settlement(task_key_of(task), token, kind, at_us, error, result, started_us=started_us)
            )
            expected.append(self.model.settle(task.sequence, items[-1], now_us))
        return Step(self.life.settle(items), settle_outcome, expected)

    def _change(self) -> Step:
        now_us, kind = self.log.wall_us, self.random.choice(list(ChangeKind))
        task = self._pick(*ALLOWED_STATES[kind])
        if task is None:
            return self._create()
        etag, revision = "", None
        if task.sequence in self._etags and self.random.random() < 0.4:
            etag, revision = self._etags[task.sequence]
        deliver_at_us = self.random.choice((task.origin_us, task.deliver_at_us, self._soon_us()))
        metadata = self.random.choice((None, {"x": "1", "é": "2"}))
        payload = self.random.choice((None, *_PAYLOADS))
        if metadata is None and payload is None:
            payload = b"new"
        request_id = self.random.choice(("", "", "r", "s"))
        # The new key of a rescheduled task must not work as its ID.
        known: ModelTask | None = task
        id_us = task.origin_us
        if task.deliver_at_us != id_us and self.random.random() < 0.3:
            known, id_us = None, task.deliver_at_us
        where = namespace_prefix(task.namespace.encode()) + encode_suffix(id_us, task.sequence)
        change = TaskChange(where, kind, etag, deliver_at_us, metadata, payload)
        data = self.life.change_task(change, request_id)

        def act() -> object:
            response = self.model.change(
                known,
                kind,
                now_us,
                revision=revision,
                deliver_at_us=deliver_at_us,
                metadata=metadata,
                payload=payload,
            )
            return task_key_of(response) if isinstance(response, ModelTask) else response

        requested = (
            where,
            kind,
            etag,
            deliver_at_us if kind is ChangeKind.RESCHEDULE else None,
            (metadata, payload) if kind is ChangeKind.UPDATE else None,
        )
        request_id = request_id and f"change in {task.namespace}|{request_id}"
        expected = self.model.once(request_id, requested, now_us, act)
        return Step(data, _decode_change, expected)

    def _change_range(self) -> Step:
        namespace, kind = self.random.choice(NAMESPACES), self.random.choice(list(RangeKind))
        from_us = self.random.choice((0, self.log.wall_us - SECOND_US, self.log.wall_us))
        to_us = self.random.choice((self.log.wall_us, self.log.wall_us + SECOND_US, (1 << 63) - 1, 1 << 63))
        states = self.random.choice(
            (frozenset[State](), frozenset({State.DONE, State.DEAD}), frozenset({State.SCHEDULED}))
        )
        limit = self.random.choice((1, 2, 5))
        data = self.life.change_tasks(
            RangeChange(*task_key_range(namespace, from_us, to_us), kind, states, limit)
        )
        changed, examined, following = self.model.change_range(
            namespace, from_us, to_us, kind, states, limit=limit, now_us=self.log.wall_us
        )
        next_key = (
            None if following is None else namespace_prefix(namespace.encode()) + encode_suffix(*following)
        )
        return Step(
            data,
            range_outcome,
            RangeChangeResult(changed, examined, next_key),
        )

    def _retire(self) -> Step:
        forget = self._sample(State.DONE, State.DEAD, State.CANCELED, State.EXPIRED)
        expire = self._sample(State.SCHEDULED)
        data = self.life.retire(
            [task_key_of(task) for task in forget], [task_key_of(task) for task in expire]
        )
        expected = self.model.retire(
            [(task.sequence, task.deliver_at_us) for task in forget],
            [(task.sequence, task.deliver_at_us) for task in expire],
            self.log.wall_us,
        )
        return Step(
            data,
            retire_outcome,
            RetireResult(*expected),
        )

    def _read_etag(self) -> None:
        """Record the current etag of a random task for use in later entries."""
        if not self.model.tasks:
            return
        task = self.random.choice(list(self.model.tasks.values()))
        stored = TaskReader(self._witness.store).task_at(task_key_of(task))
        assert stored is not None
        self._etags[task.sequence] = (stored.etag, task.revision)


def task_key_of(task: ModelTask) -> bytes:
    return namespace_prefix(task.namespace.encode()) + encode_suffix(task.deliver_at_us, task.sequence)


def _decode_change(result: bytes) -> bytes | ChangeProblem | None:
    changed = change_outcome(result)
    return changed.problem if changed.problem is not None else changed.task_key
