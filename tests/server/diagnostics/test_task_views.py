"""Stages the scenarios of tasks in ``scenarios.txt`` on one peer, and asks every view about each."""

import json
import re
from datetime import datetime, timedelta

import httpx
import pytest

from tests.cli.runner import run_cli
from tests.clusters import sql_peer  # noqa: F401
from tests.metrics import read_metrics
from tests.server.diagnostics.scenarios import find_text, read_scenarios
from tests.sql_queries import query
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import NewTask
from z4sql.times import parse_duration

pytestmark = pytest.mark.system

SCENARIOS = {f"s{number}": scenario for number, scenario in enumerate(read_scenarios("tasks"))}
WAIT = timedelta(minutes=12)
AGES = {"7h": timedelta(hours=7), "2h": timedelta(hours=2), "12m": WAIT, "0": timedelta(0)}


RECIPE = find_text("docs/reference/sql-recipes.md", r"### List overdue tasks.*?```sql\n(.*?);")
UPCOMING = find_text("docs/how-to/query-tasks-with-sql.md", r"## See what is due.*?```sql\n(.*?);")
PANEL = find_text("docs/grafana/tasks-mysql.json", r'"(SELECT COUNT\(\*\) AS overdue.*?)"')
TAB = find_text("z4sql/server/web/console/selection.js", r'overdue: "(.*?)"')
FAILING_TAB = find_text("z4sql/server/web/console/selection.js", r'failing: "(.*?)"')


class Stage:
    """Runs the steps of the scenario of one namespace."""

    def __init__(self, peer, name):
        self._peer = peer
        self._name = name
        self._deliveries = []
        self.last_id = ""

    def _call(self, method, **body):
        response = httpx.post(f"http://{self._peer.address}/z4.{method}", json=body, timeout=HANG_TIMEOUT_S)
        return response.raise_for_status().json()

    def run(self, step):
        client, name = self._peer.client, self._name
        verb, *words = step.split()
        count = int(words.pop(0)) if verb in ("create", "lease") else 0
        options = dict(word.split("=") for word in words)
        if at := options.pop("at", ""):
            distance = parse_duration(at.removeprefix("-"))
            options["deliver_at"] = self._peer.clock.now() + (-distance if at.startswith("-") else distance)

        match verb:
            case "create":
                *_, self.last_id = client.create_many([NewTask(name, **options)] * count)
            case "lease":
                self._lease(count, is_shared=bool(options))
            case "ack":
                self._settle("acks")
            case "nack" | "snooze":
                delay_ms = parse_duration(options.pop("delay")) // timedelta(milliseconds=1)
                outcome = {"snooze": True} if verb == "snooze" else {"error": SCENARIOS[name].title}
                self._settle("nacks", delay_ms=delay_ms, **outcome, **options)
            case "reschedule":
                client.reschedule(name, self.last_id, options["deliver_at"])
            case "run-now":
                client.run_now(name, self.last_id)
            case "cancel":
                client.cancel(name, self.last_id)
            case "pause":
                client.namespaces.pause(name)
            case "set" | "limit":
                limits = {key: json.loads(value) for key, value in options.items()}
                if verb == "set":
                    client.namespaces.set(name, **limits)
                else:
                    client.namespaces.set_limit(name, "k", **limits)
            case _:
                pytest.fail(f"unknown step {step!r}")

    def _lease(self, count, *, is_shared):
        names = [self._name]
        if is_shared:
            names = [name for name, one in SCENARIOS.items() if "namespaces=shared" in str(one.steps)]

        def lease():
            request = {"consumer": "w", "lease_ms": 86_400_000, "max_tasks": count - len(self._deliveries)}
            self._deliveries += self._call("Queue/Lease", namespaces=names, **request)["deliveries"]
            return len(self._deliveries) == count

        self._deliveries = []
        wait_for(lease, f"{count} deliveries")

    def _settle(self, kind, **fields):
        items = [{"lease_token": delivery["leaseToken"], **fields} for delivery in self._deliveries]
        settled = self._call("Queue/Settle", namespaces=[self._name], **{kind: items})["settled"]
        assert not any(item["status"] for item in settled)


