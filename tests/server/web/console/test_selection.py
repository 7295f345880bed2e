"""Compares what the console counts, lists and changes with a computation in Python, on awkward tasks.

The tests share their tasks. Each computes its expectations from the current ones, which it reads over gRPC.
"""

# The fixtures are imported, and then named as parameters.
# ruff: noqa: F811

import csv
import os
import random
import re
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import quote, unquote_plus

import pytest
from playwright.sync_api import Locator, Page, Route, expect

from tests.server.web.console.browser import (
    find,
    find_violations,
    list_all_pages,
    needs_axe,
    needs_chromium,
    open_view,
    press,
    rows,
    section,
    title,
)
from tests.server.web.console.secured import (  # noqa: F401
    ADMIN,
    PASSWORD,
    TEAM,
    ConsoleBrowser,
    ConsoleCluster,
    chromium,
    console,
    env,
)
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import NewTask, Task, Worker

pytestmark = [pytest.mark.system, pytest.mark.expensive, needs_chromium, pytest.mark.real_timers("election")]
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
KIM = "kim@example.com"
JOAKIM = "joakim@example.com"
MULLER = "rene@muller.example"
CUSTOMERS = [KIM, "KIM@Example.com", JOAKIM, MULLER, "rene@müller.example", "o'brien\\x@example.com"]
FRENCH = "KeyError: 'fr'"
GERMAN = "KeyError: 'de'"
TIMEOUT = "TimeoutError: the gateway did not respond"
FULL = "OSError: mailbox {} is full"
PAUSED = "shop.paused"
Condition = Callable[[Task], object]


class Shop:
    """Stores the tasks, and computes which of them a page should count."""

    def __init__(self, env: ConsoleCluster) -> None:
        self.env = env
        self.client = env.client
        self.tasks: dict[str, Task] = {}
        """The result of the last `read`."""

    def create(self, namespace: str, customers: list[str], due_in: timedelta, **options: object) -> None:
        due = datetime.now(UTC) + due_in
        tasks = [NewTask(namespace, due, metadata={"to": customer}, **options) for customer in customers]
        self.client.create_many(tasks)

    def settle(self, namespace: str, count: int, outcome: str, *arguments: str) -> None:
        with self.client.consume(namespace, limit=count) as deliveries:
            for delivery in deliveries:
                getattr(delivery, outcome)(*arguments)

    def seed(self) -> None:
        rng = random.Random(13)
        now = datetime.now(UTC)
        self.client.create_many(
            NewTask(f"tenant.{n}", now + rng.randrange(2, 900) * DAY, metadata={"to": rng.choice(CUSTOMERS)})
            for n in range(210)
        )
        self.create("mail_remind", [MULLER] * 60 + [KIM] * 55, 30 * DAY)
        self.create("mail_remind", CUSTOMERS * 2, 400 * DAY, limit_key="acme")
        self.create("shop.late", CUSTOMERS, -20 * DAY)
        self.client.namespaces.pause(PAUSED)
        self.create(PAUSED, CUSTOMERS, -DAY)
        self.create("shop.done", CUSTOMERS, -HOUR / 2)
        self.create("shop.done", [KIM], -3 * HOUR)
        self.settle("shop.done", 7, "ack")

        # Two of the five tasks that time out die of that, and three die of another error.
        self.client.namespaces.set("shop.mail", min_backoff=DAY, max_backoff=DAY)
        self.create("shop.mail", CUSTOMERS[:5], -10 * DAY)
        self.settle("shop.mail", 5, "nack", TIMEOUT)
        self.client.change_tasks("shop.mail", "run_now")
        self.settle("shop.mail", 2, "dead", TIMEOUT)
        self.settle("shop.mail", 3, "dead", GERMAN)
        self.create("shop.mail", CUSTOMERS * 2, -10 * DAY)
        self.settle("shop.mail", 12, "dead", FRENCH)

        # Each error quotes another customer.
        for customer, quoted in ((JOAKIM, KIM), (KIM, JOAKIM)):
            self.create("shop.mail", [customer] * 6, -HOUR)
            self.settle("shop.mail", 6, "nack", FULL.format(quoted))

        script = f"import incident; incident.enqueue_for_customer({KIM!r})"
        paths = os.pathsep.join(map(str, (Path(__file__).parent, Path(__file__).parents[4])))
        environment = os.environ | {"Z4_ENDPOINT": self.env.addresses[0], "PYTHONPATH": paths}
        subprocess.run([sys.executable, "-c", script], env=environment, check=True, timeout=HANG_TIMEOUT_S)

    def read(self) -> dict[str, Task]:
        """Read all tasks, and wait until the console's peer has them too."""
        names = [one.name for one in self.client.namespaces.list(linearizable=True)]
        lists = (self.client.list(name, linearizable=True) for name in names if not name.endswith("*"))
        self.tasks = {task.id: task for tasks in lists for task in tasks}
        self.env.count("TRUE", PAUSED)
        return self.tasks

    def select(self, *conditions: Condition) -> set[str]:
        found = {task.id for task in self.tasks.values() if all(check(task) for check in conditions)}
        assert found, "a comparison of empty sets proves nothing"
        return found


