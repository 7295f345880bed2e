"""Explains why a task has or has not been delivered, for `z4t task explain` and the console."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Final, NamedTuple

from z4sql.times import format_both, format_duration, format_instant

if TYPE_CHECKING:
    from z4sql.client.model import ConnectedConsumer, Namespace, Task, TaskEvent

_LATE: Final = timedelta(seconds=1)


class Explanation(NamedTuple):
    """Sentences that explain a task's state, conclusion first. Timestamps use `format_instant`."""

    lines: list[str]
    remedy: str = ""
    """A suggested command, such as ``To retry it: z4t ...``, or "" if there is none."""


def explain(
    task: Task,
    namespace: Namespace | None,
    now: datetime,
    consumers: Sequence[ConnectedConsumer] | None = None,
) -> Explanation:
    """Explain a task's current state in plain sentences, and suggest a remedy if there is one.

    Args:
        task: The task, including its events.
        namespace: The settings of its namespace, or None if the cluster's defaults apply.
        now: The current time.
        consumers: The consumers connected to the namespace, or None if they are unknown.
    """
    redrive = f"z4t dead redrive {task.namespace} {task.id}"
    match task.state:
        case "scheduled":
            paused = namespace is not None and namespace.is_paused(now) and namespace.paused_until is None
            remedy = f"To resume the namespace: z4t namespace resume {task.namespace}" if paused else ""
            return Explanation(_scheduled(task, namespace, now, consumers), remedy)
        case "leased":
            return Explanation(_leased(task, namespace, now))
        case "done":
            return Explanation(_done(task))
        case "dead":
            return Explanation(_dead(task, namespace, now), f"To retry it: {redrive}")
        case "canceled":
            line = f"The task was canceled at {format_both(task.finished_at, now)}{_tried(task)}."
            return Explanation([line], f"To deliver it anyway: {redrive}")
        case "expired":
            line = f"The task expired at {format_both(task.expire_at, now)}{_tried(task)}."
            return Explanation([line], f"To deliver it anyway: {redrive}")
        case _:
            return Explanation([f"The task's state, {task.state}, is unknown to this release."])


def _scheduled(
    task: Task, namespace: Namespace | None, now: datetime, consumers: Sequence[ConnectedConsumer] | None
) -> list[str]:
    due_at = task.next_attempt_at or task.deliver_at
    waits = due_at > now
    lines = []
    if task.expire_at is not None and task.expire_at <= now:
        lines.append(f"The task expired at {format_both(task.expire_at, now)}, before it was delivered.")
    elif waits and task.attempts:
        lines.append(f"The task will be retried at {format_both(due_at, now)}.")
    elif waits:
        lines.append(f"The task is not due yet: it will be due at {format_both(due_at, now)}.")
    elif namespace is None or not namespace.is_paused(now):
        lines.append(_due(task, due_at, now, consumers))
    if namespace is not None and namespace.is_paused(now):
        lines.append(_paused(namespace, now))
    elif waits and consumers is not None and not consumers:
        lines.append(f"No consumer of {task.namespace!r} is connected. Start one before the task is due.")
    last = task.events[-1] if task.events else None
    if waits and last is not None and last.kind == "snoozed":
        why = f": {last.detail}" if last.detail else ""
        lines.append(f"Its consumer snoozed it at {format_both(last.at, now)}{why}")
    lines += _failures(task, namespace, now)
    if waits and task.expire_at is not None:
        if task.expire_at <= due_at:
            lines.append(f"It expires before that, at {format_both(task.expire_at, now)}.")
        else:
            lines.append(f"It expires at {format_both(task.expire_at, now)}.")
    return lines


def _due(task: Task, due_at: datetime, now: datetime, consumers: Sequence[ConnectedConsumer] | None) -> str:
    if task.blocked_by:
        return f"The task has been due since {format_both(due_at, now)}, but is blocked: {task.blocked_by}."
    if now - due_at < _LATE and (consumers is None or any(consumer.is_accepting for consumer in consumers)):
        return f"The task has been due since {format_instant(due_at)} and is about to be delivered."
    return (
        f"The task has been due since {format_both(due_at, now)}, but has not been delivered: "
        f"{_why_nobody(task, consumers)}."
    )


