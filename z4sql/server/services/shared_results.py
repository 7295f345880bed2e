"""Shares expensive results among the users of the same namespaces, so that many pages cost as much as one."""

import asyncio
import time
from collections.abc import Callable, Coroutine
from functools import lru_cache
from typing import Any, Final

import structlog
from grpc import StatusCode

from raftcore import await_shared
from z4sql.access.users import Grant
from z4sql.server.rpc.errors import CallError

_MAX_GRANTS: Final = 64
_REFRESH_FACTOR: Final = 20
"""The interval between two runs of a `QueryResult`, as a multiple of the shorter of the last two.

One slow run, such as the first after a start, therefore does not freeze the result.
"""
_EARLY_REFRESH_FACTOR: Final = 4
_MAX_REFRESH_S: Final = 60.0

_log = structlog.get_logger()

type _Compute[T] = Callable[[], Coroutine[Any, Any, T]]


def create_for_each_grant[T](create: Callable[[], T]) -> Callable[[Grant], T]:
    """Return a function that returns the same object for all grants with the same namespaces."""
    cached = lru_cache(_MAX_GRANTS)(lambda _patterns: create())
    return lambda grant: cached(frozenset(grant.patterns))


class SharedResult[T]:
    """The result of a computation that concurrent callers share. It continues if they disconnect."""

    def __init__(self) -> None:
        self._task: asyncio.Task[T] | None = None
        self.started_s = 0.0
        self.valid_until_s = 0.0
        """The `time.monotonic` time until which the result is reused. The computation may set it."""

    async def get(self, compute: _Compute[T], since_s: float = 0.0) -> T:
        """Return the result. A finished one is reused only if its computation began at `since_s` or later."""
        now_s = time.monotonic()
        task = self._task
        if task is None or (task.done() and (now_s >= self.valid_until_s or self.started_s < since_s)):
            self.started_s = now_s
            self.valid_until_s = 0.0
            task = self._task = asyncio.create_task(compute())
            # Keep asyncio from logging an error whose callers have left.
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return await await_shared(task)


class QueryResult[T]:
    """The result of SQL queries, which run in the background, and less often if they are slow.

    Attributes:
        value: The latest result, or None if there is no recent one.
        problem: Why the latest run has failed. It is empty if the SQL process was only starting.
    """

    def __init__(self) -> None:
        self.value: T | None = None
        self.problem = ""
        self._task: asyncio.Task[None] | None = None
        self._sizes = (0, 0)
        self._last_run_s = 0.0
        self._refresh_at_s = 0.0
        self._early_refresh_at_s = 0.0

    async def refresh(
        self, compute: _Compute[T], sizes: tuple[int, int], wait_s: float, *, is_early: bool = False
    ) -> bool:
        """Run the queries if that is due, wait for at most `wait_s`, and return True if `value` is current.

        The queries are due sooner if `is_early` is set, or if one of the `sizes` of the data has doubled.
        """
        if self._task is None:
            now_s = time.monotonic()
            if now_s - self._refresh_at_s > _MAX_REFRESH_S:
                self.value = None  # There was no recent request. Old counts would appear current.

            is_early = is_early or self._is_outgrown(sizes)
            if now_s >= (self._early_refresh_at_s if is_early else self._refresh_at_s):
                self._task = asyncio.create_task(self._run(compute, sizes))

        if self._task is not None:
            await asyncio.wait((self._task,), timeout=wait_s)
        return self.value is not None and not self.problem and not self._is_outgrown(sizes)

    def _is_outgrown(self, sizes: tuple[int, int]) -> bool:
        return any(now > 2 * then for now, then in zip(sizes, self._sizes, strict=True))

    async def _run(self, compute: _Compute[T], sizes: tuple[int, int]) -> None:
        started_s = time.monotonic()
        try:
            self.value = await compute()
            self._sizes = sizes
            self.problem = ""
        except CallError as problem:
            if problem.retry_ms:
                self.problem = ""
            elif problem.code is StatusCode.UNAVAILABLE:
                self.problem = problem.message
            else:
                # The original message is long and refers to a statement that the user did not write.
                self.problem = "the SQL query failed; see this peer's log for details"
            _log.info("diagnostic_query_failed", reason=problem.message)
        finally:
            elapsed_s = time.monotonic() - started_s
            early_interval_s = _EARLY_REFRESH_FACTOR * elapsed_s
            interval_s = max(_REFRESH_FACTOR * min(elapsed_s, self._last_run_s), early_interval_s)

            self._task = None
            self._last_run_s = elapsed_s
            self._early_refresh_at_s = started_s + min(early_interval_s, _MAX_REFRESH_S)
            self._refresh_at_s = started_s + min(interval_s, _MAX_REFRESH_S)