@pytest.fixture(scope="module")
def seeded(env: ConsoleCluster) -> Iterator[Shop]:
    shop = Shop(env)
    shop.seed()

    # One worker holds the tasks of two namespaces.
    is_over = threading.Event()
    worker = Worker(env.addresses, name="sync-1", token=ADMIN)
    for namespace, count in (("shop.sync", 2), ("shop.index", 1)):
        shop.create(namespace, ["nobody"] * count, -9 * DAY)
        worker.handler(namespace, concurrency=4)(lambda _task: is_over.wait() and None)
    running = threading.Thread(target=worker.run, daemon=True)
    running.start()
    wait_for(lambda: len([task for task in shop.read().values() if task.state == "leased"]) == 3, "leases")
    yield shop

    is_over.set()
    worker.stop()
    running.join(HANG_TIMEOUT_S)


@pytest.fixture
def shop(seeded: Shop) -> Shop:
    seeded.read()
    return seeded


def to(customer: str) -> Condition:
    # Only the Celery task and the Django task have no recipient. Their argument is `KIM`.
    return lambda task: task.metadata.get("to", KIM).lower() == customer


def in_state(*states: str) -> Condition:
    return lambda task: task.state in states


def in_namespace(*prefixes: str) -> Condition:
    return lambda task: task.namespace.startswith(prefixes)


def last_failed_with(text: str) -> Condition:
    return lambda task: text in task.last_error


def is_overdue(task: Task) -> bool:
    return task.state == "scheduled" and task.next_attempt_at < datetime.now(UTC)


def check_list(page: Page, expected: set[str]) -> None:
    """Require that the displayed list counts exactly `expected`, and that its pages lead to all of them."""
    counted = page.locator(".tabs [aria-pressed=true] b")
    if page.get_by_text("The tasks were not counted").count():
        press(page, "Count with a longer timeout")
    if counted.count() or "%2C" not in page.url:  # No tab stands for several states.
        expect(counted, page.url).to_have_text(f"{len(expected):,}")

    address = page.url
    assert sorted(one for ids in list_all_pages(page) for one in ids) == sorted(expected), address


def follow(page: Page, links: list[tuple[Locator, set[str]]]) -> None:
    """Require that each link shows the number of its expected tasks, if it has a number, and opens them."""
    addresses = []
    for link, expected in links:
        expect(link).to_have_text(re.compile(f"^({len(expected):,}|View tasks)$"))
        addresses.append(link.get_attribute("href"))

    for address, (_, expected) in zip(addresses, links, strict=True):
        open_view(page, address)
        check_list(page, expected)


def statistic(page: Page, name: str) -> Locator:
    return page.locator(".stats > div", has=page.locator("dt", has_text=name)).locator("[data-count]")


def cell(row: Locator, column: int) -> Locator:
    return row.locator("td").nth(column).locator("[data-count]")


