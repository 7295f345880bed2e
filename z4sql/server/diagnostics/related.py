"""Names the task that blocks a task, and the task's origin."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Final

from z4sql.arguments import read_arguments, summarize_arguments
from z4sql.proto.failures import ErrorKind
from z4sql.proto.fields import get_task_name
from z4sql.proto.hooks import HOOK_SUFFIX
from z4sql.server.diagnostics.attempts import find_sleep
from z4sql.server.diagnostics.evidence import Evidence, OpenLease
from z4sql.server.diagnostics.frameworks import read_error_kind
from z4sql.server.diagnostics.wording import format_time
from z4sql.times import format_duration

if TYPE_CHECKING:
    from z4sql.model import Task

_MAX_ARGUMENT_CHARACTERS: Final = 60
_MAX_PARSED_BYTES: Final = 16 << 10


def name_task(task: Task, *, with_arguments: bool = False) -> str:
    """Return a phrase such as ``send(user=7), task ID of 'NAMESPACE'``. The console links this form."""
    arguments = ""
    if with_arguments and len(task.payload) <= _MAX_PARSED_BYTES:
        if parsed := read_arguments(task.payload, can_decompress=False):
            arguments = summarize_arguments(parsed)
    if len(arguments) > _MAX_ARGUMENT_CHARACTERS:
        arguments = arguments[:_MAX_ARGUMENT_CHARACTERS] + "..."

    name = task.metadata.get("task", "")
    if arguments:
        name = f"{get_task_name(task.namespace, task.metadata)}({arguments})"

    reference = f"task {task.id} of {task.namespace!r}"
    return f"{name}, {reference}" if name else reference


def explain_blocker(task: Task, evidence: Evidence, now: datetime) -> str:
    """Return the line that names a task which blocks `task`, with its state and its last error."""
    blocker = evidence.blocker
    if blocker is None:
        return ""

    starts = {"group": "It is blocked by", "batch": "One unfinished member is"}
    start = starts.get(task.blocker_kind, "One task that uses the limit is")
    state = _describe_state(blocker, evidence.blocker_lease, now)
    error = f" That task last failed with: {blocker.last_error}" if blocker.last_error else ""
    return f"{start} {name_task(blocker, with_arguments=True)}, which {state}.{error}"


def explain_occupant(occupant: Task | None, now: datetime) -> str:
    """Return the line that names the task with which the worker of a buffered task is busy."""
    if occupant is None:
        return ""

    length = format_duration(now - (occupant.last_attempt_at or now))
    return f"For {length}, that worker has been running {name_task(occupant, with_arguments=True)}."


def _describe_state(task: Task, lease: OpenLease | None, now: datetime) -> str:
    if lease and lease.is_buffered:
        return f"waits in the buffer of busy worker {task.lease_owner}"
    if task.state == "leased":
        length = format_duration(now - (task.last_attempt_at or now))
        return f"has been running on {task.lease_owner} for {length}"

    # The task may have ended normally since the leases were read.
    is_timed_out = task.state != "done" and read_error_kind(task) is ErrorKind.TIMED_OUT
    if lease and (is_timed_out or task.state == "canceled"):
        return "was canceled or timed out, but its worker has not reported that it stopped"
    if task.next_attempt_at is None:
        return f"is now {task.state}"

    due = format_time(task.next_attempt_at, now)
    if task.next_attempt_at <= now:
        return f"has been due since {due}, but {task.blocked_by or 'has not been delivered'}"
    if sleep := find_sleep(task):
        return f"sleeps in step {sleep!r} until {due}"
    if task.attempts:
        return f"waits for a retry at {due}"
    return f"is due at {due}"


def explain_origin(task: Task, parent: Task | None, *, is_replaced: bool) -> str:
    """Return a sentence about when a task was created, and by which schedule, task, user and process."""
    created = f"It was created at {format_time(task.created_at)}"

    # The peer creates the task of a hook, with the metadata of the dead task.
    dead_namespace = task.metadata.get("parent_namespace")
    if task.namespace == f"{dead_namespace}{HOOK_SUFFIX}" and not task.producer_process:
        dead_task = name_task(parent) if parent else "another task"
        return f"{created} as the on_dead hook of {dead_task}."

    origin = _describe_creator(task, parent)
    if not origin:
        return f"{created}."
    if is_replaced:  # A replacement stores its own creator.
        return f"{created}, and last replaced {origin}."
    return f"{created} {origin}."


def _describe_creator(task: Task, parent: Task | None) -> str:
    """Return a phrase such as ``by user alice from PROCESS on HOST``, with the parts that are known."""
    parts = []
    if schedule := task.schedule or task.metadata.get("schedule"):
        parts.append(f"by the schedule {schedule!r}")
    if parent:
        parts.append(f"by {name_task(parent)},")
    if task.created_by:
        preposition = "as" if parent else "by"
        parts.append(f"{preposition} user {task.created_by}")

    if task.producer_process:
        parts.append(f"from {task.producer_process}")
    if task.producer_host:
        parts.append(f"on {task.producer_host}")
    if task.producer_release:
        parts.append(f"with release {task.producer_release}")
    return " ".join(parts).removesuffix(",")
