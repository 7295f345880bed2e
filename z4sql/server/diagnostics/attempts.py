"""Explains the attempts of a task: their last error, their result and their timeout."""

from __future__ import annotations

import re
from datetime import datetime
from typing import TYPE_CHECKING, Final

from z4sql.model import read_unstored_reason
from z4sql.proto.failures import CELERY_STARTED, ErrorKind, ReasonKind, find_last_call
from z4sql.server.diagnostics.evidence import OpenLease, SameCause
from z4sql.server.diagnostics.frameworks import find_time_limit, is_celery
from z4sql.server.diagnostics.wording import format_time, to_line
from z4sql.times import format_count, format_duration

if TYPE_CHECKING:
    from z4sql.model import Failure, Task, TaskEvent

_SLEEP_SIGNATURE: Final = re.compile(r" #\S{22}$")
_WORKER_LOST: Final = "WorkerLost"
_INTERRUPTION_TYPES: Final = ("Timeout", _WORKER_LOST)
"""The types under which z4 stores an attempt that timed out or lost its worker."""
_CELERY_INTERRUPTION_TYPES: Final = ("TimeLimitExceeded", "SoftTimeLimitExceeded", "WorkerLostError")
_MIN_SUSPICIOUS_LOSSES: Final = 2


def find_latest_event(task: Task, *kinds: str) -> TaskEvent | None:
    """Return the task's most recent event of one of `kinds`."""
    return next((event for event in reversed(task.events) if event.kind in kinds), None)


def find_sleep(task: Task) -> str:
    """Return the name of the sleep that ended the task's latest run, or an empty string."""
    if not task.steps:
        return ""

    # If an attempt has started since the step was stored, the sleep is over.
    step = task.steps[-1]
    if step.wake_at and task.last_attempt_at and task.last_attempt_at <= step.finished_at:
        return _SLEEP_SIGNATURE.sub("", step.name)
    return ""


def find_last_failure(task: Task) -> Failure | None:
    """Return the failure to which the task's last error belongs."""
    return next((one for one in task.failures if one.fingerprint == task.error_fingerprint), None)


def is_interruption(failure: Failure | None) -> bool:
    """Return True if the attempts of a failure timed out or lost their worker."""
    return failure is not None and failure.error_type in (*_INTERRUPTION_TYPES, *_CELERY_INTERRUPTION_TYPES)


def is_loss(failure: Failure | None) -> bool:
    """Return True if the attempts of a failure lost their worker."""
    return failure is not None and failure.error_type == _WORKER_LOST


def find_failed_run(task: Task) -> Failure | None:
    """Return the failure of the last attempt that has run.

    If a Celery task without ``acks_late`` is interrupted, the next worker does not start it. That worker only
    makes it dead, which is stored as a further failure.
    """
    last = find_last_failure(task)
    if task.state != "dead" or task.progress != CELERY_STARTED or not is_interruption(last):
        return last

    # Until its start is reported, an attempt has the time of its lease.
    leased = find_latest_event(task, "leased")
    if leased is None or leased.at != task.last_attempt_at:
        return last

    earlier = [one for one in task.failures if one is not last and is_interruption(one)]
    return max(earlier, key=lambda one: one.last_at, default=last)


def count_repeated_losses(task: Task) -> int:
    """Return how often a task has lost its worker, or 0 if that is too rare to suspect the task."""
    counts = [failure.occurrences for failure in task.failures if is_loss(failure)]

    # Without `acks_late`, each loss is stored twice. See `find_failed_run`.
    losses = max(counts, default=0) if task.progress == CELERY_STARTED else sum(counts)
    return losses if losses >= _MIN_SUSPICIOUS_LOSSES else 0


def was_interrupted(task: Task) -> bool:
    """Return True if an attempt timed out, lost its worker, or was canceled while it was running."""
    kinds = [event.kind for event in task.events[-2:]]
    is_revoked = kinds in (["leased", "canceled"], ["extended", "canceled"])
    return is_revoked or any(map(is_interruption, task.failures))


def has_uncounted_attempt(task: Task) -> bool:
    """Return True if an attempt since the last redrive lost its worker, and its number was used again."""
    lost_attempts: set[int] = set()
    is_reused = False

    for event in task.events:
        if event.kind == "redriven":
            lost_attempts.clear()
            is_reused = False
        elif event.kind == "leased":
            if event.attempt in lost_attempts:
                is_reused = True
        elif event.cause == ErrorKind.WORKER_LOST:
            lost_attempts.add(event.attempt)

    return is_reused


def describe_snooze(event: TaskEvent) -> str:
    """Return a sentence with the time and the reason of a snooze."""
    reason = f": {event.detail}" if event.detail else "."
    return f"Its worker snoozed it at {format_time(event.at)}{reason}"


