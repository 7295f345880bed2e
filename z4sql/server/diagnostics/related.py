"""Names the task that blocks a task, and the task's origin."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Final

from z4sql.arguments import read_arguments, summarize_arguments
from z4sql.proto.failures import ErrorKind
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
    is_parsed = with_arguments and len(task.payload) <= _MAX_PARSED_BYTES
    found = is_parsed and read_arguments(task.payload, can_decompress=False)
    arguments = summarize_arguments(found) if found else ""
    if len(arguments) > _MAX_ARGUMENT_CHARACTERS:
        arguments = arguments[:_MAX_ARGUMENT_CHARACTERS] + "..."
    name, place = task.metadata.get("task", ""), f"task {task.id} of {task.namespace!r}"
    if arguments:
        name = f"{name or task.namespace}({arguments})"
    return f"{name}, {place}" if name else place


def explain_blocker(task: Task, evidence: Evidence, now: datetime) -> str:
    """Return the line that names a task which blocks `task`, with its state and its last error."""
    if (blocker := evidence.blocker) is None:
        return ""
    starts = {"group": "It is blocked by", "batch": "One unfinished member is"}
    start = starts.get(task.blocker_kind, "One task that uses the limit is")
    state = _describe_state(blocker, evidence.blocker_lease, now)
    error = f" That task last failed with: {blocker.last_error}" if blocker.last_error else ""
    return f"{start} {name_task(blocker, with_arguments=True)}, which {state}.{error}"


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
    return f"{'waits for a retry' if task.attempts else 'is due'} at {due}"


def explain_origin(task: Task, parent: Task | None, *, is_replaced: bool) -> str:
    """Return a sentence about when a task was created, and by which schedule, task, user and process."""
    created = f"It was created at {format_time(task.created_at)}"
    # The peer creates the task of a hook, with the metadata of the dead task.
    dead_namespace = task.metadata.get("parent_namespace")
    if task.namespace == f"{dead_namespace}{HOOK_SUFFIX}" and not task.producer_process:
        return f"{created} as the on_dead hook of {name_task(parent) if parent else 'another task'}."
    parts = {
        "by the schedule {!r}": task.schedule or task.metadata.get("schedule"),
        "by {},": parent and name_task(parent),
        f"{'as' if parent else 'by'} user {{}}": task.created_by,
        "from {}": task.producer_process,
        "on {}": task.producer_host,
        "with release {}": task.producer_release,
    }
    origin = " ".join(form.format(value) for form, value in parts.items() if value).removesuffix(",")
    if not origin:
        return f"{created}."
    # A replacement stores its own creator.
    return f"{created}, and last replaced {origin}." if is_replaced else f"{created} {origin}."
