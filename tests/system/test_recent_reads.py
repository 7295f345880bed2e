"""Reads through every interface from a peer that is cut off, which must not present old data as current."""

import json
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import grpc
import pymysql
import pytest

from tests.cli.runner import run_cli
from tests.sql_queries import connect, query, query_replica, wait_for_first_replica
from tests.system.support.peers import FaultyCluster, FaultyPeer, read_leader_name
from tests.waiting import EXPIRING_TIMEOUT_S, HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import is_serving_sql
from z4sql.client import Client, InvalidArgument, Unavailable, WaitTimeout
from z4sql.client.transports.grpc import decode_failure
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.message_types import get_request_type
from z4sql.proto.rpcs import Rpc
from z4sql.server.backup.record import RECORD_KEY

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover]

MAX_LAG_MS = 10_000
CATCH_UP_TIMEOUT_S = 2
"""The timeout of the calls that are expected to fail, which wait for that long."""
COUNT = "SELECT COUNT(*) FROM all_tasks WHERE namespace = 'mail'"
RECENT = "SET z4_consistency = 'recent'"
CHOICES_OF_RECENT = [
    RECENT,
    # Connector/J sends this for `sessionVariables=z4_consistency='recent'`.
    "SET z4_consistency='recent'",
    # Grafana's driver sends this for the session timezone `+00:00', z4_consistency='recent`.
    "SET time_zone = '+00:00', z4_consistency='recent'",
]
READ_RPCS = [rpc for rpc in Rpc if "linearizable" in get_request_type(rpc).DESCRIPTOR.fields_by_name]


@dataclass
class Outage:
    """A cluster with five tasks, whose peer `stale` has been cut off since it received the first two."""

    cluster: FaultyCluster
    stale: FaultyPeer
    task_id: str

    def z4t(self, *words):
        return run_cli("z4t", "-t", self.stale.service_address, *words)


def start_cluster(cluster):
    for peer in cluster.members:
        # A `FaultyCluster` has a longer election timeout, which would extend the limit of the lag.
        peer.environment |= {"Z4_FAULT_INJECTION": "true", "Z4_ELECTION_TIMEOUT": "2s"}
    cluster.form()


def set_faults(peer, **fields):
    with grpc.insecure_channel(peer.service_address) as channel:
        request = pb.SetFaultsRequest(**fields).SerializeToString()
        channel.unary_unary(Rpc.SET_FAULTS)(request, timeout=HANG_TIMEOUT_S)


def request_json(peer, path, body=None):
    """Return the status, the headers and the body of the response to a JSON request."""
    headers = {"content-type": "application/json", "connect-timeout-ms": str(CATCH_UP_TIMEOUT_S * 1000)}
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://{peer.service_address}{path}", data, headers)
    try:
        response = urllib.request.urlopen(request, timeout=HANG_TIMEOUT_S)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.headers, json.load(response)


def query_by_default(peer, sql, timeout_s=HANG_TIMEOUT_S, first_statement="DO 0"):
    with connect(peer.ports.sql) as connection, connection.cursor() as cursor:
        cursor.execute(first_statement)
        cursor.execute("SET max_execution_time = %s", (timeout_s * 1000,))
        cursor.execute(sql)
        return list(cursor.fetchall())


def wait_until_stale(peer):
    def is_stale():
        _, headers, _ = request_json(peer, Rpc.LIST_NAMESPACES, {"allowStale": True})
        return int(headers["z4-lag-ms"]) > MAX_LAG_MS

    wait_for(is_stale, "the lag to exceed its limit")


@pytest.fixture(scope="module")
def outage(tmp_path_factory):
    with FaultyCluster(tmp_path_factory.mktemp("outage"), sql=True) as cluster:
        stale = cluster.members[-1]
        for peer in cluster.others(stale):
            peer.environment["Z4_SQL_ENABLED"] = "false"
        start_cluster(cluster)
        wait_for_first_replica(stale)

        addresses = [peer.service_address for peer in cluster.others(stale)]
        with Client(addresses, rpc_timeout=HANG_TIMEOUT_S) as client:
            task_id = client.create("mail", metadata={"user": "ada"})
            client.create("mail")
            client.schedules.set("reports", cron="0 0 1 1 *")
            assert query(stale.ports.sql, COUNT) == [(2,)]

            set_faults(stale, member_id=stale.name, drop=True)
            for _ in range(3):
                client.create("mail")

        wait_until_stale(stale)
        yield Outage(cluster, stale, task_id)


