"""Runs a query: plan, lower, then scan and execute in a thread (`QueryRun`)."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import dataclass, field
from itertools import chain
from typing import Final, ParamSpec, Protocol, TypeVar

import pyarrow as pa
import pyarrow.compute as pc
import structlog
from sqlglot import exp

from raftcore.core.errors import RaftError, require
from z4sql.sql.admission import Admission, QueryLimits, granted_rows, require_granted
from z4sql.sql.binder.bind import bind
from z4sql.sql.catalog.z4_tables import DATABASE, LANES, SCHEDULES, VIEWS
from z4sql.sql.context import Catalog, Consistency, StatementContext
from z4sql.sql.engine.engine import Engine, RunningQuery
from z4sql.sql.engine.memory import stopping
from z4sql.sql.engine.warnings import Warnings, collecting
from z4sql.sql.errors import (
    Interrupted,
    LimitExceeded,
    NoDatabase,
    SqlError,
    TimedOut,
    UnknownColumn,
    UnknownDatabase,
    UnknownTable,
    Unsupported,
    mysql_error,
)
from z4sql.sql.lowering.statement import Lowered, lower
from z4sql.sql.planner.enclosure import FIRST, LAST, PERIOD
from z4sql.sql.planner.fold import NO_ENGINE, Constant, EngineNeeded, Period, constant_of
from z4sql.sql.planner.plan import Fact, Plan, Shortcut, explained
from z4sql.sql.result import BriefResult, ResultSet, batch_of, size_bytes
from z4sql.sql.scan.builder import SegmentBuilder
from z4sql.sql.scan.column_cache import CachedSource, CopyView, Dependencies
from z4sql.sql.scan.nearest import NearestSource
from z4sql.sql.scan.requests import ScanRequest, TableSource
from z4sql.sql.scan.store_scan import (
    EventSource,
    TaskSource,
    lanes_table,
    namespaces_table,
    schedules_table,
    table_of_rows,
)
from z4sql.sql.statement_cache import (
    BRIEF_ROWS,
    CompiledQuery,
    KnownText,
    PlannedRun,
    RunnableQuery,
    StatementCache,
    unsorted,
)
from z4sql.sql.temporal import fixed_offset_us, from_utc_us
from z4sql.sql.types import ColumnDefinition, Kind, ResultColumn, SqlType, TableDefinition

_STALE_TIMEOUT_S: Final = 10.0
_ASK_TIMEOUT_S: Final = 5.0
_DEPENDENCIES_MAX: Final = 16
_BRIEF_BYTES: Final = 64 << 20
"""More than `BRIEF_ROWS` rows can have."""
_SHORT: Final = 2 << 10
"""Characters of a statement that is planned and lowered in a few milliseconds."""

_P = ParamSpec("_P")
_T = TypeVar("_T")


SystemRows = Callable[[TableDefinition], pa.Table]
"""Rows of a table that is not in the store (information_schema and its like)."""


class Copy(Protocol):
    """Where queries read: a `FollowerCopy`, or a stand-in that reads a store directly."""

    def acquire(self) -> AbstractContextManager[CopyView]: ...

    async def wait_for(self, index: int, timeout_s: float) -> None: ...

    async def read_index(self, timeout_s: float) -> int: ...

    async def ask(self, table: str, timeout_s: float) -> list[dict[str, object]]: ...


@dataclass(slots=True, frozen=True)
class QuerySettings:
    """``running_max`` queries run at once, each in a thread; ``waiting_max`` more wait for their turn."""

    running_max: int = 8
    waiting_max: int = 64


@dataclass(slots=True, frozen=True)
class _Request:
    """One query on its way: what was compiled, what it reads this time, and what it may use."""

    compiled: CompiledQuery
    planned: PlannedRun
    context: StatementContext
    limits: QueryLimits
    system_rows: SystemRows | None = None
    live_rows: Mapping[str, list[dict[str, object]]] = field(default_factory=dict)
    """Rows of the tables that live outside the store, by table."""


class QueryService:
    """Answers parsed SELECTs. Lives on one event loop."""

    def __init__(
        self, copy: Copy, engine: Engine, catalog: Catalog, settings: QuerySettings | None = None
    ) -> None:
        self._copy = copy
        self._engine = engine
        self._catalog = catalog
        self._settings = settings or QuerySettings()
        self._threads = ThreadPoolExecutor(self._settings.running_max, thread_name_prefix="query")
        self._turns = Admission(self._settings.running_max, self._settings.waiting_max)
        self._statements = StatementCache()
        self._builder = SegmentBuilder(copy.acquire, engine.members)

    def start_building(self) -> None:
        """From now on read ahead while no query runs, until `close`.

        All threads are there from the beginning: later there may be no memory for them.
        """
        together = threading.Barrier(self._settings.running_max + 1)
        for _ in range(self._settings.running_max):
            self._threads.submit(together.wait)
        together.wait()
        self._builder.start()

    async def run(
        self,
        query: exp.Expression,
        text: str,
        context: StatementContext,
        system_rows: SystemRows | None = None,
        *,
        keep: bool = False,
    ) -> ResultSet:
        """Start the query, which was parsed from ``text``; returns with its first batch.

        ``keep``: ``text`` says all that ``query`` is, so that `run_again` may answer it from now on.

        :raises SqlError: anything that is known before the first row.
        """
        run, compiled = await self._begun(query, text, context, system_rows)
        if keep and all(table.database == DATABASE for table in compiled.tables):
            self._statements.keep(text, compiled, context)
        return _result_of(run)

    def known(self, text: str, modes: Set[str]) -> KnownText | None:
        """Whether a query was run whose text differs in the values of literals only."""
        return self._statements.find(text, modes)

    def run_at_once(self, known: KnownText, context: StatementContext) -> BriefResult | None:
        """As `run_again`, of a query that picks columns of few rows, and only if nothing is to be waited for.

        None where it takes more than that, if only to tell of an error. What ``context`` says beside the
        user's rights, the session's limits, and `z4sql.sql.statement_cache` is not asked for.
        """
        limits = context.limits
        if limits.select_limit is not None or context.consistency is not Consistency.LOCAL:
            return None
        if 0 < limits.scanned_rows_max < BRIEF_ROWS or 0 < limits.result_bytes_max < _BRIEF_BYTES:
            return None
        compiled = self._statements.compiled(known, context)
        planned = None if compiled is None or not compiled.is_brief else compiled.plan(known.values, context)
        if compiled is None or planned is None or not planned.keyed:
            return None
        plan, grant = planned.plan, context.grant
        query = compiled.runnable(plan, context)
        if query is None or query.picked is None or not query.picked.reads_few:
            return None
        if not grant.everything and not all(grant.allows(one.namespace) for one in plan.ranges):
            return None
        try:
            with self._copy.acquire() as view:
                if plan.sorted_by_id and _any_moved(TaskSource(view.store), plan):
                    return None
                cells = query.picked.cells(view.store, plan.ranges)
        except (RaftError, SqlError):
            return None
        return None if cells is None else BriefResult(query.lowered.columns, cells)

    async def run_again(self, known: KnownText, context: StatementContext) -> ResultSet | None:
        """As `run`, of a text that is `known`; None where it has to be parsed and compiled by itself.

        :raises SqlError: as `run`
        """
        if context.limits.select_limit is not None:
            return None
        compiled = self._statements.compiled(known, context)
        planned = None if compiled is None else compiled.plan(known.values, context)
        if compiled is None or planned is None:
            return None
        require_granted(planned.plan.ranges, context)
        live_rows = await self._ask(planned.plan)
        request = _Request(compiled, planned, context, QueryLimits(context.limits), live_rows=live_rows)
        run = await self._admitted(request)
        return None if run is None else _result_of(run)

    async def is_current(self, dependencies: Dependencies, context: StatementContext) -> bool:
        """Whether an answer with these dependencies is what the query would give that user now.

        :raises SqlError: the user may not see it, or nobody knows how fresh it is.
        """
        require_granted(dependencies.ranges, context)
        await self._catch_up(context, QueryLimits(context.limits))
        return dependencies.unchanged

    async def _begun(
        self,
        query: exp.Expression,
        text: str,
        context: StatementContext,
        system_rows: SystemRows | None = None,
    ) -> tuple[QueryRun, CompiledQuery]:
        limits = QueryLimits(context.limits)
        query = _limited(await unhurried(text, limits, query.copy), context.limits.select_limit)
        compiled = await self._compiled(query, text, context, limits)
        planned = compiled.first
        require_granted(planned.plan.ranges, context)
        if len(text) > _SHORT:
            await _beside(limits, compiled.runnable, planned.plan, context)
        live_rows = await self._ask(planned.plan)
        request = _Request(compiled, planned, context, limits, system_rows, live_rows)
        run = await self._admitted(request)
        assert run is not None, "what was just compiled can be run"
        return run, compiled

    async def _admitted(self, request: _Request) -> QueryRun | None:
        """The query started when its turn has come; None where it has to be compiled anew."""
        context, limits = request.context, request.limits
        with ExitStack() as held:
            held.enter_context(self._builder.turn.query())
            await self._turns.take(context.user, limits.remaining_s)
            held.callback(self._turns.release, context.user)
            view = None
            if request.planned.plan.stored:
                await self._catch_up(context, limits)
                view = held.enter_context(self._copy.acquire())
            run = self._prepared(request, view, held)
            if run is None:
                return None
            run.held = held.pop_all()
        return await self._started(run)

    async def _started(self, run: QueryRun) -> QueryRun:
        run.start(self._threads)
        try:
            await run.first()
        except BaseException:
            await run.aclose()
            raise
        return run

    async def describe(
        self, query: exp.Expression, text: str, context: StatementContext
    ) -> tuple[ResultColumn, ...]:
        """The columns that a query would give; its parameters need not be bound."""
        limits = QueryLimits(context.limits)
        bound = bind(await unhurried(text, limits, query.copy), self._catalog, context.database)
        return (await unhurried(text, limits, lower, bound, context)).columns

    async def explain(
        self, query: exp.Expression, text: str, context: StatementContext, analyze: bool
    ) -> list[tuple[str, str]]:
        """How a query would be read, one line for each range; with ``analyze`` it is run, and counted."""
        limits = QueryLimits(context.limits)
        copied = await unhurried(text, limits, query.copy)
        planned = (await self._compiled(copied, text, context, limits)).first.plan
        require_granted(planned.ranges, context)
        steps = explained(planned, context)
        if analyze:
            started_s = time.perf_counter()
            run, _ = await self._begun(query, text, context)
            rows = 0
            async for batch in run:
                rows += batch.num_rows
            took_ms = (time.perf_counter() - started_s) * 1000
            if planned.references:
                steps.append(("scanned", f"{run.scanned_rows} rows"))
            steps.append(("result", f"{rows} rows in {took_ms:.1f} ms"))
        return steps

    def close(self) -> None:
        """Let go of the threads; queries that run end by themselves."""
        self._builder.stop()
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def _compiled(
        self, query: exp.Expression, text: str, context: StatementContext, limits: QueryLimits
    ) -> CompiledQuery:
        """The query planned; what takes long beside the event loop, which has others to serve."""
        if len(text) <= _SHORT:
            with suppress(EngineNeeded):
                return CompiledQuery(query, text, self._catalog, context, NO_ENGINE)
        evaluation = Evaluation(self._engine, limits)
        await self._turns.take(context.user, limits.remaining_s)
        try:
            return await _beside(limits, CompiledQuery, query, text, self._catalog, context, evaluation)
        except TimedOut as error:
            evaluation.stop(error)
            raise
        except asyncio.CancelledError:
            evaluation.stop(Interrupted())
            raise
        finally:
            self._turns.release(context.user)

    async def _ask(self, planned: Plan) -> dict[str, list[dict[str, object]]]:
        """What only the peer knows, for the tables that the query names."""
        return {table: await self._copy.ask(table, _ASK_TIMEOUT_S) for table in sorted(planned.live)}

    async def _catch_up(self, context: StatementContext, limits: QueryLimits) -> None:
        """Make the copy as fresh as the session asks."""
        if context.consistency is not Consistency.LINEARIZABLE:
            return
        remaining_s = limits.remaining_s
        timeout_s = _STALE_TIMEOUT_S if remaining_s is None else min(remaining_s, _STALE_TIMEOUT_S)
        await self._copy.wait_for(await self._copy.read_index(timeout_s), timeout_s)

    def _prepared(self, request: _Request, view: CopyView | None, held: ExitStack) -> QueryRun | None:
        """No await between the relations: all of them see the store at one applied index.

        ``view`` is None where no table is in the store: such queries are answered while there is none.
        """
        context, limits, planned = request.context, request.limits, request.planned.plan
        if view is None:
            query = request.compiled.runnable(planned, context)
            if query is None:
                return None
            lowered = query.lowered
            if lowered.row is not None:
                batch = batch_of(lowered.columns, [lowered.row])
                return QueryRun(lowered.columns, limits, context, lambda: iter([batch]), brief=True)
            rows = {name: _system_table(use.table, request) for name, use in lowered.sources.items()}
            running = self._engine.run(lowered.sql, rows)
            return QueryRun(lowered.columns, limits, context, running.batches, running=running)
        source = TaskSource(view.store, limits)
        if planned.sorted_by_id and _any_moved(source, planned):
            planned = unsorted(planned)
        query = request.compiled.runnable(planned, context)
        if query is None:
            return None
        lowered = query.lowered
        # Where a zone changes, the least wall clock reading is not that of the first instant.
        if planned.shortcut is not None and fixed_offset_us(context.time_zone) is not None:
            cached = self._cached(view, limits)
            batch = _from_keys(planned, planned.shortcut, cached, lowered, context)
            run = QueryRun(lowered.columns, limits, context, lambda: iter([batch()]))
        elif query.picked is not None:
            picked = query.picked.over(*planned.references.values())
            if picked is None:
                return None
            # Without needles what is picked is read as fast from the store.
            through_cache = picked.needles and CachedSource.serves(picked.request)
            read = self._cached(view, limits) if through_cache else source
            run = QueryRun(
                lowered.columns, limits, context, lambda: picked.batches(read), brief=picked.is_brief
            )
        else:
            run = self._engine_run(request, planned, query, view, held)
        if request.planned.keyed and request.compiled.keeps:
            run.dependencies = _dependencies(planned, lowered, view)
        return run

    def _engine_run(
        self,
        request: _Request,
        planned: Plan,
        query: RunnableQuery,
        view: CopyView,
        held: ExitStack,
    ) -> QueryRun:
        context, limits = request.context, request.limits
        source = TaskSource(view.store, limits)
        scans, cached = query.scans_of(planned), self._cached(view, limits)
        failures: list[SqlError] = []
        relations: dict[str, object] = {}
        for name, use in query.lowered.sources.items():
            reads: TableSource = source
            if use.table.database == DATABASE and use.table.name in VIEWS:
                scan = ScanRequest((), use.columns or ("namespace",))
                names = planned.views.get(name)
                reads = NearestSource(VIEWS[use.table.name], view, limits, context, names)
            elif name not in scans:
                relations[name] = granted_rows(use.table, _whole_table(use.table, view, request), context)
                continue
            else:
                scan = scans[name]
                if use.table.name != "tasks":
                    reads = EventSource(source)
                elif cached.serves(scan):
                    reads = cached
            relation = relations[name] = ScannedRelation(reads, scan, failures.append)
            held.callback(relation.close)
        running = self._engine.run(query.sql, relations)
        columns = query.lowered.columns
        return QueryRun(columns, limits, context, running.batches, running=running, failures=failures)

    def _cached(self, view: CopyView, limits: QueryLimits) -> CachedSource:
        return CachedSource(view.store, limits, view.segments, self._engine.members)


def _dependencies(planned: Plan, lowered: Lowered, view: CopyView) -> Dependencies | None:
    """Of a query whose text and settings tell all that it depends on, besides its tasks."""
    tables = [use.table for use in lowered.sources.values()]
    if not lowered.steady or not all(table.bounded for table in tables):
        return None
    ranges = planned.ranges
    return (
        Dependencies(ranges, view.segments, view.segments.changes)
        if 0 < len(ranges) <= _DEPENDENCIES_MAX
        else None
    )


def _result_of(run: QueryRun) -> ResultSet:
    return ResultSet(run.columns, run, run.warnings, lambda: run.scanned_rows, run.dependencies)


async def _beside(timed: Timed, work: Callable[_P, _T], *arguments: _P.args, **named: _P.kwargs) -> _T:
    """``work`` in a thread. It cannot be stopped there: whoever waits is let go, and its outcome lost.

    :raises TimedOut: at the deadline.
    """
    try:
        return await asyncio.wait_for(asyncio.to_thread(work, *arguments, **named), timed.remaining_s)
    except TimeoutError:
        raise TimedOut from None


class Timed(Protocol):
    @property
    def remaining_s(self) -> float | None: ...


async def unhurried(
    text: str, timed: Timed, work: Callable[_P, _T], *arguments: _P.args, **named: _P.kwargs
) -> _T:
    """``work`` on a statement: of a long one beside the event loop, which has others to serve.

    :raises TimedOut: at the end of the statement's time
    """
    if len(text) <= _SHORT:
        return work(*arguments, **named)
    return await _beside(timed, work, *arguments, **named)


def _limited(query: exp.Expression, select_limit: int | None) -> exp.Expression:
    """``query`` with sql_select_limit. MySQL manual: it applies to SELECTs without a LIMIT of their own."""
    if select_limit is not None and isinstance(query, exp.Query) and query.args.get("limit") is None:
        return query.limit(select_limit, copy=False)
    return query


def _whole_table(table: TableDefinition, view: CopyView, request: _Request) -> pa.Table:
    if table.bounded:
        raise SqlError(f"'{table.name}' was not planned")
    if table.database == "z4":
        told = request.live_rows.get(table.name)
        if table.name == LANES.name:
            return lanes_table(table, view.store)
        if table.name == SCHEDULES.name:
            return schedules_table(table, view.store)
        return namespaces_table(table, view.store) if told is None else table_of_rows(table, told)
    return _system_table(table, request)


def _system_table(table: TableDefinition, request: _Request) -> pa.Table:
    if request.system_rows is None:
        raise SqlError(f"Table '{table.database}.{table.name}' has no rows here")
    return request.system_rows(table)


def _any_moved(source: TaskSource, planned: Plan) -> bool:
    return any(source.any_moved(table.request(())) for table in planned.references.values())


def _from_keys(
    planned: Plan, shortcut: Shortcut, source: TaskSource, lowered: Lowered, context: StatementContext
) -> Callable[[], pa.RecordBatch]:
    request = planned.references[shortcut.source].request(())

    def batch() -> pa.RecordBatch:
        arrays = []
        ends = source.first_and_last(request) if set(shortcut.facts) - {Fact.COUNT} else None
        for fact in shortcut.facts:
            if fact is Fact.COUNT:
                arrays.append(pa.array([source.count(request)], pa.int64()))
            else:
                us = None if ends is None else ends[0 if fact is Fact.FIRST else 1]
                local = None if us is None else from_utc_us(us, context.time_zone)
                arrays.append(pa.array([local], pa.timestamp("us")))
        return pa.RecordBatch.from_arrays(arrays, names=[column.name for column in lowered.columns])

    return batch


# One query on its way: worked out in a thread, its batches handed to the event loop as they come.
#
# What is brief begins on the event loop: to wake a thread costs more than ten rows, and reading holds up
# everybody either way, as the store's binding does not let go of the interpreter.
#
# A slow reader holds back the engine and the scan: few batches are ever in between. Whoever stops reading,
# waits too long or is killed ends both within one batch.

_HANDED_OVER_MAX: Final = 2
_STOP_TIMEOUT_S: Final = 0.2
"""For a thread to end once it was told; the engine answers between batches, and not while it binds."""
_POLL_S: Final = 0.1
_ENCODED_BYTES_MAX: Final = 16 << 20

_log = structlog.get_logger()


class QueryRun:
    """The batches of one query, as an asynchronous iterator; ``aclose`` cancels it."""

    def __init__(
        self,
        columns: tuple[ResultColumn, ...],
        limits: QueryLimits,
        context: StatementContext,
        batches: Callable[[], Iterator[pa.RecordBatch]],
        *,
        running: RunningQuery | None = None,
        failures: list[SqlError] | None = None,
        brief: bool = False,
    ) -> None:
        """``brief``: its first batches are short work, which may hold up others on the event loop."""
        self.columns = columns
        self._doubles = [at for at, column in enumerate(columns) if column.type.kind is Kind.DOUBLE]
        self.warnings = _warnings(context)
        self.held = ExitStack()
        """Let go of when the thread has ended: the turn, and the store that it reads."""
        self.dependencies: Dependencies | None = None
        """What the rows are made of; None where they may depend on more than that."""
        self._limits = limits
        self._result_bytes_max = context.limits.result_bytes_max
        self._batches = batches
        self._made: Iterator[pa.RecordBatch] | None = None
        self._sent_bytes = 0
        self._running = running
        self._brief = brief
        self._failures = failures if failures is not None else []
        self._loop = asyncio.get_running_loop()
        self._queue: asyncio.Queue[pa.RecordBatch | SqlError | None] = asyncio.Queue()
        self._room = threading.Semaphore(_HANDED_OVER_MAX)
        self._ended = asyncio.Event()
        self._peeked: list[pa.RecordBatch | None] = []
        self._over = False
        self._timer: asyncio.TimerHandle | None = None

    def start(self, threads: ThreadPoolExecutor) -> None:
        """Work in a thread; ``brief`` ones begin here, and often end before a thread would wake.

        :raises SqlError: there is no thread (1135)
        """
        if self._brief:
            ended, outcome = self._worked(at_once=True)
            if ended:
                self._finish(outcome)
                return
        try:
            self._loop.run_in_executor(threads, self._work)
        except RuntimeError as error:
            # There is no thread to be had: what is held for the query is let go of here.
            self._cancel(Interrupted())
            self._finish(None)
            raise mysql_error(1135) from error
        self._watch_deadline()

    @property
    def scanned_rows(self) -> int:
        """Rows that all scans together have read up to now."""
        return self._limits.scanned_rows

    async def first(self) -> None:
        """Wait for the first batch, or the end. :raises SqlError:"""
        self._peeked.append(await self._next())

    def __aiter__(self) -> QueryRun:
        return self

    async def __anext__(self) -> pa.RecordBatch:
        batch = self._peeked.pop() if self._peeked else await self._next()
        if batch is None:
            self._peeked.append(None)
            raise StopAsyncIteration
        return batch

    async def aclose(self) -> None:
        """Cancel what still runs and wait, for a bounded time, until it has ended."""
        if self._ended.is_set():
            return
        self._cancel(Interrupted())
        try:
            await asyncio.wait_for(self._ended.wait(), _STOP_TIMEOUT_S)
        except TimeoutError:
            _log.warning("query_does_not_stop", timeout_s=_STOP_TIMEOUT_S)

    async def _next(self) -> pa.RecordBatch | None:
        if self._over:
            return None
        try:
            found = await self._queue.get()
        except asyncio.CancelledError:
            self._cancel(Interrupted())
            raise
        self._room.release()
        if isinstance(found, SqlError):
            self._over = True
            raise found
        self._over = found is None
        return found

    def _cancel(self, reason: SqlError) -> None:
        self._limits.stop(reason)
        if self._running is not None:
            self._running.cancel()

    def _watch_deadline(self) -> None:
        remaining_s = self._limits.remaining_s
        if remaining_s is None or self._ended.is_set():
            return
        if remaining_s <= 0:
            self._cancel(TimedOut())
            self._timer = self._loop.call_later(_STOP_TIMEOUT_S, self._queue.put_nowait, TimedOut())
            return
        self._timer = self._loop.call_later(remaining_s + 0.01, self._watch_deadline)

    def _finish(self, outcome: SqlError | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._running is not None:
            self._running.close()
        self.held.close()
        self._ended.set()
        self._queue.put_nowait(outcome)

    def _work(self) -> None:
        """In a thread of its own: pull batches out of the engine, which pulls them out of the scan."""
        if self._ended.is_set():
            return
        _, outcome = self._worked(at_once=False)
        try:
            self._loop.call_soon_threadsafe(self._finish, outcome)
        except RuntimeError:
            # The loop is closed: nobody waits any more.
            return

    def _worked(self, *, at_once: bool) -> tuple[bool, SqlError | None]:
        """Hand over the batches that are left; whether that was all, and the error that ended it.

        ``at_once``: on the event loop, and only as many as the reader may be behind.
        """
        begun = 0
        try:
            with collecting(self.warnings), stopping(lambda: self._limits.stopped):
                if self._made is None:
                    self._made = chain.from_iterable(map(_split, self._batches()))
                for batch in self._made:
                    self._require_sendable(batch)
                    if not at_once:
                        self._hand_over(batch)
                        continue
                    self._room.acquire(blocking=False)
                    self._queue.put_nowait(batch)
                    begun += 1
                    if begun == _HANDED_OVER_MAX:
                        return False, None
        except SqlError as error:
            return True, self._limits.stopped or (self._failures[0] if self._failures else error)
        except Exception as error:
            _log.exception("query_failed")
            return True, SqlError(f"The query failed: {type(error).__name__}")
        return True, None

    def _require_sendable(self, batch: pa.RecordBatch) -> None:
        """:raises SqlError: the result grows too large, or has numbers that MySQL does not have."""
        self._sent_bytes += size_bytes(batch)
        self._require_finite(batch)
        if self._result_bytes_max and self._sent_bytes > self._result_bytes_max:
            raise LimitExceeded(
                f"The result is larger than {self._result_bytes_max} bytes; select fewer rows or "
                "columns, or raise the limit (z4_result_bytes_max)"
            )

    def _require_finite(self, batch: pa.RecordBatch) -> None:
        """:raises SqlError: (1690) a DOUBLE that MySQL does not have."""
        for at in self._doubles:
            if pa.types.is_floating(batch.schema.types[at]) and pc.any(pc.is_inf(batch.column(at))).as_py():
                message = f"DOUBLE value is out of range in '{self.columns[at].name}'"
                raise SqlError(message, code=1690, state="22003")

    def _hand_over(self, batch: pa.RecordBatch) -> None:
        """Wait until the reader has room. That time is the client's, not the query's."""
        has_room = self._room.acquire(blocking=False)
        while not has_room:
            # Put off ahead, so that the deadline does not come while this waits.
            self._limits.extend(_POLL_S)
            began_s = time.monotonic()
            has_room = self._room.acquire(timeout=_POLL_S)
            self._limits.extend(time.monotonic() - began_s - _POLL_S)
            if self._limits.stopped is not None:
                raise self._limits.stopped
        self._loop.call_soon_threadsafe(self._queue.put_nowait, batch)


def _split(batch: pa.RecordBatch) -> list[pa.RecordBatch]:
    """Slice a large batch, because encoding it for the client makes several copies."""
    if batch.num_rows < 2 or size_bytes(batch) <= _ENCODED_BYTES_MAX:
        return [batch]
    rows = max(batch.num_rows * _ENCODED_BYTES_MAX // size_bytes(batch), 1)
    return [batch.slice(start, rows) for start in range(0, batch.num_rows, rows)]


def _warnings(context: StatementContext) -> Warnings:
    if context.variable is None:
        return Warnings()
    kept, concat = (context.variable(name) for name in ("max_error_count", "group_concat_max_len"))
    return Warnings(int(str(kept)), int(str(concat)))


# What a query's relations are made of, in the form in which the engine takes them.


class ScannedRelation:
    """One reference to a table, read anew whenever the engine asks for its stream.

    The first reading begins when this object is made: relations made together see one state of the store.
    ``failed`` is told what ended a reading, because the engine only repeats its text.
    """

    def __init__(self, source: TableSource, request: ScanRequest, failed: Callable[[SqlError], None]) -> None:
        self._source = source
        self._request = request
        self._failed = failed
        self._schema = source.schema(request.columns)
        self._first: Iterator[pa.RecordBatch] | None = source.scan(request)

    def close(self) -> None:
        """Let go of a first reading that the engine did not want."""
        self._first = None

    def __arrow_c_schema__(self) -> object:
        return self._schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        reader = pa.RecordBatchReader.from_batches(self._schema, self._batches())
        return reader.__arrow_c_stream__(requested_schema)

    def _batches(self) -> Iterator[pa.RecordBatch]:
        # Here and not above: a stream that is asked for its schema only does not use up the first reading.
        first, self._first = self._first, None
        try:
            for batch in first if first is not None else self._source.scan(self._request):
                # The engine reads the memory of a batch as the schema says, whatever lies there.
                require(batch.schema.equals(self._schema), "a batch has the columns of its relation")
                yield batch
        except SqlError as error:
            self._failed(error)
            raise


_CLOCK: Final = SqlType(Kind.DATETIME, scale=6)
_PERIODS: Final = TableDefinition(
    "z4",
    PERIOD,
    tuple(ColumnDefinition(name, _CLOCK, "datetime(6)", nullable=False) for name in (FIRST, LAST)),
)
_OF_ROWS: Final = (NoDatabase, UnknownColumn, UnknownDatabase, UnknownTable, Unsupported)
"""Errors that say that an expression by itself is no constant; the query may be good."""
_WITHOUT_VALUE: Final = frozenset({Kind.TIME, Kind.JSON})
"""Kinds that compare with a column by rules of their own."""


class _OnlyPeriods:
    """A catalog without any table of the server."""

    def databases(self) -> list[str]:
        return [_PERIODS.database]

    def table(self, database: str, name: str) -> TableDefinition | None:
        return _PERIODS if name == PERIOD else None

    def tables(self, database: str) -> list[TableDefinition]:
        return [_PERIODS]


class Evaluation:
    """Evaluates the constants of one query, in one thread; ``limits`` are the query's.

    `stop` may be called from any thread.
    """

    def __init__(self, engine: Engine, limits: QueryLimits) -> None:
        self._engine = engine
        self._limits = limits
        self._running: RunningQuery | None = None

    def values(self, query: exp.Expression, context: StatementContext) -> list[Constant | None] | None:
        """The first column of a query that reads no table; None where it does, or is another each time.

        :raises SqlError: what the query itself would end with
        """
        try:
            lowered = lower(bind(query.copy(), _OnlyPeriods(), context.database), context)
        except _OF_ROWS:
            return None
        if not lowered.steady or lowered.sources or lowered.columns[0].type.kind in _WITHOUT_VALUE:
            return None
        found = [value for batch in self._batches(lowered, {}) for value in batch.column(0).to_pylist()]
        return [constant_of(value) for value in found]

    def during(
        self, condition: exp.Expression, context: StatementContext
    ) -> Callable[[Sequence[Period]], list[bool]] | None:
        """Tells of periods whether ``condition``, which is about their ends, is not FALSE.

        None where the engine has no answer.
        """
        not_false = exp.Not(this=exp.Is(this=exp.Paren(this=condition), expression=exp.false()))
        select = exp.select(not_false).from_(exp.to_table(PERIOD))
        try:
            lowered = lower(bind(select, _OnlyPeriods(), context.database), context)
        except _OF_ROWS:
            return None
        return (lambda periods: self._told(lowered, periods)) if lowered.steady else None

    def stop(self, reason: SqlError) -> None:
        """End what is being worked out."""
        self._limits.stop(reason)
        if self._running is not None:
            self._running.cancel()

    def _told(self, lowered: Lowered, periods: Sequence[Period]) -> list[bool]:
        ends = {FIRST: [first for first, _ in periods], LAST: [end - 1 for _, end in periods]}
        table = pa.table({name: pa.array(times, pa.timestamp("us")) for name, times in ends.items()})
        (source,) = lowered.sources or ("",)
        found = [
            value
            for batch in self._batches(lowered, {source: table})
            for value in batch.column(0).to_pylist()
        ]
        return [bool(value) for value in found]

    def _batches(self, lowered: Lowered, sources: Mapping[str, object]) -> list[pa.RecordBatch]:
        running = self._running = self._engine.run(lowered.sql, sources)
        try:
            with collecting(Warnings()), stopping(lambda: self._limits.stopped):
                return list(running.batches())
        except SqlError as error:
            raise self._limits.stopped or error from error
        finally:
            running.close()
