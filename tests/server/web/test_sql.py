"""Tests for ``POST /v1/sql``, which returns JSON under the permissions and limits of the MySQL port."""

import json
import re
import select
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from tests.server.web.http_requests import send_http
from tests.system.support.peers import children_of, info_of
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.users import new_token, token_hash
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client, NewTask, Outcome

pytestmark = pytest.mark.system

READER, PARTIAL, PRODUCER, CONSUMER = (new_token() for _ in range(4))
TODAY = "deliver_at BETWEEN NOW() - INTERVAL 1 DAY AND NOW() + INTERVAL 1 DAY"


def as_user(token: str) -> dict[str, str]:
    return {"authorization": f"Bearer {token}"}


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """Start a peer with several users and tasks in two namespaces, and yield its service port."""
    folder: Path = tmp_path_factory.mktemp("sql-http")
    access = folder / "access.toml"
    users = {
        "reader": ('["read"]', '["*"]', READER),
        "partial": ('["read"]', '["mail_*"]', PARTIAL),
        "producer": ('["produce"]', '["*"]', PRODUCER),
        "consumer": ('["consume", "produce"]', '["*"]', CONSUMER),
    }
    access.write_text(
        'peer_token = "between"\n'
        + "".join(
            f'[users.{name}]\nroles = {roles}\nnamespaces = {names}\ntokens = ["{token_hash(token).hex()}"]\n'
            for name, (roles, names, token) in users.items()
        )
    )
    with LocalCluster(folder, free_ports(1)) as cluster:
        peer = cluster.peers[0]
        peer.environment["Z4_ACCESS_FILE"] = str(access)
        cluster.form()
        port = peer.ports.service
        wait_for(lambda: send_http(port, "/v1/sql", {"query": "DO 1"}, as_user(READER)).status == 200, "SQL")
        for namespace in ("mail_a", "mail_a", "other"):
            task = {"namespace": namespace, "tts_seconds": 60, "payload_text": "é"}
            assert send_http(port, "/z4.Collection/CreateTask", task, as_user(PRODUCER)).status == 200
        yield port


def test_rows_columns_and_warnings_are_returned_as_json(port: int) -> None:
    response = send_http(
        port,
        "/v1/sql",
        {
            "query": "SELECT namespace, payload, 9007199254740993 AS big, 1.50 AS part, NULL AS none, "
            "COUNT(*) AS n, CAST('2026-01-02 03:04:05' AS DATETIME) AS at, CAST('x' AS SIGNED) AS warned "
            f"FROM tasks WHERE namespace = ? AND {TODAY} GROUP BY namespace, payload",
            "params": ["mail_a"],
        },
        as_user(READER),
    )
    content = response.content
    assert response.status == 200, content
    assert content["rows"] == [["mail_a", "w6k=", "9007199254740993", 1.5, None, 2, "2026-01-02 03:04:05", 0]]
    assert content["columns"][0] == {"name": "namespace", "type": "string"}  # type: ignore[index]
    assert content["warnings"][0]["code"] == 1292  # type: ignore[index]
    assert content["truncated"] is False


def test_result_is_truncated_at_max_rows(port: int) -> None:
    query = {"query": f"SELECT id FROM tasks WHERE namespace = 'mail_a' AND {TODAY}", "max_rows": 1}
    content = send_http(port, "/v1/sql", query, as_user(READER)).content
    assert (len(content["rows"]), content["truncated"]) == (1, True)  # type: ignore[arg-type]


def test_result_is_cached_per_user_within_max_age(port: int) -> None:
    query = {"query": "SELECT UUID(), USER()", "max_age_ms": 60_000}
    first, again, other = (
        send_http(port, "/v1/sql", query, as_user(user)) for user in (READER, READER, PARTIAL)
    )
    assert first.status == 200, first.text
    assert first.text == again.text != other.text
    repeated = {**query, "max_age_ms": 0}
    assert send_http(port, "/v1/sql", repeated, as_user(READER)).content["rows"] != first.content["rows"]


