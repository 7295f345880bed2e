"""Tests the output, effects and exit codes of z4t commands against a real peer."""

import io
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from datetime import datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from tests.api_errors import raises_api_error
from tests.clusters import sql_peer  # noqa: F401
from tests.sql_queries import query_replica
from tests.waiting import EXPIRING_TIMEOUT_S, HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S, wait_for
from z4sql.cli import z4t
from z4sql.cli.dev.local_cluster import is_serving_sql
from z4sql.client import BatchResult, Client, InvalidArgument, NewTask, UniqueKeyHeld
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def client(cluster: TestCluster) -> Client:
    return cluster.client


@pytest.fixture
def run(cluster: TestCluster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.setenv("Z4_ENDPOINT", cluster.address)
    monkeypatch.setattr(sys, "stdin", io.StringIO())

    def run_it(*arguments: str) -> tuple[int, str, str]:
        capsys.readouterr()
        try:
            code = z4t.main(list(arguments))
        except SystemExit as ended:
            code = int(ended.code or 0)
        captured = capsys.readouterr()
        return code, captured.out, captured.err

    return run_it


def process(cluster: TestCluster, *arguments: str, stdin: int | None = None) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "z4sql.cli.z4t", "-t", cluster.address, *arguments],
        stdin=stdin or subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def states(client: Client, namespace: str) -> list[str]:
    return [task.state for task in client.list(namespace)]


def test_priorities_groups_and_limits_are_set_shown_and_enforced(run: Run, client: Client) -> None:
    code, out, err = run("limit", "set", "lanes", "acme", "--max-concurrency", "0", "-o", "json")
    assert (code, err) == (0, "z4t: created namespace 'lanes'\n")
    held = {"namespace": "lanes", "limit_key": "acme", "max_concurrency": 0, "running": 0, "waiting": 0}
    assert json.loads(out) == held | {"overrides_defaults": True, "group_tasks": 0}
    code, out, _ = run("task", "create", "lanes", "--limit-key", "acme", "--priority", "9")
    waits = out.strip()
    code, out, _ = run("task", "get", "lanes", waits, "-o", "json")
    assert (json.loads(out)["priority"], json.loads(out)["limit_key"]) == (9, "acme")
    _, out, _ = run("task", "explain", "lanes", waits)
    assert "is blocked: limit key 'acme' is paused" in out
    first, second = (client.create("lanes", group="account", payload=name) for name in (b"1", b"2"))
    low = client.create("lanes", payload=b"low")
    with client.consume("lanes", prefetch=9) as tasks:
        coming = iter(tasks)
        received = [next(coming), next(coming)]
        assert {one.task.id for one in received} == {first, low}
        assert [one.task.group for one in received if one.task.id == first] == ["account"]
        _, out, _ = run("task", "explain", "lanes", second)
        assert "group 'account' runs its tasks in order" in out and first in out
        for one in received:
            one.ack()
        last = next(coming)
        assert last.task.id == second
        last.ack()
        code, out, _ = run("limit", "set", "lanes", "acme", "--max-concurrency", "none", "--rate-limit", "10")
        assert code == 0 and re.search(r"limits +rate 10 per second", out)
        released = next(coming)
        assert (released.task.id, released.task.priority, released.task.limit_key) == (waits, 9, "acme")
        released.ack()
    code, out, _ = run("namespace", "set", "lanes", "--max-concurrency", "5", "--rate-limit-per-key", "0.5")
    assert re.search(r"limits +concurrency 5\n", out) and re.search(
        r"limits per key +rate 30 per minute\n", out
    )
    code, out, _ = run("namespace", "set", "lanes", "--max-concurrency", "none", "-o", "json")
    assert "max_concurrency" not in json.loads(out) and json.loads(out)["rate_limit_per_key"] == 0.5
    for wrong in (
        ("limit", "set", "lanes", "acme"),
        ("limit", "set", "lanes", "k", "--max-concurrency", "-1"),
    ):
        assert run(*wrong)[0] == 2
    code, _, err = run("task", "create", "lanes", "--priority", "10")
    assert code == 2 and "priority: must be between 0 and 9" in err
    with raises_api_error(InvalidArgument, "INVALID_FIELD", "limit_key"):
        client.create("lanes", group="a", limit_key="b")


def test_a_unique_key_has_one_task_at_a_time(run: Run, client: Client) -> None:
    first = client.create("unique", unique_key="index", delay=timedelta(hours=1))
    assert client.create("unique", unique_key="index") == first
    with pytest.raises(UniqueKeyHeld) as held:
        client.create("unique", unique_key="index", on_existing="refuse")
    assert held.value.task_id == first
    replacing = ("--unique-key", "index", "--on-existing", "replace", "--payload", "newest")
    code, out, err = run("task", "create", "unique", *replacing)
    assert (code, out.strip(), err) == (0, first, "")
    code, out, _ = run("task", "get", "unique", first, "-o", "json")
    assert (json.loads(out)["payload"], json.loads(out)["unique_key"]) == ("newest", "index")
    client.cancel("unique", first)
    second = client.create("unique", unique_key="index", unique_for=timedelta(days=1))
    assert second != first
    code, _, err = run("dead", "redrive", "unique", first)
    assert code == 5 and f"already held by task {second}" in err and "cancel it and repeat" in err


def test_key_limits_are_listed_shown_and_removed(run: Run, client: Client) -> None:
    client.namespaces.set("keyed", max_concurrency_per_key=3)
    for key in ("busy", "b"):
        client.create("keyed", limit_key=key)
    client.create("keyed", group="account")
    code, out, err = run("limit", "set", "keyed", "account", "--max-concurrency", "0")
    assert code == 0 and "'account' is a group with 1 task, and per-key limits do not apply" in err
    run("limit", "set", "keyed", "acme", "--rate-limit", "10")
    _, out, _ = run("limit", "list", "keyed")
    assert [line.split() for line in out.splitlines()[1:]] == [
        ["b", "concurrency", "3", "each", "key", "0", "1"],
        ["acme", "concurrency", "3,", "rate", "10", "per", "second", "this", "key", "0", "0"],
        ["busy", "concurrency", "3", "each", "key", "0", "1"],
        ["account", "concurrency", "0", "this", "key", "0", "0"],
    ]
    assert run("limit", "delete", "keyed", "acme")[0] == 0
    code, out, _ = run("limit", "get", "keyed", "acme", "-o", "json")
    displayed = json.loads(out)
    assert (displayed["max_concurrency"], displayed["overrides_defaults"], "rate_limit" in displayed) == (
        3,
        False,
        False,
    )
    many = [NewTask("many-keys", limit_key=f"key {number}") for number in range(250)]
    client.create_many(many)
    found = [limit.limit_key for limit in client.namespaces.limits("many-keys")]
    assert sorted(found) == sorted(task.limit_key for task in many)
    assert run("limit", "list", "mispelt-keys")[0] == 3
    assert run("limit", "get", "keyed", "")[0] == 2


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"max_concurrency": -5}, "max_concurrency: must not be negative, got -5"),
        ({"max_concurrency": 1 << 40}, "max_concurrency: .* is too large"),
        ({"rate_limit": 1e9}, "rate_limit: must be between 0 and 1000000"),
        ({"rate_limit": 1e-13}, "rate_limit: must be 0 or at least 1e-07"),
    ],
)
def test_invalid_limit_error_uses_the_client_parameter_name(
    client: Client, change: dict[str, float], problem: str
) -> None:
    with raises_api_error(InvalidArgument, "INVALID_FIELD", next(iter(change)), match=problem):
        client.namespaces.set_limit("words", "key", **change)
    with raises_api_error(InvalidArgument, "INVALID_FIELD", "priority"):
        client.create("words", priority=-1)


