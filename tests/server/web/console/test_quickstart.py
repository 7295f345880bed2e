"""Diagnoses the failure of docs/quickstart.md in a real browser."""

from pathlib import Path

import pytest
from playwright.sync_api import expect, sync_playwright

from tests.documents.quickstart import MODULE, TRACEBACK, Quickstart
from tests.server.web.console.browser import TIMEOUT_MS, launch, needs_chromium

pytestmark = [pytest.mark.system, needs_chromium]


def test_errors_page_leads_to_the_traceback_and_the_task(tmp_path: Path) -> None:
    with Quickstart(tmp_path) as quickstart, sync_playwright() as playwright:
        with quickstart.run_worker(MODULE):
            quickstart.send_greeting()
            quickstart.fail_task()
        page = launch(playwright).new_page()
        page.set_default_timeout(TIMEOUT_MS)
        page.goto(f"http://{quickstart.address}/")
        page.get_by_role("navigation").get_by_role("link", name="Errors").click()
        page.get_by_role("table").get_by_role("link", name="KeyError: 'fr'").click()
        for text in (TRACEBACK.replace("...", str(tmp_path)), "Marie"):
            expect(page.get_by_role("main")).to_contain_text(text, timeout=TIMEOUT_MS)
        assert page.locator(".legend span").all_inner_texts() == ["done", "due", "failing", "dead"]
