"""A delayed task is due in z4 when a Celery worker on Redis would start it, however its time is stated."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from celery import Celery

from tests.contrib.celery.application import Shop, add, create_app, flaky, run_celery_worker
from tests.servers import run_redis
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

HOUR = timedelta(hours=1)
EAST, WEST = "Asia/Shanghai", "America/Phoenix"
"""Zones without daylight saving time, whose changes shift Celery's countdowns."""
TIMER_TOLERANCE = timedelta(minutes=1)
"""The allowed error of a timer on Redis, which is converted to monotonic time and back."""
CASES = [
    pytest.param(
        *case, marks=() if case in (("z4", EAST, False), ("z4", WEST, True)) else pytest.mark.scenario
    )
    for case in product(("z4", "redis"), (EAST, WEST), (True, False))
]


@pytest.fixture(autouse=True)
def configure_zone(zone: str, enable_utc: bool) -> Iterator[None]:
    """Set the zone of Celery and of the operating system, for the producer and the worker."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SHOP_SETTINGS", json.dumps({"timezone": zone, "enable_utc": enable_utc}))
        patch.setenv("TZ", zone)
        time.tzset()
        yield
    time.tzset()


def list_spellings(at: datetime) -> list[datetime | str]:
    times = [at, at.replace(tzinfo=None), at.astimezone(ZoneInfo(EAST)), at.astimezone(ZoneInfo(WEST))]
    return [*times, *(one.isoformat() for one in times), f"{at:%Y-%jT%H:%M:%S.%f}Z"]


def send_with_retry(app: Celery, options: dict[str, Any]) -> list[str]:
    """Send one task with `options` and one that retries with them. Return their IDs after the retry."""
    ids = [add.apply_async((1, 2), **options).id, flaky.delay(1, options).id]
    wait_for(lambda: app.backend.get_state(ids[1]) == "RETRY", "the retry")
    return ids


def read_timers(app: Celery) -> dict[str, datetime]:
    (reply,) = app.control.broadcast("timers", reply=True, limit=1, timeout=HANG_TIMEOUT_S)
    (timers,) = reply.values()
    return {task_id: datetime.fromtimestamp(at_s, UTC) for task_id, at_s in timers.items()}


def read_due_times(shop: Shop) -> dict[str, datetime]:
    tasks = shop.client.list(shop.namespace, states=["scheduled"])
    return {task.metadata["task_id"]: task.next_attempt_at for task in tasks}


def send_delayed_tasks(app: Celery) -> dict[str, tuple[datetime, datetime]]:
    """Return the earliest and the latest correct due time of each task, by its ID."""
    bounds = {}
    for delay in (HOUR, 48 * HOUR):  # Only the retry with the longer delay is a new task in z4.
        at = datetime.now(UTC) + delay
        for eta in list_spellings(at):
            bounds |= dict.fromkeys(send_with_retry(app, {"eta": eta}), (at, at))
        ids = send_with_retry(app, {"countdown": delay.total_seconds()})
        bounds |= dict.fromkeys(ids, (at, datetime.now(UTC) + delay))
    return bounds


def run_expiring_tasks(app: Celery, lifetime: timedelta) -> set[str]:
    """Return the final states of delayed tasks that expire after `lifetime`."""
    spellings = [*list_spellings(datetime.now(UTC) + lifetime), lifetime.total_seconds()]
    ids = [add.apply_async((1, 2), countdown=0.1, expires=expires).id for expires in spellings]
    wait_for(lambda: "PENDING" not in map(app.backend.get_state, ids), "the results")
    return set(map(app.backend.get_state, ids))


@pytest.mark.parametrize(("broker", "zone", "enable_utc"), CASES)
def test_task_is_due_and_expires_at_the_same_time_on_each_broker(
    cluster: TestCluster, tmp_path: Path, broker: str
) -> None:
    shop, is_redis = Shop(cluster), broker == "redis"
    with (
        shop.app,
        run_redis() if is_redis else nullcontext(shop.url) as url,
        run_celery_worker(url, tmp_path / "log", "--concurrency=1", "--without-mingle", backend=shop.url),
        create_app(url, shop.url) as app,
    ):
        bounds = send_delayed_tasks(app)
        assert [run_expiring_tasks(app, lifetime) for lifetime in (HOUR, -HOUR)] == [{"SUCCESS"}, {"REVOKED"}]
        read_waiting = partial(read_timers, app) if is_redis else partial(read_due_times, shop)
        wait_for(lambda: read_waiting().keys() == bounds.keys(), "only the delayed tasks to remain")
        due_times = read_waiting()
    tolerance = TIMER_TOLERANCE if is_redis else timedelta(0)
    for task_id, (earliest, latest) in bounds.items():
        assert earliest - tolerance <= due_times[task_id] <= latest + tolerance
