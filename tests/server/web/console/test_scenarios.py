"""End-to-end tests of the console, with a real browser and three real peers.

`make test-console` runs all of them. The numbers in the test names refer to the console's design scenarios.
"""

# The fixtures are imported, and then named as parameters.
# ruff: noqa: F811

import csv
import http.client
import json
import os
import random
import re
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import quote

import pytest
from playwright.sync_api import (
    Browser,
    Page,
    Response,
    Route,
    expect,
)

from tests.metrics import sample_metrics
from tests.samples import first_seed
from tests.server.web.console.browser import (
    MARKUP,
    TIMEOUT_MS,
    explanation,
    find,
    find_violations,
    fits_window,
    needs_axe,
    needs_chromium,
    open_view,
    press,
    rows,
    title,
)
from tests.server.web.console.secured import (  # noqa: F401
    ADMIN,
    ERROR,
    MAILER,
    NEWCOMER,
    PASSWORD,
    READER,
    TEAM,
    ConsoleBrowser,
    ConsoleCluster,
    chromium,
    console,
    env,
    fail,
    wait_for_sql,
)
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.app.policies import SCHEDULE_OPTIONS, TaskPolicy
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client, Dead, NewTask, Task
from z4sql.proto.fields import HOLD_KEY

pytestmark = [
    pytest.mark.system,
    pytest.mark.expensive,
    needs_chromium,
    pytest.mark.real_timers("election"),
]
LONG_NAME = "notifications_for_customers_" + "x" * 200
HOUR = timedelta(hours=1)


def fail_permanently(_task: Task) -> None:
    raise Dead("no such mailbox")


def read_clipboard(page: Page) -> str:
    return str(page.evaluate("navigator.clipboard.readText()"))


def view_urls(env: ConsoleCluster, namespace: str) -> list[str]:
    """Return the URL fragment of every view, using ``namespace`` and one of its tasks."""
    (task, *_) = env.client.list(namespace)
    name = quote(namespace, safe="")
    return [
        *(
            "#/",
            "#/tasks",
            "#/errors",
            "#/workers",
            "#/namespaces",
            "#/schedules",
            "#/cluster",
            "#/keys",
            "#/sql",
        ),
        *(f"#/namespaces/{name}", f"#/tasks/{name}/{task.id}", f"#/tasks?ns={name}"),
    ]