def test_minimum_rate_limit_is_enforced(client: Client) -> None:
    """An extremely low rate limit is accepted and enforced.

    If a value derived from it overflowed its stored field, every peer would crash, and would crash again on
    each restart.
    """
    client.namespaces.set("seldom", rate_limit=1e-7)
    client.namespaces.set_limit("seldom", "key", rate_limit=1e-7)
    for _ in range(2):
        client.create("seldom", limit_key="key")
    with client.consume("seldom", limit=1) as tasks:
        for delivery in tasks:
            delivery.ack()
    assert client.namespaces.limit("seldom", "key").waiting == 1


def test_explain_cites_a_rate_limit_only_when_it_is_exhausted(run: Run, client: Client) -> None:
    client.namespaces.set("rated", rate_limit=0.01, rate_limit_per_key=100)
    first, second = (client.create("rated", limit_key="k") for _ in range(2))
    time.sleep(1.1)
    assert "no worker of 'rated' is connected" in run("task", "explain", "rated", first)[1]
    with client.consume("rated", limit=1) as tasks:
        next(iter(tasks)).ack()
    _, out, _ = run("task", "explain", "rated", second)
    assert "is blocked: the namespace has reached its rate limit of 36 per hour" in out


def test_rate_limits_accept_periods_and_bursts(run: Run, client: Client, cluster: TestCluster) -> None:
    _, out, _ = run("namespace", "set", "bursts", "--rate-limit", "100 per day", "--burst", "3")
    assert re.search(r"limits +rate 100 per day, burst 3\n", out)
    limit = client.namespaces.set_limit("bursts", "k", rate_limit="7/hour", burst=2)
    assert (limit.rate_limit, limit.burst) == (7 / 3600, 2)
    rows = query_replica(
        cluster.sql_port, "SELECT rate_limit_text, burst FROM lanes WHERE namespace = 'bursts'"
    )
    assert rows == [("7 per hour", 2)]
    *_, last = (client.create("bursts") for _ in range(4))
    with client.consume("bursts", limit=3) as tasks:
        for delivery in tasks:
            delivery.ack()
    assert client.get("bursts", last).blocked_by.endswith("rate limit of 100 per day")
    with pytest.raises(InvalidArgument) as caught:
        client.namespaces.set("bursts", rate_limit_per_key="100 per fortnight")
    assert caught.value.field == "rate_limit_per_key_text"
    assert client.namespaces.set("bursts", burst=None).burst is None
    assert run("limit", "delete", "bursts", "k")[0] == 0 and not list(client.namespaces.limits("bursts"))


def test_callback_is_explained_and_receives_the_result_of_its_batch(
    run: Run, client: Client, cluster: TestCluster
) -> None:
    first, _ = (client.create("batched", batch="import") for _ in range(2))
    callback = client.create("batched", after_batch="import")
    client.cancel("batched", first)
    assert "batch 'import' has unfinished members (1 of 2)" in run("task", "explain", "batched", callback)[1]
    rows = query_replica(
        cluster.sql_port, "SELECT total, canceled, waiting_callbacks FROM batches WHERE namespace = 'batched'"
    )
    assert rows == [(2, 1, 1)]
    received = []
    with client.consume("batched", limit=2) as tasks:
        for delivery in tasks:
            received.append((delivery.task.batch, delivery.task.after_batch, delivery.task.batch_result))
            delivery.ack()
    result = BatchResult(done=1, dead=0, canceled=1, expired=0)
    assert received == [("import", "", None), ("", "import", result)]
    assert client.get("batched", callback).batch_result == result
    assert "1 done, 0 dead, 1 canceled, 0 expired" in run("task", "get", "batched", callback)[1]


def test_schedule_is_created_shown_paused_and_deleted(run: Run, client: Client) -> None:
    code, out, err = run(
        *("schedule", "create", "reports", "--cron", "0 9 * * MON", "--time-zone", "Europe/Berlin"),
        *("--payload", "weekly", "-m", "kind=sales", "-o", "json"),
    )
    assert (code, err) == (0, "")
    created = json.loads(out)
    assert (created["name"], created["overlap"], created["catch_up"]) == ("reports", "skip", "last")
    times = [
        datetime.fromisoformat(text).astimezone(ZoneInfo("Europe/Berlin")) for text in created["next_times"]
    ]
    assert len(times) == 5 and {(at.weekday(), at.hour, at.minute) for at in times} == {(0, 9, 0)}
    code, out, _ = run("schedule", "list", "reports")
    assert code == 0 and "0 9 * * MON Europe/Berlin" in out
    task_id = run("schedule", "run-now", "reports")[1].strip()
    task = client.get("reports", task_id)
    assert (task.payload, task.metadata) == (b"weekly", {"kind": "sales", "schedule": "reports"})
    code, _, err = run("schedule", "run-now", "reports")
    assert code == 5 and task_id in err
    code, out, _ = run("schedule", "pause", "reports")
    assert code == 0 and re.search(r"paused +yes", out) and "next at" not in out
    # Declaring the schedule again, as an application does at startup, leaves it paused.
    assert client.schedules.set("reports", cron="0 10 * * MON").paused
    code, out, _ = run("schedule", "resume", "reports")
    assert re.search(r"next at +\S+T10:00:00Z", out)
    assert run("schedule", "delete", "reports")[0] == 0
    assert run("schedule", "get", "reports")[0] == 3
    interval = ("--every", "90m", "--jitter", "5m", "--catch-up", "all", "--catch-up-within", "1d")
    code, out, _ = run("schedule", "create", "reports", "feed", *interval)
    displayed = dict(re.split("  +", line, maxsplit=1) for line in out.splitlines() if line[0] != " ")
    assert (displayed["when"], displayed["jitter"]) == ("every 1 h 30 min", "up to 5 min")
    assert displayed["catch up"] == "all within 1 d"
    for wrong, message in (
        (("--cron", "0 9 * * MON", "--time-zone", "Berlin"), "did you mean Europe/Berlin"),
        (("--cron", "9 Uhr"), "five fields"),
        (("--every", "1h", "--first-day", "tomorrow"), "2026-12-31"),
    ):
        code, _, err = run("schedule", "create", "reports", *wrong)
        assert code == 2 and message in err


