"""Explains why a task has or has not been delivered, for `z4t task explain`, the console and SQL."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Final, NamedTuple

from z4sql.diagnostics.history import Change, explain_changes, explain_wait
from z4sql.times import describe_time, format_duration, format_timestamp

if TYPE_CHECKING:
    from z4sql.client.model import ConnectedConsumer, Namespace, Task, TaskEvent

_LATE_THRESHOLD: Final = timedelta(seconds=1)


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
) -> Explanation:
    """Explain a task's current state in plain sentences, and suggest a remedy if there is one.

    Args:
        task: The task, including its events.
        namespace: The settings of its namespace, or None if the cluster's defaults apply.
        now: The current time.
        consumers: The consumers connected to the namespace, or None if they are unknown.
        history: The changes that may have affected the task, oldest first.
    """
    lines, remedy = _explain_state(task, namespace, now, consumers)
    if task.failures and b':encrypted":"z4enc:2:' in task.payload:
        lines.append("The task has encrypted values, so its failures have no exception messages and no log.")
    return Explanation(
        [*lines, *explain_changes(task, history, now), *explain_wait(task, history, now)], remedy
    )


def _explain_state(
    task: Task, namespace: Namespace | None, now: datetime, consumers: Sequence[ConnectedConsumer] | None
) -> Explanation:
    redrive = f"z4t dead redrive {task.namespace} {task.id}"
    match task.state:
        case "scheduled":
            paused = namespace is not None and namespace.is_paused(now) and namespace.paused_until is None
            remedy = f"To resume delivery, run `z4t namespace resume {task.namespace}`" if paused else ""
            return Explanation(_explain_scheduled(task, namespace, now, consumers), remedy)
        case "leased":
            return Explanation(_explain_leased(task, namespace, now))
        case "done":
            return Explanation(_explain_done(task))
        case "dead":
            return Explanation(_explain_dead(task, namespace, now), f"To retry it, run `{redrive}`")
        case "canceled":
            line = f"The task was canceled at {describe_time(task.finished_at, now)}{_format_attempts(task)}."
            return Explanation([line], f"To deliver it anyway, run `{redrive}`")
        case "expired":
            line = f"The task expired at {describe_time(task.expire_at, now)}{_format_attempts(task)}."
            return Explanation([line], f"To deliver it anyway, run `{redrive}`")
        case _:
            return Explanation([f"The task's state, {task.state}, is unknown to this release."])


def _explain_scheduled(
    task: Task, namespace: Namespace | None, now: datetime, consumers: Sequence[ConnectedConsumer] | None
) -> list[str]:
    due_at = task.next_attempt_at or task.deliver_at
    is_future = due_at > now
    lines = []
    if task.expire_at is not None and task.expire_at <= now:
        lines.append(f"The task expired at {describe_time(task.expire_at, now)}, before it was delivered.")
    elif is_future and task.attempts:
        lines.append(f"The task will be retried at {describe_time(due_at, now)}.")
    elif is_future:
        lines.append(f"The task is not due yet: it will be due at {describe_time(due_at, now)}.")
    elif namespace is None or not namespace.is_paused(now):
        lines.append(_explain_due(task, due_at, now, consumers))
    if namespace is not None and namespace.is_paused(now):
        lines.append(_explain_paused(namespace, now))
    elif is_future and consumers is not None and not consumers:
        lines.append(f"No consumer of {task.namespace!r} is connected. Start one before the task is due.")
    if is_future and task.after_batch and task.batch_result is None:
        lines.append(f"It also waits until batch {task.after_batch!r} has no unfinished members.")
    last = task.events[-1] if task.events else None
    if is_future and last is not None and last.kind == "snoozed":
        cause = f": {last.detail}" if last.detail else ""
        lines.append(f"Its consumer snoozed it at {describe_time(last.at, now)}{cause}")
    lines += _explain_last_failure(task, namespace, now)
    if is_future and task.expire_at is not None:
        if task.expire_at <= due_at:
            lines.append(f"It expires before that, at {describe_time(task.expire_at, now)}.")
        else:
            lines.append(f"It expires at {describe_time(task.expire_at, now)}.")
    return lines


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
        return f"no consumer of {task.namespace!r} is connected, or all are at their prefetch limit"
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
    return f"{connected} but at the prefetch limit ({held} leased)"


def _explain_paused(namespace: Namespace, now: datetime) -> str:
    until = "" if namespace.paused_until is None else f" until {describe_time(namespace.paused_until, now)}"
    return f"The namespace {namespace.name!r} is paused{until}, so no tasks are delivered."


def _explain_last_failure(task: Task, namespace: Namespace | None, now: datetime) -> list[str]:
    """Return the sentences that explain why the task's latest attempt failed.

    The list is empty if the task has never been attempted.
    """
    if not task.attempts:
        return []
    of_max = f" of at most {namespace.max_attempts}" if namespace is not None else ""
    last_failure = _find_latest_event(task, "nacked", "lease_expired", "released")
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
    return [f"Attempt {task.attempts}{of_max} failed{when}: {cause}"]


def _explain_leased(task: Task, namespace: Namespace | None, now: datetime) -> list[str]:
    of_max = f" of at most {namespace.max_attempts}" if namespace is not None else ""
    until = task.lease_until
    held = f"attempt {task.attempts}{of_max} started at {describe_time(task.last_attempt_at, now)}"
    if until is not None and until <= now:
        lines = [
            f"The lease held by {task.lease_owner!r} expired at {describe_time(until, now)}, so the task "
            "will be redelivered."
        ]
    else:
        lines = [
            f"The task is leased by {task.lease_owner!r} until {describe_time(until, now)}: {held}.",
            "If the consumer neither settles the task nor renews the lease by then, the task is redelivered.",
        ]
    if task.last_error:
        lines.append(f"The previous attempt failed: {task.last_error}")
    return lines


def _explain_done(task: Task) -> list[str]:
    leased = _find_latest_event(task, "leased")
    owner = f" to {leased.detail!r}" if leased is not None and leased.detail else ""
    started_at = task.last_attempt_at
    lines = [
        f"The task completed at {format_timestamp(task.finished_at)}."
        if task.finished_at
        else "The task is done."
    ]
    if started_at is not None:
        lines.append(
            f"It was delivered{owner} at {format_timestamp(started_at)}{_format_lateness(task, started_at)}."
        )
        if task.finished_at is not None:
            duration = format_duration(task.finished_at - started_at)
            lines.append(f"It was acknowledged {duration} later, in attempt {task.attempts}.")
    return lines


def _format_lateness(task: Task, started_at: datetime) -> str:
    if task.attempts != 1 or task.steps or started_at < task.deliver_at:
        return ""
    return f", {format_duration(started_at - task.deliver_at)} after it was due"


def _explain_dead(task: Task, namespace: Namespace | None, now: datetime) -> list[str]:
    max_attempts = namespace.max_attempts if namespace is not None else None
    if max_attempts is not None and task.attempts >= max_attempts:
        cause = f"it has no attempts left ({task.attempts} of {max_attempts} used)"
    else:
        of_max = "" if max_attempts is None else f" of {max_attempts}"
        cause = f"its consumer reported a permanent failure in attempt {task.attempts}{of_max}"
    return [
        f"The task has been dead since {describe_time(task.finished_at, now)}: {cause}.",
        f"Last error: {task.last_error or 'none reported'}",
    ]


def _format_attempts(task: Task) -> str:
    return f", after {task.attempts} attempt{'s' if task.attempts > 1 else ''}" if task.attempts else ""


def _find_latest_event(task: Task, *kinds: str) -> TaskEvent | None:
    return next((event for event in reversed(task.events) if event.kind in kinds), None)
