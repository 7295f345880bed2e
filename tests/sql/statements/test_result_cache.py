"""Tests that the result cache never returns a stale result or one that the user may not see.

Each seed generates one history. To rerun a failing one, use ``pytest
"tests/sql/statements/test_result_cache.py::NAME[SEED]"``.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pyarrow as pa
import pytest

from tests.sql.service import DirectCopy
from tests.sql.wire.raw import DEPRECATE_EOF, PLAIN, WITH_DATABASE, Raw, raw
from tests.tasks.life_history import NAMESPACES, SECOND_US, History
from tests.tasks.stores import add_tasks
from tests.tasks.task_log import START_US, opened
from z4sql.access.users import Grant, User, UserRole
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.sql.context import StatementContext
from z4sql.sql.engine.engine import Engine
from z4sql.sql.errors import SqlError
from z4sql.sql.executor.executor import QueryService
from z4sql.sql.executor.result import ResultSet
from z4sql.sql.scan.column_cache import Dependencies, SegmentCache
from z4sql.sql.statements.result_cache import CachedResult, ResultCache
from z4sql.sql.statements.server import Front
from z4sql.sql.statements.session import Session
from z4sql.sql.values.temporal import naive_text
from z4sql.sql.wire.connections import ConnectionRegistry
from z4sql.sql.wire.server import WireServer
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.model import NewTask

pytestmark = pytest.mark.system

WHOLE = "namespace = '{n}' AND deliver_at >= '2000-01-01' AND deliver_at < '2100-01-01'"
PART = "namespace = '{n}' AND deliver_at >= '{lo}' AND deliver_at < '{hi}'"
FORMS = (
    f"SELECT id, deliver_at, state, attempts FROM tasks WHERE {PART} ORDER BY deliver_at, id LIMIT 20",
    f"SELECT * FROM tasks WHERE {PART}",
    f"SELECT state, COUNT(*), MAX(attempts) FROM tasks WHERE {WHOLE} GROUP BY state ORDER BY state",
    f"SELECT COUNT(*) FROM tasks WHERE {PART}",
    f"SELECT MIN(deliver_at), MAX(deliver_at) FROM tasks WHERE {PART}",
    f"SELECT COUNT(*) FROM tasks a JOIN tasks b USING (namespace, deliver_at) WHERE a.{PART}"
    " AND b.namespace = '{n}' AND b.deliver_at >= '2000-01-01' AND b.deliver_at < '2100-01-01'",
    f"SELECT attempt, kind, COUNT(*) FROM task_events WHERE {WHOLE} GROUP BY attempt, kind ORDER BY 1, 2",
    f"SELECT last_error, lease_owner FROM tasks WHERE {WHOLE} AND state = 'leased' ORDER BY id",
)
FIXED = "namespace = 'a' AND deliver_at >= '2022-04-15 05:00' AND deliver_at < '2022-04-15 06:00'"
FIXED_US = START_US
"""The timestamp 2022-04-15 05:20 in microseconds, which is inside the time range that `FIXED` selects."""


class CountingService(QueryService):
    """A query service that counts result cache hits in ``stood`` and executed queries in ``ran``."""

    stood = 0
    ran = 0

    async def is_current(self, dependencies: Dependencies, context: StatementContext) -> bool:
        found = await super().is_current(dependencies, context)
        self.stood += found
        return found

    async def _admit(self, *arguments: object) -> object:  # type: ignore[override]
        self.ran += 1
        return await super()._admit(*arguments)  # type: ignore[arg-type]


@dataclass
class QueryClient:
    """A test client that runs statements as the user root, directly on a task state machine."""

    front: Front
    service: CountingService
    copy: DirectCopy
    session: Session

    async def rows(self, sql: str, session: Session | None = None) -> list[tuple[object, ...]]:
        result = await self.front.execute(session or self.session, sql)
        if not isinstance(result, ResultSet):
            return []
        batches: list[pa.RecordBatch] = [batch async for batch in result.batches]
        return [
            row
            for batch in batches
            for row in zip(*(column.to_pylist() for column in batch.columns), strict=True)
        ]


USERS: dict[str, User] = {}


def requested(machine: TaskMachine, engine: Engine) -> QueryClient:
    copy = DirectCopy(machine)
    service = CountingService(copy, engine, Z4Catalog())
    user = USERS.get if USERS else lambda name: User(name, frozenset({UserRole.ADMIN}))
    front = Front(
        service, Z4Catalog(), ConnectionRegistry(), lambda: START_US, users=SimpleNamespace(by_name=user)
    )
    return QueryClient(front, service, copy, front.open_session(1, "root", "localhost", "z4", {}))


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    created = Engine()
    yield created
    created.close()


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[TaskMachine]:
    created = TaskMachine(tmp_path / "state", with_due_index=False, observer=SegmentCache())
    created.open()
    add_tasks(created, [NewTask("a", {"k": "v"}, b"", FIXED_US + n * SECOND_US) for n in range(30)])
    yield created
    created.close()


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.long_after(1)
async def test_cached_result_always_matches_the_store(tmp_path: Path, engine: Engine, seed: int) -> None:
    choose = random.Random(seed)
    witness = opened(tmp_path / "witness")
    machine = TaskMachine(tmp_path / "copy", with_due_index=False, observer=SegmentCache())
    machine.open()
    history = History(seed, witness)
    again = requested(machine, engine)
    texts = []
    for form in FORMS:
        for namespace in NAMESPACES[:2]:
            # Most tasks in a history are near its current time. Ranges hours away use other time buckets.
            lo = START_US + choose.choice((-86_400, -5, 0, 60)) * SECOND_US
            hi = lo + choose.choice((10, 600, 7 * 86_400)) * SECOND_US
            texts.append(form.format(n=namespace, lo=naive_text(lo, 6), hi=naive_text(hi, 6)))
    for _ in range(25):
        history.grow(choose.choice((0, 0, 1, 5)))
        machine.apply(history.log.entries[machine.applied_index :])
        for text in choose.sample(texts, 5):
            found = [await again.rows(text) for _ in range(choose.choice((1, 3)))]
            expected = await requested(machine, engine).rows(text)
            assert all(rows == expected for rows in found), f"seed {seed}: {text}"
    assert again.service.stood > 10
    machine.close()
    witness.close()


async def test_third_identical_query_is_served_from_the_cache(machine: TaskMachine, engine: Engine) -> None:
    again = requested(machine, engine)
    sql = f"SELECT COUNT(*), MAX(id) FROM tasks WHERE {FIXED}"
    for _ in range(5):
        assert (await again.rows(sql))[0][0] == 30
    assert (again.service.ran, again.service.stood) == (2, 3)
    assert again.session.found_rows == 1


async def test_cached_result_uses_the_column_names_of_its_own_statement(
    machine: TaskMachine, engine: Engine
) -> None:
    one = requested(machine, engine)
    await one.rows(f'PREPARE s FROM "SELECT COUNT(*), ? FROM tasks WHERE {FIXED}"')
    await one.rows("SET @panel = 'late'")

    async def names(sql: str) -> list[str]:
        result = await one.front.execute(one.session, sql)
        assert isinstance(result, ResultSet)
        assert [batch.num_rows async for batch in result.batches] == [1]
        return [column.name for column in result.columns]

    for _ in range(3):
        assert await names("EXECUTE s USING @panel") == ["COUNT(*)", "?"]
    assert await names(f"SELECT COUNT(*), 'late' FROM tasks WHERE {FIXED}") == ["COUNT(*)", "late"]
    assert one.service.stood == 2
    assert await names("EXECUTE s USING @panel") == ["COUNT(*)", "?"]
    one.service.close()


async def test_cached_result_is_invalidated_only_by_changes_in_its_range(
    machine: TaskMachine, engine: Engine
) -> None:
    again = requested(machine, engine)
    sql = f"SELECT COUNT(*) FROM tasks WHERE {FIXED}"
    for _ in range(3):
        await again.rows(sql)
    add_tasks(
        machine, [NewTask("b", {}, b"", FIXED_US), NewTask("a", {}, b"", FIXED_US + 86_400 * SECOND_US)]
    )
    assert await again.rows(sql) == [(30,)]
    assert (again.service.ran, again.service.stood) == (2, 2)
    add_tasks(machine, [NewTask("a", {}, b"", FIXED_US)])
    assert await again.rows(sql) == [(31,)]
    assert (again.service.ran, again.service.stood) == (3, 2)


@pytest.mark.parametrize(
    "sql",
    [
        f"SELECT RAND() FROM tasks WHERE {FIXED}",
        f"SELECT UUID(), id FROM tasks WHERE {FIXED}",
        f"SELECT id, NOW(6) FROM tasks WHERE {FIXED}",
        f"SELECT id, @v FROM tasks WHERE {FIXED}",
        f"SELECT id, CONNECTION_ID() FROM tasks WHERE {FIXED}",
        f"SELECT id, FOUND_ROWS() FROM tasks WHERE {FIXED}",
        f"SELECT z4_applied_index() FROM tasks WHERE {FIXED}",
        f"SELECT id, (SELECT COUNT(*) FROM namespaces) FROM tasks WHERE {FIXED}",
        f"SELECT id + 0 FROM tasks WHERE {FIXED}",
        f"SELECT /*+ MAX_EXECUTION_TIME(9000) */ id FROM tasks WHERE {FIXED}",
        f"SELECT SQL_CALC_FOUND_ROWS id FROM tasks WHERE {FIXED} LIMIT 2",
        "SELECT * FROM namespaces",
    ],
)
async def test_query_that_depends_on_more_than_tasks_is_never_cached(
    machine: TaskMachine, engine: Engine, sql: str
) -> None:
    again = requested(machine, engine)
    for _ in range(4):
        await again.rows(sql)
    assert (again.service.ran, again.service.stood) == (4, 0)


@pytest.mark.parametrize(
    ("setting", "sql"),
    [
        ("SET time_zone = '+05:00'", f"SELECT FROM_UNIXTIME(0), MIN(deliver_at) FROM tasks WHERE {FIXED}"),
        ("SET sql_select_limit = 3", f"SELECT id FROM tasks WHERE {FIXED}"),
        ("SET sql_select_limit = 0", f"SELECT id FROM tasks WHERE {FIXED}"),
        ("SET group_concat_max_len = 8", f"SELECT GROUP_CONCAT(id) FROM tasks WHERE {FIXED}"),
        ("SET character_set_results = latin1", f"SELECT 'ä', COUNT(*) FROM tasks WHERE {FIXED}"),
    ],
)
async def test_results_are_cached_separately_for_different_settings(
    machine: TaskMachine, engine: Engine, setting: str, sql: str
) -> None:
    again = requested(machine, engine)
    for _ in range(3):
        first = await again.rows(sql)
    other = again.front.open_session(2, "root", "localhost", "z4", {})
    await again.rows(setting, other)
    fresh = requested(machine, engine)
    await fresh.rows(setting)
    for _ in range(3):
        assert await again.rows(sql, other) == await fresh.rows(sql)
        assert await again.rows(sql) == first


async def test_cached_result_does_not_bypass_permissions(machine: TaskMachine, engine: Engine) -> None:
    USERS.update(
        root=User("root", frozenset({UserRole.ADMIN})),
        ann=User("ann", frozenset({UserRole.READ}), Grant(("b",))),
    )
    try:
        again = requested(machine, engine)
        ann = again.front.open_session(2, "ann", "localhost", "z4", {})
        sql = f"SELECT COUNT(*) FROM tasks WHERE {FIXED}"
        for _ in range(3):
            assert await again.rows(sql) == [(30,)]
        with pytest.raises(SqlError, match="not granted"):
            await again.rows(sql, ann)
        USERS["root"] = User("root", frozenset({UserRole.PRODUCE}))
        with pytest.raises(SqlError, match="Access denied"):
            await again.rows(sql)
    finally:
        USERS.clear()


async def test_linearizable_cache_hit_still_requests_a_read_index(
    machine: TaskMachine, engine: Engine
) -> None:
    again = requested(machine, engine)
    await again.rows("SET z4_consistency = 'linearizable'")
    for _ in range(4):
        await again.rows(f"SELECT COUNT(*) FROM tasks WHERE {FIXED}")
    assert again.service.stood == 2
    assert again.copy.read_indexes == 4


async def test_cached_results_are_dropped_when_the_store_is_replaced(
    machine: TaskMachine, engine: Engine, tmp_path: Path
) -> None:
    again = requested(machine, engine)
    sql = f"SELECT COUNT(*) FROM tasks WHERE {FIXED}"
    for _ in range(3):
        await again.rows(sql)
    segments = machine.observer
    assert isinstance(segments, SegmentCache)
    segments.retire()
    other = TaskMachine(tmp_path / "other", with_due_index=False, observer=SegmentCache())
    other.open()
    again.copy.machine = other
    assert await again.rows(sql) == [(0,)]
    other.close()


@asynccontextmanager
async def served(front: Front) -> AsyncIterator[int]:
    """Run a wire server for ``front`` on the current event loop and yield its port."""
    server = WireServer(front, None, connections=ConnectionRegistry())
    try:
        yield await server.start("127.0.0.1", 0)
    finally:
        await server.stop(0.2)


async def _reply(client: Raw, command: bytes) -> list[tuple[int, bytes]]:
    """Send a query or execute command and return all response packets, through the final EOF or OK."""
    client.send(command)
    packets = [await client.packet()]
    ends = 0
    while ends < (1 if client.capabilities & DEPRECATE_EOF else 2):
        packets.append(await client.packet())
        assert packets[-1][1][0] != 0xFF, packets
        ends += packets[-1][1][0] == 0xFE
    return packets


@pytest.mark.parametrize("capabilities", [PLAIN | WITH_DATABASE, PLAIN | WITH_DATABASE | DEPRECATE_EOF])
async def test_cached_result_is_encoded_like_an_uncached_one(
    machine: TaskMachine, engine: Engine, capabilities: int
) -> None:
    sql = f"SELECT id, deliver_at, attempts, payload FROM tasks WHERE {FIXED} ORDER BY id".encode()
    again = requested(machine, engine)
    async with served(again.front) as port:
        async with raw(port) as other:
            await other.log_in(capabilities=capabilities ^ DEPRECATE_EOF, database=b"z4")
            for _ in range(3):
                await _reply(other, b"\x03" + sql)
        async with raw(port) as client:
            await client.log_in(capabilities=capabilities, database=b"z4")
            text = [await _reply(client, b"\x03" + sql) for _ in range(3)]
            statement = (await client.round_trip(b"\x16" + sql))[1:5]
            for _ in range(4 if capabilities & DEPRECATE_EOF else 5):
                await client.packet()
            execute = b"\x17" + statement + b"\0\1\0\0\0"
            binary = [await _reply(client, execute) for _ in range(3)]
    assert again.service.ran == 2
    fresh = requested(machine, engine)
    async with served(fresh.front) as port, raw(port) as client:
        await client.log_in(capabilities=capabilities, database=b"z4")
        assert [await _reply(client, b"\x03" + sql)] * 3 == text
    assert all(reply == binary[0] for reply in binary)
    assert [sequence for sequence, _ in binary[0]] == list(range(1, len(binary[0]) + 1))
    assert len(binary[0]) == len(text[0])
    assert binary[0] != text[0]


async def test_full_cache_evicts_least_recently_used_results() -> None:
    cache, dependencies = ResultCache(), Dependencies((), SegmentCache(), 0)
    batch = pa.RecordBatch.from_pydict({"payload": [b"x" * (16 << 10)]})
    context = StatementContext(START_US)

    async def is_current(_basis: Dependencies, _context: StatementContext) -> bool:
        return True

    for n in range(2_000):
        cache.keep(f"SELECT {n}", context, CachedResult((), (batch,), dependencies))
        await cache.find("SELECT 0", context, is_current)
    assert 100 < len(cache) < 600
    assert await cache.find("SELECT 0", context, is_current) is not None
    assert await cache.find("SELECT 1", context, is_current) is None
    assert await cache.find("SELECT 1999", context, is_current) is not None
    cache.evict_outdated()
    assert len(cache) > 100
    dependencies.segments.clock_set()
    cache.evict_outdated()
    assert len(cache) == cache.size_bytes == 0
