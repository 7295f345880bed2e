"""Live traffic for ``z4 demo``: an airline's typed tasks, two workers, and an incident to investigate.

The workers run different releases, and the newer one cannot parse some phone numbers.
"""

import asyncio
import logging
import os
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Final
from zlib import crc32

from z4sql.app import App
from z4sql.cli.dev.demo_flights import flight_rows
from z4sql.client import Client, NewTask, change_reason

DEPARTURES: Final = "airline.depart"
BOARDING_PASSES: Final = "airline.send_boarding_pass"
_RELEASES: Final = {"worker-1:41": "2.3.0", "worker-2:57": "2.4.0"}
"""The release of each worker, by the worker's name."""
_FAULTY_RELEASE: Final = "2.4.0"
_PASSENGERS: Final = ("ada", "alan", "barbara", "donald", "edsger", "frances", "grace", "leslie", "margaret")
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
_EARLY_FLIGHTS: Final = 60
"""The number of flights that depart in the first seconds, so that both failures soon become alerts."""
_EARLY_INTERVAL: Final = timedelta(milliseconds=200)

_log = logging.getLogger("airline")


class _Airline:
    """One release of the demo's application."""

    def __init__(self, endpoints: Sequence[str], release: str) -> None:
        app = App("airline", endpoints, release=release, inherit_metadata=["flight"])

        @app.task
        def depart(flight: str, destination: str) -> None:
            # Each flight has three passengers, one of whom has a number that the faulty release rejects.
            seed = crc32(f"{flight} {destination}".encode())
            for number in range(seed, seed + 3):
                email = f"{_PASSENGERS[number % len(_PASSENGERS)]}@example.com"
                if number % 3 == 0:
                    phone = f"+44 20 7946 0{number % 1000:03}"
                else:
                    phone = f"+1 555 01{number % 100:02}"
                send_boarding_pass.enqueue(email, phone, flight)

            if seed % 4 == 0:
                update_display.enqueue(flight, destination)
                offer_upgrade.enqueue(f"{_PASSENGERS[seed % len(_PASSENGERS)]}@example.com")

        @app.task(max_attempts=1)
        def send_boarding_pass(email: str, phone: str, flight: str) -> None:
            _log.info("sending the boarding pass for %s to %s", flight, email)
            if release == _FAULTY_RELEASE and not phone.startswith("+1 "):
                raise ValueError(f"cannot parse the phone number {phone} of {email}")

        @app.task(max_attempts=5)
        def update_display(flight: str, destination: str) -> None:
            _log.info("showing %s to %s as departed", flight, destination)
            raise ConnectionError("connection to displays.example.com:443 refused")

        @app.task
        def offer_upgrade(email: str) -> None:
            _log.info("offering an upgrade to %s", email)

        self.app = app
        self.depart = depart
        self.offer_upgrade = offer_upgrade


@contextmanager
def run(endpoints: Sequence[str], historical_namespaces: Sequence[str] = ()) -> Iterator[None]:
    """Create tasks that are due over the next hours, and run the demo's workers until the context exits.

    Args:
        endpoints: The service addresses of the cluster.
        historical_namespaces: Namespaces to pause because their tasks will be years old.
    """
    # The failures are intentional, so their logs belong in z4 and not on the terminal.
    logging.getLogger("z4.worker").setLevel(logging.CRITICAL)
    _log.addHandler(logging.FileHandler(os.devnull))  # A failure stores only lines that a handler writes.
    _log.setLevel(logging.INFO)

    workers = {name: _Airline(endpoints, release) for name, release in _RELEASES.items()}
    airline = next(iter(workers.values()))
    with Client(endpoints, rpc_timeout=120) as client:
        with change_reason("These tasks are historical data for queries"):
            for namespace in historical_namespaces:
                client.namespaces.pause(namespace)
        with change_reason("The prices in the offers are wrong"):
            client.namespaces.pause(airline.offer_upgrade.namespace)

        with _run_workers(workers):
            tasks = _generate_departures(airline, datetime.now(UTC) + _START_DELAY)
            while batch := list(islice(tasks, _BATCH_SIZE)):
                client.create_many(batch)
            yield


@contextmanager
def _run_workers(workers: dict[str, _Airline]) -> Iterator[None]:
    """Run the workers in a background thread, and wait for their shutdown when the context exits."""
    lifetime: Future[None] = Future()
    thread = threading.Thread(
        target=asyncio.run, args=(_serve(workers, lifetime),), name="demo workers", daemon=True
    )
    thread.start()
    try:
        yield
    finally:
        # gRPC's threads can crash the process if a worker is still running when the interpreter exits.
        lifetime.cancel()
        thread.join()


async def _serve(workers: dict[str, _Airline], lifetime: Future[None]) -> None:
    """Run the workers until `lifetime` is canceled."""
    with suppress(asyncio.CancelledError):
        async with asyncio.TaskGroup() as group:
            for name, airline in workers.items():
                group.create_task(airline.app.run_worker_async(name=name))
            await asyncio.wrap_future(lifetime)


def _generate_departures(airline: _Airline, start_at: datetime) -> Iterator[NewTask]:
    for number, (after, row) in enumerate(_list_flights()):
        flight = f"{row['carrier']} {row['flight']}"
        delay = number * _EARLY_INTERVAL if number < _EARLY_FLIGHTS else after
        departure = airline.depart.using(deliver_at=start_at + delay, metadata={"flight": flight})
        yield departure.prepare(flight, row["dest"]).task


def _list_flights() -> Iterator[tuple[timedelta, dict[str, str]]]:
    """Yield the flights to replay, each with the time from the start of the demo to its departure."""
    for row in flight_rows(whole_year=False):
        day = int(row["day"])
        if day not in _WEEK:
            continue

        # The flight number supplies the seconds, which spreads the flights that depart in the same minute.
        hour, minute = divmod(int(row["sched_dep_time"]), 100)
        second = int(row["flight"]) % 60
        after = timedelta(hours=hour - _FIRST_HOUR, minutes=minute, seconds=second)
        if timedelta(0) <= after < _TRAFFIC_WINDOW:
            # Offset each day, so that a daily flight does not look like a duplicate delivery.
            yield (after + day * _DAY_OFFSET) % _TRAFFIC_WINDOW, row