def test_schedule_creates_a_task_at_each_occurrence(client: Client) -> None:
    schedule = client.schedules.set("ticks", every=timedelta(seconds=1), payload=b"tick", overlap="all")
    with client.consume("ticks", limit=2) as tasks:
        times = []
        for delivery in tasks:
            times.append(delivery.task.deliver_at)
            delivery.ack()
    assert times == [*schedule.next_times[:2]]
    client.schedules.delete("ticks")
    assert [one.name for one in client.schedules.list("ticks")] == []


def test_namespaces_are_configured_by_pattern_and_deleted_permanently(run: Run, client: Client) -> None:
    client.create("shop.eu", unique_key="k")
    code, _, err = run("namespace", "set", "shop.*", "--max-attempts", "3", "--max-concurrency", "7")
    assert code == 0
    assert "the pattern 'shop.*' matches 1 namespace." in err
    assert "the pattern 'shpo.*' matches 0 namespaces." in run("namespace", "pause", "shpo.*")[2]
    client.create("shop.us")
    client.create("shopping")
    found = {one.name: (one.max_attempts, one.max_concurrency) for one in client.namespaces.list()}
    assert (found["shop.eu"], found["shop.us"], found["shopping"]) == ((3, 7), (3, 7), (20, None))
    client.schedules.set("shop.eu", every=timedelta(hours=1))
    code, _, err = run("namespace", "delete", "shop.eu")
    assert code == 2 and "delete 'shop.eu' with 1 task?" in err
    code, out, _ = run("namespace", "delete", "shop.eu", "--yes")
    assert (code, out) == (0, "deleted namespace 'shop.eu' and 1 task\n")
    assert run("namespace", "get", "shop.eu")[0] == run("namespace", "delete", "shop.eu", "--yes")[0] == 3
    assert list(client.schedules.list("shop.eu")) == []
    for command in ("namespace purge", "task create", "limit list"):
        code, _, err = run(*command.split(), "shop.*")
        assert code == 2 and "'shop.*' is a pattern" in err, command
    code, out, _ = run("namespace", "delete", "shop.*", "--yes")
    assert code == 0 and "namespaces that match are unchanged" in out
    assert client.namespaces.get("shop.us").max_attempts == 3


def test_a_task_is_created_read_and_changed(run: Run, client: Client) -> None:
    code, out, err = run(
        "task", "create", "made", "--in", "3h", "--payload", "hello", "-m", "user=42", "-m", "a=b=c"
    )
    assert (code, err) == (0, "")
    task_id = out.strip()
    task = client.get("made", task_id)
    assert (task.payload, task.metadata) == (b"hello", {"user": "42", "a": "b=c"})
    assert (task.deliver_at - task.created_at).total_seconds() == 3 * 3600

    code, out, _ = run("task", "get", "made", task_id, "-o", "json")
    displayed = json.loads(out)
    assert (displayed["id"], displayed["state"], displayed["payload"]) == (task_id, "scheduled", "hello")
    assert [event["kind"] for event in displayed["events"]] == ["created"]
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z", displayed["deliver_at"])

    code, out, _ = run("-ns", "made", "task", "get", task_id)
    assert code == 0 and re.search("metadata +a=b=c, user=42", out) and "created" in out
    code, out, _ = run("task", "reschedule", f"made/{task_id}", "--at", "2099-01-01 10:00")
    assert code == 0 and out.startswith(f"{task_id} scheduled, due 2099-01-01T10:00:00Z (in ")
    code, out, _ = run("task", "run-now", "made", task_id, "-o", "json")
    assert code == 0 and json.loads(out)["next_attempt_at"] < "2099"
    assert run("task", "cancel", "made", task_id)[:2] == (0, f"{task_id} canceled\n")
    code, out, err = run("task", "run-now", "made", task_id)
    assert (code, out) == (5, "") and "canceled" in err and err.count("\n") == 1
    assert run("task", "redrive", "made", task_id)[0] == 0
    assert run("task", "delete", "made", task_id)[:2] == (0, f"{task_id} deleted\n")
    code, out, err = run("task", "get", "made", task_id)
    assert (code, out) == (3, "") and err.startswith("z4t: task not found") and err.count("\n") == 1


def test_a_payload_may_come_from_a_file(run: Run, client: Client, tmp_path: Path) -> None:
    path = tmp_path / "payload"
    path.write_bytes(b"\x00\xff")
    _, out, _ = run("task", "create", "files", "--payload-file", str(path), "-o", "json")
    task_id = json.loads(out)["id"]
    assert client.get("files", task_id).payload == b"\x00\xff"
    assert json.loads(run("task", "get", "files", task_id, "-o", "json")[1])["payload_base64"] == "AP8="
    code, _, err = run("task", "create", "files", "--payload-file", str(tmp_path / "none"))
    assert code == 2 and "No such file" in err


def test_task_create_is_idempotent_with_a_request_id(run: Run) -> None:
    first = run("task", "create", "idempotent", "--request-id", "r1", "--at", "2099-01-01")
    assert run("task", "create", "idempotent", "--request-id", "r1", "--at", "2099-01-01") == first
    assert run("task", "create", "idempotent", "--request-id", "r1", "--at", "2098-01-01")[0] == 5


def test_lists_are_bounded_filtered_and_stable(run: Run, client: Client) -> None:
    ids = [client.create("listed", payload=b"x") for _ in range(5)]
    client.cancel("listed", ids[4])
    code, out, err = run("task", "list", "listed", "--limit", "3")
    assert code == 0 and [line.split()[0] for line in out.splitlines()] == ["ID", *ids[:3]]
    assert "only the first 3" in err
    code, out, err = run("task", "list", "listed", "-s", "canceled", "-o", "json", "--payload")
    assert [json.loads(line)["id"] for line in out.splitlines()] == [ids[4]] and err == ""
    assert json.loads(out)["payload"] == "x"
    assert len(run("task", "list", "listed", "--from=-1h", "--to", "+1h", "--all")[1].splitlines()) == 6
    code, out, err = run("task", "list", "listed", "--to=-1h")
    assert (code, out) == (0, "") and "no matching tasks" in err


