"""Tests for ``--where``, which selects tasks with SQL."""

import json
import signal
from datetime import UTC, datetime, timedelta

import pytest

from tests.cli.runner import run_cli
from tests.server.web.http_requests import send_http
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.users import new_token, token_hash
from z4sql.app import App
from z4sql.app.check import check_app
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.cli.tasks import condition_changes, conditions
from z4sql.client import AccessDenied, Client, NewTask, bulk_changes

pytestmark = pytest.mark.system

USERS = {
    "root": (["admin"], "*"),
    "tenant": (["read", "operate"], "grants.own"),
    "reader": (["read"], "*"),
    "producer": (["produce"], "*"),
}
TOKENS = {name: new_token() for name in USERS}
LATER = datetime(2100, 1, 1, tzinfo=UTC)


def query(peer, sql):
    request = {"query": sql}
    headers = {"authorization": f"Bearer {TOKENS['root']}"}
    return send_http(peer.ports.service, "/v1/sql", request, headers).content.get("rows")


@pytest.fixture(scope="module")
def peer(tmp_path_factory):
    folder = tmp_path_factory.mktemp("conditions")
    sections = [
        f'[users.{name}]\nroles = {json.dumps(roles)}\nnamespaces = ["{pattern}"]\n'
        f'tokens = ["{token_hash(TOKENS[name]).hex()}"]'
        for name, (roles, pattern) in USERS.items()
    ]
    (folder / "access.toml").write_text("\n".join(['peer_token = "between"', *sections]))

    with LocalCluster(folder, free_ports(1)) as started:
        started.peers[0].environment["Z4_ACCESS_FILE"] = str(folder / "access.toml")
        started.form()
        wait_for(lambda: query(started.peers[0], "SELECT COUNT(*) FROM namespaces"), "SQL")
        yield started.peers[0]


@pytest.fixture
def client(peer, monkeypatch):
    monkeypatch.setenv("Z4_ENDPOINT", peer.service_address)
    monkeypatch.setenv("Z4_TOKEN", TOKENS["root"])
    with Client(rpc_timeout=HANG_TIMEOUT_S) as connected:
        yield connected


def run(command, pattern, condition, *flags):
    return run_cli("z4t", *command.split(), pattern, "--where", condition, *flags)


def create(client, namespace, count=1, **options):
    return client.create_many([NewTask(namespace, deliver_at=LATER, **options)] * count)


def list_states(client, namespace):
    return [task.state for task in client.list(namespace, linearizable=True)]


def test_change_is_previewed_confirmed_and_recorded_without_its_condition(client, peer):
    # The IDs of one namespace exceed the 1,024 bytes of a GROUP_CONCAT.
    create(client, "pay.renew", 60, payload=b'{"plan": "pro"}')
    (mail_id, canceled_id) = create(client, "pay.mail", 2, payload=b'{"plan": "pro"}')
    client.cancel("pay.mail", canceled_id)
    create(client, "pay.mail", payload=b'{"plan": "free"}')
    condition = "payload_json->>'$.plan' IN ('pro', 'ada@example.com', '?', '{x}'); "

    preview = run("task cancel", "pay.*", condition, "--dry-run")
    lines = [line.split() for line in preview.stdout.splitlines()]
    assert ["pay.renew", "scheduled", "60"] in lines and ["pay.mail", "canceled", "1", "skipped"] in lines
    assert any(line[:1] == [mail_id] and "2100-01-01" in line[2] and "plan='pro'" in line for line in lines)
    assert "61 tasks would be canceled" in preview.stdout
    assert run("task cancel", "pay.*", condition).returncode == 2
    assert list_states(client, "pay.renew") == ["scheduled"] * 60

    result = run("task cancel", "pay.*", condition, "--yes", "-o", "json")
    assert json.loads(result.stdout) == {"changed": 61, "dry_run": False, "skipped": {"state is canceled": 1}}
    assert mail_id in result.stderr
    assert list_states(client, "pay.mail") == ["canceled", "canceled", "scheduled"]
    assert query(peer, "SELECT tasks FROM changes WHERE namespace = 'pay.renew' AND kind = 'canceled'") == [
        [60]
    ]
    assert "ada@" not in json.dumps(query(peer, "SELECT * FROM changes")) + peer.log.read_text()


