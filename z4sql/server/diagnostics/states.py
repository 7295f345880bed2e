"""States the conclusion of an explanation, which is the state of a task and the reason for it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Final

from z4sql.proto.failures import CELERY_STARTED, ErrorKind
from z4sql.server.diagnostics.attempts import (
    find_failed_run,
    find_latest_event,
    find_sleep,
    has_uncounted_attempt,
    is_interruption,
    is_loss,
)
from z4sql.server.diagnostics.evidence import NO_EVIDENCE, Evidence
from z4sql.server.diagnostics.frameworks import (
    count_retries,
    find_expiry,
    is_celery,
    is_continued,
    is_django,
    is_last_run,
    read_error_kind,
)
from z4sql.server.diagnostics.history import (
    History,
    find_delay,
    find_former_setting,
    is_superseded,
    list_changes,
)
from z4sql.server.diagnostics.wording import format_time
from z4sql.tasks.ordering.waits import OVERDUE_US
from z4sql.times import format_count, format_duration

if TYPE_CHECKING:
    from z4sql.model import ConnectedConsumer, Namespace, Task

_NEEDS_ACKS_LATE: Final = "Celery repeats a run only with acks_late"


@dataclass(slots=True, frozen=True)
class Situation:
    """A task and its circumstances at one time.

    Attributes:
        task: The task, including its events.
        namespace: The settings of its namespace, or None if the cluster's defaults apply.
        now: The current time.
        history: The changes that may have affected the task.
        consumers: The consumers that are connected to the namespace, or None if they are unknown.
        evidence: The facts about the task's lease and about other tasks.
    """

    task: Task
    namespace: Namespace | None
    now: datetime
    history: History
    consumers: Sequence[ConnectedConsumer] | None = None
    evidence: Evidence = NO_EVIDENCE

    @property
    def due_at(self) -> datetime:
        return self.task.next_attempt_at or self.task.deliver_at

    @property
    def is_paused(self) -> bool:
        return self.namespace is not None and self.namespace.is_paused(self.now)

    @property
    def paused_until(self) -> datetime | None:
        """The end of the current pause, or None if there is no pause or it has no end."""
        return self.namespace.paused_until if self.namespace and self.is_paused else None

    @property
    def is_unserved(self) -> bool:
        """Whether the namespace is known to have no connected consumer."""
        return self.consumers is not None and not self.consumers


def explain_state(case: Situation) -> str:
    """Return the first line of an explanation."""
    match case.task.state:
        case "scheduled":
            return explain_end(case) or _explain_scheduled(case)
        case "leased":
            return _explain_leased(case)
        case _:
            return _explain_finished(case)


def explain_end(case: Situation) -> str:
    """Return the reason why a scheduled task will not run, or an empty string if it may run."""
    now = case.now
    expiry = find_expiry(case.task)
    start_at = max(case.due_at, case.paused_until or case.due_at)

    if expiry is not None and expiry <= now:
        return f"The task expired at {format_time(expiry, now)}, while it was waiting."
    if expiry is not None and expiry <= start_at:
        return (
            f"The task will not run, because it cannot start until {format_time(start_at, now)}. "
            f"It expires before that, at {format_time(expiry)}."
        )
    if is_last_run(case.task):
        cause = _describe_loss(case.task) or "it was interrupted"
        return f"The task will not run again: {cause}, and {_NEEDS_ACKS_LATE}."
    return ""


def _explain_scheduled(case: Situation) -> str:
    task = case.task
    due = format_time(case.due_at, case.now)
    is_recently_due = case.now - case.due_at < timedelta(microseconds=OVERDUE_US)
    may_be_accepted = case.consumers is None or any(consumer.is_accepting for consumer in case.consumers)

    if case.is_paused:
        until = f" until {format_time(case.paused_until, case.now)}" if case.paused_until else ""
        verb = "is due at" if case.due_at > case.now else "has been due since"
        state = (
            f"The namespace {task.namespace!r} is paused{until}, so no tasks are delivered. "
            f"The task {verb} {due}."
        )
    elif case.due_at > case.now:
        state = _explain_future(case, due)
    elif task.blocker_kind == "group" and case.evidence.blocker:
        state = f"The task has been due since {due}, but group {task.group!r} runs its tasks in order."
    elif task.blocked_by:
        state = f"The task has been due since {due}, but is blocked: {task.blocked_by}."
    elif is_recently_due and may_be_accepted:
        state = f"The task has just become due, at {format_time(case.due_at)}."
    else:
        state = f"The task has been due since {due}, but has not been delivered: {_describe_consumers(case)}."

    expiry = find_expiry(task)
    return f"{state} It expires at {format_time(expiry)}." if expiry else state


def _explain_future(case: Situation, due: str) -> str:
    task = case.task
    if sleep := find_sleep(task):
        return f"The task sleeps in step {sleep!r} until {due}."
    if task.events and task.events[-1].kind == "snoozed":
        return f"The task is postponed until {due}."

    retries = count_retries(task) if is_celery(task) else 0
    if not (case.evidence.is_failing or retries):
        return f"The task is not due yet: it will be due at {due}."

    text = f"The task will be retried at {due}"
    if is_django(task) and read_error_kind(task) is ErrorKind.TIMED_OUT:
        return f"{text} only if the Django option MAX_ATTEMPTS exceeds {task.attempts}."

    if retries:
        text += f" as Celery retry {retries}"
    else:
        text += f", after {format_count(task.attempts, 'attempt')}"
    if case.is_unserved or task.blocked_by:
        text += ", but only if it can be delivered then"
    return f"{text}."


def _describe_consumers(case: Situation) -> str:
    name = case.task.namespace
    consumers = case.consumers
    if consumers is None:
        return f"the workers of {name!r} are unknown"
    if not consumers:
        return f"no worker of {name!r} is connected"

    is_single = len(consumers) == 1
    verb = "is" if is_single else "are"
    connected = f"{format_count(len(consumers), 'worker')} of {name!r} {verb} connected"
    if available := sum(consumer.is_accepting for consumer in consumers):
        return f"{connected} ({available} with free capacity)"
    if all(consumer.draining for consumer in consumers):
        return f"{connected} but draining"

    leases = sum(consumer.leases for consumer in consumers)
    leased = f"{leases} leased" if leases else "with other tasks"
    if any(consumer.draining for consumer in consumers):
        return f"{connected} but busy or draining ({leased})"
    pronoun = "its" if is_single else "their"
    return f"{connected} but all {pronoun} slots are busy ({leased})"


def _explain_leased(case: Situation) -> str:
    task = case.task
    if task.lease_until is not None and task.lease_until <= case.now:
        outcome = _predict_after_lease(case)
        until = format_time(task.lease_until, case.now)
        return f"The lease of {task.lease_owner} expired at {until}, so the task {outcome}."

    where = f"{task.lease_owner} since {format_time(task.last_attempt_at, case.now)}"
    if case.evidence.lease.is_buffered:
        return f"The task has not started: it has waited in the buffer of busy worker {where}."
    return f"The task has been running on {where}, in {_name_attempt(task)}."


def _predict_after_lease(case: Situation) -> str:
    """Return what happens to a task whose lease has expired, such as ``will be redelivered``."""
    task = case.task
    if is_last_run(task):
        return "will not run again"
    expiry = find_expiry(task)
    if expiry is not None and expiry <= case.now:
        return "will not run again"

    is_last_attempt = case.namespace is not None and task.attempts >= case.namespace.max_attempts
    outcome = "becomes dead if this last attempt counts" if is_last_attempt else "will be redelivered"
    if case.evidence.key_holder:
        outcome += ", unless a newer task has replaced it"
    return outcome


def _name_attempt(task: Task) -> str:
    """Return the name of the latest attempt as the application counts it, such as ``Celery retry 2``."""
    retries = count_retries(task) if is_celery(task) else 0
    return f"Celery retry {retries}" if retries else f"attempt {task.attempts}"


def _explain_finished(case: Situation) -> str:
    task = case.task
    at = format_time(task.finished_at, case.now)
    if is_continued(task):
        return (
            f"The task failed, and Celery sent retry {count_retries(task) + 1} as a new task at {at}. "
            f"To find that task, search for the Celery ID {task.metadata.get('task_id')}."
        )

    after = ""
    if task.attempts and not is_celery(task):
        after = f", after {format_count(task.attempts, 'attempt')}"

    match task.state:
        case "done":
            return f"The task completed at {at}. {_describe_last_run(case)}"
        case "dead":
            return f"The task has been dead since {at}: {_describe_death(case)}."
        case "expired":
            return (
                f"The task expired at {format_time(task.expire_at, case.now)}{after or ', while it waited'}."
            )
        case _ if is_superseded(task):
            return (
                f"The task was canceled at {at} instead of being retried or resumed, because a newer task "
                "took its unique key while it was running."
            )
        case _:
            cancellations = [one for one in list_changes(task, case.history) if one.kind == "canceled"]
            author = cancellations[-1].describe_author() if cancellations else ""
            return f"The task was canceled at {at}{author}{after}."


def _describe_last_run(case: Situation) -> str:
    task = case.task
    if task.finished_at is None or task.last_attempt_at is None:
        return ""

    # "It" and "late" are used only for a task that has run exactly once.
    attempt = _name_attempt(task)
    if attempt != "attempt 1":
        subject = attempt[0].upper() + attempt[1:]
    elif task.failures or find_latest_event(task, "snoozed", "released", "redriven"):
        subject = "Its last run"
    else:
        subject = "It"

    late = ""
    if delay := find_delay(task, case.history, case.now):
        reference = "late" if subject == "It" else "after the task became due"
        late = f" started {format_duration(delay.length)} {reference}, and"

    duration = format_duration(task.finished_at - task.last_attempt_at)
    worker = f" on {task.worker_name}" if task.worker_name else ""
    return f"{subject}{late} took {duration}{worker}."


def _describe_loss(task: Task) -> str:
    """Return a clause that names the worker that the task's last run has lost, or an empty string."""
    failure = find_failed_run(task)
    if failure is None or not is_loss(failure):
        return ""
    return f"its worker {failure.last_worker} was lost while running it"


