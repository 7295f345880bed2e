"""Shows a rejected create in a real browser."""

import httpx
import pytest
from playwright.sync_api import expect, sync_playwright

from tests.server.web.console.browser import TIMEOUT_MS, launch, needs_chromium
from tests.waiting import HANG_TIMEOUT_S
from z4sql.proto.rpcs import Rpc
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive, needs_chromium]


def test_overview_of_an_empty_cluster_shows_that_its_first_create_was_rejected() -> None:
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S) as cluster, sync_playwright() as playwright:
        task = {"namespace": "mail", "priority": 10}
        httpx.post(f"http://{cluster.address}{Rpc.CREATE_TASK}", json=task, timeout=HANG_TIMEOUT_S)

        page = launch(playwright).new_page()
        page.goto(f"http://{cluster.address}/")
        alert = page.locator(".alerts li")
        expect(alert).to_contain_text("mail has had 1 create rejected", timeout=TIMEOUT_MS)
        expect(alert).to_contain_text("priority: must be between 0 and 9")
        expect(alert.get_by_role("link")).to_have_count(0)
