"""Explains a task in a few lines, for `z4t task explain`, the console and SQL.

Each line has one topic, and is omitted if it has nothing to say. That limits the length to `MAX_LINES`.
"""

import shlex
from typing import Final, NamedTuple

from z4sql.proto.hooks import HOOK_SUFFIX
from z4sql.server.diagnostics.alerts import suggest_resuming_key
from z4sql.server.diagnostics.attempts import (
    count_repeated_losses,
    describe_snooze,
    describe_steps,
    describe_uncounted_run,
    explain_cause,
    explain_error,
    explain_timeout,
    find_sleep,
    was_interrupted,
)
from z4sql.server.diagnostics.frameworks import find_failed_try, is_celery, is_continued, is_django
from z4sql.server.diagnostics.history import (
    explain_changes,
    explain_delay,
    explain_limit,
    explain_pause,
    find_replacement,
    is_superseded,
)
from z4sql.server.diagnostics.related import explain_blocker, explain_occupant, explain_origin, name_task
from z4sql.server.diagnostics.states import Situation, explain_end, explain_state
from z4sql.server.diagnostics.wording import format_time, to_line
from z4sql.times import format_count

MAX_LINES: Final = 7
_INTERRUPTED: Final = "An attempt was interrupted, so its work may already have had its effect. "
_MAY_CRASH: Final = "A redrive may crash another worker. "
_RENAMED: Final = " If a typed function was renamed, list its old name in `aliases`."
_NO_LEADER: Final = "This peer cannot reach a leader, so its data may be out of date. See the table alerts."


class Explanation(NamedTuple):
    """The lines of an explanation, which start with the conclusion. Their times are in RFC 3339 format."""

    lines: list[str]
    remedy: str = ""
    """A line that suggests what to do, or "" if there is none."""
    is_failing: bool = False

    def warn_of_missing_leader(self, *, is_cause: bool) -> Explanation:
        """Return the explanation with a line about the missing leader. It may displace the last line."""
        # The warning and the remedy both count toward `MAX_LINES`.
        reserved = 2 if self.remedy else 1
        lines = self.lines[: MAX_LINES - reserved]

        if is_cause:
            return self._replace(lines=[_NO_LEADER, *lines])
        return self._replace(lines=[*lines, _NO_LEADER])


def explain(case: Situation) -> Explanation:
    """Explain a task's current state, and suggest a remedy if there is one."""
    task = case.task
    evidence = case.evidence
    is_replaced = find_replacement(task, case.history) is not None
    origin = explain_origin(task, evidence.parent, is_replaced=is_replaced)
    obstacle = _explain_obstacle(case)

    lines = (
        explain_state(case),
        explain_error(task if task.state == "done" else find_failed_try(task, evidence.parent)),
        obstacle,
        explain_changes(task, case.history),
        explain_cause(task, evidence.same_cause),
        to_line(origin, describe_steps(task), describe_uncounted_run(task, obstacle)),
    )
    remedy = to_line(_suggest_remedy(case))
    return Explanation([to_line(line) for line in lines if line], remedy, evidence.is_failing)


def _explain_obstacle(case: Situation) -> str:
    """Return the line about what blocks the task, what can end its attempt, or what has delayed it."""
    task = case.task
    if task.state == "scheduled":
        return _explain_wait(case)
    if task.state == "leased":
        return _explain_lease(case)
    if task.state == "done" or task.last_attempt_at is None:
        return explain_delay(task, case.history, case.now)
    return ""


def _explain_wait(case: Situation) -> str:
    """Return the line about what blocks a scheduled task, or what has delayed it."""
    task = case.task
    if case.is_paused:
        return explain_pause(case.history)

    is_due = case.due_at <= case.now
    if is_due and task.blocked_by:
        queue = ""
        if waiting := case.evidence.rate_limited_tasks:
            queue = f"The key has {format_count(waiting, 'waiting task')}."
        blocker = explain_blocker(task, case.evidence, case.now)
        return to_line(queue, explain_limit(task, case.history), blocker)

    # A sleep also adds a snooze event, but it is no obstacle.
    if task.events and task.events[-1].kind == "snoozed" and not find_sleep(task):
        return describe_snooze(task.events[-1])
    if is_due:
        return explain_delay(task, case.history, case.now)

    # The task is not due yet, so name what would block it if it were.
    if task.blocked_by:
        return f"At present, {task.blocked_by}."
    if case.is_unserved:
        return f"No worker of {task.namespace!r} is connected."
    return ""


def _explain_lease(case: Situation) -> str:
    """Return the line about what can end the attempt of a leased task."""
    task = case.task
    lease = case.evidence.lease
    if task.lease_until is not None and task.lease_until <= case.now:
        return ""  # The conclusion states that the lease has expired.

    # A polling worker has no connection, so its absence proves nothing.
    if case.consumers is not None and not lease.is_polled:
        is_connected = any(consumer.name == task.lease_owner for consumer in case.consumers)
        if not is_connected:
            until = format_time(task.lease_until)
            return (
                "Its worker is not connected, so it may have crashed. Unless it reconnects, the task is "
                f"released within a minute, or when the lease expires at {until} if that is sooner."
            )

    if lease.is_buffered:
        return explain_occupant(case.evidence.occupant, case.now)

    text = explain_timeout(task, lease, case.now)
    if task.progress and not is_celery(task):
        text += f" Its last reported progress is: {task.progress}"
    return text


def _suggest_remedy(case: Situation) -> str:
    task = case.task
    needs_resume = case.is_paused and case.paused_until is None

    if task.state == "scheduled" and not explain_end(case):
        return _suggest_unblocking(case, needs_resume=needs_resume)
    if task.state in ("dead", "canceled", "expired") and not is_continued(task):
        return _suggest_redrive(case, needs_resume=needs_resume)
    return ""


def _suggest_unblocking(case: Situation, *, needs_resume: bool) -> str:
    """Return the remedy for a scheduled task that may still run, or an empty string if it needs none."""
    task = case.task
    if needs_resume:
        return f"To resume delivery, run `z4t namespace resume {shlex.quote(task.namespace)}`"
    if case.evidence.is_key_paused:
        return suggest_resuming_key(task.namespace, task.limit_key)

    is_deliverable = case.due_at <= case.now and not (case.is_paused or task.blocked_by)
    if not (case.is_unserved and is_deliverable):
        return ""

    may_be_typed = "." in task.namespace and not (is_celery(task) or is_django(task))
    if may_be_typed and not task.namespace.endswith(HOOK_SUFFIX):
        return f"Start a worker.{_RENAMED}"
    return "Start a worker."


def _suggest_redrive(case: Situation, *, needs_resume: bool) -> str:
    """Return the remedy for a dead, canceled or expired task."""
    task = case.task
    holder = case.evidence.key_holder
    if is_superseded(task):
        return f"The latest task with its unique key is {name_task(holder)}." if holder else ""
    if holder and holder.finished_at is None:
        return (
            f"It cannot be redriven while its unique key is held by {name_task(holder)}. "
            "Let that task do the work, or cancel it first."
        )

    if task.state == "dead":
        purpose = "To retry it"
        command = "z4t dead redrive"
    else:
        purpose = "To deliver it anyway"
        command = "z4t task redrive"
        if task.deliver_at > case.now:
            purpose += " when it is due"

    steps = f"run `{command} {shlex.quote(task.namespace)} {task.id}`"
    if needs_resume:
        steps = f"resume the namespace and {steps}"

    warning = _INTERRUPTED if was_interrupted(task) else ""
    if count_repeated_losses(task):
        warning += _MAY_CRASH
    return f"{warning}{purpose}, {steps}"
