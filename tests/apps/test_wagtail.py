"""Runs Wagtail's project template, with z4 as the backend of its tasks."""

import re
import threading
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx
import pytest

from tests.apps.deployment import Deployment, deploy
from tests.waiting import HANG_TIMEOUT_S
from z4sql.testing.ports import free_ports

pytestmark = [pytest.mark.client, pytest.mark.system, pytest.mark.failover]

SETTINGS = """
from .base import DATABASES, INSTALLED_APPS

INSTALLED_APPS += ["z4sql.contrib.django", "wagtail.contrib.frontend_cache"]
TASKS = {{"default": {{"BACKEND": "z4sql.contrib.django.backend.Z4Backend"}}}}
WAGTAILFRONTENDCACHE = {{
    "proxy": {{"BACKEND": "wagtail.contrib.frontend_cache.backends.HTTPBackend", "LOCATION": "{proxy}"}},
}}
DATABASES["default"]["OPTIONS"] = {{"timeout": 120, "transaction_mode": "IMMEDIATE"}}
"""
HOME_PAGE_ID = 3
INDEX = "modelsearch.tasks.insert_or_update_object_task"
REFERENCES = "wagtail.tasks.update_reference_index_task"
PURGE = "wagtail.contrib.frontend_cache.tasks.purge_urls_from_cache_task"
TASKS = """
    SELECT metadata->>'$.task', state, attempts, payload_json->>'$.args[0][0]' FROM tasks
    WHERE namespace = 'django.default' AND deliver_at > NOW() - INTERVAL 1 DAY
"""


class CachingProxy(ThreadingHTTPServer):
    """The server from which Wagtail purges published pages. It responds only once `released` is set."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), PurgeHandler)
        self.purged: list[str] = []
        self.released = threading.Event()


class PurgeHandler(BaseHTTPRequestHandler):
    server: CachingProxy

    def do_PURGE(self) -> None:
        self.server.purged.append(self.path)
        self.server.released.wait()
        self.send_response(200)
        self.end_headers()


@pytest.fixture
def proxy() -> Iterator[CachingProxy]:
    with CachingProxy() as server:
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.released.set()
        server.shutdown()


@pytest.fixture
def wagtail(tmp_path: Path, proxy: CachingProxy) -> Iterator[Deployment]:
    with deploy("wagtail", tmp_path) as deployment:
        deployment.environment |= {
            "Z4_ENDPOINT": ",".join(peer.service_address for peer in deployment.cluster.members),
            "DJANGO_SUPERUSER_USERNAME": "editor",
            "DJANGO_SUPERUSER_EMAIL": "editor@example.com",
            "DJANGO_SUPERUSER_PASSWORD": "secret",
        }
        deployment.run("start", "wagtail", "start", "news", ".")
        settings = SETTINGS.format(proxy=f"http://127.0.0.1:{proxy.server_port}")
        (tmp_path / "news/settings/local.py").write_text(settings)
        deployment.run("migrate", "python", "manage.py", "migrate")
        deployment.run("user", "python", "manage.py", "createsuperuser", "--no-input")
        yield deployment


@pytest.fixture
def browser(wagtail: Deployment) -> Iterator[httpx.Client]:
    """Start the web server, and provide an HTTP client that is logged in to Wagtail's admin interface."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    wagtail.start("server", "python", "manage.py", "runserver", "--noreload", address)
    with httpx.Client(base_url=f"http://{address}", timeout=HANG_TIMEOUT_S, trust_env=False) as client:

        def load_login_page() -> bool:
            with suppress(httpx.ConnectError):
                return client.get("/admin/login/").raise_for_status().is_success
            return False

        wagtail.wait_for(load_login_page, "the web server")
        submit(client, "/admin/login/", {"username": "editor", "password": "secret"})
        yield client


def submit(browser: httpx.Client, path: str, form: dict[str, str]) -> None:
    response = browser.post(path, data=form, headers={"X-CSRFToken": browser.cookies["csrftoken"]})
    assert response.is_redirect, response.text


def publish(browser: httpx.Client, slug: str) -> None:
    form = {"title": f"Report {slug}", "slug": slug, "action-publish": "action-publish"}
    submit(browser, f"/admin/pages/add/home/homepage/{HOME_PAGE_ID}/", form)


def search_reports(browser: httpx.Client) -> list[str]:
    page = browser.get("/search/", params={"query": "report"}).raise_for_status()
    return sorted(re.findall(r">Report (\w+)<", page.text))


def test_published_pages_are_indexed_and_purged_when_the_leader_is_killed(
    wagtail: Deployment, browser: httpx.Client, proxy: CachingProxy
) -> None:
    """When the leader is killed, one task is running, others are waiting, and the editor keeps publishing."""
    publish(browser, "a")
    publish(browser, "b")
    assert (search_reports(browser), proxy.purged) == ([], []), "a task ran without a worker"
    # Wagtail's index updates for one page conflict if they run concurrently on SQLite.
    wagtail.start("worker", "python", "manage.py", "z4_worker", "--concurrency=1")
    wagtail.wait_for(lambda: proxy.purged, "the first purge")

    wagtail.cluster.leader().kill()
    proxy.released.set()
    publish(browser, "c")

    def read_finished_tasks() -> list[tuple[str, str, int, str]]:
        tasks = wagtail.query(TASKS)
        is_finished = all(state not in ("scheduled", "leased") for _, state, _, _ in tasks)
        return tasks if is_finished and sum(name == PURGE for name, *_ in tasks) >= 3 else []

    tasks = wagtail.wait_for(read_finished_tasks, "the end of all tasks")
    assert {task[:2] for task in tasks} == {(INDEX, "done"), (REFERENCES, "done"), (PURGE, "done")}
    purges = sorted((url, attempts) for name, _, attempts, url in tasks if name == PURGE)
    assert [url for url, _ in purges] == [f"http://localhost/{slug}/" for slug in "abc"]
    assert purges[0][1] == 1, "the running task lost its lease"
    assert sorted(proxy.purged) == ["/a/", "/b/", "/c/"]
    assert search_reports(browser) == ["a", "b", "c"]
