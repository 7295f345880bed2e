"""Explains from the history of changes why a task waited, who changed it, or why it does not exist."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from z4sql.proto.failures import AUTOMATIC_KINDS, ReasonKind, classify
from z4sql.server.diagnostics.attempts import describe_snooze, find_latest_event, is_sleep
from z4sql.server.diagnostics.wording import format_count, format_time, to_line
from z4sql.tasks.formats.events import MAX_EVENTS
from z4sql.tasks.formats.keys import parse_id
from z4sql.times import format_duration, to_datetime

if TYPE_CHECKING:
    from z4sql.model import Namespace, Task, TaskEvent

_MIN_DELAY: Final = timedelta(seconds=1)
_MIN_SHARE: Final = 0.2
"""The share of a delay that a period must cover to be cited as its cause."""
_MAX_REMOVALS: Final = 2
"""The maximum number of purges and days of retention that are cited for a missing task."""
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

    @property
    def last_at(self) -> datetime:
        """The time of the last request that the row covers."""
        return self.get_time("last_at") or self.at

    def lists(self, task_id: str) -> bool:
        """Return True if the change is known to have affected the task."""
        return task_id == self.task_id or task_id in self.detail.get("task_ids", ())

    def describe_author(self) -> str:
        """Return a phrase with a leading space, such as `` by alice from ADDRESS (reason: TEXT)``."""
        parts = {" by {}": self.user, " from {}": self.address, " (reason: {})": self.reason}
        return "".join(form.format(value) for form, value in parts.items() if value)

    def describe(self) -> str:
        """Return the time and the author."""
        return f"at {format_time(self.at)}{self.describe_author()}"


class History(Protocol):
    """The changes that may concern one task.

    A busy namespace has a thousand rows of each kind, so each rule requests only those that it can cite.
    """

    def read_since_creation(self, *kinds: str) -> list[Change]:
        """Return the changes that may have affected the task since it was created, oldest first."""

    def read_at(self, at: datetime, kind: str) -> Iterator[Change]:
        """Yield the changes that were in progress at a time and may have affected the task."""

    def read_around(self, start: datetime, end: datetime, *kinds: str) -> list[Change]:
        """Return at least the rows of a period and two of each kind on either side, oldest first."""

    def read_newest_first(self, *kinds: str) -> Iterator[Change]:
        """Yield the rows of kinds that concern the whole namespace."""


class Period(NamedTuple):
    """A period in which a task was not running, with a sentence about its cause if that is known."""

    start: datetime
    end: datetime
    cause: str = ""

    @property
    def length(self) -> timedelta:
        return self.end - self.start


def _classify_reason(event: TaskEvent) -> ReasonKind:
    return classify(ReasonKind, event.reason or event.detail, event.cause)


def list_changes(task: Task, history: History) -> list[Change]:
    """Return the cancellations of a task and the changes that users have requested, oldest first."""
    # Each change after the creation adds an event, but a task retains only its latest events.
    kinds = list(_VERBS) if len(task.events) >= MAX_EVENTS else ["schedule_run"]
    found = {row.at: row for row in history.read_since_creation(*kinds) if row.lists(task.id)}
    for event in task.events:
        is_routine = _classify_reason(event) in (*AUTOMATIC_KINDS, ReasonKind.REPLACED)
        if event.kind == "canceled" or (event.kind in _VERBS and not is_routine):
            # A row has the address and the whole reason, but it may have been evicted.
            rows = (
                row
                for row in history.read_at(event.at, event.kind)
                if row.lists(task.id)
                or ((row.user or "") == event.user and (row.reason or "").startswith(event.reason))
            )
            own = Change(None, event.at, event.kind, event.user, reason=event.reason)
            row = own if is_routine else next(rows, own)
            found[row.at] = row
    return [found[at] for at in sorted(found)]


def find_replacement(task: Task, history: History) -> Change | None:
    """Return the row for the creates that replaced a task, or a substitute if only an event remains."""
    for row in history.read_since_creation("replaced"):
        return row
    for event in reversed(task.events):
        if event.kind == "updated" and _classify_reason(event) is ReasonKind.REPLACED:
            return Change(None, event.at, "replaced", None)
    return None


def is_superseded(task: Task) -> bool:
    """Return True if a task was canceled because it was replaced while it was running."""
    last = find_latest_event(task, "canceled")
    return task.state == "canceled" and last is not None and last.cause == ReasonKind.REPLACED


def find_former_setting(history: History, name: str, at: datetime, now: datetime) -> Any:
    """Return the value that a setting had at the time `at`, or None if it has not changed since."""
    rows = history.read_around(at, now, "settings_changed")
    return next((row.detail[name]["old"] for row in rows if row.at > at and name in row.detail), None)


def explain_changes(task: Task, history: History) -> str:
    """Return the line about the latest change of a task, and about later creates with its unique key."""
    changes = list_changes(task, history)
    if task.state == "canceled" and changes and changes[-1].kind == "canceled":
        changes.pop()  # The conclusion names its author.
    sentences = [_describe_change(change) for change in changes[-1:]]
    if replaced := find_replacement(task, history):
        creates = format_count(replaced.tasks, "later create") if replaced.tasks else "A later create"
        sentences.append(
            f"{creates} with its unique key replaced it, most recently at {format_time(replaced.last_at)}."
        )
        # An ID encodes the first due time.
        first_at = to_datetime(parse_id(task.id)[0])
        if abs(task.deliver_at - first_at) >= _MIN_DELAY:
            sentences.append(
                f"Its due time has moved by {format_duration(task.deliver_at - first_at)}, "
                f"from {format_time(first_at)} to {format_time(task.deliver_at)}."
            )
    return to_line(*sentences, *_explain_skipped(history))


def _describe_change(change: Change) -> str:
    others = f", as one of {change.tasks:,} tasks" if change.tasks and change.tasks > 1 else ""
    old = change.detail.get("deliver_at", {}).get("old")
    moved = f" Before that, it was due at {format_time(datetime.fromisoformat(old))}." if old else ""
    return f"It was {_VERBS[change.kind]} {change.describe()}{others}.{moved}"


def _explain_skipped(history: History) -> Iterator[str]:
    for row in history.read_since_creation("skipped"):
        if row.tasks:
            text = (
                f"{format_count(row.tasks, 'later create')} with its unique key "
                f"{'was' if row.tasks == 1 else 'were'} skipped, most recently at {format_time(row.last_at)}."
            )
            if any(one.get("same_payload") is False for one in row.detail.get("requests", ())):
                text += f" {'It' if row.tasks == 1 else 'At least one'} had different arguments."
            yield text


def explain_pause(history: History) -> str:
    """Return the line that names the author of the current pause."""
    return next(
        (f"The namespace was paused {row.describe()}." for row in history.read_newest_first("paused")), ""
    )


def explain_limit(task: Task, history: History) -> str:
    """Return a sentence about the latest change of the limits that block a task at present."""
    if task.blocker_kind not in ("limit_key", "namespace"):
        return ""
    key = task.limit_key if task.blocker_kind == "limit_key" else ""
    for row in history.read_newest_first("limit_changed", "namespace_deleted"):
        if row.kind == "namespace_deleted":
            break
        own = row.detail.get("limit_key", "")
        for name in row.detail:
            if name != "limit_key" and (own == key if own else name.endswith("_per_key") == bool(key)):
                return f"The setting {name} was changed {row.describe()}."
    return ""


def find_delay(task: Task, history: History, now: datetime) -> Period | None:
    """Return the period from a task's due time until its last run started, unless that was short.

    For a task that has not started, the period ends now or when it finished. Sleeps are no delay.
    """
    start = max(task.deliver_at, task.created_at)
    changes = filter(None, [*list_changes(task, history), find_replacement(task, history)])
    for change in sorted(changes, key=lambda one: one.last_at):
        if change.kind == "redriven":
            has_started_early = (task.last_attempt_at or task.deliver_at) < task.deliver_at
            start = change.last_at if has_started_early else max(task.deliver_at, change.last_at)
        elif change.kind == "run_now":
            start = min(start, change.last_at)
        elif change.kind in ("rescheduled", "replaced"):
            start = max(task.deliver_at, change.last_at)
    if task.state == "scheduled":
        start, end = max(start, task.next_attempt_at or start), now
    else:
        end = (task.last_attempt_at if task.attempts else task.finished_at) or now
        start = max(
            [start, *(step.wake_at for step in task.steps if step.wake_at and step.finished_at < end)]
        )
    return Period(start, end) if end - start >= _MIN_DELAY else None


def explain_delay(task: Task, history: History, now: datetime) -> str:
    """Return the line about the recorded cause that covers most of a task's delay."""
    if (delay := find_delay(task, history, now)) is None:
        return ""

    def measure_overlap(period: Period) -> timedelta:
        return min(period.end, delay.end) - max(period.start, delay.start)

    periods = [*_list_stoppages(history, delay, now), *_list_own_waits(task)]
    if task.state == "scheduled":  # The conclusion has the current cause.
        periods = [period for period in periods if period.end < now]
    longest = max(periods, key=measure_overlap, default=None)
    if longest and measure_overlap(longest) >= _MIN_SHARE * delay.length:
        return longest.cause
    return ""


