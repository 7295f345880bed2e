"""Tests a cluster of real processes end to end: formation, writes, failover and rejoining."""

import json
import subprocess
import sys
import urllib.error
import urllib.request
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pymysql
import pytest

from tests.cli.runner import run_cli
from tests.clusters import three_sql_peers  # noqa: F401
from tests.metrics import sample_metrics
from tests.system.support.peers import info_of
from tests.waiting import EXPIRING_TIMEOUT_S, HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import Client, OutcomeUnknown, Unavailable
from z4sql.proto import z4_pb2 as pb
from z4sql.server.backup.format import read_backup
from z4sql.versions import NEWEST, RELEASE

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_timers("election")]

COUNT = "SELECT COUNT(*) FROM tasks WHERE namespace = %s AND deliver_at >= '1970-01-01'"


def info(peer: PeerProcess) -> dict[str, object]:
    done = run_cli("z4t", "-t", peer.service_address, "info")
    assert done.returncode == 0, done.stderr
    response: dict[str, object] = json.loads(done.stdout)
    return response


def leader_of(cluster: LocalCluster, among: list[PeerProcess]) -> PeerProcess:
    """Wait until all peers in `among` agree that one of them is the leader, and return it."""

    def find_agreed() -> PeerProcess | None:
        named = {str(info(peer).get("leader_address")) for peer in among}
        return next((peer for peer in among if named == {peer.peer_address}), None)

    return wait_for(find_agreed, f"a leader among {[peer.name for peer in among]}")


def count(peer: PeerProcess, namespace: str) -> int:
    connection = pymysql.connect(host="127.0.0.1", port=peer.ports.sql, user="root", database="z4")
    with connection, connection.cursor() as cursor:
        cursor.execute(COUNT, (namespace,))
        row = cursor.fetchone()
        assert row is not None
        return int(row[0])


def members(peer: PeerProcess) -> list[dict[str, object]]:
    connection = pymysql.connect(
        host="127.0.0.1",
        port=peer.ports.sql,
        user="root",
        database="z4",
        cursorclass=pymysql.cursors.DictCursor,
    )
    with connection, connection.cursor() as cursor:
        cursor.execute("SELECT id, role, lag_entries, applied_index FROM members ORDER BY id")
        return list(cursor.fetchall())


def test_every_peer_lists_the_tasks_and_keys_shards(cluster: LocalCluster) -> None:
    """Every peer lists the tasks shard and the keys shard.

    The keys shard is created soon after startup, and has the same members and leader as the tasks shard.
    """
    peers = [peer.name for peer in cluster.peers]

    def shards(peer: PeerProcess) -> dict[str, dict[str, object]]:
        done = run_cli("z4t", "-t", peer.service_address, "-o", "json", "shard", "list")
        assert done.returncode == 0, done.stderr
        return {shard["name"]: shard for shard in map(json.loads, done.stdout.splitlines())}

    def are_alike(peer: PeerProcess) -> bool:
        tasks, keys = (shards(peer).get(name, {}) for name in ("tasks", "keys"))
        is_led = tasks.get("leader") == keys.get("leader") is not None
        return is_led and tasks["members"] == keys["members"] == peers

    for peer in cluster.peers:
        wait_for(lambda at=peer: are_alike(at), "keys on all peers, led as the tasks are")
    displayed = run_cli("z4t", "-t", cluster.peers[0].service_address, "shard", "list")
    assert displayed.stdout.split()[:4] == ["SHARD", "LEADER", "APPLIED", "MEMBERS"]


def test_info_prints_the_members_in_order(cluster: LocalCluster) -> None:

    def z4t_output() -> str:
        return run_cli("z4t", "-t", cluster.peers[1].service_address, "info").stdout

    # Members report their releases shortly after joining, and the cluster version then increases.
    newest = f'"cluster_version": {NEWEST}'
    wait_for(lambda: newest in z4t_output() and z4t_output().count(RELEASE) > 3, "all members' releases")
    expected = {
        "server_id": "peer2",
        "leader_address": leader_of(cluster, cluster.peers).peer_address,
        "members": [
            {"id": peer.name, "address": peer.peer_address, "version": RELEASE} for peer in cluster.peers
        ],
        "version": RELEASE,
        "cluster_version": NEWEST,
    }
    assert z4t_output() == json.dumps(expected, indent=2) + "\n"


