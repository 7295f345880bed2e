"""Finds the tasks that a request selects in the indexes, for ListTasks, ChangeTasks and CancelBatch."""

import asyncio
from collections.abc import Collection, Set
from math import isqrt
from typing import Final

from raftcore import JobGuard
from z4sql.fairness.bulk_turns import BulkTurns
from z4sql.server.rpc.methods import require_open
from z4sql.server.services.context import ServiceContext
from z4sql.tasks.formats.record import State
from z4sql.tasks.reading.dead_tasks import DeadTasks
from z4sql.tasks.reading.reader import Candidates

_MIN_TASKS: Final = 1_000
"""The size of a namespace below which a scan is cheaper than a lookup."""
_MAX_CANDIDATES: Final = 20_000
"""The number of candidates above which a call scans instead, because each page repeats the lookup."""
_FEW_CANDIDATES: Final = 2_000
"""The number of candidates up to which a listing always uses the index."""
_LISTING_FACTOR: Final = 128
"""Listing N candidates, with a lookup for each page, costs about as much as scanning N * N / 128 tasks."""
_CHECK_WAIT_S: Final = 0.25
"""How long the call that starts a check of the summaries waits for it. Calls scan until it has finished."""


class TaskSearch:
    """Runs lookups in a thread, one at a time, so that many calls cannot starve the event loop."""

    def __init__(self, context: ServiceContext) -> None:
        self._state = context.state
        self._turns = BulkTurns()
        self._check_turns = BulkTurns()
        self._check_guard = JobGuard("summary check")
        self._summary_checks: dict[str, asyncio.Task[bool]] = {}
        """Whether all dead tasks of a large namespace have summaries. Each task that dies later gets one."""

    async def find_values(
        self, namespace: str, values: Collection[str], *, is_listing: bool = False
    ) -> Candidates | None:
        """Return a superset of the tasks that have all these values, or None if the caller must scan.

        Args:
            is_listing: Whether the caller repeats the lookup for each page of the tasks.

        Raises:
            InvalidTask: If the namespace is invalid.
        """
        if not values:
            return None
        size = self._count_tasks(namespace)
        if size < _MIN_TASKS:
            return None

        limit = _MAX_CANDIDATES
        if is_listing:
            # With more candidates than this, listing them costs more than scanning the namespace.
            break_even = isqrt(size * _LISTING_FACTOR)
            limit = min(limit, max(_FEW_CANDIDATES, break_even))

        async with self._turns.take(namespace):
            lookup = require_open(self._state.reader()).search_values(namespace, values)
            if lookup is None:
                return None
            task_keys = await asyncio.to_thread(lookup.find_keys, limit)

        if task_keys is None:
            return None
        return Candidates(lookup.snapshot, task_keys)

    async def find_dead(self, namespace: str, states: Set[State]) -> DeadTasks | None:
        """Return the dead tasks if ``states`` selects only those, or None if the caller must scan.

        Raises:
            InvalidTask: If the namespace is invalid.
        """
        if states != {State.DEAD} or self._count_tasks(namespace) < _MIN_TASKS:
            return None

        check = self._summary_checks.get(namespace)
        if check is None:
            self._discard_obsolete_checks()
            # The check can take longer than a call's timeout, so it must outlive the call.
            check = asyncio.create_task(self._check_summaries(namespace))
            self._summary_checks[namespace] = check
            await asyncio.wait([check], timeout=_CHECK_WAIT_S)

        has_all_summaries = check.done() and check.result()
        if not has_all_summaries:
            return None
        return require_open(self._state.reader()).dead_tasks()

    def _discard_obsolete_checks(self) -> None:
        """Discard the results for namespaces without tasks, which include the deleted namespaces.

        Calling this before each new check keeps the results from accumulating.
        """
        for namespace, check in list(self._summary_checks.items()):
            if check.done() and not self._count_tasks(namespace):
                del self._summary_checks[namespace]

    async def _check_summaries(self, namespace: str) -> bool:
        """Return True if each dead task has a summary. If that is unknown, the next call checks again."""
        async with self._check_turns.take(namespace):
            with self._check_guard:
                reader = self._state.reader()
                dead = reader.dead_tasks() if reader else None
                if dead:
                    return await asyncio.to_thread(dead.prepare_check(namespace))

        # The dead tasks are unavailable, or the guard has caught an error.
        del self._summary_checks[namespace]
        return False

    def _count_tasks(self, namespace: str) -> int:
        return sum(require_open(self._state.reader()).counts(namespace).values())
