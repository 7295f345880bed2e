"""Builds the documentation site, and checks its search, callouts and diagrams in a real browser."""

import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib.util import find_spec

import pytest
from playwright.sync_api import Page, expect, sync_playwright

from tests.documents.pages import ROOT
from tests.server.web.console.browser import TIMEOUT_MS, launch, needs_chromium
from tests.waiting import HANG_TIMEOUT_S

pytestmark = [
    pytest.mark.system,
    pytest.mark.expensive,
    needs_chromium,
    pytest.mark.skipif(not find_spec("material"), reason="needs the docs extra"),
]

ESSENTIAL_QUERIES = {
    "delay": ["delay-move-and-cancel-tasks"],
    "cancel a task": ["delay-move-and-cancel-tasks"],
    "backup": ["back-up-and-restore"],
    "dead letter queue": ["handle-failures-and-retries"],
    "exactly once": ["guarantees"],
    "at least once": ["guarantees", "tasks"],
    "docker": ["install"],
    "pause a queue": ["use-the-command-line"],
    "periodic task": ["schedule-recurring-tasks"],
    "get result": ["write-typed-tasks"],
}
"""The queries that once led to a wrong page, with the pages that answer each."""
RIGHT_PAGES = ESSENTIAL_QUERIES | {
    "retry": ["handle-failures-and-retries"],
    "cron": ["schedule-recurring-tasks"],
    "rate limit": ["prioritize-and-limit-tasks"],
    "authentication": ["secure-a-cluster", "reference/security"],
    "install": ["install"],
    "celery": ["run-celery-on-z4"],
    "django": ["use-django"],
    "kubernetes": ["deploy-on-kubernetes"],
    "retention": ["choose-a-retention"],
}
"""The pages that answer each query. One of them should be the first result."""
MAX_WRONG_RESULTS = 2
PHONE = {"width": 390, "height": 844}


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Page]:
    site = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", site]
    subprocess.run(command, cwd=ROOT, check=True, timeout=3 * HANG_TIMEOUT_S)

    handler = partial(SimpleHTTPRequestHandler, directory=site)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server, sync_playwright() as playwright:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        browser = launch(playwright)
        page = browser.new_page(base_url=f"http://127.0.0.1:{server.server_port}")
        page.set_default_timeout(TIMEOUT_MS)
        yield page
        browser.close()
        server.shutdown()


def find_first_result(page: Page, query: str) -> str:
    """Type a query, and return the address of the first result."""
    field = page.get_by_role("textbox", name="Search")
    results = page.locator(".md-search-result__link")
    field.fill("")
    field.press("End")
    expect(results).to_have_count(0)

    # The site searches when a key is released.
    field.fill(query)
    field.press("End")
    return results.first.get_attribute("href")


def test_search_finds_the_right_page_first(page: Page) -> None:
    page.set_viewport_size({"width": 1360, "height": 800})
    page.goto("/index.html")
    first_results = {query: find_first_result(page, query) for query in RIGHT_PAGES}
    wrong = {
        query: address
        for query, address in first_results.items()
        if not any(f"/{name}.html" in address for name in RIGHT_PAGES[query])
    }
    assert wrong.keys().isdisjoint(ESSENTIAL_QUERIES), wrong
    assert len(wrong) <= MAX_WRONG_RESULTS, wrong


def test_block_quote_with_a_label_becomes_a_callout(page: Page) -> None:
    page.goto("/install.html")
    source = (ROOT / "docs" / "install.md").read_text()
    starts = re.findall(r"^> \*\*Warning:\*\* ([\w ]+)", source, re.MULTILINE)
    assert starts
    expect(page.locator(".admonition.warning")).to_contain_text(starts)
    expect(page.locator("article blockquote")).to_have_count(0)


@pytest.mark.parametrize("name", ["index", "install", "concepts/how-z4-works", "concepts/guarantees"])
def test_page_fits_on_a_phone(page: Page, name: str) -> None:
    page.set_viewport_size(PHONE)
    page.goto(f"/{name}.html")
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
