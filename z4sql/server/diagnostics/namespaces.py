"""Reads the task counts and the overdue tasks of each namespace from this peer's state."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from raftcore import StorageError
from z4sql.access.users import Grant
from z4sql.server.diagnostics.alerts import OverdueNamespace
from z4sql.tasks.formats.record import State
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.namespaces import NamespaceSettings

MAX_EXAMINED: Final = 200
"""Maximum number of namespaces that one check or one SQL statement examines."""
_LATE_US: Final = 1_000_000
_MAX_SINGLE_READS: Final = 500
"""Maximum number of namespaces whose earliest due times are read one by one.

For more namespaces, a single scan of all namespaces is faster.
"""
_LATE: Final = timedelta(microseconds=_LATE_US)
"""How long a task must have been due before the overview reports it as overdue."""
_MAX_OVERDUE: Final = 100_000
"""Maximum number of overdue tasks that are counted, across all namespaces."""

Consumers = Mapping[str, Sequence[Mapping[str, Any]]]
"""The rows of the SQL table ``consumers``, by namespace."""


@dataclass(slots=True, frozen=True)
class NamespaceStatus:
    """The task counts and the settings of a namespace."""

    name: str
    paused: bool
    tasks: Mapping[State, int]
    due_since: datetime | None
    """The due time of the oldest overdue task, or None if there is none or the namespace is paused."""
    settings: NamespaceSettings

    @property
    def size(self) -> int:
        """The number of scheduled, leased and dead tasks."""
        return self.tasks[State.SCHEDULED] + self.tasks[State.LEASED] + self.tasks[State.DEAD]


def _read_due_since_us(reader: TaskReader, names: Sequence[str], wall_us: int) -> dict[str, int]:
    """Return the due time of the oldest task that is due at `wall_us`, for each of `names` that has one."""
    firsts: Mapping[str, int | None]
    if len(names) > _MAX_SINGLE_READS:
        firsts = reader.first_dues_us()
    else:
        firsts = {name: reader.first_due_us(name) for name in names}

    dues_us = {name: firsts.get(name) for name in names}
    return {name: due_us for name, due_us in dues_us.items() if due_us is not None and due_us <= wall_us}


def read_namespaces(reader: TaskReader, grant: Grant, now: datetime) -> list[NamespaceStatus]:
    """Read the task statistics of the namespaces that `grant` allows, and return them largest first.

    This function blocks on disk reads, so run it in a thread.
    """
    wall_us = int(now.timestamp() * 1e6)
    counts = reader.counts_of_namespaces()
    settings = {
        name: one for name, one in reader.namespaces().items() if grant.everything or grant.allows(name)
    }
    paused = {name: one.is_paused(wall_us) for name, one in settings.items()}
    no_tasks = dict.fromkeys(State, 0)
    tasks = {name: counts.get(name, no_tasks) for name in settings}

    # Only a namespace that has scheduled tasks and is not paused can be overdue.
    waiting = [name for name, counted in tasks.items() if counted[State.SCHEDULED] and not paused[name]]
    due_since_us = _read_due_since_us(reader, waiting, wall_us - _LATE_US)

    statuses = []
    for name, counted in tasks.items():
        due_since: datetime | None = None
        if name in due_since_us:
            due_since = datetime.fromtimestamp(due_since_us[name] / 1e6, UTC)
        statuses.append(NamespaceStatus(name, paused[name], counted, due_since, settings[name]))
    return sorted(statuses, key=lambda entry: (-entry.size, entry.name))


def find_overdue(
    reader: TaskReader,
    namespaces: Sequence[NamespaceStatus],
    consumers: Consumers | None,
    now: datetime,
) -> list[OverdueNamespace]:
    """Return up to `MAX_EXAMINED` namespaces with overdue tasks, longest wait first. Run this in a thread."""
    since = {entry.name: entry.due_since for entry in namespaces if entry.due_since is not None}
    entries = {entry.name: entry for entry in namespaces}
    names = sorted(since, key=since.__getitem__)[:MAX_EXAMINED]
    late_us = int((now - _LATE).timestamp() * 1e6)

    overdue = []
    for name in names:
        limit = _MAX_OVERDUE // len(names)
        try:
            tasks = reader.count_due(name, late_us, limit)
        except StorageError:
            tasks = 0  # The state is being replaced.

        consumer_count: int | None = None
        credit = 0
        if consumers is not None:
            connected = consumers.get(name, ())
            consumer_count = len(connected)
            credit = sum(row["credit"] for row in connected if not row["draining"])

        entry = entries[name]
        overdue.append(
            OverdueNamespace(
                namespace=name,
                tasks=max(1, tasks),  # At least the task that was due at `oldest` has been seen.
                oldest=since[name],
                consumers=consumer_count,
                credit=credit,
                is_counted=tasks < limit,
                running=entry.tasks[State.LEASED],
                max_concurrency=entry.settings.max_concurrency,
                rate_limit=entry.settings.rate_limit,
            )
        )
    return overdue