def test_leader_reports_its_load_and_member_lag(cluster: LocalCluster) -> None:
    leader = leader_of(cluster, cluster.peers)
    others = {peer.name for peer in cluster.peers} - {leader.name}
    with Client(leader.service_address) as client:
        for _ in range(20):
            client.create("status", payload=b"x")

    def read_settled_info() -> pb.ClusterInfo | None:
        response = channel.unary_unary("/z4.Admin/GetClusterInfo")(b"", timeout=HANG_TIMEOUT_S)
        info = pb.ClusterInfo.FromString(response)
        return info if info.host.log_last_index >= 20 and not info.host.queued_commands else None

    with grpc.insecure_channel(leader.service_address) as channel:
        cluster_info = wait_for(read_settled_info, "a sample of the host after the writes")
    host = cluster_info.host
    assert 0 <= host.raft_loop_ratio + host.applying_ratio <= 1.1 and 0 <= host.flushing_ratio <= 1.1
    assert host.max_queued_commands > 1000 and not host.state_stalled
    assert 1 <= host.log_first_index <= host.log_last_index and host.log_bytes > 0
    for member in cluster_info.members:
        assert member.lag_entries <= host.log_last_index and not member.needs_snapshot
        assert member.last_contact_ms < 1000 * HANG_TIMEOUT_S
    metrics = sample_metrics(leader.ports.metrics)
    for worker in ("raft_loop", "applying", "flushing"):
        assert f'z4_host_busy_ratio{{worker="{worker}"}}' in metrics
    behind = {series.split('"')[1] for series in metrics if series.startswith("z4_raft_member_lag_entries{")}
    assert behind == others


def test_every_peer_reports_the_leader_and_applied_indexes(cluster: LocalCluster) -> None:
    leader = leader_of(cluster, cluster.peers)

    def list_caught_up(peer: PeerProcess) -> list[dict[str, Any]]:
        rows = members(peer)
        applied, lags = ({row[column] for row in rows} for column in ("applied_index", "lag_entries"))
        return rows if len(applied) == 1 and None not in applied and lags == {0} else []

    for peer in cluster.peers:
        rows = wait_for(partial(list_caught_up, peer), "all members to apply the same index")
        assert [row["id"] for row in rows] == ["peer1", "peer2", "peer3"]
        assert [row["id"] for row in rows if row["role"] == "leader"] == [leader.name]


def test_leadership_moves_on_request_without_losing_writes(cluster: LocalCluster) -> None:
    first, *others = cluster.peers
    moved = run_cli("z4t", "-t", first.service_address, "leader", "move", others[0].name)
    assert (moved.returncode, moved.stdout) == (0, f"{others[0].name} is the leader\n"), moved.stderr
    assert leader_of(cluster, cluster.peers) is others[0]
    command = ["-t", first.service_address, "leader", "shuffle", "--every", "1s", "--count", "3"]
    created = 0
    with (
        Client([peer.service_address for peer in cluster.peers]) as client,
        subprocess.Popen(
            [sys.executable, "-m", "z4sql.cli.z4t", *command], stdout=subprocess.PIPE, text=True
        ) as shuffling,
    ):
        while shuffling.poll() is None:
            client.create("shuffled")
            created += 1
        assert shuffling.stdout is not None
        assert shuffling.stdout.read().count(" is the leader") == 3
    assert count(first, "shuffled") == created > 0
    unknown_target = run_cli("z4t", "-t", first.service_address, "leader", "move", "nobody")
    assert (unknown_target.returncode, "nobody" in unknown_target.stderr) == (3, True)


