"""The interface through which the front end runs queries, and the threads that compile long statements."""

import asyncio
from collections.abc import Callable, Set
from enum import Enum, auto
from typing import Any, Final, Protocol

import pyarrow as pa
from sqlglot import exp

from z4sql.mysql.cancellation import ThreadWork
from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import TimedOut
from z4sql.mysql.result import ResultSet
from z4sql.mysql.values.types import ResultColumn, TableDefinition

MAX_SHORT_CHARACTERS: Final = 2 << 10
"""The maximum length, in characters, of a statement that compiles in a few milliseconds.

Such a statement is compiled on the event loop. Longer statements are compiled in a thread.
"""


SystemRows = Callable[[TableDefinition], pa.Table]
"""A callback that returns the rows of a system table, such as a table in information_schema."""


class CacheMiss(Enum):
    """The reason why the statement cache cannot serve a query, whose text must then be parsed."""

    NOT_COMPILED = auto()
    """No query was compiled for these session settings and the literals that are not parameters."""
    NOT_REUSABLE = auto()
    """The compiled query cannot be planned or run with the current values and data."""


class QueryRunner(Protocol):
    """The application's service that plans and executes parsed queries. Each method may raise `SqlError`."""

    async def run(
        self, query: exp.Expression, text: str, context: StatementContext, rows: SystemRows, /, *, cache: bool
    ) -> ResultSet:
        """Start a query. ``cache`` is True if ``text`` fully determines ``query``."""

    def find_cached(self, text: str, modes: Set[str]) -> object | None:
        """Return a value for `run_cached` if a query like ``text`` is cached, or None otherwise."""

    async def run_cached(self, shape: Any, context: StatementContext) -> ResultSet | CacheMiss:
        """Start a cached query, or return why its text must be parsed after all."""

    async def describe(
        self, query: exp.Expression, text: str, context: StatementContext
    ) -> tuple[ResultColumn, ...]:
        """Return a query's result columns without running it."""

    async def explain(
        self, query: exp.Expression, text: str, context: StatementContext, analyze: bool
    ) -> list[tuple[str, str]]:
        """Return the plan of a query as (step, detail) rows. If ``analyze`` is true, also run the query."""


async def run_in_thread[**P, T](
    timed: HasDeadline, work: Callable[P, T], *arguments: P.args, **named: P.kwargs
) -> T:
    """Run ``work`` in a thread and return its result.

    The thread cannot be interrupted. After a timeout, it keeps running and its result is discarded.

    Raises:
        TimedOut: If the deadline of ``timed`` passes first.
    """
    thread_work = ThreadWork()

    def run() -> T:
        with thread_work:
            return work(*arguments, **named)

    try:
        async with asyncio.timeout(timed.remaining_s):
            return await asyncio.to_thread(run)
    except TimeoutError:
        raise TimedOut from None
    finally:
        thread_work.cancel()


class HasDeadline(Protocol):
    """An object with a deadline. ``remaining_s`` is the seconds left, or None if there is no deadline."""

    @property
    def remaining_s(self) -> float | None: ...


async def run_off_loop_if_long[**P, T](
    text: str, timed: HasDeadline, work: Callable[P, T], *arguments: P.args, **named: P.kwargs
) -> T:
    """Call ``work``, using a thread if the statement ``text`` is long enough to block the event loop.

    Raises:
        TimedOut: If the deadline of ``timed`` passes while waiting for the thread.
    """
    if len(text) <= MAX_SHORT_CHARACTERS:
        return work(*arguments, **named)
    return await run_in_thread(timed, work, *arguments, **named)
