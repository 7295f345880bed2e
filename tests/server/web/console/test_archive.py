"""Tests in a real browser that the console finds tasks that exist only in the archive."""

from pathlib import Path

import pytest
from playwright.sync_api import expect, sync_playwright

from tests.server.web.console.browser import TIMEOUT_MS, explanation, find, launch, needs_chromium, title
from tests.sql_queries import query
from tests.system.support.archives import NAMESPACE, archive_three_tasks, start_peer
from z4sql.client import Client

pytestmark = [pytest.mark.system, pytest.mark.expensive, needs_chromium]


def test_find_and_task_page_fall_back_to_the_archive(tmp_path: Path) -> None:
    location = str(tmp_path / "archive")
    with start_peer(tmp_path, location) as peer, Client(peer.service_address, rpc_timeout=60) as client:
        done, dead, _ = archive_three_tasks(peer, location, "parquet")
        for task_id in (done, dead):
            client.delete(NAMESPACE, task_id)
        query(peer.ports.sql, "SELECT name FROM namespaces")  # Waits until SQL has applied the deletions.
        with sync_playwright() as playwright:
            page, errors = launch(playwright).new_page(), []
            page.set_default_timeout(TIMEOUT_MS)
            page.on("pageerror", lambda error: errors.append(error))
            page.goto(f"http://{peer.service_address}/#/tasks")
            expect(title(page)).to_have_text("Tasks")

            find(page, "ADA@example.com")
            archived = page.locator(".archived tbody tr")
            # The third task is still live, so it is listed only once, above the archived tasks.
            expect(archived).to_have_count(2)
            expect(page.locator("main tbody tr")).to_have_count(3)
            archived.locator(f"a[href$='{done}']").click()
            expect(explanation(page)).to_have_text("Archived: done after 1 attempt")
            expect(page.locator("main pre")).to_have_text("Hi")
            expect(page.locator(".actions button")).to_have_count(0)

            page.locator("input[name=find]").fill(dead)
            page.keyboard.press("Enter")
            expect(explanation(page)).to_have_text("Archived: dead after 1 attempt")
            expect(page.locator(".explanation code")).to_have_text("no such mailbox")

            page.evaluate("(id) => (location.hash = location.hash.slice(0, -26) + id)", "0" * 26)
            expect(title(page)).to_have_text("Task not found")
            assert errors == []