@pytest.mark.parametrize("rpc", READ_RPCS, ids=lambda rpc: rpc.name)
def test_read_rpc_fails_unless_it_allows_stale_data(outage, rpc):
    fields = {"namespace": "reports" if rpc is Rpc.GET_SCHEDULE else "mail", "task_id": outage.task_id}
    kind = get_request_type(rpc)
    fields = {name: value for name, value in fields.items() if name in kind.DESCRIPTOR.fields_by_name}

    with grpc.insecure_channel(outage.stale.service_address) as channel:
        call = channel.unary_unary(rpc)
        with pytest.raises(grpc.RpcError) as raised:
            call(kind(**fields).SerializeToString(), timeout=CATCH_UP_TIMEOUT_S)
    failure = decode_failure(raised.value)
    assert (raised.value.code(), failure.reason) == (grpc.StatusCode.UNAVAILABLE, "NO_LEADER")
    assert " behind" in failure.message and "allow_stale" in failure.message

    status, headers, _ = request_json(outage.stale, rpc, fields | {"allowStale": True})
    assert status == 200
    assert int(headers["z4-lag-ms"]) > MAX_LAG_MS


@pytest.mark.parametrize(
    "sql",
    [
        COUNT,
        "SELECT id FROM all_tasks WHERE namespace LIKE 'm%'",
        "SELECT id FROM search WHERE value = 'ada'",
        "SELECT name FROM namespaces",
        "SELECT * FROM backlog",
        "SELECT name FROM schedules",
    ],
)
def test_query_fails_unless_its_consistency_is_local(outage, sql):
    # The later attempts find the statement in the cache.
    for first_statement in ("DO 0", "DO 0", RECENT):
        with pytest.raises(pymysql.OperationalError) as raised:
            query_by_default(outage.stale, sql, EXPIRING_TIMEOUT_S, first_statement)
        code, message = raised.value.args
        assert code == 1205
        assert " behind" in message and "z4_consistency = 'local'" in message

        assert query_replica(outage.stale.ports.sql, sql)


def test_query_over_http_fails_unless_its_consistency_is_local(outage):
    status, _, error = request_json(outage.stale, "/v1/sql", {"query": COUNT, "timeout_ms": 1_000})
    assert (status, error["code"]) == (400, 1205)

    _, _, result = request_json(outage.stale, "/v1/sql", {"query": COUNT, "consistency": "local"})
    assert result["rows"] == [[2]]
    assert result["lag_ms"] > MAX_LAG_MS


def test_diagnosis_works_during_the_outage(outage):
    assert len(query_by_default(outage.stale, "SELECT id FROM members")) == 3
    assert query_by_default(outage.stale, "SELECT name FROM metrics")
    assert ("tasks",) in query_by_default(outage.stale, "SHOW TABLES")

    def has_checked_errors():
        messages = [message for (message,) in query_by_default(outage.stale, "SELECT message FROM alerts")]
        assert any(" behind" in message for message in messages)
        return not any("have not been checked" in message for message in messages)

    wait_for(has_checked_errors, "the queries behind the alerts")
    _, _, overview = request_json(outage.stale, "/v1/overview")
    assert overview["lag_ms"] > MAX_LAG_MS
    assert overview["chart_error"] == ""

    assert "mail" in outage.z4t("status").stdout


