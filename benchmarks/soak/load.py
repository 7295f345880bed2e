"""The writes and the queries of the soak."""

import asyncio
import os
import random
import time
import uuid
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Final

import pymysql

from benchmarks.far_ahead.ledger import (
    KEY_PREFIX,
    SEARCHED_CUSTOMERS,
    TASKS_PER_CUSTOMER,
    CheckFailed,
    Task,
    format_customer,
    read_clock_ms,
)
from benchmarks.soak.faults import PATIENCE_S
from benchmarks.soak.ledger import SoakLedger
from benchmarks.soak.tasks import build_report, send_digest, send_message, to_datetime, to_ms
from benchmarks.support.security import connect_sql
from z4sql.cli.dev.local_cluster import PeerProcess
from z4sql.client import AsyncClient, NotFound, PreconditionFailed, Z4Error

Rows = Sequence[Sequence[Any]]

_SOON_MS: Final = 2_000
_OCCURRENCES_PER_SECOND: Final = 12
_MIN_INTERVAL_S: Final = 20
_SCHEDULE_CALLERS: Final = 16
_KEY_LOG_ENTRIES: Final = 11_000
"""The number of entries at which a Raft log is compacted."""
_SEARCHED_TASKS: Final = 100
_SCANNED: Final = timedelta(days=30)
"""The range of far due times that one scan reads, which keeps it within the statement timeout."""
_SQL_TIMEOUT_S: Final = 60
_SEARCH: Final = "SELECT 'search', deliver_at, id, state, unique_key FROM search WHERE value IN ({customers})"
_SCAN: Final = """
    SELECT 'scan', deliver_at, id, state, unique_key FROM tasks
    WHERE namespace LIKE '%' AND CONCAT(metadata->>'$.user_id', '') IN ({customers})
      AND (deliver_at BETWEEN '1970-01-01' AND '{near}' OR deliver_at BETWEEN '{start}' AND '{stop}')"""
"""The reference for `_SEARCH`. CONCAT keeps it from using the search index."""
_RECENT: Final = f"""FROM tasks WHERE namespace = '{send_message.namespace}'
    AND deliver_at BETWEEN NOW() - INTERVAL 1 HOUR AND NOW() + INTERVAL 1 DAY"""
_QUERIES: Final = (
    f"SELECT state, COUNT(*) {_RECENT} GROUP BY state",
    f"SELECT metadata->>'$.plan' AS plan, COUNT(*) {_RECENT} GROUP BY plan",
    f"SELECT * FROM search WHERE value = '{KEY_PREFIX}{{number}}'",
    f"SELECT id, payload {_RECENT} ORDER BY finished_at DESC LIMIT 20",
    f"SELECT COUNT(*) {_RECENT} AND payload_json->>'$.subscription' = '{{number}}'",
    "SELECT * FROM finished_last LIMIT 50",
    "SELECT * FROM namespaces",
    "SELECT * FROM consumers",
    f"SELECT LEFT(SOUNDEX(id), 2), MAX(LENGTH(payload)) {_RECENT} GROUP BY 1",
    "SELECT a.name, COUNT(*) FROM namespaces a JOIN namespaces b ON a.name <= b.name GROUP BY 1",
    "SHOW FULL COLUMNS FROM tasks",
)
"""The queries that must succeed. Their number must not be a multiple of the number of peers."""
_CARELESS_QUERY: Final = f"""
    WITH RECURSIVE numbers AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM numbers WHERE n < 500),
      pairs AS (SELECT CONCAT(a.n, '.', b.n) AS name FROM numbers a, numbers b UNION ALL SELECT id {_RECENT})
    SELECT {{hint}} COUNT(*) FROM pairs a JOIN pairs b
      ON a.name < b.name AND a.name LIKE CONCAT('%-', b.name)"""
"""A join that would need many minutes, and that ends only when its engine process is killed."""
_CARELESS_MS: Final = 500
_STOPPED_CODES: Final = {"timeout": (3024,), "KILL QUERY": (1317,), "KILL CONNECTION": (1317, 1053, 2013)}
"""The ways to stop a query, and the errors that its client can then get."""


