"""The application on PgQueuer. Its worker uses asyncpg and uvloop, and its tables are durable."""

import asyncio
import os
import signal
from collections.abc import Callable

import asyncpg
import psycopg
import uvloop
from pgqueuer import AsyncpgDriver, AsyncpgPoolDriver, Job, PgQueuer, Queries
from pgqueuer.db import SyncPsycopgDriver
from pgqueuer.queries import SyncQueries

from benchmarks.apps import CONNECTIONS, HANDLER_S, PAYLOAD, RESULT, URL_VARIABLE, AsyncProducer, report_start

_URL = os.environ[URL_VARIABLE]


def prepare() -> None:
    async def create_tables() -> None:
        connection = await asyncpg.connect(_URL)
        if not await connection.fetchval("SELECT to_regclass('pgqueuer')"):
            await Queries(AsyncpgDriver(connection)).install()

    uvloop.run(create_tables())


def connect() -> Callable[[float], object]:
    queries = SyncQueries(SyncPsycopgDriver(psycopg.connect(_URL, autocommit=True)))
    return lambda now_s: queries.enqueue("job", _encode(now_s))


def _encode(time_s: float) -> bytes:
    return f"{time_s!r} {PAYLOAD}".encode()


class _AsyncProducer:
    def __init__(self, pool: asyncpg.Pool) -> None:
        self._queries = Queries(AsyncpgPoolDriver(pool))

    async def enqueue(self, now_s: float) -> None:
        await self._queries.enqueue("job", _encode(now_s))

    async def enqueue_many(self, times_s: list[float]) -> None:
        entrypoints = ["job"] * len(times_s)
        payloads = [_encode(time_s) for time_s in times_s]
        priorities = [0] * len(times_s)
        await self._queries.enqueue(entrypoints, payloads, priorities)


async def connect_async() -> AsyncProducer:
    return _AsyncProducer(await asyncpg.create_pool(_URL, min_size=CONNECTIONS, max_size=CONNECTIONS))


def work(concurrency: int | None) -> None:
    async def serve() -> None:
        queue = PgQueuer.from_asyncpg_connection(await asyncpg.connect(_URL))

        @queue.entrypoint("job")
        async def job(task: Job) -> object:
            report_start(float(task.payload.split()[0]))
            if not HANDLER_S:
                return None
            return await asyncio.sleep(HANDLER_S, RESULT)

        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, queue.shutdown.set)
        if concurrency is None:
            await queue.run()
        else:
            # This is the largest batch that the library allows for this concurrency.
            await queue.run(batch_size=concurrency // 2, max_concurrent_tasks=concurrency)

    uvloop.run(serve())