def test_learner_replaces_a_drained_voter(cluster: LocalCluster) -> None:
    """In a cluster with two voters and a learner, the learner becomes a voter when a voter is drained.

    At the end of the test, all three peers are voters again.
    """
    names = {peer.name for peer in cluster.peers}

    def z4t_output(*words: str) -> str:
        done = run_cli("z4t", "-t", cluster.peers[0].service_address, *words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def voters() -> set[str]:
        """Return the voters if they are the same in every shard, and an empty set otherwise."""
        known = info_of(cluster.peers[0])
        shards = [set(shard.member_ids) for shard in known.shards] if known else [set()]
        return shards[0] if all(voting == shards[0] for voting in shards) else set()

    assert (
        z4t_output("voters", "2") == "voters set to 2; a voter that is unreachable for 10 min is replaced\n"
    )
    wait_for(lambda: len(voters()) == 2, "two peers that vote")
    emptied = leader_of(cluster, cluster.peers)
    assert z4t_output("drain", emptied.name) == f"{emptied.name} is drained\n"
    wait_for(lambda: voters() == names - {emptied.name}, "the vote of another peer")
    assert leader_of(cluster, cluster.peers) is not emptied
    wait_for(lambda: z4t_output("plan") == "no pending changes\n", "nothing left to be done")
    rejected_move = run_cli("z4t", "-t", emptied.service_address, "leader", "move", emptied.name)
    assert (rejected_move.returncode, "is draining" in rejected_move.stderr) == (2, True)
    wait_for(
        lambda: (
            [member["id"] for member in info(emptied)["members"] if member.get("draining")]  # type: ignore[attr-defined]
            == [emptied.name]
        ),
        "it knows that it is emptied",
    )
    with pytest.raises(urllib.error.HTTPError) as rejected:
        urllib.request.urlopen(f"http://127.0.0.1:{emptied.ports.metrics}/readyz", timeout=HANG_TIMEOUT_S)
    assert (rejected.value.code, b"draining" in rejected.value.read()) == (503, True)
    with Client(emptied.service_address) as client:
        assert client.create("emptied")
    z4t_output("drain", emptied.name, "--undo")
    lines = [line for peer in cluster.peers for line in peer.log.read_text().splitlines()]
    audited = {json.loads(line)["action"] for line in lines if '"audit"' in line}
    assert audited >= {"set_placement", "drain_member", "use_member"}
    assert z4t_output("voters", "all") == "all peers will be voters\n"
    wait_for(lambda: voters() == names, "three peers that vote")


def test_shard_on_a_subset_of_peers_is_reachable_through_every_peer(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    names = {peer.name for peer in cluster.peers}

    def z4t_output(peer: PeerProcess, *words: str | Path, code: int = 0) -> str:
        done = run_cli("z4t", "-t", peer.service_address, *words)
        assert done.returncode == code, done.stderr
        return done.stdout if code == 0 else done.stderr

    def read_placement(peer: PeerProcess) -> tuple[str, set[str], set[str]]:
        """Return the leader, voters and learners of the "sessions" shard, as reported by `peer`."""
        known = info_of(peer)
        found = [shard for shard in known.shards if shard.name == "sessions"] if known else []
        return next(
            ((one.leader_id, {*one.member_ids}, {*one.learner_ids}) for one in found), ("", set(), set())
        )

    first = cluster.peers[0]
    created = z4t_output(first, "shard", "create", "sessions", "--replicas", "2")
    having = set(created.removeprefix("sessions has replicas on ").split())
    assert len(having) == 2 and having < names
    assert z4t_output(first, "shard", "create", "sessions", "--replicas", "2") == created
    (without,) = (peer for peer in cluster.peers if peer.name not in having)
    wait_for(lambda: read_placement(without)[1] == having, "the placement propagates")
    z4t_output(without, "kv", "--shard", "sessions", "set", "ada", "7")
    for peer in cluster.peers:
        assert z4t_output(peer, "kv", "--shard", "sessions", "get", "ada") == "7\n"
        assert z4t_output(peer, "kv", "get", "ada", code=1) == ""
    page = f"http://{without.service_address}/v1/kv/ada?shard=sessions"
    with urllib.request.urlopen(page, timeout=HANG_TIMEOUT_S) as responded:
        assert json.load(responded)["value"] == "7"
    assert z4t_output(without, "kv", "watch", "--shard", "sessions", "--count", "1") == "set ada 7\n"
    version = json.loads(
        z4t_output(without, "bus", "propose", "sessions", '{"set": {"key": "b", "value": "1"}}')
    )
    assert version["done"] is True
    queried = z4t_output(without, "bus", "query", "sessions", '{"get": {"key": "b"}}', "--linearizable")
    assert json.loads(queried)["items"][0]["value"] == "1"
    rejected = z4t_output(without, "bus", "propose", "sessions", '{"sweep": {}}', code=2)
    assert "operation: unsupported operation" in rejected
    assert "unknown key-value store 'other'" in z4t_output(
        first, "kv", "get", "a", "--shard", "other", code=2
    )
    assert "is valid" in z4t_output(without, "backup", tmp_path / "copy") + z4t_output(
        without, "backup", "verify", tmp_path / "copy"
    )
    with (tmp_path / "copy").open("rb") as copied:
        read_backup(copied, tmp_path / "files")
    assert [*(tmp_path / "files").glob("shard-4.*")], "it came from a peer that has it"
    assert "sessions" in z4t_output(first, "check")
    adding = ("replica", "add", "sessions", "--on", without.name, "--learner")
    z4t_output(first, "drain", without.name)
    assert f"{without.name} because it is draining" in z4t_output(first, *adding, code=2)
    z4t_output(first, "drain", without.name, "--undo")
    z4t_output(without, *adding)
    wait_for(lambda: read_placement(without)[2] == {without.name}, "a copy to read")
    local_read = ("bus", "query", "sessions", '{"get": {"key": "ada"}}')
    wait_for(lambda: z4t_output(without, *local_read).count("7") == 1, "the learner to apply the key")
    assert "Pass --yes" in z4t_output(first, "shard", "delete", "sessions", code=2)
    for _ in range(2):
        assert z4t_output(first, "shard", "delete", "sessions", "--yes") == "deleted shard sessions\n"
    assert "unknown shard 'session'" in z4t_output(first, "shard", "delete", "session", "--yes", code=3)
    wait_for(lambda: all(read_placement(peer)[1] == set() for peer in cluster.peers), "it is deleted")
    wait_for(lambda: not [*cluster.peers[0].directory.glob("db/state-4-*")], "and its files")


def test_adding_an_existing_member_is_rejected(cluster: LocalCluster) -> None:
    done = run_cli(
        "z4t",
        *("-t", cluster.peers[0].service_address, "-p", cluster.peers[1].peer_address, "-id", "peer2"),
        "add-peer",
    )
    assert done.returncode == 2
    assert done.stderr.startswith("z4t: ") and "peer2" in done.stderr and done.stderr.count("\n") == 1


def test_adding_an_unreachable_peer_leaves_the_cluster_unchanged(cluster: LocalCluster) -> None:
    before = info(cluster.peers[0])
    nowhere = f"127.0.0.1:{free_ports(1)[0].peer}"
    done = run_cli("z4t", "-t", cluster.peers[0].service_address, "-p", nowhere, "-id", "peer9", "add-peer")
    assert done.returncode in (1, 4) and nowhere in done.stderr, done
    assert info(cluster.peers[0])["members"] == before["members"]
    with Client(cluster.peers[0].service_address) as client:
        assert client.create("unreachable")


def test_every_peer_accepts_writes_and_stores_the_same_tasks(cluster: LocalCluster) -> None:
    for peer in cluster.peers:
        with Client(peer.service_address) as client:
            task_id = client.create("everywhere", metadata={"via": peer.name}, payload=b"p")
            assert client.get("everywhere", task_id, linearizable=True).metadata == {"via": peer.name}
    assert [count(peer, "everywhere") for peer in cluster.peers] == [3, 3, 3]


def test_writes_resume_after_a_failover_and_the_old_leader_rejoins(cluster: LocalCluster) -> None:
    with Client([peer.service_address for peer in cluster.peers]) as client:
        ids = [client.create("failover", payload=b"%d" % n) for n in range(20)]
    leader = leader_of(cluster, cluster.peers)
    survivors = [peer for peer in cluster.peers if peer is not leader]
    leader.kill()
    for peer in survivors:
        with Client(peer.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            ids.append(client.create("failover"))
    leader_of(cluster, survivors)
    leader.start()
    cluster.wait_healthy(leader)
    cluster.wait_sql(leader)
    leader_of(cluster, cluster.peers)
    assert len(set(ids)) == len(ids) == 22
    assert [count(peer, "failover") for peer in cluster.peers] == [22, 22, 22]


def test_writes_fail_without_a_quorum_and_resume_automatically(cluster: LocalCluster) -> None:
    leader = leader_of(cluster, cluster.peers)
    others = [peer for peer in cluster.peers if peer is not leader]
    for peer in others:
        peer.kill()
    with (
        Client(leader.service_address, rpc_timeout=EXPIRING_TIMEOUT_S) as client,
        pytest.raises(Exception) as ended,
    ):
        client.create("minority", request_id="first")
    assert isinstance(ended.value, Unavailable | OutcomeUnknown), ended.value
    for peer in others:
        peer.start()
    for peer in others:
        cluster.wait_healthy(peer)
    with Client([peer.service_address for peer in cluster.peers], rpc_timeout=HANG_TIMEOUT_S) as client:
        client.create("minority", request_id="first")
        client.create("minority", request_id="second")
    assert count(leader, "minority") == 2


def test_removed_peer_can_rejoin_under_the_same_name(cluster: LocalCluster) -> None:
    leader = leader_of(cluster, cluster.peers)
    peer = next(one for one in cluster.peers if one is not leader)
    removed = run_cli("z4t", "-t", leader.service_address, "-id", peer.name, "remove-peer")
    assert (removed.returncode, removed.stdout) == (0, "peer removed\n"), removed
    assert [member["id"] for member in info(leader)["members"]] == [  # type: ignore[attr-defined]
        one.name for one in cluster.peers if one is not peer
    ]
    added = run_cli(
        "z4t", "-t", leader.service_address, "-p", peer.peer_address, "-id", peer.name, "add-peer"
    )
    assert (added.returncode, added.stdout) == (0, "peer added\n"), added
    cluster.wait_healthy(peer)
    assert len(info(peer)["members"]) == 3  # type: ignore[arg-type]
    audit_events = [json.loads(line) for line in leader.log.read_text().splitlines() if '"audit"' in line]
    assert [event["action"] for event in audit_events if event.get("member") == peer.name][-2:] == [
        "remove_member",
        "add_member",
    ]
