"""Explains from the history of changes why a task waited, who changed it, or why it does not exist."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from z4sql.diagnostics.frameworks import is_celery
from z4sql.proto.failures import AUTOMATIC_KINDS, ReasonKind, classify
from z4sql.times import describe_time, format_duration, format_timestamp

if TYPE_CHECKING:
    from z4sql.client.model import Namespace, Task, TaskEvent

_MIN_WAIT: Final = timedelta(seconds=1)
_MAX_CITED: Final = 3
"""The maximum number of rows of one kind that an explanation cites. The most recent ones are chosen."""
_RETRY_SETTINGS: Final = ("max_attempts", "min_backoff_ms", "max_backoff_ms", "backoff_multiplier")
_RECENT: Final = timedelta(days=1)
"""How long before a task's last attempt a change of the retry settings is still cited."""
_PAYLOADS: Final = {
    True: ", and had the same arguments",
    False: ", although its arguments differed",
    None: "",
}
_VERBS: Final = {
    "canceled": "canceled",
    "rescheduled": "rescheduled",
    "run_now": "made due immediately",
    "updated": "updated",
    "redriven": "redriven",
    "schedule_run": "requested as a manual run of its schedule",
}


class Change(NamedTuple):
    """A row of the SQL table ``changes``."""

    namespace: str | None
    at: datetime
    kind: str
    user: str | None
    address: str | None = None
    reason: str | None = None
    task_id: str | None = None
    tasks: int | None = None
    detail: Mapping[str, Any] = {}

    def get_time(self, name: str) -> datetime | None:
        """Return the timestamp `name` of the details, or None if they have none."""
        return datetime.fromisoformat(text) if (text := self.detail.get(name)) else None

    def lists(self, task_id: str) -> bool:
        """Return True if the change is known to have affected the task."""
        return task_id == self.task_id or task_id in self.detail.get("task_ids", ())

    def describe(self, now: datetime) -> str:
        """Return the time and the author, such as ``at TIME by alice from ADDRESS (reason: TEXT)``."""
        parts = {"at {}": describe_time(self.at, now), "by {}": self.user, "from {}": self.address}
        parts["(reason: {})"] = self.reason
        return " ".join(form.format(value) for form, value in parts.items() if value)


class Wait(NamedTuple):
    """A period in which a task was due but did not run, and the worker that received it, if any."""

    start: datetime
    end: datetime
    worker: str = ""
    is_in_buffer: bool = False
    """Whether the task spent most of the period in the buffer of that worker."""

    @property
    def is_long(self) -> bool:
        return self.end - self.start >= _MIN_WAIT


def list_redrives(task: Task, history: Sequence[Change]) -> list[datetime]:
    """Return the times of a task's redrives. The history is used if their events have been evicted."""
    times = [event.at for event in task.events if event.kind == "redriven"]
    return times or [row.at for row in history if row.kind == "redriven" and row.lists(task.id)]


def explain_changes(task: Task, history: Sequence[Change], now: datetime) -> Iterator[str]:
    """Yield a sentence for each recent change to a task. `history` is ordered by time."""
    found = {change.at: change for change in history if change.kind in _VERBS and change.lists(task.id)}
    for event in task.events:
        if _is_automatic(event):
            if event.kind == "canceled":
                found[event.at] = Change(None, event.at, event.kind, event.user, reason=event.reason)
        elif (
            event.kind in _VERBS
            and classify(ReasonKind, event.detail, event.cause) is not ReasonKind.REPLACED
        ):
            # A row has the address and the whole reason, but it may have been evicted.
            rows = (
                row
                for row in history
                if (row.kind, row.user or "") == (event.kind, event.user)
                and (row.reason or "").startswith(event.reason)
                and row.at <= event.at <= (row.get_time("last_at") or row.at)
            )
            row = next(rows, None) or Change(None, event.at, event.kind, event.user, reason=event.reason)
            found[row.at] = row
    for at in sorted(found)[-2 * _MAX_CITED :]:
        yield _describe_task_change(found[at], now)
    yield from _explain_duplicates(task.id, history, now, task.unique_key)


