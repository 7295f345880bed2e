"""Tests a peer that loses its data directories while it is still configured to bootstrap."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.support.peers import FaultyCluster, info_of
from tests.waiting import EXPIRING_TIMEOUT_S, HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import PeerProcess
from z4sql.client import Client, OutcomeUnknown, Unavailable

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover]


def z4t(*arguments: str) -> str:
    command = [sys.executable, "-m", "z4sql.cli.z4t", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout


def ids(peer: PeerProcess) -> list[str]:
    return [member.id for member in wait_for(lambda: info_of(peer), "a response").members]


def test_wiped_bootstrap_peer_accepts_no_writes_and_rejoins_after_remove_and_add(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path / "cluster") as cluster:
        cluster.form()
        with Client([peer.service_address for peer in cluster.members]) as client:
            written = [client.create("kept", payload=b"%d" % number) for number in range(5)]
        wiped = cluster.members[0]
        assert wiped.bootstrap
        wiped.kill()
        others = cluster.others(wiped)
        leader = cluster.leader(others)
        shutil.rmtree(wiped.directory)
        wiped.start()
        wait_for(lambda: "name_claimed" in wiped.log_text(), "an error with a remedy")
        with (
            Client(wiped.service_address, rpc_timeout=EXPIRING_TIMEOUT_S) as client,
            pytest.raises((Unavailable, OutcomeUnknown)),
        ):
            client.create("kept")
        assert "cluster_formed" not in wiped.log_text()
        assert z4t("-t", leader.service_address, "-id", wiped.name, "remove-peer") == "peer removed\n"
        added = z4t("-t", leader.service_address, "-p", wiped.peer_address, "-id", wiped.name, "add-peer")
        assert added == "peer added\n"
        cluster.wait_healthy(wiped)
        assert ids(wiped) == ids(leader) == sorted(peer.name for peer in cluster.members)
        with Client(wiped.service_address) as client:
            assert [client.get("kept", id, linearizable=True).payload for id in written] == [
                b"%d" % number for number in range(5)
            ]