def test_list_shows_the_name_of_each_task(run: Run, client: Client) -> None:
    client.create("named", metadata={"task": "shop.charge"})
    client.create("named")
    lines = run("task", "list", "named")[1].splitlines()
    assert [line.split()[2] for line in lines] == ["NAME", "shop.charge", "named"]


def test_explain_describes_each_stage_of_the_task_lifecycle(run: Run, client: Client) -> None:
    task_id = client.create("why", delay=timedelta(hours=1))
    out = run("task", "explain", "why", task_id)[1]
    assert "The task is not due yet: it will be due at" in out and "No worker of 'why' is connected" in out
    run("task", "run-now", "why", task_id)
    client.namespaces.pause("why")
    assert "'why' is paused" in run("task", "explain", "why", task_id)[1]
    client.namespaces.resume("why")
    run("task", "reschedule", "why", task_id, "--at=-1m")
    assert "no worker of 'why' is connected." in run("task", "explain", "why", task_id)[1]
    client.namespaces.set("why", max_attempts=2, min_backoff=timedelta(0), max_backoff=timedelta(0))
    with client.consume("why", name="worker-7") as deliveries:
        coming = iter(deliveries)
        first = next(coming)
        assert "running on worker-7 since" in run("task", "explain", "why", task_id)[1]
        (connected,) = client.namespaces.consumers("why")
        assert (connected.name, connected.leases) == ("worker-7", 1)
        assert client.namespaces.consumers("why-not") == []
        first.nack("no route")
        next(coming).nack("no route to host")
    out = run("task", "explain", "why", task_id)[1]
    assert "(2 of 2 used)" in out and "on worker-7: no route to host" in out
    assert [line.split()[1:] for line in out.splitlines() if "dead" in line.split()]
    explained = json.loads(run("task", "explain", "why", task_id, "-o", "json")[1])
    assert explained["task"]["state"] == "dead" and explained["explanation"][0].startswith(
        "The task has been dead"
    )
    assert task_id in run("dead", "list", "why")[1]
    assert run("dead", "redrive", "why", "--all", "--dry-run")[1] == "1 task would be redriven\n"
    code, _, err = run("dead", "redrive", "why", "--all")
    assert code == 2 and "--yes" in err and states(client, "why") == ["dead"]
    assert run("dead", "redrive", "why", "--all", "--yes")[1] == "1 task was redriven\n"
    assert states(client, "why") == ["scheduled"]


def test_namespaces_are_set_paused_and_shown(run: Run, client: Client) -> None:
    code, _, err = run("namespace", "get", "settings")
    assert code == 3 and "not found" in err
    code, out, _ = run(
        *(
            "namespace",
            "set",
            "settings",
            "--max-attempts",
            "7",
            "--ack-deadline",
            "90s",
            "--retention",
            "7d",
        ),
        *("--min-backoff", "250ms", "--max-backoff", "1m", "--backoff-multiplier", "1.5", "-o", "json"),
    )
    displayed = json.loads(out)
    assert (displayed["max_attempts"], displayed["ack_deadline_seconds"], displayed["retention_seconds"]) == (
        7,
        90,
        604800,
    )
    assert (displayed["min_backoff_ms"], displayed["max_backoff_ms"], displayed["backoff_multiplier"]) == (
        250,
        60000,
        1.5,
    )
    code, _, err = run("namespace", "set", "settings", "--ack-deadline", "9999d")
    assert code == 2 and "ack_deadline_seconds" in err
    assert run("namespace", "set", "settings")[0] == 2
    assert "until" in run("namespace", "pause", "settings", "--for", "1h")[1]
    assert client.namespaces.get("settings").paused_until is not None
    run("namespace", "pause", "settings")
    assert client.namespaces.get("settings").paused_until is None
    run("namespace", "resume", "-ns", "settings")
    assert not client.namespaces.get("settings").paused
    assert "settings" in run("namespace", "list")[1]
    names = [json.loads(line)["name"] for line in run("namespace", "list", "-o", "json")[1].splitlines()]
    assert "settings" in names
    assert run("namespace", "pause", "settings", "--until", "2020-01-01")[0] == 2


@pytest.mark.parametrize(
    ("words", "field"),
    [
        (("namespace", "set", "wide", "--max-attempts", "99999999999"), "max_attempts"),
        (("namespace", "set", "wide", "--retention", "99999999999"), "retention"),
        (("consume", "wide", "--ack", "--lease", "999d"), "ack_deadline"),
    ],
)
def test_out_of_range_option_error_names_the_field(run: Run, words: tuple[str, ...], field: str) -> None:
    code, out, err = run(*words)
    assert (code, out) == (2, "") and err.startswith(f"z4t: {field}: ")


def test_purge_requires_confirmation(run: Run, client: Client) -> None:
    for _ in range(3):
        client.create("purged")
    assert run("namespace", "purge", "purged", "--dry-run")[1] == "3 tasks would be purged\n"
    code, out, err = run("namespace", "purge", "purged")
    assert (
        (code, out) == (2, "") and "purge 3 tasks of 'purged'?" in err and len(states(client, "purged")) == 3
    )
    assert run("namespace", "purge", "purged", "-s", "dead", "--yes")[1] == "0 tasks were purged\n"
    assert json.loads(run("namespace", "purge", "purged", "--yes", "-o", "json")[1])["changed"] == 3
    assert states(client, "purged") == []


def test_produce_creates_tasks_and_reports_invalid_lines(cluster: TestCluster, client: Client) -> None:
    lines = [
        '{"payload":"a"}',
        "",
        "oops",
        '{"payload":{"x":1},"delay":"3h","metadata":{"k":"v"}}',
        '{"namespace":"produced-too","deliver_at":"2099-01-01 10:00","payload_base64":"AP8="}',
        json.dumps({"payload": "x" * ((1 << 20) + 1)}),
        '{"delay":"3h","deliver_at":"2099-01-01 10:00"}',
        '{"delay":"3h","tts_seconds":1}',
        *('{"payload":"many"}' for _ in range(1500)),
    ]
    producing = process(cluster, "-ns", "produced", "produce", "-", stdin=subprocess.PIPE)
    out, err = producing.communicate("\n".join(lines), timeout=HANG_TIMEOUT_S)
    assert (producing.returncode, out) == (1, "1,503 tasks created, 4 failed\n")
    failed = {line.split(": ", 2)[1]: line.split(": ", 2)[2] for line in err.splitlines()}
    assert sorted(failed) == ["line 3", "line 6", "line 7", "line 8"]
    assert (
        failed["line 6"].startswith("payload") and "cannot be combined" in failed["line 7"] + failed["line 8"]
    )
    assert len(states(client, "produced")) == 1503
    assert list(client.list("produced", with_payload=True))[-1].payload == b"\x00\xff"