def test_invalid_or_escaping_condition_changes_nothing(client):
    create(client, "fence.a")
    create(client, "outside")
    row = "SELECT HEX(namespace), state, COUNT(*), JSON_ARRAYAGG(CONCAT(deliver_at, id)) FROM all_tasks"
    for condition in (
        *("1) OR (1", "1 /*!50000 ) OR (1 */", "1 -- \n) OR (1", "'\\'' ) OR ( 1", "1) OR 1 #", "1) OR 1 /*"),
        *("1; SELECT 1", "1 LIMIT 1", "1 GROUP BY id", "1 UNION SELECT 1", "SELECT 1", "id = ?", "'a"),
        f"0) GROUP BY 1, 2 UNION {row} WHERE (1",
        *("", " ;", "-- all", "no_such_column = 1"),
    ):
        result = run("task delete", "fence.*", condition, "--yes")
        assert (result.returncode, result.stdout) == (2, ""), (condition, result.stderr)

    for condition in ("id = 0", "id IN (SELECT id FROM all_tasks) AND CAST('x' AS SIGNED) = 0"):
        result = run("task delete", "fence.*", condition, "--yes")
        assert result.returncode == 1 and "Truncated incorrect" in result.stderr, condition
    for flags in (["-m", "a=b"], ["--name", "all"], ["--to", "now"]):
        assert run("task redrive", "fence.*", "TRUE", *flags).returncode == 2
    assert list_states(client, "fence.a") == list_states(client, "outside") == ["scheduled"]


def test_amount_in_a_json_string_is_never_selected_as_greater_than_a_number(client):
    for amount in (b'"3.50"', b'"900.00"', b"3", b"900"):
        create(client, "amounts", payload=b'{"amount": %s}' % amount)

    for comparison in (
        "{} > 400",
        "400 <= ({})",
        "{} NOT BETWEEN 0 AND 400",
        "{} <> 3",
        "{} NOT IN (3, 3.5)",
    ):
        result = run("task cancel", "amounts", comparison.format("payload_json->'$.amount'"), "--yes")
        assert result.returncode == 2 and "->>" in result.stderr, comparison
    for condition in ("payload_json > 400", "result_json > 400", "(payload_json->'$.amount' = 3) IS FALSE"):
        assert run("task cancel", "amounts", condition, "--yes").returncode == 2, condition
    assert list_states(client, "amounts") == ["scheduled"] * 4

    assert run("task cancel", "amounts", "payload_json->'$.amount' = 3", "--yes").returncode == 0
    assert run("task cancel", "amounts", "payload_json->>'$.amount' > 400", "--yes").returncode == 0
    assert list_states(client, "amounts") == ["scheduled", "canceled", "canceled", "canceled"]


def test_only_the_named_namespaces_are_selected(client):
    names = ["a_%\\'.x", "a_%\\'.x ", "A_%\\'.x", "ab%\\'.x", "a_b\\'.x", "a_%'.x"]
    ids = [create(client, name)[0] for name in names]
    condition = "FALSE OR namespace LIKE '%' -- comment"

    for pattern, count in ((names[0], 1), ("a_%\\'.*", 2)):
        listed = run("task list", pattern, condition, "-o", "json").stdout.splitlines()
        assert [json.loads(line)["id"] for line in listed] == ids[:count]
    assert run("task delete", "a_%\\'.*", condition, "--yes").stdout == "2 tasks were purged\n"
    assert [len(list_states(client, name)) for name in names] == [0, 0, 1, 1, 1, 1]
    assert run("task delete", "misspelled.*", "TRUE", "--yes").returncode == 3


def test_grants_and_roles_apply(client, monkeypatch):
    create(client, "grants.own")
    create(client, "grants.other")
    for user, role in (("reader", "operate"), ("producer", "read")):
        monkeypatch.setenv("Z4_TOKEN", TOKENS[user])
        result = run("task cancel", "grants.*", "TRUE", "--yes")
        assert result.returncode == 6 and role in result.stderr.partition("z4t: ")[2]

    monkeypatch.setenv("Z4_TOKEN", TOKENS["tenant"])
    assert run("task cancel", "grants.*", "TRUE", "--yes").stdout == "1 task was canceled\n"
    assert run("task cancel", "grants.other", "TRUE", "--yes").returncode == 6
    assert list_states(client, "grants.other") == ["scheduled"]

    # A check must not pass because it cannot see a part of the application.
    app = App("grants")
    app.task(name="own")(lambda: None)
    with app.client, pytest.raises(AccessDenied):
        check_app(app)


def test_error_names_disabled_sql(cluster):
    cluster.client.create("plain")
    result = run("task cancel", "plain", "TRUE", "--yes", "-t", cluster.address)
    assert result.returncode == 4 and "Z4_SQL_ENABLED" in result.stderr