def explain_retry_settings(task: Task, history: Sequence[Change], now: datetime) -> list[str]:
    """Return the recent changes of the namespace's retry settings, if the task waits for a retry."""
    if not (task.state == "scheduled" and task.attempts and task.last_attempt_at):
        return []
    lines = []
    for row in history:
        changed = [
            f"{name} from {values['old']} to {values['new']}"
            for name, values in row.detail.items()
            if name in _RETRY_SETTINGS
        ]
        if changed and row.kind == "settings_changed" and row.at > task.last_attempt_at - _RECENT:
            lines.append(f"The retry settings were changed {row.describe(now)}: {', '.join(changed)}.")
    return lines[-_MAX_CITED:]


def _is_automatic(event: TaskEvent) -> bool:
    return classify(ReasonKind, event.reason, event.cause) in AUTOMATIC_KINDS


def _describe_task_change(change: Change, now: datetime) -> str:
    others = f", as one of {change.tasks:,} tasks" if change.tasks and change.tasks > 1 else ""
    moved = (
        " from {old} to {new}".format(**change.detail["deliver_at"]) if "deliver_at" in change.detail else ""
    )
    return f"It was {_VERBS[change.kind]}{moved} {change.describe(now)}{others}."


def _explain_duplicates(
    task_id: str, history: Sequence[Change], now: datetime, key: str = ""
) -> Iterator[str]:
    for change in history:
        if change.kind in ("skipped", "replaced") and change.task_id == task_id:
            is_single = change.tasks == 1
            skipped = "was skipped as a duplicate" if is_single else "were skipped as duplicates"
            yield (
                f"{change.tasks:,} later {'create' if is_single else 'creates'} with its unique key "
                f"{skipped if change.kind == 'skipped' else 'replaced its content'} and returned its ID, "
                f"most recently at {describe_time(change.get_time('last_at'), now)}."
                + f" The key is {key!r}."
                * bool(key)
            )
            requests = change.detail.get("requests", ())
            for request in requests:
                yield f"The request at {request['at']} was dropped{_PAYLOADS[request.get('same_payload')]}."
            if 0 < len(requests) < (change.tasks or 0):
                yield f"The list of dropped requests is incomplete: only {len(requests)} were recorded."


def _find_due_time(task: Task, history: Sequence[Change]) -> datetime:
    start = max(task.deliver_at, task.created_at)
    changes = [(event.at, event.kind) for event in task.events if not _is_automatic(event)]
    for at, kind in sorted(changes + [(row.at, row.kind) for row in history if row.lists(task.id)]):
        if kind == "redriven":
            start = at
        elif kind == "run_now":
            start = min(start, at)
        elif kind == "rescheduled":
            start = max(task.deliver_at, at)
    return start


def find_queue_wait(
    task: Task, history: Sequence[Change], now: datetime, *, is_buffered: bool
) -> Wait | None:
    """Return the task's current wait, or else its longest known one. Backoffs and sleeps do not count."""
    start = _find_due_time(task, history)
    if task.state == "scheduled":
        start = max(start, task.next_attempt_at or start)
        return Wait(start, now) if start <= now else None
    leases = [event for event in task.events if event.kind == "leased" and event.at >= start]
    waits = [] if task.attempts or leases else [Wait(start, task.finished_at or now)]
    for last in leases[-1:]:
        end = now if is_buffered else task.last_attempt_at or last.at
        dues = [
            step.wake_at
            for step in task.steps
            if step.wake_at and leases[-2:][0].at < step.finished_at < last.at
        ]
        due = start if len(leases) == 1 else min([last.at, *dues])
        waits.append(Wait(due, end, last.detail, is_buffered or end - last.at > last.at - due))
        if (
            not is_buffered
            and leases[0].attempt == 1
            and not any(one.finished_at < leases[0].at for one in task.steps)
        ):
            waits.append(Wait(start, leases[0].at, leases[0].detail))
    return max((wait for wait in waits if wait.is_long), key=lambda wait: wait.end - wait.start, default=None)