def test_term_has_one_reading_and_covers_all_times_and_namespaces(
    shop: Shop, console: ConsoleBrowser
) -> None:
    page = console.open("#/tasks")
    page.get_by_label("Search", exact=True).fill(KIM)
    press(page, "Search")
    expect(page.locator(".token")).to_contain_text(f"a value is “{KIM}”")
    of_kim = shop.select(to(KIM))
    assert {"billing.celery", "django.default"} < {shop.tasks[one].namespace for one in of_kim}

    # The export and the SQL have the same tasks as the list.
    with page.expect_download() as saved:
        press(page, "Export")
    with saved.value.path().open(encoding="utf-8-sig", newline="") as file:
        assert {row["id"] for row in csv.DictReader(file)} == of_kim
    sql = unquote_plus(page.get_by_role("link", name="Open as SQL").get_attribute("href").partition("=")[2])
    request = {"query": sql.rpartition("LIMIT")[0]}
    assert {row[1] for row in shop.env.send_http("/v1/sql", request).content["rows"]} == of_kim
    check_list(page, of_kim)

    with_accent = shop.select(to("rene@müller.example"))
    for query, expected in {
        f"q={MULLER}": shop.select(to(MULLER)),
        "q=to:RENE@MÜLLER.example": with_accent,
        "q=*müller*": with_accent,
        "q=to:*muller*&ns=shop.*, tenant.*": shop.select(to(MULLER), in_namespace("shop.", "tenant.")),
        'q=to:"KIM@Example.com"': shop.select(lambda task: task.metadata.get("to") == "KIM@Example.com"),
        "q=" + quote(CUSTOMERS[-1]): shop.select(to(CUSTOMERS[-1])),
        "q=SHOP.LATE": shop.select(in_namespace("shop.late")),
        "q=ACME": shop.select(lambda task: task.limit_key == "acme"),
        "q=error:MAILBOX kim@": shop.select(last_failed_with(FULL.format(KIM))),
    }.items():
        open_view(page, f"#/tasks?{query}")
        check_list(page, expected)

    for query in ("q=error:maïlbox", "q=ácme", "q=mailbox"):
        open_view(page, f"#/tasks?{query}")
        expect(page.locator(".empty")).to_contain_text("No matching tasks")

    # Other readings are links, and never replace the list.
    offer = page.get_by_role("link", name="whose last error contains “mailbox”")
    open_view(page, offer.get_attribute("href"))
    check_list(page, shop.select(last_failed_with("mailbox")))
    find(page, MULLER)
    offer = page.get_by_role("link", name="other spelling “rene@müller.example”")
    open_view(page, offer.get_attribute("href"))
    check_list(page, with_accent)


def test_numbers_of_the_overview_open_their_tasks(shop: Shop, console: ConsoleBrowser) -> None:
    page = console.open()
    mail = rows(page).filter(has_text="shop.mail")
    alerts = page.locator(".alerts li")
    late = alerts.filter(has_text="shop.late has no worker: 6 tasks are overdue")
    failing = alerts.filter(has_text="12 tasks are waiting for a retry")
    dead = alerts.filter(has_text="15 new dead tasks")
    key_errors = page.locator(".errors li", has_text="KeyError")
    expect(key_errors).to_contain_text("several messages")
    expect(dead).to_contain_text("The error has several messages. KeyError")
    expect(page.locator(".summary")).to_contain_text(f"Paused, and not counted as overdue: {PAUSED}")
    expect(alerts.filter(has_text=PAUSED)).to_have_count(0)

    in_last_hour = shop.select(in_state("done"), lambda task: task.deliver_at > datetime.now(UTC) - HOUR)
    links = [
        (statistic(page, "Overdue"), shop.select(is_overdue, lambda task: task.namespace != PAUSED)),
        (statistic(page, "Running"), shop.select(in_state("leased"))),
        (statistic(page, "Done"), in_last_hour),
        (statistic(page, "Dead"), shop.select(in_state("dead"))),
        (cell(mail, 2), shop.select(in_namespace("shop.mail"), in_state("scheduled"))),
        (key_errors.locator("[data-count]"), shop.select(last_failed_with("KeyError"))),
        (late.locator("a"), shop.select(in_namespace("shop.late"))),
        (failing.locator("a"), shop.select(last_failed_with("mailbox"))),
        (dead.locator("a"), shop.select(last_failed_with("KeyError"))),
    ]
    follow(page, links)


