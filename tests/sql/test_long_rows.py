"""A query that retains nothing stays within the limits of a peer with 1 GB, however long its rows are."""

import asyncio
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from pymysql.cursors import SSCursor

from tests.sql.feeding_peer import FeedingPeer, sql_process
from tests.sql_queries import connect
from tests.tasks.task_log import START_US, TaskLog, read_due
from tests.waiting import HANG_TIMEOUT_S
from z4sql.proto.fields import MAX_METADATA_BYTES, MAX_PAYLOAD_BYTES, MAX_RESULT_BYTES
from z4sql.runtime.budget import CacheSizes, choose_budget_bytes, choose_query_bytes, choose_query_slots
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.keys import make_sequence
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.transitions.settlement import SettleKind, Settlement

pytestmark = [
    pytest.mark.system,
    pytest.mark.expensive,
    pytest.mark.skipif(sys.platform != "linux", reason="memory is measured through /proc"),
]

BUDGET_BYTES = choose_budget_bytes(1_000_000_000)
TASKS = "FROM tasks WHERE namespace = 'n' AND deliver_at > '2000-01-01'"
LONGEST_METADATA = {"k": "v", "long": "m" * (MAX_METADATA_BYTES - len('{"k": "v", "long": ""}'))}
_TASKS_PER_COMMAND = 3
_MAX_LAG_BYTES = 8 << 20


@asynccontextmanager
async def serve(
    folder: Path, task: NewTask, count: int, result: bytes = b"", others: Sequence[NewTask] = ()
) -> AsyncIterator[int]:
    """Yield the port of a SQL process with ``count`` finished copies of ``task``, and with ``others``."""
    async with sql_process(
        folder,
        caches=CacheSizes.of(BUDGET_BYTES),
        memory_limit_mb=choose_query_bytes(BUDGET_BYTES) // 1_000_000,
        max_queries=choose_query_slots(BUDGET_BYTES),
        timeout_ms=1000 * int(HANG_TIMEOUT_S),
    ) as (peer, supervisor):
        for start in range(0, len(others), 1_000):
            peer.add(list(others[start : start + 1_000]))

        command_bytes = _TASKS_PER_COMMAND * (len(task.payload) + len(result))
        for number in range(count // _TASKS_PER_COMMAND):
            add_finished_tasks(peer, [task] * _TASKS_PER_COMMAND, result)
            # A replica that falls too far behind would restart.
            if number % (_MAX_LAG_BYTES // command_bytes) == 0:
                await count_rows(supervisor.port, f"SELECT id {TASKS} LIMIT 1")
        assert await count_rows(supervisor.port, f"SELECT id {TASKS}") == count + len(others)

        yield supervisor.port
        assert supervisor.restarts == 0


def add_finished_tasks(peer: FeedingPeer, tasks: list[NewTask], result: bytes) -> None:
    keys = [id_key("n", task_id) for task_id in peer.add(tasks)]
    log = TaskLog(offset_us=0)
    log.entries = peer.log
    life = LifecycleCommands(log.builder)

    dues = [read_due(peer.machine, key) for key in keys]
    log.execute_command(peer.machine, life.lease("worker", log.monotonic_us + 10**6, dues))
    tokens = [make_sequence(peer.machine.applied_index, position) for position in range(len(keys))]
    acks = [Settlement(*lease, SettleKind.ACK, result=result) for lease in zip(keys, tokens, strict=True)]
    log.execute_command(peer.machine, life.settle(acks))
    peer.feed.applied(peer.log[-2:])


async def count_rows(port: int, sql: str, time_zone: str = "+00:00") -> int:
    def read() -> int:
        with connect(port) as connection, connection.cursor(SSCursor) as cursor:
            cursor.execute("SET time_zone = %s", [time_zone])
            cursor.execute(sql)
            return sum(1 for _ in cursor)

    return await asyncio.to_thread(read)


async def test_concurrent_searches_in_payloads_stay_within_the_limit(tmp_path: Path) -> None:
    """This fails if DuckDB stops honoring its unlisted setting ``enable_caching_operators``."""
    task = NewTask("n", payload=b"invoice" + bytes(40_000), deliver_at_us=START_US)
    async with serve(tmp_path, task, 3_000) as port:
        for sql, row_count in (
            (f"SELECT COUNT(*) {TASKS} AND payload LIKE '%invoice%'", 1),
            (f"SELECT id {TASKS} AND payload LIKE '%invoice%' AND CRC32(id) % 4 < 4", 3_000),
            (f"SELECT id, payload {TASKS} ORDER BY created_at DESC, id LIMIT 20", 20),
        ):
            counts = await asyncio.gather(*(count_rows(port, sql) for _ in range(4)))
            assert counts == [row_count] * 4, sql


@pytest.mark.parametrize(
    ("payload_bytes", "count", "columns"),
    [
        pytest.param(MAX_PAYLOAD_BYTES, 210, "*, result", id="payloads"),
        pytest.param(0, 3_000, "deliver_at, metadata, result", id="results"),
    ],
)
async def test_two_exports_of_the_longest_values_complete(
    tmp_path: Path, payload_bytes: int, count: int, columns: str
) -> None:
    task = NewTask("n", LONGEST_METADATA, bytes(payload_bytes), START_US)
    async with serve(tmp_path, task, count, bytes(MAX_RESULT_BYTES)) as port:
        for condition, time_zone in (
            ("", "+00:00"),
            ("", "Europe/Berlin"),
            ("AND metadata->'$.k' = 'v'", "+00:00"),
            ("ORDER BY deliver_at DESC, id DESC", "Europe/Berlin"),
            (f"AND payload NOT LIKE '%invoice%' AND LENGTH(result) = {MAX_RESULT_BYTES}", "+00:00"),
        ):
            sql = f"SELECT {columns} {TASKS} {condition}"
            counts = await asyncio.gather(*(count_rows(port, sql, time_zone) for _ in range(2)))
            assert counts == [count] * 2, (condition, time_zone)


@pytest.mark.parametrize(
    ("payload_bytes", "count", "columns"),
    [
        pytest.param(MAX_PAYLOAD_BYTES, 210, "id, payload", id="payloads"),
        pytest.param(0, 3_000, "id, metadata, result", id="results"),
    ],
)
async def test_two_exports_complete_when_short_rows_precede_the_longest_values(
    tmp_path: Path, payload_bytes: int, count: int, columns: str
) -> None:
    short_tasks = [NewTask("n", {"k": "v"}, deliver_at_us=START_US - 1)] * 20_000
    task = NewTask("n", LONGEST_METADATA, bytes(payload_bytes), START_US)
    async with serve(tmp_path, task, count, bytes(MAX_RESULT_BYTES), short_tasks) as port:
        for condition in ("metadata->'$.k' = 'v'", "attempts < 9"):
            sql = f"SELECT {columns} {TASKS} AND {condition}"
            counts = await asyncio.gather(*(count_rows(port, sql) for _ in range(2)))
            assert counts == [len(short_tasks) + count] * 2, condition