def test_concurrent_identical_queries_run_once(port: int) -> None:
    """Identical queries that arrive concurrently are executed only once.

    The test sends more of them than the server is allowed to run concurrently.
    """
    query = {"query": "SELECT UUID(), SLEEP(1)", "max_age_ms": 30_000}
    with ThreadPoolExecutor(100) as many:
        responses = list(many.map(lambda _: send_http(port, "/v1/sql", query, as_user(READER)), range(100)))
    assert {response.status for response in responses} == {200}
    assert len({response.text for response in responses}) == 1


def test_unbounded_query_error_includes_runnable_correction(port: int) -> None:
    rejected = send_http(
        port, "/v1/sql", {"query": "SELECT * FROM tasks WHERE namespace = 'x';"}, as_user(READER)
    )
    assert (rejected.status, rejected.content["code"]) == (400, 1104)
    corrected = send_http(port, "/v1/sql", {"query": rejected.content["corrected"]}, as_user(READER))
    assert corrected.status == 200, corrected.text


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({}, "query"),
        ({"query": "SELECT 1", "max_rows": 0}, "max_rows"),
        ({"query": "SELECT 1", "timeout_ms": "5"}, "timeout_ms"),
        ({"query": "SELECT 1", "params": [1]}, "params"),
        ({"query": "SELECT 1", "consistency": "' OR 1"}, "consistency"),
        ({"query": "SELECT 1", "rows": 1}, "rows"),
    ],
)
def test_invalid_request_reports_its_field(port: int, body: dict[str, object], field: str) -> None:
    response = send_http(port, "/v1/sql", body, as_user(READER))
    assert response.status == 400
    assert str(response.content["message"]).startswith(f"{field}: ")


def test_query_is_interrupted_at_its_timeout(port: int) -> None:
    response = send_http(port, "/v1/sql", {"query": "SELECT SLEEP(20)", "timeout_ms": 100}, as_user(READER))
    assert response.content.get("code") == 3024 or response.content.get("rows") == [[1]], response.text


def test_query_appears_in_processlist_and_can_be_killed(port: int) -> None:
    def listed() -> list[Any]:
        running = {"query": "SELECT id, user, command FROM information_schema.processlist WHERE info = ?"}
        return send_http(port, "/v1/sql", running | {"params": [slow]}, as_user(READER)).content["rows"]  # type: ignore[return-value]

    slow = "SELECT SLEEP(20), 'listed'"
    with ThreadPoolExecutor(1) as pool:
        request = pool.submit(send_http, port, "/v1/sql", {"query": slow}, as_user(READER))
        wait_for(listed, "the query is listed")
        ((number, user, command),) = listed()
        assert (user, command) == ("reader", "Query")
        assert (
            send_http(port, "/v1/sql", {"query": f"KILL QUERY {number}"}, as_user(PARTIAL)).content["code"]
            == 1095
        )
        assert send_http(port, "/v1/sql", {"query": f"KILL QUERY {number}"}, as_user(READER)).status == 200
        response = request.result(HANG_TIMEOUT_S)
    assert (response.status, response.content["code"]) == (400, 1317)
    assert listed() == []


def test_user_cannot_take_all_query_slots(port: int) -> None:
    """One user can occupy at most 48 of the 64 slots for concurrent queries.

    When a client disconnects, the slots of its queries are freed.
    """
    headers = {"content-type": "application/json", **as_user(PARTIAL)}
    with ExitStack() as stack:
        connections = [stack.enter_context(closing(HTTPConnection("127.0.0.1", port))) for _ in range(64)]
        for connection in connections:
            connection.request("POST", "/v1/sql", '{"query": "SELECT SLEEP(3600)"}', headers)

        def find_responded() -> list[HTTPConnection]:
            return [item for item in connections if select.select([item.sock], [], [], 0)[0]]

        wait_for(lambda: len(find_responded()) >= 16, "16 rejected queries")
        assert {json.load(item.getresponse())["code"] for item in find_responded()} == {1040}
        assert send_http(port, "/v1/sql", {"query": "SELECT 1"}, as_user(READER)).content["rows"] == [[1]]
    wait_for(lambda: send_http(port, "/v1/sql", {"query": "DO 1"}, headers).status == 200, "a free slot")


