"""A load that moves and cancels waiting tasks, and compares each peer's searches with its own record."""

import itertools
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Self

import pymysql

from tests.system.support.peers import FaultyPeer
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import is_serving_sql
from z4sql.client import Client, Task, Worker

_NAMESPACE = "reminders"
_DAY = timedelta(days=1)
_CUSTOMERS = ("ada", "marie")
_KEYWORD_SEARCH = """
    SELECT id, state, deliver_at FROM recent_tasks WHERE namespace = 'reminders' AND %s MEMBER OF (keywords)
"""
_TABLE_SEARCH = "SELECT id, state, deliver_at FROM search WHERE value = %s"

_Row = tuple[str, str, datetime]
"""The ID, the state and the due time of a task."""


class Reminders:
    """A producer and a worker that run within the context, and must not get an error."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self._client = Client(addresses, rpc_timeout=HANG_TIMEOUT_S)
        self._worker = Worker(addresses, rpc_timeout=HANG_TIMEOUT_S)
        self._worker.handler(_NAMESPACE, ack_deadline=timedelta(seconds=2))(self._handle)
        self._expected: dict[str, set[_Row]] = {customer: set() for customer in _CUSTOMERS}
        """The rows that each customer's search must return, once the due tasks have run."""
        self._runs: list[tuple[str, datetime]] = []
        self._producing = threading.Lock()
        self._stopped = threading.Event()
        self._pool = ThreadPoolExecutor(2)

    def __enter__(self) -> Self:
        self._client.namespaces.set(_NAMESPACE, max_attempts=100, max_backoff=timedelta(seconds=1))
        self._working = self._pool.submit(self._worker.run)
        self._producer = self._pool.submit(self._produce)
        return self

    def __exit__(self, *_error: object) -> None:
        self._stopped.set()
        self._worker.stop()
        self._pool.shutdown()
        self._client.close()

    def finish(self) -> None:
        """Stop the producer, and the worker after the due tasks have run."""
        self._stopped.set()
        self._producer.result()
        self._check_runs()
        self._worker.stop()
        self._working.result()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Pause the producer, and check that exactly the due tasks have run, none of them early."""
        with self._producing:
            if self._producer.done():
                self._producer.result()
            self._check_runs()
            yield

    def check_searches(self, peer: FaultyPeer, *, has_search_table: bool) -> None:
        """Check that the peer finds each customer's tasks through gRPC and SQL. Call it while `paused`."""
        wait_for(lambda: is_serving_sql(peer.ports.sql), f"the SQL port of {peer.name}")
        with (
            Client(peer.service_address, rpc_timeout=HANG_TIMEOUT_S) as client,
            pymysql.connect(host="127.0.0.1", port=peer.ports.sql, user="root", database="z4") as connection,
            connection.cursor() as cursor,
        ):
            cursor.execute("SET SESSION z4_consistency = 'linearizable'")
            for customer, expected in self._expected.items():
                tasks = client.list(_NAMESPACE, metadata={"customer": customer}, linearizable=True)
                assert sorted((one.id, one.state, one.deliver_at) for one in tasks) == sorted(expected)
                searches = [_KEYWORD_SEARCH, _TABLE_SEARCH] if has_search_table else [_KEYWORD_SEARCH]
                for sql in searches:
                    cursor.execute(sql, [customer])
                    rows = [(task_id, state, due.replace(tzinfo=UTC)) for task_id, state, due in cursor]
                    assert sorted(rows) == sorted(expected), (peer.name, sql)

    def _check_runs(self) -> None:
        rows = itertools.chain(*self._expected.values())
        due_times = {task_id: due for task_id, state, due in rows if state == "done"}

        def are_done() -> bool:
            tasks = self._client.list(_NAMESPACE, states=["done"], linearizable=True)
            return {task.id for task in tasks} >= due_times.keys()

        wait_for(are_done, "the due reminders to run")
        assert {task_id for task_id, _ in self._runs} == due_times.keys()
        assert not [(task_id, started) for task_id, started in self._runs if started < due_times[task_id]]

    def _handle(self, task: Task) -> None:
        self._runs.append((task.id, datetime.now(UTC)))

    def _produce(self) -> None:
        """Create tasks for tomorrow, and postpone, advance or cancel each of them."""
        plans = itertools.cycle(itertools.product(_CUSTOMERS, ("scheduled", "done", "canceled")))
        while not self._stopped.wait(0.1):
            customer, state = next(plans)
            with self._producing:
                due = datetime.now(UTC) + _DAY
                task_id = self._client.create(_NAMESPACE, deliver_at=due, metadata={"customer": customer})
                delay = timedelta(seconds=1) if state == "done" else 2 * _DAY
                due = datetime.now(UTC) + delay
                self._client.reschedule(_NAMESPACE, task_id, due)
                if state == "canceled":
                    self._client.cancel(_NAMESPACE, task_id)
                self._expected[customer].add((task_id, state, due))
