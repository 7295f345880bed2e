"""Investigates the incident of `incident.py` in a real browser, with one peer and real workers."""

import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import parse_qs

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from tests.server.web.console.browser import (
    MARKUP,
    find,
    find_violations,
    fits_window,
    launch,
    needs_axe,
    needs_chromium,
    open_console,
    open_view,
    press,
    rows,
    section,
    title,
)
from tests.waiting import wait_for
from z4sql.client import Task
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive, needs_chromium]
CELERY_WORKER = ["celery", "-A", "incident:celery", "worker", "-P", "solo", "--without-mingle"]
TYPED_WORKER = ["z4-worker", "incident:app"]


class Incident:
    """Stages the incident on a cluster."""

    def __init__(self, cluster: TestCluster, folder: Path) -> None:
        self.cluster = cluster
        self.client = cluster.client
        self._folder = folder

    def _start(self, command: list[str], release: str = "") -> subprocess.Popen[bytes]:
        environment = os.environ | {
            "Z4_ENDPOINT": self.cluster.address,
            "Z4_APP_RELEASE": release,
            "PYTHONPATH": os.pathsep.join(map(str, (Path(__file__).parent, Path(__file__).parents[4]))),
        }
        program = Path(sys.executable).with_name(command[0])
        return subprocess.Popen([program, *command[1:]], env=environment, cwd=self._folder)

    @contextmanager
    def _run(self, command: list[str], release: str) -> Iterator[None]:
        with self._start(command, release) as worker:
            try:
                yield
            finally:
                worker.terminate()

    def list_tasks(self, namespace: str, state: str) -> list[Task]:
        return [task for task in self.client.list(namespace) if task.state == state]

    def _sign_up(self, release: str, names: list[str], total: int) -> None:
        for name in names:
            self.client.create("shop.sign_up", payload=f'{{"email": "{name}@example.com"}}'.encode())

        def count_attempted() -> int:
            tasks = self.client.list("shop.send_welcome")
            return sum(task.attempts > 0 and task.state != "leased" for task in tasks)

        with self._run(TYPED_WORKER, release):
            wait_for(lambda: count_attempted() == total, "the welcome emails")

    def stage(self) -> None:
        with self._run(CELERY_WORKER, "v1"):
            script = "import incident; incident.enqueue_celery_and_django_tasks()"
            assert self._start(["python", "-c", script]).wait(120) == 0
            self._sign_up("v1", ["ada", "bob", "eve"], 3)
            self._sign_up("v2", ["grace", "linus"], 5)
            wait_for(lambda: len(self.list_tasks("billing.celery", "dead")) == 4, "the dead tasks")
            wait_for(lambda: len(self.list_tasks("billing.celery", "done")) == 28, "the other tasks")
        self.client.create("shop.send_summary", after_batch="newsletter", scope="shop.*")


@pytest.fixture(scope="module")
def incident(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Incident]:
    with TestCluster(rpc_timeout=60) as cluster:
        incident = Incident(cluster, tmp_path_factory.mktemp("incident"))
        incident.stage()
        yield incident


@pytest.fixture(scope="module")
def browser(incident: Incident) -> Iterator[Browser]:
    with sync_playwright() as playwright:
        yield launch(playwright)


@pytest.fixture
def page(browser: Browser, incident: Incident) -> Iterator[Page]:
    with open_console(browser, incident.cluster) as page:
        yield page


def open_error(page: Page, text: str) -> None:
    open_view(page, "#/errors")
    rows(page).get_by_role("link", name=text).click()
    expect(title(page)).to_contain_text(text)


def open_task(page: Page, argument: str, name: str) -> None:
    open_view(page, f"#/tasks?q={argument}")
    rows(page).get_by_role("link", name=name).click()
    expect(title(page)).to_have_text(name)


@pytest.mark.essential
def test_find_searches_the_arguments_of_typed_celery_and_django_tasks(page: Page) -> None:
    for text, names in {
        "Ada@Example.com": ["shop.send_welcome", "shop.sign_up"],
        "cus_113": ["billing.charge", "billing.make_invoice"],
        "640": ["incident.resize_image"],
        "*cat.p*": ["incident.resize_image"],
        "task:shop.send_summary": ["shop.send_summary"],
    }.items():
        open_view(page, "#/keys")
        find(page, text)
        expect(rows(page).get_by_role("link"), text).to_have_text(names)
        if ":" not in text:
            expect(rows(page).first).to_contain_text(text.strip("*").lower())
    open_view(page, "#/tasks?q=cus_999")
    expect(page.locator(".empty")).to_contain_text("a whole argument value")