def _describe_death(case: Situation) -> str:
    task = case.task
    loss = _describe_loss(task)
    if is_celery(task) and task.progress == CELERY_STARTED and loss:
        return f"{loss}, and {_NEEDS_ACKS_LATE}"
    celery_cause = loss or f"it failed in {_name_attempt(task)}"

    # The limit may have been changed since the task became dead.
    current_limit = case.namespace.max_attempts if case.namespace else None
    former_limit = find_former_setting(case.history, "max_attempts", task.finished_at or case.now, case.now)
    limit = former_limit or current_limit

    if limit is not None and task.attempts >= limit:
        if is_celery(task):
            return f"{celery_cause}, and z4's max_attempts is used up"
        text = f"it has no attempts left ({task.attempts} of {limit} used)"
        if has_uncounted_attempt(task):
            text += ", and an earlier, interrupted attempt did not count"
        return text

    if is_celery(task):
        return f"{celery_cause}, and Celery sent no further retry"
    if is_django(task):
        return "it used up the Django option MAX_ATTEMPTS (default: 1), or its failure was permanent"
    if is_interruption(find_failed_run(task)):
        return f"attempt {task.attempts} was interrupted, and was not retried"
    if limit is None:
        return f"attempt {task.attempts} failed, and was not retried"
    return f"its worker reported a permanent failure in attempt {task.attempts}"
