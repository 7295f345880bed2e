"""Reads the task counts and the overdue tasks of each namespace from this peer's state."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from z4sql.access.users import Grant
from z4sql.server.diagnostics.alerts import OverdueNamespace
from z4sql.tasks.formats.record import State
from z4sql.tasks.ordering.waits import NEVER, OVERDUE_US, Waits
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.namespaces import NamespaceSettings
from z4sql.times import to_datetime, to_epoch_us

MAX_EXAMINED: Final = 200
"""Maximum number of namespaces that one check or one SQL statement examines."""
_MAX_SINGLE_READS: Final = 500
"""Maximum number of namespaces whose earliest due times are read one by one.

For more namespaces, a single scan of all namespaces is faster.
"""
_MAX_OVERDUE: Final = 100_000
"""Maximum number of tasks that are examined to count the overdue ones, across all namespaces."""
_MAX_QUEUED: Final = 20_000
"""The same limit for the namespaces in which only blocked tasks can be overdue."""

Consumers = Mapping[str, Sequence[Mapping[str, Any]]]
"""The rows of the SQL table ``consumers``, by namespace."""


@dataclass(slots=True, frozen=True)
class NamespaceStatus:
    """The task counts and the settings of a namespace."""

    name: str
    paused: bool
    tasks: Mapping[State, int]
    has_lanes: bool
    settings: NamespaceSettings

    @property
    def size(self) -> int:
        """The number of scheduled, leased and dead tasks."""
        return self.tasks[State.SCHEDULED] + self.tasks[State.LEASED] + self.tasks[State.DEAD]


@dataclass(slots=True, frozen=True)
class Workload:
    """The current state of the namespaces that a user may read.

    Attributes:
        at: The time at which the state was read.
        namespaces: The namespaces, largest first.
        overdue: The namespaces that have overdue tasks and are not paused, longest wait for a worker first.
        consumers: The connected consumers, or None if there is no leader.
        has_all_consumers: False if `consumers` omits some, because there are too many.
        has_all_overdue: False if `overdue` may omit some tasks.
    """

    at: datetime
    namespaces: Sequence[NamespaceStatus]
    overdue: Sequence[OverdueNamespace]
    consumers: Consumers | None
    has_all_consumers: bool
    has_all_overdue: bool = True

    def count_tasks(self) -> tuple[int, int]:
        """Return the numbers of all tasks, and of the done and dead ones, outside the paused namespaces."""
        tasks = [entry.tasks for entry in self.namespaces if not entry.paused]
        finished = sum(counts[State.DONE] + counts[State.DEAD] for counts in tasks)
        unfinished = sum(counts[State.SCHEDULED] + counts[State.LEASED] for counts in tasks)
        return finished + unfinished, finished


def read_workload(
    reader: TaskReader,
    grant: Grant,
    now: datetime,
    consumer_rows: Iterable[Mapping[str, Any]] | None = None,
    *,
    is_truncated: bool = False,
) -> Workload:
    """Read the namespaces that `grant` allows. This function blocks on disk reads, so run it in a thread."""
    consumers: dict[str, list[Mapping[str, Any]]] = defaultdict(list)
    for row in consumer_rows or ():
        consumers[row["namespace"]].append(row)
    known_consumers = None if consumer_rows is None else dict(consumers)

    wall_us = to_epoch_us(now)
    counts = reader.counts_of_namespaces()
    owners = set(reader.list_lane_owners())
    no_tasks = dict.fromkeys(State, 0)
    namespaces = [
        NamespaceStatus(
            name, settings.is_paused(wall_us), counts.get(name, no_tasks), name in owners, settings
        )
        for name, settings in reader.namespaces().items()
        if grant.everything or grant.allows(name)
    ]
    namespaces.sort(key=lambda entry: (-entry.size, entry.name))

    overdue, has_all_overdue = _find_overdue(reader, namespaces, known_consumers, wall_us)
    return Workload(now, namespaces, overdue, known_consumers, not is_truncated, has_all_overdue)


def _find_overdue(
    reader: TaskReader, namespaces: Sequence[NamespaceStatus], consumers: Consumers | None, wall_us: int
) -> tuple[list[OverdueNamespace], bool]:
    """Return the namespaces with overdue tasks, and whether all such tasks were counted."""
    due = reader.due_reader()
    offset_us = reader.clock().offset_us
    until_us = wall_us - offset_us - OVERDUE_US
    waiting = [entry for entry in namespaces if entry.tasks[State.SCHEDULED] and not entry.paused]

    if len(waiting) > _MAX_SINGLE_READS:
        firsts_us = {name.decode(): at_us for name, at_us in due.first_waiting_by_namespace().items()}
    else:
        firsts_us = {entry.name: due.find_first_us(entry.name.encode(), until_us) for entry in waiting}
    firsts_us = {name: at_us for name, at_us in firsts_us.items() if at_us <= until_us}

    # The due-time index omits the tasks that a lane blocks.
    candidates = [entry for entry in waiting if entry.name in firsts_us or entry.has_lanes]
    candidates.sort(key=lambda entry: firsts_us.get(entry.name, NEVER))

    overdue = []
    has_all = True
    for rank, entry in enumerate(candidates):
        tasks, waits, is_counted = 0, Waits(), False
        if rank < MAX_EXAMINED:
            if entry.name in firsts_us:
                limit = _MAX_OVERDUE // min(len(firsts_us), MAX_EXAMINED)
            else:
                limit = _MAX_QUEUED // min(len(candidates), MAX_EXAMINED)
            tasks, waits, is_counted = due.examine_due(entry.name.encode(), until_us, limit)
        waits = waits.including(firsts_us.get(entry.name, NEVER))
        has_all = has_all and is_counted
        if waits.due_us == NEVER:
            continue

        connected = () if consumers is None else consumers.get(entry.name, ())
        overdue.append(
            OverdueNamespace(
                namespace=entry.name,
                tasks=max(1, tasks),  # At least the oldest task has been seen.
                oldest=to_datetime(waits.due_us + offset_us),
                oldest_ready=None if waits.ready_us == NEVER else to_datetime(waits.ready_us + offset_us),
                consumers=None if consumers is None else len(connected),
                credit=sum(row["credit"] for row in connected if not row["draining"]),
                is_counted=is_counted,
                used_slots=reader.count_used_slots(entry.name, entry.settings) if rank < MAX_EXAMINED else 0,
                max_concurrency=entry.settings.max_concurrency,
                rate_limit=entry.settings.rate_limit,
            )
        )
    return overdue, has_all
