"""Tests that the console's actions do what they say, and that its forms and sessions lose no input."""

# The fixtures are imported, and then named as parameters.
# ruff: noqa: F811

import re
from datetime import UTC, datetime, timedelta
from urllib.parse import quote

import pytest
from playwright.sync_api import expect

from tests.server.web.console.browser import needs_chromium, open_view, press, rows, section, title
from tests.server.web.console.secured import (  # noqa: F401
    PASSWORD,
    TWO_APPS,
    WATCHER,
    chromium,
    console,
    env,
)
from tests.waiting import wait_for
from z4sql.client import NewTask, change_reason

pytestmark = [pytest.mark.system, needs_chromium]
DAY = timedelta(days=1)


def edit_settings(page, label, value):
    page.evaluate("document.querySelector('.toasts').replaceChildren()")
    section(page, "Settings").get_by_role("button", name="Edit").click()
    page.get_by_role("dialog").get_by_label(re.compile(f"^{label}")).first.fill(value)
    press(page, "Save")


def test_undo_is_refused_after_another_change(env, console):
    namespaces = env.client.namespaces
    namespaces.set("undo", max_concurrency=4)
    env.client.schedules.set("undo", every=DAY)
    page = console.open("#/namespaces/undo")
    toasts = page.locator(".toasts")

    def require_refusal(other_change):
        expect(toasts).to_contain_text("Undo")
        other_change()
        press(page, "Undo")
        expect(toasts).to_contain_text("Cannot undo")

    edit_settings(page, "Max concurrency", "10")
    require_refusal(lambda: namespaces.set("undo", max_concurrency=0))
    assert namespaces.get("undo", linearizable=True).max_concurrency == 0

    section(page, "Schedules").get_by_role("button", name="Pause").click()
    require_refusal(lambda: env.client.schedules.resume("undo"))

    page.locator(".top").get_by_role("button", name="Pause").click()
    press(page, "Pause the namespace")
    require_refusal(lambda: namespaces.pause("undo", until=datetime.now(UTC) + DAY))
    assert namespaces.get("undo", linearizable=True).paused

    press(page, "Run now")
    expect(section(page, "Schedules")).to_contain_text(re.compile("namespace paused.*run manually"))
    open_view(page, "#/schedules")
    expect(rows(page)).to_contain_text(re.compile("namespace paused.*run manually"))


def test_shorter_retention_needs_a_unit_and_a_confirmation_and_has_no_undo(env, console):
    env.client.namespaces.set("kept", retention=10.5 * DAY)
    page = console.open("#/namespaces/kept")
    error = page.get_by_role("dialog").get_by_role("alert")

    edit_settings(page, "Max attempts", "2.5")
    expect(error).to_contain_text("Max attempts")
    press(page, "Close")

    edit_settings(page, "Retention", "7")
    expect(error).to_contain_text("with a unit")
    for retention in ("7s", "7d"):
        page.get_by_role("dialog").get_by_label(re.compile("^Retention")).fill(retention)
        press(page, "Save")
        expect(error).to_contain_text(f"that finished more than 7 {retention[-1]} ago")
        page.get_by_label("Delete these tasks").check()
    assert env.client.namespaces.get("kept", linearizable=True).retention == 10.5 * DAY

    press(page, "Save")
    expect(page.locator(".toasts")).to_have_text("Saved")
    assert env.client.namespaces.get("kept", linearizable=True).retention == 7 * DAY


@pytest.mark.expensive
def test_pattern_can_be_paused_and_configured_before_it_is_stored(env, console):
    namespaces = env.client.namespaces
    for name in ("shop.pay", "shop.mail"):
        env.client.create(name, delay=DAY)
    namespaces.pause("shop.pay")
    page = console.open("#/namespaces?name=shop.*")
    expect(rows(page)).to_have_count(2)
    page.get_by_role("link", name="shop.mail").click()
    page.locator(".crumbs").get_by_role("link", name="shop.*").click()
    expect(section(page, "Settings")).to_contain_text("no settings of its own")

    press(page, "Pause")
    expect(page.locator(".own-pauses b")).to_have_text("shop.pay")
    page.get_by_label("Reason").fill("incident 7")
    press(page, "Pause the namespace")
    expect(page.locator(".toasts")).to_contain_text("paused")
    env.client.create("shop.new", delay=DAY)
    press(page, "Resume")
    expect(page.locator(".own-pauses b")).to_have_text("shop.pay")
    press(page, "Close")

    namespaces.set("shop.mail", max_attempts=3)
    edit_settings(page, "Max attempts", "20")
    expect(page.locator(".toasts")).to_have_text("Saved")
    assert namespaces.get("shop.mail", linearizable=True).max_attempts == 20

    open_view(page, "#/namespaces/shop.new")
    expect(section(page, "Recent changes")).to_contain_text(re.compile(r"paused shop\.\*.*admin: incident 7"))
    open_view(page, "#/namespaces?name=shop.*")
    expect(rows(page).filter(has_text="shop.*").locator("td").nth(1)).to_have_text("3")


@pytest.mark.expensive
def test_redrive_names_lost_deadlines_and_held_unique_keys(env, console):
    client = env.client
    deadline = datetime.now(UTC) + timedelta(seconds=1)
    client.create("again", expire_at=deadline)
    client.cancel("again", client.create("again", unique_key="order-7"))
    client.create("again", unique_key="order-7", delay=DAY)
    wait_for(lambda: env.count("state = 'expired'", "again"), "the task to expire")

    page = console.open("#/tasks?ns=again&state=canceled,expired")
    page.get_by_label("Select this page").check()
    press(page, "Redrive")
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("The deadline of 1 task has passed")
    expect(dialog).not_to_contain_text(re.compile(r"\bdead\b", re.IGNORECASE))
    press(page, "Redrive 2 tasks")
    expect(page.locator(".toasts")).to_contain_text(
        "1 skipped because another task holds their unique key (order-7)"
    )