def test_producing_twice_with_request_ids_creates_once(run: Run, client: Client, tmp_path: Path) -> None:
    path = tmp_path / "tasks.jsonl"
    path.write_text('{"deliver_at":"2099-01-01"}\n' * 3)
    arguments = ("produce", str(path), "-ns", "repeated", "--request-ids", "import-1", "-o", "json")
    first = run(*arguments)
    assert first[0] == 0 and [json.loads(line)["line"] for line in first[1].splitlines()] == [1, 2, 3]
    assert run(*arguments) == first and len(states(client, "repeated")) == 3
    assert run("produce", str(path), "-ns", "dry", "--dry-run")[1] == "3 tasks would be created\n"
    assert states(client, "dry") == []
    assert run("produce", str(tmp_path / "none"))[0] == 2


@pytest.mark.parametrize(
    ("flag", "names"), [("-ns", ("namespace", "deliver_at")), ("-q", ("queue", "schedule_time"))]
)
def test_consume_with_legacy_flags_prints_the_legacy_format_and_acks(
    cluster: TestCluster, client: Client, flag: str, names: tuple[str, str]
) -> None:
    namespace = f"old{flag}"
    ids = [client.create(namespace, payload=b"hi", metadata={"k": "v"}) for _ in range(2)]
    consuming = process(cluster, flag, namespace, "consume")
    assert consuming.stdout is not None
    lines = [consuming.stdout.readline() for _ in range(2 * 16)]
    printed = [json.loads("".join(lines[at : at + 16])) for at in (0, 16)]
    assert lines[:2] == ["{\n", f'  "id": "{ids[0]}",\n'] and lines[15] == "}\n"
    keys = ["id", names[0], "metadata", "payload", names[1], "created_at"]
    assert [list(one) for one in printed] == [keys, keys]
    assert printed[0]["payload"] == "aGk=" and set(printed[0][names[1]]) == {"seconds", "nanos"}
    wait_for(lambda: states(client, namespace) == ["done", "done"])
    consuming.send_signal(signal.SIGTERM)
    assert consuming.communicate(timeout=HANG_TIMEOUT_S) == ("", "") and consuming.returncode == 0


def test_consume_exec_settles_tasks_by_exit_code(
    cluster: TestCluster, client: Client, tmp_path: Path
) -> None:
    client.namespaces.set("programs", max_attempts=1)
    client.namespaces.set(
        "programs", min_backoff=timedelta(milliseconds=10), max_backoff=timedelta(milliseconds=10)
    )
    payloads = (b"0", b"3", b"65", b"9", b"75")
    ids = {payload: client.create("programs", payload=payload, metadata={"k": "é"}) for payload in payloads}
    script = tmp_path / "handle.sh"
    script.write_text(
        "code=$(cat)\n"
        f'echo "$Z4_TASK_ID $Z4_TASK_NAMESPACE $Z4_TASK_ATTEMPT $Z4_TASK_METADATA" >> {tmp_path}/log\n'
        'echo "it said $code" >&2\nif [ "$code" = 9 ]; then kill -9 $$; fi\n'
        f'if [ "$code" = 75 ] && ! [ -e {tmp_path}/later ]; then touch {tmp_path}/later; exit 75; fi\n'
        # The program counts as finished even though its background process is still running.
        f'if [ "$code" = 0 ]; then sleep {2 * HANG_TIMEOUT_S} > /dev/null & fi\n'
        'exit "$((code % 75))"\n'
    )
    consuming = process(
        cluster,
        *("consume", "programs", "--exec", f"exec sh {script}", "--concurrency", "3", "--dead-on", "65"),
        *("--snooze-on", "75", "--count", "6"),
    )
    _, err = consuming.communicate(timeout=HANG_TIMEOUT_S)
    assert consuming.returncode == 0, err
    tasks = {payload: client.get("programs", task_id) for payload, task_id in ids.items()}
    assert {payload: task.state for payload, task in tasks.items()} == {
        b"0": "done", b"3": "dead", b"65": "dead", b"9": "dead", b"75": "done",
    }  # fmt: skip
    assert tasks[b"3"].last_error == "exit code 3: it said 3"
    assert tasks[b"9"].last_error == "killed by signal 9: it said 9"
    assert not any(task.traceback for task in tasks.values())
    log = sorted((tmp_path / "log").read_text().splitlines())
    twice = [*ids.values(), ids[b"75"]]
    assert log == sorted(f'{task_id} programs 1 {{"k": "é"}}' for task_id in twice)


def test_program_that_times_out_stores_no_traceback(cluster: TestCluster, client: Client) -> None:
    task_id = client.create("slow_programs")
    flags = (
        "--exec",
        f"trap '' TERM; sleep {2 * HANG_TIMEOUT_S}",
        "--attempt-timeout",
        "200ms",
        "--count",
        "1",
    )
    process(cluster, "consume", "slow_programs", *flags).communicate(timeout=HANG_TIMEOUT_S)
    task = client.get("slow_programs", task_id)
    assert "timed out" in task.last_error and task.traceback == ""


def test_consume_exec_stores_the_whole_output_or_marks_the_task_dead(
    cluster: TestCluster, client: Client, run: Run
) -> None:
    client.namespaces.set("stored", ack_deadline=timedelta(hours=1))
    payloads = (b"", b"\xff\n", b"x" * 65_536, b"x" * 65_537, b"x" * 500_000)
    ids = [client.create("stored", payload=payload) for payload in payloads]
    consuming = process(cluster, "consume", "stored", "--exec", "cat", "--store-result", "--count", "5")
    out, err = consuming.communicate(timeout=HANG_TIMEOUT_S)
    assert (consuming.returncode, out) == (0, ""), err
    assert tuple(client.wait("stored", task_id) for task_id in ids[:3]) == payloads[:3]
    for task_id in ids[3:]:
        task = client.get("stored", task_id)
        assert task.state == "dead" and "65536" in task.last_error and task_id in err
    assert run("consume", "stored", "--ack", "--store-result")[0] == 2


