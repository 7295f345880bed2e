"""Checks on two peers with users who is recorded as the author of a change, and how outages are explained."""

import json
from contextlib import closing
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.server.diagnostics.explanations import explain
from tests.sql_queries import query_replica, wait_for_first_replica
from tests.system.support.releases import run_source, write_patch
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.users import format_password_hashes, new_token, password_hashes, token_hash
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports, is_serving_sql
from z4sql.client import Client
from z4sql.proto.rpcs import Rpc

pytestmark = [
    pytest.mark.system,
    pytest.mark.expensive,
    pytest.mark.failover,
    pytest.mark.real_timers("election", "overdue", "outage"),
]

ROLES = {"root": 'roles = ["admin"]', "ada": 'roles = ["operate"]\nnamespaces = ["a.*"]'}
TOKENS = {name: new_token() for name in ROLES}
FORGED = {"z4-forwarded-user": "root", "z4-forwarded-address": "10.0.0.1:1"}
CHANGE = "/z4.Collection/ChangeTask"


@pytest.fixture(scope="module")
def peers(tmp_path_factory):
    """Provide a peer with SQL and one without. Either may be the leader."""
    directory = tmp_path_factory.mktemp("authors")
    hashed = format_password_hashes(password_hashes("pw"))
    users = [
        f'[users.{name}]\n{roles}\ntokens = ["{token_hash(TOKENS[name]).hex()}"]\npasswords = ["{hashed}"]\n'
        for name, roles in ROLES.items()
    ]
    (directory / "access.toml").write_text(f'peer_token = "{new_token()}"\n' + "".join(users))

    with LocalCluster(directory, free_ports(2)) as cluster:
        first, second = cluster.peers
        for peer in cluster.peers:
            peer.environment["Z4_ACCESS_FILE"] = str(directory / "access.toml")
        second.environment["Z4_SQL_ENABLED"] = "false"
        cluster.start_joining()
        wait_for_first_replica(first)
        sql = "SELECT COUNT(*) FROM members WHERE role = 'follower'"
        wait_for(lambda: select(cluster.peers, sql) == [(1,)], "voters")
        yield cluster.peers


@pytest.fixture(scope="module")
def root(peers):
    with Client(peers[0].service_address, token=TOKENS["root"], rpc_timeout=HANG_TIMEOUT_S) as client:
        yield client


def select(peers, sql, user="ada"):
    return query_replica(peers[0].ports.sql, sql, user=user, password="pw")


def explain_to_ada(peers, namespace, task_id):
    return explain(peers[0].ports.sql, namespace, task_id, "ada", "pw")


def post(peer: PeerProcess, path: str, body: object, headers: dict[str, str | bytes]) -> int:
    headers = {"content-type": "application/json", "authorization": f"Bearer {TOKENS['ada']}", **headers}
    with closing(HTTPConnection("127.0.0.1", peer.ports.service, 60, ("127.0.0.9", 0))) as connection:
        connection.request("POST", path, json.dumps(body), headers)
        return connection.getresponse().status


def test_author_of_a_change_is_authenticated_through_each_peer(peers, root):
    ids = [root.create("a.mail") for _ in peers]
    for peer, task_id in zip(peers, ids, strict=True):
        body = {"namespace": "a.mail", "task_id": task_id, "cancel": {}}
        assert post(peer, CHANGE, body, {**FORGED, "z4-forwarded": "1"}) == 403
        assert post(peer, CHANGE, body, {"z4-reason": "x" * 501}) == 400
        assert post(peer, CHANGE, body, {"z4-reason": "x", "z4-reason-kind": "replaced"}) == 400
        assert post(peer, CHANGE, body, {**FORGED, "z4-reason": "für%20Zoë%00!".encode()}) == 200

    sql = "SELECT user, LEFT(address, 9), reason, task_id FROM changes WHERE kind = 'canceled'"
    expected = [("ada", "127.0.0.9", "für Zoë !", task_id) for task_id in ids]
    wait_for(lambda: select(peers, sql) == expected, "the rows in the SQL replica")
    sql = f"SELECT user, reason FROM task_events WHERE namespace = 'a.mail' AND task_id = '{ids[1]}'"
    assert select(peers, sql) == [(None, None), ("ada", "für Zoë !")]
    assert "by ada from 127.0.0.9" in explain_to_ada(peers, "a.mail", ids[1])