def test_numbers_of_errors_namespaces_and_workers_open_their_tasks(
    shop: Shop, console: ConsoleBrowser
) -> None:
    page = console.open("#/errors")
    timeouts = rows(page).filter(has_text=TIMEOUT)
    links = [
        (cell(timeouts, 2), shop.select(lambda task: task.last_error in (TIMEOUT, GERMAN))),
        (cell(timeouts, 4), shop.select(last_failed_with(TIMEOUT))),
        (cell(rows(page).filter(has_text="mailbox"), 3), shop.select(last_failed_with("mailbox"))),
    ]
    follow(page, links)

    # A customer's errors are those of the customer's tasks, whomever they quote.
    open_view(page, f"#/errors?q={KIM}")
    mailbox = rows(page).filter(has_text="mailbox")
    follow(page, [(cell(mailbox, 2), shop.select(to(KIM), last_failed_with("mailbox")))])

    open_view(page, "#/errors")
    expect(rows(page).filter(has_text="KeyError")).to_contain_text("One of several messages")
    page.get_by_role("link", name="KeyError").click()
    german = section(page, "Messages").get_by_role("row", name=GERMAN)
    links = [
        (statistic(page, "Dead"), shop.select(last_failed_with("KeyError"))),
        (cell(german, 2), shop.select(last_failed_with(GERMAN))),
    ]
    follow(page, links)

    open_view(page, "#/namespaces")
    links = [
        (cell(rows(page).filter(has_text="shop.mail"), 4), shop.select(in_state("dead"))),
        (cell(rows(page).filter(has_text="billing.send_receipt"), 1), shop.select(in_namespace("billing"))),
    ]
    follow(page, links)

    open_view(page, "#/namespaces/mail_remind")
    links = [
        (statistic(page, "Waiting"), shop.select(in_namespace("mail_remind"))),
        (cell(rows(page).filter(has_text="acme"), 2), shop.select(lambda task: task.limit_key == "acme")),
    ]
    follow(page, links)

    open_view(page, "#/workers")
    expect(rows(page)).to_have_text([re.compile("^sync-1shop.index, shop.sync3")])
    follow(page, [(cell(rows(page), 2), shop.select(in_state("leased")))])


def confirm(page: Page, shop: Shop, verb: str, expected: set[str], values: Counter[str]) -> None:
    """Confirm the open dialog, which must list `values`, and require that exactly `expected` change."""
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_role("heading")).to_contain_text(f"{verb} {len(expected)} task")
    listed = dialog.locator("tbody tr").evaluate_all("rows => rows.map(({ innerText }) => innerText)")
    assert sorted(listed) == sorted(f"{value}\t{count}" for value, count in values.items())

    # A task that starts to match after the count is not changed.
    shop.create("mail_remind", [KIM, MULLER], 50 * DAY)
    before = shop.read()
    dialog.get_by_role("button", name=verb).click()
    outcome = page.locator(".toasts, dialog [role=alert]:not(:empty)").last
    expect(outcome).to_contain_text(re.compile(f"^{len(expected)} (?!of)"))
    expect(dialog).to_have_count(0)

    def describe(task: Task | None) -> object:
        return task and (task.state, task.attempts, task.state == "scheduled" and task.next_attempt_at)

    after = shop.read()
    assert {one for one, task in before.items() if describe(after.get(one)) != describe(task)} == expected


def select_all(page: Page, address: str) -> None:
    open_view(page, address)
    page.get_by_label("Select this page").check()
    page.get_by_role("button", name="Select all").click()


def test_errors_count_no_sleeping_task_as_failing(shop: Shop, console: ConsoleBrowser) -> None:
    shop.client.namespaces.set("trial", min_backoff=DAY, max_backoff=DAY)
    shop.create("trial", CUSTOMERS[:3], -HOUR)
    shop.settle("trial", 3, "nack", "card declined")
    sleeping, *_ = shop.client.list("trial", linearizable=True)
    shop.client.run_now("trial", sleeping.id)
    shop.settle("trial", 1, "sleep", "grace", DAY)
    shop.read()

    failing = shop.select(in_namespace("trial")) - {sleeping.id}
    for address in ("#/errors?ns=trial", "#/errors?ns=trial&state=scheduled"):
        page = console.open(address)
        follow(page, [(cell(rows(page).filter(has_text="declined"), 3), failing)])
    shop.client.namespaces.delete("trial", force=True)


