"""A real peer that has unrelated data of a given scale, and whose work is counted."""

import asyncio
import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import pymysql

from tests.growth.counting import sitecustomize
from tests.server.web.http_requests import send_http
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import NewTask
from z4sql.proto.rpcs import Rpc
from z4sql.tasks.formats import keys
from z4sql.testing import TestCluster
from z4sql.times import to_epoch_us

REMINDERS, CELERY, DJANGO = "clinic.send_reminder", "shop.celery", "django.default"
DAY = timedelta(days=1)
NEXT_WEEK = datetime.now(UTC) + 7 * DAY
"""A due time before that of all unrelated waiting tasks."""
_FAILED_AT = NEXT_WEEK - 30 * DAY
"""The due time of the unrelated dead tasks, by which their keys are recognized."""
_WAITING = 1_100
"""The number of waiting tasks at scale 1. SQL scans fewer than 1,024 tasks instead of using the index."""
_OTHERS = 110
"""The number of other items of each kind. Scale 1 fills a page, and scale 8 fits into the history."""
_SEARCH_INDEX = keys.SLOT + keys.SLOT_OF + keys.SEARCH_BUCKET + keys.FREED + keys.MARKED
_EXPIRING = keys.EXPIRY + keys.REQUEST + keys.ENDED_LEASE_BATCH
"""The kinds of rows of which any command deletes a few, once they are 15 minutes old."""
_NEVER_POLLED = keys.TASK + keys.PAYLOAD + keys.MOVED + keys.SCHEDULE + keys.SUMMARY + keys.WAITING
"""The kinds of rows that count each time. The others count once, because timers repeat their reads."""
_PROBES = (Rpc.CHECK_HEALTH, Rpc.GET_CLUSTER_ID, Rpc.GET_CLUSTER_INFO)
_KINDS = {
    keys.TASK: "tasks",
    keys.HISTORY: "history",
    keys.SCHEDULE: "schedules",
    keys.LANE: "groups",
    keys.WAITING: "groups",
    keys.DUE: "due",
    keys.AT_TIME: "due",
}


class Work(NamedTuple):
    """The numbers of rows that were read, by kind, and the numbers of calls, by path."""

    rows: Counter[str]
    calls: Counter[str]


def _classify(key: bytes) -> str:
    if keys.time_bytes(to_epoch_us(_FAILED_AT)) in key:
        return "failures"
    return _KINDS.get(key[:1], f"prefix {key[:1].decode()}")


