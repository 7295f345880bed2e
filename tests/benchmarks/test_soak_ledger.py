"""Tests the rules of the soak's ledger with planted histories."""

import pytest

from benchmarks.far_ahead.ledger import CheckFailed, State
from benchmarks.soak.ledger import CLOCK_ERROR_MS, LOST_AFTER_MS, REVOCATION_MS, SoakLedger
from benchmarks.soak.tasks import Attempt

DUE_MS = 100_000
CHANGED_MS = DUE_MS + 1_000
LATER_MS = DUE_MS + 60_000
EVERY_MS = 10_000


@pytest.fixture
def ledger() -> SoakLedger:
    """A ledger in which task 0 is due at `DUE_MS`."""
    ledger = SoakLedger(seed=0)
    ledger.confirm_create(ledger.start_create(DUE_MS).number)
    return ledger


def build_start(leased_ms: int, started_ms: int) -> Attempt:
    return Attempt(0, "task", DUE_MS, leased_ms, started_ms)


def build_occurrence(index: int, task_id: str = "") -> Attempt:
    due_ms = index * EVERY_MS
    return Attempt(0, task_id or str(index), due_ms, due_ms, due_ms, is_occurrence=True, has_finished=True)


def test_task_is_lost_unless_an_attempt_finishes(ledger: SoakLedger) -> None:
    ledger.record_attempt(attempt := build_start(DUE_MS, DUE_MS))
    assert ledger.check_overdue(DUE_MS + LOST_AFTER_MS) == DUE_MS
    with pytest.raises(CheckFailed, match="task 0 .* lost"):
        ledger.check_overdue(DUE_MS + LOST_AFTER_MS + 1)
    ledger.record_attempt(attempt._replace(has_finished=True))
    ledger.check_overdue(DUE_MS + LOST_AFTER_MS + 1)


def test_start_before_the_due_time_is_early(ledger: SoakLedger) -> None:
    ledger.record_attempt(build_start(0, DUE_MS - CLOCK_ERROR_MS))
    with pytest.raises(CheckFailed, match="early"):
        ledger.record_attempt(build_start(0, DUE_MS - CLOCK_ERROR_MS - 1))


def test_postponed_task_may_start_at_its_old_time_only_with_an_older_lease(ledger: SoakLedger) -> None:
    ledger.start_move(0, LATER_MS)
    ledger.record_attempt(build_start(DUE_MS, DUE_MS))
    ledger.confirm_move(0, CHANGED_MS)
    ledger.record_attempt(build_start(DUE_MS, CHANGED_MS + 100))
    ledger.record_attempt(build_start(LATER_MS, LATER_MS))
    with pytest.raises(CheckFailed, match="early"):
        ledger.record_attempt(build_start(CHANGED_MS + 100, CHANGED_MS + 100))


def test_rejected_move_restores_the_due_time(ledger: SoakLedger) -> None:
    ledger.start_move(0, LATER_MS)
    ledger.undo_move(0)
    assert ledger.check_overdue(LATER_MS) == DUE_MS


def test_far_task_stops_waiting_and_must_finish_when_it_is_moved_into_the_run() -> None:
    ledger = SoakLedger(seed=0)
    for _ in range(200):
        ledger.add(ledger.choose_far_due_ms())
    far = ledger.start_change(len(ledger)).number
    ledger.start_move(far, ledger.choose_far_due_ms())
    ledger.confirm_move(far, 0)
    near = ledger.start_change(len(ledger)).number
    ledger.start_move(near, DUE_MS)
    ledger.confirm_move(near, 0)
    assert ledger.count(State.WAITING) == 199
    assert ledger.undelivered == {near}


def test_lease_after_a_cancellation_is_a_violation_even_during_a_fault(ledger: SoakLedger) -> None:
    ledger.start_fault(0)
    ledger.confirm_cancel(0, CHANGED_MS)
    assert not ledger.undelivered
    with pytest.raises(CheckFailed, match="canceled"):
        ledger.record_attempt(build_start(CHANGED_MS + 100, CHANGED_MS + 100))


def test_older_lease_may_start_long_after_a_cancellation_only_during_a_fault(ledger: SoakLedger) -> None:
    ledger.start_fault(0)
    ledger.finish_fault(DUE_MS)
    ledger.confirm_cancel(0, CHANGED_MS)
    ledger.record_attempt(build_start(DUE_MS, CHANGED_MS + REVOCATION_MS))
    with pytest.raises(CheckFailed, match="canceled"):
        ledger.record_attempt(late := build_start(DUE_MS, CHANGED_MS + REVOCATION_MS + 1))
    ledger.start_fault(CHANGED_MS)
    ledger.record_attempt(late)
    assert ledger.counts["documented starts after a cancellation"] == 2


def test_missing_occurrence_is_lost_although_later_ones_have_finished() -> None:
    ledger = SoakLedger(seed=0)
    ledger.add_schedule(0, 0, EVERY_MS)
    for index in (1, 1, 4, 3):
        ledger.record_attempt(build_occurrence(index))
    with pytest.raises(CheckFailed, match="schedule 0 .* lost"):
        ledger.check_overdue(2 * EVERY_MS + LOST_AFTER_MS + 1)
    ledger.record_attempt(build_occurrence(2))
    assert ledger.check_overdue(LATER_MS) == 5 * EVERY_MS
    assert ledger.counts["finished occurrences"] == 4


@pytest.mark.parametrize(
    ("attempt", "problem"),
    [
        (build_occurrence(2)._replace(started_ms=2 * EVERY_MS - 100), "early"),
        (build_occurrence(2)._replace(due_ms=2 * EVERY_MS - 1), "no such occurrence"),
        (build_occurrence(0), "no such occurrence"),
        (build_occurrence(1, "another"), "two tasks"),
    ],
)
def test_wrong_occurrence_is_a_violation(attempt: Attempt, problem: str) -> None:
    ledger = SoakLedger(seed=0)
    ledger.add_schedule(0, 0, EVERY_MS)
    ledger.record_attempt(build_occurrence(1))
    with pytest.raises(CheckFailed, match=problem):
        ledger.record_attempt(attempt)
