"""Tests that each result of changing many IDs is true through a leader change and a rolling upgrade."""

import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cli.runner import run_cli
from tests.system.support.peers import FaultyCluster, FaultyPeer
from tests.system.support.releases import LAST, ROOT, restart_with, run_source, source_of
from tests.waiting import HANG_TIMEOUT_S
from z4sql.client import Client, NewTask
from z4sql.client.connections.discovery import Discovery
from z4sql.client.connections.http_connection import BlockingConnection
from z4sql.proto.rpcs import Rpc

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover]

COUNT = 150
MISSING_ID = "4003NPD1EW7TK0000000000000"
NEW_STATES = {"cancel": "canceled", "delete": None, "redrive": "scheduled"}


def connect(peers):
    return Client([peer.service_address for peer in peers], rpc_timeout=HANG_TIMEOUT_S)


def check_command(cluster, endpoints, namespace, command):
    """Change a group by its IDs, of which two must fail, and compare each printed result with the task."""
    with connect(cluster.members) as client:
        *ids, rejected_id = client.create_many([NewTask(namespace, delay=3_600, group="g")] * (COUNT + 1))
        if command == "redrive":
            client.change_tasks(namespace, "cancel", task_ids=ids)
        elif command == "delete":
            client.delete(namespace, rejected_id)
        else:
            client.cancel(namespace, rejected_id)

    words = [*ids[:40], rejected_id, *ids[40:120], MISSING_ID, *ids[120:]]
    addresses = ",".join(peer.service_address for peer in endpoints)
    options = ["-t", addresses, "--timeout", f"{HANG_TIMEOUT_S}s", "-o", "json"]
    result = run_cli("z4t", *options, "task", command, namespace, *words)

    printed = [json.loads(line) for line in result.stdout.splitlines()]
    assert Counter(task["id"] for task in printed) == Counter(ids), result.stderr
    assert {task.get("state") for task in printed} == {NEW_STATES[command]}
    assert result.returncode != 0 and len(result.stderr.splitlines()) == 2
    assert rejected_id in result.stderr and MISSING_ID in result.stderr

    with connect(cluster.members) as client:
        stored = {task.id: task for task in client.list(namespace, linearizable=True)}
    if command == "delete":
        assert not stored
    else:
        # An etag changes with each change, so a task that was changed twice would have another one.
        assert {task["id"]: task["etag"] for task in printed} == {one: stored[one].etag for one in ids}

    if command == "cancel":
        # No task of the group may have become its first one.
        times = [stored[task_id].finished_at for task_id in reversed(ids)]
        assert times == sorted(times)


def interrupt_batch(monkeypatch, cluster, interrupt, *, is_response_lost):
    """Call `interrupt` with the leader during the first full batch, or between it and its repetition."""
    original = BlockingConnection.call
    interrupted = []

    async def call(self, rpc, request, *arguments, **options):
        if rpc is not Rpc.CHANGE_TASK or len(request.further_tasks) < 50 or interrupted:
            return await original(self, rpc, request, *arguments, **options)

        leader = cluster.leader()
        interrupted.append(leader)
        if is_response_lost:
            await original(self, rpc, request, *arguments, **options)
            interrupt(leader)
            return await original(self, rpc, request, *arguments, **options)

        with ThreadPoolExecutor(1) as pool:
            interruption = pool.submit(interrupt_after_change, leader, request, interrupt)
            response = await original(self, rpc, request, *arguments, **options)
            interruption.result()
        return response

    monkeypatch.setattr(BlockingConnection, "call", call)
    return interrupted


def interrupt_after_change(leader, request, interrupt):
    """Call `interrupt` as soon as the first task of a batch is canceled, when the others are proposed."""
    with connect([leader]) as client:
        while client.get(request.namespace, request.task_id).state != "canceled":
            pass
    interrupt(leader)


@pytest.fixture(scope="module")
def peers(tmp_path_factory):
    with FaultyCluster(tmp_path_factory.mktemp("peers")) as cluster:
        cluster.form()
        yield cluster


@pytest.mark.parametrize(
    ("command", "interrupt", "is_response_lost"),
    [
        ("cancel", FaultyPeer.kill, False),
        ("cancel", FaultyPeer.stop, False),
        ("delete", FaultyPeer.kill, True),
        ("redrive", FaultyPeer.stop, True),
    ],
)
def test_results_are_true_when_the_leader_changes(peers, monkeypatch, command, interrupt, is_response_lost):
    peers.revive()
    former_leaders = interrupt_batch(monkeypatch, peers, interrupt, is_response_lost=is_response_lost)

    check_command(peers, peers.members, f"{command}_{interrupt.__name__}", command)

    assert former_leaders


def test_results_are_true_with_peers_of_the_last_release(tmp_path, monkeypatch):
    with FaultyCluster(tmp_path) as cluster:
        for peer in cluster.members:
            run_source(peer, source_of(LAST, tmp_path))
        cluster.form()
        old, _ = cluster.others(cluster.leader())
        (new,) = cluster.others(cluster.leader(), old)
        restart_with(cluster, new.name, ROOT)

        for leader, follower in ((old, new), (new, old)):
            moved = run_cli("z4t", "-t", leader.service_address, "leader", "move", leader.name)
            assert moved.returncode == 0, moved.stderr
            assert cluster.leader() is leader

            with monkeypatch.context() as patch:
                # The client would otherwise call the leader directly.
                patch.setattr(Discovery, "_choose_member", lambda *_, peer=follower: peer.service_address)
                for command in ("cancel", "delete"):
                    check_command(cluster, [follower], f"{leader.name}_{command}", command)
