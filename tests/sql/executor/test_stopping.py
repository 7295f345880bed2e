"""Tests that a killed or timed-out statement returns immediately, in every stage of execution."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.mysql.local_engine import LocalEngine, LocalQuery
from tests.sql.planner_tables import NOW_US
from tests.sql.service import DirectCopy, create_service, run_query
from tests.tasks.stores import open_machine
from tests.waiting import HANG_TIMEOUT_S, until
from z4sql.mysql.cancellation import measure_cancellation_delay_s
from z4sql.mysql.context import ResourceLimits, StatementContext
from z4sql.mysql.errors import SqlError, TimedOut
from z4sql.sql.executor import compiled_query
from z4sql.sql.executor.admission import QuerySlots
from z4sql.sql.executor.executor import QueryService, QuerySettings

pytestmark = pytest.mark.system


LONG = "SELECT 1 AS n WHERE 'x' <> '" + "y" * 5_000 + "'"
BOTH = " AND ".join(f"{one}.namespace = 'n' AND {one}.deliver_at >= '2022-04-16'" for one in "ab")


class Stage:
    """A hook that blocks every statement at one stage of its execution until the event ``let_go`` is set."""

    def __init__(self) -> None:
        self.reached = threading.Event()
        self.let_go = threading.Event()
        self.left = threading.Event()

    def before[**P, T](self, work: Callable[P, T]) -> Callable[P, T]:
        def held(*arguments: P.args, **named: P.kwargs) -> T:
            self.reached.set()
            self.let_go.wait(HANG_TIMEOUT_S)
            self.left.set()
            return work(*arguments, **named)

        return held


@pytest.fixture
def served(tmp_path: Path) -> Iterator[tuple[QueryService, DirectCopy]]:
    machine = open_machine(tmp_path / "state", offset_us=0)
    service, copy = create_service(machine)
    yield service, copy
    service.close()
    machine.close()


@pytest.fixture(params=["Planner", "lower", "bind"])
def stage(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Stage]:
    held = Stage()
    if request.param == "bind":
        monkeypatch.setattr(LocalQuery, "batches", held.before(LocalQuery.batches))
    else:
        monkeypatch.setattr(
            compiled_query, request.param, held.before(getattr(compiled_query, request.param))
        )
    yield held
    held.let_go.set()


async def _reached(stage: Stage) -> None:
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not stage.reached.is_set():
            await asyncio.sleep(0.001)


async def _usable_again(served: tuple[QueryService, DirectCopy], stage: Stage) -> None:
    service, copy = served
    stage.let_go.set()
    assert await run_query(service, "SELECT 2") == [(2,)]
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while copy.readers:
            await asyncio.sleep(0.001)


async def test_killed_statement_returns_while_its_work_is_blocked(
    served: tuple[QueryService, DirectCopy], stage: Stage
) -> None:
    waiting = asyncio.create_task(run_query(served[0], LONG))
    await _reached(stage)
    await until(lambda: not measure_cancellation_delay_s())
    cancelled_s = time.monotonic()
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    assert not stage.left.is_set()
    assert 0 < measure_cancellation_delay_s() <= time.monotonic() - cancelled_s
    await _usable_again(served, stage)
    await until(lambda: not measure_cancellation_delay_s())


async def test_kill_is_not_lost_when_a_slot_becomes_free_at_the_same_time() -> None:
    for iterations in range(4):
        admission = QuerySlots(1, 1)
        ticket = await admission.take("ada", None)
        waiting = asyncio.create_task(admission.take("ada", HANG_TIMEOUT_S))
        await asyncio.sleep(0)
        admission.release(ticket)
        for _ in range(iterations):
            await asyncio.sleep(0)
        was_waiting = waiting.cancel()
        await asyncio.wait([waiting])
        assert waiting.cancelled() == was_waiting


async def test_timed_out_statement_returns_while_its_work_is_blocked(
    served: tuple[QueryService, DirectCopy], stage: Stage
) -> None:
    context = StatementContext(NOW_US, limits=ResourceLimits(execution_time_ms=200))
    with pytest.raises(SqlError) as rejected:
        await run_query(served[0], LONG, context)
    assert rejected.value.code == 3024
    assert not stage.left.is_set()
    await _usable_again(served, stage)


async def test_slow_constant_evaluation_stops_when_the_query_times_out(
    served: tuple[QueryService, DirectCopy], monkeypatch: pytest.MonkeyPatch
) -> None:
    ended = threading.Event()
    close = LocalQuery.close
    monkeypatch.setattr(LocalQuery, "close", lambda running: (close(running), ended.set()))
    numbers = "WITH RECURSIVE r AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM r WHERE n < 900)"
    count = f"{numbers} SELECT SUM(a.n * b.n + c.n) FROM r a, r b, r c, r d"
    sql = f"SELECT id FROM tasks WHERE namespace = 'n' AND deliver_at > NOW() - INTERVAL ({count}) SECOND"
    with pytest.raises(TimedOut):
        await run_query(
            served[0], sql, StatementContext(NOW_US, limits=ResourceLimits(execution_time_ms=500))
        )
    assert await asyncio.to_thread(ended.wait, HANG_TIMEOUT_S)


@pytest.mark.parametrize(
    ("owner", "method"), [(LocalEngine, "run"), (LocalQuery, "batches"), (LocalQuery, "close")]
)
async def test_kill_takes_effect_just_before_and_after_a_constant_is_evaluated(
    served: tuple[QueryService, DirectCopy], monkeypatch: pytest.MonkeyPatch, owner: type, method: str
) -> None:
    """The evaluation is quick, and the test counts it, because a missed kill would leave it running."""
    stage, work, executed, ended = Stage(), getattr(owner, method), [], threading.Event()
    run, close = LocalQuery._run, LocalQuery.close
    monkeypatch.setattr(LocalQuery, "_run", lambda running: (run(running), executed.append(1)))
    monkeypatch.setattr(LocalQuery, "close", lambda running: (close(running), ended.set()))
    if method == "close":
        monkeypatch.setattr(owner, method, lambda running: (close(running), stage.before(ended.set)()))
    else:
        monkeypatch.setattr(owner, method, stage.before(work))
    days = "SELECT SUM(n) FROM (SELECT 1 AS n) t"
    sql = f"SELECT id FROM tasks WHERE namespace = 'n' AND deliver_at > NOW() - INTERVAL ({days}) DAY"
    waiting = asyncio.create_task(run_query(served[0], sql))
    try:
        await _reached(stage)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
    finally:
        stage.let_go.set()
    assert await asyncio.to_thread(ended.wait, HANG_TIMEOUT_S)
    assert bool(executed) == (method == "close")


@pytest.mark.parametrize(
    "nested",
    [
        "MAKEDATE({}, 3)",
        "REPLACE({}, 'a', 'b')",
        "DATE_ADD({}, INTERVAL 1 DAY)",
        "LEFT(REPEAT({}, 2), 5)",
        "({} << 1)",
        "ROUND({}, 2)",
        "UNHEX({})",
    ],
)
async def test_nested_functions_do_not_grow_exponentially(
    served: tuple[QueryService, DirectCopy], nested: str
) -> None:
    """The work for nested function calls does not grow exponentially with the nesting depth.

    If a function copied its argument for each use, at every level of nesting, the engine would never finish.
    """
    expression = "name"
    for _ in range(30):
        expression = nested.format(expression)
    assert await run_query(served[0], f"SELECT {expression} FROM namespaces") == []


async def test_query_releases_its_slot_when_no_thread_can_start(
    served: tuple[QueryService, DirectCopy],
) -> None:
    """A query that cannot start its thread releases its slot among the concurrently running queries.

    This happens when the process is at its memory limit.
    """
    service, copy = served
    service.close()
    for _ in range(QuerySettings().max_concurrency + 1):
        async with asyncio.timeout(HANG_TIMEOUT_S):
            with pytest.raises(SqlError) as rejected:
                await run_query(service, f"SELECT COUNT(*) FROM tasks a, tasks b WHERE {BOTH}")
        assert rejected.value.code == 1135
    assert copy.readers == 0
