"""Generates the README's screenshot of the console. Run it with ``make screenshots``.

A real peer and its worker first run for six simulated hours, using the adjustable clock of `TestCluster`.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from base64 import b64decode
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path

from playwright.sync_api import Page, sync_playwright

from tests.web.console.test_scenarios import CHROMIUM
from z4sql.client import Dead, NewTask, Task, Worker
from z4sql.testing import TestCluster

SCREENSHOT = Path(__file__).parents[3] / "docs" / "console.webp"
STEP = timedelta(minutes=10)
PAST, AHEAD = 36, 36
"""The numbers of simulated time steps before and after the moment that the screenshot shows."""
STEP_S = 0.5
"""The real time allowed for delivering the tasks that become due in one step, in seconds."""
TASKS = {"search_index": 30, "password_resets": 12, "webhooks": 24, "welcome_emails": 16, "invoices": 8}
"""The maximum number of tasks to create for each simulated time step, by namespace."""
FAILS_FROM = PAST - 4
WITHOUT_CONSUMER = "payouts"


def tasks(begin: datetime, rng: random.Random) -> Iterator[NewTask]:
    for step in range(1, PAST + AHEAD):
        for namespace, most in TASKS.items():
            for _ in range(rng.randrange(most // 2, most)):
                within = timedelta(milliseconds=rng.randrange(300)) if step <= PAST else STEP * rng.random()
                user = {"user_id": f"user{rng.randrange(10_000)}@example.com"}
                yield NewTask(namespace, begin + STEP * step + within, metadata=user)
    for number in range(37):
        yield NewTask(WITHOUT_CONSUMER, begin + STEP * FAILS_FROM + timedelta(seconds=number))


def worker(cluster: TestCluster, rng: random.Random, fails_from: datetime) -> Worker:
    worker = Worker(cluster.address, name="worker-1")

    def work(task: Task) -> None:
        if task.namespace == "welcome_emails" and task.deliver_at >= fails_from:
            raise ConnectionError("connection to smtp.example.com:587 refused")
        if task.namespace == "webhooks" and rng.random() < 0.04:
            raise Dead("HTTP 410 from old.example.com")

    for namespace in TASKS:
        worker.handler(namespace, concurrency=8)(work)
    return worker


def webp(page: Page) -> bytes:
    """Return a WebP screenshot. Playwright's own API supports only PNG and JPEG, which are larger."""
    content = page.context.new_cdp_session(page).send("Page.captureScreenshot", {"format": "webp"})
    return b64decode(content["data"])


def main() -> None:
    logging.getLogger("z4.worker").setLevel(logging.ERROR)
    rng = random.Random(4)
    with TestCluster() as cluster:
        begin = cluster.clock.now()
        cluster.client.create_many(tasks(begin, rng))
        demo_worker = worker(cluster, rng, begin + STEP * FAILS_FROM)
        thread = threading.Thread(target=demo_worker.run, daemon=True)
        thread.start()
        for step in range(1, PAST + 1):
            cluster.clock.advance_to(begin + STEP * step)
            time.sleep(STEP_S)
        ahead_ms = round((cluster.clock.now().timestamp() - time.time()) * 1000)
        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=CHROMIUM)
            page = browser.new_page(viewport={"width": 1360, "height": 840})
            page.add_init_script(f"{{ const now = Date.now; Date.now = () => now() + {ahead_ms}; }}")
            page.goto(f"http://{cluster.address}/")
            # The charts are computed in the background, and can lag far behind on a busy machine.
            page.get_by_text("2 alerts").wait_for(timeout=120_000)
            SCREENSHOT.write_bytes(webp(page))
            browser.close()
        demo_worker.stop()
        thread.join(10)


if __name__ == "__main__":
    main()
