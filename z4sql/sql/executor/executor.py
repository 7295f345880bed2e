"""Runs a query: plan, lower, then scan and execute in a thread (`QueryRun`)."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Mapping, Set
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Final, ParamSpec, Protocol, TypeVar

import pyarrow as pa
from sqlglot import exp

from raftcore import RaftError
from z4sql.sql.binder.bind import bind
from z4sql.sql.catalog.z4_tables import DATABASE, LANES, SCHEDULES, VIEWS
from z4sql.sql.context import Catalog, Consistency, StatementContext
from z4sql.sql.engine.engine import Engine
from z4sql.sql.errors import Interrupted, SqlError, TimedOut
from z4sql.sql.executor.admission import Admission
from z4sql.sql.executor.compiled_query import CompiledQuery, PlannedRun, RunnableQuery, unsorted
from z4sql.sql.executor.constants import Evaluation
from z4sql.sql.executor.grants import granted_rows, require_granted
from z4sql.sql.executor.projection import BRIEF_ROWS
from z4sql.sql.executor.query_run import QueryRun, ScannedRelation
from z4sql.sql.executor.result import BriefResult, ResultSet, batch_of
from z4sql.sql.executor.statement_cache import KnownText, StatementCache
from z4sql.sql.lowering.statement import Lowered, lower
from z4sql.sql.planner.fold import NO_ENGINE, EngineNeeded
from z4sql.sql.planner.plan import Fact, Plan, Shortcut, explained
from z4sql.sql.planner.requests import ScanRequest, TableSource
from z4sql.sql.scan.builder import CopySource, SegmentBuilder
from z4sql.sql.scan.cached_scan import CachedSource
from z4sql.sql.scan.column_cache import CopyView, Dependencies
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.scan.nearest import NearestSource
from z4sql.sql.scan.store_scan import (
    EventSource,
    TaskSource,
    lanes_table,
    namespaces_table,
    schedules_table,
    table_of_rows,
)
from z4sql.sql.values.temporal import fixed_offset_us, from_utc_us
from z4sql.sql.values.types import ResultColumn, TableDefinition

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


class Copy(CopySource, Protocol):
    """Where queries read: a `FollowerCopy`, or a stand-in that reads a store directly."""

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
        self._builder = SegmentBuilder(copy, engine)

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
        user's rights, the session's limits, and `z4sql.sql.executor.statement_cache` is not asked for.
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
            relation = relations[name] = ScannedRelation(reads, scan, failures)
            held.callback(relation.close)
        has_payloads = any("payload" in scan.columns for scan in scans.values())
        running = self._engine.run(query.sql, relations, has_long_rows=has_payloads)
        columns = query.lowered.columns
        return QueryRun(columns, limits, context, running.batches, running=running, failures=failures)

    def _cached(self, view: CopyView, limits: QueryLimits) -> CachedSource:
        return CachedSource(view.store, limits, view.segments, self._engine)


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
