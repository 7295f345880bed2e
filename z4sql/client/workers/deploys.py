"""Protects and reports the tasks that a worker's version of the code cannot run."""

import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import islice
from typing import Final

from z4sql.client.client import Client
from z4sql.client.errors import AccessDenied, PublicText, Snooze, Z4Error
from z4sql.client.runtime.worker_log import log
from z4sql.model import Task
from z4sql.patterns import is_pattern
from z4sql.proto.fields import INCOMPATIBLE_PREFIX

_MIN_SNOOZE_S: Final = 1.0
_MAX_SNOOZE_S: Final = 60.0
_SNOOZE_SHARE: Final = 0.2
"""The length of a snooze as a fraction of the time for which the task has been due."""
_FIRST_REPORT_INTERVAL_S: Final = 2.0
"""The time that the worker and those that start with it have to connect before the first report."""
_MAX_REPORT_INTERVAL_S: Final = 300.0
_MAX_COUNTED_SCHEDULES: Final = 100
"""The size of one page. Every worker reads it, and a namespace can have a schedule for each customer."""


class Incompatible(Snooze):
    """Postpones a task that this worker's code cannot understand."""


def postpone_incompatible(task: Task, problem: object) -> Snooze:
    """Return the verdict that leaves `task` for a worker that understands it, and log `problem`.

    `problem` must not depend on an encrypted value.
    The namespace's ``max_snoozes`` limits how often the task is postponed without using an attempt.
    """
    reason = f"{INCOMPATIBLE_PREFIX}{problem}"

    # The snooze grows with the time for which the task has been due, which amounts to a backoff.
    due_at = max(task.deliver_at, task.created_at)
    waited_s = (datetime.now(UTC) - due_at).total_seconds()
    delay_s = min(max(waited_s * _SNOOZE_SHARE, _MIN_SNOOZE_S), _MAX_SNOOZE_S)

    log.warning("task_incompatible namespace=%s task=%s: %s", task.namespace, task.id, reason)
    return Incompatible(delay=delay_s, reason=PublicText(reason))


def report_unserved(client: Client, prefix: str, served: Collection[str]) -> None:
    """Log each namespace under `prefix` that has waiting tasks or an active schedule, but no consumer.

    Args:
        client: The client that reads the namespaces, which requires the ``read`` role.
        prefix: The common prefix of the application's namespaces.
        served: The namespaces of the calling worker, which may not have connected yet.
    """
    for namespace in client.namespaces.list(page_size=1_000):
        name = namespace.name
        if not name.startswith(prefix) or name in served or is_pattern(name):
            continue

        waiting_count = namespace.tasks.get("scheduled", 0)
        schedules = list(islice(client.schedules.list(name), _MAX_COUNTED_SCHEDULES))
        active_count = sum(1 for schedule in schedules if schedule.next_times)
        if not waiting_count and not active_count:
            continue
        if client.namespaces.consumers(name):
            continue

        # After a full page, the namespace may have more schedules than were counted.
        more_mark = "+" if len(schedules) == _MAX_COUNTED_SCHEDULES else ""
        log.warning(
            "namespace_not_served namespace=%s waiting_tasks=%d schedules=%d%s: no worker is connected; "
            "start one that serves this name, or delete the namespace",
            name,
            waiting_count,
            active_count,
            more_mark,
        )


@contextmanager
def watch_unserved(client: Client, prefix: str, served: Collection[str]) -> Iterator[None]:
    """Call `report_unserved` in a thread at growing intervals while the context is open."""
    # There is nothing to report in two cases. Without a prefix, z4 cannot determine which namespaces belong
    # to the application. A worker that subscribes to the pattern `prefix*` serves every one of them.
    if not prefix or f"{prefix}*" in served:
        yield
        return

    stopped = threading.Event()

    def watch() -> None:
        interval_s = _FIRST_REPORT_INTERVAL_S
        while not stopped.wait(interval_s):
            try:
                report_unserved(client, prefix, served)
            except AccessDenied as error:
                log.info("namespaces_not_checked prefix=%s: %s", prefix, error)
                return
            except Z4Error as error:
                log.debug("namespaces_not_checked prefix=%s: %s", prefix, error)
            interval_s = min(4 * interval_s, _MAX_REPORT_INTERVAL_S)

    threading.Thread(target=watch, name="z4 unserved namespaces", daemon=True).start()
    try:
        yield
    finally:
        stopped.set()