def test_namespaces_view_shows_the_failure_rates_and_run_times_of_task_names(page: Page) -> None:
    open_view(page, "#/namespaces?sort=failure_rate")
    expect(rows(page).first).to_contain_text(re.compile(r"^shop.send_welcome.*40%"))
    charges = rows(page).filter(has_text="billing.charge")
    duration = re.compile(r"\d m?s$")
    expect(charges.get_by_role("cell")).to_have_text(
        ["billing.charge", "0", "0", "8", "4", "33.3%", duration, duration, ""]
    )
    page.get_by_role("link", name="Dead", exact=True).click()
    expect(rows(page).nth(0)).to_contain_text("billing.celery")
    expect(rows(page).nth(1)).to_contain_text("billing.charge")
    charges.get_by_role("link", name="33.3%").click()
    expect(title(page)).to_have_text("Errors")
    expect(rows(page)).to_have_count(2)


def test_errors_view_groups_by_cause_and_shows_the_faulty_release(page: Page) -> None:
    open_view(page, "#/errors")
    expect(rows(page)).to_have_count(3)
    expect(rows(page).filter(has_text="LookupError")).to_contain_text(f"{socket.gethostname()}v2")
    open_view(page, "#/")
    page.locator(".errors").get_by_role("link", name="GatewayError").click()
    expect(section(page, "Latest example")).to_contain_text("charging cus_1")
    expect(section(page, "Hosts")).to_contain_text("8 (20%)")
    open_error(page, "LookupError")
    expect(section(page, "Releases").locator("tbody tr")).to_have_text(["v222 (100%)", "v130"])
    expect(section(page, "Latest example")).to_contain_text(
        re.compile("in send_welcome.*rendering the template", re.DOTALL)
    )
    expect(section(page, "Affected tasks").locator("tbody tr")).to_have_count(2)
    page.get_by_role("link", name="Search and export").click()
    expect(title(page)).to_have_text("Tasks")
    expect(rows(page)).to_have_count(2)


def test_task_view_shows_celery_retries_with_their_failures_and_the_chain(page: Page) -> None:
    open_task(page, "cus_113", "billing.charge")
    expect(page.locator(".call code")).to_contain_text("cus_113")
    expect(section(page, "Failures").locator("code")).to_contain_text(["TimeoutError", "GatewayError"])
    expect(page.locator(".history li", has_text=re.compile(r"Attempt \d by"))).to_have_count(3)
    expect(page.locator(".history li")).to_have_count(4)
    section(page, "Related tasks").get_by_role("row", name="Parent").get_by_role("link").click()
    expect(title(page)).to_have_text("billing.make_invoice")
    expect(section(page, "Related tasks").get_by_role("row", name="Child")).to_contain_text("billing.charge")
    open_task(page, "grace@example.com", "shop.sign_up")
    expect(section(page, "Related tasks").get_by_role("row", name="Child")).to_contain_text("send_welcome")
    page.get_by_role("link", name="All descendants of the root").click()
    expect(rows(page).get_by_role("link")).to_have_text(["shop.send_welcome"])


def test_task_view_shows_the_steps_and_the_sleep(page: Page, incident: Incident) -> None:
    task_id = incident.client.create("onboarding")
    with incident.client.consume("onboarding", limit=1) as deliveries:
        for delivery in deliveries:
            delivery.store_step("create account", json.dumps(MARKUP))
            delivery.sleep("trial", timedelta(days=14))
    open_view(page, f"#/tasks/onboarding/{task_id}")
    expect(section(page, "Steps")).to_contain_text("sleeping in trial")
    expect(section(page, "Steps").locator("code")).to_have_text(json.dumps(MARKUP))
    open_view(page, "#/tasks?ns=onboarding")
    expect(rows(page)).to_contain_text(re.compile("resumes in .*, after trial"))


@pytest.mark.parametrize("outcome", ["dead", "nack"])
def test_recent_failure_of_an_old_task_is_shown(page: Page, incident: Incident, outcome: str) -> None:
    namespace, error = f"trial_{outcome}", f"offer rejected with {outcome}"
    incident.client.create(namespace, deliver_at=datetime.now(UTC) - timedelta(days=30))
    with incident.client.consume(namespace, limit=1) as deliveries:
        for delivery in deliveries:
            getattr(delivery, outcome)(error)
    open_view(page, f"#/namespaces/{namespace}")
    expect(page.locator("main")).to_contain_text(error)
    open_view(page, f"#/errors?ns={namespace}")
    expect(rows(page)).to_contain_text(error)
    open_view(page, f"#/errors?ns={namespace}&from=-1d")
    expect(page.locator(".empty")).to_contain_text("No errors")
    open_view(page, f"#/namespaces?name={namespace}")
    rows(page).locator("[data-count]").click()
    expect(title(page)).to_have_text("Tasks")
    expect(rows(page)).to_contain_text(error)
    incident.client.namespaces.delete(namespace)


def test_scoped_batch_is_shown_in_each_namespace_and_links_to_all_its_tasks(page: Page) -> None:
    open_view(page, "#/namespaces/shop.send_summary")
    batch = section(page, "Batches").locator("tbody tr")
    expect(batch).to_contain_text("newslettershop.*3 of 5")
    batch.get_by_role("link").click()
    expect(title(page)).to_have_text("Tasks")
    expect(rows(page)).to_have_count(6)


