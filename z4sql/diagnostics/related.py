"""Names the other tasks for which a task waits or waited."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Final

from z4sql.arguments import read_arguments, summarize_arguments
from z4sql.diagnostics.attempts import explain_timeout, find_sleep, format_count, format_states, measure_run
from z4sql.diagnostics.evidence import Evidence, Members
from z4sql.diagnostics.frameworks import find_callback
from z4sql.times import describe_time, format_duration

if TYPE_CHECKING:
    from z4sql.client.model import Task

MAX_CITED_TASKS: Final = 3
_MAX_ARGUMENT_CHARACTERS: Final = 80
_MAX_PARSED_BYTES: Final = 16 << 10


def get_name(task: Task) -> str:
    """Return the value of the SQL column ``task_name``."""
    return task.metadata.get("task") or task.namespace


def name_task(task: Task) -> str:
    """Return a phrase such as ``send(user=7), task ID of NAMESPACE``. The console links this form."""
    found = len(task.payload) <= _MAX_PARSED_BYTES and read_arguments(task.payload, can_decompress=False)
    arguments = summarize_arguments(found) if found else ""
    if len(arguments) > _MAX_ARGUMENT_CHARACTERS:
        arguments = arguments[:_MAX_ARGUMENT_CHARACTERS] + "..."
    return f"{get_name(task)}{f'({arguments})' * bool(arguments)}, task {task.id} of {task.namespace!r}"


def describe_creator(task: Task) -> str:
    """Return a phrase such as ``by user ada from import.py[7] on laptop``, or "" if it is unknown."""
    parts = {"by the schedule {!r}": task.schedule, "by user {}": task.created_by}
    parts |= {"from {}": task.producer_process, "on {}": task.producer_host}
    parts["with release {}"] = task.producer_release
    return " ".join(form.format(value) for form, value in parts.items() if value)


def describe_task(task: Task, evidence: Evidence, now: datetime) -> str:
    """Return the end of a sentence that names another task, followed by its state and its last error."""
    run, due = format_duration(measure_run(task, now)), describe_time(task.next_attempt_at, now)
    if evidence.is_buffered(task):
        state = f"waits in the buffer of busy worker {task.lease_owner}."
    elif task.state == "leased":
        state = f"has been running on {task.lease_owner} for {run}. {explain_timeout(task, evidence, now)}"
    elif task.id in evidence.leases:
        state = "was canceled or timed out, but its handler has not stopped yet."
    elif task.state == "done":
        state = f"ran for {run} and completed at {describe_time(task.finished_at, now)}."
    elif task.state != "scheduled":
        state = f"has been {task.state} since {describe_time(task.finished_at, now)}."
    elif (task.next_attempt_at or now) <= now:
        state = f"has been due since {due}, but {task.blocked_by or 'no consumer has received it'}."
    elif sleep := find_sleep(task):
        state = f"sleeps in step {sleep!r} until {due}."
    elif task.events[-1].kind == "snoozed":
        state = f"is snoozed until {due}: {task.events[-1].detail or 'no reason was given'}."
    else:
        state = f"{'waits for a retry' if task.attempts else 'is due'} at {due}."
    if failed := sum(failure.occurrences for failure in task.failures):
        times = "once" if failed == 1 else f"{failed:,} times, last"
        state += f" That task failed {times} with: {task.last_error}"
    return f"{name_task(task)}, which {state}"


def explain_blockers(task: Task, evidence: Evidence, now: datetime) -> Iterator[str]:
    """Yield the tasks that delay or delayed `task` through its group, its batch, a limit or the workers."""
    if blocker := evidence.blocker:
        verb = "waits" if task.state == "scheduled" else "waited"
        yield f"In group {task.group!r}, it {verb} for {describe_task(blocker, evidence, now)}"
    if awaited := evidence.awaited:
        subject = f"batch {task.after_batch!r}" if task.after_batch else "a chord"
        yield from _explain_members(f"It is the callback of {subject}.", awaited, evidence, now)
    if occupancy := evidence.occupancy:
        for number, (count, longest) in enumerate(occupancy.occupants[:MAX_CITED_TASKS]):
            start = f"During its wait, {occupancy.resource} was {'also ' * bool(number)}occupied by "
            if count > 1:
                start += (
                    f"{'at least ' * (not occupancy.is_complete)}{count:,} tasks with one name, above all "
                )
            if longest.priority > task.priority:
                start += "the higher-priority "
            yield start + describe_task(longest, evidence, now)
        if not occupancy.occupants:
            yield (
                f"The evidence is incomplete: no examined task occupied {occupancy.resource} for much of its "
                "wait. The worker may have been absent or busy with tasks that were removed or not examined."
            )
        elif not occupancy.is_complete or len(occupancy.occupants) > MAX_CITED_TASKS:
            yield "The list of occupying tasks is incomplete."
    if backlog := Counter(evidence.backlog):
        names = ", ".join(f"{count:,} of {name}" for name, count in backlog.most_common(MAX_CITED_TASKS))
        total = (
            f"{'at least ' * (not evidence.is_backlog_complete)}{format_count(backlog.total(), 'due task')}"
        )
        yield f"The backlog before it has {total}: {names}{' and others' * (len(backlog) > MAX_CITED_TASKS)}."
    if evidence.is_restricted and (occupancy or task.scope):
        yield "Tasks in namespaces that you may not read were not examined."


def explain_family(task: Task, evidence: Evidence, now: datetime) -> Iterator[str]:
    """Yield the state of the rest of the task's batch or chord, and the task's origin."""
    if siblings := evidence.siblings:
        subject = f"batch {task.batch!r}" if task.batch else "a Celery group"
        if callback := find_callback(task):
            subject = f"a chord, whose callback {callback} is sent only if all members succeed"
        yield from _explain_members(f"It is a member of {subject}.", siblings, evidence, now)
    if evidence.parent and not evidence.awaited:
        yield f"It was created by {name_task(evidence.parent)}."
    if creator := describe_creator(task):
        yield f"It was {'created' if task.schedule else 'enqueued'} {creator}."
    elif schedule := task.metadata.get("schedule"):
        yield f"It was created by the schedule {schedule!r}."


def _explain_members(start: str, members: Members, evidence: Evidence, now: datetime) -> Iterator[str]:
    note = "" if members.is_complete else " The search for members was incomplete."
    yield f"{start} Members found: {format_states(members.states) or 'none'}.{note}"
    for member in members.cited:
        label = {"done": "The last member to finish was", "scheduled": "An unfinished member is"}
        label["leased"] = label["scheduled"]
        yield f"{label.get(member.state, 'An unsuccessful member is')} {describe_task(member, evidence, now)}"