@needs_axe
def test_bulk_actions_change_exactly_the_counted_tasks(shop: Shop, console: ConsoleBrowser) -> None:
    page = console.open("#/errors")
    page.get_by_role("link", name="KeyError").click()
    section(page, "Messages").get_by_role("row", name=FRENCH).get_by_role("button").click()
    confirm(page, shop, "Redrive", shop.select(last_failed_with(FRENCH)), Counter({FRENCH: 12}))

    open_view(page, "#/errors")
    expect(rows(page).filter(has_text="KeyError")).to_contain_text(GERMAN)
    rows(page).filter(has_text=TIMEOUT).get_by_role("button", name="Redrive all").click()
    confirm(page, shop, "Redrive", shop.select(last_failed_with(TIMEOUT)), Counter({TIMEOUT: 2}))

    # All matches except one, which are on several pages and in many namespaces.
    select_all(page, f"#/tasks?q={MULLER}&state=scheduled")
    unchecked = rows(page).first.get_attribute("data-key")
    page.get_by_label(f"Select {unchecked}").uncheck()
    press(page, "Cancel")
    expect(page.get_by_role("dialog")).to_contain_text(
        f"Tasks in all namespaces, due at any time, scheduled, where a value is “{MULLER}”."
    )
    assert find_violations(page) == []
    expected = shop.select(to(MULLER), in_state("scheduled")) - {unchecked}
    confirm(page, shop, "Cancel", expected, Counter({MULLER: len(expected)}))

    select_all(page, f"#/tasks?q={KIM}&ns=billing.celery, django.default")
    press(page, "Cancel")
    confirm(page, shop, "Cancel", shop.select(in_namespace("billing", "django")), Counter({KIM: 2}))

    select_all(page, "#/tasks?q=*kim@*&ns=tenant.2*")
    press(page, "Purge")
    expected = shop.select(lambda task: to(KIM)(task) or to(JOAKIM)(task), in_namespace("tenant.2"))
    values = Counter(shop.tasks[one].metadata.get("to", KIM) for one in expected)
    confirm(page, shop, "Purge", expected, values)

    # A restricted user changes only the tasks of the permitted namespaces.
    page = console.open("#/keys", TEAM)
    select_all(page, f"#/tasks?q={KIM}")
    press(page, "Run now")
    expected = shop.select(to(KIM), in_namespace("mail_"))
    confirm(page, shop, "Run", expected, Counter(shop.tasks[one].metadata["to"] for one in expected))


def test_dialog_lists_the_ten_most_common_values_and_counts_the_rest(
    shop: Shop, console: ConsoleBrowser
) -> None:
    shop.create("many", [f"user{n}" for n in range(1, 14) for _ in range(n)], DAY)
    shop.env.count("TRUE", "many")
    page = console.open("#/keys")
    select_all(page, "#/tasks?q=to:user*")
    press(page, "Cancel")
    listed = [f"user{n}{n}" for n in range(13, 3, -1)]
    expect(page.locator("dialog tbody tr")).to_have_text([*listed, "3 other values6"])


def test_dialog_lists_the_stored_spellings(shop: Shop, console: ConsoleBrowser) -> None:
    shop.create("spellings", ["Οδός"] * 4, DAY)
    shop.create("spellings", ["other"] * 3, DAY, payload='{"to": ["οδός", "Οδος"]}'.encode())
    shop.create("spellings", ["other"] * 2, DAY, limit_key="οΔός")
    shop.client.create("spellings", payload='"ΟΔός"'.encode())
    shop.env.count("TRUE", "spellings")
    page = console.open("#/keys")
    select_all(page, "#/tasks?q=*δΌς")
    press(page, "Cancel")
    expect(page.locator("dialog tbody tr")).to_have_text(["Οδός4", "οδός3", "ΟΔός1"])

    select_all(page, "#/tasks?q=οδΌς")
    press(page, "Cancel")
    expect(page.locator("dialog tbody tr")).to_have_text(["Οδός4", "οδός3", "οΔός2", "ΟΔός1"])
    press(page, "Cancel 10 tasks")
    expect(page.locator(".toasts")).to_have_text("10 canceled")