def test_token_determines_permissions(port: int) -> None:
    count = {"query": f"SELECT COUNT(*) FROM tasks WHERE namespace IN ('mail_a', 'other') AND {TODAY}"}
    named = {"query": "SELECT name FROM namespaces ORDER BY name"}
    assert send_http(port, "/v1/sql", count).status == 401
    assert send_http(port, "/v1/sql", count, as_user(PRODUCER)).status == 403
    assert send_http(port, "/v1/sql", named, as_user(READER)).content["rows"] == [["mail_a"], ["other"]]
    assert send_http(port, "/v1/sql", named, as_user(PARTIAL)).content["rows"] == [["mail_a"]]
    session = send_http(port, "/v1/session", headers=as_user(PARTIAL)).content
    assert (session["user"], session["roles"], session["namespaces"]) == ("partial", ["read"], ["mail_*"])
    assert send_http(port, "/v1/session").status == 401
    assert send_http(port, "/v1/overview").status == 401
    assert send_http(port, "/v1/overview", headers=as_user(PRODUCER)).status == 403
    whole, part = (
        send_http(port, "/v1/overview", headers=as_user(user)).content for user in (READER, PARTIAL)
    )
    assert {item["name"] for item in whole["namespaces"]} == {"mail_a", "other"}  # type: ignore[attr-defined]
    assert [item["name"] for item in part["namespaces"]] == ["mail_a"] and "other" not in str(part)  # type: ignore[attr-defined]


def test_disconnected_clients_do_not_delay_login(port: int) -> None:
    request = b"GET /v1/session HTTP/1.1\r\nHost: localhost\r\nAuthorization: Basic eDp5\r\n\r\n"
    for _ in range(800):
        with socket.create_connection(("127.0.0.1", port)) as connection:
            connection.sendall(request)
    # Each wrong password costs a quarter of a second, so checking all 800 would exceed the request's timeout.
    assert send_http(port, "/v1/session", headers={"authorization": "Basic eDp5"}).status == 401


def test_export_requires_read_access_to_each_namespace_and_a_valid_selection(port: int) -> None:
    task = {"namespace": "other", "tts_seconds": 600}
    task_id = send_http(port, "/z4.Collection/CreateTask", task, as_user(PRODUCER)).content["task"]["id"]
    selection = {"mail_a": task_id, "other": task_id}

    # The task does not exist in the first namespace, so the file has one line.
    assert send_http(port, "/v1/export", selection, as_user(READER)).content["id"] == task_id
    assert send_http(port, "/v1/export", selection).status == 401
    for token in (PARTIAL, PRODUCER):
        assert send_http(port, "/v1/export", selection, as_user(token)).status == 403
    for invalid in (b"[]", {"other": [task_id]}, {"other": "x"}, {"": task_id}, {"other": "," * 100_000}):
        assert send_http(port, "/v1/export", invalid, as_user(READER)).status == 400


def test_explain_requires_read_access_to_namespace(port: int) -> None:
    task = {"namespace": "other", "tts_seconds": 600}
    created = send_http(port, "/z4.Collection/CreateTask", task, as_user(PRODUCER)).content["task"]
    path = f"/v1/explain?namespace=other&task_id={created['id']}"  # type: ignore[index]
    content = send_http(port, path, headers=as_user(READER)).content
    assert (
        content["lines"][0].startswith("The task is not due yet: it will be due at 20")
        and content["error"] == ""
    )  # type: ignore[index]
    assert "No worker of 'other' is connected" in content["lines"][1]  # type: ignore[index]
    assert send_http(port, path, headers=as_user(PARTIAL)).status == 403
    assert (
        send_http(port, path.replace("other", "mail_a"), headers=as_user(READER)).content["exists"] is False
    )


def test_concurrent_overview_requests_share_sql_queries(port: int) -> None:
    def statements() -> int:
        status = send_http(port, "/v1/sql", {"query": "SHOW GLOBAL STATUS LIKE 'Questions'"}, as_user(READER))
        return int(status.content["rows"][0][1])  # type: ignore[index]

    def fetch_overview(_: int = 0) -> dict[str, object]:
        return send_http(port, "/v1/overview", headers=as_user(READER)).content

    wait_for(lambda: fetch_overview()["is_complete"], "charts")
    before = statements()
    with ThreadPoolExecutor(10) as pool:
        assert all(content["namespaces"] for content in pool.map(fetch_overview, range(50)))
    assert statements() - before < 50, "the cache may expire at most once"


