"""Loads the pages of the console in a real browser."""

from datetime import UTC, datetime

from playwright.sync_api import Browser

from tests.growth.counted_cluster import REMINDERS, CountedCluster
from tests.server.web.console.browser import TIMEOUT_MS
from tests.waiting import wait_for

_EMPTY_OVERVIEW = {"alerts": [], "badges": {}, "namespaces_total": 0, "lag_ms": 0}
_WITHOUT_TIMERS = """
const [send, schedule] = [fetch, setTimeout];
Object.assign(window, { inFlight: 0, problems: [] });
window.setTimeout = (callback, delay_ms) => (delay_ms >= 500 ? 0 : schedule(callback, delay_ms));
window.fetch = async (path, { signal, body, ...options }) => {
  inFlight++;
  if (path === "v1/sql") body = JSON.stringify({ ...JSON.parse(body), timeout_ms: 3600000, max_age_ms: 0 });
  const response = await send(path, { ...options, body }), text = await response.text();
  if (!response.ok) problems.push(text);
  schedule(() => inFlight--);
  return { ok: response.ok, status: response.status, headers: response.headers, text: async () => text };
};
"""
"""Disables the console's refreshes, timeouts and cached results, and tracks its requests."""


def load_page(z4: CountedCluster, route: str, browser: Browser) -> None:
    """Load a route, whose placeholders refer to a new dead task and a new waiting task."""
    name = z4.choose_name()
    (dead,), (waiting,) = z4.create_dead(1), z4.create(1, metadata={"customer": name})
    error = z4.client.get(REMINDERS, dead).error_fingerprint
    route = route.format(namespace=REMINDERS, id=waiting, customer=name, error=error)
    z4.query("SELECT COUNT(*) FROM namespaces")
    with browser.new_page() as page, z4.measure(polls=True):
        page.set_default_timeout(TIMEOUT_MS)
        page.add_init_script(_WITHOUT_TIMERS)
        # The peer refreshes the overview on a timer, so `load_overview` measures it separately.
        page.route("**/v1/overview", lambda one: one.fulfill(json=_EMPTY_OVERVIEW))
        page.goto(f"http://{z4.address}/#/{route}")
        page.wait_for_function("() => document.querySelector('main:not([aria-busy]) h1') && !inFlight")
        assert page.evaluate("problems") == []


def load_all_tasks(z4: CountedCluster, browser: Browser) -> None:
    """Load the list of all tasks, after filling its first page.

    Otherwise the page would end among the unrelated dead tasks, whose equal due times make it read them all.
    """
    # The browser's clock decides which tasks are past, and other rows advance that of the cluster.
    z4.create(51, z4.choose_name(), deliver_at=datetime.now(UTC))
    load_page(z4, "tasks", browser)


def load_overview(z4: CountedCluster) -> None:
    """Request the overview, which the peer computes, with its charts and alerts."""
    z4.query("SELECT COUNT(*) FROM namespaces")
    with z4.measure(polls=True):
        wait_for(lambda: z4.send("/v1/overview")["is_complete"])
