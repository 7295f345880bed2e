"""Live traffic for ``z4 demo``: tasks that become due while it runs, and a worker for them."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Final

from z4sql.cli.dev.demo_flights import flight, flight_rows
from z4sql.client import Client, Dead, NewTask, Task, Worker

_WEEK: Final = range(1, 8)
"""The days of July whose flights the demo replays simultaneously, so that a flight departs every few
seconds.
"""
_FIRST_HOUR: Final = 8
_DAY_OFFSET: Final = timedelta(minutes=67)
_TRAFFIC_WINDOW: Final = timedelta(hours=8)
_BATCH_SIZE: Final = 500
_START_DELAY: Final = timedelta(seconds=5)
"""Delay before the first task is due, so that no task is already late when it is created."""
_MESSAGES: Final = 24
_CONNECTION_ERROR: Final = "connection to sms.example.com:443 refused"


def start(endpoints: Sequence[str], historical_namespaces: Sequence[str] = ()) -> None:
    """Start the demo worker in a background thread, and create tasks that are due over the next hours.

    Args:
        endpoints: The service addresses of the cluster.
        historical_namespaces: Namespaces to pause because their tasks will be years old.
    """
    # The handler's failures are intentional, so do not log them to the terminal.
    logging.getLogger("z4.worker").setLevel(logging.ERROR)
    threading.Thread(target=_create_worker(endpoints).run, name="demo worker", daemon=True).start()
    start_at = datetime.now(UTC) + _START_DELAY
    with Client(endpoints, timeout_s=120) as client:
        for namespace in historical_namespaces:
            client.namespaces.pause(namespace)
        tasks = _generate_tasks(start_at)
        while batch := list(islice(tasks, _BATCH_SIZE)):
            client.create_many(batch)


def _create_worker(endpoints: Sequence[str]) -> Worker:
    worker = Worker(endpoints, name="demo-worker")

    @worker.handler("departures", concurrency=4)
    def depart(_task: Task) -> None:
        """Do nothing, so that the task is acknowledged."""

    @worker.handler("boarding_sms")
    def send(task: Task) -> None:
        if "@" in task.metadata["to"]:
            raise Dead(f"invalid phone number: {task.metadata['to']}")
        raise ConnectionError(_CONNECTION_ERROR)

    return worker


def _generate_tasks(start_at: datetime) -> Iterator[NewTask]:
    for number in range(_MESSAGES):
        to = f"+1 555 01{number:02}" if number else "newuser@example.com"
        metadata = {"to": to, "template": "boarding"}
        yield NewTask(
            "boarding_sms",
            start_at + timedelta(seconds=2 * number),
            metadata=metadata,
            payload=b"Boarding now",
        )
    for row in flight_rows():
        if row["month"] != "7" or int(row["day"]) not in _WEEK:
            continue
        hour, minute = divmod(int(row["sched_dep_time"]), 100)
        after = timedelta(hours=hour - _FIRST_HOUR, minutes=minute, seconds=int(row["flight"]) % 60)
        if timedelta(0) <= after < _TRAFFIC_WINDOW:
            # Offset each day, so that a daily flight does not look like a duplicate delivery.
            after = (after + int(row["day"]) * _DAY_OFFSET) % _TRAFFIC_WINDOW
            # Omit the delay, which is unknown before departure.
            known = {"flight": f"{row['carrier']} {row['flight']}", "dest": row["dest"]}
            yield replace(flight(row, "departures", start_at + after), metadata=known)
