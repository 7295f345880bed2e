"""The application on Awa, whose runtime is written in Rust. The comments cite the documentation of Awa 0.6.

Awa has two storage engines. Its documentation recommends queue storage, but the earlier engine, which it
calls canonical, can be faster when jobs are inserted singly. The benchmark therefore runs both.
"""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import awa
import psycopg
import uvloop

from benchmarks.apps import (
    CONNECTIONS,
    HANDLER_S,
    PAYLOAD,
    URL_VARIABLE,
    VARIANT_VARIABLE,
    AsyncProducer,
    report_start,
)

_URL = os.environ[URL_VARIABLE]
_IS_CANONICAL = os.environ[VARIANT_VARIABLE] == "canonical"
_QUEUE = "jobs"
_DEFAULT_CONCURRENCY = 10
"""Awa has no default concurrency, so it gets that of z4."""
_ENQUEUE_SHARDS = 8
"""The fastest value for concurrent producers in configuration.md, "Sharding the enqueue head per queue"."""
_WORKER_CONNECTIONS = 24
"""Four per queue and 20 more, as in benchmarking.md, "Tuning guidelines"."""


@dataclass
class Call:
    """The arguments of a job. The time is a string, because its last bits identify the job."""

    enqueued_s: str
    payload: str


def prepare() -> None:
    # The producers are forked afterward, so this process must not start the library's threads.
    subprocess.run([sys.executable, "-c", f"import awa; awa.Client({_URL!r}).migrate()"], check=True)
    if _IS_CANONICAL:
        return
    with psycopg.connect(_URL) as connection:
        # The producers start before the worker, so the database would otherwise keep the canonical engine.
        # See queue-storage-substrate.md, "Fresh install".
        connection.execute("SELECT awa.storage_auto_finalize_if_fresh('awa')")
        connection.execute(
            "INSERT INTO awa.queue_meta (queue, enqueue_shards) VALUES (%s, %s) ON CONFLICT DO NOTHING",
            (_QUEUE, _ENQUEUE_SHARDS),
        )


def connect() -> Callable[[float], object]:
    client = awa.Client(_URL, max_connections=1)

    def enqueue(now_s: float) -> object:
        while True:
            # The first inserts into a shard race to create its sequences, and all but one are rolled back.
            with suppress(awa.UniqueConflict):
                # configuration.md, "Producer path choice", recommends COPY, which is slower for one job.
                return client.insert(Call(repr(now_s), PAYLOAD), queue=_QUEUE)

    return enqueue


class _AsyncProducer:
    def __init__(self) -> None:
        self._client = awa.AsyncClient(_URL, max_connections=CONNECTIONS)

    async def enqueue(self, now_s: float) -> None:
        while True:
            # `connect` explains this conflict.
            with suppress(awa.UniqueConflict):
                await self._client.insert(Call(repr(now_s), PAYLOAD), queue=_QUEUE)
                return

    async def enqueue_many(self, times_s: list[float]) -> None:
        # Each storage engine has a method that uses COPY. See configuration.md, "Producer path choice".
        copy = self._client.insert_many_copy if _IS_CANONICAL else self._client.enqueue_many_copy
        await copy([Call(repr(time_s), PAYLOAD) for time_s in times_s], queue=_QUEUE)


async def connect_async() -> AsyncProducer:
    return _AsyncProducer()


def work(concurrency: int | None) -> None:
    async def serve() -> None:
        client, stopped = awa.AsyncClient(_URL, max_connections=_WORKER_CONNECTIONS), asyncio.Event()

        @client.task(Call, queue=_QUEUE)
        async def job(task: awa.Job) -> None:
            report_start(float(task.args.enqueued_s))
            # Awa stores no results.
            if HANDLER_S:
                await asyncio.sleep(HANDLER_S)

        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
        # The defaults for claims and completions follow configuration.md, "Hot-Queue Claim Control".
        await client.start([(_QUEUE, concurrency or _DEFAULT_CONCURRENCY)])
        await stopped.wait()
        await client.shutdown()

    uvloop.run(serve())
