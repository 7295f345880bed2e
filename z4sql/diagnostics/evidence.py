"""The facts about other tasks that an explanation cites. `z4sql.services.evidence` collects them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from z4sql.client.model import Task


class OpenLease(NamedTuple):
    """Whether a leased task has left its worker's buffer, and the timeout of its attempt."""

    is_started: bool = True
    timeout: timedelta | None = None


class Extent(NamedTuple):
    """The other tasks of a namespace that have a failure with one fingerprint.

    Attributes:
        states: The number of these tasks in each state.
        examined: The number of examined tasks if the namespace has more, otherwise 0.
    """

    states: Mapping[str, int]
    examined: int


class Window(NamedTuple):
    """The number of tasks that a count covers, and their first and last due time."""

    tasks: int
    start: datetime
    end: datetime


class Outcome(NamedTuple):
    """The end of an attempt that succeeded or failed."""

    at: datetime
    worker: str
    is_success: bool


@dataclass(slots=True)
class Namesakes:
    """The facts about the tasks that have the same name and the nearest due times.

    Attributes:
        window: The examined tasks, including the explained one.
        outcomes: The ends of their attempts.
        is_complete: Whether the window has all stored tasks with the name.
        first_failure_at: When the cause of the explained task's latest failure first occurred among them.
        last_success: The latest success with the name, if a bounded search of finished tasks found it.
        is_last_success_known: Whether that search found a success or covered all tasks.
        duplicates: The number of other tasks that have identical stored arguments.
        cited_duplicates: The nearest of those tasks.
    """

    window: Window
    outcomes: Sequence[Outcome]
    is_complete: bool
    first_failure_at: datetime | None = None
    last_success: Outcome | None = None
    is_last_success_known: bool = False
    duplicates: int = 0
    cited_duplicates: Sequence[Task] = ()


class Occupant(NamedTuple):
    """The number of tasks with one name that ran during a wait, and the one that ran longest."""

    tasks: int
    longest: Task


class Occupancy(NamedTuple):
    """The tasks that used a worker or a limit while a task waited for it, in the order of their share."""

    resource: str
    occupants: Sequence[Occupant]
    is_complete: bool


class Members(NamedTuple):
    """The members of a batch, chord or Celery group by state, and those that delay or delayed its end."""

    states: Mapping[str, int]
    cited: Sequence[Task]
    is_complete: bool


@dataclass(slots=True)
class Evidence:
    """The facts that concern one task. They come only from namespaces that the reader may read.

    Attributes:
        is_restricted: Whether the reader lacks access to some namespaces.
        leases: The open leases of the task and of the cited tasks, by task ID.
        extents: The extent of each failure, by fingerprint.
        durations: The run times of done tasks with the same name.
        earlier_tries: The tasks of which this one is a Celery retry, oldest first.
        successor: The latest Celery retry of this task, or else the unfinished holder of its unique key.
        parent: The task whose handler created this one.
        blocker: The member of the task's group that blocks it, or that blocked it longest.
        occupancy: The users of the workers or of the limit for which the task waited.
        backlog: The number of due tasks before this one, by name.
        is_backlog_complete: Whether all tasks were examined for ``backlog``.
        same_wait: The number of other tasks that wait for the same reason, and the examined waiting tasks.
        namesakes: The facts about the tasks with the same name.
        awaited: The members of the batch or chord of which the task is the callback.
        siblings: The members of the batch, chord or Celery group to which the task belongs.
    """

    is_restricted: bool = False
    leases: dict[str, OpenLease] = field(default_factory=dict)
    extents: Mapping[str, Extent] = field(default_factory=dict)
    durations: Sequence[timedelta] = ()
    earlier_tries: list[Task] = field(default_factory=list)
    successor: Task | None = None
    parent: Task | None = None
    blocker: Task | None = None
    occupancy: Occupancy | None = None
    backlog: Mapping[str, int] = field(default_factory=dict)
    is_backlog_complete: bool = True
    same_wait: tuple[int, Window] | None = None
    namesakes: Namesakes | None = None
    awaited: Members | None = None
    siblings: Members | None = None

    def is_buffered(self, task: Task) -> bool:
        """Return True if a worker has received ``task``, but has not started it."""
        return task.state == "leased" and not self.leases.get(task.id, OpenLease()).is_started