def test_overview_agrees_with_sql_and_prometheus(port: int) -> None:
    number, dead = 300, 12
    with Client(f"127.0.0.1:{port}", token=CONSUMER, rpc_timeout=HANG_TIMEOUT_S) as client:
        # One due time puts all tasks into the same slot of the charts.
        client.create_many([NewTask("mail_done", datetime.now(UTC))] * number)
        with client.consume("mail_done", limit=number) as deliveries:
            for at, delivery in enumerate(deliveries):
                assert (delivery.dead("no route") if at < dead else delivery.ack()) is Outcome.DONE

    def count_finished() -> object:
        query = f"SELECT COUNT(finished_at) FROM tasks WHERE namespace = 'mail_done' AND {TODAY}"
        return send_http(port, "/v1/sql", {"query": query}, as_user(READER)).content.get("rows")

    # The overview runs several queries, each of which could see another state of a lagging SQL replica.
    wait_for(lambda: count_finished() == [[number]], "the SQL replica to catch up")

    def fetch_overview() -> dict[str, Any] | None:
        content: dict[str, Any] = send_http(port, "/v1/overview", headers=as_user(READER)).content
        counts = (content["dead"], sum(item["tasks"] for item in content["errors"]))
        has_all = content["done_last_hour"] >= number - dead and min(counts) >= dead
        return content if has_all and content["alerts"] else None

    content = wait_for(fetch_overview, "the overview to count all finished tasks")
    assert [(item["example"], item["tasks"]) for item in content["errors"]] == [("no route", dead)]
    assert (content["dead"], content["done_last_hour"]) == (dead, number - dead)
    alert = f"has {dead} new dead tasks with the same error in the last hour"
    assert [item["text"] for item in content["alerts"] if item["kind"] != "rejected"] == [alert]
    query = f"SELECT first_lateness_ms FROM tasks WHERE namespace = 'mail_done' AND {TODAY} ORDER BY 1"
    rows = send_http(port, "/v1/sql", {"query": query}, as_user(READER)).content["rows"]
    exact_ms = rows[number * 99 // 100 - 1][0]  # type: ignore[index]
    (point,) = content["lateness"][-1:]
    assert exact_ms <= point["p99_ms"] <= 1.5 * (exact_ms + 1)
    buckets = re.findall(
        r'^z4_task_lateness_seconds_bucket\{le="([0-9.]+)"\} ([0-9.]+)$',
        send_http(port, "/metrics", headers=as_user(READER)).text,
        re.MULTILINE,
    )
    within_s = next(float(le) for le, count in buckets if float(count) >= 0.99 * number)
    below_s = max((float(le) for le, count in buckets if float(count) < 0.99 * number), default=0)
    assert below_s / 2 <= point["p99_ms"] / 1000 <= 2 * within_s + 0.01


def test_overview_reports_errors_when_many_namespaces_are_overdue(port: int) -> None:
    def is_reported() -> bool:
        content = send_http(port, "/v1/overview", headers=as_user(PARTIAL)).content
        return content["overdue"] >= 25 and "no such host" in {item["example"] for item in content["errors"]}

    an_hour_ago = datetime.now(UTC) - timedelta(hours=1)
    with Client(f"127.0.0.1:{port}", token=CONSUMER, rpc_timeout=HANG_TIMEOUT_S) as client:
        client.create_many([NewTask(f"mail_{n}", deliver_at=an_hour_ago) for n in range(25)])
        client.create("mail_lost")
        with client.consume("mail_lost", limit=1) as deliveries:
            assert next(iter(deliveries)).dead("no such host") is Outcome.DONE
    wait_for(is_reported, "the overview has the overdue tasks and the error")


def test_query_is_rejected_when_sql_is_disabled(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, free_ports(1), sql=False) as cluster:
        cluster.form()
        (peer,) = cluster.peers
        rejected = send_http(peer.ports.service, "/v1/sql", {"query": "SELECT 1"})
        assert rejected.status == 503 and "Z4_SQL_ENABLED" in rejected.text
        known = wait_for(
            lambda: (info := info_of(peer)) and info.members[0].service_address and info, "its addresses"
        )
        assert known.members[0].sql_address == ""
        assert not children_of(peer.pid or 0)
