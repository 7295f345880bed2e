"""Finds the batch, group or limit that blocks a task, for ``blocked_by``, explanations and alerts."""

from collections.abc import Callable

from z4sql.server.diagnostics.wording import format_time
from z4sql.tasks.formats.model import Task
from z4sql.tasks.ordering.lanes import Lane
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.namespaces import NamespaceSettings
from z4sql.times import format_rate, to_datetime

_Blocker = tuple[str, str]
"""The kind of a blocker, and its description."""


def find_blocker(
    reader: TaskReader, task: Task, monotonic_us: int, can_read: Callable[[str], bool]
) -> _Blocker:
    """Return the limit that blocks a scheduled task at the time `monotonic_us`, or two empty strings."""
    settings = reader.settings(task.namespace) or NamespaceSettings()

    lane = reader.read_lane(task)
    if lane is not None:
        blocker = _find_lane_blocker(reader, task, lane, settings, monotonic_us, can_read=can_read)
        if blocker is not None:
            return blocker

    used_slots = reader.count_used_slots(task.namespace, settings)
    if limit := describe_limit(reader.lane(task.namespace), settings, used_slots, monotonic_us):
        return "namespace", f"the namespace {limit}"
    return "", ""


def describe_limit(lane: Lane, settings: NamespaceSettings, used_slots: int, monotonic_us: int) -> str:
    """Return a predicate such as "has reached its rate limit of ...", or "" if `lane` may start a task."""
    limits = lane.limits(settings)
    if not limits.max_concurrency:
        return "is paused because its concurrency limit is 0"
    if limits.max_concurrency <= used_slots:
        return f"has reached its concurrency limit of {limits.max_concurrency} ({used_slots} running)"
    if lane.starts_from_us(monotonic_us, limits, monotonic_us) > monotonic_us:
        return f"has reached its rate limit of {format_rate(limits.rate_limit)}"
    return ""


def _find_lane_blocker(
    reader: TaskReader,
    task: Task,
    lane: Lane,
    settings: NamespaceSettings,
    monotonic_us: int,
    *,
    can_read: Callable[[str], bool],
) -> _Blocker | None:
    """Return how the task's batch, group or limit key blocks it, or None if `lane` lets it start."""
    # A gate is one namespace's part of a lane that a scope shares. The home tracks the whole lane.
    if lane.is_gate:
        home = reader.lane(task.scope, lane.name)
        name = f"{lane.text!r} of {task.scope}"
    else:
        home = lane
        name = repr(lane.text)

    progress = home.progress
    if progress is not None and progress.unfinished:
        return "batch", f"batch {name} has unfinished members ({progress.unfinished} of {progress.size})"

    if lane.is_group:
        kind = "group"
        label = f"group {name}"
        if description := _describe_group(reader, task, lane, label, can_read):
            return kind, description
    else:
        kind = "limit_key"
        label = f"limit key {name}"

    if lane.is_closed:
        return "batch", f"batch {name} has finished, and its callbacks are being released"

    limit = describe_limit(lane, settings, lane.running, monotonic_us)
    return (kind, f"{label} {limit}") if limit else None


def _describe_group(
    reader: TaskReader, task: Task, group: Lane, label: str, can_read: Callable[[str], bool]
) -> str:
    """Describe the task that delays `task` in its group, or return "" if there is none."""
    head = reader.find_group_head(group)
    if head is None:
        return f"another task in {label} is running, and a group runs one task at a time"

    first = reader.task_at(head, with_payload=False)
    if first is None or first.task_key == task.task_key or first.next_attempt_at_us is None:
        return ""
    if not can_read(first.namespace):
        return f"another task comes first in {label}"

    at = format_time(to_datetime(first.next_attempt_at_us))
    namespace = "" if first.namespace == task.namespace else f" of {first.namespace}"
    return f"task {first.id}{namespace}, which is due at {at}, comes first in {label}"
