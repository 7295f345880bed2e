"""Opens, filters, sorts, pages and exports every table and view in Adminer and DbGate.

The peer and the tools have their default settings. What a tool displays is compared with a direct query.
"""

import asyncio
import csv
import io
import os
import re
import shutil
import socket
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from playwright.sync_api import Browser, Locator, Page, Response, expect, sync_playwright

from tests.server.web.console.browser import CHROMIUM, TIMEOUT_MS
from tests.sql_queries import query_replica
from tests.waiting import wait_for
from z4sql.app import App
from z4sql.cli.dev.local_cluster import free_ports
from z4sql.client import current_attempt
from z4sql.mysql.values.types import Kind, TableDefinition
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.sql.catalog.views import BROWSING_VIEWS, SEARCH
from z4sql.sql.catalog.z4_tables import TASK_EXPLANATIONS
from z4sql.testing import TestCluster

pytestmark = [
    pytest.mark.client,
    pytest.mark.parametrize("table", Z4Catalog().tables("z4"), ids=lambda table: table.name),
]
ADMINER, DBGATE = Path("/usr/share/adminer"), Path(__file__).with_name("dbgate")
DBGATE_PAGE_ROWS = 100
NAMES = ("ada", "grace", "alan", "zoë", "edsger", "barbara", "donald")


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def query_column(cluster: TestCluster, sql: str, *values: str) -> list[str]:
    """Return the first column of a query's result."""
    return [str(row[0]) for row in query_replica(cluster.sql_port, sql, *values)]


@pytest.fixture(scope="module")
def shop() -> Iterator[TestCluster]:
    """Yield a peer that has rows in every table and view."""
    with TestCluster(rpc_timeout=TIMEOUT_MS / 1000) as cluster:
        app, finished = App("shop", cluster.address), threading.Event()

        @app.task(max_attempts=1)
        def charge(email: str, order: int) -> None:
            current_attempt().step("authorize", str, order)
            if order % 4 == 1:
                raise ConnectionError("the payment gateway returned 502")

        @app.task(min_backoff=3600, max_backoff=3600)
        def send_welcome(email: str) -> None:
            raise LookupError(f"no template for {email}")

        @app.task
        def export_orders(email: str) -> None:
            finished.wait()

        async def work() -> None:
            worker = asyncio.create_task(app.run_worker_async())
            await asyncio.to_thread(finished.wait)
            worker.cancel()
            await asyncio.wait([worker])

        for order in range(4100, 4220):
            charge.using(batch=f"day {order % 2}").enqueue(f"{NAMES[order % 7]}@example.com", order=order)
        for name in NAMES[:3]:
            send_welcome.using(group=name).enqueue(f"{name}@example.com")
            export_orders.enqueue(f"{name}@example.com")
            cluster.client.schedules.set("reports", name=name, cron="0 3 29 2 *")
        command = [Path(sys.executable).with_name("z4t"), "quota", "set", "shop.*", "--max-tasks", "1000"]
        subprocess.run(command, env=os.environ | {"Z4_ENDPOINT": cluster.address}, check=True)
        thread = threading.Thread(target=asyncio.run, args=(work(),))
        thread.start()
        try:
            wait_for(lambda: is_listening(cluster.sql_port), "the SQL port")
            counts = " UNION ALL ".join(
                f"SELECT COUNT(*) FROM {view}" for view in ("finished_last", "failing", "running")
            )
            wait_for(lambda: query_column(cluster, counts) == ["120", "3", "3"], "the tasks")
            yield cluster
        finally:
            finished.set()
            thread.join()


@dataclass(frozen=True)
class Search:
    """The filters to enter, the column to sort in descending order, and that column's expected values."""

    filters: list[tuple[str, str, str]]
    column: str
    expected: list[str]