def test_truncated_selection_is_refused(client, monkeypatch):
    create(client, "many.a")
    create(client, "many.b")
    monkeypatch.setattr(conditions, "_MAX_ROWS", 1)
    result = run("task delete", "many.*", "TRUE", "--yes")
    assert result.returncode == 1 and "too many" in result.stderr
    assert list_states(client, "many.a") == ["scheduled"]


def test_task_that_changes_its_state_during_the_prompt_is_skipped(client, monkeypatch):
    canceled_id, _ = create(client, "prompt", 2)

    def change_tasks(*_, **__):
        client.cancel("prompt", canceled_id)
        create(client, "prompt")

    monkeypatch.setattr(condition_changes, "confirm", change_tasks)
    result = run("task delete", "prompt", "TRUE")
    assert result.stdout == "1 task was purged\n1 skipped: changed state or deleted since the query\n"
    assert list_states(client, "prompt") == ["canceled", "scheduled"]


def test_interrupted_change_reports_its_exact_count(client, monkeypatch):
    create(client, "stop", 5)
    send = bulk_changes.BulkChanger._send

    async def send_and_interrupt(changer, request):
        await send(changer, request)
        signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr(bulk_changes, "MAX_CHANGED_IDS", 2)
    monkeypatch.setattr(bulk_changes.BulkChanger, "_send", send_and_interrupt)
    result = run("task cancel", "stop", "TRUE", "--yes")
    assert result.returncode == 130
    assert result.stdout == "2 tasks were canceled\n3 skipped: not confirmed before the command stopped\n"
    assert list_states(client, "stop").count("canceled") == 2


def test_failing_tasks_are_run_now_and_only_dead_ones_are_redriven_by_default(client):
    client.namespaces.set("retry", max_attempts=2)
    failing_id, dead_id = client.create_many([NewTask("retry")] * 2)
    with client.consume("retry", limit=3) as deliveries:
        for delivery in deliveries:
            delivery.nack("KeyError", delay=3_600 if delivery.task.id == failing_id else 0)
    for _ in range(2):
        client.cancel("retry", *create(client, "retry", unique_key="visit"))
    create(client, "retry")

    fingerprint = client.get("retry", failing_id, linearizable=True).error_fingerprint
    result = run("task run-now", "retry", f"error_fingerprint = '{fingerprint}'", "--yes")
    assert result.stdout == "1 task was made due\n1 skipped: state is dead\n"
    assert client.get("retry", failing_id).next_attempt_at <= datetime.now(UTC) + timedelta(minutes=1)
    assert dead_id in run("dead list", "retry", "finished_at > NOW() - INTERVAL 1 DAY").stdout

    result = run("task redrive", "retry", "TRUE", "--yes")
    assert "1 task was redriven\n2 skipped: state is canceled, which requires --state" in result.stdout
    result = run("task redrive", "retry", "TRUE", "--yes", "--state", "canceled")
    assert result.stdout.startswith("1 task was redriven\n1 skipped: unique key held")


def test_list_keeps_the_order_of_delivery(client):
    ids = create(client, "order", 30, metadata={"kind": "wanted"})
    create(client, "order")
    client.reschedule("order", ids[0], LATER + timedelta(days=1))

    result = run("task list", "order", "metadata->>'$.kind' = 'wanted'", "-o", "json", "--allow-stale")
    assert [json.loads(line)["id"] for line in result.stdout.splitlines()] == ids[1:] + ids[:1]


@pytest.mark.parametrize(
    "line", ["task redrive a --all --state scheduled,done", "task list a --from 2027-01-01 --to 2027-01-01"]
)
def test_filter_that_cannot_match_is_rejected(line):
    assert run_cli("z4t", *line.split()).returncode == 2


def test_group_flag_says_that_it_means_fingerprint(client):
    create(client, "alias")
    result = run_cli("z4t", "task", "list", "alias", "--group", "0123456789abcdef")
    assert result.returncode == 0 and "--group means --fingerprint" in result.stderr


def test_errors_speak_of_the_condition_and_not_of_its_query(client):
    create(client, "advice")
    assert "without WHERE, LIMIT" in run("task list", "advice", "TRUE LIMIT 1").stderr
    assert "= 'a''. It must" in run("task list", "advice", "id == 'a'").stderr
    assert "LIMIT 0" not in run("task list", "advice", "id =").stderr

    result = run("task list", "advice", "JSON_EXTRACT(metadata, '$.user') = 7")
    assert result.stderr.endswith("Suggested condition: metadata->>'$.user' = 7\n")