@pytest.mark.parametrize("prefix", [(), ("kv",)])
def test_kv_raft_commands_reach_the_cluster(run: Run, prefix: tuple[str, ...]) -> None:
    assert run(*prefix, "ping") == (0, "pong\n", "")
    assert run(*prefix, "remove_node", "peer9") == run("-id", "peer9", "remove-peer")
    rejected = run(*prefix, "add_node", "peer9", "nowhere")
    assert rejected[0] != 0 and rejected == run("-id", "peer9", "-p", "nowhere", "add-peer")


def test_task_wait_prints_results_and_reports_failures(client: Client, run: Run) -> None:
    client.namespaces.set("left", max_attempts=1)
    first, second, dead, open_ = (client.create("left") for _ in range(4))
    with client.consume("left", prefetch=4, limit=4) as tasks:
        for delivery in tasks:
            match delivery.task.id:
                case task_id if task_id == first:
                    delivery.ack("größer\n")
                case task_id if task_id == second:
                    delivery.ack(b"\xff")
                case task_id if task_id == dead:
                    delivery.dead("no ink")
                case _:
                    delivery.release()
    assert run("task", "wait", "left", first) == (0, "größer\n", "")
    code, out, _ = run("task", "wait", "left", first, second, "-o", "json")
    assert [json.loads(line) for line in out.splitlines()] == [
        {"id": first, "result": "größer\n"},
        {"id": second, "result_base64": "/w=="},
    ]
    code, _, err = run("task", "wait", "left", dead)
    assert code == 1 and "dead: no ink" in err
    code, _, err = run("task", "wait", "left", open_, "--timeout", f"{EXPIRING_TIMEOUT_S}s")
    assert code == 4 and f"timed out after {EXPIRING_TIMEOUT_S:.1f} s" in err
    assert "größer" in run("task", "get", "left", first)[1]


def test_consume_exec_completes_a_task_despite_a_closed_stderr(cluster: TestCluster, client: Client) -> None:
    task_id = client.create("slow")
    program = "echo begun >&2; sleep 0.2; echo ended >&2"
    consuming = process(cluster, "consume", "slow", "--exec", program, "--count", "1")
    assert consuming.stderr is not None
    consuming.stderr.close()
    assert consuming.wait(HANG_TIMEOUT_S) == 0
    task = client.get("slow", task_id)
    assert (task.state, task.attempts) == ("done", 1)


def test_consume_exec_stops_the_program_of_a_canceled_task_and_continues(
    cluster: TestCluster, client: Client, tmp_path: Path
) -> None:
    first = client.create("ended", payload=b"600")
    second = client.create("ended", payload=b"0")
    program = f"echo $$ > {tmp_path}/$Z4_TASK_ID; sleep $(cat)"
    consuming = process(cluster, "consume", "ended", "--exec", program, "--count", "2")
    wait_for(lambda: (tmp_path / first).exists() and (tmp_path / first).read_text())
    client.cancel("ended", first)
    consuming.communicate(timeout=HANG_TIMEOUT_S)
    assert consuming.returncode == 0
    assert client.get("ended", second).state == "done"
    assert not Path("/proc", (tmp_path / first).read_text().strip()).exists()


def test_consume_no_ack_leaves_the_task_scheduled(run: Run, client: Client) -> None:
    client.namespaces.set("looked", max_attempts=1)
    task_id = client.create("looked")
    for _ in range(2):
        code, out, _ = run("consume", "looked", "--count", "1", "--no-ack", "-o", "json")
        assert code == 0 and json.loads(out)["id"] == task_id
        task = client.get("looked", task_id, linearizable=True)
        assert (task.state, task.attempts, task.last_error) == ("scheduled", 0, "")


def test_consume_no_ack_pauses_before_showing_the_same_task_again(
    cluster: TestCluster, client: Client
) -> None:
    client.create("looked-long")
    started_s = time.monotonic()
    polling = process(cluster, "consume", "looked-long", "--count", "3", "--no-ack", "-o", "json")
    out, _ = polling.communicate(timeout=HANG_TIMEOUT_S)
    assert len(out.splitlines()) == 3 and len({json.loads(line)["id"] for line in out.splitlines()}) == 1
    assert time.monotonic() - started_s > 1.9


def test_task_list_exits_quietly_when_stdout_is_closed(cluster: TestCluster, client: Client) -> None:
    for _ in range(200):
        client.create("head", payload=b"x" * 2000)
    consuming = process(cluster, "task", "list", "head", "-o", "json", "--all", "--payload")
    assert consuming.stdout is not None and consuming.stderr is not None
    consuming.stdout.readline()
    consuming.stdout.close()
    assert consuming.stderr.read() == "" and consuming.wait(HANG_TIMEOUT_S) == 1


def test_consume_exec_uses_no_more_attempts_when_stdout_is_closed(
    cluster: TestCluster, client: Client, tmp_path: Path
) -> None:
    for _ in range(3):
        client.create("unread", payload=b"x")
    closed = tmp_path / "closed"
    program = f"cat; until [ -e {closed} ]; do sleep 0.02; done"
    consuming = process(cluster, "consume", "unread", "--exec", program)
    assert consuming.stdout is not None and consuming.stderr is not None
    consuming.stdout.read(1)
    consuming.stdout.close()
    closed.touch()
    assert consuming.wait(HANG_TIMEOUT_S) == 1 and consuming.stderr.read() == ""
    assert sorted((task.state, task.attempts) for task in client.list("unread")) == [
        ("done", 1),
        ("scheduled", 0),
        ("scheduled", 0),
    ]


def test_produce_exits_quietly_when_stdout_is_closed(cluster: TestCluster) -> None:
    producing = process(cluster, "produce", "-", "-ns", "gone", "-o", "json", stdin=subprocess.PIPE)
    assert producing.stdin is not None and producing.stdout is not None and producing.stderr is not None
    producing.stdout.close()
    producing.stdin.write("{}\n")
    producing.stdin.flush()
    producing.stdin.close()
    assert producing.stderr.read() == "" and producing.wait(HANG_TIMEOUT_S) == 1