def test_client_moves_to_a_peer_that_is_current(outage):
    with Client(outage.stale.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
        assert len(list(client.list("mail"))) == 5


def test_linearizable_read_cannot_allow_stale_data(outage):
    with Client(outage.stale.service_address) as client, pytest.raises(InvalidArgument) as raised:
        client.get("mail", outage.task_id, linearizable=True, allow_stale=True)
    assert raised.value.field == "allow_stale"


def test_stale_backup_replaces_no_file_and_records_no_time(outage, tmp_path):
    file = tmp_path / "z4.backup"
    file.write_bytes(b"a newer backup")

    failed = outage.z4t("backup", file, "--record")
    assert failed.returncode != 0
    assert " behind" in failed.stderr and "--allow-stale" in failed.stderr
    assert outage.z4t("backup", file, "--record", "--allow-stale").returncode == 2
    assert file.read_bytes() == b"a newer backup"

    rescued = outage.z4t("backup", file, "--allow-stale")
    assert rescued.returncode == 0
    assert "may lack recent writes" in rescued.stderr
    assert run_cli("z4t", "backup", "verify", file).returncode == 0
    with Client(outage.stale.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
        assert client.keys.get(RECORD_KEY) is None


@pytest.fixture(scope="module")
def survivor(tmp_path_factory):
    """The only running peer of a cluster, which has restarted since the others stopped."""
    with FaultyCluster(tmp_path_factory.mktemp("survivor"), 2) as cluster:
        start_cluster(cluster)
        leader = cluster.leader()
        with Client(leader.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            task_id = client.create("mail")

        # An orderly stop saves the state, which the peer cannot rebuild from its log without a leader.
        cluster.others(leader)[0].kill()
        leader.stop()
        leader.start()
        outage = Outage(cluster, leader, task_id)
        wait_for(lambda: outage.z4t("namespace", "get", "mail", "--allow-stale").returncode == 0, "a restart")
        yield outage


@pytest.mark.parametrize(
    "command",
    ["task list mail", "task get mail ID", "dead groups mail", "namespace list", "limit list mail"],
)
def test_command_fails_unless_it_allows_stale_data(survivor, command):
    words = command.replace("ID", survivor.task_id).split()

    failed = survivor.z4t(*words, "--timeout", f"{CATCH_UP_TIMEOUT_S}s")
    assert failed.returncode != 0
    assert " behind" in failed.stderr and "--allow-stale" in failed.stderr

    assert survivor.z4t(*words, "--allow-stale").returncode == 0


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("task list mails", "namespace not found: 'mails'. Did you mean 'mail'?"),
        ("task list shop.*", "no namespace matches 'shop.*'"),
        ("namespace get mails", "Did you mean 'mail'?"),
        ("task get sms ID", "not found"),
        ("schedule get reports", "not found"),
    ],
)
def test_command_that_allows_stale_data_reports_what_that_data_lacks(survivor, command, error):
    failed = survivor.z4t(*command.replace("ID", survivor.task_id).split(), "--allow-stale")

    assert failed.returncode == 3, failed.stderr
    assert error in failed.stderr


def test_search_for_an_id_names_the_lag_and_the_command_that_works(survivor):
    failed = survivor.z4t("task", "get", survivor.task_id, "--timeout", f"{CATCH_UP_TIMEOUT_S}s")
    assert failed.returncode != 0
    assert " behind" in failed.stderr and "z4t task get NAMESPACE ID --allow-stale" in failed.stderr

    refused = survivor.z4t("task", "get", survivor.task_id, "--allow-stale")
    assert refused.returncode == 2
    assert "z4t task get NAMESPACE ID --allow-stale" in refused.stderr


def test_stale_export_replaces_no_file(survivor, tmp_path):
    file = tmp_path / "mail.jsonl"
    file.write_text("a newer export")

    failed = survivor.z4t("export", "mail", file)
    assert failed.returncode != 0
    assert " behind" in failed.stderr and "--allow-stale" in failed.stderr
    assert file.read_text() == "a newer export"

    assert survivor.z4t("export", "mail", file, "--allow-stale").returncode == 0
    assert json.loads(file.read_text())["id"] == survivor.task_id


def test_client_fails_unless_it_allows_stale_data(survivor):
    with Client(survivor.stale.service_address, rpc_timeout=CATCH_UP_TIMEOUT_S) as client:
        with pytest.raises(Unavailable) as raised:
            client.get("mail", survivor.task_id)
        assert raised.value.reason == "NO_LEADER"

        assert client.get("mail", survivor.task_id, allow_stale=True).state == "scheduled"
        with pytest.raises(WaitTimeout):
            client.wait("mail", survivor.task_id, timeout=3 * CATCH_UP_TIMEOUT_S)


def test_failover_fails_no_read_and_a_healed_peer_catches_up(tmp_path):
    with FaultyCluster(tmp_path) as cluster:
        start_cluster(cluster)
        old_leader = cluster.leader()
        follower, _ = cluster.others(old_leader)
        with Client(old_leader.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            client.create("mail")

        with grpc.insecure_channel(follower.service_address) as channel, ThreadPoolExecutor() as threads:
            request = pb.ListTasksRequest(namespace="mail").SerializeToString()

            def count_tasks():
                response = channel.unary_unary(Rpc.LIST_TASKS)(request, timeout=HANG_TIMEOUT_S)
                return len(pb.ListTasksResponse.FromString(response).tasks)

            def has_new_leader():
                count_tasks()
                return read_leader_name(follower) not in ("", old_leader.name)

            old_leader.kill()
            wait_for(has_new_leader, "a new leader")
            cluster.revive()

            # A read that arrives during an outage waits for its end, and then sees the writes that it missed.
            set_faults(follower, member_id=follower.name, drop=True)
            others = [peer.service_address for peer in cluster.others(follower)]
            with Client(others, rpc_timeout=HANG_TIMEOUT_S) as client:
                client.create("mail")
            wait_until_stale(follower)

            waiting = threads.submit(count_tasks)
            set_faults(follower)
            assert waiting.result() == 2


def test_query_outlasts_a_slow_link_and_a_failover_and_recent_needs_no_leader(tmp_path):
    with FaultyCluster(tmp_path, sql=True) as cluster:
        reader = cluster.members[-1]
        for peer in cluster.others(reader):
            peer.environment["Z4_SQL_ENABLED"] = "false"
        start_cluster(cluster)
        wait_for_first_replica(reader)
        leader = cluster.leader()
        if leader is reader:
            leader.kill()
            leader = cluster.leader(cluster.others(reader))
            cluster.revive()
            wait_for(lambda: is_serving_sql(reader.ports.sql), "the SQL port")

        with Client(leader.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            client.create("mail")
            assert query_by_default(reader, COUNT) == [(1,)]

            # The round trip is longer than the election timeout, after which an ordinary read fails.
            for delay_ms in (600, 1_200):
                set_faults(reader, member_id=reader.name, delay_ms=delay_ms)
                client.create("mail")
                count = len(list(client.list("mail", linearizable=True)))
                assert request_json(reader, "/v1/sql", {"query": COUNT})[2]["rows"] == [[count]]
            set_faults(reader)
            assert query_by_default(reader, COUNT) == [(3,)]

        leader.kill()
        assert query_by_default(reader, COUNT) == [(3,)]

        for peer in cluster.others(reader):
            if peer is not leader:
                peer.kill()
        for first_statement in CHOICES_OF_RECENT:
            assert query_by_default(reader, COUNT, first_statement=first_statement) == [(3,)]
        with pytest.raises(pymysql.OperationalError, match="read the old data"):
            query_by_default(reader, COUNT, EXPIRING_TIMEOUT_S)


def test_peer_that_is_added_again_serves_no_read_from_its_incomplete_replica(tmp_path):
    """The peer has confirmed its former replica only moments before it gets a new, empty one."""
    with FaultyCluster(tmp_path) as cluster:
        cluster.form()
        leader = cluster.leader()
        follower, _ = cluster.others(leader)
        with Client(leader.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            client.create("mail")

        with grpc.insecure_channel(follower.service_address) as channel, ThreadPoolExecutor() as threads:

            def list_tasks(**fields):
                request = pb.ListTasksRequest(namespace="mail", **fields).SerializeToString()
                try:
                    response = channel.unary_unary(Rpc.LIST_TASKS)(request, timeout=HANG_TIMEOUT_S)
                except grpc.RpcError:
                    return None
                return pb.ListTasksResponse.FromString(response)

            wait_for(lambda: list_tasks(linearizable=True), "the task to arrive")
            z4t = ("z4t", "-t", leader.service_address, "-id", follower.name)
            run_cli(*z4t, "remove-peer").check_returncode()
            wait_for(lambda: list_tasks() is None, "the removal")

            adding = threads.submit(run_cli, *z4t, "-p", follower.peer_address, "add-peer")
            first_response = wait_for(list_tasks, "a response from the new replica")
            adding.result().check_returncode()

    assert len(first_response.tasks) == 1