@pytest.fixture(scope="module")
def last_ids(cluster):
    """Stage all scenarios, and return the ID of each one's last task."""
    stages = {name: Stage(cluster, name) for name in SCENARIOS}
    remaining = {name: iter(scenario.steps) for name, scenario in SCENARIOS.items()}
    for name, steps in remaining.items():
        while (step := next(steps, "wait")) != "wait":
            stages[name].run(step)

    cluster.clock.advance(WAIT)
    for name, steps in remaining.items():
        for step in steps:
            stages[name].run(step)
    return {name: stage.last_id for name, stage in stages.items()}


def name_age(age):
    """Return the longest of `AGES` that `age` has reached."""
    return next(name for name, threshold in AGES.items() if age >= threshold)


def ask_views(peer, name):
    """Return the value of each fact in each view that shows it."""
    now = peer.clock.now()

    def select(sql):
        # NOW() ignores the clock of the test.
        sql = re.sub(r"NOW\(6?\)", f"TIMESTAMP '{now:%F %T.%f}'", sql)
        return query(peer.sql_port, re.sub(r"\$namespace|shop\.\w+", name, sql))

    def name_since(at):
        return name_age(now - at) if at else "0"

    rpc = peer.client.namespaces.get(name)
    cli = json.loads(run_cli("z4t", "-t", peer.address, "namespace", "get", name, "-o", "json").stdout)
    metrics = read_metrics(int(peer.address.partition(":")[2]))
    label = f'task_namespace="{name}"'
    where = f"WHERE namespace = '{name}'"
    recipe = select(RECIPE)
    ((due, running),) = select(f"SELECT due_tasks, running_tasks FROM backlog {where}")
    ((overdue_tab, failing_tab, lateness_ms),) = select(
        f"SELECT SUM({TAB}), SUM({FAILING_TAB}), COALESCE(MAX(first_lateness_ms), 0) FROM all_tasks {where}"
    )

    return {
        "due": {
            "backlog": due,
            "rpc": rpc.due_tasks,
            "z4t": cli.get("due_tasks", 0),
            "metric": int(metrics.get(f"z4_due_tasks{{{label}}}", -1)),
            "recipe": len(recipe),
            "grafana": select(PANEL)[0][0],
            "console": overdue_tab or 0,
        },
        "running": {
            "backlog": running,
            "rpc": rpc.tasks["leased"],
            "consumers": select(f"SELECT COALESCE(SUM(leases), 0) FROM consumers {where}")[0][0],
            "client": sum(consumer.leases for consumer in peer.client.namespaces.consumers(name)),
        },
        "failing": {"view": len(select(f"SELECT id FROM failing {where}")), "console": failing_tab},
        "upcoming": {"guide": sum(count for _, count in select(UPCOMING))},
        "oldest": {
            "rpc": name_since(rpc.due_since),
            "z4t": name_since("due_since" in cli and datetime.fromisoformat(cli["due_since"])),
            "recipe": name_age(timedelta(seconds=max((row[-1] for row in recipe), default=0))),
        },
        "age": {
            "metric": name_age(timedelta(seconds=metrics.get(f"z4_oldest_due_age_seconds{{{label}}}", 0)))
        },
        "lateness": {"column": name_age(timedelta(milliseconds=lateness_ms))},
    }