def explain_wait(task: Task, history: Sequence[Change], now: datetime) -> Iterator[str]:
    """Yield the causes of a task's wait, from the time at which it was due until its last attempt or now."""
    start = _find_due_time(task, history)
    has_started = task.state != "scheduled" and task.attempts
    end = (task.last_attempt_at if has_started else task.finished_at) or now
    is_waiting = task.state == "scheduled"
    if end - start < _MIN_WAIT and not is_waiting:
        return
    start = min(start, end)
    lines = _explain_pauses(history, start, end, now)
    if end - start >= _MIN_WAIT:
        lines += _explain_backlogs(history, start, end, now) + _explain_limits(task, history, start, end, now)
    yield from lines
    if not is_waiting:
        yield from _explain_own_waits(task, end - start)


def _explain_pauses(history: Sequence[Change], start: datetime, end: datetime, now: datetime) -> list[str]:
    lines = []
    for pause, after in _pair(history, "paused", "resumed", "namespace_deleted"):
        until = pause.get_time("until")
        if after is not None and (until is None or after.at < until):
            until, ending = after.at, f" It was resumed {after.describe(now)}." * (after.kind == "resumed")
        else:
            ending = f" The pause ended at {describe_time(until, now)}." if until and until <= now else ""
        if pause.at <= end and (until is None or until > start):
            lines.append(f"The namespace was paused {pause.describe(now)}.{ending}")
    return lines[-_MAX_CITED:]


def _explain_backlogs(history: Sequence[Change], start: datetime, end: datetime, now: datetime) -> list[str]:
    # A new cause is recorded some time after it starts, but it ends the previous period when it starts.
    periods = [
        (
            row,
            after and (after.get_time("since") or after.at),
            f"tasks were overdue, and the namespace had {row.detail['cause']}",
        )
        for row, after in _pair(history, "overdue", "caught_up", "namespace_deleted")
    ]
    for row in history:
        if row.kind == "outage":
            cause = "was down or had no leader for up to" if row.detail["is_restart"] else "had no leader for"
            length = format_duration(row.at - (row.get_time("since") or row.at))
            periods.append((row, row.at, f"the cluster {cause} {length}, so no tasks were delivered"))
    lines = []
    for row, until, text in sorted(periods, key=lambda period: period[0].at):
        since = row.get_time("since") or row.at
        if since < end and (until is None or until > start):
            period = f"From {format_timestamp(since)} until {describe_time(until, now) or 'now'}"
            lines.append(f"{period}, {text}.")
    return lines[-2 * _MAX_CITED :]


def _pair(history: Sequence[Change], kind: str, *endings: str) -> Iterator[tuple[Change, Change | None]]:
    """Yield each row of `kind` with the next row of that kind or of one of `endings`, if there is one."""
    rows = [row for row in history if row.kind == kind or row.kind in endings]
    return (pair for pair in zip(rows, [*rows[1:], None], strict=False) if pair[0].kind == kind)


def _explain_limits(
    task: Task, history: Sequence[Change], start: datetime, end: datetime, now: datetime
) -> list[str]:
    """Cite the changes that set the limits which applied during the wait, or changed them meanwhile."""
    in_force: dict[tuple[str, str], tuple[datetime, str]] = {}
    during = []
    for row in history:
        if row.kind == "namespace_deleted":
            in_force.clear()
        key = row.detail.get("limit_key", "")
        if row.kind != "limit_changed" or row.at > end or key not in ("", task.limit_key):
            continue
        for name, values in row.detail.items():
            if name == "limit_key" or (name.endswith("_per_key") and not task.limit_key):
                continue
            old, new = ("none" if values[side] is None else f"{values[side]:g}" for side in ("old", "new"))
            owner = f"limit key {key!r}" if key else "the namespace"
            line = (row.at, f"The {name} of {owner} was changed from {old} to {new} {row.describe(now)}.")
            if row.at > start:
                during.append(line)
            elif values["new"] is None:
                in_force.pop((key, name), None)
            else:
                in_force[key, name] = line
    return [text for _, text in sorted(in_force.values()) + during[-_MAX_CITED:]]


