"""Tests the documented example of a shard on a subset of the peers, including peer failures."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cli.runner import run_cli
from tests.system.peers import info_of, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports

ROOT = Path(__file__).parents[2]
ZONES = ("a", "b", "c", "c")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("cluster"), free_ports(4), sql=False) as formed:
        for peer, zone in zip(formed.peers, ZONES, strict=True):
            peer.environment["Z4_TAGS"] = f"zone={zone}"
        formed.form()
        yield formed


def told(cluster: LocalCluster, *words: str) -> str:
    endpoints = ",".join(peer.service_address for peer in cluster.peers)
    done = run_cli("z4t", "-t", endpoints, *words)
    return done.stdout + done.stderr


def without_indexes(answer: str) -> str:
    return re.sub(r'"(index|version)":\d+', "", answer)


def places(cluster: LocalCluster, name: str, among: int = 0) -> list[str]:
    """Return the voting members of shard `name`, as reported by the peer at index `among`."""
    known = info_of(cluster.peers[among])
    return [one for shard in known.shards if shard.name == name for one in shard.member_ids] if known else []


@pytest.mark.long
def test_documented_shard_commands_work_and_a_lost_replica_is_replaced(cluster: LocalCluster) -> None:
    page = (ROOT / "docs" / "how-to" / "create-a-dedicated-store.md").read_text()
    block = page.partition("```\n")[2].partition("```")[0]
    shown = re.findall(r"^\$ z4t (.*?)(?: +#.*)?\n((?:(?!\$).*\n)*)", block, re.MULTILINE)
    assert len(shown) > 5
    wait_for(lambda: told(cluster, "info").count("zone=") == len(ZONES), 20, "every peer has said what it is")
    for command, answer in shown:
        assert without_indexes(told(cluster, *shlex.split(command))) == without_indexes(answer)
    told(cluster, "replica", "delete", "sessions", "--on", "peer4")
    told(cluster, "shard", "set", "sessions", "--replicas", "1")
    wait_for(lambda: places(cluster, "sessions") == ["peer1"], 20, "one copy")
    told(cluster, "shard", "set", "sessions", "--replicas", "3")
    wait_for(lambda: places(cluster, "sessions") == ["peer1", "peer2", "peer3"], 20, "three again")
    told(cluster, "voters", "all", "--replace-after", "3s")
    lost = cluster.peers[2]
    lost.kill()
    wait_for(
        lambda: "peer3 is unreachable and will be replaced as a voter" in told(cluster, "plan"),
        10,
        "it is told",
    )
    wait_for(lambda: places(cluster, "sessions") == ["peer1", "peer2", "peer4"], 30, "a third copy elsewhere")
    assert told(cluster, "kv", "--shard", "sessions", "get", "ada") == "lovelace\n"
    lost.start()
    cluster.wait_healthy(lost)
    wait_for(lambda: not [*lost.directory.glob("db/state-4-*")], 30, "it gives its copy up")
    told(cluster, "shard", "create", "second", "--replicas", "1")
    told(cluster, "replica", "add", "second", "--on", "peer4")
    told(cluster, "shard", "set", "second", "--replicas", "1")
    told(cluster, "shard", "create", "third", "--replicas", "1", "--on", "zone=a")
    told(cluster, "shard", "set", "third", "--replicas", "1", "--on", "zone=b")
    wait_for(lambda: places(cluster, "third") == ["peer2"], 20, "it moves to a peer with the other tag")
    told(cluster, "shard", "set", "third", "--replicas", "2", "--on", "any")
    wait_for(lambda: len(places(cluster, "third")) == 2, 20, "a copy on a peer without that tag")
    told(cluster, "-id", "peer4", "remove-peer")
    wait_for(lambda: places(cluster, "sessions") == ["peer1", "peer2", "peer3"], 30, "another one takes over")
    gives_up = told(cluster, "replica", "delete", "second", "--on", "peer4")
    assert gives_up == "deleting the replica of second on peer4\n"
    (second,) = (
        line for line in told(cluster, "-o", "json", "shard", "list").splitlines() if '"second"' in line
    )
    assert json.loads(second)["replicas"] == 1
    told(cluster, "shard", "create", "fourth", "--replicas", "2")
    wait_for(
        lambda: told(cluster, "kv", "--shard", "fourth", "set", "ada", "lovelace") == "", 20, "it is there"
    )
    kept_name, lost_name = places(cluster, "fourth")
    next(peer for peer in cluster.peers if peer.name == lost_name).kill()
    scan = ("bus", "query", "fourth", '{"scan": {}}')
    wait_for(lambda: '"lovelace"' in told(cluster, *scan), 20, "what the other copy has is read")
    assert told(cluster, "shard", "delete", "fourth", "--yes") == "fourth is deleted\n"
    # The killed peer may not be detected as down yet, so place the only replica on a live peer.
    (zone,) = (zone for peer, zone in zip(cluster.peers, ZONES, strict=True) if peer.name == kept_name)
    anew = ("shard", "create", "fourth", "--replicas", "1", "--on", f"zone={zone}")
    wait_for(lambda: told(cluster, *anew).startswith("fourth is on"), 20, "anew")
    for peer in cluster.peers[1:]:
        peer.stop()
    wait_for(
        lambda: "so this list may be stale" in told(cluster, "shard", "list"),
        20,
        "an old map",
    )
    assert places(cluster, "sessions") == ["peer1", "peer2", "peer3"]