def choose_search(shop: TestCluster, table: TableDefinition) -> Search:
    first, second, *_ = table.columns
    column = (second if second.type.kind is Kind.STRING else first).name
    if table.bounded:
        filters = [("namespace", "=", "shop.charge"), ("deliver_at", ">", "2020-01-01")]
    elif table is SEARCH:
        filters = [("value", "=", "ada@example.com")]
    elif table is TASK_EXPLANATIONS:
        filters = [
            ("namespace", "=", "shop.charge"),
            ("task_id", "=", query_column(shop, "SELECT id FROM dead")[0]),
        ]
    elif table.name == "metrics":
        filters = [("name", "=", "z4_build_info")]
    else:
        ((value, _),) = Counter(query_column(shop, f"SELECT {first.name} FROM {table.name}")).most_common(1)
        filters = [(first.name, "=", value)]
    where = " AND ".join(f"{name} {operator} %s" for name, operator, _ in filters)
    sql = f"SELECT {column} FROM {table.name} WHERE {where} ORDER BY 1 DESC"
    expected = query_column(shop, sql, *(value for *_, value in filters))
    assert expected
    return Search(filters, column, expected)


def get_remedy(table: TableDefinition) -> str | None:
    """Return the advice that a tool must display if it cannot open ``table`` without a filter."""
    if table.bounded:
        return BROWSING_VIEWS.get(table.name, "HELP 'bounds'")
    if table is SEARCH:
        return "WHERE value = "
    return "task_id = " if table is TASK_EXPLANATIONS else None


def download_column(button: Locator, column: str) -> list[str]:
    with button.page.expect_download() as download:
        button.click()
    return [row[column] for row in csv.DictReader(io.StringIO(download.value.path().read_text("utf-8-sig")))]


@pytest.fixture(scope="module")
def browser(shop: TestCluster) -> Iterator[Browser]:
    if CHROMIUM is None:
        pytest.skip("chromium is not installed: run tests/sql/clients/install")
    with sync_playwright() as playwright:
        only_loopback = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
        yield playwright.chromium.launch(executable_path=CHROMIUM, args=[only_loopback, "--no-proxy-server"])


@contextmanager
def open_tool(browser: Browser, command: list[str], path: str, **settings: str) -> Iterator[Page]:
    """Run a web application on a free port, which replaces ``{port}`` in ``command``, and open ``path``."""
    port = free_ports(1)[0].service

    environment = {"PATH": os.environ["PATH"], "PORT": str(port), **settings}
    with subprocess.Popen([part.format(port=port) for part in command], env=environment) as process:
        try:
            wait_for(lambda: is_listening(port), command[0])
            with browser.new_page(viewport={"width": 1600, "height": 700}, locale="en-US") as page:
                page.set_default_timeout(TIMEOUT_MS)
                page.goto(f"http://127.0.0.1:{port}{path}")
                yield page
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def adminer(browser: Browser, shop: TestCluster) -> Iterator[Page]:
    if not ADMINER.exists() or not shutil.which("php"):
        pytest.skip("Adminer is not installed: run tests/sql/clients/install")
    with open_tool(browser, ["php", "-qS", "127.0.0.1:{port}", "-t", str(ADMINER)], "/adminer/") as page:
        login = {"server": f"127.0.0.1:{shop.sql_port}", "username": "root", "password": "any", "db": "z4"}
        for name, value in login.items():
            page.locator(f"[name='auth[{name}]']").fill(value)
        page.get_by_role("button", name="Login").click()
        expect(page.get_by_role("link", name="~ 126")).to_be_visible(timeout=TIMEOUT_MS)
        yield page