def test_creator_is_authenticated_through_each_peer(peers):
    headers = FORGED | {"z4-producer": "lap%00top/send.py/v%2F1"}
    task = {"namespace": "a.new", "tts_seconds": 9999}
    for peer in peers:
        assert post(peer, Rpc.CREATE_TASK, task, headers) == 200
        assert post(peer, Rpc.CREATE_TASKS, {"tasks": [task] * 2}, headers) == 200
        assert post(peer, Rpc.CREATE_TASKS, {"tasks": [task], "creators": ["\0root"]}, headers) == 400

    sql = "SELECT created_by, producer_host, producer_release FROM due_next WHERE namespace = 'a.new'"
    wait_for(lambda: select(peers, sql) == [("ada", "lap top", "v/1")] * 6, "the creators")
    wait_for(lambda: select(peers, "SELECT 1 FROM alerts WHERE namespace = 'a.new'"), "the rejections")


def test_diagnosis_reveals_nothing_about_other_namespaces(peers, root):
    root.namespaces.pause("b.secret")
    overdue = datetime.now(UTC) - timedelta(hours=1)
    secret = root.create("b.secret", deliver_at=overdue)
    root.create("a.late", deliver_at=overdue)

    sql = "SELECT DISTINCT namespace FROM alerts WHERE namespace IN ('a.late', 'b.secret') ORDER BY 1"
    wait_for(lambda: select(peers, sql, "root") == [("a.late",), ("b.secret",)], "both alerts")
    wait_for(lambda: select(peers, sql), "the alert of the user")
    assert select(peers, sql) == [("a.late",)]

    sql = "SELECT user FROM changes WHERE namespace LIKE 'b%'"
    assert (select(peers, sql), select(peers, sql, "root")) == ([], [("root",)])
    assert not explain_to_ada(peers, "b.secret", secret)


def test_outage_is_explained_while_it_lasts_and_afterward(peers, root):
    task_id = root.create("a.stranded", deliver_at=datetime.now(UTC) - timedelta(hours=1))
    wait_for(lambda: select(peers, "SELECT 1 FROM all_tasks WHERE namespace = 'a.stranded'"), "the task")

    peers[1].kill()
    wait_for(lambda: "has no leader" in str(select(peers, "SELECT message FROM alerts")), "no leader")
    leaderless_at = datetime.now(UTC)
    assert explain_to_ada(peers, "a.stranded", task_id).startswith("This peer cannot reach a leader")

    wait_for(lambda: datetime.now(UTC) - leaderless_at > timedelta(seconds=4), "a long enough outage")
    peers[1].start()
    wait_for(lambda: "had no leader for" in explain_to_ada(peers, "a.stranded", task_id), "the outage")


_LATE_ROLE_CHANGE = """
if "z4sql.sql" not in sys.orig_argv:
    import asyncio

    from z4sql.server.rpc.forwarding import Leadership

    notify = Leadership._on_role_change
    Leadership._on_role_change = lambda *args: asyncio.get_running_loop().call_later(1, notify, *args)
"""
"""A patch that prolongs the moment in which Raft has elected a peer, but the peer has not been notified."""


@pytest.mark.parametrize("is_notified_late", [False, True])
def test_outage_after_a_crash_starts_at_the_last_write(tmp_path: Path, is_notified_late: bool) -> None:
    with LocalCluster(tmp_path, free_ports(1)) as peers:
        (peer,) = peers.peers
        if is_notified_late:
            run_source(peer, write_patch(tmp_path / "patch", _LATE_ROLE_CHANGE))
        peers.start_joining()
        with Client(peer.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            before = datetime.now(UTC)
            client.create("mail")
        peer.kill()
        killed_at = datetime.now(UTC)
        wait_for(lambda: datetime.now(UTC) - killed_at > timedelta(seconds=4), "a long enough outage")
        peer.start()
        wait_for(lambda: is_serving_sql(peer.ports.sql), "the SQL port")
        sql = "SELECT detail->>'$.since' FROM changes WHERE kind = 'outage'"
        wait_for(lambda: query_replica(peer.ports.sql, sql), "the outage")
        ((since,),) = query_replica(peer.ports.sql, sql)
        assert before - timedelta(seconds=1) <= datetime.fromisoformat(since) <= killed_at