def _explain_own_waits(task: Task, waited: timedelta) -> Iterator[str]:
    """Yield the causes of a past wait that follow from the task itself."""
    length = format_duration(waited)
    if task.attempts > 1 and not is_celery(task):
        yield (
            f"Its last attempt started {length} after the task became due. {task.attempts - 1} earlier "
            f"{'attempt' if task.attempts == 2 else 'attempts'} failed, and each retry had a backoff."
        )
    sleeps = {step.finished_at for step in task.steps}
    for event in [event for event in task.events if event.kind == "snoozed" and event.at not in sleeps][-1:]:
        cause = f": {event.detail}" if event.detail else "."
        yield f"Its consumer snoozed it at {format_timestamp(event.at)}{cause}"
    for event in [event for event in task.events if event.kind == "leased"][-1:]:
        if task.last_attempt_at and (buffered := task.last_attempt_at - event.at) >= _MIN_WAIT:
            yield f"It waited {format_duration(buffered)} in the buffer of busy worker {event.detail}."


def explain_missing(
    task_id: str, due_at: datetime, namespace: Namespace | None, history: Sequence[Change], now: datetime
) -> list[str]:
    """Explain why a task does not exist.

    Args:
        task_id: The ID of the task.
        due_at: The delivery time that the ID encodes.
        namespace: The settings of the namespace, or None if it does not exist.
        history: The changes that followed the task's creation and may concern it, ordered by time.
        now: The current time.
    """
    removals = [row for row in history if row.kind in ("deleted", "purged", "removed_by_retention")]
    known = [row for row in removals if row.lists(task_id)]
    lines = ["The task does not exist."]
    cited = known or removals[:_MAX_CITED]
    for row in cited:
        states = " or ".join(row.detail.get("states", ()))
        if known:
            lines = [
                f"The task does not exist: it was {row.kind} {row.describe(now)}, while it was {states}."
            ]
        elif row.kind == "purged":
            lines.append(
                f"A purge {row.describe(now)} may have deleted it: the purge deleted {row.tasks:,} {states} "
                f"tasks that were due from {row.detail['from']} to {row.detail['to']}."
            )
        else:
            archive = row.detail["archive"]
            lines.append(
                f"Retention may have removed it: by {row.detail['last_at']}, it removed {row.tasks:,} "
                f"finished {'task that was' if row.tasks == 1 else 'tasks that were'} due from "
                f"{row.detail['from']} to {row.detail['to']}."
                + (f" They were archived to {archive} first; query archived_tasks." if archive else "")
            )
    deletion = next((row for row in history if row.kind == "namespace_deleted"), None)
    if deletion is not None:
        lines.append(f"Its namespace was deleted {deletion.describe(now)}.")
    elif namespace is None:
        lines.append("The namespace does not exist either. Check its name.")
    elif not removals:
        lines.append("No recorded deletion or purge covers it. Check the namespace and the ID.")
        if now - due_at > namespace.retention:
            lines.append(
                f"It was due at {describe_time(due_at, now)}, so it may have been removed after the "
                f"retention period of {format_duration(namespace.retention)}."
            )
    is_archive_cited = any(row.detail.get("archive") for row in cited)
    if namespace is not None and namespace.archive and not known and not is_archive_cited:
        lines.append(f"Finished tasks are archived to {namespace.archive}; query archived_tasks.")
    changes = [row for row in history if row.kind in _VERBS and row.lists(task_id)][-_MAX_CITED:]
    return [
        *lines,
        *(_describe_task_change(row, now) for row in changes),
        *_explain_duplicates(task_id, history, now),
    ]