def test_changes_are_shown_with_their_reasons(page: Page, incident: Incident) -> None:
    task_id = incident.client.create("reminders", delay=timedelta(hours=1))
    open_view(page, "#/namespaces/reminders")
    press(page, "Pause")
    page.get_by_label("Reason").fill(f"outage {MARKUP}")
    press(page, "Pause the namespace")
    expect(section(page, "Recent changes")).to_contain_text(f"outage {MARKUP}")
    open_view(page, f"#/tasks/reminders/{task_id}")
    expect(section(page, "Other changes")).to_contain_text(f"outage {MARKUP}")
    press(page, "Cancel")
    page.get_by_role("dialog").get_by_label("Reason").fill("the customer left")
    press(page, "Cancel the task")
    expect(page.locator(".history")).to_contain_text("the customer left")


def test_find_explains_what_happened_to_a_missing_task(page: Page, incident: Incident) -> None:
    task_id = incident.client.create("drafts", delay=timedelta(hours=1))
    incident.client.delete("drafts", task_id)
    page.locator("input[name=find]").fill(task_id)
    page.keyboard.press("Enter")
    causes = section(page, "What happened")
    expect(causes.locator(".failure").first).to_contain_text(re.compile("^In drafts.*it was deleted"))
    causes.get_by_role("link", name="drafts").click()
    expect(title(page)).to_have_text("Task not found")
    expect(page.locator(".explanation")).to_contain_text("was deleted")


def visit_views(page: Page) -> Iterator[str]:
    """Open each view of the incident, wait for its deferred sections, and yield its name."""
    for address in ("#/tasks", "#/namespaces", "#/errors"):
        open_view(page, address)
        yield address
    open_error(page, "GatewayError")
    expect(section(page, "Releases")).to_be_visible()
    yield "error"
    open_task(page, "cus_113", "billing.charge")
    expect(section(page, "Related tasks")).to_be_visible()
    yield "task"
    open_view(page, "#/namespaces/shop.send_welcome")
    expect(section(page, "Recent changes")).to_be_visible()
    yield "namespace"


@pytest.mark.essential
def test_every_view_escapes_markup_and_offers_sql_that_runs(page: Page, incident: Incident) -> None:
    addresses = set()
    for name in visit_views(page):
        expect(page.locator("img")).to_have_count(0)
        if name != "#/namespaces":
            expect(page.locator("main")).to_contain_text(MARKUP)
        links = page.locator("main a[href^='#/sql']").evaluate_all("links => links.map(({ hash }) => hash)")
        assert links, name
        addresses.update(links)
    for address in addresses:
        query = parse_qs(address.partition("?")[2])["q"][0]
        response = page.request.post(f"http://{incident.cluster.address}/v1/sql", data={"query": query})
        assert response.ok, (query, response.text())


@needs_axe
@pytest.mark.parametrize(("width", "scheme"), [(1360, "light"), (390, "dark")])
def test_views_fit_the_window_and_pass_axe_checks(page: Page, width: int, scheme: str) -> None:
    page.set_viewport_size({"width": width, "height": 800})
    page.evaluate("theme => { document.documentElement.dataset.theme = theme; }", scheme)
    for name in visit_views(page):
        assert fits_window(page), name
        assert find_violations(page) == [], name


def test_views_name_the_cause_if_the_peer_has_no_sql_process(browser: Browser) -> None:
    # Playwright occupies this thread's event loop, so this test uses only the JSON API.
    with TestCluster(sql=False) as cluster, open_console(browser, cluster) as page:
        request = {"namespace": "emails", "metadata": {"task": "send"}}
        created = page.request.post(f"http://{cluster.address}/z4.Collection/CreateTask", data=request).json()
        for address, heading in {
            "#/errors": "Cannot load this view",
            "#/workers": "Cannot load this view",
            "#/tasks?q=x": "Cannot load this view",
            "#/namespaces/emails": "emails",
            f"#/tasks/emails/{created['task']['id']}": "send",
        }.items():
            open_view(page, address)
            expect(title(page)).to_have_text(heading)
            expect(page.locator("main")).to_contain_text("SQL is disabled on this peer")


def test_redrive_all_changes_only_the_tasks_that_died_of_the_error(page: Page, incident: Incident) -> None:
    """This test must run last, because it ends the incident."""
    open_error(page, "TimeoutError")
    expect(page.locator(".stats")).to_contain_text("Dead0")
    expect(page.get_by_role("button", name="Redrive all")).to_have_count(0)
    open_error(page, "GatewayError")
    press(page, "Redrive all")
    page.get_by_label("Reason").fill("the gateway is back")
    press(page, "Redrive 4 tasks")
    expect(page.locator(".toasts")).to_contain_text("4 redriven")
    assert len(incident.list_tasks("billing.celery", "scheduled")) == 4
    open_task(page, "cus_113", "billing.charge")
    expect(page.locator(".history")).to_contain_text("the gateway is back")
