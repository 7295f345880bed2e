"""Generates the documentation's screenshots of the console. Run it with ``make screenshots``.

A real peer and real workers first run `shop.py` for a simulated hour, using the adjustable clock of
`TestCluster`. During that hour, one of the two hosts receives a faulty release, and one
customer then gets no receipt.
"""

import asyncio
import linecache
import logging
import os
import random
import time
from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path

from playwright.sync_api import Page, sync_playwright

from tests.server.web.console.browser import find, launch
from tests.waiting import wait_for
from z4sql.app import App
from z4sql.testing import TestCluster

DOCS = Path(__file__).parents[4] / "docs"
CUSTOMER = "ada@example.com"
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
    send_receipt = app.functions["shop.send_receipt"]
    for _ in range(minutes):
        cluster.clock.advance(timedelta(minutes=1))
        for _ in range(rng.randrange(8, 16)):
            prefix = rng.choice(["+1 202 555 01", "+44 20 7946 00"])
            order_id = rng.randrange(1000, 4800)
            send_receipt.enqueue(f"user{order_id}@example.com", order_id, f"{prefix}{rng.randrange(100):02}")
        wait_for(lambda: not any(cluster.client.list(send_receipt.namespace, states=["leased"])), "acks")


def serve_customer(cluster: TestCluster, app: App) -> None:
    """Run the tasks of `CUSTOMER`, whose receipt fails in both attempts."""
    order_id = 4821
    app.functions["shop.send_welcome"].enqueue(CUSTOMER).wait()
    cluster.clock.advance(timedelta(minutes=3))
    app.functions["shop.charge_card"].enqueue(CUSTOMER, order_id).wait()
    cluster.clock.advance(timedelta(minutes=1))
    app.functions["shop.request_review"].using(delay=timedelta(days=30)).enqueue(CUSTOMER, order_id)
    receipt = app.functions["shop.send_receipt"].enqueue(CUSTOMER, order_id, "+44 20 7946 0018")

    def is_dead() -> bool:
        task = cluster.client.get(receipt.namespace, receipt.id)
        if task.state == "scheduled" and task.attempts:
            cluster.clock.advance(timedelta(minutes=1))
        return task.state == "dead"

    wait_for(is_dead, "the last attempt")


async def run_host(app: App, name: str, act: Callable[..., None], *arguments: object) -> None:
    """Run a worker until `act` has returned."""
    worker = asyncio.create_task(app.run_worker_async(name=name))
    await asyncio.to_thread(act, *arguments)
    worker.cancel()
    await asyncio.wait([worker])


async def stage_incident(cluster: TestCluster) -> None:
    rng = random.Random(4)
    create_app = partial(load_shop(), cluster.address)
    stable = create_app("2.3.0")
    first_host = asyncio.create_task(stable.run_worker_async(name="worker-1:41"))
    place = partial(place_orders, cluster, stable)
    await run_host(create_app("2.3.0"), "worker-2:57", place, MINUTES_BEFORE_DEPLOY, rng)
    await run_host(create_app("2.4.0"), "worker-2:63", place, MINUTES_AFTER_DEPLOY, rng)
    first_host.cancel()
    await asyncio.wait([first_host])


@contextmanager
def open_console(cluster: TestCluster, width: int, height: int, scale: int = 1) -> Iterator[Page]:
    """Open the console in a browser whose clock equals the cluster's."""
    ahead_ms = round((cluster.clock.now().timestamp() - time.time()) * 1000)
    with sync_playwright() as playwright, launch(playwright) as browser:
        page = browser.new_page(viewport={"width": width, "height": height}, device_scale_factor=scale)
        page.set_default_timeout(120_000)
        page.add_init_script(f"{{ const now = Date.now; Date.now = () => now() + {ahead_ms}; }}")
        page.goto(f"http://{cluster.address}/")
        page.get_by_role("heading", level=1).wait_for()
        yield page


def save_webp(page: Page, name: str) -> None:
    """Save a WebP screenshot. Playwright's own API supports only PNG and JPEG, which are larger."""
    page.mouse.move(0, 0)
    clip = page.evaluate("({x: 0, y: 0, width: innerWidth, height: innerHeight, scale: devicePixelRatio})")
    session = page.context.new_cdp_session(page)
    content = session.send("Page.captureScreenshot", {"format": "webp", "clip": clip})
    (DOCS / name).write_bytes(b64decode(content["data"]))


def main() -> None:
    logging.basicConfig(level=logging.INFO, filename=os.devnull)
    with TestCluster(rpc_timeout=120) as cluster:

        def use_cluster_time(record: logging.LogRecord) -> bool:
            record.created = cluster.clock.now().timestamp()
            return True

        logging.getLogger("shop").addFilter(use_cluster_time)
        asyncio.run(stage_incident(cluster))
        with open_console(cluster, 1360, 997) as page:
            page.get_by_role("navigation").get_by_role("link", name="Errors").click()
            page.get_by_role("table").get_by_role("link", name="ValueError").click()
            page.get_by_role("heading", name="Releases").wait_for()
            save_webp(page, "console.webp")
        faulty = load_shop()(cluster.address, "2.4.0")
        asyncio.run(run_host(faulty, "worker-2:63", serve_customer, cluster, faulty))
        with open_console(cluster, 1280, 580, scale=2) as page:
            find(page, CUSTOMER)
            page.get_by_role("table").get_by_text("cannot parse the phone number").wait_for()
            page.locator(".hit-area").first.wait_for()
            save_webp(page, "search.webp")


if __name__ == "__main__":
    main()