class CountedCluster(TestCluster):
    """A cluster with `scale` units of unrelated data. `measure` appends to `measured`."""

    def __init__(self, directory: Path, scale: int) -> None:
        super().__init__(rpc_timeout=HANG_TIMEOUT_S)
        self.directory, self.scale = directory, scale
        self.measured: list[Work] = []
        self._names = (f"own-{number}" for number in count())
        self._work_log = directory / "work"
        self._work_log.touch()
        paths = filter(None, [str(Path(sitecustomize.__file__).parent), os.environ.get("PYTHONPATH")])
        self._environment = {
            "PYTHONPATH": os.pathsep.join(paths),
            sitecustomize.VARIABLE: str(self._work_log),
        }

    def start(self) -> None:
        with patch.dict(os.environ, self._environment):
            super().start()

    @contextmanager
    def measure(self, *, polls: bool = False) -> Iterator[None]:
        """Count the work of the block, which must wait for its consequences.

        Args:
            polls: Whether a timer repeats the block's calls. Each row and each RPC then counts once.
        """
        os.truncate(self._work_log, 0)
        yield
        self.wait_for_index()
        work = Work(Counter(), Counter())
        for line, times in self.read_log().items():
            if line.startswith("/"):
                work.calls[line] = 1 if polls or line in _PROBES else times
            elif (key := bytes.fromhex(line))[0] not in _SEARCH_INDEX + _EXPIRING:
                work.rows[_classify(key)] += times if key[0] in _NEVER_POLLED and not polls else 1
        self.measured.append(work)

    def read_log(self) -> Counter[str]:
        """Return how often each key was read and each RPC was called since the latest measurement started."""
        return Counter(self._work_log.read_text().split("\n")[:-1])

    def wait_for_calls(self, rpc: Rpc, calls: int = 1) -> None:
        """Wait until the peer has received a number of calls since the latest measurement started."""
        wait_for(lambda: self.read_log()[rpc] >= calls, rpc)

    def wait_for_index(self) -> None:
        def is_complete() -> bool:
            index = self.call(Rpc.GET_CLUSTER_INFO).get("searchIndex")
            return index is not None and not any(
                int(index.get(one, 0)) for one in ("pendingTasks", "missingTasks")
            )

        wait_for(is_complete, "the search index")

    def send(self, path: str, body: object = None) -> Any:
        response = send_http(int(self.address.rpartition(":")[2]), path, body)
        assert response.status == 200, response.text
        return response.content

    def call(self, rpc: Rpc, **fields: object) -> Any:
        return self.send(rpc, fields)

    def query(self, statements: str) -> Sequence[Any]:
        """Execute statements linearizably, and return the rows of the last one."""
        with pymysql.connect(host="127.0.0.1", port=self.sql_port, user="root", database="z4") as connection:
            cursor = connection.cursor()
            for statement in statements.strip("; \n").split(";"):
                cursor.execute(statement)
            return cursor.fetchall()

    @contextmanager
    def run_python(self, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run a program of the application in `directory`, and kill it after the block."""
        environment = os.environ | self._environment | {"Z4_ENDPOINT": self.address}
        with subprocess.Popen([sys.executable, *arguments], cwd=self.directory, env=environment) as process:
            try:
                yield process
            finally:
                process.kill()

    def choose_name(self) -> str:
        return next(self._names)

    def create(self, tasks: int = 3, namespace: str = REMINDERS, **options: Any) -> list[str]:
        """Create tasks, which by default are due next week, and return their IDs."""
        return self.create_all([NewTask(namespace, **{"deliver_at": NEXT_WEEK, **options})] * tasks)

    def create_all(self, tasks: Sequence[NewTask]) -> list[str]:
        ids = [one for one in self.client.create_many(tasks) if isinstance(one, str)]
        assert len(ids) == len(tasks)
        self.wait_for_index()
        return ids

    def finish(self, tasks: int, namespace: str = REMINDERS, *, error: str = "") -> None:
        """Lease due tasks, and complete them, or let them die of `error`."""
        while tasks:
            leased = self.call(Rpc.LEASE, namespaces=[namespace], max_tasks=min(tasks, 100), wait_ms=60_000)
            acks = [{"lease_token": one["leaseToken"]} for one in leased["deliveries"]]
            assert acks
            nacks = [{**ack, "error": error, "dead": True} for ack in acks]
            self.call(Rpc.SETTLE, namespaces=[namespace], **({"nacks": nacks} if error else {"acks": acks}))
            tasks -= len(acks)

    def create_dead(self, tasks: int = 3, namespace: str = REMINDERS, **options: Any) -> list[str]:
        ids = self.create(tasks, namespace, deliver_at=None, **options)
        self.finish(tasks, namespace, error="KeyError: 'fr'")
        return ids

    def add_unrelated_data(self) -> None:
        """Add tasks, failures, history and schedules to the namespaces that the operations use."""
        others = _OTHERS * self.scale
        for namespace in (REMINDERS, CELERY):
            self.create(others, namespace, deliver_at=_FAILED_AT - DAY)
            self.finish(others, namespace)
        self.create(others, deliver_at=_FAILED_AT)
        self.finish(others, error="OSError: the mail server is down")
        for namespace in (CELERY, DJANGO):
            self.create(2 * others, namespace, deliver_at=NEXT_WEEK + 60 * DAY, metadata={"task_id": "other"})
        reminders = [
            NewTask(
                REMINDERS,
                NEXT_WEEK + 60 * DAY + timedelta(minutes=number),
                metadata={"customer": f"other-{number}"},
                payload=json.dumps({"email": f"other-{number}"}).encode(),
                unique_key=f"other-{number}" if number % 10 == 0 else "",
                group=f"other-{number}" if number % 10 == 1 else "",
            )
            for number in range(_WAITING * self.scale)
        ]
        asyncio.run(self._add_changes_and_schedules(self.create_all(reminders)[:others]))
        self.query("SELECT COUNT(*) FROM namespaces")

    async def _add_changes_and_schedules(self, ids: Sequence[str]) -> None:
        async def change(part: Sequence[str]) -> None:
            for task_id in part:
                await client.reschedule(REMINDERS, task_id, NEXT_WEEK + 50 * DAY)
                await client.cancel(REMINDERS, task_id)
                await client.schedules.set(REMINDERS, name=task_id, every=3_600, first_day=NEXT_WEEK.date())

        async with self.async_client() as client:
            await asyncio.gather(*(change(ids[start::50]) for start in range(50)))