def _list_stoppages(history: History, delay: Period, now: datetime) -> Iterator[Period]:
    """Yield the backlogs, the outages, and the pauses that have ended, if they may overlap `delay`."""
    for row, after in _pair(history, delay, "paused", "resumed", "namespace_deleted"):
        if (end := min(filter(None, (row.get_time("until"), after and after.at)), default=now)) < now:
            yield Period(row.at, end, f"The namespace was paused {row.describe()}, until {format_time(end)}.")
    for row, after in _pair(history, delay, "overdue", "caught_up", "namespace_deleted"):
        # A new cause is recorded some time after it starts, but it ends the previous period when it starts.
        start, end = row.get_time("since") or row.at, (after.get_time("since") or after.at) if after else now
        # The cause can end well before the namespace has caught up, so the sentence omits the end.
        cause = f"For a time after {format_time(start)}, the namespace had {row.detail['cause']}."
        yield Period(start, end, cause)
    for row in history.read_around(delay.start, delay.end, "outage"):
        start = row.get_time("since") or row.at
        cause = "was down or had no leader for up to" if row.detail["is_restart"] else "had no leader for"
        length = format_duration(row.at - start)
        yield Period(start, row.at, f"The cluster {cause} {length}, until {format_time(row.at)}.")


def _list_own_waits(task: Task) -> Iterator[Period]:
    """Yield the last snooze of a task, and the time that it spent in the buffer of its last worker."""
    if (leased := find_latest_event(task, "leased")) is None or task.last_attempt_at is None:
        return
    length = format_duration(task.last_attempt_at - leased.at)
    yield Period(
        leased.at, task.last_attempt_at, f"It waited {length} in the buffer of busy worker {leased.detail}."
    )
    snoozed = find_latest_event(task, "snoozed")
    if snoozed and not is_sleep(task, snoozed):
        yield Period(snoozed.at, leased.at, describe_snooze(snoozed))


