"""Opens, operates and inspects the console in a real browser."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Locator, Page, Playwright, expect

from tests.waiting import HANG_TIMEOUT_S
from z4sql.testing import TestCluster

CHROMIUM = shutil.which("chromium")
MARKUP = "<img src=x onerror=alert(1)>"
AXE = Path(__file__).parents[4] / ".axe" / "node_modules" / "axe-core" / "axe.min.js"
TIMEOUT_MS = HANG_TIMEOUT_S * 1000
"""The guard against a hang. On a busy machine, the overview keeps its charts for up to a minute."""
expect.set_options(timeout=TIMEOUT_MS)

_MAY_SKIP = not os.environ.get("REQUIRE_BROWSER")
"""False in `.ci/run`, where a test fails if Chromium or axe-core is missing."""
needs_chromium = pytest.mark.skipif(_MAY_SKIP and not CHROMIUM, reason="run `make setup-browser`")
needs_axe = pytest.mark.skipif(_MAY_SKIP and not AXE.exists(), reason="run `make setup-browser`")
_FLAGS = (
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
    *("--disable-gpu", "--disable-quic", "--no-first-run"),
)


def launch(playwright: Playwright) -> Browser:
    """Start a Chromium that makes no requests of its own."""
    assert CHROMIUM, "Chromium is not installed; run `make setup-browser`"
    return playwright.chromium.launch(executable_path=CHROMIUM, args=_FLAGS, timeout=TIMEOUT_MS)


@contextmanager
def open_console(browser: Browser, cluster: TestCluster) -> Iterator[Page]:
    problems: list[object] = []
    with browser.new_page(viewport={"width": 1360, "height": 800}) as page:
        page.set_default_timeout(TIMEOUT_MS)
        page.on("pageerror", lambda error: problems.append(error))
        page.goto(f"http://{cluster.address}/#/keys")
        expect(title(page)).to_be_visible()
        yield page
    assert problems == []


def title(page: Page) -> Locator:
    return page.locator("main h1").first


def explanation(page: Page) -> Locator:
    return page.locator(".explanation h2")


def rows(page: Page) -> Locator:
    return page.locator("main tbody tr")


def fits_window(page: Page) -> bool:
    """Return whether the page fits the width of its window."""
    width = "document.documentElement.scrollWidth <= document.documentElement.clientWidth"
    return bool(page.evaluate(width))


def find_violations(page: Page) -> object:
    """Return the accessibility rules that the page violates, with the offending elements."""
    page.evaluate(AXE.read_text())
    return page.evaluate(
        """axe.run().then(({ violations }) => violations.map(({ id, nodes }) =>
          [id, nodes.map(({ html }) => html.slice(0, 200))]))"""
    )


def press(page: Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).click()


def find(page: Page, text: str) -> None:
    page.keyboard.press("/")
    page.keyboard.type(text)
    page.keyboard.press("Enter")
    expect(title(page)).to_have_text("Tasks")


def open_view(page: Page, address: str) -> None:
    """Navigate to a view and wait until it has rendered."""
    page.evaluate(
        """(address) => {
          document.querySelector("main").replaceChildren();
          history.pushState(null, "", address);
          dispatchEvent(new Event("hashchange"));
        }""",
        address,
    )
    expect(page.locator("main:not([aria-busy])").locator("h1").first).to_be_visible()


def section(page: Page, heading: str) -> Locator:
    return page.locator("section", has=page.get_by_role("heading", name=heading))


def list_all_pages(page: Page) -> list[list[str]]:
    """Follow the links from the latest tasks to the last page, and return the IDs on each page."""
    later = page.get_by_role("link", name="Later tasks")
    if later.count():
        open_view(page, later.get_attribute("href"))

    pages = []
    while True:
        links = rows(page).locator("a").evaluate_all("links => links.map(({ hash }) => hash)")
        pages.append([link.rpartition("/")[2] for link in links])

        next_page = page.get_by_role("link", name="Next page")
        if not next_page.count():
            return pages
        open_view(page, next_page.get_attribute("href"))