def test_adminer_browses_the_table(adminer: Page, shop: TestCluster, table: TableDefinition) -> None:
    search, url = choose_search(shop, table), f"{adminer.url.partition('&select=')[0]}&select={table.name}"
    cells = adminer.locator(f"#table td[id$='[{search.column}]']")
    adminer.goto(url)
    if remedy := get_remedy(table):
        assert remedy in adminer.locator(".error").inner_text()
    else:
        assert cells.count() and not adminer.locator(".error").count()
    if table.view:
        assert "@example.com" in adminer.locator("#table td[id$='[arguments]']").first.inner_text()
    fields = {"order[0]": search.column, "desc[0]": "1"}
    for at, condition in enumerate(search.filters):
        fields |= {
            f"where[{at}][{name}]": value for name, value in zip(("col", "op", "val"), condition, strict=True)
        }
    for page in (1, 0):
        adminer.goto(f"{url}&{urlencode(fields)}&limit=2&page={page}")
        assert not adminer.locator(".error").count()
        assert cells.all_inner_texts() == search.expected[2 * page : 2 * page + 2]
    adminer.locator("a[href='#fieldset-export']").click()
    adminer.locator("select[name=output]").select_option("file")
    adminer.locator("select[name=format]").select_option("csv")
    assert download_column(adminer.locator("input[name=export]"), search.column) == search.expected


@pytest.fixture(scope="module")
def dbgate(browser: Browser, shop: TestCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Page]:
    if not (DBGATE / "node_modules").exists():
        pytest.skip("DbGate is not installed: run tests/sql/clients/install")
    with open_tool(
        browser,
        ["node", str(DBGATE / "serve.js")],
        "/",
        HOME=str(tmp_path_factory.mktemp("dbgate")),
        **dict.fromkeys(("CONNECTIONS", "SINGLE_CONNECTION", "SINGLE_DATABASE", "LABEL_z4"), "z4"),
        SERVER_z4="127.0.0.1",
        PORT_z4=str(shop.sql_port),
        USER_z4="root",
        ENGINE_z4="mysql@dbgate-plugin-mysql",
    ) as page:
        expect(page.get_by_text("126 rows")).to_be_attached(timeout=TIMEOUT_MS)
        yield page


def load_rows(page: Page, action: Callable[[], None], clause: str) -> list[dict[str, Any]]:
    """Return the rows that DbGate's grid loads after ``action``, with a request that contains ``clause``."""

    def is_page(response: Response) -> bool:
        return all(part in (response.request.post_data or "") for part in ('"data-grid"', clause))

    with page.expect_response(is_page) as response:
        action()
    result = response.value.json()
    assert "errorMessage" not in result
    return list(result["rows"])


def test_dbgate_browses_the_table(dbgate: Page, shop: TestCluster, table: TableDefinition) -> None:
    def find(selector: str) -> Locator:
        return dbgate.locator(f"{selector} >> visible=true").first

    item = (
        dbgate.get_by_test_id("SqlObjectList_container")
        .locator("div.main", has_text=re.compile(rf"^\s*{table.name}\b"))
        .first
    )
    if remedy := get_remedy(table):
        # DbGate displays the error instead of the grid and its filters.
        item.click()
        expect(find(f"text=/on '{table.name}'/")).to_contain_text(remedy, timeout=TIMEOUT_MS)
        return
    search = choose_search(shop, table)
    assert load_rows(dbgate, item.click, f'"{table.name}"')
    if table.view:
        expect(find("td[data-row='0'][data-col='2']")).to_contain_text("@example.com", timeout=TIMEOUT_MS)
    ((name, _, value),) = search.filters
    field = find(f"data-testid=DataFilterControl_input_{name}")
    field.fill(f'="{value}"')
    load_rows(dbgate, lambda: field.press("Enter"), value)
    find(f"data-testid=ColumnHeaderControl_dropdown_{search.column}").click()
    rows = load_rows(dbgate, find("text='Sort descending'").click, '"DESC"')
    if len(rows) == DBGATE_PAGE_ROWS:
        find(f"td[data-row='0']:has-text('{search.expected[0]}')").click()
        rows += load_rows(dbgate, lambda: dbgate.keyboard.press("Control+ArrowDown"), f'"offset":{len(rows)}')
    assert [row[search.column] for row in rows] == search.expected
    find("text='Export'").click()
    assert download_column(find("text='CSV file'"), search.column) == search.expected