def _pair(
    history: History, delay: Period, kind: str, *endings: str
) -> Iterator[tuple[Change, Change | None]]:
    """Yield each row of `kind` with the next row of that kind or of one of `endings`, if there is one."""
    rows = history.read_around(delay.start, delay.end, kind, *endings)
    return (pair for pair in zip(rows, [*rows[1:], None], strict=False) if pair[0].kind == kind)


def explain_missing(
    task_id: str, due_at: datetime, namespace: Namespace | None, history: History, now: datetime
) -> list[str]:
    """Explain why a task does not exist.

    Args:
        task_id: The ID of the task.
        due_at: The delivery time that the ID encodes.
        namespace: The settings of the namespace, or None if it does not exist.
        history: The changes that may concern the task.
        now: The current time.
    """
    rows = history.read_since_creation(*_VERBS, "expired", "skipped", "replaced")
    own = [row for row in rows if row.lists(task_id)]
    removals = history.read_since_creation("deleted", "purged", "removed_by_retention")
    if known := next((row for row in removals if row.lists(task_id)), None):
        states = " or ".join(known.detail.get("states", ()))
        lines = [f"The task does not exist: it was {known.kind} {known.describe()}, while it was {states}."]
    else:
        removals = _select_possible(removals, own, namespace, history, now)
        if not own:
            removals.sort(key=lambda row: row.last_at < due_at)  # Few tasks finish before they are due.
        lines = ["The task does not exist.", *map(_describe_removal, removals[:_MAX_REMOVALS])]
    if deletions := history.read_since_creation("namespace_deleted"):
        lines.append(f"Its namespace was deleted {deletions[0].describe()}.")
    elif namespace is None:
        lines.append("The namespace does not exist either. Check its name.")
    elif not (removals or own):
        lines.append("No recorded deletion or purge covers it. Check the namespace and the ID.")
        if now - due_at > namespace.retention:
            lines.append(
                f"It was due at {format_time(due_at, now)}, so it may have been removed after the "
                f"retention period of {format_duration(namespace.retention)}."
            )
    archives = [*(row.detail.get("archive") for row in removals), namespace and namespace.archive]
    if not known and (archive := next(filter(None, archives), None)):
        lines.append(f"It may have been archived to {archive}; query archived_tasks.")
    changes = [_describe_change(row) for row in own if row.kind in _VERBS]
    expiries = [f"It had expired by {format_time(row.last_at)}." for row in own if row.kind == "expired"]
    lines.append(" ".join([*changes[-1:], *expiries[-1:], *_explain_skipped(history)]))
    return [to_line(line) for line in lines if line]