def test_01_search_by_email_finds_task_and_explains_its_next_step(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    env.fail("welcome_emails", 1)
    page = console.open()
    find(page, "newuser@example.com")
    expect(rows(page)).to_have_count(1)
    rows(page).get_by_role("link").first.click()
    expect(explanation(page)).to_contain_text("The task will be retried at")
    expect(page.locator(".explanation code")).to_contain_text(ERROR)
    press(page, "Copy explanation")
    expect(page.get_by_role("status")).to_contain_text("Copied")
    text = read_clipboard(page)
    assert (
        text.startswith("The task will be retried at") and ERROR in text and "#/tasks/welcome_emails/" in text
    )
    press(page, "Run now")
    expect(explanation(page)).to_contain_text("The task has been due since")
    press(page, "Cancel")
    press(page, "Cancel the task")
    expect(explanation(page)).to_contain_text("The task was canceled at")


def test_02_missing_worker_raises_alert_that_clears_when_it_returns(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    env.client.create_many([NewTask("payouts", datetime.now(UTC) - HOUR)] * 3)
    page = console.open()
    expect(title(page)).to_have_text("1 alert")
    expect(page.locator(".alerts li")).to_contain_text("payouts has no worker: 3 tasks are overdue")
    assert page.title().startswith("(1) ")
    page.get_by_role("link", name="View tasks").click()
    expect(rows(page)).to_have_count(3)
    with env.run_worker("payouts", lambda _task: None):
        page.get_by_role("link", name="Overview").click()
        expect(title(page)).to_have_text("No alerts")


def test_03_copied_link_shows_same_tasks_later_on_another_peer(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    def create(number: int) -> None:
        env.client.create_many([NewTask("reports", metadata={"kind": "daily"})] * number)

    create(3)
    page = console.open("#/tasks?ns=reports&q=kind:daily&from=-1h&to=%2B0s")
    expect(rows(page)).to_have_count(3)
    press(page, "Copy link")
    expect(page.get_by_role("status")).to_contain_text("Copied")
    press(page, "Pin")
    expect(page.get_by_role("navigation", name="Pinned")).to_contain_text("reports, kind:daily3")
    create(2)
    other = console.open("#" + read_clipboard(page).partition("#")[2], zone="America/New_York", peer=1)
    expect(rows(other)).to_have_count(3)
    press(other, "Local: America/New_York")
    expect(other.get_by_role("columnheader", name="Due, America/New_York")).to_be_visible()


def test_new_rows_are_not_inserted_until_requested(env: ConsoleCluster, console: ConsoleBrowser) -> None:
    env.client.create_many([NewTask("arrivals")] * 3)
    page = console.open("#/tasks?ns=arrivals")
    expect(rows(page)).to_have_count(3)
    env.client.create_many([NewTask("arrivals")] * 2)
    fresh = page.get_by_role("button", name="2 new")
    # A list is polled every ten seconds, or less often if responses are slow.
    expect(fresh).to_be_visible()
    expect(rows(page)).to_have_count(3)
    fresh.click()
    expect(rows(page)).to_have_count(5)
    # A chart's bar links to its tasks, even in a view that has no task list.
    open_view(page, "#/namespaces/arrivals")
    bar = page.locator("main .hit-area").last
    number = int(str(bar.text_content()).split()[-2])
    bar.click(force=True)
    expect(title(page)).to_have_text("Tasks")
    expect(rows(page)).to_have_count(number)
    assert "from=20" in page.url and "ns=arrivals" in page.url


def test_04_bulk_change_affects_only_the_counted_tasks(env: ConsoleCluster, console: ConsoleBrowser) -> None:
    env.fail("mail_bulk", 1200)
    page = console.open()
    line = page.locator(".errors li").filter(has_text=ERROR)
    expect(line).to_have_count(1)
    open_view(page, "#/tasks?ns=mail_bulk&state=failing")
    page.get_by_label("Select this page").check()
    press(page, "Select all 1,200 matching tasks")
    press(page, "Run now")
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_role("heading")).to_have_text("Run 1,200 tasks in mail_bulk?")
    expect(dialog).to_contain_text("No workers are connected. The tasks will wait until one connects.")
    env.fail("mail_bulk", 10)
    dialog.get_by_role("button", name="Run 1,200 tasks").click()
    expect(page.get_by_role("status")).to_have_text("1,200 set to run")
    assert env.count("next_attempt_at <= NOW(6)", "mail_bulk") == 1200
    assert env.count("next_attempt_at > NOW(6)", "mail_bulk") == 10


@pytest.mark.scenario
def test_redrive_of_all_matches_includes_canceled_tasks_only_by_their_state(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    env.fail("mail_undo", 300)
    env.client.change_tasks("mail_undo", "cancel")
    wait_for(lambda: env.count("state = 'canceled'", "mail_undo") == 300)
    for state, expected in (("", "No matching task is dead"), ("&state=canceled", "Redrive 300 tasks in")):
        open_view(page := console.open(), f"#/tasks?ns=mail_undo{state}")
        page.get_by_label("Select this page").check()
        press(page, "Select all 300 matching tasks")
        press(page, "Redrive")
        expect(page.locator("body")).to_contain_text(expected)


def test_05_purged_tasks_can_be_restored_from_downloaded_file(
    env: ConsoleCluster, console: ConsoleBrowser, tmp_path: Path
) -> None:
    payload = b"\x00\xff not text"
    with env.run_worker("mail_dead", fail_permanently):
        env.client.create_many(
            [
                NewTask("mail_dead", metadata={"n": str(n)}, payload=payload, priority=7, limit_key=f"to-{n}")
                for n in range(41)
            ]
        )
        wait_for(lambda: env.count("state = 'dead'", "mail_dead") == 41, "41 dead tasks")
    page = console.open("#/tasks?ns=mail_dead&state=dead")
    page.get_by_label("Select this page").check()
    press(page, "Purge")
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("can recreate them from the file")
    assert dialog.get_by_role("button", name="Close").evaluate("button => button === document.activeElement")
    with page.expect_download() as saved:
        dialog.get_by_role("button", name="Purge 41 tasks").click()
    expect(page.get_by_role("status")).to_contain_text("41 purged")
    assert env.count("TRUE", "mail_dead") == 0
    file = tmp_path / "tasks.jsonl"
    saved.value.save_as(file)
    command = [sys.executable, "-m", "z4sql.cli.z4t", "-t", env.addresses[0], "produce", str(file)]
    assert "the task is dead" in subprocess.run(command, capture_output=True, text=True, timeout=60).stderr
    subprocess.run([*command, "--allow-finished"], check=True, timeout=60)
    assert env.count("state = 'scheduled' AND next_attempt_at <= NOW(6)", "mail_dead") == 41
    again = {(task.metadata["n"], task.priority, task.limit_key) for task in env.client.list("mail_dead")}
    assert again == {(str(n), 7, f"to-{n}") for n in range(41)}
    assert env.client.get("mail_dead", next(iter(env.client.list("mail_dead"))).id).payload == payload


def test_06_readers_cannot_make_changes_and_teams_see_only_their_namespaces(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    for namespace in ("mail_news", "billing"):
        env.client.create(namespace, delay=HOUR)
    page = console.open(token=READER)
    env.client.schedules.set("billing", cron="0 0 1 1 *")
    env.client.namespaces.set_limit("billing", "acme", max_concurrency=0)
    changing = re.compile(
        "^(Run now|Cancel|Edit|Resch|Pause|Resume|Purge|Redrive|Send|Remove|Drain|Make leader|New|Delete)"
    )
    for address in view_urls(env, "billing"):
        open_view(page, address)
        expect(page.locator("main").get_by_role("button", name=changing)).to_have_count(0)
        expect(page.locator("main input[type=checkbox]")).to_have_count(0)
    (task,) = env.client.list("billing")
    change = {"namespace": "billing", "task_id": task.id, "cancel": {}}
    assert env.send_http("/z4.Collection/ChangeTask", change, token=READER).status == 403
    page = console.open(token=TEAM)
    for address in view_urls(env, "mail_news"):
        open_view(page, address)
        expect(page.locator("body")).not_to_contain_text("billing")
    open_view(page, "#/namespaces/mail_news")
    press(page, "Pause")
    press(page, "Pause the namespace")
    expect(page.get_by_role("status")).to_contain_text("Namespace paused")
    expect(page.locator("section", has_text="Recent changes")).to_contain_text("team")
    press(page, "Undo")
    expect(page.get_by_role("status")).to_contain_text("Undone")
    assert not env.client.namespaces.get("mail_news").paused


def test_09_rejected_query_runs_after_suggested_correction(console: ConsoleBrowser) -> None:
    page = console.open("#/sql")
    page.get_by_label("Query").press("Control+A")
    page.keyboard.type("SELECT * FROM tasks WHERE namespace = 'welcome_emails'")
    page.keyboard.press("Control+Enter")
    expect(page.locator(".notice")).to_contain_text("Error 1104")
    press(page, "Run the corrected query")
    expect(page.locator(".pager")).to_contain_text(re.compile("rows? in"))
    # An unexecuted query is preserved after a visit to another view.
    page.get_by_label("Query").press("Control+A")
    page.keyboard.type("SELECT 'half of a query")
    open_view(page, "#/cluster")
    open_view(page, "#/sql")
    expect(page.get_by_label("Query")).to_contain_text("half of a query")


@pytest.mark.scenario
def test_10_fifty_open_pages_cause_about_as_many_queries_as_one(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    """Fifty open console pages cause about as many queries as one page.

    One client is a real browser. The other 49 are simulated by sending the same requests.
    """
    page = console.open()

    def statements() -> int:
        request = env.send_http("/v1/sql", {"query": "SHOW GLOBAL STATUS LIKE 'Questions'"})
        return int(request.content["rows"][0][1])  # type: ignore[index]

    def during(seconds: float) -> int:
        before = statements()
        page.wait_for_timeout(seconds * 1000)
        return statements() - before

    # On a busy machine, the charts are refreshed only once a minute, so the baseline must cover a minute.
    alone = max(during(20) for _ in range(3))
    ended = time.monotonic() + 20

    def poll(_: int) -> None:
        while time.monotonic() < ended:
            assert env.send_http("/v1/overview").status == 200
            assert env.send_http("/v1/cluster/history?points=0").status == 200
            assert env.send_http("/z4.Admin/GetClusterInfo", {}).status == 200
            time.sleep(5)

    with ThreadPoolExecutor(49) as pool:
        pollers = [pool.submit(poll, number) for number in range(49)]
        together = during(20)
        for item in pollers:
            item.result()
    # Charts are refreshed more often when they are cheap, so measure the baseline before and after.
    alone = max(alone, during(20))
    assert 0 < together <= 1.5 * alone + 10, (alone, together)


MEASURE_VIEW_JS = """async (address) => {
  const main = document.querySelector("main");
  main.replaceChildren();
  const shown = new Promise((resolve) => {
    const isThere = () => main.querySelector("h1") && !main.hasAttribute("aria-busy");
    const watching = new MutationObserver(() => isThere() && resolve());
    watching.observe(main, { childList: true, attributes: true, subtree: true });
  });
  // A request can depend only on responses that the page has seen. The network's timestamps would make
  // parallel requests look sequential if the browser is preempted while it sends them.
  const send = window.fetch, rounds = [], requests = [];
  window.fetch = async (url, options) => {
    const round = 1 + Math.max(0, ...rounds), request = send(url, options);
    requests.push(request);
    const response = await request;
    // The leader is polled independently of the view.
    if (!/points=0/.test(url)) rounds.push(round);
    return response;
  };
  location.hash = address;
  await shown;
  window.fetch = send;
  const roundsUntilShown = Math.max(0, ...rounds);
  // The sections that load later read rows too.
  await Promise.allSettled(requests);
  return roundsUntilShown;
}"""
"""JavaScript that opens a console view, and returns the number of round trips before it is shown."""
MANY_TASKS = 20_000
MAX_VIEW_SCANS = 1.75
"""The limit on the rows that a view reads with SQL, as a multiple of the number of tasks."""


@pytest.mark.scenario
def test_10_views_of_many_namespaces_need_one_scan_and_two_round_trips(
    tmp_path: Path, chromium: Browser
) -> None:
    def count_scanned_rows() -> float:
        return sample_metrics(peer.ports.metrics, sql=True)["z4_sql_scanned_rows_total"]

    with LocalCluster(tmp_path, free_ports(1)) as cluster:
        cluster.form()
        (peer,) = cluster.peers
        with Client([peer.service_address], rpc_timeout=HANG_TIMEOUT_S) as client:
            user = {"user_id": "newuser@example.com"}
            client.create_many(
                NewTask(f"n{n % 5000:04}", delay=timedelta(minutes=n % 50), metadata=user)
                for n in range(MANY_TASKS)
            )
            (task, *_) = client.list("n0007")

        page = chromium.new_page()
        page.set_default_timeout(TIMEOUT_MS)
        page.goto(f"http://{peer.service_address}/#/keys")
        expect(title(page)).to_be_visible()
        # The overview is computed once for all viewers, and its charts once a minute, so warm them up.
        open_view(page, "#/")
        expect(title(page)).to_contain_text(re.compile("alerts?$"))

        for address in (
            *("#/", "#/tasks", "#/tasks?state=dead", "#/tasks?state=overdue", "#/tasks?ns=n0007"),
            *("#/namespaces", "#/namespaces/n0007", f"#/tasks/n0007/{task.id}", "#/cluster", "#/sql"),
        ):
            # A view reloads if the leader was briefly unreachable, which can happen on a busy machine.
            for _ in range(5):
                open_view(page, "#/keys")
                before = count_scanned_rows()
                rounds = page.evaluate(MEASURE_VIEW_JS, address)
                scans = (count_scanned_rows() - before) / MANY_TASKS
                print(f"{address}: {rounds} rounds, {scans:.2f} scans")
                if rounds <= 2 and scans < MAX_VIEW_SCANS:
                    break
            assert rounds <= 2, address
            assert scans < MAX_VIEW_SCANS, address
        assert count_scanned_rows() > 0
        page.close()


def test_11_markup_is_escaped_in_every_view(env: ConsoleCluster, console: ConsoleBrowser) -> None:
    env.client.create(MARKUP, delay=HOUR, metadata={MARKUP: MARKUP}, payload=MARKUP.encode())
    env.client.keys.set(MARKUP, MARKUP)
    env.client.schedules.set(MARKUP, cron="0 0 1 1 *")
    with env.run_worker(MARKUP, fail):
        page = console.open()
        for address in view_urls(env, MARKUP):
            open_view(page, address)
            # In the list of all tasks, the task may be on another page.
            if address not in ("#/sql", "#/tasks", "#/errors", "#/cluster"):
                expect(page.locator("main")).to_contain_text(MARKUP)
            expect(page.locator("img")).to_have_count(0)


def test_12_cross_origin_page_cannot_make_changes(env: ConsoleCluster, console: ConsoleBrowser) -> None:
    env.client.create("payments", delay=HOUR)
    page = console.open()
    purge = '{"namespace": "payments", "change": "purge", "all_tasks": true}'
    address = f"http://{env.addresses[0]}/z4.Collection/ChangeTasks"
    page.context.route(
        "http://foreign.example/*",
        lambda route: route.fulfill(body="<form></form>", content_type="text/html"),
    )
    foreign = page.context.new_page()
    foreign.goto("http://foreign.example/")
    for headers in ({}, {"content-type": "application/json", "authorization": f"Bearer {ADMIN}"}):
        sent = """([address, body, headers]) =>
          fetch(address, { method: 'POST', body, headers }).then(() => 'read', () => 'refused')"""
        assert foreign.evaluate(sent, [address, purge, headers]) == "refused"
    foreign.evaluate(
        f"""() => {{
          const form = document.forms[0];
          Object.assign(form, {{ action: '{address}', method: 'post', enctype: 'text/plain' }});
          form.innerHTML = '<input name=x>';
          form.x.name = '{purge}';
          form.submit();
        }}"""
    )
    foreign.wait_for_load_state()
    assert env.count("TRUE", "payments") == 1


@needs_axe
@pytest.mark.parametrize("width", [1360, 390])
@pytest.mark.parametrize("dark", [False, True])
def test_13_views_support_keyboard_fit_screen_and_pass_axe_checks(
    env: ConsoleCluster, console: ConsoleBrowser, width: int, dark: bool
) -> None:
    if not env.count("last_error <> ''", "welcome_emails"):
        env.fail("welcome_emails", 1)
    env.client.schedules.set("welcome_emails", cron="0 0 1 1 *")
    env.client.namespaces.set_limit("welcome_emails", "acme", max_concurrency=0)
    page = console.open(width=width, dark=dark)
    find(page, "newuser@example.com")
    expect(rows(page).first).to_be_visible()
    page.keyboard.press("j")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", name="History")).to_be_visible()
    for address in view_urls(env, "welcome_emails"):
        open_view(page, address)
        assert fits_window(page), address
        assert find_violations(page) == [], address


def test_single_changes_can_be_undone_and_errors_preserve_input(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    done = env.client.create("mail_edit", metadata={"a": "1"}, payload=b"first", priority=4, group="account")
    with env.run_worker("mail_edit", lambda _task: None):
        wait_for(lambda: env.count("state = 'done'", "mail_edit"), "the task to finish")
    metadata = {"a": "1", "b": "two\nlines"}
    later = env.client.create("mail_edit", delay=HOUR, metadata=metadata, payload=b"old\r\nlines")
    before = env.client.get("mail_edit", later)
    page = console.open(f"#/tasks/mail_edit/{later}")
    status = page.get_by_role("status")
    dialog = page.get_by_role("dialog")

    press(page, "Edit")
    dialog.get_by_label("Value").first.fill("2")
    press(page, "Save")
    expect(status).to_contain_text("Saved")
    task = env.client.get("mail_edit", later)
    assert (task.metadata, task.payload) == (metadata | {"a": "2"}, b"old\r\nlines")
    press(page, "Undo")
    expect(status).to_contain_text("Undone")
    press(page, "Edit")
    dialog.get_by_label("Payload").fill("new")
    press(page, "Save")
    expect(status).to_contain_text("Saved")
    task = env.client.get("mail_edit", later)
    assert (task.metadata, task.payload) == (metadata, b"new")
    press(page, "Undo")
    expect(status).to_contain_text("Undone")
    task = env.client.get("mail_edit", later)
    assert (task.metadata, task.payload) == (metadata, b"old\r\nlines")

    # Concurrent changes by other users are preserved and do not prevent saving.
    press(page, "Edit")
    dialog.get_by_label("Payload").fill("mine")
    env.client.reschedule("mail_edit", later, datetime.now(UTC) + HOUR)
    press(page, "Save")
    expect(dialog).to_have_count(0)
    assert env.client.get("mail_edit", later).payload == b"mine"
    press(page, "Edit")
    dialog.get_by_label("Value").first.fill("mine")
    env.client.update("mail_edit", later, metadata={"a": "1", "b": "theirs", "c": "3"})
    press(page, "Save")
    expect(dialog.get_by_role("alert")).to_contain_text("Another user changed b, c")
    press(page, "Save")
    expect(dialog).to_have_count(0)
    assert env.client.get("mail_edit", later).metadata == {"a": "mine", "b": "theirs", "c": "3"}
    # A dialog closes when the user leaves its view.
    press(page, "Edit")
    page.evaluate("() => { location.hash = '#/cluster'; }")
    expect(dialog).to_have_count(0)
    open_view(page, f"#/tasks/mail_edit/{later}")
    env.client.reschedule("mail_edit", later, datetime.now(UTC) + HOUR)
    before = env.client.get("mail_edit", later)
    open_view(page, f"#/tasks/mail_edit/{later}")

    press(page, "Reschedule")
    page.get_by_label("Due at").fill("+3h")
    press(page, "Set")
    expect(status).to_contain_text("Due at")
    assert env.client.get("mail_edit", later).deliver_at > before.deliver_at + HOUR
    press(page, "Undo")
    expect(status).to_contain_text("Undone")
    assert env.client.get("mail_edit", later).deliver_at == before.deliver_at

    # An invalid or past time is rejected and does not make the task due.
    press(page, "Reschedule")
    for text, response in (("30.12.2090", "Invalid time"), ("2020-01-01 9:00", "is in the past")):
        page.get_by_label("Due at").fill(text)
        press(page, "Set")
        expect(status).to_contain_text(response)
    assert env.client.get("mail_edit", later).deliver_at == before.deliver_at

    # A failed task has two times, of which a reschedule could restore only one.
    env.fail("mail_failed", 1)
    (failed,) = env.client.list("mail_failed")
    open_view(page, f"#/tasks/mail_failed/{failed.id}")
    press(page, "Reschedule")
    page.get_by_label("Due at").fill("+3h")
    press(page, "Set")
    expect(status).to_contain_text("Due at")
    assert env.client.get("mail_failed", failed.id).deliver_at > failed.deliver_at + HOUR
    expect(status.get_by_role("button")).to_have_count(0)

    open_view(page, "#/namespaces/mail_edit")
    press(page, "Edit")
    attempts = dialog.get_by_label("Max attempts")
    attempts.fill("0")
    press(page, "Save")
    expect(dialog.get_by_role("alert")).to_contain_text("Max attempts")
    attempts.fill("3")
    dialog.get_by_label("On dead").check()
    env.client.namespaces.set("mail_edit", min_backoff=timedelta(seconds=2))
    press(page, "Save")
    expect(status).to_contain_text("Saved")
    now = env.client.namespaces.get("mail_edit")
    assert (now.max_attempts, now.min_backoff, now.on_dead) == (3, timedelta(seconds=2), True)
    press(page, "Undo")
    expect(status).to_contain_text("Undone")
    now = env.client.namespaces.get("mail_edit")
    assert (now.max_attempts, now.on_dead) == (20, False)
    paused = env.client.namespaces.pause("mail_edit", until=datetime.now(UTC) + HOUR)
    open_view(page, "#/namespaces/mail_edit")
    press(page, "Resume")
    expect(status).to_contain_text("Resumed")
    press(page, "Undo")
    expect(status).to_contain_text("Undone")
    assert env.client.namespaces.get("mail_edit").paused_until == paused.paused_until
    # A namespace whose pause has expired is not shown as paused.
    over = datetime.now(UTC) + HOUR / 3600
    env.client.namespaces.pause("mail_edit", until=over)
    wait_for(lambda: datetime.now(UTC) > over, "the end of the pause")
    open_view(page, "#/namespaces/mail_edit")
    expect(page.get_by_role("button", name="Pause", exact=True)).to_be_visible()
    open_view(page, "#/namespaces?name=mail_edit")
    expect(rows(page)).to_have_count(1)
    expect(rows(page)).not_to_contain_text("paused")

    open_view(page, f"#/tasks/mail_edit/{done}")
    press(page, "Send again")
    page.get_by_role("button", name="Send a copy").dblclick()
    expect(status).to_contain_text("Created a copy")
    expect(page.locator(".crumbs")).not_to_contain_text(done)
    sent = [task for task in env.client.list("mail_edit", with_payload=True) if task.payload == b"first"]
    assert [(task.priority, task.group) for task in sent] == [(4, "account")] * 2


def test_settings_that_a_deploy_undoes_are_marked(
    env: ConsoleCluster, console: ConsoleBrowser, tmp_path: Path
) -> None:
    def deploy(**functions: dict[str, int]) -> None:
        lines = [f"app.task(name={name!r}, **{options})(lambda: 1)" for name, options in functions.items()]
        code = "\n".join(["from z4sql.app import App", "app = App('coded')", *lines])
        (tmp_path / "coded.py").write_text(code)
        command = [sys.executable, "-B", "-m", "z4sql.app", "coded:app"]
        environment = os.environ | {"Z4_ENDPOINT": env.addresses[0]}
        with subprocess.Popen(command, cwd=tmp_path, env=environment) as worker:
            try:
                task_id = env.client.create("coded.some", payload=b"{}")
                env.client.wait("coded.some", task_id, timeout=HANG_TIMEOUT_S)
            finally:
                worker.terminate()
        # This read makes the console's peer catch up.
        assert env.send_http("/z4.KeyValue/GetKey", {"key": "coded.declarations/applied"}).status == 200

    def edit(page: Page, name: str) -> list[str]:
        open_view(page, f"#/namespaces/{name}")
        page.locator("header", has_text="Settings").get_by_role("button", name="Edit").click()
        expect(page.get_by_role("dialog")).to_contain_text(f"Settings for {name}")
        marked = page.locator("dialog label", has_text="the next deploy will undo")
        return marked.locator("> span:first-child").all_inner_texts()

    everything = dict.fromkeys(TaskPolicy.__optional_keys__ - SCHEDULE_OPTIONS, 5)
    code = {"full": everything, "some": {"attempt_timeout": 500}}
    for pattern in ("coded.s*", "cod*"):
        env.client.namespaces.set(pattern, max_snoozes=9)
    deploy(**code, removed=everything)
    deploy(**code)
    page = console.open()
    counts = {"coded.full": len(everything), "coded.removed": 0, "coded.s*": 1, "cod*": len(everything)}
    for name, count in counts.items():
        assert len(edit(page, name)) == count, name
        press(page, "Close")
    assert edit(page, "coded.some") == ["Attempt timeout"]
    page.get_by_label("Attempt timeout").fill("7s")
    page.get_by_label("Max attempts").fill("7")
    press(page, "Save")
    expect(page.get_by_role("status")).to_contain_text("Saved")
    z4t = [sys.executable, "-m", "z4sql.cli.z4t", "-t", env.addresses[0], "namespace", "set", "coded.some"]
    for token, text in ((ADMIN, "declares attempt_timeout=0:08:20 for coded.some"), (TEAM, "cannot check")):
        command = [*z4t, "--attempt-timeout", "8s", "--retention", "2d"]
        done = subprocess.run(command, env=os.environ | {"Z4_TOKEN": token}, capture_output=True, check=True)
        assert text in done.stderr.decode()
    deploy(**code)
    settings = env.client.namespaces.get("coded.some", linearizable=True)
    assert (settings.attempt_timeout.seconds, settings.max_attempts, settings.retention.days) == (500, 7, 2)

    assert edit(page := console.open(token=TEAM), "coded.some") == []
    expect(page.get_by_role("dialog")).to_contain_text("Cannot check which settings")
    for name in (*counts, "coded.some"):
        env.client.namespaces.delete(name)


def test_deletion_of_held_tasks_can_be_forced_after_it_fails(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    def force(button: str, remaining: int) -> None:
        checkbox = page.get_by_label("Force the deletion")
        expect(page.get_by_role("dialog")).not_to_contain_text("Force")
        for _ in range(2):
            press(page, button)
            expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("stay PENDING")
            expect(checkbox).not_to_be_checked()
        assert env.count("payload = 'held'", "mail_held") == remaining
        checkbox.check()
        press(page, button)
        expect(page.get_by_role("dialog")).to_have_count(0)

    held = partial(env.client.create, "mail_held", metadata={HOLD_KEY: "1"}, payload=b"held")
    # Whichever way the list is sorted, the purge deletes a task before it fails.
    env.client.cancel("mail_held", env.client.create("mail_held"))
    first, _, _ = (held() for _ in range(3))
    for task_id in (first, env.client.create("mail_held")):
        env.client.cancel("mail_held", task_id)
    assert env.count("TRUE", "mail_held") == 5
    page, downloads = console.open(f"#/tasks/mail_held/{first}", TEAM), []
    page.on("download", lambda download: downloads.append(download))  # noqa: PLW0108
    press(page, "Delete")
    force("Delete the task", 3)
    expect(rows(page)).to_have_count(4)
    page.get_by_label("Select this page").check()
    press(page, "Purge")
    force("Purge 4 tasks", 2)
    expect(page.get_by_role("status")).to_contain_text("4 purged")
    assert env.count("TRUE", "mail_held") == 0
    assert [len(download.path().read_text().splitlines()) for download in downloads] == [4]


def test_batches_are_shown_and_rates_can_be_edited(env: ConsoleCluster, console: ConsoleBrowser) -> None:
    first, _ = (env.client.create("staged", batch="import 7") for _ in range(2))
    env.client.cancel("staged", first)
    callback = env.client.create("staged", after_batch="import 7")
    page = console.open(f"#/tasks/staged/{callback}")
    expect(page.locator("main")).to_contain_text("After batch")

    open_view(page, "#/namespaces/staged")
    expect(rows(page).filter(has_text="1 of 2")).to_contain_text("import 7")
    page.locator("header", has_text="Settings").get_by_role("button", name="Edit").click()
    page.get_by_role("dialog").get_by_label("Rate limit").first.fill("100/min")
    page.get_by_role("dialog").get_by_label("Burst").first.fill("20")
    press(page, "Save")
    expect(page.locator(".facts")).to_contain_text("100 per minute, burst 20")
    press(page, "Undo")
    expect(page.get_by_role("status")).to_contain_text("Undone")
    settings = env.client.namespaces.get("staged")
    assert (settings.rate_limit, settings.burst) == (None, None)


def test_blocking_groups_and_limits_are_shown_and_limits_can_be_changed(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    env.client.namespaces.set_limit("held", "acme", max_concurrency=0)
    env.client.create("held", limit_key="acme")
    first, second = (env.client.create("held", group="order 7", unique_key=str(n)) for n in range(2))
    page = console.open(f"#/tasks/held/{second}")
    expect(explanation(page)).to_contain_text("group 'order 7' runs its tasks in order")
    page.locator(".explanation").get_by_role("link", name=first).click()
    expect(page.locator(".crumbs")).to_contain_text(first)
    page.get_by_text("order 7find matching").get_by_role("link").click()
    expect(rows(page)).to_have_count(2)
    expect(rows(page).first).to_contain_text("in the group order 7")

    open_view(page, "#/namespaces/held")
    status = page.get_by_role("status")
    dialog = page.get_by_role("dialog")
    key = page.locator("section", has_text="Groups and limit keys").get_by_role("row", name="acme")
    expect(key).to_contain_text("paused")
    page.route("**/ListLimits", lambda route: route.fulfill(status=500, json={"message": "Boom"}), times=1)
    key.get_by_role("button", name="Edit").click()
    expect(status).to_contain_text("Boom")
    key.get_by_role("button", name="Edit").click()
    dialog.get_by_label("Max concurrency").fill("3")
    press(page, "Save")
    expect(key).to_contain_text("3 concurrent")
    assert env.client.namespaces.limit("held", "acme").max_concurrency == 3
    press(page, "Undo")
    expect(key).to_contain_text("paused")

    page.locator("header", has_text="Settings").get_by_role("button", name="Edit").click()
    dialog.get_by_label("Max concurrency").first.fill("5")
    press(page, "Save")
    expect(page.locator(".facts")).to_contain_text("5 concurrent")
    now = env.client.namespaces.get("held")
    assert (now.max_concurrency, now.rate_limit, now.max_concurrency_per_key) == (5, None, None)
    press(page, "Undo")
    expect(status).to_contain_text("Undone")
    assert env.client.namespaces.get("held").max_concurrency is None
    env.client.namespaces.set("held", max_concurrency=0)
    open_view(page, "#/namespaces/held")
    expect(page.locator(".top")).to_contain_text("paused by concurrency limit")


def test_search_covers_a_namespace_that_was_created_just_after_another_search(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    page = console.open("#/cluster")
    find_by_id = """async id => {
      const { src } = document.querySelector("script[type=module]");
      return (await import(new URL("selection.js", src))).findTaskById(id);
    }"""
    for namespace in ("new_first", "new_second", "new_third"):
        task_id = env.client.create(namespace, delay=HOUR)
        assert env.count("TRUE", namespace) == 1
        assert page.evaluate(find_by_id, task_id) == {"namespace": namespace, "id": task_id}


def test_search_accepts_metadata_errors_ids_and_links(env: ConsoleCluster, console: ConsoleBrowser) -> None:
    note = "dial tcp: lookup db:5432 failed"
    metadata = {"user_id": "finder@example.com", "city": "New York", "note": note}
    found = env.client.create("found", metadata=metadata)
    with env.run_worker("found", fail):
        wait_for(lambda: env.count("last_error <> ''", "found") == 1, "a failure")
    page = console.open("#/cluster")
    for text in (
        *(
            "finder@example.com",
            "Finder@Example.COM",
            "user_id:FINDER@example.com",
            "New York",
            "city:New York",
        ),
        *(
            note,
            f'"{note}"',
            f"…{found[-7:]}",
            "*finder*",
            "user_id:finder*",
        ),
    ):
        find(page, text)
        expect(rows(page), text).to_have_count(1)
        expect(rows(page), text).to_contain_text(found[-7:])
        open_view(page, "#/cluster")
    # Other readings are only offered.
    for text, offer in {
        "user_id:finder@example.com found": "that match each of the words",
        found[-7:]: "whose ID ends with",
        "smtp.example.com:587 refused": "whose last error contains",
        ERROR: "whose last error contains",
    }.items():
        find(page, text)
        expect(page.locator(".empty")).to_contain_text("No matching tasks")
        page.get_by_role("link", name=offer).click()
        expect(rows(page).filter(has_text=found[-7:]), text).to_have_count(1)
        open_view(page, "#/cluster")
    leased = env.client.create("found_leased")
    with env.client.consume("found_leased", name="finder-host:7", limit=1) as deliveries:
        delivery = next(iter(deliveries))
        wait_for(lambda: env.count("state = 'leased'", "found_leased") == 1, "the lease")
        find(page, "finder-host:7")
        page.get_by_role("link", name="that the worker finder-host:7 is running").click()
        expect(rows(page)).to_contain_text([leased[-7:]])
        delivery.ack()
    find(page, "inder*")
    expect(page.locator("main")).to_contain_text("To find an argument, enter only its value.")
    open_view(page, "#/cluster")
    find(page, "finder")
    page.get_by_role("link", name="Search for values that contain finder").click()
    expect(rows(page)).to_have_count(1)
    for text in (found, page.url.partition("#")[0] + f"#/tasks/found/{found}"):
        page.keyboard.press("/")
        page.keyboard.type(text)
        page.keyboard.press("Enter")
        expect(page.locator(".crumbs")).to_contain_text(found)
        open_view(page, "#/cluster")


def test_find_shows_indexed_results_while_the_search_of_errors_is_pending(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    env.client.create("instant", metadata={"host": "smtp.example.com"}, unique_key="Visit-7")
    env.client.create("instant_errors")
    with env.run_worker("instant_errors", fail):
        wait_for(lambda: env.count("last_error <> ''", "instant_errors") == 1, "a failure")
    page, held, searches = console.open("#/cluster"), list[Route](), list[dict[str, str]]()

    def intercept(route: Route) -> None:
        request = route.request.post_data_json
        if "last_error LIKE" in request["query"]:
            held.append(route)
        else:
            searches.extend([request] * ("FROM tasks" in request["query"]))
            route.continue_()

    page.route("**/v1/sql", intercept)
    for text in ("visit-7", "SMTP.example.com"):
        open_view(page, "#/cluster")
        with page.expect_request(lambda sent, text=text: f"%{text}%" in (sent.post_data or "")):
            find(page, text)
        expect(rows(page)).to_have_count(1)
    held[-1].continue_()
    page.unroute("**/v1/sql")
    page.get_by_role("link", name="whose last error contains").click()
    expect(page.locator(".pager")).to_contain_text("tasks")
    assert searches
    for request in searches:
        plan = page.evaluate(
            """async ({ query, params }) => {
              const { src } = document.querySelector("script[type=module]");
              return (await import(new URL("api.js", src))).runQuery(`EXPLAIN ${query}`, params);
            }""",
            request,
        )
        assert "search index" in str(plan), plan


def test_export_includes_all_tasks_when_results_are_paginated(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    def response(route: Route) -> None:
        request = route.request.post_data_json
        if request.get("max_rows") == 10_000:
            request["max_rows"] = 2
        route.continue_(post_data=json.dumps(request))

    expected = env.client.create_many([NewTask("saved", metadata={"city": "Zürich"})] * 5)
    page = console.open("#/tasks?ns=saved")
    expect(rows(page)).to_have_count(5)
    page.route("**/v1/sql", response)
    with page.expect_download() as saved:
        press(page, "Export")
    expect(page.get_by_role("status")).to_contain_text("5 tasks exported to tasks.csv")
    # The file starts with a byte order mark, from which Excel detects UTF-8.
    with saved.value.path().open(encoding="utf-8-sig", newline="") as file:
        found = list(csv.DictReader(file))
    assert sorted(task["id"] for task in found) == sorted(map(str, expected))
    assert {task["metadata"] for task in found} == {'{"city": "Zürich"}'}


PIECES = [
    *"\"'\\%_*:/?#&=+.,(){}<> ab1é€😀",
    "key:",
    '{"a": "b"}',
    "%20",
    r"\n",
    r"\u00e9",
    "''",
    "日本",
    "\t",
]


@pytest.mark.randomized
def test_search_matches_arbitrary_values_and_errors_literally(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    """The console's search treats values and error texts as literal strings, whatever characters they
    contain.

    The test uses random strings in addition to ones that were encountered in practice.
    """
    seed = first_seed()
    print(f"seed {seed}")
    rng = random.Random(seed)
    known = [
        '50% off "q"',
        '"quoted"',
        'unexpected "<" at 1, in "a"',
        r"C:\new\table",
        "urn:isbn:0451",
        "it's",
        "100%",
    ]
    generated = ["".join(rng.choices(PIECES, k=rng.randrange(1, 9))).strip() for _ in range(60)]
    texts = [text for text in dict.fromkeys(known + generated) if text]
    metadata_task_ids = env.client.create_many([NewTask("odd", metadata={text: text}) for text in texts])
    error_task_ids = env.client.create_many([NewTask("odd_errors", payload=text.encode()) for text in texts])

    def work(task: Task) -> None:
        raise ConnectionError(task.payload.decode())

    with env.run_worker("odd_errors", work):
        wait_for(lambda: env.count("last_error <> ''", "odd_errors") == len(texts), "all failures")
    page = console.open("#/cluster")
    missed = page.evaluate(
        """async (wanted) => {
          const { src } = document.querySelector("script[type=module]");
          const { TaskSelection } = await import(new URL("selection.js", src));
          const { metadataTerm, quote } = await import(new URL("terms.js", src));
          const missed = [], options = { timeout_ms: 30_000 };
          const search = async (ns, q, id) => {
            const found = await new TaskSelection({ ns, q }).select("id", "", options);
            if (!found.some((task) => task.id === id)) missed.push([ns, q]);
            return found.length;
          };
          for (const [text, value, error] of wanted) {
            await search("odd", quote(text), value);
            await search("odd", `*${quote(text)}*`, value);
            if (!/[":*]/.test(text)) await search("odd", text, value);
            await search("odd_errors", `error:${quote(text)}`, error);
            const found = await search("odd", metadataTerm(text, text), value);
            if (found !== 1) missed.push([text, "not an exact match", found]);
          }
          return missed;
        }""",
        [
            [text, value, error]
            for text, value, error in zip(texts, metadata_task_ids, error_task_ids, strict=True)
        ],
    )
    assert missed == [], seed


def test_users_can_sign_in_with_token_or_password_and_sign_out(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    page = console.open(token=NEWCOMER)
    expect(title(page)).to_have_text("No tasks yet")
    expect(page.locator("main pre")).to_have_count(0)
    # An application's token can sign in but not view anything, and the user can sign out again.
    page = console.open(token=MAILER)
    expect(title(page)).to_have_text("Permission denied")
    expect(page.locator(".footer")).to_contain_text("mailer (roles:")
    press(page, "Sign out")
    expect(page.get_by_label("Token")).to_be_visible()
    page = console.visit("#/cluster")
    press(page, "Use a password instead")
    page.get_by_label("User").fill("reader")
    page.get_by_label("Password").fill("wrong")
    page.get_by_label("Password").press("Enter")
    expect(page.get_by_role("alert").filter(has_text="Invalid user name or password")).to_be_visible()
    page.get_by_label("Password").fill(PASSWORD)
    page.get_by_label("Password").press("Enter")
    expect(page.locator(".footer")).to_contain_text("reader (roles: read)")
    expect(title(page)).to_contain_text("3 of 3 voters available")
    press(page, "Sign out")
    expect(page.get_by_label("Token")).to_be_visible()


def test_slow_view_can_be_stopped_and_reloaded(console: ConsoleBrowser) -> None:
    page = console.open()
    page.route("**/v1/sql", lambda _route: None)
    page.get_by_role("link", name="Namespaces").first.click()
    expect(page.locator(".nav [aria-current]")).to_contain_text("Namespaces")
    press(page, "Stop")
    expect(title(page)).to_have_text("Stopped")
    page.unroute("**/v1/sql")
    press(page, "Reload")
    expect(title(page)).to_have_text("Namespaces")


def test_search_has_longer_timeout_than_automatic_queries(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    def response(route: Route) -> None:
        request = route.request.post_data_json
        if request["timeout_ms"] == 2000 and request["query"].lstrip("(").startswith("SELECT namespace, id"):
            route.fulfill(status=400, json={"code": 3024, "message": "Query execution was interrupted"})
        else:
            route.continue_()

    env.client.create("slow", metadata={"user_id": "slow@example.com"})
    page = console.open("#/tasks?ns=slow&from=-2d&to=-1d")
    expect(page.locator("main")).to_contain_text("No matching tasks")
    expect(page.locator("main")).not_to_contain_text("undefined")
    page.route("**/v1/sql", response)
    open_view(page, "#/tasks?ns=slow&q=slow@example.com")
    expect(rows(page)).to_have_count(1)
    # If one section of a view times out, the other sections are still shown.
    open_view(page, "#/namespaces/slow")
    expect(title(page)).to_have_text("slow")
    expect(page.locator("section", has_text="Recent errors")).to_contain_text("The query timed out")


@pytest.mark.parametrize("width", [1360, 390])
def test_long_names_and_errors_do_not_overflow_any_view(
    env: ConsoleCluster, console: ConsoleBrowser, width: int
) -> None:
    if next(iter(env.client.list(LONG_NAME)), None) is None:
        env.client.create(
            LONG_NAME,
            metadata={"k" * 200: "v" * 500},
            payload=b"p" * 500,
            group="g" * 200,
            unique_key="u" * 200,
        )
        env.client.schedules.set(LONG_NAME, name="s" * 200, cron="0 0 1 1 *")

        def work(_task: Task) -> None:
            raise ConnectionError("e" * 300)

        with env.run_worker(LONG_NAME, work):
            wait_for(lambda: env.count("last_error <> ''", LONG_NAME) == 1, "a failure")
    page = console.open(width=width)
    for address in view_urls(env, LONG_NAME):
        open_view(page, address)
        assert fits_window(page), address


class Proxy(BaseHTTPRequestHandler):
    """A reverse proxy that serves a peer under ``/queues/``."""

    port = 0

    def _pass(self) -> None:
        if not self.path.startswith("/queues/"):
            self.send_error(404)
            return
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=40)
        connection.request(self.command, self.path.removeprefix("/queues"), body, dict(self.headers))
        response = connection.getresponse()
        content = response.read()
        self.send_response(response.status)
        for name, value in response.getheaders():
            if name.lower() not in ("transfer-encoding", "content-length", "connection"):
                self.send_header(name, value)
        self.send_header("content-length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)
        connection.close()

    do_GET = do_POST = _pass

    def log_message(self, format: str, *args: object) -> None:
        pass


def test_schedules_can_be_run_and_paused_from_namespace_view(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    env.client.schedules.set("weekly", cron="0 9 * * MON", time_zone="Europe/Berlin")
    page = console.open("#/namespaces/weekly")
    row = page.locator("section", has_text="Schedules").get_by_role("row", name="0 9 * * MON Europe/Berlin")
    row.get_by_role("button", name="Run now").dblclick()
    expect(page.get_by_text("Task created")).to_be_visible()
    wait_for(lambda: len(list(env.client.list("weekly"))) == 1, "the task")
    row.get_by_role("button", name="Pause").click()
    expect(row).to_contain_text("paused")
    wait_for(lambda: env.client.schedules.get("weekly").paused, "the pause")
    press(page, "Undo")
    expect(row.get_by_role("button", name="Pause")).to_be_visible()
    wait_for(lambda: not env.client.schedules.get("weekly").paused, "the schedule to resume")
    assert env.count("TRUE", "weekly") == 1, "a double click acts once"


def test_view_on_a_follower_reloads_with_the_change(env: ConsoleCluster, console: ConsoleBrowser) -> None:
    env.client.schedules.set("yearly", cron="0 9 1 1 *")
    leader = env.addresses.index(env.client.cluster_info().leader_service_address)
    page = console.open("#/namespaces/yearly", peer=leader - 1)
    row = page.locator("section", has_text="Schedules").get_by_role("row", name="0 9 1 1 *")
    calls: list[Response] = []
    page.on("response", lambda response: calls.append(response))
    row.get_by_role("button", name="Pause").click()
    expect(row).to_contain_text("paused")
    change = next(call for call in calls if call.url.endswith("ChangeSchedule"))
    changed_ms = change.request.timing["startTime"] + change.request.timing["responseStart"]
    reloads = [
        call.json()["schedules"]
        for call in calls
        if call.url.endswith("ListSchedules")
        and call.request.timing["startTime"] > changed_ms
        and call.request.post_data_json.get("namespace") == "yearly"
    ]
    assert reloads and all(schedule.get("paused") for (schedule,) in reloads)


def test_skipped_runs_appear_in_the_schedules_view_the_overview_and_sql(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    env.client.schedules.set("feeds", every=timedelta(seconds=1))
    page = console.open("#/schedules")
    row = page.get_by_role("row", name="feeds")
    expect(row).to_contain_text("skipped (waiting)")
    open_view(page, "#/")
    expect(page.locator("main")).to_contain_text("has a schedule, 'feeds', that skipped")
    query = {"query": "SELECT last_outcome, skipped_waiting > 0 FROM schedules WHERE name = 'feeds'"}
    assert env.send_http("/v1/sql", query).content["rows"] == [["waiting", 1]]
    open_view(page, "#/schedules")
    row.get_by_role("button", name="Pause").click()
    expect(row).to_contain_text("paused")
    (task,) = env.client.list("feeds")
    env.client.cancel("feeds", task.id)
    row.get_by_role("button", name="Run now").click()
    expect(page.get_by_text("Task created")).to_be_visible()
    row.get_by_role("link", name="canceled").click()
    expect(page.get_by_role("heading", name="History")).to_be_visible()


def test_namespace_view_shows_archive_progress(env: ConsoleCluster, console: ConsoleBrowser) -> None:
    env.client.create("invoices")
    archive = {"namespace": "invoices", "location": "/var/archive"}
    assert env.send_http("/z4.Archives/SetArchive", {"archive": archive}).status == 200
    page = console.open("#/namespaces/invoices")
    expect(page.get_by_text("nothing archived yet, in /var/archive")).to_be_visible()
    env.client.namespaces.set("invoices", retention=timedelta(0))
    open_view(page, "#/namespaces/invoices")
    expect(page.locator(".facts")).to_contain_text("none (finished tasks are deleted)")


def test_keys_are_read_edited_and_deleted(env: ConsoleCluster, console: ConsoleBrowser) -> None:
    env.client.keys.set("flows/a", '{"to": "10.0.0.2:443"}')
    page = console.open("#/keys?prefix=flows/")
    page.get_by_role("link", name="flows/a", exact=True).click()
    expect(page.locator("main pre")).to_contain_text("10.0.0.2:443")
    press(page, "Edit")
    page.get_by_role("dialog").get_by_label("Value").last.fill("changed")
    press(page, "Save")
    expect(page.locator("main pre")).to_have_text("changed")
    press(page, "Undo")
    expect(page.locator("main pre")).to_contain_text("10.0.0.2:443")
    env.client.keys.set("flows/b", "comes by itself")
    expect(rows(page)).to_have_count(2)
    press(page, "Delete")
    page.get_by_role("dialog").get_by_role("button", name="Delete", exact=True).click()
    expect(rows(page)).to_have_count(1)
    assert [key.key for key in env.client.keys.list("flows/")] == ["flows/b"]
    env.client.keys.set("flows/b", "two\r\nlines\r\n")
    open_view(page, "#/keys?prefix=flows/&key=flows/b")
    press(page, "Edit")
    press(page, "Save")
    expect(page.get_by_role("status")).to_contain_text("Nothing was changed")
    press(page, "Edit")
    page.get_by_role("dialog").get_by_label("Value").last.fill("two\nlines\nmore\n")
    env.client.keys.set("flows/b", "theirs")
    press(page, "Save")
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("changed this key to: theirs")
    press(page, "Save")
    expect(page.get_by_role("status")).to_contain_text("Saved")
    assert [key.value for key in env.client.keys.list("flows/")] == [b"two\r\nlines\r\nmore\r\n"]
    env.client.keys.set("flows/b", b"\xff")
    open_view(page, "#/keys?prefix=flows/&key=flows/b")
    press(page, "Edit")
    press(page, "Save")
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("replace the binary value")


def test_peer_can_be_drained_and_returned_to_service(env: ConsoleCluster, console: ConsoleBrowser) -> None:
    page = console.open("#/cluster")
    peer = rows(page).filter(has_text="peer2").first
    peer.get_by_role("button", name="Drain", exact=True).click()
    expect(page.locator("main")).to_contain_text(re.compile("Blocked: .*peer2"))
    assert [member["id"] for member in members(env) if member.get("draining")] == ["peer2"]
    expect(peer).to_contain_text(", draining")
    peer.get_by_role("button", name="Undrain").click()
    expect(peer.get_by_role("button", name="Drain", exact=True)).to_be_visible()
    assert not any(member.get("draining") for member in members(env))


def test_another_peer_can_be_made_the_leader(env: ConsoleCluster, console: ConsoleBrowser) -> None:
    page = console.open("#/cluster")
    expect(page.locator("section", has_text="Shards").get_by_role("row", name="keys")).to_be_visible()
    follower = page.get_by_role("row").filter(has_text="follower").first
    name = follower.locator(".peer b").inner_text()
    follower.get_by_role("button", name="Make leader").click()
    expect(page.get_by_role("status")).to_contain_text(f"{name} is now the leader")
    expect(page.get_by_role("row").filter(has_text=name).first.locator(".tag")).to_have_text("leader")


def members(env: ConsoleCluster) -> list[dict[str, object]]:
    """Return the cluster's members as the console receives them."""
    content = env.send_http("/z4.Admin/GetClusterInfo", {}).content
    return content["members"]  # type: ignore[index,return-value]


def test_14_console_works_under_url_prefix_and_stops_polling_when_hidden(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    env.client.create("a/b", delay=HOUR)
    Proxy.port = env.cluster.peers[0].ports.service
    server = ThreadingHTTPServer(("127.0.0.1", 0), Proxy)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        page = console.open(base=f"http://127.0.0.1:{server.server_port}/queues/")
        for address in view_urls(env, "a/b"):
            open_view(page, address)
            if "/a%2Fb" in address:
                expect(page.locator("main")).to_contain_text("a/b")
        open_view(page, "#/")
        page.evaluate("Object.defineProperty(document, 'hidden', { get: () => true })")
        page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
        page.wait_for_timeout(3000)
        sent: list[str] = []
        page.on("request", lambda request: sent.append(request.url))
        page.wait_for_timeout(60_000)
        assert sent == []
    finally:
        server.shutdown()


def test_07_and_08_console_survives_leader_loss_and_links_to_live_peer(
    env: ConsoleCluster, console: ConsoleBrowser
) -> None:
    """The console survives the loss of the leader, and links to a peer that is still running.

    This test must run last, because it kills peers.
    """
    peers = env.cluster.peers
    env.client.create("welcome_emails", delay=HOUR)

    def leader() -> int:
        info = env.send_http("/z4.Admin/GetClusterInfo", {}, peer=served).content
        return next((at for at, peer in enumerate(peers) if peer.name == info["leaderId"]), -1)

    served = 0
    first = leader()
    served = (first + 1) % 3
    page = console.open("#/tasks?ns=welcome_emails", peer=served)
    field = page.get_by_placeholder("an argument")
    field.fill("half of a word")
    outage = page.get_by_role("alert").first
    peers[first].kill()
    # A new leader may be elected before the page polls again.
    expect(page.locator(".footer")).to_contain_text(re.compile(f"leader (?!{peers[first].name})peer."))
    expect(outage).to_be_empty()
    expect(field).to_have_value("half of a word")
    second = next(at for at in range(3) if at not in (first, served))
    peers[second].kill()
    expect(outage).to_contain_text(re.compile("no leader that peer. can reach. .*2 of 3 voters"))
    open_view(page, "#/namespaces/welcome_emails")
    expect(page.locator("main")).to_contain_text("Only the leader can list workers")
    # After the default reads have started to fail, the views still load, and state the age of their data.
    age = page.get_by_text(re.compile(r"may be up to (1[2-9]|[2-5]\d|\d+ min).* old"))
    for address in ("#/namespaces/welcome_emails", "#/tasks?ns=welcome_emails", "#/schedules"):
        open_view(page, address)
        expect(age).to_be_visible()
        expect(page.locator("main")).not_to_contain_text("Cannot load")
    open_view(page, "#/namespaces/welcome_emails")
    for at in (first, second):
        peers[at].start()
    for at in (first, second):
        env.cluster.wait_healthy(peers[at])
        wait_for_sql(env, at)
    expect(outage).to_be_empty()
    peers[served].kill()
    expect(outage).to_contain_text("This peer is not responding")
    expect(page.locator(".live")).to_contain_text("Disconnected")
    expect(page.get_by_role("button", name="Pause", exact=True).first).to_be_disabled()
    outage.get_by_role("link").first.click()
    page.get_by_label("Token").fill(ADMIN)
    page.get_by_label("Token").press("Enter")
    expect(title(page)).to_have_text("welcome_emails")
    open_view(page, "#/cluster")
    lost = peers[served].name
    expect(page.locator(".footer")).to_contain_text(re.compile(f"leader (?!{lost})peer."))
    row = rows(page).filter(has=page.locator(".peer", has_text=lost))
    row.get_by_role("button", name="Remove").click()
    press(page, f"Remove {lost}")
    expect(page.get_by_role("status")).to_contain_text(f"Removed {lost}")
    expect(title(page)).to_contain_text("2 of 2 voters available: the cluster tolerates 0 failures")
