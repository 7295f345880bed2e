"""Tests quotas, request IDs and overdue schedules that release 0.2.0 stored, after each later upgrade."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import grpc
import pytest

from tests.rpc.plain_calls import call
from tests.system.peers import FaultyCluster, FaultyPeer
from tests.system.releases import ROOT, drop_older_entries, restart_with, run_source, source_of, versions_of
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.cluster.members import EQUAL, check
from z4sql.client import Client, Quota, QuotaExceeded
from z4sql.proto import z4_pb2 as pb
from z4sql.versions import RELEASES

pytestmark = pytest.mark.system

WRITER = """
import sys, time
from datetime import timedelta
from z4sql.client import Client, NewTask

with Client(sys.argv[1:], timeout_s=120) as client:
    for number in range(5):
        client.create_many([NewTask(f"a_{number}", payload=bytes(8))] * 1_000)
    print(client.keys.set("a_key", b"1", request_id="nightly"))
    client.schedule("long_cron", cron="*," * 2_000 + "* * * * *")
    client.schedule("heavy", every=timedelta(seconds=2), payload=bytes(1 << 20))
    client.schedule("ticks", every=timedelta(seconds=1), overlap="all")
    while any(len(shard.member_ids) < 3 for shard in client.cluster_info().shards):
        time.sleep(0.1)
"""
"""A program for the client of release 0.3.0, which is the last one that supports peers of 0.2.0."""


def create_batch(peer: FaultyPeer, namespace: str) -> pb.CreateTaskResult:
    request = pb.CreateTasksRequest(request_id="nightly", tasks=[pb.CreateTaskRequest(namespace=namespace)])
    with grpc.insecure_channel(peer.service_address) as channel:
        return pb.CreateTasksResponse.FromString(call(channel, "Collection/CreateTasks", request)).results[0]


@pytest.mark.scenario
def test_tenants_are_isolated_with_data_from_release_0_2_0(tmp_path: Path) -> None:
    source = source_of("0.2.0", tmp_path)
    with FaultyCluster(tmp_path) as cluster:
        for peer in cluster.members:
            run_source(peer, source)
        cluster.start_joining()
        endpoints = [peer.service_address for peer in cluster.members]
        environment = os.environ | {"PYTHONPATH": str(source_of("0.3.0", tmp_path)), "PYTHONSAFEPATH": "1"}
        version = int(subprocess.check_output([sys.executable, "-c", WRITER, *endpoints], env=environment))
        with Client(endpoints, rpc_timeout=HANG_TIMEOUT_S) as client:
            for release in RELEASES[2:]:
                source = ROOT if release is RELEASES[-1] else source_of(release.name, tmp_path)
                if source == ROOT:
                    drop_older_entries(cluster)
                    first = create_batch(cluster.leader(), "a_jobs").task_id
                for peer in cluster.members:
                    restart_with(cluster, peer.name, source)
                wanted = {release.cluster_version}
                wait_for(lambda wanted=wanted: versions_of(cluster) == wanted, "the new version")

            client.quotas.set("a_*", max_tasks=5_001)
            leader = cluster.leader()
            leader.kill()
            follower, *_ = cluster.others(leader, cluster.leader(cluster.others(leader)))
            expected = [Quota("a_*", 5_001, None, 5_001, 50_002, measuring=False)]
            wait_for(lambda: list(client.quotas.list()) == expected, "the measured quota")
            with pytest.raises(QuotaExceeded):
                client.create("a_new")
            assert create_batch(follower, "a_new").reason == "QUOTA_EXCEEDED"
            assert create_batch(follower, "a_jobs").task_id == first
            assert create_batch(follower, "b_jobs").task_id not in ("", first)
            assert client.keys.set("a_key", b"1", request_id="nightly") == version
            assert client.keys.set("b_key", b"1", request_id="nightly") > version

            assert client.schedules.get("long_cron").error.startswith("cron:")
            assert client.schedules.pause("long_cron").paused
            ticks = client.schedules.get("ticks").tasks
            wait_for(lambda: client.schedules.get("ticks").tasks > ticks + 1, "two more ticks")
            for namespace in ("long_cron", "heavy", "ticks"):
                client.namespaces.delete(namespace)
        cluster.revive()
        assert check(follower.service_address, 60) == EQUAL
