"""Explains from the history of changes why a task waited, who changed it, or why it does not exist."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from z4sql.proto.failures import AUTOMATIC_KINDS, ReasonKind, classify
from z4sql.server.diagnostics.attempts import describe_snooze, find_latest_event, is_sleep
from z4sql.server.diagnostics.wording import format_time, to_line
from z4sql.tasks.formats.events import MAX_EVENTS
from z4sql.tasks.formats.keys import parse_id
from z4sql.times import format_count, format_duration, to_datetime

if TYPE_CHECKING:
    from z4sql.model import Namespace, Task, TaskEvent

_MIN_DELAY: Final = timedelta(seconds=1)
ENDS_OF_OVERDUE: Final = ("caught_up", "paused", "namespace_deleted")
"""The kinds of changes that end a recorded period of overdue tasks."""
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
        text = self.detail.get(name)
        return datetime.fromisoformat(text) if text else None

    @property
    def last_at(self) -> datetime:
        """The time of the last request that the row covers."""
        return self.get_time("last_at") or self.at

    def lists(self, task_id: str) -> bool:
        """Return True if the change is known to have affected the task."""
        return task_id == self.task_id or task_id in self.detail.get("task_ids", ())

    def describe_author(self) -> str:
        """Return a phrase with a leading space, such as `` by alice from ADDRESS (reason: TEXT)``."""
        phrase = ""
        if self.user:
            phrase += f" by {self.user}"
        if self.address:
            phrase += f" from {self.address}"
        if self.reason:
            phrase += f" (reason: {self.reason})"
        return phrase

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
    changes_by_time = {row.at: row for row in history.read_since_creation(*kinds) if row.lists(task.id)}

    for event in task.events:
        is_routine = _classify_reason(event) in (*AUTOMATIC_KINDS, ReasonKind.REPLACED)
        is_requested = event.kind in _VERBS and not is_routine
        if event.kind != "canceled" and not is_requested:
            continue

        # A row has the address and the whole reason, but it may have been evicted.
        rows = (row for row in history.read_at(event.at, event.kind) if _matches_event(row, event, task.id))
        substitute = Change(None, event.at, event.kind, event.user, reason=event.reason)
        change = substitute if is_routine else next(rows, substitute)
        changes_by_time[change.at] = change

    return [changes_by_time[at] for at in sorted(changes_by_time)]


def _matches_event(row: Change, event: TaskEvent, task_id: str) -> bool:
    """Return True if a row lists the task, or has the user and the reason of its event."""
    if row.lists(task_id):
        return True

    # The event may have only the start of the reason.
    return (row.user or "") == event.user and (row.reason or "").startswith(event.reason)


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
    # The first later change of the setting has replaced the value that it had at that time.
    for row in history.read_around(at, now, "settings_changed"):
        if row.at > at and name in row.detail:
            return row.detail[name]["old"]
    return None


def explain_changes(task: Task, history: History) -> str:
    """Return the line about the latest change of a task, and about later creates with its unique key."""
    changes = list_changes(task, history)
    if task.state == "canceled" and changes and changes[-1].kind == "canceled":
        changes.pop()  # The conclusion names its author.

    sentences: list[str] = []
    if changes:
        sentences.append(_describe_change(changes[-1]))

    if replaced := find_replacement(task, history):
        creates = format_count(replaced.tasks, "later create") if replaced.tasks else "A later create"
        sentences.append(
            f"{creates} with its unique key replaced it, most recently at {format_time(replaced.last_at)}."
        )

        # An ID encodes the first due time.
        first_us, _ = parse_id(task.id)
        first_at = to_datetime(first_us)
        shift = task.deliver_at - first_at
        if abs(shift) >= _MIN_DELAY:
            sentences.append(
                f"Its due time has moved by {format_duration(shift)}, "
                f"from {format_time(first_at)} to {format_time(task.deliver_at)}."
            )

    return to_line(*sentences, *_explain_skipped(history))


def _describe_change(change: Change) -> str:
    others = ""
    if change.tasks and change.tasks > 1:
        others = f", as one of {change.tasks:,} tasks"

    moved = ""
    if old_due := change.detail.get("deliver_at", {}).get("old"):
        moved = f" Before that, it was due at {format_time(datetime.fromisoformat(old_due))}."

    return f"It was {_VERBS[change.kind]} {change.describe()}{others}.{moved}"


def _explain_skipped(history: History) -> Iterator[str]:
    """Yield sentences about the creates that were skipped because the task held their unique key."""
    for row in history.read_since_creation("skipped"):
        if not row.tasks:
            continue

        creates = format_count(row.tasks, "later create")
        verb = "was" if row.tasks == 1 else "were"
        text = f"{creates} with its unique key {verb} skipped, most recently at {format_time(row.last_at)}."

        requests = row.detail.get("requests", ())
        if any(request.get("same_payload") is False for request in requests):
            subject = "It" if row.tasks == 1 else "At least one"
            text += f" {subject} had different arguments."
        yield text


def explain_pause(history: History) -> str:
    """Return the line that names the author of the current pause."""
    for row in history.read_newest_first("paused"):
        return f"The namespace was paused {row.describe()}."
    return ""


def explain_limit(task: Task, history: History) -> str:
    """Return a sentence about the latest change of the limits that block a task at present."""
    if task.blocker_kind not in ("limit_key", "namespace"):
        return ""

    blocking_key = task.limit_key if task.blocker_kind == "limit_key" else ""
    for row in history.read_newest_first("limit_changed", "namespace_deleted"):
        if row.kind == "namespace_deleted":
            break  # Older rows belong to a former namespace with the same name.

        changed_key = row.detail.get("limit_key", "")
        for setting in row.detail:
            if setting != "limit_key" and _applies_to(blocking_key, setting, changed_key):
                verb = "set" if row.detail[setting]["old"] is None else "changed"
                return f"The setting {setting} was {verb} {row.describe()}."
    return ""


def _applies_to(blocking_key: str, setting: str, changed_key: str) -> bool:
    """Return True if a setting of `changed_key` limits `blocking_key`. An empty key means the namespace."""
    if changed_key:
        return changed_key == blocking_key

    # A namespace has its own limits, and defaults for its limit keys.
    is_default_for_keys = setting.endswith("_per_key")
    return is_default_for_keys if blocking_key else not is_default_for_keys


def find_delay(task: Task, history: History, now: datetime) -> Period | None:
    """Return the period from a task's due time until its last run started, unless that was short.

    For a task that has not started, the period ends now or when it finished. Sleeps are no delay.
    """
    start = _find_due_time(task, history)

    if task.state == "scheduled":
        start = max(start, task.next_attempt_at or start)
        end = now
    else:
        ended_at = task.last_attempt_at if task.attempts else task.finished_at
        end = ended_at or now
        for step in task.steps:
            if step.wake_at and step.finished_at < end:
                start = max(start, step.wake_at)

    if end - start < _MIN_DELAY:
        return None
    return Period(start, end)


def _find_due_time(task: Task, history: History) -> datetime:
    """Return the time at which a task became due, by replaying its changes. Ignore retries and sleeps."""
    changes = list_changes(task, history)
    if replacement := find_replacement(task, history):
        changes.append(replacement)

    due_at = max(task.deliver_at, task.created_at)
    for change in sorted(changes, key=lambda change: change.last_at):
        if change.kind == "redriven":
            has_started_early = (task.last_attempt_at or task.deliver_at) < task.deliver_at
            due_at = change.last_at if has_started_early else max(task.deliver_at, change.last_at)
        elif change.kind == "run_now":
            due_at = min(due_at, change.last_at)
        elif change.kind in ("rescheduled", "replaced"):
            due_at = max(task.deliver_at, change.last_at)
    return due_at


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
    # A pause ends at its own deadline or with the next row, whichever comes first.
    for row, next_row in _pair_with_next(history, delay, "paused", "resumed", "namespace_deleted"):
        ends: list[datetime] = []
        if until := row.get_time("until"):
            ends.append(until)
        if next_row is not None:
            ends.append(next_row.at)

        end = min(ends, default=now)
        if end < now:
            yield Period(row.at, end, f"The namespace was paused {row.describe()}, until {format_time(end)}.")

    for row, next_row in _pair_with_next(history, delay, "overdue", *ENDS_OF_OVERDUE):
        # A new cause is recorded some time after it starts, but it ends the previous period when it starts.
        start = row.get_time("since") or row.at
        end = now
        if next_row is not None:
            end = next_row.get_time("since") or next_row.at

        # The cause can end well before the namespace has caught up, so the sentence omits the end.
        cause = f"For a time after {format_time(start)}, the namespace had {row.detail['cause']}."
        yield Period(start, end, cause)

    # An outage is recorded when it ends.
    for row in history.read_around(delay.start, delay.end, "outage"):
        start = row.get_time("since") or row.at
        cause = "was down or had no leader for up to" if row.detail["is_restart"] else "had no leader for"
        length = format_duration(row.at - start)
        yield Period(start, row.at, f"The cluster {cause} {length}, until {format_time(row.at)}.")


def _list_own_waits(task: Task) -> Iterator[Period]:
    """Yield the last snooze of a task, and the time that it spent in the buffer of its last worker."""
    leased = find_latest_event(task, "leased")
    if leased is None or task.last_attempt_at is None:
        return

    length = format_duration(task.last_attempt_at - leased.at)
    cause = f"It waited {length} in the buffer of busy worker {leased.detail}."
    yield Period(leased.at, task.last_attempt_at, cause)

    snoozed = find_latest_event(task, "snoozed")
    if snoozed and not is_sleep(task, snoozed):
        yield Period(snoozed.at, leased.at, describe_snooze(snoozed))


def _pair_with_next(
    history: History, delay: Period, kind: str, *endings: str
) -> Iterator[tuple[Change, Change | None]]:
    """Yield each row of `kind` with the next row of that kind or of one of `endings`, if there is one."""
    rows = history.read_around(delay.start, delay.end, kind, *endings)
    next_rows = [*rows[1:], None]
    return ((row, next_row) for row, next_row in zip(rows, next_rows, strict=False) if row.kind == kind)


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
    own_rows = [row for row in rows if row.lists(task_id)]

    # Cite the removal that lists the task, or else those that can have included it.
    removals = history.read_since_creation("deleted", "purged", "removed_by_retention")
    known = next((row for row in removals if row.lists(task_id)), None)
    if known is not None:
        states = " or ".join(known.detail.get("states", ()))
        lines = [f"The task does not exist: it was {known.kind} {known.describe()}, while it was {states}."]
    else:
        removals = _select_possible(removals, own_rows, namespace, history, now)
        if not own_rows:
            removals.sort(key=lambda row: row.last_at < due_at)  # Few tasks finish before they are due.
        lines = ["The task does not exist."]
        lines += map(_describe_removal, removals[:_MAX_REMOVALS])

    if deletions := history.read_since_creation("namespace_deleted"):
        lines.append(f"Its namespace was deleted {deletions[0].describe()}.")
    elif namespace is None:
        lines.append("The namespace does not exist either. Check its name.")
    elif not (removals or own_rows):
        lines.append("No recorded deletion or purge covers it. Check the namespace and the ID.")
        if now - due_at > namespace.retention:
            lines.append(
                f"It was due at {format_time(due_at, now)}, so it may have been removed after the "
                f"retention period of {format_duration(namespace.retention)}."
            )

    archive = _find_archive(removals, namespace)
    if known is None and archive:
        lines.append(f"It may have been archived to {archive}; query archived_tasks.")

    # The last line has what is known about the task from the time when it existed.
    changes = [_describe_change(row) for row in own_rows if row.kind in _VERBS]
    expiries = [f"It had expired by {format_time(row.last_at)}." for row in own_rows if row.kind == "expired"]
    lines.append(" ".join([*changes[-1:], *expiries[-1:], *_explain_skipped(history)]))

    return [to_line(line) for line in lines if line]


def _find_archive(removals: Sequence[Change], namespace: Namespace | None) -> str | None:
    """Return the first archive that one of `removals` names, or else the namespace's current archive."""
    for row in removals:
        archive: str | None = row.detail.get("archive")
        if archive:
            return archive
    return namespace.archive if namespace else None