class Writes:
    """The kinds of writes. The `step` of each method counts its calls.

    A write is retried with the same request ID until its outcome is known. Each task that stops waiting is
    replaced, because a growing number of tasks would look like a leak.

    Attributes:
        recent: The numbers of the tasks that were written most recently.
        errors: The number of retried calls, by the class of their error.
    """

    def __init__(self, client: AsyncClient, ledger: SoakLedger, seed: int) -> None:
        self._client, self._ledger = client, ledger
        self._random = random.Random(seed)
        self.recent: deque[int] = deque(maxlen=_SEARCHED_TASKS)
        self.errors: Counter[str] = Counter()

    async def create_schedules(self, total: int) -> None:
        """Create schedules that skip no occurrence. Their intervals differ, which spreads the occurrences."""
        numbers, mean_s = iter(range(total)), max(_MIN_INTERVAL_S, total / _OCCURRENCES_PER_SECOND)

        async def create() -> None:
            for number in numbers:
                task, every_s = send_digest.prepare(number).task, round(mean_s * (0.5 + number / total))
                call = partial(
                    self._client.schedules.set,
                    task.namespace,
                    name=f"digest-{number}",
                    every=every_s,
                    payload=task.payload,
                    overlap="all",
                    catch_up="all",
                )
                schedule = await self._retry(call)
                self._ledger.add_schedule(number, to_ms(schedule.created_at), every_s * 1_000)

        await asyncio.gather(*(create() for _ in range(_SCHEDULE_CALLERS)))

    async def fill_key_log(self) -> None:
        """Fill the Raft log of the keys, whose cache would otherwise grow for hours like a leak."""
        # Concurrent writes would share an entry.
        for _ in range(_KEY_LOG_ENTRIES):
            await self._retry(partial(self._client.keys.set, "soak/filler", os.urandom(100)))

    async def change_far_task(self, step: int) -> None:
        """Move a task that is due far ahead to another such time, make it due soon, or cancel it."""
        ledger = self._ledger
        number = ledger.start_change(len(ledger)).number
        try:
            if step % 3 == 0:
                await self._move(number, ledger.choose_far_due_ms())
                return
            if step % 3 == 1:
                await self._move(number, read_clock_ms() + _SOON_MS)
            else:
                await self._cancel(number)
        except (NotFound, PreconditionFailed) as error:
            raise CheckFailed(f"task {number} should be waiting, but cannot be changed: {error}") from error
        await self._create(ledger.choose_far_due_ms())

    async def race_with_delivery(self, step: int) -> None:
        """Create a task that is due soon. Postpone or cancel two of three at about their due time."""
        task = await self._create(read_clock_ms() + _SOON_MS)
        if step % 3 == 0:
            return
        await asyncio.sleep((task.due_ms - read_clock_ms() + self._random.randint(-400, 100)) / 1_000)
        try:
            if step % 3 == 1:
                await self._move(task.number, read_clock_ms() + 5 * _SOON_MS)
            else:
                await self._cancel(task.number)
        except NotFound, PreconditionFailed:
            # If the task was lost instead of delivered, it remains overdue in the ledger.
            self._ledger.undo_move(task.number)
            self._ledger.counts["changes that came too late"] += 1

    async def create_report(self, step: int) -> None:
        task = self._ledger.start_create(read_clock_ms())
        report = build_report.using(request_id=task.key, group=f"tenant-{step % 7}")
        await self._retry(partial(report.enqueue_async, task.number, os.urandom(100).hex()))
        self._ledger.confirm_create(task.number)

    async def write_key(self, step: int) -> None:
        key, value, ttl = f"soak/{step}", os.urandom(100), timedelta(seconds=2 * PATIENCE_S)
        await self._retry(partial(self._client.keys.set, key, value, ttl=ttl))
        with suppress(Z4Error):
            found = await self._client.keys.get(key)
            if found is None or found.value != value:
                raise CheckFailed(f"the key {key} was lost")
            self._ledger.counts["keys"] += 1

    async def _create(self, due_ms: int) -> Task:
        task = self._ledger.start_create(due_ms)
        message = send_message.using(
            deliver_at=to_datetime(due_ms), metadata=task.metadata, unique_key=task.key, request_id=task.key
        )
        await self._retry(partial(message.enqueue_async, task.number, "renewal"))
        self._ledger.confirm_create(task.number)
        self.recent.append(task.number)
        return task

    async def _move(self, number: int, due_ms: int) -> None:
        self._ledger.start_move(number, due_ms)
        await self._change(number, partial(self._client.reschedule, deliver_at=to_datetime(due_ms)))
        self._ledger.confirm_move(number, read_clock_ms())

    async def _cancel(self, number: int) -> None:
        await self._change(number, self._client.cancel)
        self._ledger.confirm_cancel(number, read_clock_ms())

    async def _change(self, number: int, method: Callable[..., Awaitable[object]]) -> None:
        key, request_id = f"{KEY_PREFIX}{number}", uuid.uuid4().hex
        await self._retry(partial(method, send_message.namespace, unique_key=key, request_id=request_id))
        self.recent.append(number)

    async def _retry[T](self, call: Callable[[], Awaitable[T]]) -> T:
        deadline_s = time.monotonic() + PATIENCE_S
        while True:
            try:
                return await call()
            except NotFound, PreconditionFailed:
                raise
            except Z4Error as error:
                if time.monotonic() > deadline_s:
                    raise
                self.errors[type(error).__name__] += 1
                await asyncio.sleep(1)