def is_sleep(task: Task, snooze: TaskEvent) -> bool:
    """Return True if a snooze started one of the task's sleeps."""
    return any(step.finished_at == snooze.at for step in task.steps)


def describe_steps(task: Task) -> str:
    """Return a sentence that counts the stored steps of a task, or an empty string if it has none."""
    if not task.steps:
        return ""

    sleeps = sum(step.wake_at is not None for step in task.steps)
    steps = format_count(len(task.steps), "step")
    if sleeps:
        steps += f", including {format_count(sleeps, 'sleep')},"
    return f"It has stored {steps} since {format_time(task.steps[0].finished_at)}."


def describe_uncounted_run(task: Task, obstacle: str) -> str:
    """Return a sentence about the last run that was snoozed, unless the line `obstacle` describes it.

    A worker snoozes a task whose handler it has stopped, and only the reason shows the interruption.
    """
    for event in reversed(task.events):
        if event.kind == "snoozed" and event.cause in ("", ReasonKind.OTHER) and not is_sleep(task, event):
            if obstacle == describe_snooze(event):
                return ""
            reason = f": {event.detail}" if event.detail else "."
            return f"A run ended at {format_time(event.at)} without using an attempt{reason}"
    return ""


def explain_error(task: Task) -> str:
    """Return the line that states the task's last error and where it occurred. The error ends the line."""
    if task.state == "done":
        if reason := read_unstored_reason(task.result):
            return f"Its result was not stored: {reason}"
        acked = find_latest_event(task, "acked")
        if acked and acked.detail:
            return f"It raised an expected error: {acked.detail}"

    error = task.last_error or "no reason was given"
    failure = find_failed_run(task)
    if failure is None:
        return f"Last error: {error}" if task.last_error else ""
    if failure.error_type not in error and failure.error_type not in _INTERRUPTION_TYPES:
        error = f"{failure.error_type}: {error}"

    where = f" on {failure.last_worker}" if failure.last_worker else ""
    if call := find_last_call(task.traceback):
        # A name such as "<module>" gets no parentheses.
        function = f"{call.function}()" if call.function.isidentifier() else call.function
        _, _, file_name = call.path.rpartition("/")
        where += f", in {function} of {file_name}"

    subject = "Last error" if len(task.failures) == 1 else "Last error (earlier ones are in task_failures)"
    return f"{subject}, at {format_time(failure.last_at)}{where}: {error}"


def explain_cause(task: Task, same: SameCause | None) -> str:
    """Return the line about repeated losses of workers, or about other tasks that have the same error."""
    losses = count_repeated_losses(task)
    if not losses or task.state == "done":
        return _describe_same_cause(task, same)

    # The other tasks that have lost a worker may be the victims of this one, so they are not cited.
    suspicion = f"It has lost its worker {losses:,} times, so it may itself cause these losses."
    if is_loss(find_last_failure(task)):
        return suspicion
    return to_line(suspicion, _describe_same_cause(task, same))


def _describe_same_cause(task: Task, same: SameCause | None) -> str:
    if same is None:
        return ""

    # Interrupted attempts share a fingerprint, whatever has caused them.
    shared = "error" if is_interruption(find_last_failure(task)) else "cause"

    since = format_time(same.since)
    others = format_count(same.tasks, "other task")
    if not same.is_complete:
        since = f"{since} or earlier"
        others = f"At least {others}"

    verb = "has" if same.tasks == 1 else "have"
    return (
        f"{others} of {task.namespace!r} {verb} failed with the same {shared} "
        f"(fingerprint {task.error_fingerprint}) since {since}."
    )


def explain_timeout(task: Task, lease: OpenLease, now: datetime) -> str:
    """Return a sentence that states whether a timeout ends the running attempt of a task."""
    timeout = lease.timeout
    limit = find_time_limit(task)
    start = task.last_attempt_at or now

    # Celery's time limit is cited first if it has not passed yet, and is shorter than z4's timeout.
    if limit and start + limit > now and (not timeout or limit < timeout):
        return (
            f"Celery's time limit of {format_duration(limit)} ends the attempt at "
            f"{format_time(start + limit)}, if the worker's pool enforces time limits."
        )
    if timeout:
        return (
            f"The timeout of {format_duration(timeout)} ends the attempt at {format_time(start + timeout)}."
        )
    if limit:
        return (
            f"Celery's time limit of {format_duration(limit)} has not ended it, and z4 has no timeout for it."
        )
    if is_celery(task):
        return "No timeout will end the attempt, unless its Celery worker is configured with a time limit."
    return "No timeout will end the attempt while its worker renews the lease."
