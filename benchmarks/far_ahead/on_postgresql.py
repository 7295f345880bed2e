"""A table of tasks in PostgreSQL with two standbys, as an application would write it by hand."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, closing, suppress
from typing import Any, Final

import psycopg

from benchmarks.apps.servers import PostgresCluster
from benchmarks.far_ahead.ledger import KEY_PREFIX, MODULUS, CheckFailed, Summary, Task
from benchmarks.far_ahead.system import Server

_POLL_S: Final = 0.05
_POOL_SIZE: Final = 90
"""The maximum number of concurrent statements. By default, PostgreSQL accepts 100 connections."""
_SCHEMA: Final = """
    CREATE TABLE tasks (
        id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, namespace text NOT NULL, unique_key text NOT NULL,
        state text NOT NULL DEFAULT 'scheduled', deliver_at timestamptz NOT NULL, metadata jsonb,
        payload bytea, created_at timestamptz NOT NULL DEFAULT now(), leased_until timestamptz,
        finished_at timestamptz);
    CREATE UNIQUE INDEX ON tasks (namespace, unique_key) WHERE finished_at IS NULL;
    CREATE INDEX ON tasks (namespace, deliver_at) WHERE state = 'scheduled';
    CREATE INDEX ON tasks ((metadata->>'user_id'));
    CREATE INDEX ON tasks (leased_until) WHERE state = 'leased';
    CREATE INDEX ON tasks (namespace, finished_at) WHERE finished_at IS NOT NULL"""
_CREATE: Final = """
    INSERT INTO tasks (namespace, unique_key, deliver_at, metadata, payload)
    SELECT row->>0, row->>1, to_timestamp((row->2)::bigint / 1000.0), row->3, convert_to(row->>4, 'UTF8')
    FROM jsonb_array_elements(%s::jsonb) AS row
    ON CONFLICT (namespace, unique_key) WHERE finished_at IS NULL DO NOTHING"""
_BY_KEY: Final = "WHERE namespace = %s AND unique_key = %s AND finished_at IS NULL RETURNING id"
_LEASE: Final = """
    UPDATE tasks SET state = 'leased', leased_until = now() + interval '30 seconds' WHERE id = ANY(ARRAY(
        SELECT id FROM tasks WHERE namespace = %s AND state = 'scheduled' AND deliver_at <= now()
        ORDER BY deliver_at LIMIT 1000 FOR UPDATE SKIP LOCKED))
    RETURNING id, unique_key, metadata, payload"""
_FINISH: Final = "UPDATE tasks SET state = 'done', finished_at = now() WHERE id = ANY(%s)"
_EXPIRE_LEASES: Final = "UPDATE tasks SET state = 'scheduled' WHERE state = 'leased' AND leased_until < now()"
_DELETE: Final = (
    "DELETE FROM tasks WHERE namespace = ANY(%s) AND finished_at < now() - %s * interval '1 second'"
)
_FIND_CUSTOMER: Final = """
    SELECT namespace, payload, state FROM tasks WHERE metadata->>'user_id' = %s
    ORDER BY state = 'done', deliver_at"""
_NEXT_DAY: Final = """
    SELECT state, metadata FROM tasks
    WHERE namespace = %s AND deliver_at BETWEEN now() AND now() + interval '1 day'
      AND metadata->>'user_id' = %s"""
_SUMMARY: Final = f"""
    SELECT count(*), coalesce(sum(mod((substr(unique_key, {len(KEY_PREFIX) + 1})::bigint + 1)
                                      * extract(epoch FROM deliver_at)::bigint, {MODULUS})), 0)
    FROM tasks
    WHERE state = 'scheduled' AND deliver_at >= to_timestamp(%s) AND deliver_at < to_timestamp(%s)"""

_Rows = list[tuple[Any, ...]]


@asynccontextmanager
async def start_postgresql() -> AsyncIterator[PostgreSql]:
    with closing(PostgresCluster(is_synchronous=True)) as cluster:
        for _ in range(3):
            cluster.add_server()
        system = PostgreSql(cluster)
        try:
            await system.execute(_SCHEMA)
            yield system
        finally:
            await system.disconnect()


class PostgreSql:
    """Implements `benchmarks.far_ahead.system.System`. The searches run on the primary."""

    searched = "server0"

    def __init__(self, cluster: PostgresCluster) -> None:
        self._cluster = cluster
        self._idle: list[psycopg.AsyncConnection[Any]] = []
        self._pool = asyncio.Semaphore(_POOL_SIZE)

    def list_servers(self) -> Mapping[str, Server]:
        return {
            f"server{number}": Server(pid, self._cluster.directory / str(number))
            for number, pid in enumerate(self._cluster.pids)
        }

    async def execute(self, statement: str, *parameters: object) -> _Rows:
        """Run a statement on the primary in its own transaction, on a connection that is then reused."""
        async with self._pool:
            connection = self._idle.pop() if self._idle else await self._connect(0)
            try:
                cursor = await connection.execute(statement, parameters or None)
                rows = await cursor.fetchall() if cursor.description else []
            except BaseException:
                await connection.close()
                raise
            self._idle.append(connection)
        return rows

    async def disconnect(self) -> None:
        while self._idle:
            await self._idle.pop().close()

    async def find_leader(self) -> str:
        return self.searched

    async def create(self, tasks: Sequence[Task]) -> None:
        rows = [(task.namespace, task.key, task.due_ms, task.metadata, task.payload) for task in tasks]
        await self.execute(_CREATE, json.dumps(rows))

    backfill = create

    async def move(self, task: Task) -> None:
        await self._update(task, "deliver_at = to_timestamp(%s / 1000.0)", task.due_ms)

    async def cancel(self, task: Task) -> None:
        await self._update(task, "state = 'canceled', finished_at = now()")

    async def work(self, namespace: str, on_delivery: Callable[[str], None]) -> None:
        while True:
            rows = []
            with suppress(psycopg.OperationalError):  # The primary is restarting.
                rows = await self.execute(_LEASE, namespace)
                for row in rows:
                    on_delivery(row[1])
                if rows:
                    await self.execute(_FINISH, [row[0] for row in rows])
            if not rows:
                await asyncio.sleep(_POLL_S)

    async def retain(self, namespaces: Sequence[str], retention_s: int) -> None:
        while True:
            with suppress(psycopg.OperationalError):
                await self.execute(_DELETE, list(namespaces), retention_s)
                await self.execute(_EXPIRE_LEASES)
            await asyncio.sleep(1)

    async def connect(self) -> None:
        self._idle.append(await self._connect(0))

    async def find_customer(self, customer: str) -> int:
        return len(await self.execute(_FIND_CUSTOMER, customer))

    async def find_next_day(self, namespace: str, customer: str) -> int:
        return len(await self.execute(_NEXT_DAY, namespace, customer))

    async def count_finished(self) -> int:
        return int((await self.execute("SELECT count(*) FROM tasks WHERE finished_at IS NOT NULL"))[0][0])

    async def summarize(self, server: str, due_s: range) -> Summary:
        ((position,),) = await self.execute("SELECT pg_current_wal_flush_lsn()::text")
        is_current = "SELECT NOT pg_is_in_recovery() OR pg_last_wal_replay_lsn() >= %s::pg_lsn"
        async with await self._connect(list(self.list_servers()).index(server)) as connection:
            while await (await connection.execute(is_current, [position])).fetchone() != (True,):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
            ((count, checksum),) = await (
                await connection.execute(_SUMMARY, (due_s.start, due_s.stop))
            ).fetchall()
        return Summary(int(count), int(checksum))

    async def restart(self) -> None:
        await asyncio.to_thread(self._cluster.restart_primary)
        await self.disconnect()

    async def join(self) -> None:
        await asyncio.to_thread(self._cluster.add_server)

    async def _connect(self, number: int) -> psycopg.AsyncConnection[Any]:
        return await psycopg.AsyncConnection.connect(self._cluster.urls[number], autocommit=True)

    async def _update(self, task: Task, assignments: str, *values: object) -> None:
        statement = f"UPDATE tasks SET {assignments} {_BY_KEY}"
        if not await self.execute(statement, *values, task.namespace, task.key):
            raise CheckFailed(f"{task.key} is lost")
