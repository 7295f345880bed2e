"""Checks the workers' attempts against the changes that the cluster has confirmed. It performs no I/O."""

from array import array
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from benchmarks.far_ahead.ledger import CheckFailed, Ledger, State, Task
from benchmarks.soak.tasks import Attempt, send_message

CLOCK_ERROR_MS: Final = 50
"""The documented maximum difference between the cluster's clock and the machine's."""
REVOCATION_MS: Final = 5_000
"""The documented time for which a worker may start a leased task without contact with the cluster."""
LOST_AFTER_MS: Final = 600_000
"""The time after its due time at which an unfinished task counts as lost. It exceeds a lease's duration."""
_NEVER_MS: Final = 2**62
_RECENT_OCCURRENCES: Final = 4
"""The number of task IDs that are retained for each schedule."""


@dataclass(slots=True)
class _Schedule:
    """The occurrences of a schedule, which are identified by their due times.

    Attributes:
        next_ms: The first occurrence that has not finished.
        finished_ms: The later occurrences that have finished.
        task_ids: The task of each recent occurrence.
    """

    created_ms: int
    every_ms: int
    next_ms: int
    finished_ms: set[int] = field(default_factory=set)
    task_ids: dict[int, str] = field(default_factory=dict)


class SoakLedger(Ledger):
    """A ledger for attempts that are reported late, and that race with moves and cancellations.

    A task that falls due during the run stays `State.CHANGING` until it finishes or is canceled, so that
    `start_change` selects only tasks that are due far ahead.

    Attributes:
        counts: The number of checked events, by kind.
    """

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.counts: Counter[str] = Counter()
        self._previous_due_ms = array("q")
        """The due time of each task before its last move."""
        self._confirmed_ms = array("q")
        """The time at which the last move or the cancellation of each task was confirmed."""
        self._schedules: dict[int, _Schedule] = {}
        self._faults_ms: list[range] = []

    def add(self, due_ms: int, namespace: str = "") -> Task:
        self._previous_due_ms.append(due_ms)
        self._confirmed_ms.append(_NEVER_MS)
        return super().add(due_ms, namespace or send_message.namespace)

    def start_create(self, due_ms: int) -> Task:
        """Add a task, and reserve it until `confirm_create` is called."""
        task = self.add(due_ms)
        self._states[task.number] = State.CHANGING
        return task

    def confirm_create(self, number: int) -> None:
        self._release(number)
        self.counts["creates"] += 1

    def start_move(self, number: int, due_ms: int) -> None:
        """Record a move that is about to be sent. Until it is confirmed, either due time may apply."""
        self._previous_due_ms[number], self._due_ms[number] = self._due_ms[number], due_ms
        self._confirmed_ms[number] = _NEVER_MS
        if self._is_due_in_run(number) and self._states[number] == State.CHANGING:
            self.undelivered.add(number)

    def confirm_move(self, number: int, at_ms: int) -> None:
        self._confirmed_ms[number] = at_ms
        self._release(number)
        self.counts["moves"] += 1

    def undo_move(self, number: int) -> None:
        """Record that the cluster has rejected the move, because the task had been leased."""
        self._due_ms[number] = self._previous_due_ms[number]

    def confirm_cancel(self, number: int, at_ms: int) -> None:
        self._states[number], self._confirmed_ms[number] = State.CANCELED, at_ms
        self.undelivered.discard(number)
        self.counts["cancellations"] += 1

    def add_schedule(self, number: int, created_ms: int, every_ms: int) -> None:
        """Record a schedule that may skip no occurrence."""
        self._schedules[number] = _Schedule(created_ms, every_ms, created_ms + every_ms)
        self.counts["schedules"] += 1

    def start_fault(self, at_ms: int) -> None:
        self._faults_ms.append(range(at_ms, _NEVER_MS))

    def finish_fault(self, at_ms: int) -> None:
        self._faults_ms[-1] = range(self._faults_ms[-1].start, at_ms)

    def has_fault(self, from_ms: int, until_ms: int) -> bool:
        """Return True if a fault, or the recovery from it, overlaps the given period."""
        return any(fault.start <= until_ms and from_ms <= fault.stop for fault in self._faults_ms)

    def record_attempt(self, attempt: Attempt) -> None:
        """Record the start or the finish of an attempt.

        Raises:
            CheckFailed: The attempt should not have started.
        """
        if attempt.is_occurrence:
            self._record_occurrence(attempt)
        elif attempt.has_finished:
            self._record_finish(attempt.number)
        else:
            self._check_start(attempt)

    def check_overdue(self, now_ms: int) -> int:
        """Return the earliest due time of an unfinished task or occurrence, or `now_ms` if none is overdue.

        Raises:
            CheckFailed: A task or an occurrence is overdue by more than `LOST_AFTER_MS`.
        """
        tasks = ((self._due_ms[number], "task", number) for number in self.undelivered)
        occurrences = ((one.next_ms, "schedule", number) for number, one in self._schedules.items())
        due_ms, kind, number = min([(now_ms, "", 0), *tasks, *occurrences])
        if now_ms - due_ms > LOST_AFTER_MS:
            raise CheckFailed(f"{kind} {number} was due at {due_ms}, but has not finished and is lost")
        return due_ms

    def _is_due_in_run(self, number: int) -> bool:
        return self._due_ms[number] < self.first_due_s * 1_000

    def _release(self, number: int) -> None:
        if not self._is_due_in_run(number):
            self._states[number] = State.WAITING

    def _check_start(self, attempt: Attempt) -> None:
        number, precedes_change = attempt.number, self._precedes_change(attempt)
        due_ms = self._due_ms[number]
        if precedes_change:
            due_ms = min(due_ms, self._previous_due_ms[number])
        if attempt.started_ms + CLOCK_ERROR_MS < due_ms:
            raise CheckFailed(f"task {number} is due at {due_ms}, but ran early: {attempt}")
        if self._states[number] == State.CANCELED and not precedes_change:
            at_ms = self._confirmed_ms[number]
            raise CheckFailed(f"task {number} was canceled at {at_ms}, but started later: {attempt}")
        self.counts["starts of tasks"] += 1
        if attempt.started_ms > self._confirmed_ms[number]:
            if self._states[number] == State.CANCELED:
                self.counts["documented starts after a cancellation"] += 1
            else:
                self.counts["starts after a move"] += 1

    def _precedes_change(self, attempt: Attempt) -> bool:
        """Return True if an attempt may ignore the last move or the cancellation of its task.

        A worker may start a task that was leased before the change, until it receives the revocation. Only a
        fault may delay that by more than `REVOCATION_MS`.
        """
        confirmed_ms = self._confirmed_ms[attempt.number]
        if attempt.leased_ms > confirmed_ms + CLOCK_ERROR_MS:
            return False
        is_prompt = attempt.started_ms <= confirmed_ms + REVOCATION_MS
        return is_prompt or self.has_fault(confirmed_ms, attempt.started_ms)

    def _record_finish(self, number: int) -> None:
        if number in self.undelivered:
            self.undelivered.remove(number)
            self._states[number] = State.DELIVERED
            self.counts["finished tasks"] += 1
        elif self._states[number] == State.DELIVERED:
            self.redeliveries += 1

    def _record_occurrence(self, attempt: Attempt) -> None:
        schedule, due_ms = self._schedules[attempt.number], attempt.due_ms
        if due_ms <= schedule.created_ms or (due_ms - schedule.created_ms) % schedule.every_ms:
            raise CheckFailed(f"schedule {attempt.number} has no such occurrence: {attempt}")
        if attempt.started_ms + CLOCK_ERROR_MS < due_ms:
            raise CheckFailed(f"schedule {attempt.number} ran early: {attempt}")
        if (task_id := schedule.task_ids.setdefault(due_ms, attempt.task_id)) != attempt.task_id:
            raise CheckFailed(f"schedule {attempt.number} created two tasks: {task_id} and {attempt}")
        if len(schedule.task_ids) > _RECENT_OCCURRENCES:
            del schedule.task_ids[min(schedule.task_ids)]
        if attempt.has_finished and due_ms >= schedule.next_ms:
            schedule.finished_ms.add(due_ms)
        while schedule.next_ms in schedule.finished_ms:
            schedule.finished_ms.remove(schedule.next_ms)
            schedule.next_ms += schedule.every_ms
            self.counts["finished occurrences"] += 1