def test_produce_reports_created_tasks_when_interrupted(
    cluster: TestCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    producing = process(cluster, "produce", "-", "-ns", "half", "-o", "json", stdin=subprocess.PIPE)
    assert producing.stdin is not None and producing.stdout is not None and producing.stderr is not None
    producing.stdin.write("{}\n{}\n")
    producing.stdin.flush()
    reported = {json.loads(producing.stdout.readline())["id"] for _ in range(2)}
    assert reported == {task.id for task in client.list("half")}
    producing.send_signal(signal.SIGINT)
    assert producing.wait(HANG_TIMEOUT_S) == 130
    assert (
        producing.stderr.read()
        == "z4t: interrupted: 2 tasks created; batches in flight may also have been created\n"
    )


def test_bench_delivers_every_task_once(run: Run, client: Client) -> None:
    code, out, _ = run("bench", "--count", "500", "--delay", "300ms", "--rate", "2000", "-o", "json")
    result = json.loads(out)
    assert code == 0
    assert (result["delivered"], result["early"], result["missing"], result["redelivered"]) == (500, 0, 0, 0)
    assert result["delivery_latency_ms"]["p50"] >= 0
    assert "delivery latency" in run("bench", "--count", "50", "--delay", "50ms")[1]
    assert states(client, "z4t-bench") == []


def test_bench_rejects_a_namespace_that_contains_tasks(run: Run, client: Client) -> None:
    client.create("production")
    code, out, err = run("bench", "-ns", "production", "--count", "10")
    assert (code, out) == (1, "") and "'production' is not empty" in err
    assert states(client, "production") == ["scheduled"]


def test_info_lists_members_and_invalid_usage_exits_2(run: Run, cluster: TestCluster) -> None:
    displayed = json.loads(run("info")[1])
    assert [member["id"] for member in displayed["members"]] == ["peer1"] and displayed["leader_address"]
    assert run("health")[:2] == (0, "healthy\n")
    for wrong in (
        ["task"],
        ["task", "get"],
        ["task", "get", "only-a-namespace"],
        ["task", "create"],
        ["task", "create", "x", "--at", "soon"],
        ["task", "create", "x", "-m", "novalue"],
        ["task", "list", "x", "-s", "odd"],
        ["namespace", "purge", "x", "--yes", "-s", ""],
        ["namespace", "purge", "x", "--yes", "--to", ""],
        ["task", "wait", "x"],
        ["task", "cancel", "4003NPD1EW7TK0000000000000"],
        ["task", "cancel", "x", "y/4003NPD1EW7TK0000000000000"],
        ["consume"],
        ["consume", "x", "--ack", "--dead-on", "3"],
        ["consume", "x", "--ack", "--snooze-on", "3"],
        ["consume", "x", "--ack", "--no-ack"],
        ["consume", "x", "--ack", "--exec", "true"],
        ["consume", "x", "--exec", " "],
        ["-t", "nowhere", "namespace", "list"],
    ):
        code, out, err = run(*wrong)
        assert (code, out) == (2, ""), wrong
        assert "Traceback" not in err and err
        assert err.count("\n") == 1 or wrong == ["task"], err


def test_unreachable_cluster_prints_one_line_and_exits_4(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("TIMEOUT_S", "RESPONSE_TIMEOUT_S"):
        monkeypatch.setattr(f"z4sql.cli.base.connection.{name}", UNREACHED_TIMEOUT_S)
    for command in (["task", "list", "x"], ["consume", "x", "--ack"], ["namespace", "list"], ["info"]):
        code, out, err = run("-t", "127.0.0.1:1", *command)
        assert (
            (code, out) == (4, "")
            and err.startswith("z4t: cannot reach 127.0.0.1:1")
            and err.count("\n") == 1
        )


def test_wrong_port_and_malformed_endpoint_are_reported(run: Run, cluster: TestCluster) -> None:
    wait_for(lambda: is_serving_sql(cluster.sql_port), "the SQL port")
    for command in (["info"], ["check"], ["health"]):
        code, out, err = run("-t", f"127.0.0.1:{cluster.sql_port}", *command)
        assert (code, out) == (4, "") and "check the port" in err and err.count("\n") == 1
    for wrong in (
        "nowhere",
        ",",
        "localhost:0",
        "localhost:65536",
        ":6355",
        "http://localhost:6355",
        "::1:6355",
    ):
        code, out, err = run("-t", wrong, "info")
        assert (code, out) == (2, "") and err.startswith("z4t: -t: ") and "HOST:PORT" in err


def test_invalid_endpoint_in_the_environment_names_its_variable(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("Z4_ENDPOINT", "http://localhost:6355")
    code, _, err = run("info")
    assert code == 2 and err.startswith("z4t: Z4_ENDPOINT: ")


def test_truncated_id_is_told_the_length_of_an_id(run: Run) -> None:
    code, _, err = run("task", "get", "400SJA7P7JJRQ00000001S000")
    assert code == 2 and "26 characters" in err


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["task", "creat"], "z4t task: unknown command 'creat', did you mean 'create'; see z4t task --help"),
        (["consume", "--cuont", "3"], "unknown flag '--cuont', did you mean '--count'"),
        (["info", "extra"], "unexpected argument 'extra'"),
        (["task", "create", "x", "--at", "soon"], "z4t task create: --at: invalid time 'soon'"),
        (["task", "create", "x", "--in", "-5s"], "--in: invalid duration '-5s'"),
        (["task", "list", "x", "--limit"], "--limit: needs a value"),
        (["namespace", "pause", "x", "--for", "0s"], "--for: the pause must end in the future"),
        (["task", "create", "x", "--expire", "-1h"], "--expire: must be in the future"),
        (["task", "list", "x", "--limit", "9" * 20], "expected an integer from 1 to 1000000000000000"),
        (["dead", "redrive", "x", "--from", "-1d"], "require NAMESPACE --all"),
        (["dead", "redrive", "x", "id", "--dry-run"], "require NAMESPACE --all"),
        (["voters", "3", "--replace-after", "0s"], "--replace-after: must be at least 1s"),
        (["bench", "--payload-bytes", "-5"], "--payload-bytes: invalid number '-5'"),
    ],
)
def test_invalid_argument_prints_one_line_with_a_remedy(run: Run, words: list[str], message: str) -> None:
    code, out, err = run(*words)
    assert (code, out) == (2, "") and message in err and err.count("\n") == 1


def test_negative_relative_time_needs_no_equals_sign(run: Run, client: Client) -> None:
    client.create("minus")
    assert run("task", "list", "minus", "--from", "-1h")[1].count("\n") == 2


def test_output_is_utf_8_regardless_of_the_locale(cluster: TestCluster, client: Client) -> None:
    client.create("bücher")
    done = subprocess.run(
        [sys.executable, "-m", "z4sql.cli.z4t", "-t", cluster.address, "namespace", "list", "-o", "json"],
        env=os.environ | {"PYTHONUTF8": "0", "PYTHONIOENCODING": "ascii"},
        capture_output=True,
        timeout=HANG_TIMEOUT_S,
    )
    assert done.returncode == 0 and '"name":"bücher"'.encode() in done.stdout, done.stderr


