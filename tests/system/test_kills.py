"""Tests that acknowledged writes survive kills at every sync, random kills and a paused leader."""

import contextlib
import random
import signal
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest

from tests.cli.runner import run_cli
from tests.clusters import revived_peers  # noqa: F401
from tests.samples import first_seed
from tests.system.support.acknowledged import Writer
from tests.system.support.peers import FaultyCluster, FaultyPeer, info_of
from tests.system.support.syncs import CountedSyncs
from tests.waiting import EXPIRING_TIMEOUT_S, HANG_TIMEOUT_S, wait_for
from z4sql.client import Client, Z4Error
from z4sql.proto import z4_pb2 as pb
from z4sql.testing import ClusterFailed

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover, pytest.mark.real_timers]

SCRIPT_WRITES = 12


@pytest.fixture(scope="module")
def formed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FaultyCluster]:
    with FaultyCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.form()
        yield cluster


@dataclass(frozen=True)
class Moment:
    """A point at which to kill a peer: its `number`-th disk sync after `writes` acknowledged writes."""

    writes: int
    number: int
    after: bool = False


@dataclass(frozen=True)
class Death:
    """The result of one attempt to kill a peer at a chosen disk sync.

    `sync` is the system call and file at which the peer was killed. It is empty if all writes finished before
    that sync.
    """

    sync: str
    acknowledged_count: int
    """The number of scripted writes that were acknowledged before the kill."""


def scripted_run(
    cluster: FaultyCluster, victim: FaultyPeer, syncs: CountedSyncs, moment: Moment | None
) -> None:
    """Start `victim`, perform a fixed sequence of writes, and stop the peer gracefully.

    Return early if the peer is killed at `moment`.
    """
    acknowledged_count = 0

    def arm() -> None:
        if moment is not None and moment.writes == acknowledged_count:
            syncs.kill_at(moment.number)

    arm()
    victim.start()
    cluster.wait_healthy(victim)
    endpoints = [peer.service_address for peer in cluster.members]
    with Client(endpoints, rpc_timeout=EXPIRING_TIMEOUT_S) as client:
        while acknowledged_count < SCRIPT_WRITES:
            if not victim.is_running():
                return
            with contextlib.suppress(Z4Error):
                cluster.ledger.write(client, 1)
                acknowledged_count += 1
                arm()
    victim.send_signal(signal.SIGTERM)
    victim.wait_ended()


def unharmed_syncs(cluster: FaultyCluster, victim: FaultyPeer) -> list[str]:
    """Run the fixed sequence of writes without killing `victim`, and return the disk syncs that it
    performed.
    """
    with CountedSyncs(victim) as syncs:
        scripted_run(cluster, victim, syncs, None)
        assert victim.last_code == 0, victim.log_text()[-2000:]
        return syncs.lines


def killed_at(cluster: FaultyCluster, victim: FaultyPeer, moment: Moment) -> Death:
    """Run the fixed sequence of writes, and kill `victim` if it reaches the disk sync that `moment`
    specifies.
    """
    before = len(cluster.ledger.acknowledged)
    with CountedSyncs(victim, after=moment.after) as syncs:
        with contextlib.suppress(ClusterFailed):
            scripted_run(cluster, victim, syncs, moment)
        code = victim.wait_ended() if victim.pid else victim.last_code
        lines = syncs.lines
    assert code in (0, -signal.SIGKILL), (code, victim.log_text()[-2000:])
    if not moment.writes:
        assert (len(lines) < moment.number) if code == 0 else (len(lines) == moment.number)
    return Death(lines[-1] if code else "", len(cluster.ledger.acknowledged) - before)


def single_peer_run(directory: Path, moment: Moment) -> Death:
    """Kill a new single peer at `moment`, restart it, and verify its acknowledged writes."""
    with FaultyCluster(directory / f"{moment.writes}-{moment.number}", 1) as cluster:
        victim = cluster.members[0]
        death = killed_at(cluster, victim, moment)
        victim.start()
        cluster.wait_healthy(victim)
        with Client(victim.service_address) as client:
            cluster.ledger.write(client, 1)
        cluster.ledger.verify_cluster(cluster.members)
    print(f"{moment}: {death}")
    return death


