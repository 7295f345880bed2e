"""Who may run a query now: so many at once, and no user takes all turns from the others."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from z4sql.sql.catalog.z4_tables import DATABASE
from z4sql.sql.context import ResourceLimits, StatementContext
from z4sql.sql.errors import Interrupted, LimitExceeded, SqlError, TimedOut, mysql_error
from z4sql.sql.scan.requests import TimeRange
from z4sql.sql.types import TableDefinition


@dataclass(slots=True)
class _User:
    """``present``: queries that run or wait; ``turns``: those that a user may have at once."""

    turns: asyncio.Semaphore
    present: int = 0
    waiting: int = 0


class Admission:
    """``running_max`` queries run at once, ``waiting_max`` more wait. Lives on one event loop.

    A quarter of both is out of the reach of any one user: results that nobody reads keep their turn.
    """

    def __init__(self, running_max: int, waiting_max: int) -> None:
        self._running_max = running_max
        self._waiting_max = waiting_max
        self._turns = asyncio.Semaphore(running_max)
        self._waiting = 0
        self._users: dict[str, _User] = {}

    async def take(self, user: str, remaining_s: float | None) -> None:
        """Wait for a turn, which is to be given back by `release`.

        :raises SqlError: too many wait (1040); :raises TimedOut: none came in time
        """
        share = self._users.setdefault(user, _User(asyncio.Semaphore(_share(self._running_max))))
        share.present += 1
        try:
            await self._acquire(share.turns, share, remaining_s)
            try:
                await self._acquire(self._turns, share, remaining_s)
            except BaseException:
                share.turns.release()
                raise
        except BaseException:
            self._leave(user, share)
            raise

    def release(self, user: str) -> None:
        """Give a turn back."""
        share = self._users[user]
        self._turns.release()
        share.turns.release()
        self._leave(user, share)

    def _leave(self, user: str, share: _User) -> None:
        share.present -= 1
        if not share.present:
            del self._users[user]

    async def _acquire(self, turns: asyncio.Semaphore, share: _User, remaining_s: float | None) -> None:
        if not turns.locked():
            await turns.acquire()
            return
        if self._waiting >= self._waiting_max or share.waiting >= _share(self._waiting_max):
            raise mysql_error(1040, f"queries: {self._waiting} wait; try again")
        self._waiting += 1
        share.waiting += 1
        try:
            await asyncio.wait_for(turns.acquire(), remaining_s)
        except TimeoutError:
            raise TimedOut from None
        finally:
            self._waiting -= 1
            share.waiting -= 1


def _share(of: int) -> int:
    return of - of // 4


_NAMESPACES: Final = {
    "namespaces": "name",
    "lanes": "namespace",
    "schedules": "namespace",
    "consumers": "namespace",
    "leases": "namespace",
}
"""By table, the column that holds the namespace of a row."""
_EVERYBODYS: Final = frozenset({"members"})


def require_granted(ranges: Iterable[TimeRange], context: StatementContext) -> None:
    """:raises SqlError: (1142) a range lies in a namespace that is not granted to the user."""
    if context.grant.everything:
        return
    for one in ranges:
        if not context.grant.allows(one.namespace):
            raise mysql_error(1142, context.user, context.host, one.namespace)


def granted_rows(table: TableDefinition, rows: pa.Table, context: StatementContext) -> pa.Table:
    """The rows of a small table that are about granted namespaces.

    Of a table of which that is not known nothing is shown: `_NAMESPACES` or `_EVERYBODYS` has to name it.

    Raises:
        SqlError: 1142 for `metrics`, which follows the same rule as the ``/metrics`` endpoint.
    """
    if context.grant.everything or table.database != DATABASE or table.name in _EVERYBODYS:
        return rows
    if table.name == "metrics":
        raise SqlError(
            f"SELECT command denied to user '{context.user}'@'{context.host}' for table 'metrics': "
            "it requires the role 'read' in all namespaces",
            code=1142,
            state="42000",
        )
    if table.name not in _NAMESPACES:
        return rows.slice(0, 0)
    namespaces = rows.column(_NAMESPACES[table.name]).to_pylist()
    granted = [not namespace or context.grant.allows(namespace) for namespace in namespaces]
    return rows.filter(pc.equal(pa.array(granted, pa.bool_()), True))


class QueryLimits:
    """Shared by all scans of one query; `check` is called from the thread that scans."""

    def __init__(self, limits: ResourceLimits | None = None) -> None:
        limits = limits or ResourceLimits()
        self._rows_max = limits.scanned_rows_max
        self._deadline_s = (
            time.monotonic() + limits.execution_time_ms / 1000 if limits.execution_time_ms else 0
        )
        self._stopped: SqlError | None = None
        self.scanned_rows = 0

    def stop(self, reason: SqlError | None = None) -> None:
        """End the scans at their next batch. May be called from any thread; the first reason stays."""
        if self._stopped is None:
            self._stopped = reason or Interrupted()

    @property
    def stopped(self) -> SqlError | None:
        return self._stopped

    @property
    def remaining_s(self) -> float | None:
        """Until the deadline; None without one."""
        return max(self._deadline_s - time.monotonic(), 0.0) if self._deadline_s else None

    def extend(self, seconds: float) -> None:
        """Put off the deadline by time that the client took."""
        if self._deadline_s:
            self._deadline_s += seconds

    def check(self, rows: int) -> None:
        """Count rows read. :raises SqlError: `Interrupted`, `TimedOut` or `LimitExceeded`."""
        self.scanned_rows += rows
        if self._stopped is not None:
            raise self._stopped
        if self._deadline_s and time.monotonic() > self._deadline_s:
            self.stop(TimedOut())
            raise TimedOut
        if self._rows_max and self.scanned_rows > self._rows_max:
            problem = LimitExceeded(
                f"The SELECT examined more than {self._rows_max} rows; narrow the range of deliver_at, "
                "or raise the limit (z4_scanned_rows_max)"
            )
            self.stop(problem)
            raise problem


class QueryActivity:
    """Tells for how long no query has run."""

    def __init__(self) -> None:
        self._running: set[object] = set()
        self._ended_s = 0.0

    @contextmanager
    def query(self) -> Iterator[None]:
        """A query runs inside."""
        one = object()
        self._running.add(one)
        try:
            yield
        finally:
            self._ended_s = time.monotonic()
            self._running.discard(one)

    @property
    def idle_s(self) -> float:
        return 0.0 if self._running else time.monotonic() - self._ended_s
