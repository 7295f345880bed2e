"""The facts that an explanation needs besides its task. `z4sql.server.services.evidence` reads them."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from z4sql.model import Task


class OpenLease(NamedTuple):
    """The terms of a lease that has not ended.

    Attributes:
        is_buffered: Whether the worker has received the task, but has not started it.
        is_polled: Whether the worker polls for tasks, and therefore has no connection.
        timeout: The timeout of the attempt, or None if it has none.
    """

    is_buffered: bool = False
    is_polled: bool = False
    timeout: timedelta | None = None


class SameCause(NamedTuple):
    """The other tasks of a namespace that have had a failure with the fingerprint of a task's last error.

    Attributes:
        tasks: The number of these tasks.
        since: The time of the first of their failures.
        is_complete: Whether all tasks of the namespace were examined.
    """

    tasks: int
    since: datetime
    is_complete: bool


class Evidence(NamedTuple):
    """The facts about one task. They come only from namespaces that the reader may read.

    Attributes:
        lease: The task's lease, if it is leased.
        same_cause: The other tasks with the same cause, if any were found.
        blocker: A task that blocks this one through a group, a batch or a concurrency limit.
        blocker_lease: The lease of `blocker`. It can outlast a cancellation or a timeout.
        occupant: A task that the worker is running while this task waits in its buffer.
        parent: The task that created this one.
        key_holder: The other task that has acquired this task's unique key most recently.
        is_key_paused: Whether the task is blocked by a limit key whose concurrency limit is 0.
        is_failing: Whether the task waits for a retry.
        rate_limited_tasks: The number of waiting tasks of the task's limit key, if its rate limit blocks it.
    """

    lease: OpenLease = OpenLease()
    same_cause: SameCause | None = None
    blocker: Task | None = None
    blocker_lease: OpenLease | None = None
    occupant: Task | None = None
    parent: Task | None = None
    key_holder: Task | None = None
    is_key_paused: bool = False
    is_failing: bool = False
    rate_limited_tasks: int = 0


NO_EVIDENCE = Evidence()