@pytest.mark.parametrize(
    "moment",
    [
        pytest.param(Moment(4, 1), id="before a write is synced"),
        pytest.param(Moment(8, 2, after=True), id="after a write was synced"),
        pytest.param(Moment(SCRIPT_WRITES, 2), id="in a clean stop"),
    ],
)
@pytest.mark.scenario_after(1)
def test_single_peer_keeps_acknowledged_writes_when_killed_at_a_chosen_sync(
    tmp_path: Path, moment: Moment
) -> None:
    death = single_peer_run(tmp_path, moment)
    assert death.sync and death.acknowledged_count >= moment.writes


def check_deaths(deaths: list[Death], unharmed: list[str]) -> None:
    """Assert that the test killed the peer at enough different points to be meaningful.

    The number of kills must be close to the number of disk syncs in `unharmed`, a run without a kill. Enough
    of the kills must also have happened after a write was acknowledged.
    """
    after_writes = [death for death in deaths if death.acknowledged_count]
    print(f"{len(deaths)} syncs hit, {len(unharmed)} unharmed; {len(after_writes)} after acknowledged writes")
    assert 2 * len(unharmed) > len(deaths) > len(unharmed) // 2
    assert len(after_writes) > SCRIPT_WRITES // 2


@pytest.mark.scenario
def test_single_peer_keeps_acknowledged_writes_when_killed_at_each_sync(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path / "unharmed", 1) as cluster:
        unharmed = unharmed_syncs(cluster, cluster.members[0])
    deaths: list[Death] = []
    while not deaths or deaths[-1].sync:
        number = len(deaths) + 1
        deaths.append(single_peer_run(tmp_path, Moment(0, number, after=number % 2 == 0)))
    check_deaths(deaths[:-1], unharmed)
    files = [Path(death.sync.split()[-1]) for death in deaths[:-1]]
    assert any(file.suffix == ".log" for file in files)
    assert any(file.name in ("peer", "db") or file.name.startswith("state-") for file in files), files


def set_apart(cluster: FaultyCluster, *, leader: bool) -> FaultyPeer:
    """Kill the leader or a follower, wait until the others have a leader, and return the killed peer."""
    victim = cluster.leader()
    if not leader:
        victim = cluster.others(victim)[0]
    victim.kill()
    cluster.leader(cluster.others(victim))
    return victim


def three_peers_run(cluster: FaultyCluster, moment: Moment, *, leader: bool) -> Death:
    """Restart one of three peers, kill it at `moment`, let it rejoin, and verify all writes."""
    victim = set_apart(cluster, leader=leader)
    death = killed_at(cluster, victim, moment)
    victim.start()
    cluster.wait_healthy(victim)
    cluster.ledger.verify_cluster(cluster.members)
    print(f"{moment}: {death}")
    return death


@pytest.mark.parametrize(
    ("moment", "leader"),
    [
        pytest.param(Moment(4, 1), True, id="before a write is synced"),
        pytest.param(Moment(8, 1, after=True), False, id="after a write was synced"),
    ],
)
@pytest.mark.scenario
def test_cluster_loses_no_writes_when_a_peer_is_killed_at_a_chosen_sync(
    cluster: FaultyCluster, moment: Moment, leader: bool
) -> None:
    death = three_peers_run(cluster, moment, leader=leader)
    assert death.sync and death.acknowledged_count >= moment.writes


@pytest.mark.scenario
def test_cluster_loses_no_writes_when_a_peer_is_killed_at_each_sync(cluster: FaultyCluster) -> None:
    unharmed = unharmed_syncs(cluster, set_apart(cluster, leader=False))
    cluster.revive()
    deaths: list[Death] = []
    while not deaths or deaths[-1].sync:
        number = len(deaths) + 1
        moment = Moment(0, number, after=number % 4 > 1)
        deaths.append(three_peers_run(cluster, moment, leader=bool(number % 2)))
    check_deaths(deaths[:-1], unharmed)


