"""Generates the documentation's screenshot of the console. Run it with ``make screenshots``.

A real peer and real workers first run `shop.py` for a simulated hour, using the adjustable clock of
`TestCluster`. During that hour, one of the two hosts receives a faulty release.
"""

from __future__ import annotations

import asyncio
import linecache
import logging
import os
import random
import time
from base64 import b64decode
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

from playwright.sync_api import Page, sync_playwright

from tests.waiting import wait_for
from tests.web.console.browser import CHROMIUM
from z4sql.app import App
from z4sql.testing import TestCluster

SCREENSHOT = Path(__file__).parents[3] / "docs" / "console.webp"
DEPLOYED_PATH = "/srv/shop/tasks.py"
"""The path that tracebacks show for `shop.py`, so that the image does not depend on the checkout."""
MINUTES_BEFORE_DEPLOY, MINUTES_AFTER_DEPLOY = 20, 40


def load_shop() -> Callable[[str, str], App]:
    """Return the function `create_app` of `shop.py`."""
    source = Path(__file__).with_name("shop.py").read_text()
    linecache.cache[DEPLOYED_PATH] = (len(source), None, source.splitlines(keepends=True), DEPLOYED_PATH)
    module = {"__name__": "tasks"}
    exec(compile(source, DEPLOYED_PATH, "exec"), module)
    return module["create_app"]


def place_orders(cluster: TestCluster, app: App, minutes: int, rng: random.Random) -> None:
    """Enqueue and run the tasks of each simulated minute."""
    (send_receipt,) = app.functions.values()
    for _ in range(minutes):
        cluster.clock.advance(timedelta(minutes=1))
        for _ in range(rng.randrange(8, 16)):
            prefix = rng.choice(["+1 202 555 01", "+44 20 7946 00"])
            send_receipt.enqueue(rng.randrange(10_000, 99_999), f"{prefix}{rng.randrange(100):02}")
        wait_for(lambda: not any(cluster.client.list(send_receipt.namespace, states=["leased"])), "acks")


async def stage_incident(cluster: TestCluster) -> None:
    rng = random.Random(4)
    create_app = load_shop()
    stable = create_app(cluster.address, "2.3.0")

    async def run_host(app: App, name: str, minutes: int) -> None:
        worker = asyncio.create_task(app.run_worker_async(name=name))
        await asyncio.to_thread(place_orders, cluster, stable, minutes, rng)
        worker.cancel()
        await asyncio.wait([worker])

    first_host = asyncio.create_task(stable.run_worker_async(name="worker-1:41"))
    await run_host(create_app(cluster.address, "2.3.0"), "worker-2:57", MINUTES_BEFORE_DEPLOY)
    await run_host(create_app(cluster.address, "2.4.0"), "worker-2:63", MINUTES_AFTER_DEPLOY)
    first_host.cancel()
    await asyncio.wait([first_host])


def capture_webp(page: Page) -> bytes:
    """Return a WebP screenshot. Playwright's own API supports only PNG and JPEG, which are larger."""
    content = page.context.new_cdp_session(page).send("Page.captureScreenshot", {"format": "webp"})
    return b64decode(content["data"])


def main() -> None:
    logging.basicConfig(level=logging.INFO, filename=os.devnull)
    with TestCluster(rpc_timeout=120) as cluster:

        def use_cluster_time(record: logging.LogRecord) -> bool:
            record.created = cluster.clock.now().timestamp()
            return True

        logging.getLogger("shop").addFilter(use_cluster_time)
        asyncio.run(stage_incident(cluster))
        ahead_ms = round((cluster.clock.now().timestamp() - time.time()) * 1000)
        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=CHROMIUM)
            page = browser.new_page(viewport={"width": 1360, "height": 997})
            page.set_default_timeout(120_000)
            page.add_init_script(f"{{ const now = Date.now; Date.now = () => now() + {ahead_ms}; }}")
            page.goto(f"http://{cluster.address}/")
            page.get_by_role("navigation").get_by_role("link", name="Errors").click()
            page.get_by_role("table").get_by_role("link", name="ValueError").click()
            page.get_by_role("heading", name="Releases").wait_for()
            page.mouse.move(0, 0)
            SCREENSHOT.write_bytes(capture_webp(page))
            browser.close()


if __name__ == "__main__":
    main()