@pytest.mark.expensive
def test_search_counts_later_tasks_links_to_other_spellings_and_keeps_checked_rows(env, console):
    now = datetime.now(UTC)
    days = [-2, -1, *range(1, 126)]
    tasks = [NewTask("found", now + day * DAY, metadata={"to": "jose@example.com"}) for day in days]
    env.client.create_many(tasks)
    moved = env.client.create("found", metadata={"to": "josé@example.com"})
    with change_reason("asked"):
        env.client.reschedule("found", moved, datetime(2090, 1, 2, 3, 4, 5, tzinfo=UTC))
    env.count("TRUE", "found")

    page = console.open("#/tasks?q=jose@example.com")
    expect(page.locator(".pager")).to_contain_text("2 of 127 tasks")
    expect(page.get_by_role("link", name="other spelling “josé@example.com”")).to_be_visible()

    rows(page).first.get_by_role("checkbox").check()
    page.get_by_role("link", name="Later tasks").click()
    expect(rows(page)).to_have_count(50)
    page.get_by_label("Select this page").check()
    expect(page.locator(".bulk-actions")).to_contain_text("51 selected1 on other pages")

    open_view(page, f"#/tasks/found/{moved}")
    expect(page.locator("main")).to_contain_text("Rescheduled to 2090-01-02 03:04:05 by admin: asked")
    expect(page.locator("main")).to_contain_text("Before that")


@pytest.mark.expensive
def test_editor_completes_with_tab_but_not_with_enter(console):
    page = console.open("#/sql?q=")
    editor = page.get_by_label("Query")
    editor.click()
    for text, key in (("SELECT name", "Enter"), ("FROM namespac", "Tab")):
        page.keyboard.type(text)
        expect(page.get_by_role("option").first).to_be_visible()
        # CodeMirror ignores keys for the first 75 ms of a list.
        page.wait_for_timeout(100)
        page.keyboard.press(key)
    expect(page.locator(".cm-line")).to_have_text(["SELECT name", re.compile("^FROM namespace")])

    open_view(page, "#/sql?q=" + quote("SET time_zone = '+02:00'"))
    press(page, "Run")
    expect(page.locator("main")).to_contain_text("does not affect the next one")


@pytest.mark.expensive
def test_restricted_users_see_their_keys(env, console):
    page = console.open("#/keys", token=TWO_APPS)
    press(page, "New key")
    page.get_by_label("Key", exact=True).fill("mail.x")
    page.get_by_label("Value").last.fill("1")
    press(page, "Save")
    expect(page.locator("main pre")).to_have_text("1")

    press(page, "Edit")
    page.get_by_role("dialog").get_by_label("Value").last.fill("2")
    press(page, "Save")
    expect(page.locator("main pre")).to_have_text("2")
    env.client.keys.set("mail.x", "theirs")
    press(page, "Undo")
    expect(page.locator(".toasts")).to_contain_text("Another user has changed or deleted this key")

    expect(rows(console.open("#/keys", token=WATCHER))).to_contain_text("theirs")


@pytest.mark.expensive
def test_ended_session_keeps_an_open_form_and_signing_out_hides_the_history(env, console):
    def sign_in(field, submit):
        page.get_by_label(field).fill(PASSWORD)
        with page.expect_response(
            lambda response: response.url.endswith("/session") and response.ok
        ) as reply:
            submit()
        return reply.value.json()["token"]

    def sign_in_as(user):
        press(page, "Use a password instead")
        page.get_by_label("User").fill(user)
        return sign_in("Password", lambda: press(page, "Sign in"))

    def end_session(token):
        url = f"http://{env.addresses[0]}/v1/session"
        assert page.request.delete(url, headers={"authorization": f"Bearer {token}"}).ok

    env.client.namespaces.set("form")
    page = console.visit("#/namespaces/form")
    token = sign_in_as("admin")
    section(page, "Settings").get_by_role("button", name="Edit").click()
    page.get_by_label("Max attempts").fill("7")
    end_session(token)
    expect(page.get_by_label("Password of admin")).to_be_visible()
    token = sign_in("Password of admin", lambda: press(page, "Sign in"))
    press(page, "Save")
    expect(page.locator(".toasts")).to_contain_text("Saved")
    assert env.client.namespaces.get("form", linearizable=True).max_attempts == 7

    end_session(token)
    expect(page.locator(".sign-in")).to_contain_text("Your session has ended")
    sign_in_as("admin")
    for address in ("#/tasks?q=secret", "#/workers"):
        open_view(page, address)
    press(page, "Sign out")
    expect(title(page)).to_have_text("Sign in")
    page.go_back()
    expect(page).to_have_url(re.compile("#/$"))


@pytest.mark.expensive
def test_errors_view_shows_a_long_message(env, console):
    env.fail("long", 1)
    page = console.open("#/errors", width=1280)
    is_whole = "(link) => link.scrollHeight <= link.clientHeight && link.scrollWidth <= link.clientWidth"
    expect(rows(page)).to_have_count(1)
    assert page.locator(".message").evaluate(is_whole)