def random_kills(cluster: FaultyCluster, rounds: int, seed: int) -> None:
    """Kill one, two or all peers at random under load, and restore the cluster after each round."""
    generator = random.Random(seed)
    ledger = cluster.ledger
    with Writer(ledger, cluster.members) as writer:
        for _ in range(rounds):
            victims = generator.sample(cluster.members, generator.choice((1, 1, 1, 2, 3)))
            for victim in victims:
                time.sleep(generator.uniform(0, 0.15))
                victim.kill()
            for victim in generator.sample(victims, len(victims)):
                time.sleep(generator.uniform(0, 0.1))
                victim.start()
            for peer in cluster.members:
                cluster.wait_healthy(peer)
            writer.wait_acknowledged(5)
    ledger.verify_cluster(cluster.members)


@pytest.mark.essential
@pytest.mark.randomized
def test_acknowledged_writes_survive_3_rounds_of_random_kills(cluster: FaultyCluster) -> None:
    seed = first_seed()
    print(f"seed {seed}; replay: random_kills(cluster, 3, {seed})")
    random_kills(cluster, 3, seed)


@pytest.mark.randomized
@pytest.mark.scenario
def test_acknowledged_writes_survive_100_rounds_of_random_kills(cluster: FaultyCluster) -> None:
    seed = first_seed()
    print(f"seed {seed}; replay: random_kills(cluster, 100, {seed})")
    random_kills(cluster, 100, seed)


def stopped_leader(cluster: FaultyCluster, stopped_s: float) -> None:
    ledger = cluster.ledger
    old = cluster.leader()
    survivors = cluster.others(old)
    with Writer(ledger, survivors, attempt_s=0.5) as writer:
        writer.wait_acknowledged(20)
        old.send_signal(signal.SIGSTOP)
        stopped_at = time.monotonic()
        new = cluster.leader(survivors)
        writer.wait_acknowledged(5)
        time.sleep(max(0.0, stopped_at + stopped_s - time.monotonic()))
        old.send_signal(signal.SIGCONT)
        wait_for(lambda: knows_leader(old, new), "the old leader follows")
        writer.wait_acknowledged(20)
    ledger.verify_cluster(cluster.members)


def knows_leader(peer: FaultyPeer, leader: FaultyPeer) -> bool:
    info = info_of(peer)
    return info is not None and info.leader_id == leader.name


@pytest.mark.scenario
def test_writes_resume_while_the_leader_is_suspended(cluster: FaultyCluster) -> None:
    stopped_leader(cluster, 2.5)


@pytest.mark.scenario
def test_leader_becomes_a_follower_after_a_ten_second_suspension(cluster: FaultyCluster) -> None:
    stopped_leader(cluster, 10)


def has_registry_records(peer: FaultyPeer) -> bool:
    with grpc.insecure_channel(peer.service_address) as channel:
        state = pb.CheckStateResponse.FromString(
            channel.unary_unary("/z4.Admin/CheckState")(b"", timeout=HANG_TIMEOUT_S)
        )
    return any(shard.name == "registry" for shard in state.shards)


@pytest.mark.essential
def test_check_reports_equal_states_and_unreachable_members(cluster: FaultyCluster) -> None:
    def check() -> subprocess.CompletedProcess[str]:
        return run_cli("z4t", "-t", cluster.members[0].service_address, "-timeout", "30", "check")

    # The command omits empty shards, and the peers write their first registry records in the background.
    wait_for(lambda: has_registry_records(cluster.members[0]), description="a record in the registry")
    equal = check()
    assert equal.returncode == 0 and equal.stderr == "", equal
    rows = [line.split() for line in equal.stdout.splitlines()]
    assert rows[0] == ["MEMBER", "APPLIED", "STATE"]
    peers = ["peer1", "peer2", "peer3"]
    assert [row[0] for row in rows[1:]] == [*peers, *peers]
    assert [len({tuple(row[1:]) for row in some}) for some in (rows[1:4], rows[4:])] == [1, 1]
    victim = next(peer for peer in cluster.members[1:] if peer is not cluster.leader())
    victim.kill()
    missing = check()
    assert missing.returncode == 4 and victim.name in missing.stderr, missing