def test_unknown_namespace_is_reported_as_not_found_instead_of_empty(run: Run, client: Client) -> None:
    for command in (
        ["task", "list", "mispelt"],
        ["task", "list", "mispelt", "-o", "json"],
        ["dead", "list", "mispelt"],
        ["dead", "redrive", "mispelt", "--all", "--yes"],
        ["namespace", "purge", "mispelt", "--yes"],
        ["namespace", "resume", "mispelt"],
        ["namespace", "pause", "mispelt"],
    ):
        code, out, err = run(*command)
        assert (code, out) == (3, "") and err.startswith("z4t: namespace not found: 'mispelt'"), command
    code, _, err = run("task", "list", "mispelt.*", "-m", "customer=1")
    assert code == 3 and "z4t: no namespace matches 'mispelt.*'" in err
    code, _, err = run("namespace", "pause", "mispelt", "--for", "1h", "--create")
    assert (code, err) == (0, "z4t: created namespace 'mispelt'\n")
    code, _, err = run("namespace", "set", "mispelt", "--max-attempts", "5")
    assert (code, err) == (0, "")


def test_cancel_reports_failed_ids_and_cancels_the_others(run: Run, client: Client) -> None:
    first, second = client.create("several"), client.create("several")
    client.cancel("several", second)
    code, out, err = run("task", "cancel", "several", "nonsense", second, first)
    assert (code, out) == (1, f"{first} canceled\n")
    assert [line.split(": ")[1] for line in err.splitlines()] == ["nonsense", second]


def test_task_list_shows_the_next_attempt_of_a_rescheduled_task(run: Run, client: Client) -> None:
    task_id = client.create("moved", delay=timedelta(hours=2))
    assert "in 2 h  " in run("task", "list", "moved")[1]
    client.run_now("moved", task_id)
    assert "next attempt " in run("task", "list", "moved")[1]


def test_help_imports_no_slow_libraries() -> None:
    code = (
        "import sys; from z4sql.cli.z4t import make_parser; make_parser().format_help();"
        "slow = 'grpc', 'google.protobuf', 'asyncio', 'z4sql.client.connections.connection';"
        "print([m for m in slow if m in sys.modules])"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=HANG_TIMEOUT_S
    )
    assert done.stdout == "[]\n", done.stderr


@pytest.mark.parametrize(("name", "flags"), [("later", ("--ack",)), ("later_programs", ("--exec", "true"))])
def test_consume_reports_a_new_namespace_and_waits(
    cluster: TestCluster, client: Client, name: str, flags: tuple[str, ...]
) -> None:
    consuming = process(cluster, "consume", name, "--count", "1", *flags)
    assert consuming.stderr is not None
    assert (
        consuming.stderr.readline()
        == f"z4t: namespace {name!r} does not exist yet; waiting for its first task\n"
    )
    client.create(name)
    assert consuming.communicate(timeout=HANG_TIMEOUT_S)[1] == "" and consuming.returncode == 0


def test_a_second_signal_does_not_wait_for_a_program(cluster: TestCluster, client: Client) -> None:
    client.create("hurry")
    consuming = process(cluster, "consume", "hurry", "--exec", f"echo begun; sleep {2 * HANG_TIMEOUT_S}")
    assert consuming.stdout is not None and consuming.stdout.readline() == "begun\n"
    consuming.send_signal(signal.SIGINT)
    time.sleep(0.5)
    assert consuming.poll() is None
    # The kernel would merge a second SIGINT with the first if that one were still pending.
    consuming.send_signal(signal.SIGTERM)
    consuming.communicate(timeout=HANG_TIMEOUT_S)
    assert consuming.returncode == 130
    assert [task.state for task in client.list("hurry")] == ["scheduled"]


def test_program_that_ignores_sigterm_is_killed_before_its_task_is_returned(
    cluster: TestCluster, client: Client
) -> None:
    task_id = client.create("stubborn")
    program = "trap '' TERM; echo $$; exec sleep 600"
    consuming = process(cluster, "consume", "stubborn", "--exec", program, "--grace", "1ms")
    assert consuming.stdout is not None
    pid = consuming.stdout.readline().strip()
    consuming.terminate()
    wait_for(lambda: client.get("stubborn", task_id).state == "scheduled", "the returned task")
    assert not Path("/proc", pid).exists()
    consuming.communicate(timeout=HANG_TIMEOUT_S)
    assert (consuming.returncode, client.get("stubborn", task_id).attempts) == (0, 0)


def test_consume_without_a_mode_takes_no_task(run: Run, client: Client) -> None:
    client.create("untouched")
    code, out, err = run("consume", "untouched", "--count", "1")
    assert (code, out) == (2, "") and "z4t task list untouched" in err
    assert states(client, "untouched") == ["scheduled"]


def test_an_interrupted_consumer_exits_130(cluster: TestCluster, client: Client) -> None:
    client.create("interrupted")
    consuming = process(cluster, "consume", "interrupted", "--ack")
    assert consuming.stdout is not None and consuming.stdout.readline() == "{\n"
    consuming.send_signal(signal.SIGINT)
    consuming.communicate(timeout=HANG_TIMEOUT_S)
    assert consuming.returncode == 130
    assert states(client, "interrupted") == ["done"]


@pytest.mark.parametrize(
    ("command", "state"),
    [
        ("cancel", ["canceled"]),
        ("delete", []),
        ("run-now", ["scheduled"]),
        ("reschedule --at +1h", ["scheduled"]),
    ],
)
def test_change_accepts_tasks_of_several_namespaces_or_none(
    run: Run, client: Client, command: str, state: list[str]
) -> None:
    words = command.split()
    names = [f"{words[0]}.{suffix}" for suffix in ("a", "b/c")]
    references = [f"{name}/{client.create(name, delay=timedelta(days=9))}" for name in names]
    before = list(client.list(names[0]))
    for nothing in ([], [names[0]], ["-ns", names[0]]):
        assert run("task", *words, *nothing)[:2] == (0, "")
    assert list(client.list(names[0])) == before
    code, out, _ = run("task", *words, *references)
    assert (code, out.count("\n")) == (0, 2)
    assert [states(client, name) for name in names] == [state, state]


def test_redrive_without_tasks_suggests_all(run: Run) -> None:
    code, _, err = run("dead", "redrive", "x")
    assert code == 0 and "--all" in err