def test_unchanged_forms_change_nothing(shop: Shop, console: ConsoleBrowser) -> None:
    client = shop.client
    client.namespaces.set("forms", retention=90 * DAY, rate_limit=100 / 60, rate_limit_per_key=1 / 7)
    client.namespaces.set_limit("forms", "acme", max_concurrency=2)
    client.keys.set("forms/text", "one\r\ntwo\r\n")
    # In New York, this time is in an hour that occurs twice.
    due = datetime(2090, 11, 5, 6, 30, 0, 123456, UTC)
    task_id = client.create("forms", deliver_at=due, metadata={"a": "x\r\ny"}, payload=b'{"n": 1.10}\r\n')

    def read_all() -> object:
        changes = {"query": "SELECT COUNT(*) FROM changes WHERE kind LIKE '%changed'"}
        return (
            shop.env.send_http("/v1/sql", changes).content["rows"],
            client.namespaces.get("forms", linearizable=True),
            client.namespaces.limit("forms", "acme"),
            client.get("forms", task_id, linearizable=True),
            list(client.keys.list("forms/")),
        )

    before = read_all()
    page = console.open("#/keys", zone="America/New_York")
    press(page, "Local: America/New_York")
    for address, scope, button, submit in (
        ("#/namespaces/forms", section(page, "Settings"), "Edit", "Save"),
        ("#/namespaces/forms", section(page, "Groups and limit keys"), "Edit", "Save"),
        ("#/keys?key=forms/text", page, "Edit", "Save"),
        (f"#/tasks/forms/{task_id}", page, "Edit", "Save"),
        (f"#/tasks/forms/{task_id}", page, "Reschedule", "Set"),
    ):
        open_view(page, address)
        page.evaluate("document.querySelector('.toasts').replaceChildren()")
        scope.get_by_role("button", name=button).click()
        press(page, submit)
        expect(page.locator(".toasts"), address).to_have_text("Nothing was changed")
    assert read_all() == before

    expect(page.locator(".payload")).to_contain_text('"n": 1.10')
    expect(page.get_by_text("Due at (America/New_York)")).to_have_count(1)
    press(page, "Edit")
    page.get_by_role("dialog").get_by_label("Payload").fill('{"n": 1.10')
    press(page, "Save")
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("no longer valid JSON")


def test_forms_keep_inherited_values_and_offer_only_an_exact_undo(
    shop: Shop, console: ConsoleBrowser
) -> None:
    def save(panel: str, label: str, value: str, *, deletes: bool = False) -> None:
        page.evaluate("document.querySelector('.toasts').replaceChildren()")
        section(page, panel).get_by_role("button", name="Edit").click()
        page.get_by_role("dialog").get_by_label(re.compile(f"^{label}")).first.fill(value)
        press(page, "Save")
        if deletes:
            page.get_by_label("Delete these tasks").check()
            press(page, "Save")
        expect(toasts).to_contain_text("Saved")

    namespaces = shop.client.namespaces
    namespaces.set("own.mail", retention=90 * DAY, rate_limit=1 / 7, rate_limit_per_key=5)
    namespaces.set_limit("own.mail", "acme", max_concurrency=1)
    namespaces.set("own.*", max_snoozes=9)
    shop.env.count("TRUE", "own.mail")
    page = console.open("#/namespaces/own.mail")
    toasts = page.locator(".toasts")

    for concurrency in ("2", "3"):
        save("Groups and limit keys", "Max concurrency", concurrency)
    namespaces.set("own.mail", rate_limit_per_key=9)
    limit = namespaces.limit("own.mail", "acme", linearizable=True)
    assert (limit.max_concurrency, limit.rate_limit) == (3, 9)

    save("Settings", "Rate limit", "3 per hour")
    press(page, "Undo")
    expect(toasts).to_have_text("Undone")
    assert namespaces.get("own.mail", linearizable=True).rate_limit == 1 / 7

    section(page, "Settings").get_by_role("button", name="Edit").click()
    expect(page.locator("dialog label", has_text="Dead retention")).to_contain_text("inherited")
    expect(page.get_by_label("Dead retention")).to_have_value("")
    press(page, "Close")
    save("Settings", "Dead retention", "60s", deletes=True)
    expect(toasts).to_have_text("Saved")

    open_view(page, "#/namespaces/own.*")
    press(page, "Pause")
    expect(page.locator("dialog .matches")).to_have_text("own.mail")
    press(page, "Close")
    save("Settings", "Retention", "1h", deletes=True)
    expect(toasts).to_have_text("Saved")

    open_view(page, "#/namespaces/own.mail")
    press(page, "Pause")
    namespaces.delete("own.mail")
    press(page, "Pause the namespace")
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("not found")
    assert "own.mail" not in [one.name for one in namespaces.list(linearizable=True)]