def _select_possible(
    removals: Sequence[Change],
    own: Sequence[Change],
    namespace: Namespace | None,
    history: History,
    now: datetime,
) -> list[Change]:
    """Return the removals that can have included the task which the rows `own` list."""
    deletions = history.read_since_creation("namespace_deleted")
    possible = [row for row in removals if all(row.at <= deletion.at for deletion in deletions)]
    # A task can hold its unique key after its removal, so a skipped create proves nothing.
    if not (sightings := [row for row in own if row.kind != "skipped"]):
        return possible
    last = sightings[-1]
    is_final = last.kind in ("canceled", "expired") and not any(
        row.last_at >= last.at for row in history.read_since_creation("redriven")
    )
    retained_until = last.at
    is_changed = find_former_setting(history, "retention_seconds", last.at, now) is not None
    if namespace and is_final and not (is_changed or deletions):
        retained_until += namespace.retention

    def can_follow(removal: Change) -> bool:
        if removal.kind == "removed_by_retention":
            return removal.last_at >= retained_until
        return removal.last_at >= last.at and (not is_final or last.kind in removal.detail.get("states", ()))

    return list(filter(can_follow, possible))


def _describe_removal(row: Change) -> str:
    due = f"due from {format_time(row.get_time('from'))} to {format_time(row.get_time('to'))}"
    if row.kind == "removed_by_retention":
        tasks = format_count(row.tasks or 0, "finished task")
        return f"Retention may have removed it: by {format_time(row.last_at)}, it removed {tasks} {due}."
    tasks = format_count(row.tasks or 0, f"{' or '.join(row.detail.get('states', ()))} task")
    return f"A purge {row.describe()} may have deleted it: the purge deleted {tasks} {due}."