class Queries:
    """Runs SQL on each peer in turn. A query may fail during a fault, and occasionally on a busy machine."""

    def __init__(self, peers: Sequence[PeerProcess], ledger: SoakLedger, recent: Sequence[int]) -> None:
        """Search for the customers of the tasks whose numbers are in `recent` at that time."""
        self._peers, self._ledger, self._recent = peers, ledger, recent

    async def check_plans(self) -> None:
        """Raise `CheckFailed` unless the search can use the index and the scan cannot."""
        for template, expects_index in ((_SEARCH, True), (_SCAN, False)):
            statement = template.format(
                customers="'a'", near="2030-01-01", start="2031-01-01", stop="2032-01-01"
            )
            plan = await asyncio.to_thread(_query, self._peers[0], f"EXPLAIN {statement}")
            if ("search index" in str(plan)) != expects_index:
                raise CheckFailed(f"unexpected plan for {statement}: {plan}")

    async def run_query(self, step: int) -> None:
        await self.try_query(step, _QUERIES[step % len(_QUERIES)].format(number=len(self._ledger) - 1))

    async def stop_careless_query(self, step: int) -> None:
        """Start an endless join, and stop it. Each peer gets each way of stopping in turn."""
        peer = self._peers[step % len(self._peers)]
        stop = list(_STOPPED_CODES)[step // len(self._peers) % len(_STOPPED_CODES)]
        started_ms = read_clock_ms()
        try:
            await asyncio.to_thread(_run_until_stopped, peer, stop)
        except pymysql.MySQLError as error:
            self._count_failure(peer, started_ms, error)
        else:
            self._ledger.counts["stopped queries"] += 1

    async def compare_search(self, step: int) -> None:
        """Compare a search with a scan, for the tasks that fall due during the run or in one later month."""
        unchanged = step % SEARCHED_CUSTOMERS
        numbers = {unchanged, *(number // TASKS_PER_CUSTOMER for number in self._recent)}
        customers = ", ".join(f"'{format_customer(number)}'" for number in numbers)
        near = to_datetime(self._ledger.first_due_s * 1_000).replace(tzinfo=None)
        start = near + step % 13 * _SCANNED
        stop = start + _SCANNED
        # One statement reads one snapshot, so concurrent writes cause no difference.
        statement = f"{_SEARCH} UNION ALL {_SCAN}"
        statement = statement.format(customers=customers, near=near, start=start, stop=stop)
        if (rows := await self.try_query(step, statement)) is None:
            return
        searched = [tuple(row[1:]) for row in rows if row[0] == "search"]
        found = Counter(row for row in searched if row[0] <= near or start <= row[0] <= stop)
        scanned = Counter(tuple(row[1:]) for row in rows if row[0] == "scan")
        if found != scanned:
            raise CheckFailed(f"only the search found {found - scanned}, and only the scan {scanned - found}")
        if missing := {task.key for task in self._ledger.list_waiting(unchanged)} - {
            row[-1] for row in searched
        }:
            raise CheckFailed(f"the search did not find the waiting tasks {missing}")
        self._ledger.counts["searches compared with scans"] += 1
        self._ledger.counts["compared rows"] += scanned.total()

    async def try_query(self, step: int, statement: str) -> Rows | None:
        """Return the rows of a statement, or None if it fails."""
        peer = self._peers[step % len(self._peers)]
        started_ms = read_clock_ms()
        try:
            rows = await asyncio.to_thread(_query, peer, statement)
        except pymysql.MySQLError as error:
            self._count_failure(peer, started_ms, error)
            return None
        self._ledger.counts["queries"] += 1
        return rows

    def _count_failure(self, peer: PeerProcess, started_ms: int, error: pymysql.MySQLError) -> None:
        if self._ledger.has_fault(started_ms, read_clock_ms()):
            self._ledger.counts["queries that failed during a fault"] += 1
        else:
            self._ledger.counts["queries that failed without a fault"] += 1
            print(f"a query failed on {peer.name}: {error}", flush=True)


def _query(peer: PeerProcess, statement: str) -> Rows:
    with connect_sql(peer, read_timeout=_SQL_TIMEOUT_S) as connection:
        cursor = connection.cursor()
        cursor.execute(statement)
        return cursor.fetchall()


def _run_until_stopped(peer: PeerProcess, stop: str) -> None:
    """Run the careless query until ``stop`` ends it, and raise any other error that it gets."""
    hint = f"/*+ MAX_EXECUTION_TIME({_CARELESS_MS}) */" if stop == "timeout" else ""
    with connect_sql(peer, read_timeout=_SQL_TIMEOUT_S) as connection, ThreadPoolExecutor(1) as thread:
        running = thread.submit(connection.cursor().execute, _CARELESS_QUERY.format(hint=hint))

        # A KILL has no effect if it arrives before the query.
        while not wait([running], _CARELESS_MS / 1_000).done:
            if stop != "timeout":
                with suppress(pymysql.MySQLError):
                    _query(peer, f"{stop} {connection.thread_id()}")

    error = running.exception()
    if error is None:
        raise CheckFailed(f"the careless query finished on {peer.name} before its {stop}")
    if error.args[0] not in _STOPPED_CODES[stop]:
        raise error