def _why_nobody(task: Task, consumers: Sequence[ConnectedConsumer] | None) -> str:
    if consumers is None:
        return f"no consumer of {task.namespace!r} is connected, or all are at their prefetch limit"
    if not consumers:
        return f"no consumer of {task.namespace!r} is connected"
    one = len(consumers) == 1
    are = (
        f"{'1 consumer' if one else f'{len(consumers)} consumers'} of {task.namespace!r} "
        f"{'is' if one else 'are'} connected"
    )
    taking = sum(consumer.is_accepting for consumer in consumers)
    if taking:
        return f"{are} ({taking} with free capacity), and earlier tasks are delivered first"
    if all(consumer.draining for consumer in consumers):
        return f"{are} but draining"
    held = sum(consumer.leases for consumer in consumers)
    return f"{are} but at the prefetch limit ({held} leased)"


def _paused(namespace: Namespace, now: datetime) -> str:
    until = "" if namespace.paused_until is None else f" until {format_both(namespace.paused_until, now)}"
    return f"The namespace {namespace.name!r} is paused{until}, so no tasks are delivered."


def _failures(task: Task, namespace: Namespace | None, now: datetime) -> list[str]:
    """Return a sentence on why the task's latest attempt failed, or an empty list if it has had none."""
    if not task.attempts:
        return []
    of = f" of at most {namespace.max_attempts}" if namespace is not None else ""
    ended = _newest(task, "nacked", "lease_expired", "released")
    at = ended.at if ended else task.last_attempt_at
    when = f", at {format_both(at, now)}" if at else ""
    if ended is not None and ended.kind == "lease_expired":
        owner = _newest(task, "leased")
        holder = f" ({owner.detail})" if owner is not None and owner.detail else ""
        why = f"the lease expired before its consumer{holder} acknowledged it"
    elif task.last_error:
        why = task.last_error
    else:
        why = "its consumer gave no reason"
    return [f"Attempt {task.attempts}{of} failed{when}: {why}"]


def _leased(task: Task, namespace: Namespace | None, now: datetime) -> list[str]:
    of = f" of at most {namespace.max_attempts}" if namespace is not None else ""
    until = task.lease_until
    held = f"attempt {task.attempts}{of} started at {format_both(task.last_attempt_at, now)}"
    if until is not None and until <= now:
        lines = [
            f"The lease held by {task.lease_owner!r} expired at {format_both(until, now)}, so the task "
            "will be redelivered."
        ]
    else:
        lines = [
            f"The task is leased by {task.lease_owner!r} until {format_both(until, now)}: {held}.",
            "If the consumer neither settles the task nor renews the lease by then, the task is redelivered.",
        ]
    if task.last_error:
        lines.append(f"The previous attempt failed: {task.last_error}")
    return lines


def _done(task: Task) -> list[str]:
    leased = _newest(task, "leased")
    owner = f" to {leased.detail!r}" if leased is not None and leased.detail else ""
    begun = task.last_attempt_at
    lines = [
        f"The task completed at {format_instant(task.finished_at)}."
        if task.finished_at
        else "The task is done."
    ]
    if begun is not None:
        lines.append(f"It was delivered{owner} at {format_instant(begun)}{_lateness(task, begun)}.")
        if task.finished_at is not None:
            took = format_duration(task.finished_at - begun)
            lines.append(f"It was acknowledged {took} later, in attempt {task.attempts}.")
    return lines


def _lateness(task: Task, begun: datetime) -> str:
    if task.attempts != 1 or begun < task.deliver_at:
        return ""
    return f", {format_duration(begun - task.deliver_at)} after it was due"


def _dead(task: Task, namespace: Namespace | None, now: datetime) -> list[str]:
    most = namespace.max_attempts if namespace is not None else None
    if most is not None and task.attempts >= most:
        why = f"it has no attempts left ({task.attempts} of {most} used)"
    else:
        of = "" if most is None else f" of {most}"
        why = f"its consumer reported a permanent failure in attempt {task.attempts}{of}"
    return [
        f"The task has been dead since {format_both(task.finished_at, now)}: {why}.",
        f"Last error: {task.last_error or 'none reported'}",
    ]


def _tried(task: Task) -> str:
    return f", after {task.attempts} attempt{'s' if task.attempts > 1 else ''}" if task.attempts else ""


def _newest(task: Task, *kinds: str) -> TaskEvent | None:
    return next((event for event in reversed(task.events) if event.kind in kinds), None)
