"""Stages the scenarios of a cluster in ``scenarios.txt`` on three peers, and asks every view about each."""

from contextlib import ExitStack, suppress

import httpx
import pymysql
import pytest
from playwright.sync_api import expect, sync_playwright

from tests.cli.runner import run_cli
from tests.server.diagnostics.scenarios import find_text, read_scenarios
from tests.server.web.console.browser import launch, needs_chromium, rows
from tests.sql_queries import query, wait_for_first_replica
from tests.system.support.stalls import stalled, start_cluster
from tests.waiting import EXPIRING_TIMEOUT_S, HANG_TIMEOUT_S, wait_for
from z4sql.client import Client, Z4Error

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_timers, pytest.mark.failover]

SCENARIOS = read_scenarios("cluster")
HEALTHY = "3 of 3 voters available: the cluster tolerates 1 failure"
QUERIES = {
    "alerts": "SELECT message FROM alerts WHERE kind = 'peer'",
    "recipe": find_text("docs/reference/sql-recipes.md", r"### Check the health.*?```sql\n(.*?);"),
    "grafana": find_text("docs/grafana/tasks-mysql.json", r'"(SELECT [^"]* FROM members.*?)"'),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with start_cluster(tmp_path_factory.mktemp("cluster"), 3, Z4_FAULT_INJECTION="true") as started:
        for peer in started.members:
            wait_for_first_replica(peer)
        yield started


def z4t(peer, *arguments):
    return run_cli("z4t", "-t", peer.service_address, *arguments)


def find_views_without(peer, summary, problem):
    """Return the views of `peer` that lack the `summary` or the `problem`, or disagree about its health."""
    console = httpx.get(f"http://{peer.service_address}/v1/cluster/history", timeout=HANG_TIMEOUT_S).json()
    status = z4t(peer, "status")
    in_sql = dict.fromkeys(QUERIES, "")
    with suppress(pymysql.OperationalError):
        in_sql = {view: str(query(peer.ports.sql, sql)) for view, sql in QUERIES.items()}

    is_right = {
        "console": (console["summary"], console["is_healthy"]) == (summary, not problem),
        "console's problems": problem in str(console["problems"]),
        "z4t": summary in status.stdout and problem in status.stdout and status.returncode == bool(problem),
        "console's sidebar": summary.startswith(console["availability"]),
        **{view: problem in text for view, text in in_sql.items()},
    }
    return [view for view in is_right if not is_right[view]]


def check_in_browser(peer, leader, victim):
    """Check that the console of `peer` does not offer `victim` as the leader, and says if it has none."""
    with sync_playwright() as playwright, launch(playwright) as browser:
        page = browser.new_page()
        page.goto(f"http://{peer.service_address}/#/cluster")
        expect(page.locator("main .live")).to_contain_text("Live," if peer is leader else "Without a leader")

        row = rows(page).filter(has=page.locator(".peer b", has_text=victim.name))
        expect(row.get_by_role("button", name="Drain", exact=True)).to_be_visible()
        expect(row.get_by_role("button", name="Make leader")).to_have_count(0)


@needs_chromium
@pytest.mark.parametrize("scenario", SCENARIOS, ids=[scenario.title for scenario in SCENARIOS])
def test_all_views_show_one_verdict(cluster, scenario):
    cluster.revive()
    leader = cluster.leader()
    wait_for(lambda: not find_views_without(leader, HEALTHY, ""), "a healthy cluster")
    victim, _ = cluster.others(leader)
    fault, asked = scenario.steps
    facts = dict(scenario.facts)

    with ExitStack() as stack:
        match fault:
            case "cut-off victim":
                assert z4t(leader, "fault", "drop", victim.name).returncode == 0
                stack.callback(z4t, leader, "fault", "clear")
            case "hang-disk victim":
                stack.enter_context(stalled(victim, "syncs"))
                with (
                    Client(leader.service_address, rpc_timeout=EXPIRING_TIMEOUT_S) as client,
                    suppress(Z4Error),
                ):
                    client.create("mail")
            case "kill victim":
                victim.kill()

        peer = {"ask leader": leader, "ask victim": victim}[asked]
        problem = facts["problem"].replace("victim", victim.name)
        wait_for(lambda: not find_views_without(peer, facts["summary"], problem), "the verdict")
        check_in_browser(peer, leader, victim)