def test_sql_view_shows_values_exactly(shop: Shop, console: ConsoleBrowser) -> None:
    def run(query: str) -> None:
        open_view(page, f"#/sql?q={quote(query)}")
        press(page, "Run")

    shop.create("App\\Jobs\\SendEmail", [KIM] * 20, -HOUR)
    shop.settle("App\\Jobs\\SendEmail", 20, "ack")
    shop.env.count("TRUE", PAUSED)
    page = console.open("#/keys")
    run("SELECT 1.50, 0.0000001, NULL, '', x'ff00'")
    expect(rows(page).locator("td")).to_have_text(["1.50", "0.0000001", "NULL", "", "binary 0xff00"])

    run("SELECT * FROM search WHERE value = 'rene@müller.example' LIMIT 1")
    expect(page.locator(".record dt").last).to_have_text("explanation")

    press(page, "Show lateness by hour")
    press(page, "Run")
    expect(rows(page).locator("td").nth(1)).to_have_text("20")

    page.locator("summary", has_text="task_explanations").click()
    press(page, "Preview rows")
    expect(page.locator(".value").filter(has_text="The task").first).to_be_visible()


def test_signing_out_ends_the_session_in_every_tab(shop: Shop, console: ConsoleBrowser) -> None:
    page = console.visit(f"#/tasks?q={JOAKIM}")
    press(page, "Use a password instead")
    page.get_by_label("User").fill("admin")
    page.get_by_label("Password").fill(PASSWORD)
    with page.expect_response(lambda response: response.url.endswith("/session") and response.ok) as session:
        page.get_by_label("Password").press("Enter")
    token = session.value.json()["token"]
    press(page, "Pin")
    press(page, "Dark")

    # A new tab takes the credentials of the first.
    other = page.context.new_page()
    other.goto(page.url.partition("#")[0] + "#/sql?q=" + quote(f"SELECT '{JOAKIM}'"))
    press(other, "Run")
    expect(rows(other)).to_have_text(JOAKIM)

    press(page, "Sign out")
    for tab in (page, other):
        expect(title(tab)).to_have_text("Sign in")
        assert "joakim" not in tab.url + tab.content()
    assert page.evaluate("Object.keys(localStorage)") == ["z4-theme"]
    assert shop.env.send_http("/v1/session", token=token).status == 401

    # A token of the access file remains valid.
    page.get_by_label("Token").fill("“curly”")
    press(page, "Sign in")
    expect(page.locator(".sign-in")).to_contain_text("Invalid token")
    page.get_by_label("Token").fill(TEAM)
    press(page, "Sign in")
    press(page, "Sign out")
    expect(title(page)).to_have_text("Sign in")
    assert shop.env.send_http("/v1/session", token=TEAM).status == 200


def test_interrupted_bulk_action_reports_its_progress_and_continues_after_a_failover(
    shop: Shop, console: ConsoleBrowser
) -> None:
    """This test must run last, because it kills a peer."""
    shop.create("failover", ["leaving"] * 1200 + ["staying"] * 5, DAY)
    leader = shop.env.addresses.index(shop.client.cluster_info().leader_service_address)
    request = {"query": "SELECT COUNT(*) FROM namespaces"}
    shop.env.send_http("/v1/sql", request, peer=leader - 1)
    page = console.open("#/keys", peer=leader - 1)
    calls = []

    def interrupt(route: Route) -> None:
        calls.append(route)
        if len(calls) == 2:  # The peer applies this call, but its response is lost.
            route.fetch()
            return route.abort()
        if len(calls) == 4:
            shop.env.cluster.peers[leader].kill()
        return route.continue_()

    def count_states() -> Counter[tuple[str, str]]:
        return Counter(
            (one.metadata["to"], one.state) for one in shop.client.list("failover", linearizable=True)
        )

    page.route("**/ChangeTasks", interrupt)
    select_all(page, "#/tasks?q=leaving")
    press(page, "Cancel")
    press(page, "Cancel 1,200 tasks")
    problem = page.get_by_role("dialog").get_by_role("alert")
    expect(problem).to_contain_text("500 of 1,200 canceled, 500 with an unknown outcome, 200 not attempted")
    assert count_states()["leaving", "canceled"] == 1000

    # The last call waits for the new leader, or fails and is submitted again.
    outcome = page.locator(".toasts > div").or_(problem.filter(has_text="canceled"))
    while page.get_by_role("dialog").count():
        press(page, "Cancel 1,200 tasks")
        expect(outcome).to_be_visible()
    expect(page.locator(".toasts")).to_have_text("700 canceled, 500 already canceled or skipped")
    assert count_states() == {("leaving", "canceled"): 1200, ("staying", "scheduled"): 5}
