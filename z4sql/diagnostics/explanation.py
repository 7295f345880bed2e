"""Explains why a task has or has not been delivered, for `z4t task explain`, the console and SQL."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Final, NamedTuple

from z4sql.diagnostics.attempts import (
    MIN_SLOW_RUN,
    describe_slowness,
    describe_usual_run,
    explain_failures,
    explain_steps,
    explain_timeout,
    find_sleep,
    format_count,
    list_failures,
    measure_run,
    name_attempt,
)
from z4sql.diagnostics.counts import explain_counts
from z4sql.diagnostics.evidence import Evidence
from z4sql.diagnostics.frameworks import (
    count_retries,
    find_expiry,
    is_celery,
    is_continued,
    is_django,
    is_last_run,
    read_error_kind,
)
from z4sql.diagnostics.history import (
    Change,
    Wait,
    explain_changes,
    explain_retry_settings,
    explain_wait,
    find_queue_wait,
    list_redrives,
)
from z4sql.diagnostics.related import describe_task, explain_blockers, explain_family, name_task
from z4sql.proto.failures import ErrorKind
from z4sql.times import describe_time, format_duration, format_timestamp

if TYPE_CHECKING:
    from z4sql.client.model import ConnectedConsumer, Namespace, Task, TaskEvent

_LATE_THRESHOLD: Final = timedelta(seconds=1)
_BREAKS: Final = re.compile(r"[\s\0-\x1f\x7f-\x9f\ud800-\udfff]+")


class Explanation(NamedTuple):
    """An explanation of a task's state, as sentences that start with the conclusion.

    Timestamps in the sentences are formatted with `format_timestamp`.
    """

    lines: list[str]
    remedy: str = ""
    """A sentence that suggests a ``z4t`` command to run, or "" if there is none."""


def explain(
    task: Task,
    namespace: Namespace | None,
    now: datetime,
    consumers: Sequence[ConnectedConsumer] | None = None,
    history: Sequence[Change] = (),
    *,
    evidence: Evidence | None = None,
) -> Explanation:
    """Explain a task's current state in plain sentences, and suggest a remedy if there is one.

    Args:
        task: The task, including its events.
        namespace: The settings of its namespace, or None if the cluster's defaults apply.
        now: The current time.
        consumers: The consumers connected to the namespace, or None if they are unknown.
        history: The changes that may have affected the task, oldest first.
        evidence: The facts about related tasks (default: none).
    """
    evidence = evidence or Evidence()
    wait = find_queue_wait(task, history, now, is_buffered=evidence.is_buffered(task))
    match task.state:
        case "scheduled":
            lines = _explain_scheduled(task, namespace, now, consumers)
        case "leased":
            lines = _explain_leased(task, namespace, evidence, now)
            if consumers is not None and all(one.name != task.lease_owner for one in consumers):
                lines.insert(1, "Its worker is not connected at present, so it may have crashed.")
        case _:
            lines = _explain_finished(task, namespace, evidence, wait, now)
    delays = list(explain_wait(task, history, now))
    if (
        delays
        and evidence.occupancy
        and not evidence.occupancy.occupants
        and not (wait and wait.is_in_buffer)
    ):
        evidence = replace(evidence, occupancy=None)
    delays[:0] = explain_blockers(task, evidence, now)
    if wait and task.group and task.state != "scheduled" and not evidence.blocker:
        delays.append(f"It may have waited for earlier tasks of group {task.group!r}, but none was found.")
    errors = [*explain_failures(task, evidence, list_redrives(task, history)), *explain_steps(task)]
    changes = [*explain_retry_settings(task, history, now), *explain_changes(task, history, now)]
    if task.state == "canceled":
        lines += changes + errors + delays
    else:
        lines += (delays + errors if wait and task.state != "dead" else errors + delays) + changes
    lines += explain_family(task, evidence, now)
    lines += explain_counts(task, evidence, {consumer.name for consumer in consumers or ()}, now)
    return Explanation(lines, _suggest_remedy(task, namespace, evidence, now))


def to_line(text: str) -> str:
    """Return `text` without line breaks and control characters, with which an error could forge output."""
    return _BREAKS.sub(" ", text).strip()


def _suggest_remedy(task: Task, namespace: Namespace | None, evidence: Evidence, now: datetime) -> str:
    name = shlex.quote(task.namespace)
    is_paused = namespace is not None and namespace.is_paused(now) and namespace.paused_until is None
    if task.state == "scheduled" and is_paused and not _explain_end(task, namespace, now):
        return f"To resume delivery, run `z4t namespace resume {name}`"
    if task.state not in ("dead", "canceled", "expired") or is_continued(task):
        return ""
    if holder := evidence.successor:
        return to_line(f"It cannot be redriven while its unique key is held by {name_task(holder)}.")
    run = f"{'resume the namespace and ' * is_paused}run `z4t dead redrive {name} {task.id}"
    purpose = "To retry it" if task.state == "dead" else "To deliver it anyway"
    return f"{_describe_redrive(task)}{purpose}, {run}`"


def _describe_redrive(task: Task) -> str:
    """Return the sentence that states what a redrive repeats, or "" if the task has never started."""
    if not task.attempts and not task.steps:
        return ""
    repeated = "all work outside its stored steps" if task.steps else "any work that succeeded"
    return f"A redrive runs the task from its start, and repeats {repeated}. "


def _explain_end(task: Task, namespace: Namespace | None, now: datetime) -> str:
    """Return the reason why a scheduled task will not run, or an empty string if it may run."""
    expiry, due_at = find_expiry(task), task.next_attempt_at or task.deliver_at
    if expiry is not None and expiry <= now:
        return f"The task expired at {describe_time(expiry, now)}, while it was waiting."
    if namespace is not None and namespace.is_paused(now):
        due_at = max(due_at, namespace.paused_until or due_at)
    if expiry is not None and expiry <= due_at:
        return (
            f"The task will not run, because it cannot start until {describe_time(due_at, now)}. "
            f"It expires before that, at {describe_time(expiry, now)}."
        )
    if is_last_run(task):
        return (
            "The task will not run again: it was interrupted, and Celery repeats a run only with acks_late."
        )
    return ""


def _explain_scheduled(
    task: Task, namespace: Namespace | None, now: datetime, consumers: Sequence[ConnectedConsumer] | None
) -> list[str]:
    due_at = task.next_attempt_at or task.deliver_at
    lines = [_explain_paused(namespace, now)] if namespace and namespace.is_paused(now) else []
    if end := _explain_end(task, namespace, now):
        return [end, *lines, *_explain_last_failure(task, namespace, now)]
    if due_at <= now:
        lines = lines or [_explain_due(task, due_at, now, consumers)]
    else:
        is_unserved = consumers is not None and not consumers
        lines.append(
            _explain_future(
                task, describe_time(due_at, now), is_blocked=bool(lines or is_unserved or task.blocked_by)
            )
        )
        if is_unserved:
            lines.append(f"No consumer of {task.namespace!r} is connected. Start one before the task is due.")
        if task.blocked_by:
            lines.append(f"It is also blocked at present: {task.blocked_by}.")
    for last in task.events[-1:]:
        if last.kind == "snoozed" and not find_sleep(task):
            cause = f": {last.detail}" if last.detail else "."
            lines.append(f"Its consumer snoozed it at {describe_time(last.at, now)}{cause}")
    lines += _explain_last_failure(task, namespace, now)
    if expiry := find_expiry(task):
        lines.append(f"It expires at {describe_time(expiry, now)}.")
    return lines


def _explain_future(task: Task, due: str, *, is_blocked: bool) -> str:
    if sleep := find_sleep(task):
        return f"The task sleeps in step {sleep!r} until {due}."
    if task.events and task.events[-1].kind == "snoozed":
        return f"The task is postponed until {due}."
    retries = count_retries(task) if is_celery(task) else 0
    if not (task.attempts or retries):
        return f"The task is not due yet: it will be due at {due}."
    text = f"The task will be retried at {due}{f' as Celery retry {retries}' * bool(retries)}"
    if is_django(task) and read_error_kind(task) is ErrorKind.TIMED_OUT:
        return f"{text} only if the Django option MAX_ATTEMPTS exceeds {task.attempts}."
    return f"{text}{' only if it can be delivered then' * is_blocked}."


def _explain_due(
    task: Task, due_at: datetime, now: datetime, consumers: Sequence[ConnectedConsumer] | None
) -> str:
    if task.blocked_by:
        return f"The task has been due since {describe_time(due_at, now)}, but is blocked: {task.blocked_by}."
    if now - due_at < _LATE_THRESHOLD and (
        consumers is None or any(consumer.is_accepting for consumer in consumers)
    ):
        return f"The task has been due since {format_timestamp(due_at)} and is about to be delivered."
    return (
        f"The task has been due since {describe_time(due_at, now)}, but has not been delivered: "
        f"{_describe_consumers(task, consumers)}."
    )


def _describe_consumers(task: Task, consumers: Sequence[ConnectedConsumer] | None) -> str:
    if consumers is None:
        return f"no consumer of {task.namespace!r} is connected, or all their slots are busy"
    if not consumers:
        return f"no consumer of {task.namespace!r} is connected"
    is_single = len(consumers) == 1
    connected = (
        f"{'1 consumer' if is_single else f'{len(consumers)} consumers'} of {task.namespace!r} "
        f"{'is' if is_single else 'are'} connected"
    )
    available = sum(consumer.is_accepting for consumer in consumers)
    if available:
        return f"{connected} ({available} with free capacity), and earlier tasks are delivered first"
    if all(consumer.draining for consumer in consumers):
        return f"{connected} but draining"
    held = sum(consumer.leases for consumer in consumers)
    return f"{connected} but all {'its' if is_single else 'their'} slots are busy ({held} leased)"


def _explain_paused(namespace: Namespace, now: datetime) -> str:
    until = "" if namespace.paused_until is None else f" until {describe_time(namespace.paused_until, now)}"
    return f"The namespace {namespace.name!r} is paused{until}, so no tasks are delivered."


def _explain_last_failure(task: Task, namespace: Namespace | None, now: datetime) -> list[str]:
    """Return the sentences that explain why the task's latest attempt failed.

    The list is empty if the task has never been attempted.
    """
    if not task.attempts:
        return []
    last_failure = _find_latest_event(task, "nacked", "lease_expired")
    at = last_failure.at if last_failure else task.last_attempt_at
    when = f", at {describe_time(at, now)}" if at else ""
    if last_failure is not None and last_failure.kind == "lease_expired":
        owner = _find_latest_event(task, "leased")
        holder = f" ({owner.detail})" if owner is not None and owner.detail else ""
        cause = f"the lease expired before its consumer{holder} acknowledged it"
    elif task.last_error:
        cause = task.last_error
    else:
        cause = "its consumer gave no reason"
    attempt = "Its last run" if is_celery(task) else name_attempt(task, namespace).capitalize()
    return [f"{attempt} failed{when}: {cause}"]


def _explain_leased(task: Task, namespace: Namespace | None, evidence: Evidence, now: datetime) -> list[str]:
    until, since = describe_time(task.lease_until, now), describe_time(task.last_attempt_at, now)
    if task.lease_until is not None and task.lease_until <= now:
        is_last = namespace is not None and task.attempts >= namespace.max_attempts
        outcome = "becomes dead if this last attempt counts" if is_last else "will be redelivered"
        if is_last_run(task) or ((expiry := find_expiry(task)) and expiry <= now):
            outcome = "will not run again"
        return [f"The lease held by {task.lease_owner!r} expired at {until}, so the task {outcome}."]
    if evidence.is_buffered(task):
        return [
            f"The task has not started: it has waited in the buffer of busy worker "
            f"{task.lease_owner} since {since}."
        ]
    slow = describe_slowness(task, evidence, now)
    lines = [
        f"The task has been running for {slow}." if slow else "The task is running.",
        explain_timeout(task, evidence, now),
        f"It is leased by {task.lease_owner!r} until {until}: "
        f"{name_attempt(task, namespace)} started at {since}.",
    ]
    if not slow and measure_run(task, now) >= MIN_SLOW_RUN:
        lines[0] = f"The task has been running for {format_duration(measure_run(task, now))}."
        lines.append(describe_usual_run(evidence))
    if task.progress and not is_celery(task):
        lines.append(f"Its last reported progress is: {task.progress}")
    return lines


def _explain_finished(
    task: Task, namespace: Namespace | None, evidence: Evidence, wait: Wait | None, now: datetime
) -> list[str]:
    at = describe_time(task.finished_at, now)
    if is_continued(task):
        retry = evidence.successor
        return [
            f"The task failed, and Celery sent retry {count_retries(task) + 1} as a new task at {at}.",
            f"Retry {count_retries(retry)} is {describe_task(retry, evidence, now)}"
            if retry
            else "The new task was not found. It has the same task_id in its metadata.",
        ]
    after = (
        f", after {format_count(task.attempts, 'attempt')}" if task.attempts and not is_celery(task) else ""
    )
    match task.state:
        case "done":
            lines = _explain_done(task, evidence, wait)
        case "dead":
            lines = [
                f"The task has been dead since {at}: {_describe_death(task, namespace)}.",
                f"Last error: {task.last_error or 'none reported'}",
            ]
        case "expired":
            lines = [
                f"The task expired at {describe_time(task.expire_at, now)}{after or ', while it waited'}."
            ]
        case _:
            lines = [f"The task was {task.state} at {at}{after}."]
    if slow := describe_slowness(task, evidence, now):
        lines.insert(1 if task.state == "done" else len(lines), f"Its last attempt ran for {slow}.")
    return lines


def _explain_done(task: Task, evidence: Evidence, wait: Wait | None) -> list[str]:
    if task.finished_at is None or (started_at := task.last_attempt_at) is None:
        return ["The task is done."]
    delays = [f"a wait of {format_duration(wait.end - wait.start)}"] if wait else []
    if failed := sum(failure.occurrences for failure in list_failures(task, evidence)):
        delays.append(format_count(failed, "recorded failure"))
    leased, acked = _find_latest_event(task, "leased"), _find_latest_event(task, "acked")
    owner = f" to {leased.detail!r}" if leased is not None and leased.detail else ""
    after = f", after {' and '.join(delays)}" if delays else ""
    ending = f", but raised an expected error: {acked.detail}" if acked and acked.detail else "."
    return [
        f"The task completed at {format_timestamp(task.finished_at)}{after}{ending}",
        f"It was delivered{owner} at {format_timestamp(started_at)}{_format_lateness(task, started_at)}, and "
        f"acknowledged {format_duration(task.finished_at - started_at)} later, "
        f"in {name_attempt(task, None)}.",
    ]


def _format_lateness(task: Task, started_at: datetime) -> str:
    if task.attempts != 1 or task.steps or started_at < task.deliver_at:
        return ""
    return f", {format_duration(started_at - task.deliver_at)} after it was due"


def _describe_death(task: Task, namespace: Namespace | None) -> str:
    is_exhausted = namespace is not None and task.attempts >= namespace.max_attempts
    if is_celery(task):
        cause = "z4's max_attempts is used up" if is_exhausted else "Celery sent no further retry"
        return f"it failed in {name_attempt(task, None)}, and {cause}"
    of_max = "" if namespace is None else f" of {namespace.max_attempts}"
    if is_exhausted:
        return f"it has no attempts left ({task.attempts}{of_max} used)"
    if is_django(task):
        return "it used up the Django option MAX_ATTEMPTS (default: 1), or its failure was permanent"
    return f"its consumer reported a permanent failure in attempt {task.attempts}{of_max}"


def _find_latest_event(task: Task, *kinds: str) -> TaskEvent | None:
    return next((event for event in reversed(task.events) if event.kind in kinds), None)
