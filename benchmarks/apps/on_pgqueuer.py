"""The application on PgQueuer. Its worker uses asyncpg and uvloop, and its tables are durable."""

import asyncio
import os
import signal
from collections.abc import Callable

import asyncpg
import psycopg
import uvloop
from pgqueuer import AsyncpgDriver, Job, PgQueuer, Queries
from pgqueuer.db import SyncPsycopgDriver
from pgqueuer.queries import SyncQueries

from benchmarks.apps import HANDLER_S, PAYLOAD, RESULT, URL_VARIABLE, report_start

_URL = os.environ[URL_VARIABLE]


def prepare() -> None:
    async def create_tables() -> None:
        connection = await asyncpg.connect(_URL)
        if not await connection.fetchval("SELECT to_regclass('pgqueuer')"):
            await Queries(AsyncpgDriver(connection)).install()

    uvloop.run(create_tables())


def connect() -> Callable[[float], object]:
    queries = SyncQueries(SyncPsycopgDriver(psycopg.connect(_URL, autocommit=True)))
    return lambda now_s: queries.enqueue("job", f"{now_s!r} {PAYLOAD}".encode())


def work(concurrency: int) -> None:
    async def serve() -> None:
        queue = PgQueuer.from_asyncpg_connection(await asyncpg.connect(_URL))

        @queue.entrypoint("job")
        async def job(task: Job) -> object:
            report_start(float(task.payload.split()[0]))
            return await asyncio.sleep(HANDLER_S, RESULT)

        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, queue.shutdown.set)
        # This is the largest batch that the library allows for this concurrency.
        await queue.run(batch_size=concurrency // 2, max_concurrent_tasks=concurrency)

    uvloop.run(serve())
