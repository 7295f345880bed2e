"""Fixtures for three real peers with authentication, and for a browser that signs in to them."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta

import pytest
from playwright.sync_api import Browser, BrowserContext, ConsoleMessage, Page, expect, sync_playwright

from tests.server.web.console.browser import TIMEOUT_MS, launch, title
from tests.server.web.http_requests import HttpResponse, send_http
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.users import format_password_hashes, new_token, password_hashes, token_hash
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client, NewTask, Task, Worker

ADMIN, READER, TEAM, NEWCOMER, MAILER, TWO_APPS, WATCHER = (new_token() for _ in range(7))
USERS = {
    "admin": ('["admin"]', '["*"]', ADMIN),
    "reader": ('["read"]', '["*"]', READER),
    "team": ('["operate"]', '["mail_*", "coded.some"]', TEAM),
    "mailer": ('["produce", "consume"]', '["mail_*"]', MAILER),
    "newcomer": ('["read"]', '["nothing_yet_*"]', NEWCOMER),
    "two_apps": ('["read", "produce"]', '["shop.*", "mail.*"]', TWO_APPS),
    "watcher": ('["read"]', '["mail.x"]', WATCHER),
}
PASSWORD = "correct horse: battery"
ERROR = "connection to smtp.example.com:587 refused"


class ConsoleCluster:
    """A cluster of three peers with authentication enabled, and an admin client."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.addresses = [peer.service_address for peer in cluster.peers]
        self.client = Client(self.addresses, token=ADMIN, rpc_timeout=HANG_TIMEOUT_S)

    def send_http(self, path: str, body: object = None, *, token: str = ADMIN, peer: int = 0) -> HttpResponse:
        headers = {"authorization": f"Bearer {token}"}
        return send_http(self.cluster.peers[peer].ports.service, path, body, headers)

    def count(self, where: str, namespace: str) -> int:
        """Count the tasks due within a day of now that match ``where``, using a linearizable read."""
        today = "deliver_at BETWEEN NOW() - INTERVAL 1 DAY AND NOW() + INTERVAL 1 DAY"
        query = f"SELECT COUNT(*) FROM tasks WHERE namespace = ? AND {today} AND {where}"
        request = {"query": query, "params": [namespace]}
        return int(self.send_http("/v1/sql", request).content["rows"][0][0])  # type: ignore[index]

    @contextmanager
    def run_worker(self, namespace: str, work: Callable[[Task], None]) -> Iterator[None]:
        worker = Worker(self.addresses, name=f"{namespace}-1", token=ADMIN)
        worker.handler(namespace, concurrency=32)(work)
        running = threading.Thread(target=worker.run, daemon=True)
        running.start()
        try:
            yield
        finally:
            worker.stop()
            running.join(HANG_TIMEOUT_S)

    def fail(self, namespace: str, number: int) -> None:
        """Create ``number`` tasks and fail their first attempts. Their retries are far in the future."""
        before = self.count("last_error <> ''", namespace)
        self.client.namespaces.set(namespace, min_backoff=timedelta(minutes=30))
        user = {"user_id": "newuser@example.com"}
        with self.run_worker(namespace, fail):
            self.client.create_many([NewTask(namespace, metadata=user, payload=b"Hi")] * number)
            wait_for(
                lambda: self.count("last_error <> ''", namespace) >= before + number,
                f"{number} failures",
            )


def fail(_task: Task) -> None:
    raise ConnectionError(ERROR)


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsoleCluster]:
    folder = tmp_path_factory.mktemp("console")
    access = folder / "access.toml"
    access.write_text(
        'peer_token = "between"\n'
        + "".join(
            f'[users.{name}]\nroles = {roles}\nnamespaces = {names}\ntokens = ["{token_hash(token).hex()}"]\n'
            f'passwords = ["{format_password_hashes(password_hashes(PASSWORD))}"]\n'
            for name, (roles, names, token) in USERS.items()
        )
    )
    with pytest.MonkeyPatch.context() as patch, LocalCluster(folder, free_ports(3)) as cluster:
        patch.setenv("Z4_TOKEN", ADMIN)
        for peer in cluster.peers:
            peer.environment |= {"Z4_ACCESS_FILE": str(access), "Z4_CLUSTER_NAME": "shop, tests"}
        cluster.form()
        env = ConsoleCluster(cluster)
        for at in range(len(cluster.peers)):
            wait_for_sql(env, at)
        yield env
        env.client.close()


def wait_for_sql(env: ConsoleCluster, peer: int) -> None:
    wait_for(lambda: env.send_http("/v1/sql", {"query": "DO 1"}, peer=peer).status == 200, "SQL")


@pytest.fixture(scope="module")
def chromium(env: ConsoleCluster) -> Iterator[Browser]:
    """Provide a Chromium browser, which is launched only after the peers have started.

    Once Playwright is running, no other event loop can run in this thread.
    """
    with sync_playwright() as playwright:
        browser = launch(playwright)
        yield browser
        browser.close()


class ConsoleBrowser:
    """Opens the console in new browser contexts and collects their page errors in ``problems``."""

    def __init__(self, chromium: Browser, env: ConsoleCluster) -> None:
        self._chromium = chromium
        self._shop = env
        self.problems: list[str] = []

    def open(
        self,
        address: str = "#/",
        token: str = ADMIN,
        *,
        peer: int = 0,
        base: str = "",
        width: int = 1360,
        zone: str = "UTC",
        dark: bool = False,
    ) -> Page:
        """Open the console and sign in with ``token``. ``base`` replaces the peer's URL, for a proxy."""
        page = self.visit(address, peer=peer, base=base, width=width, zone=zone, dark=dark)
        page.get_by_label("Token").fill(token)
        page.get_by_label("Token").press("Enter")
        expect(page.get_by_label("Token")).to_have_count(0)
        expect(title(page)).to_be_visible()
        return page

    def visit(
        self,
        address: str,
        *,
        peer: int = 0,
        base: str = "",
        width: int = 1360,
        zone: str = "UTC",
        dark: bool = False,
    ) -> Page:
        context: BrowserContext = self._chromium.new_context(
            viewport={"width": width, "height": 800},
            timezone_id=zone,
            color_scheme="dark" if dark else "light",
            permissions=["clipboard-read", "clipboard-write"],
        )
        context.set_default_timeout(TIMEOUT_MS)
        page = context.new_page()
        page.on("pageerror", lambda error: self.problems.append(str(error)))
        page.on("console", self._note)
        page.goto(f"{base or f'http://{self._shop.addresses[peer]}/'}{address}")
        return page

    def _note(self, message: ConsoleMessage) -> None:
        # Some scenarios expect a rejected call, which the console displays to the user.
        if message.type == "error" and "Failed to load resource" not in message.text:
            self.problems.append(message.text)


@pytest.fixture
def console(chromium: Browser, env: ConsoleCluster) -> Iterator[ConsoleBrowser]:
    console = ConsoleBrowser(chromium, env)
    yield console
    for context in chromium.contexts:
        context.close()
    assert console.problems == []