@pytest.mark.parametrize("name", SCENARIOS, ids=[scenario.title for scenario in SCENARIOS.values()])
def test_all_views_show_the_facts(cluster, last_ids, name):
    facts = dict(SCENARIOS[name].facts)

    # The metrics are sampled.
    def list_differences():
        views = ask_views(cluster, name)
        shown = [(fact, view, str(value)) for fact in views for view, value in views[fact].items()]
        return [(fact, view, value) for fact, view, value in shown if value != facts.get(fact, "0")]

    try:
        wait_for(lambda: not list_differences(), "the facts")
    except AssertionError:
        assert list_differences() == []

    blocked_by = cluster.client.get(name, last_ids[name]).blocked_by
    assert bool(blocked_by) == ("blocked" in facts) and facts.get("blocked", "") in blocked_by
    if "limit" in blocked_by or "batch" in blocked_by:
        sql = f"SELECT explanation FROM all_tasks WHERE namespace = '{name}' AND id = '{last_ids[name]}'"
        assert blocked_by in query(cluster.sql_port, sql)[0][0]


def test_duplicates_are_not_counted_as_created_and_an_empty_name_is_the_namespace(cluster):
    client = cluster.client
    later = {"delay": timedelta(days=1), "metadata": {"task": ""}}
    for _ in range(2):
        client.create("names", request_id="single", **later)
        client.create_many([NewTask("names", unique_key="k", **later)] * 2)

    metrics = read_metrics(int(cluster.address.partition(":")[2]))
    pushed = [
        count for series, count in metrics.items() if re.match(r'z4_pushed_task_total.*"names"', series)
    ]
    in_sql = query(cluster.sql_port, "SELECT id FROM all_tasks WHERE task_name = 'names'")
    assert sum(pushed) == len(in_sql) == len(list(client.list("names", task_name="names"))) == 2


def test_alerts_and_overview_show_the_facts(cluster, last_ids):
    def fetch_overview():
        overview = httpx.get(f"http://{cluster.address}/v1/overview", timeout=HANG_TIMEOUT_S).json()
        return overview["is_complete"] and overview

    overview = wait_for(fetch_overview, "the overview")
    rows = query(cluster.sql_port, "SELECT namespace, message FROM alerts WHERE kind <> 'note'")
    for name, scenario in SCENARIOS.items():
        # A slow test would also cause the alert for a long attempt.
        messages = [text for namespace, text in rows if namespace == name and "been running" not in text]
        parts = [text for fact, text in scenario.facts if fact == "alert"]
        assert len(messages) == len(parts) and all(part in str(messages) for part in parts), (
            scenario,
            messages,
        )
        assert (name in [*overview["badges"], *overview["paused"]]) == bool(parts), scenario

    def add_up(fact):
        active = [scenario for scenario in SCENARIOS.values() if "pause" not in scenario.steps]
        return sum(int(dict(scenario.facts).get(fact, 0)) for scenario in active)

    assert (overview["overdue"], overview["overdue_is_exact"]) == (add_up("due"), True)
    assert overview["running"] == add_up("running")
    assert sum(error["tasks"] for error in overview["errors"]) == add_up("failing")

    ((worst_ms,),) = query(
        cluster.sql_port, "SELECT MAX(first_lateness_ms) FROM all_tasks WHERE first_lateness_ms < 6 * 3600e3"
    )
    # These deliveries were two hours late, but they happened within the last hour, which the console shows.
    since = cluster.clock.now() - timedelta(hours=1)
    recent = [point for point in overview["lateness"] if datetime.fromisoformat(point["at"]) > since]
    assert 2 * 3600e3 <= max(point["p99_ms"] for point in recent) <= worst_ms


def test_unknown_fields_share_one_alert(cluster):
    for name in ("colour", "flavour", "odour"):
        body = {"namespace": "typos", name: 1}
        httpx.post(f"http://{cluster.address}/z4.Collection/CreateTask", json=body, timeout=HANG_TIMEOUT_S)

    sql = "SELECT tasks FROM alerts WHERE kind = 'rejected'"
    wait_for(lambda: sum(tasks for (tasks,) in query(cluster.sql_port, sql)) == 3, "the rejections")
    assert query(cluster.sql_port, sql) == [(3,)]