def _select_possible(
    removals: Sequence[Change],
    own_rows: Sequence[Change],
    namespace: Namespace | None,
    history: History,
    now: datetime,
) -> list[Change]:
    """Return the removals that can have included the task which `own_rows` list."""
    # The task cannot have outlived the deletion of its namespace.
    deletions = history.read_since_creation("namespace_deleted")
    possible = [row for row in removals if all(row.at <= deletion.at for deletion in deletions)]

    # A task can hold its unique key after its removal, so a skipped create proves nothing.
    sightings = [row for row in own_rows if row.kind != "skipped"]
    if not sightings:
        return possible
    last_seen = sightings[-1]

    # A canceled or expired task stays in that state, unless a later redrive has included it.
    is_final = False
    if last_seen.kind in ("canceled", "expired"):
        redrives = history.read_since_creation("redriven")
        is_final = not any(row.last_at >= last_seen.at for row in redrives)

    # The current retention applies only if it was already in force when the task finished.
    retained_until = last_seen.at
    has_retention_changed = find_former_setting(history, "retention_seconds", last_seen.at, now) is not None
    if namespace and is_final and not (has_retention_changed or deletions):
        retained_until += namespace.retention

    def can_follow(removal: Change) -> bool:
        if removal.kind == "removed_by_retention":
            return removal.last_at >= retained_until
        if removal.last_at < last_seen.at:
            return False
        return not is_final or last_seen.kind in removal.detail.get("states", ())

    return list(filter(can_follow, possible))


def _describe_removal(row: Change) -> str:
    due = f"due from {format_time(row.get_time('from'))} to {format_time(row.get_time('to'))}"
    if row.kind == "removed_by_retention":
        tasks = format_count(row.tasks or 0, "finished task")
        return f"Retention may have removed it: by {format_time(row.last_at)}, it removed {tasks} {due}."

    states = " or ".join(row.detail.get("states", ()))
    tasks = format_count(row.tasks or 0, f"{states} task")
    return f"A purge {row.describe()} may have deleted it: the purge deleted {tasks} {due}."
